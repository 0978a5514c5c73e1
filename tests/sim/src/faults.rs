//! The nemesis: injects faults, as determined by the seed.
//!
//! **Swarm testing.** Each seed enables only some kinds of faults, because faults that always occur
//! together hide each other's effects.
//!
//! **Only tolerated faults.** A fault outside of what lockring tolerates would prove nothing. If a
//! disk loses or damages synced data, the other disks stay intact until it has been replaced and
//! its node has caught up. So no entry ever loses its last copy. Power cuts and failed flushes do
//! not count, because they lose only unsynced writes, which are never acknowledged.

use lockring::storage::disk::Tear;
use lockring_core::NodeId;

use crate::comeback::{self, Comeback};
use crate::disk::{FlipEffect, flip_bit};
use crate::kinds::{KINDS, Kind, name};
use crate::net::address;
use crate::node::{LOG_DIR, Node};
use crate::rng::Rng;
use crate::world::World;

/// How far a clock's rate may differ from the world's, in millionths. Lease holders allow for a
/// difference of one percent between two clocks.
const RATE_OFF: u64 = 4_500;

/// The faults of one run.
#[derive(Debug)]
pub struct Nemesis {
    rng: Rng,
    /// The enabled kinds of faults.
    pub kinds: Vec<Kind>,
    links_heal_at_ms: u64,
    /// Links that are cut and healed in turn, and the interval in milliseconds.
    flapping: Option<(Vec<(NodeId, NodeId)>, u64)>,
    slow_until_ms: u64,
    comeback: Option<Comeback>,
    /// When the next fault is injected.
    next_ms: u64,
}

