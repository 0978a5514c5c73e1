//! Checkpoints: a text that the holder of a lock leaves for the next holder.

use serde_json::{Value, json};

use super::node::Node;
use super::raw::{Response, read};
use super::waits::begin;

const PATH: &str = "/v1/locks/l/checkpoint";

/// A session and the fencing token of its lease.
type Lease = (String, u64);

/// Writes the checkpoint of the lock `l`, or deletes it if `text` is `None`.
async fn write(node: &Node, lease: &Lease, version: u64, text: Option<&str>) -> Response {
    let mut body = json!({"session": lease.0, "fence": lease.1, "version": version});
    match text {
        Some(text) => body["text"] = json!(text),
        None => body["delete"] = json!(true),
    }
    node.call("PUT", PATH, &body.to_string()).await
}

/// Like [`write`], for a write that must succeed. Returns the new version.
async fn save(node: &Node, lease: &Lease, version: u64, text: Option<&str>) -> u64 {
    let saved = write(node, lease, version, text).await.success(200);
    saved["version"].as_u64().unwrap()
}

async fn post(node: &Node, path: &str, body: Value) -> Value {
    node.post(path, &body.to_string()).await.success(200)
}

#[tokio::test]
async fn every_kind_of_grant_contains_the_checkpoint() {
    let node = Node::alone().await;
    let lease = node.hold("l").await;
    let version = save(&node, &lease, 0, Some("offset 7")).await;
    post(&node, "/v1/locks/l/break", json!({"reason": "test"})).await;

    let session = node.session("next").await;
    let acquire = "/v1/locks/l/acquire";
    let locks = json!([{"lock": "k"}, {"lock": "l"}]);
    let batch = json!({"requests": [{"path": acquire, "body": {"session": session}}]});
    for (path, body, at) in [
        (acquire, json!({}), ""),
        (acquire, json!({"mode": "shared"}), ""),
        (acquire, json!({"mode": {"permits": 1, "of": 2}}), ""),
        (acquire, json!({"owner": "host", "reclaim": true}), ""),
        ("/v1/acquire-any", json!({"locks": ["l", "m"]}), ""),
        (
            "/v1/acquire",
            json!({"session": session, "locks": locks}),
            "/leases/1",
        ),
        ("/v1/batch", batch, "/responses/0/body"),
    ] {
        let response = post(&node, path, body).await;
        let grant = response.pointer(at).unwrap();
        assert_eq!(grant["checkpoint"], "offset 7", "{path}: {response}");
        assert_eq!(grant["checkpoint_version"], version);
        post(&node, "/v1/locks/l/break", json!({"reason": "test"})).await;
    }

    post(&node, acquire, json!({"session": session})).await;
    let renew = format!("/v1/sessions/{session}/renew");
    let renewed = post(&node, &renew, json!({"awaited": "l"})).await;
    assert_eq!(renewed["granted"]["checkpoint"], "offset 7", "{renewed}");

    let without = post(&node, "/v1/locks/other/acquire", json!({})).await;
    assert!(!without.to_string().contains("checkpoint"), "{without}");
    node.stop().await;
}

#[tokio::test]
async fn only_the_exclusive_holder_can_write() {
    let node = Node::alone().await;
    let old = node.hold("l").await;
    let version = save(&node, &old, 0, Some("old")).await;
    node.release("l", &old.0, old.1).await.success(200);
    let stranger = node.session("stranger").await;
    let shared = post(&node, "/v1/locks/l/acquire", json!({"mode": "shared"})).await;
    let fence = shared["fence"].as_u64().unwrap();
    let shared = (shared["session"].as_str().unwrap().to_owned(), fence);

    for lease in [old, shared, (stranger, fence)] {
        for text in [Some("new"), None] {
            let refused = write(&node, &lease, version, text).await;
            refused.problem(412, "fence_stale");
        }
    }
    assert_eq!(node.get(PATH).await.success(200)["text"], "old");
    node.stop().await;
}

