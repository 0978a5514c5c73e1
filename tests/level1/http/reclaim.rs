//! Requests that end a lease without its session: reclaims, releases by owner, and breaks and
//! revocations with a fencing token. `core/tests/scripts/` covers the rules in more detail.

use serde_json::{Value, json};

use super::node::Node;
use super::raw::{Response, read};
use super::waits::begin;

const RECLAIM: &str = r#"{"owner":"ci","reclaim":true,"ttl_ms":3600000}"#;

async fn post(node: &Node, action: &str, body: Value) -> Response {
    node.post(&format!("/v1/locks/a/{action}"), &body.to_string())
        .await
}

#[tokio::test]
async fn reclaim_fences_the_previous_holder() {
    let node = Node::alone().await;
    let path = "/v1/locks/a/acquire";
    let old = node
        .keyed("POST", path, "first", RECLAIM)
        .await
        .success(200);
    let new = node.post(path, RECLAIM).await.success(200);
    assert!(new["fence"].as_u64() > old["fence"].as_u64());

    let renew = format!("/v1/sessions/{}/renew", old["session"].as_str().unwrap());
    for gone in [
        node.post(&renew, "").await,
        node.keyed("POST", path, "first", RECLAIM).await,
    ] {
        assert_eq!(gone.problem(410, "session_gone")["cause"], "reclaimed");
    }
    let history = node.get("/v1/locks/a/history").await.success(200);
    assert_eq!(history["events"][1]["cause"], "reclaimed");
    let why = node.get("/v1/locks/a/why").await.success(200);
    assert!(
        why["explanation"][0]
            .as_str()
            .unwrap()
            .contains("reclaimed"),
        "{why}"
    );

    post(&node, "release", json!({"owner": "ci"}))
        .await
        .problem(422, "invalid");
    let late = json!({"owner": "ci", "fence": old["fence"]});
    post(&node, "release", late)
        .await
        .problem(412, "fence_stale");
    let current = json!({"owner": "ci", "fence": new["fence"]});
    post(&node, "release", current).await.success(200);
    let history = node.get("/v1/locks/a/history").await.success(200);
    assert_eq!(history["events"][3]["cause"], "released");
    node.stop().await;
}

#[tokio::test]
async fn reclaim_takes_over_a_wait() {
    let node = Node::alone().await;
    let (session, fence) = node.hold("a").await;
    let body = r#"{"owner":"ci","reclaim":true,"wait_ms":20000}"#;
    let mut old = begin(&node, "/v1/locks/a/acquire", "", body).await;
    node.lock_until("a", |lock| lock["queue_total"] == 1).await;
    let mut new = begin(&node, "/v1/locks/a/acquire", "", body).await;
    read(&mut old).await.problem(409, "superseded");
    node.release("a", &session, fence).await.success(200);
    read(&mut new).await.success(200);
    node.stop().await;
}

#[tokio::test]
async fn revoked_lease_cannot_be_reclaimed() {
    let node = Node::alone().await;
    let lease = node.post("/v1/locks/a/acquire", RECLAIM).await.success(200);
    let revoke = json!({"fence": lease["fence"], "reason": "test", "deadline_ms": 0});
    post(&node, "revoke", revoke).await.success(200);
    node.post("/v1/locks/a/acquire", RECLAIM)
        .await
        .problem(409, "revoked");
    node.stop().await;
}

#[tokio::test]
async fn second_break_spares_the_next_holder() {
    let node = Node::alone().await;
    let (_, stuck) = node.hold("a").await;
    let body = json!({"fence": stuck, "reason": "test"});
    post(&node, "break", body.clone()).await.success(200);
    let (_, next) = node.hold("a").await;

    let refused = post(&node, "break", body).await.problem(412, "fence_stale");
    assert_eq!(refused["highest_fence"], next);
    let revoke = json!({"fence": stuck, "reason": "test", "deadline_ms": 0});
    post(&node, "revoke", revoke)
        .await
        .problem(412, "fence_stale");
    node.stop().await;
}

#[tokio::test]
async fn incomplete_or_contradictory_requests_are_invalid() {
    let node = Node::alone().await;
    let session = node.session("s").await;
    for (action, field, body) in [
        ("acquire", "owner", json!({"reclaim": true})),
        ("acquire", "owner", json!({"reclaim": true, "owner": ""})),
        (
            "acquire",
            "mode",
            json!({"reclaim": true, "owner": "ci", "mode": "shared"}),
        ),
        (
            "acquire",
            "reclaim",
            json!({"reclaim": true, "session": session}),
        ),
        ("break", "fence", json!({"reason": "test", "fence": null})),
        (
            "revoke",
            "fence",
            json!({"reason": "test", "fence": null, "deadline_ms": 0}),
        ),
        ("release", "fence", json!({"owner": "ci", "fence": null})),
        ("release", "session", json!({"fence": 1})),
        ("release", "fence", json!({"session": session})),
        (
            "release",
            "owner",
            json!({"session": session, "owner": "ci", "fence": 1}),
        ),
    ] {
        let problem = post(&node, action, body).await.problem(422, "invalid");
        assert_eq!(problem["field"], field);
    }
    node.stop().await;
}
