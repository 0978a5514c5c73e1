//! Offline disaster recovery, for `lockring restore` and `lockring recover`.
//!
//! Both commands create the data directory of a new single-node cluster while the node is stopped.
//! A restore starts from a backup. A recovery starts from the data of a surviving node whose
//! cluster has lost its quorum, or whose data has an earlier format.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::ops::RangeInclusive;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use lockring_core::{Event, Machine, NodeId, Reason};

use super::generation;
use crate::config::{self, Config};
use crate::consensus::{Member, SavedState, inspect_backup};
use crate::migration::convert_history;
use crate::network::ClusterIncarnation;
use crate::storage::disk::{Disk, RealDisk};
use crate::storage::history::{History, Options};
use crate::storage::identity::has_raft_state;
use crate::storage::{
    DirectoryLock, HISTORY_DIR, IdentityError, IdentityFile, LockError, SNAPSHOTS_DIR, WAL_DIR,
};

/// The name of the identity file in a data directory.
const IDENTITY_FILE: &str = "identity";

/// The subdirectory in which a recovery stages the new data before replacing the old data.
const STAGING_DIR: &str = "recovered";

/// The connect timeout and the read timeout for probing whether a node is running.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A summary of the state in a backup or a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contents {
    /// The cluster that the data belongs to.
    cluster_incarnation: ClusterIncarnation,
    /// The latest revision.
    pub revision: u64,
    /// The number of locks in use.
    pub locks: u64,
    /// The number of sessions.
    pub sessions: u64,
    /// The number of checkpoints.
    pub checkpoints: u64,
}

