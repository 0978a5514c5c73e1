//! Tests of snapshots: later entries do not change them, and arbitrary bytes are read safely.

use std::string::String;
use std::vec::Vec;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{acquire, acquire_one_lease, apply_one, bytes, entry, open, release, session};
use crate::limits;
use crate::*;

/// The length of the file signature and the version, with which each snapshot begins.
const PREFIX_BYTES: usize = 10;

/// A machine with leases, queues, remembered outcomes, waiting calls and ended sessions, but no
/// rings.
fn busy(locks: u64) -> Machine {
    let mut machine = Machine::new();
    machine.apply(1, &entry(5, (0..9).map(|n| open(session(n), 60_000))));

    // Each request has a unique ID: the number of the lock, plus a high bit for each kind of
    // request.
    for number in 0..locks {
        let name = std::format!("lock/{number}");
        let by = session(u128::from(number % 9));
        let next = session(u128::from((number + 1) % 9));
        apply_one(&mut machine, 6, u128::from(number), acquire(by, &name, 0));
        match number % 4 {
            0 => drop(apply_one(
                &mut machine,
                7,
                1 << 70 | u128::from(number),
                acquire(next, &name, 900),
            )),
            1 => {
                let alone = acquire_one_lease(session(u128::from(100 + number)), &name, 800);
                apply_one(&mut machine, 8, 1 << 80 | u128::from(number), alone);
            }
            _ => {}
        }
    }

    machine.apply(1, &entry(9, (0..3).flat_map(other_kinds)));
    let id = session(50);
    machine.apply(1, &entry(9, [open(id, 500)]));
    apply_one(&mut machine, 9, 1 << 90, Op::Close(Close::done(id)));

    let counts = machine.counts();
    // Nearly all locks are held.
    assert!(counts.leases > counts.locks - 20, "{counts:?}");
    assert_eq!(machine.audit(), Ok(()));
    machine
}

/// Operations that create locks of every other kind: shared, with permits, with a revocation, and
/// in a delay.
fn other_kinds(number: u128) -> Vec<Op> {
    let by = |at: u128| session(200 + 10 * number + at);
    let name = |kind: &str| super::lock(&std::format!("{kind}/{number}"));
    let with = |id, kind, mode, wait_ms, max_hold_ms| {
        Op::Acquire(Acquire {
            by: Acquirer::Session(id),
            lock: name(kind),
            mode,
            wait_ms,
            max_hold_ms,
            value: "v".into(),
            reclaim: false,
            arrived: None,
            any: None,
        })
    };
    let permits = |count| Mode::Permits {
        permits: count,
        of: 9,
    };
    let reason = Reason::parse("why").unwrap();
    let delayed = NewSession {
        lock_delay_ms: 5_000,
        ..super::new_session(session(60 + number), 60_000)
    };

    Vec::from([
        open(by(0), 60_000),
        open(by(1), 60_000),
        with(by(0), "shared", Mode::Shared, 0, Some(7_000)),
        with(by(1), "shared", Mode::Shared, 0, None),
        with(by(0), "permits", permits(3), 0, None),
        with(by(1), "permits", permits(9), 800, Some(9_000)),
        Op::Revoke(Revoke {
            lock: name("shared"),
            reason: reason.clone(),
            deadline_ms: 600,
            fence: None,
        }),
        Op::Acquire(Acquire {
            by: Acquirer::OneLease(delayed),
            lock: name("delayed"),
            mode: Mode::Exclusive,
            wait_ms: 0,
            max_hold_ms: None,
            value: String::new(),
            reclaim: false,
            arrived: None,
            any: None,
        }),
        Op::Break(Break {
            lock: name("delayed"),
            reason,
            fence: None,
        }),
    ])
}

#[test]
fn snapshot_is_not_changed_by_later_entries() {
    let mut machine = busy(5_000);
    let at_the_freeze = bytes(&machine);
    let frozen = machine.freeze();
    let digest = frozen.digest();

    let mut rng = StdRng::seed_from_u64(1);
    for number in 0..10_000u64 {
        let by = session(rng.random_range(0..9));
        let name = std::format!("lock/{}", rng.random_range(0..9_000));
        let op = match rng.random_range(0..3) {
            0 => acquire_one_lease(session(20_000 + u128::from(number)), &name, 500),
            1 => Op::Renew(Renew {
                sessions: Vec::from([by]),
            }),
            _ => {
                let held = machine.lock(&super::lock(&name));
                let fence = held
                    .as_ref()
                    .map_or(0, |view| view.highest_fence.unwrap().number());
                let by = held.map_or(by, |view| view.holders[0].session);
                release(by, &name, fence)
            }
        };
        apply_one(
            &mut machine,
            10 + number / 50,
            1 << 100 | u128::from(number),
            op,
        );
    }
    assert_ne!(bytes(&machine), at_the_freeze);

    let mut frozen_bytes = Vec::new();
    let mut longest = 0;
    frozen.encode(&mut |chunk| {
        longest = longest.max(chunk.len());
        frozen_bytes.extend_from_slice(chunk);
    });
    assert!(frozen_bytes == at_the_freeze, "the snapshot changed");
    assert_eq!(frozen.digest(), digest);
    assert!(frozen_bytes.len() > 100_000);
    assert!(longest <= 64 * 1024, "a chunk has {longest} bytes");
    assert_eq!(machine.audit(), Ok(()));
}

