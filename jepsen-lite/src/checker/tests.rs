//! Tests the checkers for all workloads with hand-written histories: valid ones, and one for each
//! kind of violation.
//!
//! The first two arguments of `ok` and `fail` are the times of the request and the response, in
//! milliseconds. All sessions have a TTL of 1000 ms.

pub(crate) mod builder;

use serde_json::{Value, json};

use super::*;
use crate::history::Kind;
use builder::{HistoryBuilder, TestCall, call};

fn granted(revision: u64, session: &str, fence: u64) -> Value {
    json!({"event": "granted", "revision": revision, "at_ms": revision * 10, "session": session,
        "fence": fence, "expires_at_ms": 100_000})
}

fn ended(revision: u64, kind: &str, session: &str, fence: u64) -> Value {
    json!({"event": kind, "cause": kind, "revision": revision, "at_ms": revision * 10,
        "session": session, "fence": fence})
}

/// A log in which session `s1` acquires lock `a` with fence 1 and releases it, and then `s2`
/// acquires it with fence 2. Its revisions are 3, 4 and 5.
fn record() -> HistoryBuilder {
    let mut builder = HistoryBuilder::default();
    builder
        .logged(9_000, "a", granted(3, "s1", 1))
        .logged(9_000, "a", ended(4, "released", "s1", 1))
        .logged(9_000, "a", granted(5, "s2", 2));
    builder
}

fn read(revision: u64, holders: Value) -> TestCall {
    let returned = json!({"holders": holders, "queue": []});
    call("holders", "a", "")
        .revision(revision)
        .returned(returned)
}

fn check_of(fence: u64, revision: u64) -> TestCall {
    call("check", "a", "").fence(fence).revision(revision)
}

/// `executed` means that the response is not a replay of an earlier one.
fn release(session: &'static str, fence: u64, revision: u64, executed: bool) -> TestCall {
    call("release", "a", session)
        .fence(fence)
        .revision(revision)
        .returned(json!(!executed))
}

#[test]
fn answers_that_the_log_explains_are_right() {
    let mut builder = record();
    builder
        .ok(0, 5, call("open", "", "s1"))
        .ok(1, 6, call("open", "", "s2"))
        .ok(10, 20, call("acquire", "a", "s1").fence(1).revision(3))
        .fail(21, 25, call("acquire", "a", "s2").error("held").revision(3))
        .ok(30, 40, check_of(1, 3))
        .ok(41, 45, read(3, json!([{"session": "s1", "fence": 1}])))
        .ok(50, 60, release("s1", 1, 4, true))
        .ok(61, 62, release("s1", 1, 4, false))
        .ok(63, 64, read(4, json!([])))
        // A call through the client crate has no revision.
        .ok(70, 80, call("acquire", "a", "s2").fence(2))
        .fail(82, 84, check_of(1, 5).error("fence_stale"))
        .fail(
            85,
            90,
            call("release", "a", "s1")
                .fence(2)
                .revision(5)
                .error("fence_stale"),
        );
    builder.satisfies(&linearizability::RULE);
    let properties = check(&History::new(builder.events));
    let worst = properties.iter().max_by_key(|property| property.verdict);
    assert_eq!(worst.unwrap().verdict, Verdict::Valid, "{worst:?}");
}

#[test]
fn only_a_guard_can_release_a_lease_that_expires_meanwhile() {
    let history = |end, is_guard: bool| {
        let release = call("release", "a", "s1").fence(1);
        let mut builder = HistoryBuilder::default();
        builder
            .logged(9_000, "a", granted(3, "s1", 1))
            .logged(9_000, "a", ended(4, end, "s1", 1))
            .ok(10, 2_000, release.sent(json!({"guard": is_guard})));
        builder
    };
    history("expired", true).satisfies(&linearizability::RULE);
    for (end, is_guard) in [("expired", false), ("broken", true)] {
        history(end, is_guard).violates(&linearizability::RULE, "the release of fence 1");
    }
}

