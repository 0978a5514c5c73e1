//! Admission control: decides whether a request is granted, queued or rejected.

use alloc::vec::Vec;

use super::Machine;
use crate::fence::Fence;
use crate::level;
use crate::limits::HOLDERS_BYTES_MAX;
use crate::lock::{Lease, Lock, as_count};
use crate::mode::Mode;
use crate::name::{LockName, SessionId};
use crate::outcome::{Holder, Limit, Refusal, check_limit};
use crate::session::{NewSession, Session};

/// The nominal size of one holder in a rejection, in bytes, excluding the owner label and the
/// value.
const HOLDER_BYTES: usize = 64;

/// What happens to a request for a lease that was not rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// The lock can be granted immediately.
    Grant,
    /// The request joins the lock's queue.
    Enqueue,
}

impl Machine {
    /// Returns [`Refusal::SessionGone`] unless the session is alive.
    pub(crate) fn check_alive(&self, session: SessionId) -> Result<(), Refusal> {
        match self.sessions.get(session) {
            Some(_) => Ok(()),
            None => Err(self.session_gone(session)),
        }
    }

    pub(super) fn session_gone(&self, session: SessionId) -> Refusal {
        let cause = self.sessions.cause(session);
        Refusal::session_gone(session, cause)
    }

    /// Rejects a new session if its ID belongs to a live session or to a recently ended session.
    pub(crate) fn check_unused(&self, id: SessionId) -> Result<(), Refusal> {
        if self.sessions.is_id_used(id) {
            return Err(Refusal::RequestIdReused);
        }
        Ok(())
    }

    /// Like [`Self::check_unused`], but also enforces the limit on the number of sessions.
    pub(crate) fn check_new_session(&self, new: &NewSession) -> Result<(), Refusal> {
        self.check_unused(new.session)?;
        check_limit(
            self.sessions.rows.len() < self.bounds.sessions,
            Limit::Sessions,
        )
    }

    /// Like [`Self::check_new_session`], for an ID that a client has chosen.
    ///
    /// Operators name a session by its short ID, so that must differ from those of live sessions
    /// too. A client that draws such an ID by chance starts over, as after any ended session.
    pub(crate) fn check_chosen_session(&self, new: &NewSession) -> Result<(), Refusal> {
        let id = new.session;
        if self.sessions.get(id).is_some() {
            return Err(Refusal::SessionExists);
        }
        if self.sessions.is_id_used(id) || self.sessions.is_short_id_used(id) {
            return Err(self.session_gone(id));
        }
        self.check_new_session(new)
    }

    /// Returns the lease with this fencing token, or [`Refusal::FenceStale`] if the session does
    /// not hold that lease.
    pub(crate) fn lease_with(
        &self,
        id: SessionId,
        lock: &LockName,
        fence: Fence,
    ) -> Result<&Lease, Refusal> {
        let row = self.locks.get(lock);
        row.and_then(|row| row.lease(fence))
            .filter(|lease| lease.session == id)
            .ok_or_else(|| self.fence_stale(lock))
    }

    /// Returns the rejection for a request that refers to a lease that `lock` does not have.
    pub(crate) fn fence_stale(&self, lock: &LockName) -> Refusal {
        let highest_fence = self.locks.get(lock).and_then(Lock::highest_fence);
        Refusal::FenceStale { highest_fence }
    }

    /// Checks that the session can have `more` additional leases or waiters.
    pub(crate) fn check_leases_per_session(
        &self,
        id: SessionId,
        more: usize,
    ) -> Result<(), Refusal> {
        let session = self.sessions.get(id);
        if let Some(first) = session.and_then(Session::only_lock)
            && more > 0
            && self.level >= level::NO_SECOND_LOCK
        {
            let first = first.clone();
            return Err(Refusal::SecondLock { first });
        }

        let total = session.map_or(0, |it| it.leases as usize + it.waits as usize) + more;
        check_limit(
            total <= self.bounds.leases_per_session,
            Limit::LeasesPerSession,
        )
    }

