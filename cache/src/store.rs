//! The cached values, in a limited amount of memory.
//!
//! quick_cache decides what to evict. It uses S3-FIFO with a ghost list, so that a scan of many
//! keys does not evict the keys that are read often. This module adds what the commands need: an
//! expiry, and the keys of each slot in order.
//!
//! *Epochs.* Each slot has the epoch under which its values were stored last. If the ring shows the
//! same epoch when a node takes the slot, no other node has changed the values since, and they are
//! up to date. Otherwise, they are removed. So no old value ever comes back.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::mem::take;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use lockring_core::SLOTS;
use parking_lot::Mutex;
use quick_cache::unsync::Cache;
use quick_cache::{DefaultHashBuilder, Lifecycle, Weighter};
use serde::{Deserialize, Serialize};

/// The expiry of a value that does not expire.
pub(crate) const NEVER: u64 = u64::MAX;
/// The memory of an entry without its key and value.
const ENTRY_BYTES: u64 = 200;
/// Maximum length of a key and its value together.
const LENGTH_MAX: u64 = 8 << 20;
/// A key and its value can take at most the memory limit divided by this.
const MEMORY_DIVISOR: u64 = 4;

/// The access count of a key saturates at this value, as in quick_cache.
const USES_MAX: u8 = 2;

/// After this number of keys, a sweep pauses, so that others can use the store.
const KEYS_PER_SWEEP: usize = 5_000;

pub(crate) type Key = Arc<[u8]>;

/// A key with its value.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    slot: u16,
    /// `None` if the origin has no value for the key.
    value: Option<Bytes>,
    /// When it expires, in milliseconds of the wall clock, or [`NEVER`].
    pub(crate) expires: u64,
    /// How often it was read or replaced. The count moves to a new owner with the entry, so that a
    /// hot key is not evicted first there.
    uses: Cell<u8>,
}

impl Entry {
    fn incremented_uses(&self) -> u8 {
        USES_MAX.min(self.uses.get() + 1)
    }
}

#[derive(Clone, Debug)]
struct Weight;

impl Weighter<Key, Entry> for Weight {
    fn weight(&self, key: &Key, entry: &Entry) -> u64 {
        (key.len() + entry.value.as_ref().map_or(0, Bytes::len)) as u64 + ENTRY_BYTES
    }
}

/// Collects evicted keys with their slots.
#[derive(Clone, Debug, Default)]
struct Evicted(Arc<Mutex<Vec<(u16, Key)>>>);

impl Lifecycle<Key, Entry> for Evicted {
    type RequestState = ();

    fn on_evict(&self, (): &mut (), key: Key, entry: Entry) {
        self.0.lock().push((entry.slot, key));
    }
}

/// Counters since the start of the process.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stats {
    pub(crate) hits: u64,
    pub(crate) misses: u64,
    pub(crate) evictions: u64,
    pub(crate) expiries: u64,
}

/// What the store has about a key without a value, for a client that could load it from the origin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Absence {
    /// The origin has said recently that there is no value.
    Known,
    /// Nothing, or a value that has expired.
    Unknown(Option<Bytes>),
}

/// Changes whenever a key of a slot is changed. Only one node serves a slot under an epoch, so no
/// other node has the same version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct SlotVersion {
    pub(crate) epoch: u64,
    pub(crate) changes: u64,
}

/// The changes to the keys of a slot.
#[derive(Clone, Copy, Debug, Default)]
struct SlotChanges {
    count: u64,
    /// The [`Store::clock`] of the last change.
    last_at: u64,
}

/// See the documentation of this module.
#[derive(Debug)]
pub(crate) struct Store {
    cache: Cache<Key, Entry, Weight, DefaultHashBuilder, Evicted>,
    evicted: Evicted,
    /// All keys, by slot.
    keys: BTreeSet<(u16, Key)>,
    epochs: Vec<u64>,
    changes: Vec<SlotChanges>,
    /// The time of the current commands, on the clock of the node.
    pub(crate) clock: u64,
    /// How long expired values are kept, in milliseconds.
    keeps_expired_ms: u64,
    pub(crate) stats: Stats,
}

impl Store {
    /// An empty store for about `bytes_max` bytes.
    pub(crate) fn new(bytes_max: u64, keeps_expired_ms: u64) -> Self {
        let evicted = Evicted::default();
        let entries = usize::try_from(bytes_max / (ENTRY_BYTES + 64)).unwrap_or(usize::MAX);
        let hasher = DefaultHashBuilder::default();
        Self {
            cache: Cache::with(entries, bytes_max, Weight, hasher, evicted.clone()),
            evicted,
            keys: BTreeSet::new(),
            epochs: vec![0; SLOTS],
            changes: vec![SlotChanges::default(); SLOTS],
            clock: 0,
            keeps_expired_ms,
            stats: Stats::default(),
        }
    }

    /// The entry of a key, without counting the read.
    pub(crate) fn peek(&self, key: &[u8], now: u64) -> Option<(&Bytes, u64)> {
        let entry = self.cache.peek(key).filter(|entry| now < entry.expires)?;
        Some((entry.value.as_ref()?, entry.expires))
    }

