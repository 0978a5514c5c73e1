//! Building blocks for retries: idempotency keys, backoff, and tracking whether a failed call may
//! have taken effect.
//!
//! Every write carries an `Idempotency-Key`, unless the write is inherently idempotent. The cluster
//! retains the results for the most recent keys, so a write takes effect at most once. The client
//! can therefore retry after a broken connection, even though it does not know whether the first
//! attempt arrived. [`ErrorCode::retry`] specifies which errors allow a retry.

use std::time::Duration;

use crate::error::Error;
use crate::wire::{Certainty, ErrorCode, SessionId};

/// Generates a random 128-bit idempotency key.
pub(crate) fn new_key() -> String {
    new_session_id().to_string()
}

/// Generates the ID of a session that an acquire request opens.
pub(crate) fn new_session_id() -> SessionId {
    SessionId::from_bits(u128::from_le_bytes(random_bytes()))
}

/// Adds jitter by shortening `delay` by a random amount of up to half, so that clients that failed
/// at the same time do not retry at the same time.
pub(crate) fn jittered(delay: Duration) -> Duration {
    // `share` selects a fraction from 0/255 to 255/255 of the maximum reduction.
    let [share] = random_bytes();
    delay - delay / 2 * u32::from(share) / u32::from(u8::MAX)
}

/// Reads random bytes from the operating system on every call. Processes that are restored from the
/// same memory snapshot would share the state of a user-space generator. They would then generate
/// the same idempotency keys and receive the same leases.
fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    #[cfg(test)]
    if crate::tests::simulated_random(&mut bytes) {
        return bytes;
    }
    getrandom::fill(&mut bytes).expect("even a `HashMap` needs the random numbers of the system");
    bytes
}

/// Exponential backoff: each delay is twice the previous one, up to a maximum.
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
        let delay = self.next;
        self.next = (delay * 2).min(self.max);
        delay
    }
}

/// Returns whether a call may have taken effect, given the certainty after its earlier attempts and
/// the error of its latest attempt.
pub(crate) fn certainty_after(before: Certainty, attempt: &Error) -> Certainty {
    match attempt.code() {
        Some(code) if applies_to_all_attempts(code) => Certainty::NoEffect,
        _ if attempt.certainty() == Certainty::Unknown => Certainty::Unknown,
        _ => before,
    }
}

/// Whether the cluster stores this error as the result for the idempotency key, so that it applies
/// to all attempts. Any other error can originate from a single node, and reveals nothing about
/// earlier attempts.
const fn applies_to_all_attempts(code: ErrorCode) -> bool {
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
    fn delays_double_up_to_a_maximum() {
        let ms = Duration::from_millis;
        let mut backoff = Backoff::new(ms(10), ms(50));
        let delays = [(); 5].map(|()| backoff.next());
        assert_eq!(delays, [10, 20, 40, 50, 50].map(ms));
        for _ in 0..100 {
            let jittered = jittered(ms(50));
            assert!(ms(25) <= jittered && jittered <= ms(50), "{jittered:?}");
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
