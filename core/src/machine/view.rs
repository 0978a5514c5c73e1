//! Read-only queries on the state machine.

use core::ops::Bound;

use alloc::vec::Vec;

use super::Machine;
use super::grants::grant_of;
use crate::fence::Fence;
use crate::limits::LISTED_MAX;
use crate::lock::{Lease, Lock, Waiter, as_count};
use crate::name::{LockName, Owner, SessionId, TokenId};
use crate::outcome::{Grant, LeaseRow, QueuedRequest, SessionEndCause};
use crate::session::{Session, State};
use crate::time::{ClusterTime, Deadline};
use crate::usage::Usage;
use crate::view::{Counts, LockView, RevokedLease, SessionView, WaitRow, WaiterView};

impl Machine {
    /// Returns the highest fencing token so far, or 0 for an empty state machine.
    #[must_use]
    pub const fn highest_fence(&self) -> u64 {
        self.fence_counter.last()
    }

    /// Returns a view of a lock, or `None` if the lock has no holders, waiters or delay.
    #[must_use]
    pub fn lock(&self, lock: &LockName) -> Option<LockView> {
        let row = self.locks.get(lock)?;
        Some(self.lock_view(lock, row))
    }

    /// Returns the locks in use whose names start with `prefix`, ordered by name. If `after` is
    /// set, the listing starts after that name.
    pub fn locks(&self, prefix: &str, after: Option<&LockName>) -> impl Iterator<Item = LockView> {
        self.locks
            .rows
            .from(start_of_listing(prefix, after))
            .take_while(move |(name, _)| name.as_str().starts_with(prefix))
            .map(|(name, row)| self.lock_view(name, row))
    }

    /// Returns a view of a live session.
    ///
    /// # Errors
    /// Returns the [`SessionEndCause`] if the session is not alive.
    pub fn session(&self, session: SessionId) -> Result<SessionView, SessionEndCause> {
        match self.sessions.get(session) {
            Some(row) => Ok(self.session_view(session, row)),
            None => Err(self.sessions.cause(session)),
        }
    }

    /// Returns the time at which a session ends unless it is renewed.
    ///
    /// # Errors
    /// Returns the [`SessionEndCause`] if the session is not alive.
    pub fn session_deadline(&self, session: SessionId) -> Result<Deadline, SessionEndCause> {
        match self.sessions.get(session) {
            Some(_) => Ok(self.session_end(session)),
            None => Err(self.sessions.cause(session)),
        }
    }

    /// Returns until when a session and all of its revoked leases last without a renewal. Returns 0
    /// if the session has ended.
    #[must_use]
    pub fn unrevoked_until(&self, session: SessionId) -> Deadline {
        let end = self.session_deadline(session).unwrap_or_default();
        let revoked = self.revoked_leases(session).next();
        revoked.map_or(end, |lease| lease.until.min(end))
    }

    /// Returns the number of leases that a session holds, or 0 if the session has ended.
    #[must_use]
    pub fn leases_total(&self, session: SessionId) -> u32 {
        self.sessions.get(session).map_or(0, |row| row.leases)
    }

    /// Returns whether a live session can acquire further locks, because it was not opened for a
    /// single lease.
    #[must_use]
    pub fn is_reusable(&self, session: SessionId) -> bool {
        let row = self.sessions.get(session);
        row.is_some_and(|row| row.state == State::Open)
    }

    /// Returns whether a session holds the lease with this fencing token on a lock.
    #[must_use]
    pub fn holds(&self, session: SessionId, lock: &LockName, fence: Fence) -> bool {
        let lease = self.locks.get(lock).and_then(|row| row.lease(fence));
        lease.is_some_and(|lease| lease.session == session)
    }

    /// The locks that a session holds, ordered by name.
    pub fn locks_held_by(&self, session: SessionId) -> impl Iterator<Item = &LockName> {
        self.locks.leases_of(session)
    }

    /// The locks that a session waits for, ordered by name.
    pub fn locks_awaited_by(&self, session: SessionId) -> impl Iterator<Item = &LockName> {
        self.locks.waits_of(session).map(|(lock, _)| lock)
    }

