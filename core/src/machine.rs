//! The replicated state, and the logic that multiple operations share.
//!
//! [`Machine::apply`] applies a log entry, and each operation is defined in a file in `command/`.
//! The submodules contain the rest of the logic for locks and sessions:
//!
//! - `refusals`: decides whether a request is granted, queued or rejected.
//! - `safety`: an independent check of mutual exclusion before each grant.
//! - `grants`: starts and ends leases, and grants a freed lock to its next waiters.
//! - `delays`: starts and ends lock delays and the periods of once-per-period jobs.
//! - `waits`: adds waiters to the queues of locks, and removes them.
//! - `checkpoints`: reads, writes and deletes checkpoints.
//! - `sessions`: starts and ends sessions, including sessions that expire.
//! - `expiry`: handles the deadlines that have passed, in chronological order.
//! - `outages`: records periods without a working leader, to report them when a lease ends.
//! - `wall_clock`: the floor of the fencing tokens, and the downtime that periods count.
//! - `dedup`: deduplicates retries.
//! - `rings`: removes the ring members of ended sessions, and handles the deadlines of rings.
//! - `usage`: tracks the usage of each access token, and enforces quotas.
//! - `view`: read-only queries.
//!
//! The session, lock and deadline tables are independent of each other. Only [`Machine`] and the
//! operations keep them consistent.

mod checkpoints;
mod dedup;
mod delays;
mod expiry;
mod grants;
mod outages;
mod refusals;
mod rings;
mod safety;
mod sessions;
mod usage;
mod view;
mod waits;
mod wall_clock;

use alloc::collections::{BTreeSet, VecDeque};
use alloc::vec::Vec;

use crate::checkpoint;
use crate::deadlines::Deadlines;
use crate::dedup::DedupTable;
use crate::downtime::Downtime;
use crate::event::{Event, EventData, Message};
use crate::fence::FenceCounter;
use crate::limits;
use crate::lock;
use crate::name::{LockName, SessionId};
use crate::outcome::SessionEndCause;
use crate::ring;
use crate::session;
use crate::time::{ClusterTime, Deadline, Outage, Stamp};
use crate::usage::{CommandLimits, Table as UsageTable};
use crate::violation::Violation;
pub(crate) use grants::{spec_of, value_of};
pub(crate) use refusals::Admission;

/// The replicated state machine. See the crate documentation for its invariants.
#[derive(Clone, Debug, Default)]
pub struct Machine {
    /// The feature level that the cluster uses; see [`crate::Entry::level`].
    pub(crate) level: u8,
    pub(crate) revision: u64,
    pub(crate) clock: ClusterTime,
    /// The stamp of the last applied entry.
    pub(crate) stamp: Stamp,
    /// Recent outages, latest first. Each outage is paired with the highest fencing token that was
    /// issued before it.
    pub(crate) outages: Vec<(u64, Outage)>,
    /// `None` until an entry has included the time of a majority.
    pub(crate) downtime: Option<Downtime>,
    pub(crate) fence_counter: FenceCounter,
    pub(crate) dedup: DedupTable,
    pub(crate) sessions: session::Table,
    pub(crate) locks: lock::Table,
    pub(crate) checkpoints: checkpoint::Table,
    pub(crate) rings: ring::Table,
    pub(crate) deadlines: Deadlines,
    pub(crate) usage: UsageTable,
    pub(crate) bounds: Bounds,
    /// Scratch space for the entry that is being applied. Its collections are empty between
    /// entries.
    pub(crate) effects: Effects,
}

/// The [`limits`] that are checked while an entry is applied.
///
/// The values are the same on every replica. They are variables only so that tests can lower them,
/// because a test cannot afford to create ten million locks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    pub(crate) sessions: usize,
    pub(crate) locks: usize,
    /// Below [`crate::level::MAJORITY_CLOCK`], the number of delayed locks at which a period is cut
    /// to [`limits::LOCK_DELAY_MS_MAX`].
    pub(crate) delayed_locks: usize,
    pub(crate) waiters_per_lock: usize,
    pub(crate) holders_per_lock: usize,
    pub(crate) leases_per_session: usize,
    /// The number of expirations after which an entry proceeds to its commands. Subsequent entries
    /// handle the remaining expirations.
    pub(crate) expired_per_entry: usize,
    /// The cleanup budget of an entry before its commands run.
    ///
    /// Each expiration uses one unit, and so does each lease or waiter that is removed from an
    /// ended session. The budget is at least `expired_per_entry`, because one session can have many
    /// leases. The entry's commands then share a second budget of the same size. Leases that a
    /// command releases or breaks do not count toward it.
    pub(crate) ended_per_entry: usize,
}

