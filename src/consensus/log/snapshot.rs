//! Reads and writes snapshots of the state machine.
//!
//! The metadata of a snapshot file is openraft's description of the snapshot: the ID of the last
//! log entry that it includes, and the membership at that entry. The payload is the encoded state
//! machine. Older snapshots are deleted when a new one is durable. All file operations run on
//! blocking threads.
//!
//! **A received snapshot gets its final name only when openraft installs it.** By then, openraft
//! has persisted the leader's term, and truncated the entries that conflict with the snapshot. If
//! the file were published earlier, a crash could leave a snapshot that contradicts the log.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use lockring_core::{FrozenState, Machine};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::clock;
use crate::consensus::raft::{LogId, SnapshotMeta};
use crate::consensus::wire;
use crate::random;
use crate::storage::offload::offload;
use crate::storage::snapshots::{
    IncomingSnapshot, SnapshotError, SnapshotName, SnapshotReader, Snapshots,
};

/// The minimum delay after a failed snapshot before the next attempt.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(10);
/// The delay is also at least this multiple of the failed attempt's duration, so that a large state
/// does not keep a nearly full disk busy.
const RETRY_DELAY_FACTOR: u32 = 10;

/// A complete and durable snapshot.
#[derive(Debug)]
pub(crate) struct Snapshot {
    pub(crate) name: SnapshotName,
    pub(crate) files: Snapshots,
    /// Set if the snapshot has just been received from the leader.
    pub(crate) received: Option<Box<ReceivedSnapshot>>,
}

/// A snapshot from the leader that has been verified and decoded, but is not published yet.
#[derive(Debug)]
pub(crate) struct ReceivedSnapshot {
    pub(crate) file: IncomingSnapshot,
    pub(crate) machine: Machine,
    /// The permit of [`SnapshotStore::receiving`]. It is held until the snapshot is installed,
    /// because a concurrent transfer would delete `file`.
    pub(crate) permit: OwnedSemaphorePermit,
}

/// The snapshots of this node.
#[derive(Debug)]
pub(crate) struct SnapshotStore {
    files: Snapshots,
    current: Mutex<Option<(SnapshotMeta, SnapshotName)>>,
    /// Held while a snapshot is being received and installed. Concurrent transfers are rejected.
    pub(crate) receiving: Arc<Semaphore>,
    /// The total number of snapshot bytes that this node has received since it started.
    pub(crate) received_bytes: AtomicU64,
    /// After a failed snapshot, the earliest time for the next attempt.
    retry_at: Mutex<Option<Instant>>,
}

fn to_io_error(error: SnapshotError) -> io::Error {
    io::Error::other(error)
}

impl SnapshotStore {
    /// Opens the store, and finds the latest valid snapshot. This blocks while it verifies the
    /// whole file.
    pub(crate) fn open(files: Snapshots) -> io::Result<Self> {
        let latest = files.latest().map_err(to_io_error)?;
        for corrupt in &latest.corrupt {
            tracing::error!(damaged = %corrupt, "snapshot is corrupt, trying an older one");
        }
        let current = match &latest.valid {
            Some(reader) => Some((read_meta(reader)?, reader.name.clone())),
            None => None,
        };
        Ok(Self {
            files,
            current: Mutex::new(current),
            receiving: Arc::new(Semaphore::new(1)),
            received_bytes: AtomicU64::new(0),
            retry_at: Mutex::new(None),
        })
    }

    pub(crate) fn files(&self) -> &Snapshots {
        &self.files
    }

    pub(crate) fn current(&self) -> Option<(SnapshotMeta, Snapshot)> {
        let (meta, name) = self.current.lock().clone()?;
        Some((meta, self.published(name)))
    }

    /// The last log entry that the current snapshot includes.
    pub(crate) fn last_log_id(&self) -> Option<LogId> {
        self.current.lock().as_ref()?.0.last_log_id
    }

    pub(crate) fn published(&self, name: SnapshotName) -> Snapshot {
        Snapshot {
            name,
            files: self.files.clone(),
            received: None,
        }
    }

    /// Opens a snapshot and verifies the file, before it is sent to another node. If the file is
    /// corrupt, this logs an error, and the caller must request a new snapshot.
    pub(crate) async fn open_verified(&self, name: &SnapshotName) -> io::Result<SnapshotReader> {
        let files = self.files.clone();
        let wanted = name.clone();
        let verified = offload(move || {
            let mut reader = files.read(&wanted)?;
            reader.check()?;
            Ok(reader)
        })
        .await?
        .map_err(to_io_error);

        // The read also fails if a newer snapshot has just replaced the file. That is not
        // corruption, so log an error only if the snapshot is still the current one.
        let is_current = self
            .current()
            .is_some_and(|(_, current)| current.name == *name);
        if let Err(error) = &verified
            && is_current
        {
            tracing::error!(%error, "local snapshot is corrupt, writing a new one; check the disk");
        }
        verified
    }

