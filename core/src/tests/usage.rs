//! Tests of quotas and stored bytes. The audit of every random log checks that they are counted
//! correctly.

use std::string::String;
use std::vec::Vec;
use std::{format, vec};

use super::{
    acquire, acquire_any, acquire_one_lease, entry, lock, new_session, open, release, save, session,
};
use crate::*;

/// Applies operations with these quotas. Returns the limit that each operation reached, if any.
fn limits(machine: &mut Machine, quotas: Usage, ops: Vec<Op>) -> Vec<Option<Limit>> {
    let mut entry = entry(0, ops);
    for (nth, command) in (machine.revision()..).zip(&mut entry.commands) {
        command.quotas = Some(quotas);
        command.request = Some(Request {
            id: RequestId::from_bits(nth.into()),
            seen: nth,
            call: nth,
        });
    }
    let replies = machine.apply(1, &entry).replies;
    machine.audit().unwrap();
    replies.iter().map(limit_of).collect()
}

fn limit_of(reply: &Reply) -> Option<Limit> {
    match &reply.outcome {
        Outcome::Refused(Refusal::Limit { limit }) => Some(*limit),
        Outcome::Refused(other) => panic!("{other:?}"),
        _ => None,
    }
}

/// Quotas that allow no more bytes than the clients without a token use now.
fn full(machine: &Machine) -> Usage {
    Usage {
        bytes: machine.usage(TokenId::default()).bytes,
        ..Usage::UNLIMITED
    }
}

fn open_with(token: &str, id: SessionId) -> Op {
    Op::Open(NewSession {
        token_id: TokenId::named(token),
        ..new_session(id, 10_000)
    })
}

fn join(id: SessionId, ring: &str, weight: u64) -> Op {
    Op::Ring(RingOp::Join {
        ring: RingName::parse(ring).unwrap(),
        member: MemberName::parse(&id.short()).unwrap(),
        session: id,
        weight: Weight::parse(weight).unwrap(),
        addresses: Addresses::default(),
    })
}

fn set_value(name: &str, fence: u64, value: &str) -> Op {
    Op::SetValue(SetValue {
        session: session(1),
        lock: lock(name),
        fence: Fence::claimed(fence),
        value: value.into(),
    })
}

/// Sets keys, or releases those without a value.
fn keys(machine: &Machine, changes: &[(&str, Option<&str>)]) -> Keys {
    let step = |(name, value): &(&str, Option<&str>)| KeyStep {
        lock: lock(name),
        seen: machine.key(&lock(name)).map(|key| key.version),
        change: Some(value.map_or(KeyChange::Release, |value| KeyChange::Set {
            ttl: Ttl::parse(10_000).ok(),
            value: value.into(),
            changes_holder: false,
        })),
    };
    Keys {
        session: SessionId::from_bits(machine.revision().into()),
        owner: Owner::default(),
        token_id: TokenId::default(),
        steps: KeySteps::parse(changes.iter().map(step).collect()).unwrap(),
        messages: Vec::new(),
        is_high_priority: false,
    }
}

#[test]
fn token_cannot_exceed_its_quotas_with_commands_at_the_same_time() {
    let quotas = Usage {
        sessions: 2,
        leases: 1,
        ..Usage::UNLIMITED
    };
    let ops = vec![
        open(session(1), 10_000),
        open(session(2), 10_000),
        open(session(3), 10_000),
        acquire(session(1), "a", 0),
        acquire(session(1), "a", 0),
        acquire(session(2), "b", 0),
    ];
    let sessions = Limit::TokenSessions(2);
    let leases = Limit::TokenLeases(1);
    assert_eq!(
        limits(&mut Machine::new(), quotas, ops),
        [None, None, Some(sessions), None, None, Some(leases)]
    );
}

#[test]
fn waits_count_as_leases_in_the_quotas_of_a_token() {
    let mut machine = Machine::new();
    let holder = session(1);
    let waiter = session(2);
    let ops = [
        open_with("another", holder),
        open(waiter, 10_000),
        acquire(holder, "a", 0),
        acquire(holder, "b", 0),
    ];
    machine.apply(1, &entry(0, ops));
    let quotas = Usage {
        leases: 1,
        ..Usage::UNLIMITED
    };
    let ops = vec![acquire(waiter, "a", 5_000), acquire(waiter, "b", 5_000)];
    let leases = Some(Limit::TokenLeases(1));
    assert_eq!(limits(&mut machine, quotas, ops), [None, leases]);
}