/// Why data cannot be restored or recovered.
#[derive(Debug, thiserror::Error)]
pub enum DataError {
    /// A precondition of the command is not met, as the message explains. Nothing was changed.
    #[error("{0}")]
    Usage(String),
    /// The directory cannot be locked, usually because another process uses it.
    #[error(transparent)]
    Directory(#[from] LockError),
    /// The directory has no readable identity file.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// A file cannot be read or written.
    #[error("{what} {}: {source}", path.display())]
    Io {
        /// The operation that failed, such as "cannot read".
        what: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

fn real_disk() -> Arc<dyn Disk> {
    Arc::new(RealDisk)
}

/// Returns a function for `map_err` that adds the failed operation and the path to an I/O error.
fn io_error<'a>(what: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> DataError + 'a {
    move |source| DataError::Io {
        what,
        path: path.to_owned(),
        source,
    }
}

impl Contents {
    fn of(saved: &SavedState) -> Self {
        let counts = saved.machine.counts();
        Self {
            cluster_incarnation: saved.cluster_incarnation(),
            revision: saved.machine.revision(),
            locks: counts.locks as u64,
            sessions: counts.sessions as u64,
            checkpoints: counts.checkpoints as u64,
        }
    }

    /// Checks whether this backup may overwrite the file at `path`, and returns the reason if it
    /// may not.
    ///
    /// A file that is missing, damaged or not a backup may be overwritten. A backup of a different
    /// cluster, a more recent backup, and a file that cannot be examined may not.
    #[must_use]
    pub fn refusal_to_overwrite(&self, path: &Path) -> Option<String> {
        match Self::of_backup(path) {
            Ok(existing) => existing.refusal_to_replace(self),
            Err(DataError::Io { source, .. }) if source.kind() == io::ErrorKind::InvalidData => {
                None
            }
            Err(error) => path.exists().then(|| error.to_string()),
        }
    }

    fn refusal_to_replace(&self, newer: &Self) -> Option<String> {
        if self.cluster_incarnation.number != newer.cluster_incarnation.number {
            return Some("it is a backup of a different cluster".to_owned());
        }
        let version =
            |contents: &Self| (contents.cluster_incarnation.generation, contents.revision);
        if version(self) <= version(newer) {
            return None;
        }
        let revision = self.revision;
        let newer = newer.revision;
        Some(format!(
            "it is at revision {revision}, but the cluster is only at revision {newer}"
        ))
    }

    /// Verifies the checksums of a backup, and returns its summary.
    ///
    /// # Errors
    /// Fails if the backup is unreadable or corrupt.
    pub fn of_backup(path: &Path) -> Result<Self, DataError> {
        let (cluster_incarnation, summary) =
            inspect_backup(path).map_err(io_error("cannot read the backup", path))?;
        Ok(Self {
            cluster_incarnation,
            revision: summary.revision,
            locks: summary.locks,
            sessions: summary.sessions,
            checkpoints: summary.checkpoints,
        })
    }
}

/// How to restore a backup.
#[derive(Clone, Copy, Debug)]
pub struct RestoreOptions {
    /// Whether to end the sessions in the backup. The reason is recorded in the event history.
    pub end_sessions: bool,
    /// Whether this is a trial restore, which only tests the backup. The original cluster may keep
    /// running during a trial, so the new cluster must use different addresses.
    pub is_trial: bool,
    /// Whether the operator confirms that this host's clock is right, although the backup is ahead.
    pub is_data_ahead: bool,
}

/// Creates the data directory of a new cluster from a backup. This node is the new cluster's only
/// member.
///
/// Returns a summary of the backup, and the result of calling `describe` with the restored state.
///
/// # Errors
/// Returns a [`DataError`] if the backup or the directory is unusable, or if a safety check fails,
/// for example because a node of the original cluster is still running.
pub fn restore<T>(
    config: &Config,
    backup: &Path,
    options: RestoreOptions,
    describe: impl FnOnce(&Machine) -> T,
) -> Result<(Contents, T), DataError> {
    let Config { cluster, node } = config;
    let dir = &node.data_dir;
    let member = cluster.member(node.id).ok_or_else(|| {
        let why = "is not listed in `members` in the configuration";
        DataError::Usage(format!("node {} {why}", node.id))
    })?;

    let mut saved =
        SavedState::from_backup(backup).map_err(io_error("cannot read the backup", backup))?;
    let contents = Contents::of(&saved);
    if options.is_trial {
        check_trial(member, &saved)?;
    } else {
        check_cluster_stopped(config, &saved)?;
    }

    let _lock = DirectoryLock::acquire(dir)?;
    let has_raft_state = has_raft_state(&RealDisk, dir).map_err(io_error("cannot read", dir))?;
    if has_raft_state || dir.join(IDENTITY_FILE).exists() {
        let why = "already contains data; restore the backup into an empty directory";
        return Err(DataError::Usage(format!("{} {why}", dir.display())));
    }

    let wall_ms = generation::wait(&saved, options.is_data_ahead).map_err(DataError::Usage)?;
    let write = || {
        if options.end_sessions {
            let reason = format!("restored from the backup of revision {}", contents.revision);
            let reason = Reason::parse(&reason).expect("it is a short text");
            let events = saved.end_all_sessions(&reason);
            record_history(dir, contents.revision, saved.machine.revision(), &events)?;
        }

        let cluster_incarnation = if options.is_trial {
            // A cluster incarnation identifies a cluster and its restores. Create a new one instead
            // of the successor of the backup's incarnation, so that the nodes of the original
            // cluster ignore the trial cluster.
            ClusterIncarnation::new(wall_ms)
        } else {
            saved.cluster_incarnation().next(wall_ms)
        };
        let member = Member {
            api: member.api.clone(),
            peer: member.peer.clone(),
            incarnation: rand::random(),
            cluster_incarnation,
            ..Member::default()
        };

        let identity = IdentityFile::new(&cluster.id, node.id, member.incarnation);
        let machine = saved.create_cluster(real_disk(), dir, node.id, member)?;
        identity.install(&RealDisk, dir).map(|()| machine)
    };

    let machine = write().map_err(io_error("cannot write to", dir))?;
    Ok((contents, describe(&machine)))
}

/// Sets the process's umask so that only the owner can access new files. A node's data contains
/// session IDs, which are credentials.
pub fn make_new_files_private() {
    rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
}

/// Checks that no node of the old cluster is running.
fn check_cluster_stopped(config: &Config, saved: &SavedState) -> Result<(), DataError> {
    let Config { cluster, node } = config;
    // Members may have moved or joined since the backup was taken or the configuration was written,
    // so check the addresses from both sources.
    let in_backup = saved
        .members
        .iter()
        .map(|(id, member)| (*id, &*member.peer));
    let configured = cluster
        .members
        .iter()
        .map(|member| (member.id, &*member.peer));
    let addresses = in_backup.chain(configured);
    let dialled = |peer| node.dial.get(peer).map_or(peer, String::as_str);
    check_stopped(node.id, addresses.map(|(id, peer)| (id, dialled(peer)))).map_err(|running| {
        let trial =
            "To test the backup without affecting the cluster, use different addresses and --trial";
        DataError::Usage(format!("{running}. {trial}"))
    })
}

/// Checks that no client or node of the old cluster can reach the new one by mistake.
fn check_trial(new: &config::Member, saved: &SavedState) -> Result<(), DataError> {
    match saved
        .members
        .iter()
        .find(|(_, member)| member.api == new.api || member.peer == new.peer)
    {
        None => Ok(()),
        Some((id, Member { api, peer, .. })) => Err(DataError::Usage(format!(
            "a trial restore must not reuse the original cluster's addresses: its node {id} uses \
             {api} and {peer}"
        ))),
    }
}

/// Checks that none of `members` is running, because two clusters with the same members would grant
/// the same locks.
///
/// This includes node `id`, whose data is being replaced: it may still be running on another host
/// with its old data. The check cannot detect a node that is frozen or unreachable.
fn check_stopped<'a>(
    id: NodeId,
    members: impl Iterator<Item = (NodeId, &'a str)>,
) -> Result<(), DataError> {
    // Check this node last. If other nodes are running as well, the error should be about them,
    // because advising the operator to stop this node would usually be wrong.
    let mut members: Vec<_> = members.collect();
    members.sort_by_key(|(member, _)| *member == id);
    let is_running = |(_, peer): &(NodeId, &str)| {
        peer.to_socket_addrs()
            .is_ok_and(|mut addresses| addresses.any(|address| probe(address).is_ok()))
    };
    match members.into_iter().find(is_running) {
        None => Ok(()),
        Some((running, peer)) if running == id => Err(DataError::Usage(format!(
            "node {id} is already running at {peer}. Stop it first"
        ))),
        Some((running, peer)) => Err(DataError::Usage(format!(
            "node {running} is running at {peer}. If the cluster still has a quorum, restart this \
             node instead, and run `lockring cluster replace {id}` if its data is lost. Otherwise, \
             stop node {running} first"
        ))),
    }
}

/// Succeeds if a node responds at `address`. Establishing a connection is not enough, because a
/// proxy can accept connections even though the node behind it is down.
fn probe(address: SocketAddr) -> io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&address, PROBE_TIMEOUT)?;
    stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
    // Send one arbitrary byte, and expect at least one byte in return. A node without TLS sends its
    // first handshake message in any case. A node with TLS rejects the byte with a TLS alert.
    stream.write_all(&[0])?;
    stream.read_exact(&mut [0])
}

/// Writes `events` to the event history in `dir`, as the events between the revisions `after` and
/// `up_to`. Returns the last revision that the history had before.
fn record_history(dir: &Path, after: u64, up_to: u64, events: &[Event]) -> io::Result<u64> {
    // The node's limits are not known here, so delete nothing.
    let options = Options {
        events_max: u32::MAX.into(),
        age_ms_max: u64::MAX,
        ..Options::default()
    };
    let history = History::open(&dir.join(HISTORY_DIR), options)?;
    let recorded = history.sync().map_err(io::Error::other)?;
    history
        .record_all(after, up_to, events)
        .map_err(io::Error::other)?;
    Ok(recorded)
}

/// The data of a surviving node whose cluster has lost its quorum.
#[derive(Debug)]
pub struct Survivor {
    /// The name of the cluster.
    pub cluster: String,
    /// The ID of the node.
    pub id: NodeId,
    /// The IDs of the cluster's other members.
    pub others: Vec<NodeId>,
    /// A summary of the state in the data directory.
    pub contents: Contents,
    /// The time of the node's last log entry, in Unix milliseconds. `None` if no entry after the
    /// latest snapshot contains a timestamp.
    pub latest_ms: Option<u64>,
    /// The Raft term of the node's last log entry.
    pub term: u64,
    /// If the end of the node's Raft log may be missing, the reason why.
    pub lost_end: Option<String>,
    /// The node's own membership entry. The caller may change its addresses before the recovery.
    pub member: Member,
    /// Whether the data has an earlier format, from which the recovery migrates it.
    pub has_earlier_format: bool,
    dir: PathBuf,
    saved: SavedState,
    _lock: DirectoryLock,
}

impl Survivor {
    /// Locks and reads the data directory of a stopped node. If a previous recovery was
    /// interrupted, completes that recovery first.
    ///
    /// # Errors
    /// Returns a [`DataError`] if the directory is in use or unreadable, or if the node was not a
    /// member of its cluster.
    pub fn open(dir: &Path) -> Result<Self, DataError> {
        if !dir.is_dir() {
            let message = format!("{} is not a directory", dir.display());
            return Err(DataError::Usage(message));
        }

        let lock = DirectoryLock::acquire(dir)?;
        finish_recovery(dir).map_err(io_error("cannot write to", dir))?;
        let (cluster, id, has_earlier_format) = match IdentityFile::read(&RealDisk, dir) {
            Ok(identity) => (identity.cluster, identity.node, false),
            Err(IdentityError::EarlierFormat { cluster, node, .. }) => (cluster, node, true),
            Err(error) => return Err(error.into()),
        };
        let saved =
            SavedState::from_directory(&real_disk(), dir).map_err(io_error("cannot read", dir))?;

        let lost_end = saved.lost_end.clone();
        let Some(member) = saved.members.get(&id).cloned() else {
            let why = lost_end.unwrap_or_else(|| format!("node {id} was not a member"));
            let message = format!("there is nothing to recover: {why}");
            return Err(DataError::Usage(message));
        };

        let others = saved.members.keys().copied().filter(|other| *other != id);
        Ok(Self {
            others: others.collect(),
            contents: Contents::of(&saved),
            latest_ms: Some(saved.wall_ms).filter(|ms| *ms > 0),
            term: saved.term(),
            lost_end,
            cluster,
            id,
            dir: dir.to_owned(),
            member,
            has_earlier_format,
            saved,
            _lock: lock,
        })
    }

