//! An abstraction of the file system, for fault injection.
//!
//! The WAL, the snapshots and the identity file are written through [`Disk`], so that tests can run
//! the same code on a disk that loses unsynced data, tears writes, fills up or fails to fsync. The
//! trait guarantees no more than POSIX does: a write is durable only after [`DiskFile::sync_data`]
//! has returned `Ok`, and creating, renaming or deleting a file is durable only after
//! [`Disk::sync_dir`] has returned `Ok`. After a failed fsync, all unsynced writes may be lost.

mod faulty;
mod real;
mod stream;

use std::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

pub use faulty::{FaultDisk, Operation, Tear};
pub use real::RealDisk;
pub(crate) use stream::BYTES_PER_SYNC;
pub use stream::DiskStream;

/// A file system, real or simulated.
pub trait Disk: Send + Sync + fmt::Debug {
    /// Creates a directory and its parents if they do not exist, and makes them durable.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;

    /// Lists the files in a directory, sorted by name.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Creates an empty file for reading and writing, or truncates an existing one.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;

    /// Opens a file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;

    /// Renames a file, replacing `to` if it exists.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Deletes a file. Open handles can still read it.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Fsyncs a directory, which makes the creation, renaming and deletion of its files durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Returns the available space, in bytes, on the file system that contains `dir`.
    fn free_bytes(&self, dir: &Path) -> io::Result<u64>;
}

/// An open file.
pub trait DiskFile: Send + Sync + fmt::Debug {
    /// Returns the length of the file in bytes.
    fn length(&self) -> io::Result<u64>;

    /// Reads from an offset until the buffer is full or the file ends. Returns the number of bytes
    /// read.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Writes all bytes at an offset. If the offset is after the end of the file, the gap is filled
    /// with zeros.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Returns an ID that remains the same when the file is renamed or written, but differs for a
    /// copy of the file. The ID survives a power failure.
    fn id(&self) -> io::Result<u64>;

    /// Returns when the file was last written, in seconds since the Unix epoch.
    fn modified_s(&self) -> io::Result<u64>;

    /// Makes the written data and the file's length durable (`fdatasync`).
    fn sync_data(&self) -> io::Result<()>;
}

/// How many zeros [`zero_fill`] writes between fsyncs. The amount is small because WAL commits use
/// the same device and can be delayed by each of these fsyncs.
const ZERO_BYTES_PER_SYNC: usize = 512 << 10;
/// How long [`zero_fill`] sleeps after each fsync, to leave the device free for WAL commits.
const ZERO_FILL_DELAY: Duration = Duration::from_millis(5);

/// Fills a new file with `bytes` zeros and makes them durable. Stops early and returns `false` when
/// `should_continue` returns `false`.
///
/// `fallocate` would be faster, but it only marks the blocks as unwritten. The first write to each
/// block would then change file system metadata, so `fdatasync` would also have to wait for the
/// file system's journal.
pub(crate) fn zero_fill(
    file: &dyn DiskFile,
    bytes: u64,
    should_continue: impl Fn() -> bool,
) -> io::Result<bool> {
    let zeros = vec![0_u8; ZERO_BYTES_PER_SYNC];
    let mut at = 0;
    while at < bytes {
        if !should_continue() {
            return Ok(false);
        }
        let step = (bytes - at).min(ZERO_BYTES_PER_SYNC as u64);
        file.write_at(
            &zeros[..usize::try_from(step).expect("at most the buffer's length")],
            at,
        )?;
        file.sync_data()?;
        at += step;
        sleep(ZERO_FILL_DELAY);
    }
    Ok(true)
}

/// Fills the whole buffer, or fails with `UnexpectedEof`.
pub(crate) fn read_exact_at(file: &dyn DiskFile, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    if file.read_at(buffer, offset)? != buffer.len() {
        return Err(io::Error::new(
            io::ErrorKind::UnexpectedEof,
            format!("the file ends before {} bytes at {offset}", buffer.len()),
        ));
    }
    Ok(())
}

/// Reads a whole file.
pub(crate) fn read_all(file: &dyn DiskFile) -> io::Result<Vec<u8>> {
    let length = usize::try_from(file.length()?).map_err(io::Error::other)?;
    let mut bytes = vec![0; length];
    read_exact_at(file, &mut bytes, 0)?;
    Ok(bytes)
}
