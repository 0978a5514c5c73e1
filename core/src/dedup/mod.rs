//! The deduplication table, which recognizes retries. It stores the outcomes of the most recent
//! requests in the cluster, keyed by request ID.
//!
//! A client that receives no reply retries its request, possibly through a different node or after
//! a failover, even though the first attempt may have taken effect. The retry must receive the same
//! outcome and have no additional effect, so outcomes are part of the replicated state.
//!
//! *Retention.* The table retains the latest
//! [`Entry::idempotency_window`](crate::Entry::idempotency_window) outcomes, subject to a limit on
//! their total size. Two kinds of requests are retained regardless of their age. A request that is
//! still queued for a lock remains in this table. A request that opened a session moves to the
//! session's row when it is evicted, and remains there for as long as the session is alive.
//!
//! *Eviction.* If a request is not in the table, it is either new, or a retry whose outcome has
//! been evicted. Two revisions decide whether it is safe to run. The watermark `evicted_revision`
//! is the highest revision of any evicted outcome. Each request carries the highest revision that
//! its client had seen before the first attempt ([`Request::seen`](crate::Request::seen)), so an
//! earlier attempt can only have run after that revision. If `seen < evicted_revision`, the outcome
//! of such an attempt may have been evicted, and the request is rejected.
//!
//! No outcome is stored in these cases:
//!
//! - The request was rejected because of a limit. The client may try again with the same request
//!   ID.
//! - The request was rejected because its ID belongs to a different request.
//! - The caller abandoned a queued request.
//! - The operation is safe to run again.
//!
//! A *call* is one client request, including all of its retries. A *ticket* is the ID of a waiter
//! in the queue of a lock.

mod log;

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::hash::BuildHasher;
use core::ops::RangeInclusive;

use hashbrown::hash_table::Entry;
use hashbrown::{DefaultHashBuilder, HashTable};
use serde::{Deserialize, Serialize};

use crate::codec;
use crate::limits::{IDEMPOTENCY_WINDOW_MIN, OUTCOME_BYTES};
use crate::name::RequestId;
use crate::outcome::Outcome;
use crate::paged::PagedMap;
pub(crate) use log::RecordLog;

/// The maximum number of outcomes by which the table shrinks per log entry after its capacity is
/// lowered.
const SHRINK_PER_ENTRY_MAX: usize = 1_024;

/// The queued requests, by request ID. Snapshots share these rows.
pub(crate) type WaitingRows = PagedMap<RequestId, WaitingCall, 64>;

/// The digest of a request whose operation is not known, because the request was migrated from an
/// earlier format. Every request with the same ID is treated as its retry.
pub const UNKNOWN_DIGEST: u64 = 0;

/// The identity of a client request, which is used to recognize its retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CallId {
    /// The request ID, scoped to the sender's session or access token.
    pub(crate) key: RequestId,
    /// A digest of the operation. A different operation with the same request ID is rejected.
    pub(crate) digest: u64,
    /// See [`crate::Request::call`].
    pub(crate) number: u64,
    /// Whether the request opens a session. If so, the session retains the outcome after eviction.
    pub(crate) opens: bool,
}

impl CallId {
    /// Whether a later request with the same key has the same operation.
    pub(crate) const fn is_retried_by(&self, later: &Self) -> bool {
        self.digest == later.digest || self.digest == UNKNOWN_DIGEST
    }
}

/// A completed request and its outcome. `O` is a reference while the record is being encoded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record<O = Outcome> {
    /// The identity of the request.
    pub(crate) call: CallId,
    /// The revision in which the outcome was produced.
    pub(crate) revision: u64,
    /// The outcome.
    pub(crate) outcome: O,
}

/// A request that is waiting in the queue of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WaitingCall {
    /// The identity of the request.
    pub(crate) call: CallId,
    /// The ticket of the request's waiter, which other requests from the session may share.
    pub(crate) ticket: u64,
}

/// The deduplication table.
#[derive(Clone, Debug, Default)]
pub(crate) struct DedupTable {
    /// The maximum number of outcomes. Each log entry sets it with [`Self::set_capacity`].
    records_max: usize,
    /// The maximum total size of the outcomes, which is derived from the same setting.
    bytes_max: usize,
    /// The highest revision of an evicted outcome.
    pub(crate) evicted_revision: u64,
    /// Requests that are still queued for a lock.
    pub(crate) waiting: WaitingRows,
    /// The outcomes, in the order in which they were stored.
    pub(crate) records: RecordLog,
    /// A hash index from keys to positions in `records`. Its iteration order differs between
    /// processes, so it must only be used for lookups.
    index: HashTable<usize>,
    hasher: DefaultHashBuilder,
    /// An index of the queued requests by ticket. Derived from `waiting`.
    tickets: BTreeSet<(u64, RequestId)>,
    /// A reusable buffer for encoding records.
    buffer: Vec<u8>,
}

impl DedupTable {
    /// Creates a table from a snapshot. The caller must then add the outcomes in their original
    /// order with [`Self::store`].
    pub(crate) fn restore(evicted_revision: u64, waiting: WaitingRows) -> Self {
        Self {
            tickets: waiting
                .iter()
                .map(|(key, row)| (row.ticket, *key))
                .collect(),
            evicted_revision,
            waiting,
            ..Self::default()
        }
    }

