//! How long a lease is valid, by the clock of its holder.
//!
//! A holder cannot ask the cluster before each write, because the answer could be outdated when it
//! arrives. So it counts the time itself. Its countdown must always end before the lease does in
//! the cluster, or two holders could write at the same time:
//!
//! - It starts **before** the request is sent. The cluster counts from a later time.
//! - It is 1 % shorter than the TTL, because clocks drift. Quartz clocks drift by about 0.01 %.
//! - It uses the boot-time clock, which continues while the machine is suspended.
//!
//! The countdown is not enough if the process is paused between the check and the write, or if NTP
//! slows down the clock by more than 1 %, which `chronyd` does if the clock is seconds ahead. The
//! fence protects in both cases, see [`crate::fence`].

use std::time::Duration;

use crate::system;

/// A countdown is shorter than its TTL by `TTL / DRIFT_DIVISOR`.
pub(crate) const DRIFT_DIVISOR: u32 = 100;
/// How often a task that waits for a time checks the boot-time clock.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Stands for the lifetime of a session that does not expire: 30 years.
const UNLIMITED: Duration = Duration::from_secs(30 * 365 * 86_400);

/// Converts a lifetime from a response. `None`: the session does not expire.
pub(crate) fn lifetime(ms: Option<u64>) -> Duration {
    ms.map_or(UNLIMITED, Duration::from_millis)
}

/// A time on the boot-time clock: nanoseconds since the start of the machine, or on Windows, since
/// the first use in this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BootTime(u64);

impl BootTime {
    /// A time that is never reached.
    pub(crate) const NEVER: Self = Self(u64::MAX);

    /// The current time.
    #[must_use]
    pub fn now() -> Self {
        #[cfg(test)]
        if let Some(now) = crate::tests::simulated_nanos() {
            return Self(now);
        }
        Self(0).plus(system::boot_time())
    }

    /// The inverse of [`Self::nanos`].
    #[must_use]
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Nanoseconds since the start. On Unix, all processes of a machine can compare them.
    #[must_use]
    pub const fn nanos(self) -> u64 {
        self.0
    }

    /// A later time.
    #[must_use]
    pub fn plus(self, by: Duration) -> Self {
        let nanos = u64::try_from(by.as_nanos()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add(nanos))
    }

    /// The time from `self` to `end`, or zero if `end` is earlier.
    #[must_use]
    pub fn until(self, end: Self) -> Duration {
        Duration::from_nanos(end.0.saturating_sub(self.0))
    }
}

/// When a countdown ends. `ttl` is the remaining time of a session or lease in a response, and
/// `sent` is when the request was sent.
pub(crate) fn countdown_end(sent: BootTime, ttl: Duration) -> BootTime {
    sent.plus(ttl - ttl / DRIFT_DIVISOR)
}

/// The inverse of [`countdown_end`]: the start of a countdown of the whole `ttl` that ends at
/// `end`.
pub(crate) fn countdown_start(end: BootTime, ttl: Duration) -> BootTime {
    BootTime(end.0.saturating_sub(countdown_end(BootTime(0), ttl).0))
}

/// Waits until `end`. Timers stop while the machine is suspended, but the boot-time clock does not.
/// So this checks the time regularly, and is at most [`CHECK_INTERVAL`] late.
pub(crate) async fn sleep_until(end: BootTime) {
    loop {
        let left = BootTime::now().until(end);
        if left.is_zero() {
            return;
        }
        tokio::time::sleep(left.min(CHECK_INTERVAL)).await;
    }
}

/// Converts a duration to the milliseconds of a request.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boot_time_does_not_go_back() {
        let before = BootTime::now();
        assert!(BootTime::now() >= before);
        assert!(before > BootTime(0));
    }
}