    /// Reads a key, and counts a hit or a miss. After a hit, the key is less likely to be evicted.
    pub(crate) fn get(&mut self, key: &[u8], now: u64) -> Option<Bytes> {
        let entry = self.cache.get(key).filter(|entry| now < entry.expires);
        if let Some(entry) = entry {
            entry.uses.set(entry.incremented_uses());
        }
        let value = entry.and_then(|entry| entry.value.clone());
        match value {
            Some(_) => self.stats.hits += 1,
            None => self.stats.misses += 1,
        }
        value
    }

    /// What is known about a key that [`Self::get`] has not found.
    pub(crate) fn absence(&self, key: &[u8], now: u64) -> Absence {
        match self.cache.peek(key) {
            Some(entry) if entry.value.is_none() && now < entry.expires => Absence::Known,
            entry => Absence::Unknown(entry.and_then(|entry| entry.value.clone())),
        }
    }

    pub(crate) fn version(&self, slot: u16) -> SlotVersion {
        SlotVersion {
            epoch: self.epoch(slot),
            changes: self.changes[usize::from(slot)].count,
        }
    }

    fn note_change(&mut self, slot: u16) {
        let changes = &mut self.changes[usize::from(slot)];
        changes.count += 1;
        changes.last_at = self.clock;
    }

    pub(crate) fn changed_at(&self, slot: u16) -> u64 {
        self.changes[usize::from(slot)].last_at
    }

    pub(crate) fn uses(&self, key: &[u8]) -> u8 {
        self.cache.peek(key).map_or(0, |entry| entry.uses.get())
    }

    /// Counts the uses that a key has had at another node.
    pub(crate) fn add_uses(&self, key: &[u8], uses: u8) {
        for _ in 0..uses {
            // Each `get` also counts as an access in quick_cache.
            if let Some(entry) = self.cache.get(key) {
                entry.uses.set(entry.incremented_uses());
            }
        }
    }

    /// Stores a value, and replaces the previous one. After an error, the previous one remains.
    pub(crate) fn put(
        &mut self,
        slot: u16,
        key: &[u8],
        value: Bytes,
        expires: u64,
    ) -> Result<(), String> {
        let length = (key.len() + value.len()) as u64;
        let max = self.length_max();
        if length > max {
            return Err(format!(
                "ERR the value is too large: it has {length} bytes with its key, the maximum is \
                 {max}"
            ));
        }
        self.note_change(slot);
        self.insert(slot, key, Some(value), expires);
        Ok(())
    }

    /// Stores what the origin has for a key. `version` is from before it was asked: if the keys of
    /// the slot were changed since, the value may be outdated, and is not stored.
    pub(crate) fn fill(
        &mut self,
        slot: u16,
        key: &[u8],
        value: Option<Bytes>,
        expires: u64,
        version: SlotVersion,
    ) {
        let length = (key.len() + value.as_ref().map_or(0, Bytes::len)) as u64;
        if self.version(slot) == version && length <= self.length_max() {
            self.insert(slot, key, value, expires);
        }
    }

    fn length_max(&self) -> u64 {
        LENGTH_MAX.min(self.cache.capacity() / MEMORY_DIVISOR)
    }

    fn insert(&mut self, slot: u16, key: &[u8], value: Option<Bytes>, expires: u64) {
        let key: Key = key.into();
        let mut is_replaced = !self.keys.insert((slot, key.clone()));
        let entry = Entry {
            slot,
            value,
            expires,
            uses: Cell::new(self.cache.peek(&key).map_or(0, Entry::incremented_uses)),
        };
        self.cache.insert(key.clone(), entry);
        for (evicted_slot, evicted_key) in take(&mut *self.evicted.0.lock()) {
            // A replaced entry is also reported as evicted.
            if is_replaced && evicted_key == key {
                is_replaced = false;
            } else {
                self.keys.remove(&(evicted_slot, evicted_key));
                self.stats.evictions += 1;
            }
        }
    }

    /// Sets when an existing key expires.
    pub(crate) fn expire(&mut self, slot: u16, key: &[u8], expires: u64) {
        self.note_change(slot);
        if let Some(mut entry) = self.cache.get_mut(key) {
            entry.expires = expires;
        }
    }

    /// Removes a key. Returns its value, if it had one.
    pub(crate) fn remove(&mut self, slot: u16, key: &[u8], now: u64) -> Option<Bytes> {
        self.note_change(slot);
        let (key, entry) = self.cache.remove(key)?;
        self.keys.remove(&(slot, key));
        entry.value.filter(|_| now < entry.expires)
    }

    /// The keys of a slot in order, beginning after this one.
    fn range(&self, slot: u16, after: Option<&Key>) -> impl Iterator<Item = &Key> {
        let first = match after {
            None => Bound::Included((slot, Key::default())),
            Some(key) => Bound::Excluded((slot, key.clone())),
        };
        let keys = self.keys.range((first, Bound::Unbounded));
        let keys = keys.take_while(move |(of, _)| *of == slot);
        keys.map(|(_, key)| key)
    }

