//! Counts events per lock and per group, so that compaction can find those that exceed their
//! limits. A *group* consists of the locks whose names share the prefix before the first `/`.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};

use lockring_core::Event;

use super::{Options, row};

/// Approximate event counts for each lock and each group.
///
/// The hash of the name selects one of a fixed number of counters, so memory use does not grow with
/// the number of locks. A lock that collides with a busy lock is also treated as busy: its old
/// events may be deleted, and are then reported as missing.
#[derive(Clone, Debug)]
pub(super) struct Counts {
    options: Options,
    counters: Box<[u32]>,
    /// The indexes of the counters that exceed their limits.
    over_limit: HashSet<usize>,
    /// For each counter, the number of events that the current compaction pass may still delete.
    /// When a pass starts, this is the amount by which the counter exceeds its limit.
    ///
    /// A pass deletes no more than this. If a lock exceeds its limit during the pass, its oldest
    /// events may be in rows that the pass has already visited, so deleting more would remove newer
    /// events before older ones.
    excess: HashMap<usize, u64>,
}

/// The number of counters, which use 1 MiB in total. Lock hashes are even and group hashes are odd,
/// so with an even number of counters, a lock and a group never share a counter.
const COUNTERS: usize = 1 << 18;

/// A group is compacted only if it has more events than `events_max` divided by this.
const GROUP_SHARE_DIVISOR: u64 = 4;

impl Counts {
    pub(super) fn new(options: Options) -> Self {
        Self {
            options,
            counters: vec![0; COUNTERS].into_boxed_slice(),
            over_limit: HashSet::new(),
            excess: HashMap::new(),
        }
    }

    pub(super) fn add(&mut self, events: &[Event]) {
        for hash in events.iter().flat_map(row::hashes_of) {
            let count = &mut self.counters[counter_index(hash)];
            *count = count.saturating_add(1);
            if self.above_limit(hash) == 1 {
                self.over_limit.insert(counter_index(hash));
            }
        }
    }

    pub(super) fn of(&self, hash: u32) -> u64 {
        u64::from(self.counters[counter_index(hash)])
    }

    /// The number of events by which a counter exceeds its limit.
    fn above_limit(&self, hash: u32) -> u64 {
        self.of(hash).saturating_sub(limit_of(hash, &self.options))
    }

    pub(super) fn remove_one(&mut self, hash: u32) {
        if self.above_limit(hash) == 1 {
            self.over_limit.remove(&counter_index(hash));
        }
        let count = &mut self.counters[counter_index(hash)];
        *count = count.saturating_sub(1);
        if let Entry::Occupied(mut excess) = self.excess.entry(counter_index(hash)) {
            *excess.get_mut() -= 1;
            if *excess.get() == 0 {
                excess.remove();
            }
        }
    }

    /// The total number of events by which the counters exceed their limits.
    pub(super) fn total_excess(&self) -> u64 {
        let excess = |index: &usize| self.above_limit(*index as u32);
        self.over_limit.iter().map(excess).sum()
    }

    /// Records which locks and groups exceed their limits, and by how many events.
    pub(super) fn compute_excess(&mut self) {
        // A counter's index is even or odd like its hashes, so the index can serve as a hash.
        let excess = |index: &usize| (*index, self.above_limit(*index as u32));
        self.excess = self.over_limit.iter().map(excess).collect();
    }

    pub(super) fn has_excess(&self) -> bool {
        !self.excess.is_empty()
    }

    pub(super) fn is_in_excess(&self, hash: u32) -> bool {
        // The first check is implied by the second, but much cheaper.
        self.above_limit(hash) > 0 && self.excess.contains_key(&counter_index(hash))
    }
}

/// The index of the counter for a lock hash or group hash.
pub(super) const fn counter_index(hash: u32) -> usize {
    hash as usize % COUNTERS
}

/// The event limit of a lock or group. Compaction deletes events only while the lock or its group
/// exceeds its limit.
const fn limit_of(hash: u32, options: &Options) -> u64 {
    if row::is_group(hash) {
        options.events_max / GROUP_SHARE_DIVISOR
    } else {
        options.lock_events_max
    }
}
