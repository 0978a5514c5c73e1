//! Tests of the audit. Each test corrupts the state and checks that the audit reports the
//! inconsistency. `I1` to `I17` are the invariants in `core/README.md`.

use std::boxed::Box;
use std::string::String;

use super::{acquire, acquire_any, acquire_one_lease, bytes, entry, lock, open, save, session};
use crate::deadlines::DeadlineKind;
use crate::lock::{FullLock, Lease, Lock};
use crate::session::State;
use crate::*;

/// Session `s1` holds `db` with fencing token 1, and `s2` waits for `db` until 700. `s3` is a
/// single-lease session that holds `one` with fencing token 2.
///
/// The waiter of `s2` has ticket 4, because the fourth operation adds it.
fn machine() -> Machine {
    let mut machine = Machine::new();
    let ops = [
        open(session(1), 10_000),
        open(session(2), 10_000),
        acquire(session(1), "db", 0),
        acquire(session(2), "db", 600),
        acquire_one_lease(session(3), "one", 0),
    ];
    machine.apply(1, &entry(100, ops));
    assert_eq!(machine.audit(), Ok(()));
    machine
}

/// The violation that the audit finds after this change.
fn found(change: impl Fn(&mut Machine)) -> String {
    let mut machine = machine();
    change(&mut machine);
    machine.audit().expect_err("the state is inconsistent")
}

fn change_lease(machine: &mut Machine, change: impl Fn(&mut Lease)) {
    machine
        .locks
        .change(&lock("db"), |row| change(&mut row.leases[0]));
}

/// Turns `s3` into an ordinary session, so that the audit does not report its missing lease before
/// the violation under test.
fn keep_s3_without_lease(machine: &mut Machine) {
    machine.sessions.row_mut(session(3)).unwrap().state = State::Open;
}

