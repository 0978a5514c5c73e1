//! The two decisions that depend on the wall clocks of a majority.
//!
//! - A new leader raises the counter of fencing tokens to a floor that grows with the time. If a
//!   committed grant was lost with a disk, its token is below that floor, and is not issued again.
//! - The periods of once-per-period jobs count [downtime](crate::downtime).
//!
//! Neither decision can end a session, a lease or a lock delay.

use super::Machine;
use crate::downtime::Downtime;
use crate::fence::FenceCounter;
use crate::planted::{self, Plant};
use crate::time::{MajorityClock, Stamp};
use crate::{level, limits};

/// The age of the last reading at which the leader adds a new one to an entry. An adjustment of the
/// clocks that is older than this is not mistaken for downtime.
const READING_AGE_MS_MAX: u64 = 1_000;
/// The highest floor. It leaves room for 2^52 grants whose tokens JavaScript represents exactly.
const FLOOR_MAX: u64 = 1 << 52;

impl Machine {
    /// Whether an entry with this stamp should include [`crate::Entry::majority_clock`], provided
    /// that its feature level is at least [`level::MAJORITY_CLOCK`].
    #[must_use]
    pub fn needs_majority_clock(&self, stamp: Stamp) -> bool {
        self.downtime.as_ref().is_none_or(|downtime| {
            downtime.term != stamp.term || stamp.at.ms_since(downtime.read_at) >= READING_AGE_MS_MAX
        })
    }

    /// Whether downtime before `term` may still have to be counted toward a pending period.
    #[must_use]
    pub fn has_uncounted_downtime(&self, term: u64) -> bool {
        self.level >= level::MAJORITY_CLOCK
            && self.deadlines.has_periods()
            && !self.has_read_clocks(term)
    }

    /// Handles the reading of the current entry.
    pub(crate) fn read_majority_clock(&mut self, clock: MajorityClock) {
        let term = self.stamp.term;
        let fence = self.fence_counter.last();
        if !self.has_read_clocks(term) && !planted::is(Plant::NoFenceFloor) {
            self.fence_counter = FenceCounter::at(fence.max(fence_floor(clock.earliest_ms)));
        }

        let first = || Downtime::new(term, self.clock, clock);
        let downtime = self.downtime.get_or_insert_with(first);
        downtime.record(term, self.clock, clock, fence);
        downtime.earliest_ms = (self.level >= level::WHOLE_READING).then_some(clock.earliest_ms);
    }

    /// Returns the last reading of the majority's clocks, if there was one.
    #[must_use]
    pub fn last_majority_clock(&self) -> Option<MajorityClock> {
        let downtime = self.downtime.as_ref()?;
        let latest_ms = downtime.latest_ms;
        let earliest_ms = downtime.earliest_ms.unwrap_or(self.stamp.wall_ms);
        Some(MajorityClock {
            earliest_ms: earliest_ms.min(latest_ms),
            latest_ms,
        })
    }

    /// Returns the Unix time in milliseconds at which a new cluster would start with this state's
    /// highest fencing token or revision. See [`Self::skip_numbers`].
    #[must_use]
    pub fn numbers_wall_ms(&self) -> u64 {
        let highest = self.fence_counter.last().max(self.revision);
        (limits::NUMBERS_SINCE_S + highest / limits::NUMBERS_PER_SECOND) * 1_000
    }

    /// Whether the revision has advanced since [`Self::skip_numbers`] was called with `wall_ms`.
    #[must_use]
    pub fn has_advanced_since(&self, wall_ms: u64) -> bool {
        self.revision > fence_floor(wall_ms / 1_000 * 1_000)
    }

    /// Returns the total downtime that periods have counted.
    #[must_use]
    pub fn downtime_ms(&self) -> u64 {
        self.downtime.as_ref().map_or(0, |it| it.total_ms)
    }

    /// Whether an entry of `term` has included the time of a majority.
    #[must_use]
    pub fn has_read_clocks(&self, term: u64) -> bool {
        self.downtime.as_ref().is_some_and(|it| it.term == term)
    }
}

/// Returns the number that a counter would have reached at this Unix time, had it grown at
/// [`limits::NUMBERS_PER_SECOND`].
fn fence_floor(wall_ms: u64) -> u64 {
    let ms = wall_ms.saturating_sub(limits::NUMBERS_SINCE_S * 1_000);
    (ms.saturating_mul(limits::NUMBERS_PER_SECOND) / 1_000).min(FLOOR_MAX)
}
