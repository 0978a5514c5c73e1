//! Expiries in the naive model, and which of them are handled before a command.

use std::vec;
use std::vec::Vec;

use super::calls::{caller, listed};
use super::*;

impl Naive {
    /// Handles the earliest deadline that has passed. Returns `false` if there is none.
    pub(super) fn end_first_due(&mut self) -> bool {
        // Each tuple is (deadline, kind, numeric ID, lock name), which is also the state machine's
        // sort order. Kinds that have a numeric ID use an empty lock name.
        let no_name = LockName::floor;
        let mut due: Vec<(Deadline, u8, u128, LockName)> = vec![];
        for session in &self.sessions {
            // A session that was opened for a wait ends at the deadline of the wait.
            if self.own_wait(session).is_none() {
                due.push((session.expires_at, 0, session.id.to_bits(), no_name()));
            }
        }
        for wait in &self.waits {
            due.push((wait.until, 1, u128::from(wait.ticket), no_name()));
        }
        for lease in &self.leases {
            if let Some(until) = lease.hold_until {
                due.push((until, 2, u128::from(lease.fence), no_name()));
            }
        }
        for delay in &self.delays {
            // Periods that downtime has moved below 0 keep their order.
            let order = u128::MAX - delay.until.min(0).unsigned_abs();
            due.push((delays::time_of(delay.until), 3, order, delay.lock.clone()));
        }

        due.sort();
        let Some((at, kind, number, lock)) = due.first().cloned() else {
            return false;
        };
        if at > self.clock {
            return false;
        }

        let ticket_or_fence = || u64::try_from(number).unwrap();
        match kind {
            0 => self.expire(SessionId::from_bits(number)),
            1 => self.time_out_one(ticket_or_fence()),
            2 => self.end_hold(ticket_or_fence()),
            _ => self.end_delay(&lock),
        }
        true
    }

    fn expire(&mut self, id: SessionId) {
        self.revision += 1;
        match self.session(id) {
            Some(_) => self.end(id, SessionEndCause::Expired, None),
            // The session has already ended, but still has leases or waiters.
            None => self.clean_up_ended_session(id),
        }
        self.finish_revision();
    }

    fn time_out_one(&mut self, ticket: u64) {
        self.revision += 1;
        self.time_out(ticket);
        self.finish_revision();
    }

    fn end_hold(&mut self, fence: u64) {
        self.revision += 1;
        let lease = self.leases.iter().find(|l| l.fence == fence).unwrap();
        let cause = match &lease.revoked {
            Some(reason) => LeaseEnd::Revoked {
                reason: reason.clone(),
            },
            None => LeaseEnd::MaxHold,
        };
        self.take_lease(fence, cause);
        self.finish_revision();
    }

    /// Handles the pending expirations that affect this command.
    pub(super) fn expire_before(&mut self, command: &Command) {
        let session = caller(&command.op);
        if let Some(session) = session {
            self.expire_session(session);
        }
        let locks: Vec<&LockName> = match &command.op {
            Op::Open(_) | Op::Renew(_) | Op::Close(_) => vec![],
            Op::EndSession(EndSession { session, .. }) => {
                self.expire_session(*session);
                vec![]
            }
            Op::Acquire(Acquire { lock, any, .. }) | Op::Abandon(Abandon { lock, any, .. }) => {
                listed(lock, any.as_ref()).iter().collect()
            }
            Op::SaveCheckpoint(SaveCheckpoint { lock, .. })
            | Op::DeleteCheckpoint(DeleteCheckpoint { lock, .. })
            | Op::Release(Release { lock, .. })
            | Op::ReleaseByOwner(ReleaseByOwner { lock, .. })
            | Op::SetValue(SetValue { lock, .. })
            | Op::Revoke(Revoke { lock, .. })
            | Op::Break(Break { lock, .. }) => vec![lock],
            Op::AcquireAll(all) => all.wants.iter().map(|want| &want.lock).collect(),
            Op::Keys(keys) => keys.steps.iter().map(|step| &step.lock).collect(),
            Op::Ring(_) => unreachable!("rings have their own tests"),
        };
        for lock in locks {
            match session {
                Some(session) => self.expire_wait(session, lock),
                None => self.expire_repeated(command, lock),
            }
            self.expire_due_in_lock(lock);
        }
    }

    /// Removes the waiter of an earlier attempt of this request, if it has timed out. Each attempt
    /// proposes a different session ID, so the waiter is found by the request ID.
    fn expire_repeated(&mut self, command: &Command, lock: &LockName) {
        let Some(repeated) = Call::of(command) else {
            return;
        };
        let same = |call: &Call| call.repeats(&repeated);
        let mut waits = self.queue(lock).into_iter();
        if let Some(wait) = waits.find(|w| w.calls.iter().any(same))
            && wait.until <= self.clock
        {
            self.time_out_one(wait.ticket);
        }
    }

    fn expire_session(&mut self, id: SessionId) {
        let Some(session) = self.session(id) else {
            return;
        };
        let expires_at = session.expires_at;
        match self.own_wait(session).map(|w| (w.ticket, w.until)) {
            Some((ticket, until)) if until <= self.clock => self.time_out_one(ticket),
            Some(_) => {}
            None if expires_at <= self.clock => self.expire(id),
            None => {}
        }
    }

    fn expire_wait(&mut self, id: SessionId, lock: &LockName) {
        if let Some(wait) = self.wait_of(id, lock)
            && wait.until <= self.clock
        {
            self.time_out_one(wait.ticket);
        }
    }

    /// Handles the pending expiries of a lock: its leases, then its delay, and then its next
    /// waiters.
    fn expire_due_in_lock(&mut self, lock: &LockName) {
        let held: Vec<_> = self
            .leases_on(lock)
            .iter()
            .map(|l| (l.session, l.fence))
            .collect();
        for (session, fence) in held {
            if self.cleanup_budget == 0 {
                break;
            }
            self.expire_session(session);

            let late =
                |l: &Lease| l.fence == fence && l.hold_until.is_some_and(|t| t <= self.clock);
            if self.leases.iter().any(late) && self.try_spend_cleanup_budget() {
                self.end_hold(fence);
            }

            // The session may have ended before, and still have this lease.
            let holds = self.lease(session, lock).is_some();
            if holds && self.session(session).is_none() && self.try_spend_cleanup_budget() {
                self.revision += 1;
                self.end_lease_of_ended(session, lock);
                self.finish_revision();
            }
        }

        self.end_delay(lock);

        while let Some(next) = self.queue(lock).first() {
            let session = next.session;
            let ticket = next.ticket;
            let until = next.until;
            let expired = self.has_expired(session) || until <= self.clock;
            if !expired || !self.try_spend_cleanup_budget() {
                return;
            }

            if until <= self.clock {
                self.time_out_one(ticket);
            } else if self.session(session).is_none() {
                self.revision += 1;
                self.end_wait_of_ended(session, ticket);
                self.finish_revision();
            } else {
                self.expire_session(session);
            }
        }
    }
}
