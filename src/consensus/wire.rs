//! The messages between nodes: the kinds of RPCs (*calls*) and streams, and their bodies.
//!
//! A body is a version byte followed by a value in the encoding of [`codec`]. A node rejects a body
//! with an unknown version, field or variant. Nodes may run different versions during an upgrade,
//! so a sender may use an addition only at the [feature level](lockring_core::level) that has
//! introduced it.

use std::borrow::Cow;

use bytes::Bytes;
use lockring_core::{ClusterTime, Command, NodeId, TokenId, codec};
use serde::{Deserialize, Serialize};

use super::raft::LogId;
use crate::latency::LatencySummary;

/// The channel of the connection for latency-sensitive RPCs, such as votes and heartbeats.
pub(super) const CONTROL: u8 = 1;
/// The channel of the connection for all other RPCs, such as forwarded commands, read barriers and
/// membership changes.
pub(super) const WORK: u8 = 2;

// Kinds of RPCs.

/// openraft's vote request.
pub(super) const VOTE: u8 = 1;
/// Asks a voter to grant a [`PreVote`].
pub(super) const PRE_VOTE: u8 = 2;
/// openraft's heartbeat. Log entries are sent on an [`APPEND`] stream instead.
pub(super) const HEARTBEAT: u8 = 3;
/// Announces a leadership transfer. Sent by the leader.
pub(super) const TRANSFER: u8 = 4;
/// Asks the leader to commit a command.
pub(super) const PROPOSE: u8 = 5;
/// Asks the leader for a [`ReadIndex`].
pub(super) const READ_INDEX: u8 = 6;
/// Asks the leader to make a [`Change`].
pub(super) const CHANGE: u8 = 7;
/// Asks for a node's `NodeReport`.
pub(super) const REPORT: u8 = 8;
/// Asks for the checksum of a node's state at a revision.
pub(super) const CHECKSUM: u8 = 9;
/// Asks for the latest membership that a node has.
pub(super) const MEMBERSHIP: u8 = 10;
/// Asks for a [`Pong`]. The body is the highest feature level that the sender supports. It is empty
/// if that level is below 2.
pub(super) const PING: u8 = 11;
/// Asks the founder (initial member) with the lowest ID to create a cluster.
pub(super) const INIT: u8 = 12;
/// Asks a node whether it can become a member of a new cluster.
pub(super) const IS_NEW: u8 = 13;
/// A request from a higher layer. Its content is opaque to this module.
pub(super) const OTHER: u8 = 14;
/// Asks a node to send its clients elsewhere, because the leader is about to remove it.
pub(super) const LEAVE: u8 = 15;

// Kinds of streams.

/// Replicates log entries.
pub(super) const APPEND: u8 = 1;
/// Transfers one snapshot.
pub(super) const SNAPSHOT: u8 = 2;

/// The format version, which is the first byte of every body.
const VERSION: u8 = 6;

/// A command that a follower forwards to the leader.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Proposal<'a> {
    /// The trace context of the request, if the request is traced.
    pub(super) trace: Option<&'a str>,
    /// The access token in whose queue the command waits for the log.
    pub(super) token_id: TokenId,
    pub(super) command: Cow<'a, Command>,
}

/// The response to a ping: the status of the responding node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Pong {
    /// The term of the responder's persisted vote. ReadIndex relies on this field, see `barrier`.
    pub(super) term: u64,
    /// Whether the responder has won the election for `term`, receives ping responses from a
    /// majority, and is not transferring leadership.
    pub(super) claims_leadership: bool,
    /// The index after the last entry in the responder's log.
    pub(super) log_end: u64,
    /// The index after the last entry that the responder has applied.
    pub(super) applied_end: u64,
    /// Whether the responder has caught up with the leader and can reach a majority of the voters.
    pub(super) can_lead: bool,
    /// Whether the responder can reach the sender of this ping, that is, whether its own pings to
    /// that node succeed.
    pub(super) reaches_caller: bool,
    /// The responder's `leader_priority` setting.
    pub(super) priority: u8,
    /// The responder's recent fsync latency.
    pub(super) sync: LatencySummary,
    /// The responder's wall-clock time, if the sender's version knows this field. It is sent even
    /// at a lower feature level, so that the leader has it as soon as the level is raised.
    pub(super) wall_ms: Option<u64>,
}

/// A pre-vote request (§9.6): would the voter vote for this node?
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PreVote {
    pub(super) last_log_id: Option<LogId>,
    pub(super) priority: u8,
    /// The term in which the pre-candidate recently lost an election or was deposed, if any. Voters
    /// use the term to compute the pre-candidate's backoff.
    pub(super) failed_term: Option<u64>,
}

/// The result of ReadIndex (§6.4): how much of the log a linearizable read must see, and the
/// leader's cluster time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ReadIndex {
    /// The index after the last log entry that the read must see.
    pub(super) next_index: u64,
    pub(super) now: ClusterTime,
}

/// A membership change or a leadership transfer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Change {
    Join {
        id: NodeId,
        api: String,
        peer: String,
    },
    Remove {
        id: NodeId,
    },
    Transfer {
        to: Option<NodeId>,
    },
}

/// Why the body of a message cannot be decoded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error("the message is empty")]
    Empty,
    #[error("the message has format version {0}, but this node expects {VERSION}")]
    WrongVersion(u8),
    #[error(transparent)]
    Malformed(#[from] codec::Error),
}

pub(super) fn encode(content: &impl Serialize) -> Bytes {
    codec::encode(&(VERSION, content)).into()
}

pub(super) fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, DecodeError> {
    match bytes.split_first() {
        Some((&VERSION, body)) => codec::decode(body).map_err(DecodeError::Malformed),
        Some((version, _)) => Err(DecodeError::WrongVersion(*version)),
        None => Err(DecodeError::Empty),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn body_of_another_version_is_rejected() {
        let change = Change::Remove { id: 3 };
        let body = encode(&change);
        assert_eq!(decode::<Change>(&body), Ok(change));
        let mut other = body.to_vec();
        other[0] = 9;
        let error = decode::<Change>(&other).unwrap_err().to_string();
        assert!(error.contains("version 9"), "{error}");
        assert!(decode::<Change>(&[]).is_err());
    }
}
