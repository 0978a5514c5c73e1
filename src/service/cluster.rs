//! Cluster status and administration: initialization, membership changes, leadership transfer and
//! backups.

use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, Stream, StreamExt};
use lockring_core::NodeId;

use super::{READ_TIMEOUT, Service, ServiceError, ServiceResponse};
use crate::consensus::{Backup, ClusterStatus, Founder, MemberStatus, NewCluster, NodeReport};
use crate::duration;
use crate::latency::LatencySummary;

/// The cluster as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterView {
    /// The cluster's ID.
    pub cluster: String,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The current term.
    pub term: u64,
    /// The nodes, ordered by ID.
    pub nodes: Vec<NodeView>,
    /// The nodes that belong to the cluster but are not listed in this node's `members` setting.
    pub unlisted: Vec<NodeId>,
}

impl ClusterView {
    /// Returns warnings about the reachable nodes: failed connections between nodes, a leader that
    /// is stuck or is not a voter, slow disks, high round-trip times, and wrong clocks.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let reports = self
            .nodes
            .iter()
            .filter_map(|node| Some((node.status.id, node.report.as_ref()?)));
        let mut warnings = Vec::new();

        let mut voters = self.nodes.iter().filter(|node| node.status.is_voter);
        if let Some(id) = self.leader
            && !voters.any(|node| node.status.id == id)
        {
            warnings.push(format!(
                "node {id} is the leader but not a voter, so it does not count toward the quorum"
            ));
        }

        for (id, report) in reports.clone() {
            for (to, why) in &report.cannot_connect {
                // Node `id` cannot connect to node `to`. Warn only if the local node has received a
                // report from `to`. Otherwise, the status already shows `to` as unreachable.
                if reports.clone().any(|(other, _)| other == *to) {
                    warnings.push(format!("node {id} cannot connect to node {to}: {why}"));
                }
            }
            if let Some(leader) = report.stuck_leader {
                warnings.push(format!(
                    "node {id} is not receiving commits from node {leader} within the timeout"
                ));
            }
            if report.sync.max >= SLOW_FSYNC {
                let seconds = report.sync.max.as_secs();
                warnings.push(format!(
                    "node {id} has a slow disk: fsync latency reached {seconds} s"
                ));
            }
        }

        for node in &self.nodes {
            let id = node.status.id;
            let round_trip = node.round_trip.unwrap_or_default().median;
            if round_trip >= SLOW_ROUND_TRIP {
                let ms = round_trip.as_millis();
                warnings.push(format!("the round-trip time to node {id} is {ms} ms"));
            }
            let offset_ms = node.clock_offset_ms.unwrap_or_default();
            if offset_ms.unsigned_abs() >= WRONG_CLOCK_MS {
                let offset = duration::format((offset_ms.unsigned_abs() + 500) / 1_000 * 1_000);
                let direction = if offset_ms > 0 { "ahead of" } else { "behind" };
                warnings.push(format!(
                    "the clock of node {id} is {offset} {direction} the clocks of the majority"
                ));
            }
        }
        warnings
    }
}

/// One node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeView {
    /// The node's addresses, role and progress.
    pub status: MemberStatus,
    /// Why the node is unreachable, or `None` if it responded within the timeout.
    pub unreachable_reason: Option<String>,
    /// How long the local node has had no connection to this member, or `None` if the connection
    /// has not failed.
    pub unreachable_for: Option<Duration>,
    /// The recent round-trip times from the local node to this member.
    pub round_trip: Option<LatencySummary>,
    /// By how much the node's wall clock is ahead of those of a majority, if that is known.
    pub clock_offset_ms: Option<i64>,
    /// The status that the node reported, if it responded.
    pub report: Option<NodeReport>,
}

/// The options of [`Service::init`].
#[derive(Clone, Copy, Debug)]
pub struct InitOptions {
    /// Whether the cluster may have a single member.
    pub may_be_single: bool,
    /// See [`NewCluster::is_known_new`].
    pub is_known_new: bool,
}

/// How long this node waits for another node's response: to a request for a status report, or to a
/// request from [`Service::broadcast`].
///
/// After a host fails, every request for the [`ClusterView`] takes this long, until the connection
/// to the failed node is closed.
const PEER_REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

/// The fsync latency at which [`ClusterView::warnings`] reports a slow disk.
const SLOW_FSYNC: Duration = Duration::from_secs(2);
/// The round-trip time at which [`ClusterView::warnings`] reports a node. At this latency, read
/// barriers can time out with the default settings.
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(500);
/// The offset from the majority at which [`ClusterView::warnings`] reports a wall clock.
const WRONG_CLOCK_MS: u64 = 2_000;

