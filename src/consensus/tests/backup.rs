//! Backups and snapshots on a disk that is full or gone.

use std::fs;
use std::time::Duration;

use tokio::time::advance;

use super::cluster::{Cluster, eventually, granted, open_session};
use crate::consensus::{Backup, RaftSettings, Replica, SavedState};
use crate::storage::SNAPSHOTS_DIR;
use crate::storage::disk::{Disk, FaultDisk};

/// Acquires `count` locks, each of which adds more than 500 bytes to a snapshot.
async fn acquire_locks(replica: &Replica, count: u32) {
    let session = open_session(replica, 3_600_000).await;
    for number in 0..count {
        granted(replica, session, &format!("{number:0500}")).await;
    }
}

async fn download(mut backup: Backup) -> Vec<u8> {
    let mut file = Vec::new();
    while let Some(bytes) = backup.chunks.recv().await {
        file.extend(bytes);
    }
    file
}

async fn is_complete(backup: Backup) -> bool {
    let length = backup.length;
    download(backup).await.len() as u64 == length
}

#[tokio::test(start_paused = true)]
async fn backup_works_without_the_data_directory() {
    let mut cluster = Cluster::begin(&[1], RaftSettings::default()).await;
    let replica = &cluster.nodes[&1];
    acquire_locks(replica, 3).await;
    fs::remove_dir_all(cluster.directory(1)).unwrap();

    let backup = replica.backup().await.unwrap().unwrap();
    let length = backup.length;
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, download(backup).await).unwrap();
    assert_eq!(file.as_file().metadata().unwrap().len(), length);
    let saved = SavedState::from_backup(file.path()).unwrap();
    assert_eq!(saved.machine.freeze().digest(), replica.digest().1);
    assert_eq!(saved.members.len(), 1);

    open_session(replica, 60_000).await;
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn stalled_receiver_delays_other_backups_only_until_its_deadline() {
    let mut cluster = Cluster::begin(&[1], RaftSettings::default()).await;
    let replica = &cluster.nodes[&1];
    // The backup must be larger than the buffers between the encoder and the receiver.
    acquire_locks(replica, 2_000).await;
    let stalled = replica.backup().await.unwrap().unwrap();

    // Virtual time does not advance on its own while the encoder's thread is blocked.
    let (second, ()) = tokio::join!(biased; replica.backup(), advance(Duration::from_secs(6)));
    assert!(second.unwrap().is_none());

    advance(Duration::from_secs(600)).await;
    let third = replica.backup().await.unwrap().unwrap();
    assert!(is_complete(third).await);
    assert!(!is_complete(stalled).await);
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn node_without_space_for_a_snapshot_continues_and_retries() {
    let disk = FaultDisk::new();
    let mut cluster = Cluster::three_with_disk(disk.clone()).await;
    let replica = &cluster.nodes[&1];
    acquire_locks(replica, 100).await;
    disk.limit_capacity(Some(disk.used_bytes() + 40_000));

    replica.compact().await;
    let has_failed = || replica.inner.snapshots.is_backing_off().then_some(());
    eventually("a failed snapshot", has_failed).await;
    open_session(replica, 60_000).await;
    assert_eq!(replica.metrics().snapshot_index, None);

    disk.limit_capacity(None);
    eventually("a snapshot", || replica.metrics().snapshot_index).await;
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn deleted_snapshot_is_written_again() {
    let disk = FaultDisk::new();
    let mut cluster = Cluster::three_with_disk(disk.clone()).await;
    let replica = &cluster.nodes[&1];
    replica.compact().await;
    eventually("a snapshot", || replica.metrics().snapshot_index).await;

    let directory = cluster.directory(1).join(SNAPSHOTS_DIR);
    let first_file = || disk.list(&directory).unwrap().pop();
    disk.remove(&directory.join(first_file().unwrap())).unwrap();
    replica.replace_deleted_snapshot().await;
    eventually("a new snapshot", first_file).await;
    cluster.stop_all().await;
}
