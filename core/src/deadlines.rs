//! The set of all pending deadlines, in the order in which the state machine handles them.
//!
//! A lease normally ends with its session. It has a separate deadline only if it was acquired with
//! `max_hold_ms` or has been revoked.

use alloc::collections::BTreeSet;

use crate::fence::Fence;
use crate::name::{LockName, RingName, SessionId};
use crate::time::{ClusterTime, Deadline};

/// What expires at a deadline. Deadlines with the same time are handled in the order of these
/// variants.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DeadlineKind {
    /// A live session expires, or an ended session still has leases or waiters to remove.
    Session(SessionId),
    /// The waiter with this ticket times out.
    Wait(u64, LockName),
    /// The lease with this fencing token reaches its maximum hold time or its revocation deadline.
    Hold(Fence, LockName),
    /// The delay of this lock ends.
    Delay(LockName),
    /// This ring reaches its next deadline: a lost member is guaranteed to have stopped serving, a
    /// slow member becomes stalled, or the ring stops reserving slots for lost members.
    Ring(RingName),
    /// The period of this lock ends. The deadline is in [period time](crate::downtime). When it has
    /// passed, it is ordered and reported as [`Self::Delay`].
    Period(LockName),
}

/// All pending deadlines. The set is derived from the other tables, and is not stored in snapshots.
#[derive(Clone, Debug, Default)]
pub(crate) struct Deadlines {
    /// The deadlines in cluster time.
    entries: BTreeSet<(Deadline, DeadlineKind)>,
    /// The deadlines in period time. They are separate, because downtime moves all of them at once.
    periods: BTreeSet<(Deadline, DeadlineKind)>,
}

impl Deadlines {
    pub(crate) fn insert(&mut self, at: Deadline, kind: DeadlineKind) {
        let is_new = self.set_of(&kind).insert((at, kind));
        assert!(is_new, "a deadline is set once");
    }

    pub(crate) fn remove(&mut self, at: Deadline, kind: DeadlineKind) {
        let was_set = self.set_of(&kind).remove(&(at, kind));
        assert!(was_set, "a removed deadline was set before");
    }

    /// Replaces the deadline `from` with `to`. Either can be `None`, which means no deadline.
    pub(crate) fn replace(
        &mut self,
        from: Option<Deadline>,
        to: Option<Deadline>,
        kind: DeadlineKind,
    ) {
        if from == to {
            return;
        }
        if let Some(at) = from {
            self.remove(at, kind.clone());
        }
        if let Some(at) = to {
            self.insert(at, kind);
        }
    }

    /// Returns a deadline that is in only one of the two sets, or `None` if the sets are equal.
    pub(crate) fn difference<'a>(
        &'a self,
        other: &'a Self,
    ) -> Option<&'a (Deadline, DeadlineKind)> {
        let entries = self.entries.symmetric_difference(&other.entries);
        let periods = self.periods.symmetric_difference(&other.periods);
        entries.chain(periods).next()
    }

    pub(crate) fn has_periods(&self) -> bool {
        !self.periods.is_empty()
    }

    /// Returns the earliest deadline, in cluster time.
    pub(crate) fn next(&self, downtime_ms: u64) -> Option<Deadline> {
        let entry = self.entries.first().map(|(at, _)| *at);
        let period = self.periods.first().map(|(at, _)| at.minus_ms(downtime_ms));
        entry.into_iter().chain(period).min()
    }

    /// Returns what expires first, if its deadline is not later than `clock`. The deadline remains
    /// in the set.
    pub(crate) fn due_by(&self, clock: ClusterTime, downtime_ms: u64) -> Option<DeadlineKind> {
        if self.next(downtime_ms)? > clock {
            return None;
        }
        let period = match self.periods.first() {
            Some((at, DeadlineKind::Period(lock))) => {
                Some((at.minus_ms(downtime_ms), DeadlineKind::Delay(lock.clone())))
            }
            _ => None,
        };
        let entry = self.entries.first().cloned();
        entry.into_iter().chain(period).min().map(|(_, kind)| kind)
    }

    const fn set_of(&mut self, kind: &DeadlineKind) -> &mut BTreeSet<(Deadline, DeadlineKind)> {
        match kind {
            DeadlineKind::Period(_) => &mut self.periods,
            _ => &mut self.entries,
        }
    }
}
