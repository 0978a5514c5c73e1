//! Tests that loss and corruption of fsynced data are reported, and not mistaken for a torn write.
//! `../tail.rs` describes the exceptions.

use super::*;
use crate::storage::disk::{Disk, Tear, read_all};

/// A segment size at which the log created by `written` spans multiple files.
const SHORT_SEGMENT: u64 = 330;

/// Writes a log of acknowledged batches, and returns the disk and the log's contents.
fn written(segment_bytes: u64) -> (FaultDisk, RecoveredLog) {
    let disk = FaultDisk::new();
    let (wal, _) = open(&disk, segment_bytes).unwrap();
    vote(&wal, "me").unwrap();
    append(&wal, 0..4).unwrap();
    for first in [4, 7, 10, 13, 16] {
        append(&wal, first..first + 3).unwrap();
    }
    truncate(&wal, Some(14)).unwrap();
    append(&wal, 15..17).unwrap();
    wal.close();
    let (wal, recovered) = open(&disk, segment_bytes).unwrap();
    assert_eq!(recovered.entries, 0..17);
    wal.close();
    (disk, recovered)
}

/// The segments of the log, oldest first.
fn files(disk: &FaultDisk) -> Vec<std::path::PathBuf> {
    let dir = Path::new(DIR);
    disk.list(dir)
        .unwrap()
        .iter()
        .filter(|name| name.ends_with(".wal"))
        .map(|name| dir.join(name))
        .collect()
}

fn length(disk: &FaultDisk, path: &Path) -> usize {
    disk.open(path).unwrap().length().unwrap() as usize
}

#[test]
fn every_flipped_bit_is_reported_with_its_file() {
    let (disk, _) = written(SHORT_SEGMENT);
    let files = files(&disk);
    assert!(files.len() >= 3, "{files:?}");
    for path in &files {
        for bit in 0..length(&disk, path) * 8 {
            let damaged = disk.crash(Tear::Everything);
            damaged.corrupt(path, |bytes| bytes[bit / 8] ^= 1 << (bit % 8));
            match open(&damaged, SHORT_SEGMENT) {
                Err(WalError::Corrupt { file, offset, .. }) => {
                    assert_eq!(file, *path, "bit {bit}");
                    assert!(offset as usize <= bit / 8, "offset {offset}, bit {bit}");
                }
                other => panic!("bit {bit} of {path:?}: {other:?}"),
            }
        }
    }
}

#[test]
fn flipped_bits_in_unused_space_lose_nothing() {
    let (disk, recovered) = written(1 << 20);
    let path = &files(&disk)[0];
    let used = length(&disk, path);
    disk.corrupt(path, |bytes| bytes.resize(used + 2000, 0));
    let mut opened = 0;
    for at in used..used + 2000 {
        let damaged = disk.crash(Tear::Everything);
        damaged.corrupt(path, |bytes| bytes[at] ^= 0x10);
        // In the sector of the last record, a flip can be reported as corruption.
        if let Ok((_wal, found)) = open(&damaged, 1 << 20) {
            assert_eq!(found, recovered, "byte {at}");
            opened += 1;
        }
    }
    assert!(opened > 1000, "{opened}");
}

#[test]
fn any_set_of_missing_files_is_reported() {
    let (disk, _) = written(SHORT_SEGMENT);
    // The newest segments contain only votes, so no gap between indexes reveals the loss.
    let (wal, _) = open(&disk, SHORT_SEGMENT).unwrap();
    let segments_before = files(&disk).len();
    while files(&disk).len() < segments_before + 2 {
        vote(&wal, "me").unwrap();
    }
    wal.close();

    let names = disk.list(Path::new(DIR)).unwrap();
    let every_file = (1_u32 << names.len()) - 1;
    for set in 1..every_file {
        let damaged = disk.crash(Tear::Everything);
        for (nth, name) in names.iter().enumerate() {
            if set & (1 << nth) != 0 {
                damaged.remove(&Path::new(DIR).join(name)).unwrap();
            }
        }
        let left = damaged.list(Path::new(DIR)).unwrap();
        // A failed attempt must not hide the loss from the next attempt.
        for _ in 0..2 {
            let opened = open(&damaged, SHORT_SEGMENT).map(|(_, recovered)| recovered);
            let is_reported = opened
                .as_ref()
                .is_err_and(|it| it.to_string().contains("missing"));
            assert!(is_reported, "with only {left:?}: {opened:?}");
        }
    }
}

