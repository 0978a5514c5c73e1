//! Samples of the messages between nodes.

use std::borrow::Cow;
use std::time::Duration;

use lockring_core::{
    ClusterTime, Fence, Holder, Limit, Mode, Owner, Reason, Refusal, RingRefusal, SessionEndCause,
    TokenId,
};
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, StreamAppendError, StreamAppendResult,
    TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::Serialize;

use super::{cluster_incarnation, entry, lock, log_id, meta, session};
use crate::consensus::batching::batcher::CommitError;
use crate::consensus::net::snapshot_stream::SnapshotDescription;
use crate::consensus::raft::{LogEntry, Types, Vote};
use crate::consensus::wire::{self, Change, ReadIndex};
use crate::consensus::{Founder, MembershipError, NewCluster, NodeReport};
use crate::latency::LatencySummary;
use crate::network::{Identity, Position, Purpose, Rejection, Target, Welcome, hello};

/// Samples of openraft's messages, whose encoding an openraft upgrade could change.
pub(super) fn raft() -> Vec<(&'static str, Vec<u8>)> {
    let vote = Vote::new(3, 1);
    let last = Some(log_id());
    let replies: [Result<StreamAppendResult<Types>, _>; 2] = [Ok(Ok(last)), Err("why")];
    let vote_reply: Result<_, String> = Ok(VoteResponse::<Types>::new(vote, last, true));
    let stream_replies: [StreamAppendResult<Types>; 3] = [
        Ok(last),
        Err(StreamAppendError::Conflict(log_id())),
        Err(StreamAppendError::HigherVote(vote)),
    ];
    let transfer_replies: [TransferLeaderResponse<Types>; 3] = [
        Ok(()),
        Err(TransferLeaderError::VoteChanged {
            expected: vote,
            actual: vote,
        }),
        Err(TransferLeaderError::LogNotFlushed {
            expected: last,
            actual: None,
        }),
    ];

    let append = AppendEntriesRequest::<Types> {
        vote,
        prev_log_id: last,
        entries: vec![LogEntry::new(log_id(), EntryPayload::Blank)],
        leader_commit: last,
    };
    let vote_request = VoteRequest::<Types> {
        vote,
        last_log_id: last,
        leadership_transfer_from: Some(Vote::new_committed(2, 2)),
    };

    vec![
        sample("vote request", &vote_request),
        sample("vote reply", &vote_reply),
        sample("append", &append),
        sample("append replies", &replies),
        sample("stream replies", &stream_replies),
        sample(
            "transfer",
            &TransferLeaderRequest::<Types>::new(vote, 2, last),
        ),
        sample("transfer replies", &transfer_replies.map(Ok::<_, String>)),
        sample("snapshot reply", &SnapshotResponse::<Types>::new(vote)),
    ]
}

fn sample(name: &'static str, content: &impl Serialize) -> (&'static str, Vec<u8>) {
    (name, wire::encode(content).to_vec())
}

/// Samples of the messages with which a connection begins.
pub(super) fn handshake() -> Vec<(&'static str, Vec<u8>)> {
    let identity = Identity::new("home", 1, 5);
    identity
        .cluster_incarnation
        .get_or_init(cluster_incarnation);
    let target = Target {
        id: 2,
        address: "10.0.0.2:7421".to_owned(),
        incarnation: Some(6),
    };
    let welcome = Welcome {
        id: 2,
        incarnation: 6,
        position: Position {
            term: 3,
            log_end: 8,
        },
        level: 0,
    };
    let hello = identity.hello(&target, Purpose::Calls(1));
    vec![
        ("connection", hello::FORMAT.to_be_bytes().to_vec()),
        ("hello", postcard::to_vec(&hello).unwrap()),
        ("welcome", postcard::to_vec(&welcome).unwrap()),
        ("rejections", postcard::to_vec(&rejections()).unwrap()),
    ]
}

/// Samples of the other messages.
pub(super) fn calls() -> Vec<(&'static str, Vec<u8>)> {
    let address = || "10.0.0.2:7421".to_owned();
    let join = Change::Join {
        id: 2,
        api: address(),
        peer: address(),
    };
    let founder = Founder {
        id: 2,
        api: address(),
        peer: address(),
    };
    let new_cluster = NewCluster {
        founders: vec![founder],
        is_known_new: true,
    };

    let snapshot = SnapshotDescription {
        vote: Vote::new(3, 1),
        meta: meta(),
        index: 7,
        id: "a".to_owned(),
    };
    let index = ReadIndex {
        next_index: 8,
        now: ClusterTime(1_000),
    };
    let report = NodeReport {
        version: "0.1.0".to_owned(),
        last_log_index: Some(7),
        sync: latency_summary(),
        leader_priority: 2,
        stuck_leader: Some(3),
        cannot_connect: vec![(3, "timed out".to_owned())],
    };
    let proposal = wire::Proposal {
        trace: Some("trace"),
        token_id: TokenId::default(),
        command: Cow::Owned(entry(0).commands.remove(0)),
    };
    let other_changes = [Change::Remove { id: 3 }, Change::Transfer { to: None }];

    vec![
        sample("kinds of calls", &CALLS),
        sample("kinds of streams", &[wire::APPEND, wire::SNAPSHOT]),
        sample("command", &proposal),
        sample("refusals", &refusals()),
        sample("change", &join),
        sample("other changes", &other_changes),
        sample("change errors", &change_errors()),
        sample("new cluster", &new_cluster),
        sample("read index", &index),
        sample("report", &report),
        sample("pong", &pong()),
        sample("ping", &2_u8),
        sample(
            "pong with the time",
            &wire::Pong {
                wall_ms: Some(1_800_000_000_000),
                ..pong()
            },
        ),
        sample("pre-vote", &pre_vote()),
        sample(
            "proposal failures",
            &[CommitError::NoEffect, CommitError::Unknown],
        ),
        sample("snapshot offer", &snapshot),
    ]
}

