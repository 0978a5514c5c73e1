//! The state that callers and the writer share: the view of the log, and the queue of requests.
//!
//! A single mutex protects both, so requests are written in the same order in which the calls
//! changed the view.

use std::time::{Duration, Instant};
use std::{fmt, io, mem};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use super::record::Record;
use super::view::View;
use crate::clock;
use crate::latency::{Latencies, LatencySummary};
use crate::planted::{self, Plant};
use crate::storage::poison::Poison;

/// An fsync that takes longer than this is considered slow. Faster fsyncs have little effect on the
/// adaptive timeouts.
const SLOW_SYNC: Duration = Duration::from_millis(50);

/// Called once, when a request is durable or has failed.
pub type Callback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// A request to the writer.
pub(super) enum Request {
    Append {
        first: u64,
        entries: Vec<Bytes>,
        done: Callback,
    },
    /// Any record other than an entry.
    Record {
        record: Record,
        done: Option<Callback>,
    },
    /// A no-op write, to measure the fsync latency.
    Sample,
}

pub(super) struct Shared {
    pub(super) state: Mutex<State>,
    pub(super) poison: Poison,
    /// Signalled when there is a request, or the log is closing.
    work: Condvar,
    /// Signalled when a full queue was drained, or by [`Self::fail_all`].
    space: Condvar,
    queue_bytes_max: usize,
}

pub(super) struct State {
    pub(super) view: View,
    queue: Vec<Request>,
    queue_bytes: usize,
    /// The latest value passed to [`super::Wal::save_committed`], to be written with the next
    /// batch.
    committed: Option<Bytes>,
    /// The number of batches that the writer has dequeued.
    batches: u64,
    /// The sequence number of the batch that the writer is processing, if any.
    pub(super) unfinished_batch: Option<u64>,
    /// The start of the current batch, or `None` while the log is idle.
    ///
    /// In an idle log, a batch starts when its first request is queued. If requests were already
    /// queued when the previous batch finished, the new batch starts at that moment.
    busy_since: Option<Instant>,
    /// The latencies of the batches, measured from `busy_since`.
    pub(super) syncs: Latencies,
    closing: bool,
}

impl Shared {
    pub(super) fn new(view: View, poison: Poison, queue_bytes_max: usize) -> Self {
        let state = State {
            view,
            queue: Vec::new(),
            queue_bytes: 0,
            committed: None,
            batches: 0,
            unfinished_batch: None,
            busy_since: None,
            syncs: Latencies::default(),
            closing: false,
        };
        Self {
            state: Mutex::new(state),
            poison,
            work: Condvar::new(),
            space: Condvar::new(),
            queue_bytes_max,
        }
    }

    /// Runs `change` under the mutex, so that it can atomically update the view and queue the
    /// matching request. `bytes` counts toward `queue_bytes_max`.
    ///
    /// Blocks while the queue is full, which happens if the disk is too slow.
    pub(super) fn submit(
        &self,
        bytes: usize,
        change: impl FnOnce(&mut State) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut state = self.state.lock();
        while state.queue_bytes > self.queue_bytes_max && self.poison.check().is_ok() {
            self.space.wait(&mut state);
        }
        self.poison.check()?;
        if state.closing {
            return Err(io::Error::new(
                io::ErrorKind::BrokenPipe,
                "the Raft log is closed",
            ));
        }

        change(&mut state)?;
        state.queue_bytes += bytes;
        drop(state);
        self.work.notify_one();
        Ok(())
    }

    /// Whether the queue is at most one sixteenth full. Also returns `true` if the log has failed.
    pub(super) fn has_room(&self) -> bool {
        self.state.lock().queue_bytes <= self.queue_bytes_max / 16 || self.poison.check().is_err()
    }

    /// Stores the commit position from [`super::Wal::save_committed`] for the next batch.
    pub(super) fn set_committed(&self, bytes: Bytes) -> io::Result<()> {
        self.poison.check()?;
        self.state.lock().committed = Some(bytes);
        Ok(())
    }