#[test]
fn digest_does_not_depend_on_pages() {
    let machine = busy(3_000);
    // A restored state machine has the same rows but different page boundaries. See `paged.rs`.
    let thawed = Machine::thaw(&bytes(&machine)).unwrap();
    assert_eq!(thawed.freeze().digest(), machine.freeze().digest());
    assert_eq!(bytes(&thawed), bytes(&machine));
    assert_eq!(thawed.audit(), Ok(()));
}

/// Truncated, corrupted and random bytes produce either an error or a state machine that passes the
/// audit.
#[test]
fn arbitrary_bytes_are_read_safely() {
    let good = bytes(&busy(40));
    for len in 0..good.len() {
        assert!(Machine::thaw(&good[..len]).is_err(), "cut at {len}");
    }

    let mut longer = good.clone();
    longer.push(0);
    assert!(Machine::thaw(&longer).is_err());

    let mut rng = StdRng::seed_from_u64(2);
    let mut refused = 0;
    let attempts = super::short_or_thorough(600, 6_000);
    for _ in 0..attempts {
        let mut bad = good.clone();
        for _ in 0..rng.random_range(1..4) {
            let at = rng.random_range(PREFIX_BYTES..bad.len());
            bad[at] = match rng.random_range(0..3) {
                0 => bad[at] ^ (1 << rng.random_range(0..8)),
                1 => 0xff,
                _ => rng.random(),
            };
        }

        match Machine::thaw(&bad) {
            Ok(mut machine) => {
                assert_eq!(machine.audit(), Ok(()));
                machine.apply(1, &entry(10_000, [acquire(session(1), "lock/1", 5)]));
                machine.apply(1, &entry(1 << 40, []));
                assert_eq!(machine.audit(), Ok(()));
            }
            Err(_) => refused += 1,
        }
    }
    assert!(refused > attempts / 12, "only {refused} were refused");

    for _ in 0..2_000 {
        let mut made_up = good[..PREFIX_BYTES].to_vec();
        made_up.extend((0..rng.random_range(0..200)).map(|_| rng.random::<u8>()));
        // This must not panic.
        drop(Machine::thaw(&made_up));
    }
}

/// A backup does not contain the fencing tokens, revisions and epochs that were issued after it,
/// but resources and clients have seen them.
///
/// The test restores two backups repeatedly. The wall clock is wrong at the first restore, and at
/// all restores of the second backup.
#[test]
fn restored_cluster_uses_no_fence_revision_or_epoch_twice() {
    let ring = RingName::parse("r").unwrap();
    let join = |weight| {
        Op::Ring(RingOp::Join {
            ring: ring.clone(),
            member: MemberName::parse("m").unwrap(),
            session: session(900),
            weight: Weight::parse(weight).unwrap(),
            addresses: Addresses::default(),
        })
    };

    let numbers = |machine: &Machine| {
        let table = machine.ring(&ring).view().table;
        let ring = table.epoch();
        let slot = table.slot_epoch(0);
        // New rings start above this epoch.
        let deleted = machine.rings.deleted_epoch;
        [
            machine.fence_counter.last(),
            machine.revision(),
            ring,
            slot,
            deleted,
        ]
    };

    let mut machine = busy(40);
    machine.apply(1, &entry(20, [open(session(900), 600_000), join(1)]));
    let mut backup = bytes(&machine);
    for seconds in [0, 60_000_000, 60_000_001, 5, 6, 7] {
        let wall_ms = (limits::NUMBERS_SINCE_S + seconds) * 1000;
        if seconds == 5 {
            backup = bytes(&machine);
        }

        let alone = |n: u128| acquire_one_lease(session(500 + n), &std::format!("new/{n}"), 0);
        // The restore loses these operations, because the backup is older.
        let lost = (0..100).map(alone).chain([join(2)]);
        machine.apply(1, &entry(20, lost));
        let used = numbers(&machine);

        machine = Machine::thaw(&backup).unwrap();
        machine.skip_numbers(wall_ms);
        let start = numbers(&machine);
        let are_new = used.iter().zip(&start).all(|(used, start)| used < start);
        assert!(are_new, "{used:?} were used, {start:?} are the new ones");
        assert_eq!(machine.audit(), Ok(()));
    }
}

#[test]
fn errors_distinguish_other_files_and_versions() {
    let good = bytes(&Machine::new());
    let reason = |bytes: &[u8]| Machine::thaw(bytes).unwrap_err().reason;
    assert_eq!(reason(b"something else"), "not a lockring snapshot");
    let mut newer = good.clone();
    newer[8] += 1;
    assert_eq!(reason(&newer), "unsupported snapshot version");
    assert_eq!(reason(&good[..good.len() - 1]), "a row cannot be decoded");
}