#[test]
fn full_token_can_add_nothing_but_keeps_what_it_has() {
    let mut machine = Machine::new();
    let one = session(1);
    let two = session(2);
    let ops = [
        open(one, 10_000),
        open(two, 10_000),
        acquire(one, "held", 0),
        set_value("held", 1, "short"),
        acquire(two, "busy", 0),
        acquire(one, "busy", 100),
        join(one, "r", 2),
    ];
    machine.apply(1, &entry(0, ops));
    let set = Op::Keys(keys(&machine, &[("counter", Some("9"))]));
    machine.apply(1, &entry(0, [set]));

    let all = |names: &[&str]| {
        let mode = Mode::Exclusive;
        let wants = names.iter().map(|name| lock(name));
        Op::AcquireAll(AcquireAll {
            session: one,
            wants: Wants::parse(wants.map(|lock| Want { lock, mode }).collect()).unwrap(),
            max_hold_ms: None,
            open: None,
        })
    };

    let quotas = full(&machine);
    let long = "x".repeat(100);
    for op in [
        open(session(3), 10_000),
        acquire(one, "free", 0),
        acquire_one_lease(session(3), "free", 0),
        acquire(two, "held", 100),
        // Another call for the same wait.
        acquire(one, "busy", 100),
        all(&["free", "held"]),
        set_value("held", 1, &long),
        join(one, "r", 3),
        join(two, "r", 1),
        Op::Keys(keys(&machine, &[("key", Some("t"))])),
        Op::Keys(keys(&machine, &[("counter", Some(&long))])),
    ] {
        let refused = Some(Limit::TokenStoredBytes(quotas.bytes));
        let reached = limits(&mut machine, quotas, vec![op.clone()]);
        assert_eq!(reached, [refused], "{op:?}");
    }

    let sessions = vec![one, two];
    let ops = vec![
        Op::Renew(Renew { sessions }),
        acquire(one, "held", 100),
        all(&["held"]),
        set_value("held", 1, "other"),
        join(one, "r", 2),
        Op::Keys(keys(&machine, &[("counter", Some("10"))])),
        super::release(two, "busy", 2),
    ];
    assert_eq!(limits(&mut machine, quotas, ops), [None; 7]);
    assert!(machine.lease(one, &lock("busy")).is_some());
}

#[test]
fn cluster_has_a_limit_for_all_tokens_together() {
    let mut machine = Machine::new();
    let opens = (1..=20).map(|nth| open_with(&format!("{nth}"), session(nth)));
    let entry = Entry {
        stored_bytes_max: 5_000,
        ..entry(0, opens)
    };
    let replies = machine.apply(1, &entry).replies;
    assert_eq!(limit_of(&replies[19]), Some(Limit::StoredBytes(5_000)));
    assert!((4_000..=5_000).contains(&machine.counts().stored_bytes));
}

#[test]
fn lock_that_is_delayed_for_a_period_still_counts_for_its_token() {
    let mut machine = Machine::new();
    let release = Op::Release(Release {
        session: session(1),
        lock: lock("job"),
        fence: Fence::claimed(1),
        once_per_ms: 60_000,
        checkpoint: None,
    });
    let ops = [open_with("t", session(1)), acquire(session(1), "job", 0)];
    machine.apply(1, &entry(0, ops.into_iter().chain([release])));
    machine.apply(1, &entry(30_000, []));
    let used = machine.usage(TokenId::named("t"));
    assert_eq!((used.sessions, used.leases, used.bytes), (0, 0, 259));
    machine.apply(1, &entry(60_000, []));
    assert_eq!(machine.counts().stored_bytes, 0);
}

/// A ring is charged to the access token that created it, regardless of the ring's name.
#[test]
fn rings_count_for_the_token_that_has_created_them() {
    let mut machine = Machine::new();
    let quotas = Usage {
        rings: 2,
        ..Usage::UNLIMITED
    };
    let a = session(1);
    let b = session(2);
    machine.apply(1, &entry(0, [open_with("a", a), open_with("b", b)]));
    let ops = vec![
        join(a, "a1", 1),
        join(a, "a2/", 1),
        join(a, "a3/", 1),
        join(b, "b", 1),
        join(a, "b", 1),
    ];
    let rings = Some(Limit::TokenRings(2));
    let reached = limits(&mut machine, quotas, ops);
    assert_eq!(reached, [None, None, rings, None, None]);
}

