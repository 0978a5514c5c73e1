//! Checks progress while faults last, like the liveness mode of TigerBeetle's simulator.
//!
//! After some faults, a majority becomes healthy, and the other nodes keep theirs for ever. The
//! majority must grant a lock in time. A test that heals all nodes cannot find a node that half
//! works, and keeps the others from working.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use lockring::consensus::RaftSettings;
use lockring::storage::disk::Tear;
use lockring_core::{
    Acquire, Acquirer, Close, LockName, Mode, NewSession, NodeId, Op, Outcome, Owner, Renew,
    RequestId, SessionId, TokenId, Ttl,
};

use crate::conditions::Conditions;
use crate::faults::{api, ids, links_where};
use crate::history::Request;
use crate::net::{LinkFault, address};
use crate::node::HANGS;
use crate::operations::Operated;
use crate::rng::Rng;
use crate::world::World;

/// A healthy majority grants a lock within this time, and as much again for each faulty voter.
pub const GRANT_MS_MAX: u64 = 5_000;
/// How often each healthy node gets a request.
const REQUEST_EVERY_MS: u64 = 200;
/// After this time, the messages of earlier elections and transfers have arrived or are lost.
const SETTLED_MS: u64 = 4_000;
/// For how long a healthy leader is watched. One that counts as stuck would be deposed by then.
const WATCHED_MS: u64 = 4_000;
/// Long enough for a fault to hit a sync.
const SYNC_MS: u64 = 2;
/// The round trip of a node whose links become slow.
const ROUND_TRIP_MS_MAX: u64 = 5_000;
const FOR_EVER_MS: u64 = 1 << 40;

#[derive(Clone, Copy, Debug)]
enum Change {
    None,
    Join(NodeId),
    Remove(NodeId),
}

struct Run {
    world: World,
    rng: Rng,
    founders: u64,
    /// The nodes that vote before or after the change.
    voters: Vec<NodeId>,
    change: Change,
    /// What has happened, for the report of a violation.
    story: Vec<String>,
}

/// Runs a seed.
#[must_use]
pub fn live(seed: u64) -> Operated {
    let mut run = Run::new(seed);
    if seed % 8 == 7 && run.founders > 2 {
        return run.slow_down_one_node();
    }

    let (healthy, faulty) = run.draw_majority();
    for _ in 0..run.rng.between(0, 2) {
        let victim = *run.rng.pick(&run.voters);
        run.add_fault(victim);
        run.disturb();
    }
    for id in &faulty {
        run.add_fault(*id);
    }
    run.disturb();
    run.heal(&healthy);

    let within_ms = GRANT_MS_MAX * (1 + faulty.len() as u64);
    let mut counts = BTreeMap::from([("faulty voters", faulty.len() as u64)]);
    match run.world.grant_ms(&healthy, within_ms) {
        Some(took_ms) => {
            counts.insert("ms until a grant", took_ms);
            // This takes longer than the rest of a run.
            if seed.is_multiple_of(4) {
                run.watch_leader(&healthy);
            }
        }
        None => run.violate(&format!(
            "a healthy majority grants a lock: not in {within_ms} ms"
        )),
    }

    let violations = run.world.violations;
    Operated { violations, counts }
}

