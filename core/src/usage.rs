//! Resource accounting: tracks how much of the state each access token uses, and enforces quotas.
//!
//! *Stored bytes* are an estimate of the memory that the state uses on a node: the length of each
//! name and value, plus a fixed overhead for rows and indexes. The estimate is the same on every
//! replica.
//!
//! An operation that adds to the state checks the limits first. Later transitions need no check,
//! because they never increase the stored bytes: a lease is charged less than the waiter that it
//! replaces, and a delay is charged no more than the lease.

use alloc::collections::BTreeMap;
use core::ops::{Add, Sub};

use serde::{Deserialize, Serialize};

use crate::name::{Addresses, LockName, Owner, TokenId, Weight};
use crate::outcome::{Limit, Refusal, check_limit};

/// The fixed overhead of a session, excluding its owner label and lock name.
const SESSION_BYTES: usize = 512;
/// The additional overhead of a reclaimable session, excluding a second copy of its lock name.
const RECLAIMABLE_BYTES: usize = 192;
/// The fixed overhead of a lease or a delay, excluding the lock name and the value.
const LEASE_BYTES: usize = 256;
/// The fixed overhead of a waiter, excluding the lock name and the value.
const WAIT_BYTES: usize = 512;
/// The fixed overhead of a checkpoint, excluding the lock name and the text.
const CHECKPOINT_BYTES: usize = 192;
/// The size of a queued request in the deduplication table.
const WAITING_CALL_BYTES: usize = 192;
/// The size of a ring's slot arrays, both in the state and in the view that a node caches for
/// readers.
const RING_BYTES: usize = 512 * 1024;
/// The size of a ring member including its name. `POINTS_BYTES` is added for each unit of the
/// member's weight.
const MEMBER_BYTES: usize = 1024;
/// The size of the hash points for one unit of weight: 800 points of 8 bytes.
const POINTS_BYTES: usize = 6400;
/// The length of a value is rounded up to a multiple of this size, so that incrementing a counter
/// in a Redis key never increases the usage.
const VALUE_STEP: usize = 32;

/// The cap on the larger reserve that small limits get. Regardless of this cap, the reserve is at
/// least `limit / 4`. See [`Headroom::max`].
const RESERVE_MAX: u64 = 32 << 20;

/// The resources that the clients of one access token use. The same type also represents quotas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The number of live sessions.
    pub sessions: u32,
    /// The number of leases.
    pub leases: u32,
    /// The number of waiters.
    pub waits: u32,
    /// The number of rings that these clients created.
    pub rings: u32,
    /// The estimated memory use, in bytes, of the sessions, leases, waiters, checkpoints, rings,
    /// ring members and delayed locks.
    pub bytes: u64,
}

impl Usage {
    /// Quotas that are never reached.
    pub const UNLIMITED: Self = Self {
        sessions: u32::MAX,
        leases: u32::MAX,
        waits: u32::MAX,
        rings: u32::MAX,
        bytes: u64::MAX,
    };

    fn of_bytes(bytes: usize) -> Self {
        Self {
            bytes: bytes as u64,
            ..Self::default()
        }
    }

    /// Returns the usage of a session. For a single-lease session, `lock` is set, because the
    /// session stores a copy of the lock name.
    pub(crate) fn session(owner: &Owner, lock: Option<&LockName>) -> Self {
        let name = lock.map_or(0, |lock| lock.as_str().len());
        Self {
            sessions: 1,
            ..Self::of_bytes(SESSION_BYTES + owner.as_str().len() + name)
        }
    }

    /// Returns the additional usage of a session that is reclaimable.
    pub(crate) fn reclaimable(lock: &LockName) -> Self {
        Self::of_bytes(RECLAIMABLE_BYTES + lock.as_str().len())
    }

    pub(crate) fn lease(lock: &LockName, value: &str) -> Self {
        Self {
            leases: 1,
            ..Self::of_bytes(LEASE_BYTES + lock.as_str().len()) + Self::value(value)
        }
    }

    /// Returns the part of a lease's usage that is charged for its value.
    pub(crate) fn value(value: &str) -> Self {
        Self::of_bytes(value.len().next_multiple_of(VALUE_STEP))
    }

    /// Returns the usage of a waiter, excluding the requests that share it.
    pub(crate) fn wait(lock: &LockName, value: &str) -> Self {
        Self {
            waits: 1,
            ..Self::of_bytes(WAIT_BYTES + lock.as_str().len()) + Self::value(value)
        }
    }

    /// Returns the usage of `count` requests that share a waiter.
    pub(crate) fn waiting_calls(count: usize) -> Self {
        Self::of_bytes(count * WAITING_CALL_BYTES)
    }

    pub(crate) fn delay(lock: &LockName) -> Self {
        Self::of_bytes(LEASE_BYTES + lock.as_str().len())
    }

    pub(crate) fn checkpoint(lock: &LockName, text: &str) -> Self {
        Self::of_bytes(CHECKPOINT_BYTES + lock.as_str().len()) + Self::value(text)
    }

    /// Returns the usage of a ring, excluding its members.
    pub(crate) fn ring() -> Self {
        Self {
            rings: 1,
            ..Self::of_bytes(RING_BYTES)
        }
    }

