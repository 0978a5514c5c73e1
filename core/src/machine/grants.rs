//! Starts, modifies and ends leases, and grants a freed lock to its next waiters.

use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;
use core::mem::replace;

use super::Machine;
use crate::DelayCause;
use crate::deadlines::DeadlineKind;
use crate::event::{EventData, LeaseEnd, LeaseTimes};
use crate::fence::{Fence, FenceCounter};
use crate::level;
use crate::limits::HOLD_MS_MAX;
use crate::lock::{Delay, Extras, Lease, LeaseSpec, Lock, PermitIndex};
use crate::mode::Mode;
use crate::name::{LockName, Owner, Reason, SessionId};
use crate::outcome::{Grant, Outcome, Refusal, SessionEndCause};
use crate::planted::{self, Plant};
use crate::session::{Session, State};
use crate::time::{ClusterTime, Deadline, Ttl};
use crate::usage::Usage;

/// The [`Extras::attachment`] of a lease that no caller can abandon.
const NO_ATTACHMENT: u64 = 0;

impl Machine {
    /// Returns the existing lease when a session acquires a lock that it already holds.
    ///
    /// A lease can normally be released when the caller that waited for it disconnects. This method
    /// disables that cleanup, because the new caller may be using the lease.
    ///
    /// If the lease is revoked, the revocation event is emitted again, because the caller may have
    /// missed earlier events.
    pub(crate) fn grant_again(&mut self, id: SessionId, lock: &LockName) -> Grant {
        let lease = self.locks.lease_of(id, lock).expect("it holds the lock");
        let session = self.sessions.get(id).expect("it is alive");
        let grant = grant_of(lease, session);
        if lease.attachment() != NO_ATTACHMENT {
            self.locks.change_lease(lock, grant.fence, |extras| {
                extras.attachment = NO_ATTACHMENT;
            });
        }
        self.request_release(lock, grant.fence);
        grant
    }

    /// Grants a lock immediately, without queueing. The caller must have admitted the request and
    /// called [`Self::check_grant`].
    pub(crate) fn grant(&mut self, id: SessionId, lock: &LockName, spec: LeaseSpec) -> Grant {
        let waited_ms = 0;
        self.grant_after_wait(id, lock, spec, waited_ms, NO_ATTACHMENT)
    }

    /// Creates a lease with a new fencing token. `attachment` identifies the caller that waited for
    /// the lease and can still abandon it.
    fn grant_after_wait(
        &mut self,
        id: SessionId,
        lock: &LockName,
        spec: LeaseSpec,
        waited_ms: u64,
        attachment: u64,
    ) -> Grant {
        let extras = Extras {
            mode: spec.mode,
            index: self.next_index(lock, spec.mode),
            attachment,
            hold_until: spec.max_hold_ms.map(|ms| self.clock.plus_ms(ms)),
            value: spec.value,
            revoked: None,
        };
        let fence = self.issue_fence();
        let lease = Lease::new(id, fence, self.clock, extras);

        let session = self.sessions.row_mut(id).expect("it is alive");
        // The TTL of a single-lease session starts at the grant.
        if session.was_opened_for_wait(lock) {
            session.state = State::Holding(lock.clone());
            session.expires_at = self.clock.plus_ms(session.ttl.ms());
            self.deadlines
                .insert(session.expires_at, DeadlineKind::Session(id));
        }

        let grant = self.start_lease(lock, &lease, waited_ms);
        self.locks.grant(lock, lease);
        grant
    }

    /// Replaces a lease with a new lease that has a new value, owner label and fencing token.
    ///
    /// If the old lease was revoked, the new lease is also revoked, and its holder is asked to
    /// release it. `ttl` is applied after the old lease has ended, so that the `LeaseEnded` event
    /// does not report the new TTL as a renewal.
    ///
    /// The caller must have called [`Self::check_replacement`].
    pub(crate) fn replace_lease(
        &mut self,
        lock: &LockName,
        fence: Fence,
        owner: &Owner,
        value: Option<Arc<str>>,
        ttl: Option<Ttl>,
    ) {
        let row = self.locks.get(lock).expect("the lock is held");
        let mut lease = row.lease(fence).expect("the lease exists").clone();
        self.finish_lease(lock, &lease, LeaseEnd::Replaced);
        if let Some(ttl) = ttl {
            self.extend_key(lease.session, ttl);
        }

        let (old, new) = self.sessions.set_owner(lease.session, owner);
        let token_id = self.expect_token_id(lease.session);
        self.usage.replace(token_id, old, new);

        lease.fence = self.issue_fence();
        lease.set_since(self.clock);
        lease.change(|extras| {
            extras.attachment = NO_ATTACHMENT;
            extras.value = value;
        });
        let grant = self.start_lease(lock, &lease, 0);
        self.locks.swap_lease(lock, fence, lease);
        self.request_release(lock, grant.fence);
        self.effects.freed.push_back(lock.clone());
    }

