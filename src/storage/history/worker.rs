//! The history's worker thread, which opens the database, batches records into rows, and restarts
//! the history after a failure.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TryRecvError};
use std::time::{Duration, Instant};
use std::{fs, io};

use lockring_core::Event;
use parking_lot::Mutex;

use super::error::StoreError;
use super::store::Store;
use super::{Events, HistoryError, Options, StopReason};
use crate::clock;

/// A row is written once this many events, or this many records, are pending. Records are counted
/// separately because a record may contain no events.
pub(super) const ROW_EVENTS: usize = 512;
/// How long the worker waits for more records when the queue runs empty before a row is full. If
/// the queue is still empty afterwards, the row is written.
const LINGER: Duration = Duration::from_millis(50);
/// The database is flushed after this many rows.
const ROWS_PER_FLUSH: u64 = 64;
/// The suffix of a quarantined (corrupt) database directory. A sequence number follows it.
const QUARANTINE_SUFFIX: &str = "damaged-";
/// How many quarantined databases are retained for analysis.
const QUARANTINED_MAX: u32 = 3;

/// How often a history that has stopped checks whether it can restart.
const RESTART_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The initial backoff between restart attempts. The backoff doubles after each attempt, because
/// every failure leaks some memory.
const RESTART_BACKOFF_MIN: Duration = Duration::from_secs(2);
const RESTART_BACKOFF_MAX: Duration = Duration::from_secs(3600);
/// How much disk space a restart must leave free for the Raft log.
const FREE_BYTES_MIN: u64 = 128 << 20;

/// The events of the revisions `after + 1 ..= up_to`.
pub(super) struct EventBatch {
    pub(super) after: u64,
    pub(super) up_to: u64,
    pub(super) events: Events,
}

pub(super) enum Job {
    Record(EventBatch),
    /// Write all previously queued records, then reply.
    Write(SyncSender<()>),
    /// Make all previously queued records durable, then reply with the last revision.
    ///
    /// The reply carries any error, because the history may have restarted and cleared the error by
    /// the time the caller wakes up.
    Sync(SyncSender<Result<u64, HistoryError>>),
    /// Write all previously queued records, reply, and exit the thread.
    Close(SyncSender<()>),
}

/// State shared by the worker thread and its callers.
#[derive(Debug, Default)]
pub(super) struct Shared {
    state: Mutex<State>,
    /// The last revision whose events were dropped because the queue was full.
    dropped_up_to: AtomicU64,
    /// The number of events in the queue.
    pub(super) queued_events: AtomicUsize,
    /// The feature level whose format the worker writes.
    pub(super) level: AtomicU8,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Opening,
    Open(Arc<Store>),
    Failed(HistoryError),
}

impl Shared {
    pub(super) fn store(&self) -> Result<Arc<Store>, HistoryError> {
        match &*self.state.lock() {
            State::Open(store) => Ok(Arc::clone(store)),
            State::Failed(error) => Err(error.clone()),
            State::Opening => Err(HistoryError(StopReason::NotOpen)),
        }
    }

    /// Checks that the history has not stopped.
    ///
    /// # Errors
    /// Returns an error if the database has failed, or the history is closed.
    pub(super) fn check_running(&self) -> Result<(), HistoryError> {
        match &*self.state.lock() {
            State::Failed(error) => Err(error.clone()),
            State::Opening | State::Open(_) => Ok(()),
        }
    }

    /// Marks the history as failed. It remains unavailable until the worker restarts it.
    pub(super) fn fail(&self, error: StoreError) -> HistoryError {
        tracing::warn!(%error, "event history stopped after an error");
        self.stop(HistoryError(StopReason::Store(Arc::new(error))))
    }

    /// Marks the history as failed because the worker did not respond within the timeout.
    pub(super) fn fail_unresponsive(&self) -> HistoryError {
        tracing::warn!("event history stopped because the disk is not responding");
        self.stop(HistoryError(StopReason::Unresponsive))
    }

    /// Records `failure` unless the history has already failed, and returns the first failure.
    /// Later failures are ignored because they can be consequences of the first.
    fn stop(&self, failure: HistoryError) -> HistoryError {
        let mut state = self.state.lock();
        if let State::Failed(first) = &*state {
            return first.clone();
        }
        let before = std::mem::replace(&mut *state, State::Failed(failure.clone()));
        if let State::Open(store) = before {
            // After a failure, sled's destructor may block forever, so leak the store instead of
            // dropping it.
            std::mem::forget(store);
        }
        failure
    }

    pub(super) fn record_dropped(&self, up_to: u64) {
        self.dropped_up_to.fetch_max(up_to, Relaxed);
    }

    pub(super) fn dropped_up_to(&self) -> u64 {
        self.dropped_up_to.load(Relaxed)
    }
}

