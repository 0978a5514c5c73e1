//! Checks the two decisions that depend on wall clocks, for as long as all clocks are correct.
//!
//! - A new leader's fencing tokens are above every token that a lost entry can have issued.
//! - Cluster time and the downtime that periods count together never exceed real time.

use std::sync::atomic::Ordering;

use lockring_core::Machine;
use lockring_core::limits::{NUMBERS_PER_SECOND, NUMBERS_SINCE_S};

use crate::world::World;

/// Observes the state machines of a cluster.
#[derive(Debug, Default)]
pub(crate) struct WallClocks {
    has_jumped: bool,
    /// The highest term of any node, and the last time at which no node had reached it.
    term: (u64, u64),
    observed_ms: u64,
}

/// How far a reading of the clocks can lag behind: the longest round trip of a recent ping.
const READING_LAG_MS_MAX: u64 = 20_000;

impl WallClocks {
    /// Returns the violation, if any.
    pub(crate) fn observe(&mut self, world: &World) -> Result<(), String> {
        let nodes = || world.nodes.iter();
        self.has_jumped |= nodes().any(|node| node.wall_off.load(Ordering::Relaxed) != 0);
        let processes = || nodes().filter_map(|node| node.process.as_ref());
        let terms = processes().map(|process| process.replica.role().borrow().term);
        let previous_ms = std::mem::replace(&mut self.observed_ms, world.now_ms);
        if let Some(term) = terms.max().filter(|term| *term > self.term.0) {
            self.term = (term, previous_ms);
        }
        if self.has_jumped {
            return Ok(());
        }

        let date_ms = world.nodes[0].date_ms.cast_unsigned();
        processes()
            .try_for_each(|process| process.replica.view(|machine| self.check(machine, date_ms)))
    }

    fn check(&self, machine: &Machine, date_ms: u64) -> Result<(), String> {
        let period_ms = machine.clock().0 + machine.downtime_ms();
        if period_ms > self.observed_ms {
            return Err(format!(
                "no period ends early: {period_ms} ms were counted after {} ms",
                self.observed_ms
            ));
        }

        let (term, began_ms) = self.term;
        let ms = (date_ms + began_ms - READING_LAG_MS_MAX).saturating_sub(NUMBERS_SINCE_S * 1_000);
        let floor = ms / 1_000 * NUMBERS_PER_SECOND;
        if machine.has_read_clocks(term) && machine.highest_fence() < floor {
            return Err(format!(
                "fencing tokens never repeat: term {term} continues at {}, below {floor}",
                machine.highest_fence()
            ));
        }
        Ok(())
    }
}
