//! Acquires a lock, or queues a request for it.

use core::num::NonZeroU64;
use core::slice;

use super::*;
use crate::level;
use crate::outcome::Grant;

/// Acquires a lock.
///
/// If the session already holds the lock in the same mode, the outcome is the existing lease. If it
/// holds the lock in a different mode, the request is rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acquire {
    /// The session that acquires the lock, which may be a new session.
    pub by: Acquirer,
    /// The lock.
    pub lock: LockName,
    /// The requested mode: exclusive, shared, or permits of a semaphore.
    pub mode: Mode,
    /// The maximum time to wait in the queue, in milliseconds from the entry's stamp. With 0, the
    /// request is rejected instead of being queued.
    pub wait_ms: u64,
    /// The maximum duration of the lease, in milliseconds from the grant, even if its session
    /// remains alive. Clamped to the range from 1 to [`crate::limits::HOLD_MS_MAX`].
    pub max_hold_ms: Option<u64>,
    /// The value to attach to the lease, at most [`limits::VALUE_BYTES_MAX`] bytes. An empty string
    /// means no value.
    pub value: String,
    /// Whether the new session is *reclaimable*, and replaces the reclaimable session that has the
    /// same lock, access token and owner label. Applies only to an exclusive lease for
    /// [`Acquirer::OneLease`].
    ///
    /// If the earlier session holds the lock, the new lease replaces its lease without waiting, and
    /// keeps its maximum hold time. If it waits, the new request takes its position in the queue.
    pub reclaim: bool,
    /// For a reclaim, a revision from before the node last knew that the caller was connected.
    ///
    /// The request does not replace a session that was opened in a later revision, because its
    /// caller may be an earlier attempt that was cancelled. See [`Refusal::Overtaken`].
    pub arrived: Option<u64>,
    /// A list that replaces `lock`: the request is granted exactly one of these locks, the first
    /// that is available. Until then, it waits in the queue of each lock. `reclaim` does not apply.
    pub any: Option<AnyOf>,
}

/// The session that acquires a lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Acquirer {
    /// An existing session.
    Session(SessionId),
    /// A new single-lease session, which ends when the lease ends, or when the request leaves the
    /// queue without a grant.
    ///
    /// The TTL starts at the grant. Until then, the client does not know the session ID and cannot
    /// renew the session.
    OneLease(NewSession),
    /// A new ordinary session, whose ID the client has chosen. Its TTL also runs during a wait.
    ///
    /// A rejected request opens no session, and the session ends if the request leaves the queue
    /// without a grant, unless it has other leases or waiters by then.
    Opening(NewSession),
}

impl Acquirer {
    /// The ID of the session.
    #[must_use]
    pub const fn session(&self) -> SessionId {
        match self {
            Self::Session(session) => *session,
            Self::OneLease(new) | Self::Opening(new) => new.session,
        }
    }
}

impl Operation for Acquire {
    fn rules(&self) -> Rules<'_> {
        let (sender, cost, dedup) = match &self.by {
            Acquirer::Session(session) => (Sender::Session(*session), 1, Dedup::Exact),
            Acquirer::OneLease(new) => {
                let normalized = Self {
                    by: Acquirer::OneLease(new.without_id()),
                    arrived: None,
                    ..self.clone()
                };
                let dedup = Dedup::Normalized(Op::Acquire(normalized));
                // The cost is 2 because the operation also opens a session.
                (Sender::NewSession(new.token_id), 2, dedup)
            }
            Acquirer::Opening(new) => (Sender::NewSession(new.token_id), 2, Dedup::Exact),
        };
        let locks = self.locks();
        Rules {
            sender,
            target: Target::Locks(locks.iter().collect()),
            // Each further lock costs 2: one for joining its queue, and one for leaving it later.
            cost: cost + 2 * (locks.len() - 1),
            is_high_priority: false,
            dedup,
            level: match self {
                Self { any: Some(_), .. } => level::ANY_OF,
                Self {
                    by: Acquirer::Opening(_),
                    ..
                } => level::OPENING_ACQUIRE,
                Self {
                    arrived: Some(_), ..
                } => level::ORDERED_RECLAIM,
                Self { reclaim: true, .. } => 1,
                _ => 0,
            },
        }
    }

    fn run(&self, machine: &mut Machine) -> Result<Outcome, Refusal> {
        check_limit(self.mode.is_valid(), Limit::Permits)?;
        check_limit(
            self.value.len() <= limits::VALUE_BYTES_MAX,
            Limit::ValueBytes,
        )?;

        if let Some(new) = self.reclaimer()
            && let Some(old) = self.predecessor(machine, new)
        {
            return self.replace(machine, old, new);
        }

        match &self.by {
            Acquirer::Session(id) => {
                if let Some(outcome) = self.acquire_again(machine, *id)? {
                    return Ok(outcome);
                }
                machine.check_leases_per_session(*id, 1)?;
            }
            Acquirer::OneLease(new) => machine.check_new_session(new)?,
            Acquirer::Opening(new) => machine.check_chosen_session(new)?,
        }

        let id = self.by.session();
        let (admission, choice) = machine.check_any(self.locks(), self.mode, self.wait_ms)?;
        let lock = &self.locks()[usize::from(choice)];
        let locks = match admission {
            Admission::Grant => slice::from_ref(lock),
            Admission::Enqueue => self.locks(),
        };
        if locks.len() > 1 {
            machine.check_leases_per_session(id, locks.len())?;
        }
        self.check_usage(machine, locks, admission)?;
        if admission == Admission::Grant {
            machine.check_grant(lock, self.mode)?;
        }

        match &self.by {
            Acquirer::Session(_) => {}
            Acquirer::OneLease(new) => self.start_session(machine, new, lock, admission),
            Acquirer::Opening(new) => {
                machine.open_session(new);
            }
        }

        let wait_until = machine.wait_deadline(self.wait_ms);
        let spec = spec_of(self.mode, self.max_hold_ms, &self.value);
        Ok(match admission {
            Admission::Grant => Outcome::Granted(Grant {
                choice,
                ..machine.grant(id, lock, spec)
            }),
            Admission::Enqueue => Outcome::Queued(machine.enqueue(id, locks, &spec, wait_until)),
        })
    }
}

