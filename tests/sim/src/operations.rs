//! Planned operations in random order: a cluster is created, nodes are added, removed, replaced and
//! restarted, lose their disks, get a second process with the same id, or are recovered. In most
//! runs, the cluster takes back empty members by itself.
//!
//! Meanwhile, every running process is asked for locks. These rules must hold, whichever cluster a
//! process believes that it belongs to:
//!
//! - *fences rise*: no process grants a fence that is lower than one that was granted before. The
//!   exception are nodes with data from before a recovery, until they have met the recovered
//!   cluster.
//! - *old nodes stop*: such a node stops within five seconds if one of its members has been
//!   recovered, and can be reached.
//! - *members come back*: an empty member becomes a voter again, even if the leader dies meanwhile.
//! - *removed nodes stay out*, with or without their data.
//! - *all members vote*, after the leader was replaced, and at the end.

mod disks;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lockring::consensus::{Founder, Member, NewCluster, RaftSettings, Replica, SavedState};
use lockring::network::ClusterIncarnation;
use lockring::random;
use lockring::storage::disk::{Disk, FaultDisk};
use lockring_core::{
    Acquire, Acquirer, Command, LockName, Mode, NewSession, NodeId, Op, Outcome, Owner, SessionId,
    TokenId, Ttl,
};
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::net::{Net, address};
use crate::node::{Millis, Node, Setup, WALL_MS};
use crate::panics;
use crate::rng::{Rng, Trace};
use crate::world::COARSE_STEP_MS;

const NODES: u64 = 5;
const OPERATIONS: u64 = 12;
/// How often each process is asked for a lock.
const ASK_EVERY_MS: u64 = 100;
/// How long an old node may run after it can reach the recovered cluster.
const STOPS_WITHIN_MS: u64 = 5_000;

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub struct Operated {
    /// The violated rules, with details.
    pub violations: Vec<String>,
    /// How often each operation was done, and how many locks were granted.
    pub counts: BTreeMap<&'static str, u64>,
}

#[derive(Debug)]
struct Granted {
    node: NodeId,
    cluster_incarnation: Option<ClusterIncarnation>,
    fence: u64,
    /// The highest fence that was known when the lock was requested.
    highest_before: u64,
}

struct Operator {
    /// The processes to which the addresses lead. A further one can have the id of one of them.
    nodes: Vec<Node>,
    /// The changes of the members that were requested.
    changes: Vec<JoinHandle<()>>,
    /// The nodes that have refused their data, and cannot start with it again.
    refused: Vec<bool>,
    /// Since when an old node can reach the recovered cluster.
    met_since_ms: Vec<Option<u64>>,
    founders: Vec<NodeId>,
    setup: Setup,
    net: Net,
    clock: Millis,
    now_ms: u64,
    rng: Rng,
    granted: Arc<Mutex<Vec<Granted>>>,
    highest: u64,
    /// The newest generation of each cluster.
    generations: BTreeMap<u64, u64>,
    result: Operated,
}

/// Runs a seed.
#[must_use]
pub fn operate(seed: u64) -> Operated {
    random::set_seed(seed);
    panics::forget();

    let trace = Trace::default();
    let clock = Arc::new(AtomicU64::new(0));
    let net = Net::new(Rng::of(seed, "net"), trace.clone());
    let mut rng = Rng::of(seed, "operations");
    let nodes = (1..=NODES + 1).map(|id| Node::new(id, &mut rng, &net, &trace, &clock));
    let nodes: Vec<Node> = nodes.collect();

    // A cluster that began with one node is the easiest one to create twice.
    let founders = *rng.pick(&[1, 1, 3, 5]);
    let mut operator = Operator {
        refused: vec![false; nodes.len()],
        met_since_ms: vec![None; nodes.len()],
        nodes,
        changes: Vec::new(),
        founders: (1..=founders).collect(),
        setup: Setup {
            // No node creates a cluster by itself.
            founders: Vec::new(),
            raft_settings: RaftSettings {
                auto_replace: !seed.is_multiple_of(3),
                ..RaftSettings::default()
            },
            poll_window: Duration::from_secs(25),
        },
        net,
        clock,
        now_ms: 0,
        rng,
        granted: Arc::default(),
        highest: 0,
        generations: BTreeMap::new(),
        result: Operated::default(),
    };

    for at in 0..operator.founders.len() {
        operator.start(at);
    }
    operator.init(0);
    operator.run_for(6_000);

    for _ in 0..OPERATIONS {
        operator.act();
        let pause_ms = operator.rng.between(500, 6_000);
        operator.run_for(pause_ms);
    }

    operator.check_votes();
    operator.result
}

impl Operator {
    fn replica(&self, at: usize) -> Option<&Replica> {
        Some(&self.nodes[at].process.as_ref()?.replica)
    }

    /// The cluster incarnation of a running node.
    fn cluster_incarnation(&self, at: usize) -> Option<ClusterIncarnation> {
        self.replica(at)?.cluster_incarnation()
    }

