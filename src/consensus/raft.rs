//! The type configuration and the settings for openraft.
//!
//! # Upgrade checklist
//!
//! We rely on the following behaviour of openraft; `docs/internals/raft.md` explains why. Check
//! each item against the source of the new version before you upgrade.
//!
//! - With [`config`], openraft starts an election only when we trigger one, or for a leadership
//!   transfer. Test: `node_that_is_alone_for_minutes_keeps_its_term`.
//! - A vote request whose `leadership_transfer_from` equals the voter's own vote overrides the
//!   leader lease (`override_leader_lease` in `serve`). Neither a commit nor a read may therefore
//!   depend on that lease. Tests: `leader_whose_process_has_ended_is_replaced_at_once` for the
//!   vote, and `late_replies_do_not_let_a_deposed_leader_return_old_data` for reads.
//! - A vote is granted or counted only after `save_vote` has returned, and the read index of a new
//!   leader is at least the first entry of its term. ReadIndex in `barrier` needs both.
//! - A restarted leader does not resume its term. It may have replicated entries that never reached
//!   its own disk, and would reuse their log IDs for different entries (§10.2.1,
//!   <https://github.com/canonical/raft/issues/320>). Test:
//!   `restarted_leader_does_not_continue_its_term`.
//! - Adding or removing one voter takes a single entry, without joint consensus (§4.1). Nothing
//!   would complete a joint configuration after a leader failure, and [`check_majority`] cannot
//!   count one. Test: `voters_change_without_joint_consensus`.
//! - A leader rejects a membership change until it has committed an entry in its own term
//!   (`UncommittedLeaderLog`), and while an earlier change is uncommitted (`InProgress`). The first
//!   rule is the fix for [the 2015 bug in single-server
//!   changes](https://gist.github.com/ongardie/a11f32b70581e20d6bcd). Our own checks read a role
//!   that may be stale, so they do not replace either rule. Test for the first rule:
//!   `leader_changes_no_members_before_it_commits_in_its_own_term`.
//! - `Precondition::LastMembershipLogId` rejects a change that was derived from outdated metrics.
//!   The metrics therefore lag the leader's log by at most one change, which `barrier` relies on.
//!   Test: `unsafe_or_outdated_membership_change_is_rejected`.
//! - By default, a leader steps down after it has committed its own removal
//!   (`removed_leader_step_down`).
//! - Before openraft installs a snapshot, it saves the vote and truncates conflicting entries.
//!   Test: `power_failure_during_the_installation_of_a_snapshot_allows_a_restart`.
//! - openraft ignores a newly built snapshot that covers no entries, and purges nothing. Test:
//!   `node_without_space_for_a_snapshot_continues_and_retries`.
//! - A write fails with `ForwardToLeader` only if its entry was never appended, because `batcher`
//!   reports that error as "no effect". A truncated entry must fail with a different error
//!   (`LogEntryDiscarded`), since a later leader can still commit it.
//! - The encodings of openraft's messages and entries are unchanged (`tests/formats`). Test:
//!   `formats_of_stored_and_sent_data_are_unchanged`.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use lockring_core::{Entry, Machine, NodeId, Reply, codec};
use openraft::impls::{TokioRuntime, leader_id_std};
use openraft_rt::deterministic_rng::DeterministicRng;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::settings::RaftSettings;
use super::status::Role;
use crate::network::ClusterIncarnation;

/// The Tokio runtime, wrapped so that openraft derives its random election timeouts from the seed
/// passed to [`Runtime::scope`]. openraft and its streams must be started inside such a scope.
pub(super) type Runtime = DeterministicRng<TokioRuntime>;

openraft::declare_raft_types!(
    /// The types that openraft is instantiated with. One log entry contains a batch of commands,
    /// and applying the entry produces one reply per command.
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

/// The record of one node in the Raft membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The URL of the member's HTTP API.
    pub api: String,
    /// The address at which other nodes connect to the member.
    pub peer: String,
    /// The random ID of the member's data directory. A node with the same node ID and a different
    /// incarnation does not have the member's vote and log, so it must not count as that member.
    pub incarnation: u64,
    /// Identifies the cluster, and is the same for all members. An openraft membership has no
    /// cluster-wide field, so each member carries a copy. This puts the value into every log and
    /// snapshot.
    pub cluster_incarnation: ClusterIncarnation,
    /// The nodes that were removed as the first step of a replacement, and still have to be added
    /// again. Like `cluster_incarnation`, this field is the same for all members.
    pub rejoining: BTreeMap<NodeId, Addresses>,
}

