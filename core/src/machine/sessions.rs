//! Starts and ends sessions. [`Machine::expire`] ends sessions that were not renewed within their
//! TTL.

use alloc::vec::Vec;

use super::Machine;
use crate::deadlines::DeadlineKind;
use crate::event::{EventData, LeaseEnd};
use crate::level;
use crate::limits::LISTED_MAX;
use crate::name::{LockName, Reason, SessionId};
use crate::outcome::{Outcome, Refusal, SessionEndCause};
use crate::session::{EndedSession, NewSession, Session, State};
use crate::time::Deadline;

impl Machine {
    /// Adds a session, schedules its expiration, and emits the `SessionOpened` event.
    pub(crate) fn start_session(&mut self, id: SessionId, session: Session) {
        // A single-lease session that is still queued needs no deadline, because it ends when its
        // waiter times out.
        if !matches!(session.state, State::Waiting(_)) {
            self.deadlines
                .insert(session.expires_at, DeadlineKind::Session(id));
        }
        self.usage.add(session.token_id, session.usage());
        let owner = session.owner.clone();
        self.sessions.insert(id, session);
        self.emit(EventData::SessionOpened { session: id, owner });
    }

    /// Starts an ordinary session, and returns when it expires.
    pub(crate) fn open_session(&mut self, new: &NewSession) -> Deadline {
        let expires_at = self.clock.plus_ms(new.ttl.ms());
        self.start_session(new.session, Session::new(new, expires_at, State::Open));
        expires_at
    }

    /// Returns the rejection for the close of a session that is not alive.
    ///
    /// An unknown ID is recorded as ended. Its client has given up a request that would open the
    /// session, and that request may still arrive.
    pub(crate) fn close_again(&mut self, session: SessionId) -> Refusal {
        let unknown = EndedSession {
            session,
            cause: SessionEndCause::NeverExisted,
            broken: None,
        };
        if self.level >= level::OPENING_ACQUIRE && !self.sessions.is_id_used(session) {
            self.sessions.ended.push(unknown.clone(), self.level);
        }

        let ended = self.sessions.ended.get(session).unwrap_or(&unknown);
        Refusal::SessionGone {
            session,
            cause: ended.cause,
            broken: ended.broken,
        }
    }

    /// Changes when a live session expires.
    pub(crate) fn set_expiry(&mut self, id: SessionId, until: Deadline) {
        let session = self.sessions.row_mut(id).expect("it is alive");
        let before = core::mem::replace(&mut session.expires_at, until);
        self.deadlines
            .replace(Some(before), Some(until), DeadlineKind::Session(id));
    }

    /// Ends a session at the request of a client or an operator. The outcome lists the session's
    /// first [`LISTED_MAX`] leases.
    pub(crate) fn close(
        &mut self,
        id: SessionId,
        cause: SessionEndCause,
        reason: Option<&Reason>,
    ) -> Outcome {
        let released = self
            .locks
            .leases_of(id)
            .take(LISTED_MAX)
            .map(|lock| {
                let lease = self.locks.lease_of(id, lock).expect("the session holds it");
                (lock.clone(), lease.fence)
            })
            .collect();
        let total = if self.level >= level::RELEASED_TOTAL {
            self.leases_total(id)
        } else {
            0
        };
        let broken = self.sessions.get(id).expect("it is alive").broken;
        self.end_session(id, cause, reason);
        Outcome::Closed {
            released,
            total,
            broken,
        }
    }

    /// Handles the deadline of a session. A live session expires. For a session that has already
    /// ended, this removes the next batch of its leases and waiters.
    pub(super) fn expire(&mut self, id: SessionId) {
        self.revision += 1;
        match self.sessions.get(id) {
            Some(_) => self.end_session(id, SessionEndCause::Expired, None),
            None => {
                let ended_at = self.sessions.row(id).expect("it has a deadline").expires_at;
                let is_cleaned_up = self.clean_up_ended_session(id);
                if is_cleaned_up {
                    self.deadlines.remove(ended_at, DeadlineKind::Session(id));
                }
            }
        }
        self.finish_revision();
    }

