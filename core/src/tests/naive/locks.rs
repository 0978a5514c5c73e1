//! Acquiring locks in the naive model.

use std::string::String;
use std::vec;

use super::*;

/// The arguments of a call for one lock.
pub(super) struct Wanted<'a> {
    pub(super) lock: &'a LockName,
    pub(super) mode: Mode,
    pub(super) wait_ms: u64,
    pub(super) max_hold_ms: Option<u64>,
    pub(super) value: &'a String,
}

impl Wanted<'_> {
    pub(super) fn over_limit(&self) -> Option<Refusal> {
        let limit = if !is_valid(self.mode) {
            Limit::Permits
        } else if self.value.len() > limits::VALUE_BYTES_MAX {
            Limit::ValueBytes
        } else {
            return None;
        };
        Some(Refusal::Limit { limit })
    }
}

pub(super) fn is_valid(mode: Mode) -> bool {
    match mode {
        Mode::Permits { permits: count, of } => {
            (1..=of).contains(&count) && of <= limits::PERMITS_MAX
        }
        _ => true,
    }
}

impl Naive {
    pub(super) fn acquire(&mut self, id: SessionId, wanted: &Wanted<'_>) -> Outcome {
        let lock = wanted.lock;
        if let Some(refusal) = wanted.over_limit() {
            return Outcome::Refused(refusal);
        }

        let conflict = |mode| {
            let lock = lock.clone();
            Outcome::Refused(Refusal::ModeConflict { lock, mode })
        };
        let held = self.lease(id, lock).map(|l| l.mode);
        match held {
            Some(mode) if mode == wanted.mode => {
                return Outcome::Granted(self.grant_again(id, lock));
            }
            Some(mode) => return conflict(mode),
            None => {}
        }

        if let Some(wait) = self.wait_of(id, lock).cloned() {
            if wait.mode != wanted.mode {
                return conflict(wait.mode);
            }
            if !wait.others.is_empty() {
                return Outcome::Refused(Refusal::WaitConflict { lock: lock.clone() });
            }
            return match wanted.wait_ms {
                0 => Outcome::Refused(self.not_free(lock)),
                _ => self.join_wait(wait.ticket, wanted.wait_ms),
            };
        }

        let refusal = self
            .too_many(id, 1)
            .or_else(|| self.refusal_of_lease(lock, wanted.mode, wanted.wait_ms));
        if let Some(refusal) = refusal {
            return Outcome::Refused(refusal);
        }

        let wait = self.new_wait(id, wanted);
        if self.is_grantable(lock, wanted.mode, self.bounds.holders_per_lock) {
            return self.grant_at_once(wait);
        }
        self.enqueue(wait)
    }

    pub(super) fn acquire_one_lease(&mut self, new: &NewSession, wanted: &Wanted<'_>) -> Outcome {
        let lock = wanted.lock;
        let refusal = wanted
            .over_limit()
            .or_else(|| self.refusal_to_open(new))
            .or_else(|| self.refusal_of_lease(lock, wanted.mode, wanted.wait_ms));
        if let Some(refusal) = refusal {
            return Outcome::Refused(refusal);
        }
        self.begin(new, Some(lock.clone()));
        let wait = self.new_wait(new.session, wanted);
        if self.is_grantable(lock, wanted.mode, self.bounds.holders_per_lock) {
            return self.grant_at_once(wait);
        }
        self.enqueue(wait)
    }

    pub(super) fn open_and_acquire(&mut self, new: &NewSession, wanted: &Wanted<'_>) -> Outcome {
        let refusal = wanted
            .over_limit()
            .or_else(|| self.refusal_of_chosen(new))
            .or_else(|| self.refusal_of_lease(wanted.lock, wanted.mode, wanted.wait_ms));
        if let Some(refusal) = refusal {
            return Outcome::Refused(refusal);
        }
        self.begin(new, None);
        self.acquire(new.session, wanted)
    }

