//! Encodes the state as a snapshot, and restores it from a snapshot.
//!
//! A [`FrozenState`] shares its pages with the state machine (see `paged.rs`). Creating one is
//! therefore cheap, and another thread can encode it while the state machine continues to apply
//! entries. The format is:
//!
//! ```text
//! "lockring" · version: u16, little-endian · feature level: u8
//! header:    revision, clock, last stamp, outages, highest fencing token,
//!            highest epoch of any deleted ring, highest revision of any evicted outcome,
//!            number of rows in each table, downtime
//! waiting:   request ID, digest, ticket                         ordered by request ID
//! outcomes:  request ID, digest, revision, outcome              ordered by revision
//! ended:     sequence number, session, cause                    ordered by sequence number
//! sessions:  ID, owner, access token ID, TTL, state             ordered by ID
//! locks:     name, leases, queue, delay                         ordered by name
//! rings:     name, epoch, members, run-length encoded slots     ordered by name
//! checkpoints: lock, text, version, fencing token, access token ID  ordered by lock
//! deletions: fencing token, version                             ordered by fencing token
//! tags:      fencing token, tag                                 ordered by fencing token
//! ```
//! Only the main fields of each row are shown. Everything after the version is encoded with
//! [`codec`]. Deadlines and indexes are not stored, but are rebuilt from the rows when a snapshot
//! is loaded. The bytes depend only on the state and not on the page boundaries, so replicas that
//! have applied the same entries produce the same bytes and the same digest (invariant I9 in
//! `lib.rs`).
//!
//! The format has no checksum, because the storage layer adds one. The decoder accepts arbitrary
//! bytes, and returns either an error or a state machine that passes the audit.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::audit::audit_rows;
use crate::checkpoint;
use crate::codec;
use crate::dedup::{DedupTable, Record, RecordLog, WaitingRows};
use crate::digest::Digest;
use crate::downtime::Downtime;
use crate::fence::FenceCounter;
use crate::level;
use crate::lock;
use crate::machine::Machine;
use crate::name::RingName;
use crate::paged::PagedMap;
use crate::planted::{self, Plant};
use crate::ring::{self, Ring};
use crate::session;
use crate::time::{ClusterTime, Outage, Stamp};

/// The first bytes of a snapshot.
const MAGIC: &[u8; 8] = b"lockring";
/// The version of the format.
const VERSION: u16 = 7;
/// An extra row that the simulated next version appends to snapshots in upgrade tests. See
/// [`level::latest`].
const NEXT_LEVEL_ROW: u64 = 0x6e65_7874;
/// The maximum size of a chunk that is passed to the sink, in bytes.
const CHUNK_BYTES: usize = 64 * 1024;

/// An immutable, copy-on-write view of the state machine at one revision, from which a snapshot is
/// encoded.
#[derive(Clone, Debug)]
pub struct FrozenState {
    level: u8,
    header: Header,
    waiting: WaitingRows,
    outcomes: RecordLog,
    ended: session::EndedRows,
    sessions: session::Rows,
    locks: lock::Rows,
    rings: BTreeMap<RingName, Arc<Ring>>,
    checkpoints: checkpoint::Table,
}

/// The snapshot header. See the module documentation for the format.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Header {
    revision: u64,
    clock: ClusterTime,
    stamp: Stamp,
    outages: Vec<(u64, Outage)>,
    fence_counter: FenceCounter,
    deleted_epoch: u64,
    evicted_revision: u64,
    /// This field and the next five are the number of rows in each table.
    waiting: u64,
    outcomes: u64,
    ended: u64,
    sessions: u64,
    locks: u64,
    rings: u64,
    downtime: Option<Downtime>,
    /// This field and the next two are the number of rows in the tables of the checkpoints.
    checkpoints: u64,
    deletions: u64,
    tags: u64,
}

