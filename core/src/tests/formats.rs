//! Checks that a later version produces exactly the same results as an earlier version at the same
//! feature level.
//!
//! Otherwise, replicas would diverge during a rolling upgrade. For each version, `tests/formats/`
//! contains `logs.bin`, with logs that reach every limit, and `decisions.txt`, with the digests of
//! their results. Some limits are too large to reach in a stored log, so the logs use lower values,
//! and `decisions.txt` records the real values. Until a version is released, `UPDATE=1` regenerates
//! its files.

use std::collections::BTreeSet;
use std::path::Path;
use std::string::{String, ToString};
use std::vec::Vec;
use std::{format, fs, vec};

use sha1::{Digest, Sha1};

use super::random::log::Log;
use super::{acquire, entry, lock, open, session};
use crate::machine::Bounds;
use crate::*;

/// The bounds of a machine in the order of their fields, and the entries with their terms.
type StoredLog = ([usize; 8], Vec<(u64, Entry)>);

const SEEDS: u64 = 10;
const ENTRIES: usize = 200;
/// The number of variants of [`Limit`].
const LIMITS: usize = 17;

const fn stored(it: Bounds) -> [usize; 8] {
    [
        it.sessions,
        it.locks,
        it.delayed_locks,
        it.waiters_per_lock,
        it.holders_per_lock,
        it.leases_per_session,
        it.expired_per_entry,
        it.ended_per_entry,
    ]
}

fn machine_with(bounds: [usize; 8]) -> Machine {
    let mut machine = Machine::new();
    machine.bounds = Bounds {
        sessions: bounds[0],
        locks: bounds[1],
        delayed_locks: bounds[2],
        waiters_per_lock: bounds[3],
        holders_per_lock: bounds[4],
        leases_per_session: bounds[5],
        expired_per_entry: bounds[6],
        ended_per_entry: bounds[7],
    };
    machine
}

/// Generates a random log. The first five seeds use small quotas or limits.
fn random(seed: u64) -> StoredLog {
    let mut log = Log::new(seed);
    let bounds = stored(log.bounds());
    let mut machine = machine_with(bounds);
    let mut entries = Vec::new();
    let mut quotas = Usage::UNLIMITED;
    match seed {
        0 => quotas.sessions = 1,
        1 => quotas.leases = 1,
        2 => quotas.waits = 0,
        3 => quotas.bytes = 1_000,
        _ => {}
    }
    for _ in 0..ENTRIES {
        let (term, mut entry) = log.entry();
        // Drop oversized keys to keep the file small. `crowds` already covers that limit.
        let commands = &mut entry.commands;
        commands.retain(|command| command.op.size() < limits::KEY_VALUE_BYTES_MAX);
        for command in commands.iter_mut() {
            command.quotas = Some(quotas);
        }
        if seed == 4 {
            entry.stored_bytes_max = 2_000;
        }
        log.learn(&entry, &machine.apply(term, &entry));
        entries.push((term, entry));
    }
    (bounds, entries)
}

/// Opens a session, which requests a shared lock.
fn share(nth: u128) -> [Op; 2] {
    let mut op = acquire(session(nth), "a", 60_000);
    if let Op::Acquire(acquire) = &mut op {
        acquire.mode = Mode::Shared;
    }
    [open(session(nth), 2_000), op]
}

/// A log that exceeds the limit on holders and the quotas of waiters and leases.
fn full_lock() -> StoredLog {
    let mut over_quota = entry(0, ["a", "b"].map(|name| acquire(session(2), name, 60_000)));
    let (waits, leases) = (0, 0);
    let unlimited = Usage::UNLIMITED;
    over_quota.commands[0].quotas = Some(Usage { waits, ..unlimited });
    over_quota.commands[1].quotas = Some(Usage {
        leases,
        ..unlimited
    });
    let bounds = Bounds {
        holders_per_lock: 1,
        ..Bounds::default()
    };
    let mut holders = entry(0, (1..=2).flat_map(share));
    if let Op::Acquire(second) = &mut holders.commands[3].op {
        second.wait_ms = 0;
    }
    (stored(bounds), vec![(1, holders), (1, over_quota)])
}

/// A log with more grants and expirations than one entry can handle, too many requests for one
/// waiter, and an oversized key value.
fn crowds() -> Vec<Entry> {
    let crowd = 2..=(limits::GRANTED_PER_ENTRY_MAX + 10) as u128;
    let mut calls = entry(0, vec![share(2)[1].clone(); limits::CALLS_PER_WAIT_MAX + 1]);
    for (call, command) in (0..).zip(&mut calls.commands) {
        let id = RequestId::from_bits(call.into());
        let seen = 0;
        command.request = Some(Request { id, seen, call });
    }
    let change = Some(KeyChange::Set {
        ttl: Some(Ttl::NEVER),
        value: "x".repeat(limits::KEY_VALUE_BYTES_MAX + 1),
        changes_holder: true,
    });
    let lock = lock("key");
    let seen = None;
    let long_key = Op::Keys(Keys {
        session: session(9_999),
        owner: Owner::parse("").unwrap(),
        token_id: TokenId::default(),
        steps: KeySteps::parse(vec![KeyStep { lock, seen, change }]).unwrap(),
        is_high_priority: false,
        messages: Vec::new(),
    });
    let holder = [open(session(1), 500), acquire(session(1), "a", 0), long_key];
    let first = [entry(0, holder), entry(0, crowd.flat_map(share)), calls];
    let later = [1_000, 1_000, 3_000, 3_000, 3_000].map(|at| entry(at, []));
    first.into_iter().chain(later).collect()
}