    /// Returns the revoked leases of a session, ordered by deadline.
    pub fn revoked_leases(&self, session: SessionId) -> impl Iterator<Item = RevokedLease> {
        self.locks.revoked_of(session).filter_map(move |lock| {
            let lease = self.locks.lease_of(session, lock)?;
            Some(RevokedLease {
                lock: lock.clone(),
                fence: lease.fence,
                reason: lease.revoked()?.clone(),
                until: lease.hold_until()?,
            })
        })
    }

    /// The feature level that the cluster uses.
    #[must_use]
    pub const fn level(&self) -> u8 {
        self.level
    }

    /// Returns the access token of a live session, or of an ended session that still has leases or
    /// waiters.
    #[must_use]
    pub fn token_id_of(&self, session: SessionId) -> Option<TokenId> {
        Some(self.sessions.row(session)?.token_id)
    }

    /// Returns the combined usage of all clients that use an access token.
    #[must_use]
    pub fn usage(&self, token_id: TokenId) -> Usage {
        self.usage.get(token_id)
    }

    /// Returns up to `rows` live sessions, ordered by ID.
    ///
    /// If `owner` is set, only sessions with that owner label are returned. If `after` is set, the
    /// listing starts after that ID. The views contain the number of leases and waiters but not the
    /// lists, because building the lists can take a millisecond per session.
    #[must_use]
    pub fn sessions(
        &self,
        owner: Option<&str>,
        after: Option<SessionId>,
        rows: usize,
    ) -> Vec<SessionView> {
        let Some(owner) = owner else {
            let from = after.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
            return self
                .sessions
                .rows
                .from(from)
                .filter(|(_, row)| !row.has_ended())
                .take(rows)
                .map(|(id, row)| self.session_summary(*id, row))
                .collect();
        };
        // No session can have an invalid owner label.
        let Ok(owner) = Owner::parse(owner) else {
            return Vec::new();
        };
        self.sessions
            .of_owner(&owner, after)
            .take(rows)
            .map(|(id, row)| self.session_summary(id, row))
            .collect()
    }

    /// Returns the most recently ended session with an ID in `from..=to`, among the ended sessions
    /// that are still on record.
    #[must_use]
    pub fn ended_session(&self, from: SessionId, to: SessionId) -> Option<SessionId> {
        self.sessions.ended.last_in(from..=to)
    }

    /// Returns the session's queued request for a lock, if any.
    #[must_use]
    pub fn wait(&self, session: SessionId, lock: &LockName) -> Option<QueuedRequest> {
        let (_, waiter) = self.locks.wait_of(session, lock)?;
        Some(self.queued(lock, waiter.ticket))
    }

    /// Returns the lock name and the arrival time of every waiter.
    pub fn waits(&self) -> impl Iterator<Item = (&LockName, ClusterTime)> {
        self.locks
            .waits()
            .map(|(lock, waiter)| (lock, waiter.since))
    }

    /// Returns the lease that a live session holds on a lock, if any.
    #[must_use]
    pub fn lease(&self, session: SessionId, lock: &LockName) -> Option<Grant> {
        let lease = self.locks.lease_of(session, lock)?;
        Some(grant_of(lease, self.sessions.get(session)?))
    }

    /// Returns the age of the session's lease on the lock. Like a period, it includes downtime.
    #[must_use]
    pub fn held_ms(&self, session: SessionId, lock: &LockName, now: ClusterTime) -> Option<u64> {
        let lease = self.locks.lease_of(session, lock)?;
        let downtime = self.downtime.as_ref();
        let before_ms = downtime.map_or(0, |it| it.total_ms_at(lease.fence));
        Some(now.ms_since(lease.since()) + self.downtime_ms().saturating_sub(before_ms))
    }

    /// Returns whether the lock has a lease with this fencing token. This checks all holders,
    /// whereas [`LockView::holders`] lists only the first [`LISTED_MAX`].
    #[must_use]
    pub fn is_in_force(&self, lock: &LockName, fence: Fence) -> bool {
        self.locks
            .get(lock)
            .is_some_and(|row| row.lease(fence).is_some())
    }

