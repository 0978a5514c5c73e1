//! Tests the checks in `machine/safety.rs` and the clock check, using deliberately broken admission
//! logic or state.
//!
//! The comparison with the naive model verifies separately that these checks never reject a correct
//! grant.

use std::vec;

use super::*;
use crate::fence::FenceCounter;
use crate::lock::FullLock;
use crate::planted::{ON_THREAD, Plant};

const fn permits(permits: u32, of: u32) -> Mode {
    Mode::Permits { permits, of }
}

fn acquire_in(mode: Mode, number: u128, wait_ms: u64) -> Op {
    Op::Acquire(Acquire {
        by: Acquirer::Session(session(number)),
        lock: lock("a"),
        mode,
        wait_ms,
        max_hold_ms: None,
        value: String::new(),
        reclaim: false,
        arrived: None,
        any: None,
    })
}

/// Creates a state machine with sessions 1 to 4. Starting with session 1, one session per element
/// of `modes` holds the lock `a` in that mode.
fn held_in(modes: &[Mode]) -> Machine {
    let mut machine = Machine::new();
    let opens = (1..=4).map(|number| open(session(number), 60_000));
    let acquires = (1..)
        .zip(modes)
        .map(|(nth, mode)| acquire_in(*mode, nth, 0));
    machine.apply(1, &entry(0, opens.chain(acquires)));
    assert_eq!(machine.counts().leases, modes.len());
    machine
}

/// Asserts that the operation is refused because of this violation, and has no effect.
#[track_caller]
fn assert_refused(machine: &mut Machine, op: Op, violation: Violation) {
    let before = (machine.counts(), machine.fence_counter.last());
    let applied = machine.apply(1, &entry(0, [op]));
    let refusal = Refusal::InvariantViolated { lock: lock("a") };
    assert_eq!(applied.replies[0].outcome, Outcome::Refused(refusal));
    assert_eq!(applied.violations, [violation]);
    assert_eq!(applied.events, []);
    assert_eq!((machine.counts(), machine.fence_counter.last()), before);
}

fn incompatible(mode: Mode) -> Violation {
    let lock = lock("a");
    Violation::IncompatibleGrant { lock, mode }
}

#[test]
fn incompatible_grant_is_refused_although_it_was_admitted() {
    use Mode::{Exclusive, Shared};

    ON_THREAD.set(Some(Plant::AdmitsEveryone));
    for (held, mode) in [
        (vec![Exclusive], Exclusive),
        (vec![Exclusive], Shared),
        (vec![Exclusive], permits(1, 9)),
        (vec![Shared, Shared], Exclusive),
        (vec![Shared, Shared], permits(1, 9)),
        (vec![permits(1, 9)], Exclusive),
        (vec![permits(1, 9)], Shared),
        (vec![permits(1, 9), permits(1, 9)], permits(1, 2)),
        (vec![permits(1, 3), permits(1, 9)], permits(2, 9)),
    ] {
        let mut machine = held_in(&held);
        assert_refused(&mut machine, acquire_in(mode, 4, 0), incompatible(mode));
        assert_eq!(machine.audit(), Ok(()));
    }
}

#[test]
fn refused_grant_opens_no_session_and_grants_no_other_lock() {
    ON_THREAD.set(Some(Plant::AdmitsEveryone));
    let mode = Mode::Exclusive;
    let mut machine = held_in(&[mode]);
    let one_lease = acquire_one_lease(session(9), "a", 0);
    assert_refused(&mut machine, one_lease, incompatible(mode));

    // The free lock `0` sorts first, so it would be granted first.
    let want = |name| Want {
        lock: lock(name),
        mode,
    };
    let all = Op::AcquireAll(AcquireAll {
        session: session(2),
        wants: Wants::parse(vec![want("0"), want("a")]).unwrap(),
        max_hold_ms: None,
        open: None,
    });
    assert_refused(&mut machine, all, incompatible(mode));
}

#[test]
fn wrongly_admitted_waiter_stays_queued_until_the_lock_is_free() {
    let mut machine = held_in(&[Mode::Shared, Mode::Shared]);
    machine.apply(1, &entry(0, [acquire_in(Mode::Exclusive, 3, 30_000)]));

    ON_THREAD.set(Some(Plant::AdmitsEveryone));
    let applied = machine.apply(1, &entry(0, [release(session(1), "a", 1)]));
    assert_eq!(applied.violations, [incompatible(Mode::Exclusive)]);
    assert_eq!((machine.counts().leases, machine.counts().waiters), (1, 1));
    // Nothing is due, so the leader does not write entries in a loop.
    assert_eq!(machine.next_deadline(), Some(ClusterTime(30_000)));

    // A node can restart from a snapshot of this state, and continues like the other replicas.
    let mut restarted = Machine::thaw(&bytes(&machine)).unwrap();
    let last_release = entry(0, [release(session(2), "a", 2)]);
    let applied = machine.apply(1, &last_release);
    assert_eq!(restarted.apply(1, &last_release), applied);
    assert_eq!(applied.violations, []);
    assert!(machine.lease(session(3), &lock("a")).is_some());
}

