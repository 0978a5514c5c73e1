//! Incomplete, slow, invalid and oversized requests, and idle connections.

use std::time::Duration;

use lockring::http::Timeouts;
use lockring_core::limits;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::node::{Node, Options, POLL_WINDOW};
use super::raw::{Response, TIMEOUT, raw, read};
use crate::support::clock::ignore_pauses;

fn short_timeouts() -> Options {
    Options {
        timeouts: Timeouts {
            head: Duration::from_millis(400),
            body: Duration::from_millis(300),
            ..Timeouts::default()
        },
        ..Options::default()
    }
}

async fn node_with_short_timeouts() -> Node {
    Node::with(short_timeouts(), POLL_WINDOW).await
}

/// Reads until the node closes the connection.
async fn closed(stream: &mut TcpStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    // If there is unread data, the node resets the connection. Treat a reset as a close.
    let _ = timeout(TIMEOUT, stream.read_to_end(&mut bytes))
        .await
        .expect("the node closes in time");
    bytes
}

#[tokio::test]
async fn incomplete_head_times_out() {
    let node = node_with_short_timeouts().await;
    for half in ["", "GET /v1/locks HTTP/1.1\r\nhost: x\r\nx-slow: "] {
        let mut stream = TcpStream::connect(node.at).await.unwrap();
        stream.write_all(half.as_bytes()).await.unwrap();
        closed(&mut stream).await;
    }
    node.hold("still-serves").await;
    node.stop().await;
}

#[tokio::test]
async fn slow_head_times_out_although_bytes_keep_arriving() {
    let node = node_with_short_timeouts().await;
    let (mut reading, mut writing) = TcpStream::connect(node.at).await.unwrap().into_split();
    let trickle = async {
        let mut pause = tokio::time::interval(Duration::from_millis(20));
        while writing.write_all(b"x").await.is_ok() {
            pause.tick().await;
        }
    };
    let mut bytes = Vec::new();
    let end = async {
        tokio::select! {
            () = trickle => {}
            _ = reading.read_to_end(&mut bytes) => {}
        }
    };
    timeout(TIMEOUT, end)
        .await
        .expect("the node closes in time");
    node.stop().await;
}

#[tokio::test]
async fn incomplete_body_is_malformed() {
    let node = node_with_short_timeouts().await;
    let mut stream = TcpStream::connect(node.at).await.unwrap();
    let head = "POST /v1/sessions HTTP/1.1\r\nhost: x\r\ncontent-type: application/json\r\n\
                content-length: 10\r\n\r\n{";
    stream.write_all(head.as_bytes()).await.unwrap();
    let answer = read(&mut stream).await;
    answer.problem(400, "malformed");
    node.stop().await;
}

#[tokio::test]
async fn rejection_before_the_body_announces_the_end_of_the_connection() {
    let node = Node::alone().await;
    for (path, status) in [("/v1/locks/a/acquire?unknown=1", 422), ("/unknown", 404)] {
        let head = format!("POST {path} HTTP/1.1\r\nhost: x\r\ncontent-length: 2\r\n\r\n");
        let response = raw(node.at, head.as_bytes()).await;
        assert_eq!(response.status, status);
        assert_eq!(response.header("connection"), Some("close"), "{path}");
    }

    // After a body that has been read, the connection serves the next request.
    let requests = "POST /v1/sessions HTTP/1.1\r\nhost: x\r\ncontent-length: 1\r\n\r\n{\
                    GET /healthz HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";
    let responses = raw(node.at, requests.as_bytes()).await;
    assert_eq!(responses.status, 415);
    assert!(responses.body.contains("HTTP/1.1 200"), "{responses:?}");
    node.stop().await;
}

#[tokio::test]
async fn connection_is_reused_and_closed_when_idle() {
    ignore_pauses();
    let node = node_with_short_timeouts().await;
    let mut stream = TcpStream::connect(node.at).await.unwrap();
    for _ in 0..3 {
        let get = b"GET /healthz HTTP/1.1\r\nhost: x\r\n\r\n";
        stream.write_all(get).await.unwrap();
        let mut answer = vec![0; 1024];
        let read = timeout(TIMEOUT, stream.read(&mut answer))
            .await
            .unwrap()
            .unwrap();
        let answer = Response::parse(std::str::from_utf8(&answer[..read]).unwrap());
        assert_eq!(answer.status, 200);
    }
    assert!(closed(&mut stream).await.is_empty());
    node.stop().await;
}

#[tokio::test]
async fn waiting_request_is_not_idle() {
    let node = node_with_short_timeouts().await;
    let (session, fence) = node.hold("p").await;
    // This is longer than all `short_timeouts`.
    let wait = r#"{"wait_ms":1500}"#;
    let late = node.post("/v1/locks/p/acquire", wait).await;
    late.problem(408, "wait_timeout");
    node.release("p", &session, fence).await.success(200);
    node.stop().await;
}

