//! Leases: modes, acquiring multiple locks atomically, values, revoke, break and the maximum hold
//! time.

use std::time::Duration;

use lockring_core::limits::LOCKS_PER_ACQUIRE_MAX;
use serde_json::{Value, json};

use super::node::Node;
use super::raw::{raw, request};
use super::stream::Stream;
use crate::support::clock::ignore_pauses;

async fn acquire(node: &Node, lock: &str, body: &Value) -> super::raw::Response {
    let path = format!("/v1/locks/{lock}/acquire");
    node.post(&path, &body.to_string()).await
}

async fn acquire_all(node: &Node, body: &Value) -> super::raw::Response {
    node.post("/v1/acquire", &body.to_string()).await
}

#[tokio::test]
async fn shared_holders_exclude_an_exclusive_one() {
    let node = Node::alone().await;
    for owner in ["one", "two"] {
        let lease = acquire(&node, "s", &json!({"mode": "shared", "owner": owner})).await;
        assert_eq!(lease.success(200)["mode"], "shared");
    }
    let seen = node.get("/v1/locks/s").await.success(200);
    assert_eq!(seen["holders_total"], 2);
    assert_eq!(seen["holders"][1]["mode"], "shared");
    acquire(&node, "s", &json!({})).await.problem(409, "held");
    node.stop().await;
}

#[tokio::test]
async fn permits_are_granted_up_to_the_total() {
    let node = Node::alone().await;
    let two = json!({"mode": {"permits": 2, "of": 3}});
    let lease = acquire(&node, "p", &two).await.success(200);
    assert_eq!(lease["mode"], two["mode"]);
    acquire(&node, "p", &two).await.problem(409, "held");
    let one = json!({"mode": {"permits": 1, "of": 3}});
    acquire(&node, "p", &one).await.success(200);
    node.stop().await;
}

