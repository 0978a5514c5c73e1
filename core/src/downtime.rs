//! The time during which the cluster had no leader, as far as the clocks of a majority confirm it.
//!
//! Cluster time stands still without a leader. That is safe for leases and lock delays, but a
//! nightly job whose period stood still for an hour would be skipped in the next night. Periods are
//! therefore measured in *period time*, which is cluster time plus the total downtime.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::fence::Fence;
use crate::limits;
use crate::time::{ClusterTime, MajorityClock};

/// The number of downtimes that are remembered individually.
const RECENT_MAX: usize = 8;

/// The cluster's downtime, and the reading of the clocks from which the next downtime is measured.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Downtime {
    /// The term of the last reading.
    pub(crate) term: u64,
    /// The cluster time of the last reading.
    pub(crate) read_at: ClusterTime,
    /// [`MajorityClock::latest_ms`] of the last reading.
    pub(crate) latest_ms: u64,
    /// The sum of all downtimes.
    pub(crate) total_ms: u64,
    /// For each recent downtime, oldest first: the highest fencing token that was issued before it,
    /// and `total_ms` before it.
    recent: Vec<(u64, u64)>,
    /// [`MajorityClock::earliest_ms`] of the last reading, from [`crate::level::WHOLE_READING`].
    pub(crate) earliest_ms: Option<u64>,
}

impl Downtime {
    /// Starts to count at the first reading.
    pub(crate) const fn new(term: u64, at: ClusterTime, clock: MajorityClock) -> Self {
        Self {
            term,
            read_at: at,
            latest_ms: clock.latest_ms,
            total_ms: 0,
            recent: Vec::new(),
            earliest_ms: None,
        }
    }

    /// Records a reading. The first reading of a term adds the time that has certainly passed since
    /// the previous reading, and that cluster time does not include.
    ///
    /// Within a term, cluster time does not stand still, so a difference means that the wall clocks
    /// were adjusted.
    pub(crate) fn record(&mut self, term: u64, at: ClusterTime, clock: MajorityClock, fence: u64) {
        let passed_ms = clock.earliest_ms.saturating_sub(self.latest_ms);
        let down_ms = passed_ms.saturating_sub(at.ms_since(self.read_at));
        if term != self.term && down_ms > 0 {
            if self.recent.len() >= RECENT_MAX {
                self.recent.remove(0);
            }
            self.recent.push((fence, self.total_ms));
            self.total_ms += down_ms.min(limits::ONCE_PER_MS_MAX);
        }
        self.term = term;
        self.read_at = at;
        self.latest_ms = clock.latest_ms;
    }

    /// Returns the total downtime when `fence` was issued. The result is too high if the lease has
    /// outlasted more than [`RECENT_MAX`] downtimes, which can only lengthen a period.
    pub(crate) fn total_ms_at(&self, fence: Fence) -> u64 {
        self.recent
            .iter()
            .find(|(highest_fence, _)| fence.number() <= *highest_fence)
            .map_or(self.total_ms, |(_, total_ms)| *total_ms)
    }
}
