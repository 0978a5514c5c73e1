//! Reads and writes snapshots of the state machine.
//!
//! The meta bytes of a snapshot file contain openraft's description of the snapshot: the id of the
//! last log entry that it includes, and the members at that point. The payload is the encoded state
//! machine. Older snapshots are deleted when a new one is durable. All file operations run on
//! blocking threads.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use lockring_core::{Frozen, Machine};
use parking_lot::Mutex;

use crate::clock;
use crate::consensus::raft::SnapshotMeta;
use crate::consensus::wire;
use crate::random;
use crate::storage::offload::offload;
use crate::storage::snapshots::{SnapshotError, SnapshotName, SnapshotReader, Snapshots};

/// The shortest time between two warnings that the disk has too little space.
const WARN_EVERY: Duration = Duration::from_secs(60);

/// A complete and durable snapshot.
#[derive(Clone, Debug)]
pub(crate) struct Snapshot {
    pub(crate) name: SnapshotName,
    pub(crate) files: Snapshots,
}

/// The snapshots of this node.
#[derive(Debug)]
pub(crate) struct SnapshotStore {
    files: Snapshots,
    current: Mutex<Option<(SnapshotMeta, Snapshot)>>,
    /// Held while a snapshot is being received. Another one is refused meanwhile.
    pub(crate) receiving: Arc<tokio::sync::Semaphore>,
    /// How many bytes of snapshots have arrived since the start.
    pub(crate) received_bytes: AtomicU64,
    /// When the last warning about the disk space was logged.
    warned_at: Mutex<Option<Instant>>,
}

fn failed(error: SnapshotError) -> io::Error {
    io::Error::other(error)
}

impl SnapshotStore {
    /// Finds the newest valid snapshot. Blocks while it reads the whole file.
    pub(crate) fn open(files: Snapshots) -> io::Result<Self> {
        let latest = files.latest().map_err(failed)?;
        for damaged in &latest.corrupt {
            tracing::error!(%damaged, "snapshot corrupt, trying an older one");
        }
        let current = match &latest.valid {
            Some(reader) => Some(describe(reader, &files)?),
            None => None,
        };
        Ok(Self {
            files,
            current: Mutex::new(current),
            receiving: Arc::new(tokio::sync::Semaphore::new(1)),
            received_bytes: AtomicU64::new(0),
            warned_at: Mutex::new(None),
        })
    }

    pub(crate) fn files(&self) -> &Snapshots {
        &self.files
    }

    pub(crate) fn current(&self) -> Option<(SnapshotMeta, Snapshot)> {
        self.current.lock().clone()
    }

    /// Opens a snapshot for another node or for a backup. If its file is damaged, this logs the
    /// damage, and the caller must request a new snapshot.
    pub(crate) async fn open_verified(&self, name: &SnapshotName) -> io::Result<SnapshotReader> {
        let files = self.files.clone();
        let wanted = name.clone();
        let verified = offload(move || {
            let mut reader = files.read(&wanted)?;
            reader.check()?;
            Ok(reader)
        });
        let verified = verified.await?.map_err(failed);

        // The file is also missing if a newer snapshot has just replaced it.
        let is_current = self.current().is_some_and(|(_, it)| it.name == *name);
        if let Err(error) = &verified
            && is_current
        {
            tracing::error!(%error, "own snapshot is damaged, writing a new one; check the disk");
        }
        verified
    }

    /// Whether the disk has space for another snapshot. If not, this also logs a warning.
    pub(crate) async fn has_space(&self) -> bool {
        let Some((_, Snapshot { name, files })) = self.current() else {
            return true;
        };
        let measured = offload(move || {
            let last = files.read(&name)?.length()?;
            // The state may have grown since the last snapshot.
            Ok::<_, SnapshotError>((last + last / 4, files.free_bytes()?))
        });
        let Ok(Ok((needed, free))) = measured.await else {
            // If the disk has failed, writing the snapshot will report it.
            return true;
        };
        if free >= needed {
            return true;
        }
        let now = clock::instant();
        let mut warned_at = self.warned_at.lock();
        if warned_at.is_none_or(|at| now.saturating_duration_since(at) >= WARN_EVERY) {
            *warned_at = Some(now);
            tracing::warn!(
                free_mb = free / 1_000_000,
                needed_mb = needed / 1_000_000,
                "too little disk space for a snapshot; old log entries cannot be deleted"
            );
        }
        false
    }

