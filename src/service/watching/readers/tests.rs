use lockring_core::{ClusterTime, Fence, Grant, LockName, Mode, Owner, SessionId};

use super::*;

/// A grant of `lock` to a session whose ID equals `revision`.
fn granted(revision: u64, lock: &str) -> Event {
    Event {
        revision,
        at: ClusterTime(0),
        wall_ms: 0,
        data: EventData::Granted {
            lock: LockName::parse(lock).unwrap(),
            grant: Grant {
                session: SessionId::from_bits(revision.into()),
                mode: Mode::Exclusive,
                index: None,
                hold_until: None,
                fence: Fence::claimed(revision),
                expires_at: ClusterTime(0),
                has_replaced: false,
                choice: 0,
            },
            owner: Owner::default(),
            waited_ms: 0,
        },
    }
}

/// Delivers until nothing is left. Returns the number of ticks that it took.
fn deliver_all(readers: &Readers) -> usize {
    let mut ticks = 1;
    while readers.groups.lock().deliver(&readers.memory) {
        ticks += 1;
    }
    ticks
}

fn waiting(reader: &Reader) -> Vec<Arc<Batch>> {
    let mut batches = reader.queue.batches.lock();
    batches.as_mut().unwrap().drain(..).collect()
}

/// Drains a reader's queue and returns the revisions of the events.
fn revisions(reader: &Reader) -> Vec<u64> {
    let batches = waiting(reader);
    batches
        .iter()
        .flat_map(|batch| &batch.notices)
        .map(|notice| notice.id().unwrap().revision())
        .collect()
}

#[test]
fn readers_of_a_subject_share_a_batch_and_others_are_not_woken() {
    let readers = Readers::new(0);
    let subject = Subject::Locks("a/".to_owned());
    let one = readers.join(subject.clone());
    let two = readers.join(subject);
    let other = readers.join(Subject::Locks("b/".to_owned()));
    let events = [granted(1, "a/1"), granted(2, "c"), granted(3, "a/2")];
    assert!(readers.groups.lock().collect(&events));
    deliver_all(&readers);
    let first = waiting(&one);
    let second = waiting(&two);
    assert_eq!(first.len(), 1);
    assert_eq!(first[0].notices.len(), 2);
    assert!(Arc::ptr_eq(&first[0], &second[0]));
    assert_eq!(waiting(&other).len(), 0);
}

#[test]
fn an_event_finds_every_subject_that_includes_it() {
    let readers = Readers::new(0);
    let prefixes = ["", "a", "ab", "abc", "abd", "b", "ä", "äö", "äü", "zz"];
    let mut joined: Vec<_> = prefixes
        .iter()
        .map(|prefix| readers.join(Subject::Locks((*prefix).to_owned())))
        .collect();
    joined.push(readers.join(Subject::Everything));
    joined.extend((1..4).map(|id| readers.join(Subject::Session(SessionId::from_bits(id)))));
    let names = ["abcd", "abe", "a", "äöx", "äx", "å", "zy", "zzz", "ö"];
    for (revision, name) in (1..).zip(names) {
        let event = granted(revision, name);
        readers.groups.lock().collect(std::slice::from_ref(&event));
        deliver_all(&readers);
        for reader in &joined {
            let expected = reader.subject.includes(&event).then_some(revision);
            let delivered = revisions(reader);
            assert_eq!(
                delivered,
                Vec::from_iter(expected),
                "{name}: {:?}",
                reader.subject
            );
        }
    }
}

#[test]
fn a_tick_is_limited_and_every_reader_gets_every_event_once() {
    let readers = Readers::new(0);
    let mut joined: Vec<_> = (0..200)
        .map(|_| readers.join(Subject::Everything))
        .collect();
    readers.groups.lock().collect(&[granted(1, "a")]);
    // One tick delivers the batch to about 30 of the 200 readers.
    assert!(readers.groups.lock().deliver(&readers.memory));
    // In the middle of the delivery, another event arrives, one reader leaves and another joins.
    readers.groups.lock().collect(&[granted(2, "b")]);
    joined.remove(0);
    let late = readers.join(Subject::Everything);
    assert!(deliver_all(&readers) > 5);
    for reader in &joined {
        assert_eq!(revisions(reader), [1, 2]);
    }
    assert_eq!(revisions(&late).last(), Some(&2));
}

