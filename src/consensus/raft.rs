//! The types and settings for openraft.
//!
//! Before an update of openraft, check that these still hold:
//!
//! - With [`config`], it begins an election only on request, or for a transfer of leadership.
//!   Test: `node_that_is_alone_for_minutes_keeps_its_term`.
//! - A vote request that names the voter's own vote overrides the leader lease (`serve`). So
//!   neither a commit nor a read may rely on that lease.
//!   Tests: `leader_whose_process_has_ended_is_replaced_at_once` for the vote, and
//!   `late_replies_do_not_let_a_deposed_leader_return_old_data` for reads.
//! - A restarted leader does not continue its term. It may have sent entries that its disk has
//!   lost, and would use their log ids for others.
//!   Test: `restarted_leader_does_not_continue_its_term`.
//! - Adding or removing one voter takes a single entry, without joint consensus (`membership`).
//!   Test: `voters_change_without_joint_consensus`.
//! - The bytes of its messages and entries stay the same (`tests/formats`).
//!   Test: `formats_of_stored_and_sent_data_are_unchanged`.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use lockring_core::{Entry, Machine, NodeId, Reply};
use openraft::impls::{TokioRuntime, leader_id_std};
use openraft_rt::deterministic_rng::DeterministicRng;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::settings::RaftSettings;
use super::status::Role;
use crate::network::ClusterIncarnation;

/// The Tokio runtime, with election timeouts that are derived from the seed of a
/// [`Runtime::scope`]. openraft and its streams must be started in such a scope.
pub(super) type Runtime = DeterministicRng<TokioRuntime>;

openraft::declare_raft_types!(
    /// An entry contains many commands, and has a reply for each.
    pub(super) Types:
        D = EncodedEntry,
        R = Vec<Reply>,
        NodeId = u64,
        Node = Member,
        LeaderId = leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = Runtime,
);

pub(super) type LogId = openraft::alias::LogIdOf<Types>;
pub(super) type Vote = openraft::alias::VoteOf<Types>;
pub(super) type LogEntry = openraft::alias::EntryOf<Types>;
pub(super) type Membership = openraft::alias::StoredMembershipOf<Types>;
pub(super) type SnapshotMeta = openraft::alias::SnapshotMetaOf<Types>;

/// A node in the membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The URL of its HTTP API.
    pub api: String,
    /// The address for connections of other nodes.
    pub peer: String,
    /// The random number of its data directory. A node with another number has lost its data, and
    /// so does not know for which leaders it has voted.
    pub incarnation: u64,
    /// Identifies the cluster, and is equal for all members. It is stored here because an openraft
    /// membership only has data for each node. This way, it is in every log and snapshot.
    pub cluster_incarnation: ClusterIncarnation,
    /// The nodes that were removed only to be added again. This is also equal for all members.
    pub rejoining: BTreeMap<NodeId, Addresses>,
}

/// See [`Member::api`] and [`Member::peer`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addresses {
    pub api: String,
    pub peer: String,
}

/// Lets fences and revisions start above those of earlier clusters, if this entry creates the
/// cluster.
pub(super) fn start_numbers(
    machine: &mut Machine,
    log_id: LogId,
    members: &openraft::Membership<u64, Member>,
) {
    if log_id.index == 0
        && let Some(cluster_incarnation) = cluster_incarnation(members)
    {
        machine.skip_numbers(cluster_incarnation.generation);
    }
}

/// The cluster to which these members belong. `None` if there are no members.
pub(super) fn cluster_incarnation(
    members: &openraft::Membership<u64, Member>,
) -> Option<ClusterIncarnation> {
    let mut nodes = members.nodes();
    nodes.next().map(|(_, member)| member.cluster_incarnation)
}

/// How much higher a received term may be than that of this node. A term above that is an error or
/// an attack: if a node accepted the highest possible term, no leader could be elected any more.
const TERM_LEAP_MAX: u64 = 1 << 32;

/// The voters that are up are not a majority.
pub(super) struct NoMajority {
    pub(super) up: usize,
    pub(super) all: usize,
}

/// Checks that the voters for which `is_up` returns `true` are a majority, if `without` is not
/// counted.
pub(super) fn check_majority(
    members: &Membership,
    without: Option<NodeId>,
    is_up: impl Fn(NodeId) -> bool,
) -> Result<(), NoMajority> {
    let voters = || members.voter_ids().filter(|id| Some(*id) != without);
    let up = voters().filter(|id| is_up(*id)).count();
    let all = voters().count();
    if up * 2 <= all {
        return Err(NoMajority { up, all });
    }
    Ok(())
}