    /// Whether a snapshot has failed so recently that the next attempt must wait.
    pub(crate) fn is_backing_off(&self) -> bool {
        self.retry_at.lock().is_some_and(|at| clock::instant() < at)
    }

    /// Writes a frozen state machine to the snapshot `name`, and returns whether that succeeded.
    ///
    /// A failure is only logged. The log still contains every entry, and the usual causes, such as
    /// a nearly full disk, affect all nodes at the same time.
    pub(crate) async fn write(
        &self,
        name: &SnapshotName,
        meta: &SnapshotMeta,
        frozen: FrozenState,
    ) -> bool {
        let started = clock::instant();
        let files = self.files.clone();
        let file_name = name.clone();
        let meta_bytes = wire::encode(meta);
        let write = move || files.write(&file_name, &meta_bytes, |sink| frozen.encode(sink));
        let written = offload(move || write().map_err(to_io_error)).await;

        if let Err(error) = written.flatten() {
            let now = clock::instant();
            let delay = RETRY_DELAY_MIN.max((now - started) * RETRY_DELAY_FACTOR);
            *self.retry_at.lock() = Some(now + delay);
            tracing::warn!(%error, "cannot write a snapshot; the Raft log cannot be compacted");
            return false;
        }
        self.set_current(meta.clone(), name.clone()).await;
        true
    }

    /// Makes a snapshot the current one, and returns its state machine. Changes nothing if `check`
    /// rejects the state machine.
    pub(crate) async fn install(
        &self,
        meta: SnapshotMeta,
        snapshot: Snapshot,
        check: impl FnOnce(&Machine) -> io::Result<()>,
    ) -> io::Result<Machine> {
        let Snapshot {
            name,
            files,
            received,
        } = snapshot;
        let machine = if let Some(received) = received {
            let ReceivedSnapshot {
                file,
                machine,
                permit: _permit,
            } = *received;
            check(&machine)?;
            offload(move || file.publish())
                .await?
                .map_err(to_io_error)?;
            machine
        } else {
            let name = name.clone();
            let read = move || read_machine(files.read(&name).map_err(to_io_error)?);
            let machine = offload(read).await??;
            check(&machine)?;
            machine
        };
        self.set_current(meta, name).await;
        Ok(machine)
    }

    /// Makes a published snapshot the current one unless a newer one exists, and deletes the
    /// snapshots that it replaces.
    async fn set_current(&self, meta: SnapshotMeta, name: SnapshotName) {
        {
            let mut current = self.current.lock();
            // A local snapshot can finish after a newer snapshot from the leader has been
            // installed. Keep the newer snapshot.
            if let Some((latest, _)) = &*current
                && latest.last_log_id > meta.last_log_id
            {
                return;
            }
            *current = Some((meta, name.clone()));
        }
        let files = self.files.clone();
        if let Ok(Err(error)) = offload(move || files.remove_replaced_by(&name)).await {
            tracing::warn!(%error, "cannot delete an old snapshot");
        }
    }
}

/// Returns a new name for a snapshot that covers the log up to `last`.
pub(crate) fn new_name(last: Option<LogId>) -> SnapshotName {
    let index = last.map_or(0, |last| last.index);
    let id = format!("{:016x}", random::draw::<u64>());
    SnapshotName::parse(index, &id).expect("hexadecimal digits are valid")
}

/// Decodes the metadata of a snapshot file.
pub(crate) fn read_meta(reader: &SnapshotReader) -> io::Result<SnapshotMeta> {
    wire::decode(&reader.meta).map_err(|why| {
        let path = reader.path.display();
        let what = format!("invalid metadata in snapshot {path}: {why}");
        io::Error::new(io::ErrorKind::InvalidData, what)
    })
}

/// Reads and decodes the state machine in a snapshot file. This function blocks.
pub(crate) fn read_machine(reader: SnapshotReader) -> io::Result<Machine> {
    Machine::thaw(&read_payload(reader)?).map_err(io::Error::other)
}

/// Reads the encoded state machine in a snapshot file. This function blocks.
pub(crate) fn read_payload(mut reader: SnapshotReader) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some(chunk) = reader.next_chunk().map_err(to_io_error)? {
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}