#[test]
fn large_semaphore_is_not_overbooked_even_if_its_tally_is_wrong() {
    let mode = permits(1, 300);
    let mut machine = Machine::new();
    let opens = (1..=301).map(|number| open(session(number), 60_000));
    let acquires = (1..=300).map(|number| acquire_in(mode, number, 0));
    machine.apply(1, &entry(0, opens.chain(acquires)));
    assert_eq!(machine.counts().leases, 300);

    ON_THREAD.set(Some(Plant::AdmitsEveryone));
    let larger = permits(1, 400);
    for mode in [mode, larger, Mode::Shared, Mode::Exclusive] {
        assert_refused(&mut machine, acquire_in(mode, 301, 0), incompatible(mode));
    }

    ON_THREAD.set(None);
    let forget_a_holder = |row: &mut FullLock| row.tally.remove(mode, Some(7));
    machine.locks.change(&lock("a"), forget_a_holder);
    assert_refused(&mut machine, acquire_in(mode, 301, 0), incompatible(mode));
}

#[test]
fn grant_is_refused_if_its_index_is_in_use() {
    let mode = permits(1, 4);
    let mut machine = held_in(&[mode, mode]);
    machine
        .locks
        .change(&lock("a"), |row| row.tally.remove(mode, Some(1)));
    assert_refused(&mut machine, acquire_in(mode, 3, 0), incompatible(mode));
}

/// The planted bug bypasses the check before the grant.
#[test]
fn audit_finds_an_index_that_was_granted_twice() {
    ON_THREAD.set(Some(Plant::IndexFromHolderCount));
    let mode = permits(1, 4);
    let mut machine = held_in(&[mode, mode]);
    let ops = [release(session(1), "a", 1), acquire_in(mode, 3, 0)];
    machine.apply(1, &entry(0, ops));
    let found = machine.audit().unwrap_err();
    assert_eq!(found, "lock a: I14: two leases have one index");
}

fn regression(fence: u64, highest: u64) -> Violation {
    Violation::FenceRegression {
        lock: lock("a"),
        fence: Fence::claimed(fence),
        highest: Fence::claimed(highest),
    }
}

#[test]
fn grant_is_refused_if_its_fence_is_not_the_highest() {
    let mut machine = held_in(&[Mode::Shared, Mode::Shared]);
    machine.fence_counter = FenceCounter::at(1);
    let shared = acquire_in(Mode::Shared, 3, 0);
    assert_refused(&mut machine, shared, regression(2, 2));
}

#[test]
fn key_does_not_change_its_holder_if_the_fence_is_not_the_highest() {
    let set = |machine: &Machine, value: &str| {
        let step = KeyStep {
            lock: lock("a"),
            seen: machine.key(&lock("a")).map(|key| key.version),
            change: Some(KeyChange::Set {
                ttl: None,
                value: value.into(),
                changes_holder: true,
            }),
        };
        Op::Keys(Keys {
            session: session(1),
            owner: Owner::default(),
            token_id: TokenId::default(),
            steps: KeySteps::parse(vec![step]).unwrap(),
            messages: vec![],
            is_high_priority: false,
        })
    };
    let mut machine = Machine::new();
    machine.apply(1, &entry(0, [set(&machine, "first")]));
    machine.fence_counter = FenceCounter::at(0);

    let other_holder = set(&machine, "second");
    assert_refused(&mut machine, other_holder, regression(1, 1));
    let renewal = machine.apply(1, &entry(0, [set(&machine, "first")]));
    assert_eq!(renewal.replies[0].outcome, Outcome::KeysChanged);
}

#[test]
fn entry_from_before_the_clock_is_reported_and_still_applied() {
    let mut machine = Machine::new();
    machine.apply(1, &entry(500, []));
    assert_eq!(machine.apply(1, &entry(500, [])).violations, []);
    // The stamp of a deposed leader is legitimately old, and its entry is ignored.
    assert_eq!(machine.apply(2, &entry(100, [])).violations, []);

    let applied = machine.apply(1, &entry(499, [open(session(1), 1_000)]));
    let regression = Violation::ClockRegression {
        at: ClusterTime(499),
        clock: ClusterTime(500),
    };
    assert_eq!(applied.violations, [regression]);
    assert_eq!(machine.next_deadline(), Some(ClusterTime(1_500)));
}
