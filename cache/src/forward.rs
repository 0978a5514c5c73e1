//! Sends a connection's waiting operations to the nodes that serve their slots.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use lockring_client::{MembershipState, RingSnapshot};
use lockring_core::MemberName;

use crate::command::OwnedOperation;
use crate::execute;
use crate::limits::{ATOMIC_OPERATIONS_MAX, KEYSPACE_WAIT_MAX, SLOT_WAIT_MAX, WINDOW_OPERATIONS};
use crate::node::Node;
use crate::peer::{Batch, CallError, Outcome, Peer, Request, Response, Timeouts};
use crate::queue::ReplyQueue;

/// Bounds of the delay between two attempts for a slot that no node serves.
const BACKOFF_MIN: Duration = Duration::from_millis(2);
const BACKOFF_MAX: Duration = Duration::from_millis(80);

/// When to start the next round: after `backoff`, or as soon as the ring table is newer than
/// `epoch`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retry {
    pub(crate) epoch: u64,
    pub(crate) backoff: Duration,
}

/// The forwarding state that a connection keeps between rounds.
#[derive(Debug, Default)]
pub(crate) struct Forwarder {
    /// When the oldest waiting operation first found that no node serves its slot.
    blocked_since: Option<Instant>,
    /// Whether an operation has timed out waiting for its slot. If so, `blocked_since` is not
    /// reset, so that later operations in the pipeline fail immediately instead of each waiting for
    /// the full timeout.
    has_timed_out: bool,
    /// Extends the deadline of the next round's writes after a write was rejected as late.
    extra_failure_delay: Duration,
}

/// The operations that a round sends to one node. `server` is `None` for operations whose slots no
/// node serves.
struct Call<'a> {
    server: Option<&'a MemberName>,
    /// Each operation with its position in the queue.
    operations: Vec<(usize, Arc<OwnedOperation>)>,
}

impl Forwarder {
    /// Runs one round: sends the waiting operations to their nodes and records the outcomes in
    /// `queue`.
    ///
    /// The replies may use up to `room` bytes, which must be at least the `room_needed` of the
    /// oldest waiting operation. Returns a [`Retry`] if no node serves that operation's slot.
    pub(crate) async fn run_round(
        &mut self,
        node: &Node,
        queue: &mut ReplyQueue,
        room: usize,
    ) -> Option<Retry> {
        let ring = node.ring.snapshot();
        let calls = group_by_server(&ring, queue);
        let started = Instant::now();

        // The oldest operation gets all the room that it needs, which guarantees progress.
        let (_, oldest) = queue.waiting().next()?;
        let oldest_room = oldest.room_needed;
        let share = (room - oldest_room).min(queue.reply_window()) / calls.len().max(1);
        let failure_delay = node.config.failure_delay() + self.extra_failure_delay;
        let results = join_all(calls.iter().enumerate().map(|(nth, call)| {
            let operations = call
                .operations
                .iter()
                .map(|(_, operation)| operation.clone())
                .collect();
            // A transaction's replies remain queued until every node has run its share. If this
            // call continues the transaction at the front of the queue, the queued replies
            // therefore count toward that transaction's reply size limit.
            let continues_transaction = call.operations[0].1.is_same_transaction(&oldest.operation);
            let batch = Batch {
                epoch: ring.epoch(),
                room: if nth == 0 { share + oldest_room } else { share },
                earlier_reply_bytes: if continues_transaction {
                    queue.reply_bytes()
                } else {
                    0
                },
                operations,
            };
            run_at(node, &ring, call.server, batch, failure_delay)
        }))
        .await;

        self.extra_failure_delay = Duration::ZERO;
        let mut is_blocked = false;
        for (call, result) in calls.iter().zip(results) {
            let outcomes = result.unwrap_or_else(|error| call.outcomes_after_error(node, error));
            for ((position, operation), mut outcome) in call.operations.iter().zip(outcomes) {
                match outcome {
                    // On a congested network, every attempt could arrive after its deadline and be
                    // rejected if the slot is written frequently. Give the retry more time.
                    Outcome::Late => self.extra_failure_delay = 2 * started.elapsed(),
                    Outcome::NotServed if self.should_give_up(node, operation) => {
                        outcome = unavailable(node, operation);
                    }
                    // Position 0 is the oldest operation, which holds up all later replies.
                    Outcome::NotServed => is_blocked |= *position == 0,
                    _ => {}
                }
                queue.record(*position, outcome);
            }
        }
        queue.flush();

        if !is_blocked {
            // Restart the wait for the next blocked operation, unless one has already timed out.
            self.blocked_since = self.blocked_since.filter(|_| self.has_timed_out);
            return None;
        }
        let blocked_for = self.blocked_since.get_or_insert(started).elapsed();
        Some(Retry {
            epoch: ring.epoch(),
            backoff: (blocked_for / 2).clamp(BACKOFF_MIN, BACKOFF_MAX),
        })
    }