#[test]
fn answers_that_contradict_the_log_are_found() {
    let stale = call("release", "a", "s2").fence(2).revision(5);
    for (response, expected) in [
        (
            read(5, json!([])),
            r#"shows the leases {} at revision 5, where {2: "s2"}"#,
        ),
        (
            read(5, json!([{"session": "s1", "fence": 2}])),
            r#"shows the leases {2: "s1"} at revision 5"#,
        ),
        (check_of(1, 4), "the response to the check of fence 1"),
        (
            release("s1", 1, 6, true),
            "the response to the release of fence 1",
        ),
        (
            release("s1", 2, 6, true),
            "the response to the release of fence 2",
        ),
        (
            release("s2", 2, 6, true),
            "the response to the release of fence 2",
        ),
        (
            release("s2", 7, 6, true),
            "the response to the release of fence 7",
        ),
        (
            call("acquire", "a", "s1").fence(2).revision(5),
            "does not contain fence 2",
        ),
        (
            call("acquire", "a", "s2").fence(2).revision(4),
            "acknowledged before its revision",
        ),
    ] {
        let mut builder = record();
        builder.ok(10, 20, response);
        builder.violates(&linearizability::RULE, expected);
    }
    let mut denied = record();
    denied.fail(10, 20, stale.error("fence_stale"));
    denied.violates(&linearizability::RULE, "by session \"s2\": fence_stale");

    let mut denied = record();
    denied.fail(10, 20, check_of(1, 3).error("fence_stale"));
    denied.violates(
        &linearizability::RULE,
        "the response to the check of fence 1",
    );
}

#[test]
fn responses_must_show_the_index_of_the_grant() {
    let history = |response| {
        let mut grant = granted(3, "s1", 1);
        grant["index"] = json!(2);
        let mut builder = HistoryBuilder::default();
        builder.logged(9_000, "a", grant).ok(10, 20, response);
        builder
    };
    let responses = |index: u64| {
        let lease = json!({"lock": "a", "session": "s1", "fence": 1, "index": index});
        [
            call("acquire", "a", "s1").fence(1).index(index),
            call("acquire-all", "", "s1").returned(json!({"leases": [lease]})),
            read(3, json!([lease])),
        ]
    };
    for response in responses(2) {
        history(response).satisfies(&linearizability::RULE);
    }
    for response in responses(0) {
        history(response).violates(&linearizability::RULE, "index Some(0) instead of Some(2)");
    }
}

#[test]
fn answers_that_are_older_than_others_before_the_call_are_found() {
    let after = |response| {
        let mut builder = record();
        builder.ok(10, 20, call("open", "", "s3").revision(5));
        builder.ok(30, 40, response);
        builder
    };
    let old = after(read(3, json!([{"session": "s1", "fence": 1}])));
    old.violates(
        &linearizability::RULE,
        "responded to holders with revision 3 after 5 had been",
    );
    let reused = after(call("open", "", "s4").revision(5));
    reused.violates(
        &linearizability::RULE,
        "responded to open with revision 5 after 5 had been",
    );
    // If a response has no revision, the rule uses the revision of the grant in the log.
    let granted = after(call("acquire", "a", "s1").fence(1));
    granted.violates(&linearizability::RULE, "to acquire with revision 3 after 5");
    // The event `end` contains the last revision of the log.
    let mut beyond = after(call("open", "", "s4").revision(6));
    beyond.logged(9_000, "", json!({"event": "end", "revision": 5}));
    beyond.violates(
        &linearizability::RULE,
        "revision 6 was acknowledged but is lost",
    );
}

#[test]
fn what_returns_after_its_end_is_found() {
    let gone = || {
        let mut builder = record();
        builder.fail(10, 20, call("renew", "", "s9").error("session_gone"));
        builder
    };
    let listed = json!({"holders": [{"session": "s8"}], "queue": [{"session": "s9"}]});
    for used in [
        call("renew", "", "s9"),
        call("holders", "b", "").revision(5).returned(listed),
    ] {
        let mut before = gone();
        before.ok(15, 25, used.clone());
        before.satisfies(&linearizability::RULE);
        let mut after = gone();
        after.ok(30, 40, used);
        after.violates(
            &linearizability::RULE,
            "succeeded for session s9, which is gone",
        );
    }
    let refused = |revision| {
        let mut builder = record();
        let refused = call("acquire", "a", "s2").error("wait_timeout");
        builder.fail(10, 20, refused.revision(revision));
        builder
    };
    refused(5).satisfies(&linearizability::RULE);
    refused(4).violates(
        &linearizability::RULE,
        "fence 2 was granted after a rejection",
    );
}

#[test]
fn locks_of_one_request_granted_at_two_revisions_are_found() {
    let sent = json!({"locks": [{"lock": "a"}, {"lock": "b"}]});
    let leases = json!([{"lock": "a", "fence": 2}, {"lock": "b", "fence": 3}]);
    let both = |revision_of_b, leases: Value| {
        let mut builder = record();
        let call = call("acquire-all", "", "s2").sent(sent.clone()).revision(6);
        builder.ok(1, 2, call.returned(json!({"leases": leases})));
        builder.logged(9_000, "b", granted(revision_of_b, "s2", 3));
        builder
    };
    both(5, leases.clone()).satisfies(&linearizability::RULE);
    both(6, leases).violates(&linearizability::RULE, "at the revisions {5, 6}");
    let partial = both(5, json!([{"lock": "a", "fence": 2}]));
    partial.violates(&linearizability::RULE, "b is missing in the response");
}

