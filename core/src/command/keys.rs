//! Locks as the keys of a key-value store, which is how clients of the Redis protocol see them.
//!
//! A key that a client has set is a lease with a session of its own, and the value of the lease is
//! the token that the client chose. If a lock was acquired in another way, clients see a key
//! without a value.

use super::*;
use alloc::sync::Arc;

use crate::digest::Digest;
use crate::event::Message;
use crate::name::Owner;
use crate::session::TokenId;

/// Changes of keys: all are made in one revision, or none if a key is no longer as the client saw
/// it. So a client can compute the changes from what it saw, as in a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keys {
    /// The id of the session that the first step opens, if it opens one. The ids for the other
    /// steps are derived from it.
    pub session: SessionId,
    /// The owner that the client names.
    pub owner: Owner,
    /// The access token that the client uses.
    pub token_id: TokenId,
    /// What happens to each key.
    pub steps: KeySteps,
    /// What the client tells other clients if the changes are made.
    pub messages: Vec<Message>,
}

/// What happens to one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyStep {
    /// The key.
    pub lock: LockName,
    /// What the client saw: see [`crate::Machine::key`]. `None` if the lock was free.
    pub seen: Option<KeyVersion>,
    /// `None` if the client only looked at it.
    pub change: Option<KeyChange>,
}

impl KeyStep {
    /// Whether it acquires a free lock.
    #[must_use]
    pub const fn takes(&self) -> bool {
        self.seen.is_none() && matches!(self.change, Some(KeyChange::Set { .. }))
    }
}

/// The version of a key, which changes whenever the key changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyVersion {
    /// The fence of the newest lease. `None` if the lock has no lease, but waiters or a delay.
    pub fence: Option<Fence>,
    /// When that lease ends, unless its session is renewed. Without a lease, when the delay ends.
    pub until: Deadline,
    /// A digest of its value, which can change without a new lease. 0 if the lock is not held as a
    /// key.
    pub value: u64,
}

/// A change of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyChange {
    /// Acquires the lock if it is free, and otherwise changes its key.
    Set {
        /// How long the key lives, counted from the stamp of the entry. `None` if its expiry stays
        /// as it is. A new key then has none.
        ttl: Option<Ttl>,
        /// The value, which identifies the holder. At most [`limits::KEY_VALUE_BYTES_MAX`].
        value: String,
        /// Whether another value means another holder. The lease then gets a new fence.
        changes_holder: bool,
    },
    /// Releases the lock, which must have been acquired as a key.
    Release,
    /// Ends all leases of the lock, also those that were not acquired as a key.
    Break {
        /// The reason that is recorded.
        reason: Reason,
    },
}

/// The steps of [`Keys`].
pub type KeySteps = ByLock<KeyStep>;

impl ForLock for KeyStep {
    fn lock(&self) -> &LockName {
        &self.lock
    }
}

/// A lock that is not free, as a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyView {
    /// Changes whenever the key changes.
    pub version: KeyVersion,
    /// Its value. `None` if the lock is not held as a key.
    pub value: Option<Arc<str>>,
    /// The access token of its client.
    pub token_id: TokenId,
    /// Whether an operator has revoked its lease. It can then be released, but neither changed nor
    /// extended.
    pub is_revoked: bool,
}

impl Machine {
    /// A lock as a key. `None` if it is free.
    #[must_use]
    pub fn key(&self, lock: &LockName) -> Option<KeyView> {
        let row = self.locks.get(lock)?;
        let Some(lease) = row.leases().last() else {
            let until = row.delayed_until().unwrap_or_default();
            return Some(KeyView {
                version: KeyVersion {
                    fence: None,
                    until,
                    value: 0,
                },
                value: None,
                token_id: TokenId::default(),
                is_revoked: false,
            });
        };
        let session = self.sessions.row(lease.session);
        let session = session.expect("every lease has a session");
        let hold_until = lease.hold_until().unwrap_or(Deadline::NEVER);
        let value = || lease.value().cloned().unwrap_or_default();
        let value = session.is_key(lock).then(value);
        Some(KeyView {
            version: KeyVersion {
                fence: Some(lease.fence),
                until: session.expires_at.min(hold_until),
                value: value.as_deref().map_or(0, digest_of),
            },
            value,
            token_id: session.token_id,
            is_revoked: lease.revoked().is_some(),
        })
    }
}

