//! Tests of the limits in `limits.rs` that the scripts in `core/tests/scripts` cannot reach.

use std::string::String;
use std::time::Instant;
use std::vec::Vec;

use super::{
    acquire, acquire_any, acquire_one_lease, apply_one, bytes, entry, lock, open, release, session,
};
use crate::*;

#[test]
fn oldest_ended_sessions_are_forgotten() {
    let most = limits::ENDED_SESSIONS_MAX as u128;
    let mut machine = Machine::new();
    for number in 1..=most + 1 {
        let id = session(number);
        machine.apply(1, &entry(0, [open(id, 500), Op::Close(Close::done(id))]));
    }
    assert_eq!(
        machine.session(session(1)),
        Err(SessionEndCause::NeverExisted)
    );
    assert_eq!(machine.session(session(2)), Err(SessionEndCause::Closed));
    assert_eq!(
        machine.session(session(most + 1)),
        Err(SessionEndCause::Closed)
    );
    assert_eq!(machine.audit(), Ok(()));
    let thawed = Machine::thaw(&bytes(&machine)).unwrap();
    assert_eq!(
        thawed.session(session(1)),
        Err(SessionEndCause::NeverExisted)
    );
    assert_eq!(thawed.session(session(2)), Err(SessionEndCause::Closed));
}

/// Applies entries without commands until nothing is due, and returns how many it took.
fn settle(machine: &mut Machine) -> usize {
    let at = machine.clock().0;
    let mut entries = 0;
    while machine.next_deadline().is_some_and(|next| next.0 <= at) {
        let applied = machine.apply(1, &entry(at, []));
        // In these tests, each unit of the cleanup budget causes at most three events: for example,
        // the end of a session, the end of its lease, and the next grant of the lock.
        assert!(applied.events.len() <= 3 * limits::ENDED_PER_ENTRY_MAX);
        assert_eq!(machine.audit(), Ok(()));
        entries += 1;
    }
    entries
}

#[test]
fn closing_a_large_session_is_spread_over_several_entries() {
    let slice = limits::ENDED_PER_ENTRY_MAX;
    let large = session(1);
    let other = session(2);
    let mut machine = Machine::new();
    machine.apply(1, &entry(0, [open(large, 60_000), open(other, 60_000)]));

    let name = |number: usize| std::format!("lock/{number:06}");
    let numbers: Vec<_> = (0..3 * slice).collect();
    for some in numbers.chunks(slice) {
        let acquires = some.iter().map(|n| acquire(large, &name(*n), 0));
        machine.apply(1, &entry(0, acquires));
    }
    let last = name(3 * slice - 1);
    machine.apply(1, &entry(0, [acquire(other, &last, 5_000)]));

    let reply = apply_one(&mut machine, 1, 1, Op::Close(Close::done(large)));
    let Outcome::Closed { released, .. } = reply.outcome else {
        panic!("the session was alive");
    };
    assert_eq!(released.len(), limits::LISTED_MAX);
    assert_eq!(machine.session(large), Err(SessionEndCause::Closed));
    assert_eq!(machine.counts().leases, 2 * slice);
    assert_eq!(machine.audit(), Ok(()));
    assert!(
        machine
            .lock(&lock(&last))
            .is_some_and(|view| view.queue_total == 1)
    );

    // The remaining leases are treated as held, including after a snapshot is loaded. A command for
    // one of these locks first removes the ended lease.
    machine = Machine::thaw(&bytes(&machine)).unwrap();
    let free = apply_one(&mut machine, 1, 2, acquire(other, &name(2 * slice), 0));
    assert!(matches!(free.outcome, Outcome::Granted(_)), "{free:?}");

    // The entry that closed the session and the entry with this request each removed a third of the
    // leases, so one more entry completes the cleanup.
    assert_eq!(settle(&mut machine), 1);
    let granted = machine.lease(other, &lock(&last));
    assert!(granted.is_some(), "the lock is granted to its waiter");
    assert_eq!(machine.counts().leases, 2);
    assert_eq!(machine.counts().sessions, 1);
}

