//! Requests that change existing leases. Holders release locks and set lease values. Operators
//! revoke and break locks.

use lockring_core::{Fence, Owner, Reason, SessionId};
use serde::{Deserialize, Deserializer, Serialize};

use super::CheckpointWrite;

/// Body of `POST /v1/locks/{name}/release`. Exactly one of `session` and `owner` is required.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Release {
    /// ID of the session that holds the lock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<SessionId>,
    /// Owner label of a lease that was acquired with `reclaim` and with the same access token. No
    /// other lease can be released by its owner label.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Owner>,
    /// Fencing token of the lease. It is required, so that a delayed request cannot release a newer
    /// lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "not_null")]
    #[cfg_attr(feature = "openapi", schema(nullable = false, required = true))]
    pub fence: Option<Fence>,
    /// Period in milliseconds for a job that should run once per period, at most 366 days. The lock
    /// is delayed, and cannot be acquired again, until this time has elapsed since the lease was
    /// granted. Omit the field if the job failed, so that the job can be retried immediately. Not
    /// allowed for a lease on only some permits of a semaphore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub once_per_ms: Option<u64>,
    /// Last write of the lock's checkpoint. If the write is rejected, the lock is not released.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<CheckpointWrite>,
}

/// Response to a successful release.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Released {
    /// Always `true`. A failed release returns an error response instead.
    pub released: bool,
    /// Whether this response repeats the result of an earlier request with the same
    /// `Idempotency-Key`.
    #[serde(default)]
    pub replayed: bool,
}

/// Body of `PUT /v1/locks/{name}/value`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SetValue {
    /// ID of the session that holds the lock.
    pub session: SessionId,
    /// Fencing token of the lease.
    pub fence: Fence,
    /// New lease value, at most 1 KiB. An empty string removes the value.
    pub value: String,
}

/// Response to a successful change of the lease value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ValueSet {
    /// Always `true`. A failed request returns an error response instead.
    pub set: bool,
    /// Whether this response repeats the result of an earlier request with the same
    /// `Idempotency-Key`.
    #[serde(default)]
    pub replayed: bool,
}

/// Body of `POST /v1/locks/{name}/revoke`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Revoke {
    /// Reason for revoking the lock. It is sent to the holders and recorded in the lock's history.
    pub reason: Reason,
    /// Milliseconds that the holders have to release the lock before the cluster ends their leases.
    /// Because a holder might not receive the request, a lease does not end before its session
    /// would have expired without another renewal.
    pub deadline_ms: u64,
    /// Fencing token of the lease to revoke. If that lease has ended, the request fails with
    /// `fence_stale`. Default: revoke all leases of the lock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "not_null")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub fence: Option<Fence>,
}

/// Response to a revocation. The holders have been asked to release the lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct Revoking {
    /// Milliseconds until the last revoked lease ends. This can exceed the requested `deadline_ms`.
    pub deadline_in_ms: u64,
    /// Number of revoked leases. 0 means that the lock is free.
    pub leases: u32,
    /// Number of revoked leases whose session has no expiry. These leases end after `deadline_ms`,
    /// but their holders might not detect this and might use the lock concurrently with the next
    /// holder.
    #[serde(default)]
    pub without_expiry: u32,
    /// Whether this response repeats the result of an earlier request with the same
    /// `Idempotency-Key`.
    #[serde(default)]
    pub replayed: bool,
}

/// Body of `POST /v1/locks/{name}/break`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Break {
    /// Reason for breaking the lock. It is sent to the holders and recorded in the lock's history.
    pub reason: Reason,
    /// Fencing token of the lease to end. If that lease has already ended, the request fails with
    /// `fence_stale`. Default: end all leases of the lock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "not_null")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub fence: Option<Fence>,
}

/// Response to a request that broke a lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct Broken {
    /// Number of leases that were ended. 0 means that the lock was already free.
    pub leases: u32,
    /// Whether this response repeats the result of an earlier request with the same
    /// `Idempotency-Key`.
    #[serde(default)]
    pub replayed: bool,
}

/// Rejects `null` as a fencing token. Omitting the token widens a request to other leases, whereas
/// `null` usually means that a script has failed to look the token up.
fn not_null<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Fence>, D::Error> {
    Fence::deserialize(from).map(Some)
}
