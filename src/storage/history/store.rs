//! Stores the history in sled as *rows*, each of which contains the events of a range of revisions.
//!
//! ```text
//! m format     version of this format
//! m last       last revision that is recorded or in a known gap
//! m newest     key of the newest row
//! m gaps       known gaps
//! m thinned    highest revision from which compaction has deleted an event (`KEY_COMPACTED`)
//! m groups     the same for each busy group
//! r …, i …     rows and their lock indexes (row.rs)
//! x …          further pieces of long values (table.rs)
//! ```
//! The key of a row is its last revision, big-endian, so that rows sort by revision. Each write is
//! one atomic batch.
//!
//! sled can mistake corruption for the end of its log, and then opens without the later rows. To
//! detect missing rows, each row contains the key of the previous row.
//!
//! Under low load, rows are small. A new row is therefore merged with the preceding rows as long as
//! they are no larger than it, like carries in a binary counter. This keeps the number of small
//! rows low, while each event is rewritten only a few times.
//!
//! Two mechanisms bound the size of the history. *Compaction* rewrites rows without the oldest
//! events of *busy* locks and groups (locks and groups that exceed their event limits), and removes
//! rows that become empty. *Eviction* deletes the oldest rows, with all of their events.
//!
//! A *group* consists of the locks whose names share the prefix before the first `/`.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;
use std::time::Duration;

use lockring_core::{Event, LockName, codec};
use parking_lot::Mutex;
use sled::{Db, IVec};

use super::Options;
use super::counts::{Counts, counter_index};
use super::error::StoreError;
use super::gaps::{Gap, Gaps};
use super::query::{Cursor, HistoryPage, Query};
use super::row::{self, Head, Row, number};
use super::summary::Summary;
use super::table::{Changes, Table};

const FORMAT: u8 = 6;
const KEY_FORMAT: &[u8] = b"mformat";
const KEY_LAST: &[u8] = b"mlast";
const KEY_NEWEST: &[u8] = b"mnewest";
const KEY_GAPS: &[u8] = b"mgaps";
/// The stored key says "thinned" for "compacted". Changing it would change the format.
const KEY_COMPACTED: &[u8] = b"mthinned";
const KEY_GROUPS: &[u8] = b"mgroups";

/// Rows are merged only up to this uncompressed size.
const ROW_BYTES_MAX: usize = 16 << 10;
/// Scales the size limit of merged rows down for a small history. The effective limit is
/// `min(ROW_BYTES_MAX, events_max * ROW_BYTES_PER_EVENT_KEPT)` bytes.
///
/// The newest row is never compacted, so it must remain a small part of the history. For example,
/// with `events_max = 1000`, rows are merged up to 4,000 bytes. At 40 bytes per event, that is 100
/// events, or a tenth of the history. If `events_max` is 4,096 or more, [`ROW_BYTES_MAX`] applies
/// instead.
const ROW_BYTES_PER_EVENT_KEPT: u64 = 4;
/// The maximum number of rows that are evicted for each new row. It is more than one, so that the
/// history shrinks after a limit was lowered.
const ROWS_EVICTED_MAX: usize = 8;
/// The maximum number of rows that compaction rewrites for each new row. The limit does not apply
/// while compaction is falling behind.
const ROWS_COMPACTED_MAX: usize = 4;
/// Like [`ROWS_COMPACTED_MAX`], but limits the rows that compaction examines.
const ROWS_EXAMINED_MAX: usize = 256;
/// A compaction pass starts only when it can delete more than `events_max` divided by this. A pass
/// examines all rows, and rewrites each row from which it deletes an event, so frequent small
/// passes would cost many times as much as writing the events.
const PASS_SHARE_DIVISOR: u64 = 32;
/// The number of events after which a query stops reading, even if its page is not full. With the
/// default limits, the whole history has fewer.
const READ_EVENTS_MAX: usize = 300_000;

/// How long to wait for a recently closed database to release its file lock, and how often to
/// retry.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(5);
const UNLOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(super) struct Store {
    db: Table,
    options: Options,
    state: Mutex<State>,
}

