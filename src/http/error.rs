//! Error responses.
//!
//! Every error is sent as `application/problem+json`, with a machine-readable code, a
//! human-readable message, and additional fields that depend on the code. [`wire::ErrorCode`]
//! defines the HTTP status of each code, and whether the request may have taken effect.

use std::fmt::Display;

use axum::http::header::{CONNECTION, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderName, StatusCode};
use lockring_client::wire::{self, ErrorCode, Problem};
use lockring_core::{
    ClusterTime, DelayCause, Fence, Holder, LockName, Refusal, RingRefusal, SessionEndCause,
    SessionId, limits,
};

use super::success::{PROBLEM, Success, to_json};
use super::views::holder;
use crate::access::{AccessError, bearer_token};
use crate::config::Permission;
use crate::service::{Service, ServiceError};
use crate::timestamp;

/// The retry delay that is suggested to clients when a limit has been reached or there is no
/// leader. A Raft election takes about this long.
const RETRY_AFTER_MS: u64 = 1000;
/// The length at which values are truncated in error responses.
const VALUE_BYTES_MAX: usize = 200;

/// The reason why a request failed.
#[derive(Clone, Debug)]
pub(crate) enum ApiError {
    /// The service returned an error.
    Service(ServiceError),
    /// The request was rejected before it reached the service.
    Rejected(Box<ErrorResponse>),
}

/// The body of an error response, and its additional headers.
#[derive(Clone, Debug)]
pub(crate) struct ErrorResponse {
    pub(super) problem: Problem,
    /// The revision of the command that was rejected.
    revision: Option<u64>,
    header: Option<(HeaderName, String)>,
}

impl From<ServiceError> for ApiError {
    fn from(error: ServiceError) -> Self {
        Self::Service(error)
    }
}

impl From<AccessError> for ApiError {
    fn from(error: AccessError) -> Self {
        let detail = error.to_string();
        match error {
            AccessError::Service(error) => error.into(),
            AccessError::Forbidden { permission, .. } => {
                ErrorResponse::new(ErrorCode::Forbidden, detail)
                    .with_permission(permission)
                    .into()
            }
            AccessError::ForeignSession(_) => Self::new(ErrorCode::Forbidden, detail),
            AccessError::OverQuota { quota, .. } => limit_reached(quota, detail).into(),
        }
    }
}

impl From<ErrorResponse> for ApiError {
    fn from(error: ErrorResponse) -> Self {
        Self::Rejected(Box::new(error))
    }
}

impl ApiError {
    pub(super) fn new(code: ErrorCode, detail: impl Into<String>) -> Self {
        ErrorResponse::new(code, detail).into()
    }

    /// The content type of the body is not JSON.
    pub(super) fn not_json() -> Self {
        let detail = "send the body with `content-type: application/json` (`curl --json`)";
        Self::new(ErrorCode::UnsupportedMediaType, detail)
    }

    /// A field or parameter has an invalid value. `bound` completes "`field` must be …".
    pub(super) fn invalid(field: &str, value: impl Display, bound: impl Into<String>) -> Self {
        must_be(field, &value.to_string(), bound.into()).into()
    }

    /// A required field or parameter is missing.
    pub(super) fn missing(field: &str) -> Self {
        let detail = format!("missing required `{field}`");
        invalid(field, "", "required", detail).into()
    }

    /// Converts the error into an HTTP response. Also returns the error code, for the metrics.
    pub(super) fn respond(self, service: &Service) -> (ErrorCode, Success) {
        let error = match self {
            Self::Service(error) => from_service_error(error, service),
            Self::Rejected(error) => *error,
        };
        let status =
            StatusCode::from_u16(error.problem.status).expect("error codes have valid statuses");
        let mut response = Success::encoded(PROBLEM, to_json(&error.problem)).status(status);
        if let Some((name, value)) = error.header {
            response = response.text_header(name, &value);
        }
        response.revision = error.revision;
        (error.problem.code, response)
    }
}

impl ErrorResponse {
    pub(super) fn new(code: ErrorCode, detail: impl Into<String>) -> Self {
        Self {
            problem: Problem::new(code, detail),
            revision: None,
            header: None,
        }
    }

