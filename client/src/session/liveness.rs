//! Liveness files, which let other processes on the same host detect that a process has died.
//!
//! A closed connection does not prove that a process is dead, because a proxy can close the
//! connection while the process keeps running. Each client that renews sessions therefore lists
//! their IDs in a *liveness file*, and holds an `flock` on that file. The kernel releases the file
//! lock once the process and all its forked children have exited, for whatever reason. A *reaper*
//! then reports the death to the cluster, so that waiting clients acquire the locks immediately
//! instead of after the TTL.
//!
//! A reaper watches for dead processes continuously. In addition, every client scans for them once,
//! before it uses its first session, so that an application that restarts after a crash can
//! reacquire the locks it held.
//!
//! The files are stored in `/dev/shm/lockring-UID`, an in-memory directory that only the current
//! user can access. Each file name starts with the cluster ID. If the directory is unusable or has
//! the wrong owner or permissions, the client runs without a liveness file, and its sessions
//! outlive a crash until their TTL expires.
//!
//! A copy of a liveness file is unlocked even though the process is alive. To detect copies, the
//! first line of each file contains the file's own device and inode numbers, and a file is ignored
//! if they do not match. A process that closes its descriptors also unlocks its file, so the second
//! line identifies the [`process`], and a file is ignored while that process can be seen alive.
//! Each subsequent line contains a session ID, which is overwritten with spaces when the session
//! ends.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use lockring_core::SessionId;
use rustix::fs::{FlockOperation, Mode, OFlags, flock};
use rustix::process::geteuid;
use tokio::sync::{OnceCell, Semaphore};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{Sessions, process, report_death};
use crate::error::Error;
use crate::locked;
use crate::log::log;
use crate::transport::Transport;
use crate::transport::connection::Method;
use crate::wire::route;

/// The environment variable that overrides the directory, which must be on a tmpfs. An empty value
/// disables liveness files.
const DIRECTORY_VARIABLE: &str = "LOCKRING_LIFE_DIR";
/// The extension of a liveness file that is still being created.
const NEW_EXTENSION: &str = "new";
/// The maximum number of files that are checked concurrently, and of concurrent reports per file.
pub(crate) const REPORTS_MAX: usize = 32;
/// The maximum time that a client's first session waits for the initial scan for dead processes.
const SCAN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a file is kept after its creation, even if it lists no session.
const LIFETIME_MIN: Duration = Duration::from_secs(1);
/// The length of a session's line: 32 hex characters and a newline.
const LINE_BYTES: usize = 33;
/// The maximum number of bytes to read from a file, which is enough for 500,000 sessions.
const READ_BYTES_MAX: u64 = 16 << 20;
/// The permission bits that grant access to users other than the owner.
const GROUP_AND_OTHER_BITS: u32 = 0o077;

/// Registers a client's sessions in its liveness file, which is created on demand.
#[derive(Debug, Default)]
pub(crate) struct LivenessRegistry {
    /// Makes the scan for dead processes run only once. Concurrent registrations wait for it.
    initial_scan: OnceCell<()>,
    file: Mutex<Weak<LivenessFile>>,
}

/// A session's line in a liveness file. Dropping the entry removes the line.
#[derive(Debug)]
pub(crate) struct LivenessEntry {
    file: Arc<LivenessFile>,
    /// The offset of the line in the file, or `None` once the session has been removed.
    offset: Mutex<Option<u64>>,
}

/// A liveness file that this process has locked. The file is deleted when its last session ends.
#[derive(Debug)]
struct LivenessFile {
    path: PathBuf,
    /// The open file, which holds the `flock`.
    handle: File,
    lines: Mutex<Lines>,
}

/// Tracks which session lines of a liveness file are in use.
#[derive(Debug)]
struct Lines {
    /// The number of sessions in the file.
    used: usize,
    /// The offsets of blank lines, which can be reused.
    free: Vec<u64>,
    /// The length of the file, which is the offset at which a new line is appended.
    end: u64,
    is_deleted: bool,
}

impl LivenessRegistry {
    /// Reports the dead processes of this host, unless an earlier call has done so.
    pub(crate) async fn scan_once(&self, transport: &Arc<Transport>) {
        #[cfg(test)]
        if crate::tests::simulated_nanos().is_some() {
            return;
        }
        let scan = async || {
            // The scan is best effort. A session that it fails to report expires after its TTL.
            let _ = timeout(SCAN_TIMEOUT, tokio::spawn(report_deaths(transport.clone()))).await;
        };
        self.initial_scan.get_or_init(scan).await;
    }

