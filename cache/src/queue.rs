//! The ordered queue of a connection's pending replies, and its output buffer.
//!
//! The queue is a flat sequence of [`Entry`] values. For example, `MGET a b` adds `BeginMerge`, one
//! entry per key, and `EndMerge`. Entries leave the front of the queue as soon as no operation
//! before them is waiting.

use std::collections::VecDeque;
use std::sync::Arc;

use hashbrown::HashMap;
use hashbrown::hash_map::Entry::Occupied;
use lockring_resp::{Proto, Replies};

use crate::buffer::Buffer;
use crate::command::{Operation, OwnedOperation};
use crate::limits::{MESSAGE_BYTES_MAX, WINDOW_BYTES, WINDOW_OPERATIONS};
use crate::peer::{Miss, Outcome};
use crate::reply::{REPLY_TOO_LARGE, Reply};

/// The memory that an entry uses in addition to its arguments and value: the entry itself, its
/// operation, and the allocator's overhead.
pub(crate) const ENTRY_BYTES: usize =
    size_of::<Entry>() + size_of::<OwnedOperation>() + ALLOCATOR_OVERHEAD_BYTES;
const ALLOCATOR_OVERHEAD_BYTES: usize = 48;

/// The capacity, in entries, that an empty queue retains.
const ENTRIES_KEPT: usize = 64;

#[derive(Debug)]
pub(crate) enum Entry {
    Ready(Reply),
    Waiting(WaitingOperation),
    /// The replies up to [`Self::EndMerge`] are [merged](Reply::merge) into this one.
    BeginMerge(Reply),
    EndMerge,
    /// The start of an array. Its elements are the next replies.
    ArrayHeader(usize),
    /// Later replies use this version of the protocol.
    Protocol(Proto),
    /// A preload that has finished.
    Nothing,
}

/// An operation that has not produced a reply yet.
#[derive(Debug)]
pub(crate) struct WaitingOperation {
    pub(crate) operation: Arc<OwnedOperation>,
    /// The bytes that the reply needs, if the last attempt had too little room. Otherwise 0.
    pub(crate) room_needed: usize,
    /// Set if the operation was a cache miss and is now waiting for the origin.
    pub(crate) miss: Option<Box<Miss>>,
    /// Whether this is a `GET` that only loads a value for a transaction, and has no reply.
    is_preload: bool,
}

/// Buffers a connection's replies, so that they are sent in request order.
#[derive(Debug, Default)]
pub(crate) struct ReplyQueue {
    /// The encoded replies that have not been written to the socket yet.
    pub(crate) output: Buffer,
    entries: VecDeque<Entry>,
    /// The memory that `entries` uses.
    bytes: usize,
    /// The part of `bytes` that replies account for.
    reply_bytes: usize,
    /// The number of waiting operations for each slot that has any.
    waiting_by_slot: HashMap<u16, usize>,
    /// The reply that is being merged at the front of the queue, and its size.
    merged: Option<Reply>,
    merged_bytes: usize,
    proto: Proto,
}

impl Entry {
    pub(crate) fn waiting(operation: OwnedOperation, miss: Option<Miss>) -> Self {
        Self::Waiting(WaitingOperation {
            operation: Arc::new(operation),
            room_needed: 0,
            miss: miss.map(Box::new),
            is_preload: false,
        })
    }

    /// Loads the key of `get` from the origin if it is missing, without a reply.
    pub(crate) fn preload(get: Operation<'_>) -> Self {
        Self::Waiting(WaitingOperation {
            operation: Arc::new(OwnedOperation::copy(get, None)),
            room_needed: 0,
            miss: None,
            is_preload: true,
        })
    }

    pub(crate) fn memory(&self) -> usize {
        let args_bytes = match self {
            Self::Waiting(waiting) => waiting.operation.borrow().args_bytes(),
            _ => 0,
        };
        ENTRY_BYTES + args_bytes + self.reply_bytes()
    }

    fn reply_bytes(&self) -> usize {
        match self {
            Self::Ready(reply) => reply.size(),
            Self::Waiting(waiting) => waiting.miss.as_deref().map_or(0, Miss::size),
            _ => 0,
        }
    }
}

