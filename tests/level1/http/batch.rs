//! `POST /v1/batch`, which combines multiple requests in one HTTP request.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::node::Node;
use super::raw::{Response, request};

async fn send(node: &Node, requests: Value) -> Vec<Value> {
    let body = json!({ "requests": requests }).to_string();
    let answer = node.post("/v1/batch", &body).await;
    let responses = answer.success(200)["responses"].clone();
    serde_json::from_value(responses).unwrap()
}

#[tokio::test]
async fn each_request_of_a_batch_has_its_own_response() {
    let node = Node::alone().await;
    let session = node.session("batch").await;
    let unused = node.session("unused").await;
    let (holder, fence) = node.hold("held").await;
    let acquire = |lock: &str| {
        let path = format!("/v1/locks/{lock}/acquire");
        let key = super::raw::with_uuid(lock);
        json!({ "path": path, "idempotency_key": key, "body": { "session": session } })
    };
    let wrong_fence = json!({ "session": holder, "fence": fence + 100 });
    let requests = json!([
        acquire("a"),
        acquire("b%2Fc"),
        { "path": "/v1/locks/held/release", "body": wrong_fence },
        { "method": "GET", "path": "/v1/locks/held" },
        { "method": "DELETE", "path": format!("/v1/sessions/{unused}") },
        { "path": "/v1/locks/a/acquire", "body": { "unknown": 5 } },
    ]);
    let responses = send(&node, requests).await;
    let statuses: Vec<_> = responses.iter().map(|one| one["status"].clone()).collect();
    assert_eq!(statuses, [200, 200, 412, 200, 200, 422]);
    assert_eq!(responses[0]["body"]["lock"], "a");
    assert_eq!(responses[1]["body"]["lock"], "b/c");
    assert_eq!(responses[2]["body"]["code"], "fence_stale");
    assert_eq!(responses[3]["body"]["lock"], "held");
    assert_eq!(responses[5]["body"]["field"], "unknown");
    assert!(responses[0]["revision"].as_u64().unwrap() > 0);

    // A duplicate is recognized by its idempotency key, whether it arrives in another batch or as
    // an individual request.
    let again = send(&node, json!([acquire("a")])).await;
    assert_eq!(again[0]["body"]["replayed"], true);
    assert_eq!(again[0]["body"]["fence"], responses[0]["body"]["fence"]);
    let body = json!({ "session": session }).to_string();
    let alone = node.keyed("POST", "/v1/locks/a/acquire", "a", &body).await;
    assert_eq!(alone.success(200)["replayed"], true);
    node.stop().await;
}

