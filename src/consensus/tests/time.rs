//! How much cluster time is lost in a leader change.

use std::time::Duration;

use lockring_core::{Close, ClusterTime, Op, SessionId};
use tokio::time::sleep;

use super::cluster::{Cluster, open_session, send};
use crate::consensus::{MembershipError, RaftSettings};

/// How long the cluster is idle before the leader changes.
const QUIET: Duration = Duration::from_secs(3);

/// The most cluster time that a leader failure may lose. This is the maximum interval between log
/// entries while the next deadline is at most 100 s away, as it is in these tests.
const LOST_MS_MAX: u64 = 1_000;

/// Opens a session, so that a deadline is pending, and returns the cluster time after an idle
/// period.
async fn time_after_quiet_period(cluster: &Cluster) -> ClusterTime {
    let leader = &cluster.nodes[&cluster.leader().await];
    open_session(leader, 60_000).await;
    sleep(QUIET).await;
    leader.now()
}

/// The next leader must resume from the time of the transfer. If it resumed from the last command,
/// the idle time would be lost, and every lease would be extended by that time.
#[tokio::test(start_paused = true)]
async fn quiet_time_counts_after_a_transfer_of_leadership() {
    let mut cluster = Cluster::three().await;
    let before = time_after_quiet_period(&cluster).await;
    let leader = cluster.leader().await;
    cluster.nodes[&leader].transfer(None).await.unwrap();
    let next = cluster.leader().await;
    assert_ne!(next, leader);
    assert!(cluster.nodes[&next].now() >= before);
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn quiet_time_counts_after_the_removal_of_the_leader() {
    let mut cluster = Cluster::three().await;
    let before = time_after_quiet_period(&cluster).await;
    let leader = cluster.leader().await;
    cluster.nodes[&leader].remove(leader).await.unwrap();
    cluster.stop(leader).await;
    let next = cluster.leader().await;
    assert!(cluster.nodes[&next].now() >= before);
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn quiet_time_counts_after_the_failure_of_the_leader() {
    let mut cluster = Cluster::three().await;
    let before = time_after_quiet_period(&cluster).await;
    cluster.stop(cluster.leader().await).await;
    let next = cluster.leader().await;
    let lost_ms = before.ms_since(cluster.nodes[&next].now());
    assert!(lost_ms <= LOST_MS_MAX, "{lost_ms} ms");
    cluster.stop_all().await;
}

/// A node that shuts down tries to transfer its leadership first.
#[tokio::test(start_paused = true)]
async fn quiet_time_counts_after_the_restart_of_a_single_node() {
    let mut cluster = Cluster::begin(&[1], RaftSettings::default()).await;
    let before = time_after_quiet_period(&cluster).await;
    let transferred = cluster.nodes[&1].transfer(None).await;
    assert!(matches!(transferred, Err(MembershipError::Refused(_))));
    cluster.stop(1).await;
    cluster.start(1).await;
    assert!(cluster.nodes[&cluster.leader().await].now() >= before);
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn idle_cluster_without_deadlines_writes_nothing() {
    let mut cluster = Cluster::three().await;
    let leader = &cluster.nodes[&cluster.leader().await];
    let session: SessionId = open_session(leader, 60_000).await;
    let opened = leader.metrics().last_log_index;
    sleep(QUIET).await;
    assert!(leader.metrics().last_log_index > opened);
    send(leader, Op::Close(Close::done(session))).await;
    let closed = leader.metrics().last_log_index;
    sleep(QUIET).await;
    assert_eq!(leader.metrics().last_log_index, closed);
    cluster.stop_all().await;
}
