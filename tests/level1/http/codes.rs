//! Every error code, and what its response contains.

use std::sync::Arc;

use futures_util::future::join_all;
use lockring::access::Tokens;
use lockring::config::{Permission, Token};
use lockring::network::Memory;
use lockring::service::{IdempotencyKey, Proposer};
use lockring::storage::disk::FaultDisk;
use lockring_client::wire::ErrorCode;
use lockring_core::{Break, LockName, Op, Reason};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use sha2::{Digest, Sha256};
use tokio::io::AsyncReadExt;
use tokio::time::timeout;

use super::node::{Node, Options, POLL_WINDOW};
use super::raw::{TIMEOUT, raw, request};

#[test]
fn every_error_code_is_tested_here() {
    // Each test below contains `problem(status, "code")` for the code that it tests.
    let here = concat!(
        include_str!("codes.rs"),
        include_str!("reclaim.rs"),
        include_str!("checkpoints.rs")
    );
    // This code needs nodes of two versions, so `processes/upgrade.rs` tests it.
    let needs_one_node = |code: &&ErrorCode| **code != ErrorCode::UpgradeIncomplete;
    for code in ErrorCode::ALL.iter().filter(needs_one_node) {
        let provoked = here.contains(&format!("problem({}, \"{code}\")", code.status()));
        assert!(provoked, "{code}");
    }
}

