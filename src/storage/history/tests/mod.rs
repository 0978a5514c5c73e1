mod limits;
mod search;

use std::sync::atomic::AtomicUsize;

use lockring_core::{
    ClusterTime, EventData, Fence, LeaseEnd, LeaseTimes, Mode, Owner, SessionEndCause, SessionId,
    Ttl,
};

use super::*;

impl History {
    fn of_lock(
        &self,
        lock: &LockName,
        after: u64,
        limit: usize,
    ) -> Result<HistoryPage, HistoryError> {
        self.read(&Query {
            filter: Some(Filter::of_lock(lock)),
            cursor: Cursor::After(after),
            limit,
        })
    }

    fn before(
        &self,
        lock: Option<&LockName>,
        before: u64,
        limit: usize,
    ) -> Result<HistoryPage, HistoryError> {
        self.read(&Query {
            filter: lock.map(Filter::of_lock),
            cursor: Cursor::Before(before),
            limit,
        })
    }
}

fn test_options() -> Options {
    Options {
        events_max: 1_000_000,
        lock_events_max: 1_000,
        age_ms_max: 1_000_000,
        cache_bytes: 1 << 20,
        queue_max: 10_000,
    }
}

fn lock(name: &str) -> LockName {
    LockName::parse(name).unwrap()
}

/// Creates a `LeaseEnded` event for the lock `name`. Consecutive revisions are 10 ms apart.
fn ended(revision: u64, name: &str) -> Event {
    Event {
        revision,
        at: ClusterTime(revision * 10),
        wall_ms: 0,
        data: EventData::LeaseEnded {
            lock: lock(name),
            session: session(),
            owner: Owner::parse("a worker").unwrap(),
            mode: Mode::Exclusive,
            index: None,
            fence: Fence::claimed(revision),
            cause: LeaseEnd::Released,
            times: LeaseTimes {
                since: ClusterTime(0),
                ttl: Ttl::of_key(100),
                renewed: ClusterTime(0),
                outage: None,
            },
        },
    }
}

fn session() -> SessionId {
    SessionId::from_bits(7)
}

fn session_ended(revision: u64) -> Event {
    let data = EventData::SessionEnded {
        session: session(),
        cause: SessionEndCause::Closed,
        reason: None,
    };
    Event {
        revision,
        at: ClusterTime(revision * 10),
        wall_ms: 0,
        data,
    }
}

/// One event per revision, on the locks `a`, `b` and `c` in turn.
fn record(history: &History, after: u64, up_to: u64) {
    for revision in after + 1..=up_to {
        let name = ["a", "b", "c"][(revision % 3) as usize];
        history.record(
            revision - 1,
            revision,
            Arc::new(vec![ended(revision, name)]),
        );
    }
}

const fn gap(after: u64, up_to: u64) -> Gap {
    Gap { after, up_to }
}

fn revisions(page: &HistoryPage) -> Vec<u64> {
    page.events.iter().map(|event| event.revision).collect()
}

fn open(dir: &tempfile::TempDir, options: Options) -> History {
    History::open(&dir.path().join("history"), options).unwrap()
}

/// The sled database of a closed history.
fn database(dir: &tempfile::TempDir) -> sled::Db {
    store::open_when_unlocked(&dir.path().join("history"), test_options()).unwrap()
}

/// Writes the recorded events as a row, without making them durable. Every query does this first.
fn write_row(history: &History) {
    history.gaps().unwrap();
}