impl Role {
    /// Rejects a vote of a peer if its term is implausible. Call this before openraft gets the
    /// vote.
    pub(super) fn check_term(&self, vote: &Vote) -> Result<(), String> {
        let term = vote.leader_id.term;
        let own = self.term;
        if term.saturating_sub(own) > TERM_LEAP_MAX {
            tracing::error!(term, own, "a peer has sent an implausible term");
            return Err(format!("term {term} is not plausible after {own}"));
        }
        Ok(())
    }
}

/// The content of a log entry. The log, the streams to other nodes and the applier share it, and it
/// is encoded only once.
#[derive(Clone)]
pub(super) struct EncodedEntry(Arc<Body>);

struct Body {
    entry: Entry,
    bytes: Vec<u8>,
}

impl EncodedEntry {
    pub(super) fn new(entry: Entry) -> Self {
        let bytes = postcard::to_allocvec(&entry)
            .expect("encoding these types into a growing buffer cannot fail");
        Self(Arc::new(Body { entry, bytes }))
    }

    fn decode(bytes: &[u8]) -> Result<Self, postcard::Error> {
        let entry = postcard::from_bytes(bytes)?;
        let bytes = bytes.to_vec();
        Ok(Self(Arc::new(Body { entry, bytes })))
    }

    pub(super) fn entry(&self) -> &Entry {
        &self.0.entry
    }

    /// The encoded size in bytes.
    pub(super) fn size(&self) -> usize {
        self.0.bytes.len()
    }
}

impl fmt::Debug for EncodedEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} commands", self.entry().commands.len())
    }
}

impl fmt::Display for EncodedEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl PartialEq for EncodedEntry {
    fn eq(&self, other: &Self) -> bool {
        self.0.bytes == other.0.bytes
    }
}

impl Serialize for EncodedEntry {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(&self.0.bytes)
    }
}

impl<'de> Deserialize<'de> for EncodedEntry {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let bytes = <&'de [u8]>::deserialize(from)?;
        Self::decode(bytes).map_err(serde::de::Error::custom)
    }
}

/// Creates the configuration of openraft.
///
/// Its timers cannot adapt, so `ping` and `leadership` do their work. But openraft also takes its
/// timeouts from them: for a heartbeat, for a vote, and for how long ago a majority may have
/// replied to a leader that accepts a write. So they are at least as long as the disk stall after
/// which a node stops.
pub(super) fn config(settings: &RaftSettings) -> openraft::Config {
    openraft::Config {
        cluster_name: "lockring".into(),
        heartbeat_interval: 20_000,
        election_timeout_min: 60_000,
        election_timeout_max: 120_000,
        enable_elect: false,
        // Otherwise a restarted leader campaigns without a pre-vote, and can depose its successor.
        enable_leader_restore: Some(false),
        // We elect inside the leader lease, so a leader with a valid lease may have been deposed.
        // `barrier` confirms each read with a majority instead.
        enable_local_lease_read: Some(false),
        // A relaxed read is valid only on the leader, and makes the followers apply entries later.
        enable_relaxed_read: Some(false),
        max_payload_entries: 256,
        snapshot_policy: openraft::SnapshotPolicy::LogsSinceLast(settings.snapshot_entries),
        max_in_snapshot_log_to_keep: settings.kept_entries,
        purge_batch_size: 64,
        replication_lag_threshold: settings.snapshot_entries.max(settings.kept_entries),
        broadcast_submitted_on_append: Some(true),
        ..openraft::Config::default()
    }
    .validate()
    .expect("the checked values are constants")
}

#[cfg(test)]
mod tests {
    use lockring_core::{Close, ClusterTime, Command, Op, SessionId};

    use super::*;

    #[test]
    fn proposal_is_decoded_as_it_was_encoded() {
        let command = Command {
            request: None,
            quotas: None,
            op: Op::Close(Close::done(SessionId::from_bits(7))),
        };
        let entry = Entry {
            commands: vec![command],
            ..Entry::tick(0, ClusterTime(0), 0)
        };
        let proposal = EncodedEntry::new(entry);
        let bytes = postcard::to_allocvec(&proposal).unwrap();
        let back: EncodedEntry = postcard::from_bytes(&bytes).unwrap();
        assert_eq!(back, proposal);
        assert_eq!(back.entry(), proposal.entry());
    }
}