impl Acquire {
    /// The locks of which the request is granted one, in order of preference. [`Grant::choice`] is
    /// an index into this list.
    #[must_use]
    pub fn locks(&self) -> &[LockName] {
        self.any.as_deref().unwrap_or(slice::from_ref(&self.lock))
    }

    /// Returns the lock of a grant that is the outcome of this request.
    #[must_use]
    pub fn granted_lock(&self, grant: &Grant) -> &LockName {
        &self.locks()[usize::from(grant.choice)]
    }

    /// Opens the single-lease session for a lease on `lock`, or for a wait whose first lock it is.
    pub(super) fn start_session(
        &self,
        machine: &mut Machine,
        new: &NewSession,
        lock: &LockName,
        admission: Admission,
    ) {
        let lock = lock.clone();
        let (expires_at, state) = match admission {
            Admission::Grant => (machine.clock.plus_ms(new.ttl.ms()), State::Holding(lock)),
            Admission::Enqueue => (machine.wait_deadline(self.wait_ms), State::Waiting(lock)),
        };
        let mut session = Session::new(new, expires_at, state);
        session.is_reclaimable = self.reclaimer().is_some();
        if session.is_reclaimable && machine.level >= level::ORDERED_RECLAIM {
            session.opened = NonZeroU64::new(machine.revision);
        }
        machine.start_session(new.session, session);
    }

    /// Rejects the request if the new lease or the waiters for `locks` would exceed a quota or the
    /// limit on stored bytes.
    fn check_usage(
        &self,
        machine: &Machine,
        locks: &[LockName],
        admission: Admission,
    ) -> Result<(), Refusal> {
        let lock = &locks[0];
        let added = match admission {
            Admission::Grant => Usage::lease(lock, &self.value),
            Admission::Enqueue => locks
                .iter()
                .map(|lock| Usage::wait(lock, &self.value))
                .fold(Usage::waiting_calls(1), |sum, wait| sum + wait),
        };
        match &self.by {
            Acquirer::Session(id) => machine.check_usage(machine.expect_token_id(*id), added),
            Acquirer::OneLease(new) => {
                let mut session = Usage::session(&new.owner, Some(lock));
                if self.reclaimer().is_some() {
                    session = session + Usage::reclaimable(lock);
                }
                machine.check_usage(new.token_id, added + session)
            }
            Acquirer::Opening(new) => {
                machine.check_usage(new.token_id, added + Usage::session(&new.owner, None))
            }
        }
    }

    /// Handles a request from a session that already holds one of the locks or is waiting for it.
    /// Returns `None` if the session does neither.
    fn acquire_again(
        &self,
        machine: &mut Machine,
        id: SessionId,
    ) -> Result<Option<Outcome>, Refusal> {
        let known = self.locks().iter().zip(0..).find_map(|(lock, choice)| {
            let held = machine.locks.lease_of(id, lock).map(Lease::mode);
            let waiter = machine.locks.wait_of(id, lock).map(|(_, waiter)| waiter);
            let mode = held.or(waiter.map(|waiter| waiter.spec.mode))?;
            Some((lock, choice, mode, waiter.map(|waiter| waiter.ticket)))
        });
        let Some((lock, choice, mode, ticket)) = known else {
            return Ok(None);
        };
        if mode != self.mode {
            let lock = lock.clone();
            return Err(Refusal::ModeConflict { lock, mode });
        }

        let Some(ticket) = ticket else {
            let grant = machine.grant_again(id, lock);
            return Ok(Some(Outcome::Granted(Grant { choice, ..grant })));
        };
        // Requests that share a wait share its outcome, so they must accept the same locks.
        if *machine.locks.awaited(lock, ticket) != *self.locks() {
            return Err(Refusal::WaitConflict { lock: lock.clone() });
        }
        machine.join_wait(lock, ticket, self.wait_ms).map(Some)
    }
}
