//! Checks every schedule of small worlds, with [Stateright](https://www.stateright.rs).
//!
//! Each world has the real state machine, and clients that follow the client specification
//! (`docs/internals/client-specification.md`). A message can
//! take any time, or never arrive. `docs/internals` says what is not modelled.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod cluster;
mod locks;
mod slots;

use std::fmt::Debug;
use std::hash::Hash;

use stateright::{Checker, Expectation, HasDiscoveries, Model};

/// Searches a world. Returns the first guarantee that is broken, with the shortest way there.
///
/// # Panics
/// If all guarantees hold, but only because the world never reaches a situation that it should.
#[expect(clippy::print_stderr, reason = "shows the size of each world")]
fn search<M>(world: M) -> Option<(&'static str, Vec<M::Action>)>
where
    M: Model + Debug + Send + Sync + 'static,
    M::State: Hash + Clone + PartialEq + Send + Sync,
    M::Action: Clone + PartialEq,
{
    let checker = world.checker().finish_when(HasDiscoveries::AnyFailures);
    let checker = checker.spawn_bfs().join();
    let world = checker.model();
    let mut found = checker.discoveries();
    let is_guarantee = |it: &stateright::Property<M>| it.expectation == Expectation::Always;
    let (guarantees, situations): (Vec<_>, _) =
        world.properties().into_iter().partition(is_guarantee);
    for name in guarantees.iter().map(|guarantee| guarantee.name) {
        if let Some(path) = found.remove(name) {
            return Some((name, path.into_actions()));
        }
    }
    for name in situations.iter().map(|situation| situation.name) {
        assert!(found.contains_key(name), "never in {world:?}: {name}");
    }
    eprintln!("{} states in {world:?}", checker.unique_state_count());
    None
}

/// This is one test, because a planted bug is active in the whole process.
#[test]
fn guarantees_hold_in_every_schedule_unless_a_bug_is_planted() {
    for world in [locks::REVOCATION, locks::QUEUE] {
        assert_eq!(search(world), None);
    }
    assert_eq!(search(slots::World), None);
    #[cfg(feature = "planted")]
    planted_bugs_are_found();
}

#[cfg(feature = "planted")]
fn planted_bugs_are_found() {
    use lockring_core::planted::{Plant, choose};

    for (plant, guarantee) in [
        (Plant::RevokedTooEarly, locks::ONE_HOLDER),
        (Plant::GrantOfEndedLease, locks::GRANTS_ARE_IN_FORCE),
        (Plant::WallClockFence, locks::FENCES_RISE),
    ] {
        choose(Some(plant));
        let broken = search(locks::REVOCATION).map(|(name, _)| name);
        assert_eq!(broken, Some(guarantee), "{plant:?}");
    }
    choose(Some(Plant::TwoOwnersInAMove));
    let broken = search(slots::World).map(|(name, _)| name);
    assert_eq!(broken, Some(slots::ONE_SERVER));
}