fn latency_summary() -> LatencySummary {
    LatencySummary {
        min: Duration::from_millis(1),
        median: Duration::from_millis(2),
        max: Duration::from_millis(3_000),
    }
}

fn pong() -> wire::Pong {
    wire::Pong {
        term: 3,
        claims_leadership: true,
        log_end: 11,
        applied_end: 9,
        can_lead: false,
        reaches_caller: true,
        priority: 2,
        sync: latency_summary(),
        wall_ms: None,
    }
}

fn pre_vote() -> wire::PreVote {
    wire::PreVote {
        failed_term: Some(4),
        last_log_id: Some(log_id()),
        priority: 2,
    }
}

/// All refusals of operations, with all limits and causes.
fn refusals() -> Vec<Refusal> {
    let session = session(1);
    let lock = lock("a");
    let until = ClusterTime(9);
    let holder = Holder {
        session,
        owner: Owner::parse("worker").unwrap(),
        mode: Mode::Permits { permits: 1, of: 4 },
        index: Some(2),
        fence: Fence::claimed(3),
        since: ClusterTime(7),
        expires_at: until,
        hold_until: Some(until),
        revoked: Some(Reason::parse("why").unwrap()),
        value: Some("10.0.0.1".into()),
    };

    let mut refusals = vec![
        Refusal::Held {
            lock: lock.clone(),
            holders: vec![holder.clone()],
            queue: 2,
        },
        Refusal::WaitTimeout {
            lock: lock.clone(),
            holders: vec![holder],
            position: 1,
        },
        Refusal::ModeConflict {
            lock: lock.clone(),
            mode: Mode::Exclusive,
        },
        Refusal::Delayed {
            lock: lock.clone(),
            until,
            cause: lockring_core::DelayCause::OncePer,
        },
        Refusal::FenceStale {
            highest_fence: Some(Fence::claimed(4)),
        },
        Refusal::RequestIdReused,
        Refusal::StaleRequest,
        Refusal::KeyChanged { lock: lock.clone() },
        Refusal::InvariantViolated { lock: lock.clone() },
        Refusal::LeaseEnded {
            lock,
            fence: Fence::claimed(4),
        },
        Refusal::Ring(RingRefusal::NoMember),
        Refusal::Ring(RingRefusal::MemberTaken { session }),
        Refusal::Ring(RingRefusal::NotTheMember),
        Refusal::Ring(RingRefusal::NoExpiry),
    ];

    let causes = [
        SessionEndCause::NeverExisted,
        SessionEndCause::Closed,
        SessionEndCause::Expired,
        SessionEndCause::Died,
        SessionEndCause::GaveUp,
        SessionEndCause::EndedByOperator,
    ];
    refusals.extend(causes.map(|cause| Refusal::session_gone(session, cause)));
    refusals.extend(LIMITS.map(|limit| Refusal::Limit { limit }));
    refusals
}

const LIMITS: [Limit; 17] = [
    Limit::Sessions,
    Limit::Locks,
    Limit::WaitersPerLock,
    Limit::LeasesPerSession,
    Limit::HoldersPerLock,
    Limit::Permits,
    Limit::ValueBytes,
    Limit::KeyValueBytes,
    Limit::Rings,
    Limit::MembersPerRing,
    Limit::CallsPerWait,
    Limit::StoredBytes(1 << 30),
    Limit::TokenSessions(1),
    Limit::TokenLeases(2),
    Limit::TokenWaits(3),
    Limit::TokenRings(4),
    Limit::TokenStoredBytes(1 << 20),
];

const CALLS: [u8; 15] = [
    wire::VOTE,
    wire::PRE_VOTE,
    wire::HEARTBEAT,
    wire::TRANSFER,
    wire::PROPOSE,
    wire::READ_INDEX,
    wire::CHANGE,
    wire::REPORT,
    wire::CHECKSUM,
    wire::MEMBERSHIP,
    wire::PING,
    wire::INIT,
    wire::IS_NEW,
    wire::OTHER,
    wire::LEAVE,
];

fn change_errors() -> [MembershipError; 4] {
    [
        MembershipError::NotFound(2),
        MembershipError::Refused("why".to_owned()),
        MembershipError::Unready,
        MembershipError::Indeterminate("why".to_owned()),
    ]
}

fn rejections() -> Vec<Rejection> {
    let expected = 1;
    let found = 2;
    let text = str::to_owned;
    vec![
        Rejection::WrongMagic,
        Rejection::WrongFormat {
            expected: 1,
            found: 2,
        },
        Rejection::Malformed,
        Rejection::Unauthenticated,
        Rejection::WrongCertificate(2),
        Rejection::WrongCluster {
            expected: text("a"),
            found: text("b"),
        },
        Rejection::WrongFingerprint { expected, found },
        Rejection::WrongNode { expected, found },
        Rejection::WrongIncarnation {
            id: 2,
            expected,
            found,
        },
        Rejection::LostData(2),
        Rejection::NotAMember(2),
        Rejection::TooManyConnections,
        Rejection::Other(text("why")),
        Rejection::Recovered(2),
        Rejection::OtherCluster,
        Rejection::UnknownNode {
            id: 2,
            by: 3,
            absent_at: Some(5),
        },
    ]
}
