//! Chooses the *generation* of a restored or recovered cluster: the time from which its first
//! fencing token and revision are derived.
//!
//! The generation is this host's time plus an offset. It grows with the time, so each restore of a
//! backup starts above the tokens that the original cluster and all earlier restores have issued.
//! For that, the offset must cover the lead that the data had over the real time, and must be the
//! same whenever the backup is restored. It therefore depends on the data alone, and is 0 unless
//! the data is ahead.

use std::time::Duration;

use lockring_core::{MajorityClock, limits};

use crate::consensus::SavedState;
use crate::{clock, duration};

/// The largest clock skew between hosts that [`wait`] waits out instead of reporting an error.
const CLOCK_SKEW_MS_MAX: u64 = 10_000;
/// The earliest time that a correct clock can show.
const EARLIEST_MS: u64 = limits::NUMBERS_SINCE_S * 1_000;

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
/// Fails with a message for the operator if the data does not show whether its own times or this
/// host's clock are wrong.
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
        let reached_ms = self.clocks.map_or(0, |clocks| clocks.earliest_ms);
        let (offset_ms, end_ms) = if is_data_ahead {
            // The real time at the end of the data is unknown, so assume the earliest.
            (lead_ms(self.numbers_ms.max(reached_ms), EARLIEST_MS), 0)
        } else {
            let lead = |clocks: MajorityClock| lead_ms(self.numbers_ms, clocks.latest_ms);
            let offset_ms = self.clocks.map_or(0, lead);
            (
                offset_ms,
                reached_ms.max(self.numbers_ms.saturating_sub(offset_ms)),
            )
        };

        // The numbers are derived from whole seconds, and the old cluster may have been running
        // until now.
        let wait_ms = (end_ms.max(now_ms) / 1_000 + 1) * 1_000 - now_ms;
        if wait_ms <= CLOCK_SKEW_MS_MAX {
            return Ok((offset_ms, wait_ms));
        }
        let behind = duration::format(wait_ms / 1_000 * 1_000);
        Err(format!(
            "this host's clock is {behind} behind the latest time in the data, and new fencing \
             tokens are derived from the clock. If the clock is wrong, correct it. If it is right, \
             add --data-is-ahead, now and whenever you restore data of this cluster from before \
             today"
        ))
    }
}

/// Returns by how much `time_ms` is ahead of `real_ms`. The result is rounded up to a power of two
/// seconds, so that a cluster's backups rarely differ in it.
fn lead_ms(time_ms: u64, real_ms: u64) -> u64 {
    match time_ms.saturating_sub(real_ms).div_ceil(1_000) {
        0 => 0,
        seconds => seconds.next_power_of_two().saturating_mul(1_000),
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
        for (data, needs_confirmation) in [
            // The clock was corrected before the backup.
            (data(ahead_ms, Some((TAKEN_MS, TAKEN_MS))), false),
            // A majority was still ahead.
            (data(ahead_ms, Some((ahead_ms, ahead_ms))), true),
            (data(TAKEN_MS, Some((ahead_ms, ahead_ms))), true),
            (data(ahead_ms, None), true),
        ] {
            let refusal = data.plan(TAKEN_MS, false).err();
            assert_eq!(refusal.is_some(), needs_confirmation, "{data:?}");
            assert!(refusal.is_none_or(|why| why.contains("add --data-is-ahead")));

            let offset_ms = |now_ms| data.plan(now_ms, needs_confirmation).unwrap().0;
            assert!(offset_ms(TAKEN_MS) >= 30 * DAY_MS, "{data:?}");
            for days in [1, 29, 31, 1_000] {
                assert_eq!(offset_ms(TAKEN_MS + days * DAY_MS), offset_ms(TAKEN_MS));
            }
        }
    }

    #[test]
    fn restored_cluster_passes_its_offset_on_to_its_backups() {
        let first = data(TAKEN_MS + 30 * DAY_MS, None);
        let (offset_ms, _) = first.plan(TAKEN_MS, true).unwrap();
        let later_ms = TAKEN_MS + DAY_MS;
        let second = data(TAKEN_MS + offset_ms, Some((later_ms, later_ms)));
        assert_eq!(second.plan(later_ms, false).unwrap().0, offset_ms);
    }

    #[test]
    fn clock_that_is_behind_is_waited_for_or_refused() {
        let data = data(TAKEN_MS - DAY_MS, Some((TAKEN_MS, TAKEN_MS)));
        assert_eq!(data.plan(TAKEN_MS - 5_000, false), Ok((0, 5_700)));
        let refusal = data.plan(TAKEN_MS - 3_600_000, false).unwrap_err();
        assert!(refusal.contains("clock is 1h00m behind"), "{refusal}");
        assert!(data.plan(0, true).unwrap_err().contains("before 2025"));
    }
}
