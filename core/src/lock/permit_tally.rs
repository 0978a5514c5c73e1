//! Summarizes the leases of a semaphore, so that a grant does not have to scan all holders: how
//! many permits are in use, the lowest total, and the indexes in use (invariant I14 in `lib.rs`).

use alloc::vec::Vec;

use crate::limits::HOLDERS_PER_LOCK_MAX;
use crate::mode::Mode;
use crate::view::Permits;

/// The permit index of a lease. An index is lower than the number of holders after the grant, so 16
/// bits are sufficient, and the field fits in the padding of [`super::Extras`].
pub(crate) type PermitIndex = u16;

const _: () = assert!(HOLDERS_PER_LOCK_MAX <= PermitIndex::MAX as usize);

/// The permits that the leases of one lock hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PermitTally {
    /// The sum of the permits.
    used: u64,
    /// The total that each lease has specified, in ascending order.
    totals: Vec<u32>,
    /// The indexes in use, in ascending order.
    indexes: Vec<PermitIndex>,
}

impl PermitTally {
    /// Returns the permit usage, or `None` if no lease holds a permit.
    pub(crate) fn permits(&self) -> Option<Permits> {
        Some(Permits {
            used: u32::try_from(self.used).unwrap_or(u32::MAX),
            total: *self.totals.first()?,
        })
    }

    pub(crate) fn has_index(&self, index: PermitIndex) -> bool {
        self.indexes.binary_search(&index).is_ok()
    }

    /// The lowest index that is not in use.
    pub(crate) fn lowest_free_index(&self) -> PermitIndex {
        // The indexes are distinct and sorted. Before the first gap, each index equals its position
        // in the list. After the gap, each index is greater than its position.
        let mut low = 0;
        let mut high = self.indexes.len();
        while low < high {
            let middle = low.midpoint(high);
            if usize::from(self.indexes[middle]) == middle {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        PermitIndex::try_from(low).expect("the holders of a lock are limited")
    }

    /// Counts a lease with this mode and index. Leases without permits are ignored.
    pub(crate) fn add(&mut self, mode: Mode, index: Option<PermitIndex>) {
        if let Mode::Permits { permits, of } = mode {
            self.used += u64::from(permits);
            insert_sorted(&mut self.totals, of);
        }
        if let Some(index) = index {
            insert_sorted(&mut self.indexes, index);
        }
    }

    /// Undoes [`Self::add`].
    pub(crate) fn remove(&mut self, mode: Mode, index: Option<PermitIndex>) {
        if let Mode::Permits { permits, of } = mode {
            self.used -= u64::from(permits);
            remove_sorted(&mut self.totals, of);
        }
        if let Some(index) = index {
            remove_sorted(&mut self.indexes, index);
        }
    }
}

fn insert_sorted<T: Ord>(values: &mut Vec<T>, value: T) {
    let after_equal = values.partition_point(|other| *other <= value);
    values.insert(after_equal, value);
}

fn remove_sorted<T: Ord + Copy>(values: &mut Vec<T>, value: T) {
    if let Ok(position) = values.binary_search(&value) {
        values.remove(position);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_free_index_is_the_first_gap_in_every_small_set() {
        for set in 0..=u8::MAX {
            let mut tally = PermitTally::default();
            for index in (0..8).rev().filter(|index| set & (1 << index) != 0) {
                tally.add(Mode::Permits { permits: 1, of: 8 }, Some(index));
            }
            let lowest = tally.lowest_free_index();
            assert_eq!(u32::from(lowest), set.trailing_ones(), "{set:#b}");
        }
    }
}
