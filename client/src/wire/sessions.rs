//! Requests that open, renew, read, list and close sessions.
//!
//! The server measures `expires_in_ms` from a moment after the client sent the request. A client
//! that measures it from before sending the request therefore always stops using its locks before
//! the cluster expires the session.

use serde::{Deserialize, Serialize};

use lockring_core::{
    CheckpointText, Fence, LeaseRow, LockName, Mode, Owner, Reason, SessionEndCause, SessionId,
    WaitRow,
};

use super::{Consistency, ErrorCode};

/// Settings of a new session. Every field is optional.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OpenSession {
    /// Time to live (TTL) in milliseconds. The session expires if it is not renewed within this
    /// time. Default: the cluster's `ttl_ms_default` setting, normally 10 seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// If `true`, the session never expires and needs no renewals. Its locks are held until they
    /// are released, are broken or reach their `max_hold_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_expiry: Option<bool>,
    /// Owner label, which identifies this client to other clients. At most 128 bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Owner>,
    /// Lock delay in milliseconds. If the session loses a lock without releasing it, for example
    /// because the session expires, the lock cannot be acquired for this time. Default: 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock_delay_ms: Option<u64>,
}

/// Response to a request that opened a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Opened {
    /// Session ID, 32 hexadecimal characters. Keep the ID secret, because anyone who knows it can
    /// use the session.
    pub session: SessionId,
    /// TTL of the session in milliseconds. `null` if the session has no expiry.
    pub ttl_ms: Option<u64>,
    /// Milliseconds until the session expires unless it is renewed. `null` if the session has no
    /// expiry. Count this time from the moment before you sent the request. Counting from the
    /// arrival of the response overestimates how long the session's leases are valid.
    pub expires_in_ms: Option<u64>,
    /// Whether this response repeats the result of an earlier request with the same
    /// `Idempotency-Key`.
    #[serde(default)]
    pub replayed: bool,
}

/// The leases that a renewal looks up in its session. Every field is optional.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LeaseCheck {
    /// Leases that the client believes the session to hold. The response lists those that the
    /// session does not hold in `missing`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub held: Vec<HeldLease>,
    /// Name of a lock that the client is waiting for. If the session holds this lock, the response
    /// contains the lease in `granted`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub awaited: Option<LockName>,
    /// If `true`, the client is waiting for any lock of a list, in a session without other leases.
    /// If the session holds a lock, the response contains its first lease by name in `granted`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub awaits_any: Option<bool>,
}

/// A lease that the client was granted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HeldLease {
    /// Lock name.
    pub lock: LockName,
    /// Fencing token of the lease.
    pub fence: Fence,
}

/// A lease that was granted while the client was waiting for the lock, or among multiple locks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GrantedLease {
    /// Lock name.
    pub lock: LockName,
    /// Mode of the lease.
    #[serde(deserialize_with = "Mode::deserialize_any")]
    pub mode: Mode,
    /// Index of the lease's permit. Only set if the lease holds exactly one permit of a semaphore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<u32>,
    /// Fencing token of the lease.
    pub fence: Fence,
    /// Milliseconds until the lease ends regardless of renewals. Only set in a renewal, if the
    /// lease has a `max_hold_ms` or has been revoked. Count this time from the moment before you
    /// sent the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold_ends_in_ms: Option<u64>,
    /// Milliseconds since the lease was granted, including the cluster's downtime. Only set in a
    /// renewal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held_ms: Option<u64>,
    /// The lock's checkpoint. Omitted if the lock has none, which differs from an empty text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<CheckpointText>,
    /// Version to send with the next write of the checkpoint. Omitted if it is 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint_version: Option<u64>,
}

/// Response to a successful renewal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Renewed {
    /// Milliseconds until the session expires unless it is renewed. `null` if the session has no
    /// expiry. Count this time from the moment before you sent the request. Counting from the
    /// arrival of the response overestimates how long the session's leases are valid. If an acquire
    /// request opened the session, the value does not exceed the remaining time of that lease.
    pub expires_in_ms: Option<u64>,
    /// Number of leases that the session holds. The number does not show that the session still
    /// holds a particular lease; use `missing` for that.
    #[serde(default)]
    pub leases: u32,
    /// Fencing tokens of the leases in `held` that the session does not hold, for example because
    /// an operator broke the lock or restored a backup. The client has lost these locks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<Fence>,
    /// The session's lease on the `awaited` lock. Only set if the lock has been granted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub granted: Option<GrantedLease>,
    /// Leases of the session that an operator has revoked. Each ends at its own deadline regardless
    /// of renewals. Only renewal responses list revoked leases, so do not use any other response to
    /// extend the time for which you treat the session's locks as held.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub revoked: Vec<RevokedLease>,
}

/// A lease that an operator has revoked. Stop your work and release the lock before the lease ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RevokedLease {
    /// Lock name.
    pub lock: LockName,
    /// Fencing token of the lease.
    pub fence: Fence,
    /// Reason given by the operator.
    pub reason: Reason,
    /// Milliseconds until the lease ends. Count this time from the moment before you sent the
    /// request.
    pub ends_in_ms: u64,
}

/// Body of `POST /v1/sessions/renew`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RenewSessions {
    /// IDs of the sessions to renew.
    pub sessions: Vec<SessionId>,
    /// The leases to look up, with one entry for each session, in the order of `sessions`. Sessions
    /// beyond the end of this list are renewed without a lookup.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checks: Vec<LeaseCheck>,
    /// If `true`, the response omits each session that was renewed for its full TTL and has no
    /// missing, granted or revoked lease. Default: `false`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub brief: Option<bool>,
}

