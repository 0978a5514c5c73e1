//! Combines the concurrent requests of many tasks into batches.
//!
//! If every request uses a separate connection, both the client and the server spend most of their
//! CPU time in system calls. Therefore, once `UNBATCHED_MAX` requests to a server are in flight,
//! additional requests are queued and sent together in one `POST /v1/batch`. While `BATCHES_MAX`
//! batches are in flight, requests accumulate for the next batch, so the batch size grows with the
//! load. Under low load, requests are sent directly and never wait for each other.
//!
//! With a distant cluster, a request would often wait a whole round trip for one of those batches
//! to return. So after `EXTRA_DELAY`, the queued requests get an extra batch, unless they fill it:
//! then the cluster is the bottleneck, and more batches would only overload it.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

use super::connection::Method;
use super::request::Request;
use crate::countdown::BootTime;
use crate::error::Error;
use crate::wire::{BatchRequest, BatchResponse, Certainty};

/// Maximum number of batchable requests that are sent directly and are in flight at the same time.
/// Additional requests are queued for a batch.
pub(crate) const UNBATCHED_MAX: usize = 8;
/// Number of batches in flight to one server, above which further batches are extra.
pub(crate) const BATCHES_MAX: usize = 4;
/// Maximum number of batches in flight to one server, including extra ones.
pub(crate) const WITH_EXTRA_MAX: usize = 16;
/// How long a request waits for a batch to return before an extra batch is sent.
pub(crate) const EXTRA_DELAY: Duration = Duration::from_millis(6);
/// Maximum number of requests in a batch.
const REQUESTS_MAX: usize = lockring_core::limits::REQUESTS_PER_BATCH_MAX;
/// Maximum total size of the paths and bodies in a batch. This is a quarter of the server's body
/// size limit, which leaves room for the other fields.
const BYTES_MAX: usize = lockring_core::limits::BODY_BYTES_MAX / 4;

/// The batch queue for the requests that one runtime sends to one server.
#[derive(Debug, Default)]
pub(crate) struct Batcher(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Number of requests in flight that are not in a batch.
    unbatched: usize,
    /// Number of running sender tasks. Each has at most one batch in flight.
    senders: usize,
    /// Whether a sender task is waiting to send an extra batch.
    has_extra_waiting: bool,
    queue: VecDeque<Queued>,
    /// When the server last completed a batch without a 5xx error.
    last_progress: Option<Instant>,
}

#[derive(Debug)]
struct Queued {
    entry: BatchRequest,
    caller: ResponseSender,
    /// See [`Request::effect`].
    effect: Option<Arc<AtomicBool>>,
}

/// The result of one request in a batch.
#[derive(Debug)]
pub(crate) struct BatchResult {
    /// When the batch was sent, and the response to this request.
    pub(crate) response: Result<(BootTime, BatchResponse), Error>,
    /// Whether an earlier attempt to send the batch may have had an effect.
    pub(crate) earlier_attempt: Certainty,
}

/// Sends the response to the task that made the request.
type ResponseSender = oneshot::Sender<BatchResult>;
type ResponseReceiver = oneshot::Receiver<BatchResult>;

/// How a request is sent.
pub(crate) enum SendMode<'a> {
    /// The caller sends the request directly, and drops the guard when the request completes.
    Unbatched(UnbatchedGuard<'a>),
    /// The request was queued, and a sender task that is already running will send it.
    Queued(ResponseReceiver),
    /// The request was queued, and the caller must spawn a task for the new [`Sender`].
    NeedsSender(ResponseReceiver, Sender),
}

impl Batcher {
    /// Decides whether a request is sent directly or in a batch. In the second case, queues it.
    pub(crate) fn enter(self: &Arc<Self>, request: &Request) -> SendMode<'_> {
        let mut state = self.state();
        // While a sender task is running, new requests join its batches even if there is room for
        // another unbatched request.
        if state.senders == 0 && state.unbatched < UNBATCHED_MAX {
            state.unbatched += 1;
            return SendMode::Unbatched(UnbatchedGuard(self));
        }

        let (caller, response) = oneshot::channel();
        let queued = Queued {
            entry: request.batch_entry(),
            caller,
            effect: request.effect.clone(),
        };
        // Releases go first, because other callers may be waiting for their locks.
        if request.method == Method::Delete || request.path.ends_with("/release") {
            state.queue.push_front(queued);
        } else {
            state.queue.push_back(queued);
        }

