//! Tests the log without disk faults. Most tests use 256-byte segments to spread the entries over
//! many files, or 4096-byte segments to keep them in one file.

use super::*;
use crate::storage::disk::Disk;

#[test]
fn empty_log_can_be_opened_twice() {
    let disk = FaultDisk::new();
    for _ in 0..2 {
        let (wal, recovered) = open(&disk, 4096).unwrap();
        assert_eq!(recovered, RecoveredLog::default());
        assert_eq!(wal.entries(), 0..0);
        wal.close();
    }
}

#[test]
fn entries_are_read_from_memory_from_files_and_after_a_restart() {
    let disk = FaultDisk::new();
    let (wal, _) = open(&disk, 256).unwrap();
    for index in 0..40 {
        append(&wal, index..index + 1).unwrap();
    }
    append(&wal, 40..60).unwrap();
    vote(&wal, "me").unwrap();
    wal.save_committed(Bytes::from_static(b"c59")).unwrap();
    assert_eq!(wal.read(0..60).unwrap(), entries(0..60));
    assert_eq!(wal.read(17..18).unwrap(), entries(17..18));
    wal.close();
    assert!(wal.append(60, entries(60..61), Box::new(|_| ())).is_err());

    let (wal, recovered) = open(&disk, 256).unwrap();
    assert_eq!(recovered.entries, 0..60);
    assert_eq!(recovered.vote.unwrap(), "me");
    assert_eq!(recovered.committed.unwrap(), "c59");
    assert_eq!(wal.read(0..60).unwrap(), entries(0..60));
    let first = wal.locate(10..60, 0).unwrap();
    assert_eq!(first().unwrap(), entries(10..11));
}

#[test]
fn log_can_be_read_without_changing_it() {
    let disk = FaultDisk::new();
    let missing = ReadOnlyLog::open(&disk, Path::new(DIR), 0).unwrap();
    assert!(missing.lost_end.is_some());
    assert!(disk.history().is_empty());
    let (wal, _) = open(&disk, 1 << 20).unwrap();
    append(&wal, 0..10).unwrap();
    wal.purge_up_to(2, Bytes::new()).unwrap();
    wal.close();
    // Add a torn batch and a spare file. `Wal::open` would start a new segment and delete the spare
    // file, but `ReadOnlyLog` must do neither.
    let segment = Path::new(DIR).join("00000000000000000001.wal");
    disk.corrupt(&segment, |bytes| bytes.extend([1; 5]));
    disk.create(&Path::new(DIR).join("spare.new")).unwrap();
    let before = disk.history();
    let log = ReadOnlyLog::open(&disk, Path::new(DIR), 3).unwrap();
    let read = log.entries().map(|index| log.read(index).unwrap());
    assert_eq!(read.collect::<Vec<_>>(), entries(3..10));
    assert_eq!(disk.history(), before);
}

#[test]
fn reading_a_missing_entry_is_an_error() {
    let disk = FaultDisk::new();
    let (wal, _) = open(&disk, 4096).unwrap();
    append(&wal, 0..10).unwrap();
    wal.purge_up_to(2, Bytes::new()).unwrap();
    assert_eq!(wal.read(3..10).unwrap(), entries(3..10));
    for range in [2..4, 9..11, 10..11] {
        let error = wal.read(range).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }
    assert_eq!(wal.read(5..5).unwrap(), Vec::<Bytes>::new());
}

#[test]
fn append_with_a_gap_or_an_overlap_is_refused() {
    let disk = FaultDisk::new();
    let (wal, _) = open(&disk, 4096).unwrap();
    append(&wal, 0..3).unwrap();
    for first in [0, 2, 4] {
        let error = append(&wal, first..first + 1).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidInput, "{first}");
    }
    append(&wal, 3..4).unwrap();
    assert_eq!(wal.read(0..4).unwrap(), entries(0..4));
}

#[test]
fn new_log_may_begin_at_any_index() {
    let disk = FaultDisk::new();
    let (wal, _) = open(&disk, 4096).unwrap();
    append(&wal, 7..9).unwrap();
    wal.close();
    let (wal, recovered) = open(&disk, 4096).unwrap();
    assert_eq!(recovered.entries, 7..9);
    append(&wal, 9..10).unwrap();
    assert_eq!(wal.read(7..10).unwrap(), entries(7..10));
}

