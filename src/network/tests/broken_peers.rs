//! Peers that violate the protocol.

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::network::memory::PIPE_BYTES;
use crate::network::transport::Acceptor;

/// The frame kind of a hello, as defined in `../hello.rs`.
const KIND_HELLO: u8 = 1;
/// The body length of the challenge that the listener sends first on each connection.
const CHALLENGE_BODY_BYTES: usize = 28;
/// The length of the challenge frame, including its 13-byte header.
const CHALLENGE_BYTES: usize = 13 + CHALLENGE_BODY_BYTES;

/// Accepts a connection, completes the handshake, and then does nothing.
async fn accept_and_hold(acceptor: &mut Box<dyn Acceptor>) -> FrameStream {
    let duplex = acceptor.accept().await.unwrap().open.await.unwrap();
    let identity = identity(2);
    let (received, mut stream) = hello::read_hello(duplex, &identity, &limits())
        .await
        .unwrap();
    let welcome = Welcome {
        id: 2,
        incarnation: 200,
        position: Position::default(),
        level: 0,
    };
    hello::reply(&mut stream, &identity, &received, &Ok(welcome), &limits())
        .await
        .unwrap();
    stream
}

/// Sends raw bytes on a new connection, and returns everything that comes back.
async fn raw(network: &Memory, bytes: &[u8]) -> Vec<u8> {
    let mut duplex = network.connect("two").await.unwrap();
    // The listener may close the connection before it has read everything.
    let _ = duplex.write.write_all(bytes).await;
    let mut back = Vec::new();
    within(duplex.read.read_to_end(&mut back)).await.unwrap();
    back
}

#[tokio::test(start_paused = true)]
async fn garbage_is_refused_while_other_connections_continue() {
    let network = Memory::new();
    let node = Arc::default();
    let _listener = serve(&network, "two", &node).await;
    let calls = dialer(&network, 1).calls(target(2, "two"), 0);
    calls.call(ECHO, Bytes::new(), TIMEOUT).await.unwrap();

    // The listener sends only the challenge, and then closes the connection.
    let http = raw(&network, b"GET / HTTP/1.1\r\nhost: two\r\n\r\n").await;
    assert_eq!(http.len(), CHALLENGE_BYTES, "a frame longer than any hello");
    let short = raw(&network, &[0, 0, 0, 1, 7]).await;
    assert_eq!(short.len(), CHALLENGE_BYTES, "a frame without a head");

    let reply = calls.call(ECHO, "still".into(), TIMEOUT).await;
    assert_eq!(reply, Ok("still".into()));
}

/// Sends `body` as a hello, and returns the listener's reply without the magic.
async fn reply_to(body: &[u8]) -> Vec<u8> {
    let network = Memory::new();
    let _listener = serve(&network, "two", &Arc::default()).await;
    let duplex = network.connect("two").await.unwrap();
    let mut stream = FrameStream::new(duplex, &limits(), 1024);
    let challenge = within(stream.receive()).await.unwrap().unwrap();
    assert_eq!(challenge.body.len(), CHALLENGE_BODY_BYTES);
    let hello = Frame::new(KIND_HELLO, body.to_vec());
    stream.send(hello).await.unwrap();
    let reply = within(stream.receive()).await.unwrap().unwrap();
    assert!(within(stream.receive()).await.unwrap().is_none());
    reply.body[8..].to_vec()
}

#[tokio::test(start_paused = true)]
async fn peer_without_the_key_learns_only_the_protocol_version() {
    let version = hello::FORMAT.to_be_bytes();
    let hello = [&b"lockring"[..], &version, &[7; 200]].concat();
    // A wrong magic, a wrong version, no proof, an incomplete proof, and a wrong proof.
    for body in [
        b"raftring\0\0\0\x01",
        b"lockring\0\0\0\x09whatever",
        &hello[..12],
        &hello[..40],
        &hello,
    ] as [&[u8]; 5]
    {
        assert_eq!(reply_to(body).await, version);
    }
}

