//! Checks that nothing ends too late: leases, waits, lock delays and everything else that has a
//! deadline.
//!
//! Deadlines are in cluster time. It stands still while nothing can be committed, which is not
//! an error. Apart from that, there are two ways to be late:
//!
//! - The next leader continues from the last entry. If that entry is old, cluster time is set back.
//!   While a deadline is pending, it must be recent; see `batcher.rs` in the server.
//! - The leader does not notice that a deadline has passed.

use lockring::consensus::Replica;
use lockring_core::{ClusterTime, Deadline};

use crate::node::Process;
use crate::world::World;

/// Entries usually take a few milliseconds. If none has been applied for this long, although there
/// are new ones, nothing can be committed.
const STUCK_AFTER_MS: u64 = 200;

/// How long a leader can be cut off before it reports that it cannot reach a quorum: 500 ms until
/// it notices the partition, and 2 s more. Meanwhile, it counts cluster time, but cannot commit
/// entries.
const UNNOTICED_MS_MAX: u64 = 2_600;

/// Without a command for this long, the cluster counts as quiet.
const QUIET_MS: u64 = 10_000;

/// The name of a change of the leader after a quiet time, in the counters of a run.
pub(crate) const QUIET_CHANGE: &str = "change of the leader after 10 s without a command";

/// Observes the deadlines of a cluster.
#[derive(Debug, Default)]
pub(crate) struct Late {
    /// [`UNNOTICED_MS_MAX`] under the conditions of the run.
    unnoticed_ms_max: u64,
    observed_ms: u64,
    term: u64,
    /// The index after the last entry that the leader has applied, and when it last applied one or
    /// had none to apply.
    applied: (u64, u64),
    /// When nothing could be committed.
    unable_ms: u64,
    /// The newest revision, and since when.
    revision: (u64, u64),
    /// The leader's clock and its next deadline, when it could last certainly commit entries.
    last: (ClusterTime, Option<Deadline>),
    /// The next deadline if it has passed, and for how long the leader could have noticed that.
    passed: (Option<Deadline>, u64),
}

impl Late {
    /// Looks at the leader. Returns what has happened, for the counters of the run, or the
    /// violation.
    pub(crate) fn observe(&mut self, world: &World) -> Result<Option<&'static str>, String> {
        let now_ms = world.now_ms;
        self.unnoticed_ms_max = UNNOTICED_MS_MAX + world.allowance_ms;
        let since_ms = now_ms - std::mem::replace(&mut self.observed_ms, now_ms);
        let Some((term, leader)) = self.able_leader(world) else {
            self.unable_ms = now_ms;
            return Ok(None);
        };
        let clock = leader.observe(Replica::now);
        let (revision, deadline) = leader
            .replica
            .view(|machine| (machine.revision(), machine.next_deadline()));
        let mut happened = None;
        if std::mem::replace(&mut self.term, term) != term {
            let is_quiet = now_ms - self.revision.1 >= QUIET_MS && deadline.is_some();
            happened = is_quiet.then_some(QUIET_CHANGE);
            self.check_change(clock)?;
        }
        if revision > self.revision.0 {
            self.revision = (revision, now_ms);
        }
        if now_ms - self.unable_ms >= self.unnoticed_ms_max {
            self.last = (clock, deadline);
        }
        self.check_passed(clock, deadline, since_ms)?;
        Ok(happened)
    }

    /// The leader and its term, if it can commit entries.
    fn able_leader<'a>(&mut self, world: &'a World) -> Option<(u64, &'a Process)> {
        let leader = &world.nodes[world.leader()?];
        let process = leader.process.as_ref()?;
        let metrics = process.observe(Replica::metrics);
        // A leader without a majority adds no entries.
        let reaches_quorum = process.replica.role().borrow().reaches_quorum;
        let is_able =
            metrics.leads_majority && reaches_quorum && leader.paused_until_ms <= world.now_ms;
        if !is_able || metrics.term < self.term {
            return None;
        }
        let next = metrics.applied_index.map_or(0, |last| last + 1);
        // The leader may not have these entries on its own disk yet.
        let is_waiting = process.wal.entries().end > next;
        if !is_waiting || next != self.applied.0 {
            self.applied = (next, world.now_ms);
        }
        let is_stuck = world.now_ms - self.applied.1 >= STUCK_AFTER_MS + world.allowance_ms / 4;
        (!is_stuck).then_some((metrics.term, process))
    }

    /// Checks how far a new leader has set cluster time back.
    fn check_change(&self, clock: ClusterTime) -> Result<(), String> {
        let (before, deadline) = self.last;
        let Some(left_ms) = deadline.and_then(|deadline| deadline.ms_left(before)) else {
            // Cluster time may stand still if there is no deadline.
            return Ok(());
        };
        let lost_ms = before.ms_since(clock);
        if lost_ms <= (left_ms / 100).clamp(1_000, 10_000) + self.unnoticed_ms_max {
            Ok(())
        } else {
            Err(format!(
                "nothing ends too late: a new leader sets cluster time back by {lost_ms} ms, \
                 {left_ms} ms before a deadline"
            ))
        }
    }

    /// Checks that the leader notices when a deadline has passed.
    fn check_passed(
        &mut self,
        clock: ClusterTime,
        deadline: Option<Deadline>,
        since_ms: u64,
    ) -> Result<(), String> {
        let passed = deadline.filter(|deadline| *deadline <= clock);
        // While an entry is waiting, the next one may have to wait, too.
        let is_idle = self.applied.1 == self.observed_ms;
        self.passed = if passed.is_some() && passed == self.passed.0 {
            (passed, self.passed.1 + if is_idle { since_ms } else { 0 })
        } else {
            (passed, 0)
        };
        if self.passed.1 <= UNNOTICED_MS_MAX {
            Ok(())
        } else {
            Err(format!(
                "nothing ends too late: the leader has ignored a deadline for {} ms",
                self.passed.1
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use lockring::consensus::RaftSettings;

    use super::*;

    #[test]
    fn leader_is_observed_in_virtual_time() {
        let mut world = World::new(1, 3, 1, RaftSettings::default());
        assert!(world.until(10_000, |world| world.leader().is_some()));
        world.run_for(200);
        // In real time, the leader would have had no contact to the others for too long.
        std::thread::sleep(Duration::from_millis(world.now_ms + 1_500));
        assert!(Late::default().able_leader(&world).is_some());
    }
}
