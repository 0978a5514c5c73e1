//! The format of a segment, which is one file of the log.
//!
//! ```text
//! offset  bytes
//!      0      8  magic         "lockwal" and the format's version, 2
//!      8      8  segment       number of this file, starting with 1 and without gaps
//!     16      8  previous end  offset at which the last batch of the previous file ends
//!     24      8  first batch   number of the first batch in this file
//!     32      8  filled        how many zeros the file was created with; 0 if it grows
//!     40      8  log end       index after the last entry in the earlier files
//!     48      4  checksum      CRC32C of bytes 0..48
//!     52      …  records, then zeros
//! ```
//! A new segment starts under a temporary name that ends with `.new`. The writer first writes and
//! fsyncs the header and copies of the latest vote, committed and purged records. It then renames
//! the file to `NUMBER.wal`, and writes nothing more to the previous segment. This has three
//! consequences:
//!
//! - A `.wal` file without a valid header is corrupt. A crash cannot produce such a file.
//! - An earlier segment can be deleted once its entries are purged, without losing the vote.
//! - Data after `previous end` in the previous file is a torn batch from before a crash, and
//!   is ignored.
//!
//! A file that is shorter than `filled` was truncated, and may have lost acknowledged batches. A
//! crash cannot cause that, because the length was fsynced before the file was renamed.
//!
//! A segment is deleted only after all of its entries are purged. Therefore, if any entry before
//! the oldest segment's `log end` is not purged, an earlier segment has been lost.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Buf;

use super::WalError;
use crate::storage::disk::DiskFile;

pub(super) const HEADER_BYTES: usize = 52;
/// The part of the header that the checksum covers.
const CHECKSUMMED_BYTES: usize = HEADER_BYTES - 4;
/// The offsets of two header fields, for error reports.
const SEGMENT_NUMBER_OFFSET: u64 = 8;
pub(super) const FIRST_BATCH_OFFSET: u64 = 24;
const MAGIC: [u8; 8] = *b"lockwal\x02";
/// Suffix of a file that is not part of the log yet.
const UNFINISHED: &str = ".new";

/// The header of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) segment: u64,
    pub(super) previous_end: u64,
    pub(super) first_batch: u64,
    /// The preallocated (zero-filled) length of the file, or 0 if the file was created empty.
    pub(super) filled: u64,
    /// The index after the last entry that the log had when this segment was created.
    pub(super) log_end: u64,
}

impl Header {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEADER_BYTES);
        bytes.extend_from_slice(&MAGIC);
        bytes.extend_from_slice(&self.segment.to_le_bytes());
        bytes.extend_from_slice(&self.previous_end.to_le_bytes());
        bytes.extend_from_slice(&self.first_batch.to_le_bytes());
        bytes.extend_from_slice(&self.filled.to_le_bytes());
        bytes.extend_from_slice(&self.log_end.to_le_bytes());
        bytes.extend_from_slice(&crc32c::crc32c(&bytes).to_le_bytes());
        bytes
    }

    fn parse(bytes: &[u8]) -> Result<Self, &'static str> {
        let mut rest = bytes;
        if bytes.len() < HEADER_BYTES || rest.get_u64() != u64::from_be_bytes(MAGIC) {
            return Err("the file is not a version 2 WAL segment");
        }
        let header = Self {
            segment: rest.get_u64_le(),
            previous_end: rest.get_u64_le(),
            first_batch: rest.get_u64_le(),
            filled: rest.get_u64_le(),
            log_end: rest.get_u64_le(),
        };
        if rest.get_u32_le() != crc32c::crc32c(&bytes[..CHECKSUMMED_BYTES]) {
            return Err("header checksum mismatch");
        }
        Ok(header)
    }
}

/// A file of the log.
#[derive(Clone, Debug)]
pub(super) struct Segment {
    pub(super) number: u64,
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn DiskFile>,
}

impl Segment {
    /// Reads and checks the header.
    pub(super) fn header(&self) -> Result<Header, WalError> {
        let mut bytes = [0; HEADER_BYTES];
        let length = self
            .file
            .read_at(&mut bytes, 0)
            .map_err(WalError::io("reading", &self.path))?;
        let header = Header::parse(&bytes[..length]).map_err(|reason| WalError::Corrupt {
            file: self.path.clone(),
            offset: 0,
            reason,
        })?;
        if header.segment != self.number {
            let reason = "the segment number in the header does not match the file name";
            return Err(WalError::Corrupt {
                file: self.path.clone(),
                offset: SEGMENT_NUMBER_OFFSET,
                reason,
            });
        }
        Ok(header)
    }
}

/// The path of a segment.
pub(super) fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:020}.wal"))
}

/// The path of a file that will become a segment or the marker.
pub(super) fn unfinished(dir: &Path, stem: &str) -> PathBuf {
    dir.join(format!("{stem}{UNFINISHED}"))
}

/// The kinds of files in the directory of the log.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Name {
    Segment(u64),
    Unfinished,
    Foreign,
}

pub(super) fn parse_name(name: &str) -> Name {
    if name.ends_with(UNFINISHED) {
        return Name::Unfinished;
    }
    match name
        .strip_suffix(".wal")
        .filter(|digits| digits.len() == 20)
        .map(str::parse)
    {
        Some(Ok(number)) => Name::Segment(number),
        _ => Name::Foreign,
    }
}

/// Describes an operation on a file, for use in error messages.
pub(super) fn describe_operation(verb: &str, path: &Path) -> String {
    format!("{verb} {}", path.display())
}

impl WalError {
    /// Returns a `map_err` closure that adds the operation and the path to an I/O error.
    pub(super) fn io<'a>(verb: &'a str, path: &'a Path) -> impl FnOnce(io::Error) -> Self + 'a {
        move |source| Self::Io {
            operation: describe_operation(verb, path),
            source,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_bit_of_a_header_is_detected() {
        let header = Header {
            segment: 3,
            previous_end: 99,
            first_batch: 12,
            filled: 4096,
            log_end: 70,
        };
        let bytes = header.encode();
        assert_eq!(bytes.len(), HEADER_BYTES);
        assert_eq!(Header::parse(&bytes), Ok(header));
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(Header::parse(&flipped).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn file_names_are_parsed() {
        let name = path(Path::new("d"), 12)
            .file_name()
            .unwrap()
            .to_string_lossy()
            .into_owned();
        assert_eq!(parse_name(&name), Name::Segment(12));
        assert_eq!(parse_name("spare.new"), Name::Unfinished);
        assert_eq!(parse_name("12.wal"), Name::Foreign);
        assert_eq!(parse_name("LOCK"), Name::Foreign);
    }
}