    fn with_fields(mut self, set: impl FnOnce(&mut Problem)) -> Self {
        set(&mut self.problem);
        self
    }

    pub(super) fn with_header(mut self, name: HeaderName, value: impl Into<String>) -> Self {
        self.header = Some((name, value.into()));
        self
    }

    /// Adds the required permission to the response.
    pub(super) fn with_permission(self, permission: Permission) -> Self {
        let needed = Some(permission.as_str().to_owned());
        self.with_fields(|problem| problem.permission = needed)
    }

    fn with_retry_after(mut self) -> Self {
        self.problem.retry_after_ms = Some(RETRY_AFTER_MS);
        self.with_header(RETRY_AFTER, RETRY_AFTER_MS.div_ceil(1000).to_string())
    }
}

/// Returns the raw HTTP response (status 429) for a connection that exceeds the connection limit.
pub(super) fn connection_limit_response(limit: &str) -> Vec<u8> {
    let error = limit_reached(limit, format!("this node has reached its `{limit}` limit"));
    let problem = error.problem;
    let body = serde_json::to_vec(&problem).expect("a problem is made of strings and numbers");
    let head = format!(
        "HTTP/1.1 {} Too Many Requests\r\ncontent-type: {}\r\nretry-after: 1\r\n\
         content-length: {}\r\nconnection: close\r\n\r\n",
        problem.status,
        wire::CONTENT_TYPE,
        body.len(),
    );
    [head.into_bytes(), body].concat()
}

fn from_service_error(error: ServiceError, service: &Service) -> ErrorResponse {
    match error {
        ServiceError::Refused { revision, refusal } => {
            // `WaitTimeout` does not record whether the lock was delayed, so look up the lock's
            // current delay.
            let delay = match &refusal {
                Refusal::WaitTimeout { lock, .. } => service.view(|machine| machine.delay_of(lock)),
                _ => None,
            };
            let now = service.now();
            let mut error = from_refusal(refusal, now);
            error.revision = Some(revision);
            if let Some((until, cause)) = delay {
                let ms = until.ms_since(now);
                let delayed = format!(
                    "; the lock is delayed {}: {cause}",
                    timestamp::format_until(ms)
                );
                error.problem.detail.push_str(&delayed);
                error.problem.retry_after_ms = Some(ms);
                error.problem.delay_cause = Some(cause);
            }
            error
        }
        ServiceError::Unready { leader, why } => {
            let mut error = ErrorResponse::new(ErrorCode::Unready, why);
            error.problem.leader = leader.and_then(|leader| service.api_of(leader));
            error.with_retry_after()
        }
        ServiceError::Indeterminate => ErrorResponse::new(
            ErrorCode::Indeterminate,
            "the outcome is unknown; if you sent an Idempotency-Key, retry the request with the \
             same key",
        ),
        ServiceError::IndeterminateChange { .. } => {
            ErrorResponse::new(ErrorCode::Indeterminate, error.to_string())
        }
        ServiceError::UpgradeIncomplete { why } => {
            ErrorResponse::new(ErrorCode::UpgradeIncomplete, why)
        }
        ServiceError::Invalid {
            field,
            value,
            bound,
        } => must_be(field, &value, bound),
        ServiceError::WaitTooLong { wait_ms, max } => {
            let bound = format!(
                "at most {} (to wait longer, either retry after each status 408, with a new \
                 `Idempotency-Key` if you send one, or send `Prefer: respond-async` with a random \
                 `Idempotency-Key` and repeat the request after each status 202)",
                max.as_millis()
            );
            must_be("wait_ms", &wait_ms.to_string(), bound)
        }
        ServiceError::WaitWithoutKey { wait_ms } => {
            let bound = "0 in a batch entry that has no `idempotency_key`";
            must_be("wait_ms", &wait_ms.to_string(), bound.to_owned())
        }
        ServiceError::Rejected { field, why } => invalid(field, "", why.clone(), why),
        ServiceError::NotFound { .. } => ErrorResponse::new(ErrorCode::NotFound, error.to_string()),
        ServiceError::Busy { limit } => limit_reached(limit, error.to_string()),
        // The message is safe to log, because it contains only the prefixes of session IDs.
        ServiceError::Mismatch(_) => internal(&error.to_string()),
    }
}

