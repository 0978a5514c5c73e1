//! Reproducible random numbers.
//!
//! Each component of a run has its own generator, so a component that draws more numbers does not
//! change the numbers that the other components get.
//!
//! The seed determines the operations and the faults, including their targets and durations. It
//! does not determine how the processes are scheduled, so runs with the same seed still produce
//! different histories.

use std::hash::{DefaultHasher, Hasher};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Returns the random number generator for the component named `part`.
pub(crate) fn rng(seed: u64, part: &str) -> StdRng {
    let mut hasher = DefaultHasher::new();
    hasher.write_u64(seed);
    hasher.write(part.as_bytes());
    StdRng::seed_from_u64(hasher.finish())
}

/// Returns a random duration from a range given in milliseconds.
pub(crate) fn ms(rng: &mut StdRng, range: std::ops::RangeInclusive<u64>) -> Duration {
    Duration::from_millis(rng.random_range(range))
}
