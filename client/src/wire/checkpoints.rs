//! Requests that write, read, list and delete checkpoints.

use lockring_core::{CheckpointText, Fence, LockName, SessionId};
use serde::{Deserialize, Serialize};

use super::Consistency;

/// Body of `PUT /v1/locks/{name}/checkpoint`. Exactly one of `text` and `delete` is required.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SaveCheckpoint {
    /// ID of the session that holds the lock.
    pub session: SessionId,
    /// Fencing token of the exclusive lease.
    pub fence: Fence,
    /// Version to replace: the `checkpoint_version` of the grant (0 if it has none), and then the
    /// `version` in the response to your last write.
    pub version: u64,
    /// New checkpoint, at most 4 KiB and without NUL. It can be empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub text: Option<CheckpointText>,
    /// If `true`, the checkpoint is deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delete: Option<bool>,
    /// A number of your choice, such as a counter, for processes that share the lease. A later
    /// write that fails with `version_stale` receives it, and can tell which text is newer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tag: Option<u64>,
}

/// The write of a checkpoint that a release carries. Exactly one of `text` and `delete` is
/// required.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[serde(expecting = "an object with `version`, and either `text` or `delete`")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CheckpointWrite {
    /// Version to replace. See `SaveCheckpoint`.
    pub version: u64,
    /// New checkpoint, at most 4 KiB and without NUL. It can be empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub text: Option<CheckpointText>,
    /// If `true`, the checkpoint is deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delete: Option<bool>,
}

/// Response to a holder that has written or deleted a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CheckpointSaved {
    /// Version to send with the next write.
    pub version: u64,
    /// Whether this response repeats the result of an earlier request with the same
    /// `Idempotency-Key`.
    #[serde(default)]
    pub replayed: bool,
}

/// The checkpoint of a lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct Checkpoint {
    /// Lock name.
    pub lock: LockName,
    /// Text of the checkpoint.
    pub text: CheckpointText,
    /// Version of the checkpoint, which increases with each write.
    pub version: u64,
    /// Fencing token of the lease that wrote the checkpoint.
    pub fence: Fence,
    /// Milliseconds since the checkpoint was written, not counting times without a leader.
    pub age_ms: u64,
}

/// Query parameters of `GET /v1/checkpoints`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct CheckpointsQuery {
    /// Return only the checkpoints of locks whose names start with this prefix.
    pub prefix: Option<String>,
    /// Pagination cursor. To get the next page, pass the `next` value of the previous page.
    pub after: Option<LockName>,
    /// Maximum number of checkpoints per page. Default: 100.
    pub limit: Option<u32>,
    /// Consistency level of the read. Default: `linearizable`.
    pub consistency: Option<Consistency>,
    /// Wait until the node has applied at least this revision before responding.
    pub min_revision: Option<u64>,
}

/// A page of checkpoints.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct CheckpointPage {
    /// Checkpoints, ordered by lock name.
    pub checkpoints: Vec<Checkpoint>,
    /// Pagination cursor, set if there are more results. Pass it as `after` to get the next page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<LockName>,
}

/// Query parameters of `DELETE /v1/locks/{name}/checkpoint`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct DeleteCheckpointQuery {
    /// Version of the checkpoint to delete. If the checkpoint has a different version, the request
    /// fails with `version_stale`. Default: delete any version.
    pub version: Option<u64>,
}

/// Response to an operator who has deleted a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct CheckpointDeleted {
    /// Whether the lock had a checkpoint.
    pub deleted: bool,
    /// Whether this response repeats the result of an earlier request with the same
    /// `Idempotency-Key`.
    #[serde(default)]
    pub replayed: bool,
}