    /// Grants a lock to a caller that did not have to wait, and so has no attachment.
    pub(super) fn grant_at_once(&mut self, mut wait: Wait) -> Outcome {
        wait.attachment = 0;
        self.grant(&wait)
    }

    /// Acquires several locks, or none.
    pub(super) fn acquire_all(
        &mut self,
        id: SessionId,
        open: Option<&NewSession>,
        wants: &Wants,
        max_hold_ms: Option<u64>,
    ) -> Outcome {
        if let Some(refusal) = open.and_then(|new| self.refusal_of_chosen(new)) {
            return Outcome::Refused(refusal);
        }
        let mut missing = vec![];
        for want in wants.iter() {
            if !is_valid(want.mode) {
                let limit = Limit::Permits;
                return Outcome::Refused(Refusal::Limit { limit });
            }
            match self.lease(id, &want.lock).map(|l| l.mode) {
                None => missing.push(want.clone()),
                Some(mode) if mode == want.mode => {}
                Some(mode) => {
                    let lock = want.lock.clone();
                    return Outcome::Refused(Refusal::ModeConflict { lock, mode });
                }
            }
        }

        let in_use = self.in_use();
        let unused = missing.iter().filter(|want| !in_use.contains(&want.lock));
        let unused = unused.count();
        let many = unused > 0 && in_use.len() + unused > self.bounds.locks;
        let limit = Limit::Locks;
        let refusal = self
            .too_many(id, missing.len())
            .or_else(|| many.then_some(Refusal::Limit { limit }))
            .or_else(|| {
                let mut wants = missing.iter();
                wants.find_map(|want| self.refusal_of_lease(&want.lock, want.mode, 0))
            });
        if let Some(refusal) = refusal {
            return Outcome::Refused(refusal);
        }

        if let Some(new) = open {
            self.begin(new, None);
        }
        let mut leases = vec![];
        let mut hold_until = None;
        for want in wants.iter() {
            let grant = if missing.contains(want) {
                let value = String::new();
                let wait = self.new_wait(
                    id,
                    &Wanted {
                        lock: &want.lock,
                        mode: want.mode,
                        wait_ms: 0,
                        max_hold_ms: max_hold_ms.map(|ms| ms.clamp(1, limits::HOLD_MS_MAX)),
                        value: &value,
                    },
                );
                self.grant_at_once(wait);
                let grant = self.grant_of(id, &want.lock);
                hold_until = grant.hold_until;
                grant
            } else {
                self.grant_again(id, &want.lock)
            };
            leases.push(LeaseRow {
                lock: want.lock.clone(),
                mode: grant.mode,
                index: grant.index,
                fence: grant.fence,
            });
        }

        Outcome::GrantedAll(GrantedAll {
            session: id,
            expires_at: self.ends_at(self.session(id).unwrap()),
            hold_until,
            leases,
        })
    }

    pub(super) fn new_wait(&self, session: SessionId, wanted: &Wanted<'_>) -> Wait {
        Wait {
            session,
            ticket: self.revision,
            attachment: self.revision,
            since: self.clock,
            until: self.clock.plus_ms(wanted.wait_ms.min(limits::WAIT_MS_MAX)),
            lock: wanted.lock.clone(),
            others: vec![],
            mode: wanted.mode,
            max_hold_ms: wanted.max_hold_ms,
            value: wanted.value.clone(),
            calls: vec![],
        }
    }

    /// Begins a wait.
    pub(super) fn enqueue(&mut self, wait: Wait) -> Outcome {
        let ticket = wait.ticket;
        self.waits.push(wait);
        self.attach(ticket)
    }

    /// Lets another call of the session share an existing wait.
    pub(super) fn join_wait(&mut self, ticket: u64, wait_ms: u64) -> Outcome {
        let until = self.clock.plus_ms(wait_ms.min(limits::WAIT_MS_MAX));
        let wait = self.waits.iter_mut().find(|w| w.ticket == ticket).unwrap();
        if wait.calls.len() >= limits::CALLS_PER_WAIT_MAX {
            return Outcome::Refused(Refusal::Limit {
                limit: Limit::CallsPerWait,
            });
        }
        wait.until = wait.until.max(until);
        self.attach(ticket)
    }

