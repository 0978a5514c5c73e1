//! Error codes.
//!
//! A single table defines each code's HTTP status, certainty, retry policy and description, so that
//! none of them can be omitted. The descriptions also generate `docs/reference/errors.md`.

use serde::{Deserialize, Serialize};

/// Whether a failed request may have taken effect.
///
/// - `no_effect`: the request did not take effect and never will.
/// - `unknown`: the request may have taken effect, or may still take effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[allow(missing_docs, reason = "the values are explained above")]
pub enum Certainty {
    NoEffect,
    #[default]
    #[serde(other)]
    Unknown,
}

/// Whether to retry a failed request, and with which `Idempotency-Key`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Retry {
    /// The result is final, so do not retry. The caller can send a new request later.
    Never,
    /// Back off, then retry with the same idempotency key. The request takes effect at most once.
    SameKey,
    /// Retry with the same idempotency key when the limit may have cleared, for example after
    /// `retry_after_ms`. The cluster does not store this error as the result for the idempotency
    /// key.
    Later,
}

macro_rules! error_codes {
    ($($(#[$doc:meta])+ $code:ident: $name:literal, $status:literal, $certainty:ident, $retry:ident,
        $title:literal;)+) => {
        /// Error code.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
        #[non_exhaustive]
        pub enum ErrorCode {
            $($(#[$doc])+ $code,)+
            /// A code that this version of the client does not recognize. Servers never send it.
            /// The actual code is the last part of [`Problem::kind`](super::Problem::kind).
            #[serde(other)]
            Other,
        }

        impl ErrorCode {
            /// All codes that servers send.
            pub const ALL: &[Self] = &[$(Self::$code),+];

            /// Returns the HTTP status of responses with this error code.
            #[must_use]
            pub const fn status(self) -> u16 {
                match self {
                    $(Self::$code => $status,)+
                    Self::Other => 500,
                }
            }

            /// Returns whether a request that failed with this code may have taken effect.
            #[must_use]
            pub const fn certainty(self) -> Certainty {
                match self {
                    $(Self::$code => Certainty::$certainty,)+
                    Self::Other => Certainty::Unknown,
                }
            }

            /// Returns the retry policy for this code. Clients should use
            /// [`Problem::retry`](super::Problem::retry), which also handles unknown codes from
            /// newer servers.
            #[doc(hidden)]
            #[must_use]
            pub const fn retry(self) -> Retry {
                match self {
                    $(Self::$code => Retry::$retry,)+
                    Self::Other => Retry::Never,
                }
            }

            /// Returns the code as it appears in JSON, such as `wait_timeout`.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$code => $name,)+
                    Self::Other => "other",
                }
            }

            /// Returns a short description, which is the same for every error with this code.
            #[must_use]
            pub const fn title(self) -> &'static str {
                match self {
                    $(Self::$code => $title,)+
                    Self::Other => "unknown error",
                }
            }
        }
    };
}