impl Default for Bounds {
    fn default() -> Self {
        Self {
            sessions: limits::SESSIONS_MAX,
            locks: limits::LOCKS_MAX,
            delayed_locks: 1_000_000,
            waiters_per_lock: limits::WAITERS_PER_LOCK_MAX,
            holders_per_lock: limits::HOLDERS_PER_LOCK_MAX,
            leases_per_session: limits::LEASES_PER_SESSION_MAX,
            expired_per_entry: limits::EXPIRED_PER_ENTRY,
            ended_per_entry: limits::ENDED_PER_ENTRY_MAX,
        }
    }
}

/// The output of the entry that is being applied, and the remaining work of the current revision.
#[derive(Clone, Debug, Default)]
pub(crate) struct Effects {
    /// The quotas and the limit on stored bytes that apply to the current command.
    pub(crate) limits: CommandLimits,
    pub(crate) events: Vec<Event>,
    pub(crate) messages: Vec<Message>,
    pub(crate) violations: Vec<Violation>,
    /// Locks from which a lease, a waiter or a delay was removed. Later in this revision, each of
    /// these locks is granted to its next waiters if possible.
    pub(crate) freed: VecDeque<LockName>,
    /// Sessions that must end later in this revision, each with the cause.
    pub(crate) ending: VecDeque<(SessionId, SessionEndCause)>,
    /// The remaining cleanup budget of this entry. See [`Bounds::ended_per_entry`].
    pub(crate) cleanup_budget: usize,
    /// The remaining number of grants to waiters. See [`limits::GRANTED_PER_ENTRY_MAX`].
    pub(crate) grants_left: usize,
    /// Locks that were found to have no expired leases during this entry. Later commands of the
    /// same entry skip the scan of these locks.
    pub(crate) scanned_locks: BTreeSet<LockName>,
}

impl Effects {
    /// Uses one unit of the cleanup budget. Returns `false` if the budget is exhausted, in which
    /// case the caller must defer its work to the next entry.
    pub(crate) fn try_spend_cleanup_budget(&mut self) -> bool {
        if self.cleanup_budget == 0 {
            return false;
        }
        self.cleanup_budget -= 1;
        true
    }
}

impl Machine {
    /// Creates an empty state machine.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Emits an event in the current revision.
    pub(crate) fn emit(&mut self, data: EventData) {
        self.effects.events.push(Event {
            revision: self.revision,
            at: self.clock,
            wall_ms: self.stamp.wall_ms,
            data,
        });
    }

    /// Returns the state machine's clock, which is the cluster time of the last applied entry.
    #[must_use]
    pub fn clock(&self) -> ClusterTime {
        self.clock
    }

    /// Returns the current revision, which increases with each command and each expiration.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the earliest deadline, or `None` if there are no deadlines.
    ///
    /// If the deadline is not later than [`Self::clock`], the last entry could not handle
    /// everything that has expired, and the leader should append another entry immediately.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Deadline> {
        self.deadlines.next(self.downtime_ms())
    }

    /// Advances the fencing tokens, revisions and ring epochs when a cluster is created or restored
    /// from a backup.
    ///
    /// Clients and protected resources may have seen numbers from an earlier cluster, or numbers
    /// that were issued after the backup was taken. These numbers must not be reused (invariant I2
    /// in `lib.rs`).
    ///
    /// The new starting values are derived from `wall_ms`, a Unix time in milliseconds, so that
    /// they differ if the same backup is restored more than once.
    ///
    /// Unlike other state changes, this one is not made by an [`crate::Entry`]. Call this method
    /// once, before applying the first entry.
    pub fn skip_numbers(&mut self, wall_ms: u64) {
        let seconds = (wall_ms / 1000).saturating_sub(limits::NUMBERS_SINCE_S);
        let start = seconds * limits::NUMBERS_PER_SECOND;
        let skipped = limits::NUMBERS_SKIPPED_BY_RESTORE;
        let next = |last: u64| {
            if last < start {
                start
            } else {
                // The counter is already ahead of the clock. Skip a fixed distance, plus an amount
                // that depends on the clock, so that two restores of one backup differ.
                last + skipped + start % skipped
            }
        };
        self.fence_counter = FenceCounter::at(next(self.fence_counter.last()));
        self.revision = next(self.revision);
        self.rings.skip_epochs(next);
    }
}