    /// Attaches the caller of this revision to a wait, so that only this caller can abandon it.
    pub(super) fn attach(&mut self, ticket: u64) -> Outcome {
        let revision = self.revision;
        let wait = self.waits.iter_mut().find(|w| w.ticket == ticket).unwrap();
        wait.attachment = revision;
        let wait = wait.clone();
        Outcome::Queued(QueuedRequest {
            session: wait.session,
            ticket,
            attachment: revision,
            position: self.position(&wait),
            until: wait.until,
        })
    }

    /// The refusal, if a session would have too many leases and waits with this many more.
    pub(super) fn too_many(&self, id: SessionId, more: usize) -> Option<Refusal> {
        let first = self
            .session(id)
            .and_then(|session| session.opened_for.clone());
        if let Some(first) = first.filter(|_| more > 0) {
            return Some(Refusal::SecondLock { first });
        }
        let limit = Limit::LeasesPerSession;
        let many = self.uses(id) + more > self.bounds.leases_per_session;
        many.then_some(Refusal::Limit { limit })
    }

    /// The refusal, if a lock cannot be granted at once and the request cannot join the queue.
    pub(super) fn refusal_of_lease(
        &self,
        lock: &LockName,
        mode: Mode,
        wait_ms: u64,
    ) -> Option<Refusal> {
        let in_use = self.in_use();
        if !in_use.contains(lock) {
            let limit = Limit::Locks;
            return (in_use.len() >= self.bounds.locks).then_some(Refusal::Limit { limit });
        }
        let limit = if self.is_grantable(lock, mode, self.bounds.holders_per_lock) {
            return None;
        } else if self.is_grantable(lock, mode, usize::MAX) {
            Limit::HoldersPerLock
        } else if wait_ms == 0 {
            return Some(self.not_free(lock));
        } else if self.queue(lock).len() >= self.bounds.waiters_per_lock {
            Limit::WaitersPerLock
        } else {
            return None;
        };
        Some(Refusal::Limit { limit })
    }

    /// The refusal of a request that does not wait, if the lock is not free.
    pub(super) fn not_free(&self, name: &LockName) -> Refusal {
        let lock = name.clone();
        match self.delay(name) {
            Some((until, cause)) => Refusal::Delayed { lock, until, cause },
            None => Refusal::Held {
                holders: self.holders(name),
                queue: u32::try_from(self.queue(name).len()).unwrap(),
                lock,
            },
        }
    }

    pub(super) fn abandon(
        &mut self,
        id: SessionId,
        locks: &[LockName],
        attachment: u64,
        keeps_lease: bool,
    ) -> Outcome {
        let wait = self.wait_of(id, &locks[0]).cloned();
        let wait = wait.filter(|w| w.attachment == attachment);
        if let Some(wait) = wait {
            // A session that was opened for this wait ends with it.
            let own = self.session(id).and_then(|s| self.own_wait(s));
            let ends_session = own.is_some_and(|w| w.ticket == wait.ticket);
            self.end_wait(wait.ticket, None);
            if ends_session {
                self.ending.push((id, SessionEndCause::Closed));
            }
            return Outcome::Abandoned(AbandonOutcome::Wait);
        }
        let mut leases = locks.iter().filter_map(|lock| self.lease(id, lock));
        let lease = leases.find(|l| l.attachment == attachment && attachment > 0 && !keeps_lease);
        match lease.cloned() {
            None => Outcome::Abandoned(AbandonOutcome::Nothing),
            Some(lease) => {
                self.end_lease(lease.fence, LeaseEnd::Released);
                self.after_lease_end(id, &lease.lock, SessionEndCause::Closed);
                Outcome::Abandoned(AbandonOutcome::Lease)
            }
        }
    }
}
