//! Acquires multiple locks atomically.

use super::*;
use crate::level;
use crate::outcome::{GrantedAll, LeaseRow};

/// Acquires multiple locks atomically, without waiting. Either all leases are granted in one
/// revision, or none are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcquireAll {
    /// The session that acquires the locks.
    pub session: SessionId,
    /// The requested locks. The session keeps any leases that it already holds in the requested
    /// mode.
    pub wants: Wants,
    /// The maximum hold time of each new lease. See [`super::Acquire::max_hold_ms`].
    pub max_hold_ms: Option<u64>,
    /// The session to open if the locks are granted, which replaces `session`. See
    /// [`Acquirer::Opening`].
    pub open: Option<NewSession>,
}

/// One of the locks in a request that acquires multiple locks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = LockRequest))]
pub struct Want {
    /// Lock name.
    pub lock: LockName,
    /// Lock mode: exclusive, shared, or permits of a semaphore. Default: `exclusive`.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Mode>))]
    pub mode: Mode,
}

/// The requested locks.
pub type Wants = ByLock<Want>;

impl ForLock for Want {
    const ROWS_MAX: usize = limits::LOCKS_PER_ACQUIRE_MAX;

    fn lock(&self) -> &LockName {
        &self.lock
    }
}

impl Operation for AcquireAll {
    fn rules(&self) -> Rules<'_> {
        let (sender, level) = match &self.open {
            Some(new) => (Sender::NewSession(new.token_id), level::OPENING_ACQUIRE),
            None => (Sender::Session(self.session), 0),
        };
        Rules {
            sender,
            target: Target::Locks(self.wants.locks()),
            // Each lock costs 2: one for granting the lease and one for ending it later. Ending it
            // is charged in advance, because closing a session costs only 1 regardless of how many
            // leases the session holds.
            cost: 2 * self.wants.len(),
            is_high_priority: false,
            dedup: Dedup::Exact,
            level,
        }
    }

    fn run(&self, machine: &mut Machine) -> Result<Outcome, Refusal> {
        let id = self.open.as_ref().map_or(self.session, |new| new.session);
        let (token_id, mut added) = match &self.open {
            Some(new) => {
                machine.check_chosen_session(new)?;
                (new.token_id, Usage::session(&new.owner, None))
            }
            None => (machine.expect_token_id(id), Usage::default()),
        };

        // The requested locks that the session does not hold yet. All checks run before the first
        // grant, so that a rejection leaves the state unchanged.
        let mut missing = Vec::new();
        for want in self.wants.iter() {
            check_limit(want.mode.is_valid(), Limit::Permits)?;
            match machine.locks.lease_of(id, &want.lock).map(Lease::mode) {
                None => missing.push(want),
                Some(mode) if mode == want.mode => {}
                Some(mode) => {
                    let lock = want.lock.clone();
                    return Err(Refusal::ModeConflict { lock, mode });
                }
            }
        }

        machine.check_leases_per_session(id, missing.len())?;
        let new_locks = missing
            .iter()
            .filter(|want| machine.locks.get(&want.lock).is_none())
            .count();
        let fits = new_locks == 0 || machine.locks.rows.len() + new_locks <= machine.bounds.locks;
        check_limit(fits, Limit::Locks)?;

        for want in &missing {
            // With a wait time of 0, the request is never queued, so success means that the lock
            // can be granted.
            machine.check_lease(&want.lock, want.mode, 0)?;
            added = added + Usage::lease(&want.lock, "");
        }
        machine.check_usage(token_id, added)?;
        for want in &missing {
            machine.check_grant(&want.lock, want.mode)?;
        }

        if let Some(new) = &self.open {
            machine.open_session(new);
        }
        let mut leases = Vec::with_capacity(self.wants.len());
        let mut hold_until = None;
        for want in self.wants.iter() {
            let grant = if machine.locks.lease_of(id, &want.lock).is_some() {
                machine.grant_again(id, &want.lock)
            } else {
                let spec = spec_of(want.mode, self.max_hold_ms, "");
                let grant = machine.grant(id, &want.lock, spec);
                hold_until = grant.hold_until;
                grant
            };
            leases.push(LeaseRow {
                lock: want.lock.clone(),
                mode: grant.mode,
                index: grant.index,
                fence: grant.fence,
            });
        }

        Ok(Outcome::GrantedAll(GrantedAll {
            session: id,
            expires_at: machine.sessions.get(id).expect("it is alive").expires_at,
            hold_until,
            leases,
        }))
    }
}
