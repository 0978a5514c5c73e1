//! A follower installs a snapshot from the leader.

use std::path::Path;
use std::sync::Arc;

use lockring_core::{ClusterTime, Entry, Machine};
use openraft::vote::RaftLeaderId;

use super::cluster::{Cluster, eventually, granted, open_session, peer};
use crate::consensus::net::snapshot_stream;
use crate::consensus::raft::{EncodedEntry, LogId, Membership, SnapshotMeta, Vote};
use crate::consensus::wire;
use crate::network::Target;
use crate::storage::disk::{FaultDisk, Tear};
use crate::storage::snapshots::{SnapshotName, Snapshots};

/// A follower must truncate its conflicting entries before it publishes a received snapshot. In the
/// opposite order, a crash between the two steps would leave the follower unable to start.
#[tokio::test(start_paused = true)]
async fn power_failure_during_the_installation_of_a_snapshot_allows_a_restart() {
    let disk = FaultDisk::new();
    let mut cluster = Cluster::three_with_disk(disk.clone()).await;
    cluster.make_leader(1).await;
    let session = open_session(&cluster.nodes[&1], 600_000).await;

    // Node 1 appends many entries that are never committed.
    cluster.stop(2).await;
    cluster.stop(3).await;
    let deposed = cluster.nodes[&1].clone();
    let end = deposed.inner.wal.entries().end + 50;
    for _ in 0..50 {
        let entry = EncodedEntry::new(Entry::tick(0, ClusterTime(0), 0));
        deposed.inner.raft.write(entry).await.unwrap();
    }
    let is_written = || (deposed.inner.wal.written_end() >= end).then_some(());
    eventually("the uncommitted entries", is_written).await;
    cluster.stop(1).await;

    // The other nodes commit fewer entries at the same indexes, and compact their logs.
    cluster.start(2).await;
    cluster.start(3).await;
    granted(&cluster.nodes[&2], session, "held").await;
    cluster.agree().await;
    for replica in cluster.nodes.values() {
        let raft = &replica.inner.raft;
        let applied = replica.metrics().applied_index;
        raft.trigger().snapshot().await.unwrap();
        let has_snapshot = |metrics: &openraft::RaftMetrics<_>| {
            metrics.snapshot.map(|last: LogId| last.index) >= applied
        };
        raft.wait(None)
            .metrics(has_snapshot, "a snapshot")
            .await
            .unwrap();
        raft.trigger().purge_log(applied.unwrap()).await.unwrap();
        let is_purged = || (Some(replica.inner.wal.entries().start) > applied).then_some(());
        eventually("the purge", is_purged).await;
    }

    let before = disk.history().len();
    cluster.start(1).await;
    cluster.agree().await;
    assert!(cluster.nodes[&1].inner.snapshots.current().is_some());
    cluster.stop_all().await;

    for operations in before..=disk.history().len() {
        let crashed = disk.crash_at(operations, Tear::Everything);
        cluster.disks.insert(1, crashed);
        let started = cluster.try_start(1).await;
        assert!(started.is_ok(), "operation {operations}: {started:?}");
        cluster.stop(1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_snapshot_from_a_peer_is_rejected() {
    let mut cluster = Cluster::three().await;
    let leader = &cluster.nodes[&cluster.leader().await].inner;
    let id = cluster.follower().await;
    let follower = &cluster.nodes[&id];
    let vote = leader
        .raft
        .with_raft_state(|state| *state.vote_ref())
        .await
        .unwrap();
    let meta = |term, index| SnapshotMeta {
        last_log_id: Some(LogId::new(
            Vote::new(term, 1).leader_id.to_committed(),
            index,
        )),
        last_membership: Membership::clone(&leader.links.membership().unwrap()),
    };
    let mut state = Vec::new();
    Machine::new()
        .freeze()
        .encode(&mut |bytes| state.extend_from_slice(bytes));

    let term = vote.leader_id.term;
    let cases = [
        (meta(term, 900), meta(term, 901), &state[..], "but sent"),
        (
            meta(term + 1, 900),
            meta(term + 1, 900),
            &state[..],
            "later term",
        ),
        (meta(term, 900), meta(term, 900), b"not a state", ""),
    ];
    let files = Snapshots::open(Arc::new(FaultDisk::new()), Path::new("sent")).unwrap();
    let target = Target {
        id,
        address: peer(id),
        incarnation: None,
    };
    for (nth, (offered, in_file, payload, reason)) in cases.into_iter().enumerate() {
        let name = SnapshotName::parse(900, &nth.to_string()).unwrap();
        let meta = wire::encode(&in_file);
        files.write(&name, &meta, |sink| sink(payload)).unwrap();
        let reader = files.read(&name).unwrap();
        let error = snapshot_stream::send(&leader.links.dialer, &target, vote, offered, reader)
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains(reason), "{error}");
    }

    assert_eq!(follower.inner.snapshots.files().list().unwrap(), []);
    open_session(follower, 60_000).await;
    cluster.agree().await;
    cluster.stop_all().await;
}
