//! Cluster time: a replicated clock, in milliseconds, that advances only while there is a leader.
//!
//! All replicas must agree on when a lease expires, and a lease that expires early puts two clients
//! into the same critical section. As in the Raft dissertation (§6.3), the leader therefore stamps
//! each entry with the time, and the state machine uses only these stamps. Cluster time is not
//! wall-clock time, because wall clocks jump and differ between hosts.
//!
//! When a leader applies the first entry of its own term, it sets an *anchor*: the state machine's
//! clock, paired with the current monotonic time. It then stamps each entry with `anchor +
//! elapsed`. For example, if the state machine's clock was 5000 ms when the anchor was set, an
//! entry that is created 200 ms later gets the stamp 5200 ms.
//!
//! Two stamps of the same term differ by the real time between them, and no cluster time passes
//! between one leader's last stamp and the next leader's anchor. So **cluster time never runs
//! faster than real time**. A failover extends leases by the time without a leader, and never
//! shortens them.
//!
//! This depends on two rules:
//!
//! - An anchor is valid only in its own term. A re-elected leader needs a new anchor, because other
//!   leaders may have advanced the clock in between.
//! - Each stamp contains its term, and the state machine ignores an entry that was stamped in one
//!   term and appended in another.
//!
//! On Linux, the leader measures elapsed time with `CLOCK_MONOTONIC_RAW`. `CLOCK_MONOTONIC` can run
//! 8% fast for minutes while `chronyd` slews the clock after a virtual machine was paused, and
//! some clients allow for only 1% of drift.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use lockring_core::{ClusterTime, Stamp};
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};

use crate::planted::{self, Plant};

/// The reference point from which a leader computes cluster time during its term.
#[derive(Clone, Copy, Debug)]
struct Anchor {
    term: u64,
    /// The state machine's clock when the anchor was set.
    clock: ClusterTime,
    /// The value of [`ClusterClock::monotonic`] when the anchor was set.
    at: Duration,
}

/// Measures cluster time while this node is the leader.
///
/// Clones share the anchor.
#[derive(Clone, Debug)]
pub struct ClusterClock {
    anchor: Arc<Mutex<Option<Anchor>>>,
    /// Reads the monotonic clock, as the time since an arbitrary fixed point.
    monotonic: Source<Duration>,
    /// Reads the wall clock, in milliseconds since the Unix epoch.
    wall_ms: Source<u64>,
}

/// A function that reads a clock.
#[derive(Clone)]
struct Source<T>(Arc<dyn Fn() -> T + Send + Sync>);

impl<T> Source<T> {
    fn read(&self) -> T {
        (self.0)()
    }
}

impl<T> fmt::Debug for Source<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Source")
    }
}

impl Default for ClusterClock {
    fn default() -> Self {
        Self {
            anchor: Arc::default(),
            monotonic: Source(Arc::new(monotonic_raw)),
            wall_ms: Source(Arc::new(wall_ms)),
        }
    }
}

impl ClusterClock {
    /// Creates a clock for a simulation. Elapsed time comes from tokio's clock, and wall-clock time
    /// from `wall_ms`, which lets the simulation skew the wall clock.
    #[must_use]
    pub fn simulated(wall_ms: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        let start = instant();
        Self {
            anchor: Arc::default(),
            monotonic: Source(Arc::new(move || instant() - start)),
            wall_ms: Source(Arc::new(wall_ms)),
        }
    }

    /// Sets the anchor for `term`, and returns whether it was set.
    ///
    /// Only the first call in a term has an effect, because a later anchor could make cluster time
    /// go backward. Every node sets an anchor, but only the leader of `term` uses it.
    pub fn anchor(&self, term: u64, clock: ClusterTime) -> bool {
        let mut anchor = self.anchor.lock();
        if anchor.is_some_and(|current| current.term >= term) {
            return false;
        }
        let new = Anchor {
            term,
            clock,
            at: self.monotonic.read(),
        };
        *anchor = match *anchor {
            Some(old) if planted::is(Plant::KeptAnchor) => Some(Anchor { term, ..old }),
            _ => Some(new),
        };
        true
    }