/// What the header of a snapshot says about the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotSummary {
    /// The revision of the state.
    pub revision: u64,
    /// The number of locks in use.
    pub locks: u64,
    /// The number of sessions.
    pub sessions: u64,
    /// The number of checkpoints.
    pub checkpoints: u64,
}

impl SnapshotSummary {
    /// Reads the header at the start of a snapshot. The rows need not be included.
    ///
    /// # Errors
    /// Returns [`SnapshotError`] unless `start` begins with a header in a supported format.
    pub fn parse(start: &[u8]) -> Result<Self, SnapshotError> {
        let (_, header) = Decoder { bytes: start }.header()?;
        Ok(Self {
            revision: header.revision,
            locks: header.locks,
            sessions: header.sessions,
            checkpoints: header.checkpoints,
        })
    }
}

/// The error that is returned if a snapshot cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotError {
    /// A description of the problem.
    pub reason: &'static str,
}

impl fmt::Display for SnapshotError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.reason)
    }
}

impl core::error::Error for SnapshotError {}

impl Machine {
    /// Returns an immutable view for writing a snapshot. This is cheap, because the view shares its
    /// pages with the state machine.
    #[must_use]
    pub fn freeze(&self) -> FrozenState {
        let mut waiting = self.dedup.waiting.clone();
        let mut outcomes = self.dedup.records.clone();
        if planted::is(Plant::DedupNotInSnapshot) {
            waiting = WaitingRows::default();
            outcomes = RecordLog::default();
        }

        FrozenState {
            level: self.level,
            header: Header {
                revision: self.revision,
                clock: self.clock,
                stamp: self.stamp,
                outages: self.outages.clone(),
                fence_counter: self.fence_counter.clone(),
                deleted_epoch: self.rings.deleted_epoch,
                evicted_revision: self.dedup.evicted_revision,
                waiting: waiting.len() as u64,
                outcomes: outcomes.len() as u64,
                ended: self.sessions.ended.rows.len() as u64,
                sessions: self.sessions.rows.len() as u64,
                locks: self.locks.rows.len() as u64,
                rings: self.rings.rows.len() as u64,
                downtime: self.downtime.clone(),
                checkpoints: self.checkpoints.rows.len() as u64,
                deletions: self.checkpoints.deletions.len() as u64,
                tags: self.checkpoints.tags.len() as u64,
            },
            waiting,
            outcomes,
            ended: self.sessions.ended.rows.clone(),
            sessions: self.sessions.rows.clone(),
            locks: self.locks.rows.clone(),
            rings: self.rings.rows.clone(),
            checkpoints: self.checkpoints.clone(),
        }
    }

    /// Restores a state machine from the bytes of a snapshot.
    ///
    /// # Errors
    /// Returns [`SnapshotError`] unless the bytes are a complete, consistent snapshot in a
    /// supported format.
    pub fn thaw(bytes: &[u8]) -> Result<Self, SnapshotError> {
        thaw(bytes)
    }
}

impl FrozenState {
    /// The revision of the state.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.header.revision
    }

    /// Encodes the snapshot, and passes it to `sink` in chunks of at most 64 KiB.
    pub fn encode(&self, sink: &mut dyn FnMut(&[u8])) {
        let mut writer = ChunkWriter {
            bytes: Vec::with_capacity(2 * CHUNK_BYTES),
            sink,
        };
        writer.extend_from(MAGIC);
        writer.extend_from(&VERSION.to_le_bytes());
        writer.write(&self.level);
        writer.write(&self.header);

        for row in self.waiting.iter() {
            writer.write(&row);
        }
        for bytes in self.outcomes.chunks() {
            writer.extend_from(bytes);
        }
        for row in self.ended.iter() {
            writer.write(&row);
        }
        for row in self.sessions.iter() {
            writer.write(&row);
        }
        for row in self.locks.iter() {
            writer.write(&row);
        }
        for ring in self.rings.values() {
            writer.write(&**ring);
        }
        for row in self.checkpoints.rows.iter() {
            writer.write(&row);
        }
        for row in self.checkpoints.deletions.iter() {
            writer.write(&row);
        }
        for row in self.checkpoints.tags.iter() {
            writer.write(&row);
        }
        if self.level > level::CURRENT {
            writer.write(&NEXT_LEVEL_ROW);
        }

        writer.flush();
    }

    /// Returns a digest of the encoded snapshot, which is equal on all replicas that have applied
    /// the same entries.
    ///
    /// The digest is used to detect replicas that have diverged. It is not cryptographically
    /// secure.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let mut digest = Digest::new();
        self.encode(&mut |bytes| digest.write(bytes));
        digest.finish()
    }
}

