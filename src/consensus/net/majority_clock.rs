//! Derives the wall-clock time on which a majority agrees from the responses to pings.
//!
//! A member read its clock at some moment between the ping and the response, so each response
//! bounds that clock from both sides. The leader already needs recent responses from a majority to
//! write an entry, so reading the clocks adds no round trip to a failover.

use std::collections::BTreeSet;
use std::time::Instant;

use lockring_core::{MajorityClock, NodeId};

use crate::clock::{self, whole_ms};

/// A reading of a member's wall clock, taken between two instants on this node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WallClockSample {
    pub(crate) wall_ms: u64,
    pub(crate) sent: Instant,
    pub(crate) received: Instant,
}

impl WallClockSample {
    /// A reading that this node has just taken of its own clock.
    pub(crate) fn local(wall_ms: u64) -> Self {
        let now = clock::instant();
        Self {
            wall_ms,
            sent: now,
            received: now,
        }
    }

    /// The lowest time that the clock can show at `now`.
    fn earliest_ms(self, now: Instant) -> u64 {
        let age = now.saturating_duration_since(self.received);
        self.wall_ms.saturating_add(whole_ms(age))
    }

    /// The highest time that the clock can show at `now`.
    fn latest_ms(self, now: Instant) -> u64 {
        let age = now.saturating_duration_since(self.sent);
        // Both the reading and the age are rounded down.
        self.wall_ms.saturating_add(whole_ms(age) + 2)
    }

    /// By how much this clock is certainly ahead of `majority` at `now`. The result is negative if
    /// the clock is behind.
    pub(crate) fn offset_ms(self, majority: MajorityClock, now: Instant) -> i64 {
        let signed = |ms| i64::try_from(ms).unwrap_or(i64::MAX);
        let ahead_ms = self.earliest_ms(now).saturating_sub(majority.latest_ms);
        let behind_ms = majority.earliest_ms.saturating_sub(self.latest_ms(now));
        signed(ahead_ms) - signed(behind_ms)
    }
}

/// Returns the bounds at `now` that a majority of each set of voters confirms. There are two sets
/// during a membership change. Returns `None` if too few samples are available.
pub(crate) fn read(
    voter_sets: &[BTreeSet<NodeId>],
    sample_of: impl Fn(NodeId) -> Option<WallClockSample>,
    now: Instant,
) -> Option<MajorityClock> {
    let of_voters = |voters: &BTreeSet<NodeId>| {
        let (mut earliest, mut latest): (Vec<_>, Vec<_>) = voters
            .iter()
            .filter_map(|id| sample_of(*id))
            .map(|sample| (sample.earliest_ms(now), sample.latest_ms(now)))
            .unzip();
        earliest.sort_unstable_by(|a, b| b.cmp(a));
        latest.sort_unstable();
        let last_of_majority = voters.len() / 2;
        Some(MajorityClock {
            earliest_ms: *earliest.get(last_of_majority)?,
            latest_ms: *latest.get(last_of_majority)?,
        })
    };

    let clocks: Vec<_> = voter_sets.iter().map(of_voters).collect::<Option<_>>()?;
    Some(MajorityClock {
        earliest_ms: clocks.iter().map(|clock| clock.earliest_ms).min()?,
        latest_ms: clocks.iter().map(|clock| clock.latest_ms).max()?,
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Reads clocks that show these times now. The node IDs are the indexes.
    fn bounds(voter_sets: &[&[NodeId]], times: &[Option<u64>]) -> Option<(u64, u64)> {
        let now = clock::instant();
        let sample_of = |id: NodeId| {
            Some(WallClockSample {
                wall_ms: times[usize::try_from(id).unwrap()]?,
                sent: now,
                received: now,
            })
        };
        let sets: Vec<_> = voter_sets
            .iter()
            .map(|ids| ids.iter().copied().collect())
            .collect();
        read(&sets, sample_of, now).map(|clock| (clock.earliest_ms, clock.latest_ms - 2))
    }

    #[test]
    fn one_wrong_clock_does_not_move_the_bounds() {
        let three: &[&[NodeId]] = &[&[0, 1, 2]];
        assert_eq!(
            bounds(three, &[Some(900), Some(50), Some(50)]),
            Some((50, 50))
        );
        assert_eq!(
            bounds(three, &[Some(1), Some(50), Some(50)]),
            Some((50, 50))
        );
        assert_eq!(bounds(three, &[Some(900), Some(50), None]), Some((50, 900)));
        assert_eq!(bounds(three, &[Some(1), Some(50), None]), Some((1, 50)));
    }

    #[test]
    fn each_set_of_voters_needs_a_majority() {
        let joint: &[&[NodeId]] = &[&[0], &[0, 1, 2]];
        assert_eq!(bounds(joint, &[Some(900), None, None]), None);
        assert_eq!(
            bounds(joint, &[Some(900), Some(50), Some(50)]),
            Some((50, 900))
        );
    }

    #[test]
    fn round_trip_widens_the_bounds() {
        let sent = clock::instant();
        let sample = WallClockSample {
            wall_ms: 1_000,
            sent,
            received: sent + Duration::from_millis(30),
        };
        let now = sent + Duration::from_millis(100);
        let clock = read(&[BTreeSet::from([1])], |_| Some(sample), now).unwrap();
        assert_eq!((clock.earliest_ms, clock.latest_ms), (1_070, 1_102));
    }
}
