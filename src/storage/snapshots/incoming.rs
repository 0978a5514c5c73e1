//! A snapshot that is being received from another node.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use super::file::SnapshotReader;
use super::{PART, SnapshotError, SnapshotName, Snapshots, failed};
use crate::storage::disk::{DiskFile, DiskStream};

/// The received part of another node's snapshot file.
///
/// If it is dropped before `publish`, the file stays, and the next [`Snapshots::receive`] of the
/// same name resumes the transfer. After a crash the file may be corrupt.
/// [`IncomingSnapshot::verify`] detects that, and the transfer starts again.
#[derive(Debug)]
pub struct IncomingSnapshot {
    /// The number of bytes that were received earlier. The next byte is written at this offset.
    pub offset: u64,
    /// The unfinished file.
    pub path: PathBuf,
    snapshots: Snapshots,
    name: SnapshotName,
    file: Arc<dyn DiskFile>,
}

impl IncomingSnapshot {
    pub(super) fn open(snapshots: Snapshots, name: SnapshotName) -> Result<Self, SnapshotError> {
        let path = snapshots.path(&name, PART);
        let file = match snapshots.disk.open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => snapshots.disk.create(&path),
            opened => opened,
        };
        let file = file.map_err(failed("opening", &path))?;
        let offset = file.length().map_err(failed("reading", &path))?;
        Ok(Self {
            offset,
            path,
            snapshots,
            name,
            file,
        })
    }

    /// A stream that writes to the file from `offset` on.
    #[must_use]
    pub fn stream(&self) -> DiskStream {
        DiskStream::new(Arc::clone(&self.file), self.offset)
    }

    /// Verifies all checksums, makes the file durable, and opens it for reading. Deletes the file
    /// if it is corrupt or the fsync fails.
    ///
    /// # Errors
    /// The file is corrupt or incomplete, or the disk failed.
    pub fn verify(&self) -> Result<SnapshotReader, SnapshotError> {
        let open = || SnapshotReader::new(self.name.clone(), self.path.clone(), self.file.clone());
        let checked = open().and_then(|mut reader| reader.check());
        let sync = |()| self.file.sync_data().map_err(failed("syncing", &self.path));
        if let Err(error) = checked.and_then(sync) {
            // After a failed fsync, the file may be incomplete on the disk, although all its bytes
            // can still be read from the page cache.
            self.delete()?;
            return Err(error);
        }
        open()
    }

    /// Gives the file its final name, so that a restart loads it. Call [`Self::verify`] first.
    ///
    /// # Errors
    /// The disk failed.
    pub fn publish(self) -> Result<(), SnapshotError> {
        self.snapshots.publish(&self.name, PART)
    }

    /// Deletes the received part.
    ///
    /// # Errors
    /// The disk failed.
    pub fn delete(&self) -> Result<(), SnapshotError> {
        self.snapshots
            .disk
            .remove(&self.path)
            .map_err(failed("removing", &self.path))
    }
}
