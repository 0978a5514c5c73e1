//! Makes a single attempt to send a request to one server, either directly or in a batch.
//!
//! A long poll for a lock can last 25 s, so it cannot have a short timeout. If the server is paused
//! or unreachable, the cluster may grant the lock long before the client finds out. The client
//! therefore sends health checks to the server while requests are waiting there. If a health check
//! gets no response, all of those requests fail over to another server. They keep their idempotency
//! keys, and therefore their positions in the lock's queue.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::Transport;
use super::batch::{BatchResult, SendMode, Sender};
use super::connection::Method;
use super::endpoints::{HEALTH_CHECK_INTERVAL, Server};
use super::request::{Request, Wait, to_json};
use super::result::{Decode, TimedResponse, decode_body, from_json, no_answer, timed_out};
use crate::error::Error;
use crate::wire::{Batch, BatchResponses, Certainty, route};

/// A server that does not respond to a health check within this time is treated as unresponsive.
pub(crate) const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// The lowest HTTP status code that indicates a server error.
const SERVER_ERROR_STATUS_MIN: u16 = 500;

impl Transport {
    /// Sends a request to one server. A request that waits for a lock fails as soon as the server
    /// is found to be unresponsive.
    pub(crate) async fn attempt_while_alive<T>(
        self: &Arc<Self>,
        server: &Arc<Server>,
        request: &Request,
        decode: Decode<T>,
        certainty: &mut Certainty,
    ) -> Result<TimedResponse<T>, Error> {
        let attempt = self.attempt(server, request, decode, certainty);
        if matches!(request.wait, Wait::No | Wait::Unconfirmed) || !request.checks_health {
            return attempt.await;
        }
        tokio::select! {
            biased;
            result = attempt => result,
            () = self.wait_until_unresponsive(server) => {
                let why = "the node stopped responding";
                Err(no_answer(server, request.timeout, why, Certainty::Unknown))
            }
        }
    }

    /// Sends periodic health checks, and returns when any task marks the server as unresponsive.
    async fn wait_until_unresponsive(&self, server: &Server) {
        let mut unresponsive = server.unresponsive.subscribe();
        let check_health = async {
            loop {
                sleep(HEALTH_CHECK_INTERVAL).await;
                if server.try_start_health_check(Instant::now()) {
                    let request = self.request(Method::Get, route::HEALTHZ.to_owned(), Vec::new());
                    let decode = |_, _: &[u8]| Ok(());
                    let mut certainty = Certainty::NoEffect;
                    let health_check = self.send::<()>(server, &request, decode, &mut certainty);
                    // The server is unresponsive if the check times out (the outer `Err`) or its
                    // connection fails (`NoAnswer`). An error response shows that the server is
                    // alive.
                    if let Err(_) | Ok(Err(Error::NoAnswer { .. })) =
                        timeout(HEALTH_CHECK_TIMEOUT, health_check).await
                    {
                        self.endpoints.mark_unresponsive(server);
                    }
                }
            }
        };
        tokio::select! {
            biased;
            _ = unresponsive.changed() => {}
            () = check_health => {}
        }
    }

    /// Sends a request to one server, either directly or in a batch with the requests of other
    /// tasks. Sets `certainty` in the same way as [`Self::send`].
    async fn attempt<T>(
        self: &Arc<Self>,
        server: &Arc<Server>,
        request: &Request,
        decode: Decode<T>,
        certainty: &mut Certainty,
    ) -> Result<TimedResponse<T>, Error> {
        if !request.fits_in_a_batch() {
            return self
                .send_with_timeout(server, request, decode, certainty)
                .await;
        }

        let batcher = server.batcher();
        let receiver = match batcher.enter(request) {
            SendMode::Unbatched(_unbatched) => {
                return self
                    .send_with_timeout(server, request, decode, certainty)
                    .await;
            }
            SendMode::Queued(receiver) => receiver,
            SendMode::NeedsSender(receiver, sender) => {
                tokio::spawn(self.clone().send_batches(Arc::clone(server), sender));
                receiver
            }
        };

        // The attempt timeout restarts whenever the server completes a batch. With a fixed timeout,
        // the last requests of a large burst would spend most of their time in the local queue and
        // time out just after being sent, and the same would happen to their retries.
        let received = tokio::select! {
            biased;
            received = receiver => received,
            () = batcher.stalled_for(request.attempt_timeout) => {
                return Err(timed_out(server, request.timeout));
            }
        };

        let BatchResult {
            response,
            earlier_attempt,
        } = received.unwrap_or_else(|_| {
            let why = "the task that sends requests has stopped";
            let error = no_answer(server, request.timeout, why, Certainty::Unknown);
            BatchResult {
                response: Err(error),
                earlier_attempt: Certainty::Unknown,
            }
        });
        if earlier_attempt == Certainty::Unknown {
            *certainty = Certainty::Unknown;
        }

        let (sent, response) = response?;
        Ok(TimedResponse {
            sent,
            revision: Some(response.revision),
            body: decode_body(response.status, response.body.get().as_bytes(), decode)?,
        })
    }

    /// Like [`Self::send`], but fails when the request's attempt timeout expires.
    async fn send_with_timeout<T>(
        &self,
        server: &Server,
        request: &Request,
        decode: Decode<T>,
        certainty: &mut Certainty,
    ) -> Result<TimedResponse<T>, Error> {
        let send = self.send(server, request, decode, certainty);
        timeout(request.attempt_timeout, send)
            .await
            .unwrap_or_else(|_| Err(timed_out(server, request.timeout)))
    }

    /// Sends a server's queued requests in batches until the queue is empty.
    async fn send_batches(self: Arc<Self>, server: Arc<Server>, mut sender: Sender) {
        sender.wait_for_turn().await;
        while let Some((requests, callers)) = sender.next() {
            let mut request = self.request_without_key(Method::Post, route::BATCH.to_owned());
            request.body = to_json(&Batch { requests });

            let mut certainty = Certainty::NoEffect;
            let result = self
                .send_with_timeout(&server, &request, from_json, &mut certainty)
                .await;
            let responses: Vec<_> = match result {
                Ok(TimedResponse {
                    sent,
                    body: BatchResponses { responses },
                    ..
                }) => {
                    // A node without a quorum also responds to batches, but with 5xx errors. Such a
                    // response does not count as progress.
                    if responses
                        .iter()
                        .all(|response| response.status < SERVER_ERROR_STATUS_MIN)
                    {
                        sender.record_progress();
                    }
                    responses
                        .into_iter()
                        .map(|response| Ok((sent, response)))
                        .collect()
                }
                Err(error) => callers.iter().map(|_| Err(error.clone())).collect(),
            };

            for (caller, response) in callers.into_iter().zip(responses) {
                // Sending fails if the caller has timed out or been cancelled.
                let _ = caller.send(BatchResult {
                    response,
                    earlier_attempt: certainty,
                });
            }
        }
    }
}
