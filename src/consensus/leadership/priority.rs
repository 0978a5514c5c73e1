//! Finds a voter with a higher priority that has been healthy for a while.
//!
//! Each time such a voter loses the leadership or fails to take it, it has to stay healthy for
//! twice as long. So a node that keeps failing causes few changes of the leader. Every node keeps
//! this record, because it does not know which one will lead.

use std::collections::BTreeMap;
use std::time::Duration;

use lockring_core::NodeId;

use super::view::View;

/// How long a voter must have been healthy.
const WAIT_FIRST: Duration = Duration::from_secs(10);
/// The longest wait. After leading for this long, a voter begins with the first wait again.
const WAIT_MAX: Duration = Duration::from_secs(640);

#[derive(Debug, Default)]
struct Record {
    healthy_for: Duration,
    led_for: Duration,
    setbacks: u32,
}

impl Record {
    fn pass(&mut self, tick: Duration, leads: bool, is_healthy: bool) {
        if !leads && !self.led_for.is_zero() {
            self.set_back();
        }
        self.led_for = (self.led_for + tick) * u32::from(leads);
        self.healthy_for = (self.healthy_for + tick) * u32::from(is_healthy && !leads);
        if self.led_for >= WAIT_MAX {
            self.setbacks = 0;
        }
    }

    fn set_back(&mut self) {
        self.setbacks += u32::from(self.wait() < WAIT_MAX);
        self.healthy_for = Duration::ZERO;
    }

    fn wait(&self) -> Duration {
        WAIT_FIRST * (1 << self.setbacks)
    }
}

/// The records of the other voters.
#[derive(Debug, Default)]
pub(super) struct Priorities(BTreeMap<NodeId, Record>);

impl Priorities {
    pub(super) fn tick(&mut self, view: &View) {
        self.0.retain(|id, _| view.voters.contains(id));
        for id in &view.voters {
            let leads = view.pong(*id).is_some_and(|other| other.leads);
            let record = self.0.entry(*id).or_default();
            record.pass(view.tick_length, leads, view.is_fit(*id));
        }
    }

    pub(super) fn set_back(&mut self, id: NodeId) {
        self.0.entry(id).or_default().set_back();
    }

    /// The voter that should lead instead of this node.
    pub(super) fn preferred(&self, view: &View) -> Option<NodeId> {
        let has_waited = |record: &Record| record.healthy_for >= record.wait();
        let best = view.successor(|id| self.0.get(&id).is_some_and(has_waited))?;
        (view.pong(best)?.priority > view.own.priority).then_some(best)
    }
}
