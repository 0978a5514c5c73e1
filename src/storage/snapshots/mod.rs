//! Stores snapshots of the state machine as files.
//!
//! Log entries are deleted once a snapshot covers them, after which a node cannot start without the
//! snapshot. A file is written under a temporary name, fsynced and then renamed, so a file that has
//! its final name is complete. Every chunk has a checksum, and the trailer contains the total
//! length. If the latest snapshot is corrupt, the caller decides whether to fall back to an older
//! snapshot, because that depends on which entries are still in the log.
//!
//! ```text
//! 00000000000000004711-<id>.snapshot   complete
//! 00000000000000005000-<id>.writing    unfinished, deleted by the next open
//! 00000000000000005000-<id>.part       being received from another node, can be resumed
//! ```
//! All calls block; async callers use `spawn_blocking`.

mod file;
mod incoming;

#[cfg(test)]
mod tests;

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::disk::{BYTES_PER_SYNC, Disk};
use super::identity::has_raft_state;

pub use self::file::{Sink, SnapshotReader, encode};
pub use self::incoming::IncomingSnapshot;

/// The maximum length of a snapshot ID, in bytes.
pub const ID_BYTES_MAX: usize = 128;

/// The space that a new snapshot leaves for the Raft log, which is still being written, if `free`
/// bytes are free. On a nearly full disk, the snapshot may use most of the space, because only a
/// snapshot allows the log to shrink.
fn log_room(free: u64) -> u64 {
    (free / 4).min(32 << 20)
}

/// The file name suffixes, which the module documentation describes.
const COMPLETE: &str = ".snapshot";
const WRITING: &str = ".writing";
const PART: &str = ".part";

/// The name of a snapshot: the index of its last log entry, and a unique ID.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SnapshotName {
    /// The index of the last log entry that the snapshot covers.
    pub index: u64,
    id: String,
}

/// Why a snapshot cannot be written, received or read.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The snapshot ID cannot be used in a file name.
    #[error("snapshot ID must be 1 to {ID_BYTES_MAX} characters of A-Z a-z 0-9 . _ -, got {id:?}")]
    Id {
        /// The invalid ID.
        id: String,
    },
    /// The file is corrupt.
    #[error("snapshot {} is corrupt at byte {offset}: {reason}", path.display())]
    Corrupt {
        /// The path of the snapshot file.
        path: PathBuf,
        /// The byte offset at which the corruption was detected.
        offset: u64,
        /// What is wrong.
        reason: &'static str,
    },
    /// A disk operation failed.
    #[error("{operation} {}: {source}", path.display())]
    Io {
        /// The failed operation.
        operation: &'static str,
        /// The file or directory on which the operation failed.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

/// The result of [`Snapshots::latest`].
#[derive(Debug, Default)]
pub struct LatestSnapshot {
    /// The latest snapshot whose checksums are all correct, if there is one.
    pub valid: Option<SnapshotReader>,
    /// One error for each corrupt snapshot that is newer than `valid`, latest first.
    pub corrupt: Vec<SnapshotError>,
}

/// A handle to the directory that contains the snapshot files.
#[derive(Clone, Debug)]
pub struct Snapshots {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
}

impl SnapshotName {
    /// Creates a name from its parts.
    ///
    /// # Errors
    /// Returns an error if the ID is empty, is too long, or contains characters other than ASCII
    /// letters, digits, `.`, `_` and `-`.
    pub fn parse(index: u64, id: &str) -> Result<Self, SnapshotError> {
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if id.is_empty() || id.len() > ID_BYTES_MAX || !id.bytes().all(allowed) {
            return Err(SnapshotError::Id { id: id.to_owned() });
        }
        Ok(Self {
            index,
            id: id.to_owned(),
        })
    }

    /// Returns the snapshot ID.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    fn of_file(name: &str, suffix: &str) -> Option<Self> {
        let (index, id) = name.strip_suffix(suffix)?.split_once('-')?;
        Self::parse(index.parse().ok()?, id).ok()
    }
}

impl fmt::Display for SnapshotName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:020}-{}", self.index, self.id)
    }
}