/// A log in which slots migrate, members are lost and rejoin, and the limits on members and rings
/// are exceeded.
fn rings() -> Vec<Entry> {
    let name = |nth: usize| format!("n{nth}");
    let ring = |nth| RingName::parse(&name(nth)).unwrap();
    let member = |nth| MemberName::parse(&name(nth)).unwrap();
    let join = |of, nth, id| {
        Op::Ring(RingOp::Join {
            ring: ring(of),
            member: member(nth),
            session: session(id),
            weight: Weight::parse(1).unwrap(),
            addresses: Addresses::default(),
        })
    };

    let slots = |nth| MemberSlots {
        ring: ring(0),
        member: member(nth),
        session: session(1),
        ranges: vec![SlotRange::ALL],
        epoch: u64::MAX,
    };
    let take = |nth| Op::Ring(RingOp::Take(slots(nth)));
    let release = |nth| Op::Ring(RingOp::Release(slots(nth)));
    let confirm = |nth| {
        Op::Ring(RingOp::Confirm {
            ring: ring(0),
            member: member(nth),
            session: session(1),
            epoch: u64::MAX,
        })
    };
    let drain = Op::Ring(RingOp::Drain {
        ring: ring(0),
        member: member(0),
        session: None,
    });

    let mut over_quota = entry(0, [join(1, 0, 1)]);
    let rings = 1;
    let unlimited = Usage::UNLIMITED;
    over_quota.commands[0].quotas = Some(Usage { rings, ..unlimited });

    vec![
        entry(
            0,
            [open(session(1), 500), join(0, 0, 1), take(0), confirm(0)],
        ),
        entry(0, [join(0, 1, 1), release(0), take(1), drain, confirm(1)]),
        entry(0, [release(0)]),
        over_quota,
        entry(1_000, [open(session(2), 60_000), join(0, 1, 2)]),
        entry(20_000, (0..=limits::RINGS_MAX).map(|of| join(of, 0, 2))),
        entry(
            20_000,
            (0..=limits::MEMBERS_PER_RING_MAX).map(|nth| join(1, nth, 2)),
        ),
        entry(20_000 + limits::STALLED_MS, []),
        entry(80_000, []),
        entry(80_000 + limits::LOST_RING_MS, []),
    ]
}

fn new_logs() -> Vec<StoredLog> {
    let by_hand = [crowds(), rings()].map(|entries| {
        let entries = entries.into_iter().map(|entry| (1, entry));
        (stored(Bounds::default()), entries.collect())
    });
    let random = (0..SEEDS).map(random);
    random.chain(by_hand).chain([full_lock()]).collect()
}

/// Returns the digests of each log's replies, events and final state, followed by the production
/// limits.
fn decisions(logs: &[StoredLog]) -> Vec<String> {
    let mut lines = Vec::new();
    let mut reached = BTreeSet::new();
    for (nth, (bounds, entries)) in logs.iter().enumerate() {
        let mut machine = machine_with(*bounds);
        let mut results = Sha1::new();
        for (term, entry) in entries {
            let applied = machine.apply(*term, entry);
            results.update(codec::encode(&(&applied.replies, &applied.events)));
            for reply in applied.replies {
                if let Outcome::Refused(Refusal::Limit { limit }) = reply.outcome {
                    reached.insert((limit.name_and_max().0, limit.is_quota()));
                }
            }
        }
        let results = u64::from_be_bytes(results.finalize()[..8].try_into().unwrap());
        let state = machine.freeze().digest();
        lines.push(format!(
            "log {nth}: results {results:016x}, state {state:016x}"
        ));
    }
    assert_eq!(reached.len(), LIMITS, "the logs reach only {reached:?}");
    lines.push(format!("bounds: {:?}", stored(Bounds::default())));
    lines.push(format!("ended sessions: {}", limits::ENDED_SESSIONS_MAX));
    lines
}

#[test]
fn stored_logs_of_all_versions_have_the_same_results() {
    let formats = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/formats");
    if std::env::var_os("UPDATE").is_some() {
        let folder = formats.join(env!("CARGO_PKG_VERSION"));
        let logs = new_logs();
        fs::create_dir_all(&folder).unwrap();
        let bytes = codec::encode(&logs);
        fs::write(folder.join("logs.bin"), bytes).unwrap();
        let text = decisions(&logs).join("\n") + "\n";
        fs::write(folder.join("decisions.txt"), text).unwrap();
    }
    let versions = fs::read_to_string(formats.join("versions.txt")).unwrap();
    for version in versions.lines() {
        let folder = formats.join(version);
        let bytes = fs::read(folder.join("logs.bin")).unwrap();
        let logs: Vec<StoredLog> = codec::decode(&bytes).unwrap();
        let known = fs::read_to_string(folder.join("decisions.txt")).unwrap();
        assert_eq!(
            decisions(&logs),
            known.lines().map(ToString::to_string).collect::<Vec<_>>(),
            "the machine decides otherwise than in {folder:?}, see \
             docs/internals/README.md#versions"
        );
    }
}
