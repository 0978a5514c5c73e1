//! Reclaimable leases in the naive model.

use super::locks::Wanted;
use super::*;

impl Naive {
    /// The live session that was opened with `reclaim` for this lock, access token and owner.
    fn reclaimable(&self, lock: &LockName, token_id: TokenId, owner: &Owner) -> Option<SessionId> {
        let mut live = self.sessions.iter().filter(|s| s.ended.is_none());
        let found = live.find(|s| {
            let is_for_lock = s.opened_for.as_ref() == Some(lock);
            is_for_lock && s.reclaimable_by == Some(token_id) && s.owner == *owner
        });
        found.map(|session| session.id)
    }

    pub(super) fn reclaim(
        &mut self,
        new: &NewSession,
        wanted: &Wanted<'_>,
        arrived: Option<u64>,
    ) -> Outcome {
        let outcome = match self.reclaimable(wanted.lock, new.token_id, &new.owner) {
            Some(old) => self.take_over(old, new, wanted, arrived),
            None => self.acquire_one_lease(new, wanted),
        };
        if !matches!(outcome, Outcome::Refused(_)) {
            self.row_mut(new.session).unwrap().reclaimable_by = Some(new.token_id);
        }
        outcome
    }

    fn take_over(
        &mut self,
        old: SessionId,
        new: &NewSession,
        wanted: &Wanted<'_>,
        arrived: Option<u64>,
    ) -> Outcome {
        let lock = wanted.lock.clone();
        let reused = self.refusal_to_open(new);
        let reused = reused.filter(|refusal| *refusal == Refusal::RequestIdReused);
        if let Some(refusal) = wanted.over_limit().or(reused) {
            return Outcome::Refused(refusal);
        }

        if arrived.is_some_and(|arrived| arrived < self.row(old).unwrap().opened) {
            return Outcome::Refused(Refusal::Overtaken);
        }

        let mut wait = self.new_wait(new.session, wanted);
        if let Some(lease) = self.lease(old, &lock).cloned() {
            if lease.revoked.is_some() {
                return Outcome::Refused(Refusal::Revoked { lock });
            }
            if let Some(until) = lease.hold_until {
                let left = until.0.saturating_sub(self.clock.0);
                wait.max_hold_ms = Some(left.min(wait.max_hold_ms.unwrap_or(left)));
            }
            self.end_lease(lease.fence, LeaseEnd::Reclaimed);
            self.end(old, SessionEndCause::Reclaimed, None);
            self.begin(new, Some(lock));
            let Outcome::Granted(mut grant) = self.grant_at_once(wait) else {
                unreachable!("a grant cannot fail")
            };
            grant.has_replaced = true;
            return Outcome::Granted(grant);
        }

        if wanted.wait_ms == 0 {
            return Outcome::Refused(self.not_free(&lock));
        }
        let at = self
            .waits
            .iter()
            .position(|w| w.session == old && w.lock == lock)
            .unwrap();
        wait.ticket = self.waits[at].ticket;
        wait.since = self.waits[at].since;
        let ticket = wait.ticket;
        self.end_wait(ticket, Some(Refusal::Superseded { lock: lock.clone() }));
        self.end(old, SessionEndCause::Reclaimed, None);
        self.begin(new, Some(lock));
        self.waits.push(wait);
        self.waits.sort_by_key(|wait| wait.ticket);
        self.attach(ticket)
    }

    pub(super) fn release_by_owner(&mut self, op: &ReleaseByOwner) -> Outcome {
        let session = self.reclaimable(&op.lock, op.token_id, &op.owner);
        let Some(lease) = session.and_then(|id| self.lease(id, &op.lock)) else {
            let highest_fence = self.highest_fence(&op.lock);
            return Outcome::Refused(Refusal::FenceStale { highest_fence });
        };
        let fence = op.fence.map_or(lease.fence, Fence::number);
        let write = op.checkpoint.as_ref();
        self.release(lease.session, &op.lock, fence, op.once_per_ms, write)
    }
}
