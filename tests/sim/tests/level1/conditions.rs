//! A cluster with the default settings works at any disk latency and network latency, and is nearly
//! as fast as these latencies allow. All times are virtual.

use std::sync::atomic::Ordering;

use jepsen_lite::short_or_thorough;
use lockring::consensus::RaftSettings;
use lockring_core::{Close, LockName, Op, RequestId, SessionId};
use lockring_sim::conditions::Conditions;
use lockring_sim::faults::links_where;
use lockring_sim::history::Request;
use lockring_sim::node::{HANGS, Process};
use lockring_sim::world::World;

const fn conditions(round_trip_ms: u64, sync_ms: u64) -> Conditions {
    Conditions {
        round_trip_ms,
        sync_ms,
    }
}

/// A cluster with a leader.
fn cluster(seed: u64, nodes: u64, conditions: Conditions) -> World {
    let mut world = World::new(seed, nodes, 0, RaftSettings::default());
    world.set_conditions(conditions);
    let within_ms = 10_000 + world.allowance_ms;
    assert!(world.until(within_ms, |world| world.leader().is_some()));
    world
}

fn process(world: &World, at: usize) -> &Process {
    world.nodes[at].process.as_ref().expect("the node is up")
}

fn term(world: &World) -> u64 {
    process(world, world.leader().unwrap())
        .replica
        .role()
        .borrow()
        .term
}

fn send(world: &mut World, at: usize) -> usize {
    let id = RequestId::from_bits(world.history.len() as u128 + 1);
    world.request(
        at,
        Request::Command(id, Op::Close(Close::done(SessionId::from_bits(1)))),
    )
}

/// Sends commands to a node until one is committed, and returns how long that took.
fn commit_ms(world: &mut World, at: usize) -> u64 {
    let began_ms = world.now_ms;
    let mut call = send(world, at);
    let is_committed = world.until(30_000, |world| {
        let is_committed = world.history[call].reply().is_some();
        if !is_committed && world.history[call].answered_ms.is_some() {
            call = send(world, at);
        }
        is_committed
    });
    assert!(is_committed);
    world.now_ms - began_ms
}

/// Ways in which a leader is lost.
const LOSSES: [fn(&mut World, usize); 4] = [
    |world, leader| world.kill(leader, 100),
    |world, leader| world.kill(leader, 1_000_000),
    |world, leader| {
        let alone = world.nodes[leader].id;
        let all = [1, 2, 3, 4, 5];
        let links = links_where(&all, |one, other| one == alone || other == alone);
        world.net.cut_only(links);
    },
    |world, leader| {
        let process = process(world, leader);
        let before = term(world);
        let replica = process.replica.clone();
        (process.runtime).spawn(async move { replica.transfer(None).await.unwrap() });
        let is_later = |world: &mut World| world.leader().is_some() && term(world) > before;
        assert!(world.until(1_000 + world.allowance_ms, is_later));
    },
];

/// Regression test: with an fsync latency or round-trip time of 160 ms, every election was
/// superseded by the next one before it could complete.
#[test]
fn leader_is_replaced_under_all_conditions() {
    let all = vec![(0, 0), (0, 160), (0, 500), (160, 0), (300, 0), (300, 500)];
    for (round_trip_ms, sync_ms) in short_or_thorough(vec![(0, 160)], all) {
        for (seed, lose) in (0..).zip(LOSSES) {
            let what = format!("round trip {round_trip_ms} ms, sync {sync_ms} ms, loss {seed}");
            let mut world = cluster(seed, 3 + seed % 2 * 2, conditions(round_trip_ms, 0));
            world.run_coarsely_for(3_000);
            // The disks become slow without the nodes detecting it, because nothing is written
            // before the leader is lost.
            world.set_conditions(conditions(round_trip_ms, sync_ms));
            let leader = world.leader().unwrap();
            let before = term(&world);
            lose(&mut world, leader);
            let took_ms = commit_ms(&mut world, (leader + 1) % 3);
            assert!(took_ms <= 700 + world.allowance_ms, "{what}: {took_ms} ms");
            world.net.cut_only([]);
            world.run_coarsely_for(6_000);
            assert_eq!(term(&world), before + 1, "{what}");
            for process in world.nodes.iter().filter_map(|node| node.process.as_ref()) {
                assert!(process.replica.role().borrow().reaches_quorum, "{what}");
            }
            assert_eq!(world.violations, [""; 0], "{what}");
        }
    }
}

