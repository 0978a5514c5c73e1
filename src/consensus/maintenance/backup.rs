//! Streams a backup from memory.
//!
//! A backup has the format of a snapshot file, but does not use the node's disk: operators need a
//! backup most when the disks are full or the data directories are gone.
//!
//! The backup is encoded from a frozen state, at the pace of the receiver. Until then, the frozen
//! state retains every page that the state machine has replaced since. To bound that memory, a node
//! serves one backup at a time, with a deadline.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use lockring_core::FrozenState;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::consensus::replica::Replica;
use crate::consensus::status::ProposeError;
use crate::consensus::wire;
use crate::storage::offload::offload;
use crate::storage::snapshots;

/// How long a request waits for an earlier backup to end.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time within which the receiver must read the whole backup.
pub const BACKUP_TIMEOUT: Duration = Duration::from_secs(600);

/// A backup that is being sent. [`crate::consensus::SavedState::from_backup`] reads the file.
#[derive(Debug)]
pub struct Backup {
    /// The revision of the state in the backup.
    pub revision: u64,
    /// The length of the file, in bytes.
    pub length: u64,
    /// The content of the file. If the receiver is too slow, the channel closes before it has
    /// delivered `length` bytes.
    pub chunks: mpsc::Receiver<Vec<u8>>,
}

impl Replica {
    /// Starts a backup of everything that this replica has applied. Returns `None` if the replica
    /// is still sending another backup.
    pub async fn backup(&self) -> Result<Option<Backup>, ProposeError> {
        let permit = Arc::clone(&self.inner.backup_permit).acquire_owned();
        let Ok(Ok(permit)) = timeout(QUEUE_TIMEOUT, permit).await else {
            return Ok(None);
        };
        let (meta, frozen) = self
            .inner
            .raft
            .with_state_machine(|applier| Box::pin(async { applier.freeze() }))
            .await
            .map_err(|_| ProposeError::Stopped)?;
        let meta = wire::encode(&meta);
        let revision = frozen.revision();

        // Encode the state once only to measure it. With the length, every receiver can detect a
        // truncated backup, even through a proxy. The permit stays with the frozen state, in case
        // the caller cancels this call.
        let measure = move || file_length(&meta, &frozen).map(|it| (it, meta, frozen, permit));
        let (length, meta, frozen, permit) = offload(measure)
            .await
            .flatten()
            .map_err(|_| ProposeError::Stopped)?;

        let (encoder, encoded) = mpsc::channel(1);
        spawn_blocking(move || {
            let _permit = permit;
            let send = |bytes| encoder.blocking_send(bytes).map_err(io::Error::other);
            // This fails only if the transfer has ended early.
            let _ = snapshots::encode(&meta, |sink| frozen.encode(sink), send);
        });
        let (sender, chunks) = mpsc::channel(1);
        tokio::spawn(forward(encoded, sender));
        Ok(Some(Backup {
            revision,
            length,
            chunks,
        }))
    }
}

fn file_length(meta: &[u8], frozen: &FrozenState) -> io::Result<u64> {
    let mut length = 0;
    let count = |bytes: Vec<u8>| {
        length += bytes.len() as u64;
        Ok(())
    };
    snapshots::encode(meta, |sink| frozen.encode(sink), count)?;
    Ok(length)
}

/// Passes the encoder's chunks to the receiver until the deadline. Dropping `from` stops the
/// encoder, which releases the frozen state.
async fn forward(mut from: mpsc::Receiver<Vec<u8>>, to: mpsc::Sender<Vec<u8>>) {
    let all = async {
        while let Some(bytes) = from.recv().await
            && to.send(bytes).await.is_ok()
        {}
    };
    if timeout(BACKUP_TIMEOUT, all).await.is_err() {
        let timeout_s = BACKUP_TIMEOUT.as_secs();
        tracing::warn!(
            timeout_s,
            "aborted a backup, because its receiver is too slow"
        );
    }
}