/// Returns a machine in which session 1 holds as many locks as fit into a list, and many other
/// sessions wait for any of them.
fn waiting_for_long_lists(ttl_ms: u64, wait_ms: u64) -> Machine {
    let names = (0..limits::LOCKS_PER_ACQUIRE_MAX).map(|nth| std::format!("shard/{nth}"));
    let names: Vec<String> = names.collect();
    let mut machine = Machine::new();
    machine.apply(1, &entry(0, [open(session(1), 60_000)]));
    machine.apply(
        1,
        &entry(0, names.iter().map(|it| acquire(session(1), it, 0))),
    );
    for number in 0..4 * limits::ENDED_PER_ENTRY_MAX / names.len() {
        let id = session(2 + number as u128);
        machine.apply(
            1,
            &entry(0, [open(id, ttl_ms), acquire_any(id, &names, wait_ms)]),
        );
    }
    machine
}

#[test]
fn leaving_the_queues_of_long_lists_is_spread_over_several_entries() {
    let ends = [
        (60_000, 1_000, None),
        (1_000, 50_000, None),
        (60_000, 50_000, Some(Op::Close(Close::done(session(1))))),
    ];
    for (ttl_ms, wait_ms, op) in ends {
        let mut machine = waiting_for_long_lists(ttl_ms, wait_ms);
        let applied = machine.apply(1, &entry(1_000, op));
        assert!(applied.events.len() <= 3 * limits::ENDED_PER_ENTRY_MAX);
        assert!(settle(&mut machine) > 0);
        assert_eq!(
            machine
                .lock(&lock("shard/0"))
                .map_or(0, |it| it.queue_total),
            0
        );
    }
}

#[test]
fn sessions_that_expire_together_end_in_several_entries() {
    let count = 2 * limits::ENDED_PER_ENTRY_MAX as u128;
    let ids: Vec<_> = (1..=count).map(session).collect();
    let mut machine = Machine::new();
    for some in ids.chunks(4096) {
        let one_lease = |id: &SessionId| acquire_one_lease(*id, &std::format!("{id}"), 0);
        machine.apply(1, &entry(0, some.iter().map(one_lease)));
    }

    let last = *ids.last().unwrap();
    let renew = Op::Renew(Renew {
        sessions: Vec::from([last]),
    });
    // Temporarily disable the handling of expirations at the start of each entry.
    machine.bounds.expired_per_entry = 0;
    let renewed = machine.apply(1, &entry(10_000, [renew]));
    let gone = Vec::from([(last, Renewal::Gone(SessionEndCause::Expired))]);
    assert_eq!(renewed.replies[0].outcome, Outcome::Renewed(gone));

    // A request for the lock of an expired session ends this session first.
    let name = std::format!("{last}");
    let taken = apply_one(
        &mut machine,
        10_000,
        1,
        acquire_one_lease(session(0), &name, 0),
    );
    assert!(matches!(taken.outcome, Outcome::Granted(_)), "{taken:?}");

    machine.bounds.expired_per_entry = limits::EXPIRED_PER_ENTRY;
    // The last session has already ended. Each remaining session uses two units of the budget: one
    // for the session and one for its lease.
    let to_end = 2 * (ids.len() - 1);
    let entries = to_end.div_ceil(limits::EXPIRED_PER_ENTRY);
    assert_eq!(settle(&mut machine), entries);
    assert_eq!(machine.counts().sessions, 1);
}

/// An entry must scan the holders of a lock once, not once per command, which would take seconds.
#[test]
fn commands_for_a_lock_with_many_holders_are_fast_while_sessions_expire() {
    let mut machine = Machine::new();
    let shared = |number| {
        Op::Acquire(Acquire {
            by: Acquirer::OneLease(super::new_session(session(number), 60_000)),
            lock: lock("db"),
            mode: Mode::Shared,
            wait_ms: 0,
            max_hold_ms: None,
            value: String::new(),
            reclaim: false,
            arrived: None,
            any: None,
        })
    };
    let holders = limits::HOLDERS_PER_LOCK_MAX as u128;
    machine.apply(1, &entry(0, (1..=holders).map(shared)));
    machine.apply(1, &entry(0, [open(session(0), 500)]));
    // Keep the expired session pending, so that every command checks for expirations.
    machine.bounds.expired_per_entry = 0;
    let mut time_of = |commands| {
        let stale = release(session(1), "db", 0);
        let entry = entry(500, std::iter::repeat_n(stale, commands));
        let begun = Instant::now();
        machine.apply(1, &entry);
        begun.elapsed()
    };
    let one = time_of(1);
    let many = time_of(4_000);
    assert!(many < 1_000 * one, "one: {one:?}, 4000: {many:?}");
}