impl Service {
    /// Returns the cluster status as this node sees it, even if there is no leader.
    ///
    /// This node requests a report from every member, because otherwise only the leader would
    /// detect that a node is down.
    pub async fn cluster(&self) -> ServiceResponse<ClusterView> {
        let replica = &self.inner.replica;
        let mut status = replica.status();
        status.members.sort_by_key(|member| member.id);

        let ids = status.members.iter().map(|member| member.id);
        let reports = join_all(ids.map(|id| replica.report(id, PEER_REQUEST_TIMEOUT))).await;
        let highest_index = reports
            .iter()
            .flatten()
            .map(|report| report.last_log_index)
            .max()
            .flatten();

        let founders = self.inner.founders.lock().clone();
        let is_unlisted = |id: &NodeId| founders.iter().all(|founder| founder.id != *id);
        let unlisted = status
            .members
            .iter()
            .map(|member| member.id)
            .filter(is_unlisted)
            .collect();

        let nodes = status
            .members
            .into_iter()
            .zip(reports)
            .map(|(status, report)| NodeView {
                unreachable_for: replica.down_for(status.id),
                round_trip: replica.round_trip(status.id).filter(|_| report.is_ok()),
                clock_offset_ms: replica.clock_offset_ms(status.id),
                ..node_view(status, report, highest_index)
            })
            .collect();

        ServiceResponse::new(
            self.revision(),
            ClusterView {
                cluster: self.inner.settings.cluster.clone(),
                leader: status.leader,
                term: status.term,
                nodes,
                unlisted,
            },
        )
    }

    /// Sets the handler for the RPCs that other nodes send with [`Self::broadcast`].
    pub fn set_request_handler(&self, handler: impl Fn(&[u8]) -> Vec<u8> + Send + Sync + 'static) {
        self.inner.replica.set_request_handler(Box::new(handler));
    }

    /// Sends `request` to all other nodes. Returns a stream of the responses in order of arrival,
    /// which omits the nodes that fail or time out.
    pub fn broadcast(&self, request: &[u8]) -> impl Stream<Item = (NodeId, Vec<u8>)> {
        let replica = &self.inner.replica;
        let responses: FuturesUnordered<_> = replica
            .status()
            .members
            .into_iter()
            .map(|member| member.id)
            .filter(|id| *id != replica.id())
            .map(|id| async move {
                replica
                    .send_request(id, request, PEER_REQUEST_TIMEOUT)
                    .await
                    .map(|response| (id, response))
            })
            .collect();
        responses.filter_map(std::future::ready)
    }

    /// The cluster's members and leader, as currently known to this node.
    pub fn members(&self) -> ClusterStatus {
        self.inner.replica.status()
    }

    /// Whether this node has lost its connection to the member `id`.
    pub fn is_down(&self, id: NodeId) -> bool {
        self.inner.replica.down_for(id).is_some()
    }

    /// Whether `id` is this node, or a member that responds to pings.
    pub fn is_up(&self, id: NodeId) -> bool {
        self.inner.replica.is_up(id)
    }

    /// The ID of this node.
    pub fn node_id(&self) -> NodeId {
        self.inner.replica.id()
    }

    /// Computes a hash of the state that this node has applied. All nodes at the same revision have
    /// the same hash. The computation is slow if the state is large.
    pub fn digest(&self) -> ServiceResponse<u64> {
        let (revision, body) = self.inner.replica.digest();
        ServiceResponse::new(revision, body)
    }

    /// Starts a backup that includes every write that was acknowledged before the call.
    ///
    /// # Errors
    /// [`ServiceError::Unready`] if there is no leader, or if this node is sending another backup.
    pub async fn backup(&self) -> Result<Backup, ServiceError> {
        let replica = &self.inner.replica;
        replica.read_barrier(READ_TIMEOUT).await?;
        let backup = replica.backup().await?;
        backup.ok_or_else(|| ServiceError::unready("this node is sending another backup"))
    }

    /// Sets the nodes that the `members` setting lists.
    ///
    /// [`Self::init`] creates a cluster from these nodes, and the replica falls back to their
    /// addresses if its own membership information may be stale.
    pub fn set_founders(&self, founders: Vec<Founder>) {
        self.inner.replica.set_configured_members(&founders);
        *self.inner.founders.lock() = founders;
    }