        let role = if state.senders < BATCHES_MAX {
            state.senders += 1;
            Role::Sending { is_first: true }
        } else if state.has_extra_waiting || state.senders == WITH_EXTRA_MAX {
            return SendMode::Queued(response);
        } else {
            state.has_extra_waiting = true;
            Role::Waiting
        };
        let batcher = Arc::clone(self);
        let sender = Sender { batcher, role };
        SendMode::NeedsSender(response, sender)
    }

    /// Completes when the server has made no progress on batches for `time`. The period starts no
    /// earlier than this call.
    pub(crate) async fn stalled_for(&self, time: Duration) {
        let mut since = Instant::now();
        loop {
            sleep_until(since + time).await;
            match self.state().last_progress {
                Some(progress) if progress > since => since = progress,
                _ => return,
            }
        }
    }

    /// Locks the state. Ignores poisoning, because no panic can leave the state inconsistent.
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Counts an unbatched request as in flight until the guard is dropped.
pub(crate) struct UnbatchedGuard<'a>(&'a Batcher);

impl Drop for UnbatchedGuard<'_> {
    fn drop(&mut self) {
        self.0.state().unbatched -= 1;
    }
}

/// The handle of a sender task, which sends batches until the queue is empty.
pub(crate) struct Sender {
    batcher: Arc<Batcher>,
    role: Role,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// The task may send an extra batch after [`EXTRA_DELAY`].
    Waiting,
    /// The task counts as a running sender.
    Sending {
        is_first: bool,
    },
    Finished,
}

impl Sender {
    /// Waits until the task may send its first batch.
    pub(crate) async fn wait_for_turn(&mut self) {
        if self.role != Role::Waiting {
            return;
        }
        sleep(EXTRA_DELAY).await;

        let mut state = self.batcher.state();
        state.has_extra_waiting = false;
        self.role = Role::Finished;
        if state.queue.len() < REQUESTS_MAX {
            state.senders += 1;
            self.role = Role::Sending { is_first: true };
        }
    }

    /// Records that the server has completed a batch, which restarts the attempt timeouts of the
    /// requests that are queued or in other batches.
    pub(crate) fn record_progress(&self) {
        self.batcher.state().last_progress = Some(Instant::now());
    }

    /// Dequeues the requests for the next batch, and discards requests whose callers have timed out
    /// or been cancelled. Returns `None` if the task must exit, because the queue is empty or left
    /// to the other senders.
    pub(crate) fn next(&mut self) -> Option<(Vec<BatchRequest>, Vec<ResponseSender>)> {
        let Role::Sending { is_first } = self.role else {
            return None;
        };
        self.role = Role::Sending { is_first: false };
        let mut state = self.batcher.state();
        state.queue.retain(|queued| !queued.caller.is_closed());
        if state.queue.is_empty() || (!is_first && state.senders > BATCHES_MAX) {
            // Deregister while the mutex is still held. Otherwise, a new request could be queued in
            // the expectation that this task will send it.
            state.senders -= 1;
            self.role = Role::Finished;
            return None;
        }

        let mut bytes = 0;
        let mut count: usize = 0;
        for Queued { entry, .. } in state.queue.iter().take(REQUESTS_MAX) {
            bytes += entry.path.len() + entry.body.as_ref().map_or(0, |body| body.get().len());
            if bytes > BYTES_MAX {
                break;
            }
            count += 1;
        }
        // Take at least one request, even if it exceeds `BYTES_MAX`.
        let batch = state.queue.drain(..count.max(1)).filter_map(|queued| {
            // Set the flag first, so that a concurrent cancellation either sees it or is seen here.
            if let Some(effect) = queued.effect {
                effect.store(true, Ordering::Relaxed);
                fence(Ordering::SeqCst);
            }
            (!queued.caller.is_closed()).then_some((queued.entry, queued.caller))
        });
        let (entries, callers): (Vec<_>, Vec<_>) = batch.unzip();
        drop(state);
        if entries.is_empty() {
            return self.next();
        }
        Some((entries, callers))
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        let mut state = self.batcher.state();
        match self.role {
            Role::Finished => {}
            Role::Waiting => state.has_extra_waiting = false,
            // The runtime is shutting down, or the task has panicked. Dropping the queued requests
            // closes their response channels, which makes their callers retry.
            Role::Sending { .. } => {
                state.senders -= 1;
                state.queue.clear();
            }
        }
    }
}
