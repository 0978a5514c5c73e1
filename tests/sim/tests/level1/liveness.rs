//! A healthy majority elects a leader that can commit, regardless of what the other nodes do.

use std::sync::atomic::Ordering::Relaxed;

use futures_util::FutureExt;
use jepsen_lite::short_or_thorough;
use lockring::consensus::{MembershipError, RaftSettings, Replica};
use lockring_sim::faults::links_where;
use lockring_sim::liveness::{GRANT_MS_MAX, live};
use lockring_sim::net::{LinkFault, address};
use lockring_sim::node::{HANGS, Process};
use lockring_sim::panics::on_simulation_thread;
use lockring_sim::rng::Rng;
use lockring_sim::world::World;

/// A cluster whose leader is node 1, which is `nodes[0]`.
fn cluster(voters: u64) -> World {
    let settings = RaftSettings {
        auto_replace: true,
        ..RaftSettings::default()
    };
    let mut world = World::new(1, voters, 0, settings);
    world.run_for(1_000);
    assert_eq!(world.leader(), Some(0));
    world
}

fn process(world: &World, at: usize) -> &Process {
    world.nodes[at].process.as_ref().unwrap()
}

fn replica(world: &World, at: usize) -> Replica {
    process(world, at).replica.clone()
}

fn with_leader_that_cannot_connect(voters: u64, faulty: &[u64]) -> World {
    let mut world = cluster(voters);
    hand_over_to_node_that_cannot_connect(&mut world, faulty);
    world
}

/// Transfers leadership from node 1 to the first of the `faulty` nodes, none of which can open new
/// connections.
fn hand_over_to_node_that_cannot_connect(world: &mut World, faulty: &[u64]) {
    let links = links_where(&[1, 2, 3, 4, 5], |from, _| faulty.contains(&from));
    world.net.add_fault(LinkFault::RejectsNew, links);
    let leader = replica(world, 0);
    let to = Some(faulty[0]);
    process(world, 0)
        .runtime
        .spawn(async move { leader.transfer(to).await });
    world.run_for(100);
    assert_eq!(replica(world, 0).status().leader, to);
}

/// The leader is dead, and node 3 has just been paused for 2.5 s during the fsync of its vote.
fn after_a_pause_during_a_vote() -> World {
    let mut world = cluster(3);
    world.nodes[2].sync_ms.store(2, Relaxed);
    world.kill(0, 1_000_000);
    assert!(world.until(100, |world| world.is_syncing(2)));
    world.nodes[2].paused_until_ms = world.now_ms + 2_500;
    world.run_coarsely_for(2_500);
    world
}

/// The warnings in the status of node 1.
fn warnings(world: &mut World) -> Vec<String> {
    let service = process(world, 0).service.clone();
    let (said, heard) = std::sync::mpsc::channel();
    let ask = async move { said.send(service.cluster().await.body.warnings()) };
    let asked = process(world, 0).runtime.spawn(ask);
    world.until(GRANT_MS_MAX, |_| asked.is_finished());
    heard.try_recv().unwrap()
}

#[test]
fn leader_that_cannot_connect_is_named_and_replaced() {
    let mut world = with_leader_that_cannot_connect(3, &[3]);
    let expected = "node 3 cannot connect to node 1: unreachable: certificate expired";
    assert_eq!(warnings(&mut world)[0], expected);
    assert!(world.grant_ms(&[1, 2], GRANT_MS_MAX).is_some());
}

#[test]
fn stuck_leader_that_cannot_be_replaced_is_named() {
    let mut world = with_leader_that_cannot_connect(2, &[2]);
    world.run_coarsely_for(GRANT_MS_MAX);
    assert_eq!(
        warnings(&mut world)[0],
        "node 1 is not receiving commits from node 2 within the timeout"
    );
}

/// Regression test: the election that should replace the stuck leader was timed as if that leader's
/// fast disk took part in it.
#[test]
fn stuck_leader_is_replaced_with_the_vote_of_a_slow_disk() {
    let mut world = cluster(3);
    world.nodes[1].sync_ms.store(800, Relaxed);
    hand_over_to_node_that_cannot_connect(&mut world, &[3]);
    assert!(world.grant_ms(&[1, 2], 3 * GRANT_MS_MAX).is_some());
}

#[test]
fn two_leaders_that_cannot_connect_do_not_take_turns_for_ever() {
    let mut world = with_leader_that_cannot_connect(5, &[2, 3]);
    assert!(world.grant_ms(&[1, 4, 5], 3 * GRANT_MS_MAX).is_some());
}

fn term(world: &World, at: usize) -> u64 {
    replica(world, at).role().borrow().term
}

