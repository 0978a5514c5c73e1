//! Tests of deduplication. A retried request has one effect and one outcome, and is rejected once
//! its outcome may have been evicted.

use std::format;
use std::ops::Range;
use std::vec::Vec;

use super::{acquire, acquire_one_lease, bytes, entry, lock, open, release, session};
use crate::*;

/// A client request: its ID, the highest revision that the client had seen before the first
/// attempt, and its operation.
#[derive(Clone)]
struct Sent {
    request: Request,
    op: Op,
}

fn call(machine: &Machine, id: u128, op: Op) -> Sent {
    let request = Request {
        id: RequestId::from_bits(id),
        seen: machine.revision(),
        call: 1,
    };
    Sent { request, op }
}

/// Applies one attempt of a request. `number` becomes [`Request::call`]. Pass the previous number
/// to simulate a retry by the node, or a new number to simulate a retry by the client.
fn attempt(machine: &mut Machine, at: u64, number: u64, sent: &Sent) -> Reply {
    let request = Request {
        call: number,
        ..sent.request
    };
    let command = Command {
        request: Some(request),
        quotas: None,
        op: sent.op.clone(),
    };
    let entry = Entry {
        commands: Vec::from([command]),
        ..entry(at, [])
    };
    machine.apply(1, &entry).replies.remove(0)
}

fn granted(outcome: &Outcome) -> &Grant {
    match outcome {
        Outcome::Granted(grant) => grant,
        other => panic!("not granted: {other:?}"),
    }
}

#[test]
fn delayed_duplicate_of_an_acquire_does_not_take_the_lock_again() {
    let mut machine = Machine::new();
    let job = call(&machine, 1, acquire_one_lease(session(1), "job", 0));
    let first = attempt(&mut machine, 0, 1, &job);
    let fence = granted(&first.outcome).fence;
    machine.apply(1, &entry(5, [release(session(1), "job", fence.number())]));
    assert_eq!(machine.lock(&lock("job")), None);

    // The node generates a different session ID for each attempt.
    let duplicate = Sent {
        op: acquire_one_lease(session(2), "job", 0),
        ..job
    };
    let late = attempt(&mut machine, 9, 2, &duplicate);
    let gone = Refusal::session_gone(session(1), SessionEndCause::Closed);
    assert_eq!(late.outcome, Outcome::Refused(gone));
    assert_eq!(machine.lock(&lock("job")), None);
    assert_eq!(machine.counts().sessions, 0);
}

#[test]
fn duplicate_of_a_wait_that_an_operator_ended_does_not_wait_again() {
    let mut machine = Machine::new();
    machine.apply(1, &entry(0, [acquire_one_lease(session(1), "job", 0)]));
    let waits = call(&machine, 1, acquire_one_lease(session(2), "job", 5_000));
    attempt(&mut machine, 0, 1, &waits);
    let reason = Reason::parse("test").unwrap();
    let end = Op::EndSession(EndSession {
        session: session(2),
        reason,
    });
    machine.apply(1, &entry(1, [end]));
    let late = attempt(&mut machine, 2, 2, &waits);
    let gone = Refusal::session_gone(session(2), SessionEndCause::EndedByOperator);
    assert_eq!(late.outcome, Outcome::Refused(gone));
    assert_eq!(machine.counts().waiters, 0);
}

#[test]
fn repeated_release_gets_its_outcome_after_many_other_calls() {
    let mut machine = Machine::new();
    let id = session(1);
    machine.apply(1, &entry(0, [open(id, 60_000), acquire(id, "db", 0)]));
    let release = call(&machine, 0, release(id, "db", 1));
    assert_eq!(
        attempt(&mut machine, 1, 1, &release).outcome,
        Outcome::Released
    );
    // These requests are rejected because `other` is not held. The rejections are also stored in
    // the deduplication table.
    for number in 1..=1_000 {
        let other = call(&machine, number, super::release(id, "other", 1));
        attempt(&mut machine, 1, 1, &other);
    }
    let again = attempt(&mut machine, 2, 2, &release);
    assert!(again.replayed);
    assert_eq!(again.outcome, Outcome::Released);
}

#[test]
fn reply_is_marked_as_replayed_only_if_the_client_repeated_the_call() {
    let mut machine = Machine::new();
    let id = session(1);
    let opens = call(&machine, 1, open(id, 60_000));
    let lost = attempt(&mut machine, 0, 7, &opens);
    let answered = attempt(&mut machine, 0, 7, &opens);
    assert_eq!(answered, lost, "the client sees its first attempt");
    assert!(!answered.replayed);
    // A retry by the client has a different `Request::call`.
    let retried = attempt(&mut machine, 0, 8, &opens);
    assert!(retried.replayed);
    assert_eq!(retried.outcome, lost.outcome);
    // The same applies to a queued request.
    machine.apply(1, &entry(0, [acquire_one_lease(session(2), "db", 0)]));
    let waits = call(&machine, 2, acquire(id, "db", 5_000));
    attempt(&mut machine, 1, 7, &waits);
    assert!(!attempt(&mut machine, 1, 7, &waits).replayed);
    assert!(attempt(&mut machine, 1, 8, &waits).replayed);
}

