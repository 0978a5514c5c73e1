//! Nodes that have lost data, or whose data differs from that of the other nodes.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use lockring_core::{
    Addresses, ClusterTime, Entry, MemberName, NodeId, Op, RingName, RingOp, SessionEndCause,
    Weight,
};
use tokio::time::timeout;

use super::cluster::{Cluster, TIMEOUT, eventually, granted, open_session, peer, send};
use crate::clock;
use crate::consensus::{OpenError, RaftSettings, SavedState};
use crate::network::Rejection;
use crate::storage::disk::{Disk, RealDisk};
use crate::storage::{SNAPSHOTS_DIR, WAL_DIR};

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to.join(entry.file_name()));
        } else {
            fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn member_that_has_lost_the_end_of_its_log_is_rejected() {
    let mut cluster = Cluster::three().await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let session = open_session(&cluster.nodes[&leader], 60_000).await;
    cluster.stop(follower).await;
    let directory = cluster.directory(follower);
    let older = tempfile::tempdir().unwrap();
    copy(&directory, older.path());

    cluster.start(follower).await;
    granted(&cluster.nodes[&leader], session, "held").await;
    eventually("the follower's confirmation", || {
        let status = cluster.nodes[&leader].status();
        let member = status.members.iter().find(|member| member.id == follower)?;
        (member.lag == Some(0)).then_some(())
    })
    .await;
    cluster.stop(follower).await;
    // Overwriting the files in place preserves their IDs, so the node cannot detect the loss on its
    // own.
    copy(older.path(), &directory);
    let started = cluster.try_start(follower).await;
    assert!(
        matches!(
            started,
            Err(OpenError::DataRejected(Rejection::LostData(_)))
        ),
        "{started:?}"
    );
    cluster.stop_all().await;
}

/// Turns the data of a stopped node into that of a later generation of the cluster, as `lockring
/// recover` does.
pub(super) fn recover(cluster: &Cluster, id: NodeId) {
    let directory = cluster.directory(id);
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let saved = SavedState::from_directory(&disk, &directory).unwrap();
    let mut member = saved.members[&id].clone();
    member.cluster_incarnation = member.cluster_incarnation.next(clock::wall_ms());
    for part in [WAL_DIR, SNAPSHOTS_DIR] {
        fs::remove_dir_all(directory.join(part)).unwrap();
    }
    saved.create_cluster(disk, &directory, id, member).unwrap();
}

/// A member that could still renew its session would keep serving the slots of its own table, which
/// can be newer than the recovered one.
#[tokio::test(start_paused = true)]
async fn recovery_ends_the_sessions_of_ring_members_but_frees_no_lock() {
    let mut cluster = Cluster::begin(&[1], RaftSettings::default()).await;
    let node = &cluster.nodes[&cluster.leader().await];
    let member = open_session(node, 60_000).await;
    let holder = open_session(node, 60_000).await;
    let idle = open_session(node, 60_000).await;
    granted(node, holder, "held").await;
    for (session, name) in [(member, "member"), (holder, "holder")] {
        let join = RingOp::Join {
            ring: RingName::parse("carts").unwrap(),
            member: MemberName::parse(name).unwrap(),
            session,
            weight: Weight::parse(1).unwrap(),
            addresses: Addresses::default(),
        };
        send(node, Op::Ring(join)).await;
    }

    cluster.stop(1).await;
    recover(&cluster, 1);
    cluster.start(1).await;
    let node = &cluster.nodes[&cluster.leader().await];
    let cause = |session| node.view(|machine| machine.session(session).err());
    assert_eq!(cause(member), Some(SessionEndCause::EndedByOperator));
    assert_eq!(cause(holder), None);
    assert_eq!(cause(idle), None);
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn recovered_node_does_not_start_without_its_snapshot() {
    let mut cluster = Cluster::begin(&[1], RaftSettings::default()).await;
    cluster.stop(1).await;
    recover(&cluster, 1);
    fs::remove_dir_all(cluster.directory(1).join(SNAPSHOTS_DIR)).unwrap();
    let started = cluster.try_start(1).await;
    assert!(
        matches!(started, Err(OpenError::MissingSnapshot)),
        "{started:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn node_with_data_from_before_a_recovery_cannot_join() {
    let mut cluster = Cluster::begin(&[1, 2], RaftSettings::default()).await;
    cluster.stop(1).await;
    recover(&cluster, 1);
    cluster.start(1).await;
    let recovered = &cluster.nodes[&1];
    eventually("a leader", || {
        recovered.role().borrow().has_applied_own_term.then_some(())
    })
    .await;
    let refused = recovered
        .join(2, "http://node-2".into(), peer(2))
        .await
        .unwrap_err()
        .to_string();
    assert!(refused.contains("recovered or restored"), "{refused}");
    cluster.stop_all().await;
}

/// After a recovery, the snapshot lists a single member. A node that replaces that member has the
/// same ID, but must neither elect itself as the only voter nor reject the leader's certificate.
#[tokio::test(start_paused = true)]
async fn only_member_at_a_recovery_can_be_replaced_later() {
    let mut cluster = Cluster::begin(&[1], RaftSettings::default()).await;
    cluster.stop(1).await;
    recover(&cluster, 1);
    cluster.start(1).await;
    for id in [2, 3] {
        cluster.start(id).await;
        cluster.join(1, id).await;
    }
    let session = open_session(&cluster.nodes[&2], 600_000).await;
    for lock in ["a", "b", "c"] {
        cluster.stop(1).await;
        cluster.wipe(1);
        let leader = cluster.leader().await;
        cluster.start(1).await;
        cluster.join(leader, 1).await;
        assert_ne!(cluster.leader().await, 1);
        granted(&cluster.nodes[&leader], session, lock).await;
        cluster.agree().await;
    }
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn replica_that_differs_from_the_majority_stops() {
    let raft_settings = RaftSettings {
        compare_interval_ms: 200,
        ..RaftSettings::default()
    };
    let mut cluster = Cluster::begin(&[1, 2, 3], raft_settings).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let session = open_session(&cluster.nodes[&leader], 60_000).await;

    let wrong = cluster.nodes[&follower].clone();
    let machine = &wrong.inner.applied.machine;
    // Replicas compare their states at the same revision. This entry therefore changes only the
    // feature level, and contains no commands, because a command would advance the revision.
    let newer = Entry {
        level: lockring_core::level::CURRENT + 1,
        ..Entry::tick(0, ClusterTime(0), 0)
    };
    machine.write().apply(0, &newer);

    // The states are compared every 200 ms of cluster time, which advances only with log entries.
    let busy = async {
        for number in 0..u64::MAX {
            granted(&cluster.nodes[&leader], session, &format!("lock-{number}")).await;
        }
    };
    let fatal = tokio::select! {
        fatal = timeout(TIMEOUT, wrong.on_fatal()) => fatal.unwrap(),
        () = busy => unreachable!("`busy` never ends"),
    };
    assert!(fatal.untrusted, "{fatal:?}");

    let differing = || cluster.nodes[&leader].metrics().diverged_replicas;
    eventually("the difference in the metrics", || {
        (differing() == 1).then_some(())
    })
    .await;

    cluster.stop_all().await;
}
