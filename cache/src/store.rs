//! The in-memory store for cached values.
//!
//! `entries.rs` holds the entries and chooses which to evict. This module adds what the commands
//! need: size limits, expiry, and a version for each slot.
//!
//! # Epochs
//!
//! For each slot, the store records the epoch under which the slot's values were stored. When a
//! node takes over a slot, it compares this epoch with the slot's previous epoch on the ring. If
//! they match, no other node has served the slot in between, so the values are current. Otherwise,
//! the values are removed. A node that regains a slot therefore never serves stale values.
//!
//! # Clocks
//!
//! The store does not read the time itself. [`Store::set_time`] updates three clocks:
//!
//! - `unix_ms` is the wall clock. Expiry times use it, because clients can set them as Unix
//!   timestamps.
//! - `uptime_ms` is monotonic. It timestamps the last write to each slot, which is needed to detect
//!   late writes (`peer.rs`).
//! - `access_clock_us` is derived from the uptime, and orders accesses for eviction.

use bytes::Bytes;
use lockring_core::SLOTS;
use serde::{Deserialize, Serialize};

use crate::entries::{Entries, Entry, OVERHEAD_BYTES, Rank};
use crate::freshness::Freshness;
use crate::limits::{ENTRY_BYTES_MAX, KEY_BYTES_MAX};

/// The expiry time of a value without a TTL.
pub(crate) const NEVER: u64 = u64::MAX;
/// A key and its value may together use at most the memory limit divided by this number.
const MEMORY_DIVISOR: u64 = 4;

/// The number of entries that are sampled for each eviction.
const SAMPLES: usize = 16;

/// Background work that spans many slots yields after this many keys, so that it does not block
/// requests.
pub(crate) const KEYS_PER_STEP: usize = 5_000;

const MICROS_PER_MILLI: u64 = 1_000;

/// Counters since the start of the process.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stats {
    pub(crate) hits: u64,
    pub(crate) misses: u64,
    pub(crate) evictions: u64,
    pub(crate) expiries: u64,
}

/// What the store knows about a key after a cache miss. This decides whether the value is loaded
/// from the origin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Absence {
    /// The origin recently reported that the key has no value (negative caching).
    Known,
    /// The origin must be queried. Contains the key's expired value, if the store still has it.
    Unknown(Option<Bytes>),
}

/// The version of a slot's contents, which changes with every write to the slot. Only one node
/// serves a slot under a given epoch, so versions are unique across nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct SlotVersion {
    pub(crate) epoch: u64,
    pub(crate) changes: u64,
}

/// The number of writes to a slot, and the time of the last write.
#[derive(Clone, Copy, Debug, Default)]
struct SlotChanges {
    count: u64,
    /// The node's uptime at the last write, in milliseconds.
    last_at_ms: u64,
}

/// The cached values of one node.
#[derive(Debug)]
pub(crate) struct Store {
    entries: Entries,
    bytes_max: u64,
    /// The epoch under which each slot's values were stored, indexed by slot.
    epochs: Vec<u64>,
    /// The writes to each slot, indexed by slot.
    changes: Vec<SlotChanges>,
    /// Milliseconds since the node started.
    uptime_ms: u64,
    /// The uptime in microseconds, for access statistics. Reads and inserts also increment this
    /// clock, so that accesses within the same millisecond are ordered.
    access_clock_us: u64,
    /// The current wall-clock time, in Unix milliseconds.
    unix_ms: u64,
    /// How long expired values are kept, in milliseconds.
    expired_retention_ms: u64,
    pub(crate) stats: Stats,
}

/// Where an entry comes from.
#[derive(Clone, Copy)]
enum Source {
    Client,
    Origin(Freshness),
    Migration(Rank),
}

impl Store {
    /// Creates an empty store with a memory limit of about `bytes_max` bytes.
    pub(crate) fn new(bytes_max: u64, expired_retention_ms: u64) -> Self {
        Self {
            entries: Entries::new(),
            bytes_max,
            epochs: vec![0; SLOTS],
            changes: vec![SlotChanges::default(); SLOTS],
            uptime_ms: 0,
            access_clock_us: 0,
            unix_ms: 0,
            expired_retention_ms,
            stats: Stats::default(),
        }
    }

