//! Applies seeded random logs to both the state machine and the naive model. All replies and events
//! must match, and the audit must pass after every entry.
//!
//! The logs are designed to expose bugs. They use few sessions, locks and request IDs, so that
//! commands interact. Many logs use low limits, so that the limits are reached and a single entry
//! cannot always handle all expirations. The time in the stamps stalls, jumps and goes backward,
//! and some stamps are from a different term.

pub(super) mod log;

use std::format;
use std::string::String;
use std::vec::Vec;

use rand::RngExt;

use super::naive::Naive;
use super::{bytes, short_or_thorough};
use crate::planted::Plant;
use crate::*;
use log::Log;

/// The number of logs in a thorough run, each from its own seed.
const SEEDS: u64 = 120;
/// The number of entries in each log.
const ENTRIES: usize = 400;
/// Seeds that reach rare cases.
const REGRESSIONS: [u64; 2] = [
    1_799_572_872, // A period starts from a lease that replaced another after a downtime.
    1_799_578_318, // Two sessions with similar IDs use similar request IDs.
];

/// Returns the seeds to run. The environment variable `SEED` sets the first seed, and `SEEDS` sets
/// the number of seeds. If only `SEED` is set, just that seed runs.
pub(super) fn seeds() -> impl Iterator<Item = u64> {
    let number = |name| std::env::var(name).ok()?.parse::<u64>().ok();
    let first = number("SEED");
    let default_count = match first {
        Some(_) => 1,
        None => short_or_thorough(15, SEEDS),
    };
    let count = number("SEEDS").unwrap_or(default_count);
    let first = first.unwrap_or(1);
    first..first + count
}

pub(super) fn reproduce(seed: u64, test: &str) -> String {
    format!("REPRODUCE SEED={seed} cargo test -p lockring-core {test}")
}

#[test]
fn agrees_with_the_naive_model() {
    for seed in seeds().chain(REGRESSIONS) {
        let mut log = Log::new(seed);
        let bounds = log.bounds();
        let mut naive = Naive::new(bounds);
        let mut machine = Machine::new();
        machine.bounds = bounds;

        for number in 0..ENTRIES {
            let (term, entry) = log.entry();
            let before = (machine.clock(), machine.fence_counter.last());
            let mut applied = machine.apply(term, &entry);
            // Outages do not affect any decision, so the model does not track them.
            for event in &mut applied.events {
                if let EventData::LeaseEnded { times, .. } = &mut event.data {
                    times.outage = None;
                }
            }

            let expected = naive.apply(term, &entry);
            let context = || format!("entry {number}: {entry:#?}\n{}", reproduce(seed, "naive"));
            assert_eq!(applied, expected, "{}", context());
            assert_eq!(machine.revision(), naive.revision, "{}", context());
            assert_eq!(machine.audit(), Ok(()), "{}", context());

            let after = (machine.clock(), machine.fence_counter.last());
            assert!(
                before.0 <= after.0,
                "I6: the clock went back; {}",
                context()
            );
            assert!(before.1 <= after.1, "I2: fences went back; {}", context());

            for id in log.open() {
                let revoked: Vec<_> = machine.revoked_leases(*id).collect();
                assert_eq!(revoked, naive.revoked(*id), "{}", context());
            }
            for name in ["a", "b", "b/1", "c"].map(super::lock) {
                let holder = machine.lock(&name).and_then(|view| view.highest_fence);
                let fence = holder.unwrap_or(Fence::claimed(0));
                let expected = naive.checkpoint(&name, fence.number());
                assert_eq!(
                    machine.checkpoint_for(&name, fence),
                    expected,
                    "{}",
                    context()
                );
            }
            log.learn(&entry, &applied);
        }
    }
}

/// The random logs reach these mistakes often enough for the model to notice them.
#[test]
fn naive_model_finds_planted_bugs() {
    let finds = |seed| {
        let mut log = Log::new(seed);
        let mut machine = Machine::new();
        machine.bounds = log.bounds();
        let mut naive = Naive::new(machine.bounds);
        (0..ENTRIES).any(|_| {
            let (term, entry) = log.entry();
            let applied = machine.apply(term, &entry);
            log.learn(&entry, &applied);
            applied.replies != naive.apply(term, &entry).replies
        })
    };
    for plant in [
        Plant::IndexFromHolderCount,
        Plant::OperatorIgnoresFence,
        Plant::ReclaimIgnoresOwner,
        Plant::NoFenceFloor,
        Plant::LateReclaim,
        Plant::UnfencedCheckpoint,
        Plant::StaysInOtherQueue,
    ] {
        planted::ON_THREAD.set(Some(plant));
        assert!((1..=SEEDS).any(finds), "{plant:?}");
    }
}

