//! Requests and responses for acquiring one lock, any lock of a list, or multiple locks atomically.

use serde::{Deserialize, Serialize};

use lockring_core::{AnyOf, CheckpointText, Fence, LockName, Mode, Owner, SessionId, Wants};

use super::{GrantedLease, OpenSession};

/// How long a single acquire request can block, in milliseconds. The limit exists because proxies
/// commonly close requests that are idle for 30 s. To wait longer, a client sends
/// `Prefer: respond-async` and, after each response with status 202, retries the request with the
/// same `Idempotency-Key`.
pub const POLL_WINDOW_MS: u64 = 25_000;

/// Body of `POST /v1/locks/{name}/acquire`. Every field is optional.
///
/// If `session` is omitted, the cluster opens a new session for this lease, configured by `ttl_ms`,
/// `no_expiry` and `owner`. These three fields are not allowed together with `session`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Acquire {
    /// ID of the session that will hold the lock. Default: open a new session for this lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<SessionId>,
    /// Opens a session with these settings and the ID in `session`, which you must generate
    /// randomly for this request. Requires an `Idempotency-Key`. A request that fails leaves no
    /// session behind. If you stop waiting for the response, close the session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub open: Option<OpenSession>,
    /// TTL of the new session in milliseconds. Default: the cluster's `ttl_ms_default` setting,
    /// normally 10 seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// If `true`, the new session never expires, and the lock is held until it is released, is
    /// broken or reaches `max_hold_ms`. Not allowed together with `ttl_ms`. If the client fails
    /// while its request is queued, the session can still be granted the lock, and an operator must
    /// then break the lock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_expiry: Option<bool>,
    /// Owner label of the new session, which identifies the holder to other clients. At most 128
    /// bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Owner>,
    /// Lock mode: exclusive, shared, or permits of a semaphore. Default: `exclusive`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<Mode>,
    /// How long to wait in the queue if the lock is held, in milliseconds. A value above 25000
    /// requires the headers `Prefer: respond-async` and `Idempotency-Key`. Default: 0, which fails
    /// immediately instead of waiting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_ms: Option<u64>,
    /// Maximum hold time in milliseconds. The lease ends after this time even if the session is
    /// renewed. Default: unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_hold_ms: Option<u64>,
    /// Value to attach to the lease, such as the holder's address. Clients that read the lock can
    /// see the value. At most 1 KiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// If `true`, the request replaces the lease or the queued request of an earlier request that
    /// also set `reclaim`, with the same access token and `owner`. If there is none, the request is
    /// an ordinary acquire. Requires `owner` and the exclusive mode, and is not allowed together
    /// with `session`. Default: `false`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reclaim: Option<bool>,
}

/// Body of `POST /v1/acquire-any`, which acquires exactly one of the listed locks, exclusively.
///
/// Apart from `locks`, the fields are optional, and mean the same as in `Acquire`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AcquireAny {
    /// Lock names, in order of preference. Each lock can be listed only once.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<LockName>))]
    pub locks: AnyOf,
    /// ID of the session that will hold the lock. Default: open a new session for this lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<SessionId>,
    /// Opens a session with these settings and the ID in `session`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub open: Option<OpenSession>,
    /// TTL of the new session in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// If `true`, the new session never expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_expiry: Option<bool>,
    /// Owner label of the new session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Owner>,
    /// How long to wait if none of the locks is available, in milliseconds. Default: 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_ms: Option<u64>,
    /// Maximum hold time in milliseconds. Default: unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_hold_ms: Option<u64>,
    /// Value to attach to the lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
}

impl AcquireAny {
    /// Combines a list with the options of a request for one lock, except `mode` and `reclaim`.
    #[must_use]
    pub fn new(locks: AnyOf, options: Acquire) -> Self {
        Self {
            locks,
            session: options.session,
            open: options.open,
            ttl_ms: options.ttl_ms,
            no_expiry: options.no_expiry,
            owner: options.owner,
            wait_ms: options.wait_ms,
            max_hold_ms: options.max_hold_ms,
            value: options.value,
        }
    }

    /// The inverse of [`Self::new`].
    #[must_use]
    pub fn into_parts(self) -> (AnyOf, Acquire) {
        let options = Acquire {
            session: self.session,
            open: self.open,
            ttl_ms: self.ttl_ms,
            no_expiry: self.no_expiry,
            owner: self.owner,
            mode: None,
            wait_ms: self.wait_ms,
            max_hold_ms: self.max_hold_ms,
            value: self.value,
            reclaim: None,
        };
        (self.locks, options)
    }
}