    /// Writes a frozen state machine to a new snapshot.
    pub(crate) async fn write(&self, meta: SnapshotMeta, frozen: Frozen) -> io::Result<Snapshot> {
        let index = meta.last_log_id.map_or(0, |last| last.index);
        let id = format!("{:016x}", random::draw::<u64>());
        let name = SnapshotName::parse(index, &id).map_err(failed)?;
        let files = self.files.clone();
        let meta_bytes = wire::encode(&meta);
        let written = offload(move || write(&files, &name, &meta_bytes, &frozen));
        let name = written.await?.map_err(failed)?;
        let files = self.files.clone();
        let snapshot = Snapshot { name, files };
        self.set_current(meta, snapshot.clone()).await?;
        Ok(snapshot)
    }

    /// Reads the state machine from a snapshot, and makes this the current snapshot.
    pub(crate) async fn install(
        &self,
        meta: SnapshotMeta,
        snapshot: Snapshot,
    ) -> io::Result<Machine> {
        let Snapshot { name, files } = snapshot.clone();
        let thawed = offload(move || {
            let mut reader = files.read(&name).map_err(failed)?;
            let mut bytes = Vec::new();
            while let Some(chunk) = reader.next_chunk().map_err(failed)? {
                bytes.extend_from_slice(&chunk);
            }
            Machine::thaw(&bytes).map_err(io::Error::other)
        });
        let machine = thawed.await??;
        self.set_current(meta, snapshot).await?;
        Ok(machine)
    }

    async fn set_current(&self, meta: SnapshotMeta, snapshot: Snapshot) -> io::Result<()> {
        let name = {
            let mut current = self.current.lock();
            // A snapshot may be finished after a newer one was installed.
            if let Some((newest, _)) = &*current
                && newest.last_log_id > meta.last_log_id
            {
                return Ok(());
            }
            let name = snapshot.name.clone();
            *current = Some((meta, snapshot));
            name
        };
        let files = self.files.clone();
        let removed = offload(move || files.remove_replaced_by(&name));
        removed.await?.map_err(failed)
    }
}

/// Writes a frozen state machine to a file. Blocks.
pub(crate) fn write(
    files: &Snapshots,
    name: &SnapshotName,
    meta: &[u8],
    frozen: &Frozen,
) -> Result<SnapshotName, SnapshotError> {
    let mut writer = files.write(name, meta)?;
    let mut result = Ok(());
    frozen.encode(&mut |bytes| {
        if result.is_ok() {
            result = writer.write(bytes);
        }
    });
    result?;
    writer.finish()
}

fn describe(reader: &SnapshotReader, files: &Snapshots) -> io::Result<(SnapshotMeta, Snapshot)> {
    let meta = wire::decode(&reader.meta).map_err(|why| {
        let what = format!(
            "invalid meta bytes in snapshot {}: {why}",
            reader.path.display()
        );
        io::Error::new(io::ErrorKind::InvalidData, what)
    })?;
    let name = reader.name.clone();
    let files = files.clone();
    Ok((meta, Snapshot { name, files }))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use openraft::storage::{RaftSnapshotBuilder, RaftStateMachine};

    use super::super::applier::{AppliedState, Applier};
    use super::*;
    use crate::clock::ClusterClock;
    use crate::consensus::settings::RaftSettings;
    use crate::storage::disk::FaultDisk;

    #[tokio::test]
    async fn snapshot_is_delayed_until_the_disk_has_space_for_it() {
        let disk = FaultDisk::new();
        let files = Snapshots::open(Arc::new(disk.clone()), Path::new("snapshots")).unwrap();
        let store = SnapshotStore::open(files).unwrap();
        let (applied, _) = AppliedState::new(ClusterClock::default(), &RaftSettings::default());
        let mut applier = Applier::new(applied, Arc::new(store), None);
        let mut first = applier.try_create_snapshot_builder(false).await.unwrap();
        first.build_snapshot().await.unwrap();

        // The same state would fit, but it may have grown.
        let bytes = disk.used_bytes();
        disk.limit_capacity(Some(2 * bytes));
        assert!(applier.try_create_snapshot_builder(false).await.is_none());
        disk.limit_capacity(Some(3 * bytes));
        assert!(applier.try_create_snapshot_builder(false).await.is_some());
    }
}