/// I9: a state machine that is restored from a snapshot behaves like one that applied the whole
/// log, and a third state machine with the same log produces the same snapshot bytes.
#[test]
fn snapshot_and_tail_equal_full_replay() {
    for seed in seeds().take(60) {
        let mut log = Log::new(seed);
        let bounds = log.bounds();
        let with_bounds = |mut machine: Machine| {
            machine.bounds = bounds;
            machine
        };
        let mut whole = with_bounds(Machine::new());
        let mut twin = with_bounds(Machine::new());
        let mut thawed = with_bounds(Machine::new());

        for number in 0..ENTRIES {
            let (term, entry) = log.entry();
            let applied = whole.apply(term, &entry);
            let context = || format!("entry {number}\n{}", reproduce(seed, "full_replay"));
            assert_eq!(thawed.apply(term, &entry), applied, "{}", context());
            assert_eq!(twin.apply(term, &entry), applied, "{}", context());
            assert_eq!(
                thawed.next_deadline(),
                whole.next_deadline(),
                "{}",
                context()
            );

            if log.rng.random_bool(0.1) {
                let bytes_of_whole = bytes(&whole);
                assert_eq!(bytes(&thawed), bytes_of_whole, "I9: {}", context());
                assert_eq!(bytes(&twin), bytes_of_whole, "I9: {}", context());
                let digest = whole.freeze().digest();
                assert_eq!(thawed.freeze().digest(), digest, "I9: {}", context());
                thawed = with_bounds(Machine::thaw(&bytes_of_whole).unwrap());
                assert_eq!(thawed.counts(), whole.counts(), "{}", context());
            }

            log.learn(&entry, &applied);
        }
    }
}

/// The other tests can only compare outcomes that occur, so each kind must occur in some log. Rings
/// have their own tests.
#[test]
fn random_logs_reach_every_outcome() {
    let mut seen = std::collections::BTreeMap::<String, usize>::new();
    for seed in 1..=SEEDS {
        let mut log = Log::new(seed);
        let mut machine = Machine::new();
        machine.bounds = log.bounds();
        for _ in 0..ENTRIES {
            let (term, entry) = log.entry();
            let applied = machine.apply(term, &entry);
            for reply in &applied.replies {
                let kind = super::scripts::kind_of(&reply.outcome);
                let replayed = if reply.replayed { "replayed " } else { "" };
                *seen.entry(format!("{replayed}{kind}")).or_default() += 1;
            }
            log.learn(&entry, &applied);
        }
    }

    for kind in [
        "opened",
        "renewed",
        "closed",
        "granted",
        "granted all",
        "value set",
        "revoking",
        "broken",
        "queued",
        "released",
        "abandoned wait",
        "abandoned lease",
        "abandoned nothing",
        "held",
        "mode_conflict",
        "delayed",
        "session_gone",
        "fence_stale",
        "key_reused",
        "stale_request",
        "keys changed",
        "key_changed",
        "reclaimed",
        "revoked",
        "overtaken",
        "granted another",
        "replayed granted another",
        "wait_conflict",
        "period_on_permits",
        "checkpoint saved",
        "replayed checkpoint saved",
        "checkpoint deleted",
        "version_stale",
        "not_exclusive",
        "replayed superseded",
        "replayed keys changed",
        "replayed lease_ended",
        "limit Sessions",
        "limit Locks",
        "limit WaitersPerLock",
        "limit LeasesPerSession",
        "limit HoldersPerLock",
        "limit Permits",
        "limit ValueBytes",
        "replayed opened",
        "replayed closed",
        "replayed granted",
        "replayed granted all",
        "replayed value set",
        "replayed revoking",
        "replayed broken",
        "replayed queued",
        "replayed released",
        "replayed held",
        "replayed wait_timeout",
        "replayed fence_stale",
    ] {
        let times = seen.get(kind).copied().unwrap_or(0);
        assert!(times > 0, "{kind} never occurred: {seen:#?}");
    }
}
