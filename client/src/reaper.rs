//! The reaper, which frees the locks of processes that die on the same host.
//!
//! The reaper checks a liveness file (see `session::liveness`) whenever inotify reports that the
//! file was closed, and also scans the whole directory periodically. If a file is no longer locked
//! and its process cannot be seen alive, the reaper ends the sessions listed in the file.

use std::collections::HashSet;
use std::convert::Infallible;
use std::ffi::OsStr;
use std::io;
use std::mem::MaybeUninit;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::inotify::{self, CreateFlags, Reader, WatchFlags};
use rustix::io::Errno;
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::client::Client;
use crate::error::Error;
use crate::session::liveness;

/// The interval between directory scans, which detect any deaths that inotify events missed.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// How many times to try locking a file after a close event. The kernel emits the event shortly
/// before it releases the file lock, so the first attempt can fail even though the process is dead.
const ATTEMPTS_AFTER_CLOSE: u32 = 10;
/// The delay between two attempts to lock a file.
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(1);
/// The delay before retrying if the cluster is unreachable when the reaper starts.
const CONNECT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The size of the buffer into which inotify events are read.
const EVENT_BUFFER_BYTES: usize = 4096;

/// Why the reaper checks a liveness file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trigger {
    /// A periodic scan found the file in the directory.
    Scan,
    /// An inotify event reported that the file was closed.
    CloseEvent,
}

impl Client {
    /// Frees the locks of processes that die on this host, for as long as the returned future runs.
    ///
    /// The reaper monitors processes that use this cluster through a lockring client, run as the
    /// same user, and share the same `/dev/shm`. Their sessions must belong to this client's access
    /// token.
    ///
    /// **Experimental:** this method can change in any 0.1.x release. It requires Linux and the
    /// `reaper` Cargo feature.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the liveness file directory cannot be used. Also returns an
    /// [`Error`] if the initial request to the cluster fails permanently.
    pub async fn reaper(&self) -> Result<Infallible, Error> {
        // Liveness file names start with the cluster ID, which the client learns from its first
        // response.
        while let Err(error) = self.admin().cluster().await {
            if !error.is_temporary() {
                return Err(error);
            }
            tracing::warn!(%error, "cannot reach the cluster, retrying");
            sleep(CONNECT_RETRY_DELAY).await;
        }

        let invalid = |error: io::Error| {
            let why = format!("cannot be used: {error}");
            Error::invalid("liveness file directory", why)
        };
        let cluster = self
            .transport()
            .endpoints
            .cluster_number()
            .unwrap_or_default();
        let directory = liveness::directory().map_err(invalid)?;
        tracing::info!(directory = %directory.display(), "watching");
        let close_events = CloseEvents::watch(&directory, cluster).map_err(invalid)?;

        let permits = Arc::new(Semaphore::new(liveness::REPORTS_MAX));
        let mut checks = JoinSet::new();
        // The files that scans skip, either because a check is in progress or because the cluster
        // rejected the report of their process's death.
        let mut excluded_from_scans = HashSet::new();
        let mut scans = interval(SCAN_INTERVAL);
        scans.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            let (paths, trigger) = tokio::select! {
                _ = scans.tick() => {
                    (liveness::files(&directory, cluster).map_err(invalid)?, Trigger::Scan)
                }
                paths = close_events.next() => (paths.map_err(invalid)?, Trigger::CloseEvent),
                Some(done) = checks.join_next() => {
                    if let Ok(Some(path)) = done {
                        excluded_from_scans.remove(&path);
                    }
                    continue;
                }
            };

            // Forget deleted files, so that the set does not grow indefinitely.
            excluded_from_scans.retain(|path: &PathBuf| path.exists());
            for path in paths {
                let was_excluded = !excluded_from_scans.insert(path.clone());
                // A close event always starts a check. A check that is already in progress may have
                // tested the file lock before the process died.
                if !was_excluded || trigger == Trigger::CloseEvent {
                    checks.spawn(
                        self.clone()
                            .check_liveness_file(path, trigger, permits.clone()),
                    );
                }
            }
        }
    }

    /// Reports the process that owns this liveness file to the cluster if the process is dead.
    ///
    /// Returns the path if later scans should check the file again, or `None` if the cluster
    /// rejected the report.
    async fn check_liveness_file(
        self,
        path: PathBuf,
        trigger: Trigger,
        permits: Arc<Semaphore>,
    ) -> Option<PathBuf> {
        let attempts = match trigger {
            Trigger::Scan => 1,
            Trigger::CloseEvent => ATTEMPTS_AFTER_CLOSE,
        };
        let _permit = permits.acquire().await;
        for attempt in 1..=attempts {
            match liveness::report_if_dead(self.transport(), &path).await {
                // The file is still locked, but the kernel may be about to release the lock.
                Ok(false) if attempt < attempts && path.exists() => sleep(LOCK_RETRY_DELAY).await,
                Ok(_) => break,
                Err(error) => {
                    tracing::warn!(%error, path = %path.display(), "cannot report a dead process");
                    return None;
                }
            }
        }
        Some(path)
    }
}

/// An inotify watch that yields the paths of liveness files as their processes close them.
struct CloseEvents<'a> {
    directory: &'a Path,
    cluster: u64,
    /// The inotify file descriptor. It is not a socket, and is wrapped in a `UnixStream` only so
    /// that tokio can wait for it to become readable.
    events: UnixStream,
}

impl<'a> CloseEvents<'a> {
    fn watch(directory: &'a Path, cluster: u64) -> io::Result<Self> {
        let events = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC)?;
        inotify::add_watch(&events, directory, WatchFlags::CLOSE_WRITE)?;
        Ok(Self {
            directory,
            cluster,
            events: UnixStream::from_std(events.into())?,
        })
    }

    /// Waits until at least one liveness file is closed, and returns the paths. Cancellation-safe.
    async fn next(&self) -> io::Result<Vec<PathBuf>> {
        let read = || {
            let mut buffer = [MaybeUninit::uninit(); EVENT_BUFFER_BYTES];
            let mut reader = Reader::new(&self.events, &mut buffer);
            let mut files = Vec::new();
            loop {
                let name = match reader.next() {
                    Ok(event) => event.file_name().map(|name| name.to_bytes().to_owned()),
                    // All pending events have been read. If none was for a liveness file, the next
                    // arm returns `WouldBlock`, which makes `async_io` wait for more events.
                    Err(Errno::WOULDBLOCK) if !files.is_empty() => return Ok(files),
                    Err(error) => return Err(error.into()),
                };
                let liveness_file = name
                    .as_deref()
                    .map(OsStr::from_bytes)
                    .filter(|name| liveness::is_liveness_file(name, self.cluster));
                files.extend(liveness_file.map(|name| self.directory.join(name)));
            }
        };
        self.events.async_io(Interest::READABLE, read).await
    }
}