    /// Whether a node runs in a cluster incarnation that is not outdated.
    fn is_current(&self, at: usize) -> bool {
        self.cluster_incarnation(at)
            .is_some_and(|it| !self.is_outdated(it))
    }

    fn is_outdated(&self, cluster_incarnation: ClusterIncarnation) -> bool {
        let newest = self.generations.get(&cluster_incarnation.number);
        newest.is_some_and(|newest| cluster_incarnation.generation < *newest)
    }

    /// The leader, if there is one that was not replaced by a recovery.
    fn leader(&self) -> Option<usize> {
        (0..NODES as usize).find(|at| {
            let leads = self
                .replica(*at)
                .is_some_and(|it| it.role().borrow().has_applied_own_term);
            leads && self.is_current(*at)
        })
    }

    fn members(&self, at: usize) -> Vec<NodeId> {
        let status = self.replica(at).map(Replica::status);
        let members = status.into_iter().flat_map(|status| status.members);
        members.map(|member| member.id).collect()
    }

    fn run_for(&mut self, ms: u64) {
        for _ in 0..ms / COARSE_STEP_MS {
            self.now_ms += COARSE_STEP_MS;
            self.clock.store(self.now_ms, Ordering::Relaxed);
            self.net.deliver(self.now_ms);
            for at in 0..self.nodes.len() {
                self.nodes[at].step(self.now_ms);
                let process = self.nodes[at].process.as_ref();
                if let Some(why) = process.and_then(|it| it.fatal()) {
                    if panics::is_invariant_violation(&why) {
                        let id = self.nodes[at].id;
                        self.result.violations.push(format!("node {id}: {why}"));
                    }
                    self.nodes[at].kill();
                    self.refused[at] = true;
                    self.count("old node stopped");
                }
            }
            self.check_fences();
            if self.now_ms.is_multiple_of(ASK_EVERY_MS) {
                self.check_old_nodes();
                self.ask_for_locks();
            }
        }
        self.result.violations.extend(panics::take());
    }

    fn count(&mut self, what: &'static str) {
        *self.result.counts.entry(what).or_default() += 1;
    }

    fn ask_for_locks(&mut self) {
        for node in &self.nodes {
            let Some(process) = &node.process else {
                continue;
            };
            let replica = process.replica.clone();
            let granted = Arc::clone(&self.granted);
            let id = node.id;
            let highest_before = self.highest;
            process.runtime.spawn(async move {
                if let Some(fence) = acquire(&replica).await {
                    granted.lock().push(Granted {
                        node: id,
                        cluster_incarnation: replica.cluster_incarnation(),
                        fence,
                        highest_before,
                    });
                }
            });
        }
    }

    fn check_fences(&mut self) {
        let all = std::mem::take(&mut *self.granted.lock());
        for granted in all {
            self.count("lock granted");
            let node = granted.node;
            let fence = granted.fence;
            if granted
                .cluster_incarnation
                .is_some_and(|it| self.is_outdated(it))
            {
                continue;
            }
            if fence <= granted.highest_before {
                self.result.violations.push(format!(
                    "fences rise: node {node} granted {fence} after {}, at {} ms",
                    granted.highest_before, self.now_ms
                ));
            }
            self.highest = self.highest.max(fence);
        }
    }

    fn check_old_nodes(&mut self) {
        for at in 0..NODES as usize {
            let outdated = self
                .cluster_incarnation(at)
                .filter(|it| self.is_outdated(*it));
            let has_met = outdated.is_some_and(|old| {
                let members = self.members(at).into_iter();
                let mut members = members.map(|id| id as usize - 1);
                members.any(|other| {
                    self.cluster_incarnation(other)
                        .is_some_and(|it| old.is_before(it))
                })
            });
            let since_ms = if has_met {
                *self.met_since_ms[at].get_or_insert(self.now_ms)
            } else {
                self.met_since_ms[at] = None;
                continue;
            };
            if self.now_ms - since_ms > STOPS_WITHIN_MS {
                let id = self.nodes[at].id;
                let what = format!("old nodes stop: node {id} still runs at {} ms", self.now_ms);
                self.result.violations.push(what);
                self.met_since_ms[at] = None;
            }
        }
    }

    fn start(&mut self, at: usize) {
        if self.refused[at] || self.nodes[at].process.is_some() {
            return;
        }
        if let Err(why) = self.nodes[at].start(&self.setup) {
            self.refused[at] = true;
            if why.contains("recovered or restored") {
                self.count("old data refused")
            } else {
                let id = self.nodes[at].id;
                let what = format!("nodes start: node {id}: {why}");
                self.result.violations.push(what);
            }
        }
    }

    /// Runs `lockring cluster init` with the first configuration of the cluster.
    fn init(&mut self, at: usize) {
        let founder = |id: &NodeId| Founder {
            id: *id,
            api: format!("http://node-{id}"),
            peer: address(*id),
        };
        let new = NewCluster {
            founders: self.founders.iter().map(founder).collect(),
            is_known_new: false,
        };
        if let Some(process) = &self.nodes[at].process {
            let replica = process.replica.clone();
            process
                .runtime
                .spawn(async move { replica.init(new).await });
        }
    }

