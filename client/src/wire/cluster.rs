//! Cluster status, membership changes and leadership transfer.

use serde::{Deserialize, Serialize};

/// Status of the cluster, as seen by the responding node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct Cluster {
    /// Cluster ID.
    pub cluster: String,
    /// Node ID of the Raft leader. `null` if the responding node does not know of a leader.
    pub leader: Option<u64>,
    /// Current Raft term.
    pub term: u64,
    /// The nodes of the cluster, ordered by ID.
    pub nodes: Vec<Node>,
    /// IDs of the nodes that belong to the cluster but are missing from the `members` setting of
    /// the responding node. Add these nodes to the setting: before a node initializes a new
    /// cluster, it asks all `members` whether a cluster already exists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unlisted: Vec<u64>,
    /// Human-readable descriptions of problems that affect the reachable nodes, such as a node that
    /// cannot connect to a peer, a slow disk or a high round-trip time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// Status of one node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct Node {
    /// Node ID.
    pub id: u64,
    /// API address, which clients connect to, such as `http://127.0.0.1:7420`.
    pub api: String,
    /// Peer address, which other nodes connect to, such as `127.0.0.1:7421`.
    pub peer: String,
    /// Raft role of the node.
    pub role: NodeRole,
    /// Index of the last Raft log entry that is known to be stored on the node. `null` if unknown.
    #[serde(default)]
    pub matched: Option<u64>,
    /// Replication lag: the number of Raft log entries by which the node is behind the leader.
    /// `null` if unknown.
    #[serde(default)]
    pub lag: Option<u64>,
    /// Whether the node replied to a probe from the responding node within 500 ms. The timeout is
    /// longer on a slow network.
    pub reachable: bool,
    /// Milliseconds since the responding node lost its connection to this node. `null` if the two
    /// nodes are connected.
    #[serde(default)]
    pub unreachable_ms: Option<u64>,
    /// Why the node is unreachable, such as an expired certificate or a different cluster secret.
    /// `null` if the node is reachable.
    #[serde(default)]
    pub unreachable_reason: Option<String>,
    /// Version of lockring that the node runs. `null` if the node is unreachable.
    #[serde(default)]
    pub version: Option<String>,
    /// The node's `leader_priority` setting. Leadership moves to the healthy node with the highest
    /// priority. `null` if the node is unreachable.
    #[serde(default)]
    pub leader_priority: Option<u8>,
    /// Disk latency: how long the node takes to write to its Raft log and fsync it. `null` if the
    /// node is unreachable.
    #[serde(default)]
    pub sync: Option<Latency>,
    /// Network round-trip time from the responding node to this node. `null` for the responding
    /// node itself and for an unreachable node.
    #[serde(default)]
    pub round_trip: Option<Latency>,
}

/// Recent latency of an operation. The statistics cover the two seconds that end with the latest
/// sample, and at most 64 samples.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct Latency {
    /// Median latency in microseconds.
    pub median_us: u64,
    /// Maximum latency in microseconds.
    pub max_us: u64,
}

/// Raft role of a node.
///
/// - `leader`: processes all writes and votes in elections.
/// - `voter`: follows the leader and votes in elections.
/// - `learner`: replicates the Raft log but does not vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[allow(missing_docs, reason = "the values are explained above")]
#[non_exhaustive]
pub enum NodeRole {
    Leader,
    Voter,
    Learner,
    /// A value that this version of the client does not recognize. Servers never send it.
    #[serde(other)]
    Other,
}

/// Body of `POST /v1/cluster`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct InitCluster {
    /// Allow a cluster that consists of a single node.
    #[serde(default)]
    pub single: bool,
    /// Set to `true` only if all nodes are known to be new, for example in a test. By default, the
    /// nodes first listen for three seconds to detect whether they are members of an existing
    /// cluster.
    #[serde(default)]
    pub new_nodes: bool,
}

/// Body of `POST /v1/cluster/nodes`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AddNode {
    /// Node ID. If the cluster already has a node with this ID, the new node replaces it.
    pub id: u64,
    /// API address, which clients connect to, such as `http://127.0.0.1:7420`.
    pub api: String,
    /// Peer address, which other nodes connect to, such as `127.0.0.1:7421`.
    pub peer: String,
}

/// Body of `POST /v1/cluster/transfer`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TransferLeader {
    /// Node ID of the voter that should become the leader. Default: the current leader chooses a
    /// reachable voter. It prefers healthy nodes, then the highest `leader_priority`, then the most
    /// up-to-date Raft log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<u64>,
}

/// Checksum of a node's state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Digest {
    /// Checksum of all state that the node has applied, as a hexadecimal string.
    pub digest: String,
}

/// Response to a successful leadership transfer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct NewLeader {
    /// Node ID of the new leader.
    pub leader: u64,
}
