//! A cluster is created only once, and a node never belongs to two clusters.

use std::time::Duration;

use tokio::time::timeout;

use super::cluster::{Cluster, TIMEOUT, eventually, granted, new_cluster, open_session, peer};
use super::data_loss::recover;
use crate::consensus::{MembershipError, NewCluster, RaftSettings, Replica};

/// Tries to create a cluster without `is_known_new`, like an operator who does not know whether a
/// cluster already exists.
async fn init(replica: &Replica, founders: &[u64]) -> Result<(), String> {
    let new = NewCluster {
        is_known_new: false,
        ..new_cluster(founders)
    };
    timeout(TIMEOUT * 2, replica.init(new))
        .await
        .unwrap()
        .map_err(|error| {
            assert!(matches!(error, MembershipError::Refused(_)), "{error}");
            error.to_string()
        })
}

#[tokio::test(start_paused = true)]
async fn first_member_of_a_grown_cluster_creates_no_second_one_without_its_data() {
    let mut cluster = Cluster::begin(&[1], RaftSettings::default()).await;
    for id in [2, 3] {
        cluster.start(id).await;
        cluster.join(1, id).await;
    }
    let session = open_session(&cluster.nodes[&2], 600_000).await;
    granted(&cluster.nodes[&2], session, "only one").await;
    cluster.stop(1).await;
    cluster.wipe(1);
    cluster.start(1).await;
    let refused = init(&cluster.nodes[&1], &[1]).await.unwrap_err();
    assert!(refused.contains("lockring cluster replace 1"), "{refused}");
    assert_eq!(cluster.nodes[&1].metrics().last_log_index, None);
    cluster.join(2, 1).await;
    cluster.agree().await;
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn majority_that_has_lost_its_data_creates_no_second_cluster() {
    let mut cluster = Cluster::three().await;
    for id in [4, 5] {
        cluster.start(id).await;
        cluster.join(1, id).await;
    }
    for id in [1, 2, 3] {
        cluster.stop(id).await;
        cluster.wipe(id);
    }
    for id in [1, 2, 3] {
        cluster.start(id).await;
    }
    let refused = init(&cluster.nodes[&2], &[1, 2, 3]).await.unwrap_err();
    assert!(
        refused.contains("is a member of the cluster that node"),
        "{refused}"
    );
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn only_one_cluster_is_created_if_all_nodes_are_asked_at_once() {
    let mut cluster = Cluster::without_nodes();
    for id in [1, 2, 3] {
        cluster.start(id).await;
    }
    let nodes = &cluster.nodes;
    let founders = [1, 2, 3];
    let (one, two, three) = tokio::join!(
        init(&nodes[&1], &founders),
        init(&nodes[&2], &founders),
        init(&nodes[&3], &founders),
    );
    assert_eq!([one, two, three], [Ok(()), Ok(()), Ok(())]);
    cluster.leader().await;
    // `init` is idempotent.
    init(&nodes[&3], &founders).await.unwrap();
    cluster.agree().await;
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn cluster_is_not_created_without_one_of_its_members() {
    let mut cluster = Cluster::without_nodes();
    cluster.start(1).await;
    cluster.start(2).await;
    let refused = init(&cluster.nodes[&2], &[1, 2, 3]).await.unwrap_err();
    assert!(refused.contains("node 3 at peer-3"), "{refused}");
    cluster.start(3).await;
    init(&cluster.nodes[&2], &[1, 2, 3]).await.unwrap();
    cluster.leader().await;
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn nodes_of_two_clusters_with_the_same_name_refuse_each_other() {
    let mut cluster = Cluster::begin(&[1], RaftSettings::default()).await;
    cluster.start(2).await;
    init(&cluster.nodes[&2], &[2]).await.unwrap();
    let refused = cluster.nodes[&1]
        .join(2, "http://node-2".into(), peer(2))
        .await
        .unwrap_err()
        .to_string();
    assert!(
        refused.contains("two different clusters that have the same name"),
        "{refused}"
    );
    let refused = init(&cluster.nodes[&1], &[1, 2]).await;
    assert_eq!(refused, Ok(()), "node 1 already belongs to a cluster");
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn old_nodes_stop_when_they_meet_the_recovered_cluster() {
    let mut cluster = Cluster::three().await;
    cluster.stop(1).await;
    recover(&cluster, 1);
    // Nodes 2 and 3 still form a majority of the old cluster.
    let session = open_session(&cluster.nodes[&2], 600_000).await;
    granted(&cluster.nodes[&2], session, "held").await;
    cluster.start(1).await;
    for id in [2, 3] {
        let fatal = timeout(Duration::from_secs(4), cluster.nodes[&id].on_fatal())
            .await
            .expect("it stops in time");
        assert!(fatal.untrusted, "{fatal:?}");
        assert!(fatal.reason.contains("recovered or restored"), "{fatal:?}");
    }
    let recovered = &cluster.nodes[&1];
    eventually("a leader", || {
        recovered.role().borrow().has_applied_own_term.then_some(())
    })
    .await;
    cluster.stop_all().await;
}
