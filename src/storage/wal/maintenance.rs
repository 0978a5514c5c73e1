//! Preallocates and deletes segments in the background, so that commits do not wait for this work.
//!
//! A thread fills the next segment, the *spare*, with zeros, because fsync is faster on a
//! preallocated file. If the spare is not ready when a new segment is needed, the writer uses an
//! empty file and switches to the spare as soon as it is ready. A new log therefore opens without
//! waiting for preallocation.
//!
//! Segments are deleted oldest first, and the directory is fsynced after each deletion, so that a
//! crash never leaves a gap between segments.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use parking_lot::Mutex;

use super::segment::{self, Segment};
use crate::storage::disk::{self, Disk, DiskFile};

/// Creates and deletes segments.
#[derive(Debug)]
pub(super) struct Maintainer {
    files: Files,
    /// `None` if the work is done inline, on the caller's thread.
    background: Option<Background>,
}

/// A file that will become a segment.
#[derive(Debug)]
pub(super) struct NewFile {
    pub(super) file: Arc<dyn DiskFile>,
    /// The file's temporary path.
    pub(super) path: PathBuf,
    /// The preallocated (zero-filled) length of the file, or 0 if the file is empty.
    pub(super) filled: u64,
}

#[derive(Clone, Debug)]
struct Files {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    segment_bytes: u64,
    spare: Arc<Mutex<Spare>>,
    stopping: Arc<AtomicBool>,
}

#[derive(Debug, Default)]
enum Spare {
    #[default]
    None,
    Requested,
    Ready(Arc<dyn DiskFile>),
    /// Creating the spare failed. It is not retried until after the next rollover.
    Failed,
}

#[derive(Debug)]
struct Background {
    jobs: SyncSender<Job>,
    thread: JoinHandle<()>,
}

#[derive(Debug)]
enum Job {
    Prepare,
    Delete(Arc<Segment>),
}

/// The capacity of the job queue. If the queue is full, the writer submits the job again later.
const JOBS_MAX: usize = 64;

impl Maintainer {
    /// Creates a maintainer that works on the caller's thread and does not preallocate segments.
    /// This gives tests a deterministic sequence of disk operations.
    pub(super) fn inline(disk: Arc<dyn Disk>, dir: PathBuf) -> Self {
        let files = Files::new(disk, dir, 0);
        Self {
            files,
            background: None,
        }
    }

    /// Creates a maintainer and starts its background thread.
    pub(super) fn start(disk: Arc<dyn Disk>, dir: PathBuf, segment_bytes: u64) -> io::Result<Self> {
        let files = Files::new(disk, dir, segment_bytes);
        let (jobs, queue) = sync_channel(JOBS_MAX);
        let worker = files.clone();
        let thread = std::thread::Builder::new()
            .name("wal-maintenance".to_owned())
            .spawn(move || worker.work(&queue))?;
        Ok(Self {
            files,
            background: Some(Background { jobs, thread }),
        })
    }

    /// Requests a spare segment. Does nothing if a spare is ready or is being created. After a
    /// failed attempt, does nothing until the next rollover.
    pub(super) fn prepare(&self) {
        let Some(background) = &self.background else {
            return;
        };
        let mut spare = self.files.spare.lock();
        if matches!(*spare, Spare::None) && background.jobs.try_send(Job::Prepare).is_ok() {
            *spare = Spare::Requested;
        }
    }

    /// Whether a spare segment is ready.
    pub(super) fn is_ready(&self) -> bool {
        matches!(*self.files.spare.lock(), Spare::Ready(_))
    }

    /// Returns the spare segment, or an empty file if there is none.
    pub(super) fn take(&self) -> io::Result<NewFile> {
        let mut spare = self.files.spare.lock();
        if let Spare::Ready(file) = &*spare {
            let file = Arc::clone(file);
            *spare = Spare::None;
            // The file contains only zeros, so an operator who needs space may have deleted it,
            // truncated it, or replaced it with a sparse copy.
            let path = self.files.spare_path();
            let filled = self.files.segment_bytes;
            let is_unchanged = |at_path: Arc<dyn DiskFile>| {
                Ok(at_path.id()? == file.id()? && at_path.length()? == filled)
            };
            if let Ok(true) = self.files.disk.open(&path).and_then(is_unchanged) {
                return Ok(NewFile { file, path, filled });
            }
        }
        if matches!(*spare, Spare::Failed) {
            *spare = Spare::None;
        }
        drop(spare);

        let path = segment::unfinished(&self.files.dir, "segment");
        Ok(NewFile {
            file: self.files.disk.create(&path)?,
            path,
            filled: 0,
        })
    }