/// Fills the deduplication table with one request for each number. Unlike [`attempt`], this limits
/// the table to `idempotency_window` outcomes.
fn fill(machine: &mut Machine, idempotency_window: u32, numbers: Range<u128>) {
    for number in numbers {
        let request = Request {
            // Set a high bit to avoid collisions with the request IDs that the tests use.
            id: RequestId::from_bits(1 << 60 | number),
            seen: machine.revision(),
            call: 1,
        };
        let command = Command {
            request: Some(request),
            quotas: None,
            op: Op::Break(Break {
                lock: lock("free"),
                reason: Reason::parse("test").unwrap(),
                fence: None,
            }),
        };
        let entry = Entry {
            commands: Vec::from([command]),
            idempotency_window,
            ..entry(0, [])
        };
        machine.apply(1, &entry);
    }
}

#[test]
fn call_is_refused_once_its_outcome_may_have_been_dropped() {
    let mut machine = Machine::new();
    let id = session(1);
    machine.apply(1, &entry(0, [open(id, 60_000), acquire(id, "db", 0)]));
    let release = call(&machine, 1, release(id, "db", 1));
    let never_sent = call(&machine, 2, acquire(id, "db", 0));
    attempt(&mut machine, 0, 1, &release);

    // The outcome of the release is the oldest of ten, and has not been evicted yet.
    fill(&mut machine, 10, 0..9);
    assert_eq!(
        attempt(&mut machine, 0, 2, &release).outcome,
        Outcome::Released
    );

    fill(&mut machine, 10, 9..32);
    let stale = Outcome::Refused(Refusal::StaleRequest);
    let late = attempt(&mut machine, 0, 3, &release);
    assert_eq!((late.outcome, late.replayed), (stale.clone(), false));
    // A first attempt with such an old `seen` is also rejected, because it cannot be distinguished
    // from a retry.
    assert_eq!(attempt(&mut machine, 0, 1, &never_sent).outcome, stale);

    // With a new `seen`, the call is executed, although it has the same request id.
    let new = Sent {
        request: Request {
            seen: machine.revision(),
            ..never_sent.request
        },
        ..never_sent
    };
    assert_eq!(
        granted(&attempt(&mut machine, 0, 1, &new).outcome).session,
        id
    );
    assert_eq!(machine.audit(), Ok(()));
}

#[test]
fn outcomes_above_a_lowered_maximum_are_dropped_over_several_entries() {
    let mut machine = Machine::new();
    fill(&mut machine, limits::IDEMPOTENCY_WINDOW_DEFAULT, 0..3_000);
    // With each entry, the table shrinks by at most 1,024 outcomes.
    fill(&mut machine, 10, 3_000..3_001);
    assert_eq!(machine.dedup.records.len(), 3_000 - 1_024);
    fill(&mut machine, 10, 3_001..3_003);
    assert_eq!(machine.dedup.records.len(), 10);
    assert_eq!(machine.audit(), Ok(()));
}

#[test]
fn waiting_calls_and_live_sessions_keep_their_request_ids() {
    let mut machine = Machine::new();
    let id = session(1);
    let opens = call(&machine, 1, open(id, 60_000));
    attempt(&mut machine, 0, 1, &opens);
    let one_lease = call(&machine, 2, acquire_one_lease(session(2), "db", 0));
    attempt(&mut machine, 0, 1, &one_lease);
    let waits = call(&machine, 3, acquire(id, "db", 5_000));
    let Outcome::Queued(first) = attempt(&mut machine, 0, 1, &waits).outcome else {
        panic!("the lock is held");
    };

    fill(&mut machine, 4, 0..100);
    machine = Machine::thaw(&bytes(&machine)).unwrap();
    assert_eq!(machine.audit(), Ok(()));

    let opened = attempt(&mut machine, 1, 2, &opens);
    assert!(matches!(opened.outcome, Outcome::Opened { session, .. } if session == id));
    let fence = granted(&attempt(&mut machine, 1, 2, &one_lease).outcome).fence;
    let Outcome::Queued(again) = attempt(&mut machine, 1, 2, &waits).outcome else {
        panic!("the call still waits");
    };
    assert_eq!(first.ticket, again.ticket);
    assert!(first.attachment < again.attachment);

    // The outcome of a queued request is stored when it leaves the queue, so it is still within the
    // idempotency window.
    machine.apply(1, &entry(2, [release(session(2), "db", fence.number())]));
    assert_eq!(
        granted(&attempt(&mut machine, 2, 3, &waits).outcome).session,
        id
    );

    // Once a session has ended, the outcome of the request that opened it is discarded.
    let stale = Outcome::Refused(Refusal::StaleRequest);
    assert_eq!(attempt(&mut machine, 2, 3, &one_lease).outcome, stale);
    assert_eq!(machine.audit(), Ok(()));
}

