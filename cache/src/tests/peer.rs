//! Connections between nodes.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};

use crate::peer::{Peer, Peers, Request, Timeouts};
use crate::tls::Stream;

const PATIENCE: Duration = Duration::from_secs(60);

fn peers(ring: &str, password: &str) -> Arc<Peers> {
    Arc::new(Peers::new(ring, Some(password), None))
}

async fn listen() -> (TcpListener, Peer) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer = Peer {
        member: "a".into(),
        session: "1".into(),
        address: listener.local_addr().unwrap().to_string(),
    };
    (listener, peer)
}

/// Starts a node of the ring `r` that delays each handshake by `delay`.
async fn node(delay: Duration) -> Peer {
    let (listener, peer) = listen().await;
    let me = peer.clone();
    let peers = peers("r", "secret");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let mut stream: Stream = Box::new(stream);
            let mut line = String::new();
            BufReader::new(&mut stream)
                .read_line(&mut line)
                .await
                .unwrap();
            let nonce = line.trim().rsplit(' ').next().unwrap().as_bytes();
            sleep(delay).await;
            // The caller may have timed out.
            let _ = peers.accept(&mut stream, &me, nonce, 7).await;
        }
    });
    peer
}

#[tokio::test]
async fn time_for_a_connection_depends_on_the_call() {
    let slow = node(Duration::from_secs(1)).await;
    let peers = peers("r", "secret");
    assert_eq!(peers.connect(&slow, PATIENCE).await.unwrap().1, 7);
    let timeouts = Timeouts {
        idle: Duration::from_millis(200),
        failure_delay: Duration::ZERO,
    };
    let call = peers.call(&slow, Request::Import(Vec::new()), timeouts);
    call.await.expect_err("it counts as dead");
}

/// A different node, for example from another ring, can reuse the address of a dead node.
#[tokio::test]
async fn only_the_intended_node_is_accepted() {
    let node = node(Duration::ZERO).await;
    for (ring, password, member, session, is_accepted) in [
        ("r", "secret", "a", "1", true),
        ("staging", "secret", "a", "1", false),
        ("r", "guess", "a", "1", false),
        ("r", "secret", "b", "1", false),
        ("r", "secret", "a", "2", false),
    ] {
        let intended = Peer {
            member: member.into(),
            session: session.into(),
            ..node.clone()
        };
        let connected = peers(ring, password).connect(&intended, PATIENCE).await;
        assert_eq!(connected.is_ok(), is_accepted, "{ring} {intended:?}");
    }
}

/// Any process could be listening at an announced address, so the handshake must not reveal the
/// password.
#[tokio::test]
async fn stranger_gets_no_password_and_cannot_reflect_the_proof() {
    let (listener, peer) = listen().await;
    let stranger = async {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        let mut seen = Vec::new();
        let mut proof = [0; 32];
        stream.read_until(b'\n', &mut seen).await.unwrap();
        let nonce = seen.rsplit(|byte| *byte == b' ').next().unwrap();
        stream.write_all(&[b"+", nonce].concat()).await.unwrap();
        stream.read_exact(&mut proof).await.unwrap();
        stream
            .write_all(&[&proof[..], &[0; 8]].concat())
            .await
            .unwrap();
        seen.extend(proof);
        String::from_utf8_lossy(&seen).into_owned()
    };
    let peers = peers("r", "secret");
    let (seen, connected) =
        tokio::join!(timeout(PATIENCE, stranger), peers.connect(&peer, PATIENCE));
    assert!(!seen.unwrap().contains("secret"));
    assert!(
        connected
            .unwrap_err()
            .to_string()
            .contains("a different process")
    );
}
