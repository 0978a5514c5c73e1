//! Sends requests to the cluster, with leader discovery, failover, retries and batching.
//!
//! ```text
//! acquire    long-polls a request that is waiting for a lock
//! call       retries a failed request until its deadline
//! attempt    sends a request to one server, directly or in a batch
//! exchange   sends a request on one connection, and reads the response
//!
//! stream     follows an event stream, and reconnects after interruptions
//! ```
//!
//! The transport is independent of sessions and guards. It runs on the caller's tokio runtime, and
//! keeps separate connections for each runtime, because a connection works only while the runtime
//! that opened it is running.

pub(crate) mod acquire;
pub(crate) mod attempt;
pub(crate) mod batch;
mod call;
pub(crate) mod checkpoint;
pub(crate) mod connection;
pub(crate) mod endpoint;
pub(crate) mod endpoints;
mod exchange;
pub(crate) mod request;
mod resolver;
pub(crate) mod response;
pub(crate) mod result;
pub(crate) mod retry;
mod sse;
pub(crate) mod stream;
pub(crate) mod tls;
pub(crate) mod token;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::error::Error;
use connection::Method;
use endpoints::Endpoints;
use request::{Pool, Request, Wait};
use token::Token;

/// Sends requests to one cluster.
pub(crate) struct Transport {
    pub(crate) endpoints: Endpoints,
    pub(crate) timeouts: Timeouts,
    token: Option<Token>,
    /// The highest revision received in any response, or 0 before the first response.
    revision: AtomicU64,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// The timeout of a whole call, including its retries.
    pub(crate) call: Duration,
    /// The timeout of a single attempt.
    pub(crate) attempt: Duration,
    /// The timeout for establishing a connection, excluding the DNS lookup.
    pub(crate) connect: Duration,
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.endpoints.pick().endpoint.url().fmt(f)
    }
}

impl Transport {
    pub(crate) fn new(
        endpoints: Endpoints,
        token: Option<Token>,
        timeouts: Timeouts,
    ) -> Result<Arc<Self>, Error> {
        if let Some(token) = &token {
            token.check()?;
        }
        Ok(Arc::new(Self {
            endpoints,
            timeouts,
            token,
            revision: AtomicU64::new(0),
        }))
    }

    /// Builds a request with the client's timeouts. A write also gets a new `Idempotency-Key`, and
    /// the current revision for the `Lockring-Seen` header.
    pub(crate) fn request(&self, method: Method, path: String, body: Vec<u8>) -> Request {
        let is_write = method != Method::Get;
        let key = is_write.then(retry::new_key);
        Request {
            method,
            path,
            seen: if is_write { self.revision() } else { None },
            key,
            body,
            wait: Wait::No,
            checks_health: true,
            stops_at_quota: false,
            pool: Pool::Shared,
            effect: None,
            timeout: self.timeouts.call,
            attempt_timeout: self.timeouts.attempt,
        }
    }

    /// Builds a write request without an `Idempotency-Key`. The request must be idempotent, because
    /// a retry can execute it again.
    pub(crate) fn request_without_key(&self, method: Method, path: String) -> Request {
        Request {
            method,
            ..self.request(Method::Get, path, Vec::new())
        }
    }

    /// Whether any node has ever responded to this client. If not, a failure is more likely to be
    /// caused by misconfigured endpoints than by an outage.
    pub(crate) fn has_received_response(&self) -> bool {
        self.revision().is_some()
    }

    /// Returns the highest revision received so far, or `None` before the first response.
    pub(crate) fn revision(&self) -> Option<u64> {
        Some(self.revision.load(Ordering::Relaxed)).filter(|revision| *revision > 0)
    }
}

/// Makes `path` absolute, so that the file can be reloaded after the process has changed its
/// working directory.
fn absolute(path: PathBuf) -> PathBuf {
    std::path::absolute(&path).unwrap_or(path)
}
