//! A node's event history, which serves history queries and resumed watches.
//!
//! Applying a log entry produces events, but does not wait for them to be stored: a worker thread
//! writes them to sled in batches. Events can be lost, for example if the worker falls behind, if
//! the process dies before they are on disk, or if the database is corrupt. **Every such gap is
//! recorded, and is returned with every query that it affects.** A reader can therefore distinguish
//! "nothing happened" from "the events are missing".
//!
//! - Each call to [`History::record`] submits one *record*, which covers the revisions
//!   `after + 1 ..= up_to`. Revisions that are already stored are skipped, so that a restart can
//!   replay the log from its snapshot. If a record starts after the end of the previous record, the
//!   revisions in between become a gap.
//! - Events are deleted when they exceed a maximum age, measured in cluster time.
//! - If there are too many events, compaction first deletes the oldest events of locks that have
//!   more than [`Options::lock_events_max`], so that one busy lock does not evict the events of all
//!   other locks. The same applies to a *group* of locks that uses more than a quarter of
//!   [`Options::events_max`]. A group consists of the locks whose names share the prefix before the
//!   first `/`, such as the locks of one team.
//! - A corrupt database is renamed to `….damaged-<n>` and replaced by an empty one.
//! - After an error, such as a full disk, the history stops. It restarts automatically, with a gap.
//!
//! The history is not replicated and can differ between nodes, so decisions must not depend on it.

mod error;
mod gaps;
mod row;
mod query;
mod summary;
mod counts;
mod table;
mod store;
mod worker;

#[cfg(test)]
mod tests;

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::thread::{JoinHandle, Thread};
use std::time::Duration;

use lockring_core::{Event, LockName};
use parking_lot::Mutex;

use self::error::StoreError;
use self::store::Store;
use self::worker::{EventBatch, Job, ROW_EVENTS, Shared, Worker};

pub use self::gaps::Gap;
pub use self::query::{Cursor, Filter, HistoryPage, Query};
pub(crate) use self::worker::copy_all;

/// Limits of the history.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The target maximum number of events, across all locks and sessions. The history can
    /// temporarily exceed it.
    pub events_max: u64,
    /// The number of events per lock that compaction retains when the history exceeds `events_max`.
    pub lock_events_max: u64,
    /// The maximum age of an event relative to the latest event, in milliseconds of cluster time.
    pub age_ms_max: u64,
    /// The size of sled's page cache, in bytes.
    pub cache_bytes: u64,
    /// The capacity of the worker's queue, in records. Records that do not fit are dropped, which
    /// causes a gap.
    pub queue_max: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            events_max: 250_000,
            lock_events_max: 1_000,
            age_ms_max: 7 * 24 * 3_600_000,
            cache_bytes: 16 << 20,
            queue_max: 4096,
        }
    }
}

