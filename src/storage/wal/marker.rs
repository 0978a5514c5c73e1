//! The marker file, which identifies the latest segment.
//!
//! The segments alone cannot show that the latest segment was deleted, or replaced by an older copy
//! from a backup: what remains is a valid, shorter log. A node that started with such a log would
//! have lost acknowledged entries and votes. The marker makes the loss detectable. For the same
//! reason, a missing marker is also an error.
//!
//! The marker has a name like `newest-00000000000000000008-1f0c5a9e33d27b40`. The first part is the
//! segment's number. The second part combines the [file IDs] of the segment and of the marker
//! itself, so that a copy of either file does not match. The file's text is never read. It is there
//! for operators, and for scripts that delete empty files.
//!
//! Updating the marker is therefore a single rename, which is atomic and needs no data block on a
//! full disk. Pebble records its current manifest in a file name, too (`vfs/atomicfs/marker.go`).
//!
//! A rollover to a new segment has three steps, each of which is durable before the next starts:
//!
//! 1. The new segment gets its final name.
//! 2. The marker is renamed.
//! 3. The first batch is written to the segment, and acknowledged.
//!
//! After a crash, the marker can therefore be one segment behind, but never ahead. Being behind is
//! safe, because a segment that the marker does not identify yet contains only the vote,
//! committed and purged records that it repeats from the previous segment.
//!
//! [file IDs]: crate::storage::disk::DiskFile::id

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::segment::{self, Segment};
use crate::storage::disk::{Disk, DiskFile};

const TEXT: &str = "\
The name of this file identifies the latest segment of lockring's Raft log.
Do not delete, rename or restore this file. The node does not start without it.
";

/// The information that is encoded in a marker's file name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Marker {
    /// The number of the latest segment, or 0 until the first segment exists.
    pub(super) newest: u64,
    file_ids: u64,
}

impl Marker {
    /// Finds the marker in a directory without changing any file.
    pub(super) fn find(disk: &dyn Disk, dir: &Path) -> io::Result<Option<Self>> {
        Ok(Self::list(disk, dir)?.into_iter().max())
    }

    /// Creates the marker of a new log. It must be durable before the first segment is created,
    /// because a segment without a marker is treated as data loss.
    pub(super) fn create(disk: &dyn Disk, dir: &Path) -> io::Result<Self> {
        let marker = Self::default();
        create_file(disk, &marker.path(dir))?;
        disk.sync_dir(dir)?;
        Ok(marker)
    }

    /// Whether `segment` and the marker file are the originals whose file IDs the marker's name
    /// records, rather than copies.
    pub(super) fn is_for(self, disk: &dyn Disk, dir: &Path, segment: &Segment) -> io::Result<bool> {
        Ok(self == Self::of(&*disk.open(&self.path(dir))?, segment)?)
    }

    /// Deletes all other markers.
    ///
    /// These are left behind if a data directory is copied to the same destination twice. If the
    /// current marker and its segment were later lost, an older marker would hide the loss.
    pub(super) fn remove_others(self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        for other in Self::list(disk, dir)? {
            if other != self {
                disk.remove(&other.path(dir))?;
            }
        }
        Ok(())
    }

    /// Durably records `segment` as the latest segment. The segment's directory entry must already
    /// be durable.
    ///
    /// If the marker file has been deleted, this creates a new one. That cannot hide a loss,
    /// because the caller has had `segment` open since it verified or created the log.
    pub(super) fn record(
        &mut self,
        disk: &dyn Disk,
        dir: &Path,
        segment: &Segment,
    ) -> io::Result<()> {
        let mut path = self.path(dir);
        let file = match disk.open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                path = segment::unfinished(dir, "marker");
                let file = create_file(disk, &path)?;
                tracing::warn!(?dir, "the WAL's marker file was deleted, recreating it");
                file
            }
            opened => opened?,
        };

        let new = Self::of(&*file, segment)?;
        if new.path(dir) != path {
            disk.rename(&path, &new.path(dir))?;
            disk.sync_dir(dir)?;
            *self = new;
        }
        Ok(())
    }

    /// Returns the name that the marker `file` must have in order to identify `segment`.
    fn of(file: &dyn DiskFile, segment: &Segment) -> io::Result<Self> {
        Ok(Self {
            newest: segment.number,
            // Rotate one of the IDs, so that similar IDs do not cancel out in the XOR.
            file_ids: segment.file.id()? ^ file.id()?.rotate_left(16),
        })
    }

    fn list(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<Self>> {
        let names = disk.list(dir)?;
        Ok(names.iter().filter_map(|name| Self::parse(name)).collect())
    }

    fn parse(name: &str) -> Option<Self> {
        let (newest, file_ids) = name.strip_prefix("newest-")?.split_once('-')?;
        let marker = Self {
            newest: newest.parse().ok()?,
            file_ids: u64::from_str_radix(file_ids, 16).ok()?,
        };
        (marker.name() == name).then_some(marker)
    }

    fn name(self) -> String {
        format!("newest-{:020}-{:016x}", self.newest, self.file_ids)
    }

    fn path(self, dir: &Path) -> PathBuf {
        dir.join(self.name())
    }
}

fn create_file(disk: &dyn Disk, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
    let file = disk.create(path)?;
    file.write_at(TEXT.as_bytes(), 0)?;
    file.sync_data()?;
    Ok(file)
}
