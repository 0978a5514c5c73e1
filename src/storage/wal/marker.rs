//! The marker file, which records the number of the newest segment.
//!
//! The segments alone cannot show that the newest segment was deleted: the remaining segments form
//! a valid, shorter log. A node that started with this log would have forgotten acknowledged
//! entries and votes. The marker makes the loss visible, and a missing marker is an error, too.
//!
//! The marker is an empty file, and its name contains the number: `newest-00000000000000000008`.
//! Updating the marker is therefore a single rename, which is atomic and needs no data block on a
//! full disk. Pebble records its current manifest in the same way (`vfs/atomicfs/marker.go`).
//!
//! A rollover to a new segment has three steps, each of which is durable before the next starts:
//!
//! 1. The new segment gets its final name.
//! 2. The marker is renamed.
//! 3. The first batch is written to the segment, and acknowledged.
//!
//! So after a crash, the marker can be one segment behind, but never ahead. A segment that the
//! marker does not cover yet contains nothing that the previous segment lacks.

use std::io;
use std::path::{Path, PathBuf};

use crate::storage::disk::Disk;

const PREFIX: &str = "newest-";

/// The marker of a log.
#[derive(Debug)]
pub(super) struct Marker {
    dir: PathBuf,
    /// The number of the newest segment, or 0 until the first segment exists.
    pub(super) newest: u64,
}

impl Marker {
    /// Finds the marker in a directory without changing any file.
    pub(super) fn find(disk: &dyn Disk, dir: &Path) -> io::Result<Option<Self>> {
        let marker = |newest| Self {
            dir: dir.to_path_buf(),
            newest,
        };
        Ok(numbers(disk, dir)?.into_iter().max().map(marker))
    }

    /// Creates the marker of a new log. It must be durable before the first segment is created,
    /// because a segment without a marker is treated as data loss.
    pub(super) fn create(disk: &dyn Disk, dir: &Path) -> io::Result<Self> {
        disk.create(&path(dir, 0))?;
        disk.sync_dir(dir)?;
        Ok(Self {
            dir: dir.to_path_buf(),
            newest: 0,
        })
    }

    /// Deletes older markers, which remain if a data directory is copied twice to the same place.
    /// An older marker would hide the loss of this marker together with its segment.
    pub(super) fn remove_older(&self, disk: &dyn Disk) -> io::Result<()> {
        for number in numbers(disk, &self.dir)? {
            if number < self.newest {
                disk.remove(&path(&self.dir, number))?;
            }
        }
        Ok(())
    }

    /// Durably records `segment` as the newest. The segment's directory entry must be durable.
    pub(super) fn advance_to(&mut self, disk: &dyn Disk, segment: u64) -> io::Result<()> {
        if segment > self.newest {
            disk.rename(&path(&self.dir, self.newest), &path(&self.dir, segment))?;
            disk.sync_dir(&self.dir)?;
            self.newest = segment;
        }
        Ok(())
    }
}

fn path(dir: &Path, newest: u64) -> PathBuf {
    dir.join(format!("{PREFIX}{newest:020}"))
}

/// The segment numbers of all markers in a directory.
fn numbers(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<u64>> {
    let number = |name: &String| {
        let digits = name.strip_prefix(PREFIX).filter(|it| it.len() == 20)?;
        digits.parse().ok()
    };
    Ok(disk.list(dir)?.iter().filter_map(number).collect())
}