/// The history has failed or is closed.
#[derive(Clone, Debug, thiserror::Error)]
#[error("event history stopped: {0}")]
pub struct HistoryError(#[source] StopReason);

impl HistoryError {
    /// Whether the database is corrupt, and has to be replaced by an empty one.
    fn is_corruption(&self) -> bool {
        matches!(&self.0, StopReason::Store(error) if error.is_corruption())
    }
}

/// Why the history is unavailable.
#[derive(Clone, Debug, thiserror::Error)]
enum StopReason {
    #[error("the history is not open yet")]
    NotOpen,
    #[error("the history is closed")]
    Closed,
    #[error("the disk is not responding")]
    Unresponsive,
    #[error("the history thread panicked")]
    Panicked,
    #[error("{0}")]
    Store(#[source] Arc<StoreError>),
}

/// The queue is also treated as full once it contains this many events. With names of maximum
/// length, that many events use about 100 MB.
const QUEUED_EVENTS_MAX: usize = 128 * 1024;
/// How long a caller waits for the worker thread. After this timeout, the disk is assumed to have
/// failed, in which case sled may block forever. The history remains unavailable until the worker
/// resumes.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait before trying to send to a full queue again.
const QUEUE_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(1);

/// The events produced by one `apply` call of the state machine.
pub type Events = Arc<dyn AsRef<[Event]> + Send + Sync>;

/// The history of one node. Reads block; async callers use `spawn_blocking`.
pub struct History {
    shared: Arc<Shared>,
    jobs: SyncSender<Job>,
    /// A handle to the worker thread, used to unpark it when a caller is waiting for a reply.
    worker: Thread,
    /// The worker thread's join handle. `None` after [`History::close`].
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl History {
    /// Starts the worker thread, which opens or creates the database in `dir`. A corrupt database
    /// is replaced. If opening fails with a disk error, later queries return that error.
    ///
    /// # Errors
    /// Returns an error if the thread cannot be started.
    pub fn open(dir: &Path, options: Options) -> std::io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let (jobs, queue) = sync_channel(options.queue_max.max(1));
        let worker = Worker::new(dir.to_path_buf(), options, Arc::clone(&shared));
        let thread = std::thread::Builder::new()
            .name("history".to_owned())
            .spawn(move || worker.run(&queue))?;
        Ok(Self {
            shared,
            jobs,
            worker: thread.thread().clone(),
            thread: Mutex::new(Some(thread)),
        })
    }

    /// Records the events of the revisions `after + 1 ..= up_to`. Never blocks: if the queue is
    /// full, the events are dropped, which causes a gap.
    pub fn record(&self, after: u64, up_to: u64, events: Events) {
        assert!(after <= up_to, "revisions {after} to {up_to}");
        let queued = &self.shared.queued_events;
        let count = (*events).as_ref().len();
        let job = Job::Record(EventBatch {
            after,
            up_to,
            events,
        });
        let queued_before = queued.fetch_add(count, Relaxed);
        let is_queued = queued_before < QUEUED_EVENTS_MAX && self.jobs.try_send(job).is_ok();
        if !is_queued {
            queued.fetch_sub(count, Relaxed);
            self.shared.record_dropped(up_to);
        }
    }

    /// Like [`Self::record`], but blocks instead of dropping events, and accepts any number of
    /// them.
    ///
    /// # Errors
    /// Returns an error if the history has failed or is closed.
    pub fn record_all(&self, after: u64, up_to: u64, events: &[Event]) -> Result<(), HistoryError> {
        let mut recorded = after;
        let mut row = Vec::new();
        for revision in events.chunk_by(|a, b| a.revision == b.revision) {
            row.extend_from_slice(revision);
            if row.len() >= ROW_EVENTS {
                self.record(
                    recorded,
                    revision[0].revision,
                    Arc::new(std::mem::take(&mut row)),
                );
                recorded = revision[0].revision;
                self.run_job(Job::Write)?;
            }
        }
        self.record(recorded, up_to, Arc::new(row));
        self.sync().map(drop)
    }

    /// Lets the history use the format of a [feature level](lockring_core::level) from now on.
    pub fn set_level(&self, level: u8) {
        self.shared.level.store(level, Relaxed);
    }

    /// Returns one page of events.
    ///
    /// # Errors
    /// Returns an error if the history has failed or is closed.
    pub fn read(&self, query: &Query) -> Result<HistoryPage, HistoryError> {
        let store = self.store_with_all_records()?;
        let mut page = store.read(query).map_err(|error| self.shared.fail(error))?;

        // Look for gaps last, because events can be deleted during the read.
        let lock = query.filter.as_ref().and_then(|it| it.lock.as_ref());
        page.missing = self.missing(&store, lock);
        page.missing.retain(|gap| match query.cursor {
            Cursor::After(after) => gap.up_to > after,
            Cursor::Before(before) => gap.after + 1 < before,
        });
        Ok(page)
    }

    /// Returns up to `limit` events with revisions above `revision`, oldest first.
    ///
    /// # Errors
    /// Returns an error if the history has failed or is closed.
    pub fn since(&self, revision: u64, limit: usize) -> Result<HistoryPage, HistoryError> {
        self.read(&Query {
            filter: None,
            cursor: Cursor::After(revision),
            limit,
        })
    }

    /// Returns all gaps, including the revisions whose events were deleted.
    ///
    /// # Errors
    /// Returns an error if the history has failed or is closed.
    pub fn gaps(&self) -> Result<Vec<Gap>, HistoryError> {
        let store = self.store_with_all_records()?;
        Ok(self.missing(&store, None))
    }

    /// Whether the history is running or still being opened, as opposed to failed or closed.
    pub fn is_up(&self) -> bool {
        self.shared.check_running().is_ok()
    }

    /// Makes all events that were passed to [`Self::record`] durable, unless they were dropped.
    /// Returns the last recorded revision.
    ///
    /// Call this before purging the Raft log. Events that are lost in a crash can be regenerated
    /// only by replaying their log entries.
    ///
    /// # Errors
    /// Returns an error if the history has failed or is closed.
    pub fn sync(&self) -> Result<u64, HistoryError> {
        self.shared.check_running()?;
        // The outer error means that the worker did not reply. The inner result is its reply.
        self.run_job(Job::Sync)?
    }

    /// Writes the queued records, makes them durable and stops the worker thread. If the worker is
    /// blocked on a failed disk, it is left running until the process exits.
    pub fn close(&self) {
        let Some(thread) = self.thread.lock().take() else {
            return;
        };
        if let Err(error) = self.run_job(Job::Close) {
            tracing::warn!(%error, "cannot close the event history, continuing without it");
        } else if thread.join().is_err() {
            tracing::warn!("event history thread panicked during shutdown");
        }
    }

    /// Returns the database after all queued records have been written to it.
    fn store_with_all_records(&self) -> Result<Arc<Store>, HistoryError> {
        self.shared.check_running()?;
        self.run_job(Job::Write)?;
        self.shared.store()
    }

    /// Sends a job to the worker thread and waits for the reply.
    fn run_job<T>(&self, job: fn(SyncSender<T>) -> Job) -> Result<T, HistoryError> {
        let (send, receive) = sync_channel(1);
        let mut job = job(send);
        let mut waited = Duration::ZERO;
        loop {
            job = match self.jobs.try_send(job) {
                Ok(()) => break,
                Err(TrySendError::Disconnected(_)) => return Err(self.exit_reason()),
                Err(TrySendError::Full(_)) if waited >= REPLY_TIMEOUT => {
                    return Err(self.shared.fail_unresponsive());
                }
                Err(TrySendError::Full(job)) => job,
            };
            std::thread::sleep(QUEUE_FULL_RETRY_INTERVAL);
            waited += QUEUE_FULL_RETRY_INTERVAL;
        }
        self.worker.unpark();
        match receive.recv_timeout(REPLY_TIMEOUT) {
            Ok(reply) => Ok(reply),
            Err(RecvTimeoutError::Disconnected) => Err(self.exit_reason()),
            Err(RecvTimeoutError::Timeout) => Err(self.shared.fail_unresponsive()),
        }
    }

    /// Returns the reason why the worker thread has exited. The worker records a reason on every
    /// normal exit, so a missing reason means that it panicked.
    fn exit_reason(&self) -> HistoryError {
        self.shared
            .check_running()
            .err()
            .unwrap_or(HistoryError(StopReason::Panicked))
    }

    /// Returns the gaps, including the records that were dropped.
    fn missing(&self, store: &Store, lock: Option<&LockName>) -> Vec<Gap> {
        store.missing(lock, self.shared.dropped_up_to())
    }
}

impl Drop for History {
    fn drop(&mut self) {
        self.close();
    }
}

impl fmt::Debug for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("History").finish_non_exhaustive()
    }
}
