//! The hash tables that hold a node's entries, and the eviction policy.
//!
//! Each slot has its own small hash table, so a resize rehashes the keys of only one slot. A single
//! table for all keys would block the node for seconds whenever it doubled.
//!
//! Eviction is based on sampling, [as in Redis]. A cursor cycles through all tables, and each
//! eviction samples the next few entries at the cursor. If the sample contains an expired entry,
//! that entry is evicted. Otherwise, the victim is the entry with the highest idle time divided by
//! access count. This approximates LRU, except that a scan of many keys does not evict frequently
//! read keys.
//!
//! [as in Redis]: https://redis.io/docs/latest/develop/reference/eviction/

use std::borrow::Borrow;
use std::collections::BTreeSet;
use std::hash::{BuildHasher, Hash, Hasher, RandomState};
use std::hint::black_box;
use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use indexmap::IndexMap;
use indexmap::map::raw_entry_v1::RawEntryMut;
use indexmap::map::{MutableKeys, RawEntryApiV1};
use lockring_core::{SLOTS, slot_of};
use serde::{Deserialize, Serialize};

/// The memory that an entry uses in addition to its key and value.
///
/// This is 48 bytes in the table, 9 in the table's hash index, 23 for the spare capacity of both,
/// and 32 for the reference counts and allocator overhead.
pub(crate) const OVERHEAD_BYTES: usize = 112;

/// The cap on an entry's access count, so that a formerly hot key is eventually evicted.
const USES_MAX: u8 = 8;

/// The amount that is added to the eviction cursor's position for each sample: `2^32 / 1.618…`,
/// where 1.618… is the golden ratio.
///
/// The position is a `u32` that wraps around. 0 stands for the start of a table, and `2^32` for its
/// end. Each sample therefore advances by about 62% of the table. In a table with 100 entries,
/// starting at position 0, the samples are at indexes 61, 23, 85, 47, and so on.
///
/// This stride spreads the samples evenly over the table (a low-discrepancy sequence). Adjacent
/// entries were inserted at about the same time, so sampling them in order would compare only
/// entries of similar age.
const STRIDE: u32 = 2_654_435_769;

/// How many keys [`Entries::prefetch`] handles at once.
pub(crate) const PREFETCH_KEYS: usize = 32;
/// Longer keys are not prefetched, because hashing them again costs more than it saves.
const PREFETCH_KEY_BYTES_MAX: usize = 256;

/// A key with its value. Entries are compared by their keys.
#[derive(Debug)]
pub(crate) struct Entry {
    /// The key, followed by the value.
    data: Arc<[u8]>,
    key_length: u32,
    /// `false` for a negative entry, which records that the origin has no value for the key.
    pub(crate) has_value: bool,
    /// Whether the value may be served after it has expired, if the origin fails.
    pub(crate) may_be_stale: bool,
    /// The expiry time, in Unix milliseconds.
    pub(crate) expires_at: u64,
    /// The time of the last read or write, in microseconds since this node started. For a migrated
    /// entry that was last used before this node started, the value wraps around.
    used_at_us: u64,
    /// The number of accesses, capped at [`USES_MAX`].
    uses: u8,
}

/// The access statistics that determine how soon an entry is evicted. They migrate with the entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rank {
    idle_us: u64,
    uses: u8,
}

impl Entry {
    pub(crate) fn new(key: &[u8], value: Option<&[u8]>, expires_at: u64) -> Self {
        Self {
            data: [key, value.unwrap_or_default()].concat().into(),
            key_length: u32::try_from(key.len()).expect("the store limits the length"),
            has_value: value.is_some(),
            may_be_stale: true,
            expires_at,
            used_at_us: 0,
            uses: 0,
        }
    }

    pub(crate) fn key(&self) -> &[u8] {
        &self.data[..self.key_length as usize]
    }

    /// Returns the value without copying it.
    pub(crate) fn value(&self) -> Bytes {
        Bytes::from_owner(Arc::clone(&self.data)).slice(self.key_length as usize..)
    }

    pub(crate) fn value_len(&self) -> usize {
        self.data.len() - self.key_length as usize
    }

    /// Whether the entry has a value that has not expired.
    pub(crate) const fn is_live(&self, unix_ms: u64) -> bool {
        self.has_value && unix_ms < self.expires_at
    }

    /// The memory that the entry uses, including overhead.
    pub(crate) fn bytes(&self) -> usize {
        self.data.len() + OVERHEAD_BYTES
    }

    pub(crate) fn count_use(&mut self, access_clock_us: u64) {
        self.used_at_us = access_clock_us;
        self.uses = self.uses.min(USES_MAX - 1) + 1;
    }

