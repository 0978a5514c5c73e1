//! Requests about existing leases. Holders release them and set values; operators revoke and
//! break.

use lockring_core::{Fence, Reason, SessionId};
use serde::{Deserialize, Serialize};

/// Body of `POST /v1/locks/{name}/release`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Release {
    /// Session that holds the lock.
    pub session: SessionId,
    /// Fencing token of the lease.
    pub fence: Fence,
    /// For a job that runs once per period: the period, at most 366 days. The lock cannot be
    /// acquired again until this time has passed since the lease was granted. Omit it if the job
    /// has failed, so that it can be retried at once. If the cluster has reached the limit
    /// `delayed_locks_max`, the lock can be acquired again at most a minute after its release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub once_per_ms: Option<u64>,
}

/// The lock was released.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Released {
    /// Always true. A release that fails is an error response.
    pub released: bool,
    /// Whether this repeats the outcome of an earlier request with the same `Idempotency-Key`.
    #[serde(default)]
    pub replayed: bool,
}

/// Body of `PUT /v1/locks/{name}/value`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SetValue {
    /// Session that holds the lock.
    pub session: SessionId,
    /// Fencing token of the lease.
    pub fence: Fence,
    /// Text shown with the lease, at most 1 KiB. An empty text removes it.
    pub value: String,
}

/// The value was set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ValueSet {
    /// Always true. A change that fails is an error response.
    pub set: bool,
    /// Whether this repeats the outcome of an earlier request with the same `Idempotency-Key`.
    #[serde(default)]
    pub replayed: bool,
}

/// Body of `POST /v1/locks/{name}/revoke`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Revoke {
    /// Shown to the holders and recorded in the lock's history.
    pub reason: Reason,
    /// How long the holders have to release the lock. After that, their leases end. But a lease
    /// does not end before its session would expire without another renewal, because the holder may
    /// not receive the request.
    pub deadline_ms: u64,
}

/// The holders were asked to release the lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Revoking {
    /// Milliseconds until the last of the leases ends. This can be longer than `deadline_ms`.
    pub deadline_in_ms: u64,
    /// Number of leases. 0: the lock is free.
    pub leases: u32,
    /// Number of these leases whose session does not expire. They end after `deadline_ms`, but
    /// their holders may not notice it, and use the lock together with the next holder.
    #[serde(default)]
    pub without_expiry: u32,
    /// Whether this repeats the outcome of an earlier request with the same `Idempotency-Key`.
    #[serde(default)]
    pub replayed: bool,
}

/// Body of `POST /v1/locks/{name}/break`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Break {
    /// Shown to the holders and recorded in the lock's history.
    pub reason: Reason,
}

/// The leases were ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Broken {
    /// Number of leases that were ended. 0: the lock was free.
    pub leases: u32,
    /// Whether this repeats the outcome of an earlier request with the same `Idempotency-Key`.
    #[serde(default)]
    pub replayed: bool,
}
