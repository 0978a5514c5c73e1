//! How leases, waits and sessions end in the naive model, and how freed locks are granted.

use super::*;

impl Naive {
    /// Ends a lease. If the loss is abnormal, the session's lock delay starts.
    pub(super) fn end_lease(&mut self, fence: u64, cause: LeaseEnd) {
        let at = self.leases.iter().position(|l| l.fence == fence).unwrap();
        let lease = self.leases.remove(at);
        let lock = lease.lock.clone();
        let session = self.row(lease.session).unwrap();
        let until = self
            .clock
            .plus_ms(session.lock_delay_ms.min(limits::LOCK_DELAY_MS_MAX));
        let starts_delay = session.lock_delay_ms > 0
            && !matches!(
                cause,
                LeaseEnd::Released
                    | LeaseEnd::Reclaimed
                    | LeaseEnd::Session(SessionEndCause::Closed | SessionEndCause::Reclaimed)
            );
        self.emit_end(&lease, cause);
        if starts_delay {
            self.start_delay(&lock, until, DelayCause::LockDelay);
        }
        self.freed.push(lock);
    }

    pub(super) fn emit_end(&mut self, lease: &Lease, cause: LeaseEnd) {
        let (ttl, renewed) = self.last_ttl(lease.session);
        let times = LeaseTimes {
            since: lease.since,
            ttl,
            renewed,
            outage: None,
        };
        self.emit(EventData::LeaseEnded {
            lock: lease.lock.clone(),
            session: lease.session,
            owner: self.row(lease.session).unwrap().owner.clone(),
            mode: lease.mode,
            index: lease.index,
            fence: Fence::claimed(lease.fence),
            cause,
            times,
        });
    }

    /// Returns the TTL of a session, and the time at which it was last restarted. The TTL of a
    /// single-lease session starts only at the grant.
    fn last_ttl(&self, id: SessionId) -> (Ttl, ClusterTime) {
        let session = self.row(id).unwrap();
        let began = session.expires_at.0.saturating_sub(session.ttl.ms());
        session
            .last_ttl
            .unwrap_or(if session.is_granted || session.opened_for.is_none() {
                (session.ttl, ClusterTime(began))
            } else {
                (Ttl::NEVER, ClusterTime(0))
            })
    }

    /// Ends a lease that its holder has not released.
    pub(super) fn take_lease(&mut self, fence: u64, cause: LeaseEnd) {
        let mut leases = self.leases.iter();
        let lease = leases.find(|l| l.fence == fence).unwrap().clone();
        let session_cause = match cause {
            LeaseEnd::MaxHold => SessionEndCause::Expired,
            _ => SessionEndCause::EndedByOperator,
        };
        if matches!(cause, LeaseEnd::Broken { .. }) && self.session(lease.session).is_some() {
            self.broken.push((lease.session, Fence::claimed(fence)));
        }
        self.end_lease(fence, cause);
        self.after_lease_end(lease.session, &lease.lock, session_cause);
    }

    /// Called when a session no longer has a lease. Ends the session if it was opened for the
    /// lease.
    pub(super) fn after_lease_end(
        &mut self,
        id: SessionId,
        lock: &LockName,
        session_cause: SessionEndCause,
    ) {
        let session = self.session(id);
        if session.is_some_and(|session| session.opened_for.as_ref() == Some(lock)) {
            self.ending.push((id, session_cause));
        }
    }

    pub(super) fn highest_fence(&self, lock: &LockName) -> Option<Fence> {
        self.leases_on(lock).last().map(|l| Fence::claimed(l.fence))
    }

    /// Grants a lock to its next waiters, as many as possible.
    fn grant_next(&mut self, lock: &LockName) {
        while let Some(wait) = self.queue(lock).first().map(|w| (*w).clone()) {
            let expired = self.has_expired(wait.session);
            if (expired || wait.until <= self.clock) && !self.try_spend_cleanup_budget() {
                return;
            }
            if wait.until <= self.clock {
                self.time_out(wait.ticket);
                continue;
            }
            if expired {
                let session = wait.session;
                let cause = match self.session(session) {
                    Some(_) => SessionEndCause::Expired,
                    None => self.cause(session),
                };
                self.end_wait(wait.ticket, Some(Refusal::session_gone(session, cause)));
                self.ending.push((session, cause));
                continue;
            }
            let room = self.can_add_holder(lock, wait.mode, self.bounds.holders_per_lock);
            if self.delayed(lock) || !room {
                return;
            }
            let outcome = self.grant_first_free(&wait);
            self.answer(wait.calls, &outcome);
        }
    }

    /// Calls that shared a wait get their outcome in the order of their scoped ids.
    fn answer(&mut self, mut calls: Vec<Call>, outcome: &Outcome) {
        calls.sort_by_key(|call| {
            let scope = call
                .session
                .map_or(call.token_id.0.into(), SessionId::to_bits);
            call.id.scoped_to(scope)
        });
        for call in calls {
            self.remember(call, outcome.clone());
        }
    }

