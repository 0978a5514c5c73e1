//! Random numbers that are deterministic in a simulation.
//!
//! IDs, election timeouts and jitter use these functions. The numbers are unpredictable unless a
//! simulation has seeded the current thread. All numbers on a seeded thread are derived from the
//! seed, so that a run can be reproduced exactly.

use std::cell::RefCell;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

thread_local! {
    static SEEDED_RNG: RefCell<Option<StdRng>> = const { RefCell::new(None) };
}

/// Returns a random value.
#[must_use]
pub fn draw<T>() -> T
where
    rand::distr::StandardUniform: rand::distr::Distribution<T>,
{
    SEEDED_RNG.with_borrow_mut(|rng| match rng {
        None => rand::random(),
        Some(rng) => rng.random(),
    })
}

/// Returns a random number between `min` and `max`, inclusive.
#[must_use]
pub fn between(min: u64, max: u64) -> u64 {
    SEEDED_RNG.with_borrow_mut(|rng| match rng {
        None => rand::rng().random_range(min..=max),
        Some(rng) => rng.random_range(min..=max),
    })
}

/// Seeds the generator of the current thread. Use this only in simulations, because it makes all
/// subsequent numbers on the thread predictable.
pub fn set_seed(seed: u64) {
    SEEDED_RNG.set(Some(StdRng::seed_from_u64(seed)));
}

/// Whether the current thread has been seeded, which means that it runs a simulation.
#[must_use]
pub fn is_seeded() -> bool {
    SEEDED_RNG.with_borrow(Option::is_some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_seed_gives_the_same_sequence() {
        let drawn = |seed| {
            set_seed(seed);
            let numbers: Vec<u64> = (0..5).map(|_| draw()).collect();
            (numbers, between(1, 1_000_000))
        };
        assert_eq!(drawn(7), drawn(7));
        assert_ne!(drawn(7), drawn(8));
    }
}