impl Snapshots {
    /// Opens the snapshot directory, creating it if necessary. Deletes unfinished `.writing` files.
    ///
    /// # Errors
    /// Returns an error if a disk operation fails.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path) -> Result<Self, SnapshotError> {
        disk.create_dir(dir).map_err(failed("creating", dir))?;
        for name in disk.list(dir).map_err(failed("listing", dir))? {
            if name.ends_with(WRITING) {
                let path = dir.join(name);
                disk.remove(&path).map_err(failed("removing", &path))?;
            }
        }
        let dir = dir.to_path_buf();
        Ok(Self { disk, dir })
    }

    /// Opens an existing directory for reading. Unlike [`Snapshots::open`], this changes no files.
    #[must_use]
    pub fn read_only(disk: Arc<dyn Disk>, dir: &Path) -> Self {
        let dir = dir.to_path_buf();
        Self { disk, dir }
    }

    /// Lists the complete snapshots, oldest first.
    ///
    /// # Errors
    /// Returns an error if a disk operation fails.
    pub fn list(&self) -> Result<Vec<SnapshotName>, SnapshotError> {
        self.list_with_suffix(COMPLETE)
    }

    /// Whether there is no complete snapshot, although the data directory has not been wiped.
    #[must_use]
    pub fn is_missing(&self) -> bool {
        let is_empty = match self.list() {
            Ok(names) => names.is_empty(),
            Err(SnapshotError::Io { source, .. }) => source.kind() == io::ErrorKind::NotFound,
            Err(_) => false,
        };
        let is_in_use = |data_dir| has_raft_state(&*self.disk, data_dir).unwrap_or(false);
        is_empty && self.dir.parent().is_some_and(is_in_use)
    }

    /// Durably writes a snapshot. See [`encode`] for `meta` and `payload`.
    ///
    /// # Errors
    /// Returns an error if a disk operation fails, or if the snapshot would leave too little space
    /// for the Raft log. The unfinished file is then deleted. If only the last step has failed, the
    /// complete snapshot may exist anyway.
    pub fn write(
        &self,
        name: &SnapshotName,
        meta: &[u8],
        payload: impl FnOnce(Sink<'_>),
    ) -> Result<(), SnapshotError> {
        let path = self.path(name, WRITING);
        let written = self
            .write_file(&path, meta, payload)
            .map_err(failed("writing", &path))
            .and_then(|()| self.publish(name, WRITING));
        if written.is_err() {
            // If the file exists but cannot be deleted, the next `open` deletes it.
            let _ = self.disk.remove(&path);
        }
        written
    }

    fn write_file(
        &self,
        path: &Path,
        meta: &[u8],
        payload: impl FnOnce(Sink<'_>),
    ) -> io::Result<()> {
        self.recreate_dir()?;
        let log_room = log_room(self.disk.free_bytes(&self.dir)?);
        let file = self.disk.create(path)?;

        let mut end = 0;
        let mut synced = 0;
        encode(meta, payload, |bytes| {
            let length = bytes.len() as u64;
            if self.disk.free_bytes(&self.dir)? < length + log_room {
                let why = "not enough disk space for a snapshot";
                return Err(io::Error::new(io::ErrorKind::StorageFull, why));
            }
            file.write_at(&bytes, end)?;
            end += length;
            if end - synced >= BYTES_PER_SYNC {
                file.sync_data()?;
                synced = end;
            }
            Ok(())
        })?;
        file.sync_data()
    }

    /// Opens a snapshot for reading. This checks its header; each chunk is checked when it is read.
    ///
    /// # Errors
    /// Returns an error if a disk operation fails, or the header is corrupt.
    pub fn read(&self, name: &SnapshotName) -> Result<SnapshotReader, SnapshotError> {
        let path = self.path(name, COMPLETE);
        let file = self.disk.open(&path).map_err(failed("opening", &path))?;
        SnapshotReader::new(name.clone(), path, file)
    }

    /// Finds the latest valid snapshot. Reads the entire file to verify its checksums.
    ///
    /// # Errors
    /// Returns an error if a disk operation fails.
    pub fn latest(&self) -> Result<LatestSnapshot, SnapshotError> {
        let mut latest = LatestSnapshot::default();
        for name in self.list()?.iter().rev() {
            match self
                .read(name)
                .and_then(|mut reader| reader.check().map(|()| reader))
            {
                Ok(reader) => {
                    latest.valid = Some(reader);
                    break;
                }
                Err(corrupt @ SnapshotError::Corrupt { .. }) => latest.corrupt.push(corrupt),
                Err(error) => return Err(error),
            }
        }
        Ok(latest)
    }

    /// Deletes every other snapshot whose index is at most that of `name`, including partially
    /// received snapshots.
    ///
    /// # Errors
    /// Returns an error if a disk operation fails. The next call deletes the remaining files.
    pub fn remove_replaced_by(&self, name: &SnapshotName) -> Result<(), SnapshotError> {
        for suffix in [COMPLETE, PART] {
            self.remove(suffix, |old| old.index <= name.index && old != name)?;
        }
        self.sync()
    }

    fn remove(
        &self,
        suffix: &str,
        selected: impl Fn(&SnapshotName) -> bool,
    ) -> Result<(), SnapshotError> {
        let names = self.list_with_suffix(suffix)?;
        for name in names.iter().filter(|name| selected(name)) {
            let path = self.path(name, suffix);
            self.disk.remove(&path).map_err(failed("removing", &path))?;
        }
        Ok(())
    }

    /// Starts or resumes receiving a snapshot from another node. `bytes` is the length of the whole
    /// file. Deletes any other partially received snapshot.
    ///
    /// # Errors
    /// Returns an error if a disk operation fails, or there is not enough free space for the rest
    /// of the snapshot.
    pub fn receive(
        &self,
        name: &SnapshotName,
        bytes: u64,
    ) -> Result<IncomingSnapshot, SnapshotError> {
        self.recreate_dir().map_err(failed("creating", &self.dir))?;
        self.remove(PART, |other| other != name)?;
        let incoming = IncomingSnapshot::open(self.clone(), name.clone())?;
        let free = self.free_bytes()?;
        if bytes.saturating_sub(incoming.offset) > free - log_room(free) {
            return Err(failed("receiving", &incoming.path)(
                io::ErrorKind::StorageFull.into(),
            ));
        }
        Ok(incoming)
    }

    /// Creates the directory again if it was deleted, because it is empty until the first snapshot,
    /// and scripts delete empty directories. Fails if the whole data directory is gone.
    fn recreate_dir(&self) -> io::Result<()> {
        self.disk.list(self.dir.parent().unwrap_or(&self.dir))?;
        self.disk.create_dir(&self.dir)
    }

    fn free_bytes(&self) -> Result<u64, SnapshotError> {
        self.disk
            .free_bytes(&self.dir)
            .map_err(failed("reading the free space of", &self.dir))
    }

    fn list_with_suffix(&self, suffix: &str) -> Result<Vec<SnapshotName>, SnapshotError> {
        let names = self
            .disk
            .list(&self.dir)
            .map_err(failed("listing", &self.dir))?;
        let mut snapshots: Vec<_> = names
            .iter()
            .filter_map(|name| SnapshotName::of_file(name, suffix))
            .collect();
        snapshots.sort();
        Ok(snapshots)
    }

    fn path(&self, name: &SnapshotName, suffix: &str) -> PathBuf {
        self.dir.join(format!("{name}{suffix}"))
    }

    fn sync(&self) -> Result<(), SnapshotError> {
        self.disk
            .sync_dir(&self.dir)
            .map_err(failed("syncing", &self.dir))
    }

    /// Durably renames a snapshot file to its final name. The file must already be fsynced.
    fn publish(&self, name: &SnapshotName, suffix: &str) -> Result<(), SnapshotError> {
        let from = self.path(name, suffix);
        let to = self.path(name, COMPLETE);
        self.disk
            .rename(&from, &to)
            .map_err(failed("renaming a file to", &to))?;
        self.sync()
    }
}

fn failed<'a>(
    operation: &'static str,
    path: &'a Path,
) -> impl FnOnce(io::Error) -> SnapshotError + 'a {
    move |source| SnapshotError::Io {
        operation,
        path: path.to_path_buf(),
        source,
    }
}
