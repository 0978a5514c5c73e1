//! A request of the client.

use std::time::Duration;

use serde::Serialize;
use serde_json::value::RawValue;

use super::connection::Method;
use crate::wire::{BatchRequest, route};

/// A pool of connections. Renewals have their own, so that other requests cannot delay them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pool {
    Shared,
    Renewals,
}

/// Whether a request waits for a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    No,
    /// It waits if the lock is held. In a batch, the server responds at once that the request is
    /// queued.
    IfHeld,
    /// It is in the queue of the lock already, and is repeated to wait for the grant.
    Queued,
    /// It was granted, and is repeated to learn the remaining time of its lease.
    Granted,
}

/// A request that may take several attempts.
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
    pub(crate) pool: Pool,
    /// Whether an attempt has failed, for another reason than a busy lock or the rate limit. A
    /// duplicate of the request may then still reach the cluster.
    pub(crate) is_in_doubt: bool,
    /// Timeout of all attempts together.
    pub(crate) timeout: Duration,
    pub(crate) attempt_timeout: Duration,
}

impl Request {
    /// Whether the request can be sent in a batch. Batches only contain changes of locks and
    /// sessions, because other requests are rare or have long responses. Requests of operators are
    /// sent alone: a batch requires the permission `lock`, which their token may lack. A repeated
    /// acquire is sent alone, because the server does not let requests in a batch wait for a lock.
    pub(crate) fn fits_in_a_batch(&self) -> bool {
        let path = &self.path;
        let is_admin_request = path.ends_with("/revoke")
            || path.ends_with("/break")
            // An operator ends a session with a reason.
            || path.contains("?reason=");
        let mut paths = [route::LOCKS, route::SESSIONS].iter();
        let is_repeated = matches!(self.wait, Wait::Queued | Wait::Granted);
        let is_change = self.method != Method::Get && !is_repeated;
        is_change && !is_admin_request && paths.any(|start| path.starts_with(start))
    }

    /// This request as an entry of a batch.
    pub(crate) fn batch_entry(&self) -> BatchRequest {
        let body = String::from_utf8(self.body.clone()).expect("JSON is UTF-8");
        BatchRequest {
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