    /// Sets the value of a lease, updates the usage, and emits a `ValueSet` event.
    pub(crate) fn set_value(&mut self, lock: &LockName, fence: Fence, value: Option<Arc<str>>) {
        let mut before = None;
        self.locks.change_lease(lock, fence, |extras| {
            before = replace(&mut extras.value, value.clone());
        });

        let row = self.locks.get(lock).expect("the lock is held");
        let lease = row.lease(fence).expect("the lease exists");
        let old = Usage::value(before.as_deref().unwrap_or(""));
        let new = Usage::value(value.as_deref().unwrap_or(""));
        let id = lease.session;
        let value = lease.shown_value().cloned();
        let session = self.sessions.row(id).expect("every lease has a session");
        self.usage.replace(session.token_id, old, new);

        self.emit(EventData::ValueSet {
            lock: lock.clone(),
            session: id,
            owner: session.owner.clone(),
            fence,
            value,
        });
    }

    /// Charges a new lease to its session and access token, schedules its `hold_until` deadline,
    /// and emits the `Granted` event.
    fn start_lease(&mut self, lock: &LockName, lease: &Lease, waited_ms: u64) -> Grant {
        if let Some(until) = lease.hold_until() {
            let kind = DeadlineKind::Hold(lease.fence, lock.clone());
            self.deadlines.insert(until, kind);
        }
        let session = self
            .sessions
            .adjust_lease_count(lease.session, 1)
            .expect("the session of a new lease is alive");
        self.usage.add(session.token_id, lease.usage(lock));

        let grant = grant_of(lease, session);
        let data = EventData::Granted {
            lock: lock.clone(),
            grant: grant.clone(),
            owner: session.owner.clone(),
            waited_ms,
        };
        self.emit(data);
        grant
    }

    /// Ends a lease. Later in this revision, a session that was opened only for this lease ends
    /// too, and the lock is granted to its next waiters.
    pub(crate) fn end_lease(&mut self, lock: &LockName, fence: Fence, cause: LeaseEnd) {
        let session_cause = session_end_cause(&cause);
        let is_broken = matches!(cause, LeaseEnd::Broken { .. });
        let (lease, was_alone) = self.locks.end_lease(lock, fence);
        self.finish_lease(lock, &lease, cause);

        let session = self
            .sessions
            .row_mut(lease.session)
            .expect("every lease has a session");
        if is_broken && self.level >= level::BROKEN_LEASE {
            session.broken = Some(session.broken.map_or(fence, |other| other.min(fence)));
        }
        let token_id = session.token_id;
        let delay_ms = u64::from(session.lock_delay_ms);
        if session.was_opened_for_lease(lock) {
            self.effects
                .ending
                .push_back((lease.session, session_cause));
        }

        // After an abnormal loss, the holder may still be using the protected resource, so the
        // session's lock delay applies.
        let is_abnormal = match session_cause {
            SessionEndCause::Expired
            | SessionEndCause::GaveUp
            | SessionEndCause::Died
            | SessionEndCause::EndedByOperator => true,
            SessionEndCause::Closed
            | SessionEndCause::Reclaimed
            | SessionEndCause::NeverExisted => false,
        };
        if is_abnormal && delay_ms > 0 {
            let until = self.clock.plus_ms(delay_ms);
            self.delay(lock, Delay::new(until, DelayCause::LockDelay, token_id));
        }

        // If the lease was all that the lock had, there are no waiters to grant the lock to.
        if !was_alone {
            self.effects.freed.push_back(lock.clone());
        }
    }

    /// Undoes the bookkeeping of [`Self::start_lease`], and emits the event for the lease's end.
    fn finish_lease(&mut self, lock: &LockName, lease: &Lease, cause: LeaseEnd) {
        if let Some(until) = lease.hold_until() {
            let kind = DeadlineKind::Hold(lease.fence, lock.clone());
            self.deadlines.remove(until, kind);
        }
        let session = self
            .sessions
            .adjust_lease_count(lease.session, -1)
            .expect("every lease has a session");
        let (ttl, renewed) = match session.renewed() {
            Some(renewed) => (session.ttl, renewed),
            None => (Ttl::NEVER, ClusterTime(0)),
        };
        self.usage.remove(session.token_id, lease.usage(lock));
        self.checkpoints.deletions.remove(&lease.fence);
        self.checkpoints.tags.remove(&lease.fence);

        let data = EventData::LeaseEnded {
            lock: lock.clone(),
            session: lease.session,
            owner: session.owner.clone(),
            mode: lease.mode(),
            index: lease.index().map(u32::from),
            fence: lease.fence,
            cause,
            times: LeaseTimes {
                since: lease.since(),
                ttl,
                renewed,
                outage: self.outage_of(lease.fence, ttl, renewed),
            },
        };
        self.emit(data);
    }

