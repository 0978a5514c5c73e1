//! The log store: openraft's storage for the Raft log and the vote, on top of the write-ahead log.
//!
//! The write-ahead log stores bytes. The log store encodes each entry once, and also caches the
//! latest entries in decoded form, because the applier and the replication streams read them right
//! after the append. It checks the [`invariants`] of the log before each change.
//!
//! Every record starts with a version byte. If a record cannot be decoded, openraft gets a storage
//! error, and the node stops instead of skipping entries.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use bytes::Bytes;
use lockring_core::{Command, codec, level};
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, LogIdOptionExt, OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{oneshot, watch};

use super::invariants::{self, Checks, LogPointers};
use super::snapshot::SnapshotStore;
use crate::consensus::raft::{self, LogEntry, LogId, Types, Vote};
use crate::network::{ClusterIncarnation, Position};
use crate::storage::offload::offload;
use crate::storage::wal::{Callback, RecoveredLog, Wal};

/// The version of the record format.
///
/// The first byte of a record is `VERSION + level`, where [`level`] is the feature level that the
/// entry requires. An older version of lockring can therefore reject a record that it does not
/// support, without trying to decode it.
const VERSION: u8 = 6;

/// The size limit of the cache of decoded entries, in bytes.
const RECENT_BYTES_MAX: usize = 4 << 20;

/// The size limit for the entries in one AppendEntries request, in bytes. A request with a single
/// entry may exceed the limit.
const MESSAGE_BYTES_MAX: usize = 2 << 20;
/// The estimated size of an encoded entry without its commands, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// The Raft log and the vote. Clones refer to the same store.
#[derive(Clone, Debug)]
pub(crate) struct LogStore {
    wal: Wal,
    state: Arc<Mutex<State>>,
    /// The index after the last appended entry.
    end: watch::Sender<u64>,
    /// The term of the persisted vote and the end of the log, which this node reports in
    /// handshakes.
    position: Arc<Mutex<Position>>,
    snapshots: Arc<SnapshotStore>,
    checks: Checks,
}

#[derive(Debug, Default)]
struct State {
    pointers: LogPointers,
    /// The term of the last vote that was submitted to the WAL. That vote may not be durable yet.
    saving_term: u64,
    recent: EntryCache,
}

/// A cache of the latest log entries in decoded form. The cached entries are consecutive.
#[derive(Debug, Default)]
struct EntryCache {
    entries: VecDeque<LogEntry>,
    bytes: usize,
}

impl EntryCache {
    /// The index of the first cached entry, or `log_end` if the cache is empty.
    fn first(&self, log_end: u64) -> u64 {
        self.entries
            .front()
            .map_or(log_end, |entry| entry.log_id.index)
    }

    fn push(&mut self, entry: LogEntry) {
        self.bytes += memory_size(&entry);
        self.entries.push_back(entry);
        while self.bytes > RECENT_BYTES_MAX && self.entries.len() > 1 {
            self.pop_front();
        }
    }

    fn pop_front(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.bytes -= memory_size(&entry);
        }
    }

    fn truncate_from(&mut self, index: u64) {
        while let Some(entry) = self.entries.back()
            && entry.log_id.index >= index
        {
            self.bytes -= memory_size(entry);
            self.entries.pop_back();
        }
    }

    /// Returns the cached entries in `range`. The range must be empty, or start at or after the
    /// first cached entry.
    fn get(&self, range: Range<u64>, log_end: u64) -> impl Iterator<Item = &LogEntry> {
        let first = self.first(log_end);
        let skipped = usize::try_from(range.start.saturating_sub(first)).unwrap_or(usize::MAX);
        let count = usize::try_from(range.end - range.start).unwrap_or(usize::MAX);
        self.entries.iter().skip(skipped).take(count)
    }
}

/// The approximate size of an encoded entry.
fn encoded_size(entry: &LogEntry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(proposal) => ENTRY_OVERHEAD_BYTES + proposal.size(),
        EntryPayload::Blank | EntryPayload::Membership(_) => ENTRY_OVERHEAD_BYTES,
    }
}

/// The approximate memory usage of an entry, which holds both its encoding and the decoded
/// commands. On the leader, the vector of a single command has spare capacity for three more.
fn memory_size(entry: &LogEntry) -> usize {
    let commands = match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.entry().commands.capacity(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    };
    encoded_size(entry) + commands * size_of::<Command>()
}