fn names(dir: &tempfile::TempDir) -> Vec<String> {
    let entries = std::fs::read_dir(dir.path()).unwrap();
    let mut names: Vec<String> = entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

#[test]
fn events_are_found_by_lock_and_by_revision() {
    let dir = tempfile::tempdir().unwrap();
    let history = open(&dir, test_options());
    record(&history, 0, 2000);
    let last = vec![session_ended(2001), ended(2001, "ab")];
    history.record(2000, 2001, Arc::new(last));

    let check = |history: &History| {
        let page = history.since(1500, 100).unwrap();
        assert_eq!(revisions(&page), (1501..=1600).collect::<Vec<_>>());
        assert_eq!(page.missing, []);

        let page = history.of_lock(&lock("b"), 1000, 5).unwrap();
        assert_eq!(revisions(&page), [1003, 1006, 1009, 1012, 1015]);
        assert_eq!(page.events[0], ended(1003, "b"));
        assert_eq!(
            revisions(&history.of_lock(&lock("ab"), 0, 5).unwrap()),
            [2001]
        );
        assert_eq!(
            revisions(&history.of_lock(&lock("d"), 0, 5).unwrap()),
            [0_u64; 0]
        );

        assert_eq!(
            revisions(&history.since(1999, 1000).unwrap()),
            [2000, 2001, 2001]
        );
        // Events of the same revision are not separated by the limit.
        assert_eq!(revisions(&history.since(2000, 1).unwrap()), [2001, 2001]);
        assert_eq!(revisions(&history.since(9999, 1).unwrap()), [0_u64; 0]);
    };
    check(&history);

    assert_eq!(history.sync().unwrap(), 2001);
    history.close();
    assert!(history.since(0, 1).is_err());
    check(&open(&dir, test_options()));
}

#[test]
fn replay_after_a_restart_adds_no_event_twice() {
    let dir = tempfile::tempdir().unwrap();
    let history = open(&dir, test_options());
    record(&history, 0, 700);
    history.close();
    let history = open(&dir, test_options());
    record(&history, 100, 900);
    // A record that begins with known revisions and ends with new ones.
    let events: Vec<Event> = (881..=950).map(|revision| ended(revision, "z")).collect();
    history.record(880, 950, Arc::new(events));
    let page = history.since(0, usize::MAX).unwrap();
    assert_eq!(revisions(&page), (1..=950).collect::<Vec<_>>());
    assert_eq!(page.missing, []);
    let of_z = revisions(&history.of_lock(&lock("z"), 0, 100).unwrap());
    assert_eq!(of_z.len(), 50);
}

/// sled releases its file lock some time after the database is closed. A quick restart must wait
/// for the lock instead of failing to open the history.
#[test]
fn open_waits_for_a_database_that_is_being_closed() {
    let dir = tempfile::tempdir().unwrap();
    let closing = database(&dir);
    // sled creates this directory right before it tries to lock its file.
    let blobs = dir.path().join("history/blobs");
    std::fs::remove_dir(&blobs).unwrap();
    let history = open(&dir, test_options());
    while !blobs.exists() {
        std::thread::yield_now();
    }
    record(&history, 0, 30);
    drop(closing);
    assert_eq!(revisions(&history.since(0, 99).unwrap()).len(), 30);
}

#[test]
fn unrecorded_revisions_are_reported_as_gaps() {
    let dir = tempfile::tempdir().unwrap();
    let history = open(&dir, test_options());
    record(&history, 0, 10);
    record(&history, 50, 60);
    history.record(90, 90, Arc::new(Vec::new()));
    let gaps = [gap(10, 50), gap(60, 90)];
    assert_eq!(history.gaps().unwrap(), gaps);
    history.close();
    let history = open(&dir, test_options());
    assert_eq!(history.gaps().unwrap(), gaps);
    assert_eq!(history.since(60, 10).unwrap().missing, gaps[1..]);
    assert_eq!(history.of_lock(&lock("a"), 90, 10).unwrap().missing, []);
}

/// Blocks the worker thread on a record of revision 1, until the returned sender is dropped.
fn block(history: &History) -> std::sync::mpsc::Sender<()> {
    struct Slow {
        gate: Mutex<std::sync::mpsc::Receiver<()>>,
        events: Vec<Event>,
    }
    impl AsRef<[Event]> for Slow {
        fn as_ref(&self) -> &[Event] {
            if std::thread::current().name() == Some("history") {
                // The gate opens when its sender is dropped, and stays open.
                assert!(self.gate.lock().recv().is_err());
            }
            &self.events
        }
    }

    let (open_gate, gate) = std::sync::mpsc::channel();
    let slow = Arc::new(Slow {
        gate: Mutex::new(gate),
        events: vec![ended(1, "a")],
    });
    history.record(0, 1, Arc::clone(&slow) as Events);
    // Wait until the worker has received this record and is blocked on it.
    while slow.gate.try_lock().is_some() {
        std::thread::yield_now();
    }
    open_gate
}

#[test]
fn few_records_with_many_events_fill_the_queue() {
    let dir = tempfile::tempdir().unwrap();
    let history = open(&dir, test_options());
    let open_gate = block(&history);
    for revision in 2..10 {
        let events = vec![session_ended(revision); QUEUED_EVENTS_MAX / 2];
        history.record(revision - 1, revision, Arc::new(events));
    }
    drop(open_gate);
    assert_eq!(history.gaps().unwrap(), [gap(3, 9)]);
    record(&history, 9, 10);
    assert_eq!(revisions(&history.since(9, 10).unwrap()), [10]);
}

#[test]
fn full_queue_causes_a_gap_and_does_not_block() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options {
        queue_max: 4,
        ..test_options()
    };
    let history = open(&dir, options);
    let open_gate = block(&history);
    record(&history, 1, 1000);
    drop(open_gate);
    let page = history.since(0, usize::MAX).unwrap();
    let known = revisions(&page);
    // The worker holds the first record, and the queue holds up to four more.
    assert!(known.len() <= 5, "{known:?}");
    let last = *known.last().unwrap();
    assert_eq!(known, (1..=last).collect::<Vec<_>>());
    assert_eq!(page.missing, [gap(last, 1000)]);
    record(&history, 1000, 1001);
    history.close();
    let history = open(&dir, test_options());
    assert_eq!(history.gaps().unwrap(), [gap(last, 1000)]);
}