/// Buffers bytes, and passes them to a sink in chunks of at most [`CHUNK_BYTES`].
struct ChunkWriter<'a> {
    bytes: Vec<u8>,
    sink: &'a mut dyn FnMut(&[u8]),
}

impl ChunkWriter<'_> {
    fn write(&mut self, row: &impl Serialize) {
        codec::append(&mut self.bytes, row);
        self.send_full_chunks();
    }

    fn extend_from(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
        self.send_full_chunks();
    }

    fn send_full_chunks(&mut self) {
        let full = self.bytes.len() - self.bytes.len() % CHUNK_BYTES;
        self.bytes[..full]
            .chunks(CHUNK_BYTES)
            .for_each(&mut self.sink);
        self.bytes.drain(..full);
    }

    fn flush(&mut self) {
        if !self.bytes.is_empty() {
            (self.sink)(&self.bytes);
            self.bytes.clear();
        }
    }
}

/// A decoder for the part of a snapshot that has not been read yet.
struct Decoder<'a> {
    bytes: &'a [u8],
}

impl<'a> Decoder<'a> {
    fn next<T: Deserialize<'a>>(&mut self) -> Result<T, SnapshotError> {
        let (row, rest) =
            codec::decode_prefix(self.bytes).map_err(|_| error("a row cannot be decoded"))?;
        self.bytes = rest;
        Ok(row)
    }

    /// Reads everything before the first row. Returns the feature level and the header.
    fn header(&mut self) -> Result<(u8, Header), SnapshotError> {
        self.bytes = self
            .bytes
            .strip_prefix(MAGIC)
            .ok_or(error("not a lockring snapshot"))?
            .strip_prefix(&VERSION.to_le_bytes())
            .ok_or(error("unsupported snapshot version"))?;

        // Check the level first, because a newer version may have added fields to the header.
        let level: u8 = self.next()?;
        if level > level::latest() {
            return Err(error(
                "the snapshot is from a newer version of lockring; install a newer version",
            ));
        }
        Ok((level, self.next()?))
    }

    /// Reads `row_count` rows of a table, which must be in the order of their keys.
    fn table<K, V, const ROWS_PER_PAGE: usize>(
        &mut self,
        row_count: u64,
    ) -> Result<PagedMap<K, V, ROWS_PER_PAGE>, SnapshotError>
    where
        K: Deserialize<'a> + Ord + Clone,
        V: Deserialize<'a> + Clone,
    {
        let mut table = PagedMap::default();
        for _ in 0..row_count {
            let (key, value) = self.next::<(K, V)>()?;
            if table.last_key().is_some_and(|last| *last >= key) {
                return Err(error("rows are out of order"));
            }
            table.insert(key, value);
        }
        Ok(table)
    }

    /// Reads the deduplication table: the queued requests, followed by the stored outcomes.
    fn dedup(&mut self, header: &Header) -> Result<DedupTable, SnapshotError> {
        let waiting = self.table(header.waiting)?;
        let mut dedup = DedupTable::restore(header.evicted_revision, waiting);
        let mut previous_revision = header.evicted_revision;
        for _ in 0..header.outcomes {
            let Record {
                call,
                revision,
                outcome,
            } = self.next()?;
            let ordered = previous_revision <= revision && revision <= header.revision;
            let contradiction = error("the stored request outcomes are inconsistent");
            if !ordered || dedup.waiting.get(&call.key).is_some() {
                return Err(contradiction);
            }
            let is_new = dedup.store(call, revision, &outcome);
            if !is_new {
                return Err(contradiction);
            }
            previous_revision = revision;
        }
        Ok(dedup)
    }

    /// Reads `row_count` rings, which must be in the order of their names.
    fn rings(&mut self, row_count: u64) -> Result<BTreeMap<RingName, Ring>, SnapshotError> {
        let mut rings = BTreeMap::new();
        for _ in 0..row_count {
            let ring = self.next::<Ring>()?;
            let last = rings.last_key_value();
            if last.is_some_and(|(last, _): (&RingName, _)| *last >= ring.name) {
                return Err(error("rings are out of order"));
            }
            rings.insert(ring.name.clone(), ring);
        }
        Ok(rings)
    }
}