    /// Returns the time at which the lease with this fencing token ends unless its session is
    /// renewed. If the lease has already ended, returns the state machine's clock.
    #[must_use]
    pub fn lease_end(&self, lock: &LockName, fence: Fence) -> Deadline {
        let Some(lease) = self.locks.get(lock).and_then(|row| row.lease(fence)) else {
            return self.clock;
        };
        let hold_until = lease.hold_until().unwrap_or(Deadline::NEVER);
        self.session_end(lease.session).min(hold_until)
    }

    /// Returns the time at which a session ends unless it is renewed. A single-lease session ends
    /// together with its lease, which can be before the TTL expires.
    pub(crate) fn session_end(&self, id: SessionId) -> Deadline {
        let session = self.sessions.row(id).expect("the caller has found it");
        let (State::Holding(lock) | State::Key(lock)) = &session.state else {
            return session.expires_at;
        };
        let hold_until = self.locks.lease_of(id, lock).and_then(Lease::hold_until);
        session
            .expires_at
            .min(hold_until.unwrap_or(Deadline::NEVER))
    }

    /// Returns the number of sessions, locks, leases and waiters, and the size of the state.
    #[must_use]
    pub fn counts(&self) -> Counts {
        Counts {
            sessions: self.sessions.rows.len(),
            locks: self.locks.rows.len(),
            delayed_locks: self.locks.delayed,
            leases: self.locks.leases_len(),
            waiters: self.locks.waits_len(),
            checkpoints: self.checkpoints.rows.len(),
            stored_bytes: self.usage.bytes,
        }
    }

    fn lock_view(&self, name: &LockName, row: &Lock) -> LockView {
        LockView {
            lock: name.clone(),
            holders: self.holders(name).take(LISTED_MAX).collect(),
            holders_total: as_count(row.leases().len()),
            permits: row.permits(),
            queue: (0..)
                .zip(row.waiters().take(LISTED_MAX))
                .map(|(position, waiter)| self.waiter_view(position, waiter))
                .collect(),
            queue_total: as_count(row.waiting()),
            highest_fence: row.highest_fence(),
            delay: self.delay_of_row(row),
        }
    }

    fn waiter_view(&self, position: u32, waiter: &Waiter) -> WaiterView {
        let session = self
            .sessions
            .row(waiter.session)
            .expect("every waiter has a session");
        WaiterView {
            session: waiter.session,
            owner: session.owner.clone(),
            mode: waiter.spec.mode,
            ticket: waiter.ticket,
            position,
            since: waiter.since,
            until: waiter.until,
        }
    }

    fn session_view(&self, id: SessionId, row: &Session) -> SessionView {
        let leases = self.locks.leases_of(id).take(LISTED_MAX).map(|lock| {
            let lease = self.locks.lease_of(id, lock).expect("the session has it");
            LeaseRow {
                lock: lock.clone(),
                mode: lease.mode(),
                index: lease.index().map(u32::from),
                fence: lease.fence,
            }
        });
        let waits = self
            .locks
            .waits_of(id)
            .take(LISTED_MAX)
            .filter_map(|(lock, ticket)| {
                let (position, waiter) = self.locks.waiter(lock, ticket)?;
                Some(WaitRow {
                    lock: lock.clone(),
                    mode: waiter.spec.mode,
                    position,
                })
            });
        SessionView {
            leases: leases.collect(),
            waits: waits.collect(),
            ..self.session_summary(id, row)
        }
    }

    fn session_summary(&self, id: SessionId, row: &Session) -> SessionView {
        SessionView {
            session: id,
            owner: row.owner.clone(),
            ttl: row.ttl,
            lock_delay_ms: u64::from(row.lock_delay_ms),
            expires_at: self.session_end(id),
            leases: Vec::new(),
            leases_total: row.leases,
            waits: Vec::new(),
            waits_total: row.waits,
        }
    }
}

/// Returns where a listing of the names with `prefix` starts, if it continues after `after`.
pub(super) fn start_of_listing<'a>(prefix: &'a str, after: Option<&'a LockName>) -> Bound<&'a str> {
    match after.map(LockName::as_str) {
        Some(after) if after >= prefix => Bound::Excluded(after),
        Some(_) | None => Bound::Included(prefix),
    }
}
