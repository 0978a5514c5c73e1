//! The format of a snapshot file.
//!
//! ```text
//! bytes
//!     8  magic       "locksnp" and the format's version, 1
//!     4  length      of the metadata
//!     n  meta        chosen by the caller
//!     4  checksum    CRC32C of all bytes above
//! then chunks:
//!     4  length      of the chunk, not 0
//!     4  checksum    CRC32C of the file offset of this `length`, as 8 bytes, and the chunk
//!     n  chunk
//! and the trailer:
//!     4  0           instead of the length of a chunk
//!     4  checksum    CRC32C of the file offset of this 0, as 8 bytes, and of `total`
//!     8  total       length of all chunks together
//! ```
//! Integers are little-endian.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, Bytes};

use super::{SnapshotError, SnapshotName, failed};
use crate::storage::disk::{self, DiskFile, DiskStream, RealDisk};

const MAGIC: [u8; 8] = *b"locksnp\x01";
const META_BYTES_MAX: usize = 1 << 20;
/// The size of the chunks that the writer produces. The last chunk may be shorter.
const CHUNK_BYTES: usize = 256 << 10;
/// The maximum chunk length that the reader accepts. A larger length is treated as corruption.
const CHUNK_BYTES_MAX: usize = 4 << 20;

/// The size of a length or a checksum.
const FIELD_BYTES: usize = 4;
/// The size of the length and the checksum that precede each chunk, and that start the trailer.
const CHUNK_HEAD_BYTES: usize = 2 * FIELD_BYTES;
/// The size of `total` in the trailer.
const TOTAL_BYTES: usize = 8;
const TRAILER_BYTES: usize = CHUNK_HEAD_BYTES + TOTAL_BYTES;

/// The callback that receives the payload of a snapshot, piece by piece.
pub type Sink<'a> = &'a mut dyn FnMut(&[u8]);