/// Returns the API error code that corresponds to a [`Refusal`].
#[must_use]
pub fn code_of(refusal: &Refusal) -> ErrorCode {
    // The code does not depend on the time, so any time will do.
    from_refusal(refusal.clone(), ClusterTime(0)).problem.code
}

fn from_refusal(refusal: Refusal, now: ClusterTime) -> ErrorResponse {
    let to_wire = |holders: Vec<_>| Some(holders.into_iter().map(|row| holder(row, now)).collect());
    match refusal {
        Refusal::Held {
            lock,
            holders,
            queue,
        } => ErrorResponse::new(ErrorCode::Held, held_by(&lock, &holders)).with_fields(|problem| {
            problem.holders = to_wire(holders);
            problem.queue = Some(queue);
        }),
        Refusal::WaitTimeout {
            lock,
            holders,
            position,
        } => {
            let detail = format!(
                "{}; requests ahead in the queue: {position}",
                held_by(&lock, &holders)
            );
            ErrorResponse::new(ErrorCode::WaitTimeout, detail)
                .with_fields(|problem| {
                    problem.holders = to_wire(holders);
                    problem.position = Some(position);
                })
                // Without a positive value, OkHttp silently repeats the request and its wait.
                .with_header(RETRY_AFTER, "1")
        }
        Refusal::ModeConflict { lock, mode } => {
            let detail = format!(
                "the session already holds or is waiting for `{lock}` in a different mode ({mode})"
            );
            ErrorResponse::new(ErrorCode::ModeConflict, detail)
                .with_fields(|problem| problem.mode = Some(mode))
        }
        Refusal::Delayed { lock, until, cause } => delayed(&lock, until.ms_since(now), cause),
        Refusal::SessionGone {
            session,
            cause,
            broken,
        } => session_gone(session, cause, broken),
        Refusal::FenceStale { highest_fence } => fence_stale(highest_fence),
        Refusal::Limit { limit } => {
            let (name, _) = limit.name_and_max();
            limit_reached(name, limit.to_string())
        }
        Refusal::Ring(refusal) => from_ring_refusal(refusal),
        Refusal::StaleRequest => ErrorResponse::new(ErrorCode::StaleRequest, STALE_REQUEST),
        Refusal::LeaseEnded { lock, fence } => ErrorResponse::new(
            ErrorCode::LeaseEnded,
            format!(
                "this request was granted `{lock}` (fencing token {fence}), but the lease has \
                 ended; to acquire the lock again, send a new request with a new Idempotency-Key"
            ),
        ),
        Refusal::Superseded { lock } => ErrorResponse::new(
            ErrorCode::Superseded,
            format!("a later request of the same owner has taken over the wait for `{lock}`"),
        ),
        Refusal::Overtaken => ErrorResponse::new(
            ErrorCode::Superseded,
            "later requests of the same owner have kept reclaiming the lock",
        ),
        Refusal::Revoked { lock } => ErrorResponse::new(
            ErrorCode::Revoked,
            format!(
                "cannot reclaim `{lock}`, because an operator has revoked the lease; release it, \
                 or wait until it has ended"
            ),
        ),
        Refusal::KeyChanged { lock } => {
            ErrorResponse::new(ErrorCode::Held, format!("another client modified `{lock}`"))
        }
        // There is no need to log this error: every node has already logged the violation.
        Refusal::InvariantViolated { lock } => ErrorResponse::new(
            ErrorCode::Internal,
            format!(
                "internal error: `{lock}` was not granted because a safety check failed; search \
                 the server logs for `invariant violated`"
            ),
        ),
        Refusal::VersionStale { version, tag } => version_stale(version, tag),
        Refusal::SecondLock { first } => second_lock(&first),
        Refusal::NotExclusive => ErrorResponse::new(ErrorCode::FenceStale, NOT_EXCLUSIVE),
        Refusal::PeriodOnPermits => period_on_permits(),
        Refusal::WaitConflict { lock } => wait_conflict(&lock),
        Refusal::SessionExists => {
            let detail = "`session` is the ID of a live session; generate a random ID for `open`";
            invalid("session", "", "a new random ID", detail.to_owned())
        }
        Refusal::RequestIdReused => {
            let field = "Idempotency-Key";
            let detail = format!("`{field}` was already used for a different request");
            invalid(field, "", "different for each request", detail)
        }
    }
}

