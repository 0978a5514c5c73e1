//! Three nodes: every node serves every request.

use std::time::Duration;

use jepsen_lite::wait_for;
use lockring::network::Memory;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::sleep;

use super::node::{Node, Options, POLL_WINDOW};
use super::raw::{TIMEOUT, read, request};
use super::stream::Stream;
use crate::support::clock::ignore_pauses;

/// Starts three nodes, and returns the leader followed by the two followers.
async fn three() -> (Node, Node, Node) {
    let network = Memory::new();
    let of = |id| Node::of(id, &[1, 2, 3], &network, Options::default(), POLL_WINDOW);
    let (one, two, three) = tokio::join!(of(1), of(2), of(3));
    for node in [&one, &two, &three] {
        let is_ready = async || (node.get("/readyz").await.status == 200).then_some(());
        wait_for("readiness", TIMEOUT, is_ready).await.unwrap();
    }
    tokio::select! {
        () = one.wait_until_leader() => (one, two, three),
        () = two.wait_until_leader() => (two, one, three),
        () = three.wait_until_leader() => (three, one, two),
    }
}

#[tokio::test]
async fn follower_serves_requests_and_names_the_leader() {
    ignore_pauses();
    let (leader, one, two) = three().await;
    let lease = one.post("/v1/locks/f/acquire", "").await;
    let granted = lease.success(200);
    let cluster = leader.get("/v1/cluster").await.success(200);
    let nodes = cluster["nodes"].as_array().unwrap();
    let leading = nodes.iter().find(|node| node["id"] == cluster["leader"]);
    assert_eq!(
        lease.header("lockring-leader"),
        leading.unwrap()["api"].as_str()
    );
    // The role of the third node is `leader`.
    assert_eq!(
        nodes.iter().filter(|node| node["role"] == "voter").count(),
        2
    );

    // A write through one follower is immediately visible at the other.
    let seen = two.get("/v1/locks/f").await;
    assert_eq!(seen.success(200)["highest_fence"], granted["fence"]);
    assert!(seen.revision() >= lease.revision());
    for node in [&one, &two, &leader] {
        assert_eq!(node.get("/readyz").await.status, 200);
    }
    for node in [two, one, leader] {
        node.stop().await;
    }
}

#[tokio::test]
async fn every_node_shows_which_node_is_down() {
    ignore_pauses();
    let (leader, one, two) = three().await;
    two.stop().await;
    for node in [&leader, &one] {
        let cluster = node.get("/v1/cluster").await.success(200);
        let nodes = cluster["nodes"].as_array().unwrap();
        let (up, down): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| node["reachable"] == true);
        assert_eq!((up.len(), down.len()), (2, 1), "{cluster}");
        assert!(down[0]["version"].is_null(), "{cluster}");
        for node in up {
            assert!(node["version"].is_string(), "{cluster}");
            assert!(node["lag"].is_u64(), "{cluster}");
        }
    }
    one.stop().await;
    leader.stop().await;
}

#[tokio::test]
async fn clients_of_different_nodes_share_a_queue() {
    let (leader, one, two) = three().await;
    let (session, fence) = one.hold("h").await;
    let mut waiting = TcpStream::connect(two.at).await.unwrap();
    let call = request("POST", "/v1/locks/h/acquire", "", r#"{"wait_ms":20000}"#);
    waiting.write_all(&call).await.unwrap();
    leader
        .lock_until("h", |lock| lock["queue_total"] == 1)
        .await;
    let path = format!("/v1/sessions/{session}/renew");
    two.post(&path, "").await.success(200);
    leader.release("h", &session, fence).await.success(200);
    let granted = read(&mut waiting).await.success(200);
    assert!(granted["fence"].as_u64().unwrap() > fence);
    let next = granted["session"].as_str().unwrap();
    let fence = granted["fence"].as_u64().unwrap();
    one.release("h", next, fence).await.success(200);
    for node in [two, one, leader] {
        node.stop().await;
    }
}

#[tokio::test]
async fn follower_warns_of_an_expiring_session_in_time() {
    ignore_pauses();
    let (leader, one, two) = three().await;
    let opened = one.post("/v1/sessions", r#"{"ttl_ms":6000}"#).await;
    let session = opened.success(201)["session"].as_str().unwrap().to_owned();
    // The warning is due 4,000 ms after the session was opened, not after the stream was opened.
    // The follower needs the current time from the leader: its own state contains only the time of
    // the last log entry, which would make the warning late.
    sleep(Duration::from_millis(2_200)).await;
    let path = format!("/v1/sessions/{session}/events");
    let mut stream = Stream::open(one.at, &path, "").await;
    let first = stream.next().await.unwrap();
    assert_eq!(first.event, "expiring");
    for node in [two, one, leader] {
        node.stop().await;
    }
}

#[tokio::test]
async fn nodes_at_the_same_revision_have_the_same_digest() {
    let (leader, one, two) = three().await;
    one.hold("d").await;

    let digest = async |node: &Node| {
        let answer = node.get("/v1/cluster/digest").await;
        let digest = answer.success(200)["digest"].as_str().unwrap().to_owned();
        (answer.revision(), digest)
    };
    // Poll until all three nodes are at the same revision. They have then applied the same
    // commands, because each command increments the revision. This ignores the entries without
    // commands, which an idle leader writes every 10 s at this TTL to record the time.
    let same = async || loop {
        let seen = [
            digest(&leader).await,
            digest(&one).await,
            digest(&two).await,
        ];
        if seen.iter().all(|(revision, _)| *revision == seen[0].0) {
            assert!(seen.iter().all(|now| *now == seen[0]), "{seen:?}");
            return seen[0].1.clone();
        }
    };

    let before = same().await;
    assert_eq!(before.len(), 16);
    two.hold("e").await;
    assert_ne!(same().await, before);

    for node in [two, one, leader] {
        node.stop().await;
    }
}

#[tokio::test]
async fn requests_continue_after_a_leader_transfer() {
    let (leader, one, two) = three().await;
    let (session, fence) = one.hold("t").await;
    let moved = two.post("/v1/cluster/transfer", "").await.success(200);
    let cluster = one.get("/v1/cluster").await.success(200);
    assert!(moved["leader"].is_u64(), "{cluster}");
    leader.hold("u").await;
    two.release("t", &session, fence).await.success(200);
    for node in [two, one, leader] {
        node.stop().await;
    }
}
