use tokio::io::AsyncWriteExt;

use super::*;
use crate::storage::disk::{FaultDisk, RealDisk, Tear, read_all};

const DIR: &str = "snapshots";

fn open(disk: &FaultDisk) -> Snapshots {
    Snapshots::open(Arc::new(disk.clone()), Path::new(DIR)).unwrap()
}

/// The ID deliberately contains hyphens, because a hyphen also separates the ID from the index.
fn name(index: u64) -> SnapshotName {
    SnapshotName::parse(index, &format!("3-1-{index}")).unwrap()
}

/// Bytes without a short period, so that a chunk at the wrong offset is detected.
fn payload(length: usize) -> Vec<u8> {
    (0..length).map(|at| (at * 31 + at / 251) as u8).collect()
}

fn try_write(snapshots: &Snapshots, index: u64, length: usize) -> Result<(), SnapshotError> {
    let meta = format!("meta {index}");
    snapshots.write(&name(index), meta.as_bytes(), |sink| {
        payload(length).chunks(1000).for_each(sink);
    })
}

fn write(snapshots: &Snapshots, index: u64, length: usize) -> SnapshotName {
    try_write(snapshots, index, length).unwrap();
    name(index)
}

fn read(reader: &mut SnapshotReader) -> Result<Vec<u8>, SnapshotError> {
    let mut bytes = Vec::new();
    while let Some(chunk) = reader.next_chunk()? {
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

#[test]
fn newest_snapshot_is_found_and_read() {
    let disk = FaultDisk::new();
    let snapshots = open(&disk);
    assert!(snapshots.latest().unwrap().valid.is_none());
    for (index, length) in [(9, 0), (10, 700_000), (2, 5)] {
        write(&snapshots, index, length);
    }
    assert_eq!(snapshots.list().unwrap(), [name(2), name(9), name(10)]);
    let latest = snapshots.latest().unwrap();
    assert_eq!(latest.corrupt.len(), 0);
    let mut reader = latest.valid.unwrap();
    assert_eq!((reader.name.index, &reader.meta[..]), (10, &b"meta 10"[..]));
    assert_eq!(read(&mut reader).unwrap(), payload(700_000));
    assert_eq!(read(&mut snapshots.read(&name(9)).unwrap()).unwrap(), b"");
    snapshots.remove_replaced_by(&name(10)).unwrap();
    assert_eq!(open(&disk).list().unwrap(), [name(10)]);
}

#[test]
fn snapshot_is_stored_on_a_real_disk() {
    let dir = tempfile::tempdir().unwrap();
    let open = || Snapshots::open(Arc::new(RealDisk), &dir.path().join("a/b")).unwrap();
    write(&open(), 4, 10_000_000);
    let mut reader = open().latest().unwrap().valid.unwrap();
    assert_eq!(read(&mut reader).unwrap(), payload(10_000_000));
}

#[test]
fn deleted_directory_is_recreated_unless_the_data_directory_is_gone_too() {
    let root = tempfile::tempdir().unwrap();
    let data = root.path().join("data");
    let snapshots = Snapshots::open(Arc::new(RealDisk), &data.join(DIR)).unwrap();
    std::fs::remove_dir(data.join(DIR)).unwrap();
    snapshots.receive(&name(1), 100).unwrap();
    std::fs::remove_dir_all(data.join(DIR)).unwrap();
    write(&snapshots, 2, 100);

    std::fs::remove_dir_all(&data).unwrap();
    try_write(&snapshots, 3, 100).unwrap_err();
    assert!(!data.exists());
}

#[test]
fn snapshot_is_abandoned_while_the_log_still_has_room() {
    let disk = FaultDisk::new();
    disk.limit_capacity(Some(1_000_000));
    let snapshots = open(&disk);
    let error = try_write(&snapshots, 1, 900_000).unwrap_err().to_string();
    assert!(error.contains("not enough disk space"), "{error}");
    assert_eq!(disk.used_bytes(), 0);
    for operations in 0..disk.history().len() {
        assert!(disk.crash_at(operations, Tear::Everything).used_bytes() <= 750_000);
    }
    write(&snapshots, 2, 700_000);
}

#[test]
fn invalid_ids_are_refused() {
    for id in ["", "a/b", "..\0", "ü", &"x".repeat(129)] {
        let error = SnapshotName::parse(1, id).unwrap_err();
        assert!(matches!(error, SnapshotError::Id { .. }), "{id:?}");
    }
}

#[test]
fn crash_leaves_the_old_snapshot_or_the_new_one() {
    let disk = FaultDisk::new();
    let snapshots = open(&disk);
    write(&snapshots, 1, 600);

    let before = disk.history().len();
    write(&snapshots, 2, 600_000);
    let finished = disk.history().len();
    snapshots.remove_replaced_by(&name(2)).unwrap();

    let history = disk.history();
    for nth in before..=history.len() {
        let tears = [
            Tear::Nothing,
            Tear::Everything,
            Tear::Prefix(300_000),
            Tear::Prefix(77),
        ];
        for tear in tears.into_iter().chain((0..20).map(Tear::Sectors)) {
            let snapshots = open(&disk.crash_at(nth, tear));
            let latest = snapshots.latest().unwrap();
            assert_eq!(latest.corrupt.len(), 0, "operation {nth}, {tear:?}");
            let mut reader = latest.valid.unwrap();
            let length = if reader.name.index == 1 { 600 } else { 600_000 };
            assert_eq!(read(&mut reader).unwrap(), payload(length));
            assert!(
                reader.name.index == 2 || nth < finished,
                "operation {nth}, {tear:?}"
            );
        }
    }
}

#[test]
fn flipped_bits_and_wrong_lengths_are_detected() {
    let disk = FaultDisk::new();
    let snapshots = open(&disk);
    write(&snapshots, 1, 100);
    write(&snapshots, 2, 100);
    let path = snapshots.path(&name(2), COMPLETE);
    let length = disk.open(&path).unwrap().length().unwrap() as usize;
    let check = |change: &dyn Fn(&mut Vec<u8>), case: String| {
        let damaged = disk.crash(Tear::Everything);
        damaged.corrupt(&path, |bytes| change(bytes));
        let latest = open(&damaged).latest().unwrap();
        let error = latest.corrupt[0].to_string();
        assert!(
            error.contains("00000000000000000002-3-1-2.snapshot"),
            "{case}: {error}"
        );
        assert_eq!(latest.valid.unwrap().name, name(1), "{case}");
    };
    for bit in 0..length * 8 {
        check(
            &|bytes| bytes[bit / 8] ^= 1 << (bit % 8),
            format!("bit {bit}"),
        );
    }
    for kept in 0..length {
        check(&|bytes| bytes.truncate(kept), format!("{kept} bytes kept"));
    }
    check(&|bytes| bytes.push(0), "one more byte".to_owned());
}

#[tokio::test]
async fn interrupted_transfer_is_resumed() {
    let here = FaultDisk::new();
    let there = FaultDisk::new();
    let sender = open(&here);
    let receiver = open(&there);
    write(&sender, 5, 300_000);
    let file = here.open(&sender.path(&name(5), COMPLETE)).unwrap();
    let sent = read_all(&*file).unwrap();
    let length = sent.len() as u64;
    let (first, rest) = sent.split_at(100_000);

    let incoming = receiver.receive(&name(5), length).unwrap();
    assert_eq!(incoming.offset, 0);
    incoming.stream().write_all(first).await.unwrap();
    drop(incoming);

    let incoming = open(&there).receive(&name(5), length).unwrap();
    assert_eq!(incoming.offset, 100_000);
    assert!(
        receiver.list().unwrap().is_empty(),
        "a partly received file is not a snapshot"
    );

    incoming.stream().write_all(rest).await.unwrap();
    let mut reader = incoming.verify().unwrap();
    assert_eq!(read(&mut reader).unwrap(), payload(300_000));
    assert_eq!(receiver.list().unwrap(), []);
    incoming.publish().unwrap();

    let kept = open(&there.crash(Tear::Nothing))
        .latest()
        .unwrap()
        .valid
        .unwrap();
    assert_eq!(kept.name, name(5));
}

#[tokio::test]
async fn corrupt_transfer_is_reported_and_starts_again() {
    let disk = FaultDisk::new();
    let snapshots = open(&disk);
    let incoming = snapshots.receive(&name(5), 100).unwrap();
    let mut stream = incoming.stream();
    stream.write_all(b"not a snapshot at all").await.unwrap();
    let error = incoming.verify().unwrap_err();
    assert!(matches!(error, SnapshotError::Corrupt { .. }), "{error}");
    assert_eq!(snapshots.receive(&name(5), 100).unwrap().offset, 0);
    assert!(snapshots.list().unwrap().is_empty());
}

#[tokio::test]
async fn transfer_starts_again_after_a_failed_sync() {
    let here = FaultDisk::new();
    let there = FaultDisk::new();
    let sender = open(&here);
    let path = sender.path(&write(&sender, 5, 1000), COMPLETE);
    let sent = read_all(&*here.open(&path).unwrap()).unwrap();
    let receiver = open(&there);
    let receive = || receiver.receive(&name(5), sent.len() as u64).unwrap();
    let incoming = receive();
    incoming.stream().write_all(&sent).await.unwrap();
    there.fail_sync_after(0);
    let error = incoming.verify().unwrap_err();
    assert!(matches!(error, SnapshotError::Io { .. }), "{error}");
    assert_eq!(receive().offset, 0);
}

#[tokio::test]
async fn received_part_is_deleted_when_another_snapshot_is_received() {
    let disk = FaultDisk::new();
    let snapshots = open(&disk);
    let incoming = snapshots.receive(&name(6), 2000).unwrap();
    incoming.stream().write_all(&[1; 1000]).await.unwrap();
    drop(incoming);
    assert_eq!(snapshots.receive(&name(6), 2000).unwrap().offset, 1000);
    snapshots.receive(&name(5), 1000).unwrap();
    assert_eq!(disk.used_bytes(), 0);
}

#[tokio::test]
async fn snapshot_that_does_not_fit_on_the_disk_is_refused() {
    let disk = FaultDisk::new();
    disk.limit_capacity(Some(1000));
    let snapshots = open(&disk);
    let refused = snapshots.receive(&name(5), 751).unwrap_err().to_string();
    assert!(refused.contains("no storage space"), "{refused}");
    let incoming = snapshots.receive(&name(5), 750).unwrap();
    incoming.stream().write_all(&[1; 600]).await.unwrap();
    // Only the missing 150 bytes have to fit.
    assert_eq!(snapshots.receive(&name(5), 750).unwrap().offset, 600);
}

#[test]
fn snapshot_is_missing_only_if_the_log_still_exists() {
    let disk = FaultDisk::new();
    let deleted = Snapshots::read_only(Arc::new(disk.clone()), Path::new("data/snapshots"));
    assert!(!deleted.is_missing());

    disk.create_dir(Path::new("data/wal")).unwrap();
    disk.create(Path::new("data/wal/segment")).unwrap();
    assert!(deleted.is_missing());
}