#[test]
fn a_slow_reader_loses_its_backlog_and_can_see_the_gap() {
    let readers = Readers::new(0);
    let slow = readers.join(Subject::Everything);
    let latest = QUEUE_BATCHES_MAX as u64 + 1;
    for revision in 1..=latest {
        readers.groups.lock().collect(&[granted(revision, "a")]);
        deliver_all(&readers);
    }
    let left = waiting(&slow);
    assert_eq!(left.len(), 1);
    assert_eq!(left[0].after, latest - 1);
}

#[test]
fn batches_that_wait_do_not_exceed_the_memory() {
    let readers = Readers::new(0);
    let slow = readers.join(Subject::Everything);
    let batches = QUEUES_BYTES_MAX / (BATCH_EVENTS_MAX * EVENT_BYTES) + 1;
    let mut revision = 0;
    for _ in 0..batches {
        let events: Vec<_> = (0..BATCH_EVENTS_MAX)
            .map(|_| {
                revision += 1;
                granted(revision, "a")
            })
            .collect();
        readers.groups.lock().collect(&events);
        deliver_all(&readers);
    }
    assert!(waiting(&slow).len() < batches);
    // `waiting` has removed the batches, so their memory is free again.
    assert_eq!(readers.memory.available_permits(), QUEUES_BYTES_MAX);
}

#[test]
fn a_group_that_cannot_keep_up_drops_its_oldest_events() {
    let readers = Readers::new(0);
    let reader = readers.join(Subject::Everything);
    let events = 2 * PENDING_BYTES_MAX / EVENT_BYTES;
    let events: Vec<_> = (1..)
        .take(events)
        .map(|revision| granted(revision, "a"))
        .collect();
    readers.groups.lock().collect(&events);
    deliver_all(&readers);
    let left = waiting(&reader);
    assert!(left[0].after > 0);
    let latest = left.last().unwrap().notices.last().unwrap().id();
    assert_eq!(latest, Some(EventId::last_of(events.len() as u64)));
}

#[test]
fn nothing_remains_of_readers_that_left() {
    let readers = Readers::new(0);
    drop(readers.join(Subject::Locks("a".to_owned())));
    drop(readers.join(Subject::Everything));
    let groups = readers.groups.lock();
    assert!(groups.by_subject.is_empty() && groups.prefixes.is_empty());
}

#[tokio::test]
async fn streams_end_when_the_node_closes_them() {
    let readers = Readers::new(0);
    let early = readers.join(Subject::Everything);
    readers.groups.lock().close();
    let late = readers.join(Subject::Everything);
    assert!(early.next().await.is_none());
    assert!(late.next().await.is_none());
}

#[test]
fn event_is_copied_for_few_nested_prefixes_and_the_other_streams_end() {
    let readers = Readers::new(0);
    let name = "x".repeat(100);
    let join = |length| readers.join(Subject::Locks(name[..length].to_owned()));
    let all: Vec<_> = (0..100).map(join).collect();
    readers.groups.lock().collect(&[granted(1, &name)]);
    deliver_all(&readers);
    let (short, long) = all.split_at(NESTED_PREFIXES_MAX);
    assert!(short.iter().all(|reader| revisions(reader) == [1]));
    assert!(
        long.iter()
            .all(|reader| reader.queue.batches.lock().is_none())
    );
}

#[test]
fn events_that_are_not_delivered_yet_take_bounded_memory_in_many_groups() {
    let readers = Readers::new(0);
    let lock = |nth| LockName::parse(&format!("{nth:-<500}")).unwrap();
    let locks: Vec<_> = (0..10).map(lock).collect();
    let join = |nth: usize| readers.join(Subject::Locks(nth.to_string()));
    let all: Vec<_> = (0..10).map(join).collect();
    let mut event = granted(0, "a");
    for revision in 1..50_000 {
        if let EventData::Granted { lock, .. } = &mut event.data {
            lock.clone_from(&locks[revision % locks.len()]);
        }
        event.revision += 1;
        readers.groups.lock().collect(std::slice::from_ref(&event));
    }
    assert!(readers.groups.lock().pending_bytes < ALL_PENDING_BYTES_MAX + (1 << 20));
    drop(all);
    assert_eq!(readers.groups.lock().pending_bytes, 0);
}