    /// The term of the current anchor, or `None` if no anchor has been set.
    #[must_use]
    pub fn anchored_term(&self) -> Option<u64> {
        self.anchor.lock().map(|anchor| anchor.term)
    }

    /// The current cluster time, or `None` if the clock is not anchored in `term`.
    #[must_use]
    pub fn now(&self, term: u64) -> Option<ClusterTime> {
        let anchor = (*self.anchor.lock())?;
        if anchor.term != term {
            return None;
        }
        let elapsed = self.monotonic.read().saturating_sub(anchor.at);
        Some(anchor.clock.plus_ms(whole_ms(elapsed)))
    }

    /// The wall-clock time, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn wall_ms(&self) -> u64 {
        self.wall_ms.read()
    }

    /// The stamp for a new log entry, or `None` if the clock is not anchored in `term`.
    #[must_use]
    pub fn stamp(&self, term: u64) -> Option<Stamp> {
        let at = self.now(term)?;
        Some(Stamp {
            term,
            at,
            wall_ms: self.wall_ms(),
        })
    }
}

/// The time since the host booted. On Linux, this uses a clock that NTP never slews.
fn monotonic_raw() -> Duration {
    #[cfg(target_os = "linux")]
    let clock = ClockId::MonotonicRaw;
    #[cfg(not(target_os = "linux"))]
    let clock = ClockId::Monotonic;
    clock_gettime(clock)
        .try_into()
        .expect("the clock starts at 0")
}

/// The current monotonic time, according to tokio's clock. The server uses this clock to measure
/// elapsed time, except for cluster time.
///
/// A simulation can pause tokio's clock. In release builds, it is the operating system's clock.
#[must_use]
pub fn instant() -> Instant {
    now().into_std()
}

/// Like [`instant`], but returns the type that tokio's timers use.
#[must_use]
pub fn now() -> tokio::time::Instant {
    tokio::time::Instant::now()
}

/// The wall-clock time, in milliseconds since the Unix epoch.
///
/// The wall clock can jump, so it must not decide when a lease expires. It is used for:
///
/// - the timestamps that are displayed for events and outages;
/// - choosing unused fencing tokens, revisions and ring epochs when a cluster is created or
///   restored, and checking beforehand that the clock is plausible;
/// - the floor of a new leader's fencing tokens and the downtime that periods count, for which the
///   clocks of a majority must agree;
/// - the generation of a cluster incarnation, when a cluster is created, recovered or restored;
/// - relative times on the command line, and the dates of generated certificates.
///
/// The Redis front end reads the wall clock separately, in `redis/transaction.rs`.
#[must_use]
pub fn wall_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, whole_ms)
}

/// Converts to milliseconds, rounding down: cluster time may run slower than real time, but never
/// faster.
pub(crate) fn whole_ms(length: Duration) -> u64 {
    u64::try_from(length.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamps_need_an_anchor_of_the_same_term() {
        let clock = ClusterClock::default();
        assert_eq!(clock.stamp(1), None);
        assert!(clock.anchor(2, ClusterTime(500)));
        assert_eq!(clock.stamp(1), None);
        assert_eq!(clock.stamp(3), None);
        assert!(clock.stamp(2).unwrap().at >= ClusterTime(500));
    }

    #[test]
    fn first_anchor_of_a_term_is_kept() {
        let clock = ClusterClock::default();
        assert!(clock.anchor(4, ClusterTime(1_000)));
        assert!(!clock.anchor(4, ClusterTime(9_000)));
        assert!(!clock.anchor(3, ClusterTime(9_000)));
        assert!(clock.now(4).unwrap() < ClusterTime(9_000));
        assert!(clock.anchor(5, ClusterTime(9_000)));
        assert!(clock.now(5).unwrap() >= ClusterTime(9_000));
    }

    /// Tokio's clock is `CLOCK_MONOTONIC`, unless a test changes it.
    #[tokio::test(start_paused = true)]
    async fn cluster_time_does_not_follow_a_fast_monotonic_clock() {
        let clock = ClusterClock::default();
        assert!(clock.anchor(1, ClusterTime(0)));
        tokio::time::advance(Duration::from_secs(3_600)).await;
        assert!(clock.now(1).unwrap() < ClusterTime(3_600_000));
    }
}
