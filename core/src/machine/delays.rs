//! Starts and ends the delays during which a lock is not granted. See [`DelayCause`].

use core::mem::replace;

use super::Machine;
use crate::deadlines::DeadlineKind;
use crate::fence::Fence;
use crate::lock::{Delay, Lock};
use crate::name::{LockName, TokenId};
use crate::outcome::DelayCause;
use crate::time::{ClusterTime, Deadline};
use crate::usage::Usage;
use crate::{level, limits};

impl Machine {
    /// Returns the end time and the cause of a lock's delay, or `None` if the lock is not delayed.
    #[must_use]
    pub fn delay_of(&self, lock: &LockName) -> Option<(Deadline, DelayCause)> {
        self.delay_of_row(self.locks.get(lock)?)
    }

    /// Like [`Self::delay_of`], for a row of the lock table.
    pub(crate) fn delay_of_row(&self, row: &Lock) -> Option<(Deadline, DelayCause)> {
        let delay = row.delay()?;
        let end = delay.end(self.downtime_ms());
        Some(match delay.lock_delay_until {
            Some(until) if until > end => (until, DelayCause::LockDelay),
            _ => (end, delay.cause),
        })
    }

    /// Delays a lock until `period_ms` have passed since the lease `fence` was granted at `since`.
    pub(crate) fn start_period(
        &mut self,
        lock: &LockName,
        (fence, since): (Fence, ClusterTime),
        period_ms: u64,
        token_id: TokenId,
    ) {
        let downtime_ms = self.downtime.as_ref().map_or(0, |it| it.total_ms_at(fence));
        let mut until = since
            .plus_ms(downtime_ms)
            .plus_ms(period_ms.min(limits::ONCE_PER_MS_MAX));
        if self.level < level::MAJORITY_CLOCK && self.locks.delayed >= self.bounds.delayed_locks {
            until = until.min(self.clock.plus_ms(limits::LOCK_DELAY_MS_MAX));
        }

        let period = Delay::new(until, DelayCause::OncePer, token_id);
        if period.end(self.downtime_ms()) > self.clock {
            self.delay(lock, period);
        }
    }

    /// Delays the next grant of a lock, unless the lock is already delayed for longer.
    pub(crate) fn delay(&mut self, lock: &LockName, delay: Delay) {
        let Some(before) = self.locks.get(lock).and_then(Lock::delay) else {
            return self.set_delay(lock, Some(delay));
        };

        let downtime_ms = self.downtime_ms();
        let (mut longer, shorter) = if before.end(downtime_ms) < delay.end(downtime_ms) {
            (delay, before)
        } else {
            (before, delay)
        };
        // Downtime can shorten a period, so a period remembers the delays that it covers.
        if self.level >= level::MAJORITY_CLOCK && longer.is_period() {
            longer.lock_delay_until = longer.lock_delay_until.max(shorter.fixed_end());
        } else if let Some(until) = shorter.lock_delay_until.filter(|at| *at > longer.until) {
            longer = Delay::new(until, DelayCause::LockDelay, shorter.token_id);
        }
        if longer != before {
            self.set_delay(lock, Some(longer));
        }
    }

    /// Sets or clears the delay of a lock, and updates the usage and the deadline.
    pub(crate) fn set_delay(&mut self, lock: &LockName, delay: Option<Delay>) {
        let before = self
            .locks
            .change(lock, |row| replace(&mut row.delay, delay));
        if let Some(before) = before {
            self.usage.remove(before.token_id, Usage::delay(lock));
            self.deadlines
                .remove(before.until, deadline_kind(lock, before));
        }
        if let Some(delay) = delay {
            self.usage.add(delay.token_id, Usage::delay(lock));
            self.deadlines
                .insert(delay.until, deadline_kind(lock, delay));
        }
    }

    /// Ends the delay of a lock if its deadline has passed. A lock delay that a period has covered
    /// remains in effect.
    pub(super) fn end_delay_if_due(&mut self, lock: &LockName) {
        let delay = self.locks.get(lock).and_then(Lock::delay);
        let Some(delay) = delay.filter(|delay| delay.end(self.downtime_ms()) <= self.clock) else {
            return;
        };
        let remaining = delay
            .lock_delay_until
            .filter(|until| *until > self.clock)
            .map(|until| Delay::new(until, DelayCause::LockDelay, delay.token_id));

        self.revision += 1;
        self.set_delay(lock, remaining);
        self.effects.freed.push_back(lock.clone());
        self.finish_revision();
    }
}

/// Returns the kind of the deadline [`Delay::until`].
pub(super) fn deadline_kind(lock: &LockName, delay: Delay) -> DeadlineKind {
    if delay.is_period() {
        DeadlineKind::Period(lock.clone())
    } else {
        DeadlineKind::Delay(lock.clone())
    }
}