const STALE_REQUEST: &str = "the request is older than the idempotency window, and an earlier \
    attempt may have taken effect; check the current state, then send a new request";

const NOT_EXCLUSIVE: &str = "only the holder of an exclusive lease can write the checkpoint";

fn session_gone(
    session: SessionId,
    cause: SessionEndCause,
    broken: Option<Fence>,
) -> ErrorResponse {
    let detail = format!("session {} is not active: {cause}", session.short());
    ErrorResponse::new(ErrorCode::SessionGone, detail).with_fields(|problem| {
        problem.cause = Some(cause);
        problem.broken_fence = broken;
    })
}

fn version_stale(version: u64, tag: Option<u64>) -> ErrorResponse {
    let detail = format!("the checkpoint has changed, and its version is now {version}");
    ErrorResponse::new(ErrorCode::VersionStale, detail).with_fields(|problem| {
        problem.version = Some(version);
        problem.tag = tag;
    })
}

fn second_lock(first: &LockName) -> ErrorResponse {
    let detail = format!(
        "this session was opened for `{first}` and ends with that lock, so it cannot have another; \
         to hold several locks, open a session with `POST /v1/sessions` or `lockring session open`"
    );
    invalid(
        "session",
        "",
        "a session that was opened explicitly",
        detail,
    )
}

fn period_on_permits() -> ErrorResponse {
    let bound = "omitted for permits of a semaphore";
    let detail = format!(
        "`once_per_ms` must be {bound}, because the period would delay all permits; to give each \
         resource of a pool a cooldown, use one lock per resource and `POST /v1/acquire-any`"
    );
    invalid("once_per_ms", "", bound, detail)
}

fn wait_conflict(lock: &LockName) -> ErrorResponse {
    let detail =
        format!("the session is already waiting for `{lock}` with a different list of locks");
    ErrorResponse::new(ErrorCode::ModeConflict, detail)
}

fn fence_stale(highest_fence: Option<Fence>) -> ErrorResponse {
    let detail = match highest_fence {
        Some(fence) => {
            format!(
                "the lease has ended or belongs to another client; the lock's highest fencing \
                 token is {fence}"
            )
        }
        None => "the lock is not held".to_owned(),
    };
    ErrorResponse::new(ErrorCode::FenceStale, detail)
        .with_fields(|problem| problem.highest_fence = Some(highest_fence))
}