    /// The keys of a slot that have a value, with the value and the expiry. In order, beginning
    /// after the given one.
    pub(crate) fn entries(
        &self,
        slot: u16,
        after: Option<&Key>,
        now: u64,
    ) -> impl Iterator<Item = (&Key, &Bytes, u64)> {
        self.range(slot, after).filter_map(move |key| {
            let (value, expires) = self.peek(key, now)?;
            Some((key, value, expires))
        })
    }

    /// Removes all keys of a slot.
    pub(crate) fn clear(&mut self, slot: u16) {
        self.note_change(slot);
        for key in self.range(slot, None).cloned().collect::<Vec<_>>() {
            self.cache.remove(&*key);
            self.keys.remove(&(slot, key));
        }
    }

    /// The epoch under which the values of a slot were stored.
    pub(crate) fn epoch(&self, slot: u16) -> u64 {
        self.epochs[usize::from(slot)]
    }

    /// Sets the epoch of a slot. Removes its values, unless they were stored under epoch `valid`.
    pub(crate) fn set_epoch(&mut self, slot: u16, valid: u64, epoch: u64) {
        if self.epoch(slot) != valid {
            self.clear(slot);
        }
        self.epochs[usize::from(slot)] = epoch;
    }

    /// Removes the expired keys of some slots from this one on. Returns where to continue.
    pub(crate) fn sweep(&mut self, mut slot: u16, now: u64) -> u16 {
        let until = now.saturating_sub(self.keeps_expired_ms);
        let mut seen = 0;
        for _ in 0..SLOTS {
            let mut expired = Vec::new();
            for key in self.range(slot, None) {
                seen += 1;
                let entry = self.cache.peek(&**key);
                if entry.is_some_and(|entry| entry.expires <= until) {
                    expired.push(key.clone());
                }
            }
            for key in expired {
                self.remove(slot, &key, now);
                self.stats.expiries += 1;
            }
            slot = (slot + 1) % SLOTS as u16;
            if seen >= KEYS_PER_SWEEP {
                break;
            }
        }
        slot
    }

    /// The number of keys, including those that have expired and are not removed yet.
    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.cache.weight()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(store: &Store, slot: u16) -> usize {
        store.entries(slot, None, 0).count()
    }

    #[test]
    fn memory_is_limited_and_evicted_keys_are_forgotten() {
        let mut store = Store::new(1 << 20, 0);
        for n in 0..10_000_u16 {
            let key = format!("key-{n}");
            store
                .put(n % 7, key.as_bytes(), vec![0; 100].into(), NEVER)
                .unwrap();
        }
        assert!(store.bytes() <= 1 << 20, "{}", store.bytes());
        assert_eq!(
            (0..7).map(|slot| keys(&store, slot)).sum::<usize>(),
            store.len()
        );
        assert_eq!(store.len() as u64 + store.stats.evictions, 10_000);
        let error = store
            .put(0, b"k", vec![0; 300_000].into(), NEVER)
            .unwrap_err();
        assert!(error.contains("too large"), "{error}");
    }

    #[test]
    fn replaced_and_removed_keys_are_counted_once() {
        let mut store = Store::new(1 << 20, 0);
        for length in 1..100 {
            store.put(3, b"k", vec![0; length].into(), NEVER).unwrap();
        }
        assert_eq!((store.len(), keys(&store, 3)), (1, 1));
        assert_eq!(store.stats.evictions, 0);
        assert_eq!(store.remove(3, b"k", 0).map(|value| value.len()), Some(99));
        assert_eq!((store.len(), store.bytes()), (0, 0));
    }

    #[test]
    fn new_expiry_makes_earlier_writes_late() {
        let mut store = Store::new(1 << 20, 0);
        store.put(5, b"k", "v".into(), NEVER).unwrap();
        store.clock = 7;
        store.expire(5, b"k", 100);
        assert_eq!(store.changed_at(5), 7);
    }

    #[test]
    fn values_of_another_epoch_are_removed() {
        let mut store = Store::new(1 << 20, 0);
        store.set_epoch(5, 0, 7);
        store.put(5, b"k", "v".into(), NEVER).unwrap();
        store.set_epoch(5, 7, 9);
        assert_eq!(keys(&store, 5), 1);
        store.set_epoch(5, 8, 10);
        assert_eq!(keys(&store, 5), 0);
    }

    #[test]
    fn expired_values_are_kept_for_a_while_if_there_is_an_origin() {
        let mut store = Store::new(1 << 20, 1_000);
        store.put(5, b"k", "v".into(), 100).unwrap();
        assert_eq!(store.get(b"k", 99).as_deref(), Some(&b"v"[..]));
        assert_eq!(store.get(b"k", 100), None);
        let old = Absence::Unknown(Some(Bytes::from_static(b"v")));
        assert_eq!(store.absence(b"k", 100), old);
        store.sweep(0, 1_099);
        assert_eq!(store.len(), 1);
        store.sweep(0, 1_100);
        assert_eq!(store.len(), 0);
    }
}
