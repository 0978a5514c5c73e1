//! The thread of the history, which opens the database and writes rows.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TryRecvError};
use std::time::{Duration, Instant};
use std::{fs, io};

use lockring_core::Event;
use parking_lot::Mutex;

use super::store::{Store, StoreError};
use super::{Events, HistoryError, Options};
use crate::clock;

/// A row is written when this many events or this many records have been collected. A record may
/// contain no events.
const ROW_EVENTS: usize = 512;
/// How long the thread pauses if the queue becomes empty while it collects a row. If the queue is
/// still empty afterwards, the row is written.
const PAUSE: Duration = Duration::from_millis(50);
/// The database is made durable after this many rows.
const ROWS_PER_FLUSH: u64 = 64;
/// Suffix of a replaced database, followed by a number.
const SET_ASIDE: &str = "damaged-";
/// How many replaced databases are kept for analysis.
const SET_ASIDE_MAX: u32 = 3;

/// How often a history that has stopped checks whether it can start again.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The pause after an attempt to start again. It doubles, because each failure leaks some memory.
const RESTART_PAUSE_FIRST: Duration = Duration::from_secs(2);
const RESTART_PAUSE_MAX: Duration = Duration::from_secs(3600);
/// How much space a new start must leave to the log.
const FREE_BYTES_MIN: u64 = 128 << 20;

/// The events of the revisions `after + 1 ..= up_to`.
pub(super) struct Recorded {
    pub(super) after: u64,
    pub(super) up_to: u64,
    pub(super) events: Events,
}

pub(super) enum Job {
    Record(Recorded),
    /// Write all records before this one, then reply.
    Write(SyncSender<()>),
    /// Make all records before this one durable, then reply with the last revision. A failure is
    /// part of the reply, because the history may have started again when the caller wakes up.
    Sync(SyncSender<Result<u64, HistoryError>>),
    /// Write all records before this one, reply, and end the thread.
    Close(SyncSender<()>),
}

/// State shared by the thread and its callers.
#[derive(Debug, Default)]
pub(super) struct Shared {
    state: Mutex<State>,
    /// The last revision whose events were dropped because the queue was full.
    dropped_up_to: AtomicU64,
    /// The events in the queue.
    pub(super) queued_events: AtomicUsize,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Opening,
    Open(Arc<Store>),
    Failed(HistoryError, Cause),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// The database is renamed, and replaced by an empty one.
    CorruptDatabase,
    /// A failure of the disk, or the end of the thread.
    Other,
}

impl Shared {
    pub(super) fn store(&self) -> Result<Arc<Store>, HistoryError> {
        match &*self.state.lock() {
            State::Open(store) => Ok(Arc::clone(store)),
            State::Failed(error, _) => Err(error.clone()),
            State::Opening => Err(HistoryError("it is not open yet".to_owned())),
        }
    }

    /// Checks that the history has not stopped.
    ///
    /// # Errors
    /// The database has failed, or the history is closed.
    pub(super) fn check(&self) -> Result<(), HistoryError> {
        match &*self.state.lock() {
            State::Failed(error, _) => Err(error.clone()),
            State::Opening | State::Open(_) => Ok(()),
        }
    }

    /// Stops the history after an error, until its thread starts it again.
    pub(super) fn fail(&self, error: &StoreError) -> HistoryError {
        tracing::warn!(%error, "event history stopped after an error");
        let failure = HistoryError(error.to_string());
        let cause = if error.is_damage() {
            Cause::CorruptDatabase
        } else {
            Cause::Other
        };
        self.stop(failure, cause)
    }

    /// Stops the history because its thread does not respond.
    pub(super) fn fail_unresponsive(&self) -> HistoryError {
        tracing::warn!("event history stopped, the disk does not respond");
        self.stop(
            HistoryError("the disk does not respond".to_owned()),
            Cause::Other,
        )
    }

    /// Keeps the first failure, and returns it. Later failures can be consequences of the first.
    fn stop(&self, failure: HistoryError, cause: Cause) -> HistoryError {
        let mut state = self.state.lock();
        if let State::Failed(first, _) = &*state {
            return first.clone();
        }
        let before = std::mem::replace(&mut *state, State::Failed(failure.clone(), cause));
        if let State::Open(store) = before {
            // After a failure, sled may wait forever in its destructor. So the store is leaked.
            std::mem::forget(store);
        }
        failure
    }