/// Body of `POST /v1/acquire`, which atomically acquires either all of the listed locks or none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AcquireAll {
    /// ID of the session that will hold the locks.
    pub session: SessionId,
    /// Opens a session with these settings and the ID in `session`, which you must generate
    /// randomly for this request. Requires an `Idempotency-Key`. A request that fails leaves no
    /// session behind. If you stop waiting for the response, close the session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub open: Option<OpenSession>,
    /// Locks to acquire. Each lock can be listed only once. If the session already holds a lock in
    /// the requested mode, the session keeps the existing lease.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<lockring_core::Want>))]
    pub locks: Wants,
    /// Maximum hold time of the new leases in milliseconds. The leases end after this time even if
    /// the session is renewed. Default: unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_hold_ms: Option<u64>,
}

/// Response to a successful acquire request. Describes the lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Granted {
    /// Lock name.
    pub lock: LockName,
    /// ID of the session that holds the lock. This is either the session from the request or the
    /// session that was opened for this lease.
    pub session: SessionId,
    /// Mode of the lease.
    #[serde(deserialize_with = "Mode::deserialize_any")]
    pub mode: Mode,
    /// Index of the lease's permit, which you can use to select an item from a pool. Only set if
    /// the lease holds exactly one permit of a semaphore. The cluster assigns the lowest index,
    /// starting at 0, that no other holder of the lock is using, so the index is always less than
    /// the `of` value in the lease's mode. The index does not change during the lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<u32>,
    /// Fencing token, which is higher than the token of every earlier grant in the cluster. Send it
    /// with every write that the lock protects, so that the receiver can reject writes from a
    /// holder whose lease has expired.
    pub fence: Fence,
    /// Milliseconds for which you may use the lock without renewing the session, or `null` if there
    /// is no limit. Count this time from the moment before you sent the request. Counting from the
    /// arrival of the response overestimates how long the lease is valid. If the request waited in
    /// the queue, the time may already have elapsed; in that case, renew the session immediately.
    pub expires_in_ms: Option<u64>,
    /// Milliseconds until the lease ends regardless of renewals. Only set if the lease has a
    /// `max_hold_ms`. Count this time from the moment before you sent the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold_ends_in_ms: Option<u64>,
    /// The lock's checkpoint. Omitted if the lock has none, which differs from an empty text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<CheckpointText>,
    /// Version to send with the next write of the checkpoint. Omitted if it is 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint_version: Option<u64>,
    /// The session that the request has opened. Only set if the request has `open`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub opened: Option<SessionTerm>,
    /// Whether this response repeats the result of an earlier request with the same
    /// `Idempotency-Key`.
    pub replayed: bool,
}

/// Response to a request that acquired multiple locks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GrantedAll {
    /// ID of the session that holds the locks.
    pub session: SessionId,
    /// The leases, ordered by lock name.
    pub leases: Vec<GrantedLease>,
    /// Milliseconds for which you may use all of the locks without renewing the session, or `null`
    /// if there is no limit. Count this time from the moment before you sent the request. Counting
    /// from the arrival of the response overestimates how long the leases are valid.
    pub expires_in_ms: Option<u64>,
    /// Milliseconds until the new leases end regardless of renewals. Only set if the request
    /// specified `max_hold_ms`. Count this time from the moment before you sent the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold_ends_in_ms: Option<u64>,
    /// The session that the request has opened. Only set if the request has `open`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub opened: Option<SessionTerm>,
    /// Whether this response repeats the result of an earlier request with the same
    /// `Idempotency-Key`.
    pub replayed: bool,
}

/// Response to an acquire request that is still in the lock's queue. The request keeps its position
/// until `wait_ms` has elapsed. To continue waiting, retry the request with the same
/// `Idempotency-Key`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Queued {
    /// ID of the queue entry.
    pub ticket: u64,
    /// Number of requests ahead of this request in the queue. For a list of locks, this is the
    /// queue of the first lock.
    pub position: u32,
    /// Milliseconds to wait before retrying the request. If 0, retry immediately.
    pub retry_after_ms: u64,
    /// The session that the request has opened. Only set if the request has `open`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub opened: Option<SessionTerm>,
}

/// How long a session lasts that an acquire request has opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SessionTerm {
    /// TTL of the session in milliseconds. `null` if the session has no expiry.
    pub ttl_ms: Option<u64>,
    /// Milliseconds for which you may use the session without renewing it, or `null` if there is no
    /// limit. Count this time from the moment before you sent the request.
    pub expires_in_ms: Option<u64>,
}
