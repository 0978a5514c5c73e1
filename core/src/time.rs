//! Cluster time: a clock in milliseconds that advances only while there is a leader.
//!
//! The leader writes the cluster time into the stamp of each entry, and [`crate::Machine`] ends
//! sessions and leases by that time alone. Every new leader resumes from the state machine's clock,
//! so cluster time never runs faster than real time. As a result, a session never expires before
//! its full TTL has passed in real time, measured from the stamp of the entry that opened or last
//! renewed it.

use alloc::format;

use serde::{Deserialize, Serialize};

use crate::limits;
use crate::name::Invalid;

/// A point in cluster time, in milliseconds. It is 0 in a new cluster.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct ClusterTime(pub u64);

impl ClusterTime {
    /// A deadline that the clock never reaches.
    pub const NEVER: Self = Self(u64::MAX);

    /// Returns the milliseconds from `now` until this deadline, or 0 if the deadline has passed.
    /// Returns `None` for [`Self::NEVER`].
    #[must_use]
    pub fn ms_left(self, now: Self) -> Option<u64> {
        (self != Self::NEVER).then(|| self.ms_since(now))
    }

    /// Adds `ms` milliseconds, saturating at [`Self::NEVER`].
    #[must_use]
    pub const fn plus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms))
    }

    /// Subtracts `ms` milliseconds, saturating at 0.
    pub(crate) const fn minus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_sub(ms))
    }

    /// Returns the milliseconds since `earlier`, or 0 if `earlier` is later than this time.
    #[must_use]
    pub const fn ms_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// The cluster time at which something expires. A deadline has passed as soon as the clock reaches
/// it.
pub type Deadline = ClusterTime;

/// The time and the term of the leader that created an entry.
///
/// A stamp is valid only in its own term. If the entry is stored in the Raft log under a different
/// term, the leader that stamped it has been deposed, and the entry has no effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// The term of the leader.
    pub term: u64,
    /// The cluster time at which the leader created the entry.
    pub at: ClusterTime,
    /// The leader's wall-clock time as a Unix time in milliseconds.
    ///
    /// Deadlines and grants never depend on this time. The state machine uses it to timestamp
    /// events and to estimate the duration of outages. When the server creates a new cluster from
    /// an old log, it also checks that the host's clock is not behind this time, because the new
    /// fencing tokens are derived from that clock (`check_clock` in `src/server/data.rs`).
    pub wall_ms: u64,
}

impl Stamp {
    /// Returns the maximum interval between two log entries, in milliseconds, if the next deadline
    /// is `left_ms` away.
    ///
    /// The interval is 1% of `left_ms`, clamped to between 1 and 10 seconds. A lock that is delayed
    /// for 20 hours therefore causes only a few thousand entries.
    #[must_use]
    pub fn age_ms_max(left_ms: u64) -> u64 {
        (left_ms / 100).clamp(1_000, 10_000)
    }
}

/// Bounds on the wall-clock time, as Unix times in milliseconds, on which a majority of the voters
/// agrees. The wrong clocks of a minority can widen the interval, but cannot move it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MajorityClock {
    /// A time that the clocks of a majority have reached.
    pub earliest_ms: u64,
    /// A time that the clocks of a majority have not passed.
    pub latest_ms: u64,
}

/// The time by which an entry may be late before the gap is treated as an outage.
const GAP_TOLERANCE_MS: u64 = 1_000;

/// A period without a working leader, because there was no leader, the leader was paused, or the
/// leader had no quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outage {
    /// The wall-clock time of the last entry before the outage.
    pub began_wall_ms: u64,
    /// The wall-clock time of the first entry after the outage.
    pub ended_wall_ms: u64,
    /// The cluster time of the first entry after the outage.
    pub ended: ClusterTime,
    /// An upper bound on the duration in milliseconds, assuming that the leaders' wall clocks
    /// agree.
    pub ms: u64,
}

impl Outage {
    /// Returns the longest gap between two entries that is not treated as an outage, in
    /// milliseconds, if the next deadline is `left_ms` away.
    #[must_use]
    pub fn gap_ms_max(left_ms: u64) -> u64 {
        Stamp::age_ms_max(left_ms) + GAP_TOLERANCE_MS
    }
}

/// How long a session lasts without a renewal: 500 ms to 30 days, or [`Self::NEVER`]. The TTL of a
/// Redis key has a [wider range](Self::of_key).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u64")]
pub struct Ttl(u64);

impl TryFrom<u64> for Ttl {
    type Error = Invalid;
    fn try_from(ttl_ms: u64) -> Result<Self, Invalid> {
        match ttl_ms {
            // A stored TTL may belong to a Redis key, so accept that wider range.
            1..=limits::KEY_TTL_MS_MAX => Ok(Self(ttl_ms)),
            _ => Self::parse(ttl_ms),
        }
    }
}

impl Ttl {
    /// The TTL of a session that needs no renewal and does not expire.
    pub const NEVER: Self = Self(u64::MAX);

    /// Validates a session TTL in milliseconds. `u64::MAX` means [`Self::NEVER`].
    ///
    /// # Errors
    /// Returns [`Invalid`] if the TTL is not between 500 ms and 30 days. The cluster configuration
    /// can narrow this range, which the server checks separately.
    pub fn parse(ttl_ms: u64) -> Result<Self, Invalid> {
        match ttl_ms {
            u64::MAX => Ok(Self::NEVER),
            limits::TTL_MS_MIN..=limits::TTL_MS_MAX => Ok(Self(ttl_ms)),
            _ => {
                let min = limits::TTL_MS_MIN;
                let max = limits::TTL_MS_MAX;
                Err(Invalid::new(format!("between {min} and {max} ms")))
            }
        }
    }

    /// Creates the TTL of a Redis key, clamped to between 1 ms and [`limits::KEY_TTL_MS_MAX`].
    #[must_use]
    pub fn of_key(ttl_ms: u64) -> Self {
        Self(ttl_ms.clamp(1, limits::KEY_TTL_MS_MAX))
    }

    /// Returns the TTL in milliseconds, or `u64::MAX` for [`Self::NEVER`].
    #[must_use]
    pub const fn ms(self) -> u64 {
        self.0
    }

    /// Returns the TTL in milliseconds, or `None` for [`Self::NEVER`].
    #[must_use]
    pub fn limited(self) -> Option<u64> {
        (self != Self::NEVER).then_some(self.0)
    }
}