impl Operation for Keys {
    fn rules(&self) -> Rules<'_> {
        // Each key that is set for a free lock opens a session of its own.
        let taken = self.steps.iter().filter(|step| step.takes()).count();
        let taken = as_count(taken);
        Rules {
            // A client needs other permissions for the keys that it only reads.
            sender: Sender::Anyone(self.token_id),
            about: About::Locks(self.steps.locks()),
            adds: Usage {
                sessions: taken,
                leases: taken,
                waits: 0,
            },
            repeated: Repeated::As(Op::Keys(Self {
                session: SessionId::from_bits(0),
                ..self.clone()
            })),
        }
    }

    fn run(&self, machine: &mut Machine) -> Result<Outcome, Refusal> {
        self.check(machine)?;
        for (nth, step) in self.steps.iter().enumerate() {
            let lock = &step.lock;
            let leases = machine.locks.get(lock).map_or(&[][..], Lock::leases);
            let newest = leases.last();
            match (&step.change, newest) {
                (None, _) => {}
                (
                    Some(KeyChange::Set {
                        ttl,
                        value,
                        changes_holder,
                    }),
                    Some(lease),
                ) => {
                    let (id, fence, value) = (lease.session, lease.fence, value_of(value));
                    let is_same = lease.value() == value.as_ref();
                    if let Some(ttl) = *ttl {
                        machine.sessions.row_mut(id).expect("it has a lease").ttl = ttl;
                        machine.set_expiry(id, machine.clock.plus_ms(ttl.ms()));
                    }
                    match (is_same, changes_holder) {
                        (true, _) => {}
                        (false, true) => machine.replace(lock, fence, value),
                        (false, false) => machine.set_value(lock, fence, value),
                    }
                }
                (Some(KeyChange::Set { ttl, value, .. }), None) => {
                    let ttl = ttl.unwrap_or(Ttl::NEVER);
                    let new = self.new_session(nth, ttl);
                    let expires_at = machine.clock.plus_ms(ttl.ms());
                    machine.begin_session(&new, expires_at, State::Key(lock.clone()));
                    let spec = spec_of(Mode::Exclusive, None, value);
                    // No caller waited for the lease, so its attachment is 0.
                    machine.grant(new.session, lock, spec, 0);
                }
                (Some(KeyChange::Release), newest) => {
                    let fence = newest.expect("it was checked before").fence;
                    machine.end_lease(lock, fence, LeaseEnd::Released);
                }
                (Some(KeyChange::Break { reason }), _) => {
                    let (lock, reason) = (lock.clone(), reason.clone());
                    Break { lock, reason }.run(machine)?;
                }
            }
        }
        let messages = self.messages.iter().cloned();
        machine.effects.messages.extend(messages);
        Ok(Outcome::KeysChanged)
    }
}

impl Keys {
    /// Whether it releases a lock, and otherwise at most publishes messages.
    #[must_use]
    pub fn only_releases(&self) -> bool {
        let is_release = |step: &KeyStep| matches!(step.change, Some(KeyChange::Release));
        let mut changed = self.steps.iter().filter(|step| step.change.is_some());
        changed.clone().next().is_some() && changed.all(is_release)
    }

    /// The session that the `nth` step opens. The ids differ in their first eight digits, which are
    /// all that other clients see.
    pub(crate) fn new_session(&self, nth: usize, ttl: Ttl) -> NewSession {
        let id = self.session.to_bits() ^ ((nth as u128) << 96);
        NewSession {
            session: SessionId::from_bits(id),
            ttl,
            owner: self.owner.clone(),
            token_id: self.token_id,
            lock_delay_ms: 0,
        }
    }

    /// Checks everything before the first change.
    fn check(&self, machine: &Machine) -> Result<(), Refusal> {
        let mut new = 0;
        for (nth, step) in self.steps.iter().enumerate() {
            let key = machine.key(&step.lock);
            // A client cannot set or release a lock that was not acquired as a key, or a key that
            // has expired. It cannot set a revoked key either.
            let is_live = |key: &KeyView| key.value.is_some() && key.version.until > machine.clock;
            let can_change = |key: &KeyView| is_live(key) && !key.is_revoked;
            let fits = match &step.change {
                None | Some(KeyChange::Break { .. }) => true,
                Some(KeyChange::Set { .. }) => key.as_ref().is_none_or(can_change),
                Some(KeyChange::Release) => key.as_ref().is_some_and(is_live),
            };
            if !fits || key.as_ref().map(|key| key.version) != step.seen {
                let lock = step.lock.clone();
                return Err(Refusal::KeyChanged { lock });
            }
            if let Some(KeyChange::Set { ttl, value, .. }) = &step.change {
                let is_short = value.len() <= limits::KEY_VALUE_BYTES_MAX;
                within(is_short, Limit::KeyValueBytes)?;
                if key.is_none() {
                    let ttl = ttl.unwrap_or(Ttl::NEVER);
                    machine.check_new_session(&self.new_session(nth, ttl))?;
                    new += 1;
                }
            }
        }
        let mut messages = self.messages.iter();
        let are_short = messages.all(|message| message.text.len() <= limits::VALUE_BYTES_MAX);
        within(are_short, Limit::ValueBytes)?;
        let sessions = machine.sessions.rows.len() + new;
        within(sessions <= machine.bounds.sessions, Limit::Sessions)?;
        let locks = machine.locks.rows.len() + new;
        within(locks <= machine.bounds.locks, Limit::Locks)
    }
}

/// See [`KeyVersion::value`].
pub(crate) fn digest_of(value: &str) -> u64 {
    let mut digest = Digest::new();
    digest.write(value.as_bytes());
    digest.finish()
}
