//! Random choices that prefer the limits.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

/// A request of either protocol has at most a little more than this.
pub(crate) const REQUEST_BYTES: usize = 1_040_000;

pub(crate) struct Sizes(StdRng);

impl Sizes {
    pub(crate) fn new(seed: u64) -> Self {
        Self(StdRng::seed_from_u64(seed))
    }

    pub(crate) fn one_in(&mut self, cases: u32) -> bool {
        self.0.random_ratio(1, cases)
    }

    pub(crate) fn pick<T: Clone>(&mut self, all: &[T]) -> T {
        all.choose(&mut self.0).unwrap().clone()
    }

    /// Mostly the limit. Otherwise less, one more, or as much as there is room for.
    pub(crate) fn around(&mut self, limit: usize, room: usize) -> usize {
        let less = self.0.random_range(0..=limit);
        let all = [1, less, limit, limit, limit, limit, limit + 1, room];
        self.pick(&all).min(room)
    }

    /// A text with so many bytes that is slow to escape, to match or to read as a number.
    pub(crate) fn text(&mut self, bytes: usize) -> String {
        let (first, piece, last) = self.pick(&[
            ("", "x", ""),
            ("", "x", ""),
            ("", "0", "1"),
            ("", "\u{1}", ""),
            ("", "\"", ""),
            ("", "\u{10ffff}", ""),
            ("", "*x", "y"),
            ("*", "x", "y"),
            ("*[", "a", "]y"),
            ("hex:", "x", ""),
        ]);
        let count = bytes.saturating_sub(first.len() + last.len()) / piece.len();
        [first, &piece.repeat(count), last].concat()
    }
}