    /// Decides whether a request for a new lease is granted immediately, queued or rejected.
    pub(crate) fn check_lease(
        &self,
        lock: &LockName,
        mode: Mode,
        wait_ms: u64,
    ) -> Result<Admission, Refusal> {
        let Some(row) = self.locks.get(lock) else {
            check_limit(self.locks.rows.len() < self.bounds.locks, Limit::Locks)?;
            return Ok(Admission::Grant);
        };
        if row.is_grantable(mode, self.bounds.holders_per_lock) {
            return Ok(Admission::Grant);
        }

        // If only the limit on holders prevents the grant, report that limit instead of queueing
        // the request.
        check_limit(!row.is_grantable(mode, usize::MAX), Limit::HoldersPerLock)?;
        if wait_ms == 0 {
            return Err(self.held_refusal(lock));
        }
        check_limit(
            row.waiting() < self.bounds.waiters_per_lock,
            Limit::WaitersPerLock,
        )?;
        Ok(Admission::Enqueue)
    }

    /// Like [`Self::check_lease`], for a request for any one of `locks`. Also returns the index of
    /// the lock to grant, or 0 if the request is queued.
    pub(crate) fn check_any(
        &self,
        locks: &[LockName],
        mode: Mode,
        wait_ms: u64,
    ) -> Result<(Admission, u8), Refusal> {
        if let [lock] = locks {
            return Ok((self.check_lease(lock, mode, wait_ms)?, 0));
        }

        let is_available = |lock| {
            let row = self.locks.get(lock);
            row.is_none_or(|row| row.is_grantable(mode, self.bounds.holders_per_lock))
        };
        if let Some((lock, choice)) = locks.iter().zip(0..).find(|(lock, _)| is_available(lock)) {
            return Ok((self.check_lease(lock, mode, wait_ms)?, choice));
        }
        if wait_ms == 0 {
            return Err(self.unavailable_refusal(locks));
        }
        for lock in locks {
            self.check_lease(lock, mode, wait_ms)?;
        }
        Ok((Admission::Enqueue, 0))
    }

    /// Like [`Self::held_refusal`], for the one of `locks` that can become available first: the
    /// first lock without a delay, or else the lock whose delay ends first.
    pub(super) fn unavailable_refusal(&self, locks: &[LockName]) -> Refusal {
        let delay_end = |lock: &&LockName| self.delay_of(lock).map(|(until, _)| until);
        let lock = locks.iter().min_by_key(delay_end);
        self.held_refusal(lock.expect("a request has a lock"))
    }

    /// Returns the rejection for a request that cannot be granted immediately and does not wait.
    pub(crate) fn held_refusal(&self, lock: &LockName) -> Refusal {
        let row = self.locks.get(lock);
        if let Some((until, cause)) = row.and_then(|row| self.delay_of_row(row)) {
            let lock = lock.clone();
            return Refusal::Delayed { lock, until, cause };
        }
        Refusal::Held {
            lock: lock.clone(),
            holders: self.holders_for_refusal(lock),
            queue: row.map_or(0, |row| as_count(row.waiting())),
        }
    }

    /// Returns the holders to list in a rejection: as many as fit in [`HOLDERS_BYTES_MAX`], but at
    /// least one.
    ///
    /// The list is kept short because one log entry can cause thousands of rejections.
    pub(super) fn holders_for_refusal(&self, lock: &LockName) -> Vec<Holder> {
        let mut bytes = 0;
        let mut listed = Vec::new();
        for holder in self.holders(lock) {
            let value_bytes = holder.value.as_ref().map_or(0, |value| value.len());
            bytes += HOLDER_BYTES + holder.owner.as_str().len() + value_bytes;
            if bytes > HOLDERS_BYTES_MAX && !listed.is_empty() {
                break;
            }
            listed.push(holder);
        }
        listed
    }

    /// Returns the holders of a lock, in the form that is reported to other clients.
    pub(super) fn holders(&self, lock: &LockName) -> impl Iterator<Item = Holder> {
        let leases = self.locks.get(lock).map_or(&[][..], Lock::leases);
        leases.iter().map(|lease| {
            let session = self
                .sessions
                .row(lease.session)
                .expect("every lease has a session");
            Holder {
                session: lease.session,
                owner: session.owner.clone(),
                mode: lease.mode(),
                index: lease.index().map(u32::from),
                fence: lease.fence,
                since: lease.since(),
                expires_at: self.session_end(lease.session),
                hold_until: lease.hold_until(),
                revoked: lease.revoked().cloned(),
                value: lease.shown_value().cloned(),
            }
        })
    }
}
