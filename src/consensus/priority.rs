//! Transfers leadership to a voter with a higher priority, when that has been healthy for a while.
//!
//! Each time such a voter loses the leadership or fails to take it, it has to stay healthy for
//! twice as long. So a node that keeps failing causes few changes of the leader. Every node keeps
//! this record, because it does not know which one will lead.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lockring_core::NodeId;

use super::replica::Parts;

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

impl Parts {
    /// Runs until the replica stops.
    pub(super) async fn prefer_leaders(self: Arc<Self>) {
        let mut records = BTreeMap::<NodeId, Record>::new();
        let (health, tick) = (&self.links.health, self.settings.tick());
        let mut ticks = health.ticks();
        while ticks.changed().await.is_ok() {
            let (own, voters) = (self.pong(), self.links.voters());
            records.retain(|id, _| voters.contains(id));
            let mut best = None;
            for id in voters {
                let (other, record) = (health.of(id), records.entry(id).or_default());
                let leads = other.is_some_and(|other| other.leads);
                record.pass(tick, leads, health.is_fit(id));
                let ready = other.filter(|_| record.healthy_for >= record.wait());
                best = best.max(ready.map(|other| (other.priority, id)));
            }
            if let Some((priority, to)) = best
                && priority > own.priority
                && own.leads
                && let Ok(_permit) = self.change_permit.try_acquire()
            {
                tracing::info!(
                    to,
                    "transferring leadership to a node with a higher priority"
                );
                if let Err(error) = self.transfer(Some(to)).await {
                    tracing::warn!(%error, "cannot transfer leadership");
                    records.entry(to).or_default().set_back();
                }
            }
        }
    }
}