    pub(super) fn note_dropped(&self, up_to: u64) {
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
    waiting: Vec<Recorded>,
    waiting_events: usize,
    rows: u64,
    /// The last revision that was written or dropped.
    up_to: u64,
    /// When the history may start again, and the pause after that.
    restart: (Instant, Duration),
}

impl Worker {
    pub(super) fn new(dir: PathBuf, options: Options, shared: Arc<Shared>) -> Self {
        Self {
            dir,
            options,
            shared,
            waiting: Vec::new(),
            waiting_events: 0,
            rows: 0,
            up_to: 0,
            restart: (clock::instant(), RESTART_PAUSE_FIRST),
        }
    }

    pub(super) fn run(mut self, queue: &Receiver<Job>) {
        match open(&self.dir, self.options) {
            Ok(store) => *self.shared.state.lock() = State::Open(Arc::new(store)),
            Err(error) => drop(self.shared.fail(&error)),
        }
        let done = loop {
            self.restart_if_stopped();
            let job = if self.waiting.is_empty() {
                queue.recv_timeout(CHECK_EVERY)
            } else {
                self.next_within_pause(queue)
            };
            match job {
                Ok(Job::Record(recorded)) => {
                    let count = (*recorded.events).as_ref().len();
                    self.shared.queued_events.fetch_sub(count, Relaxed);
                    self.waiting_events += count;
                    self.waiting.push(recorded);
                    if self.waiting_events.max(self.waiting.len()) >= ROW_EVENTS {
                        self.write();
                    }
                }
                Ok(Job::Write(done)) => {
                    self.write();
                    // The caller may have timed out.
                    let _gone = done.send(());
                }
                Ok(Job::Sync(done)) => {
                    let _gone = done.send(self.sync());
                }
                Err(RecvTimeoutError::Timeout) => self.write(),
                Ok(Job::Close(done)) => break Some(done),
                Err(RecvTimeoutError::Disconnected) => break None,
            }
        };
        self.end();
        // The caller may have timed out.
        let _gone = done.map(|done| done.send(()));
    }

    /// The next job, if one is queued or arrives within a pause. Records that arrive during the
    /// pause do not wake the thread. Otherwise, the thread that applies log entries would spend
    /// more time on these wake-ups than on everything else that it does for the history.
    fn next_within_pause(&self, queue: &Receiver<Job>) -> Result<Job, RecvTimeoutError> {
        match queue.try_recv() {
            Ok(job) => return Ok(job),
            Err(TryRecvError::Disconnected) => return Err(RecvTimeoutError::Disconnected),
            Err(TryRecvError::Empty) => {}
        }
        // A caller that waits for its job unparks the thread. If it does so just before this line,
        // there is no pause.
        std::thread::park_timeout(PAUSE);
        queue.try_recv().map_err(|error| match error {
            TryRecvError::Empty => RecvTimeoutError::Timeout,
            TryRecvError::Disconnected => RecvTimeoutError::Disconnected,
        })
    }

    /// Writes the collected records. Consecutive records are written as one row, and a new row
    /// begins after each gap in the revisions.
    fn write(&mut self) {
        let waiting = std::mem::take(&mut self.waiting);
        self.waiting_events = 0;
        self.up_to = waiting.last().map_or(self.up_to, |last| last.up_to);
        let Ok(store) = self.shared.store() else {
            return;
        };
        for span in waiting.chunk_by(|before, after| before.up_to == after.after) {
            let events: Vec<&Event> = span
                .iter()
                .flat_map(|recorded| (*recorded.events).as_ref())
                .collect();
            let after = span[0].after;
            let up_to = span[span.len() - 1].up_to;
            self.rows += 1;
            let mut written = store.write(after, up_to, &events);
            if self.rows.is_multiple_of(ROWS_PER_FLUSH) {
                written = written.and_then(|()| store.flush());
            }
            if let Err(error) = written {
                self.shared.fail(&error);
                return;
            }
        }
    }