const fn index(id: NodeId) -> usize {
    id as usize - 1
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::of(seed, "liveness");
        let founders = *rng.pick(&[2, 3, 3, 3, 4, 5, 5]);
        let change = match rng.between(0, 3) {
            0 => Change::Join(founders + 1),
            1 => Change::Remove(rng.between(1, founders)),
            _ => Change::None,
        };
        let spare = u64::from(matches!(change, Change::Join(_)));
        let mut world = World::new(seed, founders, spare, RaftSettings::default());
        for node in &mut world.nodes {
            node.back_at_ms = Some(0);
            node.sync_ms.store(SYNC_MS, Relaxed);
        }
        world.run_for(rng.between(700, 800));
        let voters = ids(&world);
        let story = vec![format!("{founders} voters, {change:?}")];
        Self {
            world,
            rng,
            founders,
            voters,
            change,
            story,
        }
    }

    fn note(&mut self, what: &str) {
        self.story.push(format!("{} ms: {what}", self.world.now_ms));
    }

    fn violate(&mut self, rule: &str) {
        let story = self.story.join("\n    ");
        self.world.violations.push(format!("{rule}\n    {story}"));
    }

    /// The nodes that will be healthy, and the others. The first are a majority before and after
    /// the change.
    fn draw_majority(&mut self) -> (Vec<NodeId>, Vec<NodeId>) {
        let fewest = self.voters.len() - usize::from(!matches!(self.change, Change::None));
        let mut healthy = self.voters.clone();
        let draw = |_| healthy.remove(self.rng.between(0, healthy.len() as u64 - 1) as usize);
        let faulty = (0..(fewest - 1) / 2).map(draw).collect();
        (healthy, faulty)
    }

    /// Lets the round trips of one node grow, usually those of the leader.
    fn slow_down_one_node(mut self) -> Operated {
        let any = self.rng.between(1, self.founders);
        let leader = self
            .world
            .leader()
            .map_or(any, |at| self.world.nodes[at].id);
        let slow = *self.rng.pick(&[leader, any]);
        let shorter_ms = self.rng.between(700, 1_500);
        let round_trip_ms = *self.rng.pick(&[shorter_ms, ROUND_TRIP_MS_MAX]);

        self.world.set_conditions(Conditions {
            round_trip_ms: self.rng.between(0, 80),
            sync_ms: SYNC_MS,
        });
        if self.rng.coin() {
            self.world.keep_busy(index(slow));
        }
        self.world.grow_round_trips(&[slow], round_trip_ms);
        self.note(&format!(
            "node {slow} has round trips of {round_trip_ms} ms"
        ));

        let healthy: Vec<_> = (1..=self.founders).filter(|id| *id != slow).collect();
        // A slow leader may still grant a lock now and then, so it must be replaced first.
        let has_healthy_leader =
            |world: &mut World| world.leader().is_some_and(|at| at != index(slow));
        let within_ms = 2 * GRANT_MS_MAX + round_trip_ms;
        let is_replaced = self.world.until(within_ms, has_healthy_leader);
        if !is_replaced || self.world.grant_ms(&healthy, GRANT_MS_MAX).is_none() {
            self.violate("a healthy majority grants a lock: not beside a slow node");
        }
        self.watch_leader(&healthy);

        Operated {
            violations: self.world.violations,
            counts: BTreeMap::from([("slow nodes", 1)]),
        }
    }

    /// Gives a node a fault that does not end by itself.
    fn add_fault(&mut self, id: NodeId) {
        let node = &mut self.world.nodes[index(id)];
        let what = match self.rng.between(0, 11) {
            0 => {
                node.cut_power(Tear::Nothing);
                "has no power".to_owned()
            }
            1 => {
                node.paused_until_ms = FOR_EVER_MS;
                "is paused".to_owned()
            }
            2 | 3 => {
                node.sync_ms.store(HANGS, Relaxed);
                "has a disk that hangs".to_owned()
            }
            _ => {
                use LinkFault::{Cut, DropsLarge, DropsNew, RejectsNew};
                let fault = *self.rng.pick(&[Cut, RejectsNew, DropsNew, DropsLarge]);
                let (out, into) = *self.rng.pick(&[(true, true), (true, false), (false, true)]);
                // If this is the node itself, all its links have the fault.
                let other = *self.rng.pick(&self.voters);
                let spared = *self.rng.pick(&[id, other]);
                let links = links_where(&self.voters, |from, to| {
                    (out && from == id && to != spared) || (into && to == id && from != spared)
                });
                self.world.net.add_fault(fault, links.clone());
                format!("has {fault:?} on {links:?}")
            }
        };
        self.note(&format!("node {id} {what}"));
    }

    /// Causes an election or a change of the members, and interrupts a node at one of its steps.
    fn disturb(&mut self) {
        if self.rng.coin() {
            self.world.send_large_command();
        }
        self.begin_change();

        let id = *self.rng.pick(&self.voters);
        // Without faults, each step takes a millisecond or more, and all of them less than this.
        self.world.run_for(self.rng.between(0, 60));
        if self.rng.coin() {
            self.world.until(700, |world| world.is_syncing(index(id)));
        }

        let length_ms = self.rng.between(0, 3_500);
        let node = &mut self.world.nodes[index(id)];
        match self.rng.between(0, 4) {
            0 | 1 => {
                node.paused_until_ms = node.paused_until_ms.max(self.world.now_ms + length_ms);
                self.note(&format!("node {id} pauses"));
            }
            2 if node.process.is_some() => {
                node.cut_power(Tear::Nothing);
                node.back_at_ms = Some(self.world.now_ms + length_ms);
                self.note(&format!("node {id} crashes"));
            }
            3 => {
                self.world.net.break_some(300_000);
                self.note("connections break");
            }
            _ => return,
        }
        self.world.run_coarsely_for(length_ms);
    }

    fn begin_change(&mut self) {
        let Some(at) = self.world.leader() else {
            return;
        };

        let choice = self.rng.between(0, 3);
        let to = *self.rng.pick(&self.voters);
        let process = self.world.nodes[at].process.as_ref();
        let process = process.expect("the leader is up");
        let runtime = &process.runtime;
        let replica = process.replica.clone();

        let what = match (choice, self.change) {
            (0 | 1, Change::Join(id)) => {
                runtime.spawn(async move { replica.join(id, api(id), address(id)).await });
                format!("adds node {id}")
            }
            (0 | 1, Change::Remove(id)) => {
                runtime.spawn(async move { replica.remove(id).await });
                format!("removes node {id}")
            }
            (0 | 2, _) => {
                runtime.spawn(async move { replica.transfer(Some(to)).await });
                format!("hands over to node {to}")
            }
            _ => {
                self.world.kill(at, self.rng.between(10, 4_000));
                "is killed".to_owned()
            }
        };
        self.note(&format!("leader {} {what}", self.world.nodes[at].id));
    }

    fn heal(&mut self, healthy: &[NodeId]) {
        self.world.net.heal_among(healthy);
        for node in &mut self.world.nodes {
            if healthy.contains(&node.id) {
                node.sync_ms.store(SYNC_MS, Relaxed);
                node.paused_until_ms = 0;
                node.back_at_ms = node.process.is_none().then_some(0);
            } else {
                // A node whose disk hangs stops after a while.
                node.disk_fault = node.sync_ms.load(Relaxed) == HANGS;
                node.back_at_ms = None;
            }
        }
        self.note(&format!("nodes {healthy:?} are healthy"));
    }

    /// Checks that the faulty nodes do not depose a healthy leader that always has work.
    fn watch_leader(&mut self, healthy: &[NodeId]) {
        let leader = |world: &World| {
            let node = &world.nodes[world.leader()?];
            Some((node.id, node.process.as_ref()?.replica.role().borrow().term))
        };
        let first = leader(&self.world).filter(|(id, _)| healthy.contains(id));
        let Some((id, _)) = first else { return };
        self.world.run_coarsely_for(SETTLED_MS);
        if leader(&self.world) != first {
            return;
        }
        for _ in 0..WATCHED_MS / REQUEST_EVERY_MS {
            self.world.send_large_command();
            self.world.run_coarsely_for(REQUEST_EVERY_MS);
        }
        if leader(&self.world) != first {
            self.violate(&format!("a leader that commits stays: node {id}"));
        }
    }
}