/// Describes the holders of a lock for an error message. Only the first holder is identified.
fn held_by(lock: &LockName, holders: &[Holder]) -> String {
    match holders {
        // A lock without holders can be unavailable because it is delayed, or because it has
        // waiters that have only just expired.
        [] => format!("no session holds `{lock}`"),
        [holder, others @ ..] => {
            let more = match others.len() {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            let owner = match holder.owner.as_str() {
                "" => String::new(),
                owner => format!(" (owner {owner})"),
            };
            format!(
                "`{lock}` is held by session {}{owner}{more}",
                holder.session.short()
            )
        }
    }
}

const NOT_THE_MEMBER: &str = "the ring member has rejoined with a different session";

fn from_ring_refusal(refusal: RingRefusal) -> ErrorResponse {
    match refusal {
        RingRefusal::NoMember => {
            ErrorResponse::new(ErrorCode::NotFound, "the ring has no member with this name")
        }
        RingRefusal::MemberTaken { session } => ErrorResponse::new(
            ErrorCode::Held,
            format!(
                "the member name is in use by session {}, which may still be serving its slots",
                session.short()
            ),
        ),
        RingRefusal::NotTheMember => ErrorResponse::new(ErrorCode::FenceStale, NOT_THE_MEMBER)
            .with_fields(|problem| problem.highest_fence = Some(None)),
        RingRefusal::NoExpiry => {
            let bound = "a session with a TTL, so that other members can take over its slots";
            must_be("session", "a session that never expires", bound.to_owned())
        }
    }
}

/// Builds the error for a request that exceeds the limit or quota called `name`.
fn delayed(lock: &LockName, ms: u64, cause: DelayCause) -> ErrorResponse {
    let until = timestamp::format_until(ms);
    let detail = format!("`{lock}` is delayed {until}: {cause}");
    ErrorResponse::new(ErrorCode::Delayed, detail).with_fields(|problem| {
        problem.retry_after_ms = Some(ms);
        problem.delay_cause = Some(cause);
    })
}

fn limit_reached(name: &str, detail: String) -> ErrorResponse {
    let name = name.to_owned();
    ErrorResponse::new(ErrorCode::Limit, detail)
        .with_fields(|problem| problem.limit = Some(name))
        .with_retry_after()
}

/// Whether a field may contain a checkpoint. Errors omit its value, because it can be a secret and
/// clients log errors.
pub(super) fn is_checkpoint(field: &str) -> bool {
    field == "text" || field.starts_with("checkpoint")
}

/// Builds an `invalid` error with the standard message. `bound` completes "`field` must be …".
fn must_be(field: &str, value: &str, bound: String) -> ErrorResponse {
    if is_checkpoint(field) {
        let detail = format!("`{field}` must be {bound}");
        return invalid(field, "", bound, detail);
    }

    let got = match value {
        "" => "an empty value",
        _ => truncate(value),
    };
    let detail = format!("`{field}` must be {bound}, got {got}");
    invalid(field, value, bound, detail)
}

pub(super) fn invalid(
    field: &str,
    value: &str,
    bound: impl Into<String>,
    detail: String,
) -> ErrorResponse {
    ErrorResponse::new(ErrorCode::Invalid, detail).with_fields(|problem| {
        problem.field = Some(truncate(field).to_owned());
        problem.value = Some(truncate(value).to_owned());
        problem.bound = Some(bound.into());
    })
}

pub(super) fn too_large() -> ApiError {
    let bound = format!("at most {} bytes", limits::BODY_BYTES_MAX);
    ErrorResponse::new(
        ErrorCode::TooLarge,
        format!("the request body must be {bound}"),
    )
    .with_fields(|problem| problem.bound = Some(bound))
    .with_header(CONNECTION, "close")
    .into()
}

/// Returns the error for a missing or unknown access token. `authorization` is the value of the
/// request's `Authorization` header.
pub(super) fn unauthenticated(authorization: Option<&[u8]>, permission: Permission) -> ApiError {
    let advice = match authorization.and_then(bearer_token) {
        Some(_) => "this node does not recognize the access token; use",
        None => "send `authorization: Bearer TOKEN` with",
    };
    let needed = permission.as_str();
    let detail = format!("{advice} an access token that has the `{needed}` permission");
    ErrorResponse::new(ErrorCode::Unauthenticated, detail)
        .with_permission(permission)
        .with_header(WWW_AUTHENTICATE, "Bearer")
        .into()
}

/// Logs an internal error and returns the response for it. The client receives only a random ID
/// that identifies the log line, not the details.
pub(super) fn internal(what: &str) -> ErrorResponse {
    let log_id = format!("{:016x}", rand::random::<u64>());
    tracing::error!(log_id, what, "internal error while handling a request");
    let detail = format!("internal error; search the server logs for {log_id}");
    ErrorResponse::new(ErrorCode::Internal, detail)
        .with_fields(|problem| problem.log_id = Some(log_id))
}

/// Shortens a value from a request to at most [`VALUE_BYTES_MAX`] bytes.
pub(super) fn truncate(value: &str) -> &str {
    &value[..value.floor_char_boundary(VALUE_BYTES_MAX)]
}