    pub(crate) const fn rank(&self, access_clock_us: u64) -> Rank {
        Rank {
            idle_us: access_clock_us.wrapping_sub(self.used_at_us),
            uses: self.uses,
        }
    }

    pub(crate) const fn set_rank(&mut self, rank: Rank, access_clock_us: u64) {
        self.used_at_us = access_clock_us.wrapping_sub(rank.idle_us);
        self.uses = rank.uses;
    }
}

impl Borrow<[u8]> for Entry {
    fn borrow(&self) -> &[u8] {
        self.key()
    }
}

impl Hash for Entry {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.key().hash(hasher);
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl Eq for Entry {}

/// All entries of a node, with one hash table per slot.
#[derive(Debug)]
pub(crate) struct Entries {
    /// The tables, indexed by slot. They are maps, because `IndexSet` has no lookup by hash.
    tables: Vec<IndexMap<Entry, ()>>,
    /// The hasher of all tables. It is randomly seeded, so clients cannot craft colliding keys.
    hasher: RandomState,
    /// The slots that have entries.
    occupied: BTreeSet<u16>,
    /// The slot that the eviction cursor is sampling.
    cursor_slot: u16,
    /// The number of samples that the cursor has taken since it moved to `cursor_slot`.
    cursor_steps: usize,
    /// The cursor's position within the table, as a fraction of 2³².
    cursor_position: u32,
    len: usize,
    bytes: usize,
}

impl Entries {
    pub(crate) fn new() -> Self {
        let hasher = RandomState::new();
        let new_table = |_| IndexMap::with_hasher(hasher.clone());
        Self {
            tables: (0..SLOTS).map(new_table).collect(),
            hasher,
            occupied: BTreeSet::new(),
            cursor_slot: 0,
            cursor_steps: 0,
            cursor_position: 0,
            len: 0,
            bytes: 0,
        }
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn len_of(&self, slot: u16) -> usize {
        self.tables[usize::from(slot)].len()
    }

    pub(crate) fn get(&self, slot: u16, key: &[u8]) -> Option<&Entry> {
        let (entry, ()) = self.tables[usize::from(slot)].get_key_value(key)?;
        Some(entry)
    }

    /// Loads the entries of the first [`PREFETCH_KEYS`] keys into the CPU's cache.
    ///
    /// In a large cache, a lookup spends most of its time waiting for a chain of memory reads.
    /// Here, the loops with these reads are short enough for the CPU to wait for many keys at once.
    pub(crate) fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        let hashes: Vec<_> = keys
            .take(PREFETCH_KEYS)
            .filter(|key| key.len() <= PREFETCH_KEY_BYTES_MAX)
            .map(|key| (usize::from(slot_of(key)), self.hasher.hash_one(key)))
            .collect();
        let found: Vec<_> = hashes
            .into_iter()
            .filter_map(|(slot, hash)| self.tables[slot].raw_entry_v1().from_hash(hash, |_| true))
            .collect();
        for (entry, ()) in found {
            black_box(entry.data.first().copied());
        }
    }

    pub(crate) fn get_mut(&mut self, slot: u16, key: &[u8]) -> Option<&mut Entry> {
        let (_, entry, ()) = self.tables[usize::from(slot)].get_full_mut2(key)?;
        Some(entry)
    }

    /// Iterates over a slot's entries with an index below `end`, in descending order of index.
    ///
    /// A caller can paginate by passing the last index that it saw as the next `end`. A removal
    /// only moves entries to lower indexes, so removals between pages never cause an entry to be
    /// missed.
    pub(crate) fn before_index(
        &self,
        slot: u16,
        end: usize,
    ) -> impl Iterator<Item = (usize, &Entry)> {
        let table = &self.tables[usize::from(slot)];
        table[..end.min(table.len())].keys().enumerate().rev()
    }

    /// Inserts an entry. If the key already exists, the new entry inherits the old entry's access
    /// count.
    pub(crate) fn insert(&mut self, slot: u16, entry: Entry) -> &mut Entry {
        let table = &mut self.tables[usize::from(slot)];
        if table.is_empty() {
            self.occupied.insert(slot);
        }
        // Grow by an eighth instead of doubling. All tables have about the same length, so they
        // would all double at about the same time, and memory usage would jump.
        if table.len() == table.capacity() {
            table.reserve_exact(table.len() / 8 + 1);
        }

        self.bytes += entry.bytes();
        let hash = self.hasher.hash_one(entry.key());
        match table
            .raw_entry_mut_v1()
            .from_key_hashed_nocheck(hash, entry.key())
        {
            RawEntryMut::Occupied(occupied) => {
                let stored = occupied.into_key();
                let replaced = mem::replace(stored, entry);
                self.bytes -= replaced.bytes();
                stored.uses = replaced.uses;
                stored
            }
            RawEntryMut::Vacant(vacant) => {
                self.len += 1;
                vacant.insert_hashed_nocheck(hash, entry, ()).0
            }
        }
    }

