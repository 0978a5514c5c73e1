//! Life files: with them, other processes on the same machine learn that a process has died.
//!
//! A connection that closes does not prove that. A proxy can close it, too, and the process behind
//! it works on. So each process that renews a session also has a *life file* with the id of that
//! session, and keeps the file locked. The kernel frees this lock when the process and all its
//! forked copies are gone, in whatever way. A *witness* then reports the death to the cluster, and
//! the next clients get the locks at once, instead of after the TTL.
//!
//! Each client looks for dead processes once, before it uses its first session. So a program that
//! starts again after a crash gets its own old locks. [`Client::witness`] does it all the time.
//!
//! The files are in memory, in `/dev/shm/lockring-UID`, where only the user has access. Each name
//! begins with the number of the cluster. If anything is unusual there, the client works without a
//! life file, and the TTL decides.
//!
//! A copy of a life file is not locked, although its process is alive. So a file also contains its
//! own device and inode, and proves nothing if they are wrong.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use lockring_core::SessionId;
use rustix::fs::{FlockOperation, Mode, OFlags, flock};
use rustix::process::geteuid;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::calls::from_json;
use crate::client::Client;
use crate::connection::Method;
use crate::error::Error;
use crate::retry::Backoff;
use crate::wire::{Closed, route};

/// Changes the directory, which must be on a tmpfs. If this variable is empty, there are no life
/// files.
const DIRECTORY: &str = "LOCKRING_LIFE_DIR";
/// The extension of a life file that is not complete.
const NEW: &str = "new";
/// Maximum number of simultaneous reports.
pub(crate) const REPORTS_MAX: usize = 32;
/// How long the first session of a client waits until the deaths of others are reported.
const LOOKS_WITHIN: Duration = Duration::from_secs(1);
/// Pauses between two reports of the same death.
const PAUSE_FIRST: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The locked life file of a session. When it is dropped, the session counts as that of a dead
/// process: nothing renews it any more.
#[derive(Debug)]
pub(crate) struct LifeFile {
    path: PathBuf,
    locked: File,
}

impl LifeFile {
    fn create(directory: &Path, cluster: u64, session: SessionId) -> io::Result<Self> {
        let path = directory.join(format!("{}{}", prefix(cluster), session.short()));
        let new = path.with_extension(NEW);
        let mut options = File::options();
        let mut file = options
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&new)?;
        let mut complete = || {
            flock(&file, FlockOperation::NonBlockingLockExclusive)?;
            file.write_all(text(session, &file.metadata()?).as_bytes())?;
            // From now on, witnesses see the file.
            fs::rename(&new, &path)
        };
        if let Err(error) = complete() {
            // The file system may be full.
            let _ = fs::remove_file(&new);
            return Err(error);
        }
        Ok(Self { path, locked: file })
    }

    /// Deletes the file after the session has ended.
    pub(crate) fn delete(&self) {
        // A witness may have done this.
        let _ = fs::remove_file(&self.path);
    }

    pub(crate) fn descriptor(&self) -> BorrowedFd<'_> {
        self.locked.as_fd()
    }
}

/// The session of a dead process, and its life file, which stays locked so that no other witness
/// reports the same death. `None` if the process is alive.
fn dead(path: &Path) -> Option<(SessionId, File)> {
    // Opening a FIFO would wait for a writer.
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty()).ok()?);
    let metadata = file.metadata().ok().filter(Metadata::is_file)?;
    flock(&file, FlockOperation::NonBlockingLockExclusive).ok()?;
    let mut found = String::new();
    (&file).take(128).read_to_string(&mut found).ok()?;
    let session = SessionId::parse(found.split(' ').next()?).ok()?;
    (found == text(session, &metadata)).then_some((session, file))
}

/// What the life file of a session contains.
fn text(session: SessionId, file: &Metadata) -> String {
    format!("{session} {} {}", file.dev(), file.ino())
}

/// The beginning of the names of a cluster's life files.
fn prefix(cluster: u64) -> String {
    format!("{cluster:016x}-")
}

/// Whether this is the name of a complete life file of this cluster.
pub(crate) fn is_life_file(name: &OsStr, cluster: u64) -> bool {
    let name = name.as_encoded_bytes();
    name.starts_with(prefix(cluster).as_bytes()) && !name.ends_with(NEW.as_bytes())
}

/// The life files of this cluster.
pub(crate) fn files(directory: &Path, cluster: u64) -> io::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory)?.flatten();
    let ours = entries.filter(|entry| is_life_file(&entry.file_name(), cluster));
    Ok(ours.map(|entry| entry.path()).collect())
}

/// Creates the directory of the life files.
///
/// # Errors
/// If other users have access to it, or on systems without `/dev/shm`.
pub(crate) fn directory() -> io::Result<PathBuf> {
    let directory = match std::env::var_os(DIRECTORY) {
        None => format!("/dev/shm/lockring-{}", geteuid().as_raw()).into(),
        Some(path) if path.is_empty() => return Err(io::Error::other("life files are turned off")),
        Some(path) => PathBuf::from(path),
    };
    create_private(&directory)?;
    Ok(directory)
}

