//! A sled tree that stores long values in pieces.
//!
//! sled writes a page of more than 128 KiB to a file of its own, a *blob*. Version 0.34 never
//! deletes a blob that was the only fragment of its page (see `mark_replace` in its
//! `pagecache/segment.rs`), so a database with large pages grows without bound. A page has at most
//! about 20 entries, and stays below that size if no value is longer than [`PIECE_BYTES`].
//!
//! ```text
//! <key>            the first piece of the value
//! x <key> <nth>    the following pieces, numbered with 4 bytes
//! ```
//! A value continues only if its first piece has exactly [`PIECE_BYTES`] bytes. No key may be a
//! prefix of another.

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use sled::{Batch, Db, IVec, Result};

const PIECE_BYTES: usize = 4 << 10;
/// The [feature level](lockring_core::level) from which values are written in pieces. Below that
/// level, the node can still be rolled back to a version that cannot read them.
const PIECES_LEVEL: u8 = 2;

#[derive(Debug)]
pub(super) struct Table(pub(super) Db);

/// Changes that are applied atomically: the new value of each key, or `None` to remove the key.
#[derive(Debug, Default)]
pub(super) struct Changes(BTreeMap<Vec<u8>, Option<Vec<u8>>>);

impl Changes {
    pub(super) fn insert(&mut self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) {
        self.0.insert(key.into(), Some(value.into()));
    }

    pub(super) fn remove(&mut self, key: Vec<u8>) {
        self.0.insert(key, None);
    }
}

impl Table {
    pub(super) fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<IVec>> {
        let key = key.as_ref();
        let first = self.0.get(key)?;
        first.map(|first| self.complete(key, first)).transpose()
    }

    /// Returns the keys in `range`, with their values.
    pub(super) fn range(
        &self,
        range: impl RangeBounds<Vec<u8>>,
    ) -> impl DoubleEndedIterator<Item = Result<(IVec, IVec)>> {
        self.0.range(range).map(|entry| {
            let (key, first) = entry?;
            let value = self.complete(&key, first)?;
            Ok((key, value))
        })
    }

    /// Applies `changes` in the format of the feature level `level`.
    pub(super) fn apply(&self, changes: Changes, level: u8) -> Result<()> {
        let mut batch = Batch::default();
        for (key, value) in changes.0 {
            if self.0.get(&key)?.is_some_and(|it| it.len() == PIECE_BYTES) {
                for piece_key in self.0.scan_prefix(pieces_prefix(&key)).keys() {
                    batch.remove(piece_key?);
                }
            }
            match value {
                None => batch.remove(key),
                Some(value) if value.len() > PIECE_BYTES && level >= PIECES_LEVEL => {
                    let (first, rest) = value.split_at(PIECE_BYTES);
                    for (nth, piece) in (0_u32..).zip(rest.chunks(PIECE_BYTES)) {
                        batch.insert([&*pieces_prefix(&key), &nth.to_be_bytes()].concat(), piece);
                    }
                    batch.insert(key, first);
                }
                Some(value) => batch.insert(key, value),
            }
        }
        self.0.apply_batch(batch)
    }

    /// Returns the value that starts with the piece `first`.
    fn complete(&self, key: &[u8], first: IVec) -> Result<IVec> {
        if first.len() != PIECE_BYTES {
            return Ok(first);
        }
        let mut value = first.to_vec();
        for piece in self.0.scan_prefix(pieces_prefix(key)).values() {
            value.extend_from_slice(&piece?);
        }
        Ok(value.into())
    }
}

fn pieces_prefix(key: &[u8]) -> Vec<u8> {
    [b"x", key].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_replace_each_other_whatever_their_lengths_and_levels() {
        let table = Table(sled::Config::new().temporary(true).open().unwrap());
        let lengths = [0, 1, 2, 4].map(|pieces| pieces * PIECE_BYTES);
        let lengths = lengths.into_iter().flat_map(|length| [length, length + 1]);
        let values: Vec<(Vec<u8>, u8)> = lengths
            .map(|length| (0..length).map(|at| (at % 251) as u8).collect())
            .flat_map(|value: Vec<u8>| [(value.clone(), 1), (value, 2)])
            .collect();
        for earlier in &values {
            for (value, level) in values.iter().flat_map(|later| [earlier, later]) {
                let mut changes = Changes::default();
                changes.insert(b"key", value.clone());
                table.apply(changes, *level).unwrap();
                assert!(table.get(b"key").unwrap().unwrap() == value);
                // The previous version reads the value with a single lookup.
                assert!(*level == 2 || table.0.get(b"key").unwrap().unwrap() == value);
            }
        }

        let mut changes = Changes::default();
        changes.remove(b"key".to_vec());
        table.apply(changes, 2).unwrap();
        assert!(table.0.is_empty());
    }
}
