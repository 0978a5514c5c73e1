//! Detects a disk that does not finish its writes.
//!
//! An entry is committed when a majority has it on disk. The leader need not be part of this
//! majority: if its disk hangs, the cluster goes on, but with one copy less than it seems to have.
//! So the node logs a warning, and counts the time in a metric.
//!
//! If this lasts, and other nodes still commit entries, the node stops as after a disk error. Until
//! then, only its memory has the newest entries. When the queue of the log is full, a follower
//! accepts no more entries, and a leader blocks, so that another node takes over.
//!
//! Transferring leadership would not help: in a new term, a node first writes its vote, so this one
//! would block at once, and its clients would wait for it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::LogIdOptionExt;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::sleep;

use crate::consensus::replica::ReplicaInner;

/// How often the disk is checked.
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// A stall that is longer is logged.
const WARN_AFTER: Duration = Duration::from_secs(2);

impl ReplicaInner {
    /// Runs until the replica or the disk stops. Counts checks instead of reading a clock, because
    /// this process may have been paused.
    pub(crate) async fn watch_disk(self: Arc<Self>) {
        let mut previous_batch = None;
        let mut previous_stall = Duration::ZERO;
        loop {
            sleep(CHECK_EVERY).await;
            let unfinished = self.wal.unfinished_batch();
            let stall = if unfinished.is_some() && unfinished == previous_batch {
                previous_stall + CHECK_EVERY
            } else {
                Duration::ZERO
            };
            previous_batch = unfinished;
            let ms = u64::try_from(stall.as_millis()).unwrap_or(u64::MAX);
            self.stalled_ms.store(ms, Ordering::Relaxed);

            if stall >= WARN_AFTER && previous_stall < WARN_AFTER {
                tracing::warn!("the disk hangs: it has not finished a write to the log for 2 s");
            }
            if stall.is_zero() && previous_stall >= WARN_AFTER {
                let longest_ms = previous_stall.as_millis();
                tracing::info!(longest_ms, "the disk writes again");
            }
            previous_stall = stall;

            let metrics = self.raft.metrics();
            let committed = metrics.borrow_watched().local_committed.next_index();
            if ms >= self.settings.stall_ms_max && committed > self.wal.written_end() {
                let why = format!("the disk has not finished a write for {ms} ms");
                self.wal.abandon(&why);
                return;
            }
        }
    }
}