/// Encodes a snapshot file, and passes it to `out` in pieces of about [`CHUNK_BYTES`]. `payload`
/// must pass the content to its argument.
///
/// # Errors
/// Returns the first error of `out`, or an error if `meta` exceeds 1 MiB.
pub fn encode(
    meta: &[u8],
    payload: impl FnOnce(Sink<'_>),
    mut out: impl FnMut(Vec<u8>) -> io::Result<()>,
) -> io::Result<()> {
    if meta.len() > META_BYTES_MAX {
        return Err(io::Error::other("the snapshot's metadata exceeds 1 MiB"));
    }
    let mut head = MAGIC.to_vec();
    head.extend_from_slice(&(meta.len() as u32).to_le_bytes());
    head.extend_from_slice(meta);
    head.extend_from_slice(&crc32c::crc32c(&head).to_le_bytes());
    let mut chunks = Chunks {
        at: head.len() as u64,
        ..Chunks::default()
    };

    // The sink cannot return an error, so keep the first error and skip the rest of the payload.
    let mut result = out(head);
    payload(&mut |mut bytes| {
        while result.is_ok() && !bytes.is_empty() {
            let (taken, rest) = bytes.split_at(bytes.len().min(CHUNK_BYTES - chunks.next.len()));
            chunks.next.extend_from_slice(taken);
            bytes = rest;
            if chunks.next.len() == CHUNK_BYTES {
                result = out(chunks.finish_chunk());
            }
        }
    });
    result?;

    if !chunks.next.is_empty() {
        out(chunks.finish_chunk())?;
    }
    out(frame(0, chunks.at, &chunks.total.to_le_bytes()))
}

/// The chunks of a file that is being encoded.
#[derive(Default)]
struct Chunks {
    /// The offset of the next chunk.
    at: u64,
    /// The total length of the finished chunks.
    total: u64,
    /// The payload of the next chunk so far.
    next: Vec<u8>,
}

impl Chunks {
    fn finish_chunk(&mut self) -> Vec<u8> {
        let bytes = frame(self.next.len() as u32, self.at, &self.next);
        self.at += bytes.len() as u64;
        self.total += self.next.len() as u64;
        self.next.clear();
        bytes
    }
}

/// Encodes a chunk or the trailer for the file offset `at`.
fn frame(length: u32, at: u64, body: &[u8]) -> Vec<u8> {
    let checksum = checksum(at, body);
    [&length.to_le_bytes(), &checksum.to_le_bytes(), body].concat()
}

/// Reads a complete snapshot.
#[derive(Debug)]
pub struct SnapshotReader {
    /// The name of the snapshot.
    pub name: SnapshotName,
    /// The path of the snapshot file.
    pub path: PathBuf,
    /// The `meta` bytes that were passed to [`encode`].
    pub meta: Bytes,
    file: Arc<dyn DiskFile>,
    /// The offset of the first chunk.
    first_chunk: u64,
    /// The offset of the next chunk.
    at: u64,
    /// The total length of the chunks so far.
    total: u64,
    ended: bool,
}

impl SnapshotReader {
    /// Returns a stream of the raw file, for sending the snapshot to another node.
    #[must_use]
    pub fn stream(&self) -> DiskStream {
        DiskStream::new(Arc::clone(&self.file), 0)
    }

    /// Returns the length of the file in bytes.
    ///
    /// # Errors
    /// Returns an error if a disk operation fails.
    pub fn length(&self) -> Result<u64, SnapshotError> {
        self.file.length().map_err(failed("reading", &self.path))
    }

    /// Opens a snapshot file in any directory, such as a backup. This checks its header; each chunk
    /// is checked when it is read.
    ///
    /// # Errors
    /// Returns an error if a disk operation fails, or the file is not a snapshot.
    pub fn of_file(path: &Path) -> Result<Self, SnapshotError> {
        let file = RealDisk::open_for_reading(path).map_err(failed("opening", path))?;
        let unused_name = SnapshotName::parse(0, "backup")?;
        Self::new(unused_name, path.to_owned(), file)
    }

    pub(super) fn new(
        name: SnapshotName,
        path: PathBuf,
        file: Arc<dyn DiskFile>,
    ) -> Result<Self, SnapshotError> {
        let mut reader = Self {
            name,
            path,
            meta: Bytes::new(),
            file,
            first_chunk: 0,
            at: 0,
            total: 0,
            ended: false,
        };

        let mut head = reader.read_bytes(0, MAGIC.len() + FIELD_BYTES)?;
        if head[..MAGIC.len()] != MAGIC {
            return Err(reader.corrupt("the file does not start with a version 1 snapshot header"));
        }
        let length = (&head[MAGIC.len()..]).get_u32_le() as usize;
        if length > META_BYTES_MAX {
            return Err(reader.corrupt("the metadata is too long"));
        }

        let rest = reader.read_bytes(head.len() as u64, length + FIELD_BYTES)?;
        head.extend_from_slice(&rest[..length]);
        if (&rest[length..]).get_u32_le() != crc32c::crc32c(&head) {
            return Err(reader.corrupt("header checksum mismatch"));
        }

        reader.meta = Bytes::copy_from_slice(&rest[..length]);
        reader.first_chunk = (head.len() + FIELD_BYTES) as u64;
        reader.at = reader.first_chunk;
        Ok(reader)
    }

    /// Returns the next chunk of the payload, or `None` after the last chunk.
    ///
    /// # Errors
    /// Returns an error if a disk operation fails, or the file is corrupt or has the wrong length.
    pub fn next_chunk(&mut self) -> Result<Option<Bytes>, SnapshotError> {
        if self.ended {
            return Ok(None);
        }
        let head = self.read_bytes(self.at, CHUNK_HEAD_BYTES)?;
        let length = (&head[..FIELD_BYTES]).get_u32_le() as usize;
        let expected = (&head[FIELD_BYTES..]).get_u32_le();
        if length > CHUNK_BYTES_MAX {
            return Err(self.corrupt("a chunk is too long"));
        }

        // A length of 0 marks the trailer, which has the total length in place of a chunk.
        let body_bytes = if length == 0 { TOTAL_BYTES } else { length };
        let chunk = self.read_bytes(self.at + CHUNK_HEAD_BYTES as u64, body_bytes)?;
        if checksum(self.at, &chunk) != expected {
            return Err(self.corrupt("chunk checksum mismatch"));
        }

        if length > 0 {
            self.at += (CHUNK_HEAD_BYTES + length) as u64;
            self.total += length as u64;
            return Ok(Some(Bytes::from(chunk)));
        }

        let file_bytes = self.file.length().map_err(failed("reading", &self.path))?;
        if (&chunk[..]).get_u64_le() != self.total || file_bytes != self.at + TRAILER_BYTES as u64 {
            return Err(self.corrupt("the file length does not match the trailer"));
        }
        self.ended = true;
        Ok(None)
    }

    /// Verifies all remaining chunks and the trailer, then rewinds to the first chunk.
    ///
    /// # Errors
    /// Returns the same errors as [`SnapshotReader::next_chunk`].
    pub fn check(&mut self) -> Result<(), SnapshotError> {
        while self.next_chunk()?.is_some() {}
        self.at = self.first_chunk;
        self.total = 0;
        self.ended = false;
        Ok(())
    }

    fn read_bytes(&self, at: u64, length: usize) -> Result<Vec<u8>, SnapshotError> {
        let mut bytes = vec![0; length];
        match disk::read_exact_at(&*self.file, &mut bytes, at) {
            Ok(()) => Ok(bytes),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err(self.corrupt("the file is truncated"))
            }
            Err(error) => Err(failed("reading", &self.path)(error)),
        }
    }

    fn corrupt(&self, reason: &'static str) -> SnapshotError {
        SnapshotError::Corrupt {
            path: self.path.clone(),
            offset: self.at,
            reason,
        }
    }
}

fn checksum(offset: u64, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&offset.to_le_bytes()), bytes)
}
