//! Compares searches, which skip rows by their summaries, with filtering all events.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::pattern::Pattern;

fn random_event(revision: u64, rng: &mut StdRng) -> Event {
    if rng.random_ratio(1, 4) {
        return session_ended(revision);
    }
    let name = format!("{}/{}", revision / 700, rng.random_range(0..30));
    let mut event = ended(revision, &name);
    // The wall clock is set back twice.
    event.wall_ms = revision % 1_500;
    if let EventData::LeaseEnded { owner, cause, .. } = &mut event.data {
        *owner = Owner::parse(&format!("pod-{}", revision / 40)).unwrap();
        if rng.random_ratio(1, 100) {
            *cause = LeaseEnd::MaxHold;
        }
    }
    event
}

fn random_filter(rng: &mut StdRng) -> Filter {
    let mut filter = Filter::default();
    let group = rng.random_range(0..6);
    let owner = rng.random_range(0..100);
    let since = rng.random_range(0..1_500);
    for _ in 0..2 {
        match rng.random_range(0..7) {
            0 => filter.lock = Some(lock(&format!("{group}/1"))),
            1 => filter.names = vec![Pattern(format!("{group}/2*")), Pattern("0/3".into())],
            2 => filter.owner = Some(Pattern(format!("pod-{owner}"))),
            3 => filter.owner = Some(Pattern(format!("pod-{}*", owner / 10))),
            4 => filter.wall_ms = since..since + rng.random_range(0..100),
            5 => filter.only_losses = true,
            _ => {}
        }
    }
    filter
}

fn read_pages(history: &History, mut query: Query) -> Vec<Event> {
    let mut events = Vec::new();
    loop {
        let page = history.read(&query).unwrap();
        events.extend(page.events);
        let Some(next) = page.next else {
            return events;
        };
        query.cursor = query.cursor.moved_to(next);
    }
}

#[test]
fn search_finds_what_a_scan_finds_after_merging_compaction_and_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options {
        events_max: 3_000,
        lock_events_max: 20,
        ..test_options()
    };
    let mut rng = StdRng::seed_from_u64(1);
    let mut history = open(&dir, options);
    for revision in 1..=4_000 {
        let events = (0..rng.random_range(0..4)).map(|_| random_event(revision, &mut rng));
        history.record(revision - 1, revision, Arc::new(Vec::from_iter(events)));
        if rng.random_ratio(1, 20) {
            write_row(&history);
        }
    }

    let mut found = 0;
    for _ in 0..2 {
        let all = history.since(0, usize::MAX).unwrap().events;
        for _ in 0..30 {
            let filter = random_filter(&mut rng);
            let start = rng.random_range(0..4_100);
            for cursor in [Cursor::After(start), Cursor::Before(start)] {
                let is_match = |it: &&Event| cursor.precedes(it.revision) && filter.matches(it);
                let mut expected: Vec<_> = all.iter().filter(is_match).cloned().collect();
                if cursor == Cursor::Before(start) {
                    expected.reverse();
                }
                let query = Query {
                    filter: Some(filter.clone()),
                    cursor,
                    limit: 1 + expected.len() / 3,
                };
                assert_eq!(read_pages(&history, query), expected, "{filter:?}");
                found += expected.len();
            }
        }
        history.close();
        history = open(&dir, options);
    }
    assert!(found > 1_000, "{found}");
}