#[tokio::test]
async fn wait_of_a_batch_is_continued_by_a_single_request() {
    let node = Node::alone().await;
    let (holder, fence) = node.hold("l").await;
    let path = "/v1/locks/l/acquire";
    let key = super::raw::with_uuid("k");
    let request = json!({ "path": path, "idempotency_key": key, "body": { "wait_ms": 20_000 } });
    let without_key = json!({ "path": path, "body": { "wait_ms": 20_000 } });
    let responses = send(&node, json!([request, without_key])).await;
    assert_eq!(responses[0]["status"], 202);
    assert_eq!(responses[1]["body"]["code"], "invalid");
    assert_eq!(node.get("/v1/locks/l").await.success(200)["queue_total"], 1);

    node.release("l", &holder, fence).await.success(200);
    let granted = node.keyed("POST", path, "k", r#"{"wait_ms":20000}"#).await;
    assert_eq!(granted.success(200)["lock"], "l");
    node.stop().await;
}

/// Regression test: the batch's idempotency key was ignored, so a retry of the batch took effect a
/// second time.
#[tokio::test]
async fn key_of_a_whole_batch_is_invalid() {
    let node = Node::alone().await;
    let body = json!({ "requests": [{ "path": "/v1/sessions" }] }).to_string();
    let refused = node.keyed("POST", "/v1/batch", "k", &body).await;
    assert_eq!(refused.problem(422, "invalid")["field"], "Idempotency-Key");
    node.stop().await;
}

#[tokio::test]
async fn large_responses_of_a_batch_are_limited() {
    let node = Node::alone().await;
    let body = json!({ "mode": "shared", "ttl_ms": 600_000, "value": "v".repeat(1024) });
    let acquire = json!({ "path": "/v1/locks/shared/acquire", "body": body });
    send(&node, json!(vec![acquire; 100])).await;
    // Each of these responses contains 100 values of 1 KiB, and the limit for all responses of a
    // batch is 16 MiB. The last response is small.
    let mut reads = vec![json!({ "method": "GET", "path": "/v1/locks/shared" }); 165];
    reads.push(json!({ "method": "GET", "path": "/v1/locks/free" }));

    // A debug build needs seconds of CPU time for this response, and shows no progress meanwhile.
    // The usual timeout would assert the speed of the host, so wait for as long as the leases last.
    let body = json!({ "requests": reads }).to_string();
    let batch = request("POST", "/v1/batch", "", &body);
    let mut stream = TcpStream::connect(node.at).await.unwrap();
    stream.write_all(&batch).await.unwrap();
    let mut text = String::new();
    let read = timeout(Duration::from_secs(600), stream.read_to_string(&mut text));
    read.await.expect("the batch has timed out").unwrap();

    let body = Response::parse(&text).success(200);
    let responses = body["responses"].as_array().unwrap();
    let (read, too_large): (Vec<_>, Vec<_>) =
        responses.iter().partition(|one| one["status"] == 200);
    assert!((100..165).contains(&read.len()), "{}", read.len());
    for response in too_large {
        assert_eq!(response["status"], 504);
        assert_eq!(response["body"]["code"], "indeterminate");
    }
    assert_eq!(responses[165]["body"]["state"], "free");
    node.stop().await;
}

#[tokio::test]
async fn batch_rejects_streams_lists_and_batches() {
    let node = Node::alone().await;
    let session = node.session("batch").await;
    let get = |path: &str| json!({ "method": "GET", "path": path });
    let requests = json!([
        get("/v1/events"),
        get("/v1/locks"),
        get("/v1/locks/a/history"),
        get(&format!("/v1/sessions/{session}/events")),
        get("/v1/sessions"),
        get("/v1/cluster/backup"),
        get("/ui"),
        get("/ui.css"),
        { "path": "/v1/batch", "body": { "requests": [] } },
    ]);
    for response in send(&node, requests).await {
        let status = response["status"].as_u64().unwrap();
        assert!([404, 405].contains(&status), "{response}");
    }
    node.stop().await;
}

#[tokio::test]
async fn options_response_in_a_batch_has_no_body() {
    let node = Node::alone().await;
    let options = json!([{ "method": "OPTIONS", "path": "/v1/locks/a/acquire" }]);
    let response = &send(&node, options).await[0];
    assert_eq!(
        (response["status"].as_u64(), &response["body"]),
        (Some(204), &Value::Null)
    );
    node.stop().await;
}

#[tokio::test]
async fn invalid_batches_are_rejected() {
    let node = Node::alone().await;
    let too_many = vec![json!({ "path": "/v1/locks/a/acquire" }); 257];
    for (requests, field) in [
        (json!([]), "requests"),
        (json!(too_many), "requests"),
        (json!([{ "path": "/a b" }]), "requests[0].path"),
        (
            json!([{ "path": "/a", "method": "a b" }]),
            "requests[0].method",
        ),
    ] {
        let body = json!({ "requests": requests }).to_string();
        let problem = node.post("/v1/batch", &body).await.problem(422, "invalid");
        assert_eq!(problem["field"], field);
    }
    node.stop().await;
}

#[tokio::test]
async fn invalid_key_fails_only_its_own_entry() {
    let node = Node::alone().await;
    let requests = ["a\tb", "a\nb", "é", ""].map(|infix| {
        let key = super::raw::with_uuid(&format!("a{infix}b"));
        json!({ "path": "/v1/locks/a/acquire", "idempotency_key": key })
    });
    let body = json!({ "requests": requests }).to_string();
    let batch = node.post("/v1/batch", &body).await.success(200);
    let statuses = [0, 1, 2, 3].map(|nth| &batch["responses"][nth]["status"]);
    assert_eq!(statuses, [422, 422, 422, 200]);
    node.stop().await;
}
