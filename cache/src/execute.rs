//! Runs operations for the slots that this node serves.

use std::sync::Arc;
use std::time::Instant;

use hashbrown::{HashMap, HashSet};
use lockring_client::SlotGuard;
use lockring_core::planted::{self, Plant};

use crate::command::{Command, Operation, OwnedOperation};
use crate::limits::{MESSAGE_BYTES_MAX, TIME_SLICE};
use crate::node::Node;
use crate::peer::{Batch, Miss, Outcome};
use crate::reply::{REPLY_TOO_LARGE, Reply, UNCERTAIN};
use crate::store::{Absence, Store};
use crate::values;

/// Runs one operation, under the guard for its slot.
pub(crate) fn run(
    node: &Node,
    store: &mut Store,
    guard: &SlotGuard,
    operation: Operation<'_>,
) -> Outcome {
    let reply = values::run(store, operation);
    // If the process was paused, another node may have taken the slot before the store was read.
    if !guard.is_valid() {
        return uncertain(node, operation.command);
    }

    let is_miss = operation.command == Command::Get && reply == Reply::Null;
    if is_miss
        && node.origin.is_some()
        && let Absence::Unknown(expired) = store.absence(operation.slot, operation.args.get(0))
    {
        let version = Some(store.version(operation.slot));
        return Outcome::Missed(Miss { version, expired });
    }
    Outcome::Done(reply)
}

/// The outcome of an operation that has not run, because no node serves its slot.
pub(crate) fn unavailable(node: &Node, command: Command) -> Outcome {
    if command == Command::Get && node.origin.is_some() {
        Outcome::Missed(Miss::default())
    } else {
        Outcome::Done(command.unavailable())
    }
}

/// The outcome of an operation that may or may not have run.
pub(crate) fn uncertain(node: &Node, command: Command) -> Outcome {
    if command.is_read() {
        unavailable(node, command)
    } else {
        Outcome::Done(Reply::error(UNCERTAIN))
    }
}

/// Runs the operations of a batch in order, until their replies have used up [`Batch::room`] or the
/// time slice is over. Never stops within a transaction, and returns at least one outcome.
///
/// `deadline_ms` is the earliest time, on [`Node::uptime_ms`], at which the sender may have
/// reported the call as failed. It is `None` for a batch from one of this node's own clients.
pub(crate) fn run_batch(node: &Node, batch: &Batch, deadline_ms: Option<u64>) -> Vec<Outcome> {
    let store = &mut *node.store();
    let started = Instant::now();
    // Check for late writes before running anything. Otherwise, the batch's own writes would count
    // as changes after the deadline, and make its subsequent writes appear late.
    let first_late = deadline_ms.and_then(|deadline| first_late_write(store, batch, deadline));

    let mut room = batch.room;
    let mut reply_bytes_max = MESSAGE_BYTES_MAX.saturating_sub(batch.earlier_reply_bytes);
    // Once an operation is rejected, so are all later operations for its slot. Otherwise, they
    // could run before the retry of the rejected operation.
    let mut rejected_slots = HashSet::new();
    let mut misses = Misses::default();
    let mut outcomes = Vec::with_capacity(batch.operations.len());
    // A unit is either a single operation or this node's share of a transaction.
    for unit in batch.operations.chunk_by(|a, b| a.is_same_transaction(b)) {
        if first_late.is_some_and(|position| position < outcomes.len() + unit.len()) {
            outcomes.push(Outcome::Late);
            break;
        }
        if misses.defers(unit) {
            outcomes.extend(unit.iter().map(|_| Outcome::DEFERRED));
            continue;
        }
        let needed = room_needed(store, unit).min(reply_bytes_max);
        if needed > room {
            outcomes.push(Outcome::NeedsRoom(needed));
            break;
        }

        let mut unit_bytes = 0;
        for operation in unit {
            // Reject the operation if this node took over the slot after the epoch of the sender's
            // ring table. The request could have been delayed while another node served the slot
            // and accepted newer writes.
            let guard = node.serve(operation.slot).filter(|guard| {
                guard.epoch() <= batch.epoch && !rejected_slots.contains(&operation.slot)
            });
            let Some(guard) = guard else {
                rejected_slots.insert(operation.slot);
                outcomes.push(Outcome::NotServed);
                continue;
            };

            let mut outcome = run(node, store, &guard, operation.borrow());
            let bytes = outcome.data_bytes();
            if unit_bytes + bytes > reply_bytes_max {
                outcome = Outcome::Done(Reply::error(REPLY_TOO_LARGE));
            } else {
                unit_bytes += bytes;
            }
            if matches!(outcome, Outcome::Missed(_)) {
                misses.missed_slots.insert(operation.slot);
            } else if !operation.command.is_read() && misses.missed_slots.contains(&operation.slot)
            {
                // A transaction cannot wait for the load. Discard the fill, which would otherwise
                // overtake a write that has found no value, such as `EXPIRE`.
                store.record_change(operation.slot);
            }
            outcomes.push(outcome);
        }

        room = room.saturating_sub(unit_bytes);
        // Only the first unit can continue a transaction that has earlier replies.
        reply_bytes_max = MESSAGE_BYTES_MAX;
        if started.elapsed() >= TIME_SLICE {
            break;
        }
    }
    outcomes
}

