//! Leases in the naive model: grants, and operations of holders and operators.

use std::vec::Vec;

use super::calls::{in_list, shown};
use super::*;

/// The size of a listed holder in bytes, without its owner and its value. The machine uses the same
/// number.
const HOLDER_BYTES: usize = 64;

impl Naive {
    /// The holders of a lock that a refusal lists: as many as fit into
    /// [`limits::HOLDERS_BYTES_MAX`], and at least one.
    pub(super) fn holders(&self, lock: &LockName) -> Vec<Holder> {
        let mut holders = std::vec![];
        let mut bytes = 0;
        for lease in self.leases_on(lock) {
            let session = self.row(lease.session).unwrap();
            bytes += HOLDER_BYTES + session.owner.as_str().len();
            let value = in_list(&lease.value);
            bytes += value.as_ref().map_or(0, |value| value.len());
            if bytes > limits::HOLDERS_BYTES_MAX && !holders.is_empty() {
                break;
            }
            holders.push(Holder {
                session: lease.session,
                owner: session.owner.clone(),
                mode: lease.mode,
                index: lease.index,
                fence: Fence::claimed(lease.fence),
                since: lease.since,
                expires_at: self.promised_end(session),
                hold_until: lease.hold_until,
                revoked: lease.revoked.clone(),
                value,
            });
        }
        holders
    }

    /// A lease as its holder sees it.
    pub(super) fn grant_of(&self, id: SessionId, lock: &LockName) -> Grant {
        let lease = self.lease(id, lock).unwrap();
        Grant {
            session: id,
            mode: lease.mode,
            index: lease.index,
            fence: Fence::claimed(lease.fence),
            expires_at: self.ends_at(self.session(id).unwrap()),
            hold_until: lease.hold_until,
            has_replaced: false,
            choice: 0,
        }
    }

    /// Returns the lease that a session has already. From now on, no caller can abandon it. If it
    /// is revoked, its holder is asked again to release it.
    pub(super) fn grant_again(&mut self, id: SessionId, lock: &LockName) -> Grant {
        let mut leases = self.leases.iter_mut();
        let lease = leases.find(|l| l.session == id && l.lock == *lock);
        let lease = lease.unwrap();
        lease.attachment = 0;
        let fence = lease.fence;
        self.request_release(fence);
        self.grant_of(id, lock)
    }

    fn start_lease(&mut self, waited_ms: u64, lease: Lease) -> Outcome {
        let id = lease.session;
        let lock = lease.lock.clone();
        self.leases.push(lease);
        let owner = self.session(id).unwrap().owner.clone();
        let grant = self.grant_of(id, &lock);
        self.emit(EventData::Granted {
            lock,
            grant: grant.clone(),
            owner,
            waited_ms,
        });
        Outcome::Granted(grant)
    }

    /// A lease with exactly one permit gets the lowest number that no holder of its lock has.
    fn index_for(&self, wait: &Wait) -> Option<u32> {
        let Mode::Permits { permits: 1, .. } = wait.mode else {
            return None;
        };
        let holders = self.leases_on(&wait.lock);
        (0..u32::MAX).find(|index| holders.iter().all(|lease| lease.index != Some(*index)))
    }

    pub(super) fn grant(&mut self, wait: &Wait) -> Outcome {
        self.fence += 1;
        let id = wait.session;
        let lock = &wait.lock;
        let since = self.clock;
        let session = self.row_mut(id).unwrap();
        if session.opened_for.as_ref() == Some(lock) {
            session.expires_at = since.plus_ms(session.ttl.ms());
            session.is_granted = true;
        }
        self.start_lease(
            since.0 - wait.since.0,
            Lease {
                lock: lock.clone(),
                session: id,
                fence: self.fence,
                since,
                attachment: wait.attachment,
                mode: wait.mode,
                index: self.index_for(wait),
                hold_until: wait.max_hold_ms.map(|ms| since.plus_ms(ms)),
                value: shown(&wait.value),
                revoked: None,
                downtimes_ms: vec![],
            },
        )
    }

    /// Starts the replacement of a lease that has just ended, with a new fencing token, value and
    /// owner label. A revocation carries over to the new lease.
    pub(super) fn succeed(&mut self, old: Lease, value: &str, owner: &crate::Owner) {
        self.row_mut(old.session).unwrap().owner = owner.clone();
        self.fence += 1;
        self.freed.push(old.lock.clone());
        let new = Lease {
            fence: self.fence,
            since: self.clock,
            attachment: 0,
            value: shown(value),
            downtimes_ms: vec![],
            ..old
        };
        self.start_lease(0, new);
        self.request_release(self.fence);
    }

    /// The lease of a session with this fence, or the refusal.
    fn lease_with(&self, id: SessionId, lock: &LockName, fence: u64) -> Result<Lease, Outcome> {
        let lease = self.lease(id, lock).filter(|l| l.fence == fence);
        lease.cloned().ok_or(Outcome::Refused(Refusal::FenceStale {
            highest_fence: self.highest_fence(lock),
        }))
    }

