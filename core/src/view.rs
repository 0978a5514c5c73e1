//! The results of queries: views of locks and sessions, and statistics about the state.

use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::DelayCause;
use crate::fence::Fence;
use crate::mode::Mode;
use crate::name::{LockName, Owner, Reason, SessionId};
use crate::outcome::{Holder, LeaseRow};
use crate::time::{ClusterTime, Deadline, Ttl};

/// A view of a lock that is in use, which means that it is held, has waiters, or is delayed. For
/// any other lock, [`crate::Machine::lock`] returns `None`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockView {
    /// The name of the lock.
    pub lock: LockName,
    /// The first [`crate::limits::LISTED_MAX`] holders.
    pub holders: Vec<Holder>,
    /// The total number of holders.
    pub holders_total: u32,
    /// The permit usage, if the lock is held as a semaphore.
    pub permits: Option<Permits>,
    /// The first [`crate::limits::LISTED_MAX`] waiters, in the order of the queue.
    pub queue: Vec<WaiterView>,
    /// The total number of waiters.
    pub queue_total: u32,
    /// The fencing token of the latest lease. `None` if the lock is not held.
    pub highest_fence: Option<Fence>,
    /// The end time and the cause of the lock's delay, if the lock is delayed.
    pub delay: Option<(Deadline, DelayCause)>,
}

impl LockView {
    /// The view of a lock that is not in use.
    #[must_use]
    pub const fn free(lock: LockName) -> Self {
        Self {
            lock,
            holders: Vec::new(),
            holders_total: 0,
            permits: None,
            queue: Vec::new(),
            queue_total: 0,
            highest_fence: None,
            delay: None,
        }
    }
}

/// Permit usage of a semaphore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Permits {
    /// Number of permits in use by all holders.
    pub used: u32,
    /// Effective total number of permits: the lowest total that any current holder specified.
    pub total: u32,
}

impl fmt::Display for Permits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} permits", self.used, self.total)
    }
}

/// A view of one waiter in the queue of a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaiterView {
    /// The waiter's session. Show only the short ID to other clients, because the full ID is a
    /// credential.
    pub session: SessionId,
    /// The session's owner label.
    pub owner: Owner,
    /// The requested mode.
    pub mode: Mode,
    /// The ID of the waiter.
    pub ticket: u64,
    /// The number of waiters ahead of this waiter in the queue.
    pub position: u32,
    /// The time at which the waiter joined the queue.
    pub since: ClusterTime,
    /// The time at which the waiter times out.
    pub until: Deadline,
}

/// A view of a live session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionView {
    /// The session ID. Show only the short ID to other clients, because anyone who knows the full
    /// ID can use the session.
    pub session: SessionId,
    /// The owner label that the client specified.
    pub owner: Owner,
    /// The session's TTL.
    pub ttl: Ttl,
    /// How long a lock cannot be acquired after this session has lost it without releasing it.
    pub lock_delay_ms: u64,
    /// The time at which the session ends unless it is renewed.
    pub expires_at: Deadline,
    /// The session's first [`crate::limits::LISTED_MAX`] leases, ordered by lock name.
    pub leases: Vec<LeaseRow>,
    /// The total number of leases that the session holds.
    pub leases_total: u32,
    /// The session's first [`crate::limits::LISTED_MAX`] waiters, ordered by lock name.
    pub waits: Vec<WaitRow>,
    /// The total number of locks that the session is waiting for.
    pub waits_total: u32,
}

/// A revoked lease, as it is reported to its holder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RevokedLease {
    /// The lock.
    pub lock: LockName,
    /// The fencing token of the lease.
    pub fence: Fence,
    /// The operator's reason.
    pub reason: Reason,
    /// The time at which the lease ends, unless it is released earlier.
    pub until: Deadline,
}

/// A lock that a session is waiting for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = Wait))]
pub struct WaitRow {
    /// Lock name.
    pub lock: LockName,
    /// Requested mode.
    #[serde(deserialize_with = "Mode::deserialize_any")]
    pub mode: Mode,
    /// Number of requests ahead of this session in the queue.
    pub position: u32,
}

/// Statistics about the size of the state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Live sessions, plus ended sessions that still have leases or waiters.
    pub sessions: usize,
    /// Locks in use.
    pub locks: usize,
    /// Delayed locks.
    pub delayed_locks: usize,
    /// Leases on all locks.
    pub leases: usize,
    /// Waiters in all queues.
    pub waiters: usize,
    /// Checkpoints.
    pub checkpoints: usize,
    /// The stored bytes of all access tokens. See [`crate::Usage::bytes`].
    pub stored_bytes: u64,
}
