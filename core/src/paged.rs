//! An ordered copy-on-write map that is cheap to clone, for the tables in snapshots.
//!
//! Writing a snapshot of millions of locks takes seconds. During that time, the state machine must
//! continue to apply log entries, and their changes must not appear in the snapshot.
//!
//! The map therefore stores its rows in pages of bounded size, each behind an [`Arc`], and keeps an
//! index from the first key of each page to the page. A clone copies the index and shares the
//! pages, which increments thousands of reference counts for a million rows. The first write to a
//! shared page copies that page.
//!
//! *Page keys are lower bounds.* If the first row of a page is removed, the page keeps its key.
//! Lookups only require that every row of a page is at or after the page's key, and before the key
//! of the next page.
//!
//! *Page sizes.* A page holds at most `ROWS_PER_PAGE` rows, and inserting into a full page splits
//! it in half. As an exception, a row that sorts after all other rows in the map starts a new page,
//! so that ascending keys fill pages completely.
//!
//! A page that is less than 25% full after a removal is merged with a neighbour, provided that the
//! merged page is at most 75% full. An empty page is removed. A page's allocation grows by
//! `ROWS_PER_PAGE / 4` rows at a time, which limits the unused memory.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;
use core::borrow::Borrow;
use core::ops::Bound;

/// An ordered copy-on-write map with at most `ROWS_PER_PAGE` rows per page.
#[derive(Clone, Debug)]
pub(crate) struct PagedMap<K, V, const ROWS_PER_PAGE: usize> {
    pages: BTreeMap<K, Arc<Vec<(K, V)>>>,
    rows: usize,
}

impl<K, V, const ROWS_PER_PAGE: usize> Default for PagedMap<K, V, ROWS_PER_PAGE> {
    fn default() -> Self {
        Self {
            pages: BTreeMap::new(),
            rows: 0,
        }
    }
}

/// Two maps are equal if they contain the same rows, regardless of their page boundaries.
impl<K: Ord + Clone, V: Clone + PartialEq, const ROWS_PER_PAGE: usize> PartialEq
    for PagedMap<K, V, ROWS_PER_PAGE>
{
    fn eq(&self, other: &Self) -> bool {
        self.rows == other.rows && self.iter().eq(other.iter())
    }
}

impl<K: Ord + Clone, V: Clone, const ROWS_PER_PAGE: usize> PagedMap<K, V, ROWS_PER_PAGE> {
    /// Returns the number of rows.
    pub(crate) const fn len(&self) -> usize {
        self.rows
    }