#[test]
fn truncated_entries_stay_replaced_after_a_restart() {
    let disk = FaultDisk::new();
    let (wal, _) = open(&disk, 256).unwrap();
    append(&wal, 0..20).unwrap();
    truncate(&wal, Some(4)).unwrap();
    assert_eq!(wal.entries(), 0..5);
    let (done, receive) = callback();
    wal.append(5, vec![Bytes::from_static(b"another"); 20], done)
        .unwrap();
    wait(&receive).unwrap();
    wal.close();
    let (wal, recovered) = open(&disk, 256).unwrap();
    assert_eq!(recovered.entries, 0..25);
    assert_eq!(wal.read(3..5).unwrap(), entries(3..5));
    assert_eq!(wal.read(5..6).unwrap(), ["another"]);
    truncate(&wal, None).unwrap();
    assert_eq!(wal.entries(), 0..0);
    wal.close();
    assert_eq!(open(&disk, 256).unwrap().1.entries, 0..0);
}

#[test]
fn purge_deletes_segments_and_keeps_the_vote() {
    let disk = FaultDisk::new();
    let (wal, _) = open(&disk, 256).unwrap();
    vote(&wal, "me").unwrap();
    for index in 0..100 {
        append(&wal, index..index + 1).unwrap();
    }
    let before = disk.used_bytes();
    wal.purge_up_to(95, Bytes::from_static(b"p95")).unwrap();
    assert_eq!(wal.entries(), 96..100);
    append(&wal, 100..101).unwrap();
    assert!(
        disk.used_bytes() < before / 4,
        "{} of {before}",
        disk.used_bytes()
    );
    wal.close();
    let (wal, recovered) = open(&disk, 256).unwrap();
    assert_eq!(recovered.entries, 96..101);
    assert_eq!(recovered.vote.unwrap(), "me");
    assert_eq!(recovered.purged.unwrap(), (95, Bytes::from_static(b"p95")));
    assert_eq!(wal.read(96..101).unwrap(), entries(96..101));
}

#[test]
fn log_continues_after_a_purge_beyond_its_end() {
    let disk = FaultDisk::new();
    let (wal, _) = open(&disk, 256).unwrap();
    append(&wal, 0..20).unwrap();
    wal.purge_up_to(500, Bytes::from_static(b"p500")).unwrap();
    assert_eq!(wal.entries(), 501..501);
    append(&wal, 501..503).unwrap();
    // Purging up to a lower index has no effect.
    wal.purge_up_to(3, Bytes::from_static(b"old")).unwrap();
    wal.close();
    let (wal, recovered) = open(&disk, 256).unwrap();
    assert_eq!(recovered.entries, 501..503);
    assert_eq!(recovered.purged.unwrap().1, "p500");
    assert_eq!(wal.read(501..503).unwrap(), entries(501..503));
}

#[test]
fn purges_without_effect_do_not_fill_the_queue() {
    let disk = Arc::new(FaultDisk::new());
    let options = Options {
        queue_bytes_max: 0,
        ..small(4096)
    };
    let (wal, _) = Wal::open(disk, Path::new(DIR), options, Poison::new()).unwrap();
    wal.purge_up_to(5, Bytes::new()).unwrap();
    vote(&wal, "me").unwrap();
    // The queue is empty now, and this adds nothing to it.
    wal.purge_up_to(3, Bytes::from_static(b"old")).unwrap();
    let (send, receive) = channel();
    std::thread::spawn(move || send.send(append(&wal, 6..7)));
    wait(&receive).unwrap();
}

#[test]
fn callbacks_run_in_the_order_of_the_calls() {
    let disk = FaultDisk::new();
    let (wal, _) = open(&disk, 4096).unwrap();
    let (send, receive) = channel();
    for index in 0..200 {
        let send = send.clone();
        let done: Callback = Box::new(move |result| send.send((index, result.is_ok())).unwrap());
        if index % 7 == 0 {
            wal.save_vote(entry(index), done).unwrap();
        } else {
            let first = wal.entries().end;
            wal.append(first, vec![entry(index)], done).unwrap();
        }
    }
    drop(send);
    wal.close();
    let results: Vec<_> = receive.iter().collect();
    assert_eq!(
        results,
        (0..200).map(|index| (index, true)).collect::<Vec<_>>()
    );
}

#[test]
fn batch_longer_than_a_segment_is_stored() {
    let disk = FaultDisk::new();
    let (wal, _) = open(&disk, 256).unwrap();
    let long = Bytes::from(vec![7; 5000]);
    let (done, receive) = callback();
    wal.append(0, vec![long.clone(), long.clone()], done)
        .unwrap();
    wait(&receive).unwrap();
    append(&wal, 2..3).unwrap();
    wal.close();
    let (wal, _) = open(&disk, 256).unwrap();
    assert_eq!(wal.read(0..3).unwrap(), [long.clone(), long, entry(2)]);
}

#[test]
fn too_long_entry_is_refused() {
    let (wal, _) = open(&FaultDisk::new(), 256).unwrap();
    let entry = Bytes::from(vec![0; super::super::ENTRY_BYTES_MAX + 1]);
    let error = wal.append(0, vec![entry], callback().0).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
}