#[test]
fn bytes_of_remembered_outcomes_are_bounded() {
    let mut machine = Machine::new();
    let idempotency_window = limits::IDEMPOTENCY_WINDOW_MIN;
    let bytes_max = idempotency_window as usize * limits::OUTCOME_BYTES;
    let name = "x".repeat(limits::LOCK_NAME_BYTES_MAX);
    let ops = [open(session(1), 60_000), acquire(session(1), &name, 0)];
    machine.apply(1, &entry(0, ops));
    let refused = (0..4_000).map(|number| {
        let op = acquire_one_lease(session(number + 2), &name, 0);
        let call = call(&machine, number, op);
        Command {
            request: Some(call.request),
            quotas: None,
            op: call.op,
        }
    });
    let entry = Entry {
        commands: refused.collect(),
        idempotency_window,
        ..entry(0, [])
    };
    machine.apply(1, &entry);
    assert!(machine.dedup.records.bytes() <= bytes_max);
    assert!(machine.dedup.records.len() > 2_000, "each has the name");
    assert_eq!(machine.audit(), Ok(()));
}

#[test]
fn large_calls_have_small_outcomes() {
    let mut machine = Machine::new();
    let id = session(1);
    let held = "5".repeat(500);
    machine.apply(1, &entry(0, [open(id, 60_000), acquire(id, &held, 0)]));
    let wants = (0..10_u8).map(|digit| Want {
        lock: lock(&format!("{digit}").repeat(500)),
        mode: Mode::Exclusive,
    });
    let all = Op::AcquireAll(AcquireAll {
        session: id,
        wants: Wants::parse(wants.collect()).unwrap(),
        max_hold_ms: None,
        open: None,
    });
    let all = call(&machine, 1, all);
    let first = attempt(&mut machine, 0, 1, &all).outcome;
    assert!(matches!(first, Outcome::GrantedAll(_)), "{first:?}");
    assert!(machine.dedup.records.bytes() < 150);
    let again = attempt(&mut machine, 0, 2, &all);
    assert!(again.replayed);
    assert_eq!(again.outcome, first);
}

#[test]
fn calls_that_share_a_wait_are_bounded() {
    let id = session(1);
    let mut machine = Machine::new();
    let holder = acquire_one_lease(session(2), "db", 0);
    machine.apply(1, &entry(0, [open(id, 10_000), holder]));
    let replies: Vec<_> = (0..=limits::CALLS_PER_WAIT_MAX as u128)
        .map(|number| {
            let joins = call(&machine, number, acquire(id, "db", 5_000));
            attempt(&mut machine, 0, 1, &joins).outcome
        })
        .collect();
    let (last, others) = replies.split_last().unwrap();
    assert!(others.iter().all(|o| matches!(o, Outcome::Queued(_))));
    let limit = Limit::CallsPerWait;
    assert_eq!(*last, Outcome::Refused(Refusal::Limit { limit }));
    let detail = "the limit of 64 `calls_per_wait` was reached";
    assert_eq!(format!("{limit}"), detail);
    assert_eq!(machine.audit(), Ok(()));
}

/// A client without a request ID retries an acquire after a timeout. Its first request was granted
/// the lock in the meantime, and is abandoned either before or after the second request.
#[test]
fn repeated_acquire_does_not_lose_its_lease_with_the_first_call() {
    let client = session(1);
    let acquires = || acquire(client, "db", 5_000);
    let abandon = Op::Abandon(Abandon {
        session: client,
        lock: lock("db"),
        // The revision of the first call.
        attachment: 3,
        keeps_lease: false,
        any: None,
    });
    // The first request was granted fencing token 2. If it is abandoned before the second request,
    // the second request is granted a new lease.
    let before = ([abandon.clone(), acquires()], 1, 3);
    let after = ([acquires(), abandon], 0, 2);
    for (ops, second_call, fence) in [before, after] {
        let mut machine = Machine::new();
        let holder = acquire_one_lease(session(2), "db", 0);
        machine.apply(1, &entry(0, [open(client, 10_000), holder, acquires()]));
        machine.apply(1, &entry(0, [release(session(2), "db", 1)]));
        let replies = machine.apply(1, &entry(1, ops)).replies;
        let fence = Fence::claimed(fence);
        assert_eq!(granted(&replies[second_call].outcome).fence, fence);
        assert!(machine.is_in_force(&lock("db"), fence));
    }
}
