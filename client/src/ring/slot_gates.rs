//! Tracks which slots this member serves, and counts the in-flight requests for each slot.
//!
//! Every slot has a *gate*, which combines an in-flight counter and a closed flag in one atomic. A
//! request can enter the gate only while the gate is open. Once the gate is closed, the counter can
//! only decrease, and when it reaches zero, no request in this process is using the slot. The
//! member can then safely save or discard the slot's data.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use lockring_core::SLOTS;
use tokio::sync::Notify;

/// The bit of `SlotGate::state` that is set while the gate is closed. The remaining bits count the
/// in-flight requests.
const CLOSED: u32 = 1 << 31;

#[derive(Debug)]
struct SlotGate {
    state: AtomicU32,
    /// The slot's epoch. Changes only while the gate is closed and has no in-flight requests.
    epoch: AtomicU64,
}

#[derive(Debug)]
pub(super) struct SlotGates {
    gates: Box<[SlotGate]>,
    /// Wakes the keeper. Notified when the last in-flight request leaves a closed gate, and when
    /// the validity of the session may have changed.
    pub(super) wake_keeper: Notify,
    /// Notified when a gate is closed while it has in-flight requests, and when the member's state
    /// is set to `Lost` or `Left`.
    pub(super) closing: Notify,
    /// Notified when a gate is opened.
    pub(super) opened: Notify,
}

impl SlotGates {
    /// Creates a closed gate for every slot.
    pub(super) fn new() -> Self {
        let gate = |_| SlotGate {
            state: AtomicU32::new(CLOSED),
            epoch: AtomicU64::new(0),
        };
        Self {
            gates: (0..SLOTS).map(gate).collect(),
            wake_keeper: Notify::new(),
            closing: Notify::new(),
            opened: Notify::new(),
        }
    }

    /// Admits a request and returns the slot's epoch, or returns `None` if the gate is closed. The
    /// caller must call [`Self::leave`] when an admitted request completes.
    pub(super) fn enter(&self, slot: u16) -> Option<u64> {
        let gate = &self.gates[usize::from(slot)];
        let enter = |state| (state & CLOSED == 0).then_some(state + 1);
        gate.state
            .try_update(Ordering::Acquire, Ordering::Relaxed, enter)
            .ok()?;
        Some(gate.epoch.load(Ordering::Relaxed))
    }

    pub(super) fn leave(&self, slot: u16) {
        let gate = &self.gates[usize::from(slot)];
        let before = gate.state.fetch_sub(1, Ordering::Release);
        // The gate is closed, and this was its last in-flight request.
        if before == CLOSED + 1 {
            self.wake_keeper.notify_one();
        }
    }

    /// Opens a gate with the given epoch. Does nothing if the gate is already open. A closed gate
    /// that still has in-flight requests may only be reopened with the same epoch.
    pub(super) fn open(&self, slot: usize, epoch: u64) {
        let gate = &self.gates[slot];
        if gate.state.load(Ordering::Relaxed) & CLOSED != 0 {
            gate.epoch.store(epoch, Ordering::Relaxed);
            gate.state.fetch_and(!CLOSED, Ordering::Release);
            self.opened.notify_waiters();
        }
    }

    /// Closes a gate. Returns `true` if the gate has no in-flight requests.
    pub(super) fn close(&self, slot: usize) -> bool {
        // `Acquire` pairs with the `Release` in `leave`, so that the caller sees everything that
        // the completed requests wrote.
        let before = self.gates[slot].state.fetch_or(CLOSED, Ordering::Acquire);
        // The gate was open and has in-flight requests, which may be waiting for this signal.
        if (1..CLOSED).contains(&before) {
            self.closing.notify_waiters();
        }
        let in_flight = before & !CLOSED;
        in_flight == 0
    }

    pub(super) fn is_closed(&self, slot: u16) -> bool {
        self.gates[usize::from(slot)].state.load(Ordering::Relaxed) & CLOSED != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_gate_admits_no_request_and_becomes_unused() {
        let gates = SlotGates::new();
        assert_eq!(gates.enter(7), None);
        gates.open(7, 3);
        assert_eq!((gates.enter(7), gates.enter(7)), (Some(3), Some(3)));
        assert_eq!(gates.enter(8), None);
        assert!(!gates.close(7));
        assert_eq!(gates.enter(7), None);
        gates.leave(7);
        assert!(!gates.close(7));
        gates.leave(7);
        assert!(gates.close(7));
    }
}