/// Regression test: the leader rejected all commands, so it had no pending commands and was never
/// considered stuck.
#[test]
fn leader_whose_links_become_slow_is_replaced_once() {
    for round_trip_ms in short_or_thorough(vec![700], vec![700, 2_000]) {
        let mut world = cluster(3);
        let before = term(&world, 1);
        // New entries arrive while a vote request is in flight.
        world.net.set_distance(2, 3, 30);
        world.keep_busy(0);
        world.grow_round_trips(&[1], round_trip_ms);
        world.run_coarsely_for(2 * GRANT_MS_MAX);
        assert!(world.grant_ms(&[2, 3], 200).is_some(), "{round_trip_ms} ms");
        assert_eq!(term(&world, 1), before + 1);
    }
}

#[test]
fn distant_leader_stays_if_it_works_or_no_other_is_nearer() {
    for (nodes, round_trip_ms) in [(&[1][..], 540), (&[1, 2, 3], 1_000)] {
        let mut world = cluster(3);
        let before = term(&world, 1);
        world.grow_round_trips(nodes, round_trip_ms);
        world.run_coarsely_for(2 * GRANT_MS_MAX);
        assert_eq!(term(&world, 1), before, "{round_trip_ms} ms");
        assert!(warnings(&mut world)[0].starts_with("the round-trip time to node 2 is"));
    }
}

#[test]
fn pause_during_a_vote_is_soon_forgotten() {
    assert!(
        after_a_pause_during_a_vote()
            .grant_ms(&[2, 3], 3_000)
            .is_some()
    );
}

#[test]
#[cfg(feature = "planted")]
fn planted_bugs_keep_a_healthy_majority_from_granting() {
    use lockring::planted::{ON_THREAD, Plant};

    on_simulation_thread(|| {
        ON_THREAD.set(Some(Plant::TrustsPings));
        let mut world = with_leader_that_cannot_connect(3, &[3]);
        assert_eq!(world.grant_ms(&[1, 2], 2 * GRANT_MS_MAX), None);
        ON_THREAD.set(Some(Plant::KeepsSlowSync));
        let mut world = after_a_pause_during_a_vote();
        assert_eq!(world.grant_ms(&[2, 3], 2 * GRANT_MS_MAX), None);
    });
}

#[test]
fn fixed_seeds_grant_a_lock_in_time() {
    on_simulation_thread(|| {
        // With the last seed, a node with a stalled disk supported candidates that could not win.
        for seed in (0..short_or_thorough(0, 8)).chain([1_798_554_091]) {
            assert_eq!(live(seed).violations, [""; 0], "seed {seed}");
        }
    });
}

fn restart_without_data(world: &mut World, at: usize) {
    world.kill(at, 100);
    world.nodes[at].wipe(&mut Rng::of(at as u64, "disk"));
}

fn votes(world: &World) -> Vec<bool> {
    let members = replica(world, 0).status().members;
    members.iter().map(|member| member.is_voter).collect()
}

/// Regression test: the removal remained uncommitted in the log, and took effect when the node
/// returned with its original volume.
#[test]
fn member_is_not_replaced_without_a_majority() {
    let mut world = cluster(2);
    world.kill(1, 100);
    let volume = (world.nodes[1].disk.clone(), world.nodes[1].incarnation);
    restart_without_data(&mut world, 1);
    world.run_coarsely_for(3_000);
    world.kill(1, 100);
    (world.nodes[1].disk, world.nodes[1].incarnation) = volume;
    world.run_coarsely_for(4_000);
    assert_eq!(votes(&world).len(), 2);
}

#[test]
fn learner_that_never_catches_up_does_not_block_the_repair_of_others() {
    let mut world = cluster(5);
    world.nodes[3].sync_ms.store(HANGS, Relaxed);
    for at in [3, 4] {
        restart_without_data(&mut world, at);
        world.run_coarsely_for(3_000);
    }
    assert_eq!(votes(&world)[3..], [false, true]);
    assert!(world.grant_ms(&[5], GRANT_MS_MAX).is_some());
}

/// Regression test: a join blocked all other membership changes while its node failed to catch up.
#[test]
fn join_that_cannot_finish_delays_no_other_change() {
    let mut world = cluster(5);
    world.nodes[3].sync_ms.store(HANGS, Relaxed);
    restart_without_data(&mut world, 3);
    // Node 9 does not exist.
    let [lagging, _absent] = [4, 9].map(|id| {
        let leader = replica(&world, 0);
        let join = async move {
            leader
                .join(id, format!("http://node-{id}"), address(id))
                .await
        };
        process(&world, 0).runtime.spawn(join)
    });
    world.run_coarsely_for(1_000);
    restart_without_data(&mut world, 4);
    world.run_coarsely_for(3_000);
    assert!(world.grant_ms(&[5], 100).is_some());
    assert_eq!(votes(&world)[3..], [false, true]);

    let leader = replica(&world, 0);
    process(&world, 0)
        .runtime
        .spawn(async move { leader.remove(4).await });
    world.run_coarsely_for(1_000);
    // The join must fail definitely. A client would retry an indeterminate result, and thereby undo
    // the removal.
    let joined = lagging.now_or_never().unwrap().unwrap();
    assert!(
        matches!(joined, Err(MembershipError::Refused(_))),
        "{joined:?}"
    );
}
