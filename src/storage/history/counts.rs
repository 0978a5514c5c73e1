//! Counts events, to find the locks and groups that have too many.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use lockring_core::Event;

use super::{Options, row};

/// The number of events of each lock and of each group. The checksum of the name, `sum`, selects
/// the counter. The number of counters is fixed, so that a million locks need no more memory than
/// one. A lock that shares its counter with a busy lock is treated as busy, too: its old events may
/// be deleted, and are then reported as missing.
#[derive(Clone, Debug)]
pub(super) struct Counts {
    all: Box<[u32]>,
    /// By how much counters exceeded the limit when thinning last started with the oldest row.
    /// Thinning deletes no more than this before it starts again: if a lock exceeds the limit
    /// later, its oldest events can be in rows that thinning has already passed.
    excess: HashMap<usize, u64>,
}

/// The number of counters. Together, they take 1 MiB. It is even, so that a lock and a group never
/// share a counter.
const COUNTS: usize = 1 << 18;

/// The part of the history that a group may fill before it displaces the events of others.
const PART_OF_GROUP: u64 = 4;

impl Default for Counts {
    fn default() -> Self {
        Self {
            all: vec![0; COUNTS].into_boxed_slice(),
            excess: HashMap::new(),
        }
    }
}

impl Counts {
    pub(super) fn add(&mut self, events: &[Event]) {
        for sum in events.iter().flat_map(row::sums_of) {
            let count = &mut self.all[nth(sum)];
            *count = count.saturating_add(1);
        }
    }

    pub(super) fn of(&self, sum: u32) -> u64 {
        u64::from(self.all[nth(sum)])
    }

    pub(super) fn remove_one(&mut self, sum: u32) {
        let count = &mut self.all[nth(sum)];
        *count = count.saturating_sub(1);
        if let Entry::Occupied(mut excess) = self.excess.entry(nth(sum)) {
            *excess.get_mut() -= 1;
            if *excess.get() == 0 {
                excess.remove();
            }
        }
    }

    /// Notes which locks and groups have too many events, and how many.
    pub(super) fn note_excess(&mut self, options: &Options) {
        let counts = self.all.iter().map(|count| u64::from(*count));
        let over = counts.zip(0..).filter_map(|(count, sum)| {
            let excess = count.checked_sub(limit_of(sum, options))?;
            (excess > 0).then_some((nth(sum), excess))
        });
        self.excess = over.collect();
    }

    pub(super) fn has_excess(&self) -> bool {
        !self.excess.is_empty()
    }

    pub(super) fn is_in_excess(&self, sum: u32) -> bool {
        self.excess.contains_key(&nth(sum))
    }
}

/// The index of a counter.
pub(super) const fn nth(sum: u32) -> usize {
    sum as usize % COUNTS
}

/// How many events of a lock or a group are always kept, unless they are too old.
const fn limit_of(sum: u32, options: &Options) -> u64 {
    if row::is_group(sum) {
        options.events_max / PART_OF_GROUP
    } else {
        options.lock_events_max
    }
}