/// The store's in-memory state.
#[derive(Debug)]
struct State {
    /// The last revision that is recorded or in a known gap. Persisted under [`KEY_LAST`].
    last_revision: u64,
    /// The key of the newest row. Persisted under [`KEY_NEWEST`].
    newest_row: u64,
    /// The known gaps. Persisted under [`KEY_GAPS`].
    gaps: Gaps,
    /// The highest revision from which compaction has deleted an event. Persisted under
    /// [`KEY_COMPACTED`].
    compacted_up_to: u64,
    /// Like `compacted_up_to`, but for each group of locks that has exceeded its limit. Queries use
    /// this to report a gap for every lock in such a group.
    ///
    /// The map's keys are the groups' [`counter_index`] values. Persisted under [`KEY_GROUPS`].
    groups_compacted_up_to: BTreeMap<usize, u64>,
    /// The key of the last row that compaction examined, or 0 before a new pass.
    compaction_cursor: u64,
    /// The total number of stored events.
    events: u64,
    counts: Counts,
    /// The summary of each row, by the row's key.
    rows: BTreeMap<u64, Summary>,
}

impl State {
    fn put_row(
        &mut self,
        up_to: u64,
        row: &Row,
        summary: Summary,
        batch: &mut Changes,
    ) -> Result<(), StoreError> {
        let (bytes, locks) = row.encode()?;
        batch.insert(row::row_key(up_to), bytes);
        batch.insert(row::locks_key(up_to), locks);
        self.rows.insert(up_to, summary);
        Ok(())
    }

    fn remove_row(&mut self, up_to: u64, batch: &mut Changes) {
        batch.remove(row::row_key(up_to));
        batch.remove(row::locks_key(up_to));
        self.rows.remove(&up_to);
    }
}

impl Store {
    /// Opens the database and reads every row once, so that corruption is detected now rather than
    /// in a later call.
    pub(super) fn open(dir: &Path, options: Options) -> Result<Self, StoreError> {
        let db = Table(open_when_unlocked(dir, options)?);
        match db.get(KEY_FORMAT)? {
            None => {
                db.0.insert(KEY_FORMAT, &[FORMAT])?;
            }
            Some(format) if *format == [FORMAT] => {}
            Some(_) => {
                return Err(StoreError::Format(
                    "the database has a different format version",
                ));
            }
        }

        let stored = |key| db.get(key)?.map_or(Ok(0), |bytes| number(&bytes));
        let mut state = State {
            last_revision: stored(KEY_LAST)?,
            newest_row: stored(KEY_NEWEST)?,
            compacted_up_to: stored(KEY_COMPACTED)?,
            gaps: Gaps::default(),
            groups_compacted_up_to: BTreeMap::new(),
            compaction_cursor: 0,
            events: 0,
            counts: Counts::new(options),
            rows: BTreeMap::new(),
        };
        if let Some(gaps) = db.get(KEY_GAPS)? {
            state.gaps = codec::decode(&gaps)?;
        }
        if let Some(groups) = db.get(KEY_GROUPS)? {
            state.groups_compacted_up_to = codec::decode(&groups)?;
        }

        // Verify the chain of rows. Each row must refer to the key of the row before it. The first
        // row is an exception: its predecessor may have been evicted, so it may refer to any key up
        // to the end of the first gap (`floor`).
        let mut expected_previous = state.gaps.floor();
        for (nth, entry) in db
            .range(row::row_key(0)..=row::row_key(u64::MAX))
            .enumerate()
        {
            let (key, bytes) = entry?;
            let up_to = number(&key[1..])?;
            let previous = Head::parse(&bytes)?.previous;
            if previous > expected_previous || (nth > 0 && previous != expected_previous) {
                return Err(StoreError::Format("a row is missing"));
            }

            let events = row::events(&bytes)?;
            let locks = db.get(row::locks_key(up_to))?;
            if locks.is_none_or(|locks| !covers_events(&locks, &events)) {
                return Err(StoreError::Format(
                    "a row's lock index does not match its events",
                ));
            }

            state.events += events.len() as u64;
            state.counts.add(&events);
            state.rows.insert(up_to, summarize(&events));
            expected_previous = up_to;
        }
        if expected_previous < state.newest_row {
            return Err(StoreError::Format("the newest row is missing"));
        }

        Ok(Self {
            db,
            options,
            state: Mutex::new(state),
        })
    }

    /// The last revision that is recorded or in a known gap.
    pub(super) fn last(&self) -> u64 {
        self.state.lock().last_revision
    }

    /// Adds all events of the revisions `after + 1 ..= up_to`, in order, in the format of the
    /// feature level `level`.
    pub(super) fn write(
        &self,
        after: u64,
        up_to: u64,
        events: &[&Event],
        level: u8,
    ) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        let known = state.last_revision;
        if up_to <= known {
            return Ok(());
        }

        let events = &events[events.partition_point(|event| event.revision <= known)..];
        let gaps_before = state.gaps.clone();
        let groups_before = state.groups_compacted_up_to.clone();
        // If `after` is above the last known revision, the revisions in between are a gap.
        state.gaps.push(known, after);

