//! The body of every error response, in the format of RFC 9457.

use lockring_core::{DelayCause, Fence, Mode, SessionEndCause};
use serde::{Deserialize, Deserializer, Serialize};

use super::{Certainty, ErrorCode, Holder, Retry};

/// Content type of an error response.
pub const CONTENT_TYPE: &str = "application/problem+json";

/// Body of every error response, in the problem details format of RFC 9457. `type`, `title`,
/// `status`, `detail`, `code` and `certainty` are always set. The other fields depend on the error
/// code.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct Problem {
    /// URI that identifies the error: `urn:lockring:problem:` followed by the error code.
    #[serde(rename = "type")]
    pub kind: String,
    /// Short description of the error code.
    pub title: String,
    /// HTTP status code.
    pub status: u16,
    /// Human-readable description of what was wrong with this request.
    pub detail: String,
    /// Machine-readable error code.
    pub code: ErrorCode,
    /// Whether the request may have taken effect.
    pub certainty: Certainty,

    /// For `held` and `wait_timeout`: the sessions that hold the lock. The list is truncated if
    /// there are many holders.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "super::known"
    )]
    pub holders: Option<Vec<Holder>>,
    /// For `held`: the number of requests in the lock's queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue: Option<u32>,
    /// For `wait_timeout`: the number of requests that were still ahead in the queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<u32>,
    /// For `mode_conflict`: the mode of the session's existing lease or queued request.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "super::known"
    )]
    pub mode: Option<Mode>,
    /// For `session_gone`: why the session ended.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "super::known"
    )]
    pub cause: Option<SessionEndCause>,
    /// For `session_gone`, if the request closes the session: the lowest fencing token among the
    /// session's leases that an operator has broken.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub broken_fence: Option<Fence>,
    /// For `fence_stale`: the fencing token of the lock's most recent lease. `null` if the lock is
    /// free or if the request concerns a ring.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "present"
    )]
    pub highest_fence: Option<Option<Fence>>,
    /// For `version_stale`: the current version of the checkpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// For `version_stale`: the last `tag` with which the lease has written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tag: Option<u64>,
    /// For `invalid`: the name of the invalid field, parameter or header.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// For `invalid`: the rejected value, truncated if it is long.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// For `invalid` and `too_large`: the constraint that the value must satisfy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bound: Option<String>,
    /// For `limit`: the name of the limit that was reached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<String>,
    /// For `unauthenticated` and `forbidden`: the missing permission.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permission: Option<String>,
    /// For `limit` and `unready`: milliseconds to wait before retrying. If `delay_cause` is set:
    /// milliseconds until the lock's delay ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_after_ms: Option<u64>,
    /// For `delayed`, and for `wait_timeout` on a delayed lock: why the lock is delayed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delay_cause: Option<DelayCause>,
    /// For `unready`: the API address of the leader, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<String>,
    /// For `internal`: an ID that identifies the error in the node's logs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_id: Option<String>,
}

/// Deserializes `null` as `Some(None)`, to distinguish it from a missing field, which is `None`.
fn present<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Option<Fence>>, D::Error> {
    Option::<Fence>::deserialize(from).map(Some)
}

impl Problem {
    /// Creates a problem for `code`, with only the mandatory fields set.
    ///
    /// ```
    /// use lockring_client::wire::{ErrorCode, Problem};
    ///
    /// let mut problem = Problem::new(ErrorCode::FenceStale, "the lock is free");
    /// problem.highest_fence = Some(None);
    /// let body = serde_json::to_value(&problem).unwrap();
    /// assert_eq!(body["status"], 412);
    /// assert_eq!(body["certainty"], "no_effect");
    /// assert!(body["highest_fence"].is_null() && body.get("highest_fence").is_some());
    /// assert!(body.get("holders").is_none());
    /// ```
    #[must_use]
    pub fn new(code: ErrorCode, detail: impl Into<String>) -> Self {
        Self {
            kind: format!("urn:lockring:problem:{code}"),
            title: code.title().to_owned(),
            status: code.status(),
            detail: detail.into(),
            code,
            certainty: code.certainty(),
            ..Self::default()
        }
    }

    /// Returns the retry policy for this error. If the error code is unknown because the server is
    /// newer than this client, the policy is derived from the HTTP status.
    #[doc(hidden)]
    #[must_use]
    pub const fn retry(&self) -> Retry {
        match (self.code, self.status) {
            (ErrorCode::Other, 503 | 504) => Retry::SameKey,
            (ErrorCode::Other, 429) => Retry::Later,
            (code, _) => code.retry(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_fence_is_distinct_from_missing_fence() {
        let bare = Problem::new(ErrorCode::Held, "held by s1");
        let written = serde_json::to_string(&bare).unwrap();
        assert_eq!(serde_json::from_str::<Problem>(&written).unwrap(), bare);

        for fence in [Some(None), Some(Some(Fence::claimed(9)))] {
            let mut problem = Problem::new(ErrorCode::FenceStale, "the lease has ended");
            problem.highest_fence = fence;
            let written = serde_json::to_string(&problem).unwrap();
            assert_eq!(serde_json::from_str::<Problem>(&written).unwrap(), problem);
        }
    }

    #[test]
    fn problem_of_a_newer_server_is_readable() {
        let mut body = serde_json::to_value(Problem::new(ErrorCode::Limit, "full")).unwrap();
        body["since_version_9"] = serde_json::json!({"deep": [1, 2]});
        let problem: Problem = serde_json::from_value(body.clone()).unwrap();
        assert_eq!(problem.code, ErrorCode::Limit);

        for field in ["code", "certainty", "mode", "cause"] {
            body[field] = "since_version_9".into();
        }
        body["delay_cause"] = "since_version_9".into();
        body["holders"] = serde_json::json!([{"mode": "since_version_9"}]);
        for (status, retry) in [
            (409, Retry::Never),
            (429, Retry::Later),
            (503, Retry::SameKey),
        ] {
            body["status"] = status.into();
            let problem: Problem = serde_json::from_value(body.clone()).unwrap();
            assert_eq!(problem.code, ErrorCode::Other);
            assert_eq!(problem.certainty, Certainty::Unknown);
            assert_eq!(problem.retry(), retry, "{status}");
            assert_eq!((problem.mode, problem.cause), (None, None));
            assert_eq!(problem.holders, None);
            assert_eq!(problem.delay_cause, Some(DelayCause::Other));
        }
    }
}
