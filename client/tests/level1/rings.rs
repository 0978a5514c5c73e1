//! Local copies of a ring, and members that leave it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use lockring_client::{Client, Error, LeftCause, MembershipState};
use serde_json::{Value, json};
use tokio::runtime::{Builder, Runtime};
use tokio::time::{sleep, timeout};

use crate::fake::{Act, Fake};

const TIMEOUT: Duration = Duration::from_secs(10);
const CLOSE: &str = "DELETE /v1/sessions/00000000000000000000000000000007";

/// The ring `r` in an epoch. The last of these members serves all slots.
fn ring(epoch: u64, members: &[&str]) -> Value {
    let row = |member: &&str| {
        json!({
            "member": member, "state": "active", "loading": false, "stalled": false,
            "session": "00000000", "weight": 1,
            "addresses": {}, "slots": 0,
        })
    };
    let rows: Vec<Value> = members.iter().map(row).collect();
    json!({
        "members": rows,
        "table": {
            "ring": "r", "epoch": epoch, "ranges": [[0, 16383, members.last()]], "moving": [],
            "epochs": [[0, 16383, 1]],
        },
    })
}

/// A stream that starts with this table, and ends.
fn stream(ring: &Value) -> Act {
    let epoch = &ring["table"]["epoch"];
    let event = format!("id: {epoch}\nevent: table\ndata: {ring}\n\n");
    Act::StreamAndClose(String::new(), event)
}

#[tokio::test]
async fn newer_table_than_a_future_epoch_is_awaited() {
    let fake = Fake::start(|_| stream(&ring(2, &["m"]))).await;
    let client = Client::new([&*fake.url]).unwrap();
    let ring = client.follow_ring("r").await.unwrap();
    assert_eq!(ring.newer_than(1).await.epoch(), 2);
    tokio::select! {
        biased;
        table = ring.newer_than(3) => panic!("got the table of epoch {}", table.epoch()),
        () = std::future::ready(()) => {}
    }
}

