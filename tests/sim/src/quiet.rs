//! Long phases without calls, or with a partition that lasts.
//!
//! During the other phases, clients send calls all the time. Each call adds an entry to the log,
//! which hides everything that goes wrong when there is none. In a quiet phase, only deadlines are
//! pending: a lease that nobody renews, a client that waits for it, and a lock that stays delayed
//! until the next run of a job. Meanwhile, the leader changes. `late` checks that the deadlines
//! pass in time.
//!
//! In a phase with a lasting partition, the clients continue, and reach all nodes.

use lockring_core::{
    Acquire, Acquirer, Grant, LockName, Mode, NewSession, Op, Outcome, Owner, Release, RequestId,
    SessionId, TokenId, Ttl,
};

use crate::faults::{ids, links_where};
use crate::history::Request;
use crate::rng::Rng;
use crate::run::heal;
use crate::world::World;

/// How long phases last, in milliseconds. Most are short, because each second costs time.
const LASTS_MS: [u64; 6] = [15_000, 20_000, 25_000, 30_000, 45_000, 120_000];
/// The longest time between two changes of the leader. It is shorter than the TTL below, so that
/// the leader often changes while the lease is pending.
const CALM_MS_MAX: u64 = 18_000;
/// The TTL of the lease that is not renewed.
const TTL_MS: u64 = 20_000;
/// How long the waiting client waits, and the TTL of its session.
const WAIT_MS: u64 = 60_000;
/// How long to wait for the response to a call.
const RESPONSE_MS_MAX: u64 = 3_000;

/// The names of these phases in the counters of a run.
pub(crate) const QUIET: &str = "quiet phase";
/// See [`QUIET`].
pub(crate) const LASTING_PARTITION: &str = "partition of more than 10 s under load";

/// Runs one of these phases, in most of the runs.
pub(crate) fn run(world: &mut World, rng: &mut Rng) {
    // A node whose disk was damaged must first be replaced, which needs a leader.
    if world.damaged_node.is_some() {
        return;
    }
    match rng.between(0, 9) {
        0..4 => be_quiet(world, rng),
        4..7 => keep_partition(world, rng),
        _ => {}
    }
}

/// Ends all faults, and lets several deadlines pass while nobody calls and the leader changes.
fn be_quiet(world: &mut World, rng: &mut Rng) {
    heal(world);
    world.clients_act = false;
    if world.until(RESPONSE_MS_MAX + world.allowance_ms, |world| {
        world.leader().is_some()
    }) && set_deadlines(world, rng).is_some()
    {
        world.count(QUIET);
        let end_ms = world.now_ms + rng.pick(&LASTS_MS);
        while world.now_ms < end_ms && world.violations.is_empty() {
            let longest = (end_ms - world.now_ms).max(4);
            world.run_coarsely_for(rng.between(4, CALM_MS_MAX).min(longest));
            change_leader(world, rng);
        }
    }
    heal(world);
    world.clients_act = true;
}

/// Cuts off the leader or separates the nodes, and keeps it so while clients call all nodes.
fn keep_partition(world: &mut World, rng: &mut Rng) {
    heal(world);
    if rng.coin() {
        isolate_leader(world);
    } else {
        let first = rng.between(1, world.nodes.len() as u64 - 1);
        let separates = |one, other| (one <= first) != (other <= first);
        let links = links_where(&ids(world), separates);
        world.net.cut_only(links);
    }
    world.run_for(rng.between(10_000, 20_000));
    world.count(LASTING_PARTITION);
    heal(world);
}

/// Takes a lock without renewing it, and lets another client wait for it. Closes a second lock
/// until a job is due again. `None` if a call fails.
fn set_deadlines(world: &mut World, rng: &mut Rng) -> Option<()> {
    let holder = open(world, rng, TTL_MS)?;
    let waiter = open(world, rng, WAIT_MS)?;
    let job = acquire(world, rng, holder, "quiet-job", 0)?;
    let release = Op::Release(Release {
        session: holder,
        lock: name("quiet-job"),
        fence: job.fence,
        once_per_ms: rng.between(10_000, 100_000),
        checkpoint: None,
    });
    command(world, rng, release)?;
    acquire(world, rng, holder, "quiet", 0)?;
    // This call has no result yet.
    let _ = acquire(world, rng, waiter, "quiet", WAIT_MS);
    Some(())
}

fn name(lock: &str) -> LockName {
    LockName::parse(lock).expect("a short name")
}

fn open(world: &mut World, rng: &mut Rng, ttl_ms: u64) -> Option<SessionId> {
    let session = SessionId::from_bits(rng.number());
    let new = NewSession {
        session,
        ttl: Ttl::parse(ttl_ms).expect("within the bounds"),
        owner: Owner::default(),
        token_id: TokenId::default(),
        lock_delay_ms: 0,
    };
    command(world, rng, Op::Open(new)).map(|_| session)
}

fn acquire(
    world: &mut World,
    rng: &mut Rng,
    session: SessionId,
    lock: &str,
    wait_ms: u64,
) -> Option<Grant> {
    let op = Op::Acquire(Acquire {
        by: Acquirer::Session(session),
        lock: name(lock),
        mode: Mode::Exclusive,
        wait_ms,
        max_hold_ms: None,
        value: String::new(),
        reclaim: false,
        arrived: None,
        any: None,
    });
    match command(world, rng, op)? {
        Outcome::Granted(grant) => Some(grant),
        _ => None,
    }
}

/// Sends a command to the leader. `None` if there is no reply.
fn command(world: &mut World, rng: &mut Rng, op: Op) -> Option<Outcome> {
    let request = Request::Command(RequestId::from_bits(rng.number()), op);
    let leader = world.leader()?;
    let call = world.request(leader, request);
    let answered = |world: &mut World| world.history[call].answered_ms.is_some();
    world.until(RESPONSE_MS_MAX + world.allowance_ms, answered);
    world.history[call]
        .reply()
        .map(|reply| reply.outcome.clone())
}

/// Replaces the leader in one of several ways. Afterwards, all nodes are up again sooner or later,
/// but a leader that was cut off stays so until the next change.
fn change_leader(world: &mut World, rng: &mut Rng) {
    world.net.cut_only([]);
    let Some(leader) = world.leader() else { return };
    match rng.between(0, 5) {
        0 => world.kill(leader, rng.between(10, 3_000)),
        1 => {
            for at in 0..world.nodes.len() {
                if world.nodes[at].process.is_some() {
                    world.kill(at, rng.between(10, 3_000));
                }
            }
        }
        2 => world.nodes[leader].paused_until_ms = world.now_ms + rng.between(1_000, 5_000),
        3 => isolate_leader(world),
        _ => {
            let process = world.nodes[leader].process.as_ref();
            let process = process.expect("the leader is up");
            let replica = process.replica.clone();
            process.runtime.spawn(async move {
                let _ = replica.transfer(None).await;
            });
        }
    }
}

fn isolate_leader(world: &World) {
    let Some(leader) = world.leader() else { return };
    let id = world.nodes[leader].id;
    let links = links_where(&ids(world), |one, other| one == id || other == id);
    world.net.cut_only(links);
}
