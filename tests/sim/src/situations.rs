//! Situations that a long run must reach.
//!
//! A fault or a check that is never exercised looks like one that finds nothing. So the runs count
//! how often each of these situations happened, and `lockring-sim sim --every-situation` fails if
//! one of them never did. To add one, call [`World::count`](crate::world::World::count) where it
//! happens, and list its name here.

use std::collections::BTreeMap;

use crate::kinds::{KINDS, Kind, name};
use crate::{conditions, holder, hostile, late, quiet};

/// Situations other than faults.
const EFFECTS: [&str; 11] = [
    "power cut",
    "stopped by its disk",
    "damage refused",
    "damaged node replaced",
    conditions::FAR,
    conditions::SLOW,
    quiet::QUIET,
    quiet::LASTING_PARTITION,
    late::QUIET_CHANGE,
    holder::TENANT.used_up,
    hostile::TENANT.used_up,
];

/// The situations that have never happened, according to the counts of all runs.
#[must_use]
pub fn missing(counts: &BTreeMap<&'static str, u64>) -> Vec<&'static str> {
    // These faults are active all the time, and are not counted.
    let is_counted = |kind: &Kind| !matches!(kind, Kind::Delay | Kind::Rates | Kind::LostAnswers);
    let faults = KINDS.into_iter().filter(is_counted).map(name);
    let expected = faults.chain(EFFECTS);
    expected.filter(|what| !counts.contains_key(what)).collect()
}
