//! A node returns after the membership has changed, and the members that it knows are down.

use std::sync::Arc;
use std::time::Duration;

use lockring_core::NodeId;
use tokio::time::{sleep, timeout};

use super::cluster::{Cluster, TIMEOUT, certificate, eventually, new_cluster, open_session, peer};
use crate::clock;
use crate::consensus::{MembershipError, RaftSettings, wire};
use crate::network::{CallError, Dialer, FrameStream, Identity, PeerLimits, Rejection, Target};

/// Sets `members` in the configuration of a node.
fn configure(cluster: &Cluster, id: NodeId, members: &[NodeId]) {
    cluster.nodes[&id].set_configured_members(&new_cluster(members).founders);
}

/// Stops a node once it has received its first membership. A node without a membership would accept
/// all peers.
async fn stop_member(cluster: &mut Cluster, id: NodeId) {
    let links = &cluster.nodes[&id].inner.links;
    eventually("the membership", || links.is_member().then_some(())).await;
    cluster.stop(id).await;
}

/// Removes a member, and stops it.
async fn remove(cluster: &mut Cluster, by: NodeId, id: NodeId) {
    let started = clock::now();
    loop {
        match cluster.nodes[&by].remove(id).await {
            Ok(_) | Err(MembershipError::NotFound(_)) => break,
            // The change fails if the leader changes meanwhile.
            Err(error) => assert!(started.elapsed() < TIMEOUT, "{error}"),
        }
        sleep(Duration::from_millis(20)).await;
    }
    cluster.stop(id).await;
}

/// Opens a log stream to node `to`, as node `from` with a certificate for `address`.
async fn connect(
    cluster: &Cluster,
    from: NodeId,
    address: &str,
    to: NodeId,
) -> Result<FrameStream, CallError> {
    let network = Arc::new(cluster.network.with_certificate(certificate(address)));
    let identity = Arc::new(Identity::new("test", from, 0));
    let target = Target {
        id: to,
        address: peer(to),
        incarnation: None,
    };
    Dialer::new(network, identity, PeerLimits::default())
        .stream(&target, wire::APPEND)
        .await
}

/// Connects with the certificate of node `from` until `select` returns a value for the result.
async fn connect_until<T>(
    cluster: &Cluster,
    from: NodeId,
    to: NodeId,
    select: impl Fn(Result<FrameStream, CallError>) -> Option<T>,
) -> T {
    let attempts = async {
        loop {
            if let Some(selected) = select(connect(cluster, from, &peer(from), to).await) {
                return selected;
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(TIMEOUT, attempts).await.unwrap()
}

/// Waits until node `to` rejects node `from` as unknown. This may take multiple attempts, because a
/// node accepts configured members until it is in contact with a leader.
async fn wait_until_rejected(cluster: &Cluster, from: NodeId, to: NodeId) {
    connect_until(cluster, from, to, |result| {
        matches!(
            result,
            Err(CallError::Rejected(Rejection::UnknownNode { .. }))
        )
        .then_some(())
    })
    .await;
}

async fn wait_until_closed(mut stream: FrameStream) {
    let received = timeout(TIMEOUT, stream.receive()).await.unwrap();
    assert!(!matches!(received, Ok(Some(_))));
}

/// Waits until node `by` has rejected node `id`, and checks that node `id` still considers itself a
/// member.
async fn assert_rejection_is_no_removal(cluster: &Cluster, id: NodeId, by: NodeId) {
    let links = &cluster.nodes[&id].inner.links;
    eventually("the rejection", || {
        matches!(links.failure(by, wire::WORK)?, (CallError::Rejected(_), _)).then_some(())
    })
    .await;
    let member = links.own_member_in_latest().await.unwrap();
    assert_eq!(member.incarnation, cluster.directories[&id].1);
}

#[tokio::test(start_paused = true)]
async fn stale_member_and_new_voter_elect_a_leader() {
    let mut cluster = Cluster::three().await;
    stop_member(&mut cluster, 3).await;
    cluster.start(4).await;
    cluster.join(2, 4).await;
    remove(&mut cluster, 2, 1).await;
    open_session(&cluster.nodes[&4], 60_000).await;
    cluster.stop(2).await;

    cluster.start(3).await;
    assert_rejection_is_no_removal(&cluster, 4, 3).await;

    configure(&cluster, 3, &[2, 3, 4]);
    assert_eq!(cluster.leader().await, 4);
    open_session(&cluster.nodes[&3], 60_000).await;
    cluster.agree().await;
    cluster.stop_all().await;
}

/// The removed node's membership is newer than the stale member's, but does not include the
/// candidate either. That must not keep the stale member from accepting the candidate.
#[tokio::test(start_paused = true)]
async fn membership_that_is_newer_but_also_stale_does_not_prevent_an_election() {
    let mut cluster = Cluster::three().await;
    stop_member(&mut cluster, 3).await;
    cluster.start(4).await;
    cluster.join(2, 4).await;
    remove(&mut cluster, 2, 1).await;
    cluster.start(5).await;
    cluster.join(4, 5).await;
    remove(&mut cluster, 4, 2).await;
    open_session(&cluster.nodes[&5], 60_000).await;
    cluster.stop(4).await;

    cluster.start(1).await;
    cluster.start(3).await;
    configure(&cluster, 3, &[3, 4, 5]);
    open_session(&cluster.nodes[&3], 60_000).await;
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn rejection_by_a_member_that_knows_an_older_incarnation_is_no_removal() {
    let mut cluster = Cluster::begin(&[1, 2, 3, 4, 5], RaftSettings::default()).await;
    stop_member(&mut cluster, 3).await;
    remove(&mut cluster, 1, 2).await;
    cluster.wipe(2);
    cluster.start(2).await;
    cluster.join(1, 2).await;
    open_session(&cluster.nodes[&2], 60_000).await;
    for id in [1, 4, 5] {
        cluster.stop(id).await;
    }

    cluster.start(3).await;
    assert_rejection_is_no_removal(&cluster, 2, 3).await;
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn removed_node_in_the_configuration_is_accepted_only_without_a_leader() {
    let mut cluster = Cluster::three().await;
    remove(&mut cluster, 1, 3).await;
    for id in [1, 2] {
        configure(&cluster, id, &[1, 2, 3]);
        open_session(&cluster.nodes[&id], 60_000).await;
        wait_until_rejected(&cluster, 3, id).await;
    }

    cluster.stop(2).await;
    let stream = connect_until(&cluster, 3, 1, Result::ok).await;
    // The fallback requires both the ID and the address of a configured member.
    assert!(connect(&cluster, 3, "billing.internal", 1).await.is_err());
    assert!(connect(&cluster, 9, &peer(3), 1).await.is_err());

    cluster.start(2).await;
    wait_until_closed(stream).await;
    wait_until_rejected(&cluster, 3, 1).await;
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn newer_membership_closes_the_connection_of_a_node_that_it_excludes() {
    let mut cluster = Cluster::three().await;
    stop_member(&mut cluster, 3).await;
    cluster.start(4).await;
    cluster.join(1, 4).await;
    open_session(&cluster.nodes[&1], 60_000).await;
    cluster.stop_all().await;

    cluster.start(3).await;
    configure(&cluster, 3, &[1, 2, 3, 9]);
    let stream = connect_until(&cluster, 9, 3, Result::ok).await;

    // Two of four voters cannot elect a leader, but node 1 has the newer membership.
    cluster.start(1).await;
    wait_until_closed(stream).await;
    wait_until_rejected(&cluster, 9, 3).await;
    cluster.stop_all().await;
}
