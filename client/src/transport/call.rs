//! The retry loop. A *call* consists of all attempts to send one request.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};

use super::Transport;
use super::endpoints::Server;
use super::request::{Request, Wait};
use super::result::{Decode, TimedResponse, timed_out};
use super::retry::{Backoff, certainty_after, jittered, new_key};
use crate::error::Error;
use crate::log::log;
use crate::wire::{Certainty, ErrorCode, Problem, Retry};

/// The backoff after the first failed attempt.
const BACKOFF_FIRST: Duration = Duration::from_millis(10);
/// The maximum backoff. A leader election normally completes within a second, so a longer backoff
/// would only delay recovery.
const BACKOFF_MAX: Duration = Duration::from_millis(250);
/// The initial backoff for a rate-limited request.
///
/// The server's `retry_after_ms` is always one second in this case. The client ignores that value,
/// because the rate limit refills continuously, so an earlier retry can succeed.
const RATE_BACKOFF_FIRST: Duration = Duration::from_millis(20);
const RATE_BACKOFF_MAX: Duration = Duration::from_secs(1);

impl Transport {
    /// Sends a request until it succeeds, is rejected permanently, or times out.
    ///
    /// Dropping the future closes the connection of the current attempt, unless the request was
    /// sent in a batch.
    pub(crate) async fn call<T>(
        self: &Arc<Self>,
        request: &mut Request,
        decode: Decode<T>,
    ) -> Result<TimedResponse<T>, Error> {
        self.call_until(request, decode, pending()).await
    }

    /// Like [`Self::call`], but stops retrying once `abandoned` completes. Unlike dropping the
    /// future, this lets the current attempt finish, so that the caller learns the result and can
    /// undo it.
    pub(crate) async fn call_until<T>(
        self: &Arc<Self>,
        request: &mut Request,
        decode: Decode<T>,
        abandoned: impl Future<Output = ()>,
    ) -> Result<TimedResponse<T>, Error> {
        let mut abandoned = pin!(abandoned);
        let deadline = Instant::now() + request.timeout;
        let mut certainty = match request.wait {
            Wait::No | Wait::IfHeld | Wait::Unconfirmed => Certainty::NoEffect,
            // An earlier call has already queued the request, so the lock may be granted even if
            // this call fails.
            Wait::Queued | Wait::Granted => Certainty::Unknown,
        };
        let mut backoff = Backoff::new(BACKOFF_FIRST, BACKOFF_MAX);
        let mut rate_backoff = Backoff::new(RATE_BACKOFF_FIRST, RATE_BACKOFF_MAX);
        let mut distrusted_attempts = 0;
        let endpoints = &self.endpoints;
        let mut attempts = 0;
        let mut previous_error = None;

        loop {
            attempts += 1;
            let server = endpoints.pick();
            // An attempt sends the request twice if its idle connection turns out to be broken. It
            // then sets this variable to `Unknown`, because the first transmission may have taken
            // effect whatever the result of the second.
            let mut resend_certainty = Certainty::NoEffect;
            let attempt = self.attempt_while_alive(&server, request, decode, &mut resend_certainty);
            let attempt = timeout_at(deadline, attempt).await;
            if resend_certainty == Certainty::Unknown {
                certainty = Certainty::Unknown;
            }

            // If the call's deadline interrupted this attempt, report the previous attempt's error,
            // which is more informative than a timeout.
            let preferred_error = previous_error.filter(|_| attempt.is_err());
            let error = match attempt {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(error)) => error,
                Err(_) => timed_out(&server, request.timeout),
            };
            certainty = certainty_after(certainty, &error);
            request.set_effect(certainty == Certainty::Unknown);

            let may_retry = match &error {
                Error::Refused { problem, .. } => {
                    self.prepare_retry(&server, problem, request, certainty)
                }
                // Try each server once, because another server may have a trusted certificate.
                Error::Distrusted { .. } => {
                    endpoints.failed(&server);
                    distrusted_attempts += 1;
                    distrusted_attempts < endpoints.len()
                }
                Error::NoAnswer { .. } | Error::Foreign { .. } => {
                    endpoints.failed(&server);
                    true
                }
                Error::Lost(_) | Error::Closed | Error::Invalid { .. } => false,
            };

            let retry_after = error.problem().and_then(|problem| match problem.retry() {
                // A server without a quorum asks the client to back off, but the next server may be
                // ready. Ignore `retry_after_ms` until there has been one attempt per server.
                Retry::SameKey if attempts < endpoints.len() => None,
                _ => problem.retry_after_ms,
            });
            let retry_after = Duration::from_millis(retry_after.unwrap_or(0));
            let delay = if error.is_rate_limited() {
                jittered(rate_backoff.next())
            } else {
                jittered(backoff.next()).max(retry_after)
            };
            if !may_retry || Instant::now() + delay >= deadline {
                return Err(preferred_error.unwrap_or(error).with_certainty(certainty));
            }

            // `log!` moves `error` to the logging thread, so keep a copy.
            let failure = error.clone();
            log!(DEBUG, server = server.endpoint.url(), %error, pause = ?delay, "retrying");
            // Sleep for the backoff, but stop retrying if the caller abandons the call first.
            if timeout(delay, &mut abandoned).await.is_ok() {
                return Err(failure.with_certainty(certainty));
            }
            previous_error = Some(failure);
        }
    }

    /// Returns whether a rejected request may be retried. If so, updates the request and the
    /// preferred server for the next attempt.
    fn prepare_retry(
        &self,
        server: &Server,
        problem: &Problem,
        request: &mut Request,
        certainty: Certainty,
    ) -> bool {
        let had_no_effect = certainty == Certainty::NoEffect;
        match problem.retry() {
            // The cluster retains only the most recent idempotency keys. The client was idle for so
            // long that its `Lockring-Seen` revision is older than those keys, so the cluster
            // cannot tell whether this request is a retry. The client knows that no attempt has
            // taken effect, so it can safely start over with a new idempotency key and the revision
            // from this response.
            Retry::Never if problem.code == ErrorCode::StaleRequest && had_no_effect => {
                if request.key.is_some() {
                    request.key = Some(new_key());
                    request.seen = self.revision();
                }
                true
            }
            Retry::Never => false,
            Retry::Later
                if request.stops_at_quota && problem.limit.as_deref() == Some("stored_mib") =>
            {
                false
            }
            // Without `retry_after_ms`, the server does not expect a retry to succeed. Keep the
            // idempotency key, because a gateway may have sent another copy of this attempt, and
            // the cluster must recognize that copy as a duplicate if it arrives late.
            Retry::Later => problem.retry_after_ms.is_some(),
            Retry::SameKey => {
                self.endpoints.skip(server);
                if let Some(leader) = &problem.leader {
                    self.endpoints.set_leader(leader, server);
                }
                true
            }
        }
    }
}
