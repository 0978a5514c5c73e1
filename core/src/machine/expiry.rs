//! Handles deadlines that have passed.
//!
//! Each entry handles a limited number of expirations before its commands. Any remaining
//! expirations that affect a command are handled just before that command runs.

use alloc::vec::Vec;

use super::{Machine, delays};
use crate::deadlines::{DeadlineKind, Deadlines};
use crate::event::LeaseEnd;
use crate::fence::Fence;
use crate::lock::{Lease, Lock};
use crate::name::{LockName, SessionId};
use crate::session::State;

impl Machine {
    /// Returns what expires first, if its deadline has passed.
    pub(crate) fn first_due(&self) -> Option<DeadlineKind> {
        self.deadlines.due_by(self.clock, self.downtime_ms())
    }

    /// Handles the deadlines that have passed, in chronological order, until the budget of the
    /// entry is exhausted.
    pub(crate) fn expire_due(&mut self) {
        let initial_budget = self.effects.cleanup_budget;
        while self.effects.cleanup_budget > 0
            && self.effects.grants_left > 0
            && initial_budget - self.effects.cleanup_budget < self.bounds.expired_per_entry
        {
            match self.first_due() {
                Some(DeadlineKind::Session(session)) => self.expire(session),
                Some(DeadlineKind::Wait(ticket, lock)) => self.expire_wait(&lock, ticket),
                Some(DeadlineKind::Hold(fence, lock)) => self.end_hold(&lock, fence),
                Some(DeadlineKind::Delay(lock) | DeadlineKind::Period(lock)) => {
                    self.end_delay_if_due(&lock);
                }
                Some(DeadlineKind::Ring(ring)) => self.handle_ring_deadline(&ring),
                None => return,
            }
            self.effects.cleanup_budget = self.effects.cleanup_budget.saturating_sub(1);
        }
    }

    /// Handles the pending expirations of a lock's leases, its delay, and the waiters at the front
    /// of its queue.
    ///
    /// Other waiters are checked when they reach the front. A lock may have thousands of expired
    /// holders and waiters, so this stops when the entry's cleanup budget is exhausted. Subsequent
    /// entries handle the rest.
    pub(crate) fn expire_due_in_lock(&mut self, lock: &LockName) {
        self.expire_holders(lock);
        self.end_delay_if_due(lock);

        while let Some(next) = self.locks.get(lock).and_then(Lock::next_waiter) {
            let id = next.session;
            let ticket = next.ticket;
            let until = next.until;
            let has_session_ended = self.sessions.get(id).is_none();
            let expired = self.has_session_expired(id) || until <= self.clock;
            if !expired {
                return;
            }
            if !self.effects.try_spend_cleanup_budget() {
                return;
            }
            if until <= self.clock {
                self.expire_wait(lock, ticket);
            } else if has_session_ended {
                // The session ended earlier, and its cleanup has not reached this waiter yet.
                self.revision += 1;
                self.end_wait_of_ended(lock, ticket);
                self.finish_revision();
            } else {
                self.expire_if_due(id);
            }
        }
    }

    /// Ends the leases of a lock that have expired or whose session has ended.
    ///
    /// All commands of an entry run at the same cluster time. If a scan finds no such lease, later
    /// commands of the entry can therefore skip the scan. Without this optimization, thousands of
    /// commands for a lock with thousands of holders would take seconds.
    fn expire_holders(&mut self, lock: &LockName) {
        if self.effects.cleanup_budget == 0 || self.effects.scanned_locks.contains(lock) {
            return;
        }
        let leases: Vec<_> = self
            .locks
            .get(lock)
            .map_or(&[][..], Lock::leases)
            .iter()
            .filter(|lease| self.is_lease_overdue(lease))
            .map(|lease| (lease.session, lease.fence))
            .collect();
        if leases.is_empty() {
            self.effects.scanned_locks.insert(lock.clone());
        }
        for (holder, fence) in leases {
            self.expire_holder(lock, holder, fence);
        }
    }

    /// Ends a lease if its session has expired or ended, or if it has reached its `hold_until`.
    fn expire_holder(&mut self, lock: &LockName, id: SessionId, fence: Fence) {
        if self.effects.cleanup_budget == 0 {
            return;
        }
        self.expire_if_due(id);
        self.end_hold_if_due(lock, fence);

        // An entry removes only a limited number of leases, so the lease may still exist even
        // though its session has ended.
        let holds = self
            .locks
            .get(lock)
            .is_some_and(|row| row.lease(fence).is_some());
        if !holds || self.sessions.get(id).is_some() {
            return;
        }
        if self.effects.try_spend_cleanup_budget() {
            self.revision += 1;
            self.end_lease_of_ended(id, lock);
            self.finish_revision();
        }
    }

    /// Whether a session has expired or ended.
    fn has_session_expired(&self, id: SessionId) -> bool {
        self.sessions
            .get(id)
            .is_none_or(|session| session.expires_at <= self.clock)
    }

    /// Returns whether a lease should have ended but has not been removed yet.
    fn is_lease_overdue(&self, lease: &Lease) -> bool {
        let was_held_too_long = lease.hold_until().is_some_and(|until| until <= self.clock);
        was_held_too_long || self.has_session_expired(lease.session)
    }

    /// Ends a lease that has reached its maximum hold time or its revocation deadline.
    fn end_hold(&mut self, lock: &LockName, fence: Fence) {
        self.revision += 1;
        let row = self.locks.get(lock).expect("the lock is held");
        let lease = row.lease(fence).expect("the lease exists");
        let cause = match lease.revoked().cloned() {
            Some(reason) => LeaseEnd::Revoked { reason },
            None => LeaseEnd::MaxHold,
        };
        self.end_lease(lock, fence, cause);
        self.finish_revision();
    }

    /// Ends a lease if it has reached its `hold_until` and the cleanup budget allows it.
    fn end_hold_if_due(&mut self, lock: &LockName, fence: Fence) {
        let until = self
            .locks
            .get(lock)
            .and_then(|row| row.lease(fence))
            .and_then(Lease::hold_until);
        if until.is_none_or(|until| until > self.clock) {
            return;
        }
        if self.effects.try_spend_cleanup_budget() {
            self.end_hold(lock, fence);
        }
    }

    /// Rebuilds the set of all deadlines from the session, lock and ring tables.
    pub(crate) fn derive_deadlines(&self) -> Deadlines {
        let mut deadlines = Deadlines::default();
        for (id, session) in self.sessions.rows.iter() {
            // A single-lease session that is still queued has no deadline in the set. It ends when
            // its waiter times out.
            if !matches!(session.state, State::Waiting(_)) {
                deadlines.insert(session.expires_at, DeadlineKind::Session(*id));
            }
        }
        for (name, lock) in self.locks.rows.iter() {
            for lease in lock.leases() {
                if let Some(until) = lease.hold_until() {
                    deadlines.insert(until, DeadlineKind::Hold(lease.fence, name.clone()));
                }
            }
            for waiter in lock.waiters() {
                let kind = DeadlineKind::Wait(waiter.ticket, name.clone());
                deadlines.insert(waiter.until, kind);
            }
            if let Some(delay) = lock.delay() {
                deadlines.insert(delay.until, delays::deadline_kind(name, delay));
            }
        }
        for (name, ring) in &self.rings.rows {
            if let Some(at) = ring.next_deadline() {
                deadlines.insert(at, DeadlineKind::Ring(name.clone()));
            }
        }
        deadlines
    }
}