impl World {
    /// Asks these nodes for new locks until one is granted, and returns how long that took.
    pub fn grant_ms(&mut self, nodes: &[NodeId], within_ms: u64) -> Option<u64> {
        let began_ms = self.now_ms;
        let first = self.history.len();
        let is_granted = self.until(within_ms, |world| {
            if (world.now_ms - began_ms).is_multiple_of(REQUEST_EVERY_MS) {
                for id in nodes {
                    world.send(index(*id), acquire(world.history.len() as u128 + 1));
                }
            }
            let mut replies = world.history[first..].iter().filter_map(|it| it.reply());
            replies.any(|reply| matches!(reply.outcome, Outcome::Granted(_)))
        });
        is_granted.then_some(self.now_ms - began_ms)
    }

    /// Lets the round trips on all links of these nodes grow, as when a queue fills. That takes
    /// five times as long as the final round trip, so no node is ever silent.
    pub fn grow_round_trips(&mut self, nodes: &[NodeId], round_trip_ms: u64) {
        let links = links_where(&ids(self), |from, _| nodes.contains(&from));
        for one_way_ms in (0..=round_trip_ms / 2).step_by(10) {
            for (from, to) in &links {
                self.net.set_distance(*from, *to, one_way_ms);
            }
            self.run_coarsely_for(100);
        }
    }

    /// Sends a steady stream of commands to a node, for as long as it leads.
    pub fn keep_busy(&self, at: usize) {
        let process = self.nodes[at].process.as_ref().expect("the node is up");
        let replica = process.replica.clone();
        process.runtime.spawn(async move {
            while replica.role().borrow().has_applied_own_term {
                let command = Op::Close(Close::done(SessionId::from_bits(u128::MAX))).into();
                let within = Duration::from_millis(GRANT_MS_MAX);
                let replica = replica.clone();
                tokio::spawn(
                    async move { replica.propose(TokenId::default(), command, within).await },
                );
                tokio::time::sleep(Duration::from_millis(40)).await;
            }
        });
    }

    /// Whether a node waits for its disk.
    #[must_use]
    pub fn is_syncing(&self, at: usize) -> bool {
        let process = self.nodes[at].process.as_ref();
        process.is_some_and(|process| process.wal.unfinished_batch().is_some())
    }

    /// Lets the leader write an entry that does not fit into one packet.
    fn send_large_command(&mut self) {
        let leader = self.leader().and_then(|at| self.nodes[at].process.as_ref());
        let Some(leader) = leader else { return };
        let sessions = (0..100)
            .map(|nth| SessionId::from_bits(u128::MAX - nth))
            .collect();
        let replica = leader.replica.clone();
        let command = Op::Renew(Renew { sessions }).into();
        let within = Duration::from_millis(GRANT_MS_MAX);
        leader
            .runtime
            .spawn(async move { replica.propose(TokenId::default(), command, within).await });
    }

    fn send(&mut self, at: usize, request: Request) {
        if self.nodes[at].process.is_some() {
            self.request(at, request);
        }
    }
}

fn acquire(number: u128) -> Request {
    let session = NewSession {
        session: SessionId::from_bits(number),
        ttl: Ttl::parse(60_000).expect("within the bounds"),
        owner: Owner::default(),
        token_id: TokenId::default(),
        lock_delay_ms: 0,
    };
    let acquire = Acquire {
        by: Acquirer::OneLease(session),
        lock: LockName::parse(&number.to_string()).expect("a short name"),
        mode: Mode::Exclusive,
        wait_ms: 0,
        max_hold_ms: None,
        value: String::new(),
        reclaim: false,
        arrived: None,
        any: None,
    };
    Request::Command(RequestId::from_bits(number), Op::Acquire(acquire))
}