    /// Returns the value for a key.
    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let (_, page) = self.pages.range::<Q, _>(up_to(key)).next_back()?;
        let at = find(page, key).ok()?;
        Some(&page[at].1)
    }

    /// Returns a mutable reference to the value for a key. Copies the page if it is shared with a
    /// clone.
    pub(crate) fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let (_, page) = self.pages.range_mut::<Q, _>(up_to(key)).next_back()?;
        let at = find(page, key).ok()?;
        Some(&mut Arc::make_mut(page)[at].1)
    }

    /// The last row's key.
    pub(crate) fn last_key(&self) -> Option<&K> {
        let (_, page) = self.pages.last_key_value()?;
        page.last().map(|(key, _)| key)
    }

    /// All rows, in the order of the keys.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.pages
            .values()
            .flat_map(|page| page.iter().map(|(key, value)| (key, value)))
    }

    /// Returns the rows starting at `bound`, in ascending key order.
    pub(crate) fn from<'a, Q: Ord + ?Sized>(
        &'a self,
        bound: Bound<&Q>,
    ) -> impl Iterator<Item = (&'a K, &'a V)> + use<'a, K, V, Q, ROWS_PER_PAGE>
    where
        K: Borrow<Q>,
    {
        let page_bound = match bound {
            Bound::Included(key) | Bound::Excluded(key) => self
                .pages
                .range::<Q, _>(up_to(key))
                .next_back()
                .map_or(Bound::Unbounded, |(first, _)| {
                    Bound::Included(first.borrow())
                }),
            Bound::Unbounded => Bound::Unbounded,
        };
        let mut pages = self.pages.range::<Q, _>((page_bound, Bound::Unbounded));
        // Only the first page can hold rows before the bound.
        let first = pages.next().map_or(&[][..], |(_, page)| {
            let skipped = count_before(page, bound);
            &page[skipped..]
        });
        let others = pages.flat_map(|(_, page)| page.iter());
        first.iter().chain(others).map(|(key, value)| (key, value))
    }

    /// Inserts a row, and returns the value that it replaces.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        if self.pages.first_key_value().is_none_or(|(k, _)| key < *k) {
            self.lower_first_page(&key);
        }

        let (last_page, _) = self.pages.last_key_value().expect("the map has a page now");
        let is_in_last_page = key >= *last_page;
        let (_, page) = self
            .pages
            .range_mut(..=&key)
            .next_back()
            .expect("the first page begins at or before every key");

        let rows = Arc::make_mut(page);
        let at = match find(rows, &key) {
            Ok(at) => return Some(core::mem::replace(&mut rows[at].1, value)),
            Err(at) => at,
        };

        self.rows += 1;
        if rows.len() < ROWS_PER_PAGE {
            if rows.len() == rows.capacity() {
                // Grow to the next multiple of a quarter page, instead of doubling the capacity.
                rows.reserve_exact(ROWS_PER_PAGE / 4 - rows.len() % (ROWS_PER_PAGE / 4));
            }
            rows.insert(at, (key, value));
            return None;
        }

        // The page is full. A row after all other rows starts a new page, and any other row splits
        // the page in half.
        let (first, new_page) = if is_in_last_page && at == ROWS_PER_PAGE {
            (key.clone(), vec![(key, value)])
        } else {
            let mut upper = rows.split_off(ROWS_PER_PAGE / 2);
            upper.reserve_exact(ROWS_PER_PAGE / 4);
            rows.shrink_to(ROWS_PER_PAGE / 4 * 3);
            let first = upper[0].0.clone();
            // A row exactly at the split point sorts before `first`, the key of the upper page, so
            // it belongs to the lower page.
            match at.checked_sub(ROWS_PER_PAGE / 2) {
                None | Some(0) => rows.insert(at, (key, value)),
                Some(at) => upper.insert(at, (key, value)),
            }
            (first, upper)
        };
        self.pages.insert(first, Arc::new(new_page));
        None
    }

    /// Removes a row.
    pub(crate) fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let (page_key, page) = self.pages.range_mut::<Q, _>(up_to(key)).next_back()?;
        let at = find(page, key).ok()?;
        let rows = Arc::make_mut(page);
        let (_, value) = rows.remove(at);
        self.rows -= 1;
        if rows.len() < ROWS_PER_PAGE / 4 {
            let page_key = page_key.clone();
            self.merge_with_neighbour(&page_key);
        }
        Some(value)
    }

    /// Lowers the key of the first page to `key`. If the map is empty, creates the first page.
    fn lower_first_page(&mut self, key: &K) {
        let page = self.pages.pop_first().map_or_else(Arc::default, |(_, p)| p);
        self.pages.insert(key.clone(), page);
    }

    /// Removes the page if it is empty, or merges it with a neighbour if both are small enough.
    fn merge_with_neighbour(&mut self, key: &K) {
        let len = self.pages[key].len();
        if len == 0 {
            self.pages.remove(key);
            return;
        }
        let fits = |other: &Arc<Vec<(K, V)>>| len + other.len() <= ROWS_PER_PAGE / 4 * 3;
        let after = (Bound::Excluded(key), Bound::Unbounded);
        let next = self.pages.range(after).next();
        let before = self.pages.range(..key).next_back();
        let (lower, upper) = match (next, before) {
            (Some((next, page)), _) if fits(page) => (key.clone(), next.clone()),
            (_, Some((before, page))) if fits(page) => (before.clone(), key.clone()),
            _ => return,
        };
        let moved = self.pages.remove(&upper).expect("it was just found");
        let moved = Arc::try_unwrap(moved).unwrap_or_else(|shared| (*shared).clone());
        let page = self.pages.get_mut(&lower).expect("it was just found");
        Arc::make_mut(page).extend(moved);
    }

    /// Checks the order of the rows and the sizes of the pages.
    pub(crate) fn audit(&self) -> Result<(), &'static str> {
        let mut rows = 0;
        let mut highest: Option<&K> = None;
        for (key, page) in &self.pages {
            if page.is_empty() || page.len() > ROWS_PER_PAGE {
                return Err("a page is empty or too long");
            }
            if page[0].0 < *key {
                return Err("a row is before its page's key");
            }
            for (row, _) in page.iter() {
                if highest.is_some_and(|highest| highest >= row) {
                    return Err("rows are out of order");
                }
                highest = Some(row);
            }
            rows += page.len();
        }
        let first_of_next = self.pages.keys().skip(1);
        for (page, next) in self.pages.values().zip(first_of_next) {
            if page.last().is_some_and(|(row, _)| row >= next) {
                return Err("a row is not before the next page's key");
            }
        }
        if rows != self.rows {
            return Err("rows are miscounted");
        }
        Ok(())
    }
}