        let mut batch = Changes::default();
        if let Some(latest_event) = events.last() {
            let mut new_row = Row::of(events.iter().copied());
            new_row.previous = state.newest_row;
            self.merge_smaller_rows(&mut state, &mut new_row, &mut batch)?;
            // The key of the last existing row that was not merged into the new row. Only rows up
            // to this key can be evicted or compacted.
            let last_unmerged = new_row.previous;

            let summary = if last_unmerged == state.newest_row {
                Summary::of(events)
            } else {
                summarize(&row::decode(&new_row.events)?)
            };
            state.put_row(up_to, &new_row, summary, &mut batch)?;
            batch.insert(KEY_NEWEST, up_to.to_be_bytes());

            state.newest_row = up_to;
            state.events += events.len() as u64;
            for event in events {
                state.counts.add(std::slice::from_ref(event));
            }

            self.evict_oldest(&mut state, last_unmerged, latest_event.at.0, &mut batch)?;
            self.compact(&mut state, last_unmerged, &mut batch)?;
        }

        state.last_revision = up_to;
        batch.insert(KEY_LAST, up_to.to_be_bytes());
        batch.insert(KEY_COMPACTED, state.compacted_up_to.to_be_bytes());
        if gaps_before != state.gaps {
            batch.insert(KEY_GAPS, codec::encode(&state.gaps));
        }
        if groups_before != state.groups_compacted_up_to {
            batch.insert(KEY_GROUPS, codec::encode(&state.groups_compacted_up_to));
        }
        Ok(self.db.apply(batch, level)?)
    }

    /// Merges the preceding rows into `new_row`, as long as each is no larger than `new_row` and
    /// the result is within the size limit.
    fn merge_smaller_rows(
        &self,
        state: &mut State,
        new_row: &mut Row,
        batch: &mut Changes,
    ) -> Result<(), StoreError> {
        let small_history_max = self.options.events_max * ROW_BYTES_PER_EVENT_KEPT;
        let bytes_max = usize::try_from(small_history_max)
            .map_or(ROW_BYTES_MAX, |bytes| bytes.min(ROW_BYTES_MAX));
        while let Some(bytes) = self.db.get(row::row_key(new_row.previous))? {
            let length = Head::parse(&bytes)?.length;
            if length > new_row.events.len() || new_row.events.len() + length > bytes_max {
                break;
            }
            let locks = self.db.get(row::locks_key(new_row.previous))?;
            state.remove_row(new_row.previous, batch);
            new_row.prepend(Row::parse(&bytes, &locks.unwrap_or_default())?);
        }
        Ok(())
    }

    /// The number of events above which whole rows are evicted: 9/8 of `events_max`.
    ///
    /// Compaction starts earlier, and is preferred because it spares quiet locks.
    const fn eviction_threshold(&self) -> u64 {
        self.options.events_max / 8 * 9
    }

    /// The number of events above which compaction is falling behind: 17/16 of `events_max`.
    ///
    /// That is halfway to [`Self::eviction_threshold`]. Compaction must then catch up, because
    /// eviction also deletes the events of quiet locks.
    const fn catch_up_threshold(&self) -> u64 {
        self.options.events_max / 16 * 17
    }

    /// Evicts the oldest rows if they are too old, or if compaction alone has not kept the number
    /// of events near the limit.
    fn evict_oldest(
        &self,
        state: &mut State,
        last_unmerged: u64,
        now_ms: u64,
        batch: &mut Changes,
    ) -> Result<(), StoreError> {
        for _ in 0..ROWS_EVICTED_MAX {
            let Some((&up_to, oldest)) = state.rows.range(..=last_unmerged).next() else {
                break;
            };
            // A row that compaction has emptied has no timestamp, so treat it as expired.
            let age = oldest
                .newest
                .map_or(u64::MAX, |at| now_ms.saturating_sub(at.0));
            let has_too_many = state.events > self.eviction_threshold();
            if !has_too_many && age <= self.options.age_ms_max {
                break;
            }

            let events = row::events(&self.row(up_to)?)?;
            state.remove_row(up_to, batch);
            state.gaps.extend_first(up_to);
            state
                .groups_compacted_up_to
                .retain(|_, compacted| *compacted > up_to);
            state.events -= events.len() as u64;
            for hash in events.iter().flat_map(row::hashes_of) {
                state.counts.remove_one(hash);
            }
        }
        Ok(())
    }

    /// If the history exceeds `events_max`, deletes the oldest events of the locks and groups that
    /// exceed their limits.
    fn compact(
        &self,
        state: &mut State,
        last_unmerged: u64,
        batch: &mut Changes,
    ) -> Result<(), StoreError> {
        if state.events <= self.options.events_max {
            return Ok(());
        }

        if state.compaction_cursor == 0 || !state.counts.has_excess() {
            if state.counts.total_excess() <= self.options.events_max / PASS_SHARE_DIVISOR {
                return Ok(());
            }
            state.compaction_cursor = 0;
            state.counts.compute_excess();
        }

        let from = state.compaction_cursor.max(state.gaps.floor()) + 1;
        let mut examined_key = 0;
        let mut rows_compacted = 0;
        // A row that has become empty cannot be removed immediately, because the next row refers to
        // it. This holds the empty row's key and its predecessor's key until the next iteration,
        // which removes the empty row and links the next row to the predecessor.
        let mut empty_row = None;
        let rows = self
            .db
            .range(row::locks_key(from)..=row::locks_key(last_unmerged));
        for (nth, entry) in rows.enumerate() {
            let is_behind = state.events > self.catch_up_threshold();
            let has_done_enough = rows_compacted >= ROWS_COMPACTED_MAX || nth >= ROWS_EXAMINED_MAX;
            let must_catch_up = is_behind && state.counts.has_excess();
            let is_finished = !state.counts.has_excess() && empty_row.is_none();
            if is_finished || (has_done_enough && !must_catch_up) {
                break;
            }

            let (key, locks) = entry?;
            examined_key = number(&key[1..])?;
            let is_busy = row::hashes(&locks).any(|hash| state.counts.is_in_excess(hash));
            if !is_busy && !locks.is_empty() && empty_row.is_none() {
                continue;
            }

            let (mut compacted, summary) = self.compact_row(state, examined_key)?;
            if is_busy {
                rows_compacted += 1;
            }
            if let Some((up_to, previous)) = empty_row {
                state.remove_row(up_to, batch);
                compacted.previous = previous;
            }
            empty_row = compacted
                .events
                .is_empty()
                .then_some((examined_key, compacted.previous));

            state.put_row(examined_key, &compacted, summary, batch)?;
        }

        // `examined_key` is 0 if there were no more rows to examine. The next call then starts a
        // new pass at the oldest row.
        state.compaction_cursor = examined_key;
        Ok(())
    }

    /// Returns a row without the excess events of busy locks and groups, and records their deletion
    /// in `state`.
    fn compact_row(&self, state: &mut State, up_to: u64) -> Result<(Row, Summary), StoreError> {
        let bytes = self.row(up_to)?;
        let mut kept = Vec::new();
        for event in row::events(&bytes)? {
            let hashes = row::hashes_of(&event);
            let mut busy = hashes
                .clone()
                .filter(|hash| state.counts.is_in_excess(*hash));
            let Some(hash) = busy.next() else {
                kept.push(event);
                continue;
            };
            if row::is_group(hash) {
                let latest = state
                    .groups_compacted_up_to
                    .entry(counter_index(hash))
                    .or_default();
                *latest = event.revision.max(*latest);
            }
            for hash in hashes {
                state.counts.remove_one(hash);
            }
            state.events -= 1;
            state.compacted_up_to = state.compacted_up_to.max(event.revision);
        }
        let mut compacted = Row::of(&kept);
        compacted.previous = Head::parse(&bytes)?.previous;
        Ok((compacted, summarize(&kept)))
    }

    fn row(&self, up_to: u64) -> Result<IVec, StoreError> {
        let bytes = self.db.get(row::row_key(up_to))?;
        bytes.ok_or(StoreError::Format("a row is missing"))
    }

    /// Returns a page of events, without its gaps.
    pub(super) fn read(&self, query: &Query) -> Result<HistoryPage, StoreError> {
        let mut page = HistoryPage::default();
        let mut cursor = query.cursor;
        let mut events_read = 0;
        // Rows can be merged between two iterations, so the position is a revision, not a row.
        while let Some((up_to, bytes)) = self.next_row(query, cursor)? {
            let mut events = row::events(&bytes)?;
            events_read += events.len();
            let end = match cursor {
                Cursor::After(_) => up_to,
                Cursor::Before(_) => {
                    events.reverse();
                    Head::parse(&bytes)?.previous + 1
                }
            };

            for event in events {
                if cursor.precedes(event.revision)
                    && query.filter.iter().all(|filter| filter.matches(&event))
                {
                    page.push(event, query.limit);
                }
                if page.next.is_some() {
                    return Ok(page);
                }
            }

            if events_read >= READ_EVENTS_MAX {
                page.next = Some(end);
                break;
            }
            cursor = cursor.moved_to(end);
        }
        Ok(page)
    }

    /// Returns the key and the bytes of the next row beyond `cursor` that may contain a match.
    fn next_row(&self, query: &Query, cursor: Cursor) -> Result<Option<(u64, IVec)>, StoreError> {
        let state = self.state.lock();
        let rows = &state.rows;
        let candidates: &mut dyn Iterator<Item = _> = match cursor {
            Cursor::After(after) => &mut rows.range((Bound::Excluded(after), Bound::Unbounded)),
            Cursor::Before(before) => {
                // The key of a row is its last revision, so the row that contains `last` can have a
                // higher key.
                let last = before.saturating_sub(1);
                let first = rows.range(last..).next();
                &mut first.into_iter().chain(rows.range(..last).rev())
            }
        };

        for (&up_to, summary) in candidates {
            let filter = query.filter.as_ref();
            if filter.is_some_and(|filter| !summary.may_match(filter)) {
                continue;
            }
            // The summary of a row with many long names admits almost any name.
            if let Some(lock) = filter.and_then(|filter| filter.lock.as_ref())
                && let Some(locks) = self.db.get(row::locks_key(up_to))?
                && !row::contains_hash(&locks, row::lock_hash(lock))
            {
                continue;
            }
            let bytes = self.row(up_to)?;
            let first_revision = Head::parse(&bytes)?.previous + 1;
            if cursor.precedes(first_revision) || cursor.precedes(up_to) {
                return Ok(Some((up_to, bytes)));
            }
        }
        Ok(None)
    }

    /// Returns the gaps. If `lock` is set, omits compactions that cannot
    /// have affected that lock.
    ///
    /// Events reach the store through the history thread's queue, and are dropped if that queue is
    /// full. `dropped_up_to` is the last revision that was dropped. If the store has not reached
    /// that revision, the revisions up to it are also reported as a gap.
    pub(super) fn missing(&self, lock: Option<&LockName>, dropped_up_to: u64) -> Vec<Gap> {
        let state = self.state.lock();
        let mut gaps = state.gaps.clone();
        gaps.push(state.last_revision, dropped_up_to);
        // Compaction leaves a busy lock with at least `lock_events_max` events. A lock with fewer
        // events has therefore not been compacted, except as part of its group, which is checked
        // below.
        let count = lock.map_or(u64::MAX, |lock| state.counts.of(row::lock_hash(lock)));
        if state.compacted_up_to > 0 && count >= self.options.lock_events_max {
            gaps.extend_first(state.compacted_up_to);
        }
        let group = lock.and_then(row::group_hash);
        if let Some(up_to) =
            group.and_then(|hash| state.groups_compacted_up_to.get(&counter_index(hash)))
        {
            gaps.extend_first(*up_to);
        }
        gaps.0
    }

    /// Makes all writes durable.
    ///
    /// Only the history thread may call this. Any other thread would retain a 512 KiB buffer for
    /// each call, because sled frees a thread's garbage only after 64 objects have accumulated.
    pub(super) fn flush(&self) -> Result<(), StoreError> {
        debug_assert_eq!(std::thread::current().name(), Some("history"));
        self.db.0.flush()?;
        Ok(())
    }
}

