//! Tests of the log store on the real write-ahead log, including openraft's storage test suite.

use std::io;
use std::sync::Arc;

use lockring_core::{ClusterTime, Entry, Machine};
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::type_config::TypeConfigExt;
use openraft::{EntryPayload, RaftLogReader, StorageError};
use tempfile::TempDir;

use crate::clock::ClusterClock;
use crate::consensus::RaftSettings;
use crate::consensus::log::applier::{AppliedState, Applier};
use crate::consensus::log::invariants::Checks;
use crate::consensus::log::snapshot::{self, SnapshotStore};
use crate::consensus::log::store::LogStore;
use crate::consensus::raft::{EncodedEntry, LogEntry, LogId, SnapshotMeta, Types, Vote};
use crate::invariant::VIOLATED;
use crate::storage::Poison;
use crate::storage::disk::RealDisk;
use crate::storage::snapshots::Snapshots;
use crate::storage::wal::{Maintenance, Options, Wal};

fn open_snapshots(directory: &TempDir) -> Arc<SnapshotStore> {
    let path = directory.path().join("snapshots");
    let files = Snapshots::open(Arc::new(RealDisk), &path).unwrap();
    Arc::new(SnapshotStore::open(files).unwrap())
}

/// Opens a log store that accepts entries without a vote, and purges without a snapshot.
fn open(directory: &TempDir) -> LogStore {
    open_with(directory, Checks::Ignored).unwrap()
}

fn open_with(directory: &TempDir, checks: Checks) -> io::Result<LogStore> {
    let options = Options {
        segment_bytes: 64 << 10,
        cache_bytes: 4 << 10,
        files: Maintenance::Inline,
        ..Options::default()
    };
    let path = directory.path().join("wal");
    let (wal, recovered) = Wal::open(Arc::new(RealDisk), &path, options, Poison::new()).unwrap();
    LogStore::open(
        wal,
        &recovered,
        open_snapshots(directory),
        Arc::default(),
        checks,
    )
}

struct Builder;

impl StoreBuilder<Types, LogStore, Applier, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, Applier), StorageError<Types>> {
        let directory = TempDir::new().unwrap();
        let log_store = open(&directory);
        let (applied, _) = AppliedState::new(ClusterClock::default(), &RaftSettings::default());
        let applier = Applier::new(applied, open_snapshots(&directory), None, Checks::Ignored);
        Ok((directory, log_store, applier))
    }
}

#[tokio::test]
async fn log_store_passes_the_test_suite_of_openraft() {
    Suite::test_all(Builder).await.unwrap();
}

fn entry(term: u64, index: u64) -> LogEntry {
    let proposal = EncodedEntry::new(Entry::tick(term, ClusterTime(index), 0));
    LogEntry::new(log_id(term, index), EntryPayload::Normal(proposal))
}

fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(
        openraft::vote::RaftLeaderId::to_committed(&leader(term)),
        index,
    )
}

fn leader(term: u64) -> openraft::alias::LeaderIdOf<Types> {
    openraft::vote::RaftLeaderId::new(term, 1)
}

async fn append(log_store: &mut LogStore, entries: impl Iterator<Item = LogEntry> + Send) {
    let entries: Vec<_> = entries.collect();
    let (sender, flushed) = Types::oneshot();
    log_store
        .append(entries, IOFlushed::signal(sender))
        .await
        .unwrap();
    flushed.await.unwrap().unwrap();
}

async fn terms_and_indexes(log_store: &mut LogStore) -> Vec<(u64, u64)> {
    let entries = log_store.try_get_log_entries(0..).await.unwrap();
    let id = |entry: &LogEntry| (entry.log_id.leader_id.term, entry.log_id.index);
    entries.iter().map(id).collect()
}

#[tokio::test]
async fn log_store_is_unchanged_after_a_restart() {
    let directory = TempDir::new().unwrap();
    let mut log_store = open(&directory);
    let vote = Vote::new_committed(3, 1);
    log_store.save_vote(&vote).await.unwrap();
    append(&mut log_store, (0..2_000).map(|index| entry(3, index))).await;
    log_store
        .truncate_after(Some(log_id(3, 1_499)))
        .await
        .unwrap();
    append(&mut log_store, (1_500..1_510).map(|index| entry(4, index))).await;
    log_store
        .save_committed(Some(log_id(3, 1_400)))
        .await
        .unwrap();
    log_store.purge(log_id(3, 99)).await.unwrap();
    let before = terms_and_indexes(&mut log_store).await;
    drop(log_store);

    let mut log_store = open(&directory);
    assert_eq!(log_store.read_vote().await.unwrap(), Some(vote));
    assert_eq!(terms_and_indexes(&mut log_store).await, before);
    assert_eq!(before.first(), Some(&(3, 100)));
    assert_eq!(before.last(), Some(&(4, 1_509)));
    let state = log_store.get_log_state().await.unwrap();
    assert_eq!(state.last_purged_log_id, Some(log_id(3, 99)));
    assert_eq!(state.last_log_id, Some(log_id(4, 1_509)));
    let committed = log_store.read_committed().await.unwrap();
    assert_eq!(committed, Some(log_id(3, 1_400)));
}

#[tokio::test]
async fn message_to_a_node_is_limited_in_bytes_and_never_empty() {
    let directory = TempDir::new().unwrap();
    let mut log_store = open(&directory);
    // Together, these entries count as more than the 2 MiB that a message may contain.
    let count = 30_000;
    append(&mut log_store, (0..count).map(|index| entry(1, index))).await;
    let mut next = 0;
    while next < count {
        let entries = log_store
            .limited_get_log_entries(next, count)
            .await
            .unwrap();
        assert_eq!(entries[0].log_id.index, next);
        assert!(entries.len() < 25_000, "{}", entries.len());
        next += entries.len() as u64;
    }
}

