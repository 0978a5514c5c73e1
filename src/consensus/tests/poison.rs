//! A node stops when its disk fails or its Raft task panics, and the other nodes continue.

use std::time::Duration;

use bytes::Bytes;
use lockring_core::limits::LOCKS_PER_ACQUIRE_MAX;
use lockring_core::{
    AcquireAll, Close, Command, Mode, Op, Outcome, SessionId, TokenId, Want, Wants,
};
use tokio::time::{sleep, timeout};

use super::cluster::{Cluster, TIMEOUT, eventually, granted, lock, open_session, send};
use crate::consensus::{ProposeError, RaftSettings};
use crate::storage::disk::FaultDisk;

#[tokio::test(start_paused = true)]
async fn node_with_a_failed_disk_stops_and_the_others_continue() {
    let disk = FaultDisk::new();
    let mut cluster = Cluster::three_with_disk(disk.clone()).await;
    let session = open_session(&cluster.nodes[&2], 60_000).await;
    disk.fail_sync_after(0);
    // Whichever node leads, this write reaches the failing disk.
    let failing = cluster.nodes[&1].clone();
    granted(&cluster.nodes[&2], session, "goes on").await;
    let reason = timeout(TIMEOUT, failing.on_fatal()).await.unwrap().reason;
    assert!(reason.contains("sync"), "{reason}");
    let close = Op::Close(Close::done(SessionId::from_bits(1)));
    let command = Command::from(close);
    let refused = timeout(
        TIMEOUT,
        failing.propose(TokenId::default(), command, TIMEOUT),
    )
    .await
    .unwrap();
    assert_eq!(refused, Err(ProposeError::Stopped));
    cluster.stop(1).await;
    granted(&cluster.nodes[&3], session, "and on").await;
    cluster.agree().await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn leader_whose_disk_hangs_shows_it_and_stops() {
    let disk = FaultDisk::new();
    let mut cluster = Cluster::three_on_threads(disk.clone(), 3_000).await;
    let hanging = cluster.nodes[&1].clone();
    cluster.make_leader(1).await;

    let session = open_session(&hanging, 60_000).await;
    eventually("the newest entry is on disk", || {
        let metrics = hanging.metrics();
        (metrics.last_log_index == metrics.applied_index).then_some(())
    })
    .await;

    disk.set_stalled(true);
    // The other two nodes form a majority, so the commit does not need the stalled disk.
    granted(&hanging, session, "goes on").await;
    let metrics = hanging.metrics();
    assert!(
        metrics.last_log_index < metrics.applied_index,
        "{metrics:?}"
    );

    eventually("the stall in the metrics", || {
        let stalled = hanging.metrics().disk_stalled;
        (stalled >= Duration::from_secs(1)).then_some(())
    })
    .await;
    // The node stops only while the other nodes are committing.
    let writing = async {
        while hanging.inner.wal.save_committed(Bytes::new()).is_ok() {
            open_session(&cluster.nodes[&3], 60_000).await;
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(TIMEOUT, writing).await.unwrap();

    cluster.stop(1).await;
    granted(&cluster.nodes[&3], session, "and on").await;
    disk.set_stalled(false);
    cluster.stop_all().await;
}

#[tokio::test]
async fn follower_whose_disk_hangs_does_not_block() {
    let disk = FaultDisk::new();
    // The node must not stop because of the stall, however long the writes take on a loaded host.
    let mut cluster = Cluster::three_on_threads(disk.clone(), u64::MAX).await;
    cluster.make_leader(2).await;
    let leader = cluster.nodes[&2].clone();
    let session = open_session(&leader, 60_000).await;

    disk.set_stalled(true);
    // Write much more than the WAL queue can hold.
    for number in 0..10 {
        let name = |at| lock(&format!("{number}/{at}/{}", "x".repeat(400)));
        let want = |at| Want {
            lock: name(at),
            mode: Mode::Exclusive,
        };
        let wants = (0..LOCKS_PER_ACQUIRE_MAX).map(want).collect();
        let acquire = AcquireAll {
            session,
            wants: Wants::parse(wants).unwrap(),
            max_hold_ms: None,
            open: None,
        };
        let outcome = send(&leader, Op::AcquireAll(acquire)).await.outcome;
        assert!(matches!(outcome, Outcome::GrantedAll(_)), "{outcome:?}");
    }

    let raft = cluster.nodes[&1].inner.raft.clone();
    let reply = timeout(TIMEOUT, raft.with_raft_state(|_| ())).await;
    assert!(matches!(reply, Ok(Ok(()))), "{reply:?}");

    disk.set_stalled(false);
    cluster.agree().await;
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn panic_of_the_raft_task_is_reported() {
    let mut cluster = Cluster::begin(&[1], RaftSettings::default()).await;
    let node = cluster.nodes[&1].clone();
    let raft = &node.inner.raft;
    raft.external_request(|_| panic!("an invalid state"))
        .await
        .unwrap();
    let reason = timeout(TIMEOUT, node.on_fatal()).await.unwrap().reason;
    assert!(reason.contains("panicked"), "{reason}");
    cluster.stop_all().await;
}
