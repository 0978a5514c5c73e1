//! Summaries of rows, by which a query skips the rows that cannot contain a match.
//!
//! Summaries exist only in memory, and are computed when a row is written or the database is
//! opened. A summary never rules out a row that has a match, but may admit one that has none.

use lockring_core::{ClusterTime, Event, LockName, Owner};

use super::query::{Filter, is_loss, owner_of};
use super::row::lock_of;
use crate::pattern::Pattern;

#[derive(Debug)]
pub(super) struct Summary {
    /// The cluster time of the last event, or `None` if compaction has emptied the row.
    pub(super) newest: Option<ClusterTime>,
    /// The extremes of the wall-clock time, which can also go backward.
    wall_ms_min: u64,
    wall_ms_max: u64,
    has_loss: bool,
    locks: PrefixFilter,
    owners: PrefixFilter,
}

impl Summary {
    pub(super) fn of(events: &[&Event]) -> Self {
        let events = || events.iter().copied();
        let wall_ms = || events().map(|event| event.wall_ms);
        let locks = events().filter_map(lock_of).map(LockName::as_str);
        let owners = events().filter_map(owner_of).map(Owner::as_str);
        Self {
            newest: events().next_back().map(|event| event.at),
            wall_ms_min: wall_ms().min().unwrap_or(u64::MAX),
            wall_ms_max: wall_ms().max().unwrap_or(0),
            has_loss: events().any(is_loss),
            locks: PrefixFilter::of(locks, events().len()),
            owners: PrefixFilter::of(owners, events().len()),
        }
    }

    pub(super) fn may_match(&self, filter: &Filter) -> bool {
        let has_lock = |lock: &LockName| self.locks.may_contain(symbols(lock.as_str()));
        filter.wall_ms.start <= self.wall_ms_max
            && filter.wall_ms.end > self.wall_ms_min
            && (self.has_loss || !filter.only_losses)
            && filter.lock.as_ref().is_none_or(has_lock)
            && filter.owner.iter().all(|it| self.owners.may_match(it))
            && filter.names.iter().any(|it| self.locks.may_match(it))
    }
}

/// A [Bloom filter](https://doi.org/10.1145/362686.362692) of all prefixes of some names.
///
/// Each prefix sets two bits in one word. A lookup checks all prefixes of its argument, so each
/// byte in which the argument differs from the names makes a false positive less likely.
#[derive(Debug)]
struct PrefixFilter(Box<[u64]>);

impl PrefixFilter {
    /// A filter is made smaller as long as no more than one in this many of its bits is set.
    const SPARSENESS: usize = 8;

    /// Builds a filter of at most 16 bytes for each of the row's `events`.
    fn of<'a>(names: impl Iterator<Item = &'a str>, events: usize) -> Self {
        let mut words = vec![0; events.next_power_of_two()];
        let mut previous = None;
        for name in names.filter(|name| previous.replace(*name) != Some(name)) {
            for (index, bits) in probes(symbols(name), words.len()) {
                words[index] |= bits;
            }
        }

        // The length is a power of two, so folding the upper half onto the lower half gives the
        // filter that half as many words would have given.
        let ones: usize = words.iter().map(|word| word.count_ones() as usize).sum();
        while words.len() > 1 && ones * Self::SPARSENESS <= words.len() / 2 * 64 {
            let half = words.len() / 2;
            let (lower, upper) = words.split_at_mut(half);
            for (lower, upper) in lower.iter_mut().zip(upper) {
                *lower |= *upper;
            }
            words.truncate(half);
        }
        // A copy, because shrinking the vector in place would fragment the heap.
        Self(words.as_slice().into())
    }

    fn may_match(&self, pattern: &Pattern) -> bool {
        match pattern.prefix() {
            Some(prefix) => self.may_contain(prefix.bytes()),
            None => self.may_contain(symbols(&pattern.0)),
        }
    }

    fn may_contain(&self, prefix: impl Iterator<Item = u8>) -> bool {
        probes(prefix, self.0.len()).all(|(index, bits)| self.0[index] & bits == bits)
    }
}

/// The bytes of a whole name, followed by a byte that UTF-8 does not use.
fn symbols(name: &str) -> impl Iterator<Item = u8> {
    name.bytes().chain([0xff])
}

/// Returns the index of a word, and the bits in that word, for each prefix of `bytes`.
fn probes(bytes: impl Iterator<Item = u8>, words: usize) -> impl Iterator<Item = (usize, u64)> {
    /// 2^64 divided by the golden ratio. Each input bit affects the high bits of a product.
    const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
    let mut hash = MULTIPLIER;
    bytes.map(move |byte| {
        hash = (hash.rotate_left(26) ^ u64::from(byte)).wrapping_mul(MULTIPLIER);
        let bits = (1 << (hash >> 58)) | (1 << ((hash >> 52) & 63));
        ((hash >> 32) as usize & (words - 1), bits)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_admits_every_prefix_of_its_names_and_few_others() {
        let name = |nth: usize| format!("payments-worker-7d9f8c6b5-{nth}");
        let pattern = |text: &str| Pattern(text.to_owned());
        for count in [1, 7, 500] {
            let names: Vec<_> = (0..count).map(name).collect();
            let filter = PrefixFilter::of(names.iter().map(String::as_str), count);
            for name in &names {
                assert!(filter.may_match(&pattern(name)));
                let mut prefixes = (0..=name.len()).map(|end| format!("{}*", &name[..end]));
                assert!(prefixes.all(|prefix| filter.may_match(&pattern(&prefix))));
            }

            let others = (count..count + 1_000).map(|nth| format!("{}*", name(nth)));
            let admitted = others.filter(|it| filter.may_match(&pattern(it))).count();
            assert!(count == 1 || admitted < 50, "{admitted} with {count} names");
        }
    }
}
