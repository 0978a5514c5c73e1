//! One run of a seed: start, faults, often a quiet phase, a majority alone, recovery, and the final
//! checks.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use lockring::consensus::RaftSettings;
use lockring_core::NodeId;

use crate::call::holders;
use crate::faults::{Nemesis, add_again};
use crate::history::{Call, Request};
use crate::kinds::{Kind, name};
use crate::quiet;
use crate::record;
use crate::rng::Rng;
use crate::world::{NO_CLIENT, World};

/// The longest allowed time until a new cluster has a leader, on a network without faults.
const BEGIN_MS_MAX: u64 = 10_000;
/// The longest allowed time until a healthy majority serves requests.
const LIVE_MS_MAX: u64 = 15_000;
/// The longest allowed time until all replicas agree, after all faults have been healed.
const AGREE_MS_MAX: u64 = 40_000;

/// From the year 2026 to 2100.
const DATES_MS: [u64; 2] = [1_767_225_600_000, 4_102_444_800_000];
/// The probability, in each millisecond with faults, that the conditions change.
const CHANGES_PER_MILLION: u64 = 200;

/// The additional time of runs in which a leader can be isolated.
const ISOLATION_MS: u64 = 6_000;

/// The environment variable with the path of the trace file, in which one can find the point where
/// two runs diverge.
const TRACE_FILE: &str = "LOCKRING_SIM_TRACE";

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Verdict {
    /// The seed.
    pub seed: u64,
    /// The violations found. Each begins with the violated property.
    pub violations: Vec<String>,
    /// The hash of the run. All runs of a seed have the same hash.
    pub trace: u64,
    /// How many calls returned the reply to a command, or the data of a read.
    pub answered: u64,
    /// How often each kind of fault was tried, and how often some effects of faults happened.
    pub counts: BTreeMap<&'static str, u64>,
    /// The enabled kinds of faults.
    pub kinds: Vec<Kind>,
    /// How long a healthy majority took to answer the first command, in milliseconds.
    pub live_ms: Option<u64>,
    /// How long all replicas took to agree after the faults had been healed, in milliseconds.
    pub agree_ms: Option<u64>,
    /// The virtual time at the end.
    pub lasted_ms: u64,
}

/// Runs a seed.
#[must_use]
pub fn run(seed: u64) -> Verdict {
    run_with(seed, Nemesis::new(seed))
}

/// Draws the size of the cluster, its settings and its clients.
fn new_world(seed: u64, rng: &mut Rng) -> World {
    let founders = if rng.happens_per_million(250_000) {
        5
    } else {
        3
    };
    let raft_settings = RaftSettings {
        snapshot_entries: rng.between(40, 400),
        kept_entries: rng.between(5, 100),
        ..RaftSettings::default()
    };
    let mut world = World::new(seed, founders, 1, raft_settings);

    let holders = rng.between(3, 7) as usize;
    // Computing a ring's table takes as long as about a hundred calls, so only a third of the runs
    // have a ring.
    let members = if rng.happens_per_million(330_000) {
        rng.between(2, 4) as usize
    } else {
        0
    };
    // Only a fifth of the runs have hostile clients, because large calls are slow to simulate.
    let is_attacked = Rng::of(seed, "hostile").happens_per_million(200_000);
    world.add_clients(holders, members, if is_attacked { 4 } else { 0 });
    if Rng::of(seed, "pool").happens_per_million(250_000) {
        world.add_pool();
    }

    if let Some(path) = std::env::var_os(TRACE_FILE)
        && let Err(error) = world.trace.write_to(path.as_ref())
    {
        world
            .violations
            .push(format!("the trace file is writable: {error}"));
    }
    world
}

/// Draws the date, the priorities of the nodes and the first conditions. Returns the source of
/// later conditions. Half of the runs stay fast, because they reach more states.
fn draw_world(world: &mut World) -> Option<Rng> {
    let mut rng = Rng::of(world.seed, "conditions");
    let date_ms = rng.between(DATES_MS[0], DATES_MS[1]);
    let has_priorities = rng.coin();
    for node in &mut world.nodes {
        node.date_ms = date_ms.cast_signed();
        node.leader_priority = u8::from(has_priorities && rng.coin());
    }
    let mut rng = rng.coin().then_some(rng)?;
    world.draw_conditions(&mut rng);
    Some(rng)
}