    /// Adds a session to the client's liveness file. Returns `None` if there is no such file.
    pub(crate) fn register(
        &self,
        sessions: &Sessions,
        session: SessionId,
    ) -> Option<LivenessEntry> {
        #[cfg(test)]
        if crate::tests::simulated_nanos().is_some() {
            return None;
        }
        let cluster = sessions.transport.endpoints.cluster_number()?;
        let keep = |placeholder| {
            let mut work = sessions.start_work();
            sessions.spawn(async move {
                let _ = timeout(LIFETIME_MIN, work.stopped()).await;
                drop(placeholder);
            });
        };
        match self.add_session(directory, cluster, session, keep) {
            Ok(entry) => Some(entry),
            Err(error) => {
                log!(DEBUG, %error, "cannot create a liveness file");
                None
            }
        }
    }

    /// Adds a session to the current file, or to a new one if that has been deleted. For a new
    /// file, `keep` receives a blank entry, so that a caller does not create a file for each lock.
    fn add_session(
        &self,
        directory: impl FnOnce() -> io::Result<PathBuf>,
        cluster: u64,
        session: SessionId,
        keep: impl FnOnce(Option<LivenessEntry>),
    ) -> io::Result<LivenessEntry> {
        let line = format!("{session}\n");
        let mut current = locked(&self.file);
        if let Some(file) = current.upgrade()
            && let Some(entry) = file.add(&line)?
        {
            return Ok(entry);
        }
        let file = Arc::new(LivenessFile::create(&directory()?, cluster, session)?);
        *current = Arc::downgrade(&file);
        let entry = file.add(&line)?.expect("a new file is not deleted");
        keep(file.add(&format!("{:1$}\n", "", LINE_BYTES - 1))?);
        Ok(entry)
    }
}

impl LivenessEntry {
    /// Removes the session from the file. Call this method once the session has ended.
    pub(crate) fn remove(&self) {
        let Some(offset) = locked(&self.offset).take() else {
            return;
        };
        // Ignore write errors. At worst, a reaper reports a session that has already ended, which
        // is harmless.
        let blank = [b' '; LINE_BYTES - 1];
        let _ = self.file.handle.write_all_at(&blank, offset);

        let mut lines = locked(&self.file.lines);
        lines.free.push(offset);
        lines.used -= 1;
        if lines.used == 0 {
            lines.is_deleted = true;
            // If the deletion fails, the file that remains lists no live sessions.
            let _ = fs::remove_file(&self.file.path);
        }
    }

    pub(crate) fn descriptor(&self) -> BorrowedFd<'_> {
        self.file.handle.as_fd()
    }
}

impl Drop for LivenessEntry {
    fn drop(&mut self) {
        // No reaper would report this session while the process is alive, so let it expire.
        self.remove();
    }
}

impl LivenessFile {
    /// Creates a file without sessions. `first` is only used for the file name.
    fn create(directory: &Path, cluster: u64, first: SessionId) -> io::Result<Self> {
        let path = directory.join(format!("{}{}", prefix(cluster), first.short()));
        let temporary_path = path.with_extension(NEW_EXTENSION);
        let mut file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&temporary_path)?;

        let mut lock_and_publish = || {
            flock(&file, FlockOperation::NonBlockingLockExclusive)?;
            let line = identity_line(&file.metadata()?) + &process::own_line().unwrap_or_default();
            file.write_all(line.as_bytes())?;
            // The rename makes the file visible to reapers, so it must come after the file is
            // locked.
            fs::rename(&temporary_path, &path).map(|()| line.len() as u64)
        };
        let end = match lock_and_publish() {
            Ok(end) => end,
            Err(error) => {
                // Do not leave an incomplete file behind, for example when the file system is full.
                let _ = fs::remove_file(&temporary_path);
                return Err(error);
            }
        };

        let lines = Lines {
            used: 0,
            free: Vec::new(),
            end,
            is_deleted: false,
        };
        Ok(Self {
            path,
            handle: file,
            lines: Mutex::new(lines),
        })
    }

    /// Adds a session to the file. Returns `None` if the file has already been deleted.
    fn add(self: &Arc<Self>, line: &str) -> io::Result<Option<LivenessEntry>> {
        let mut lines = locked(&self.lines);
        if lines.is_deleted {
            return Ok(None);
        }

        let offset = lines.free.pop().unwrap_or(lines.end);
        self.handle.write_all_at(line.as_bytes(), offset)?;
        lines.end = lines.end.max(offset + LINE_BYTES as u64);
        lines.used += 1;
        Ok(Some(LivenessEntry {
            file: Arc::clone(self),
            offset: Mutex::new(Some(offset)),
        }))
    }
}

