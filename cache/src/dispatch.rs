//! Parses a client's requests, runs the operations for local slots, and queues the remaining
//! operations for forwarding.

use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use lockring_resp::Args;

use crate::command::{Operation, OwnedOperation, Plan};
use crate::entries::PREFETCH_KEYS;
use crate::input::Input;
use crate::limits::{MESSAGE_BYTES_MAX, TIME_SLICE, UNAUTHENTICATED_BYTES_MAX};
use crate::node::Node;
use crate::peer::Outcome;
use crate::queue::{ENTRY_BYTES, Entry, ReplyQueue};
use crate::reply::{Refusal, Reply};
use crate::session::{Action, Session};
use crate::store::Store;
use crate::transaction::Transaction;
use crate::{execute, values};

/// How many keys of an `MGET` are read between two looks at the clock, which cost a tenth as much
/// as reading a small value.
const READS_PER_CLOCK_CHECK: usize = 32;

/// Why dispatching has paused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pause {
    /// The window or the time slice is used up.
    Yield,
    /// The input has no complete request.
    Input,
    /// The client must read some replies first.
    Output,
    /// The next operation needs this many bytes of memory (*room*), which is more than the
    /// connection has reserved.
    Room(usize),
    /// No further request will be dispatched.
    End,
}

/// The number of bytes of memory (*room*) that an operation needs, if that is more than the
/// connection has reserved.
#[derive(Clone, Copy, Debug)]
struct RoomNeeded(usize);

/// The request-processing state of a connection. Dispatching can pause between requests, or between
/// the operations of one request.
#[derive(Debug)]
pub(crate) struct Dispatcher<'a> {
    node: &'a Node,
    pub(crate) session: Session,
    /// The remaining operations of the request in progress, which is the first request in the
    /// input.
    plan: Option<Plan>,
    transaction: Option<Transaction>,
    /// The number of requests that have been started.
    pub(crate) requests: u64,
    /// Set whenever an operation or a request has been dispatched or forwarded. The
    /// connection resets it.
    pub(crate) has_advanced: bool,
    is_closing: bool,
    /// The handshake nonce, if the client has identified itself as a cache node.
    pub(crate) peer_nonce: Option<Bytes>,
}

impl<'a> Dispatcher<'a> {
    pub(crate) fn new(node: &'a Node, id: u64) -> Self {
        Self {
            node,
            session: Session::new(id, node),
            plan: None,
            transaction: None,
            requests: 0,
            has_advanced: false,
            is_closing: false,
            peer_nonce: None,
        }
    }

    pub(crate) fn memory(&self) -> usize {
        self.transaction.as_ref().map_or(0, Transaction::memory)
    }

    /// Returns the number of the request that started the open transaction, if there is one.
    pub(crate) fn transaction_number(&self) -> Option<u64> {
        self.transaction.as_ref().map(|it| it.number)
    }

    /// Returns the number of the request that needs ever more memory until it is complete, after a
    /// step that has ended with `pause`. That is a transaction, a request that is being received,
    /// or a request whose replies are merged.
    pub(crate) fn growing_command(&self, pause: Pause) -> Option<u64> {
        self.transaction_number().or(match &self.plan {
            Some(plan) => plan.initial_reply.is_some().then_some(self.requests),
            None => (pause == Pause::Input).then_some(self.requests + 1),
        })
    }

    pub(crate) const fn input_bytes_max(&self) -> usize {
        if self.session.is_authenticated {
            MESSAGE_BYTES_MAX
        } else {
            UNAUTHENTICATED_BYTES_MAX
        }
    }

    /// Stops dispatching new requests. A request that has already started is still completed.
    pub(crate) const fn close(&mut self) {
        self.is_closing = true;
    }

    /// Like [`Self::close`], for a client that is gone. Also skips the rest of an `MGET`, whose
    /// reply has no size limit.
    pub(crate) fn abandon(&mut self) {
        self.plan.take_if(|plan| plan.only_replies());
        self.close();
    }

