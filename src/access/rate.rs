//! Limits how often something happens: requests, and lines in the log about denied ones.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use parking_lot::Mutex;
use tokio::time::Instant;

/// The most denied requests that are logged in a second, so that they cannot fill the disk.
const LOGGED_PER_SECOND: u32 = 100;

/// A token bucket that holds a second's worth: how much of it was used, and when.
#[derive(Debug, Default)]
pub(super) struct Rate(Mutex<Option<(f64, Instant)>>);

impl Rate {
    /// Counts one more. Returns `false` if that would exceed the rate.
    pub(super) fn take(&self, per_second: u32) -> bool {
        let (mut last, now, most) = (self.0.lock(), Instant::now(), f64::from(per_second));
        let used = last.map_or(0.0, |(used, at)| used - (now - at).as_secs_f64() * most);
        let used = used.max(0.0) + 1.0;
        (used <= most).then(|| *last = Some((used, now))).is_some()
    }
}

/// Counts denied requests, and those that were not logged.
#[derive(Debug, Default)]
pub(crate) struct Denied(Rate, AtomicU32);

impl Denied {
    /// Counts a denied request. Returns `None` if it must not be logged, and otherwise how many
    /// requests directly before it were not logged.
    pub(crate) fn count(&self) -> Option<u32> {
        let Self(rate, left_out) = self;
        if rate.take(LOGGED_PER_SECOND) {
            return Some(left_out.swap(0, Relaxed));
        }
        left_out.fetch_add(1, Relaxed);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_first_denied_requests_of_each_second_are_logged() {
        let denied = Denied::default();
        let logged = (0..1_000).filter_map(|_| denied.count()).count();
        assert_eq!(logged, LOGGED_PER_SECOND as usize);
        tokio::time::advance(std::time::Duration::from_secs(1)).await;
        assert_eq!(denied.count(), Some(1_000 - LOGGED_PER_SECOND));
        assert_eq!(denied.count(), Some(0));
    }
}