impl Nemesis {
    /// A nemesis with the kinds of faults that this seed enables.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut rng = Rng::of(seed, "nemesis");
        let odds = rng.between(250_000, 700_000);
        let kinds = KINDS
            .into_iter()
            .filter(|_| rng.happens_per_million(odds))
            .collect();
        Self::of(seed, kinds)
    }

    /// A nemesis with these kinds of faults.
    #[must_use]
    pub fn of(seed: u64, kinds: Vec<Kind>) -> Self {
        Self {
            rng: Rng::of(seed, "faults"),
            kinds,
            links_heal_at_ms: 0,
            flapping: None,
            slow_until_ms: 0,
            comeback: None,
            next_ms: 1_500,
        }
    }

    fn is_on(&self, kind: Kind) -> bool {
        self.kinds.contains(&kind)
    }

    /// Starts the faults that are active all the time.
    pub fn begin(&mut self, world: &mut World) {
        if self.is_on(Kind::Delay) {
            let most = self.rng.between(3, 40);
            world.net.set_latency(1, most);
        }
        if self.is_on(Kind::Rates) {
            for node in &mut world.nodes {
                let off = self.rng.between(0, 2 * RATE_OFF);
                node.rate = 1_000_000 - RATE_OFF + off;
            }
        }
        if self.is_on(Kind::LostAnswers) {
            world.answer_loss_millionths = 100_000;
        }
    }

    /// Injects the next fault if it is due, and continues the current ones.
    pub fn act(&mut self, world: &mut World) {
        self.advance_faults(world);
        if world.now_ms < self.next_ms || self.kinds.is_empty() {
            return;
        }
        self.next_ms = world.now_ms + self.rng.between(20, 900);
        let kind = *self.rng.pick(&self.kinds);
        self.inject(kind, world);
    }

    /// Continues or ends the current faults.
    fn advance_faults(&mut self, world: &mut World) {
        let now_ms = world.now_ms;
        if self.links_heal_at_ms == now_ms {
            world.net.cut_only([]);
            self.flapping = None;
        }
        if let Some((links, every_ms)) = &self.flapping {
            let is_healed = (now_ms / every_ms).is_multiple_of(2);
            world
                .net
                .cut_only(if is_healed { Vec::new() } else { links.clone() });
        }
        if self.slow_until_ms == now_ms {
            world.net.speed_up();
            for node in &world.nodes {
                node.sync_ms_max
                    .store(2, std::sync::atomic::Ordering::Relaxed);
            }
        }
        if self.comeback.as_mut().is_some_and(|it| it.advance(world)) {
            self.comeback = None;
        }
        if now_ms.is_multiple_of(250) {
            add_again(world);
        }
    }

    fn inject(&mut self, kind: Kind, world: &mut World) {
        let Some(at) = self.victim(world) else { return };
        let now_ms = world.now_ms;
        match kind {
            // `begin` has started these.
            Kind::Delay | Kind::Rates | Kind::LostAnswers => return,
            Kind::SlowLink => {
                let from = world.nodes[at].id;
                let ids = ids(world);
                let to = *self.rng.pick(&ids);
                world.net.slow_down(from, to, self.rng.between(50, 1_500));
                self.slow_until_ms = now_ms + self.rng.between(200, 3_000);
            }
            Kind::Break => world.net.break_some(self.rng.between(100_000, 900_000)),
            Kind::Partition => self.partition(world, at),
            Kind::Kill => {
                let all = self.rng.happens_per_million(150_000);
                for victim in 0..world.nodes.len() {
                    if (victim == at || all) && world.nodes[victim].process.is_some() {
                        world.kill(victim, self.rng.between(10, 2_000));
                    }
                }
            }
            Kind::PowerCut => self.plan_power_cut(world, at),
            Kind::Pause => {
                world.nodes[at].paused_until_ms = now_ms + self.rng.between(20, 4_000);
            }
            Kind::Stutter => {
                let at = world.leader().unwrap_or(at);
                world.nodes[at].paused_until_ms = now_ms + self.rng.between(20, 280);
                // One short pause has little effect, so the next fault follows soon.
                self.next_ms = now_ms + self.rng.between(20, 400);
            }
            Kind::Comeback => {
                // This fault heals its links itself.
                self.flapping = None;
                self.links_heal_at_ms = 0;
                self.comeback = Some(Comeback::begin(world, &mut self.rng));
                self.next_ms = now_ms + comeback::DURATION_MS_MAX + self.rng.between(0, 500);
            }
            Kind::Isolation => {
                let alone = world.nodes[world.leader().unwrap_or(at)].id;
                let links = links_where(&ids(world), |one, other| one == alone || other == alone);
                world.net.cut_only(links);
                self.flapping = None;
                let lasts_ms = self.rng.between(7_000, 9_000);
                self.links_heal_at_ms = now_ms + lasts_ms;
                // The other nodes must be able to decide something meanwhile.
                self.next_ms = now_ms + lasts_ms;
            }
            Kind::SlowSync => {
                let most = self.rng.between(20, 1_000);
                let slow = &world.nodes[at].sync_ms_max;
                slow.store(most, std::sync::atomic::Ordering::Relaxed);
                self.slow_until_ms = now_ms + self.rng.between(200, 3_000);
            }
            Kind::FullDisk | Kind::FailedSync => self.fail_disk(kind, &mut world.nodes[at]),
            Kind::FlippedBit => self.flip_bit(world, at),
            Kind::WallJumps => {
                let by = self.rng.between(0, 20_000_000) as i64 - 10_000_000;
                let off = &world.nodes[at].wall_off;
                off.store(by, std::sync::atomic::Ordering::Relaxed);
            }
            Kind::Members => self.change_members(world),
        }

        world.count(name(kind));
    }

    /// Picks a running node. If there is a leader, it is picked in at least half of all cases.
    fn victim(&mut self, world: &World) -> Option<usize> {
        let up: Vec<usize> = (0..world.nodes.len())
            .filter(|at| world.nodes[*at].process.is_some())
            .collect();
        if up.is_empty() {
            return None;
        }
        match world.leader() {
            Some(leader) if self.rng.coin() => Some(leader),
            _ => Some(*self.rng.pick(&up)),
        }
    }

    fn partition(&mut self, world: &mut World, at: usize) {
        let ids = ids(world);
        let alone = world.nodes[at].id;
        self.flapping = None;
        let links = match self.rng.between(0, 6) {
            0 => two_groups(&ids, &mut self.rng),
            1 => links_where(&ids, |one, other| one == alone || other == alone),
            // One direction only: the node receives but cannot send, or the reverse.
            2 => links_where(&ids, |from, _| from == alone),
            3 => links_where(&ids, |_, to| to == alone),
            4 => bridge(&ids, alone),
            5 => majorities_ring(&ids),
            _ => {
                let links = two_groups(&ids, &mut self.rng);
                self.flapping = Some((links.clone(), self.rng.between(20, 400)));
                links
            }
        };
        world.net.cut_only(links);
        self.links_heal_at_ms = world.now_ms + self.rng.between(100, 4_000);
    }

    fn plan_power_cut(&mut self, world: &mut World, at: usize) {
        let all = self.rng.happens_per_million(200_000);
        for (victim, node) in world.nodes.iter().enumerate() {
            let Some(process) = &node.process else {
                continue;
            };
            if victim == at || all {
                let tear = match self.rng.between(0, 3) {
                    0 => Tear::Nothing,
                    1 => Tear::Prefix(self.rng.between(0, 600) as usize),
                    2 => Tear::Everything,
                    _ => Tear::Sectors(self.rng.number() as u64),
                };
                process.disk.cut_power_after(self.rng.between(0, 12), tear);
            }
        }
    }

    fn fail_disk(&mut self, kind: Kind, node: &mut Node) {
        let Some(process) = &node.process else { return };
        node.disk_fault = true;
        match kind {
            Kind::FullDisk => process.disk.leave_free(self.rng.between(0, 20_000)),
            _ => process.disk.fail_sync_after(self.rng.between(0, 20)),
        }
    }

    fn flip_bit(&mut self, world: &mut World, at: usize) {
        let is_founder = world.nodes[at].id as usize <= world.founders().len();
        if world.damaged_node.is_some() || !is_founder || !all_founders_vote(world) {
            return;
        }
        world.kill(at, self.rng.between(100, 800));
        let node = &world.nodes[at];
        match flip_bit(&node.disk, LOG_DIR.as_ref(), &mut self.rng) {
            FlipEffect::Nothing | FlipEffect::Harmless => {}
            FlipEffect::Refused => world.damaged_node = Some(node.id),
            FlipEffect::Undetected(what) => {
                let id = node.id;
                world.violations.push(format!(
                    "damage is refused: node {id} accepts its damaged log: {what}"
                ));
            }
        }
    }

    fn change_members(&mut self, world: &mut World) {
        let Some(leader) = world.leader() else { return };
        if world.damaged_node.is_some() {
            return;
        }

        let founders = world.founders().len();
        let spare = self.rng.pick(&ids(world)[founders..]).to_owned();
        let by = world.nodes[leader]
            .process
            .as_ref()
            .expect("the leader is up");
        let replica = by.replica.clone();
        let choice = self.rng.between(0, 2);
        let member = replica.status().members.iter().any(|it| it.id == spare);
        let at = spare as usize - 1;

        by.runtime.spawn(async move {
            // The change may fail. What matters is that the cluster survives it.
            let _ = match choice {
                0 => replica.transfer(None).await.map(drop),
                _ if member => replica.remove(spare).await.map(drop),
                _ => replica.join(spare, api(spare), address(spare)).await,
            };
        });

        if choice > 0 && !member && world.nodes[at].process.is_none() {
            if world.nodes[at].starts > 0 {
                world.nodes[at].wipe(&mut world.rng);
            }
            world.nodes[at].back_at_ms = Some(world.now_ms);
        }
    }
}