#[test]
fn small_rows_are_merged() {
    let dir = tempfile::tempdir().unwrap();
    let history = open(&dir, test_options());
    for revision in 1..=256 {
        record(&history, revision - 1, revision);
        write_row(&history);
    }
    history.close();
    let database = database(&dir);
    let rows = database.scan_prefix(b"r").count();
    assert!(rows <= 10, "{rows} rows");
    assert_eq!(database.scan_prefix(b"i").count(), rows);
    drop(database);
    let history = open(&dir, test_options());
    assert_eq!(
        revisions(&history.since(0, 9999).unwrap()),
        (1..=256).collect::<Vec<_>>()
    );
}

/// Every returned event is correct, and every lost one is in a reported gap.
#[test]
fn damaged_database_reports_lost_events_as_missing() {
    let whole = tempfile::tempdir().unwrap();
    let history = open(&whole, test_options());
    for step in 0..20 {
        record(&history, step * 500, (step + 1) * 500);
        history.sync().unwrap();
    }
    history.close();
    let database = std::fs::read(whole.path().join("history/db")).unwrap();
    let conf = std::fs::read(whole.path().join("history/conf")).unwrap();

    let mut emptied = 0;
    for nth in 0..24 {
        let dir = tempfile::tempdir().unwrap();
        let history_dir = dir.path().join("history");
        std::fs::create_dir(&history_dir).unwrap();
        let mut damaged = database.clone();
        let at = database.len() * (nth / 3) / 8;
        match nth % 3 {
            0 => damaged[at] ^= 4,
            1 => {
                for byte in damaged[at..].iter_mut().take(4096) {
                    *byte = 0xEE;
                }
            }
            _ => damaged.truncate(at),
        }
        std::fs::write(history_dir.join("db"), damaged).unwrap();
        std::fs::write(history_dir.join("conf"), &conf).unwrap();

        // Corruption that is detected after opening stops the history. The next start then uses an
        // empty database.
        let mut starts = 0;
        let (history, page) = loop {
            starts += 1;
            let history = open(&dir, test_options());
            history.record(10_000, 10_001, Arc::new(vec![ended(10_001, "d")]));
            match history.since(0, usize::MAX) {
                Ok(page) => break (history, page),
                Err(error) => {
                    assert!(starts < 2, "damage {nth}: {error}");
                    assert!(!matches!(error.0, StopReason::Closed), "damage {nth}");
                }
            }
        };

        let known = revisions(&page);
        if known == [10_001] {
            emptied += 1;
        }
        for revision in 1..=10_001_u64 {
            let missing = page
                .missing
                .iter()
                .any(|gap| (gap.after + 1..=gap.up_to).contains(&revision));
            let there = known.binary_search(&revision);
            assert!(
                there.is_ok() || missing,
                "damage {nth}: {revision} is lost, but not in a gap"
            );
            if let Ok(at) = there {
                let name = ["a", "b", "c"][(revision % 3) as usize];
                let name = if revision == 10_001 { "d" } else { name };
                assert_eq!(page.events[at], ended(revision, name), "damage {nth}");
            }
        }
        history.close();
    }

    assert!(emptied > 0, "no damage made the database unreadable");
}

#[test]
fn unreadable_databases_are_set_aside_and_the_newest_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    for round in 1..=5 {
        let history = open(&dir, test_options());
        record(&history, 0, 30);
        history.close();
        let database = database(&dir);
        // An unknown format version.
        database.insert("mformat", &[9]).unwrap();
        drop(database);
        let history = open(&dir, test_options());
        history.record(30, 31, Arc::new(vec![ended(31, "a")]));
        let page = history.since(0, 10).unwrap();
        assert_eq!(revisions(&page), [31]);
        assert_eq!(page.missing, [gap(0, 30)]);
        history.close();
        std::fs::remove_dir_all(dir.path().join("history")).unwrap();
        let kept = names(&dir);
        assert_eq!(kept.last().unwrap(), &format!("history.damaged-{round}"));
        assert_eq!(kept.len(), round.min(3), "{kept:?}");
    }
}

