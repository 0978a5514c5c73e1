//! Commands and their outcomes in the naive model, and the outcomes of retried calls.

use std::string::String;
use std::vec::Vec;

use super::locks::Wanted;
use super::*;

/// The session that makes a call. The call is refused if this session has ended.
pub(super) fn caller(op: &Op) -> Option<SessionId> {
    match op {
        Op::Acquire(Acquire {
            by: Acquirer::Session(session),
            ..
        })
        | Op::Close(Close { session, .. })
        | Op::AcquireAll(AcquireAll {
            session,
            open: None,
            ..
        })
        | Op::Abandon(Abandon { session, .. })
        | Op::Release(Release { session, .. })
        | Op::SaveCheckpoint(SaveCheckpoint { session, .. })
        | Op::SetValue(SetValue { session, .. }) => Some(*session),
        _ => None,
    }
}

/// The session that an acquire opens with an ID of the client's choice.
pub(super) fn chosen(op: &Op) -> Option<&NewSession> {
    match op {
        Op::Acquire(Acquire {
            by: Acquirer::Opening(new),
            ..
        }) => Some(new),
        Op::AcquireAll(all) => all.open.as_ref(),
        _ => None,
    }
}

/// The locks of an acquire or an abandon.
pub(super) fn listed<'a>(lock: &'a LockName, any: Option<&'a AnyOf>) -> &'a [LockName] {
    any.map_or(std::slice::from_ref(lock), |any| any)
}

impl Call {
    /// `None` if the outcome of the command is not remembered.
    pub(super) fn of(command: &Command) -> Option<Self> {
        let request = command.request?;
        if matches!(&command.op, Op::Renew(_) | Op::Abandon(_) | Op::Ring(_)) {
            return None;
        }
        let mut op = command.op.clone();
        let mut token_id = chosen(&op).map(|new| new.token_id).unwrap_or_default();
        // Each attempt has a different random ID for the session that it opens.
        match &mut op {
            Op::Open(new)
            | Op::Acquire(Acquire {
                by: Acquirer::OneLease(new),
                ..
            }) => {
                new.session = SessionId::from_bits(0);
                token_id = new.token_id;
            }
            Op::ReleaseByOwner(release) => token_id = release.token_id,
            Op::Keys(keys) => keys.session = SessionId::from_bits(0),
            _ => {}
        }
        if let Op::Acquire(acquire) = &mut op {
            acquire.arrived = None;
        }
        Some(Self {
            session: caller(&command.op),
            token_id,
            id: request.id,
            op,
            number: request.call,
        })
    }

    pub(super) fn repeats(&self, other: &Self) -> bool {
        let scope = |call: &Self| (call.session, call.token_id, call.id);
        scope(self) == scope(other)
    }
}

impl Done {
    /// The session that the call opened.
    fn opened(&self) -> Option<SessionId> {
        match (&self.call.op, &self.outcome) {
            (Op::Open(_), Outcome::Opened { session, .. }) => Some(*session),
            (
                Op::Acquire(Acquire {
                    by: Acquirer::OneLease(_),
                    ..
                }),
                Outcome::Granted(grant),
            ) => Some(grant.session),
            (op, Outcome::Granted(_) | Outcome::GrantedAll(_)) => Some(chosen(op)?.session),
            _ => None,
        }
    }
}

impl Naive {
    /// Runs a command. A retried one is not run, and gets the outcome of the first attempt.
    pub(super) fn run(&mut self, command: &Command) -> Reply {
        let call = Call::of(command);
        if let Some(call) = &call
            && let Some(reply) = self.deduplicate(call, command.request.unwrap().seen)
        {
            return reply;
        }
        let outcome = match caller(&command.op) {
            Some(id)
                if self.session(id).is_none() && !matches!(command.op, Op::SaveCheckpoint(_)) =>
            {
                let is_known = self.ended.iter().any(|(ended, _)| *ended == id);
                let is_close = matches!(command.op, Op::Close(_));
                if is_close && !is_known {
                    self.ended.push((id, SessionEndCause::NeverExisted));
                }
                Outcome::Refused(Refusal::SessionGone {
                    session: id,
                    cause: self.cause(id),
                    broken: self.lowest_broken(id).filter(|_| is_close),
                })
            }
            _ => self.execute(&command.op),
        };
        if let Some(call) = call {
            self.remember(call, outcome.clone());
        }
        self.finish_revision();
        self.new_reply(outcome)
    }