/// Opens the database, waiting for its file lock if necessary.
///
/// If this process has just closed the database, sled's threads hold the file lock for a moment
/// after the last handle is dropped. No other process can hold the lock, because the data directory
/// is locked.
pub(super) fn open_when_unlocked(dir: &Path, options: Options) -> Result<Db, sled::Error> {
    let mut waited = Duration::ZERO;
    loop {
        let opened = sled::Config::new()
            .path(dir)
            .cache_capacity(options.cache_bytes)
            .flush_every_ms(None)
            .open();
        match opened {
            Err(error) if is_locked(&error) && waited < UNLOCK_TIMEOUT => {
                std::thread::sleep(UNLOCK_POLL_INTERVAL);
                waited += UNLOCK_POLL_INTERVAL;
            }
            opened => return opened,
        }
    }
}

/// Whether the database file is locked. Matches the message, because sled has no separate error
/// kind for this case.
fn is_locked(error: &sled::Error) -> bool {
    matches!(error, sled::Error::Io(_)) && error.to_string().contains("could not acquire lock")
}

fn summarize(events: &[Event]) -> Summary {
    Summary::of(&Vec::from_iter(events))
}

/// Whether a row's lock index contains the lock hash and the group hash of each of the row's
/// events.
fn covers_events(locks: &[u8], events: &[Event]) -> bool {
    events
        .iter()
        .flat_map(row::hashes_of)
        .all(|hash| row::contains_hash(locks, hash))
}