    /// Requests the deletion of a segment. Returns `false` if the caller must retry later.
    pub(super) fn delete(&self, segment: &Arc<Segment>) -> bool {
        match &self.background {
            None => self.files.delete(segment),
            Some(background) => background
                .jobs
                .try_send(Job::Delete(Arc::clone(segment)))
                .is_ok(),
        }
    }

    /// Stops the thread after it has completed the queued deletions. A partially filled spare
    /// segment is deleted.
    pub(super) fn stop(self) {
        self.files.stopping.store(true, Ordering::Relaxed);
        if let Some(Background { jobs, thread }) = self.background {
            drop(jobs);
            if thread.join().is_err() {
                tracing::warn!("WAL maintenance thread panicked");
            }
        }
    }
}

impl Files {
    fn new(disk: Arc<dyn Disk>, dir: PathBuf, segment_bytes: u64) -> Self {
        Self {
            disk,
            dir,
            segment_bytes,
            spare: Arc::default(),
            stopping: Arc::default(),
        }
    }

    fn work(&self, queue: &Receiver<Job>) {
        let mut can_delete = true;
        while let Ok(job) = queue.recv() {
            match job {
                Job::Prepare => self.prepare(),
                // After a failed deletion, keep all later segments. Deleting them would leave a
                // gap, which the next start would report as data loss.
                Job::Delete(_) if !can_delete => {}
                Job::Delete(segment) => can_delete = self.delete(&segment),
            }
        }
    }

    fn spare_path(&self) -> PathBuf {
        segment::unfinished(&self.dir, "spare")
    }

    /// Creates the spare segment and fills it with zeros. If that fails or the log is closing,
    /// deletes the incomplete file.
    fn prepare(&self) {
        let path = self.spare_path();
        let should_continue = || !self.stopping.load(Ordering::Relaxed);
        let created = self.disk.create(&path).and_then(|file| {
            self.check_space()?;
            let is_complete = disk::zero_fill(&*file, self.segment_bytes, should_continue)?;
            Ok(is_complete.then_some(file))
        });
        let ready = created.unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), %error, "cannot preallocate a WAL segment");
            None
        });

        if ready.is_none()
            && let Err(error) = self.disk.remove(&path)
        {
            tracing::warn!(
                path = %path.display(), %error,
                "cannot delete an incomplete WAL segment"
            );
        }
        *self.spare.lock() = ready.map_or(Spare::Failed, Spare::Ready);
    }

    /// Checks that a spare segment would leave space for the log, a snapshot and other processes.
    /// Filling the disk even briefly could make a WAL write fail, which stops the node.
    fn check_space(&self) -> io::Result<()> {
        if self.disk.free_bytes(&self.dir)? < 2 * self.segment_bytes {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    /// Durably deletes a segment's file. Returns whether that succeeded.
    fn delete(&self, segment: &Segment) -> bool {
        let removed = match self.disk.remove(&segment.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => self.disk.sync_dir(&self.dir),
        };
        if let Err(error) = &removed {
            let path = segment.path.display();
            tracing::warn!(
                %path, %error,
                "cannot delete a purged WAL segment, keeping all purged segments until the next \
                 restart"
            );
        }
        removed.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::storage::disk::{FaultDisk, Operation};

    #[test]
    fn spare_segment_does_not_fill_the_disk() {
        let disk = FaultDisk::new();
        disk.limit_capacity(Some(1_500));
        let maintainer =
            Maintainer::start(Arc::new(disk.clone()), PathBuf::from("wal"), 1_000).unwrap();
        let prepare = || {
            maintainer.prepare();
            while matches!(*maintainer.files.spare.lock(), Spare::Requested) {
                std::thread::yield_now();
            }
            maintainer.is_ready()
        };
        assert!(!prepare());
        let is_write = |operation: &Operation| matches!(operation, Operation::Write { .. });
        assert!(!disk.history().iter().any(is_write));

        disk.limit_capacity(None);
        assert!(!prepare(), "it is tried again only for the next segment");
        assert_eq!(maintainer.take().unwrap().filled, 0);
        assert!(prepare());

        disk.remove(Path::new("wal/spare.new")).unwrap();
        assert_eq!(maintainer.take().unwrap().filled, 0, "the spare is gone");

        assert!(prepare());
        let spare = disk.open(Path::new("wal/spare.new")).unwrap();
        spare
            .write_at(&[0], maintainer.files.segment_bytes)
            .unwrap();
        assert_eq!(maintainer.take().unwrap().filled, 0, "its length differs");

        assert!(prepare());
        disk.remove(Path::new("wal/spare.new")).unwrap();
        let copy = disk.create(Path::new("wal/spare.new")).unwrap();
        copy.write_at(&[0], maintainer.files.segment_bytes - 1)
            .unwrap();
        assert_eq!(maintainer.take().unwrap().filled, 0, "it is another file");
        maintainer.stop();
    }
}