    /// Does a random operation, if it is possible at the moment.
    fn act(&mut self) {
        let at = self.rng.between(0, NODES - 1) as usize;
        let id = self.nodes[at].id;
        let leader = self.leader();
        let is_member = leader.is_some_and(|leader| self.members(leader).contains(&id));
        match (self.rng.between(0, 13), leader) {
            (0..4, Some(leader)) if leader != at => self.add(at, leader),
            (0..4, Some(leader)) => self.replace_leader(leader),
            (4, Some(leader)) if is_member => self.remove(at, leader),
            (5..7, Some(_)) => self.lose_disk(),
            (7, _) if self.nodes[at].process.is_some() => {
                self.count("stop");
                self.nodes[at].kill();
            }
            (8, _) if self.is_current(at) => self.recover(at),
            (10..12, Some(leader)) => self.lose_disk_and_leader(leader),
            (12, Some(leader)) => self.lose_majority(leader, false),
            (13, Some(leader)) => self.lose_majority(leader, true),
            _ => {
                self.count("start with old data");
                for at in 0..NODES as usize {
                    self.start(at);
                }
            }
        }
    }

    fn change<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        leader: usize,
        what: &'static str,
        change: impl FnOnce(Replica) -> F,
    ) {
        self.count(what);
        if let Some(process) = &self.nodes[leader].process {
            let change = change(process.replica.clone());
            self.changes.push(process.runtime.spawn(change));
        }
    }

    /// A founder loses its disk, and is installed with the old configuration. A script then tries
    /// to create the cluster.
    fn lose_disk(&mut self) {
        let id = *self.rng.pick(&self.founders);
        let at = id as usize - 1;
        self.nodes[at].kill();
        self.run_for(2_000);
        // If the others did not need the node, or could not continue without it, no node could
        // object to a new cluster.
        let leader = self.leader();
        let is_missed = leader.is_some_and(|leader| self.members(leader).contains(&id));
        if is_missed {
            self.count("lose the disk");
            self.nodes[at].wipe(&mut self.rng);
            self.refused[at] = false;
        }
        self.start(at);
        if is_missed {
            self.init(at);
            self.run_for(4_000);
        }
        if let Some(leader) = self.leader().filter(|leader| *leader != at) {
            self.add(at, leader);
        }
    }

    /// Adds a node, or replaces one that has lost its data.
    fn add(&mut self, at: usize, leader: usize) {
        let id = self.nodes[at].id;
        self.start(at);
        self.run_for(100);
        self.change(leader, "add or replace", move |replica| async move {
            let _ = replica
                .join(id, format!("http://node-{id}"), address(id))
                .await;
        });
    }

    /// Stops all nodes, and lets one of them continue alone, as `lockring recover` does.
    fn recover(&mut self, at: usize) {
        for node in &mut self.nodes {
            node.kill();
        }

        let root = Path::new("/");
        let id = self.nodes[at].id;
        let old: Arc<dyn Disk> = Arc::new(self.nodes[at].disk.clone());
        let saved = SavedState::from_directory(&old, root).expect("the data is complete");
        let Some(member) = saved.members.get(&id).cloned() else {
            return;
        };

        self.count("recover");
        let cluster_incarnation = member
            .cluster_incarnation
            .next(WALL_MS as u64 + self.now_ms);
        let incarnation = self.rng.number() as u64;
        let member = Member {
            incarnation,
            cluster_incarnation,
            ..member
        };

        let disk = FaultDisk::new();
        let created = saved.create_cluster(Arc::new(disk.clone()), root, id, member);
        created.expect("the disk works");

        self.generations
            .insert(cluster_incarnation.number, cluster_incarnation.generation);
        self.nodes[at].disk = disk;
        self.nodes[at].incarnation = incarnation;
        self.start(at);
    }
}

/// Acquires a new lock, and returns the fence.
async fn acquire(replica: &Replica) -> Option<u64> {
    let session = SessionId::from_bits(random::draw());
    let new = NewSession {
        session,
        ttl: Ttl::parse(1_000).expect("within the bounds"),
        owner: Owner::default(),
        token_id: TokenId::default(),
        lock_delay_ms: 0,
    };
    let op = Op::Acquire(Acquire {
        by: Acquirer::OneLease(new),
        lock: LockName::parse(&session.to_string()).expect("digits are a valid name"),
        mode: Mode::Exclusive,
        wait_ms: 0,
        max_hold_ms: None,
        value: String::new(),
        reclaim: false,
        arrived: None,
        any: None,
    });
    let command = Command::from(op);
    let within = Duration::from_millis(500);
    match replica
        .propose(TokenId::default(), command, within)
        .await
        .ok()?
        .outcome
    {
        Outcome::Granted(grant) => Some(grant.fence.number()),
        _ => None,
    }
}