fn create_private(directory: &Path) -> io::Result<()> {
    let mut builder = DirBuilder::new();
    builder.recursive(true).mode(0o700).create(directory)?;
    // Everyone can create files in `/dev/shm`, also with the name of our directory.
    let found = fs::symlink_metadata(directory)?;
    let is_ours = found.is_dir() && found.uid() == geteuid().as_raw();
    if !is_ours || found.mode() & 0o077 != 0 {
        let why = format!("other users have access to {}", directory.display());
        return Err(io::Error::other(why));
    }
    Ok(())
}

impl Client {
    /// Ends the session of a process that is dead, so that its locks are free at once, or after
    /// their lock delay. Repeats this until the cluster has confirmed it, so use a timeout.
    ///
    /// Only report what the kernel knows, for example from `waitpid`. A process that does not
    /// respond may continue later.
    ///
    /// # Errors
    /// [`Error`]: `forbidden` if the session belongs to another access token.
    pub async fn report_death(&self, session: SessionId) -> Result<(), Error> {
        let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX);
        loop {
            let path = route::report_death(session);
            let mut request = self.request_without_key(Method::Delete, path);
            match self.call(&mut request, from_json::<Closed>).await {
                Err(error) if error.session_lost().is_some() => return Ok(()),
                Err(error) if error.is_temporary() => sleep(backoff.next()).await,
                ended => return ended.map(drop),
            }
        }
    }

    /// Creates the life file of a session. For the first one of this client, also reports the
    /// deaths of others, and waits for that for at most a quarter of the session's `lifetime`.
    pub(crate) async fn begin_life(
        &self,
        session: SessionId,
        lifetime: Duration,
    ) -> Option<LifeFile> {
        #[cfg(test)]
        if crate::tests::simulated_nanos().is_some() {
            return None;
        }
        let cluster = self.cluster_number()?;
        let created = async {
            let directory = directory()?;
            let look = async || {
                let files = files(&directory, cluster).unwrap_or_default();
                let within = LOOKS_WITHIN.min(lifetime / 4);
                let _ = timeout(within, self.report_deaths(files)).await;
            };
            self.inner.has_looked.get_or_init(look).await;
            LifeFile::create(&directory, cluster, session)
        };
        let created = created.await;
        created
            .inspect_err(|error| tracing::debug!(%error, "no life file"))
            .ok()
    }

    async fn report_deaths(&self, files: Vec<PathBuf>) {
        let turns = Arc::new(Semaphore::new(REPORTS_MAX));
        let reports = files.into_iter().map(|path| {
            let (client, turns) = (self.clone(), turns.clone());
            async move {
                let _turn = turns.acquire().await;
                client.report_if_dead(&path).await
            }
        });
        reports.collect::<JoinSet<_>>().join_all().await;
    }

    /// Reports the death of the process with this life file, and deletes the file. Returns `false`
    /// if the process is alive, or if another witness reports its death.
    pub(crate) async fn report_if_dead(&self, path: &Path) -> Result<bool, Error> {
        let Some((session, _locked)) = dead(path) else {
            return Ok(false);
        };
        self.report_death(session).await?;
        tracing::info!(session = session.short(), "reported the death of a process");
        let _ = fs::remove_file(path);
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_is_dead_when_its_life_file_is_unlocked() {
        let directory = tempfile::tempdir().unwrap();
        let session = SessionId::from_bits(7);
        let life_file = LifeFile::create(directory.path(), 1, session).unwrap();
        let paths = files(directory.path(), 1).unwrap();
        assert_eq!(paths, std::slice::from_ref(&life_file.path));
        assert!(files(directory.path(), 2).unwrap().is_empty());
        assert!(dead(&paths[0]).is_none());
        drop(life_file);
        let (found, _locked) = dead(&paths[0]).unwrap();
        assert_eq!(found, session);
        assert!(dead(&paths[0]).is_none(), "reported twice");
    }

    #[test]
    fn copies_links_and_fifos_prove_no_death() {
        let directory = tempfile::tempdir().unwrap();
        let life_file = LifeFile::create(directory.path(), 1, SessionId::from_bits(7)).unwrap();
        let [copy, link, fifo] = ["copy", "link", "fifo"].map(|name| directory.path().join(name));
        fs::copy(&life_file.path, &copy).unwrap();
        std::os::unix::fs::symlink(&life_file.path, &link).unwrap();
        let made = std::process::Command::new("mkfifo").arg(&fifo).status();
        assert!(made.unwrap().success());
        drop(life_file);
        for path in [copy, link, fifo] {
            assert!(dead(&path).is_none(), "{path:?}");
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