#[test]
fn entries_that_are_deleted_during_a_read_are_returned() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(1)
        .build()
        .unwrap();
    runtime.block_on(async {
        let directory = TempDir::new().unwrap();
        let mut log_store = open(&directory);
        append(&mut log_store, (0..10).map(|index| entry(1, index))).await;
        drop(log_store);
        // After a restart, no entries are kept in decoded form.
        let mut log_store = open(&directory);
        append(&mut log_store, (10..20).map(|index| entry(1, index))).await;

        // The only thread that can read the log is busy until the entries are deleted.
        let (release, released) = std::sync::mpsc::channel();
        tokio::task::spawn_blocking(move || released.recv());
        let mut reader = log_store.clone();
        let delete = async {
            log_store.purge(log_id(1, 19)).await.unwrap();
            release.send(()).unwrap();
        };
        let (read, ()) = tokio::join!(reader.try_get_log_entries(5..15), delete);
        let indexes: Vec<_> = read.unwrap().iter().map(|entry| entry.index()).collect();
        assert_eq!(indexes, Vec::from_iter(5..15));
    });
}

async fn write_snapshot(directory: &TempDir, last: LogId) {
    let meta = SnapshotMeta {
        last_log_id: Some(last),
        ..SnapshotMeta::default()
    };
    let frozen = Machine::new().freeze();
    let name = snapshot::new_name(meta.last_log_id);
    assert!(open_snapshots(directory).write(&name, &meta, frozen).await);
}

fn assert_violation<T: std::fmt::Debug>(result: io::Result<T>, rule: &str) {
    let error = result.unwrap_err().to_string();
    assert!(
        error.starts_with(VIOLATED) && error.contains(rule),
        "{error}"
    );
}

#[tokio::test]
async fn operation_that_violates_an_invariant_fails_and_changes_nothing() {
    let directory = TempDir::new().unwrap();
    write_snapshot(&directory, log_id(2, 4)).await;
    let mut store = open_with(&directory, Checks::Enforced).unwrap();
    store.save_vote(&Vote::new(3, 1)).await.unwrap();
    append(&mut store, (0..10).map(|index| entry(2, index))).await;
    store.purge(log_id(2, 4)).await.unwrap();
    let before = terms_and_indexes(&mut store).await;

    for vote in [Vote::new(2, 1), Vote::new(3, 2)] {
        assert_violation(store.save_vote(&vote).await, "must not go back");
    }
    for (term, index, rule) in [
        (2, 9, "does not directly follow"),
        (2, 11, "does not directly follow"),
        (1, 10, "does not directly follow"),
        (4, 10, "from a later term"),
    ] {
        let appended = store.append([entry(term, index)], IOFlushed::noop()).await;
        assert_violation(appended, rule);
    }
    assert_violation(store.truncate_after(Some(log_id(2, 3))).await, "purged");
    assert_violation(store.purge(log_id(2, 5)).await, "durable snapshot");
    store.save_committed(Some(log_id(2, 7))).await.unwrap();
    for index in [6, 10] {
        let saved = store.save_committed(Some(log_id(2, index))).await;
        assert_violation(saved, "committed entry must be between");
    }
    drop(store);

    let mut store = open_with(&directory, Checks::Enforced).unwrap();
    assert_eq!(terms_and_indexes(&mut store).await, before);
    assert_eq!(store.read_vote().await.unwrap(), Some(Vote::new(3, 1)));
    assert_eq!(store.read_committed().await.unwrap(), Some(log_id(2, 7)));
}

#[tokio::test]
async fn log_that_violates_an_invariant_is_not_opened() {
    for (first, term, committed, rule) in [
        (1, 2, 5, "must contain the entries"),
        (0, 3, 5, "from a later term"),
        (0, 2, 10, "after the last entry"),
    ] {
        let directory = TempDir::new().unwrap();
        let mut store = open(&directory);
        store.save_vote(&Vote::new(2, 1)).await.unwrap();
        append(&mut store, (first..10).map(|index| entry(term, index))).await;
        let committed = Some(log_id(term, committed));
        store.save_committed(committed).await.unwrap();
        drop(store);
        assert_violation(open_with(&directory, Checks::Enforced), rule);
    }
}

/// An entry of term 3 can be committed after a leader of term 4 has written entries that are never
/// committed (figure 8 of the Raft paper). A follower with those entries can then receive a
/// snapshot that ends at a higher index, but in a lower term.
#[tokio::test]
async fn log_continues_after_a_snapshot_from_an_earlier_term_than_its_last_entry() {
    let directory = TempDir::new().unwrap();
    let mut store = open_with(&directory, Checks::Enforced).unwrap();
    store.save_vote(&Vote::new_committed(5, 1)).await.unwrap();
    append(&mut store, (0..5).map(|index| entry(4, index))).await;
    drop(store);
    // The node crashes after it has installed the snapshot, and before it has purged its log.
    write_snapshot(&directory, log_id(3, 9)).await;

    let mut store = open_with(&directory, Checks::Enforced).unwrap();
    store.align_with_snapshot().unwrap();
    assert_eq!(store.last(), Some(log_id(3, 9)));
    append(&mut store, [entry(5, 10)].into_iter()).await;
    assert_eq!(terms_and_indexes(&mut store).await, [(5, 10)]);
}