#[test]
fn leader_whose_process_has_ended_is_replaced_at_once() {
    for seed in 0..short_or_thorough(2, 8) {
        let mut world = cluster(seed, 3 + seed % 2 * 2, Conditions::default());
        world.run_for(1_000 + seed * 13);
        let leader = world.leader().unwrap();
        world.kill(leader, 1_000_000);
        let took_ms = commit_ms(&mut world, (leader + 1) % 3);
        assert!(took_ms <= 100, "seed {seed}: {took_ms} ms");
    }
}

#[test]
fn pause_of_all_nodes_causes_no_election() {
    let mut world = cluster(1, 3, Conditions::default());
    world.run_for(1_000);
    let before = term(&world);
    for (later_ms, node) in (0..).step_by(50).zip(&mut world.nodes) {
        node.paused_until_ms = world.now_ms + 5_000 + later_ms;
    }
    world.run_coarsely_for(8_000);
    assert_eq!(term(&world), before);
}

/// Regression test: only two entries could be in flight, and subsequent commands had to wait for
/// them.
#[test]
fn command_does_not_wait_for_earlier_ones() {
    // Only one fsync runs at a time, so on average, a command waits for half of the previous fsync.
    for (round_trip_ms, sync_ms, percent_max) in [(80, 0, 105), (0, 50, 160)] {
        let mut world = cluster(1, 3, conditions(round_trip_ms, sync_ms));
        world.run_coarsely_for(3_000);
        let leader = world.leader().unwrap();
        let alone_ms = commit_ms(&mut world, leader);
        let send_next = |_| {
            world.run_for(10);
            send(&mut world, leader)
        };
        let calls: Vec<_> = (0..200).map(send_next).collect();
        world.run_for(500);
        let calls = calls.iter().map(|call| &world.history[*call]);
        let mut took_ms: Vec<_> = calls
            .map(|it| it.answered_ms.unwrap() - it.sent_ms)
            .collect();
        took_ms.sort_unstable();
        let median_ms = took_ms[100];
        assert!(
            median_ms * 100 <= alone_ms * percent_max,
            "{median_ms} ms, alone {alone_ms} ms"
        );
    }
}

#[test]
fn read_waits_neither_for_disks_nor_for_earlier_reads() {
    let mut world = cluster(1, 3, conditions(80, 500));
    world.run_coarsely_for(3_000);
    let leader = world.leader().unwrap();
    send(&mut world, leader);
    let read = |_| {
        world.run_for(10);
        world.request(leader, Request::Read(LockName::parse("a").unwrap()))
    };
    let calls: Vec<_> = (0..20).map(read).collect();
    world.run_for(100);
    for call in calls.iter().map(|call| &world.history[*call]) {
        assert!(call.revision().is_some() && call.answered_ms <= Some(call.sent_ms + 95));
    }
}

#[test]
fn leadership_returns_to_the_preferred_node_but_later_each_time() {
    let mut world = World::new(1, 3, 0, RaftSettings::default());
    world.nodes[2].leader_priority = 1;
    for expected_wait_s in short_or_thorough(vec![10, 20], vec![10, 20, 40]) {
        let began_ms = world.now_ms;
        while world.leader() != Some(2) {
            assert!(world.now_ms < began_ms + 100_000);
            world.run_coarsely_for(100);
        }
        assert_eq!((world.now_ms - began_ms) / 10_000 * 10, expected_wait_s);
        let before = term(&world);
        world.run_coarsely_for(12_000);
        assert_eq!(term(&world), before);
        world.kill(2, 1_000);
    }
}

/// Stalls a node's disk.
fn hang(world: &World, at: usize) {
    (world.nodes[at].sync_ms).store(HANGS, Ordering::Relaxed);
}