    /// Whether an operation for a slot that is not served should fail instead of being retried.
    fn should_give_up(&mut self, node: &Node, operation: &OwnedOperation) -> bool {
        // This node has lost contact with the lockring cluster, so there is no point in waiting for
        // a newer ring table.
        if node.state() == Some(MembershipState::Lost) {
            return true;
        }

        let wait_max = if operation.command.is_keyspace() {
            KEYSPACE_WAIT_MAX
        } else {
            SLOT_WAIT_MAX
        };
        let has_timed_out = self
            .blocked_since
            .is_some_and(|since| since.elapsed() >= wait_max);
        self.has_timed_out |= has_timed_out;
        has_timed_out
    }
}

impl Call<'_> {
    /// Determines the outcome of each operation after the call has failed with `error`.
    fn outcomes_after_error(&self, node: &Node, error: CallError) -> Vec<Outcome> {
        let ring = node.ring.snapshot();
        let outcome = |operation: &OwnedOperation| {
            let command = operation.command;
            // The slot may have been reassigned during the call, for example because the peer
            // finished draining and exited.
            let has_moved = ring.table.server(operation.slot) != self.server;
            match error {
                CallError::NoResponse if !command.is_read() => execute::uncertain(node, command),
                CallError::NotSent if has_moved => Outcome::NotServed,
                // Skipping a slot would leave a keyspace command such as `KEYS` incomplete, so the
                // operation waits for the slot to be reassigned.
                _ if command.is_keyspace() => Outcome::NotServed,
                // A read whose response was lost is not retried. Later writes from the same
                // connection may have run, and the retry would see them out of order.
                _ => unavailable(node, operation),
            }
        };
        self.operations
            .iter()
            .map(|(_, operation)| outcome(operation))
            .collect()
    }
}

/// Runs a batch on the node `server`, which may be the local node.
pub(crate) async fn run_at(
    node: &Node,
    ring: &RingSnapshot,
    server: Option<&MemberName>,
    batch: Batch,
    failure_delay: Duration,
) -> Result<Vec<Outcome>, CallError> {
    let count = batch.operations.len();
    let server = match server {
        None => return Ok(vec![Outcome::NotServed; count]),
        Some(server) if *server == node.config.member => {
            return Ok(execute::run_batch(node, &batch, None));
        }
        Some(server) => ring.member(server.as_str()).and_then(Peer::of),
    };

    let peer = server.ok_or(CallError::NotSent)?;
    node.counters
        .forwarded
        .fetch_add(count as u64, Ordering::Relaxed);
    let timeouts = Timeouts {
        idle: node.config.peer_idle_timeout(),
        failure_delay,
    };
    let response = node
        .peers
        .call(&peer, Request::Run(batch), timeouts)
        .await?;
    match response {
        Response::Ran(outcomes) => Ok(outcomes),
        Response::Lost => Err(CallError::NotSent),
        // These are not valid responses to `Run`, so it is unknown whether the batch has run.
        Response::Imported | Response::Probed(_) => Err(CallError::NoResponse),
    }
}

/// Selects the waiting operations for one round, and groups them by the node that serves their
/// slot.
///
/// The first call contains the oldest operation. A round is limited to [`WINDOW_OPERATIONS`], but
/// is extended to the end of a transaction unless the transaction is too large to run atomically.
/// After a miss whose value has yet to be loaded, the round continues only with `GET`s.
fn group_by_server<'a>(ring: &'a RingSnapshot, queue: &ReplyQueue) -> Vec<Call<'a>> {
    let mut calls = Vec::<Call<'a>>::new();
    let mut previous: Option<&OwnedOperation> = None;
    let mut has_miss = false;
    for (nth, (position, waiting)) in queue.waiting().enumerate() {
        let operation = &waiting.operation;
        let is_continued = previous.is_some_and(|previous| previous.is_same_transaction(operation));
        let must_wait = nth >= WINDOW_OPERATIONS || (has_miss && !operation.is_single_get());
        if must_wait && !is_continued {
            break;
        }
        previous = Some(operation);
        if waiting.miss.is_some() {
            has_miss = true;
            continue;
        }

        let server = ring.table.server(operation.slot);
        let index = calls
            .iter()
            .position(|call| call.server == server)
            .unwrap_or_else(|| {
                let operations = Vec::new();
                calls.push(Call { server, operations });
                calls.len() - 1
            });
        let operations = &mut calls[index].operations;
        if operations.len() == WINDOW_OPERATIONS + ATOMIC_OPERATIONS_MAX {
            break;
        }
        operations.push((position, operation.clone()));
    }
    calls
}

fn unavailable(node: &Node, operation: &OwnedOperation) -> Outcome {
    node.counters.unavailable.fetch_add(1, Ordering::Relaxed);
    execute::unavailable(node, operation.command)
}