pub(super) struct Worker {
    dir: PathBuf,
    options: Options,
    shared: Arc<Shared>,
    pending: Vec<EventBatch>,
    pending_events: usize,
    /// The number of rows written, which determines when to flush.
    rows: u64,
    /// The last revision that was written or dropped.
    up_to: u64,
    /// The earliest time of the next restart attempt.
    restart_at: Instant,
    /// The backoff to apply after the next restart attempt.
    restart_backoff: Duration,
}

impl Worker {
    pub(super) fn new(dir: PathBuf, options: Options, shared: Arc<Shared>) -> Self {
        Self {
            dir,
            options,
            shared,
            pending: Vec::new(),
            pending_events: 0,
            rows: 0,
            up_to: 0,
            restart_at: clock::instant(),
            restart_backoff: RESTART_BACKOFF_MIN,
        }
    }

    pub(super) fn run(mut self, queue: &Receiver<Job>) {
        match open(&self.dir, self.options) {
            Ok(store) => *self.shared.state.lock() = State::Open(Arc::new(store)),
            Err(error) => {
                self.shared.fail(error);
            }
        }

        let done = loop {
            self.restart_if_stopped();
            let job = if self.pending.is_empty() {
                queue.recv_timeout(RESTART_CHECK_INTERVAL)
            } else {
                self.next_job_after_linger(queue)
            };
            match job {
                Ok(Job::Record(batch)) => {
                    let count = (*batch.events).as_ref().len();
                    self.shared.queued_events.fetch_sub(count, Relaxed);
                    self.pending_events += count;
                    self.pending.push(batch);
                    if self.pending_events >= ROW_EVENTS || self.pending.len() >= ROW_EVENTS {
                        self.write();
                    }
                }
                Ok(Job::Write(done)) => {
                    self.write();
                    // The caller may have timed out.
                    let _ = done.send(());
                }
                Ok(Job::Sync(done)) => {
                    let _ = done.send(self.sync());
                }
                Err(RecvTimeoutError::Timeout) => self.write(),
                Ok(Job::Close(done)) => break Some(done),
                Err(RecvTimeoutError::Disconnected) => break None,
            }
        };

        self.close();
        if let Some(done) = done {
            // The caller may have timed out.
            let _ = done.send(());
        }
    }

    /// Returns the next job if one is queued or arrives within [`LINGER`].
    ///
    /// The worker parks instead of blocking on the channel, so that new records do not wake it.
    /// Otherwise, the thread that applies log entries would spend more time on these wake-ups than
    /// on all of its other work for the history.
    fn next_job_after_linger(&self, queue: &Receiver<Job>) -> Result<Job, RecvTimeoutError> {
        match queue.try_recv() {
            Ok(job) => return Ok(job),
            Err(TryRecvError::Disconnected) => return Err(RecvTimeoutError::Disconnected),
            Err(TryRecvError::Empty) => {}
        }
        // A caller that needs a reply unparks this thread. If the caller does so just before this
        // line, `park_timeout` returns immediately, so the wake-up is not lost.
        std::thread::park_timeout(LINGER);
        queue.try_recv().map_err(|error| match error {
            TryRecvError::Empty => RecvTimeoutError::Timeout,
            TryRecvError::Disconnected => RecvTimeoutError::Disconnected,
        })
    }

    /// Writes the pending records. Consecutive records form one row, and each gap in the revisions
    /// starts a new row.
    fn write(&mut self) {
        let pending = std::mem::take(&mut self.pending);
        self.pending_events = 0;
        if let Some(last) = pending.last() {
            self.up_to = last.up_to;
        }

        let Ok(store) = self.shared.store() else {
            return;
        };
        for span in pending.chunk_by(|previous, next| previous.up_to == next.after) {
            let events: Vec<&Event> = span
                .iter()
                .flat_map(|batch| (*batch.events).as_ref())
                .collect();
            let after = span[0].after;
            let up_to = span[span.len() - 1].up_to;
            self.rows += 1;
            let mut written = store.write(after, up_to, &events, self.shared.level.load(Relaxed));
            if self.rows.is_multiple_of(ROWS_PER_FLUSH) {
                written = written.and_then(|()| store.flush());
            }
            if let Err(error) = written {
                self.shared.fail(error);
                return;
            }
        }
    }

    /// Reopens the database after a failure, if the disk has enough free space.
    fn restart_if_stopped(&mut self) {
        let is_corrupt = match &*self.shared.state.lock() {
            State::Failed(error) if clock::instant() >= self.restart_at => error.is_corruption(),
            _ => return,
        };

        // A restart may copy the database, so there must be space for a second copy.
        let needed = bytes_in(&self.dir).unwrap_or(0) + FREE_BYTES_MIN;
        let disk = rustix::fs::statvfs(self.dir.parent().unwrap_or(&self.dir));
        if !disk.is_ok_and(|disk| disk.f_bavail.saturating_mul(disk.f_frsize) >= needed) {
            self.restart_at = clock::instant() + RESTART_CHECK_INTERVAL;
            return;
        }

        let prepared = if is_corrupt {
            quarantine(&self.dir)
        } else {
            replace_by_copy(&self.dir)
        };
        let opened = prepared
            .map_err(StoreError::Io)
            .and_then(|()| open(&self.dir, self.options));
        match opened {
            Ok(store) => {
                tracing::info!("event history restarted");
                // Records were discarded while the history was stopped, so report them as a gap.
                self.shared.record_dropped(self.up_to);
                *self.shared.state.lock() = State::Open(Arc::new(store));
            }
            Err(error) => tracing::warn!(%error, "cannot restart the event history"),
        }

        self.restart_at = clock::instant() + self.restart_backoff;
        self.restart_backoff = RESTART_BACKOFF_MAX.min(self.restart_backoff * 2);
    }

