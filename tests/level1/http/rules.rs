//! How requests affect each other: order of the queue, lock delays, idempotency keys.

use lockring::access::Tokens;
use lockring::config::{Permission, Token};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::task::JoinHandle;

use super::node::{Node, Options, POLL_WINDOW};
use super::raw::{Response, raw, request};

const WAIT_MS: u64 = 20_000;

async fn acquire(node: &Node, lock: &str, body: Value) -> Response {
    let path = format!("/v1/locks/{lock}/acquire");
    node.post(&path, &body.to_string()).await
}

/// Starts an acquire that waits. Returns when the queue has `length` requests.
async fn start_wait(
    node: &Node,
    lock: &str,
    length: u64,
    session: &str,
    mode: &str,
) -> JoinHandle<Response> {
    let body = json!({"session": session, "mode": mode, "wait_ms": WAIT_MS}).to_string();
    let request = request("POST", &format!("/v1/locks/{lock}/acquire"), "", &body);
    let at = node.at;
    let waiting = tokio::spawn(async move { raw(at, &request).await });
    node.lock_until(lock, |seen| seen["queue_total"] == length)
        .await;
    waiting
}

/// Waits until the request is granted, and returns the fence.
async fn wait_for_grant(waiting: JoinHandle<Response>) -> u64 {
    let granted = waiting.await.unwrap().success(200);
    granted["fence"].as_u64().unwrap()
}

async fn sessions(node: &Node, owners: &[&str]) -> Vec<String> {
    let mut sessions = Vec::new();
    for owner in owners {
        sessions.push(node.session(owner).await);
    }
    sessions
}

#[tokio::test]
async fn shared_requests_do_not_overtake_an_exclusive_one() {
    let node = Node::alone().await;
    let ids = sessions(&node, &["reader", "writer", "late", "later"]).await;
    let shared = json!({"session": ids[0], "mode": "shared"});
    let first = acquire(&node, "s", shared).await.success(200);
    let writer = start_wait(&node, "s", 1, &ids[1], "exclusive").await;
    // A shared request is compatible with the holder, but must not overtake the waiter.
    let refused = acquire(&node, "s", json!({"session": ids[2], "mode": "shared"})).await;
    refused.problem(409, "held");
    let late = start_wait(&node, "s", 2, &ids[2], "shared").await;
    let later = start_wait(&node, "s", 3, &ids[3], "shared").await;
    let first = first["fence"].as_u64().unwrap();
    node.release("s", &ids[0], first).await.success(200);
    let writer_fence = wait_for_grant(writer).await;
    let seen = node.get("/v1/locks/s").await.success(200);
    assert_eq!(
        (&seen["holders_total"], &seen["queue_total"]),
        (&1.into(), &2.into())
    );

    let released = node.release("s", &ids[1], writer_fence).await;
    let late = late.await.unwrap();
    let later = later.await.unwrap();
    for granted in [&late, &later] {
        assert_eq!(granted.success(200)["mode"], "shared");
        assert_eq!(
            granted.revision(),
            released.revision(),
            "both are granted in one command"
        );
    }
    node.stop().await;
}

