//! The WAL writer, which implements group commit: it writes all queued requests as one batch,
//! fsyncs once, and runs the callbacks.
//!
//! Requests queue up during an fsync, so batches grow with the load, and no timer is needed.
//! Callbacks run when their batch is durable or has failed, in the order of the calls.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::maintenance::Maintainer;
use super::marker::Marker;
use super::queue::{Callback, Request, Shared};
use super::record::{self, FOOT_BYTES, Frame, HEAD_BYTES, INDEX_BYTES, Record};
use super::recover::Replay;
use super::segment::{self, Header, Segment};
use super::view::Location;
use crate::clock;
use crate::invariant::{InvariantError, ensure};
use crate::planted::{self, Plant};
use crate::storage::disk::{self, Disk};

/// A failed disk operation.
#[derive(Debug)]
pub(super) struct WriteFailure {
    pub(super) operation: String,
    pub(super) error: io::Error,
}

impl From<InvariantError> for WriteFailure {
    fn from(violation: InvariantError) -> Self {
        Self {
            operation: "writing the Raft log".to_owned(),
            error: violation.into(),
        }
    }
}

pub(super) struct Writer {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    segment_bytes: u64,
    maintainer: Maintainer,
    marker: Marker,
    current: Option<ActiveSegment>,
    /// Earlier segments that have not been deleted yet, oldest first, each with the highest entry
    /// index that it contains.
    old: VecDeque<(Arc<Segment>, Option<u64>)>,
    next_batch: u64,
    /// The latest durable vote. This and the next two fields are repeated in each new segment.
    vote: Option<Bytes>,
    committed: Option<Bytes>,
    purged: Option<(u64, Bytes)>,
    /// The requests that [`Self::start_batch`] has taken from the queue.
    taken: Vec<Request>,
    /// Records that were taken from the queue and are not written yet.
    records: Vec<Record>,
    /// The batch that was last encoded.
    buffer: Vec<u8>,
    /// The location on disk of each record in `buffer`.
    locations: Vec<Location>,
}

#[derive(Debug)]
struct ActiveSegment {
    segment: Arc<Segment>,
    /// The offset at which the next batch is written.
    end: u64,
    /// The highest entry index written to this segment.
    highest: Option<u64>,
    /// Whether the segment contains only its header and [`Writer::carried_over_records`].
    fresh: bool,
    /// Whether the segment ends with a torn batch. If so, nothing more may be appended to it.
    torn: bool,
    /// Whether the file was filled with zeros in advance, which makes fsyncs faster.
    filled: bool,
}

/// When a segment that was not preallocated exceeds this length, the writer requests a preallocated
/// segment to replace it. A log with few writes remains shorter, and avoids the cost of
/// preallocation.
const PREALLOCATE_AFTER_BYTES: u64 = 256 << 10;