impl LogStore {
    /// Creates the log store for a write-ahead log that was just opened. Call
    /// [`Self::align_with_snapshot`] before openraft uses it.
    pub(crate) fn open(
        wal: Wal,
        recovered: &RecoveredLog,
        snapshots: Arc<SnapshotStore>,
        position: Arc<Mutex<Position>>,
        checks: Checks,
    ) -> io::Result<Self> {
        let purged: Option<LogId> = match &recovered.purged {
            Some((_, record)) => Some(decode(record)?),
            None => None,
        };
        let entries = &recovered.entries;
        let last = if entries.is_empty() {
            purged
        } else {
            let last = wal.read(entries.end - 1..entries.end)?;
            Some(decode::<LogEntry>(&last[0])?.log_id)
        };

        let pointers = LogPointers {
            vote: recovered.vote.as_deref().map(decode).transpose()?,
            committed: recovered.committed.as_deref().map(decode).transpose()?,
            purged,
            last,
        };
        checks.enforce(pointers.check_stored(entries))?;

        let store = Self {
            end: watch::Sender::new(wal.entries().end),
            wal,
            state: Arc::new(Mutex::new(State {
                pointers,
                ..State::default()
            })),
            position,
            snapshots,
            checks,
        };
        store.update_position(&store.state.lock());
        Ok(store)
    }

    /// Whether the log has been purged beyond the last entry that a valid snapshot covers.
    pub(crate) fn lacks_snapshot(&self) -> bool {
        self.state.lock().pointers.purged > self.snapshots.last_log_id()
    }

    /// Discards the log if it ends before the snapshot, as a follower does when it installs a
    /// snapshot (Ongaro's dissertation, figure 5.3).
    ///
    /// A node is left with such a log if it crashes between installing a snapshot and purging the
    /// log.
    ///
    /// openraft does the same at startup, but compares terms first. It would keep a shorter log
    /// that ends with an uncommitted entry from a later term, and then append after a gap.
    pub(crate) fn align_with_snapshot(&self) -> io::Result<()> {
        match self.snapshots.last_log_id() {
            Some(snapshot) if snapshot.index >= self.last().next_index() => {
                self.purge_up_to(snapshot)
            }
            Some(_) | None => Ok(()),
        }
    }

    fn purge_up_to(&self, up_to: LogId) -> io::Result<()> {
        let snapshot = self.snapshots.last_log_id();
        self.checks
            .enforce(invariants::check_purge(up_to, snapshot))?;

        let mut state = self.state.lock();
        self.wal.purge_up_to(up_to.index, encode(&up_to))?;
        while let Some(entry) = state.recent.entries.front()
            && entry.log_id.index <= up_to.index
        {
            state.recent.pop_front();
        }

        let pointers = &mut state.pointers;
        pointers.purged = pointers.purged.max(Some(up_to));
        // Compare indexes rather than log IDs, which are ordered by term first. The purged range
        // can end with uncommitted entries from a later term than `up_to`.
        if pointers.last.index() <= Some(up_to.index) {
            pointers.last = pointers.purged;
        }
        self.update_position(&state);
        Ok(())
    }

    /// Reads the cluster incarnation from the entry at index 0, which created the cluster. Returns
    /// `None` if the log does not contain that entry.
    pub(crate) fn cluster_incarnation(&self) -> io::Result<Option<ClusterIncarnation>> {
        let stored = self.wal.entries();
        if stored.is_empty() || stored.start > 0 {
            return Ok(None);
        }
        let first: LogEntry = decode(&self.wal.read(0..1)?[0])?;
        match &first.payload {
            EntryPayload::Membership(members) => Ok(raft::cluster_incarnation(members)),
            EntryPayload::Blank | EntryPayload::Normal(_) => Err(io::Error::other(
                "the first entry of the Raft log does not create a cluster",
            )),
        }
    }

    fn update_position(&self, state: &State) {
        *self.position.lock() = Position {
            term: state.pointers.term(),
            log_end: self.wal.entries().end,
        };
    }