    pub(crate) fn member(weight: Weight, addresses: &Addresses) -> Self {
        let lengths = addresses
            .iter()
            .map(|(purpose, address)| purpose.len() + address.len());
        let points = POINTS_BYTES * usize::from(weight.units());
        Self::of_bytes(MEMBER_BYTES + points + lengths.sum::<usize>())
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            sessions: self.sessions + other.sessions,
            leases: self.leases + other.leases,
            waits: self.waits + other.waits,
            rings: self.rings + other.rings,
            bytes: self.bytes + other.bytes,
        }
    }
}

/// Saturating subtraction of each field.
impl Sub for Usage {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            sessions: self.sessions.saturating_sub(other.sessions),
            leases: self.leases.saturating_sub(other.leases),
            waits: self.waits.saturating_sub(other.waits),
            rings: self.rings.saturating_sub(other.rings),
            bytes: self.bytes.saturating_sub(other.bytes),
        }
    }
}

/// Whether an operation may exceed the limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Headroom {
    /// The operation must remain within the limits.
    Normal,
    /// The operation may use the reserve above each limit. See [`crate::Keys::is_high_priority`].
    Reserve,
}

impl Headroom {
    /// Returns the effective maximum for `limit`, including any reserve.
    ///
    /// The reserve exists because some lock libraries need additional memory to release a lock.
    /// Redisson, for example, creates a key whose size is about 8/7 of the size of the lock that it
    /// releases. Releasing all locks concurrently thus raises the usage from `limit` to about
    /// `limit * 8 / 7`, which fits into a reserve of `limit / 4`.
    ///
    /// Small limits get a proportionally larger reserve, because the memory is affordable. This
    /// leaves room for releases of reentrant locks, which create the key without freeing the lock.
    pub(crate) fn max(self, limit: u64) -> u64 {
        match self {
            Self::Normal => limit,
            Self::Reserve => {
                // The reserve for small limits is twice the limit plus 64, up to `RESERVE_MAX`. For
                // example, a limit of 100 sessions has a reserve of 264.
                let small_limit_reserve = (2 * limit.min(RESERVE_MAX) + 64).min(RESERVE_MAX);
                limit.saturating_add(small_limit_reserve.max(limit / 4))
            }
        }
    }
}

/// The limits for a command.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CommandLimits {
    /// See [`crate::Command::quotas`].
    pub(crate) quotas: Option<Usage>,
    /// See [`crate::Entry::stored_bytes_max`].
    pub(crate) stored_bytes_max: u64,
}

/// The usage of all access tokens. The table is derived from the other tables, and is not stored in
/// snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Table {
    /// The usage by access token. Access tokens without any usage have no row.
    rows: BTreeMap<TokenId, Usage>,
    /// The total stored bytes of all access tokens.
    pub(crate) bytes: u64,
}

impl Table {
    pub(crate) fn get(&self, token_id: TokenId) -> Usage {
        self.rows.get(&token_id).copied().unwrap_or_default()
    }

    pub(crate) fn add(&mut self, token_id: TokenId, usage: Usage) {
        self.replace(token_id, Usage::default(), usage);
    }

    pub(crate) fn remove(&mut self, token_id: TokenId, usage: Usage) {
        self.replace(token_id, usage, Usage::default());
    }

    pub(crate) fn replace(&mut self, token_id: TokenId, old: Usage, new: Usage) {
        self.bytes = self.bytes + new.bytes - old.bytes;
        let used = self.rows.entry(token_id).or_default();
        *used = *used + new - old;
        if *used == Usage::default() {
            self.rows.remove(&token_id);
        }
    }

    /// Returns a rejection if the `added` usage would exceed a quota of the access token, or the
    /// cluster's limit on stored bytes.
    pub(crate) fn check(
        &self,
        token_id: TokenId,
        added: Usage,
        limits: &CommandLimits,
        headroom: Headroom,
    ) -> Result<(), Refusal> {
        // An operation that adds nothing is allowed even if the usage is already above the limit.
        let fits = |used: u64, added: u64, max| added == 0 || used + added <= headroom.max(max);

        if let Some(max) = limits.quotas {
            let used = self.get(token_id);
            let check_count = |used: u32, added: u32, max: u32, limit: fn(u32) -> Limit| {
                check_limit(fits(used.into(), added.into(), max.into()), limit(max))
            };
            check_count(
                used.sessions,
                added.sessions,
                max.sessions,
                Limit::TokenSessions,
            )?;

            // Waiters count toward the lease quota, because a waiter can become a lease without
            // another quota check.
            let leases = used.leases + used.waits;
            let more = added.leases + added.waits;
            check_count(leases, more, max.leases, Limit::TokenLeases)?;
            check_count(used.waits, added.waits, max.waits, Limit::TokenWaits)?;
            check_count(used.rings, added.rings, max.rings, Limit::TokenRings)?;
            let limit = Limit::TokenStoredBytes(max.bytes);
            check_limit(fits(used.bytes, added.bytes, max.bytes), limit)?;
        }

        let max = limits.stored_bytes_max;
        check_limit(fits(self.bytes, added.bytes, max), Limit::StoredBytes(max))
    }
}
