//! What retries need: idempotency keys, backoff, and whether a call may have had an effect.
//!
//! A request that changes something has an `Idempotency-Key`, unless it is idempotent anyway. The
//! cluster remembers the outcomes of the latest keys. So a request can be retried after a broken
//! connection, when the client does not know whether the first attempt arrived: it takes effect at
//! most once. [`ErrorCode::retry`] says which errors allow a retry.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::error::Error;
use crate::wire::{Certainty, ErrorCode};

/// Generates idempotency keys, and jitter.
#[derive(Debug)]
pub(crate) struct KeyGenerator {
    /// A random number, different for each client.
    client: u128,
    counter: AtomicU64,
}

impl KeyGenerator {
    /// A generator whose keys differ from those of all other clients.
    pub(crate) fn random() -> Result<Self, Error> {
        let mut random = [0; 16];
        fill_random(&mut random).map_err(|error| {
            let why = format!("cannot be read: {error}");
            Error::invalid("random number generator of the system", why)
        })?;
        Ok(Self {
            client: u128::from_le_bytes(random),
            counter: AtomicU64::new(0),
        })
    }

    /// A new key.
    pub(crate) fn key(&self) -> String {
        let count = self.counter.fetch_add(1, Ordering::Relaxed);
        format!("{:032x}-{count:x}", self.client)
    }

    /// Shortens a pause by up to a half, at random, so that clients that failed together do not
    /// retry together.
    pub(crate) fn jittered(&self, pause: Duration) -> Duration {
        // SplitMix64
        let count = self.counter.fetch_add(1, Ordering::Relaxed);
        let mut mixed = count.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ self.client as u64;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        let jitter = u32::try_from(mixed >> 56).expect("8 bits fit into 32");
        pause / 2 + pause / 2 * jitter / 255
    }
}

fn fill_random(random: &mut [u8]) -> Result<(), getrandom::Error> {
    #[cfg(test)]
    if crate::tests::simulated_random(random) {
        return Ok(());
    }
    getrandom::fill(random)
}

/// Exponential backoff: pauses that double up to a maximum.
#[derive(Debug)]
pub(crate) struct Backoff {
    next: Duration,
    max: Duration,
}

impl Backoff {
    pub(crate) const fn new(first: Duration, max: Duration) -> Self {
        Self { next: first, max }
    }

    pub(crate) fn next(&mut self) -> Duration {
        let pause = self.next;
        self.next = (pause * 2).min(self.max);
        pause
    }
}

/// Whether a call may have had an effect, after one more attempt that failed.
pub(crate) fn certainty_after(before: Certainty, attempt: &Error) -> Certainty {
    match attempt.code() {
        Some(code) if is_outcome(code) => Certainty::NoEffect,
        _ if attempt.certainty() == Certainty::Unknown => Certainty::Unknown,
        _ => before,
    }
}

/// Whether the error is the stored outcome of the idempotency key, and so of all attempts. Other
/// errors can come from one node, and say nothing about earlier attempts.
const fn is_outcome(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::Held
            | ErrorCode::ModeConflict
            | ErrorCode::Delayed
            | ErrorCode::WaitTimeout
            | ErrorCode::SessionGone
            | ErrorCode::FenceStale
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Problem;

    #[test]
    fn pauses_double_up_to_a_maximum() {
        let ms = Duration::from_millis;
        let mut backoff = Backoff::new(ms(10), ms(50));
        let pauses = [(); 5].map(|()| backoff.next());
        assert_eq!(pauses, [10, 20, 40, 50, 50].map(ms));
        let keys = KeyGenerator::random().unwrap();
        for _ in 0..100 {
            let jittered = keys.jittered(ms(50));
            assert!(ms(25) <= jittered && jittered <= ms(50), "{jittered:?}");
        }
    }

    #[test]
    fn keys_are_unique_and_valid() {
        let one = KeyGenerator::random().unwrap();
        let other = KeyGenerator::random().unwrap();
        let keys = [one.key(), one.key(), other.key()];
        for (at, key) in keys.iter().enumerate() {
            assert!(lockring_core::RequestId::of_key(key).is_ok(), "{key}");
            assert!(!keys[..at].contains(key), "{key}");
        }
    }

    #[test]
    fn error_of_one_node_says_nothing_about_earlier_attempts() {
        let refused = |code: ErrorCode| Error::Refused {
            problem: Box::new(Problem::new(code, "")),
            certainty: code.certainty(),
        };
        let no_answer = Error::NoAnswer {
            within: Duration::ZERO,
            server: String::new(),
            source: crate::Source::new("test"),
            certainty: Certainty::Unknown,
        };
        let mut certainty = Certainty::NoEffect;
        for (error, expected) in [
            (refused(ErrorCode::Unready), Certainty::NoEffect),
            (no_answer, Certainty::Unknown),
            (refused(ErrorCode::Unready), Certainty::Unknown),
            (refused(ErrorCode::Forbidden), Certainty::Unknown),
            (refused(ErrorCode::Held), Certainty::NoEffect),
            (refused(ErrorCode::Indeterminate), Certainty::Unknown),
        ] {
            certainty = certainty_after(certainty, &error);
            assert_eq!(certainty, expected, "{error}");
        }
    }
}