    /// Sets the current time for subsequent calls.
    pub(crate) fn set_time(&mut self, uptime_ms: u64, unix_ms: u64) {
        self.uptime_ms = uptime_ms;
        self.access_clock_us = self.access_clock_us.max(uptime_ms * MICROS_PER_MILLI);
        self.unix_ms = unix_ms;
    }

    /// The current wall-clock time, in Unix milliseconds.
    pub(crate) const fn unix_ms(&self) -> u64 {
        self.unix_ms
    }

    /// Returns a key's entry if it has an unexpired value, without updating any statistics.
    pub(crate) fn peek(&self, slot: u16, key: &[u8]) -> Option<&Entry> {
        self.entries
            .get(slot, key)
            .filter(|entry| entry.is_live(self.unix_ms))
    }

    /// Speeds up the next lookups of `keys`. See [`Entries::prefetch`].
    pub(crate) fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        self.entries.prefetch(keys);
    }

    /// The length of a key's value, even if the value has expired, or 0 if there is no value.
    pub(crate) fn value_len(&self, slot: u16, key: &[u8]) -> usize {
        self.entries.get(slot, key).map_or(0, Entry::value_len)
    }

    /// The expiry time of a key, or `None` if the key has no unexpired value.
    pub(crate) fn expires_at(&self, slot: u16, key: &[u8]) -> Option<u64> {
        self.peek(slot, key).map(|entry| entry.expires_at)
    }

    /// Reads a key and counts a hit or a miss. The access makes the key less likely to be evicted.
    pub(crate) fn get(&mut self, slot: u16, key: &[u8]) -> Option<Bytes> {
        if let Some(entry) = self.entries.get_mut(slot, key) {
            self.access_clock_us += 1;
            entry.count_use(self.access_clock_us);
            if entry.is_live(self.unix_ms) {
                self.stats.hits += 1;
                return Some(entry.value());
            }
        }
        self.stats.misses += 1;
        None
    }

    /// What is known about a key that [`Self::get`] has not found.
    pub(crate) fn absence(&self, slot: u16, key: &[u8]) -> Absence {
        match self.entries.get(slot, key) {
            Some(entry) if entry.has_value => {
                Absence::Unknown(entry.may_be_stale.then(|| entry.value()))
            }
            Some(entry) if self.unix_ms < entry.expires_at => Absence::Known,
            _ => Absence::Unknown(None),
        }
    }

    pub(crate) fn version(&self, slot: u16) -> SlotVersion {
        SlotVersion {
            epoch: self.epoch(slot),
            changes: self.changes[usize::from(slot)].count,
        }
    }

    /// Notes a write to a slot, which discards the fills that are under way.
    pub(crate) fn record_change(&mut self, slot: u16) {
        let changes = &mut self.changes[usize::from(slot)];
        changes.count += 1;
        changes.last_at_ms = self.uptime_ms;
    }

    /// The node's uptime, in milliseconds, at the last write to a slot.
    pub(crate) fn changed_at(&self, slot: u16) -> u64 {
        self.changes[usize::from(slot)].last_at_ms
    }

    /// Stores a value, replacing any previous value.
    ///
    /// If the new value is too large, this fails and also removes the previous value, as memcached
    /// does. Many clients ignore the error, and would otherwise keep reading a value that they
    /// believe they have replaced.
    pub(crate) fn put(
        &mut self,
        slot: u16,
        key: &[u8],
        value: &[u8],
        expires_at: u64,
    ) -> Result<(), String> {
        self.record_change(slot);
        self.insert(slot, key, Some(value), expires_at, Source::Client)
            .inspect_err(|_| drop(self.entries.remove(slot, key)))
    }

    /// Stores a migrated value, with the [rank](Self::rank) that it had on the previous node.
    pub(crate) fn put_migrated(
        &mut self,
        slot: u16,
        key: &[u8],
        value: &[u8],
        expires_at: u64,
        rank: Rank,
    ) {
        // The value can be too large if this node has a lower memory limit than the sender. In that
        // case, it is dropped.
        let _ = self.insert(slot, key, Some(value), expires_at, Source::Migration(rank));
        self.record_change(slot);
    }

    /// An entry's current access statistics, which migrate with the entry.
    pub(crate) const fn rank(&self, entry: &Entry) -> Rank {
        entry.rank(self.access_clock_us)
    }

    /// Fills the cache with the origin's response for `key`.
    ///
    /// `version` is the slot's version from before the origin request. If any key in the slot has
    /// been written since, the response may be stale and is discarded, so that a slow fill cannot
    /// undo a concurrent `SET` or `DEL`. In either case, an expired value is no longer a fallback.
    pub(crate) fn fill(
        &mut self,
        slot: u16,
        key: &[u8],
        value: Option<&[u8]>,
        freshness: Freshness,
        version: SlotVersion,
    ) {
        let is_current = self.version(slot) == version;
        let stored = self.entries.get(slot, key);
        let is_expired = stored.is_some_and(|entry| entry.expires_at <= self.unix_ms);
        let is_stored = is_current && freshness.ttl_ms > 0;
        // Loads through different nodes can finish in any order. If the key may have been deleted,
        // keep neither response, and discard those that are still under way.
        let is_in_doubt = stored.is_some_and(|entry| match (is_expired, is_stored) {
            (true, is_stored) => entry.has_value && !is_stored,
            (false, true) => entry.has_value != value.is_some(),
            (false, false) => is_current,
        });
        if is_in_doubt {
            self.remove(slot, key);
        } else if is_stored {
            let expires_at = self.unix_ms.saturating_add(freshness.ttl_ms);
            // A value that is too large is not cached, so every read loads it from the origin.
            if self
                .insert(slot, key, value, expires_at, Source::Origin(freshness))
                .is_err()
            {
                self.entries.remove(slot, key);
            }
        }
    }

    /// Checks the size limits, inserts an entry, and evicts entries if necessary. A migrated entry
    /// keeps its rank. Any other insert is recorded as an access.
    fn insert(
        &mut self,
        slot: u16,
        key: &[u8],
        value: Option<&[u8]>,
        expires_at: u64,
        source: Source,
    ) -> Result<(), String> {
        if key.len() > KEY_BYTES_MAX {
            let length = key.len();
            return Err(format!(
                "ERR a key must be at most {KEY_BYTES_MAX} bytes, got {length}"
            ));
        }
        let length = key.len() + value.unwrap_or_default().len();
        let max = (ENTRY_BYTES_MAX as u64).min(self.bytes_max / MEMORY_DIVISOR);
        if length as u64 > max {
            // The actual length is unknown, because the parser truncates long arguments.
            return Err(format!(
                "ERR the value is too large: a key and its value must be at most {max} bytes in \
                 total"
            ));
        }

        let entry = self
            .entries
            .insert(slot, Entry::new(key, value, expires_at));
        entry.may_be_stale = match source {
            Source::Client => true,
            Source::Origin(freshness) => !freshness.must_revalidate,
            // A migration does not say whether the origin has allowed it.
            Source::Migration(_) => false,
        };
        if let Source::Migration(rank) = source {
            entry.set_rank(rank, self.access_clock_us);
        } else {
            self.access_clock_us += 1;
            entry.count_use(self.access_clock_us);
        }

        self.make_room_for(length);
        Ok(())
    }

    /// Evicts entries until the store is within its memory limit. `length` is the combined key and
    /// value length of the entry that was just inserted.
    fn make_room_for(&mut self, length: usize) {
        // The best way to make room for a large value is to evict another large value that is
        // rarely used. A sample of the normal size may not contain one, and many small, frequently
        // used entries could be evicted instead. The first sample is therefore enlarged to the
        // number of entries that the new value could displace. Every entry uses at least
        // `OVERHEAD_BYTES`, so that number is about `length / OVERHEAD_BYTES`.
        let mut samples = SAMPLES.max(length / OVERHEAD_BYTES);
        let expired_by = self.unix_ms.saturating_sub(self.expired_retention_ms);
        while self.bytes() > self.bytes_max {
            let evicted = self
                .entries
                .evict(samples, expired_by, self.access_clock_us);
            if evicted.expires_at <= self.unix_ms {
                self.stats.expiries += 1;
            } else {
                self.stats.evictions += 1;
            }
            samples = SAMPLES;
        }
    }

    /// Sets the expiry time of an existing key, and records an access.
    pub(crate) fn set_expiry(&mut self, slot: u16, key: &[u8], expires_at: u64) {
        self.record_change(slot);
        if let Some(entry) = self.entries.get_mut(slot, key) {
            entry.expires_at = expires_at;
            entry.count_use(self.access_clock_us);
        }
    }

    /// Removes a key. Returns whether the key had an unexpired value.
    pub(crate) fn remove(&mut self, slot: u16, key: &[u8]) -> bool {
        self.record_change(slot);
        self.entries
            .remove(slot, key)
            .is_some_and(|entry| entry.is_live(self.unix_ms))
    }

    /// The keys of a slot that have an unexpired value.
    pub(crate) fn keys(&self, slot: u16) -> impl Iterator<Item = &[u8]> {
        self.live_entries_before(slot, usize::MAX)
            .map(|(_, entry)| entry.key())
    }

    /// Iterates over a slot's entries that have an unexpired value and an index less than `end`, in
    /// descending order of index. [`Entries::before_index`] explains how to paginate with `end`.
    pub(crate) fn live_entries_before(
        &self,
        slot: u16,
        end: usize,
    ) -> impl Iterator<Item = (usize, &Entry)> {
        self.entries
            .before_index(slot, end)
            .filter(|(_, entry)| entry.is_live(self.unix_ms))
    }

    /// Removes all keys of a slot.
    pub(crate) fn clear(&mut self, slot: u16) {
        self.record_change(slot);
        self.entries.remove_if(slot, |_| true);
    }

    /// The epoch under which the values of a slot were stored.
    pub(crate) fn epoch(&self, slot: u16) -> u64 {
        self.epochs[usize::from(slot)]
    }

    /// Moves a slot to `new_epoch`. The slot's values are kept if they were stored under
    /// `expected_epoch`, and removed otherwise.
    pub(crate) fn set_epoch(&mut self, slot: u16, expected_epoch: u64, new_epoch: u64) {
        if self.epoch(slot) != expected_epoch {
            self.clear(slot);
        }
        self.epochs[usize::from(slot)] = new_epoch;
    }

    /// Removes expired keys, starting at `slot`, until about [`KEYS_PER_STEP`] keys or all slots
    /// have been examined. Returns the slot at which the next sweep should start.
    pub(crate) fn sweep(&mut self, mut slot: u16) -> u16 {
        let expired_by = self.unix_ms.saturating_sub(self.expired_retention_ms);
        let mut seen = 0;
        for _ in 0..SLOTS {
            seen += self.len_of(slot);
            let expired = self
                .entries
                .remove_if(slot, |entry| entry.expires_at <= expired_by);
            self.stats.expiries += expired as u64;

            slot = (slot + 1) % SLOTS as u16;
            if seen >= KEYS_PER_STEP {
                break;
            }
        }
        slot
    }

    /// The number of entries, including expired entries that have not been removed yet.
    pub(crate) const fn len(&self) -> usize {
        self.entries.len()
    }

    /// The number of entries in one slot, including expired entries.
    fn len_of(&self, slot: u16) -> usize {
        self.entries.len_of(slot)
    }

    pub(crate) const fn bytes(&self) -> u64 {
        self.entries.bytes() as u64
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    /// How many of the values of [`put_all`] fit into a [`small`] store.
    const FIT: u32 = 8_000;

    fn small() -> Store {
        Store::new(u64::from(FIT) * (OVERHEAD_BYTES as u64 + 4), 0)
    }

    /// With so few slots, the tables are as long as those of a node with 16 million keys.
    fn slot(key: u32) -> u16 {
        (key % 8 * 2_000) as u16
    }

    fn put_all(store: &mut Store, keys: Range<u32>, expires_at: u64) {
        for key in keys {
            store
                .put(slot(key), &key.to_be_bytes(), b"", expires_at)
                .unwrap();
        }
    }

    /// Reads the keys and returns the number of hits.
    fn read_all(store: &mut Store, keys: Range<u32>) -> usize {
        keys.filter_map(|key| store.get(slot(key), &key.to_be_bytes()))
            .count()
    }

    /// A full store must make room for new values by evicting old values, not other new ones.
    #[test]
    fn full_store_keeps_new_values_and_evicts_old_ones() {
        let mut store = small();
        put_all(&mut store, 0..FIT + 2_000, NEVER);
        assert_eq!(store.len(), FIT as usize);
        assert_eq!(store.stats.evictions, 2_000);
        assert!(read_all(&mut store, FIT - 2_000..FIT + 2_000) >= 3_980);
        assert!(read_all(&mut store, 0..500) < 100);
    }

    #[test]
    fn scan_does_not_evict_values_that_are_read_often() {
        let mut store = small();
        put_all(&mut store, 0..500, NEVER);
        for _ in 0..8 {
            read_all(&mut store, 0..500);
        }
        put_all(&mut store, 500..2 * FIT, NEVER);
        assert!(read_all(&mut store, 0..500) >= 495);
    }

    #[test]
    fn expired_values_are_evicted_before_older_ones() {
        let mut store = small();
        put_all(&mut store, 0..2_000, NEVER);
        put_all(&mut store, 2_000..FIT, 100);
        store.set_time(0, 100);
        put_all(&mut store, FIT..FIT + 1_000, NEVER);
        assert!(read_all(&mut store, 0..2_000) >= 1_990);
    }

    #[test]
    fn fallback_for_a_failed_origin_is_not_evicted_first() {
        let mut store = small();
        store.expired_retention_ms = 60_000;
        put_all(&mut store, 0..FIT - 100, NEVER);
        put_all(&mut store, FIT - 100..FIT, 100);
        store.set_time(0, 100);
        put_all(&mut store, FIT..FIT + 1_000, NEVER);
        assert_eq!(store.stats.expiries, 0);
    }

    #[test]
    fn value_keeps_its_rank_at_a_younger_node() {
        let mut old = small();
        put_all(&mut old, 0..1, NEVER);
        read_all(&mut old, 0..1);
        old.set_time(3_600_000, 0);
        let rank = old.rank(old.peek(0, &[0; 4]).unwrap());

        let mut young = small();
        young.put_migrated(0, b"k", b"v", NEVER, rank);
        assert_eq!(young.rank(young.peek(0, b"k").unwrap()), rank);
    }

    #[test]
    fn large_value_is_not_copied_for_a_read() {
        let mut store = Store::new(1 << 20, 0);
        store.put(0, b"k", &[0; 200_000], NEVER).unwrap();
        let [first, second] = [(); 2].map(|()| store.get(0, b"k").unwrap());
        assert_eq!(first.as_ptr(), second.as_ptr());
    }

    #[test]
    fn value_that_is_too_large_removes_the_previous_one() {
        let mut store = Store::new(1 << 20, 0);
        store.put(0, b"k", b"old", NEVER).unwrap();
        store.set_time(7, 0);

        let error = store.put(0, b"k", &[0; 300_000], NEVER).unwrap_err();
        assert!(error.contains("too large"), "{error}");
        assert_eq!(store.get(0, b"k"), None);
        assert_eq!(store.changed_at(0), 7);
    }

    #[test]
    fn length_of_a_key_is_limited() {
        let mut store = small();
        store.put(0, &[0; 16_384], b"", NEVER).unwrap();
        store.put(0, &[0; 16_385], b"", NEVER).unwrap_err();
    }

    #[test]
    fn replaced_and_removed_keys_are_counted_once() {
        let mut store = small();
        for length in 1..100 {
            store.put(3, b"k", &vec![0; length], NEVER).unwrap();
        }
        assert_eq!((store.len(), store.keys(3).count()), (1, 1));
        assert!(store.remove(3, b"k"));
        assert_eq!((store.len(), store.bytes()), (0, 0));
    }

    #[test]
    fn new_expiry_makes_earlier_writes_late() {
        let mut store = small();
        store.put(5, b"k", b"v", NEVER).unwrap();
        store.set_time(7, 0);
        store.set_expiry(5, b"k", 100);
        assert_eq!(store.changed_at(5), 7);
    }

    #[test]
    fn values_of_another_epoch_are_removed() {
        let mut store = small();
        store.set_epoch(5, 0, 7);
        store.put(5, b"k", b"v", NEVER).unwrap();
        store.set_epoch(5, 7, 9);
        assert_eq!(store.len(), 1);
        store.set_epoch(5, 8, 10);
        assert_eq!(store.len(), 0);
    }

    #[test]
    fn expired_values_are_kept_for_a_while_if_there_is_an_origin() {
        let mut store = Store::new(1 << 20, 1_000);
        store.put(5, b"k", b"v", 100).unwrap();
        store.set_time(0, 99);
        assert_eq!(store.get(5, b"k").as_deref(), Some(&b"v"[..]));

        store.set_time(0, 100);
        assert_eq!(store.get(5, b"k"), None);
        assert_eq!(store.absence(5, b"k"), Absence::Unknown(Some("v".into())));

        for (now, len) in [(1_099, 1), (1_100, 0)] {
            store.set_time(0, now);
            store.sweep(0);
            assert_eq!(store.len(), len);
        }
    }
}