#[test]
fn refusals_stay_small_however_many_holders_there_are() {
    let mut machine = Machine::new();
    for number in 1..=100 {
        let mut new = super::new_session(session(number), 60_000);
        new.owner = Owner::parse(&"o".repeat(limits::OWNER_BYTES_MAX)).unwrap();
        let shared = Op::Acquire(Acquire {
            by: Acquirer::OneLease(new),
            lock: lock("db"),
            mode: Mode::Shared,
            wait_ms: 0,
            max_hold_ms: None,
            value: "v".repeat(if number < 50 {
                1
            } else {
                limits::VALUE_BYTES_MAX
            }),
            reclaim: false,
            arrived: None,
            any: None,
        });
        machine.apply(1, &entry(0, [shared]));
    }

    let listed = |machine: &mut Machine, request| {
        let held = apply_one(
            machine,
            0,
            request,
            acquire_one_lease(session(200), "db", 0),
        );
        match held.outcome {
            Outcome::Refused(Refusal::Held { holders, .. }) => holders.len(),
            other => panic!("the lock is held: {other:?}"),
        }
    };

    // A holder with a short value uses 193 bytes, and the list is limited to 1024 bytes.
    assert_eq!(listed(&mut machine, 1), 5);

    for number in 1..50 {
        machine.apply(
            1,
            &entry(0, [super::release(session(number), "db", number as u64)]),
        );
    }
    // A holder with a long value exceeds 1024 bytes, but the list always includes one holder.
    assert_eq!(listed(&mut machine, 2), 1);
    assert_eq!(machine.lock(&lock("db")).unwrap().holders.len(), 51);
}

#[test]
fn closed_sessions_do_not_displace_the_cause_of_a_loss() {
    let most = limits::ENDED_SESSIONS_MAX as u128;
    let mut machine = Machine::new();
    let end = |machine: &mut Machine, numbers, cause| {
        for session in Iterator::map(numbers, session) {
            let ops = [open(session, 500), Op::Close(Close { session, cause })];
            let level = level::CURRENT;
            machine.apply(
                1,
                &Entry {
                    level,
                    ..entry(0, ops)
                },
            );
        }
        assert_eq!(machine.audit(), Ok(()));
        *machine = Machine::thaw(&bytes(machine)).unwrap();
    };

    end(&mut machine, 0..most, CloseCause::Died);
    end(&mut machine, most..3 * most, CloseCause::Done);
    let cause = |number| machine.session(session(number)).unwrap_err();
    assert_eq!(cause(most / 2 - 1), SessionEndCause::NeverExisted);
    assert_eq!(cause(most / 2), SessionEndCause::Died);
    assert_eq!(
        cause(3 * most - most / 2 - 1),
        SessionEndCause::NeverExisted
    );
    assert_eq!(cause(3 * most - most / 2), SessionEndCause::Closed);
}

#[test]
fn closed_sessions_displace_neither_a_cancellation_nor_a_break() {
    let mut machine = Machine::new();
    let mut apply = |ops: &[Op]| {
        let entry = Entry {
            level: level::CURRENT,
            ..entry(0, ops.to_vec())
        };
        machine.apply(1, &entry).replies.pop().unwrap().outcome
    };
    let close = |number| Op::Close(Close::done(session(number)));
    let break_lock = Op::Break(Break {
        lock: lock("db"),
        reason: Reason::parse("stuck").unwrap(),
        fence: None,
    });
    apply(&[
        open(session(1), 500),
        acquire(session(1), "db", 0),
        break_lock,
        close(1),
        close(2),
    ]);
    for number in 3..3 + 2 * limits::ENDED_SESSIONS_MAX as u128 {
        apply(&[open(session(number), 500), close(number)]);
    }

    let broken = Refusal::SessionGone {
        session: session(1),
        cause: SessionEndCause::Closed,
        broken: Some(Fence::claimed(1)),
    };
    assert_eq!(apply(&[close(1)]), Outcome::Refused(broken));
    let late = apply(&[open(session(2), 500)]);
    assert_eq!(late, Outcome::Refused(Refusal::RequestIdReused));
}
