//! Handlers for the cluster status and for cluster administration.

use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::HeaderValue;
use axum::http::header::{CONNECTION, CONTENT_LENGTH};
use futures_util::{StreamExt, stream};
use lockring_client::wire::{self, route};
use lockring_core::NodeId;

use super::call::Client;
use super::check::within;
use super::error::ApiError;
use super::error_sets;
use super::extract::{Json, NoFields, Path, RequestKey};
use super::success::Success;
use crate::access::{Caller, Lane};
use crate::config::is_host_and_port;
use crate::latency::LatencySummary;
use crate::service::{ClusterView, InitOptions, MemberStatus, NodeView, Service, ServiceResponse};

/// Get the cluster status
///
/// Returns the nodes and the Raft leader, as seen by the responding node. Status 200 does not mean
/// that the cluster is healthy, so check `leader` or use `/readyz`.
#[utoipa::path(
    get, path = route::CLUSTER, tag = "cluster",
    responses((status = 200, body = wire::Cluster, description = "The cluster status.")),
)]
pub(super) async fn get_cluster(State(service): State<Service>) -> Success {
    cluster_response(service.cluster().await)
}

/// Initialize the cluster
///
/// Bootstraps a new cluster from the nodes in the `members` setting. New nodes wait for this
/// request, which you need to send only once. All listed nodes must be running and must have no
/// data.
///
/// If the node already belongs to a cluster, the request succeeds without changing anything.
#[utoipa::path(
    post, path = route::CLUSTER, tag = "cluster", request_body = wire::InitCluster,
    responses(
        (status = 200, body = wire::Cluster, description = "The cluster status."),
        error_sets::ClusterChangeErrors
    ),
)]
pub(super) async fn init_cluster(
    State(service): State<Service>,
    _: RequestKey,
    Json(body): Json<wire::InitCluster>,
) -> Result<Success, ApiError> {
    let options = InitOptions {
        may_be_single: body.single,
        is_known_new: body.new_nodes,
    };
    Ok(cluster_response(service.init(options).await?))
}

/// Add or replace a node
///
/// Adds a node to the cluster. Start the new node with an empty data directory before you send this
/// request. The node replicates the Raft log as a learner and becomes a voter once it has caught
/// up.
///
/// To replace a node that has lost its data, specify the ID of that node.
#[utoipa::path(
    post, path = route::CLUSTER_NODES, tag = "cluster", request_body = wire::AddNode,
    responses(
        (status = 200, body = wire::Cluster, description = "The updated cluster status."),
        error_sets::ClusterChangeErrors
    ),
)]
pub(super) async fn add_node(
    State(service): State<Service>,
    // The idempotency key is validated but not used, because this membership change is safe to
    // retry.
    _: RequestKey,
    Json(body): Json<wire::AddNode>,
) -> Result<Success, ApiError> {
    let wire::AddNode { id, api, peer } = body;
    within("id", Some(id), 1..=u64::from(u32::MAX))?;
    let authority = api
        .strip_prefix("http://")
        .or_else(|| api.strip_prefix("https://"));
    if !authority.is_some_and(is_host_and_port) {
        let bound = "http://HOST:PORT or https://HOST:PORT, with a host of at most 253 bytes";
        return Err(ApiError::invalid("api", api, bound));
    }
    if !is_host_and_port(&peer) {
        let bound = "HOST:PORT, with a host of at most 253 bytes";
        return Err(ApiError::invalid("peer", peer, bound));
    }
    Ok(cluster_response(service.join(id, api, peer).await?))
}

/// Remove a node
///
/// Removes a node from the cluster. The node stops voting and no longer receives the Raft log. Its
/// process continues to run until you stop it.
#[utoipa::path(
    delete, path = route::CLUSTER_NODE, tag = "cluster",
    responses(
        (status = 200, body = wire::Cluster, description = "The updated cluster status."),
        error_sets::ClusterChangeErrors
    ),
)]
pub(super) async fn remove_node(
    State(service): State<Service>,
    _: RequestKey,
    Path(id): Path<NodeId>,
    _: Json<NoFields>,
) -> Result<Success, ApiError> {
    Ok(cluster_response(service.remove(id).await?))
}

/// Transfer leadership
///
/// Transfers Raft leadership to another voter, for example before maintenance of the current
/// leader.
///
/// If you omit `to`, the leader chooses a reachable voter. It prefers healthy nodes, then the
/// highest `leader_priority`, then the most up-to-date Raft log. For this purpose, a node is
/// healthy if it has caught up, can reach a quorum, and has neither a much slower disk than the
/// leader nor an unusually high network latency.
///
/// The leader handles one transfer request at a time. Additional requests fail with `unready`. Set
/// `to` if you retry, because each successful request without `to` moves leadership again.
#[utoipa::path(
    post, path = route::CLUSTER_TRANSFER, tag = "cluster", request_body = wire::TransferLeader,
    responses(
        (status = 200, body = wire::NewLeader, description = "Leadership was transferred."),
        error_sets::ClusterChangeErrors
    ),
)]
pub(super) async fn transfer_leader(
    State(service): State<Service>,
    _: RequestKey,
    Json(body): Json<wire::TransferLeader>,
) -> Result<Success, ApiError> {
    let response = service.transfer(body.to).await?;
    Ok(Success::render(response, |leader, _| wire::NewLeader {
        leader,
    }))
}