    /// Dispatches requests from the input until their results have used up `room` bytes, or until
    /// there is another reason to pause.
    pub(crate) fn run(&mut self, input: &mut Input, queue: &mut ReplyQueue, room: usize) -> Pause {
        let store = &mut *self.node.store();
        let started = Instant::now();
        let memory_max = room.saturating_add(queue.memory() + self.memory());
        let mut steps = 0_usize;
        loop {
            if let Some(pause) = self.parse_request(input, queue) {
                return pause;
            }
            if queue.is_output_full(input.len()) {
                return Pause::Output;
            }
            // Half of the room is left for the replies to the waiting operations.
            if queue.is_window_full(room / 2) {
                return Pause::Yield;
            }

            let room_left = memory_max.saturating_sub(queue.memory() + self.memory());
            if let Err(RoomNeeded(needed)) = self.step(store, input.request(), queue, room_left) {
                return Pause::Room(needed);
            }
            self.has_advanced = true;
            if self.plan.is_none() {
                input.advance();
            }

            steps += 1;
            let is_quick = self.plan.as_ref().is_some_and(Plan::only_replies);
            if (!is_quick || steps.is_multiple_of(READS_PER_CLOCK_CHECK))
                && started.elapsed() >= TIME_SLICE
            {
                return Pause::Yield;
            }
        }
    }

    /// Makes sure that a complete request is ready for dispatching. Returns `None` if one is ready,
    /// and otherwise the reason to pause.
    fn parse_request(&mut self, input: &mut Input, queue: &mut ReplyQueue) -> Option<Pause> {
        if self.plan.is_some() {
            return None;
        }
        if !self.is_closing {
            let error = match input.parse() {
                Ok(true) => return None,
                Ok(false) if input.len() < self.input_bytes_max() => return Some(Pause::Input),
                Ok(false) => "the request is too large".into(),
                Err(error) => error,
            };
            let error = format!("ERR Protocol error: {error}");
            queue.push(Entry::Ready(Reply::error(error)));
            self.close();
        }

        // Nothing else will be executed, so this memory can be released now.
        *input = Input::new();
        self.transaction = None;
        Some(Pause::End)
    }

    /// Starts a request if none is in progress, and dispatches the request's next operation. If
    /// `room` is too small, fails with the room that is needed.
    fn step(
        &mut self,
        store: &mut Store,
        request: Args<'_>,
        queue: &mut ReplyQueue,
        room: usize,
    ) -> Result<(), RoomNeeded> {
        let room = room
            .checked_sub(ENTRY_BYTES)
            .ok_or(RoomNeeded(ENTRY_BYTES))?;
        if self.plan.is_none() {
            self.start_request(store, request, queue);
        }
        let Some(plan) = &mut self.plan else {
            return Ok(());
        };

        if let Some(keys) = plan.keys_ahead(request, PREFETCH_KEYS) {
            store.prefetch(keys);
        }
        if let Some(operation) = plan.peek(request) {
            match &mut self.transaction {
                Some(transaction) => {
                    check_room(operation.args_bytes(), room)?;
                    transaction.push_operation(operation);
                }
                None => queue.push(run_or_copy(self.node, store, operation, queue, room)?),
            }
            plan.advance();
        }

        if plan.is_done(request) {
            let end = plan.initial_reply.is_some().then_some(Entry::EndMerge);
            self.plan = None;
            self.finish(end, queue);
        }
        Ok(())
    }

    /// Starts a request. For a command on keys, this only plans the operations. Any other request
    /// is handled completely.
    fn start_request(&mut self, store: &Store, request: Args<'_>, queue: &mut ReplyQueue) {
        let node = self.node;
        node.counters.commands.fetch_add(1, Ordering::Relaxed);
        self.requests += 1;

        let planned = if self.session.is_authenticated {
            Plan::parse(request, || node.keys_total(store))
        } else {
            Ok(None)
        };
        let handled = planned.and_then(|plan| match plan {
            Some(mut plan) => {
                // Send the values of an `MGET` as they are read, unless a later value could still
                // fail the whole reply: at the origin, or at a transaction's size limit.
                let may_fail = node.origin.is_some() || self.transaction.is_some();
                if !may_fail && let Some(values) = plan.unmerge_values(request) {
                    queue.push(Entry::ArrayHeader(values));
                } else if let Some(initial) = plan.initial_reply.clone() {
                    self.push(Entry::BeginMerge(initial), queue);
                }
                self.plan = Some(plan);
                Ok(())
            }
            None => {
                let action = self.session.handle(node, store, request)?;
                queue.push(Entry::Protocol(self.session.proto));
                self.perform(action, queue)
            }
        });

        if let Err(error) = handled {
            if let Some(transaction) = &mut self.transaction {
                transaction.abort();
            }
            queue.push(Entry::Ready(Reply::Error(error)));
        }
    }

