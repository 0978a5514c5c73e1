//! Requests that open a session and acquire a lock in one commit, and brief renewals.

use serde_json::{Value, json};

use super::node::{Node, TTL_MS};
use super::raw::{Response, read};
use super::waits::begin;
use crate::support::clock::ignore_pauses;

const ACQUIRE: &str = "/v1/locks/l/acquire";
const ID: &str = "0123456789abcdef0123456789abcdef";
const KEY: &str = "c0a8f1d2e3b4a5968778695a4b3c2d1e";
const OTHER_KEY: &str = "e1d2c3b4a5968778695a4b3e2d1f8a0c";

async fn acquire(node: &Node, key: &str, body: &Value) -> Response {
    node.keyed("POST", ACQUIRE, key, &body.to_string()).await
}

#[tokio::test]
async fn session_is_opened_with_the_grant_and_only_once() {
    let node = Node::alone().await;
    let body = json!({ "session": ID, "open": { "owner": "me" } });
    let granted = acquire(&node, KEY, &body).await.success(200);
    assert_eq!(granted["session"], ID);
    assert_eq!(granted["opened"]["ttl_ms"], TTL_MS);
    assert!(granted["opened"]["expires_in_ms"].as_u64().unwrap() <= TTL_MS);
    let lock = node.get("/v1/locks/l").await.success(200);
    assert_eq!(lock["holders"][0]["owner"], "me");

    let again = acquire(&node, KEY, &body).await.success(200);
    assert_eq!(again["replayed"], true);
    assert_eq!(again["fence"], granted["fence"]);
    let in_use = acquire(&node, OTHER_KEY, &body).await;
    assert_eq!(in_use.problem(422, "invalid")["field"], "session");
    node.stop().await;
}

#[tokio::test]
async fn opening_needs_an_id_and_a_unique_key() {
    let node = Node::alone().await;
    let body = json!({ "session": ID, "open": {} });
    for refused in [
        node.post(ACQUIRE, &body.to_string()).await,
        acquire(&node, "deploy-billing-to-production-on-2027-01-05", &body).await,
    ] {
        assert_eq!(refused.problem(422, "invalid")["field"], "Idempotency-Key");
    }
    let refused = acquire(&node, KEY, &json!({ "open": {} })).await;
    assert_eq!(refused.problem(422, "invalid")["field"], "session");
    node.stop().await;
}

#[tokio::test]
async fn request_that_arrives_after_the_close_takes_no_lock() {
    let node = Node::alone().await;
    // The first request that needs feature level 2 raises the level.
    let first = json!({ "session": OTHER_KEY, "open": {} }).to_string();
    let other = "/v1/locks/other/acquire";
    let granted = node.keyed("POST", other, OTHER_KEY, &first).await;
    granted.success(200);
    node.call("DELETE", &format!("/v1/sessions/{ID}"), "").await;
    let late = acquire(&node, KEY, &json!({ "session": ID, "open": {} })).await;
    late.problem(410, "session_gone");
    node.hold("l").await;
    node.stop().await;
}

#[tokio::test]
async fn waiter_gets_a_response_in_time_to_renew() {
    ignore_pauses();
    let node = Node::alone().await;
    node.hold("l").await;
    // Without the limit of a sixth of the TTL, the session would expire before the response.
    let body = json!({ "session": ID, "open": { "ttl_ms": 6000 }, "wait_ms": 60_000 });
    let headers = format!("prefer: respond-async, wait=20\r\nidempotency-key: {KEY}\r\n");
    let mut request = begin(&node, ACQUIRE, &headers, &body.to_string()).await;
    let queued = read(&mut request).await.success(202);
    assert_eq!(queued["opened"]["ttl_ms"], 6000);
    let renew = format!("/v1/sessions/{ID}/renew");
    node.post(&renew, "").await.success(200);
    node.stop().await;
}

#[tokio::test]
async fn brief_renewal_lists_only_the_sessions_with_news() {
    let node = Node::alone().await;
    let (plain, revoked) = (node.session("plain").await, node.session("revoked").await);
    let body = json!({ "session": revoked }).to_string();
    node.post(ACQUIRE, &body).await.success(200);
    let revoke = r#"{"reason":"maintenance","deadline_ms":60000}"#;
    node.post("/v1/locks/l/revoke", revoke).await.success(200);

    let body = json!({ "sessions": [plain, revoked, ID], "brief": true }).to_string();
    let renewed = node.post("/v1/sessions/renew", &body).await.success(200);
    assert_eq!(renewed["omitted"], 1);
    assert_eq!(renewed["sessions"][0]["revoked"][0]["lock"], "l");
    assert_eq!(renewed["sessions"][1]["cause"], "never_existed");
    node.stop().await;
}