#[test]
fn log_that_must_exist_is_not_created() {
    let disk = FaultDisk::new();
    let options = Options {
        create_if_missing: false,
        ..small(SHORT_SEGMENT)
    };
    let opened = Wal::open(
        Arc::new(disk.clone()),
        Path::new(DIR),
        options,
        Poison::new(),
    );
    assert!(matches!(opened, Err(WalError::NoLog { .. })), "{opened:?}");
    assert_eq!(disk.history(), []);
}

#[test]
fn marker_from_an_earlier_copy_does_not_hide_a_loss() {
    let (disk, _) = written(SHORT_SEGMENT);
    let dir = Path::new(DIR);
    // The marker sorts after the segments.
    let marker = disk.list(dir).unwrap().pop().unwrap();
    let older = format!("newest-{:020}-{:016x}", 1, 0);
    disk.create(&dir.join(older)).unwrap();
    open(&disk, SHORT_SEGMENT).unwrap().0.close();

    disk.remove(files(&disk).last().unwrap()).unwrap();
    disk.remove(&dir.join(marker)).unwrap();
    let opened = open(&disk, SHORT_SEGMENT);
    let is_reported = matches!(opened, Err(WalError::MissingMarker { .. }));
    assert!(is_reported, "{opened:?}");
}

#[test]
fn marker_that_is_deleted_while_the_log_is_open_is_recreated() {
    let at_rollover = |wal: &Wal| append(wal, 17..40).unwrap();
    for repair in [at_rollover, Wal::close] {
        let (disk, _) = written(SHORT_SEGMENT);
        let (wal, _) = open(&disk, SHORT_SEGMENT).unwrap();
        let dir = Path::new(DIR);
        let marker = dir.join(disk.list(dir).unwrap().pop().unwrap());
        assert!(length(&disk, &marker) > 0, "scripts delete empty files");
        disk.remove(&marker).unwrap();
        disk.sync_dir(dir).unwrap();

        repair(&wal);
        open(&disk.crash(Tear::Nothing), SHORT_SEGMENT).unwrap();
    }
}

#[test]
fn recreated_marker_does_not_hide_the_loss_of_a_segment() {
    let (disk, _) = written(SHORT_SEGMENT);
    let (wal, _) = open(&disk, SHORT_SEGMENT).unwrap();
    let dir = Path::new(DIR);
    // Delete the last segment and the marker, which sorts after it.
    for name in disk.list(dir).unwrap().iter().rev().take(2) {
        disk.remove(&dir.join(name)).unwrap();
    }
    wal.close();

    let opened = open(&disk, SHORT_SEGMENT);
    let is_reported = matches!(opened, Err(WalError::MissingSegment { .. }));
    assert!(is_reported, "{opened:?}");
}

#[test]
fn newest_segment_from_a_backup_is_refused_until_it_is_adopted() {
    let (disk, _) = written(1 << 20);
    let segment = &files(&disk)[0];
    let backup = read_all(&*disk.open(segment).unwrap()).unwrap();
    append(&open(&disk, 1 << 20).unwrap().0, 17..18).unwrap();
    disk.remove(segment).unwrap();
    disk.create(segment).unwrap().write_at(&backup, 0).unwrap();

    let opened = open(&disk, 1 << 20);
    assert!(matches!(opened, Err(WalError::Copied { .. })), "{opened:?}");

    let salvaged = ReadOnlyLog::open(&disk, Path::new(DIR), 0).unwrap();
    assert!(salvaged.lost_end.is_some());

    let options = Options {
        adopt_copy: true,
        ..small(1 << 20)
    };
    Wal::open(
        Arc::new(disk.clone()),
        Path::new(DIR),
        options,
        Poison::new(),
    )
    .unwrap();
    assert_eq!(open(&disk, 1 << 20).unwrap().1.entries, 0..17);
}

