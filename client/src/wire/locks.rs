//! Requests that read locks, list locks and check fencing tokens.

use lockring_core::{DelayCause, Fence, LockName, Mode, Owner, Permits, Reason};
use serde::{Deserialize, Serialize};

/// Consistency level of a read.
///
/// - `linearizable`: the response reflects every write that was acknowledged before the request was
///   sent.
/// - `stale`: the response reflects the state that the responding node has applied, which may be
///   out of date. Stale reads also work while the cluster has no leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[allow(missing_docs, reason = "the values are explained above")]
#[non_exhaustive]
pub enum Consistency {
    #[default]
    Linearizable,
    Stale,
}

/// Query parameters of reads that have no other options.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct ReadQuery {
    /// Consistency level of the read. Default: `linearizable`.
    pub consistency: Option<Consistency>,
    /// Wait until the node has applied at least this revision before responding.
    pub min_revision: Option<u64>,
}

/// Whether a lock is held.
///
/// - `free`: no session holds the lock. A free lock can still be delayed; see `delayed_for_ms`.
/// - `held`: at least one session holds the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[allow(missing_docs, reason = "the values are explained above")]
#[non_exhaustive]
pub enum LockState {
    Free,
    Held,
    /// A value that this version of the client does not recognize. Servers never send it.
    #[serde(other)]
    Other,
}

/// A lock with its holders and its queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct Lock {
    /// Lock name.
    pub lock: LockName,
    /// Whether the lock is held.
    pub state: LockState,
    /// The first 100 holders, ordered by fencing token.
    pub holders: Vec<Holder>,
    /// The first 100 waiters, in the order in which they will be granted the lock.
    pub queue: Vec<Waiter>,
    /// Total number of waiters.
    #[serde(default)]
    pub queue_total: u32,
    /// Total number of holders.
    #[serde(default)]
    pub holders_total: u32,
    /// Permits in use and in total. Only set if the lock is held as a semaphore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permits: Option<Permits>,
    /// Fencing token of the lock's most recent lease. `null` if the lock is free.
    pub highest_fence: Option<Fence>,
    /// Milliseconds until the lock can be acquired again. Only set while the lock is delayed, which
    /// happens after a session with a lock delay loses the lock without releasing it, and after a
    /// release with `once_per_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delayed_for_ms: Option<u64>,
    /// Why the lock is delayed. Set together with `delayed_for_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delay_cause: Option<DelayCause>,
}

/// A session that holds a lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct Holder {
    /// First 8 characters of the session ID.
    pub session: String,
    /// Owner label that the client set for the session.
    pub owner: Owner,
    /// Mode of the lease.
    #[serde(deserialize_with = "Mode::deserialize_any")]
    pub mode: Mode,
    /// Index of the lease's permit, starting at 0. Only set if the lease holds exactly one permit
    /// of a semaphore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<u32>,
    /// Fencing token of the lease.
    pub fence: Fence,
    /// Milliseconds since the lock was granted.
    pub held_ms: u64,
    /// Milliseconds until the session expires unless it is renewed. `null` if the session has no
    /// expiry.
    pub expires_in_ms: Option<u64>,
    /// Milliseconds until the lease ends regardless of renewals. Only set if the lease has a
    /// `max_hold_ms` or has been revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold_ends_in_ms: Option<u64>,
    /// The operator's reason for revoking the lease. Only set if the lease has been revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revoked: Option<Reason>,
    /// Value that the holder attached to the lease.
    #[serde(default)]
    pub value: Option<String>,
}

/// A session that is waiting in a lock's queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct Waiter {
    /// First 8 characters of the session ID.
    pub session: String,
    /// Owner label that the client set for the session.
    pub owner: Owner,
    /// Requested mode.
    #[serde(deserialize_with = "Mode::deserialize_any")]
    pub mode: Mode,
    /// ID of the queue entry.
    pub ticket: u64,
    /// Milliseconds since the request was queued.
    pub waited_ms: u64,
    /// Milliseconds until the queued request times out.
    pub ends_in_ms: u64,
}

/// Query parameters of `GET /v1/locks`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct LocksQuery {
    /// Return only locks whose names start with this prefix.
    pub prefix: Option<String>,
    /// Pagination cursor. To get the next page, pass the `next` value of the previous page.
    pub after: Option<LockName>,
    /// Maximum number of locks per page. Default: 100.
    pub limit: Option<u32>,
    /// Consistency level of the read. Default: `linearizable`.
    pub consistency: Option<Consistency>,
    /// Wait until the node has applied at least this revision before responding.
    pub min_revision: Option<u64>,
}

/// A page of locks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct LockPage {
    /// Locks that are held, have waiters or are delayed (see `delayed_for_ms`), ordered by name.
    pub locks: Vec<Lock>,
    /// Pagination cursor, set if there are more results. Pass it as `after` to get the next page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<LockName>,
}

/// Query parameters of `GET /v1/locks/{name}/check`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct CheckQuery {
    /// Fencing token to check.
    pub fence: Fence,
    /// Consistency level of the read. Default: `linearizable`.
    pub consistency: Option<Consistency>,
    /// Wait until the node has applied at least this revision before responding.
    pub min_revision: Option<u64>,
}

/// Result of checking a fencing token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct Check {
    /// Whether the fencing token belongs to a current lease. Always `true` in a response with
    /// status 200.
    pub current: bool,
    /// Fencing token of the lock's most recent lease. `null` if the lock is free.
    pub highest_fence: Option<Fence>,
}

/// Query parameters of `GET /v1/top`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct TopQuery {
    /// Statistic to sort by. Default: `waited`.
    pub by: Option<TopOrder>,
    /// Return only locks whose names start with this prefix.
    pub prefix: Option<String>,
    /// Maximum number of locks to return. Default: 100.
    pub limit: Option<u32>,
    /// Consistency level of the read. Default: `linearizable`.
    pub consistency: Option<Consistency>,
}

/// Statistic by which locks are sorted, in descending order: `waited` (total wait time), `waiters`,
/// `grants` or `expiries`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[allow(missing_docs, reason = "the values are fields of `TopLock`")]
#[non_exhaustive]
pub enum TopOrder {
    #[default]
    Waited,
    Waiters,
    Grants,
    Expiries,
}

/// The most active locks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct Top {
    /// The locks, in the requested order.
    pub locks: Vec<TopLock>,
    /// Length of the time window that the statistics cover, in milliseconds. The window is five to
    /// six minutes, or shorter if the node started recently.
    pub window_ms: u64,
    /// `false` if the node missed events, or if there were too many locks or waiters to track. In
    /// that case, the statistics may be too low, and less active locks may be missing.
    pub complete: bool,
}

/// Activity statistics of one lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct TopLock {
    /// Lock name.
    pub lock: LockName,
    /// Total wait time in milliseconds of the requests that left the queue during the window or are
    /// still queued.
    pub waited_ms: u64,
    /// Number of requests that are currently queued.
    pub waiters: u64,
    /// Number of leases that were granted during the window.
    pub grants: u64,
    /// Number of leases that ended with an `expired` event during the window.
    pub expiries: u64,
}
