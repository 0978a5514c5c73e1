//! One attempt of a request, at one server.
//!
//! A request that waits for a lock can take 25 s, so it has no short timeout. If its server is
//! paused or unreachable, the cluster may have granted the lock long before the client learns of
//! it. So the client asks the server for a sign of life. Without one, all its requests that wait
//! there are repeated at another server. They keep their keys, and so their positions in the queue.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::Transport;
use super::answer::{Answer, Decode, from_json, no_answer, read};
use super::batch::{SendMode, Sender};
use super::connection::Method;
use super::endpoints::{ASKED_EVERY, Server};
use super::request::{Request, Wait, to_json};
use crate::error::Error;
use crate::wire::{Batch, BatchResponses, Certainty, route};

/// How long the answer to a request for a sign of life can take.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);

impl Transport {
    /// Sends a request to one server. If the request waits for a lock, it fails as soon as the
    /// server is silent.
    pub(crate) async fn attempt_while_alive<T>(
        self: &Arc<Self>,
        server: &Arc<Server>,
        request: &Request,
        decode: Decode<T>,
        certainty: &mut Certainty,
    ) -> Result<Answer<T>, Error> {
        let attempt = self.attempt(server, request, decode, certainty);
        if request.wait == Wait::No {
            return attempt.await;
        }
        tokio::select! {
            biased;
            answer = attempt => answer,
            () = self.silence_of(server) => {
                let why = "does not respond any more";
                Err(no_answer(server, request.timeout, why, Certainty::Unknown))
            }
        }
    }

    /// Waits until the server is silent.
    async fn silence_of(&self, server: &Server) {
        let mut silences = server.silences.subscribe();
        let ask = async {
            loop {
                sleep(ASKED_EVERY).await;
                if server.may_be_asked(Instant::now()) {
                    let request = self.request(Method::Get, route::HEALTHZ.to_owned(), Vec::new());
                    let decode = |_, _: &[u8]| Ok(());
                    let mut certainty = Certainty::NoEffect;
                    let answer = self.send::<()>(server, &request, decode, &mut certainty);
                    // An error response is a sign of life, too.
                    if let Err(_) | Ok(Err(Error::NoAnswer { .. })) =
                        timeout(ANSWER_WITHIN, answer).await
                    {
                        self.endpoints.silent(server);
                    }
                }
            }
        };
        tokio::select! {
            biased;
            _ = silences.changed() => {}
            () = ask => {}
        }
    }

    /// Sends a request to one server, alone or together with those of other tasks. Sets `certainty`
    /// as [`Self::send`] does.
    async fn attempt<T>(
        self: &Arc<Self>,
        server: &Arc<Server>,
        request: &Request,
        decode: Decode<T>,
        certainty: &mut Certainty,
    ) -> Result<Answer<T>, Error> {
        if !request.fits_in_a_batch() {
            return self.send(server, request, decode, certainty).await;
        }
        let batcher = server.batcher();
        let response = match batcher.enter(|| request.batch_entry()) {
            SendMode::Unbatched(_unbatched) => {
                return self.send(server, request, decode, certainty).await;
            }
            SendMode::Queued(response) => response,
            SendMode::NeedsSender(response, sender) => {
                tokio::spawn(self.clone().send_batches(Arc::clone(server), sender));
                response
            }
        };
        let (response, before) = response.await.unwrap_or_else(|_| {
            let why = "the task that sends requests has stopped";
            let error = no_answer(server, request.timeout, why, Certainty::Unknown);
            (Err(error), Certainty::Unknown)
        });
        if before == Certainty::Unknown {
            *certainty = before;
        }
        let (sent, response) = response?;
        Ok(Answer {
            sent,
            body: read(response.status, response.body.get().as_bytes(), decode)?,
        })
    }

    /// Sends the queued requests to a server, until there are none.
    async fn send_batches(self: Arc<Self>, server: Arc<Server>, mut sender: Sender) {
        while let Some((requests, callers)) = sender.next() {
            let mut request = self.request_without_key(Method::Post, route::BATCH.to_owned());
            request.body = to_json(&Batch { requests });
            let mut certainty = Certainty::NoEffect;
            let answer = self.send(&server, &request, from_json, &mut certainty);
            let answer = timeout(request.attempt_timeout, answer).await;
            let answer = answer.unwrap_or_else(|_| {
                Err(no_answer(
                    &server,
                    request.timeout,
                    "timed out",
                    Certainty::Unknown,
                ))
            });
            let responses: Vec<_> = match answer {
                Ok(Answer {
                    sent,
                    body: BatchResponses { responses },
                    ..
                }) => responses.into_iter().map(|it| Ok((sent, it))).collect(),
                Err(error) => callers.iter().map(|_| Err(error.clone())).collect(),
            };
            for (caller, response) in callers.into_iter().zip(responses) {
                // The caller may have given up.
                let _ = caller.send((response, certainty));
            }
        }
    }
}