/// Runs a seed with these faults.
#[must_use]
pub fn run_with(seed: u64, mut nemesis: Nemesis) -> Verdict {
    let mut rng = Rng::of(seed, "run");
    let mut world = new_world(seed, &mut rng);
    let mut verdict = Verdict {
        seed,
        violations: Vec::new(),
        trace: 0,
        answered: 0,
        counts: BTreeMap::new(),
        kinds: nemesis.kinds.clone(),
        live_ms: None,
        agree_ms: None,
        lasted_ms: 0,
    };

    let mut changes = draw_world(&mut world);
    if !world.until(BEGIN_MS_MAX + world.allowance_ms, |world| {
        world.leader().is_some()
    }) {
        world
            .violations
            .push("a new cluster elects a leader: no leader".into());
        return conclude(world, verdict);
    }

    nemesis.begin(&mut world);
    let mut faults_end_ms = world.now_ms + rng.between(6_000, 14_000);
    if nemesis.kinds.contains(&Kind::Isolation) {
        // Otherwise most of these faults would end early.
        faults_end_ms += ISOLATION_MS;
    }
    while world.now_ms < faults_end_ms && world.violations.is_empty() {
        if let Some(rng) = &mut changes
            && rng.happens_per_million(CHANGES_PER_MILLION)
        {
            world.draw_conditions(rng);
        }
        nemesis.act(&mut world);
        world.tick();
    }

    if world.violations.is_empty() {
        quiet::run(&mut world, &mut Rng::of(seed, "quiet"));
    }
    if world.violations.is_empty() {
        verdict.live_ms = majority_serves(&mut world, &mut rng);
    }
    if world.violations.is_empty() {
        verdict.agree_ms = all_agree(&mut world);
    }
    conclude(world, verdict)
}

/// Repairs the network, ends pauses and slow flushes, and frees disk space. A planned power cut or
/// failed flush can still happen until the node restarts.
pub(crate) fn heal(world: &mut World) {
    world.net.cut_only([]);
    world.net.speed_up();
    world.net.set_latency(1, 2);
    world.answer_loss_millionths = 0;
    for node in &mut world.nodes {
        node.sync_ms_max.store(2, Ordering::Relaxed);
        node.paused_until_ms = 0;
        if let Some(process) = &node.process {
            process.disk.make_space();
        }
    }
}

/// Keeps only a random majority of the founders up, without faults, and checks that it serves
/// requests. Returns how long that took.
fn majority_serves(world: &mut World, rng: &mut Rng) -> Option<u64> {
    heal(world);

    let founders = world.founders().len();
    // A node with a damaged disk cannot serve requests, so it is one of the dead nodes.
    let mut dead: Vec<usize> = world
        .damaged_node
        .map(|id| id as usize - 1)
        .into_iter()
        .collect();
    while dead.len() < (founders - 1) / 2 {
        let at = rng.between(0, founders as u64 - 1) as usize;
        if !dead.contains(&at) {
            dead.push(at);
        }
    }

    for at in 0..world.nodes.len() {
        if dead.contains(&at) {
            // It stays down until `all_agree` restarts it.
            world.kill(at, u64::MAX / 4);
        } else if world.nodes[at].process.is_none() && world.nodes[at].starts > 0 {
            world.nodes[at].back_at_ms = Some(world.now_ms);
        }
    }

    let began_ms = world.now_ms;
    let within_ms = LIVE_MS_MAX + 2 * world.allowance_ms;
    if !serves_within(world, within_ms) {
        let down: Vec<NodeId> = dead.iter().map(|at| world.nodes[*at].id).collect();
        world.violations.push(format!(
            "a healthy majority serves: no reply in {within_ms} ms while nodes {down:?} are down"
        ));
        return None;
    }
    Some(world.now_ms - began_ms)
}

/// Whether a new call gets a reply in time. The time begins again whenever a node fails, because
/// the majority is not healthy then. Each node can fail once more, see [`heal`].
fn serves_within(world: &mut World, within_ms: u64) -> bool {
    let began_ms = world.now_ms;
    let is_served = |call: &Call| {
        call.sent_ms >= began_ms && call.reply().is_some() && call.answered_ms.is_some()
    };
    let running = |world: &World| world.nodes.iter().filter(|it| it.process.is_some()).count();
    let mut deadline_ms = began_ms + within_ms;
    while !world.history.iter().rev().take(400).any(is_served) {
        if world.now_ms >= deadline_ms {
            return false;
        }
        let running_before = running(world);
        world.tick();
        // A node that stops without a planned fault is a violation, and must not extend the wait.
        if running(world) < running_before && world.violations.is_empty() {
            deadline_ms = world.now_ms + within_ms;
        }
    }
    true
}

