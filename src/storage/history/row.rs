//! The format of a row: the events of one or more `apply` calls, and an index of the locks that
//! those events refer to.
//!
//! ```text
//! r <up_to>   key of the previous row (8 bytes) · length of the events (4 bytes) · events in LZ4
//! i <up_to>   hashes of the names of the locks and their groups (4 bytes each), sorted
//! ```
//! `up_to` is the last revision of the row. The length is that of the uncompressed events.
//!
//! The events are concatenated without a count, so two rows can be merged by
//! concatenating their bytes. To keep writes cheap, there is no global index from locks to rows.
//! Instead, compaction scans the hashes (the *lock index*) of each row.
//!
//! The events are compressed to save memory, since the same sessions, owners and names recur. Most
//! of the history remains in memory regardless of the configured cache size, because sled's cache
//! has 256 shards and each shard keeps at least one page of up to 16 entries.

use lockring_core::{Event, EventData, LockName, codec};

use super::error::StoreError;

/// A row's uncompressed events and its lock index.
#[derive(Clone, Debug, Default)]
pub(super) struct Row {
    /// The key of the previous row.
    pub(super) previous: u64,
    /// The events in the encoding of [`codec`].
    pub(super) events: Vec<u8>,
    /// Hashes of the names of the locks and their groups, sorted, without duplicates.
    pub(super) locks: Vec<u32>,
}

impl Row {
    pub(super) fn of<'a>(events: impl IntoIterator<Item = &'a Event>) -> Self {
        let mut row = Self::default();
        for event in events {
            codec::append(&mut row.events, event);
            row.locks.extend(hashes_of(event));
        }
        row.sort_locks();
        row
    }

    /// Merges an older row into this row, placing the older events first.
    pub(super) fn prepend(&mut self, older: Self) {
        let mut events = older.events;
        events.append(&mut self.events);
        self.events = events;
        self.locks.extend(older.locks);
        self.sort_locks();
        self.previous = older.previous;
    }

    fn sort_locks(&mut self) {
        self.locks.sort_unstable();
        self.locks.dedup();
    }

    /// Returns the values to store under the row's `r` key and `i` key.
    pub(super) fn encode(&self) -> Result<(Vec<u8>, Vec<u8>), StoreError> {
        let length = u32::try_from(self.events.len())
            .map_err(|_| StoreError::Format("a row is longer than 4 GiB"))?;
        let mut bytes = self.previous.to_be_bytes().to_vec();
        bytes.extend_from_slice(&length.to_be_bytes());
        bytes.append(&mut lz4_flex::block::compress(&self.events));
        let locks = self.locks.iter().flat_map(|hash| hash.to_be_bytes());
        Ok((bytes, locks.collect()))
    }

    pub(super) fn parse(bytes: &[u8], locks: &[u8]) -> Result<Self, StoreError> {
        let head = Head::parse(bytes)?;
        Ok(Self {
            previous: head.previous,
            events: head.decompress()?,
            locks: locks.chunks(4).filter_map(parse_hash).collect(),
        })
    }
}

/// The header fields of an encoded row, and the still compressed events.
#[derive(Clone, Copy, Debug)]
pub(super) struct Head<'a> {
    /// The key of the previous row.
    pub(super) previous: u64,
    /// The length of the uncompressed events in bytes.
    pub(super) length: usize,
    compressed: &'a [u8],
}

/// The highest compression ratio that LZ4 can reach.
const COMPRESSION_RATIO_MAX: usize = 255;

impl<'a> Head<'a> {
    pub(super) fn parse(bytes: &'a [u8]) -> Result<Self, StoreError> {
        let short = || StoreError::Format("a row is shorter than 12 bytes");
        let (previous, rest) = bytes.split_first_chunk().ok_or_else(short)?;
        let (length, compressed) = rest.split_first_chunk().ok_or_else(short)?;
        Ok(Self {
            previous: u64::from_be_bytes(*previous),
            length: u32::from_be_bytes(*length) as usize,
            compressed,
        })
    }