#[test]
fn two_outcomes_of_one_idempotency_key_are_found() {
    let sent = |fence: u64, replayed: bool| {
        call("acquire", "b", "s1")
            .fence(fence)
            .sent(json!({"key": "key-1"}))
            .returned(json!(replayed))
    };
    let twice = |second| {
        let mut builder = HistoryBuilder::default();
        builder.ok(0, 10, sent(1, false)).ok(20, 30, second);
        builder
    };
    twice(sent(1, true)).satisfies(&linearizability::RULE);
    let other = "request key-1 had two different outcomes";
    twice(sent(2, false)).violates(&linearizability::RULE, other);
    twice(sent(1, false)).violates(&linearizability::RULE, "was executed twice");
    let mut refused = twice(sent(1, true));
    refused.fail(40, 50, sent(1, true).error("fence_stale"));
    refused.violates(&linearizability::RULE, other);
}

/// A queued `acquire` call by session `s3` with the idempotency key `k`. The wait times out at
/// 60 ms, which is the cluster time of revision 6.
fn queued(ticket: u64, revision: u64) -> TestCall {
    let sent = json!({"key": "k"});
    let returned = json!({"ticket": ticket, "until_ms": 60});
    call("acquire", "a", "s3")
        .sent(sent)
        .revision(revision)
        .returned(returned)
        .error("queued")
}

#[test]
fn waits_that_lose_their_position_or_are_served_late_are_found() {
    let mut builder = record();
    builder.call(1, 2, Kind::Info, queued(7, 3));
    builder.call(3, 4, Kind::Info, queued(7, 4));
    builder.satisfies(&linearizability::RULE);
    builder.call(5, 6, Kind::Info, queued(8, 5));
    builder.violates(&linearizability::RULE, "had ticket 7, and ticket 8");
    let served = |revision| {
        let mut builder = record();
        builder.call(1, 2, Kind::Info, queued(7, 4));
        builder.logged(10, "a", granted(revision, "s3", 3));
        builder
    };
    served(5).satisfies(&linearizability::RULE);
    served(6).violates(&linearizability::RULE, "that had left the queue");
}

#[test]
fn incomplete_event_streams_are_found() {
    let row = |mut event: Value| {
        event["id"] = json!(event["revision"].to_string());
        event
    };
    let first = row(granted(3, "s1", 1));
    let second = row(ended(4, "released", "s1", 1));
    let third = row(granted(5, "s2", 2));
    // Builds a history from the consecutive streams of one watcher.
    let received = |streams: &[&[&Value]]| {
        let mut builder = record();
        for (nth, rows) in (0..).zip(streams) {
            let call = call("watch", "", "watcher")
                .sent(json!({"prefix": ""}))
                .revision(2)
                .returned(json!({"events": rows}));
            builder.ok(nth * 10, nth * 10 + 5, call);
        }
        builder
    };
    received(&[&[&first, &second], &[&third]]).satisfies(&event_delivery::RULE);
    let gap = json!({"event": "gap", "from": 3, "to": 4});
    received(&[&[&gap, &third]]).satisfies(&event_delivery::RULE);
    let missing = "did not receive the event \"released\" of revision 4";
    received(&[&[&first], &[&third]]).violates(&event_delivery::RULE, missing);
    let other = row(ended(4, "released", "s1", 9));
    received(&[&[&first, &other, &third]]).violates(&event_delivery::RULE, missing);
    received(&[&[&first, &second], &[&second]]).violates(&event_delivery::RULE, "came after");
}

#[test]
fn acknowledgements_that_are_faster_than_a_flush_are_found() {
    let window = json!({"delay_ns": 400_000_000_u64, "until": 5_000_000_000_u64});
    let builder = |took: u64| {
        let mut builder = HistoryBuilder::default();
        builder.observed(0, "slow-sync", window.clone());
        let acquire = call("acquire", "a", "s1").fence(1).revision(3);
        builder.ok(500, 500 + took, acquire);
        builder
    };
    builder(410).satisfies(&linearizability::RULE);
    let early = "acknowledged after 5 ms while each fsync took 400";
    builder(5).violates(&linearizability::RULE, early);
}

#[test]
fn free_locks_with_waiters_are_found() {
    let queue = json!({"holders": [], "queue": [{"session": "s1", "ticket": 1}]});
    let mut builder = HistoryBuilder::default();
    builder.ok(0, 5, call("holders", "b", "").returned(queue));
    builder.violates(
        &linearizability::RULE,
        "a session is queued, although no session holds the lock",
    );
}