/// Heals all faults, and checks that all replicas reach the same state, with everything that was
/// acknowledged. Returns how long that took.
fn all_agree(world: &mut World) -> Option<u64> {
    heal(world);
    for node in &mut world.nodes {
        if node.process.is_none() && node.starts > 0 {
            node.back_at_ms = Some(world.now_ms);
        }
    }

    let began_ms = world.now_ms;
    let members = |world: &World| -> Option<Vec<usize>> {
        let leader = world.leader()?;
        let status = world.nodes[leader].process.as_ref()?.replica.status();
        Some(
            status
                .members
                .iter()
                .map(|row| row.id as usize - 1)
                .collect(),
        )
    };

    // Clients continue for a while, so that there are new entries to replicate.
    world.run_for(1_000);
    world.clients_act = false;

    let within_ms = AGREE_MS_MAX + 4 * world.allowance_ms;
    let agreed = world.until(within_ms, |world| {
        if world.now_ms.is_multiple_of(250) {
            add_again(world);
        }
        if !world.now_ms.is_multiple_of(20) || world.damaged_node.is_some() {
            return false;
        }

        let Some(members) = members(world) else {
            return false;
        };
        let digests = members.iter().map(|at| {
            let process = world.nodes[*at].process.as_ref()?;
            Some(process.replica.digest())
        });
        let digests: Option<Vec<(u64, u64)>> = digests.collect();
        // The first number of a digest is the revision of the replica.
        digests.is_some_and(|all| {
            all.windows(2).all(|pair| pair[0] == pair[1]) && all[0].0 >= world.shared_log.newest
        })
    });

    if !agreed {
        let states = world.nodes.iter().map(|node| {
            let process = node.process.as_ref();
            let state = process.map(|process| {
                (
                    process.replica.digest(),
                    process.replica.role().borrow().clone(),
                )
            });
            format!("node {}: {state:?}", node.id)
        });
        let states: Vec<String> = states.collect();
        world.violations.push(format!(
            "healed replicas agree: not yet after {within_ms} ms: {}",
            states.join("; ")
        ));
        return None;
    }

    scan(world);
    Some(world.now_ms - began_ms)
}

/// Audits each replica. Adds a read of each lock at each replica to the history.
fn scan(world: &mut World) {
    let locks = world.shared_log.locks();
    for node in &world.nodes {
        let Some(process) = &node.process else {
            continue;
        };
        let lag = process.replica.view(|machine| machine.revision()) < world.shared_log.newest;
        if lag {
            // All members agree by now, so this node is no longer a member.
            continue;
        }
        if let Err(why) = process.replica.view(lockring_core::Machine::audit) {
            let why = format!("the audit passes: node {}: {why}", node.id);
            world.violations.push(why);
        }
        world.history.extend(locks.iter().map(|lock| Call {
            client: NO_CLIENT,
            node: node.id,
            sent_ms: world.now_ms,
            answered_ms: Some(world.now_ms + 1),
            request: Request::Read(lock.clone()),
            response: holders(&process.replica, lock),
        }));
    }
}

fn conclude(mut world: World, mut verdict: Verdict) -> Verdict {
    verdict.violations.append(&mut world.violations);
    for client in &mut world.clients {
        client.end(world.now_ms);
    }
    verdict.violations.extend(record::violations(&world));
    verdict.trace = world.trace.hash();
    verdict.counts = std::mem::take(&mut world.counts);
    let answered = |call: &&Call| call.revision().is_some();
    verdict.answered = world.history.iter().filter(answered).count() as u64;
    verdict.lasted_ms = world.now_ms;
    verdict
}

impl Verdict {
    /// Whether there were no violations.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.violations.is_empty()
    }

    /// The command that repeats this run.
    #[must_use]
    pub fn reproduce(&self, plant: Option<&str>) -> String {
        let seed = self.seed;
        let next = self.seed + 1;
        let (environment, feature) = match plant {
            None => (String::new(), ""),
            Some(plant) => {
                let variable = lockring::planted::VARIABLE;
                (format!("{variable}={plant} "), " --features planted")
            }
        };
        let run = format!("cargo run -p lockring-sim{feature}");
        format!("REPRODUCE {environment}{run} -- sim --seeds {seed}..{next}")
    }

    /// The names of the enabled kinds of faults.
    #[must_use]
    pub fn faults(&self) -> String {
        let names: Vec<&str> = self.kinds.iter().map(|kind| name(*kind)).collect();
        names.join(", ")
    }
}