/// Regression test: a transfer that could not succeed left the cluster without a leader.
#[test]
fn preferred_node_that_cannot_lead_causes_no_election() {
    let faults: [fn(&World); 3] = [
        |world| (world.nodes[4].sync_ms).store(400, Ordering::Relaxed),
        // Nothing is written in the meantime, so no node detects the stall.
        |world| hang(world, 4),
        |world| (world.net).cut_only(links_where(&[2, 3, 4, 5], |one, other| one.max(other) == 5)),
    ];
    for (nth, fault) in faults.iter().enumerate().take(short_or_thorough(1, 3)) {
        let mut world = World::new(1, 5, 0, RaftSettings::default());
        world.nodes[4].leader_priority = 1;
        world.run_coarsely_for(3_000);
        fault(&world);
        if nth == 0 {
            commit_ms(&mut world, 0);
        }
        world.run_coarsely_for(15_000);
        assert_eq!((world.leader(), term(&world)), (Some(0), 1), "fault {nth}");
    }
}

/// Regression test: the leader did not step down, because it could not see a majority that did not
/// include itself.
#[test]
fn leader_with_a_hung_disk_and_a_cut_link_is_replaced() {
    let mut world = cluster(1, 3, Conditions::default());
    world.run_for(1_000);
    hang(&world, 0);
    world.net.cut_only([(1, 2), (2, 1)]);
    commit_ms(&mut world, 2);
    assert_ne!(world.leader(), Some(0));
}

/// A `stall_ms_max` that is shorter than the default, so that there is less time to simulate.
const STALL_MS_MAX: u64 = 3_000;

/// An idle cluster in which `nodes[0]` is the leader, and the disk of `nodes[2]` is stalled.
fn cluster_with_a_hung_follower(nodes: u64) -> World {
    let settings = RaftSettings {
        stall_ms_max: STALL_MS_MAX,
        ..RaftSettings::default()
    };
    let mut world = World::new(1, nodes, 0, settings);
    world.run_coarsely_for(3_000);
    assert_eq!(world.leader(), Some(0));
    hang(&world, 2);
    world
}

/// Regression test: a follower that was waiting for its vote to be persisted no longer learned of
/// commits through Raft, so it kept running with a stalled disk.
#[test]
fn follower_whose_disk_hangs_during_an_election_stops() {
    let mut world = cluster_with_a_hung_follower(5);
    world.nodes[2].disk_fault = true;
    world.kill(0, 1_000_000);
    world.run_coarsely_for(STALL_MS_MAX + 1_000);

    commit_ms(&mut world, 1);
    assert!(world.until(1_000, |world| world.nodes[2].process.is_none()));
    assert_eq!(world.violations, [""; 0]);
}

/// Regression test: one commit at the start of the stall was enough to stop the node, although the
/// cluster needed the node for a quorum by then.
#[test]
fn follower_whose_disk_hangs_keeps_running_if_the_others_cannot_commit() {
    let mut world = cluster_with_a_hung_follower(3);
    commit_ms(&mut world, 0);
    world.run_coarsely_for(500);
    world.kill(1, 1_000_000);
    send(&mut world, 0);
    world.run_coarsely_for(STALL_MS_MAX + 1_000);
    let stall = process(&world, 2).replica.metrics().disk_stalled;
    assert!(stall.as_millis() > STALL_MS_MAX.into(), "{stall:?}");

    world.nodes[2].sync_ms.store(1, Ordering::Relaxed);
    commit_ms(&mut world, 2);
    assert_eq!(world.violations, [""; 0]);
}

/// Regression test: when the timeout margin grew, a former leader resumed waiting for the result of
/// an earlier election that it had already won.
#[test]
fn slow_sync_does_not_revive_an_earlier_election() {
    let mut world = cluster(1, 3, Conditions::default());
    world.run_for(1_000);
    (world.net).cut_only(links_where(&[1, 2, 3], |one, other| one.min(other) == 1));
    world.nodes[0].sync_ms.store(2_500, Ordering::Relaxed);
    send(&mut world, 0);
    world.run_for(2_000);
    world.nodes[0].sync_ms.store(1, Ordering::Relaxed);
    world.run_for(1_000);
    // The first leader never hears from its successor.
    let successor = world.leader().unwrap();
    assert_ne!(successor, 0);
    world.kill(successor, 1_000_000);
    world.net.cut_only([]);
    let took_ms = commit_ms(&mut world, 3 - successor);
    assert!(took_ms <= 2_000, "{took_ms} ms");
}
