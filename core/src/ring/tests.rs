//! Tests slot placement across up to ten thousand random membership changes. The tests of rings
//! within the state machine are in `crate::tests`.

use std::collections::BTreeMap;
use std::format;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::MemberNumber;
use super::point::{Points, owners, points};
use super::slots::NO_MEMBER;
use crate::name::{MemberName, RingName, Weight};

const STEPS: u64 = 10_000;

fn member(number: MemberNumber) -> MemberName {
    MemberName::parse(&format!("member-{number:03}")).unwrap()
}

/// Adds, removes or reweights a random member, and returns its number. Joins are more likely while
/// there are few members.
fn change(
    rng: &mut StdRng,
    members: &mut BTreeMap<MemberNumber, u64>,
    members_max: usize,
) -> MemberNumber {
    let number = rng.random_range(0..members_max as MemberNumber);
    let weight = match rng.random_range(0..4) {
        0 => rng.random_range(1..=16),
        _ => 1,
    };
    if members.remove(&number).is_none() || rng.random_bool(0.3) {
        members.insert(number, weight);
    }
    number
}

/// A joining member only takes keys from other members, and a leaving member only hands off its own
/// keys.
#[test]
fn points_move_no_key_between_two_old_members() {
    let ring = RingName::parse("ring").unwrap();
    // A cache of the computed points, by member number and weight.
    let mut points_of: BTreeMap<(MemberNumber, u64), Points> = BTreeMap::new();
    let mut rng = StdRng::seed_from_u64(1);
    let mut members = BTreeMap::new();
    let mut before = owners([].into_iter());
    for step in 0..crate::tests::short_or_thorough(STEPS / 10, STEPS) {
        let changed = change(&mut rng, &mut members, 12);
        for (number, weight) in &members {
            points_of.entry((*number, *weight)).or_insert_with(|| {
                points(&ring, &member(*number), Weight::parse(*weight).unwrap())
            });
        }
        let circle = members.iter().map(|(n, w)| (*n, &points_of[&(*n, *w)]));
        let after = owners(circle);
        for (slot, (was, is)) in before.iter().zip(&after).enumerate() {
            let free = *was == NO_MEMBER || *is == NO_MEMBER;
            let fine = was == is || *was == changed || *is == changed || free;
            assert!(fine, "step {step}: slot {slot} went from {was} to {is}");
        }
        before = after;
    }
}
