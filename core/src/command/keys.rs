//! Presents locks as the keys of a key-value store, for clients of the Redis protocol.
//!
//! A key that a client has set is stored as a lease with a dedicated session, and the key's value
//! is the value of the lease. A lock that was acquired in any other way appears as a key without a
//! value.

use super::*;
use alloc::collections::BTreeMap;
use alloc::sync::Arc;

use crate::digest::Digest;
use crate::event::Message;
use crate::name::{Owner, TokenId};
use crate::usage::Headroom;

/// The position of the short ID, which is the highest 32 bits of a 128-bit session ID.
const SHORT_ID_SHIFT: u32 = 96;

/// The number of hashed bytes per unit of cost. Hashing this many bytes takes about as long as an
/// acquire.
const BYTES_PER_COST: usize = 2048;

/// An optimistic transaction on Redis keys.
///
/// All changes are applied atomically in one revision. If any key no longer has the version that
/// the client read, the transaction is rejected and nothing changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keys {
    /// The ID for the session that the first step opens, if that step creates a key. The session
    /// IDs for the other steps are derived from this ID.
    pub session: SessionId,
    /// The client's owner label.
    pub owner: Owner,
    /// The access token that the client uses.
    pub token_id: TokenId,
    /// The keys that the transaction read or changes, with one step per key.
    pub steps: KeySteps,
    /// The messages to publish if the transaction succeeds.
    pub messages: Vec<Message>,
    /// Whether the transaction only extends or releases locks.
    ///
    /// Some lock libraries also create small, short-lived keys in such a transaction. These keys
    /// can use a reserve above the normal limits, so that reaching a limit does not prevent a
    /// release.
    pub is_high_priority: bool,
}

/// The part of a transaction that concerns one key: the version that was read, and an optional
/// change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyStep {
    /// The key.
    pub lock: LockName,
    /// The version that the client read with [`crate::Machine::key`]. `None` if the lock was free.
    pub seen: Option<KeyVersion>,
    /// The change to apply. `None` if the client only read the key.
    pub change: Option<KeyChange>,
}

/// The version of a key, which changes whenever the key changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyVersion {
    /// The fencing token of the lock's latest lease. `None` if the lock has only waiters or a
    /// delay.
    pub fence: Option<Fence>,
    /// The time at which the latest lease ends unless its session is renewed. If there is no lease,
    /// the time at which the delay ends.
    pub until: Deadline,
    /// A digest of the key's value, which can change without a new lease. 0 if the lock is not held
    /// as a key.
    pub value: u64,
    /// The length of the key's value, in bytes.
    pub value_bytes: u32,
}

/// A change to a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyChange {
    /// Sets the key. If the lock is free, this acquires it. Otherwise, this updates the existing
    /// key.
    Set {
        /// The key's TTL, measured from the entry's stamp. With `None`, an existing key keeps its
        /// expiry time, and a new key does not expire.
        ttl: Option<Ttl>,
        /// The key's value, which typically identifies the holder. At most
        /// [`limits::KEY_VALUE_BYTES_MAX`] bytes.
        value: String,
        /// Whether a different value means a different holder. If so, changing the value issues a
        /// new fencing token and sets the session's owner label to [`Keys::owner`].
        changes_holder: bool,
    },
    /// Releases the lock, which must have been acquired as a key.
    Release,
    /// Ends all leases of the lock, including leases that were not acquired as a key.
    Break {
        /// The reason to record in the events.
        reason: Reason,
    },
    /// Sets the key's TTL, measured from the entry's stamp, without changing the value.
    Extend(Ttl),
}

/// The steps of [`Keys`].
pub type KeySteps = ByLock<KeyStep>;

impl ForLock for KeyStep {
    const ROWS_MAX: usize = limits::KEYS_PER_REQUEST_MAX;

    fn lock(&self) -> &LockName {
        &self.lock
    }
}

/// A lock in use, as a Redis client sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyView {
    /// The version, which changes whenever the key changes.
    pub version: KeyVersion,
    /// The key's value. `None` if the lock is not held as a key.
    pub value: Option<Arc<str>>,
    /// The access token of the holder's session.
    pub token_id: TokenId,
    /// Whether an operator has revoked the lease. A revoked key can be released, but not set or
    /// extended.
    pub is_revoked: bool,
}

impl Machine {
    /// Returns a lock as a Redis client sees it, or `None` if the lock is free.
    #[must_use]
    pub fn key(&self, lock: &LockName) -> Option<KeyView> {
        let row = self.locks.get(lock)?;
        let Some(lease) = row.leases().last() else {
            let until = self
                .delay_of_row(row)
                .map(|(until, _)| until)
                .unwrap_or_default();
            return Some(KeyView {
                version: KeyVersion {
                    fence: None,
                    until,
                    value: 0,
                    value_bytes: 0,
                },
                value: None,
                token_id: TokenId::default(),
                is_revoked: false,
            });
        };

        let session = self
            .sessions
            .row(lease.session)
            .expect("every lease has a session");
        let hold_until = lease.hold_until().unwrap_or(Deadline::NEVER);
        let value = session
            .is_key(lock)
            .then(|| lease.value().cloned().unwrap_or_default());

        Some(KeyView {
            version: KeyVersion {
                fence: Some(lease.fence),
                until: session.expires_at.min(hold_until),
                value: value.as_deref().map_or(0, digest_of),
                value_bytes: value.as_ref().map_or(0, |value| as_count(value.len())),
            },
            value,
            token_id: session.token_id,
            is_revoked: lease.revoked().is_some(),
        })
    }

