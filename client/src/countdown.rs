//! The local deadline of a lease, measured by the holder's own clock.
//!
//! A holder cannot rely on asking the cluster before each write, because the response could be
//! stale by the time it arrives. Instead, the holder runs a local *countdown* of the TTL. The
//! countdown must always run out before the lease expires in the cluster, or two holders could
//! write concurrently. Three measures ensure this:
//!
//! - The countdown starts **before** the request is sent, whereas the cluster starts counting
//!   later, when it processes the request.
//! - The countdown is shorter than the TTL by an [`Allowance`] for a clock that runs slow.
//! - The countdown uses the boot-time clock, which keeps running while the host is suspended.
//!
//! The countdown does not help if the process is paused between the validity check and the write.
//! The fencing token protects the resource in that case; see [`crate::fence`].

use std::time::Duration;

use crate::system;

/// The most that [`Allowance::DriftAndSlew`] adds, so that a long hold time loses little.
const SLEW_ALLOWANCE_MAX: Duration = Duration::from_secs(10);
/// How often a sleeping task checks the boot-time clock, in case the host was suspended.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The lifetime used for a session that never expires: 30 years.
const UNLIMITED: Duration = Duration::from_secs(30 * 365 * 86_400);

/// Converts a lifetime in a response to a `Duration`. `None` means that the session never expires.
pub(crate) fn lifetime(ms: Option<u64>) -> Duration {
    ms.map_or(UNLIMITED, Duration::from_millis)
}

/// An instant on the boot-time clock, in nanoseconds since the host booted. On Windows, the clock
/// starts when this process first reads it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BootTime(u64);

impl BootTime {
    /// A time that is never reached.
    pub(crate) const NEVER: Self = Self(u64::MAX);

    /// Returns the current time.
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

    /// Returns the nanoseconds since the clock started. On Unix, the value is comparable across all
    /// processes on a host.
    #[must_use]
    pub const fn nanos(self) -> u64 {
        self.0
    }

    /// Adds a duration, saturating on overflow.
    #[must_use]
    pub fn plus(self, by: Duration) -> Self {
        let nanos = u64::try_from(by.as_nanos()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add(nanos))
    }

    /// Returns the time from `self` to `end`, or zero if `end` is earlier.
    #[must_use]
    pub fn until(self, end: Self) -> Duration {
        Duration::from_nanos(end.0.saturating_sub(self.0))
    }
}

/// By how much a countdown is shorter than the time that the cluster has reported.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Allowance {
    /// 1%. Quartz clocks drift by about 0.01%.
    Drift,
    /// A tenth, which also covers `chronyd`: it corrects a clock by slowing it by up to 1/12.
    #[default]
    DriftAndSlew,
}

impl Allowance {
    pub(crate) fn of(self, time: Duration) -> Duration {
        let drift = time / 100;
        match self {
            Self::Drift => drift,
            Self::DriftAndSlew => drift + (drift * 9).min(SLEW_ALLOWANCE_MAX),
        }
    }

    /// Computes the local deadline of a session or lease. `left` is the remaining time that a
    /// response reported, and `sent` is when the corresponding request was sent.
    pub(crate) fn countdown_end(self, sent: BootTime, left: Duration) -> BootTime {
        sent.plus(left - self.of(left))
    }
}

/// [`Allowance::countdown_end`] with the default allowance.
pub(crate) fn countdown_end(sent: BootTime, left: Duration) -> BootTime {
    Allowance::default().countdown_end(sent, left)
}

/// The inverse of [`countdown_end`]: returns the time `sent` for which `countdown_end(sent, ttl)`
/// equals `end`, or the clock's start if the result would be negative.
pub(crate) fn countdown_start(end: BootTime, ttl: Duration) -> BootTime {
    BootTime(end.0.saturating_sub(countdown_end(BootTime(0), ttl).0))
}

/// Sleeps until the boot-time clock reaches `end`.
///
/// Tokio's timers stop while the host is suspended, but the boot-time clock does not. This function
/// therefore sleeps in short steps, and returns at most [`CHECK_INTERVAL`] late after a resume.
pub(crate) async fn sleep_until(end: BootTime) {
    loop {
        let left = BootTime::now().until(end);
        if left.is_zero() {
            return;
        }
        tokio::time::sleep(left.min(CHECK_INTERVAL)).await;
    }
}

/// Rounds a duration up to whole milliseconds for a request, saturating on overflow.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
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