pub(crate) fn api(id: NodeId) -> String {
    format!("http://node-{id}")
}

pub(crate) fn ids(world: &World) -> Vec<NodeId> {
    world.nodes.iter().map(|node| node.id).collect()
}

/// The links between two random groups of nodes.
fn two_groups(ids: &[NodeId], rng: &mut Rng) -> Vec<(NodeId, NodeId)> {
    let side: Vec<bool> = ids.iter().map(|_| rng.coin()).collect();
    links_where(ids, |one, other| {
        side[one as usize - 1] != side[other as usize - 1]
    })
}

/// The links between two halves of the other nodes. `middle` is connected to both.
fn bridge(ids: &[NodeId], middle: NodeId) -> Vec<(NodeId, NodeId)> {
    let others: Vec<NodeId> = ids.iter().copied().filter(|id| *id != middle).collect();
    let second_half = others[others.len() / 2];
    links_where(&others, |one, other| {
        (one < second_half) != (other < second_half)
    })
}

/// The links to cut so that each node reaches a majority, but no two nodes the same one. The nodes
/// form a ring, and each reaches only the nearest ones. With fewer than four nodes, each would
/// reach all others, so there is nothing to cut.
fn majorities_ring(ids: &[NodeId]) -> Vec<(NodeId, NodeId)> {
    // A node and half of the others are a majority. Half of these are on each side.
    let count = ids.len() as u64;
    let reach = (count / 2).div_ceil(2);
    links_where(ids, |one, other| {
        let apart = one.abs_diff(other);
        apart.min(count - apart) > reach
    })
}

