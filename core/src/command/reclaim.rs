//! Replaces an owner's lease or waiter with a new one. See [`Acquire::reclaim`].
//!
//! The model is Kafka's `transactional.id`: a new instance with the same identity takes over, and
//! its predecessor is fenced. The identity is the lock, the access token and the owner label, and
//! it has at most one live session (invariant I15 in `lib.rs`).

use super::*;
use crate::outcome::Grant;

impl Acquire {
    /// Returns the session to open if this request reclaims.
    pub(super) fn reclaimer(&self) -> Option<&NewSession> {
        let reclaims = self.reclaim && self.mode == Mode::Exclusive && self.any.is_none();
        match &self.by {
            Acquirer::OneLease(new) if reclaims => Some(new),
            Acquirer::OneLease(_) | Acquirer::Session(_) | Acquirer::Opening(_) => None,
        }
    }

    /// Returns the session that `new` replaces, if any.
    pub(super) fn predecessor(&self, machine: &Machine, new: &NewSession) -> Option<SessionId> {
        let sessions = &machine.sessions;
        let own = sessions.reclaimable(&self.lock, new.token_id, &new.owner);
        if own.is_none() && planted::is(Plant::ReclaimIgnoresOwner) {
            let holder = machine.locks.get(&self.lock)?.leases().first()?.session;
            return sessions.get(holder)?.is_reclaimable.then_some(holder);
        }
        own
    }

    /// Ends the reclaimable session `old`, and gives its lease or its waiter to the session `new`.
    pub(super) fn replace(
        &self,
        machine: &mut Machine,
        old: SessionId,
        new: &NewSession,
    ) -> Result<Outcome, Refusal> {
        // The number of sessions does not change, so its limit does not apply.
        machine.check_unused(new.session)?;
        let opened = machine.sessions.get(old).and_then(|session| session.opened);
        if let (Some(opened), Some(arrived)) = (opened, self.arrived)
            && opened.get() > arrived
            && !planted::is(Plant::LateReclaim)
        {
            return Err(Refusal::Overtaken);
        }

        match machine.locks.lease_of(old, &self.lock).cloned() {
            Some(lease) => self.replace_lease(machine, &lease, new),
            None => self.replace_waiter(machine, old, new),
        }
    }

    fn replace_lease(
        &self,
        machine: &mut Machine,
        old: &Lease,
        new: &NewSession,
    ) -> Result<Outcome, Refusal> {
        let lock = &self.lock;
        // Otherwise, a holder could evade a revocation indefinitely.
        if old.revoked().is_some() {
            return Err(Refusal::Revoked { lock: lock.clone() });
        }
        let growth = Usage::lease(lock, &self.value) - old.usage(lock);
        machine.check_usage(new.token_id, growth)?;
        machine.check_replacement(lock)?;

        let mut spec = spec_of(self.mode, self.max_hold_ms, &self.value);
        let hold_left_ms = old.hold_until().map(|until| until.ms_since(machine.clock));
        spec.max_hold_ms = spec.max_hold_ms.into_iter().chain(hold_left_ms).min();

        // Waiters are granted a freed lock only at the end of the revision, when it is held again.
        machine.end_lease(lock, old.fence, LeaseEnd::Reclaimed);
        machine.end_session(old.session, SessionEndCause::Reclaimed, None);
        self.start_session(machine, new, lock, Admission::Grant);
        Ok(Outcome::Granted(Grant {
            has_replaced: true,
            ..machine.grant(new.session, lock, spec)
        }))
    }

    fn replace_waiter(
        &self,
        machine: &mut Machine,
        old: SessionId,
        new: &NewSession,
    ) -> Result<Outcome, Refusal> {
        let lock = &self.lock;
        if self.wait_ms == 0 {
            return Err(machine.held_refusal(lock));
        }
        let (_, waiter) = machine
            .locks
            .wait_of(old, lock)
            .expect("a single-lease session holds or waits for its lock");
        let (ticket, since) = (waiter.ticket, waiter.since);
        let growth = Usage::wait(lock, &self.value) - waiter.usage(lock);
        machine.check_usage(new.token_id, growth)?;

        let superseded = Refusal::Superseded { lock: lock.clone() };
        machine.end_wait(lock, ticket, Some(superseded));
        machine.end_session(old, SessionEndCause::Reclaimed, None);
        self.start_session(machine, new, lock, Admission::Enqueue);
        let waiter = Waiter {
            session: new.session,
            ticket,
            attachment: machine.revision,
            since,
            until: machine.wait_deadline(self.wait_ms),
            spec: spec_of(self.mode, self.max_hold_ms, &self.value),
        };
        Ok(Outcome::Queued(machine.insert_waiter(lock, waiter)))
    }
}