    /// Waits until there are requests or the log is closing. Returns `false` at `deadline`.
    pub(super) fn wait_for_work(&self, deadline: Instant) -> bool {
        let mut state = self.state.lock();
        let is_idle = |state: &mut State| state.queue.is_empty() && !state.closing;
        self.work.wait_while_until(&mut state, is_idle, deadline);
        !is_idle(&mut state)
    }

    /// Moves all requests to `requests`, and adds the pending commit position, if any, to
    /// `records`. Returns `false` if the log is closing.
    pub(super) fn take(&self, requests: &mut Vec<Request>, records: &mut Vec<Record>) -> bool {
        self.take_from(&mut self.state.lock(), requests, records)
    }

    /// Like [`Self::take`], but starts no batch without requests. Returns whether there were any.
    pub(super) fn try_take(&self, requests: &mut Vec<Request>, records: &mut Vec<Record>) -> bool {
        let mut state = self.state.lock();
        if !state.queue.is_empty() {
            self.take_from(&mut state, requests, records);
        }
        !requests.is_empty()
    }

    fn take_from(
        &self,
        state: &mut State,
        requests: &mut Vec<Request>,
        records: &mut Vec<Record>,
    ) -> bool {
        mem::swap(&mut state.queue, requests);
        if let Some(committed) = state.committed.take() {
            records.push(Record::Committed(committed));
        }
        if state.queue_bytes > self.queue_bytes_max {
            self.space.notify_all();
        }
        state.queue_bytes = 0;
        state.batches += 1;
        state.unfinished_batch = Some(state.batches);
        !state.closing
    }

    /// Marks the current batch as complete, and records its latency.
    pub(super) fn finish(&self) {
        let now = clock::instant();
        let mut state = self.state.lock();
        state.unfinished_batch = None;
        if let Some(since) = state.busy_since {
            state.syncs.add(since, now);
        }
        state.busy_since = (!state.queue.is_empty()).then_some(now);
    }

    /// See [`super::Wal::recent_syncs`].
    pub(super) fn recent_syncs(&self) -> LatencySummary {
        let now = clock::instant();
        let state = self.state.lock();
        let mut summary = state.syncs.summary().unwrap_or_default();
        let since = state.busy_since.unwrap_or(now);
        summary.max = summary.max.max(now.saturating_duration_since(since));
        summary
    }

    /// See [`super::Wal::resample_slow_sync`].
    pub(super) fn resample_slow_sync(&self) {
        let mut state = self.state.lock();
        let is_idle = state.busy_since.is_none() && state.syncs.is_outdated(clock::instant());
        let is_slow = state
            .syncs
            .summary()
            .is_some_and(|summary| summary.max > SLOW_SYNC);
        if is_idle && is_slow && !state.closing && !planted::is(Plant::KeepsSlowSync) {
            state.push(Request::Sample);
            self.work.notify_one();
        }
    }

    /// Tells the writer to stop once it has written the queued requests.
    pub(super) fn close(&self) {
        self.state.lock().closing = true;
        self.work.notify_one();
    }

    /// Fails all queued requests. The caller must already have recorded the error in `poison`.
    pub(super) fn fail_all(&self) {
        let mut state = self.state.lock();
        state.closing = true;
        let requests = mem::take(&mut state.queue);
        drop(state);
        self.space.notify_all();
        for request in requests {
            match request {
                Request::Append { done, .. }
                | Request::Record {
                    done: Some(done), ..
                } => {
                    done(self.poison.check());
                }
                Request::Record { done: None, .. } | Request::Sample => {}
            }
        }
    }
}

impl State {
    pub(super) fn push(&mut self, request: Request) {
        self.busy_since.get_or_insert_with(clock::instant);
        self.queue.push(request);
    }
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared")
            .field("poison", &self.poison)
            .finish_non_exhaustive()
    }
}