    fn sync(&mut self) -> Result<u64, HistoryError> {
        self.write();
        let store = self.shared.store()?;
        store.flush().map_err(|error| self.shared.fail(error))?;
        Ok(store.last())
    }

    fn close(mut self) {
        // Ignore the error, which was logged when the history failed.
        let _ = self.sync();
        let state = std::mem::replace(
            &mut *self.shared.state.lock(),
            State::Failed(HistoryError(StopReason::Closed)),
        );
        if matches!(&state, State::Failed(failure) if failure.is_corruption())
            && let Err(error) = quarantine(&self.dir)
        {
            tracing::warn!(%error, "cannot move the unreadable event history aside");
        }
    }
}

/// Opens the database. A corrupt database is quarantined and replaced with an empty one.
fn open(dir: &Path, options: Options) -> Result<Store, StoreError> {
    // sled reports some corruption with an error and some with a panic.
    let opened = std::panic::catch_unwind(|| Store::open(dir, options))
        .unwrap_or(Err(StoreError::Format("sled panicked")));
    match opened {
        Err(error) if error.is_corruption() => {
            tracing::warn!(%error, "cannot read the event history, starting with an empty one");
            quarantine(dir)?;
            Store::open(dir, options)
        }
        opened => opened,
    }
}

/// Replaces the database with a copy of itself. The original cannot be reopened, because the leaked
/// store still has its files open and locked.
fn replace_by_copy(dir: &Path) -> io::Result<()> {
    let new = with_suffix(dir, "new");
    let old = with_suffix(dir, "old");
    // Either directory may be left over from an earlier attempt.
    let _ = fs::remove_dir_all(&new);
    let _ = fs::remove_dir_all(&old);
    if !dir.exists() {
        return Ok(());
    }
    if let Err(error) = copy_all(dir, &new) {
        let _ = fs::remove_dir_all(&new);
        return Err(error);
    }
    fs::rename(dir, &old)?;
    fs::rename(&new, dir)?;
    // Truncate the file: the leaked store has it open, so deleting it would not free its space.
    fs::File::create(old.join("db"))?;
    fs::remove_dir_all(old)
}

/// Copies a file, or a directory with everything in it.
pub(crate) fn copy_all(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        fs::copy(from, to)?;
        return Ok(());
    }
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        copy_all(&entry.path(), &to.join(entry.file_name()))?;
    }
    Ok(())
}

/// The size of a file, or the total size of the files in a directory tree.
fn bytes_in(path: &Path) -> io::Result<u64> {
    match fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| bytes_in(&entry?.path())).sum(),
        Err(_) => Ok(path.metadata()?.len()),
    }
}

/// Moves the database aside, so that an empty database can replace it. Only the latest
/// [`QUARANTINED_MAX`] quarantined databases are retained.
fn quarantine(dir: &Path) -> io::Result<()> {
    if !dir.exists() {
        return Ok(());
    }
    let number = 1 + quarantine_numbers(dir)?.into_iter().max().unwrap_or(0);
    let named = |number: u32| with_suffix(dir, &format!("{QUARANTINE_SUFFIX}{number}"));
    fs::rename(dir, named(number))?;
    tracing::warn!(path = %named(number).display(), "moved the unreadable event history aside");
    for old in quarantine_numbers(dir)?
        .into_iter()
        .filter(|old| old + QUARANTINED_MAX <= number)
    {
        fs::remove_dir_all(named(old))?;
    }
    Ok(())
}

/// Returns the sequence numbers of the existing quarantined databases.
fn quarantine_numbers(dir: &Path) -> io::Result<Vec<u32>> {
    let prefix = with_suffix(dir, QUARANTINE_SUFFIX);
    let mut numbers = Vec::new();
    for entry in fs::read_dir(prefix.parent().unwrap_or(Path::new(".")))? {
        let path = entry?.path();
        let number = path
            .to_str()
            .and_then(|path| path.strip_prefix(prefix.to_str()?));
        numbers.extend(number.and_then(|number| number.parse::<u32>().ok()));
    }
    Ok(numbers)
}

fn with_suffix(dir: &Path, suffix: &str) -> PathBuf {
    let mut path = dir.as_os_str().to_owned();
    path.push(".");
    path.push(suffix);
    PathBuf::from(path)
}