    /// Ends a session if it has expired, or if it is a single-lease session whose waiter has timed
    /// out.
    pub(crate) fn expire_if_due(&mut self, id: SessionId) {
        let Some(session) = self.sessions.get(id) else {
            return;
        };
        if session.expires_at > self.clock {
            return;
        }
        match session.state.clone() {
            State::Waiting(lock) => self.expire_wait_if_due(id, &lock),
            State::Open | State::Holding(_) | State::Key(_) | State::Ended { .. } => {
                self.expire(id)
            }
        }
    }

    /// Completes the deferred work of the current revision.
    ///
    /// The sessions in `effects.ending` end first, so that they cannot be granted another lock.
    /// Then each freed lock is granted to its next waiters, in the order in which the locks were
    /// freed.
    pub(crate) fn finish_revision(&mut self) {
        loop {
            if let Some((session, cause)) = self.effects.ending.pop_front() {
                if self.sessions.get(session).is_some() {
                    self.end_session(session, cause, None);
                }
            } else if let Some(lock) = self.effects.freed.pop_front() {
                self.grant_next(&lock);
            } else {
                return;
            }
        }
    }

    /// Ends a live session, and removes as many of its leases and waiters as the entry's cleanup
    /// budget allows.
    pub(crate) fn end_session(
        &mut self,
        id: SessionId,
        cause: SessionEndCause,
        reason: Option<&Reason>,
    ) {
        let data = EventData::SessionEnded {
            session: id,
            cause,
            reason: reason.cloned(),
        };
        self.emit(data);

        let session = self.sessions.get(id).expect("it is alive");
        self.usage.remove(session.token_id, session.usage());
        let ended = EndedSession {
            session: id,
            cause,
            broken: session.broken,
        };
        let (state, expires_at) = self.sessions.end(id, cause, reason, self.clock);
        self.sessions.ended.push(ended, self.level);
        if !matches!(state, State::Waiting(_)) {
            self.deadlines.remove(expires_at, DeadlineKind::Session(id));
        }

        // If the budget ran out, a deadline that is already due makes a later entry continue the
        // cleanup.
        if !self.clean_up_ended_session(id) {
            self.deadlines.insert(self.clock, DeadlineKind::Session(id));
        }
        self.update_rings_of_ended_session(id, &state, cause, expires_at);
    }

    /// Removes the leases and then the waiters of an ended session, within the entry's cleanup
    /// budget. If none remain, removes the session too and returns `true`.
    fn clean_up_ended_session(&mut self, id: SessionId) -> bool {
        let leases: Vec<_> = self
            .locks
            .leases_of(id)
            .take(self.effects.cleanup_budget)
            .cloned()
            .collect();
        self.effects.cleanup_budget -= leases.len();
        for lock in leases {
            self.end_lease_of_ended(id, &lock);
        }

        // One wait can have waiters in several queues, which uses up more of the budget.
        let next_wait = |machine: &Self| {
            let (lock, ticket) = machine.locks.waits_of(id).next()?;
            Some((lock.clone(), ticket))
        };
        while let Some((lock, ticket)) = next_wait(self)
            && self.effects.try_spend_cleanup_budget()
        {
            self.end_wait_of_ended(&lock, ticket);
        }

        let session = self.sessions.row(id).expect("it has a row");
        let done = session.leases == 0 && session.waits == 0;
        if done {
            self.sessions.remove(id);
        }
        done
    }

    /// Removes the lease that an ended session has on `lock`, if any.
    pub(super) fn end_lease_of_ended(&mut self, id: SessionId, lock: &LockName) {
        let Some(fence) = self.locks.lease_of(id, lock).map(|lease| lease.fence) else {
            return;
        };
        let session = self.sessions.row(id).expect("every lease has a session");
        let State::Ended { cause, reason, .. } = &session.state else {
            return;
        };
        let cause = match reason {
            Some(reason) => LeaseEnd::EndedByOperator {
                reason: reason.clone(),
            },
            None => LeaseEnd::Session(*cause),
        };
        self.end_lease(lock, fence, cause);
    }

    /// Removes a waiter whose session has ended, if the waiter is still queued.
    pub(super) fn end_wait_of_ended(&mut self, lock: &LockName, ticket: u64) {
        if let Some((_, waiter)) = self.locks.waiter(lock, ticket) {
            let refusal = self.session_gone(waiter.session);
            self.end_wait(lock, ticket, Some(refusal));
        }
    }
}