    /// Returns the fencing tokens of the leases that an operator has selected, in ascending order:
    /// the lease with the token `only`, or all leases of the lock if it is `None`.
    pub(crate) fn select_leases(
        &self,
        lock: &LockName,
        only: Option<Fence>,
    ) -> Result<Vec<Fence>, Refusal> {
        let row = self.locks.get(lock);
        match only {
            Some(fence) if !planted::is(Plant::OperatorIgnoresFence) => {
                let lease = row.and_then(|row| row.lease(fence));
                lease
                    .map(|_| vec![fence])
                    .ok_or_else(|| self.fence_stale(lock))
            }
            _ => {
                let leases = row.map_or(&[][..], Lock::leases);
                Ok(leases.iter().map(|lease| lease.fence).collect())
            }
        }
    }

    /// Marks a lease as revoked, and schedules it to end at `until`.
    pub(crate) fn set_revocation(
        &mut self,
        lock: &LockName,
        fence: Fence,
        until: Deadline,
        reason: &Reason,
    ) {
        let before = self.locks.revoke(lock, fence, until, reason);
        let kind = DeadlineKind::Hold(fence, lock.clone());
        self.deadlines.replace(before, Some(until), kind);
    }

    /// Asks the holder of a lease to release it, if the lease is revoked.
    pub(crate) fn request_release(&mut self, lock: &LockName, fence: Fence) {
        let row = self.locks.get(lock).expect("the lock is held");
        let lease = row.lease(fence).expect("the lease exists");
        if let (Some(reason), Some(deadline)) = (lease.revoked(), lease.hold_until()) {
            let session = self
                .sessions
                .row(lease.session)
                .expect("every lease has a session");
            let data = EventData::RevokeRequested {
                lock: lock.clone(),
                session: lease.session,
                owner: session.owner.clone(),
                fence,
                reason: reason.clone(),
                deadline,
            };
            self.emit(data);
        }
    }

    /// Returns the permit index for the next grant of `lock`, or `None` unless `mode` requests
    /// exactly one permit.
    pub(super) fn next_index(&self, lock: &LockName, mode: Mode) -> Option<PermitIndex> {
        matches!(mode, Mode::Permits { permits: 1, .. })
            .then(|| self.locks.get(lock).map_or(0, Lock::lowest_free_index))
    }

    /// Returns the fencing token for the next grant, without issuing it.
    pub(super) fn next_fence(&self) -> Fence {
        if planted::is(Plant::WallClockFence) {
            return FenceCounter::at(self.stamp.wall_ms).peek();
        }
        self.fence_counter.peek()
    }

    fn issue_fence(&mut self) -> Fence {
        let fence = self.next_fence();
        self.fence_counter = FenceCounter::at(fence.number());
        fence
    }

    /// Grants a lock to as many waiters from the front of its queue as are compatible.
    ///
    /// Waiters that have timed out, or whose session has expired or ended, are removed as they
    /// reach the front. If this exhausts the entry's cleanup budget, the lock is not granted until
    /// a later entry has removed the remaining expired waiters.
    ///
    /// The number of grants per entry is also limited. When that limit is reached, the lock is
    /// given a delay that expires immediately, which makes the next entry continue the grants.
    pub(super) fn grant_next(&mut self, lock: &LockName) {
        let holders_max = self.bounds.holders_per_lock;
        // The first grant does not count toward the limit on grants, so that limit alone never
        // keeps a freed lock from being granted.
        let mut is_first_grant = true;
        while let Some(row) = self.locks.get(lock)
            && let Some(waiter) = row.next_waiter()
        {
            let admitted = row.admits(waiter, holders_max);
            let id = waiter.session;
            let ticket = waiter.ticket;
            let mode = waiter.spec.mode;
            let grants_to_expired = planted::is(Plant::GrantToExpired);
            let timed_out = waiter.until <= self.clock && !grants_to_expired;
            let session = self.sessions.row(id).expect("every waiter has a session");
            let expired = session.expires_at <= self.clock && !grants_to_expired;

            if (expired || timed_out) && !self.effects.try_spend_cleanup_budget() {
                return;
            }

            if timed_out {
                self.time_out(lock, ticket);
            } else if expired {
                let cause = match self.sessions.get(id) {
                    Some(_) => SessionEndCause::Expired,
                    None => self.sessions.cause(id),
                };
                let refusal = Refusal::session_gone(id, cause);
                self.end_wait(lock, ticket, Some(refusal));
                self.effects.ending.push_back((id, cause));
            } else if !admitted {
                return;
            } else {
                // Leaving the queue of another lock counts like a grant.
                let locks = self.locks.awaited(lock, ticket);
                let work = locks.len() - usize::from(is_first_grant);
                if work > 0 && self.effects.grants_left == 0 {
                    let token_id = self.expect_token_id(id);
                    self.delay(
                        lock,
                        Delay::new(self.clock, DelayCause::ManyGrants, token_id),
                    );
                    return;
                }

                // If the safety check fails, the waiter keeps its position in the queue, and is
                // reconsidered when a lease ends.
                let choice = self.choose(&locks, lock, ticket);
                if self.check_grant(&locks[usize::from(choice)], mode).is_err() {
                    return;
                }

                self.effects.grants_left = self.effects.grants_left.saturating_sub(work);
                is_first_grant = false;
                self.grant_to_waiter(&locks, choice, ticket);
            }
        }
    }