#[test]
fn high_priority_commands_can_add_keys_from_a_bounded_reserve() {
    let mut machine = Machine::new();
    let set = Op::Keys(keys(&machine, &[("lock", Some("t"))]));
    machine.apply(1, &entry(0, [set]));
    let quotas = Usage {
        sessions: 1,
        ..Usage::UNLIMITED
    };
    let mut extend = |latch: String, is_high_priority| {
        let keys = keys(&machine, &[("lock", Some("t")), (&latch, Some("0"))]);
        let op = Op::Keys(Keys {
            is_high_priority,
            ..keys
        });
        limits(&mut machine, quotas, vec![op])[0]
    };
    assert_eq!(extend("a".into(), false), Some(Limit::TokenSessions(1)));
    let added = (0..1_000).take_while(|nth| extend(format!("{nth}"), true).is_none());
    assert_eq!(added.count(), 66);
    // The reserve is used up, but a release frees as much as it adds.
    let release = keys(&machine, &[("lock", None), ("latch", Some("1"))]);
    assert_eq!(
        limits(&mut machine, quotas, vec![Op::Keys(release)]),
        [None]
    );
}

/// Grants to shared waiters are spread over multiple entries. An entry that makes all grants can
/// take long enough to trigger a leader election.
#[test]
fn lock_with_many_shared_waiters_is_granted_in_parts() {
    let mut machine = Machine::new();
    let wait = |nth| match acquire_one_lease(session(nth), "a", 5_000) {
        Op::Acquire(acquire) => Op::Acquire(Acquire {
            mode: Mode::Shared,
            ..acquire
        }),
        _ => unreachable!(),
    };
    let hold = [open(session(1), 10_000), acquire(session(1), "a", 0)];
    machine.apply(1, &entry(0, hold.into_iter().chain((2..1_202).map(wait))));
    let mut ops = vec![super::release(session(1), "a", 1)];
    for leases in [513, 1_026, 1_200] {
        machine.apply(1, &entry(0, ops.drain(..)));
        machine.audit().unwrap();
        assert_eq!(machine.counts().leases, leases);
        let is_due = machine.next_deadline() <= Some(machine.clock());
        assert_eq!(is_due, leases < 1_200);
    }
}

/// Closing a member's session must include the cost of the ring change. Otherwise, one entry could
/// close hundreds of such sessions and take a second to apply.
#[test]
fn ending_a_ring_member_costs_as_much_as_a_change_of_its_ring() {
    let mut machine = Machine::new();
    let member = session(1);
    let other = session(2);
    let ops = [
        open(member, 10_000),
        open(other, 10_000),
        join(member, "r", 16),
    ];
    machine.apply(1, &entry(0, ops));
    let close = |session| Op::Close(Close::done(session));
    assert_eq!(machine.cost(&close(other).rules()), 1);
    assert!(machine.cost(&close(member).rules()) > 40);
    let change = join(other, "r", 1);
    assert!(machine.cost(&change.rules()) > change.rules().cost);
}

/// The growth of a key is charged to the access token that created the key, so the quota check must
/// use that token's usage, not the writer's.
#[test]
fn key_of_another_token_cannot_grow_beyond_the_quota() {
    let mut machine = Machine::new();
    let set = Op::Keys(keys(&machine, &[("list", Some("a"))]));
    machine.apply(1, &entry(0, [set]));
    let quotas = full(&machine);
    let push = Op::Keys(Keys {
        token_id: TokenId::named("writer"),
        ..keys(&machine, &[("list", Some(&"a".repeat(100)))])
    });
    let refused = Some(Limit::TokenStoredBytes(quotas.bytes));
    assert_eq!(limits(&mut machine, quotas, vec![push]), [refused]);
}

