//! The types that a replica reports: its role, its errors, the events of applied entries, and the
//! status of the cluster.

use std::time::Duration;

use lockring_core::{Event, Message, NodeId};
use prometheus_client::metrics::histogram::Histogram;
use serde::{Deserialize, Serialize};

use crate::latency::LatencySummary;

/// The role of this node in the cluster.
///
/// `docs/internals/timeouts.md` compares the checks for whether this node is the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Role {
    /// The current term.
    pub term: u64,
    /// The leader of this term, if this node has heard of one.
    pub leader: Option<NodeId>,
    /// Whether this node is the leader and has applied an entry of its own term, which anchors
    /// cluster time. The node may since have lost its majority or been deposed.
    pub has_applied_own_term: bool,
    /// Whether this node's periodic read barriers succeed. If they do not, the node fails requests
    /// immediately and does not report `leader`, so that its clients fail over to another node.
    pub reaches_quorum: bool,
    /// Whether this node is about to be removed from the cluster. It still commits commands, but
    /// its clients should move to another node.
    pub is_leaving: bool,
}

impl Default for Role {
    /// The role of a node that has just started. `reaches_quorum` is initially `true`, so that
    /// early requests wait for a leader instead of failing immediately.
    fn default() -> Self {
        Self {
            term: 0,
            leader: None,
            has_applied_own_term: false,
            reaches_quorum: true,
            is_leaving: false,
        }
    }
}

impl Role {
    /// The leader to report to clients, or `None` if there is no known leader or this node cannot
    /// reach a quorum.
    pub fn usable_leader(&self) -> Option<NodeId> {
        self.leader.filter(|_| self.reaches_quorum)
    }

    /// Whether this node accepts commands as the leader, and queues them for its own log.
    pub(super) const fn accepts_commands(&self) -> bool {
        self.has_applied_own_term && self.reaches_quorum
    }
}

/// Why a replica has stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fatal {
    pub reason: String,
    /// Whether this replica's data is known to be invalid and must not be used again.
    pub untrusted: bool,
}

impl Fatal {
    /// A failure that does not mark the data of this replica as unusable.
    pub(super) const fn new(reason: String) -> Self {
        Self {
            reason,
            untrusted: false,
        }
    }

    /// A failure that shows that the data of this replica must not be used again.
    pub(super) const fn untrusted_data(reason: String) -> Self {
        Self {
            reason,
            untrusted: true,
        }
    }
}

/// Why a command has failed to produce a reply, or why this replica cannot serve a read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// No leader was ready before the deadline, so the command had no effect. For a read, this
    /// error can also mean that this replica did not catch up before the deadline.
    #[error("no leader is ready, or this node has not caught up with the leader")]
    Unready { leader: Option<NodeId> },
    /// The command may have taken effect, or may do so later. Retry it with the same request ID.
    #[error("the outcome is unknown")]
    Indeterminate,
    /// This replica has failed or was shut down.
    #[error("this node has stopped")]
    Stopped,
    /// The command needs a higher feature level than the cluster uses, and had no effect.
    #[error(
        "this request needs a feature that the cluster enables only when all of its nodes support \
         it, and node {node} {}",
        if *is_reachable {
            "runs an older version of lockring; finish the upgrade, then try again"
        } else {
            "is unreachable; to finish the upgrade, start, replace or remove that node"
        }
    )]
    UpgradeIncomplete {
        /// A member that keeps the cluster at its level.
        node: NodeId,
        /// Whether that member has reported its level.
        is_reachable: bool,
    },
}

/// The member that supports the lowest feature level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OldestMember {
    /// The highest level that the member supports, or `None` if the member is unreachable.
    pub(super) level: Option<u8>,
    pub(super) id: NodeId,
}