fn until_up(history: &History, repair: impl Fn()) {
    while !history.is_up() {
        repair();
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn sync_reports_its_failure_although_the_history_has_started_again() {
    /// A record that makes the history fail when the worker writes it, which is the third call of
    /// `as_ref`.
    struct Failing {
        shared: Arc<Shared>,
        uses: AtomicUsize,
    }
    impl AsRef<[Event]> for Failing {
        fn as_ref(&self) -> &[Event] {
            if self.uses.fetch_add(1, Relaxed) == 2 {
                self.shared.fail(error::StoreError::Format("a test"));
            }
            &[]
        }
    }

    let dir = tempfile::tempdir().unwrap();
    let history = open(&dir, test_options());
    let blocked = block(&history);
    let failing = Failing {
        shared: Arc::clone(&history.shared),
        uses: AtomicUsize::new(0),
    };
    history.record(1, 2, Arc::new(failing));
    let (done, synced) = sync_channel(1);
    history.jobs.send(Job::Sync(done)).unwrap();
    drop(blocked);
    history.run_job(Job::Write).unwrap();
    until_up(&history, || ());
    assert!(synced.recv().unwrap().is_err());
}

#[test]
fn corrupt_database_is_set_aside_despite_a_later_failure() {
    let dir = tempfile::tempdir().unwrap();
    let history = open(&dir, test_options());
    history.gaps().expect("the database has been opened");
    let blocked = block(&history);
    let corrupt = error::StoreError::Format("a test");
    let first = history.shared.fail(corrupt);
    let second = history.shared.fail_unresponsive();
    assert_eq!(second.to_string(), first.to_string());
    drop(blocked);
    until_up(&history, || ());
    history.close();
    assert_eq!(names(&dir), ["history", "history.damaged-1"]);
}

#[test]
fn database_that_makes_sled_panic_is_set_aside() {
    const SEGMENT_BYTES: usize = 512 << 10;
    let dir = tempfile::tempdir().unwrap();
    let history = open(&dir, test_options());
    record(&history, 0, 30);
    history.close();
    // sled panics if two segments have the same number.
    let path = dir.path().join("history/db");
    let mut bytes = std::fs::read(&path).unwrap();
    bytes.resize(SEGMENT_BYTES, 0);
    bytes.extend_from_within(..);
    std::fs::write(&path, bytes).unwrap();
    let history = open(&dir, test_options());
    assert_eq!(history.sync().unwrap(), 0);
    history.close();
    assert_eq!(names(&dir), ["history", "history.damaged-1"]);
}

#[test]
fn history_without_a_directory_returns_errors() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let history = History::open(&file.path().join("history"), test_options()).unwrap();
    record(&history, 0, 100);
    let error = history.since(0, 1).unwrap_err().to_string();
    assert!(error.starts_with("event history stopped"), "{error}");
    history.close();
}

#[test]
fn history_starts_again_after_a_failure_of_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let history = open(&dir, test_options());
    record(&history, 0, 100);
    history.sync().unwrap();
    // sled stores large values as files in this directory. Once it has failed to create such a
    // file, every flush would block forever, including the flush in sled's destructor.
    let large = dir.path().join("history/blobs");
    std::fs::remove_dir_all(&large).unwrap();
    std::fs::write(&large, "").unwrap();
    // A row with many incompressible names is large enough to be stored as a file.
    let locks =
        (0..9_000_u64).map(|nth| format!("{:016x}", nth.wrapping_mul(0x9e37_79b9_7f4a_7c15)));
    let many: Vec<_> = locks.map(|name| ended(101, &name)).collect();
    history.record(100, 101, Arc::new(many));
    let error = history.since(0, 1).unwrap_err();
    assert!(error.to_string().contains("stopped: IO error"), "{error}");
    assert_eq!(history.sync().unwrap_err().to_string(), error.to_string());
    assert!(!history.is_up());
    // The database may be missing for a moment, while its copy replaces it.
    until_up(&history, || drop(std::fs::remove_file(&large)));
    record(&history, 101, 102);
    let page = history.since(99, 10).unwrap();
    assert_eq!(revisions(&page), [100, 102]);
    assert_eq!(page.missing, [gap(100, 101)]);
    history.close();
    assert_eq!(names(&dir), ["history"]);
}

#[test]
fn events_before_any_revision_are_found_newest_first() {
    let dir = tempfile::tempdir().unwrap();
    let history = open(&dir, test_options());
    // Rows of decreasing length are not merged. The revisions 21 to 24 are missing.
    for (after, up_to) in [(0, 20), (24, 34), (34, 39), (39, 40)] {
        record(&history, after, up_to);
        history.sync().unwrap();
    }

    for before in (0..=42).chain([u64::MAX]) {
        let recorded = (1..=20).chain(25..=40).rev();
        let earlier: Vec<u64> = recorded.filter(|revision| *revision < before).collect();
        let page = history.before(None, before, 12).unwrap();
        assert_eq!(revisions(&page), earlier[..earlier.len().min(12)]);
        assert_eq!(page.next.is_some(), earlier.len() > 12);
        assert_eq!(page.missing.contains(&gap(20, 24)), before > 21);

        let of_a: Vec<u64> = earlier.into_iter().filter(|it| it % 3 == 0).collect();
        let page = history.before(Some(&lock("a")), before, 100).unwrap();
        assert_eq!(revisions(&page), of_a);
    }
}