    pub(crate) fn remove(&mut self, slot: u16, key: &[u8]) -> Option<Entry> {
        let index = self.tables[usize::from(slot)].get_index_of(key)?;
        Some(self.remove_at(slot, index))
    }

    /// Removes the entries of `slot` that match `is_selected`, and returns how many were removed.
    pub(crate) fn remove_if(&mut self, slot: u16, is_selected: impl Fn(&Entry) -> bool) -> usize {
        let len_before = self.len;
        self.tables[usize::from(slot)].retain(|entry, ()| {
            if !is_selected(entry) {
                return true;
            }
            self.len -= 1;
            self.bytes -= entry.bytes();
            false
        });

        if self.len < len_before {
            self.shrink(slot);
        }
        len_before - self.len
    }

    /// Samples up to `samples` entries, evicts one, and returns it. The tables must not all be
    /// empty.
    ///
    /// `expired_by` is a Unix time in milliseconds. If a sampled entry expires at or before that
    /// time, sampling stops and that entry is evicted.
    pub(crate) fn evict(&mut self, samples: usize, expired_by: u64, access_clock_us: u64) -> Entry {
        let mut victim = None;
        for _ in 0..samples.min(self.len) {
            let (slot, index) = self.advance_cursor();
            let entry = &self.tables[usize::from(slot)].keys()[index];
            if entry.expires_at <= expired_by {
                return self.remove_at(slot, index);
            }

            let Rank { idle_us, uses } = entry.rank(access_clock_us);
            let score = idle_us.div_ceil(u64::from(uses.max(1)));
            victim = victim.max(Some((score, slot, index)));
        }

        let (_, slot, index) = victim.expect("there is an entry");
        self.remove_at(slot, index)
    }

    /// Advances the eviction cursor, and returns the slot and index of the entry to sample.
    fn advance_cursor(&mut self) -> (u16, usize) {
        if self.cursor_steps >= self.len_of(self.cursor_slot) {
            let next = self.occupied.range(self.cursor_slot + 1..).next();
            self.cursor_slot = *next.or(self.occupied.first()).expect("there is an entry");
            self.cursor_steps = 0;
        }

        self.cursor_steps += 1;
        self.cursor_position = self.cursor_position.wrapping_add(STRIDE);
        let len = self.len_of(self.cursor_slot) as u64;
        // Scale the position, which is a fraction of 2³², to an index in `0..len`.
        let index = (u64::from(self.cursor_position) * len) >> 32;
        (self.cursor_slot, index as usize)
    }

    fn remove_at(&mut self, slot: u16, index: usize) -> Entry {
        let (entry, ()) = self.tables[usize::from(slot)]
            .swap_remove_index(index)
            .expect("the caller has found it");
        self.len -= 1;
        self.bytes -= entry.bytes();
        self.shrink(slot);
        entry
    }

    /// Frees the memory of a table that is mostly empty.
    fn shrink(&mut self, slot: u16) {
        let table = &mut self.tables[usize::from(slot)];
        if 2 * table.len() < table.capacity() {
            table.shrink_to_fit();
        }
        if table.is_empty() {
            self.occupied.remove(&slot);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn thousand_in_slot_3() -> Entries {
        let mut entries = Entries::new();
        for key in 0..1_000_u16 {
            entries.insert(3, Entry::new(&key.to_be_bytes(), None, u64::MAX));
        }
        entries
    }

    #[test]
    fn table_has_little_spare_capacity_and_shrinks() {
        let mut entries = thousand_in_slot_3();
        assert_eq!(size_of::<(usize, Entry)>(), 48, "see OVERHEAD_BYTES");
        assert!(entries.tables[3].capacity() <= 1_125);

        while entries.len() > 0 {
            entries.evict(16, 0, 0);
            assert!(entries.tables[3].capacity() <= 2 * entries.len());
        }
        assert_eq!(entries.bytes(), 0);
        assert!(entries.occupied.is_empty());
    }

    #[test]
    fn pages_miss_no_entry_while_others_are_removed() {
        let mut entries = thousand_in_slot_3();
        let mut seen = BTreeSet::new();
        let mut end = usize::MAX;
        while end > 0 {
            for (index, entry) in entries.before_index(3, end).take(10) {
                seen.insert(entry.key().to_vec());
                end = index;
            }
            entries.evict(1, 0, 0);
            entries.remove_if(3, |entry| entry.key()[1] == end as u8);
        }

        assert!(entries.len() > 500);
        let mut left = entries.before_index(3, usize::MAX);
        assert!(left.all(|(_, entry)| seen.contains(entry.key())));
    }
}