#[tokio::test]
async fn index_of_a_permit_appears_in_grants_views_and_events() {
    let node = Node::alone().await;
    let one = json!({"permits": 1, "of": 2});
    let first = acquire(&node, "p", &json!({"mode": one, "no_expiry": true})).await;
    assert_eq!(first.success(200)["index"], 0);

    let session = node.session("worker").await;
    let path = format!("/v1/sessions/{session}");
    let mut stream = Stream::open(node.at, &format!("{path}/events"), "").await;
    let locks = json!([{"lock": "p", "mode": one}, {"lock": "q"}]);
    let granted = acquire_all(&node, &json!({"session": session, "locks": locks})).await;
    for listing in [granted.success(200), node.get(&path).await.success(200)] {
        assert_eq!(listing["leases"][0]["index"], 1);
        assert_eq!(listing["leases"][1].get("index"), None);
    }

    let refused = acquire(&node, "p", &json!({"mode": one})).await;
    let lock = node.get("/v1/locks/p").await.success(200);
    for view in [refused.problem(409, "held"), lock] {
        assert_eq!(view["holders"][1]["index"], 1);
    }

    let broken = node.post("/v1/locks/p/break", r#"{"reason":"test"}"#).await;
    broken.success(200);
    let own = stream.until(|event| event.event == "lost").await;
    let own: Vec<_> = own.iter().map(|it| it.data["index"].as_u64()).collect();
    assert_eq!(own, [Some(1), None, Some(1)]);
    let history = node.get("/v1/locks/p/history").await.success(200);
    let events = history["events"].as_array().unwrap();
    let indexes: Vec<_> = events.iter().map(|event| event["index"].clone()).collect();
    assert_eq!(indexes, [0, 1, 0, 1]);
    node.stop().await;
}

#[tokio::test]
async fn several_locks_are_acquired_together_or_not_at_all() {
    let node = Node::alone().await;
    let session = node.session("batch").await;
    let locks: Vec<_> = (0..LOCKS_PER_ACQUIRE_MAX)
        .map(|nth| json!({"lock": format!("b/{nth:04}")}))
        .collect();
    let before = node.get("/v1/locks/x").await.revision();
    let answer = acquire_all(&node, &json!({"session": session, "locks": locks})).await;
    let granted = answer.success(200);
    assert_eq!(answer.revision(), before + 1, "one command");
    assert_eq!(granted["leases"].as_array().unwrap().len(), locks.len());
    assert_eq!(granted["leases"][0]["lock"], "b/0000");

    let other = node.session("other").await;
    let mixed = json!([{"lock": "free", "mode": "shared"}, {"lock": "b/0007"}]);
    let refused = acquire_all(&node, &json!({"session": other, "locks": mixed})).await;
    refused.problem(409, "held");
    let free = node.get("/v1/locks/free").await.success(200);
    assert_eq!(
        free["state"], "free",
        "no lease of the rejected request is left"
    );
    node.stop().await;
}

#[tokio::test]
async fn value_is_shown_until_it_is_replaced() {
    let node = Node::alone().await;
    let session = node.session("s").await;
    let body = json!({"session": session, "value": "10.0.0.1"});
    let lease = acquire(&node, "v", &body).await.success(200);
    let seen = node.get("/v1/locks/v").await.success(200);
    assert_eq!(seen["holders"][0]["value"], "10.0.0.1");
    let fence = lease["fence"].as_u64().unwrap();
    let set = json!({"session": session, "fence": fence, "value": "10.0.0.2"}).to_string();
    let answer = node.call("PUT", "/v1/locks/v/value", &set).await;
    assert_eq!(answer.success(200)["set"], true);
    let seen = node.get("/v1/locks/v").await.success(200);
    assert_eq!(seen["holders"][0]["value"], "10.0.0.2");
    let stale = json!({"session": session, "fence": fence + 1, "value": ""}).to_string();
    let stale = node.call("PUT", "/v1/locks/v/value", &stale).await;
    stale.problem(412, "fence_stale");
    node.stop().await;
}

#[tokio::test]
async fn revoked_lease_ends_when_its_session_would_have_expired() {
    ignore_pauses();
    let node = Node::alone().await;
    let opened = node.post("/v1/sessions", r#"{"ttl_ms":5000}"#).await;
    let session = opened.success(201)["session"].clone();
    let session = session.as_str().unwrap();
    acquire(&node, "r", &json!({"session": session}))
        .await
        .success(200);
    let path = format!("/v1/sessions/{session}/events");
    let mut stream = Stream::open(node.at, &path, "").await;

    let body = r#"{"reason":"maintenance","deadline_ms":0}"#;
    let answer = node.post("/v1/locks/r/revoke", body).await.success(200);
    assert_eq!(answer["leases"], 1);
    let until_end = 1..=5000;
    assert!(until_end.contains(&answer["deadline_in_ms"].as_u64().unwrap()));

    // Renewals keep the session alive, and tell the client which leases will end regardless.
    let path = format!("/v1/sessions/{session}/renew");
    let renewed = node.post(&path, "").await.success(200);
    let revoked = &renewed["revoked"][0];
    assert_eq!(
        (&revoked["lock"], &revoked["reason"]),
        (&"r".into(), &"maintenance".into())
    );
    assert!(until_end.contains(&revoked["ends_in_ms"].as_u64().unwrap()));

    let several = json!({"sessions": [session]}).to_string();
    let renewed = node.post("/v1/sessions/renew", &several).await.success(200);
    assert_eq!(renewed["sessions"][0]["revoked"][0]["lock"], "r");

    while node.post(&path, "").await.success(200)["revoked"] != Value::Null {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let revoke = stream.next().await.unwrap();
    assert_eq!(revoke.event, "revoke_requested");
    assert_eq!(revoke.data["reason"], "maintenance");
    assert!(revoke.data["deadline_in_ms"].as_u64().unwrap() <= 5000);

    let lost = stream.next().await.unwrap();
    assert_eq!(
        (&*lost.event, &lost.data["cause"]),
        ("lost", &"revoked".into())
    );
    assert_eq!(lost.data["reason"], "maintenance");

    node.stop().await;
}

#[tokio::test]
async fn break_ends_the_lease_and_records_the_reason() {
    let node = Node::alone().await;
    let (session, fence) = node.hold("b").await;
    let broken = node
        .post("/v1/locks/b/break", r#"{"reason":"stuck"}"#)
        .await;
    assert_eq!(broken.success(200)["leases"], 1);
    let (_, next) = node.hold("b").await;
    assert!(next > fence);
    node.release("b", &session, fence)
        .await
        .problem(410, "session_gone");
    let page = node.get("/v1/locks/b/history").await.success(200);
    assert_eq!(page["events"][1]["event"], "broken");
    assert_eq!(page["events"][1]["reason"], "stuck");
    let free = node.post("/v1/locks/none/break", r#"{"reason":"x"}"#).await;
    assert_eq!(free.success(200)["leases"], 0);
    node.stop().await;
}

#[tokio::test]
async fn max_hold_ends_the_lease_of_a_live_session() {
    let node = Node::alone().await;
    let session = node.session("s").await;
    let body = json!({"session": session, "max_hold_ms": 100});
    // These headers enable long polling. Without them, a slow node would return an error if the
    // lease had already ended by the time it responded.
    let prefer = "prefer: respond-async\r\nidempotency-key: short\r\n";
    let short = request("POST", "/v1/locks/h/acquire", prefer, &body.to_string());
    let lease = raw(node.at, &short).await.success(200);
    assert!(lease["hold_ends_in_ms"].as_u64().unwrap() <= 100);
    node.lock_until("h", |lock| lock["state"] == "free").await;
    let page = node.get("/v1/locks/h/history").await.success(200);
    assert_eq!(page["events"][1]["cause"], "max_hold");
    node.get(&format!("/v1/sessions/{session}"))
        .await
        .success(200);
    node.stop().await;
}

#[tokio::test]
async fn operator_ends_a_session_by_its_first_digits() {
    let node = Node::alone().await;
    let session = node.session("victim").await;
    acquire(&node, "o", &json!({"session": session}))
        .await
        .success(200);
    let path = format!("/v1/sessions/{}?reason=gone%20mad", &session[..8]);
    let ended = node.keyed("DELETE", &path, "op", "").await.success(200);
    assert_eq!(ended["released"][0]["lock"], "o");
    // Retrying the request is not an error.
    let again = node.keyed("DELETE", &path, "op", "").await.success(200);
    assert_eq!(again["replayed"], true);
    let gone = node.get(&format!("/v1/sessions/{session}")).await;
    assert_eq!(
        gone.problem(410, "session_gone")["cause"],
        "ended_by_operator"
    );
    let late = node.call("DELETE", &path, "").await;
    assert_eq!(
        late.problem(410, "session_gone")["cause"],
        "ended_by_operator"
    );
    let nobody = node.call("DELETE", "/v1/sessions/0000abcd?reason=x", "");
    nobody.await.problem(404, "not_found");
    let page = node.get("/v1/locks/o/history").await.success(200);
    assert_eq!(page["events"][1]["cause"], "ended_by_operator");
    assert_eq!(page["events"][1]["reason"], "gone mad");
    node.stop().await;
}

fn assert_promises_at_most(ms: u64, response: &Value) {
    let promised = response["expires_in_ms"].as_u64();
    assert!(promised.is_some_and(|it| it <= ms), "{response}");
}

/// Regression test: a holder that relied on `expires_in_ms` overlapped with the next holder.
#[tokio::test]
async fn session_for_one_lease_is_promised_no_more_time_than_that_lease() {
    let node = Node::alone().await;
    let limited = json!({"ttl_ms": 600_000, "max_hold_ms": 300_000});
    for (lock, body) in [
        ("limited", limited),
        ("revoked", json!({"no_expiry": true})),
    ] {
        let path = format!("/v1/locks/{lock}");
        let take = async || {
            let path = format!("{path}/acquire");
            node.keyed("POST", &path, lock, &body.to_string()).await
        };
        let id = take().await.success(200)["session"].take();
        let session = format!("/v1/sessions/{}", id.as_str().unwrap());
        let revocation = r#"{"reason":"test","deadline_ms":300000}"#;
        let revoked = node.post("/v1/locks/revoked/revoke", revocation).await;
        revoked.success(200);

        let sessions = json!({"sessions": [id]}).to_string();
        for (response, part) in [
            (take().await, ""),
            (node.post(&format!("{session}/renew"), "").await, ""),
            (
                node.post("/v1/sessions/renew", &sessions).await,
                "/sessions/0",
            ),
            (node.get(&session).await, ""),
            (node.get(&path).await, "/holders/0"),
        ] {
            assert_promises_at_most(300_000, response.success(200).pointer(part).unwrap());
        }
    }
    node.stop().await;
}

#[tokio::test]
async fn grant_in_a_lasting_session_promises_no_more_time_than_its_lease() {
    let node = Node::alone().await;
    let opened = node.post("/v1/sessions", r#"{"no_expiry":true}"#).await;
    let id = opened.success(201)["session"].take();
    let one = json!({"session": id}).to_string();
    let all = json!({"session": id, "locks": [{"lock": "a"}, {"lock": "b"}]}).to_string();
    let requests = [("/v1/locks/a/acquire", one), ("/v1/acquire", all)];
    for (path, body) in &requests {
        node.keyed("POST", path, path, body).await.success(200);
    }

    let revocation = r#"{"reason":"test","deadline_ms":300000}"#;
    let revoked = node.post("/v1/locks/a/revoke", revocation).await;
    revoked.success(200);

    for (path, body) in &requests {
        let retried = node.keyed("POST", path, path, body).await;
        assert_promises_at_most(300_000, &retried.success(200));
        assert_promises_at_most(300_000, &node.post(path, body).await.success(200));
    }
    node.stop().await;
}

#[tokio::test]
async fn session_of_a_plain_acquire_gets_no_second_lock() {
    let node = Node::alone().await;
    let first = node
        .post("/v1/locks/a/acquire", r#"{"no_expiry":true}"#)
        .await;
    let session = &first.success(200)["session"];
    for (path, body) in [
        ("/v1/locks/b/acquire", json!({ "session": session })),
        (
            "/v1/acquire-any",
            json!({ "session": session, "locks": ["b", "c"] }),
        ),
        (
            "/v1/acquire",
            json!({ "session": session, "locks": [{ "lock": "b" }] }),
        ),
    ] {
        let refused = node
            .post(path, &body.to_string())
            .await
            .problem(422, "invalid");
        assert!(
            refused["detail"]
                .as_str()
                .unwrap()
                .contains("POST /v1/sessions")
        );
    }
    node.stop().await;
}