    fn perform(&mut self, action: Action, queue: &mut ReplyQueue) -> Result<(), Refusal> {
        match action {
            Action::Reply(reply) => self.finish(Some(Entry::Ready(reply)), queue),
            Action::Multi if self.transaction.is_some() => {
                return Err("ERR MULTI calls can not be nested".into());
            }
            Action::Multi => {
                self.transaction = Some(Transaction::new(self.requests));
                queue.push(Entry::Ready(Reply::OK));
            }
            Action::Exec => {
                let transaction = self.transaction.take().ok_or("ERR EXEC without MULTI")?;
                if self.node.origin.is_some() {
                    transaction.preload(queue);
                }
                transaction.commit(queue)?;
            }
            Action::Discard => {
                self.transaction.take().ok_or("ERR DISCARD without MULTI")?;
                queue.push(Entry::Ready(Reply::OK));
            }
            Action::Reset => {
                self.transaction = None;
                queue.push(Entry::Ready(Reply::Simple("RESET".into())));
            }
            Action::Close(reply) => {
                if let Some(reply) = reply {
                    queue.push(Entry::Ready(reply));
                }
                self.close();
            }
            Action::Peer(nonce) => {
                self.peer_nonce = Some(nonce);
                self.close();
            }
        }
        Ok(())
    }

    /// Completes a command by pushing its last entry. Within a transaction, also sends the
    /// immediate reply, which is normally `QUEUED`.
    fn finish(&mut self, last: Option<Entry>, queue: &mut ReplyQueue) {
        if let Some(last) = last {
            self.push(last, queue);
        }
        if let Some(transaction) = &mut self.transaction {
            queue.push(Entry::Ready(transaction.end_command()));
        }
    }

    /// Adds an entry to the open transaction, or else to the queue.
    fn push(&mut self, entry: Entry, queue: &mut ReplyQueue) {
        match &mut self.transaction {
            Some(transaction) => transaction.push(entry),
            None => queue.push(entry),
        }
    }
}

/// Runs an operation immediately if this node serves its slot and no earlier operation for the slot
/// is waiting. Otherwise, copies the operation for a later round.
///
/// If `room` is too small, fails with the room that is needed.
fn run_or_copy(
    node: &Node,
    store: &mut Store,
    operation: Operation<'_>,
    queue: &ReplyQueue,
    room: usize,
) -> Result<Entry, RoomNeeded> {
    let mut miss = None;
    if !queue.has_waiting(operation.slot)
        && let Some(guard) = node.serve(operation.slot)
    {
        check_room(values::reply_bytes(store, operation), room)?;
        match execute::run(node, store, &guard, operation) {
            Outcome::Done(reply) => return Ok(Entry::Ready(reply)),
            Outcome::Missed(missed) => miss = Some(missed),
            outcome => unreachable!("an operation that has run cannot be {outcome:?}"),
        }
    } else {
        check_room(operation.args_bytes(), room)?;
    }
    Ok(Entry::waiting(OwnedOperation::copy(operation, None), miss))
}

/// Checks that `bytes` fit into `room`. The caller has already subtracted [`ENTRY_BYTES`] from
/// `room`, so the error adds that amount back.
const fn check_room(bytes: usize, room: usize) -> Result<(), RoomNeeded> {
    if bytes > room {
        return Err(RoomNeeded(ENTRY_BYTES + bytes));
    }
    Ok(())
}