    /// Returns the index of the first of `locks` that can be granted to the waiter `ticket`. The
    /// lock `available` can, but one revision may have freed several locks.
    fn choose(&self, locks: &[LockName], available: &LockName, ticket: u64) -> u8 {
        let admits = |row: &Lock| {
            let next = row.next_waiter().filter(|next| next.ticket == ticket);
            next.is_some_and(|next| row.admits(next, self.bounds.holders_per_lock))
        };
        let can_grant = |lock| lock == available || self.locks.get(lock).is_some_and(admits);
        let index = locks.iter().position(can_grant);
        let index = index.expect("the available lock is in the list");
        u8::try_from(index).expect("a list has at most 128 locks")
    }

    /// Grants one of `locks` to the request that waits for them, and removes it from all queues.
    fn grant_to_waiter(&mut self, locks: &[LockName], choice: u8, ticket: u64) {
        let lock = &locks[usize::from(choice)];
        let waiter = self.leave_queues(locks, ticket);
        let id = waiter.session;
        for other in locks.iter().filter(|other| *other != lock) {
            self.report_wait_end(other, id, ticket, waiter.since, None);
        }
        if choice > 0 {
            self.redirect_session(id, &locks[0], lock);
        }
        if planted::is(Plant::StaysInOtherQueue)
            && let Some(other) = locks.iter().find(|other| *other != lock)
        {
            let mut left_behind = waiter.clone();
            left_behind.spec.choice = None;
            self.insert_waiter(other, left_behind);
        }

        let waited_ms = self.clock.ms_since(waiter.since);
        let grant = self.grant_after_wait(id, lock, waiter.spec, waited_ms, waiter.attachment);
        self.store_wait_outcome(ticket, &Outcome::Granted(Grant { choice, ..grant }));
    }

    /// If a single-lease session was opened for a wait whose first lock is `first`, binds it to the
    /// lock that it is about to be granted.
    fn redirect_session(&mut self, id: SessionId, first: &LockName, granted: &LockName) {
        let session = self.sessions.row_mut(id).expect("it is alive");
        if session.was_opened_for_wait(first) {
            let before = session.usage();
            session.state = State::Waiting(granted.clone());
            self.usage
                .replace(session.token_id, before, session.usage());
        }
    }
}

/// Returns the description of a lease that is sent to its holder.
pub(super) fn grant_of(lease: &Lease, session: &Session) -> Grant {
    Grant {
        session: lease.session,
        mode: lease.mode(),
        index: lease.index().map(u32::from),
        fence: lease.fence,
        expires_at: session.expires_at,
        hold_until: lease.hold_until(),
        has_replaced: false,
        choice: 0,
    }
}

/// Builds the properties of a requested lease. `max_hold_ms` is clamped to its valid range.
pub(crate) fn spec_of(mode: Mode, max_hold_ms: Option<u64>, value: &str) -> LeaseSpec {
    LeaseSpec {
        mode,
        max_hold_ms: max_hold_ms.map(|ms| ms.clamp(1, HOLD_MS_MAX)),
        value: value_of(value),
        choice: None,
    }
}

/// Converts a string to a lease value. An empty string means no value.
pub(crate) fn value_of(value: &str) -> Option<Arc<str>> {
    (!value.is_empty()).then(|| value.into())
}

/// Maps the reason that a lease ended to the reason that its single-lease session ends.
const fn session_end_cause(cause: &LeaseEnd) -> SessionEndCause {
    match cause {
        LeaseEnd::Released | LeaseEnd::Replaced => SessionEndCause::Closed,
        LeaseEnd::Session(cause) => *cause,
        LeaseEnd::MaxHold => SessionEndCause::Expired,
        LeaseEnd::Reclaimed => SessionEndCause::Reclaimed,
        LeaseEnd::EndedByOperator { .. } | LeaseEnd::Broken { .. } | LeaseEnd::Revoked { .. } => {
            SessionEndCause::EndedByOperator
        }
    }
}