/// A request with a chunked body, which has no `content-length`.
fn chunked(path: &str, body: &str) -> Vec<u8> {
    let length = body.len();
    format!(
        "POST {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\
         content-type: application/json\r\ntransfer-encoding: chunked\r\n\r\n\
         {length:x}\r\n{body}\r\n0\r\n\r\n"
    )
    .into_bytes()
}

/// Regression test: 16 waiters held all permits for large requests, which blocked the release.
#[tokio::test]
async fn waiters_with_chunked_or_large_bodies_do_not_block_a_release() {
    const WAITERS: usize = 17;
    let node = Node::with(Options::default(), Duration::from_secs(600)).await;
    for (lock, spaces) in [("small", 0), ("large", 20_000)] {
        let send = |verb: &str, body: Value| {
            let body = format!("{body}{}", " ".repeat(spaces));
            chunked(&format!("/v1/locks/{lock}/{verb}"), &body)
        };
        let acquire = send("acquire", json!({ "ttl_ms": 600_000, "wait_ms": 600_000 }));
        let held = raw(node.at, &acquire).await.success(200);
        let mut waiters = Vec::new();
        for _ in 0..WAITERS {
            let mut waiter = TcpStream::connect(node.at).await.unwrap();
            waiter.write_all(&acquire).await.unwrap();
            waiters.push(waiter);
        }
        node.lock_until(lock, |lock| lock["queue_total"] == WAITERS)
            .await;
        let lease = json!({ "session": held["session"], "fence": held["fence"] });
        raw(node.at, &send("release", lease)).await.success(200);
    }
    node.stop().await;
}

#[tokio::test]
async fn too_large_head_is_rejected() {
    let node = Node::alone().await;
    let mut stream = TcpStream::connect(node.at).await.unwrap();
    let long = format!(
        "GET /healthz HTTP/1.1\r\nhost: x\r\nx-long: {}\r\n\r\n",
        "x".repeat(100_000)
    );
    let _ = stream.write_all(long.as_bytes()).await;
    let bytes = closed(&mut stream).await;
    let text = String::from_utf8_lossy(&bytes);
    // If the node resets the connection, its response can be lost.
    assert!(
        text.is_empty() || text.starts_with("HTTP/1.1 431"),
        "{text}"
    );
    node.hold("still-serves").await;
    node.stop().await;
}

#[tokio::test]
async fn invalid_http_is_rejected() {
    let node = Node::alone().await;
    let mut stream = TcpStream::connect(node.at).await.unwrap();
    // The start of a TLS handshake.
    stream
        .write_all(b"\x16\x03\x01\x02\x00\x01\x00\r\n\r\n")
        .await
        .unwrap();
    let bytes = closed(&mut stream).await;
    assert!(bytes.starts_with(b"HTTP/1.1 400"), "{bytes:?}");
    node.hold("still-serves").await;
    node.stop().await;
}

#[tokio::test]
async fn idle_connections_do_not_block_others() {
    let node = Node::alone().await;
    let mut idle = Vec::new();
    for _ in 0..200 {
        idle.push(TcpStream::connect(node.at).await.unwrap());
    }
    node.hold("still-serves").await;
    drop(idle);
    node.stop().await;
}

#[tokio::test]
async fn stopping_node_closes_connections_with_incomplete_requests() {
    let mut options = Options::default();
    options.timeouts.drain = Duration::from_millis(100);
    let node = Node::with(options, POLL_WINDOW).await;
    let mut stream = TcpStream::connect(node.at).await.unwrap();
    let head = "POST /v1/sessions HTTP/1.1\r\nhost: x\r\ncontent-type: application/json\r\n\
                expect: 100-continue\r\ncontent-length: 10\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    // The node asks for the body, which shows that it is handling the request.
    let mut first = [0; 12];
    stream.read_exact(&mut first).await.unwrap();
    assert_eq!(&first, b"HTTP/1.1 100");
    timeout(TIMEOUT, node.stop())
        .await
        .expect("it stops in time");
    assert!(!closed(&mut stream).await.starts_with(b"HTTP/1.1 2"));
}

#[tokio::test]
async fn stopping_node_closes_idle_connections() {
    let node = Node::alone().await;
    let mut stream = TcpStream::connect(node.at).await.unwrap();
    node.hold("x").await;
    node.stop().await;
    assert!(closed(&mut stream).await.is_empty());
}

#[tokio::test]
async fn number_of_rings_is_limited() {
    let node = Node::alone().await;
    let join = json!({ "session": node.session("m").await }).to_string();
    let create = async |ring: &str| {
        let member = format!("/v1/rings/{ring}/members/m");
        node.call("PUT", &member, &join).await
    };
    for nth in 0..limits::RINGS_MAX {
        create(&format!("r{nth}")).await.success(200);
    }
    let refused = create("another").await;
    assert_eq!(refused.problem(429, "limit")["limit"], "rings");
    // A ring without members does not count toward the limit.
    let drained = node.post("/v1/rings/r20/members/m/drain", "").await;
    drained.success(200);
    create("another").await.success(200);
    node.stop().await;
}