    /// Initializes an empty log that continues after a snapshot that ends at `last`. The records
    /// are written asynchronously, so the caller must close `wal` to wait for them.
    pub(crate) fn create(wal: &Wal, vote: &Vote, last: LogId) -> io::Result<()> {
        let (done, _) = completion_callback();
        wal.save_vote(encode(vote), done)?;
        wal.purge_up_to(last.index, encode(&last))
    }

    /// The term of the latest vote, even if that vote has not been persisted yet.
    pub(crate) fn term(&self) -> u64 {
        let state = self.state.lock();
        state.pointers.term().max(state.saving_term)
    }

    /// The ID of the last appended entry, or of the last purged entry if the log is empty.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.state.lock().pointers.last
    }

    /// Returns a receiver that tracks the index after the last appended entry.
    pub(crate) fn end(&self) -> watch::Receiver<u64> {
        self.end.subscribe()
    }

    /// Returns the entries in `range` that the log contains. If `limit` (in bytes) is set, the
    /// result may be only a prefix of those entries, but includes at least the first.
    async fn read(&self, range: Range<u64>, limit: Option<usize>) -> io::Result<Vec<LogEntry>> {
        let bytes_max = limit.unwrap_or(usize::MAX);
        let (first, read_uncached, recent) = {
            let state = self.state.lock();
            let stored = self.wal.entries();
            let range = range.start.max(stored.start)..range.end.min(stored.end);
            if range.is_empty() {
                return Ok(Vec::new());
            }

            let recent_from = state.recent.first(stored.end).clamp(range.start, range.end);
            if recent_from == range.start {
                return Ok(take_within_limit(
                    state.recent.get(range, stored.end).cloned(),
                    bytes_max,
                ));
            }

            let recent: Vec<LogEntry> = state
                .recent
                .get(recent_from..range.end, stored.end)
                .cloned()
                .collect();
            // Locate the uncached entries while the lock is still held. openraft can delete them
            // before the read below runs, for example if this node has just lost its leadership,
            // and a failed read would stop openraft. Located entries remain readable after they are
            // deleted.
            let read_uncached = self.wal.locate(range.start..recent_from, bytes_max)?;
            (range.start, read_uncached, recent)
        };

        // Read and decode on a blocking thread, so that other tasks are not delayed.
        let mut entries = offload(move || {
            let records = read_uncached()?;
            records
                .iter()
                .map(|record| decode(record))
                .collect::<io::Result<Vec<LogEntry>>>()
        })
        .await??;
        // With a limit, the read from the WAL may have stopped early. Appending the cached entries
        // would then leave a gap.
        if limit.is_none() {
            entries.extend(recent);
        }
        self.checks
            .enforce(invariants::check_read(first, &entries))?;
        Ok(entries)
    }
}

/// Takes the first entries that fit into `bytes_max`, but at least one.
fn take_within_limit(entries: impl Iterator<Item = LogEntry>, bytes_max: usize) -> Vec<LogEntry> {
    let mut bytes = 0_usize;
    let mut taken = Vec::new();
    for entry in entries {
        bytes = bytes.saturating_add(encoded_size(&entry));
        if bytes > bytes_max && !taken.is_empty() {
            break;
        }
        taken.push(entry);
    }
    taken
}

/// Encodes a record that requires no feature level, such as a vote or a log ID.
pub(crate) fn encode(content: &impl Serialize) -> Bytes {
    encode_at_level(0, content)
}

/// Encodes an entry with the feature level that it requires.
pub(crate) fn encode_entry(entry: &LogEntry) -> Bytes {
    let level = match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.entry().level,
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    };
    encode_at_level(level, entry)
}

fn encode_at_level(level: u8, content: &impl Serialize) -> Bytes {
    codec::encode(&(VERSION + level, content)).into()
}

/// Checks that this version of lockring supports a feature level.
pub(crate) fn check_level(level: u8) -> io::Result<()> {
    let latest = level::latest();
    if level > latest {
        return Err(io::Error::other(format!(
            "the cluster uses feature level {level}, but this version of lockring supports only up \
             to level {latest}; install a newer version"
        )));
    }
    Ok(())
}