    fn new_reply(&self, outcome: Outcome) -> Reply {
        Reply {
            revision: self.revision,
            replayed: false,
            outcome,
        }
    }

    pub(super) fn gone(&self, session: SessionId) -> Outcome {
        let cause = self.cause(session);
        Outcome::Refused(Refusal::session_gone(session, cause))
    }

    /// The reply to a retried call. If that call still waits, attaches the new caller to its wait.
    /// Also refuses calls that may be retries of a call whose outcome was dropped. `None` if the
    /// call is new.
    fn deduplicate(&mut self, call: &Call, seen: u64) -> Option<Reply> {
        let mut waiting = self.waits.iter().flat_map(|wait| {
            let calls = wait.calls.iter();
            calls.map(|first| (wait.ticket, first.clone()))
        });
        if let Some((ticket, first)) = waiting.find(|(_, first)| first.repeats(call)) {
            if first.op != call.op {
                return Some(self.new_reply(Outcome::Refused(Refusal::RequestIdReused)));
            }
            let outcome = self.attach(ticket);
            return Some(Reply {
                replayed: first.number != call.number,
                ..self.new_reply(outcome)
            });
        }

        let mut done = self.done.iter().chain(&self.kept);
        let Some(done) = done.find(|done| done.call.repeats(call)).cloned() else {
            let stale = seen < self.forgotten;
            return stale.then(|| self.new_reply(Outcome::Refused(Refusal::StaleRequest)));
        };
        if done.call.op != call.op {
            return Some(self.new_reply(Outcome::Refused(Refusal::RequestIdReused)));
        }

        let outcome = self.with_current_expiry(done.outcome);
        let outcome = self.unless_ended(&call.op, outcome);
        // Equal numbers mean that the node retried the command, not the client.
        Some(if done.call.number == call.number {
            Reply {
                revision: done.revision,
                ..self.new_reply(outcome)
            }
        } else {
            Reply {
                replayed: true,
                ..self.new_reply(outcome)
            }
        })
    }

    /// Returns the stored outcome, or a rejection if a lease in the outcome has since ended.
    fn unless_ended(&self, op: &Op, outcome: Outcome) -> Outcome {
        let granted: Vec<_> = match (op, &outcome) {
            (Op::Acquire(acquire), Outcome::Granted(grant)) => {
                let locks = listed(&acquire.lock, acquire.any.as_ref());
                Vec::from([(locks[usize::from(grant.choice)].clone(), grant.fence)])
            }
            (_, Outcome::GrantedAll(all)) => {
                let leases = all.leases.iter();
                leases.map(|row| (row.lock.clone(), row.fence)).collect()
            }
            _ => Vec::new(),
        };
        for (lock, fence) in granted {
            if self.leases.iter().all(|it| it.fence != fence.number()) {
                return Outcome::Refused(Refusal::LeaseEnded { lock, fence });
            }
        }
        outcome
    }

    /// Updates a stored outcome with the session's current deadline or the lock's current holders.
    /// Returns a rejection if the session has ended.
    fn with_current_expiry(&self, mut outcome: Outcome) -> Outcome {
        let (id, expires_at) = match &mut outcome {
            Outcome::Granted(grant) => (grant.session, &mut grant.expires_at),
            Outcome::GrantedAll(all) => (all.session, &mut all.expires_at),
            Outcome::Opened {
                session,
                expires_at,
                ..
            } => (*session, expires_at),
            Outcome::Refused(
                Refusal::Held { lock, holders, .. } | Refusal::WaitTimeout { lock, holders, .. },
            ) => {
                *holders = self.holders(lock);
                return outcome;
            }
            Outcome::Closed { released, .. } => {
                released.clear();
                return outcome;
            }
            _ => return outcome,
        };
        let Some(session) = self.session(id) else {
            return self.gone(id);
        };
        *expires_at = self.ends_at(session);
        outcome
    }