#[test]
fn marker_from_a_backup_does_not_hide_the_loss_of_newer_segments() {
    let (disk, _) = written(SHORT_SEGMENT);
    let dir = Path::new(DIR);
    let backup = disk.list(dir).unwrap();
    append(&open(&disk, SHORT_SEGMENT).unwrap().0, 17..40).unwrap();
    for name in disk.list(dir).unwrap() {
        if !backup.contains(&name) {
            disk.remove(&dir.join(name)).unwrap();
        }
    }
    disk.create(&dir.join(backup.last().unwrap())).unwrap();

    let opened = open(&disk, SHORT_SEGMENT);
    assert!(matches!(opened, Err(WalError::Copied { .. })), "{opened:?}");
}

#[test]
fn read_only_log_returns_the_entries_up_to_the_first_gap() {
    let disk = FaultDisk::new();
    let (wal, _) = open(&disk, 100).unwrap();
    for first in [0, 10, 20] {
        append(&wal, first..first + 10).unwrap();
    }
    wal.close();

    // Each case lists the segment to delete, the first index that is needed, the expected entries,
    // and whether `lost_end` must be set.
    for (missing, from, entries, is_lost) in [
        (0, 0, 0..0, true),
        (0, 15, 10..30, false),
        (1, 5, 0..10, true),
        (1, 20, 20..30, false),
        (2, 0, 0..20, true),
    ] {
        let damaged = disk.crash(Tear::Everything);
        damaged.remove(&files(&disk)[missing]).unwrap();
        let log = ReadOnlyLog::open(&damaged, Path::new(DIR), from).unwrap();
        let found = (log.entries(), log.lost_end.is_some());
        assert_eq!(found, (entries, is_lost), "without segment {missing}");
    }
}

#[test]
fn reading_a_corrupt_entry_is_an_error() {
    let (disk, _) = written(1 << 20);
    let (wal, _) = open(&disk, 1 << 20).unwrap();
    let path = &files(&disk)[0];
    let at = length(&disk, path) / 2;
    disk.corrupt(path, |bytes| bytes[at] ^= 1);
    let error = wal.read(0..17).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    assert!(error.to_string().contains(".wal"), "{error}");
}

#[test]
fn full_disk_stops_the_log_and_keeps_acknowledged_entries() {
    for room in 0..400 {
        let disk = FaultDisk::new();
        let poison = Poison::new();
        let open = |disk: &FaultDisk, poison: &Poison| {
            Wal::open(
                Arc::new(disk.clone()),
                Path::new(DIR),
                small(200),
                poison.clone(),
            )
        };
        let (wal, _) = open(&disk, &poison).unwrap();
        append(&wal, 0..3).unwrap();

        disk.limit_capacity(Some(disk.used_bytes() + room));
        let mut safe = 3;
        while append(&wal, safe..safe + 1).is_ok() {
            safe += 1;
        }

        let fault = poison
            .watch()
            .borrow()
            .clone()
            .expect("the fault is reported");
        assert!(fault.error.contains("full"), "{fault}");
        assert!(vote(&wal, "me").is_err());
        assert!(wal.purge_up_to(0, Bytes::new()).is_err());
        assert!(wal.save_committed(Bytes::new()).is_err());
        wal.close();

        // Even while the disk is still full, a restart must not report the log as corrupt.
        if let Err(error) = open(&disk, &Poison::new()) {
            assert!(error.to_string().contains("full"), "room {room}: {error}");
        }
        disk.limit_capacity(None);
        let (wal, recovered) = open(&disk, &Poison::new()).unwrap();
        assert!(recovered.entries.end >= safe, "room {room}: {recovered:?}");
        assert_eq!(wal.read(0..safe).unwrap(), entries(0..safe));
    }
}

