//! A leader that is deposed, and becomes leader again within seconds.
//!
//! The leader is cut off or paused until another node leads. If it is cut off, it still considers
//! itself the leader for a while and accepts requests. If it is paused, it resumes after its term
//! has ended, and may still stamp requests with the clock of that term. This clock continued during
//! the pause, while the new leader's clock continues from the last entry of the log.
//!
//! Then leadership is transferred back, and the timestamps of the old term must no longer count.
//! The longer the cluster had no leader, the further they are ahead of the new leader's. To extend
//! this time, the other nodes cannot reach each other for a while after the leader is paused.

use lockring_core::NodeId;

use crate::faults::{ids, links_where};
use crate::rng::Rng;
use crate::world::World;

/// The longest duration of the fault.
pub(crate) const DURATION_MS_MAX: u64 = 2_600;

/// A running fault of this kind.
#[derive(Debug)]
pub(crate) struct Comeback {
    /// The node that becomes leader again.
    id: NodeId,
    begun_ms: u64,
    /// How long no node can reach another one while the leader is paused. 0 if it is cut off.
    apart_ms: u64,
    /// The time from the election of another leader until the node is reachable and runs again.
    return_after_ms: u64,
    /// The time from then until leadership is transferred back.
    transfer_after_ms: u64,
    /// When another node became leader.
    deposed_at_ms: Option<u64>,
}

impl Comeback {
    /// Cuts off or pauses the leader, or the first node if there is no leader.
    pub(crate) fn begin(world: &mut World, rng: &mut Rng) -> Self {
        let at = world.leader().unwrap_or(0);
        let id = world.nodes[at].id;
        let pauses = rng.coin();
        if pauses {
            world.nodes[at].paused_until_ms = world.now_ms + DURATION_MS_MAX;
        }
        let links = links_where(&ids(world), |one, other| pauses || one == id || other == id);
        world.net.cut_only(links);
        Self {
            id,
            begun_ms: world.now_ms,
            apart_ms: if pauses { rng.between(1, 1_000) } else { 0 },
            return_after_ms: rng.between(0, if pauses { 20 } else { 800 }),
            transfer_after_ms: rng.between(0, 250),
            deposed_at_ms: None,
        }
    }

    /// Continues the fault, once per millisecond. Returns whether it has ended.
    pub(crate) fn advance(&mut self, world: &mut World) -> bool {
        let now_ms = world.now_ms;
        let over = now_ms >= self.begun_ms + DURATION_MS_MAX;
        let leader = world.leader();
        let other = leader.filter(|at| world.nodes[*at].id != self.id);
        if self.deposed_at_ms.is_none() && other.is_some() {
            self.deposed_at_ms = Some(now_ms);
        }

        let deposed_at_ms = self.deposed_at_ms.unwrap_or(u64::MAX / 2);
        let returns_at_ms = deposed_at_ms + self.return_after_ms;
        if now_ms > returns_at_ms && leader.is_some() && other.is_none() {
            // The node leads again.
            return true;
        }

        // The leader is still paused, but the other nodes can reach each other again.
        if self.apart_ms > 0 && now_ms == self.begun_ms + self.apart_ms {
            world.net.cut_only([]);
        }
        if over || now_ms == returns_at_ms {
            world.nodes[self.id as usize - 1].paused_until_ms = 0;
            world.net.cut_only([]);
        }

        // Transfers leadership back, and tries it every 5 ms until the node leads.
        if let Some(leader) = other
            && now_ms > returns_at_ms + self.transfer_after_ms
            && now_ms.is_multiple_of(5)
        {
            let by = &world.nodes[leader];
            let to = self.id;
            let process = by.process.as_ref().expect("the leader is up");
            let replica = process.replica.clone();
            process.runtime.spawn(async move {
                let _ = replica.transfer(Some(to)).await;
            });
        }

        over
    }
}

#[cfg(test)]
mod tests {
    use lockring::consensus::RaftSettings;

    use super::*;

    #[test]
    fn fault_does_not_end_while_the_deposed_leader_is_cut_off() {
        let mut world = World::new(1, 3, 0, RaftSettings::default());
        assert!(world.until(10_000, |world| world.leader().is_some()));
        let mut comeback = Comeback::begin(&mut world, &mut Rng::of(1, "comeback"));
        // The next leader has stopped, so only the deposed one still considers itself the leader.
        comeback.deposed_at_ms = Some(world.now_ms);
        comeback.return_after_ms = 100;
        assert!(!comeback.advance(&mut world));
    }
}
