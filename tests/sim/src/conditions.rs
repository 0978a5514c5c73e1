//! The conditions under which a cluster runs: how far apart its nodes are, and how slow their
//! disks.
//!
//! Conditions are not faults. They stay when faults are healed, and the cluster must make progress
//! under all of them. The checks allow it more time for that: [`Conditions::allowance_ms`].

use std::sync::atomic::Ordering;

use crate::rng::Rng;
use crate::world::World;

/// The longest round trip and the longest sync. The shortest take one step of the simulation in
/// each direction.
const ROUND_TRIP_MS_MAX: u64 = 300;
const SYNC_MS_MAX: u64 = 500;

/// The names of conditions in the counters of a run.
pub(crate) const FAR: &str = "round trips of more than 100 ms";
/// See [`FAR`].
pub(crate) const SLOW: &str = "syncs of more than 160 ms";

/// The conditions of all links and disks, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Conditions {
    /// What the distance adds to a round trip.
    pub round_trip_ms: u64,
    /// What the disk adds to a sync.
    pub sync_ms: u64,
}

impl Conditions {
    /// Each order of magnitude is about as likely as the others, and the extremes are more so.
    pub(crate) fn draw(rng: &mut Rng) -> Self {
        let mut up_to = |most: u64| match rng.between(0, 9) {
            0 => most,
            shift => rng.between(0, most >> (shift - 1)),
        };
        Self {
            round_trip_ms: up_to(ROUND_TRIP_MS_MAX),
            sync_ms: up_to(SYNC_MS_MAX),
        }
    }

    /// How much longer than on loopback a change of the leader may take, with the commit after it.
    #[must_use]
    pub const fn allowance_ms(self) -> u64 {
        10 * (self.round_trip_ms + self.sync_ms)
    }
}

impl World {
    /// Sets the conditions of all links and disks.
    pub fn set_conditions(&mut self, conditions: Conditions) {
        self.vary_conditions(conditions, |most| most);
    }

    /// Draws new conditions. Some links and disks are faster than those.
    pub(crate) fn draw_conditions(&mut self, rng: &mut Rng) {
        let conditions = Conditions::draw(rng);
        let is_even = rng.coin();
        self.vary_conditions(conditions, |most| {
            if is_even { most } else { rng.between(0, most) }
        });
    }

    fn vary_conditions(&mut self, conditions: Conditions, mut vary: impl FnMut(u64) -> u64) {
        for node in &self.nodes {
            (node.sync_ms).store(vary(conditions.sync_ms), Ordering::Relaxed);
            for other in 1..node.id {
                let one_way_ms = vary(conditions.round_trip_ms) / 2;
                self.net.set_distance(node.id, other, one_way_ms);
            }
        }
        self.allowance_ms = self.allowance_ms.max(conditions.allowance_ms());
        if conditions.round_trip_ms > 100 {
            self.count(FAR);
        }
        if conditions.sync_ms > 160 {
            self.count(SLOW);
        }
    }
}