/// Returns the sessions in a liveness file if the file's process is dead. Returns `None` if the
/// process is alive or the file is not a valid liveness file.
///
/// The returned `File` holds the file lock, which prevents another reaper from reporting the same
/// death.
fn sessions_if_dead(path: &Path) -> Option<(Vec<SessionId>, File)> {
    // Without `NONBLOCK`, opening a FIFO would block until it has a writer.
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty()).ok()?);
    let metadata = file.metadata().ok().filter(Metadata::is_file)?;
    flock(&file, FlockOperation::NonBlockingLockExclusive).ok()?;

    let mut text = String::new();
    (&file)
        .take(READ_BYTES_MAX)
        .read_to_string(&mut text)
        .ok()?;
    let text = text.strip_prefix(&identity_line(&metadata))?;
    if text.lines().next().is_some_and(process::is_alive) {
        return None;
    }
    let sessions = text
        .lines()
        .filter_map(|line| SessionId::parse(line).ok())
        .collect();
    Some((sessions, file))
}

/// Returns the first line of a liveness file, which contains the file's device and inode numbers.
fn identity_line(file: &Metadata) -> String {
    format!("{} {}\n", file.dev(), file.ino())
}

/// Returns the file name prefix for a cluster's liveness files.
fn prefix(cluster: u64) -> String {
    format!("{cluster:016x}-")
}

/// Whether `name` is the name of a fully created liveness file for this cluster.
pub(crate) fn is_liveness_file(name: &OsStr, cluster: u64) -> bool {
    let name = name.as_encoded_bytes();
    name.starts_with(prefix(cluster).as_bytes()) && !name.ends_with(NEW_EXTENSION.as_bytes())
}

/// Lists the liveness files for this cluster.
pub(crate) fn files(directory: &Path, cluster: u64) -> io::Result<Vec<PathBuf>> {
    let paths = fs::read_dir(directory)?
        .flatten()
        .filter(|entry| is_liveness_file(&entry.file_name(), cluster))
        .map(|entry| entry.path())
        .collect();
    Ok(paths)
}

/// Deletes the liveness files for this cluster, as far as that is possible.
pub(crate) fn delete_files(cluster: u64) {
    let paths = directory().and_then(|directory| files(&directory, cluster));
    for path in paths.unwrap_or_default() {
        let _ = fs::remove_file(path);
    }
}

/// Returns the directory for liveness files, creating it if necessary.
///
/// # Errors
/// Fails if liveness files are disabled, if the directory is not private to the current user, or if
/// it cannot be created, as on systems without `/dev/shm`.
pub(crate) fn directory() -> io::Result<PathBuf> {
    let directory = match std::env::var_os(DIRECTORY_VARIABLE).map(crate::text::clean_os) {
        None => format!("/dev/shm/lockring-{}", geteuid().as_raw()).into(),
        Some(path) if path.is_empty() => {
            return Err(io::Error::other("liveness files are disabled"));
        }
        Some(path) => PathBuf::from(path),
    };
    create_private(&directory)?;
    Ok(directory)
}

fn create_private(directory: &Path) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)?;
    // `/dev/shm` is world-writable, so another user could have created this path first.
    let metadata = fs::symlink_metadata(directory)?;
    let is_ours = metadata.is_dir() && metadata.uid() == geteuid().as_raw();
    if !is_ours || metadata.mode() & GROUP_AND_OTHER_BITS != 0 {
        let why = format!(
            "{} must be a directory that only the current user can access",
            directory.display()
        );
        return Err(io::Error::other(why));
    }
    Ok(())
}

/// Reports the processes of this cluster that are dead. Ignores errors.
async fn report_deaths(transport: Arc<Transport>) {
    let Ok(directory) = directory() else {
        return;
    };
    // The names of the files start with the cluster ID. Asking for that costs a round trip, so
    // first look whether any process has died at all.
    let mut has_dead_sessions = false;
    for path in fs::read_dir(&directory).into_iter().flatten().flatten() {
        let path = path.path();
        if path.extension().is_none()
            && let Some((sessions, _locked)) = sessions_if_dead(&path)
        {
            // The files of clusters that are gone accumulate, and the search for each writer can
            // read all of `/proc`, so stop at the first file that has sessions.
            has_dead_sessions = !sessions.is_empty();
            if has_dead_sessions {
                break;
            }
            let _ = fs::remove_file(path);
        }
    }
    if !has_dead_sessions {
        return;
    }
    let unknown = route::session(SessionId::from_bits(0));
    let mut request = transport.request(Method::Get, unknown, Vec::new());
    let _ = transport.call(&mut request, |_, _| Ok(())).await;
    let Some(cluster) = transport.endpoints.cluster_number() else {
        return;
    };

    let files = files(&directory, cluster).unwrap_or_default();
    let permits = Arc::new(Semaphore::new(REPORTS_MAX));
    let reports = files.into_iter().map(|path| {
        let transport = transport.clone();
        let permits = permits.clone();
        async move {
            let _permit = permits.acquire().await;
            report_if_dead(&transport, &path).await
        }
    });
    reports.collect::<JoinSet<_>>().join_all().await;
}

