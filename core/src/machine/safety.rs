//! The final safety check before each grant. It verifies mutual exclusion (I1), increasing fencing
//! tokens (I2), and unique permit indexes (I14).
//!
//! `refusals.rs` and [`Lock::can_add_holder`] decide whether a request is admitted. This module
//! checks that decision again, and deliberately shares no code with them, so that a single bug
//! cannot give a lock incompatible holders.
//!
//! Every operation that grants a lock calls [`Machine::check_grant`] or
//! [`Machine::check_replacement`] before it changes anything. If the check fails, a command is
//! rejected without any effect, and a waiter keeps its position in the queue.
//!
//! The numbered invariants are listed in `lib.rs`.

use super::Machine;
use crate::fence::Fence;
use crate::lock::{FullLock, Lease, Lock, PermitIndex};
use crate::mode::Mode;
use crate::name::LockName;
use crate::outcome::Refusal;
use crate::planted::{self, Plant};
use crate::violation::Violation;

/// The number of holders up to which the check examines each lease of a semaphore. Beyond that, it
/// relies on the lock's tally, because thousands of grants in one entry would otherwise take
/// quadratic time.
const SCANNED_HOLDERS_MAX: usize = 256;

impl Machine {
    /// Checks that an additional lease of `lock` is safe, and reports a violation if it is not.
    pub(crate) fn check_grant(&mut self, lock: &LockName, mode: Mode) -> Result<(), Refusal> {
        let violation = self.violation_of_grant(lock, mode);
        self.refuse_if_violated(lock, violation)
    }

    /// Like [`Self::check_grant`], but for a lease that replaces the latest lease of `lock`.
    pub(crate) fn check_replacement(&mut self, lock: &LockName) -> Result<(), Refusal> {
        let holders = self.locks.get(lock).map_or(&[][..], Lock::leases);
        let violation = holders.split_last().and_then(|(replaced, others)| {
            let mode = replaced.mode();
            if !is_compatible(mode, replaced.index(), others) {
                let lock = lock.clone();
                return Some(Violation::IncompatibleGrant { lock, mode });
            }
            self.fence_regression(lock, Some(replaced))
        });
        self.refuse_if_violated(lock, violation)
    }

    /// Returns the invariant violation, if any, that an additional lease of `lock` would cause.
    pub(crate) fn violation_of_grant(&self, lock: &LockName, mode: Mode) -> Option<Violation> {
        let row = self.locks.get(lock);
        let holders = row.map_or(&[][..], Lock::leases);
        let index = self.next_index(lock, mode);
        let fits = match (row, mode) {
            (Some(Lock::Full(full)), Mode::Permits { permits, of })
                if holders.len() > SCANNED_HOLDERS_MAX =>
            {
                fits_large_semaphore(permits, of, index, full)
            }
            _ => is_compatible(mode, index, holders),
        };

        // The check must not catch these injected bugs. They have to be visible to clients, to
        // verify that the external checkers detect them.
        let is_disabled =
            planted::is(Plant::HoldersTotalsIgnored) || planted::is(Plant::IndexFromHolderCount);
        if !fits && !is_disabled {
            let lock = lock.clone();
            return Some(Violation::IncompatibleGrant { lock, mode });
        }
        self.fence_regression(lock, holders.last())
    }

    /// Returns a violation unless the next fencing token is higher than both the last token that
    /// the cluster issued and the token of the lock's latest lease.
    fn fence_regression(&self, lock: &LockName, latest: Option<&Lease>) -> Option<Violation> {
        let fence = self.next_fence();
        let last = Fence::claimed(self.fence_counter.last());
        let highest = latest.map_or(last, |lease| lease.fence.max(last));
        // This injected bug must also be visible to clients, so that the external checkers can
        // detect it.
        let is_violated = fence <= highest && !planted::is(Plant::WallClockFence);
        is_violated.then(|| Violation::FenceRegression {
            lock: lock.clone(),
            fence,
            highest,
        })
    }

    /// Reports the violation, if there is one, and returns the rejection for the request.
    fn refuse_if_violated(
        &mut self,
        lock: &LockName,
        violation: Option<Violation>,
    ) -> Result<(), Refusal> {
        let Some(violation) = violation else {
            return Ok(());
        };
        self.effects.violations.push(violation);
        Err(Refusal::InvariantViolated { lock: lock.clone() })
    }
}

/// Like [`is_compatible`], but without a scan of the holders.
fn fits_large_semaphore(
    permits: u32,
    of: u32,
    index: Option<PermitIndex>,
    lock: &FullLock,
) -> bool {
    let Some(held) = lock.tally.permits() else {
        return false;
    };
    // Each holder has at least one permit, whatever the tally says.
    let used = u64::from(held.used).max(lock.leases.len() as u64);
    let is_index_free = index.is_none_or(|index| !lock.tally.has_index(index));
    is_index_free && used + u64::from(permits) <= u64::from(of.min(held.total))
}

/// Whether a lease in this mode and with this index may coexist with `holders`.
fn is_compatible(mode: Mode, index: Option<PermitIndex>, holders: &[Lease]) -> bool {
    match mode {
        Mode::Exclusive | Mode::Other => holders.is_empty(),
        // The existing holders are compatible with each other, because each has passed this check
        // or the audit of a snapshot. If one holder is shared, all holders are, so checking one is
        // sufficient.
        Mode::Shared => holders
            .last()
            .is_none_or(|holder| holder.mode() == Mode::Shared),
        Mode::Permits { permits, of } => {
            let mut used = u64::from(permits);
            let mut lowest_total = of;
            for holder in holders {
                let Mode::Permits { permits, of } = holder.mode() else {
                    return false;
                };
                if index.is_some() && holder.index() == index {
                    return false;
                }
                used += u64::from(permits);
                lowest_total = lowest_total.min(of);
            }
            used <= u64::from(lowest_total)
        }
    }
}
