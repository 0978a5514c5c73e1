//! A node that has lost its links to the others must soon tell its clients, whatever happened to it
//! before.

use jepsen_lite::short_or_thorough;
use lockring::consensus::{RaftSettings, Replica, Role};
use lockring_sim::faults::links_where;
use lockring_sim::world::World;

/// How long a cut-off node may keep its clients.
const TOLD_WITHIN_MS: u64 = 5_000;

/// A cluster with a leader, and the leader's index.
fn cluster(seed: u64) -> (World, usize) {
    let mut world = World::new(seed, 3, 0, RaftSettings::default());
    assert!(world.until(10_000, |world| world.leader().is_some()));
    let leader = world.leader().expect("there is a leader");
    (world, leader)
}

fn cut_off(world: &World, at: usize) {
    let alone = world.nodes[at].id;
    world.net.cut_only(links_where(&[1, 2, 3], |one, other| {
        one == alone || other == alone
    }));
}

fn role(world: &World, at: usize) -> Role {
    let process = world.nodes[at].process.as_ref().expect("the node is up");
    process.replica.role().borrow().clone()
}

fn reaches_quorum(world: &World, at: usize) -> bool {
    role(world, at).reaches_quorum
}

#[test]
fn pause_before_a_partition_counts() {
    let (mut world, leader) = cluster(1);
    world.run_for(2_250);
    cut_off(&world, leader);
    // Any shorter than the silence after which clients leave by themselves.
    world.nodes[leader].paused_until_ms = world.now_ms + 3_900;
    world.run_for(TOLD_WITHIN_MS);
    assert!(!reaches_quorum(&world, leader));
}

/// Otherwise clients would wait for the silence after the next pause, too.
#[test]
fn node_that_continues_without_contact_gives_no_sign_of_life() {
    let (mut world, leader) = cluster(1);
    world.run_for(2_250);
    let is_current = |world: &World| {
        let process = world.nodes[leader].process.as_ref();
        process.expect("it is up").observe(Replica::is_current)
    };
    assert!(is_current(&world));
    cut_off(&world, leader);
    world.nodes[leader].paused_until_ms = world.now_ms + 3_900;
    world.run_for(4_200);
    assert!(!is_current(&world));
}

#[test]
fn leader_that_is_cut_off_at_once_notices_it() {
    for seed in 0..short_or_thorough(1, 3) {
        let (mut world, leader) = cluster(seed);
        cut_off(&world, leader);
        world.run_for(TOLD_WITHIN_MS);
        assert!(!reaches_quorum(&world, leader), "seed {seed}");
    }
}

#[test]
fn node_that_is_restarted_without_contact_notices_it() {
    let (mut world, leader) = cluster(1);
    cut_off(&world, leader);
    world.kill(leader, 100);
    world.run_for(TOLD_WITHIN_MS);
    assert!(!reaches_quorum(&world, leader));
}

#[test]
fn time_before_the_cluster_is_created_does_not_count() {
    let mut world = World::new(1, 3, 0, RaftSettings::default());
    // This node creates the cluster.
    world.nodes[0].back_at_ms = Some(10_000);
    assert!(world.until(20_000, |world| world.leader().is_some()));
    for _ in 0..1_000 {
        world.tick();
        assert!((0..3).all(|at| reaches_quorum(&world, at)));
    }
}

#[test]
fn node_that_is_alone_for_minutes_keeps_its_term() {
    let (mut world, leader) = cluster(1);
    world.run_for(500);
    let follower = (leader + 1) % 3;
    let term = role(&world, follower).term;

    for other in (0..3).filter(|at| *at != follower) {
        world.kill(other, 600_000);
    }
    // This is longer than openraft's leader lease and election timeout together.
    world.run_coarsely_for(250_000);
    assert_eq!(role(&world, follower).term, term);
}

#[test]
fn restarted_leader_does_not_continue_its_term() {
    let (mut world, leader) = cluster(1);
    world.run_for(500);
    let before = role(&world, leader);

    cut_off(&world, leader);
    world.kill(leader, 100);
    world.run_for(TOLD_WITHIN_MS);
    let after = role(&world, leader);
    assert_eq!((after.term, after.leader), (before.term, None));
}