/// If the process that owns this liveness file is dead, reports its sessions to the cluster and
/// deletes the file.
///
/// Returns `false` if the process is alive, or if another reaper is already reporting its death.
pub(crate) async fn report_if_dead(transport: &Arc<Transport>, path: &Path) -> Result<bool, Error> {
    let Some((sessions, _locked)) = sessions_if_dead(path) else {
        return Ok(false);
    };
    for chunk in sessions.chunks(REPORTS_MAX) {
        let reports = chunk
            .iter()
            .map(|id| report_death(transport.clone(), *id))
            .collect::<JoinSet<_>>();
        for result in reports.join_all().await {
            result?;
        }
    }

    if let Some(first) = sessions.first() {
        let session = first.short();
        let sessions = sessions.len();
        log!(INFO, session, sessions, "reported a dead process");
    }
    // If the deletion fails, a later scan reports the sessions again, which is harmless.
    let _ = fs::remove_file(path);
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes an unlocked liveness file for the process that `line` identifies.
    fn write_unlocked(path: &Path, line: &str) {
        let identity = identity_line(&File::create(path).unwrap().metadata().unwrap());
        let session = SessionId::from_bits(8);
        fs::write(path, format!("{identity}{line}{session}\n")).unwrap();
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn process_that_has_closed_its_descriptors_is_not_dead() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        write_unlocked(&path, &process::own_line().unwrap());
        assert!(sessions_if_dead(&path).is_none());
    }

    #[test]
    fn process_is_dead_when_its_liveness_file_is_unlocked() {
        let directory = tempfile::tempdir().unwrap();
        let registry = LivenessRegistry::default();
        let session = SessionId::from_bits;
        let path = || Ok(directory.path().to_owned());
        let add_session = |bits| registry.add_session(path, 1, session(bits), drop).unwrap();
        let ended = add_session(7);
        let alive = add_session(8);
        ended.remove();
        let paths = files(directory.path(), 1).unwrap();
        assert_eq!(paths, std::slice::from_ref(&alive.file.path));
        assert!(files(directory.path(), 2).unwrap().is_empty());
        assert!(sessions_if_dead(&paths[0]).is_none());
        drop((ended, alive));
        write_unlocked(&paths[0], "");
        let (sessions, _locked) = sessions_if_dead(&paths[0]).unwrap();
        assert_eq!(sessions, [session(8)]);
        assert!(sessions_if_dead(&paths[0]).is_none(), "reported twice");
    }

    #[test]
    fn liveness_file_is_deleted_with_its_last_session() {
        let directory = tempfile::tempdir().unwrap();
        let registry = LivenessRegistry::default();
        let path = || Ok(directory.path().to_owned());
        let add_session = || registry.add_session(path, 1, SessionId::from_bits(7), drop);
        let count = || files(directory.path(), 1).unwrap().len();
        let first = add_session().unwrap();
        first.remove();
        assert_eq!(count(), 0);
        let _second = add_session().unwrap();
        assert_eq!(count(), 1);
    }

    #[test]
    fn copies_links_and_fifos_prove_no_death() {
        let directory = tempfile::tempdir().unwrap();
        let original = directory.path().join("original");
        write_unlocked(&original, "");
        let copy = directory.path().join("copy");
        let link = directory.path().join("link");
        let fifo = directory.path().join("fifo");
        fs::copy(&original, &copy).unwrap();
        std::os::unix::fs::symlink(&original, &link).unwrap();
        rustix::fs::mkfifoat(rustix::fs::CWD, &fifo, rustix::fs::Mode::RWXU).unwrap();
        for path in [copy, link, fifo] {
            assert!(sessions_if_dead(&path).is_none(), "{path:?}");
        }
    }

    #[test]
    fn directory_to_which_others_have_access_is_not_used() {
        let directory = tempfile::tempdir().unwrap();
        create_private(&directory.path().join("new")).unwrap();
        let open = directory.path().join("open");
        DirBuilder::new().mode(0o755).create(&open).unwrap();
        assert!(create_private(&open).is_err());
        let link = directory.path().join("link");
        std::os::unix::fs::symlink("new", &link).unwrap();
        assert!(create_private(&link).is_err());
    }
}
