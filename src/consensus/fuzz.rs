//! Fuzz target for messages between nodes, the log and snapshots; see `tests/fuzz`.

use lockring_core::{Entry, Machine, Reply, limits};
use openraft::EntryPayload;
use openraft::raft::{
    AppendEntriesRequest, StreamAppendResult, TransferLeaderRequest, VoteRequest, VoteResponse,
};

use super::batching::batcher::CommitError;
use super::log::store;
use super::raft::{LogEntry, LogId, SnapshotMeta, Types, Vote};
use super::status::NodeReport;
use super::wire::{Change, Pong, PreVote, Proposal, ReadIndex, decode};

/// Decodes `input` as every type that a node receives or stores. Applies any decoded commands to a
/// state machine, and then checks that a snapshot of the result can be decoded.
pub fn message(input: &[u8]) {
    let _ = decode::<VoteRequest<Types>>(input);
    let _ = decode::<TransferLeaderRequest<Types>>(input);
    let _ = decode::<Change>(input);
    let _ = decode::<SnapshotMeta>(input);
    let _ = decode::<Result<VoteResponse<Types>, String>>(input);
    let _ = decode::<Result<StreamAppendResult<Types>, String>>(input);
    let _ = decode::<StreamAppendResult<Types>>(input);
    let _ = decode::<Result<Reply, CommitError>>(input);
    let _ = decode::<Option<ReadIndex>>(input);
    let _ = decode::<NodeReport>(input);
    let _ = decode::<Pong>(input);
    let _ = decode::<PreVote>(input);
    let _ = store::decode::<Vote>(input);
    let _ = store::decode::<LogId>(input);

    let mut machine = Machine::thaw(input).unwrap_or_default();
    // Advance the clock by the maximum TTL, so that every session in the decoded snapshot that can
    // expire does expire.
    let later = machine.clock().plus_ms(limits::TTL_MS_MAX);
    let mut apply = |entry: &Entry| machine.apply(entry.stamp.term, entry);
    let tick = Entry::tick(0, later, 0);
    apply(&tick);
    if let Ok(proposal) = decode::<Proposal<'_>>(input) {
        let commands = vec![proposal.command.into_owned()];
        apply(&Entry { commands, ..tick });
    }
    let request = decode::<AppendEntriesRequest<Types>>(input);
    let mut entries = request.map_or(Vec::new(), |request| request.entries);
    entries.extend(store::decode::<LogEntry>(input));
    for entry in entries {
        if let EntryPayload::Normal(proposal) = entry.payload
            && store::check_level(proposal.entry().level).is_ok()
        {
            apply(proposal.entry());
        }
    }
    let mut snapshot = Vec::new();
    let frozen = machine.freeze();
    frozen.encode(&mut |bytes| snapshot.extend_from_slice(bytes));
    if let Err(error) = Machine::thaw(&snapshot) {
        // The only acceptable error is a counter near its maximum value. The fuzzer can produce
        // one, but real peers are trusted not to.
        assert_eq!(error.reason, "a number is too large");
    }
}

#[test]
fn corpus_and_its_mutations_are_read() {
    crate::replay::replay("tests/fuzz/corpus/message", 300, message);
}