    /// Opens the database again after a failure, when the disk has room.
    fn restart_if_stopped(&mut self) {
        let cause = match &*self.shared.state.lock() {
            State::Failed(_, cause) if clock::instant() >= self.restart.0 => *cause,
            _ => return,
        };
        let needed = bytes_in(&self.dir).unwrap_or(0) + FREE_BYTES_MIN;
        let disk = rustix::fs::statvfs(self.dir.parent().unwrap_or(&self.dir));
        if !disk.is_ok_and(|disk| disk.f_bavail.saturating_mul(disk.f_frsize) >= needed) {
            self.restart.0 = clock::instant() + CHECK_EVERY;
            return;
        }
        let prepared = match cause {
            Cause::CorruptDatabase => set_aside(&self.dir),
            Cause::Other => replace_by_copy(&self.dir),
        };
        match (prepared.map_err(StoreError::Io)).and_then(|()| open(&self.dir, self.options)) {
            Ok(store) => {
                tracing::info!("event history started again");
                self.shared.note_dropped(self.up_to);
                *self.shared.state.lock() = State::Open(Arc::new(store));
            }
            Err(error) => tracing::warn!(%error, "cannot start the event history again"),
        }
        let pause = self.restart.1;
        self.restart = (clock::instant() + pause, RESTART_PAUSE_MAX.min(pause * 2));
    }

    fn sync(&mut self) -> Result<u64, HistoryError> {
        self.write();
        let store = self.shared.store()?;
        store.flush().map_err(|error| self.shared.fail(&error))?;
        Ok(store.last())
    }

    fn end(mut self) {
        let _logged = self.sync();
        let state = std::mem::replace(
            &mut *self.shared.state.lock(),
            State::Failed(HistoryError::closed(), Cause::Other),
        );
        if let State::Failed(_, Cause::CorruptDatabase) = state
            && let Err(error) = set_aside(&self.dir)
        {
            tracing::warn!(%error, "cannot move the unreadable event history aside");
        }
    }
}

/// Opens the database. Replaces it with an empty one if it is damaged.
fn open(dir: &Path, options: Options) -> Result<Store, StoreError> {
    // sled reports some corruption with an error and some with a panic.
    let opened = std::panic::catch_unwind(|| Store::open(dir, options))
        .unwrap_or(Err(StoreError::Format("sled panicked")));
    match opened {
        Err(error) if error.is_damage() => {
            tracing::warn!(%error, "cannot read the event history, starting with an empty one");
            set_aside(dir)?;
            Store::open(dir, options)
        }
        opened => opened,
    }
}

/// Replaces the database by a copy. The leaked store still has its files open and locked.
fn replace_by_copy(dir: &Path) -> io::Result<()> {
    let new = beside(dir, "new");
    let old = beside(dir, "old");
    // Either may be left from an earlier attempt.
    let _ = (fs::remove_dir_all(&new), fs::remove_dir_all(&old));
    if !dir.exists() {
        return Ok(());
    }
    copy_all(dir, &new).inspect_err(|_| drop(fs::remove_dir_all(&new)))?;
    fs::rename(dir, &old)?;
    fs::rename(&new, dir)?;
    // A file that is open would keep its space.
    fs::File::create(old.join("db"))?;
    fs::remove_dir_all(old)
}

fn copy_all(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        return fs::copy(from, to).map(drop);
    }
    fs::create_dir(to)?;
    let copy = |entry: fs::DirEntry| copy_all(&entry.path(), &to.join(entry.file_name()));
    fs::read_dir(from)?.try_for_each(|entry| copy(entry?))
}

fn bytes_in(path: &Path) -> io::Result<u64> {
    match fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| bytes_in(&entry?.path())).sum(),
        Err(_) => Ok(path.metadata()?.len()),
    }
}

/// Renames the database, so that an empty one can replace it. Only the newest renamed ones are
/// kept.
fn set_aside(dir: &Path) -> io::Result<()> {
    if !dir.exists() {
        return Ok(());
    }
    let number = 1 + set_aside_numbers(dir)?.into_iter().max().unwrap_or(0);
    let named = |number: u32| beside(dir, &format!("{SET_ASIDE}{number}"));
    fs::rename(dir, named(number))?;
    tracing::warn!(path = %named(number).display(), "moved the unreadable event history aside");
    for old in set_aside_numbers(dir)?
        .into_iter()
        .filter(|old| old + SET_ASIDE_MAX <= number)
    {
        fs::remove_dir_all(named(old))?;
    }
    Ok(())
}

/// The numbers of the renamed databases that still exist.
fn set_aside_numbers(dir: &Path) -> io::Result<Vec<u32>> {
    let prefix = beside(dir, SET_ASIDE);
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

fn beside(dir: &Path, ending: &str) -> PathBuf {
    let mut path = dir.as_os_str().to_owned();
    path.push(".");
    path.push(ending);
    PathBuf::from(path)
}