/// Keeps the operations of a batch from overtaking a `GET` whose value has yet to be loaded.
#[derive(Default)]
struct Misses {
    missed_slots: HashSet<u16>,
    deferred_slots: HashSet<u16>,
}

impl Misses {
    /// Whether an operation or a transaction must wait for a later batch. Further `GET`s can run,
    /// so that their values are loaded concurrently.
    fn defers(&mut self, unit: &[Arc<OwnedOperation>]) -> bool {
        let must_wait = |operation: &Arc<OwnedOperation>| {
            self.deferred_slots.contains(&operation.slot)
                || (!operation.is_single_get() && self.missed_slots.contains(&operation.slot))
        };
        let is_deferred = !self.missed_slots.is_empty() && unit.iter().any(must_wait);
        if is_deferred {
            let slots = unit.iter().map(|operation| operation.slot);
            self.deferred_slots.extend(slots);
        }
        is_deferred
    }
}

/// Finds the first write in the batch whose slot has changed since the deadline.
///
/// Such a write must not run. The client may already have received an error for it and then written
/// a newer value, which the late write would overwrite.
fn first_late_write(store: &Store, batch: &Batch, deadline_ms: u64) -> Option<usize> {
    if planted::is(Plant::LateCacheWrite) {
        return None;
    }
    batch.operations.iter().position(|operation| {
        !operation.command.is_read() && store.changed_at(operation.slot) >= deadline_ms
    })
}

/// An upper bound for the stored data in the replies to one operation or one transaction.
fn room_needed(store: &Store, unit: &[Arc<OwnedOperation>]) -> usize {
    if let [operation] = unit {
        return values::reply_bytes(store, operation.borrow());
    }

    // A transaction can read a value that it wrote earlier. Such a value is no longer than the
    // arguments of the write.
    let mut written = HashMap::<u16, usize>::new();
    let mut total = 0;
    for operation in unit.iter().map(|operation| operation.borrow()) {
        let longest_write = written.entry(operation.slot).or_default();
        if operation.returns_value() {
            total += values::reply_bytes(store, operation).max(*longest_write);
        }
        if !operation.command.is_read() {
            *longest_write = operation.args_bytes().max(*longest_write);
        }
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::NEVER;

    fn operation(command: Command, slot: u16, args: &[&[u8]]) -> Arc<OwnedOperation> {
        let args = args.iter().copied();
        Arc::new(OwnedOperation::new(command, slot, Some(1), args))
    }

    #[test]
    fn room_for_a_transaction_covers_stored_values_and_its_own_writes() {
        let mut store = Store::new(1 << 20, 0);
        store.put(1, b"stored", &[0; 3_000], NEVER).unwrap();
        let transaction = [
            operation(Command::Set, 1, &[b"stored", b"new", b"GET"]),
            operation(Command::Set, 2, &[b"k", &[0; 50_000]]),
            operation(Command::Get, 2, &[b"k"]),
            operation(Command::Get, 2, &[b"k"]),
            operation(Command::Get, 3, &[b"absent"]),
        ];
        assert!((103_000..104_000).contains(&room_needed(&store, &transaction)));
    }

    #[test]
    fn write_is_late_only_if_its_slot_has_changed_since_the_deadline() {
        let mut store = Store::new(1 << 20, 0);
        store.set_time(100, 0);
        store.remove(2, b"other");
        let batch = Batch {
            epoch: 0,
            room: 0,
            earlier_reply_bytes: 0,
            operations: vec![
                operation(Command::Del, 1, &[b"k"]),
                operation(Command::Get, 2, &[b"k"]),
                operation(Command::Del, 2, &[b"k"]),
            ],
        };
        assert_eq!(first_late_write(&store, &batch, 100), Some(2));
        assert_eq!(first_late_write(&store, &batch, 101), None);
    }
}