/// The two addresses of a node. See [`Member::api`] and [`Member::peer`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addresses {
    pub api: String,
    pub peer: String,
}

/// Sets the initial fencing token, revision and ring epoch if `log_id` is the first log entry,
/// which creates the cluster. Does nothing for later entries.
///
/// The counters are derived from the cluster's creation time (its `generation`), so that they start
/// above those that an earlier cluster has issued.
pub(super) fn seed_counters_if_first_entry(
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

/// Returns the incarnation of the cluster that `members` belong to, or `None` if there are no
/// members.
pub(super) fn cluster_incarnation(
    members: &openraft::Membership<u64, Member>,
) -> Option<ClusterIncarnation> {
    members
        .nodes()
        .next()
        .map(|(_, member)| member.cluster_incarnation)
}

/// How far a received term may exceed this node's term. A larger jump indicates a bug or an attack:
/// once a node has accepted the maximum term, no further election is possible.
const TERM_LEAP_MAX: u64 = 1 << 32;

/// The error of [`check_majority`]: only `up` out of `all` voters are up, which is not a majority.
pub(super) struct NoMajority {
    pub(super) up: usize,
    pub(super) all: usize,
}

/// Checks that `is_up` returns `true` for a majority of the voters. The node `without`, if given,
/// is treated as if it had already been removed from the voters.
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

/// A Raft request that a correct peer cannot have sent. The string describes what is wrong with the
/// request.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct InvalidRequest(pub(crate) String);

impl Role {
    /// Rejects a peer's vote if its term exceeds this node's term by more than [`TERM_LEAP_MAX`].
    /// Call this before passing the vote to openraft.
    pub(super) fn check_term(&self, vote: &Vote) -> Result<(), InvalidRequest> {
        let term = vote.leader_id.term;
        let own = self.term;
        if term.saturating_sub(own) > TERM_LEAP_MAX {
            tracing::error!(term, own, "received an implausible Raft term from a peer");
            return Err(InvalidRequest(format!(
                "term {term} is implausibly far ahead of the current term {own}"
            )));
        }
        Ok(())
    }
}

/// The payload of a log entry, together with its encoding. The log store, the replication streams
/// and the applier share one reference-counted copy, so the payload is encoded only once.
#[derive(Clone)]
pub(super) struct EncodedEntry(Arc<Body>);

struct Body {
    entry: Entry,
    bytes: Vec<u8>,
}

impl EncodedEntry {
    pub(super) fn new(entry: Entry) -> Self {
        let bytes = codec::encode(&entry);
        Self(Arc::new(Body { entry, bytes }))
    }

    fn decode(bytes: &[u8]) -> Result<Self, codec::Error> {
        let entry = codec::decode(bytes)?;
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

/// Builds the openraft configuration.
///
/// openraft's timers are fixed at startup, so `ping` and `leadership` replace them (§9.6). The
/// timer settings still matter, because openraft derives three limits from them: the heartbeat
/// timeout, the vote timeout, and the leader lease, without which it rejects writes. To keep a slow
/// disk from hitting these limits, each limit is at least as long as the disk stall after which a
/// node stops.
pub(super) fn config(settings: &RaftSettings) -> openraft::Config {
    openraft::Config {
        cluster_name: "lockring".into(),
        // These three values are in milliseconds.
        heartbeat_interval: 20_000,
        election_timeout_min: 60_000,
        election_timeout_max: 120_000,
        enable_elect: false,
        // A restarted leader must not try to restore its leadership: it would campaign without a
        // pre-vote, and could depose its successor.
        enable_leader_restore: Some(false),
        // Our elections override the leader lease, so a leader with a valid lease may have been
        // deposed, and lease reads (§6.4.1) would be stale. `barrier` uses ReadIndex instead.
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
        let bytes = codec::encode(&proposal);
        let back: EncodedEntry = codec::decode(&bytes).unwrap();
        assert_eq!(back, proposal);
        assert_eq!(back.entry(), proposal.entry());
    }
}