#[test]
fn log_with_spare_segments_is_stored_on_a_real_disk() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options {
        segment_bytes: 64 << 10,
        cache_bytes: 1 << 10,
        ..Options::default()
    };
    let open = || {
        let disk = Arc::new(crate::storage::disk::RealDisk);
        Wal::open(disk, &dir.path().join("deep/wal"), options, Poison::new()).unwrap()
    };
    let (wal, _) = open();
    for batch in 0..20 {
        append(&wal, batch * 1000..(batch + 1) * 1000).unwrap();
    }
    wal.purge_up_to(9_999, Bytes::new()).unwrap();
    vote(&wal, "me").unwrap();
    wal.close();
    let (wal, recovered) = open();
    assert_eq!(recovered.entries, 10_000..20_000);
    assert_eq!(wal.read(10_000..20_000).unwrap(), entries(10_000..20_000));
}

#[test]
fn spare_segment_replaces_an_unfilled_one() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options {
        segment_bytes: 1 << 20,
        ..Options::default()
    };
    let disk = Arc::new(crate::storage::disk::RealDisk);
    let (wal, _) = Wal::open(disk, dir.path(), options, Poison::new()).unwrap();

    let lengths = || -> Vec<u64> {
        let files = std::fs::read_dir(dir.path())
            .unwrap()
            .map(|entry| entry.unwrap().path());
        let mut segments: Vec<_> = files
            .filter(|path| path.extension().is_some_and(|it| it == "wal"))
            .collect();
        segments.sort();
        segments
            .iter()
            .map(|path| std::fs::metadata(path).unwrap().len())
            .collect()
    };

    append(&wal, 0..1).unwrap();
    assert_eq!(lengths().len(), 1);

    // The segment is now long enough that the writer requests a spare segment.
    append(&wal, 1..10_000).unwrap();
    let mut next = 10_000;
    while lengths().len() == 1 {
        assert!(
            next < 40_000,
            "there is still no spare after a whole segment"
        );
        append(&wal, next..next + 1).unwrap();
        next += 1;
        // With fast fsyncs, the loop could otherwise fill the segment while the maintenance thread
        // is not scheduled.
        std::thread::sleep(std::time::Duration::from_millis(1));
    }

    let lengths = lengths();
    assert!(lengths[0] < 1 << 20, "{lengths:?}");
    assert_eq!(lengths[1], 1 << 20);
    assert_eq!(wal.read(0..next).unwrap(), entries(0..next));
}

#[test]
fn panic_in_a_callback_fails_all_requests() {
    let disk = FaultDisk::new();
    let (wal, _) = open(&disk, 4096).unwrap();
    append(&wal, 0..1).unwrap();
    wal.append(
        1,
        entries(1..2),
        Box::new(|_| panic!("a bug of the caller")),
    )
    .unwrap();
    // The callback runs on another thread, so the log can accept more entries before the panic.
    let mut next = 2;
    while try_append(&wal, next) {
        next += 1;
    }
    assert!(
        vote(&wal, "me")
            .unwrap_err()
            .to_string()
            .contains("panicked")
    );
    wal.close();
    let (_, recovered) = open(&disk, 4096).unwrap();
    assert!(recovered.entries.end >= 2);
}

/// Appends one entry. Returns `false` if the append was rejected or did not complete successfully.
fn try_append(wal: &Wal, index: u64) -> bool {
    let (done, receive) = callback();
    wal.append(index, entries(index..index + 1), done).is_ok()
        && matches!(receive.recv(), Ok(Ok(())))
}

#[test]
fn log_without_a_thread_writes_only_when_turn_is_called() {
    let disk = FaultDisk::new();
    let options = Options {
        write_mode: WriteMode::Manual,
        ..small(4096)
    };
    let (wal, _) = Wal::open(
        Arc::new(disk.clone()),
        Path::new(DIR),
        options,
        Poison::new(),
    )
    .unwrap();

    let syncs_before = disk.syncs();
    let (done, appended) = callback();
    wal.append(0, entries(0..3), done).unwrap();
    let (done, voted) = callback();
    wal.save_vote(Bytes::from_static(b"me"), done).unwrap();
    assert!(appended.try_recv().is_err());
    assert_eq!(disk.syncs(), syncs_before);

    wal.write_batch();
    assert!(appended.try_recv().unwrap().is_ok());
    assert!(voted.try_recv().unwrap().is_ok());
    assert_eq!(
        disk.syncs(),
        syncs_before + 1,
        "all queued requests are one batch"
    );

    wal.append(3, entries(3..4), Box::new(|_| ())).unwrap();
    wal.close();
    let (_, recovered) = open(&disk, 4096).unwrap();
    assert_eq!(recovered.entries, 0..4);
}
