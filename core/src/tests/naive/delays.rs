//! Delays, downtime and the floor of the fencing tokens in the naive model.

use super::*;

/// The delay of a lock.
#[derive(Clone)]
pub(super) struct Delay {
    pub(super) lock: LockName,
    /// In cluster time. Downtime moves the end of a period back, possibly below 0.
    pub(super) until: i128,
    pub(super) cause: DelayCause,
    /// The end of the longest other delay that a period covers, or 0.
    pub(super) covered_until: i128,
}

pub(super) fn time_of(ms: i128) -> ClusterTime {
    ClusterTime(u64::try_from(ms.max(0)).unwrap())
}

impl Naive {
    /// Handles the clocks of a majority in an entry of `term`.
    pub(super) fn read_clocks(&mut self, term: u64, clocks: MajorityClock) {
        let before = self.reading.replace((term, self.clock, clocks));
        if before.is_some_and(|(before, ..)| before == term) {
            return;
        }

        let since_2025_ms = i128::from(clocks.earliest_ms) - 1_735_689_600_000;
        self.fence = self.fence.max(time_of(since_2025_ms * 131_072 / 1_000).0);

        let Some((_, read_at, before)) = before else {
            return;
        };
        let down_ms = i128::from(clocks.earliest_ms)
            - i128::from(before.latest_ms)
            - i128::from(self.clock.0 - read_at.0);
        if down_ms <= 0 {
            return;
        }
        for delay in &mut self.delays {
            if delay.cause == DelayCause::OncePer {
                delay.until -= down_ms;
            }
        }
        for lease in &mut self.leases {
            lease.downtimes_ms.push(down_ms);
        }
    }

    /// Starts the period of a lease that was released.
    pub(super) fn start_period(&mut self, lease: &Lease, period_ms: u64) {
        let down_ms: i128 = lease.downtimes_ms.iter().rev().take(8).sum();
        let until = i128::from(lease.since.0 + period_ms.min(limits::ONCE_PER_MS_MAX)) - down_ms;
        if until > i128::from(self.clock.0) {
            self.start_delay(&lease.lock, time_of(until), DelayCause::OncePer);
        }
    }

    /// Starts the delay of a lock, unless a longer one is running.
    pub(super) fn start_delay(&mut self, lock: &LockName, until: Deadline, cause: DelayCause) {
        let mut both = vec![Delay {
            lock: lock.clone(),
            until: until.0.into(),
            cause,
            covered_until: 0,
        }];
        both.extend(self.delays.extract_if(.., |delay| delay.lock == *lock));

        let fixed_end = |delay: &Delay| match delay.cause {
            DelayCause::OncePer => delay.covered_until,
            _ => delay.until,
        };
        let covered_until = both.iter().map(fixed_end).max().unwrap();
        let mut longest = both.into_iter().max_by_key(|delay| delay.until).unwrap();
        if longest.cause == DelayCause::OncePer {
            longest.covered_until = covered_until;
        } else if covered_until > longest.until {
            longest.until = covered_until;
            longest.cause = DelayCause::LockDelay;
        }
        self.delays.push(longest);
    }

    /// Ends the delay of a lock, if it is due.
    pub(super) fn end_delay(&mut self, lock: &LockName) {
        let now = i128::from(self.clock.0);
        let is_due = |delay: &mut Delay| delay.lock == *lock && delay.until <= now;
        let Some(delay) = self.delays.extract_if(.., is_due).next() else {
            return;
        };
        self.revision += 1;
        if delay.covered_until > now {
            self.start_delay(lock, time_of(delay.covered_until), DelayCause::LockDelay);
        }
        self.freed.push(lock.clone());
        self.finish_revision();
    }

    /// The end and the cause of a lock's delay, as clients see them.
    pub(super) fn delay(&self, lock: &LockName) -> Option<(Deadline, DelayCause)> {
        let delay = self.delays.iter().find(|delay| delay.lock == *lock)?;
        Some(if delay.covered_until > delay.until.max(0) {
            (time_of(delay.covered_until), DelayCause::LockDelay)
        } else {
            (time_of(delay.until), delay.cause)
        })
    }
}