/// How often the writer checks that its files still exist.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl Writer {
    /// Creates a writer that continues the replayed log.
    pub(super) fn new(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        segment_bytes: u64,
        maintainer: Maintainer,
        marker: Marker,
        replay: &Replay,
    ) -> Self {
        let mut old: VecDeque<_> = replay
            .segments
            .iter()
            .cloned()
            .zip(replay.highest.iter().copied())
            .collect();
        let current = old.pop_back().map(|(segment, highest)| ActiveSegment {
            segment,
            end: replay.end,
            highest,
            fresh: false,
            torn: replay.torn,
            filled: replay.length >= segment_bytes,
        });

        Self {
            disk,
            dir,
            segment_bytes,
            maintainer,
            marker,
            current,
            old,
            next_batch: replay.next_batch,
            vote: replay.recovered.vote.clone(),
            committed: replay.recovered.committed.clone(),
            purged: replay.recovered.purged.clone(),
            taken: Vec::new(),
            records: Vec::new(),
            buffer: Vec::new(),
            locations: Vec::new(),
        }
    }

    /// Prepares a segment for writing. Starts a new segment if there is none, or if the last
    /// segment ends with a torn batch.
    ///
    /// After a process crash, the last batch may be in the page cache but not on disk. This method
    /// therefore rewrites and fsyncs that batch, and also fsyncs the directory. An fsync without
    /// the rewrite is not enough: if the last fsync before the restart failed, the kernel has
    /// marked the pages as clean and would not write them.
    pub(super) fn prepare_segment(
        &mut self,
        shared: &Shared,
        last_batch_start: u64,
    ) -> Result<(), WriteFailure> {
        if let Some(current) = &self.current {
            let file = &current.segment.file;
            let path = &current.segment.path;
            let length = usize::try_from(current.end - last_batch_start)
                .expect("the replay has read the batch into memory");
            let mut batch = vec![0; length];
            disk::read_exact_at(&**file, &mut batch, last_batch_start)
                .map_err(failed("reading", path))?;
            file.write_at(&batch, last_batch_start)
                .map_err(failed("writing", path))?;
            file.sync_data().map_err(failed("syncing", path))?;
            self.disk
                .sync_dir(&self.dir)
                .map_err(failed("syncing", &self.dir))?;
            // The marker is outdated after a crash during a rollover, or in an adopted copy.
            self.marker
                .record(&*self.disk, &self.dir, &current.segment)
                .map_err(failed("renaming the marker in", &self.dir))?;
        }
        if self.current.as_ref().is_none_or(|current| current.torn) {
            self.roll_over(shared)?;
        }
        Ok(())
    }

    /// Writes requests until the log is closed.
    pub(super) fn run(mut self, shared: &Shared) {
        let _guard = PanicGuard(shared);
        self.write_batch(shared);
        let mut requests = Vec::new();
        let mut is_open = true;
        let mut check_at = clock::instant() + FILE_CHECK_INTERVAL;
        while is_open {
            if shared.wait_for_work(check_at) {
                is_open = shared.take(&mut requests, &mut self.records);
                self.process(shared, &mut requests, is_open);
            }
            if !is_open || clock::instant() >= check_at {
                self.repair_marker(shared);
                self.check_segments();
                check_at = clock::instant() + FILE_CHECK_INTERVAL;
            }
        }
        self.maintainer.stop();
    }

    /// Recreates the marker file if it has been deleted, because the log could not be opened again
    /// without it. A failure is not fatal: no write depends on the marker until the next rollover.
    fn repair_marker(&mut self, shared: &Shared) {
        if let Some(current) = &self.current
            && shared.poison.check().is_ok()
            && let Err(error) = self.marker.record(&*self.disk, &self.dir, &current.segment)
        {
            tracing::warn!(dir = ?self.dir, %error, "cannot recreate the WAL's marker file");
        }
    }

    /// Logs an error if a segment has been deleted. The log keeps working with the open file, so
    /// nothing else would warn of the next restart.
    fn check_segments(&self) {
        let old = self.old.iter().map(|(segment, _)| segment);
        let current = self.current.iter().map(|current| &current.segment);
        let deleted = old.chain(current).find(|segment| {
            let opened = self.disk.open(&segment.path);
            opened.is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
        });
        if let Some(segment) = deleted {
            tracing::error!(
                path = ?segment.path,
                "a WAL segment was deleted, so this node cannot start again. Before you stop it, \
                 check that a majority of the nodes still have their data, then replace this node"
            );
        }
    }

    /// Dequeues the requests for the next [`Self::write_batch`]. Returns whether there are any.
    pub(super) fn start_batch(&mut self, shared: &Shared) -> bool {
        if !self.taken.is_empty() {
            return true;
        }
        shared.try_take(&mut self.taken, &mut self.records)
    }

    /// Runs one iteration of [`Self::run`], if there are requests.
    pub(super) fn write_batch(&mut self, shared: &Shared) {
        if self.start_batch(shared) {
            let mut requests = std::mem::take(&mut self.taken);
            self.process(shared, &mut requests, true);
        }
    }

    /// Writes the requests and runs their callbacks. `is_open` is `false` if the log is closing.
    fn process(&mut self, shared: &Shared, requests: &mut Vec<Request>, is_open: bool) {
        let mut callbacks: Vec<Callback> = Vec::new();
        let mut records = std::mem::take(&mut self.records);
        for request in requests.drain(..) {
            let done = match request {
                Request::Append {
                    first,
                    entries,
                    done,
                } => {
                    let indexed = (first..).zip(entries);
                    records.extend(indexed.map(|(index, bytes)| Record::Entry { index, bytes }));
                    Some(done)
                }
                Request::Record { record, done } => {
                    records.push(record);
                    done
                }
                // To have something to fsync, rewrite the stored vote. Do this only if the batch is
                // still empty: an earlier record in the batch could be a newer vote, which the
                // stored vote would override on replay.
                Request::Sample if records.is_empty() => {
                    records.extend(self.vote.clone().map(Record::Vote));
                    None
                }
                Request::Sample => None,
            };
            callbacks.extend(done);
        }

        if planted::is(Plant::AckBeforeSync) {
            /// Planted bug: how many records are acknowledged before any is written.
            const ACKNOWLEDGED_MAX: usize = 64;
            for done in callbacks.drain(..) {
                done(shared.poison.check());
            }
            if is_open && records.len() < ACKNOWLEDGED_MAX {
                self.records = records;
                return;
            }
        }

        self.store(shared, &records);
        shared.finish();
        for done in callbacks.drain(..) {
            done(shared.poison.check());
        }

        records.clear();
        self.records = records;
    }

    /// Writes the records and updates the view for readers. After a failure, nothing more is
    /// written.
    fn store(&mut self, shared: &Shared, records: &[Record]) {
        if records.is_empty() || shared.poison.check().is_err() {
            return;
        }
        if let Err(WriteFailure { operation, error }) = self.write(shared, records) {
            shared.poison.fail(operation, &error);
            return;
        }

        let mut state = shared.state.lock();
        for (record, location) in records.iter().zip(&self.locations) {
            state.view.mark_written(record, *location);
        }
        state.view.evict();
        drop(state);

        for record in records {
            self.update_state(record);
        }
        if let Err(violation) = self.delete_purged(shared) {
            shared
                .poison
                .fail("purging the Raft log", &violation.into());
        }
    }

    /// Writes the records as one batch and fsyncs it. First rolls over to a new segment if the
    /// batch does not fit, or if a preallocated segment can replace one that is not preallocated.
    fn write(&mut self, shared: &Shared, records: &[Record]) -> Result<(), WriteFailure> {
        let bytes = records.iter().map(encoded_size).sum::<u64>();
        let current = self
            .current
            .as_ref()
            .expect("a segment was prepared before the thread started");
        let is_full = current.end + bytes > self.segment_bytes;
        let is_spare_ready = !current.filled && self.maintainer.is_ready();
        if !current.fresh && (is_full || is_spare_ready) {
            self.roll_over(shared)?;
        }

        let current = self
            .current
            .as_ref()
            .expect("a segment was prepared before the thread started");
        let segment = Arc::clone(&current.segment);
        let base = current.end;
        ensure!(
            !current.torn,
            "segment {} ends with a torn write, so nothing may be appended to it",
            segment.number
        );
        ensure!(
            base + bytes <= u64::from(u32::MAX),
            "a batch of {bytes} bytes at offset {base} must end at a 32-bit offset"
        );
        self.encode(records, segment.number, base);
        segment
            .file
            .write_at(&self.buffer, base)
            .map_err(failed("writing", &segment.path))?;
        segment
            .file
            .sync_data()
            .map_err(failed("syncing", &segment.path))?;

        let current = self
            .current
            .as_mut()
            .expect("a segment was prepared before the thread started");
        current.end += self.buffer.len() as u64;
        current.fresh = false;

        // Request the next segment early, so that it is preallocated by the time it is needed.
        let half = self.segment_bytes / 2;
        let next_needed_at = if current.filled {
            half
        } else {
            half.min(PREALLOCATE_AFTER_BYTES)
        };
        if current.end > next_needed_at {
            self.maintainer.prepare();
        }
        Ok(())
    }

    /// Encodes one batch into the buffer, to be written at offset `base` of `segment`.
    fn encode(&mut self, records: &[Record], segment: u64, base: u64) {
        /// The buffer capacity that is retained after a large batch.
        const BUFFER_BYTES_KEPT: usize = 4 << 20;
        self.buffer.clear();
        self.buffer.shrink_to(BUFFER_BYTES_KEPT);
        self.locations.clear();
        let batch = self.next_batch;
        for (nth, record) in records.iter().enumerate() {
            let last_of_batch = nth + 1 == records.len();
            let frame = Frame {
                segment,
                base,
                batch,
                last_of_batch,
            };
            let start = record::encode(&mut self.buffer, record, frame);
            let length = base + self.buffer.len() as u64 - start;
            self.locations.push(Location {
                segment,
                offset: start as u32,
                length: length as u32,
            });
        }
        self.next_batch += 1;
    }

    /// Rolls over to the next segment. For crash safety, the file is renamed to its final name only
    /// after its header is durable, and the marker is updated only after the rename is durable.
    fn roll_over(&mut self, shared: &Shared) -> Result<(), WriteFailure> {
        let (number, previous_end) = match &self.current {
            None => (1, 0),
            Some(current) => (current.segment.number + 1, current.end),
        };
        let path = segment::path(&self.dir, number);
        let new = self.maintainer.take().map_err(failed("creating", &path))?;
        let file = new.file;
        let filled = new.filled;

        let header = Header {
            segment: number,
            previous_end,
            first_batch: self.next_batch,
            filled,
            log_end: shared.state.lock().view.locations.range().end,
        };
        let mut head = header.encode();
        let carried_over = self.carried_over_records();
        if !carried_over.is_empty() {
            self.encode(&carried_over, number, head.len() as u64);
            head.extend_from_slice(&self.buffer);
        }

        file.write_at(&head, 0).map_err(failed("writing", &path))?;
        file.sync_data().map_err(failed("syncing", &path))?;
        self.disk
            .rename(&new.path, &path)
            .map_err(failed("renaming a file to", &path))?;
        self.disk
            .sync_dir(&self.dir)
            .map_err(failed("syncing", &self.dir))?;

        let segment = Arc::new(Segment { number, path, file });
        self.marker
            .record(&*self.disk, &self.dir, &segment)
            .map_err(failed("renaming the marker in", &self.dir))?;
        shared
            .state
            .lock()
            .view
            .segments
            .insert(number, Arc::clone(&segment));

        let end = head.len() as u64;
        let next = ActiveSegment {
            segment,
            end,
            highest: None,
            fresh: true,
            torn: false,
            filled: filled > 0,
        };
        if let Some(previous) = self.current.replace(next) {
            self.old.push_back((previous.segment, previous.highest));
        }
        Ok(())
    }

    /// The records that are repeated at the beginning of each segment, so that earlier segments can
    /// be deleted.
    fn carried_over_records(&self) -> Vec<Record> {
        let vote = self.vote.clone().map(Record::Vote);
        let committed = self.committed.clone().map(Record::Committed);
        let purged = self
            .purged
            .clone()
            .map(|(index, bytes)| Record::Purged { index, bytes });
        vote.into_iter().chain(committed).chain(purged).collect()
    }

    /// Updates the writer's own state after `record` has become durable.
    fn update_state(&mut self, record: &Record) {
        match record {
            Record::Entry { index, .. } => {
                let current = self.current.as_mut().expect("an entry was written to it");
                current.highest = current.highest.max(Some(*index));
            }
            Record::Vote(bytes) => self.vote = Some(bytes.clone()),
            Record::Committed(bytes) => self.committed = Some(bytes.clone()),
            Record::Purged { index, bytes } => self.purged = Some((*index, bytes.clone())),
            Record::TruncateAfter(_) => {}
        }
    }

    /// Deletes the segments that contain only purged entries.
    ///
    /// The purge record must already be durable. Otherwise, a restart after a crash would report
    /// the deleted entries as missing.
    fn delete_purged(&mut self, shared: &Shared) -> Result<(), InvariantError> {
        let Some((purged, _)) = &self.purged else {
            return Ok(());
        };
        // `highest` is `None` for a segment without entries, and `None` is less than any `Some`.
        while let Some((segment, highest)) = self.old.front()
            && *highest <= Some(*purged)
        {
            let oldest_in_use = shared.state.lock().view.locations.oldest_segment();
            ensure!(
                oldest_in_use.is_none_or(|oldest| oldest > segment.number),
                "segment {} still contains entries after the purged index {purged}",
                segment.number
            );
            if !self.maintainer.delete(segment) {
                break;
            }
            shared.state.lock().view.segments.remove(&segment.number);
            self.old.pop_front();
        }
        Ok(())
    }
}

fn encoded_size(record: &Record) -> u64 {
    let payload = match record {
        Record::Entry { bytes, .. } | Record::Purged { bytes, .. } => INDEX_BYTES + bytes.len(),
        Record::Vote(bytes) | Record::Committed(bytes) => bytes.len(),
        Record::TruncateAfter(_) => INDEX_BYTES,
    };
    (HEAD_BYTES + payload + FOOT_BYTES) as u64
}

fn failed<'a>(
    verb: &'a str,
    path: &'a std::path::Path,
) -> impl FnOnce(io::Error) -> WriteFailure + 'a {
    move |error| WriteFailure {
        operation: segment::describe_operation(verb, path),
        error,
    }
}

/// Fails all requests if the thread panics, so that no caller waits forever.
struct PanicGuard<'a>(&'a Shared);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.poison.fail(
                "writing the Raft log",
                &io::Error::other("the writer thread panicked"),
            );
            self.0.fail_all();
        }
    }
}