    /// Converts the data directory into that of a new cluster, with this node as the only member.
    /// For `is_data_ahead`, see [`RestoreOptions::is_data_ahead`].
    ///
    /// # Errors
    /// Fails if a member is still running, the host's clock is too far behind the data, disk I/O
    /// fails, or part of the old data cannot be moved.
    pub fn recover(self, is_data_ahead: bool) -> Result<Recovered, DataError> {
        let peers = self
            .saved
            .members
            .iter()
            .map(|(id, member)| (*id, &*member.peer));
        check_stopped(self.id, peers)?;

        let dir = &self.dir;
        let history = dir.join(HISTORY_DIR);
        let converts_history = self.has_earlier_format && history.exists();
        // The recovery renames these directories, so reject the cases in which that cannot work
        // before anything is changed.
        let parts = [WAL_DIR, SNAPSHOTS_DIR].map(|name| dir.join(name));
        for part in parts.iter().chain(converts_history.then_some(&history)) {
            if part.is_symlink() && !part.exists() {
                return Err(DataError::Usage(format!(
                    "the target of the symbolic link {} is missing. Mount its volume, or delete \
                     the link",
                    part.display()
                )));
            }
            if part.exists()
                && RealDisk::is_mount_point(part).map_err(io_error("cannot read", part))?
            {
                return Err(DataError::Usage(format!(
                    "{} is a mount point and cannot be replaced. Copy {} and recover the copy",
                    part.display(),
                    dir.display()
                )));
            }
        }

        let wall_ms = generation::wait(&self.saved, is_data_ahead).map_err(DataError::Usage)?;
        let new = dir.join(STAGING_DIR);
        let incarnation = rand::random();
        let member = Member {
            incarnation,
            cluster_incarnation: self.member.cluster_incarnation.next(wall_ms),
            ..self.member
        };

        if new.exists() {
            // This directory is left over from an interrupted recovery. Its data is incomplete,
            // because `open` would otherwise have finished that recovery.
            fs::remove_dir_all(&new).map_err(io_error("cannot write to", dir))?;
        }
        let lost_history = if self.has_earlier_format {
            stage_history(&history, &new, &self.saved)?
        } else {
            None
        };

        let replace = || {
            self.saved
                .create_cluster(real_disk(), &new, self.id, member)?;
            IdentityFile::new(&self.cluster, self.id, incarnation).install(&RealDisk, &new)?;
            finish_recovery(dir)
        };
        let old = replace().map_err(io_error("cannot write to", dir))?;
        Ok(Recovered {
            old_data_dir: old.expect("the new data is complete"),
            lost_history,
        })
    }
}

/// The result of [`Survivor::recover`].
#[derive(Debug)]
pub struct Recovered {
    /// The directory to which the old data was moved.
    pub old_data_dir: PathBuf,
    /// The revisions that are missing at the end of a migrated history.
    pub lost_history: Option<RangeInclusive<u64>>,
}

/// Converts a history in an earlier format, if it exists, and writes it to the staging directory
/// `new`. Adds the latest events from the log, which the node may not have stored before it
/// stopped.
///
/// Returns the revisions that neither contains. sled silently discards everything after a damaged
/// part of its file.
fn stage_history(
    history: &Path,
    new: &Path,
    saved: &SavedState,
) -> Result<Option<RangeInclusive<u64>>, DataError> {
    RealDisk
        .create_dir(new)
        .map_err(io_error("cannot create", new))?;
    if history.exists() {
        convert_history(history, &new.join(HISTORY_DIR)).map_err(|error| {
            let advice = "To continue without the earlier events, move that directory elsewhere";
            let error = io::Error::other(format!("{error}. {advice}"));
            io_error("cannot migrate the event history", history)(error)
        })?;
    }
    let revision = saved.machine.revision();
    let recorded = record_history(new, saved.snapshot_revision, revision, &saved.events)
        .map_err(io_error("cannot write to", new))?;
    Ok(Some(recorded + 1..=saved.snapshot_revision).filter(|lost| !lost.is_empty()))
}

/// Replaces a node's data with the data staged by a recovery, if the staged data is complete.
/// Returns the directory to which the old data was moved, or `None` if there was nothing to do.
///
/// The replacement takes multiple renames, and can be resumed after a crash at any point. Every
/// node therefore calls this function at startup, before it opens its data.
pub(super) fn finish_recovery(dir: &Path) -> io::Result<Option<PathBuf>> {
    let new = dir.join(STAGING_DIR);
    // The staged identity file is the commit marker. It is written last, so its presence means that
    // the staged data is complete. It is also moved last, so it remains present until the recovery
    // has finished.
    let Ok(identity) = fs::metadata(new.join(IDENTITY_FILE)) else {
        return Ok(None);
    };

    // Name the directory after the identity file's modification time, so that a resumed recovery
    // uses the same directory.
    let old = dir.join(format!("before-recovery-{}", identity.mtime()));
    fs::create_dir_all(&old)?;
    for name in [WAL_DIR, SNAPSHOTS_DIR, HISTORY_DIR, IDENTITY_FILE] {
        if new.join(name).exists() {
            if dir.join(name).exists() {
                fs::rename(dir.join(name), old.join(name))?;
            }
            fs::rename(new.join(name), dir.join(name))?;
        }
    }
    fs::remove_dir(new)?;
    File::open(dir)?.sync_all()?;
    Ok(Some(old))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::thread;

    use super::*;

    const PARTS: [&str; 4] = [WAL_DIR, SNAPSHOTS_DIR, HISTORY_DIR, IDENTITY_FILE];

    fn write(dir: &Path, content: &str) {
        fs::create_dir_all(dir).unwrap();
        for part in PARTS {
            fs::write(dir.join(part), content).unwrap();
        }
    }

    #[test]
    fn interrupted_recovery_is_finished() {
        // Simulate an interruption after each rename. For each part, a recovery first moves the old
        // version away, and then moves the new version into place.
        let moves: Vec<_> = PARTS
            .iter()
            .flat_map(|part| [("", *part), (STAGING_DIR, *part)])
            .collect();

        for done in 0..=moves.len() {
            let dir = tempfile::tempdir().unwrap();
            let dir = dir.path();
            let new = dir.join(STAGING_DIR);
            write(dir, "old");
            write(&new, "new");

            let finished = |dir: &Path| finish_recovery(dir).unwrap();
            let written = fs::metadata(new.join(IDENTITY_FILE)).unwrap().mtime();
            let old = dir.join(format!("before-recovery-{written}"));
            fs::create_dir(&old).unwrap();
            for (from, part) in &moves[..done] {
                let to = if from.is_empty() { old.as_path() } else { dir };
                fs::rename(dir.join(from).join(part), to.join(part)).unwrap();
            }

            let all_moved = done == moves.len();
            assert_eq!(finished(dir), (!all_moved).then(|| old.clone()));
            for part in PARTS {
                assert_eq!(fs::read_to_string(dir.join(part)).unwrap(), "new");
                assert_eq!(fs::read_to_string(old.join(part)).unwrap(), "old");
            }
            assert_eq!(finished(dir), None);
        }
    }

    #[test]
    fn missing_log_is_refused_and_not_created() {
        let dir = tempfile::tempdir().unwrap();
        let identity = IdentityFile::new("home", 1, 7);
        identity.install(&RealDisk, dir.path()).unwrap();
        let refused = Survivor::open(dir.path()).unwrap_err();
        assert!(
            refused.to_string().contains("the Raft log is missing"),
            "{refused}"
        );
        assert!(!dir.path().join(WAL_DIR).exists());
        assert!(!dir.path().join(SNAPSHOTS_DIR).exists());
    }

    #[test]
    fn old_process_of_the_same_node_is_found() {
        let old = TcpListener::bind("127.0.0.1:0").unwrap();
        let peer = old.local_addr().unwrap().to_string();
        let peer = peer.as_str();
        let answer = thread::spawn(move || {
            for _ in 0..2 {
                let (mut stream, _) = old.accept().unwrap();
                stream.read_exact(&mut [0]).unwrap();
                stream.write_all(&[0]).unwrap();
            }
        });
        let refused = check_stopped(1, [(1, peer)].into_iter()).unwrap_err();
        assert!(refused.to_string().contains("already running"), "{refused}");
        // If another node is running, too, the error is about that one.
        let refused = check_stopped(1, [(1, peer), (2, peer)].into_iter()).unwrap_err();
        let refused = refused.to_string();
        assert!(refused.starts_with("node 2 is running"), "{refused}");
        answer.join().unwrap();
    }

    #[test]
    fn incomplete_new_data_is_not_used() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), "old");
        let new = dir.path().join(STAGING_DIR);
        write(&new, "new");
        fs::remove_file(new.join(IDENTITY_FILE)).unwrap();
        assert_eq!(finish_recovery(dir.path()).unwrap(), None);
        for part in PARTS {
            assert_eq!(fs::read_to_string(dir.path().join(part)).unwrap(), "old");
        }
    }
}