/// A violation that the audit must find, and a change of the state that causes it.
type Case = (&'static str, Box<dyn Fn(&mut Machine)>);

fn check_each<const N: usize>(cases: [Case; N]) {
    for (expected, change) in cases {
        let found = found(change);
        assert!(found.contains(expected), "{expected}: {found}");
    }
}

#[test]
fn audit_finds_inconsistent_rows() {
    check_each([
        (
            "I2: two leases have one fence",
            Box::new(|m| {
                change_lease(m, |lease| lease.fence = Fence::claimed(2));
            }),
        ),
        (
            "I2: its fence was never granted",
            Box::new(|m| {
                change_lease(m, |lease| lease.fence = Fence::claimed(9));
            }),
        ),
        (
            "I3: its holder has no session",
            Box::new(|m| {
                change_lease(m, |lease| lease.session = session(9));
            }),
        ),
        (
            "I5: a holder waits for it",
            Box::new(|m| {
                change_lease(m, |lease| lease.session = session(2));
            }),
        ),
        (
            "I6: it was granted in the future",
            Box::new(|m| {
                change_lease(m, |lease| lease.set_since(ClusterTime(101)));
            }),
        ),
        (
            "I13: its queue is not in the order",
            Box::new(|m| {
                let late = acquire_one_lease(session(4), "db", 900);
                m.apply(1, &entry(100, [late]));
                m.locks.waiter_mut(&lock("db"), 6).unwrap().since = ClusterTime(99);
            }),
        ),
        (
            "I3: it has lost the lease that it was opened for",
            Box::new(|m| {
                m.sessions.row_mut(session(3)).unwrap().state = State::Holding(lock("db"));
            }),
        ),
    ]);
}

#[test]
fn audit_finds_inconsistent_indexes() {
    check_each([
        (
            "I4: an index of the locks is wrong",
            Box::new(|m| {
                m.locks
                    .change(&lock("one"), |row| row.leases[0].session = session(1));
                keep_s3_without_lease(m);
            }),
        ),
        (
            "I4: an index of the locks is wrong",
            Box::new(|m| {
                m.locks.rows.remove(&lock("one")).unwrap();
                keep_s3_without_lease(m);
            }),
        ),
        (
            "a deadline is missing or left over: (ClusterTime(",
            Box::new(|m| {
                m.deadlines
                    .remove(ClusterTime(700), DeadlineKind::Wait(4, lock("db")));
            }),
        ),
        (
            "a deadline is missing or left over: (ClusterTime(",
            Box::new(|m| {
                m.deadlines
                    .remove(ClusterTime(10_100), DeadlineKind::Session(session(1)));
            }),
        ),
        (
            "the leases or waits of a session are miscounted",
            Box::new(|m| {
                m.sessions.row_mut(session(1)).unwrap().leases = 2;
            }),
        ),
    ]);
}

/// Extends the state of [`machine`]: `s1` and `s2` hold revoked shared leases on `doc`, the lease
/// on `short` reaches its `max_hold_ms` at 5100, and `lost` is delayed until 1100.
fn rich() -> Machine {
    let mut machine = machine();
    let s1 = session(1);
    let s2 = session(2);
    let with = |id, name: &str, mode, wait_ms, max_hold_ms| {
        Op::Acquire(Acquire {
            by: Acquirer::Session(id),
            lock: lock(name),
            mode,
            wait_ms,
            max_hold_ms,
            value: String::new(),
            reclaim: false,
            arrived: None,
            any: None,
        })
    };

    let reason = Reason::parse("why").unwrap();
    let mut with_delay = super::new_session(session(7), 10_000);
    with_delay.lock_delay_ms = 1_000;
    let ops = [
        with(s1, "doc", Mode::Shared, 0, None),
        with(s2, "doc", Mode::Shared, 0, None),
        with(s1, "short", Mode::Exclusive, 0, Some(5_000)),
        Op::Open(with_delay),
        with(session(7), "lost", Mode::Exclusive, 0, None),
        Op::EndSession(EndSession {
            session: session(7),
            reason: reason.clone(),
        }),
        Op::Revoke(Revoke {
            lock: lock("doc"),
            reason,
            deadline_ms: 700,
            fence: None,
        }),
    ];

    machine.apply(1, &entry(100, ops));
    assert_eq!(machine.audit(), Ok(()));
    machine
}

/// Changes the state of [`rich`], and checks that the audit finds this violation.
fn in_rich(expected: &str, change: impl Fn(&mut Machine)) {
    let mut machine = rich();
    change(&mut machine);
    let found = machine.audit().expect_err("the state is inconsistent");
    assert!(found.contains(expected), "{expected}: {found}");
}

#[test]
fn audit_finds_inconsistent_locks() {
    let db = lock("db");
    let doc = lock("doc");

    in_rich("I1: incompatible leases coexist", |m| {
        m.locks.change(&doc, |row| {
            row.leases[1].change(|extras| extras.mode = Mode::Exclusive)
        });
    });

    in_rich("I1: incompatible leases coexist", |m| {
        let permits = Mode::Permits { permits: 2, of: 3 };
        let leases = |row: &mut FullLock| {
            row.leases
                .iter_mut()
                .for_each(|l| l.change(|extras| extras.mode = permits))
        };
        m.locks.change(&doc, leases);
    });

    in_rich("a lease has an invalid mode", |m| {
        let mode = Mode::Permits { permits: 0, of: 3 };
        m.locks
            .change(&db, |row| row.leases[0].change(|extras| extras.mode = mode));
    });

    in_rich("I13: it could be granted to its next waiter", |m| {
        m.locks.change(&db, |row| row.leases.clear());
    });

    in_rich("a revoked lease has no end", |m| {
        m.locks.change(&doc, |row| {
            row.leases[0].change(|extras| extras.hold_until = None)
        });
    });

    in_rich("I4: an index of the locks is wrong", |m| {
        m.locks.change(&doc, |row| {
            row.leases[0].change(|extras| extras.revoked = None)
        });
    });

    in_rich("I4: it is not in its most compact form", |m| {
        let row = Lock::Full(FullLock::default().into());
        m.locks.rows.insert(lock("nothing"), row);
    });
}

#[test]
fn audit_finds_wrong_permit_indexes() {
    let permits = |permits| Mode::Permits { permits, of: 4 };
    for (expected, mode, indexes) in [
        ("I14: two leases have one", permits(1), [Some(1), Some(1)]),
        ("I14: an index is not below", permits(1), [Some(0), Some(4)]),
        ("one permit has no index", permits(1), [Some(0), None]),
        ("this mode has an index", permits(2), [None, Some(0)]),
        ("this mode has an index", Mode::Shared, [None, Some(0)]),
        // The leases are valid, but were changed without updating the tally.
        ("permits is wrong", permits(1), [Some(0), Some(1)]),
    ] {
        in_rich(expected, |m| {
            m.locks.change(&lock("doc"), |row| {
                for (lease, index) in row.leases.iter_mut().zip(indexes) {
                    lease.change(|extras| {
                        extras.mode = mode;
                        extras.index = index;
                    });
                }
            });
        });
    }
}

#[test]
fn audit_finds_missing_deadlines() {
    let short = lock("short");
    in_rich(
        "a deadline is missing or left over: (ClusterTime(5100), Hold",
        |m| {
            let fence = m.locks.get(&short).unwrap().highest_fence().unwrap();
            let kind = DeadlineKind::Hold(fence, short.clone());
            m.deadlines.remove(ClusterTime(5_100), kind);
        },
    );
    in_rich(
        "a deadline is missing or left over: (ClusterTime(1100), Delay",
        |m| {
            let kind = DeadlineKind::Delay(lock("lost"));
            m.deadlines.remove(ClusterTime(1_100), kind);
        },
    );
}

/// A cluster that loaded such a snapshot would reuse old fencing tokens (I2).
#[test]
fn snapshot_without_its_highest_fence_is_refused() {
    let mut machine = machine();
    machine.fence_counter = crate::fence::FenceCounter::default();
    let thawed = Machine::thaw(&bytes(&machine));
    assert_eq!(thawed.unwrap_err().reason, "the tables are inconsistent");
}

#[test]
fn wrong_reclaimable_sessions_are_found() {
    let mark = |nth| {
        move |machine: &mut Machine| {
            machine
                .sessions
                .row_mut(session(nth))
                .unwrap()
                .is_reclaimable = true;
        }
    };
    check_each([
        ("I15", Box::new(mark(1))),
        ("an index of the sessions is wrong", Box::new(mark(3))),
    ]);
}

#[test]
fn audit_finds_inconsistent_checkpoints() {
    let changed = |change: fn(&mut Checkpoint)| {
        Box::new(move |m: &mut Machine| {
            m.apply(
                1,
                &entry(200, [Op::SaveCheckpoint(save(m, "one", Some("1")))]),
            );
            let mut checkpoint = m.checkpoint(&lock("one")).unwrap().clone();
            change(&mut checkpoint);
            m.checkpoints.rows.insert(lock("one"), checkpoint);
        })
    };
    check_each([
        (
            "I16: a checkpoint's fence was never",
            changed(|it| it.fence = Fence::claimed(9)),
        ),
        (
            "I16: a checkpoint was written in the future",
            changed(|it| it.version += 1),
        ),
        (
            "I16: a checkpoint was not written by",
            changed(|it| it.fence = Fence::claimed(1)),
        ),
        (
            "I16: a deletion or a tag has outlived its lease",
            Box::new(|m| {
                m.checkpoints.deletions.insert(Fence::claimed(9), 1);
            }),
        ),
    ]);
}

#[test]
fn audit_finds_waiters_of_a_list_that_differ() {
    let found = found(|m| {
        let id = session(4);
        m.apply(
            1,
            &entry(
                100,
                [open(id, 10_000), acquire_any(id, &["one", "db"], 600)],
            ),
        );
        let ticket = m.locks.wait_of(id, &lock("db")).unwrap().1.ticket;
        m.locks
            .waiter_mut(&lock("db"), ticket)
            .unwrap()
            .spec
            .max_hold_ms = Some(1);
    });
    assert!(found.contains("I17"), "{found}");
}