    /// Creates a cluster from the nodes in the `members` setting, unless this node already belongs
    /// to a cluster.
    ///
    /// Creating a single-node cluster requires `may_be_single`, because there is no other node that
    /// could report that a cluster already exists.
    ///
    /// # Errors
    /// [`ServiceError::Rejected`] if the cluster cannot be created from these nodes, or another
    /// [`ServiceError`] if the attempt fails.
    pub async fn init(
        &self,
        options: InitOptions,
    ) -> Result<ServiceResponse<ClusterView>, ServiceError> {
        let replica = &self.inner.replica;
        let founders = self.inner.founders.lock().clone();
        let is_single = founders.len() == 1 && replica.status().members.is_empty();
        if is_single && !options.may_be_single {
            return Err(ServiceError::Rejected {
                field: "single",
                why: "`members` lists only this node. If the node used to be a member of a larger \
                    cluster, run `lockring cluster replace` against that cluster. To create a \
                    single-node cluster, use `lockring cluster init --single`"
                    .to_owned(),
            });
        }

        let new = NewCluster {
            founders,
            is_known_new: options.is_known_new,
        };
        replica
            .init(new)
            .await
            .map_err(|error| match ServiceError::from(error) {
                ServiceError::Rejected { why, .. } => ServiceError::Rejected {
                    field: "members",
                    why,
                },
                error => error,
            })?;

        // Wait for a leader, but ignore a timeout: the cluster has been created either way.
        let _ = replica.read_barrier(READ_TIMEOUT).await;
        Ok(self.cluster().await)
    }

    /// Adds a node, or replaces a member whose data directory was lost.
    ///
    /// # Errors
    /// Returns an error if the membership change is rejected, fails, or has an unknown outcome.
    pub async fn join(
        &self,
        id: NodeId,
        api: String,
        peer: String,
    ) -> Result<ServiceResponse<ClusterView>, ServiceError> {
        self.inner.replica.join(id, api, peer).await?;
        Ok(self.cluster().await)
    }

    /// Removes a node.
    ///
    /// # Errors
    /// [`ServiceError::NotFound`] if the node is not a member, or another [`ServiceError`] if the
    /// membership change fails.
    pub async fn remove(&self, id: NodeId) -> Result<ServiceResponse<ClusterView>, ServiceError> {
        let leader = self.inner.replica.remove(id).await?;
        // If this node is the one that was removed, its own view does not show the result.
        let mut response = self.cluster().await;
        response.body.leader = Some(leader);
        response.body.nodes.retain(|node| node.status.id != id);
        Ok(response)
    }

    /// Transfers Raft leadership to the voter `to` or, if `to` is `None`, to the most suitable
    /// other voter. Returns the new leader.
    ///
    /// # Errors
    /// Returns an error if the transfer is rejected, fails, or has an unknown outcome.
    pub async fn transfer(
        &self,
        to: Option<NodeId>,
    ) -> Result<ServiceResponse<NodeId>, ServiceError> {
        let replica = &self.inner.replica;
        let leader =
            replica
                .transfer(to)
                .await
                .map_err(|error| match ServiceError::from(error) {
                    ServiceError::Rejected { why, .. } => {
                        ServiceError::Rejected { field: "to", why }
                    }
                    error => error,
                })?;
        Ok(ServiceResponse::new(self.revision(), leader))
    }

    /// Whether `host` is the host name in the API address of any member.
    #[must_use]
    pub fn has_member_at(&self, host: &str) -> bool {
        let members = self.inner.replica.status().members;
        members.iter().any(|member| {
            let authority = member.api.split("://").nth(1).unwrap_or_default();
            let name = authority
                .rsplit_once(':')
                .map_or(authority, |(name, _)| name);
            name.eq_ignore_ascii_case(host)
        })
    }

    /// The cluster incarnation, or `None` if this node has not joined a cluster yet. Clients
    /// compare this string to detect a different or restored cluster.
    #[must_use]
    pub fn cluster_incarnation(&self) -> Option<String> {
        let incarnation = self.inner.replica.cluster_incarnation()?;
        Some(incarnation.to_string())
    }

    /// The API address of a node, if known.
    #[must_use]
    pub fn api_of(&self, node: NodeId) -> Option<String> {
        self.inner.replica.api_of(node)
    }
}

/// Combines a member's Raft status with the report from that member.
///
/// Only the leader tracks the replication progress of other nodes, so a follower derives the
/// progress from the reports. `highest_index` is the highest log index in any report.
fn node_view(
    mut status: MemberStatus,
    report: Result<NodeReport, String>,
    highest_index: Option<u64>,
) -> NodeView {
    if let Ok(NodeReport { last_log_index, .. }) = report {
        // Log indexes start at 0, so a log whose last index is n has n + 1 entries.
        let entries = |index: Option<u64>| index.map_or(0, |index| index + 1);
        let lag = entries(highest_index).saturating_sub(entries(last_log_index));
        status.matched = status.matched.or(last_log_index);
        status.lag = status.lag.or(Some(lag));
    }
    NodeView {
        status,
        unreachable_reason: report.as_ref().err().cloned(),
        unreachable_for: None,
        round_trip: None,
        clock_offset_ms: None,
        report: report.ok(),
    }
}
