//! Chooses the *generation* of a restored or recovered cluster: the time from which its first
//! fencing token and revision are derived.
//!
//! The generation is this host's time, so each restore starts above the tokens that the original
//! cluster and all earlier restores have issued. If the data is ahead of the time, an offset is
//! added. That offset must be the same for all backups of the cluster, because they can be restored
//! in any order, so it is a constant unless the lead is even longer. A later backup may no longer
//! show the lead, which is why the operator has to ask for the offset.

use std::time::Duration;

use lockring_core::{MajorityClock, limits};

use crate::consensus::SavedState;
use crate::{clock, duration};

/// The largest clock skew between hosts that [`wait`] waits out instead of reporting an error.
const CLOCK_SKEW_MS_MAX: u64 = 10_000;
/// The earliest time that a correct clock can show.
const EARLIEST_MS: u64 = limits::NUMBERS_SINCE_S * 1_000;
/// The lowest offset, almost 35 years.
const OFFSET_MS_MIN: u64 = 1 << 40;

/// The times in the data, as Unix times in milliseconds.
#[derive(Clone, Copy, Debug)]
struct DataTimes {
    /// The generation of the data, or the time that its numbers have reached if that is later.
    numbers_ms: u64,
    /// What the clocks of a majority showed at the end of the data.
    clocks: Option<MajorityClock>,
}

/// Waits until a new cluster can start above the numbers in `saved`, and returns its generation.
/// `is_data_ahead` is the operator's confirmation that this host's clock is right.
///
/// Fails with a message for the operator if the data is ahead, and that is not confirmed.
pub(super) fn wait(saved: &SavedState, is_data_ahead: bool) -> Result<u64, String> {
    let machine = &saved.machine;
    let generation = saved.cluster_incarnation().generation;
    let data = DataTimes {
        numbers_ms: machine.numbers_wall_ms().max(generation),
        // Otherwise, the reading may be that of an earlier generation.
        clocks: machine
            .last_majority_clock()
            .filter(|_| machine.has_advanced_since(generation)),
    };
    let now_ms = clock::wall_ms();
    let (offset_ms, wait_ms) = data.plan(now_ms, is_data_ahead)?;
    std::thread::sleep(Duration::from_millis(wait_ms));
    Ok(clock::wall_ms()
        .max(now_ms + wait_ms)
        .saturating_add(offset_ms))
}

impl DataTimes {
    /// Returns the offset, and how long to wait from `now_ms` before adding it to the time.
    fn plan(self, now_ms: u64, is_data_ahead: bool) -> Result<(u64, u64), String> {
        if now_ms < EARLIEST_MS {
            let why = "New fencing tokens are derived from the clock, so correct it first";
            return Err(format!(
                "this host's clock is set to a time before 2025. {why}"
            ));
        }
        // The numbers are derived from whole seconds, and the old cluster may have been running
        // until now.
        let wait_past = |ms: u64| (ms.max(now_ms) / 1_000 + 1) * 1_000 - now_ms;
        let reached_ms = self.clocks.map_or(0, |clocks| clocks.earliest_ms);
        let end_ms = self.numbers_ms.max(reached_ms);

        if is_data_ahead {
            let lead_ms = end_ms.saturating_sub(now_ms + CLOCK_SKEW_MS_MAX);
            let offset_ms = lead_ms.next_power_of_two().max(OFFSET_MS_MIN);
            return Ok((offset_ms, wait_past(now_ms)));
        }

        // Data that was ahead when it was written stays suspect after the clock has passed it.
        let written_ms = self.clocks.map_or(now_ms, |clocks| clocks.latest_ms);
        let lead_ms = end_ms.saturating_sub(now_ms.min(written_ms));
        if lead_ms <= CLOCK_SKEW_MS_MAX {
            return Ok((0, wait_past(end_ms)));
        }
        let lead = duration::format(lead_ms);
        Err(format!(
            "the data is {lead} ahead of the clock, from which new fencing tokens are derived. If \
             this host's clock is wrong, correct it. If it is right, add --data-is-ahead, now and \
             in every later restore or recovery of this cluster"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 86_400_000;
    /// The real time at which the backup is taken.
    const TAKEN_MS: u64 = EARLIEST_MS + 700 * DAY_MS + 300;

    fn data(numbers_ms: u64, clocks: Option<(u64, u64)>) -> DataTimes {
        let clocks = clocks.map(|(earliest_ms, latest_ms)| MajorityClock {
            earliest_ms,
            latest_ms,
        });
        DataTimes { numbers_ms, clocks }
    }

    #[test]
    fn wrong_clocks_of_a_minority_move_no_token_and_need_no_confirmation() {
        for clocks in [(0, TAKEN_MS), (TAKEN_MS, TAKEN_MS + 3_650 * DAY_MS)] {
            let data = data(TAKEN_MS - DAY_MS, Some(clocks));
            assert_eq!(data.plan(TAKEN_MS, false), Ok((0, 700)));
        }
    }

    #[test]
    fn data_that_is_ahead_has_the_same_sufficient_offset_at_every_restore() {
        let ahead_ms = TAKEN_MS + 30 * DAY_MS;
        let at = |ms| Some((ms, ms));
        for data in [
            // The clock was corrected before the backup.
            data(ahead_ms, at(TAKEN_MS)),
            data(TAKEN_MS + 60_000, at(TAKEN_MS)),
            // A majority was still ahead.
            data(ahead_ms, at(ahead_ms)),
            data(TAKEN_MS, at(ahead_ms)),
            data(ahead_ms, None),
            // The backup is that of a restored cluster.
            data(TAKEN_MS + OFFSET_MS_MIN, at(TAKEN_MS - 1_000)),
            data(TAKEN_MS + OFFSET_MS_MIN, None),
        ] {
            let refusal = data.plan(TAKEN_MS, false).unwrap_err();
            assert!(refusal.contains("add --data-is-ahead"), "{refusal}");
            for days in [0, 29, 31, 1_000] {
                let plan = data.plan(TAKEN_MS + days * DAY_MS, true);
                assert_eq!(plan, Ok((OFFSET_MS_MIN, 700)), "{data:?}");
            }
        }

        let far = data(TAKEN_MS + 36_500 * DAY_MS, at(TAKEN_MS));
        assert!(far.plan(TAKEN_MS, true).unwrap().0 >= 36_500 * DAY_MS);
    }

    #[test]
    fn confirmation_is_still_needed_after_the_clock_has_passed_the_data() {
        let data = data(TAKEN_MS + DAY_MS, Some((TAKEN_MS, TAKEN_MS)));
        assert!(data.plan(TAKEN_MS + 2 * DAY_MS, false).is_err());
    }

    #[test]
    fn clock_that_is_behind_is_waited_for_or_refused() {
        let data = data(TAKEN_MS - DAY_MS, Some((TAKEN_MS, TAKEN_MS)));
        assert_eq!(data.plan(TAKEN_MS - 5_000, false), Ok((0, 5_700)));
        let refusal = data.plan(TAKEN_MS - 3_600_000, false).unwrap_err();
        assert!(refusal.contains("is 1h00m ahead"), "{refusal}");
        assert!(data.plan(0, true).unwrap_err().contains("before 2025"));
    }
}