impl ReplyQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) const fn memory(&self) -> usize {
        self.output.memory() + self.bytes + self.merged_bytes
    }

    /// Whether the pipelining window is full, so that the connection should complete some
    /// operations before it starts more. `bytes_max` can lower the window's byte limit.
    pub(crate) fn is_window_full(&self, bytes_max: usize) -> bool {
        self.entries.len() >= WINDOW_OPERATIONS || self.bytes > bytes_max.min(WINDOW_BYTES)
    }

    /// The memory of the replies that are queued behind a waiting operation.
    pub(crate) const fn reply_bytes(&self) -> usize {
        self.reply_bytes
    }

    /// How many more bytes of replies may accumulate behind a waiting operation.
    pub(crate) const fn reply_window(&self) -> usize {
        WINDOW_BYTES.saturating_sub(self.reply_bytes)
    }

    /// Whether the connection should stop executing until the client reads.
    ///
    /// Some clients send a whole pipeline before they read anything, so the node must buffer either
    /// their requests or their replies. Which of the two is smaller is not known in advance: a
    /// `GET` can have a large reply, whereas a `SET` can have a large request.
    ///
    /// The node therefore executes requests only until the output is as large as the remaining
    /// input (and at least [`WINDOW_BYTES`]). The two buffers together then use up to about twice
    /// as much memory as buffering only the requests or only the replies, whichever is smaller.
    pub(crate) fn is_output_full(&self, input_len: usize) -> bool {
        self.output.len() >= WINDOW_BYTES.max(input_len)
    }

    pub(crate) fn has_waiting(&self, slot: u16) -> bool {
        self.waiting_by_slot.contains_key(&slot)
    }

    /// The waiting operations in order, with their positions. The first one is at position 0.
    pub(crate) fn waiting(&self) -> impl Iterator<Item = (usize, &WaitingOperation)> {
        self.entries
            .iter()
            .enumerate()
            .filter_map(|(position, entry)| match entry {
                Entry::Waiting(waiting) => Some((position, waiting)),
                _ => None,
            })
    }

    /// Appends an entry. If nothing is waiting, a reply goes straight to the output.
    pub(crate) fn push(&mut self, entry: Entry) {
        if self.is_empty() && !self.is_blocked_by(&entry) {
            self.emit(entry);
        } else {
            self.add_to_totals(&entry);
            self.entries.push_back(entry);
        }
    }

    /// Records the outcome of the waiting operation at `position`. Positions stay valid until
    /// [`Self::flush`].
    pub(crate) fn record(&mut self, position: usize, outcome: Outcome) {
        let Entry::Waiting(waiting) = &mut self.entries[position] else {
            unreachable!("only a waiting operation has an outcome");
        };
        waiting.room_needed = 0;
        let entry = match outcome {
            Outcome::Done(_) if waiting.is_preload => Entry::Nothing,
            Outcome::Done(reply) => Entry::Ready(reply),
            Outcome::Missed(miss) => Entry::Waiting(WaitingOperation {
                operation: waiting.operation.clone(),
                room_needed: 0,
                miss: Some(Box::new(miss)),
                is_preload: waiting.is_preload,
            }),
            Outcome::NeedsRoom(bytes) => {
                waiting.room_needed = bytes;
                return;
            }
            Outcome::NotServed | Outcome::Late => return,
        };

        self.add_to_totals(&entry);
        let replaced = std::mem::replace(&mut self.entries[position], entry);
        self.remove_from_totals(&replaced);
    }

    /// Moves the entries before the first waiting operation to the output.
    pub(crate) fn flush(&mut self) {
        while let Some(entry) = self.entries.pop_front() {
            if self.is_blocked_by(&entry) {
                self.entries.push_front(entry);
                return;
            }
            self.remove_from_totals(&entry);
            self.emit(entry);
        }
        self.entries.shrink_to(ENTRIES_KEPT);
        self.waiting_by_slot.shrink_to(ENTRIES_KEPT);
    }

    /// Whether `entry`, at the front of the queue, blocks the entries behind it. A waiting
    /// operation blocks the queue, unless it is a read of a command that has already failed. Such
    /// reads are skipped.
    fn is_blocked_by(&self, entry: &Entry) -> bool {
        let has_failed = matches!(self.merged, Some(Reply::Error(_)));
        match entry {
            Entry::Waiting(waiting) => !(has_failed && waiting.operation.command.is_read()),
            _ => false,
        }
    }

    fn emit(&mut self, entry: Entry) {
        match entry {
            Entry::Ready(reply) if self.merged.is_some() => self.merge(reply),
            Entry::Ready(reply) => reply.write(&mut self.replies()),
            // `Waiting` is a skipped read of a command that has failed: see `is_blocked_by`.
            Entry::Waiting(_) | Entry::Nothing => {}
            Entry::BeginMerge(initial) => self.merged = Some(initial),
            Entry::EndMerge => {
                let merged = self.merged.take().expect("a merge has begun");
                self.output.tail().reserve(self.merged_bytes);
                self.merged_bytes = 0;
                merged.write(&mut self.replies());
            }
            Entry::ArrayHeader(length) => self.replies().array(length),
            Entry::Protocol(proto) => self.proto = proto,
        }
    }

    fn merge(&mut self, mut reply: Reply) {
        let merged = self.merged.as_mut().expect("a merge has begun");
        let size = self.merged_bytes + reply.size();
        if size > MESSAGE_BYTES_MAX {
            reply = Reply::error(REPLY_TOO_LARGE);
        }

        merged.merge(reply);
        self.merged_bytes = match merged {
            Reply::Array(_) | Reply::Page(..) => size,
            _ => 0,
        };
    }

    fn replies(&mut self) -> Replies<'_> {
        Replies::new(self.output.tail(), self.proto)
    }

    fn add_to_totals(&mut self, entry: &Entry) {
        self.bytes += entry.memory();
        self.reply_bytes += entry.reply_bytes();
        if let Entry::Waiting(WaitingOperation { operation, .. }) = entry {
            *self.waiting_by_slot.entry(operation.slot).or_default() += 1;
        }
    }

    fn remove_from_totals(&mut self, entry: &Entry) {
        self.bytes -= entry.memory();
        self.reply_bytes -= entry.reply_bytes();
        if let Entry::Waiting(WaitingOperation { operation, .. }) = entry
            && let Occupied(mut count) = self.waiting_by_slot.entry(operation.slot)
        {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;

    fn waiting(command: Command, slot: u16) -> Entry {
        let operation = OwnedOperation::new(command, slot, None, [&b"k"[..]].into_iter());
        Entry::waiting(operation, None)
    }

    fn queue_of(entries: impl IntoIterator<Item = Entry>) -> ReplyQueue {
        let mut queue = ReplyQueue::default();
        entries.into_iter().for_each(|entry| queue.push(entry));
        queue
    }

    #[test]
    fn replies_are_written_in_request_order() {
        let mut queue = queue_of([
            Entry::Ready(Reply::OK),
            waiting(Command::Get, 1),
            Entry::Protocol(Proto::Resp3),
            waiting(Command::Get, 2),
        ]);
        queue.record(2, Outcome::Done(Reply::Null));
        queue.flush();
        assert_eq!(*queue.output, *b"+OK\r\n");
        assert!(queue.has_waiting(1) && !queue.has_waiting(2));

        queue.record(0, Outcome::Done(Reply::Null));
        queue.flush();
        assert_eq!(*queue.output, *b"+OK\r\n$-1\r\n_\r\n");
        assert_eq!(queue.memory(), queue.output.len());
    }

    #[test]
    fn replies_of_one_command_are_merged() {
        let keys = || Reply::Array(vec![Reply::text("k")]);
        let error = || Reply::error("UNAVAILABLE");
        for (initial, replies, expected) in [
            (Reply::Integer(0), [1, 1].map(Reply::Integer), ":2"),
            (Reply::OK, [Reply::OK, Reply::OK], "+OK"),
            (Reply::OK, [error(), Reply::OK], "-UNAVAILABLE"),
            (
                Reply::Array(Vec::new()),
                [Reply::text("v"), Reply::Null],
                "*2 $1 v $-1",
            ),
            (
                Reply::Page(7, Vec::new()),
                [keys(), keys()],
                "*2 $1 7 *2 $1 k $1 k",
            ),
            (
                Reply::Page(7, Vec::new()),
                [keys(), error()],
                "-UNAVAILABLE",
            ),
        ] {
            let mut queue = queue_of([Entry::BeginMerge(initial)]);
            for reply in replies {
                queue.push(Entry::Ready(reply));
            }
            queue.push(Entry::EndMerge);
            let output = String::from_utf8_lossy(&queue.output);
            assert_eq!(output.trim().replace("\r\n", " "), expected);
        }
    }

    /// A reply that is too large, such as that of `KEYS`, must not fail the rest of the pipeline.
    #[test]
    fn oversized_reply_fails_only_its_own_command_and_skips_its_reads() {
        let value = Reply::Bulk(vec![0; MESSAGE_BYTES_MAX / 2].into());
        let mut queue = queue_of([
            Entry::BeginMerge(Reply::Array(Vec::new())),
            Entry::Ready(value.clone()),
            Entry::Ready(value),
            waiting(Command::Get, 1),
            Entry::EndMerge,
            Entry::BeginMerge(Reply::Array(Vec::new())),
            Entry::EndMerge,
        ]);
        queue.flush();
        let expected = format!("-{REPLY_TOO_LARGE}\r\n*0\r\n");
        assert_eq!(*queue.output, *expected.as_bytes());
        assert_eq!(queue.memory(), expected.len());
    }

    #[test]
    fn writes_of_a_failed_command_still_run() {
        let queue = queue_of([
            Entry::BeginMerge(Reply::OK),
            Entry::Ready(Reply::error("UNAVAILABLE")),
            waiting(Command::Del, 1),
        ]);
        assert!(queue.has_waiting(1));
    }
}
