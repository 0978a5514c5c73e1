//! Log compaction by size. openraft's snapshot policy counts only entries, and one entry can be a
//! megabyte long.
//!
//! openraft does not purge entries that it is still replicating, so a slow member could block
//! compaction until the leader's disk is full. The leader therefore closes the log stream of a
//! member that lags too far behind. openraft then purges the entries, and sends that member a
//! snapshot.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::consensus::log::applier::Raft;
use crate::consensus::replica::{Replica, ReplicaInner};
use crate::storage::offload::offload;
use crate::watch::WaitUntil;

/// How often the size of the log is checked.
const TRIM_INTERVAL: Duration = Duration::from_secs(5);

/// The minimum interval between two snapshot requests.
const REQUEST_INTERVAL: Duration = Duration::from_secs(1);

/// The log may grow to this multiple of its usual size before a slow member's log stream is closed.
///
/// The usual size is `kept_bytes + snapshot_bytes`. A member that has just received a snapshot lags
/// by much less than the resulting limit, so it has time to catch up before it would need another
/// snapshot.
const SLOW_MEMBER_FACTOR: u64 = 8;

/// Requests a snapshot whenever `snapshot_bytes` of entries have been applied since the last
/// snapshot.
pub(crate) async fn snapshot_when_needed(
    raft: Raft,
    mut bytes_since_snapshot: watch::Receiver<u64>,
    snapshot_bytes: u64,
) {
    let enough = |bytes: &u64| *bytes >= snapshot_bytes;
    while bytes_since_snapshot.wait_until(enough).await.is_ok() {
        if raft.trigger().snapshot().await.is_err() {
            return;
        }
        // openraft ignores the request while it is already taking a snapshot, so the loop may have
        // to repeat the request.
        sleep(REQUEST_INTERVAL).await;
    }
}

impl Replica {
    /// Requests a snapshot, so that earlier log entries can be purged. Does not wait for the
    /// snapshot.
    pub async fn compact(&self) {
        self.inner.links.request_snapshot().await;
    }

    /// Requests a new snapshot if the current one has been deleted, because the node could not
    /// start again without it. A data directory that was wiped is left empty, so that it can be
    /// used anew.
    pub async fn replace_deleted_snapshot(&self) {
        let snapshots = &self.inner.snapshots;
        if snapshots.current().is_none() {
            return;
        }
        // A snapshot is deleted only after its successor is complete, so one always exists.
        let files = snapshots.files().clone();
        if let Ok(true) = offload(move || files.is_missing()).await {
            tracing::warn!("the snapshot was deleted, writing a new one");
            self.compact().await;
        }
    }
}

impl ReplicaInner {
    /// If the log exceeds its size limit, purges the oldest entries that a snapshot covers. Also
    /// advances `Links::first_sendable`, which closes the log streams of slow members.
    pub(crate) async fn trim_log(self: Arc<Self>) {
        let kept_bytes = self.settings.kept_bytes;
        let wal = &self.wal;
        let slow_bytes = SLOW_MEMBER_FACTOR * (kept_bytes + self.settings.snapshot_bytes);
        loop {
            sleep(TRIM_INTERVAL).await;
            let first_kept = wal.first_within(kept_bytes);
            let exceeds_limit = wal.entries().start < first_kept;
            if exceeds_limit && self.raft.trigger().purge_log(first_kept - 1).await.is_err() {
                return;
            }
            let snapshot = self.raft.metrics().borrow_watched().snapshot;
            let snapshot_end = snapshot.map_or(0, |last| last.index + 1);
            // A member that lags by more than `slow_bytes` gets a snapshot instead of entries.
            // Entries after the snapshot must remain sendable, because nothing can replace them.
            let first_sendable = wal.first_within(slow_bytes).min(snapshot_end);
            self.links
                .first_sendable
                .store(first_sendable, Ordering::Relaxed);
        }
    }
}