/// Response to a request that renews multiple sessions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SessionsRenewed {
    /// One result for each session that is not omitted, in the order of the request.
    pub sessions: Vec<SessionRenewal>,
    /// Number of sessions that are omitted. Only set if the request has `brief`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub omitted: Option<usize>,
}

/// Result for one session in a request that renews multiple sessions. The renewal failed if `cause`
/// or `error` is set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SessionRenewal {
    /// Session ID.
    pub session: SessionId,
    /// Milliseconds until the session expires unless it is renewed. Count this time from the moment
    /// before you sent the request. Omitted if the session has ended or has no expiry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_in_ms: Option<u64>,
    /// Number of leases that the session holds. See `Renewed`.
    #[serde(default)]
    pub leases: u32,
    /// Fencing tokens of the leases in `held` that the session does not hold. See `Renewed`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<Fence>,
    /// The session's lease on the `awaited` lock. See `Renewed`. A response contains at most 1,000
    /// such leases, and fewer if their checkpoints are large.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub granted: Option<GrantedLease>,
    /// Leases of the session that an operator has revoked. See `Renewed`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub revoked: Vec<RevokedLease>,
    /// Why the session ended. Only set if it has ended.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "super::optional_cause"
    )]
    pub cause: Option<SessionEndCause>,
    /// Why the session was not renewed even though it may still exist. The code is `forbidden` if
    /// the session belongs to an access token with a different name. If this field is set,
    /// `expires_in_ms` is 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<ErrorCode>,
}

/// A session with its leases and queued requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Session {
    /// Session ID.
    pub session: SessionId,
    /// Owner label that the client set for the session.
    pub owner: Owner,
    /// TTL of the session in milliseconds. `null` if the session has no expiry.
    pub ttl_ms: Option<u64>,
    /// Milliseconds until the session expires unless it is renewed. `null` if the session has no
    /// expiry.
    pub expires_in_ms: Option<u64>,
    /// The first 100 leases, ordered by lock name.
    pub leases: Vec<LeaseRow>,
    /// Total number of leases.
    #[serde(default)]
    pub leases_total: u32,
    /// The first 100 locks that the session is waiting for, ordered by name.
    pub waits: Vec<WaitRow>,
    /// Total number of locks that the session is waiting for.
    #[serde(default)]
    pub waits_total: u32,
    /// Lock delay in milliseconds. If the session loses a lock without releasing it, for example
    /// because the session expires, the lock cannot be acquired for this time.
    #[serde(default)]
    pub lock_delay_ms: u64,
}

/// Query parameters of `GET /v1/sessions`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct SessionsQuery {
    /// Return only sessions with this owner.
    pub owner: Option<String>,
    /// Pagination cursor. To get the next page, pass the `next` value of the previous page.
    pub after: Option<String>,
    /// Maximum number of sessions per page. Default: 100.
    pub limit: Option<u32>,
    /// Consistency level of the read. Default: `linearizable`.
    pub consistency: Option<Consistency>,
    /// Wait until the node has applied at least this revision before responding.
    pub min_revision: Option<u64>,
}

/// A page of sessions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct SessionPage {
    /// Live sessions, ordered by ID.
    pub sessions: Vec<SessionRow>,
    /// Pagination cursor, set if there are more results. Pass it as `after` to get the next page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// Summary of a session in a list of sessions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct SessionRow {
    /// First 8 characters of the session ID.
    pub session: String,
    /// Owner label that the client set for the session.
    pub owner: Owner,
    /// TTL of the session in milliseconds. `null` if the session has no expiry.
    pub ttl_ms: Option<u64>,
    /// Milliseconds until the session expires unless it is renewed. `null` if the session has no
    /// expiry.
    pub expires_in_ms: Option<u64>,
    /// Number of leases that the session holds.
    pub leases: u32,
    /// Names of the locks that the session holds, in sorted order. Only the first 3 are listed.
    #[serde(default)]
    pub locks: Vec<LockName>,
    /// Names of the locks that the session is waiting for, in sorted order. Only the first 3 are
    /// listed.
    #[serde(default)]
    pub waiting_for: Vec<LockName>,
}

/// Query parameters of `DELETE /v1/sessions/{id}`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct EndQuery {
    /// The operator's reason for terminating the session. Required if the path contains only the
    /// first 8 characters of the session ID, and not allowed with the full ID.
    pub reason: Option<Reason>,
    /// Report that the process that used the session has died. Requires the full session ID. The
    /// session's `lock_delay_ms` applies, because work that the process started may still be
    /// running elsewhere, for example in a database.
    #[serde(default)]
    pub died: bool,
    /// Report that the client has abandoned the session because it can no longer be sure that its
    /// leases are valid. Requires the full session ID. The session ends with the cause `gave_up`,
    /// and its `lock_delay_ms` applies.
    #[serde(default)]
    pub gave_up: bool,
}

/// Response to a request that closed a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct Closed {
    /// The first 100 leases that ended with the session, ordered by lock name. Empty if the client
    /// or a node had to retry the request.
    pub released: Vec<ClosedLease>,
    /// Number of leases that ended with the session, also after a retry.
    #[serde(default)]
    pub released_total: u32,
    /// The lowest fencing token among the session's leases that an operator has broken, also after
    /// a retry. A lease that has reached its `max_hold_ms` or the deadline of a revocation does not
    /// count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub broken_fence: Option<Fence>,
    /// Whether this response repeats the result of an earlier request with the same
    /// `Idempotency-Key`.
    #[serde(default)]
    pub replayed: bool,
}

/// A lease that ended with its session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct ClosedLease {
    /// Lock name.
    pub lock: LockName,
    /// Fencing token of the lease.
    pub fence: Fence,
}