/// The events of one applied entry, for subscribers.
#[derive(Clone, Debug)]
pub struct AppliedEvents {
    /// The revision after the entry.
    pub revision: u64,
    /// The entry's events, in revision order.
    pub events: Vec<Event>,
    /// The pub/sub messages that clients have published in this entry.
    pub messages: Vec<Message>,
    /// Whether earlier events were skipped because the replica has installed a snapshot.
    /// Subscribers must then resynchronize by reading the state machine, as they do after lagging
    /// too far behind.
    pub gap: bool,
}

impl AsRef<[Event]> for AppliedEvents {
    fn as_ref(&self) -> &[Event] {
        &self.events
    }
}

/// The status of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    pub id: NodeId,
    pub api: String,
    pub peer: String,
    /// Whether the member is a voter. Otherwise it is a learner, even if it is the leader.
    pub is_voter: bool,
    /// The member's match index: the last log index that the member has acknowledged. Known only on
    /// the leader.
    pub matched: Option<u64>,
    /// The number of log entries by which the member is behind the leader. Known only on the
    /// leader.
    pub lag: Option<u64>,
}

impl MemberStatus {
    /// Whether the member is close enough to the end of the leader's log to be promoted to voter.
    pub(super) fn has_caught_up(&self) -> bool {
        const LAG_MAX: u64 = 64;
        // The lag alone is not sufficient: if the log is short, even a node that has acknowledged
        // nothing has a small lag.
        self.matched.is_some() && self.lag.is_some_and(|lag| lag <= LAG_MAX)
    }
}

/// The information that a node contributes about itself to the cluster status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The version of lockring that the node runs.
    pub version: String,
    /// The index of the last log entry on the node's disk, or `None` if there is no entry.
    pub last_log_index: Option<u64>,
    /// The recent fsync latency of the node's log.
    pub sync: LatencySummary,
    pub leader_priority: u8,
    /// The members to which the node cannot open a required connection, each with the reason.
    pub cannot_connect: Vec<(NodeId, String)>,
    /// The leader, if the node considers it stuck: the leader responds to pings, but its commits do
    /// not reach the node, or it is so distant that the node's reads time out.
    pub stuck_leader: Option<NodeId>,
}

/// The status of the cluster, from the view of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterStatus {
    pub leader: Option<NodeId>,
    pub term: u64,
    pub applied_index: u64,
    pub members: Vec<MemberStatus>,
}

/// The values of a replica's metrics. Each index is a Raft log index, and is `None` if there is no
/// such entry.
#[derive(Clone, Debug)]
pub struct ReplicaMetrics {
    pub term: u64,
    /// Whether this node is the leader, has applied an entry of its term, and reaches a majority of
    /// the voters.
    pub leads_majority: bool,
    /// The index of the last entry on this node's disk.
    pub last_log_index: Option<u64>,
    pub committed_index: Option<u64>,
    pub applied_index: Option<u64>,
    pub snapshot_index: Option<u64>,
    pub purged_index: Option<u64>,
    pub revision: u64,
    /// The feature level that the cluster uses.
    pub level: u8,
    /// How many other replicas had a different state at the last comparison.
    pub diverged_replicas: usize,
    /// How many invariant violations the state machine has reported since this node started.
    pub invariant_violations: u64,
    /// How long the current write to the log has been stalled.
    pub disk_stalled: Duration,
    /// See [`Replica::clock_offset_ms`](super::Replica::clock_offset_ms).
    pub clock_offset_ms: Option<i64>,
    /// The durations of the writes to the log, including their fsyncs.
    pub syncs: Histogram,
    /// The round-trip times to each of the other members.
    pub round_trips: Vec<(NodeId, Histogram)>,
}

/// Why a membership change or a leadership transfer has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum MembershipError {
    #[error("node {0} is not a member")]
    NotFound(NodeId),
    #[error("{0}")]
    Refused(String),
    #[error("no leader is ready to process a membership change")]
    Unready,
    #[error("it is unknown whether the change took effect: {0}")]
    Indeterminate(String),
}

/// Whether a node belongs to the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinStatus {
    /// The node is not a member with its current data directory. The string explains why, and what
    /// an operator can do.
    Outside(String),
    /// The node is a member.
    Member,
}