/// Get the checksum of a node's state
///
/// Returns a checksum of the responding node's state. Nodes that have applied the same Raft log
/// entries have the same checksum. If the checksums of two nodes repeatedly differ at the same
/// `Lockring-Revision`, the state of one of the nodes is corrupt.
///
/// The request reads the node's entire state, so use it only for occasional checks.
#[utoipa::path(
    get, path = route::CLUSTER_DIGEST, tag = "cluster",
    responses((status = 200, body = wire::Digest, description = "The checksum.")),
)]
pub(super) async fn get_digest(caller: Caller) -> Success {
    let response = caller
        .budget
        .compute(Lane::Reads, move || caller.service.digest())
        .await;
    Success::render(response, |digest, _| wire::Digest {
        digest: format!("{digest:016x}"),
    })
}

/// Download a backup
///
/// Returns a backup file that contains the complete state of the cluster, including every write
/// that was acknowledged before the request. Keep the file secret, because it contains the session
/// IDs, which clients use as credentials.
///
/// A node sends one backup at a time, and closes the connection if the download takes more than 10
/// minutes. The backup is complete only if its size matches `Content-Length`.
///
/// `lockring backup` downloads and verifies a backup, and `lockring restore` creates a new cluster
/// from a backup.
#[utoipa::path(
    get, path = route::CLUSTER_BACKUP, tag = "cluster",
    responses(
        (status = 200, description = "The backup.", body = Vec<u8>,
            content_type = "application/octet-stream"),
        error_sets::ReadErrors
    ),
)]
pub(super) async fn get_backup(client: Client) -> Result<Success, ApiError> {
    let mut backup = client.api.service.backup().await?;
    client.peer.receives_backup.store(true, Ordering::Relaxed);
    let chunks = stream::poll_fn(move |context| backup.chunks.poll_recv(context));
    let body = Body::from_stream(chunks.map(Ok::<_, Infallible>));
    let content_type = HeaderValue::from_static("application/octet-stream");
    Ok(Success::new(content_type, body)
        .header(CONTENT_LENGTH, backup.length)
        .text_header(CONNECTION, "close")
        .revision(backup.revision))
}

fn latency(summary: LatencySummary) -> wire::Latency {
    let micros = |duration: Duration| u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
    wire::Latency {
        median_us: micros(summary.median),
        max_us: micros(summary.max),
    }
}

/// Returns the role that is reported for a member. A leader that is not a voter is reported as a
/// learner, because clients use the roles to compute the quorum.
fn role(member: &MemberStatus, leader: Option<NodeId>) -> wire::NodeRole {
    if !member.is_voter {
        wire::NodeRole::Learner
    } else if leader == Some(member.id) {
        wire::NodeRole::Leader
    } else {
        wire::NodeRole::Voter
    }
}

/// Builds the response that contains the cluster status.
fn cluster_response(response: ServiceResponse<ClusterView>) -> Success {
    let leader = response.body.leader;
    let to_wire = |node: NodeView| wire::Node {
        role: role(&node.status, leader),
        id: node.status.id,
        api: node.status.api,
        peer: node.status.peer,
        matched: node.status.matched,
        lag: node.status.lag,
        reachable: node.unreachable_reason.is_none(),
        unreachable_reason: node.unreachable_reason,
        unreachable_ms: node
            .unreachable_for
            .map(|duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)),
        leader_priority: node.report.as_ref().map(|report| report.leader_priority),
        sync: node.report.as_ref().map(|report| latency(report.sync)),
        round_trip: node.round_trip.map(latency),
        version: node.report.map(|report| report.version),
    };
    Success::render(response, |cluster, _| wire::Cluster {
        warnings: cluster.warnings(),
        cluster: cluster.cluster,
        leader: cluster.leader,
        term: cluster.term,
        nodes: cluster.nodes.into_iter().map(to_wire).collect(),
        unlisted: cluster.unlisted,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A cluster whose only node is the leader.
    fn cluster(is_voter: bool, clock_offset_ms: i64) -> ClusterView {
        let node = NodeView {
            status: MemberStatus {
                id: 1,
                api: String::new(),
                peer: String::new(),
                is_voter,
                matched: None,
                lag: None,
            },
            unreachable_reason: None,
            unreachable_for: None,
            round_trip: None,
            clock_offset_ms: Some(clock_offset_ms),
            report: None,
        };
        ClusterView {
            cluster: String::new(),
            leader: Some(1),
            term: 1,
            nodes: vec![node],
            unlisted: Vec::new(),
        }
    }

    #[test]
    fn leader_without_a_vote_is_shown() {
        let cluster = cluster(false, 0);
        let role = role(&cluster.nodes[0].status, Some(1));
        assert_eq!(role, wire::NodeRole::Learner);
        assert!(cluster.warnings()[0].starts_with("node 1 is the leader but not a voter"));
    }

    #[test]
    fn wrong_clock_is_shown() {
        assert_eq!(cluster(true, 1_999).warnings(), [""; 0]);
        for (offset_ms, text) in [(3_599_990, "1h00m ahead of"), (-2_000, "2s behind")] {
            let expected = format!("the clock of node 1 is {text} the clocks of the majority");
            assert_eq!(cluster(true, offset_ms).warnings(), [expected]);
        }
    }
}