#[tokio::test]
async fn late_write_does_not_overwrite_a_newer_one() {
    let node = Node::alone().await;
    let lease = node.hold("l").await;
    let first = save(&node, &lease, 0, Some("first")).await;
    let second = save(&node, &lease, first, Some("second")).await;
    let late = write(&node, &lease, first, Some("late")).await;
    assert_eq!(late.problem(412, "version_stale")["version"], second);

    let deleted = save(&node, &lease, second, None).await;
    let late = write(&node, &lease, 0, Some("late")).await;
    assert_eq!(late.problem(412, "version_stale")["version"], deleted);
    node.get(PATH).await.problem(404, "not_found");
    node.stop().await;
}

#[tokio::test]
async fn release_with_a_write_reaches_the_next_waiter() {
    let node = Node::alone().await;
    let (session, fence) = node.hold("l").await;
    let mut waiting = begin(&node, "/v1/locks/l/acquire", "", r#"{"wait_ms":20000}"#).await;
    node.lock_until("l", |lock| lock["queue_total"] == 1).await;

    let release = async |version: u64| {
        let write = json!({"version": version, "text": "done"});
        let body = json!({"session": session, "fence": fence, "checkpoint": write});
        node.post("/v1/locks/l/release", &body.to_string()).await
    };
    release(1).await.problem(412, "version_stale");
    let released = release(0).await;
    released.success(200);
    let granted = read(&mut waiting).await.success(200);
    assert_eq!(granted["checkpoint"], "done");
    assert_eq!(granted["checkpoint_version"], released.revision());
    node.stop().await;
}

#[tokio::test]
async fn text_has_at_most_4096_bytes_and_no_nul() {
    let node = Node::alone().await;
    let lease = node.hold("l").await;
    for text in ["é".repeat(2049), "secret\0".to_owned()] {
        let refused = write(&node, &lease, 0, Some(&text)).await;
        let problem = refused.problem(422, "invalid");
        assert_eq!(problem["field"], "text");
        assert!(!problem.to_string().contains("secret"), "{problem}");
    }
    for write in [json!("secret"), json!({"version": 0, "text": "secret\0"})] {
        let body = json!({"session": lease.0, "fence": lease.1, "checkpoint": write});
        let refused = node.post("/v1/locks/l/release", &body.to_string()).await;
        let problem = refused.problem(422, "invalid");
        assert!(!problem.to_string().contains("secret"), "{problem}");
    }

    let misnamed = json!({"session": lease.0, "fence": lease.1, "checkpoint": "secret"});
    let refused = node.call("PUT", PATH, &misnamed.to_string()).await;
    let problem = refused.problem(422, "invalid");
    assert!(!problem.to_string().contains("secret"), "{problem}");

    let mut version = 0;
    for text in ["\u{1}".repeat(4096), String::new()] {
        version = save(&node, &lease, version, Some(&text)).await;
        assert_eq!(node.get(PATH).await.success(200)["text"], text);
    }
    let neither = json!({"session": lease.0, "fence": lease.1, "version": version});
    let refused = node.call("PUT", PATH, &neither.to_string()).await;
    refused.problem(422, "invalid");
    node.stop().await;
}

#[tokio::test]
async fn operator_lists_and_deletes_checkpoints_of_free_locks() {
    let node = Node::alone().await;
    for lock in ["l", "m1", "m2"] {
        let (session, fence) = node.hold(lock).await;
        let write = json!({"version": 0, "text": "secret"});
        let body = json!({"session": session, "fence": fence, "checkpoint": write});
        post(&node, &format!("/v1/locks/{lock}/release"), body).await;
    }
    assert_eq!(node.get("/v1/locks").await.success(200)["locks"], json!([]));
    let history = node.get("/v1/locks/l/history").await.success(200);
    assert!(!history.to_string().contains("secret"), "{history}");

    let page = node
        .get("/v1/checkpoints?prefix=m&limit=1")
        .await
        .success(200);
    assert_eq!(page["checkpoints"][0]["lock"], "m1");
    assert_eq!(page["next"], "m1");
    let page = node
        .get("/v1/checkpoints?prefix=m&after=m1")
        .await
        .success(200);
    assert_eq!(page["checkpoints"][0]["lock"], "m2");
    assert!(page.get("next").is_none(), "{page}");

    let stale = node.call("DELETE", &format!("{PATH}?version=1"), "").await;
    stale.problem(412, "version_stale");
    for existed in [true, false] {
        let deleted = node.call("DELETE", PATH, "").await.success(200);
        assert_eq!(deleted["deleted"], existed);
    }
    node.stop().await;
}
