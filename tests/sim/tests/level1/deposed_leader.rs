//! Reads from a leader that has not yet detected that it was deposed.
//!
//! A follower's reply on the log stream can be sent before an election, and arrive after it. Such a
//! reply must not confirm a read, and neither must openraft's leader lease, which is still valid at
//! that time.

use jepsen_lite::short_or_thorough;
use lockring::consensus::RaftSettings;
use lockring_core::{
    Acquire, Acquirer, LockName, Mode, NewSession, Op, Owner, RequestId, SessionId, TokenId, Ttl,
};
use lockring_sim::history::{Request, Response};
use lockring_sim::panics::on_simulation_thread;
use lockring_sim::record;
use lockring_sim::world::World;

fn command(number: u128, op: Op) -> Request {
    Request::Command(RequestId::from_bits(number), op)
}

fn open(session: u128) -> Request {
    let new = NewSession {
        session: SessionId::from_bits(session),
        ttl: Ttl::parse(30_000).unwrap(),
        owner: Owner::default(),
        token_id: TokenId::default(),
        lock_delay_ms: 0,
    };
    command(session, Op::Open(new))
}

fn acquire(number: u128, session: u128) -> Request {
    let op = Op::Acquire(Acquire {
        by: Acquirer::Session(SessionId::from_bits(session)),
        lock: LockName::parse("db").unwrap(),
        mode: Mode::Exclusive,
        wait_ms: 0,
        max_hold_ms: None,
        value: String::new(),
        reclaim: false,
        arrived: None,
        any: None,
    });
    command(number, op)
}

/// Waits up to 3 s for the result of a call, and returns whether it arrived.
fn wait_for_result(world: &mut World, call: usize) -> bool {
    world.until(3_000, |world| world.history[call].answered_ms.is_some())
}

/// Runs one election in which replies to the old leader are delayed by `late_ms`, and then reads
/// from the old leader every millisecond. Returns the violations, and the number of successful
/// reads.
fn run(seed: u64, late_ms: u64) -> (Vec<String>, usize) {
    let mut world = World::new(seed, 3, 0, RaftSettings::default());
    assert!(world.until(10_000, |world| world.leader().is_some()));
    let old = world.leader().unwrap();
    let id = world.nodes[old].id;
    let others: Vec<usize> = (0..3).filter(|at| *at != old).collect();
    let opened = world.request(old, open(7));
    assert!(wait_for_result(&mut world, opened));
    world.run_for(300);

    // Delay all messages from the followers to the leader, by a different amount for each follower.
    for (nth, at) in others.iter().enumerate() {
        let from = world.nodes[*at].id;
        world.net.slow_down(from, id, late_ms + 100 * nth as u64);
    }
    // Replicate one more entry, then cut the links from the leader.
    let _ = world.request(old, acquire(8, 7));
    world.run_for(6);
    let links = others.iter().map(|at| (id, world.nodes[*at].id));
    let links: Vec<_> = links.collect();
    world.net.cut_only(links);
    let leads = |world: &World, at: usize| {
        let process = world.nodes[at].process.as_ref().unwrap();
        process.replica.role().borrow().has_applied_own_term
    };
    assert!(world.until(3_000, |world| others.iter().any(|at| leads(world, *at))));
    let new = others.into_iter().find(|at| leads(&world, *at)).unwrap();
    // Commit a write that the old leader does not have, so that its reads would be stale.
    let opened = world.request(new, open(9));
    assert!(wait_for_result(&mut world, opened));
    let mut reads = Vec::new();
    for _ in 0..1_500 {
        let lock = LockName::parse("db").unwrap();
        reads.push(world.request(old, Request::Read(lock)));
        world.tick();
    }
    let seen = reads
        .iter()
        .filter(|read| matches!(world.history[**read].response, Response::Holders(..)));
    (record::violations(&world), seen.count())
}

#[test]
fn late_replies_do_not_let_a_deposed_leader_return_old_data() {
    on_simulation_thread(|| {
        for late_ms in short_or_thorough(vec![900], vec![700, 800, 900, 1_000, 1_100]) {
            let (violations, seen) = run(1, late_ms);
            assert!(
                violations.is_empty(),
                "replies delayed by {late_ms} ms, {seen} reads succeeded: {}",
                violations[0]
            );
        }
        // The same run also detects a leader that does not confirm its leadership at all.
        #[cfg(feature = "planted")]
        {
            use lockring::planted::{ON_THREAD, Plant};

            ON_THREAD.set(Some(Plant::StaleLeaderRead));
            let (violations, _) = run(1, 900);
            let found = violations
                .iter()
                .any(|it| it.starts_with("linearizability"));
            assert!(found, "{violations:?}");
        }
    });
}
