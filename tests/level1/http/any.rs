//! `POST /v1/acquire-any`, which acquires any free lock of a list.

use serde_json::{Value, json};

use super::node::Node;
use super::raw::{Response, read};
use super::waits::begin;

const ANY: &str = "/v1/acquire-any";
const KEY: &str = "c0a8f1d2e3b4a5968778695a4b3c2d1e";
const WAIT: &str = r#"{"locks":["a","b"],"wait_ms":20000}"#;

async fn any(node: &Node, body: Value) -> Response {
    node.post(ANY, &body.to_string()).await
}

async fn until_queued(node: &Node, lock: &str, waiters: u64) -> Value {
    node.lock_until(lock, |it| it["queue_total"] == waiters)
        .await
}

#[tokio::test]
async fn first_free_lock_is_granted_and_a_retry_gets_the_same() {
    let node = Node::alone().await;
    let (session, fence) = node.hold("c").await;
    let list = r#"{"locks":["c","b","a"]}"#;
    let first = node.keyed("POST", ANY, KEY, list).await.success(200);
    assert_eq!(first["lock"], "b");
    assert_eq!(node.post(ANY, list).await.success(200)["lock"], "a");
    node.post(ANY, list).await.problem(409, "held");

    node.release("c", &session, fence).await.success(200);
    let again = node.keyed("POST", ANY, KEY, list).await.success(200);
    assert_eq!(
        (&again["lock"], &again["fence"]),
        (&first["lock"], &first["fence"])
    );
    node.stop().await;
}

#[tokio::test]
async fn waiting_request_keeps_its_turn_and_leaves_the_other_queues() {
    let node = Node::alone().await;
    node.hold("a").await;
    let (session, fence) = node.hold("b").await;
    let mut waiting = begin(&node, ANY, "", WAIT).await;
    until_queued(&node, "b", 1).await;
    let _later = begin(&node, "/v1/locks/b/acquire", "", r#"{"wait_ms":20000}"#).await;
    until_queued(&node, "b", 2).await;

    node.release("b", &session, fence).await.success(200);
    let granted = read(&mut waiting).await.success(200);
    assert_eq!(granted["lock"], "b");
    assert_eq!(node.get("/v1/locks/a").await.success(200)["queue_total"], 0);
    // It is an ordinary lease.
    let fence = granted["fence"].as_u64().unwrap();
    let released = node.release("b", granted["session"].as_str().unwrap(), fence);
    released.await.success(200);
    node.stop().await;
}

#[tokio::test]
async fn timeout_and_disconnect_leave_every_queue() {
    let node = Node::alone().await;
    node.hold("a").await;
    node.hold("b").await;
    let timed_out = any(&node, json!({"locks": ["a", "b"], "wait_ms": 50})).await;
    timed_out.problem(408, "wait_timeout");
    let waiting = begin(&node, ANY, "", WAIT).await;
    until_queued(&node, "b", 1).await;
    drop(waiting);
    for lock in ["a", "b"] {
        until_queued(&node, lock, 0).await;
    }
    node.stop().await;
}

#[tokio::test]
async fn lock_within_its_period_is_skipped() {
    let node = Node::alone().await;
    let list = json!({"locks": ["a", "b"]});
    for lock in ["a", "b"] {
        let lease = any(&node, list.clone()).await.success(200);
        assert_eq!(lease["lock"], lock);
        let body =
            json!({"session": lease["session"], "fence": lease["fence"], "once_per_ms": 3_600_000});
        let path = format!("/v1/locks/{lock}/release");
        node.post(&path, &body.to_string()).await.success(200);
    }
    any(&node, list).await.problem(409, "delayed");
    node.stop().await;
}

#[tokio::test]
async fn renewal_reports_the_granted_lock() {
    let node = Node::alone().await;
    node.hold("a").await;
    let session = node.session("pool").await;
    let body = json!({"session": session, "locks": ["a", "b"]});
    any(&node, body).await.success(200);
    let path = format!("/v1/sessions/{session}/renew");
    let renewed = node.post(&path, r#"{"awaits_any":true}"#).await;
    assert_eq!(renewed.success(200)["granted"]["lock"], "b");
    node.stop().await;
}

#[tokio::test]
async fn list_has_1_to_128_distinct_locks() {
    let node = Node::alone().await;
    let names = |count| {
        json!(
            (0..count)
                .map(|nth| format!("{nth:0512}"))
                .collect::<Vec<_>>()
        )
    };
    for locks in [names(0), names(129), json!(["a", "b", "a"])] {
        let refused = any(&node, json!({"locks": locks})).await;
        assert_eq!(refused.problem(422, "invalid")["field"], "locks");
    }
    any(&node, json!({"locks": names(128)})).await.success(200);
    node.stop().await;
}

/// Regression test: the period of one permit blocked all permits.
#[tokio::test]
async fn period_on_one_permit_is_rejected() {
    let node = Node::alone().await;
    // This waits for feature level 2, below which the period is accepted.
    any(&node, json!({"locks": ["other"]})).await.success(200);
    let permit = r#"{"mode":{"permits":1,"of":2}}"#;
    let lease = node.post("/v1/locks/p/acquire", permit).await.success(200);
    let body = json!({"session": lease["session"], "fence": lease["fence"], "once_per_ms": 60_000});
    let refused = node.post("/v1/locks/p/release", &body.to_string()).await;
    let problem = refused.problem(422, "invalid");
    assert!(problem.to_string().contains("acquire-any"), "{problem}");
    node.post("/v1/locks/p/acquire", permit).await.success(200);
    node.stop().await;
}