    /// Sets the TTL of a key's session, and restarts the TTL at the state machine's clock.
    pub(crate) fn extend_key(&mut self, session: SessionId, ttl: Ttl) {
        self.sessions.row_mut(session).expect("it has a lease").ttl = ttl;
        self.set_expiry(session, self.clock.plus_ms(ttl.ms()));
    }
}

impl Operation for Keys {
    fn rules(&self) -> Rules<'_> {
        let seen_bytes: usize = self
            .steps
            .iter()
            .filter_map(|step| step.seen)
            .map(|seen| seen.value_bytes as usize)
            .sum();
        Rules {
            // The Redis front end checks the permissions, because they differ between reads and
            // writes.
            sender: Sender::Anyone,
            target: Target::Locks(self.steps.locks()),
            // Each key costs 2: one for its session and one for its lease. Its expiration is not
            // charged separately.
            cost: 2 * self.steps.len() + seen_bytes / BYTES_PER_COST,
            is_high_priority: self.is_high_priority,
            dedup: Dedup::Normalized(Op::Keys(Self {
                session: SessionId::from_bits(0),
                ..self.clone()
            })),
            level: 0,
        }
    }

    fn run(&self, machine: &mut Machine) -> Result<Outcome, Refusal> {
        self.check_versions_and_limits(machine)?;
        self.check_grants(machine)?;

        for (nth, step) in self.steps.iter().enumerate() {
            let lock = &step.lock;
            let leases = machine.locks.get(lock).map_or(&[][..], Lock::leases);
            let latest = leases.last();
            match (&step.change, latest) {
                (None, _) => {}
                (
                    Some(KeyChange::Set {
                        ttl,
                        value,
                        changes_holder,
                    }),
                    Some(lease),
                ) => {
                    let id = lease.session;
                    let fence = lease.fence;
                    let value = value_of(value);
                    let is_same = lease.value() == value.as_ref();
                    if !is_same && *changes_holder {
                        machine.replace_lease(lock, fence, &self.owner, value, *ttl);
                        continue;
                    }

                    if let Some(ttl) = *ttl {
                        machine.extend_key(id, ttl);
                    }
                    if !is_same {
                        machine.set_value(lock, fence, value);
                    }
                }
                (Some(KeyChange::Set { ttl, value, .. }), None) => {
                    let ttl = ttl.unwrap_or(Ttl::NEVER);
                    let new = self.new_session(nth, ttl);
                    let expires_at = machine.clock.plus_ms(ttl.ms());
                    let session = Session::new(&new, expires_at, State::Key(lock.clone()));
                    machine.start_session(new.session, session);
                    let spec = spec_of(Mode::Exclusive, None, value);
                    machine.grant(new.session, lock, spec);
                }
                (Some(KeyChange::Extend(ttl)), latest) => {
                    let id = latest.expect("it was checked before").session;
                    machine.extend_key(id, *ttl);
                }
                (Some(KeyChange::Release), latest) => {
                    let fence = latest.expect("it was checked before").fence;
                    machine.end_lease(lock, fence, LeaseEnd::Released);
                }
                (Some(KeyChange::Break { reason }), _) => {
                    let lock = lock.clone();
                    let reason = reason.clone();
                    // `Break` never returns a rejection, so this cannot leave the transaction half
                    // applied.
                    Break {
                        lock,
                        reason,
                        fence: None,
                    }
                    .run(machine)?;
                }
            }
        }

        machine
            .effects
            .messages
            .extend(self.messages.iter().cloned());
        Ok(Outcome::KeysChanged)
    }
}

impl Keys {
    /// Returns the session to open for the `nth` step. The step number is mixed into the first
    /// eight hex characters of the ID, because other clients see only that prefix.
    pub(crate) fn new_session(&self, nth: usize, ttl: Ttl) -> NewSession {
        let id = self.session.to_bits() ^ ((nth as u128) << SHORT_ID_SHIFT);
        NewSession {
            session: SessionId::from_bits(id),
            ttl,
            owner: self.owner.clone(),
            token_id: self.token_id,
            lock_delay_ms: 0,
        }
    }