const fn error(reason: &'static str) -> SnapshotError {
    SnapshotError { reason }
}

/// Implements [`Machine::thaw`]: decodes the rows, audits them, and rebuilds the derived state.
fn thaw(bytes: &[u8]) -> Result<Machine, SnapshotError> {
    let mut decoder = Decoder { bytes };
    let (level, header) = decoder.header()?;
    let dedup = decoder.dedup(&header)?;
    let ended: session::EndedRows = decoder.table(header.ended)?;
    let sessions = decoder.table(header.sessions)?;
    let locks = decoder.table(header.locks)?;
    let rings = decoder.rings(header.rings)?;
    let checkpoints = checkpoint::Table {
        rows: decoder.table(header.checkpoints)?,
        deletions: decoder.table(header.deletions)?,
        tags: decoder.table(header.tags)?,
    };
    if level > level::CURRENT {
        let row = decoder.next::<u64>();
        if row != Ok(NEXT_LEVEL_ROW) {
            return Err(error("the row of the next version is missing"));
        }
    }
    if !decoder.bytes.is_empty() {
        return Err(error("unexpected data after the last row"));
    }

    // Reject counters that are so large that they could overflow when later entries are applied.
    let highest = header
        .revision
        .max(header.fence_counter.last())
        .max(header.downtime.as_ref().map_or(0, |it| it.total_ms))
        .max(header.clock.0);
    if highest.max(header.deleted_epoch) > u64::MAX / 2 {
        return Err(error("a number is too large"));
    }

    let mut machine = Machine {
        level,
        revision: header.revision,
        clock: header.clock,
        stamp: header.stamp,
        outages: header.outages,
        downtime: header.downtime,
        fence_counter: header.fence_counter,
        dedup,
        sessions: session::Table::rebuild(sessions, ended)
            .ok_or(error("the sessions are inconsistent"))?,
        locks: lock::Table::rebuild(locks)
            .ok_or(error("the leases or waiters are inconsistent"))?,
        rings: ring::Table::rebuild(rings, header.deleted_epoch),
        checkpoints,
        ..Machine::default()
    };
    count_leases_and_waits(&mut machine)?;

    // The audit must run before the deadlines are derived, because deriving them panics if
    // inconsistent rows produce the same deadline twice.
    if audit_rows(&machine).is_err() {
        return Err(error("the tables are inconsistent"));
    }

    machine.deadlines = machine.derive_deadlines();
    machine.usage = machine.derive_usage();
    Ok(machine)
}

/// Counts the leases and waits of each session.
fn count_leases_and_waits(machine: &mut Machine) -> Result<(), SnapshotError> {
    let unknown = error("a lock refers to an unknown session");
    for (_, lock) in machine.locks.rows.iter() {
        for lease in lock.leases() {
            machine
                .sessions
                .adjust_lease_count(lease.session, 1)
                .ok_or(unknown.clone())?;
        }
        for waiter in lock.waiters() {
            machine
                .sessions
                .adjust_wait_count(waiter.session, 1)
                .ok_or(unknown.clone())?;
        }
    }
    Ok(())
}