// Each entry lists the JSON name, HTTP status, certainty, retry policy and title.
error_codes! {
    /// The lock is held by another session or has waiters, and the request did not wait. Set
    /// `wait_ms` to wait in the lock's queue. For a request to join a ring, the error means that
    /// the member name is already in use.
    Held: "held", 409, NoEffect, Never, "the lock is held";
    /// The session already holds the lock, or is waiting for it, in a different mode. A lease
    /// cannot be upgraded or downgraded. A session also cannot wait for one lock in two different
    /// lists of locks.
    ModeConflict: "mode_conflict", 409, NoEffect, Never,
        "the session holds or is waiting for the lock in a different mode";
    /// The lock is temporarily unavailable. Usually, either a session with a lock delay lost the
    /// lock without releasing it, or the lock was released with `once_per_ms` and the period is not
    /// over. The `delay_cause` field gives the reason, and `retry_after_ms` gives the remaining
    /// time.
    Delayed: "delayed", 409, NoEffect, Never, "the lock is delayed";
    /// The request waited in the lock's queue, but the lock was not granted within `wait_ms`.
    WaitTimeout: "wait_timeout", 408, NoEffect, Never, "timed out waiting for the lock";
    /// The session has ended, for example because it expired or was closed, or it never existed.
    /// The `cause` field gives the reason.
    SessionGone: "session_gone", 410, NoEffect, Never, "the session does not exist or has ended";
    /// The fencing token does not match a current lease of the lock, or the lease belongs to a
    /// different session or owner. For a ring request, the error means that the member has rejoined
    /// with a different session. For a write of a checkpoint, it can also mean that the session has
    /// ended, or that the lease is not exclusive.
    FenceStale: "fence_stale", 412, NoEffect, Never, "the fencing token is stale";
    /// The checkpoint has changed since the `version` in the request, for example because an
    /// earlier write timed out but took effect. The `version` field gives the current version. If
    /// this is your latest write, send it again with that version and a new idempotency key.
    VersionStale: "version_stale", 412, NoEffect, Never, "the checkpoint has a different version";
    /// This request or an earlier attempt of it was granted a lease, but the lease has since ended,
    /// and another client may now hold the lock. If the request acquired multiple locks, the
    /// session may still hold the remaining locks.
    LeaseEnded: "lease_ended", 409, Unknown, Never, "the granted lease has ended";
    /// The request was waiting for a lock, and a later request with `reclaim` and the same owner
    /// has taken its position in the queue. Do not send a new request, because it would replace the
    /// later one.
    Superseded: "superseded", 409, NoEffect, Never,
        "a later request of the same owner has taken over";
    /// The request has `reclaim` set, but an operator has revoked the owner's lease. Release the
    /// lease, or wait until it has ended.
    Revoked: "revoked", 409, NoEffect, Never, "a revoked lease cannot be reclaimed";
    /// The request is older than the cluster's idempotency window, so the cluster cannot tell
    /// whether it is a retry. This attempt had no effect, but an earlier attempt may have taken
    /// effect.
    StaleRequest: "stale_request", 409, NoEffect, Never, "the request is too old to be retried";
    /// The path, checkpoint, node, ring or ring member does not exist, or no session ID starts with
    /// the given prefix.
    NotFound: "not_found", 404, NoEffect, Never, "not found";
    /// A body field, parameter or header has an invalid value.
    Invalid: "invalid", 422, NoEffect, Never, "invalid value";
    /// The request uses a feature that the cluster enables only when all of its nodes run a version
    /// that supports it. The `detail` field names a node that is older or unreachable. Finish the
    /// upgrade, and then send the request again.
    UpgradeIncomplete: "upgrade_incomplete", 422, NoEffect, Never,
        "the request needs a feature that not all nodes support yet";
    /// The request body exceeds the maximum size.
    TooLarge: "too_large", 413, NoEffect, Never, "the request body is too large";
    /// The content type of the request body is not JSON. Send the header
    /// `Content-Type: application/json`.
    UnsupportedMediaType: "unsupported_media_type", 415, NoEffect, Never,
        "the request body must be application/json";
    /// The path does not support the request's HTTP method.
    MethodNotAllowed: "method_not_allowed", 405, NoEffect, Never,
        "the path does not support this method";
    /// The request is not valid HTTP, or its body is not valid JSON.
    Malformed: "malformed", 400, NoEffect, Never, "malformed request";
    /// The request would exceed a limit of the cluster or the node, or a quota or rate limit of the
    /// access token. The `limit` field identifies the limit.
    Limit: "limit", 429, NoEffect, Later, "a limit was reached";
    /// The access token is missing or unknown. Send a valid access token in the `Authorization`
    /// header.
    Unauthenticated: "unauthenticated", 401, NoEffect, Never, "a valid access token is required";
    /// The access token lacks the required permission, or the session was opened with an access
    /// token that has a different name. To prevent cross-site request forgery, a node also returns
    /// this error for requests that a web page on another site may have sent.
    Forbidden: "forbidden", 403, NoEffect, Never, "the access token lacks the required permission";
    /// The cluster is temporarily unable to process requests, for example because it has no leader
    /// or no quorum. The request had no effect.
    Unready: "unready", 503, NoEffect, SameKey,
        "the cluster is temporarily unable to process requests";
    /// The result of the request is unknown. The request may have taken effect, or may still take
    /// effect. To find out, retry it with the same idempotency key.
    Indeterminate: "indeterminate", 504, Unknown, SameKey, "the outcome is unknown";
    /// The server encountered an internal error. The `log_id` field, if present, identifies the
    /// error in the node's logs.
    #[default]
    Internal: "internal", 500, Unknown, Never, "internal error";
}

impl std::fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_str_matches_serde() {
        for &code in ErrorCode::ALL {
            let written = serde_json::to_string(&code).unwrap();
            assert_eq!(written, format!("\"{}\"", code.as_str()));
            assert_eq!(serde_json::from_str::<ErrorCode>(&written).unwrap(), code);
        }
    }

    #[test]
    fn only_transient_errors_are_retried_with_the_same_key() {
        for &code in ErrorCode::ALL {
            let transient = matches!(code.status(), 503 | 504);
            assert_eq!(code.retry() == Retry::SameKey, transient, "{code}");
        }
    }

    #[test]
    fn only_server_errors_have_an_unknown_outcome() {
        for &code in ErrorCode::ALL {
            // `LeaseEnded` is the exception, because the session may still hold some of the
            // requested locks.
            if code.certainty() == Certainty::Unknown && code != ErrorCode::LeaseEnded {
                assert!(code.status() >= 500, "{code}");
            }
        }
    }
}