#[tokio::test]
async fn drain_ends_when_the_member_has_left_the_ring() {
    let has_left = AtomicBool::new(false);
    let fake = Fake::start(move |request| match &*request.line {
        "PUT /v1/rings/r/members/m" => Act::ok(r#"{"epoch":2}"#),
        "POST /v1/rings/r/members/m/drain" => {
            has_left.store(true, Ordering::Relaxed);
            Act::ok(r#"{"epoch":3}"#)
        }
        line if line.starts_with("GET /v1/rings/r/watch") => {
            if has_left.load(Ordering::Relaxed) {
                stream(&ring(3, &[]))
            } else {
                stream(&ring(2, &["m", "other"]))
            }
        }
        _ => healthy(request),
    })
    .await;
    let client = Client::new([&*fake.url]).unwrap();
    let ring = client.follow_ring("r").await.unwrap();
    let member = ring.member("m").join(()).await.unwrap();
    timeout(TIMEOUT, member.drain()).await.unwrap().unwrap();
    assert_eq!(ring.snapshot().members, []);
    assert_eq!(ring.snapshot().locate(b"k"), None);
}

/// Regression test: each call sent another request.
#[tokio::test]
async fn drain_is_requested_once_however_often_it_is_awaited() {
    let (sender, mut drains) = tokio::sync::mpsc::unbounded_channel();
    let fake = Fake::start(move |request| match &*request.line {
        "PUT /v1/rings/r/members/m" => Act::ok(r#"{"epoch":2}"#),
        "POST /v1/rings/r/members/m/drain" => {
            sender.send(request.key.clone()).unwrap();
            Act::ok(r#"{"epoch":2}"#)
        }
        line if line.starts_with("GET /v1/rings/r/watch") => stream(&ring(2, &["m", "other"])),
        _ => healthy(request),
    })
    .await;
    let client = Client::new([&*fake.url]).unwrap();
    let ring = client.follow_ring("r").await.unwrap();
    let member = ring.member("m").join(()).await.unwrap();

    for _ in 0..5 {
        let drained = timeout(Duration::from_millis(20), member.drain()).await;
        assert!(drained.is_err());
    }

    // A retry has the same key.
    let first = timeout(TIMEOUT, drains.recv()).await.unwrap().unwrap();
    while let Ok(key) = drains.try_recv() {
        assert_eq!(key, first);
    }
}

/// Regression test: the member kept its session, and its state remained `Joined`.
#[tokio::test]
async fn member_without_slots_leaves_if_an_operator_drains_it() {
    let is_drained = Arc::new(AtomicBool::new(false));
    let fake = Fake::start({
        let is_drained = is_drained.clone();
        move |request| match &*request.line {
            "PUT /v1/rings/r/members/m" => Act::ok(r#"{"epoch":2}"#),
            line if line.starts_with("GET /v1/rings/r/watch") => {
                if is_drained.load(Ordering::Relaxed) {
                    stream(&ring(3, &["other"]))
                } else {
                    stream(&ring(2, &["m", "other"]))
                }
            }
            _ => healthy(request),
        }
    })
    .await;
    let client = Client::new([&*fake.url]).unwrap();
    let ring = client.follow_ring("r").await.unwrap();
    let member = ring.member("m").join(()).await.unwrap();
    is_drained.store(true, Ordering::Relaxed);
    let states: Vec<_> = timeout(TIMEOUT, member.watch().collect()).await.unwrap();
    assert_eq!(states.last(), Some(&MembershipState::Left));
}

/// Regression test: the state was `Lost` until the member's task had run for the first time.
#[tokio::test]
async fn state_is_joined_immediately_after_the_join() {
    let fake = Fake::start(sole_member_with_long_ttl).await;
    let client = Client::new([&*fake.url]).unwrap();
    let ring = client.follow_ring("r").await.unwrap();
    let member = ring.member("m").join(()).await.unwrap();
    assert_eq!(member.state(), MembershipState::Joined);
}

#[tokio::test]
async fn state_stream_starts_with_the_current_state_and_ends_after_a_drop() {
    let fake = Fake::start(sole_member).await;
    let client = Client::new([&*fake.url]).unwrap();
    let ring = client.follow_ring("r").await.unwrap();
    let member = ring.member("m").join(()).await.unwrap();

    let mut states = member.watch();
    assert_eq!(states.next().await, Some(MembershipState::Joined));
    drop(member);
    let rest: Vec<_> = timeout(TIMEOUT, states.collect()).await.unwrap();
    assert_eq!(rest.last(), Some(&MembershipState::Left));
}

/// Regression test: `close` waited for the task of a member, which its session can outlive.
#[tokio::test]
async fn closing_waits_for_a_session_that_a_request_still_uses() {
    let fake = Fake::start(sole_member).await;
    let client = Client::new([&*fake.url]).unwrap();
    let ring = client.follow_ring("r").await.unwrap();
    let member = ring.member("m").join(()).await.unwrap();

    let served = async {
        loop {
            match member.serve(b"k") {
                Ok(guard) => return guard,
                Err(_) => sleep(Duration::from_millis(1)).await,
            }
        }
    };
    let guard = timeout(TIMEOUT, served).await.unwrap();

    let request = async {
        assert_eq!(member.left().await, LeftCause::Closed);
        sleep(Duration::from_millis(100)).await;
        assert_eq!(fake.seen().count(CLOSE), 0, "closed during the request");
        drop(guard);
    };
    let close = async {
        client.close().await.unwrap();
        assert_ne!(fake.seen().count(CLOSE), 0, "the session is still open");
    };
    tokio::join!(request, close);
}

/// Regression test: the layer had no control of a connection after its upgrade.
#[cfg(feature = "tower")]
#[tokio::test]
async fn upgraded_connection_is_closed_when_its_slot_is_lost() {
    use lockring_client::{ShardLayer, ShardLimits};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, split};
    use tokio::net::{TcpListener, TcpStream};

    let fake = Fake::start(sole_member_with_long_ttl).await;
    let client = Client::new([&*fake.url]).unwrap();
    let ring = client.follow_ring("r").await.unwrap();
    let member = Arc::new(ring.member("m").join(()).await.unwrap());
    let echo = async |request: axum::extract::Request| {
        tokio::spawn(async {
            let socket = hyper::upgrade::on(request).await.unwrap();
            let (mut input, mut output) = split(hyper_util::rt::TokioIo::new(socket));
            copy(&mut input, &mut output).await
        });
        http::StatusCode::SWITCHING_PROTOCOLS
    };
    let limits = ShardLimits::default().grace(Duration::MAX);
    let layer = ShardLayer::new(member, |_| Some("k")).limits(limits);
    let service = axum::Router::new().fallback(echo).layer(layer);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, service).into_future());

    let talk = async {
        let mut socket = TcpStream::connect(address).await.unwrap();
        let request = b"GET / HTTP/1.1\r\nUpgrade: websocket\r\n\r\nhello";
        socket.write_all(request).await.unwrap();
        let mut response = Vec::new();
        while !response.ends_with(b"\r\n\r\nhello") {
            response.push(socket.read_u8().await.unwrap());
        }
        client.close().await.unwrap();
        socket.read_u8().await.unwrap_err();
    };
    timeout(TIMEOUT, talk).await.unwrap();
}

#[test]
fn member_can_renew_while_its_runtime_is_busy() {
    const RENEW: &str = "POST /v1/sessions/00000000000000000000000000000007/renew";
    let server = Runtime::new().unwrap();
    let fake = server.block_on(Fake::start(|request| match &*request.line {
        "PUT /v1/rings/r/members/m" => Act::ok(r#"{"epoch":2}"#),
        line if line.starts_with("GET /v1/rings/r/watch") => stream(&ring(2, &["m", "other"])),
        _ => healthy(request),
    }));

    let client = Client::new([&*fake.url]).unwrap();
    let program = Builder::new_current_thread().enable_all().build().unwrap();
    let _member = program.block_on(async {
        let ring = client.follow_ring("r").await.unwrap();
        let member = ring.member("m").renew_on_client_thread().join(()).await;
        fake.until("a renewal", |seen| seen.count(RENEW) > 0).await;
        member.unwrap()
    });

    // The runtime of the program no longer runs.
    let before = fake.seen().count(RENEW);
    server.block_on(fake.until("more renewals", |seen| seen.count(RENEW) >= before + 2));
}

/// Regression test: the session was renewed until the table arrived.
#[tokio::test]
async fn closing_ends_a_join_that_waits_for_its_table() {
    const JOIN: &str = "PUT /v1/rings/r/members/m";
    let fake = Fake::start(|request| match &*request.line {
        JOIN => Act::ok(r#"{"epoch":3}"#),
        line if line.starts_with("GET /v1/rings/r/watch") => stream(&ring(2, &["other"])),
        _ => healthy(request),
    })
    .await;
    let client = Client::new([&*fake.url]).unwrap();
    let ring = client.follow_ring("r").await.unwrap();
    let close = async {
        fake.until("the join", |seen| seen.count(JOIN) > 0).await;
        client.close().await.unwrap();
        assert_ne!(fake.seen().count(CLOSE), 0, "the session is still open");
    };
    let (joined, ()) = tokio::join!(timeout(TIMEOUT, ring.member("m").join(())), close);
    assert!(matches!(joined, Ok(Err(Error::Closed))), "{joined:?}");
}

/// Regression test: the client requested the table again without a pause.
#[tokio::test]
async fn invalid_table_is_requested_again_after_a_pause() {
    const AGAIN: &str = "GET /v1/rings/r/watch?after=2";
    let fake = Fake::start(|request| match &*request.line {
        AGAIN => {
            let mut invalid = ring(3, &["m"]);
            invalid["table"]["ranges"] = json!([]);
            stream(&invalid)
        }
        _ => stream(&ring(2, &["m"])),
    })
    .await;
    let client = Client::new([&*fake.url]).unwrap();
    let begun = Instant::now();
    let _ring = client.follow_ring("r").await.unwrap();
    fake.until("two more requests", |seen| seen.count(AGAIN) >= 2)
        .await;
    assert!(begun.elapsed() >= Duration::from_secs(1), "no pause");
}

/// The responses of a cluster in which `m` is the only member of the ring `r`.
fn sole_member(request: &crate::fake::Request) -> Act {
    match &*request.line {
        "PUT /v1/rings/r/members/m" => Act::ok(r#"{"epoch":2}"#),
        line if line.starts_with("GET /v1/rings/r/watch") => stream(&ring(2, &["m"])),
        _ => healthy(request),
    }
}

/// Like [`sole_member`], but the session does not expire on a loaded host.
fn sole_member_with_long_ttl(request: &crate::fake::Request) -> Act {
    match &*request.line {
        "POST /v1/sessions" => Act::ok(
            r#"{"session":"00000000000000000000000000000007","ttl_ms":600000,
                "expires_in_ms":600000}"#,
        ),
        _ => sole_member(request),
    }
}

/// The responses to requests about a session.
fn healthy(request: &crate::fake::Request) -> Act {
    Act::ok(match &*request.line {
        "POST /v1/sessions" => {
            r#"{"session":"00000000000000000000000000000007","ttl_ms":2000,"expires_in_ms":2000}"#
        }
        line if line.starts_with("GET /v1/sessions/") => {
            r#"{"session":"00000000000000000000000000000007","owner":"m","ttl_ms":2000,
                "expires_in_ms":1900,"leases":[],"waits":[]}"#
        }
        line if line.ends_with("/renew") => r#"{"expires_in_ms":2000}"#,
        line if line.starts_with("DELETE /v1/sessions/") => r#"{"released":[]}"#,
        other => panic!("unexpected request: {other}"),
    })
}