    fn decompress(self) -> Result<Vec<u8>, StoreError> {
        let wrong = || StoreError::Format("a row has an invalid length");
        // Reject an impossible length, so that a corrupt row cannot cause a huge allocation.
        if self.length > self.compressed.len().saturating_mul(COMPRESSION_RATIO_MAX) {
            return Err(wrong());
        }
        lz4_flex::block::decompress(self.compressed, self.length)
            .ok()
            .filter(|events| events.len() == self.length)
            .ok_or_else(wrong)
    }
}

/// Decodes the events of an encoded row, oldest first.
pub(super) fn events(row: &[u8]) -> Result<Vec<Event>, StoreError> {
    decode(&Head::parse(row)?.decompress()?)
}

/// Decodes [`Row::events`].
pub(super) fn decode(mut rest: &[u8]) -> Result<Vec<Event>, StoreError> {
    let mut events = Vec::new();
    while !rest.is_empty() {
        let (event, remaining) = codec::decode_prefix(rest)?;
        events.push(event);
        rest = remaining;
    }
    Ok(events)
}

/// Whether an encoded lock index contains `hash`.
pub(super) fn contains_hash(locks: &[u8], hash: u32) -> bool {
    let (hashes, _) = locks.as_chunks::<4>();
    hashes.binary_search(&hash.to_be_bytes()).is_ok()
}

/// The lock that an event refers to, or `None` for session and ring events.
pub(super) fn lock_of(event: &Event) -> Option<&LockName> {
    match &event.data {
        EventData::Granted { lock, .. }
        | EventData::LeaseEnded { lock, .. }
        | EventData::WaitEnded { lock, .. }
        | EventData::RevokeRequested { lock, .. }
        | EventData::ValueSet { lock, .. } => Some(lock),
        EventData::SessionOpened { .. } | EventData::SessionEnded { .. } | EventData::Ring(_) => {
            None
        }
    }
}

/// The hash of a lock's name, which is always even. A collision makes queries read extra rows.
pub(super) fn lock_hash(lock: &LockName) -> u32 {
    crc32c::crc32c(lock.as_str().as_bytes()) & !1
}

/// The hash of a lock's group, which is always odd. A group consists of the locks whose names have
/// the same prefix before the first `/`, such as the locks of one team.
pub(super) fn group_hash(lock: &LockName) -> Option<u32> {
    let (group, _) = lock.as_str().split_once('/')?;
    Some(crc32c::crc32c(group.as_bytes()) | 1)
}

/// The group hash for events that do not refer to a lock, which are session and ring events.
const NO_LOCK_GROUP_HASH: u32 = 1;

/// Whether this is the hash of a group.
pub(super) const fn is_group(hash: u32) -> bool {
    hash & 1 == 1
}

/// The hashes of an event's lock and group.
pub(super) fn hashes_of(event: &Event) -> impl Iterator<Item = u32> + Clone + use<> {
    let lock = lock_of(event);
    let group = lock.map_or(Some(NO_LOCK_GROUP_HASH), group_hash);
    lock.map(lock_hash).into_iter().chain(group)
}

/// Decodes the hashes in a row's lock index.
pub(super) fn hashes(locks: &[u8]) -> impl Iterator<Item = u32> {
    locks.chunks(4).filter_map(parse_hash)
}

fn parse_hash(bytes: &[u8]) -> Option<u32> {
    bytes.try_into().ok().map(u32::from_be_bytes)
}

pub(super) fn row_key(up_to: u64) -> Vec<u8> {
    key(b'r', up_to)
}

pub(super) fn locks_key(up_to: u64) -> Vec<u8> {
    key(b'i', up_to)
}

fn key(kind: u8, up_to: u64) -> Vec<u8> {
    let mut key = vec![kind];
    key.extend_from_slice(&up_to.to_be_bytes());
    key
}

/// Decodes a big-endian `u64` from a key or value.
pub(super) fn number(bytes: &[u8]) -> Result<u64, StoreError> {
    let bytes = bytes
        .try_into()
        .map_err(|_| StoreError::Format("an integer is not 8 bytes long"))?;
    Ok(u64::from_be_bytes(bytes))
}