    pub(super) fn release(
        &mut self,
        id: SessionId,
        lock: &LockName,
        fence: u64,
        once_per_ms: u64,
        checkpoint: Option<&CheckpointWrite>,
    ) -> Outcome {
        let lease = match self.lease_with(id, lock, fence) {
            Ok(lease) => lease,
            Err(stale) => return stale,
        };
        if let Mode::Permits { permits, of } = lease.mode
            && permits != of
            && once_per_ms != 0
        {
            return Outcome::Refused(Refusal::PeriodOnPermits);
        }
        let saved = checkpoint.map(|write| self.save_checkpoint(id, lock, fence, write));
        if let Some(refused @ Outcome::Refused(_)) = saved {
            return refused;
        }
        self.end_lease(fence, LeaseEnd::Released);
        self.start_period(&lease, once_per_ms);
        self.after_lease_end(id, lock, SessionEndCause::Closed);
        Outcome::Released
    }

    pub(super) fn set_value(
        &mut self,
        id: SessionId,
        lock: &LockName,
        fence: u64,
        value: &str,
    ) -> Outcome {
        if value.len() > limits::VALUE_BYTES_MAX {
            let limit = Limit::ValueBytes;
            return Outcome::Refused(Refusal::Limit { limit });
        }
        if let Err(stale) = self.lease_with(id, lock, fence) {
            return stale;
        }
        self.change_value(id, lock, fence, value);
        Outcome::ValueSet
    }

    pub(super) fn change_value(&mut self, id: SessionId, lock: &LockName, fence: u64, value: &str) {
        let held = self.leases.iter_mut().find(|l| l.fence == fence);
        held.unwrap().value = shown(value);
        self.emit(EventData::ValueSet {
            lock: lock.clone(),
            session: id,
            owner: self.row(id).unwrap().owner.clone(),
            fence: Fence::claimed(fence),
            value: in_list(&shown(value)),
        });
    }

    /// The leases that an operator's command affects, or the refusal.
    fn selected(&self, lock: &LockName, only: Option<Fence>) -> Result<Vec<u64>, Outcome> {
        let mut fences: Vec<_> = self.leases_on(lock).iter().map(|l| l.fence).collect();
        fences.retain(|fence| only.is_none_or(|only| only.number() == *fence));
        if only.is_some() && fences.is_empty() {
            let highest_fence = self.highest_fence(lock);
            return Err(Outcome::Refused(Refusal::FenceStale { highest_fence }));
        }
        Ok(fences)
    }

    /// Revokes the leases of a lock. Each lease ends at the deadline, but not before its session
    /// would expire without another renewal. An existing earlier end time is kept.
    pub(super) fn revoke(
        &mut self,
        lock: &LockName,
        only: Option<Fence>,
        reason: &Reason,
        asked: Deadline,
    ) -> Outcome {
        let held = match self.selected(lock, only) {
            Ok(held) => held,
            Err(stale) => return stale,
        };
        let mut ends = std::vec![];
        let mut without_expiry = 0;
        for fence in &held {
            let lease = self.leases.iter().find(|l| l.fence == *fence).unwrap();
            let expires_at = self.ends_at(self.row(lease.session).unwrap());
            let mut until = asked;
            if expires_at == Deadline::NEVER {
                without_expiry += 1;
            } else if expires_at > until {
                until = expires_at;
            }
            let lease = self.leases.iter_mut().find(|l| l.fence == *fence).unwrap();
            if lease.hold_until.is_none_or(|before| until < before) {
                lease.hold_until = Some(until);
            }
            lease.revoked = Some(reason.clone());
            ends.push(lease.hold_until.unwrap());
            self.request_release(*fence);
        }
        Outcome::Revoking {
            deadline: ends.into_iter().max().unwrap_or(asked),
            leases: u32::try_from(held.len()).unwrap(),
            without_expiry,
        }
    }

    /// Asks the holder of a lease to release it, if the lease is revoked.
    fn request_release(&mut self, fence: u64) {
        let lease = self.leases.iter().find(|l| l.fence == fence).unwrap();
        if let Some(reason) = lease.revoked.clone() {
            self.emit(EventData::RevokeRequested {
                lock: lease.lock.clone(),
                session: lease.session,
                owner: self.row(lease.session).unwrap().owner.clone(),
                fence: Fence::claimed(fence),
                reason,
                deadline: lease.hold_until.unwrap(),
            });
        }
    }

    pub(super) fn break_lock(
        &mut self,
        lock: &LockName,
        only: Option<Fence>,
        reason: &Reason,
    ) -> Outcome {
        let fences = match self.selected(lock, only) {
            Ok(fences) => fences,
            Err(stale) => return stale,
        };
        for fence in &fences {
            let reason = reason.clone();
            self.take_lease(*fence, LeaseEnd::Broken { reason });
        }
        // The delay after a periodic job can be longer than any lock delay. It is shortened to the
        // longest lock delay.
        let latest = self.clock.plus_ms(limits::LOCK_DELAY_MS_MAX);
        for delay in self.delays.iter_mut().filter(|delay| delay.lock == *lock) {
            if delay.until > latest.0.into() && only.is_none() {
                delay.until = latest.0.into();
                delay.cause = DelayCause::Broken;
                delay.covered_until = 0;
            }
        }
        Outcome::Broken {
            leases: u32::try_from(fences.len()).unwrap(),
        }
    }

    pub(super) fn end_session(&mut self, id: SessionId, reason: &Reason) -> Outcome {
        if self.session(id).is_none() {
            return self.gone(id);
        }
        let released = self.held_by(id);
        self.end(id, SessionEndCause::EndedByOperator, Some(reason));
        let total = u32::try_from(released.len()).unwrap();
        let broken = self.lowest_broken(id);
        Outcome::Closed {
            released,
            total,
            broken,
        }
    }
}