/// A peer may be faulty even after a successful handshake.
#[tokio::test(start_paused = true)]
async fn too_long_frame_ends_the_connection() {
    let network = Memory::new();
    let node = Arc::default();
    let _listener = serve(&network, "two", &node).await;
    let (_, stream) = dialer(&network, 1)
        .open(&target(2, "two"), Purpose::Calls(0))
        .await
        .unwrap();
    let (mut sender, mut receiver) = stream.split();
    sender.raw().write_all(&[0xff; 64]).await.unwrap();
    assert!(matches!(
        within(receiver.receive()).await,
        Ok(None) | Err(_)
    ));
    assert!(node.seen.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn connection_without_a_hello_is_closed() {
    let network = Memory::new();
    let _listener = serve(&network, "two", &Arc::default()).await;
    let challenge = raw(&network, b"\0\0\0").await;
    assert_eq!(challenge.len(), CHALLENGE_BYTES);
}

#[tokio::test(start_paused = true)]
async fn peer_that_never_sends_a_challenge_is_unreachable() {
    let network = Memory::new();
    let mut acceptor = network.listen("two").await.unwrap();
    let calls = dialer(&network, 1).calls(target(2, "two"), 0);
    let _held = acceptor.accept().await.unwrap().open.await.unwrap();
    let error = calls
        .call(ECHO, Bytes::new(), Duration::from_secs(3600))
        .await
        .unwrap_err();
    assert!(matches!(error, CallError::Unreachable { .. }), "{error:?}");
}

/// Simulates a failure of the peer's host: no data arrives, and the connection is not closed.
#[tokio::test(start_paused = true)]
async fn unresponsive_connection_is_replaced_after_a_timeout() {
    let network = Memory::new();
    let mut acceptor = network.listen("two").await.unwrap();
    let calls = dialer(&network, 1).calls(target(2, "two"), 0);
    let _vanished = accept_and_hold(&mut acceptor).await;
    let silent = calls
        .call(ECHO, Bytes::new(), Duration::from_millis(100))
        .await;
    assert_eq!(silent, Err(CallError::TimedOut));
    wait_for_link(&calls, |link| matches!(link, Link::Down { .. })).await;
    let _back = accept_and_hold(&mut acceptor).await;
    wait_for_link(&calls, |link| matches!(link, Link::Up(_))).await;
}

/// When all in-flight calls time out together but a late reply keeps the connection open, the
/// connection must send new calls again.
#[tokio::test(start_paused = true)]
async fn full_connection_takes_new_calls_after_a_timeout() {
    let network = Memory::new();
    let mut acceptor = network.listen("two").await.unwrap();
    let limits = PeerLimits {
        in_flight_max: 2,
        ..limits()
    };
    let dialer = Dialer::new(Arc::new(network.clone()), Arc::new(identity(1)), limits);
    let calls = dialer.calls(target(2, "two"), 0);
    let mut peer = accept_and_hold(&mut acceptor).await;
    let call = || calls.call(ECHO, Bytes::new(), Duration::from_millis(100));
    let late = futures_util::future::join(call(), call()).await;
    assert_eq!(late, (Err(CallError::TimedOut), Err(CallError::TimedOut)));
    // The ID does not matter: any frame shows that the peer is alive.
    let reply = Frame {
        id: 99,
        ..Frame::default()
    };
    peer.send(reply).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    // Now the peer stops responding. The connection detects this only if the next call is actually
    // sent, so `Down` proves that the in-flight limit was freed.
    assert_eq!(call().await, Err(CallError::TimedOut));
    wait_for_link(&calls, |link| matches!(link, Link::Down { .. })).await;
}

/// Calls that do not fit into the write buffer wait in the queue until their deadlines.
#[tokio::test(start_paused = true)]
async fn peer_that_stops_reading_uses_bounded_memory() {
    let network = Memory::new();
    let mut acceptor = network.listen("two").await.unwrap();
    let calls = dialer(&network, 1).calls(target(2, "two"), 0);
    let _not_reading = accept_and_hold(&mut acceptor).await;
    let body = Bytes::from(vec![0; 64 << 10]);
    let replies = (0..200).map(|_| calls.call(ECHO, body.clone(), Duration::from_millis(500)));
    for answer in futures_util::future::join_all(replies).await {
        assert_eq!(answer, Err(CallError::TimedOut));
    }
    let sent = 200 - calls.queued();
    let most = 1 + (limits().unwritten_bytes_max + PIPE_BYTES) / body.len();
    assert!(
        sent <= most,
        "{sent} calls were taken, at most {most} fit the buffers"
    );
    assert!(sent > 0);
}

/// A peer that sends requests and does not read the replies.
#[tokio::test(start_paused = true)]
async fn no_more_requests_are_read_from_a_caller_that_stops_reading() {
    let network = Memory::new();
    let node = Arc::<TestNode>::default();
    let _listener = serve(&network, "two", &node).await;
    let (_, stream) = dialer(&network, 1)
        .open(&target(2, "two"), Purpose::Calls(0))
        .await
        .unwrap();
    let (mut sender, _unread) = stream.split();

    let body = Bytes::from(vec![0; 64 << 10]);
    let sent = async {
        for id in 0..1_000 {
            let frame = Frame {
                kind: ECHO,
                id,
                timeout_ms: 60_000,
                body: body.clone(),
            };
            sender.send(frame).await.unwrap();
        }
    };
    assert!(
        tokio::time::timeout(Duration::from_millis(300), sent)
            .await
            .is_err()
    );

    let seen = node.seen.lock().len();
    // The listener can read a request before its reply occupies the write buffer, so allow twice
    // the buffer capacity.
    let most = 2 + (2 * (limits().unwritten_bytes_max + PIPE_BYTES)) / body.len();
    assert!(
        seen <= most,
        "{seen} requests were taken, at most {most} fit the buffers"
    );
}

#[tokio::test(start_paused = true)]
async fn idle_connections_do_not_block_peers() {
    let network = Memory::new();
    let node = Arc::default();
    let _listener = serve(&network, "two", &node).await;
    let mut silent = Vec::new();
    for _ in 0..300 {
        silent.push(network.connect("two").await.unwrap());
        tokio::task::yield_now().await;
    }
    let dialer = dialer(&network, 1);
    let target = target(2, "two");
    tokio::time::timeout(Duration::from_secs(1), dialer.handshake(&target))
        .await
        .expect("in time")
        .unwrap();
    // The oldest connections were closed.
    let mut rest = Vec::new();
    within(silent[0].read.read_to_end(&mut rest)).await.unwrap();
}