    /// Ends a wait without a grant. If there is no refusal, the wait was abandoned, and its calls
    /// get no outcome.
    pub(super) fn end_wait(&mut self, ticket: u64, refusal: Option<Refusal>) {
        let at = self.waits.iter().position(|w| w.ticket == ticket).unwrap();
        let wait = self.waits.remove(at);
        let (session, cause) = (wait.session, SessionEndCause::Closed);
        let has_opened = wait
            .calls
            .iter()
            .any(|call| calls::chosen(&call.op).is_some());
        let mut outcome = refusal.clone();
        if has_opened && self.uses(session) == 0 && !self.has_expired(session) {
            self.ending.push((session, cause));
            outcome.get_or_insert(Refusal::session_gone(session, cause));
        }
        if let Some(refusal) = outcome {
            self.answer(wait.calls.clone(), &Outcome::Refused(refusal));
        }
        self.cleanup_budget = self.cleanup_budget.saturating_sub(wait.others.len());
        for lock in wait.locks() {
            self.left_queue(&wait, lock, refusal.clone());
        }
    }

    pub(super) fn left_queue(&mut self, wait: &Wait, lock: LockName, refusal: Option<Refusal>) {
        self.freed.push(lock.clone());
        self.emit(EventData::WaitEnded {
            lock,
            session: wait.session,
            ticket: wait.ticket,
            refusal,
            waited_ms: self.clock.0 - wait.since.0,
        });
    }

    pub(super) fn time_out(&mut self, ticket: u64) {
        let wait = self.wait(ticket).unwrap().clone();
        let refusal = Refusal::WaitTimeout {
            holders: self.holders(&wait.lock),
            lock: wait.lock.clone(),
            position: self.position(&wait),
        };
        let own_wait = self.session(wait.session).and_then(|s| self.own_wait(s));
        let opened_for_wait = own_wait.is_some_and(|w| w.ticket == ticket);
        self.end_wait(ticket, Some(refusal));
        if opened_for_wait {
            self.ending.push((wait.session, SessionEndCause::Closed));
        }
    }

    pub(super) fn end(&mut self, id: SessionId, cause: SessionEndCause, reason: Option<&Reason>) {
        self.emit(EventData::SessionEnded {
            session: id,
            cause,
            reason: reason.cloned(),
        });
        let clock = self.clock;
        let last_ttl = Some(self.last_ttl(id));
        let session = self.row_mut(id).unwrap();
        session.last_ttl = last_ttl;
        session.expires_at = clock;
        session.ended = Some((cause, reason.cloned()));
        self.forget_opening(id);
        self.ended.push((id, cause));
        assert!(
            self.ended.len() <= limits::ENDED_SESSIONS_MAX,
            "see bounds.rs"
        );
        self.clean_up_ended_session(id);
    }

    /// Ends leases and waits of an ended session, until the limit of this apply is reached. Removes
    /// the session if none are left.
    pub(super) fn clean_up_ended_session(&mut self, id: SessionId) {
        let leases = self.held_by(id);
        for (lock, _) in leases.into_iter().take(self.cleanup_budget) {
            self.cleanup_budget -= 1;
            self.end_lease_of_ended(id, &lock);
        }
        let waits = self.waits.iter().filter(|w| w.session == id);
        let first_by_name = |w: &Wait| (w.locks().into_iter().min(), w.ticket);
        let mut waits: Vec<_> = waits.map(first_by_name).collect();
        waits.sort();
        for (_, ticket) in waits {
            if self.try_spend_cleanup_budget() {
                self.end_wait_of_ended(id, ticket);
            }
        }
        let has_leases = self.leases.iter().any(|l| l.session == id);
        if !has_leases && !self.waits.iter().any(|w| w.session == id) {
            self.sessions.retain(|s| s.id != id);
        }
    }

    pub(super) fn end_lease_of_ended(&mut self, id: SessionId, lock: &LockName) {
        let (cause, reason) = self.row(id).unwrap().ended.clone().unwrap();
        let end = match reason {
            Some(reason) => LeaseEnd::EndedByOperator { reason },
            None => LeaseEnd::Session(cause),
        };
        self.end_lease(self.lease(id, lock).unwrap().fence, end);
    }

    pub(super) fn end_wait_of_ended(&mut self, id: SessionId, ticket: u64) {
        if self.wait(ticket).is_some() {
            let cause = self.cause(id);
            self.end_wait(ticket, Some(Refusal::session_gone(id, cause)));
        }
    }

    /// Ends the sessions in `ending`, and then grants the locks in `freed`, until both are empty.
    pub(super) fn finish_revision(&mut self) {
        loop {
            if !self.ending.is_empty() {
                let (id, cause) = self.ending.remove(0);
                if self.session(id).is_some() {
                    self.end(id, cause, None);
                }
            } else if !self.freed.is_empty() {
                let lock = self.freed.remove(0);
                self.grant_next(&lock);
            } else {
                return;
            }
        }
    }
}