/// Decodes a record. Fails if its version byte shows an older format or an unsupported feature
/// level.
pub(crate) fn decode<T: DeserializeOwned>(record: &[u8]) -> io::Result<T> {
    let invalid = |why: String| io::Error::new(io::ErrorKind::InvalidData, why);
    match record.split_first() {
        Some((version, body)) if *version >= VERSION => {
            check_level(version - VERSION)?;
            codec::decode(body)
                .map_err(|error| invalid(format!("cannot decode a Raft log record: {error}")))
        }
        Some((version, _)) => Err(invalid(format!(
            "a Raft log record uses the old format {version}, which this version of lockring \
             cannot read"
        ))),
        None => Err(invalid("a Raft log record is empty".into())),
    }
}

/// Creates a WAL completion callback, and a future that resolves with the callback's result.
fn completion_callback() -> (Callback, impl Future<Output = io::Result<()>>) {
    let (sender, received) = oneshot::channel();
    let done = move |result| {
        // The future may have been dropped.
        let _ = sender.send(result);
    };
    let wait = async {
        let lost = |_| {
            Err(io::Error::other(
                "the Raft log was closed before the operation completed",
            ))
        };
        received.await.unwrap_or_else(lost)
    };
    (Box::new(done), wait)
}

/// Converts any range of log indexes to a half-open range.
fn indexes(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last + 1,
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<LogEntry>> {
        self.read(indexes(&range), None).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<LogEntry>> {
        self.read(start..end, Some(MESSAGE_BYTES_MAX)).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.state.lock().pointers.vote)
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let pointers = self.state.lock().pointers;
        Ok(LogState {
            last_purged_log_id: pointers.purged,
            last_log_id: pointers.last,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let (done, persisted) = completion_callback();
        {
            let mut state = self.state.lock();
            self.checks.enforce(state.pointers.check_vote(vote))?;
            state.saving_term = vote.leader_id.term;
        }
        self.wal.save_vote(encode(vote), done)?;
        persisted.await?;
        let mut state = self.state.lock();
        state.pointers.vote = Some(*vote);
        self.update_position(&state);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let Some(log_id) = committed else {
            return Ok(());
        };
        let pointers = &mut self.state.lock().pointers;
        self.checks.enforce(pointers.check_commit(log_id))?;
        self.wal.save_committed(encode(&log_id))?;
        pointers.committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.state.lock().pointers.committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<LogEntry> = entries.into_iter().collect();
        let Some(first) = entries.first().map(|entry| entry.index()) else {
            callback.io_completed(Ok(()));
            return Ok(());
        };

        let records = entries.iter().map(encode_entry).collect();
        let mut state = self.state.lock();
        self.checks.enforce(state.pointers.check_append(&entries))?;
        let done = Box::new(move |result| callback.io_completed(result));
        self.wal.append(first, records, done)?;
        for entry in entries {
            state.pointers.last = Some(entry.log_id);
            state.recent.push(entry);
        }

        let end = state.pointers.last.next_index();
        self.update_position(&state);
        drop(state);
        self.end.send_replace(end);
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let (done, persisted) = completion_callback();
        {
            let mut state = self.state.lock();
            if last < state.pointers.committed {
                return Err(io::Error::other(
                    "the leader asked this node to remove committed entries, which means that a \
                     node in the cluster has lost data",
                ));
            }
            self.checks.enforce(state.pointers.check_truncate(last))?;
            let index = last.map(|log_id| log_id.index);
            self.wal.truncate_after(index, done)?;
            state
                .recent
                .truncate_from(index.map_or(0, |index| index + 1));
            state.pointers.last = state.pointers.last.min(last);
            self.update_position(&state);
        }
        persisted.await
    }

    async fn purge(&mut self, up_to: LogId) -> io::Result<()> {
        self.purge_up_to(up_to)
    }
}

#[cfg(test)]
mod tests {
    use lockring_core::{ClusterTime, Entry};

    use super::*;
    use crate::consensus::raft::EncodedEntry;

    #[test]
    fn cache_counts_the_spare_capacity_of_entries() {
        let mut cache = EntryCache::default();
        for index in 0..3 {
            let id = LogId::new_term_index(1, index);
            let entry = EncodedEntry::new(Entry {
                commands: Vec::with_capacity(RECENT_BYTES_MAX / size_of::<Command>()),
                ..Entry::tick(1, ClusterTime(0), 0)
            });
            cache.push(LogEntry::new(id, EntryPayload::Normal(entry)));
        }
        assert_eq!(cache.entries.len(), 1);
    }
}