    pub(super) fn remember(&mut self, call: Call, outcome: Outcome) {
        match &outcome {
            Outcome::Queued(queued) => {
                let mut waits = self.waits.iter_mut();
                let wait = waits.find(|w| w.ticket == queued.ticket);
                wait.unwrap().calls.push(call);
                return;
            }
            Outcome::Refused(
                Refusal::Limit { .. } | Refusal::Overtaken | Refusal::RequestIdReused,
            ) => return,
            _ => {}
        }
        self.done.push(Done {
            call,
            revision: self.revision,
            outcome,
        });
        while self.done.len() > self.idempotency_window {
            let oldest = self.done.remove(0);
            self.forgotten = oldest.revision;
            let opened = oldest.opened();
            if opened.is_some_and(|id| self.session(id).is_some()) {
                self.kept.push(oldest);
            }
        }
    }

    /// Forgets the call that opened a session, because the session has ended.
    pub(super) fn forget_opening(&mut self, id: SessionId) {
        self.kept.retain(|done| done.opened() != Some(id));
    }

    fn execute(&mut self, op: &Op) -> Outcome {
        match op {
            Op::Open(new) => self.open(new),
            Op::Renew(Renew { sessions }) => {
                let rows = sessions.iter().map(|id| (*id, self.renew(*id)));
                Outcome::Renewed(rows.collect())
            }
            Op::Close(Close { session, cause }) => {
                let released = self.held_by(*session);
                let cause = match cause {
                    crate::CloseCause::Done => SessionEndCause::Closed,
                    crate::CloseCause::Died => SessionEndCause::Died,
                    crate::CloseCause::GaveUp => SessionEndCause::GaveUp,
                };
                self.end(*session, cause, None);
                let total = u32::try_from(released.len()).unwrap();
                let broken = self.lowest_broken(*session);
                Outcome::Closed {
                    released,
                    total,
                    broken,
                }
            }
            Op::Acquire(_) => self.acquire_one(op),
            Op::AcquireAll(AcquireAll {
                session,
                wants,
                max_hold_ms,
                open,
            }) => self.acquire_all(*session, open.as_ref(), wants, *max_hold_ms),
            Op::Abandon(Abandon {
                session,
                lock,
                attachment,
                keeps_lease,
                any,
            }) => self.abandon(
                *session,
                listed(lock, any.as_ref()),
                *attachment,
                *keeps_lease,
            ),
            Op::Release(Release {
                session,
                lock,
                fence,
                once_per_ms,
                checkpoint,
            }) => self.release(
                *session,
                lock,
                fence.number(),
                *once_per_ms,
                checkpoint.as_ref(),
            ),
            Op::SaveCheckpoint(op) => {
                let fence = op.fence.number();
                let outcome = self.save_checkpoint(op.session, &op.lock, fence, &op.write);
                if let (Outcome::CheckpointSaved { .. }, Some(tag)) = (&outcome, op.tag) {
                    self.tags.push((tag, fence));
                }
                outcome
            }
            Op::DeleteCheckpoint(op) => self.delete_checkpoint(op),
            Op::SetValue(SetValue {
                session,
                lock,
                fence,
                value,
            }) => self.set_value(*session, lock, fence.number(), value),
            Op::Revoke(Revoke {
                lock,
                reason,
                deadline_ms,
                fence,
            }) => {
                let deadline_ms = (*deadline_ms).min(limits::REVOKE_MS_MAX);
                self.revoke(lock, *fence, reason, self.clock.plus_ms(deadline_ms))
            }
            Op::Break(Break {
                lock,
                reason,
                fence,
            }) => self.break_lock(lock, *fence, reason),
            Op::ReleaseByOwner(release) => self.release_by_owner(release),
            Op::EndSession(EndSession { session, reason }) => self.end_session(*session, reason),
            Op::Keys(keys) => self.change_keys(keys),
            Op::Ring(_) => unreachable!("rings have their own tests"),
        }
    }

    fn acquire_one(&mut self, op: &Op) -> Outcome {
        let Op::Acquire(Acquire {
            by,
            lock,
            mode,
            wait_ms,
            max_hold_ms,
            value,
            reclaim,
            arrived,
            any,
        }) = op
        else {
            unreachable!("only called for an acquire")
        };
        let locks = listed(lock, any.as_ref());
        let wanted = Wanted {
            lock: &locks[0],
            mode: *mode,
            wait_ms: *wait_ms,
            max_hold_ms: max_hold_ms.map(|ms| ms.clamp(1, limits::HOLD_MS_MAX)),
            value,
        };
        match by {
            _ if locks.len() > 1 => self.acquire_any(by, locks, &wanted),
            Acquirer::OneLease(new) if *reclaim && *mode == Mode::Exclusive && any.is_none() => {
                self.reclaim(new, &wanted, *arrived)
            }
            _ => self.acquire_by(by, &wanted),
        }
    }

