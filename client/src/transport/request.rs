//! The description of a request, which is reused for all of the request's attempts.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde::Serialize;
use serde_json::value::RawValue;

use super::connection::Method;
use crate::wire::header::RESPOND_ASYNC;
use crate::wire::{BatchRequest, route};

/// Selects a connection pool. Renewals have a dedicated pool, so that other requests cannot delay
/// them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pool {
    Shared,
    Renewals,
}

/// Whether a request waits for a lock, and how far the wait has progressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    /// The request does not wait for a lock.
    No,
    /// The request joins the lock's queue if the lock is held. If the request is sent in a batch,
    /// the server does not wait, but immediately responds that the request is queued.
    IfHeld,
    /// Like [`Self::IfHeld`], but the server responds after [`CONFIRM_WINDOW`] if the request is
    /// still queued. This takes the place of [`Request::checks_health`], and tells the client in
    /// time that a session which the request has opened needs renewals.
    Unconfirmed,
    /// The request is already in the lock's queue, and is sent again as a long poll for the grant.
    Queued,
    /// The lock has been granted, and the request is sent again to get the remaining hold time.
    Granted,
}

/// How long the server holds a request in the state [`Wait::Unconfirmed`].
pub(super) const CONFIRM_WINDOW: Duration = Duration::from_secs(1);

impl Wait {
    /// The value of the `Prefer` header.
    pub(super) const fn preference(self) -> Option<&'static str> {
        match self {
            Self::No => None,
            Self::Unconfirmed => Some("respond-async, wait=1"),
            Self::IfHeld | Self::Queued | Self::Granted => Some(RESPOND_ASYNC),
        }
    }
}

/// A request, with the state that persists across its attempts.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) method: Method,
    pub(crate) path: String,
    /// The `Idempotency-Key`.
    pub(crate) key: Option<String>,
    /// The highest revision that the client had received before the first attempt with this key.
    pub(crate) seen: Option<u64>,
    pub(crate) body: Vec<u8>,
    pub(crate) wait: Wait,
    /// Whether to detect an unresponsive server with health checks while the request waits.
    pub(crate) checks_health: bool,
    /// Whether a full quota for stored state fails the request, instead of causing a retry.
    pub(crate) stops_at_quota: bool,
    pub(crate) pool: Pool,
    /// For a request that opens a session: set while one of its attempts may take or may have taken
    /// effect. The session must then be closed, even if the request's future is dropped.
    pub(crate) effect: Option<Arc<AtomicBool>>,
    /// The total timeout for all attempts.
    pub(crate) timeout: Duration,
    pub(crate) attempt_timeout: Duration,
}

impl Request {
    /// Records whether the request may have an effect. See [`Self::effect`].
    pub(super) fn set_effect(&self, is_possible: bool) {
        if let Some(effect) = &self.effect {
            effect.store(is_possible, Ordering::Relaxed);
        }
    }

    /// Whether the request can be sent in a batch.
    ///
    /// Only writes to locks and sessions are batched, because other requests are rare or have large
    /// responses. There are two exceptions. Operator requests are sent directly, because a batch
    /// requires the `lock` permission, which an operator's access token may lack. Polls of an
    /// acquire request are also sent directly, because the server does not let a request in a batch
    /// wait for a lock.
    pub(crate) fn fits_in_a_batch(&self) -> bool {
        let path = &self.path;
        let is_admin_request = path.ends_with("/revoke")
            || path.ends_with("/break")
            // An operator's deletion of a checkpoint.
            || (self.method == Method::Delete && path.starts_with(route::LOCKS))
            // Only an operator's request to terminate a session has a `reason` parameter.
            || path.contains("?reason=");
        let is_lock_or_session = path.starts_with(route::LOCKS)
            || path.starts_with(route::SESSIONS)
            || path == route::ACQUIRE
            || path == route::ACQUIRE_ANY;
        let is_poll = matches!(self.wait, Wait::Queued | Wait::Granted);
        let is_write = self.method != Method::Get;
        is_write && is_lock_or_session && !is_admin_request && !is_poll
    }

    /// Converts the request to a batch entry.
    pub(crate) fn batch_entry(&self) -> BatchRequest {
        let body = String::from_utf8(self.body.clone()).expect("JSON is UTF-8");
        BatchRequest {
            // `POST` is the default in a batch, so it is omitted.
            method: (self.method != Method::Post).then(|| self.method.as_str().to_owned()),
            path: self.path.clone(),
            idempotency_key: self.key.clone(),
            seen: self.seen,
            // An empty body is not valid JSON, and becomes `None`.
            body: RawValue::from_string(body).ok(),
        }
    }
}

pub(crate) fn to_json(body: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(body).expect("request bodies contain only text, numbers and lists")
}