#[tokio::test]
async fn held_lists_holders_and_queue_length() {
    let node = Node::alone().await;
    node.post("/v1/locks/h/acquire", r#"{"owner":"first"}"#)
        .await
        .success(200);
    let held = node.post("/v1/locks/h/acquire", "").await;
    let problem = held.problem(409, "held");
    assert_eq!(problem["holders"][0]["owner"], "first");
    assert_eq!(problem["queue"], 0);
    assert!(held.header("lockring-revision").is_some());
    node.stop().await;
}

/// The body of an acquire. `more` has further fields, each after a comma.
fn acquire_body(session: &str, more: &str) -> String {
    format!(r#"{{"session":"{session}"{more}}}"#)
}

/// Regression test: the response was 200, although the lock had another holder.
#[tokio::test]
async fn repeated_acquire_does_not_grant_a_lease_that_has_ended() {
    let node = Node::alone().await;
    let session = node.session("first").await;
    let renew = format!("/v1/sessions/{session}/renew");
    let all = acquire_body(&session, r#","locks":[{"lock":"a"},{"lock":"b"}]"#);
    let one = acquire_body(&session, "");
    for (path, body, leases) in [("/v1/locks/b/acquire", one, 1), ("/v1/acquire", all, 2)] {
        node.keyed("POST", path, path, &body).await.success(200);
        assert_eq!(node.post(&renew, "").await.success(200)["leases"], leases);
        let broken = node.post("/v1/locks/b/break", r#"{"reason":"test"}"#);
        broken.await.success(200);
        let repeated = node.keyed("POST", path, path, &body).await;
        repeated.problem(409, "lease_ended");
        let renewed = node.post(&renew, "").await.success(200);
        assert_eq!(renewed["leases"], leases - 1);
    }
    node.stop().await;
}

#[tokio::test]
async fn request_older_than_the_remembered_outcomes_is_stale() {
    let node = Node::forgetful(2).await;
    for lock in ["s1", "s2", "s3", "s4"] {
        let (session, fence) = node.hold(lock).await;
        node.release(lock, &session, fence).await.success(200);
    }
    // `lockring-seen: 0` means that the first attempt may have been before all outcomes that the
    // cluster remembers.
    let old = "idempotency-key: old\r\nlockring-seen: 0\r\n";
    let release = r#"{"session":"00000000000000000000000000000007","fence":1}"#;
    let old = request("POST", "/v1/locks/s1/release", old, release);
    raw(node.at, &old).await.problem(409, "stale_request");
    node.stop().await;
}

#[tokio::test]
async fn request_without_a_key_is_never_stale() {
    let node = Node::forgetful(2).await;
    // The requests arrive together, so the node adds the same revision to all of them. Before the
    // last requests run, the cluster has forgotten outcomes that are newer than this revision. So
    // it refuses these requests as stale, and the node repeats them with a newer revision.
    let proposer = Proposer::default();
    let requests = (0..8).map(|_| {
        let op = Op::Break(Break {
            lock: LockName::parse("free").unwrap(),
            reason: Reason::parse("test").unwrap(),
            fence: None,
        });
        node.service
            .commit(&proposer, IdempotencyKey::Absent, op, Ok)
    });
    for answer in join_all(requests).await {
        answer.unwrap();
    }
    node.stop().await;
}

#[tokio::test]
async fn mode_conflict_has_the_current_mode() {
    let node = Node::alone().await;
    let session = node.session("s").await;
    let permits = acquire_body(&session, r#","mode":{"permits":1,"of":2}"#);
    let granted = node.post("/v1/locks/u/acquire", &permits).await;
    granted.success(200);
    let refused = node
        .post("/v1/locks/u/acquire", &acquire_body(&session, ""))
        .await;
    let problem = refused.problem(409, "mode_conflict");
    let in_force = serde_json::json!({"permits": 1, "of": 2});
    assert_eq!(problem["mode"], in_force);
    let detail =
        "the session already holds or is waiting for `u` in a different mode (1 of 2 permits)";
    assert_eq!(problem["detail"], detail);
    node.stop().await;
}

#[tokio::test]
async fn lock_delay_applies_after_a_break() {
    let node = Node::alone().await;
    let opened = node
        .post("/v1/sessions", r#"{"lock_delay_ms":60000}"#)
        .await;
    let session = opened.success(201)["session"].as_str().unwrap().to_owned();
    node.post("/v1/locks/d/acquire", &acquire_body(&session, ""))
        .await
        .success(200);
    let broken = node.post("/v1/locks/d/break", r#"{"reason":"test"}"#).await;
    assert_eq!(broken.success(200)["leases"], 1);
    let refused = node.post("/v1/locks/d/acquire", "").await;
    let problem = refused.problem(409, "delayed");
    let later = problem["retry_after_ms"].as_u64().unwrap();
    assert!((50_000..=60_000).contains(&later), "{later}");
    let seen = node.get("/v1/locks/d").await.success(200);
    assert!(seen["delayed_for_ms"].as_u64().unwrap() <= 60_000);
    node.stop().await;
}

#[tokio::test]
async fn wait_timeout_lists_the_holders() {
    let node = Node::alone().await;
    let (session, _) = node.hold("w").await;
    let late = node.post("/v1/locks/w/acquire", r#"{"wait_ms":30}"#).await;
    let problem = late.problem(408, "wait_timeout");
    // Otherwise, OkHttp repeats the request.
    assert_eq!(late.header("retry-after"), Some("1"));
    assert_eq!(problem["holders"][0]["session"], session[..8]);
    node.stop().await;
}

#[tokio::test]
async fn session_gone_has_the_cause() {
    let node = Node::alone().await;
    let nobody = "00000000000000000000000000000007";
    let path = format!("/v1/sessions/{nobody}");
    let body = format!(r#"{{"session":"{nobody}"}}"#);
    let release = format!(r#"{{"session":"{nobody}","fence":1}}"#);
    for answer in [
        node.get(&path).await,
        node.post(&format!("{path}/renew"), "").await,
        node.call("DELETE", &path, "").await,
        node.post("/v1/locks/x/acquire", &body).await,
        node.post("/v1/locks/x/release", &release).await,
    ] {
        let problem = answer.problem(410, "session_gone");
        assert_eq!(problem["cause"], "never_existed");
    }
    node.stop().await;
}

#[tokio::test]
async fn fence_stale_has_the_highest_fence() {
    let node = Node::alone().await;
    let (session, fence) = node.hold("f").await;
    let other = node.session("other").await;
    for (session, claimed) in [(&session, fence + 1), (&other, fence)] {
        let stale = node.release("f", session, claimed).await;
        assert_eq!(stale.problem(412, "fence_stale")["highest_fence"], fence);
    }
    let free = node.release("free", &other, 1).await;
    let problem = free.problem(412, "fence_stale");
    assert!(problem["highest_fence"].is_null());
    assert!(problem.as_object().unwrap().contains_key("highest_fence"));
    node.stop().await;
}

#[tokio::test]
async fn unknown_path_is_not_found() {
    let node = Node::alone().await;
    for path in ["/v1", "/v1/locks/a/b", "/v1/locks/a/", "/v2/locks"] {
        let missing = node.get(path).await;
        missing.problem(404, "not_found");
        assert!(missing.header("lockring-revision").is_some());
    }
    node.stop().await;
}

#[tokio::test]
async fn invalid_has_field_value_and_bound() {
    // `fields.rs` tests many more fields.
    let node = Node::alone().await;
    let answer = node.post("/v1/sessions", r#"{"ttl_ms":499}"#).await;
    let problem = answer.problem(422, "invalid");
    assert_eq!(problem["field"], "ttl_ms");
    assert_eq!(problem["value"], "499");
    assert_eq!(problem["bound"], "between 500 and 2592000000");
    node.stop().await;
}

#[tokio::test]
async fn body_of_ten_megabytes_is_rejected() {
    let node = Node::alone().await;
    let head = "POST /v1/sessions HTTP/1.1\r\nhost: x\r\ncontent-type: application/json\r\n";
    let declared = format!("{head}content-length: 10485760\r\n\r\n");
    let answer = raw(node.at, declared.as_bytes()).await;
    answer.problem(413, "too_large");

    // Chunked, so that the length is not known in advance.
    let mut chunked = format!("{head}transfer-encoding: chunked\r\n\r\n").into_bytes();
    for _ in 0..160 {
        chunked.extend_from_slice(b"10000\r\n");
        chunked.extend_from_slice(&[b' '; 0x10000]);
        chunked.extend_from_slice(b"\r\n");
    }
    let answer = raw(node.at, &chunked).await;
    let problem = answer.problem(413, "too_large");
    assert_eq!(problem["bound"], "at most 1048576 bytes");
    node.hold("still-serves").await;
    node.stop().await;
}

#[tokio::test]
async fn body_without_json_content_type_is_rejected() {
    let node = Node::alone().await;
    for header in ["content-type: application/x-www-form-urlencoded\r\n", ""] {
        let body = "{}";
        let head = format!("{header}content-length: {}\r\n", body.len());
        let mut bytes = request("POST", "/v1/sessions", &head, "");
        bytes.extend_from_slice(body.as_bytes());
        let answer = raw(node.at, &bytes).await;
        answer.problem(415, "unsupported_media_type");
    }
    let charset = "content-type: application/json; charset=utf-8\r\ncontent-length: 2\r\n";
    let mut bytes = request("POST", "/v1/sessions", charset, "");
    bytes.extend_from_slice(b"{}");
    raw(node.at, &bytes).await.success(201);
    node.stop().await;
}

#[tokio::test]
async fn unsupported_method_lists_the_supported_ones() {
    let node = Node::alone().await;
    for (method, path, allow) in [
        ("PUT", "/v1/sessions", "POST, GET, HEAD, OPTIONS"),
        ("GET", "/v1/locks/a/acquire", "POST, OPTIONS"),
        ("POST", "/healthz", "GET, HEAD, OPTIONS"),
        ("BREW", "/v1/locks/a", "GET, HEAD, OPTIONS"),
    ] {
        let answer = node.call(method, path, "").await;
        answer.problem(405, "method_not_allowed");
        assert_eq!(answer.header("allow"), Some(allow), "{method} {path}");
    }
    node.stop().await;
}

#[tokio::test]
async fn invalid_json_is_malformed() {
    let node = Node::alone().await;
    for body in ["{", "wait_ms=5", r#"{"ttl_ms":}"#, "{} {}"] {
        let answer = node.post("/v1/sessions", body).await;
        answer.problem(400, "malformed");
    }
    node.stop().await;
}

#[tokio::test]
async fn rejected_connection_names_the_limit() {
    let mut options = Options::default();
    options.limits.connections_per_address_max = 1;
    let node = Node::with(options, POLL_WINDOW).await;
    let first = tokio::net::TcpStream::connect(node.at).await.unwrap();
    let mut second = tokio::net::TcpStream::connect(node.at).await.unwrap();
    let answer = super::raw::read(&mut second).await;
    let problem = answer.problem(429, "limit");
    assert_eq!(problem["limit"], "connections_per_address");
    assert!(problem["retry_after_ms"].is_u64());
    assert_eq!(answer.header("retry-after"), Some("1"));
    drop(first);
    node.stop().await;
}

#[tokio::test]
async fn connections_without_a_token_do_not_block_clients() {
    let reader = Token {
        name: "reader".to_owned(),
        sha256: Some(Sha256::digest("reader").into()),
        permissions: vec![Permission::Read],
        ..Token::default()
    };
    let mut options = Options {
        tokens: Tokens::new(vec![reader]),
        ..Options::default()
    };
    options.limits.connections_max = 1;
    // Otherwise, this timeout would also close the silent connection.
    options.timeouts.head = 2 * TIMEOUT;
    let node = Node::with(options, POLL_WINDOW).await;
    let mut silent = tokio::net::TcpStream::connect(node.at).await.unwrap();
    let header = "authorization: Bearer reader\r\n";
    let answer = raw(node.at, &request("GET", "/v1/locks", header, "")).await;
    answer.success(200);
    let closed = timeout(TIMEOUT, silent.read(&mut [0])).await;
    assert_eq!(closed.expect("the node closes it").unwrap(), 0);
    node.stop().await;
}

#[tokio::test]
async fn token_allows_only_its_permissions() {
    let token = |text: &str, permissions: &[Permission]| Token {
        name: text.to_owned(),
        sha256: Some(Sha256::digest(text).into()),
        permissions: permissions.to_vec(),
        ..Token::default()
    };
    let tokens = Tokens::new(vec![
        token("reader", &[Permission::Read]),
        token("worker", &[Permission::Read, Permission::Lock]),
    ]);
    let options = Options {
        tokens,
        ..Options::default()
    };
    let node = Node::with(options, POLL_WINDOW).await;
    let with = async |method: &str, path: &str, token: &str| {
        let header = format!("authorization: Bearer {token}\r\n");
        raw(node.at, &request(method, path, &header, "")).await
    };

    let none = node.get("/v1/locks").await;
    let problem = none.problem(401, "unauthenticated");
    assert_eq!(problem["permission"], "read");
    assert_eq!(none.header("www-authenticate"), Some("Bearer"));
    assert_eq!(none.header("connection"), Some("close"));

    let wrong = with("GET", "/v1/locks", "guess").await;
    let detail = wrong.problem(401, "unauthenticated")["detail"].to_string();
    assert!(
        detail.contains("does not recognize the access token"),
        "{detail}"
    );

    with("GET", "/v1/locks", "reader").await.success(200);
    let reader = with("POST", "/v1/sessions", "reader").await;
    assert_eq!(reader.problem(403, "forbidden")["permission"], "lock");
    with("POST", "/v1/sessions", "worker").await.success(201);
    let worker = with("DELETE", "/v1/cluster/nodes/3", "worker").await;
    assert_eq!(worker.problem(403, "forbidden")["permission"], "operate");

    for open in ["/healthz", "/readyz", "/openapi.json", "/docs", "/ui"] {
        assert_eq!(node.get(open).await.status, 200, "{open}");
    }
    node.stop().await;
}

#[tokio::test]
async fn only_stale_reads_work_without_a_majority() {
    let network = Memory::new();
    // Node 2 is not started.
    let node = Node::of(1, &[1, 2], &network, Options::default(), POLL_WINDOW).await;

    let (ready, write, read) = tokio::join!(
        node.get("/readyz"),
        node.post("/v1/sessions", ""),
        node.get("/v1/locks/x"),
    );
    let problem = ready.problem(503, "unready");
    assert!(
        problem["detail"]
            .as_str()
            .unwrap()
            .contains("lockring cluster init"),
        "{problem}"
    );
    for answer in [write, read] {
        answer.problem(503, "unready");
        assert_eq!(answer.header("retry-after"), Some("1"));
        assert_eq!(answer.header("connection"), Some("close"));
        assert_eq!(answer.revision(), 0);
    }

    let stale = node.get("/v1/locks/x?consistency=stale").await;
    assert_eq!(stale.success(200)["state"], "free");
    assert!(node.get("/v1/cluster").await.success(200)["leader"].is_null());
    assert_eq!(node.get("/healthz").await.status, 200);
    let metrics = node.get("/metrics").await.body;
    assert!(metrics.contains("\nlockring_ready 0\n"), "{metrics}");
    node.stop().await;
}

#[tokio::test]
async fn write_is_indeterminate_when_the_majority_is_lost() {
    let network = Memory::new();
    let disk = FaultDisk::new();
    let of = |id| {
        let options = Options {
            disk: Arc::new(disk.clone()),
            ..Options::default()
        };
        Node::of(id, &[1, 2], &network, options, POLL_WINDOW)
    };
    let (one, two) = tokio::join!(of(1), of(2));
    let (leader, other) = tokio::select! {
        () = one.wait_until_leader() => (one, two),
        () = two.wait_until_leader() => (two, one),
    };
    leader.hold("before").await;
    // If the other node stopped instead, the leader would notice that, and write nothing.
    disk.set_stalled(true);
    let answer = leader.post("/v1/sessions", "").await;
    disk.set_stalled(false);
    answer.problem(504, "indeterminate");
    other.stop().await;
    leader.stop().await;
}

/// A metric that cannot be collected.
#[derive(Debug)]
struct Broken;

impl Collector for Broken {
    fn encode(&self, _: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        panic!("planned by the test")
    }
}

#[tokio::test]
async fn internal_error_has_the_id_of_its_log_line() {
    let options = Options {
        metrics: Some(Box::new(Broken)),
        ..Options::default()
    };
    let node = Node::with(options, POLL_WINDOW).await;
    let problem = node.get("/metrics").await.problem(500, "internal");
    assert_eq!(problem["log_id"].as_str().unwrap().len(), 16);
    assert!(!problem.to_string().contains("planned by the test"));
    node.hold("still-serves").await;
    node.stop().await;
}