    pub(super) fn acquire_by(&mut self, by: &Acquirer, wanted: &Wanted<'_>) -> Outcome {
        match by {
            Acquirer::Session(id) => self.acquire(*id, wanted),
            Acquirer::OneLease(new) => self.acquire_one_lease(new, wanted),
            Acquirer::Opening(new) => self.open_and_acquire(new, wanted),
        }
    }

    fn open(&mut self, new: &NewSession) -> Outcome {
        if let Some(refusal) = self.refusal_to_open(new) {
            return Outcome::Refused(refusal);
        }
        self.begin(new, None);
        Outcome::Opened {
            session: new.session,
            ttl: new.ttl,
            expires_at: self.clock.plus_ms(new.ttl.ms()),
        }
    }

    /// The refusal, if this session cannot be opened.
    pub(super) fn refusal_to_open(&self, new: &NewSession) -> Option<Refusal> {
        let used = self.session(new.session).is_some();
        if used || self.ended.iter().any(|(ended, _)| *ended == new.session) {
            return Some(Refusal::RequestIdReused);
        }
        (self.sessions.len() >= self.bounds.sessions).then_some(Refusal::Limit {
            limit: Limit::Sessions,
        })
    }

    /// The refusal, if a session with an ID of the client's choice cannot be opened.
    pub(super) fn refusal_of_chosen(&self, new: &NewSession) -> Option<Refusal> {
        let session = new.session;
        if self.session(session).is_some() {
            return Some(Refusal::SessionExists);
        }
        let is_alike = self
            .sessions
            .iter()
            .any(|it| it.id.short() == session.short());
        match self.refusal_to_open(new) {
            refusal if is_alike || refusal == Some(Refusal::RequestIdReused) => {
                let cause = self.cause(session);
                Some(Refusal::session_gone(session, cause))
            }
            refusal => refusal,
        }
    }

    pub(super) fn begin(&mut self, new: &NewSession, opened_for: Option<LockName>) {
        self.sessions.push(Session {
            id: new.session,
            owner: new.owner.clone(),
            ttl: new.ttl,
            lock_delay_ms: new.lock_delay_ms,
            expires_at: self.clock.plus_ms(new.ttl.ms()),
            last_ttl: None,
            opened_for,
            is_granted: false,
            is_key: false,
            reclaimable_by: None,
            opened: self.revision,
            ended: None,
        });
        self.emit(EventData::SessionOpened {
            session: new.session,
            owner: new.owner.clone(),
        });
    }

    fn renew(&mut self, id: SessionId) -> Renewal {
        let Some(session) = self.session(id) else {
            return Renewal::Gone(self.cause(id));
        };
        let wait = self.own_wait(session);
        if self.has_expired(id) {
            // A session that was opened for a wait is closed when the wait times out.
            return Renewal::Gone(match wait {
                Some(_) => SessionEndCause::Closed,
                None => SessionEndCause::Expired,
            });
        }
        if let Some(wait) = wait {
            return Renewal::Until(wait.until);
        }
        let until = self.clock.plus_ms(session.ttl.ms());
        self.row_mut(id).unwrap().expires_at = until;
        Renewal::Until(self.promised_end(self.row(id).unwrap()))
    }

    /// The leases of a session, in the order of the lock names.
    pub(super) fn held_by(&self, id: SessionId) -> Vec<(LockName, Fence)> {
        let held = self.leases.iter().filter(|l| l.session == id);
        let mut held: Vec<_> = held
            .map(|l| (l.lock.clone(), Fence::claimed(l.fence)))
            .collect();
        held.sort();
        held
    }
}

/// A value to show with a lease; `None` if the text is empty.
pub(super) fn shown(value: &str) -> Option<Arc<str>> {
    if value.is_empty() {
        return None;
    }
    Some(String::from(value).into())
}

/// A value in a list or an event.
pub(super) fn in_list(value: &Option<Arc<str>>) -> Option<Arc<str>> {
    match value {
        Some(value) if value.len() > limits::VALUE_BYTES_MAX => None,
        value => value.clone(),
    }
}