/// Returns the range `..=key`. The last page in this range is the only page that can contain `key`.
fn up_to<Q: ?Sized>(key: &Q) -> (Bound<&Q>, Bound<&Q>) {
    (Bound::Unbounded, Bound::Included(key))
}

/// Searches a page for `key`. Returns `Ok` with its position, or `Err` with the insertion position.
fn find<K: Borrow<Q>, V, Q: Ord + ?Sized>(page: &[(K, V)], key: &Q) -> Result<usize, usize> {
    page.binary_search_by(|(row, _)| row.borrow().cmp(key))
}

/// Returns the number of rows in a page that precede the lower bound `bound`.
fn count_before<K: Borrow<Q>, V, Q: Ord + ?Sized>(page: &[(K, V)], bound: Bound<&Q>) -> usize {
    match bound {
        Bound::Included(key) => page.partition_point(|(row, _)| row.borrow() < key),
        Bound::Excluded(key) => page.partition_point(|(row, _)| row.borrow() <= key),
        Bound::Unbounded => 0,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::ops::Bound;
    use std::vec::Vec;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::PagedMap;

    type Small = PagedMap<u16, u64, 8>;

    fn rows(map: &Small) -> Vec<(u16, u64)> {
        map.iter().map(|(key, value)| (*key, *value)).collect()
    }

    /// Compares the map with a `BTreeMap`, and each clone with the rows at the time of cloning.
    #[test]
    fn has_the_same_rows_as_a_btree_map_and_its_clones_do_not_change() {
        for seed in 0..40 {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut map = Small::default();
            let mut plain = BTreeMap::new();
            let mut clones = Vec::new();
            let keys = rng.random_range(1..400);

            for step in 0..3_000u64 {
                // Long phases of growth and decline, so that pages split, merge and disappear.
                let grows = (step / 500) % 2 == 0;
                let key = rng.random_range(0..keys);
                if rng.random_bool(if grows { 0.8 } else { 0.2 }) {
                    assert_eq!(map.insert(key, step), plain.insert(key, step));
                } else {
                    assert_eq!(map.remove(&key), plain.remove(&key));
                }

                let key = rng.random_range(0..keys);
                if let Some(value) = map.get_mut(&key) {
                    *value += 1;
                    *plain.get_mut(&key).expect("both have it") += 1;
                }
                assert_eq!(map.get(&key), plain.get(&key));
                assert_eq!(map.len(), plain.len());

                if step % 100 == 0 {
                    assert_eq!(map.audit(), Ok(()), "seed {seed} step {step}");
                    clones.push((map.clone(), plain.clone()));
                }
                if step % 50 == 0 {
                    let from = Bound::Excluded(&key);
                    let after: Vec<_> = map.from(from).map(|(k, v)| (*k, *v)).collect();
                    let plain = plain.range((from, Bound::Unbounded));
                    assert!(after.into_iter().eq(plain.map(|(k, v)| (*k, *v))));
                }
            }

            for (map, plain) in clones {
                assert_eq!(rows(&map), Vec::from_iter(plain), "seed {seed}");
            }
        }
    }

    /// Ascending keys fill pages completely, and sparse pages are merged after rows are removed.
    #[test]
    fn pages_are_filled_and_merged() {
        let mut map = Small::default();
        for key in 0..800 {
            map.insert(key, 0);
        }
        assert_eq!(map.pages.len(), 100);
        for key in (0..800).filter(|key| key % 8 != 0) {
            map.remove(&key);
        }
        assert_eq!(map.len(), 100);
        assert!(map.pages.len() <= 50, "{} pages", map.pages.len());
        for key in 0..800 {
            map.remove(&key);
        }
        assert_eq!(map.pages.len(), 0);
    }
}
