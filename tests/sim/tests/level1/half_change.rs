//! Membership changes whose leader dies halfway.
//!
//! A change of voters takes two log entries. Between them, both the old and the new voters must
//! agree. openraft leaves it to the caller to propose the second entry. If the leader dies before
//! that, its successor would need both majorities forever, and a majority of the cluster might not
//! be enough to serve. So each new leader proposes the missing entry.

use lockring::consensus::{MemberRole, RaftSettings, Replica};
use lockring_sim::net::address;
use lockring_sim::panics::on_simulation_thread;
use lockring_sim::world::World;

fn leader(world: &World) -> Option<&Replica> {
    let process = world.nodes[world.leader()?].process.as_ref()?;
    Some(&process.replica)
}

/// Node 4 joins three others, or one of four nodes is removed.
#[derive(Clone, Copy, Debug)]
enum Change {
    Join,
    Remove,
}

/// Kills the leader `ms` milliseconds after a change of members has started. Returns whether the
/// next leader started with a half-finished change.
fn kill_leader_after(ms: u64, change: Change) -> bool {
    let (founders, spare) = match change {
        Change::Join => (3, 1),
        Change::Remove => (4, 0),
    };
    // The time is also the seed.
    let mut world = World::new(ms, founders, spare, RaftSettings::default());
    assert!(world.until(10_000, |world| world.leader().is_some()));
    if matches!(change, Change::Join) {
        // Node 4 has index 3.
        world.start(3);
    }
    world.run_for(200);
    let old = world.leader().unwrap();
    // The id of a follower. `old` is an index: node 3 has index 2.
    let leaving = if old == 2 { 2 } else { 3 };
    let process = world.nodes[old].process.as_ref().unwrap();
    let replica = process.replica.clone();
    process.runtime.spawn(async move {
        let _ = match change {
            Change::Join => replica.join(4, "http://node-4".into(), address(4)).await,
            Change::Remove => replica.remove(leaving).await,
        };
    });
    world.run_for(ms);
    world.kill(old, 60_000);
    let another = |world: &mut World| world.leader().is_some_and(|at| at != old);
    assert!(world.until(5_000, another), "no new leader");
    let halfway = leader(&world).unwrap().status().changing;
    let is_finished = world.until(3_000, |world| {
        leader(world).is_some_and(|replica| !replica.status().changing)
    });
    assert!(
        is_finished,
        "the change is not finished 3 s after the election if the leader dies after {ms} ms"
    );
    let members = leader(&world).unwrap().status().members;
    if matches!(change, Change::Remove) {
        let learners = members.iter().filter(|it| it.role == MemberRole::Learner);
        assert_eq!(
            learners.count(),
            0,
            "{ms} ms: node {leaving} is still a member"
        );
    }
    halfway
}

#[test]
fn the_next_leader_finishes_a_half_finished_membership_change() {
    on_simulation_thread(|| {
        for (change, times) in [(Change::Join, 1..80), (Change::Remove, 1..40)] {
            let halfway = times.filter(|ms| kill_leader_after(*ms, change)).count();
            assert!(
                halfway > 0,
                "{change:?}: no leader died halfway, so nothing was tested"
            );
        }
    });
}