#[test]
fn nothing_is_acknowledged_after_a_failed_sync() {
    for good in 0..6 {
        let disk = FaultDisk::new();
        let (wal, _) = open(&disk, 200).unwrap();
        disk.fail_sync_after(good);
        let mut safe = 0;
        while append(&wal, safe..safe + 2).is_ok() {
            safe += 2;
        }
        let syncs = disk.syncs();
        for _ in 0..5 {
            assert!(append(&wal, wal.entries().end..wal.entries().end + 1).is_err());
            assert!(vote(&wal, "me").is_err());
        }
        wal.close();
        assert_eq!(disk.syncs(), syncs, "nothing is synced after a failure");
        let (wal, recovered) = open(&disk.crash(Tear::Nothing), 200).unwrap();
        assert_eq!(recovered.entries, 0..safe, "{good} good syncs");
        assert_eq!(wal.read(0..safe).unwrap(), entries(0..safe));
    }
}

#[test]
fn failure_is_reported_to_all_queued_requests() {
    let disk = FaultDisk::new();
    let (wal, _) = open(&disk, 4096).unwrap();
    disk.fail_writes_after(0);
    let (send, receive) = channel();
    let mut queued = 0;
    for index in 0..50 {
        let send = send.clone();
        let done: Callback = Box::new(move |result| send.send(result).unwrap());
        match wal.append(index, vec![entry(index)], done) {
            Ok(()) => queued += 1,
            Err(_) => break,
        }
    }
    drop(send);
    let results: Vec<_> = receive.iter().collect();
    assert!(queued > 0);
    assert_eq!(results.len(), queued);
    assert!(results.iter().all(Result::is_err));
}

#[test]
fn filled_segment_that_became_shorter_is_corrupt() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options {
        segment_bytes: 1 << 20,
        ..Options::default()
    };
    let open = || {
        let disk = Arc::new(crate::storage::disk::RealDisk);
        Wal::open(disk, dir.path(), options, Poison::new())
    };
    let second = crate::storage::wal::segment::path(dir.path(), 2);

    let (wal, _) = open().unwrap();
    let mut next = 0;
    while !second.exists() {
        append(&wal, next..next + 1).unwrap();
        next += 1;
    }
    append(&wal, next..next + 5).unwrap();
    wal.close();

    let whole = std::fs::read(&second).unwrap();
    assert_eq!(whole.len(), 1 << 20, "it was a spare segment");
    let used = whole.iter().rposition(|byte| *byte != 0).unwrap() + 1;

    // Truncate the file in the header, within and between records, and in the unused space.
    for length in (0..used + 20).chain([whole.len() - 1]) {
        std::fs::write(&second, &whole[..length]).unwrap();
        match open() {
            Err(WalError::Corrupt { file, .. }) => assert_eq!(file, second),
            other => panic!("cut to {length} of {used} bytes: {other:?}"),
        }
    }

    std::fs::write(&second, &whole).unwrap();
    let (wal, recovered) = open().unwrap();
    assert_eq!(recovered.entries, 0..next + 5);
    wal.close();
}

#[test]
fn entries_found_after_a_failed_sync_are_made_durable() {
    let disk = FaultDisk::new();
    let (wal, _) = open(&disk, 4096).unwrap();
    append(&wal, 0..3).unwrap();
    disk.fail_sync_after(0);
    append(&wal, 3..5).unwrap_err();
    drop(wal);
    // The process has exited, but the bytes are still in the kernel's page cache.
    let (wal, recovered) = open(&disk, 4096).unwrap();
    assert_eq!(recovered.entries, 0..5);
    drop(wal);
    let (_, recovered) = open(&disk.crash(Tear::Nothing), 4096).unwrap();
    assert_eq!(recovered.entries, 0..5);
}
