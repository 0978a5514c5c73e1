//! Sends the requests of many tasks together.
//!
//! With a connection for each request, most of the CPU time is spent in system calls, here and at
//! the server. So when `UNBATCHED_MAX` requests to a server are in flight, the next ones are
//! queued, and one `POST /v1/batch` sends all of them. While `BATCHES_MAX` batches are in flight,
//! requests for the next one are collected, so batches grow with the load. At low load there are no
//! batches, and no request waits for another.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::answer::{Answer, Decode, no_answer, read};
use crate::calls::{from_json, to_json};
use crate::client::Client;
use crate::connection::Method;
use crate::countdown::BootTime;
use crate::endpoints::Server;
use crate::error::Error;
use crate::request::{Request, Wait};
use crate::wire::{Batch, BatchRequest, BatchResponse, BatchResponses, Certainty, route};

/// Maximum number of requests in flight that are not in a batch. Those that wait for a lock do not
/// count. Further requests are queued.
const UNBATCHED_MAX: usize = 8;
/// Maximum number of batches in flight to one server.
const BATCHES_MAX: usize = 4;
/// Maximum number of requests in a batch, and of bytes in their paths and bodies. The server
/// accepts four times as many bytes, so there is room for the other fields.
const REQUESTS_MAX: usize = lockring_core::limits::REQUESTS_PER_BATCH_MAX;
const BYTES_MAX: usize = lockring_core::limits::BODY_BYTES_MAX / 4;

/// The queue of a server, for the requests of one runtime.
#[derive(Debug, Default)]
pub(crate) struct Batcher(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Number of requests in flight that are not in a batch, without those that wait for a lock.
    unbatched: usize,
    /// Number of tasks that send batches.
    senders: usize,
    queue: VecDeque<(BatchRequest, Caller)>,
}

/// When a batch was sent, the response to one of its requests, and whether an earlier attempt to
/// send it may have had an effect.
type BatchedResponse = (Result<(BootTime, BatchResponse), Error>, Certainty);
/// Sends the response to the task that made the request.
type Caller = oneshot::Sender<BatchedResponse>;
type Response = oneshot::Receiver<BatchedResponse>;

/// How a request is sent.
pub(crate) enum SendMode<'a> {
    /// Not in a batch. The caller drops the value when the request is done.
    Unbatched(Unbatched<'a>),
    /// In a batch, by a task that is already running.
    Queued(Response),
    /// In a batch, by a task that the caller has to start.
    NeedsSender(Response, Sender),
}

impl Batcher {
    /// Decides how a request is sent. If it is sent in a batch, `request` is called to create its
    /// entry.
    pub(crate) fn enter(
        self: &Arc<Self>,
        wait: Wait,
        request: impl FnOnce() -> BatchRequest,
    ) -> SendMode<'_> {
        let mut state = self.state();
        // A request that waits for a lock can take long. So it does not count towards the limit.
        if state.senders == 0 && wait == Wait::IfHeld {
            return SendMode::Unbatched(Unbatched(None));
        }
        if state.senders == 0 && wait == Wait::No && state.unbatched < UNBATCHED_MAX {
            state.unbatched += 1;
            return SendMode::Unbatched(Unbatched(Some(self)));
        }
        let (caller, response) = oneshot::channel();
        state.queue.push_back((request(), caller));
        if state.senders == BATCHES_MAX {
            return SendMode::Queued(response);
        }
        state.senders += 1;
        let sender = Sender {
            batcher: Arc::clone(self),
            has_ended: false,
        };
        SendMode::NeedsSender(response, sender)
    }

    /// Ignores poisoning, because no panic can leave the state half-changed.
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Counts a request that is not in a batch, until it is dropped. `None` for a request that waits
/// for a lock, which is not counted.
pub(crate) struct Unbatched<'a>(Option<&'a Batcher>);

impl Drop for Unbatched<'_> {
    fn drop(&mut self) {
        if let Some(batcher) = self.0 {
            batcher.state().unbatched -= 1;
        }
    }
}

/// A task that sends batches until the queue is empty.
pub(crate) struct Sender {
    batcher: Arc<Batcher>,
    has_ended: bool,
}

impl Sender {
    /// The requests for the next batch, without those whose callers have given up. If no request is
    /// left, returns `None`, and the task has to end.
    pub(crate) fn next(&mut self) -> Option<(Vec<BatchRequest>, Vec<Caller>)> {
        let mut state = self.batcher.state();
        state.queue.retain(|(_, caller)| !caller.is_closed());
        if state.queue.is_empty() {
            // The mutex is still locked, so no request can be queued after this check.
            state.senders -= 1;
            self.has_ended = true;
            return None;
        }
        let mut bytes = 0;
        let fits = |(request, _): &&(BatchRequest, Caller)| {
            bytes += request.path.len() + request.body.as_ref().map_or(0, |body| body.get().len());
            bytes <= BYTES_MAX
        };
        let count = state
            .queue
            .iter()
            .take(REQUESTS_MAX)
            .take_while(fits)
            .count();
        // At least one, even if it is longer than `BYTES_MAX`.
        Some(state.queue.drain(..count.max(1)).unzip())
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        if !self.has_ended {
            // The runtime is shutting down, or this task has panicked. Removing the requests tells
            // their callers to try again.
            let mut state = self.batcher.state();
            state.senders -= 1;
            state.queue.clear();
        }
    }
}

impl Client {
    /// Sends a request to one server, alone or together with those of other tasks. Sets `certainty`
    /// as [`Self::send`] does.
    pub(crate) async fn attempt<T>(
        &self,
        server: &Arc<Server>,
        request: &Request,
        decode: Decode<T>,
        certainty: &mut Certainty,
    ) -> Result<Answer<T>, Error> {
        if !request.fits_in_a_batch() {
            return self.send(server, request, decode, certainty).await;
        }
        let batcher = server.batcher();
        let response = match batcher.enter(request.wait, || request.batch_entry()) {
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
            revision: Some(response.revision),
            body: read(response.status, response.body.get().as_bytes(), decode)?,
        })
    }

    /// Sends the queued requests to a server, until there are none.
    async fn send_batches(self, server: Arc<Server>, mut sender: Sender) {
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
