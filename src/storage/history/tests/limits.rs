//! Tests which events are deleted when the history exceeds its limits.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

#[test]
fn old_events_are_deleted_by_number_and_by_age() {
    for options in [
        Options {
            events_max: 5_000,
            lock_events_max: 100_000,
            ..test_options()
        },
        Options {
            // This keeps 5,000 revisions, because `ended` uses 10 ms for each.
            age_ms_max: 50_000,
            lock_events_max: 100_000,
            ..test_options()
        },
    ] {
        let dir = tempfile::tempdir().unwrap();
        let history = open(&dir, options);
        for step in 0..40 {
            record(&history, step * 500, (step + 1) * 500);
            write_row(&history);
        }

        let page = history.since(0, usize::MAX).unwrap();
        let known = revisions(&page);
        // The history deletes only whole rows, so the number is not exact.
        assert!((3_500..=6_000).contains(&known.len()), "{}", known.len());
        assert_eq!(known, (known[0]..=20_000).collect::<Vec<_>>());
        assert_eq!(page.missing, [gap(0, known[0] - 1)]);

        let of_a = revisions(&history.of_lock(&lock("a"), 0, usize::MAX).unwrap());
        assert!(
            of_a[0] >= known[0] && of_a.len() > 1_100,
            "{} of a",
            of_a.len()
        );

        history.close();
        assert_eq!(
            revisions(&open(&dir, options).since(0, usize::MAX).unwrap()),
            known
        );
    }
}

#[test]
fn busy_lock_loses_old_events_and_quiet_locks_keep_theirs() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options {
        lock_events_max: 100,
        events_max: 2_000,
        ..test_options()
    };
    let history = open(&dir, options);

    for revision in 1..=12_000 {
        let name = if revision % 100 == 0 { "quiet" } else { "busy" };
        history.record(
            revision - 1,
            revision,
            Arc::new(vec![ended(revision, name)]),
        );
        // Rows have different lengths, as if there were pauses between some of the events.
        if revision % 100 == 0 || revision % 331 == 0 {
            write_row(&history);
        }
    }

    let check = |history: &History| {
        // The quiet lock had 120 events. The newest 100 are always kept.
        let quiet = history.of_lock(&lock("quiet"), 2_000, usize::MAX).unwrap();
        let every_hundredth: Vec<u64> = (21..=120).map(|nth| nth * 100).collect();
        assert_eq!(revisions(&quiet), every_hundredth);

        let busy = history.of_lock(&lock("busy"), 0, usize::MAX).unwrap();
        let known = revisions(&busy);
        assert!((100..=2_000).contains(&known.len()), "{}", known.len());
        let whole: Vec<u64> = (known[0]..=12_000)
            .filter(|revision| revision % 100 != 0)
            .collect();
        assert_eq!(known, whole, "the newest of a busy lock stay");
        // An event of the quiet lock may be between the last deleted one and the first known one.
        assert!(busy.missing[0].up_to + 2 >= known[0], "{:?}", busy.missing);

        let all = history.since(0, usize::MAX).unwrap();
        let with_tolerance = options.events_max as usize / 8 * 9;
        assert!(all.events.len() <= with_tolerance, "{}", all.events.len());
        assert!(all.missing[0].up_to + 2 >= known[0], "{:?}", all.missing);
    };

    check(&history);
    history.close();
    check(&open(&dir, options));
}

/// The busy team uses thousands of locks, most of them only once, so only the group limit can
/// contain it.
#[test]
fn busy_team_loses_old_events_and_others_keep_theirs() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options {
        events_max: 2_000,
        ..test_options()
    };
    let history = open(&dir, options);
    for revision in 1..=12_000 {
        let event = match revision % 100 {
            0 => ended(revision, "quiet/lock"),
            1 => session_ended(revision),
            2..50 => ended(revision, "busy/lock"),
            _ => ended(revision, &format!("busy/{revision}")),
        };
        history.record(revision - 1, revision, Arc::new(vec![event]));
        if revision % 50 == 0 {
            write_row(&history);
        }
    }
    let quiet = history.of_lock(&lock("quiet/lock"), 0, usize::MAX).unwrap();
    let all: Vec<u64> = (1..=120).map(|nth| nth * 100).collect();
    assert_eq!(revisions(&quiet), all);
    assert_eq!(quiet.missing, []);
    for deleted in ["busy/lock", "busy/50"] {
        let page = history.of_lock(&lock(deleted), 0, usize::MAX).unwrap();
        assert_eq!(page.missing.len(), 1, "{deleted}");
    }
}

/// Each row also has an event of a lock that exceeds its own limit. So compaction rewrites many
/// rows in which it finds little to delete.
#[test]
fn long_flood_of_one_team_neither_displaces_others_nor_leaves_empty_rows() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options {
        events_max: 4_000,
        lock_events_max: 100,
        age_ms_max: u64::MAX,
        ..test_options()
    };
    let history = open(&dir, options);
    history.record(0, 1, Arc::new(vec![ended(1, "quiet/first")]));
    for revision in 2..=800 {
        let flood = (0..200).map(|nth| ended(revision, &format!("busy/{revision}/{nth}")));
        let events: Vec<_> = flood.chain([ended(revision, "quiet/often")]).collect();
        history.record(revision - 1, revision, Arc::new(events));
        write_row(&history);
    }
    history.close();
    let rows = database(&dir).scan_prefix(b"r").count();
    assert!(rows < 200, "{rows} rows");
    let first = open(&dir, options).of_lock(&lock("quiet/first"), 0, 10);
    assert_eq!(revisions(&first.unwrap()), [1]);
}

/// sled does not delete all the files in `blobs`, so the history must not create any.
#[test]
fn size_on_disk_is_bounded_however_long_the_rows_are() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options {
        events_max: 10_000,
        ..test_options()
    };
    let history = open(&dir, options);
    history.set_level(lockring_core::level::CURRENT);
    let mut rng = StdRng::seed_from_u64(1);
    let mut written = Vec::new();
    for revision in 1..=40 {
        // Random names do not compress. The last row is longer than a page may be.
        let count = if revision == 40 { 5_000 } else { 500 };
        let event = |_| ended(revision, &format!("{:x}", rng.random::<u128>()));
        written = (0..count).map(event).collect();
        history.record(revision - 1, revision, Arc::new(written.clone()));
        write_row(&history);
    }
    history.close();

    let blobs = std::fs::read_dir(dir.path().join("history/blobs")).unwrap();
    assert_eq!(blobs.count(), 0);
    assert_eq!(open(&dir, options).since(39, 1).unwrap().events, written);
}