/// A session with a lock delay of one minute.
async fn session_with_delay(node: &Node, ttl_ms: u64) -> String {
    let open = json!({"ttl_ms": ttl_ms, "lock_delay_ms": 60_000}).to_string();
    let opened = node.post("/v1/sessions", &open).await.success(201);
    opened["session"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn lock_delay_applies_after_expiry_but_not_after_release() {
    let node = Node::alone().await;
    let session = session_with_delay(&node, 60_000).await;
    let lease = acquire(&node, "clean", json!({"session": session})).await;
    let fence = lease.success(200)["fence"].as_u64().unwrap();
    node.release("clean", &session, fence).await.success(200);
    node.hold("clean").await;

    loop {
        let session = session_with_delay(&node, 500).await;
        let lease = acquire(&node, "lost", json!({"session": session})).await;
        if lease.status == 200 {
            break;
        }
        // On a busy machine the session may expire before it acquires the lock.
        lease.problem(410, "session_gone");
    }
    node.lock_until("lost", |seen| seen["holders_total"] == 0)
        .await;
    let refused = acquire(&node, "lost", json!({})).await;
    let problem = refused.problem(409, "delayed");
    assert!(problem["retry_after_ms"].as_u64().unwrap() <= 60_000);
    node.stop().await;
}

#[tokio::test]
async fn lock_without_expiry_is_held_until_it_is_released_or_broken() {
    let node = Node::alone().await;
    let forever = json!({"no_expiry": true, "owner": "anna"});
    let lease = acquire(&node, "staging", forever.clone())
        .await
        .success(200);
    assert_eq!(lease["expires_in_ms"], Value::Null);
    let seen = node.call("GET", "/v1/locks/staging", "").await.success(200);
    assert_eq!(seen["holders"][0]["owner"], "anna");
    assert_eq!(seen["holders"][0]["expires_in_ms"], Value::Null);
    let reason = r#"{"reason": "left the company"}"#;
    let broken = node.post("/v1/locks/staging/break", reason).await;
    broken.success(200);

    let opened = node.post("/v1/sessions", &forever.to_string()).await;
    let opened = opened.success(201);
    assert_eq!(
        [&opened["ttl_ms"], &opened["expires_in_ms"]],
        [&Value::Null; 2]
    );
    let session = &opened["session"];
    let lease = acquire(&node, "staging", json!({"session": session})).await;
    let fence = lease.success(200)["fence"].as_u64().unwrap();
    let path = format!("/v1/sessions/{}/renew", session.as_str().unwrap());
    let renewed = node.post(&path, "").await.success(200);
    assert_eq!(renewed["expires_in_ms"], Value::Null);
    let released = node.release("staging", session.as_str().unwrap(), fence);
    released.await.success(200);

    let both = json!({"no_expiry": true, "ttl_ms": 1000});
    let problem = acquire(&node, "x", both).await.problem(422, "invalid");
    assert_eq!(problem["field"], "no_expiry");
    node.stop().await;
}

#[tokio::test]
async fn member_of_a_ring_needs_a_session_that_expires() {
    let node = Node::alone().await;
    let opened = node.post("/v1/sessions", r#"{"no_expiry": true}"#).await;
    let session = &opened.success(201)["session"];
    let join = json!({"session": session}).to_string();
    let refused = node.call("PUT", "/v1/rings/r/members/m", &join).await;
    let problem = refused.problem(422, "invalid");
    assert_eq!(problem["field"], "session");
    node.stop().await;
}

#[tokio::test]
async fn repeated_writes_take_effect_once() {
    let node = Node::alone().await;
    let (session, fence) = node.hold("k").await;
    let value = json!({"session": session, "fence": fence, "value": "v"});
    let calls = [
        ("PUT", "/v1/locks/k/value", value),
        (
            "POST",
            "/v1/locks/k/revoke",
            json!({"reason": "r", "deadline_ms": 60_000}),
        ),
        (
            "POST",
            "/v1/locks/k/release",
            json!({"session": session, "fence": fence}),
        ),
        ("POST", "/v1/locks/b/break", json!({"reason": "b"})),
    ];
    node.hold("b").await;

    for (nth, (method, path, body)) in calls.iter().enumerate() {
        let key = format!("once-{nth}");
        let body = body.to_string();
        let first = node.keyed(method, path, &key, &body).await.success(200);
        // The repetition has no effect, and returns the first outcome.
        let again = node.keyed(method, path, &key, &body).await.success(200);
        assert_eq!(
            (&first["replayed"], &again["replayed"]),
            (&false.into(), &true.into()),
            "{path}"
        );

        let mut first = first;
        let mut again = again;
        for answer in [&mut first, &mut again] {
            answer["replayed"] = Value::Null;
            answer["deadline_in_ms"] = Value::Null;
        }
        assert_eq!(first, again, "{path}");
    }

    // After another client has acquired the lock, repeating the break with its key still has no
    // effect.
    let (_, after) = node.hold("b").await;
    let again = json!({"reason": "b"}).to_string();
    let again = node
        .keyed("POST", "/v1/locks/b/break", "once-3", &again)
        .await;
    again.success(200);
    let seen = node.get("/v1/locks/b").await.success(200);
    assert_eq!(
        seen["highest_fence"], after,
        "the next holder still has its lease"
    );

    node.stop().await;
}

#[tokio::test]
async fn idempotency_keys_are_separate_for_each_token() {
    let token = |text: &str| Token {
        name: text.to_owned(),
        sha256: Some(Sha256::digest(text).into()),
        permissions: vec![Permission::Read, Permission::Lock],
        ..Token::default()
    };
    let options = Options {
        tokens: Tokens::new(vec![token("alice"), token("bob")]),
        ..Options::default()
    };
    let node = Node::with(options, POLL_WINDOW).await;
    let post = async |path: &str, key: &str, token: &str| {
        let headers = format!("authorization: Bearer {token}\r\nidempotency-key: {key}\r\n");
        let request = request("POST", path, &headers, r#"{"owner":"both"}"#);
        raw(node.at, &request).await
    };
    let mut opened = Vec::new();
    for token in ["alice", "bob", "alice"] {
        let answer = post("/v1/sessions", "open", token).await.success(201);
        opened.push((answer["session"].clone(), answer["replayed"] == true));
    }
    assert_ne!(
        opened[0].0, opened[1].0,
        "a key does not give access to the session of another token"
    );
    assert_eq!(opened[0].0, opened[2].0);
    assert_eq!(
        [opened[0].1, opened[1].1, opened[2].1],
        [false, false, true]
    );

    // The same applies to an acquire that opens a session.
    let lease = post("/v1/locks/k/acquire", "lease", "alice")
        .await
        .success(200);
    post("/v1/locks/k/acquire", "lease", "bob")
        .await
        .problem(409, "held");
    let again = post("/v1/locks/k/acquire", "lease", "alice")
        .await
        .success(200);
    assert_eq!(
        (&again["fence"], &again["replayed"]),
        (&lease["fence"], &true.into())
    );
    node.stop().await;
}