#[test]
fn quotas_count_the_net_change_of_a_reclaim() {
    let reclaim = |nth, name, value: &str| match acquire_one_lease(session(nth), name, 5_000) {
        Op::Acquire(acquire) => Op::Acquire(Acquire {
            value: value.into(),
            reclaim: true,
            arrived: None,
            ..acquire
        }),
        _ => unreachable!(),
    };
    let mut machine = Machine::new();
    let busy = acquire_one_lease(session(1), "busy", 0);
    machine.apply(
        1,
        &entry(0, [busy, reclaim(2, "busy", ""), reclaim(3, "own", "")]),
    );
    // The machine is at the limit on sessions, and at every quota.
    machine.bounds.sessions = 3;
    let quotas = Usage {
        leases: 3,
        ..machine.usage(TokenId::default())
    };

    let same = vec![reclaim(4, "busy", ""), reclaim(5, "own", "")];
    assert_eq!(limits(&mut machine, quotas, same), [None, None]);
    let larger = vec![reclaim(6, "busy", "x"), reclaim(7, "own", "x")];
    let refused = Some(Limit::TokenStoredBytes(quotas.bytes));
    assert_eq!(limits(&mut machine, quotas, larger), [refused, refused]);
}

#[test]
fn each_queue_of_a_list_counts_in_the_quotas() {
    let mut machine = Machine::new();
    let [holder, waiter] = [session(1), session(2)];
    machine.apply(
        1,
        &entry(0, [open_with("another", holder), open(waiter, 10_000)]),
    );
    machine.apply(
        1,
        &entry(0, ["a", "b", "c"].map(|name| acquire(holder, name, 0))),
    );
    let quotas = Usage {
        leases: 2,
        ..Usage::UNLIMITED
    };
    let ops = vec![
        acquire_any(waiter, &["a", "b", "c"], 5_000),
        acquire_any(waiter, &["a", "b"], 5_000),
        release(holder, "b", 2),
        // A request that does not wait needs room for only one lease.
        acquire_any(waiter, &["c", "d", "e"], 5_000),
    ];
    let leases = Some(Limit::TokenLeases(2));
    assert_eq!(
        limits(&mut machine, quotas, ops),
        [leases, None, None, None]
    );
}

#[test]
fn full_token_can_overwrite_and_delete_a_checkpoint_but_not_grow_it() {
    let mut machine = Machine::new();
    let one = session(1);
    machine.apply(1, &entry(0, [open(one, 10_000), acquire(one, "a", 0)]));
    let without = full(&machine);
    let write = |machine: &mut Machine, quotas, text| {
        let op = Op::SaveCheckpoint(save(machine, "a", text));
        limits(machine, quotas, vec![op])[0].is_none()
    };
    assert!(!write(&mut machine, without, Some("")));
    assert!(write(&mut machine, Usage::UNLIMITED, Some("100")));

    // The token is now over its quota.
    let long = "x".repeat(1_000);
    assert!(write(&mut machine, without, Some("101")));
    assert!(!write(&mut machine, without, Some(&long)));
    let growing = Op::Release(Release {
        session: one,
        lock: lock("a"),
        fence: Fence::claimed(1),
        once_per_ms: 0,
        checkpoint: Some(save(&machine, "a", Some(&long)).write),
    });
    assert!(limits(&mut machine, without, vec![growing])[0].is_some());
    assert!(machine.lease(one, &lock("a")).is_some());
    assert_eq!(machine.checkpoint(&lock("a")).unwrap().text.as_str(), "101");

    assert!(write(&mut machine, without, None));
    assert_eq!(full(&machine), without);
}

#[test]
fn checkpoint_is_charged_to_its_last_writer_that_has_room() {
    let mut machine = Machine::new();
    let [first, second] = [session(1), session(2)];
    let ops = [
        open_with("first", first),
        open(second, 10_000),
        acquire(first, "a", 0),
    ];
    machine.apply(1, &entry(0, ops));
    let ops = [
        Op::SaveCheckpoint(save(&machine, "a", Some("1"))),
        Op::Close(Close::done(first)),
        acquire(second, "a", 0),
    ];
    machine.apply(1, &entry(0, ops));
    let charged = |machine: &Machine| machine.usage(TokenId::named("first")).bytes;
    assert!(charged(&machine) > 0);

    for (quotas, stays) in [(full(&machine), true), (Usage::UNLIMITED, false)] {
        let op = Op::SaveCheckpoint(save(&machine, "a", Some("2")));
        assert_eq!(limits(&mut machine, quotas, vec![op]), [None]);
        assert_eq!(charged(&machine) > 0, stays);
    }
}