    /// Checks all versions and limits before anything is modified, so that the transaction is
    /// atomic.
    fn check_versions_and_limits(&self, machine: &Machine) -> Result<(), Refusal> {
        let mut new_keys = 0;
        for (nth, step) in self.steps.iter().enumerate() {
            let key = machine.key(&step.lock);
            // A client cannot set, extend or release a lock that was not acquired as a key, or a
            // key that has expired. A revoked key can be released, but not set or extended.
            let is_live = |key: &KeyView| key.value.is_some() && key.version.until > machine.clock;
            let can_change = |key: &KeyView| is_live(key) && !key.is_revoked;
            let is_allowed = match &step.change {
                None | Some(KeyChange::Break { .. }) => true,
                Some(KeyChange::Set { .. }) => key.as_ref().is_none_or(can_change),
                Some(KeyChange::Extend(_)) => key.as_ref().is_some_and(can_change),
                Some(KeyChange::Release) => key.as_ref().is_some_and(is_live),
            };
            if !is_allowed || key.as_ref().map(|key| key.version) != step.seen {
                let lock = step.lock.clone();
                return Err(Refusal::KeyChanged { lock });
            }

            if let Some(KeyChange::Set { ttl, value, .. }) = &step.change {
                let is_short = value.len() <= limits::KEY_VALUE_BYTES_MAX;
                check_limit(is_short, Limit::KeyValueBytes)?;
                if key.is_none() {
                    let ttl = ttl.unwrap_or(Ttl::NEVER);
                    machine.check_unused(self.new_session(nth, ttl).session)?;
                    new_keys += 1;
                }
            }
        }

        let are_short = self
            .messages
            .iter()
            .all(|message| message.text.len() <= limits::VALUE_BYTES_MAX);
        check_limit(are_short, Limit::ValueBytes)?;

        let headroom = if self.is_high_priority {
            Headroom::Reserve
        } else {
            Headroom::Normal
        };
        let fits = |rows: usize, max: usize| {
            new_keys == 0 || (rows + new_keys) as u64 <= headroom.max(max as u64)
        };
        let sessions = machine.sessions.rows.len();
        let locks = machine.locks.rows.len();
        check_limit(fits(sessions, machine.bounds.sessions), Limit::Sessions)?;
        check_limit(fits(locks, machine.bounds.locks), Limit::Locks)?;

        // A key is charged to the access token that created it, which may not be the sender's. The
        // command carries only the sender's quotas, so every affected access token is checked
        // against the sender's quotas.
        let command_limits = &machine.effects.limits;
        for (token_id, (added, freed)) in self.usage_changes(machine) {
            machine
                .usage
                .check(token_id, added - freed, command_limits, headroom)?;
        }

        Ok(())
    }

    /// Checks mutual exclusion for each step that creates a lease.
    fn check_grants(&self, machine: &mut Machine) -> Result<(), Refusal> {
        for KeyStep { lock, change, .. } in self.steps.iter() {
            let Some(KeyChange::Set {
                value,
                changes_holder,
                ..
            }) = change
            else {
                continue;
            };
            match machine.locks.get(lock).and_then(|row| row.leases().last()) {
                None => machine.check_grant(lock, Mode::Exclusive)?,
                Some(lease)
                    if *changes_holder && lease.value().map_or("", |current| current) != value =>
                {
                    machine.check_replacement(lock)?;
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// Returns the usage that the transaction adds and frees for each access token. A key is
    /// charged to the access token that created it.
    fn usage_changes(&self, machine: &Machine) -> BTreeMap<TokenId, (Usage, Usage)> {
        let mut changes = BTreeMap::<_, (Usage, Usage)>::new();
        for KeyStep { lock, change, .. } in self.steps.iter() {
            let lease = machine.locks.get(lock).and_then(|row| row.leases().last());
            let held = lease.and_then(|lease| Some((lease, machine.sessions.row(lease.session)?)));
            let token_id = held.map_or(self.token_id, |(_, session)| session.token_id);
            let (added, freed) = changes.entry(token_id).or_default();

            match (change, held) {
                (
                    Some(KeyChange::Set {
                        value,
                        changes_holder,
                        ..
                    }),
                    Some((lease, session)),
                ) => {
                    *added = *added + Usage::lease(lock, value);
                    *freed = *freed + lease.usage(lock);
                    if *changes_holder && lease.value().map_or("", |current| current) != value {
                        *added = *added + Usage::session(&self.owner, Some(lock));
                        *freed = *freed + session.usage();
                    }
                }
                (Some(KeyChange::Set { value, .. }), None) => {
                    let session = Usage::session(&self.owner, Some(lock));
                    *added = *added + session + Usage::lease(lock, value);
                }
                (Some(KeyChange::Release), Some((lease, session))) => {
                    *freed = *freed + session.usage() + lease.usage(lock);
                }
                (None | Some(KeyChange::Extend(_)), _)
                | (Some(KeyChange::Release | KeyChange::Break { .. }), _) => {}
            }
        }

        changes
    }
}

/// Computes the digest for [`KeyVersion::value`].
pub(crate) fn digest_of(value: &str) -> u64 {
    let mut digest = Digest::new();
    digest.write(value.as_bytes());
    digest.finish()
}