/// The links, as pairs of sender and receiver, for which `cut` is true.
pub fn links_where(ids: &[NodeId], cut: impl Fn(NodeId, NodeId) -> bool) -> Vec<(NodeId, NodeId)> {
    let links = ids
        .iter()
        .flat_map(|one| ids.iter().map(move |other| (*one, *other)));
    links
        .filter(|(one, other)| one != other && cut(*one, *other))
        .collect()
}

/// Whether every founder is a voter.
fn all_founders_vote(world: &World) -> bool {
    let Some(leader) = world.leader() else {
        return false;
    };
    let process = world.nodes[leader]
        .process
        .as_ref()
        .expect("the leader is up");
    let status = process.replica.status();
    world.founders().all(|at| {
        let id = world.nodes[at].id;
        let row = status.members.iter().find(|row| row.id == id);
        row.is_some_and(|row| row.is_voter)
    })
}

/// Lets the leader add the damaged node again, and clears `damaged_node` once that node is a voter
/// and has caught up.
pub fn add_again(world: &mut World) {
    let (Some(lost), Some(leader)) = (world.damaged_node, world.leader()) else {
        return;
    };
    let at = lost as usize - 1;
    let node = &world.nodes[at];
    // The node is down until it has refused its damaged disk and has been given an empty one.
    let Some(process) = &node.process else { return };
    let by = world.nodes[leader]
        .process
        .as_ref()
        .expect("the leader is up");

    let join_status = process.replica.join_status().borrow().clone();
    let caught_up = by.replica.view(|it| it.revision()) == process.replica.view(|it| it.revision());
    let leads = leader == at;
    // It is not enough that the leader has the entry, because its disk may be next.
    let voter = [by, process].iter().all(|process| {
        let status = process.replica.status();
        let row = status.members.iter().find(|row| row.id == lost);
        row.is_some_and(|row| row.is_voter)
    });
    if join_status == lockring::consensus::JoinStatus::Member && voter && (caught_up || leads) {
        world.damaged_node = None;
        world.count("damaged node replaced");
        return;
    }

    if leads {
        return;
    }
    let replica = by.replica.clone();
    by.runtime.spawn(async move {
        let _ = replica.join(lost, api(lost), address(lost)).await;
    });
}

#[cfg(test)]
mod tests {
    use lockring::consensus::RaftSettings;

    use super::*;

    #[test]
    fn new_fault_of_links_ends_the_previous_one() {
        let mut world = World::new(1, 3, 1, RaftSettings::default());
        assert!(world.until(10_000, |world| world.leader().is_some()));
        for kind in [Kind::Partition, Kind::Comeback] {
            // The seed determines the pattern of the partition.
            for seed in 0..10 {
                let mut nemesis = Nemesis::of(seed, vec![kind]);
                let previous = Some((vec![(1, 2)], 1));
                let heals_at_ms = world.now_ms + 1;
                nemesis.flapping = previous.clone();
                nemesis.links_heal_at_ms = heals_at_ms;
                nemesis.inject(kind, &mut world);
                assert_ne!(nemesis.flapping, previous, "{kind:?}, seed {seed}");
                assert_ne!(nemesis.links_heal_at_ms, heals_at_ms, "{kind:?}");
            }
        }
    }

    #[test]
    fn a_bridge_separates_the_other_founders() {
        // The last node is the spare one.
        for ids in [vec![1, 2, 3, 4], vec![1, 2, 3, 4, 5, 6]] {
            for middle in &ids {
                let cuts = bridge(&ids, *middle);
                let spare = ids.len() as u64;
                let separates = cuts.iter().any(|(one, other)| *one.max(other) < spare);
                assert!(separates, "{middle} of {ids:?}: {cuts:?}");
                let isolates = |(one, other): &(u64, u64)| one == middle || other == middle;
                assert!(!cuts.iter().any(isolates), "{middle} of {ids:?}: {cuts:?}");
            }
        }
    }
    #[test]
    fn on_a_ring_each_node_reaches_a_different_majority() {
        for count in 4..=9 {
            let ids: Vec<NodeId> = (1..=count).collect();
            let cuts = majorities_ring(&ids);
            let reached = |from: &NodeId| -> Vec<NodeId> {
                let all = ids.iter().copied();
                all.filter(|to| !cuts.contains(&(*from, *to))).collect()
            };
            let majorities: std::collections::BTreeSet<_> = ids.iter().map(reached).collect();
            assert_eq!(majorities.len() as u64, count, "{cuts:?}");
            assert!(majorities.iter().all(|it| it.len() as u64 * 2 > count));
        }
    }
}