    /// Sets the number of outcomes to retain.
    ///
    /// After an operator lowers the setting, the table may contain millions of excess outcomes. The
    /// effective capacity decreases gradually, so that no single entry spends a long time evicting
    /// them.
    pub(crate) fn set_capacity(&mut self, window: usize) {
        // Tests use windows below `IDEMPOTENCY_WINDOW_MIN`. Such windows get the same size limit as
        // the minimum window.
        let bytes_max = window.max(IDEMPOTENCY_WINDOW_MIN as usize) * OUTCOME_BYTES;
        let len = self.records.len();
        let bytes = self.records.bytes();
        self.records_max = window.max(len.saturating_sub(SHRINK_PER_ENTRY_MAX));
        self.bytes_max = bytes_max.max(bytes.saturating_sub(SHRINK_PER_ENTRY_MAX * OUTCOME_BYTES));
    }

    /// Returns the record of a request, if its outcome is stored in this table.
    pub(crate) fn find(&self, key: RequestId) -> Option<Record> {
        let hash = self.hasher.hash_one(key);
        let at = self.index.find(hash, |at| self.records.key(*at) == key)?;
        Some(self.records.get(*at))
    }

    /// Stores the outcome of a request. Returns `false` if the request already has an outcome.
    ///
    /// After `false`, the table contains a record that is not indexed, and must not be used again.
    pub(crate) fn store(&mut self, call: CallId, revision: u64, outcome: &Outcome) -> bool {
        let record = Record {
            call,
            revision,
            outcome,
        };
        self.buffer.clear();
        codec::append(&mut self.buffer, &record);
        let at = self.records.push(&self.buffer);

        let records = &self.records;
        let hasher = &self.hasher;
        let is_same = |at: &usize| records.key(*at) == call.key;
        let rehash = |at: &usize| hasher.hash_one(records.key(*at));
        match self.index.entry(hasher.hash_one(call.key), is_same, rehash) {
            Entry::Occupied(_) => false,
            Entry::Vacant(entry) => {
                entry.insert(at);
                true
            }
        }
    }

    /// Evicts and returns the oldest outcome if the table exceeds its count limit or its size
    /// limit.
    pub(crate) fn evict_oldest(&mut self) -> Option<Record> {
        if self.records.len() <= self.records_max && self.records.bytes() <= self.bytes_max {
            return None;
        }
        let (at, oldest) = self.records.pop()?;
        let hash = self.hasher.hash_one(oldest.call.key);
        if let Ok(entry) = self.index.find_entry(hash, |known| *known == at) {
            entry.remove();
        }
        self.evicted_revision = self.evicted_revision.max(oldest.revision);
        Some(oldest)
    }

    /// Records a request that is waiting in a queue.
    pub(crate) fn add_waiting(&mut self, call: CallId, ticket: u64) {
        self.waiting.insert(call.key, WaitingCall { call, ticket });
        self.tickets.insert((ticket, call.key));
    }

    /// Returns the number of queued requests that share the waiter with this ticket.
    ///
    /// A session has at most one waiter in the queue of a lock, so its concurrent requests for that
    /// lock all have the same ticket. Only requests that have a request ID are counted.
    pub(crate) fn count_waiting(&self, ticket: u64) -> usize {
        self.tickets.range(ticket_range(ticket)).count()
    }

    /// Removes and returns the requests that shared the waiter with this ticket.
    pub(crate) fn end_wait(&mut self, ticket: u64) -> Vec<CallId> {
        let rows: Vec<_> = self.tickets.range(ticket_range(ticket)).copied().collect();
        let mut calls = Vec::with_capacity(rows.len());
        for (_, key) in rows {
            self.tickets.remove(&(ticket, key));
            let waiting = self
                .waiting
                .remove(&key)
                .expect("both tables have the same calls");
            calls.push(waiting.call);
        }
        calls
    }

    /// Returns the tickets of all queued requests, in ascending order.
    pub(crate) fn tickets(&self) -> impl Iterator<Item = u64> {
        self.tickets.iter().map(|(ticket, _)| *ticket)
    }

    /// Checks the order of the outcomes and the derived indexes.
    pub(crate) fn audit(&self) -> Result<(), &'static str> {
        self.waiting.audit()?;
        if self.tickets.len() != self.waiting.len() {
            return Err("waiting calls and their tickets differ in number");
        }
        if self.index.len() != self.records.len() {
            return Err("outcomes and their index differ in number");
        }

        let mut latest = self.evicted_revision;
        for (at, record) in self.records.iter() {
            let hash = self.hasher.hash_one(record.call.key);
            if self.index.find(hash, |known| *known == at).is_none() {
                return Err("an outcome is not in the index");
            }
            if record.revision < latest {
                return Err("outcomes are not in the order of their revisions");
            }
            if self.waiting.get(&record.call.key).is_some() {
                return Err("I8: a call both waits and has its outcome");
            }
            latest = record.revision;
        }
        Ok(())
    }
}

/// Returns the range of the `tickets` index that contains all requests with this ticket.
fn ticket_range(ticket: u64) -> RangeInclusive<(u64, RequestId)> {
    (ticket, RequestId::from_bits(0))..=(ticket, RequestId::from_bits(u128::MAX))
}
