//! Which slots this member serves, and how many requests use each.
//!
//! Every slot has a gate. Requests enter it while it is open. After it was closed, the number of
//! requests inside can only fall, and when it is zero, nothing in this process uses the slot.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use lockring_core::SLOTS;
use tokio::sync::Notify;

/// Set while the gate is closed. The other bits count the requests inside.
const CLOSED: u32 = 1 << 31;

#[derive(Debug)]
struct SlotGate {
    state: AtomicU32,
    /// The epoch of the slot. It only changes while the gate is closed and unused.
    epoch: AtomicU64,
}

#[derive(Debug)]
pub(super) struct SlotGates {
    gates: Box<[SlotGate]>,
    /// Notified when the last request has left a closed gate.
    pub(super) unused: Notify,
    /// Notified when a gate with requests inside is closed, or the state of the member changes.
    pub(super) closing: Notify,
    /// Notified when a gate is opened.
    pub(super) opened: Notify,
}

impl SlotGates {
    /// All gates, closed.
    pub(super) fn new() -> Self {
        let gate = |_| SlotGate {
            state: AtomicU32::new(CLOSED),
            epoch: AtomicU64::new(0),
        };
        Self {
            gates: (0..SLOTS).map(gate).collect(),
            unused: Notify::new(),
            closing: Notify::new(),
            opened: Notify::new(),
        }
    }

    /// Enters a gate if it is open, and returns the epoch of the slot. Call [`Self::leave`] later.
    pub(super) fn enter(&self, slot: u16) -> Option<u64> {
        let gate = &self.gates[usize::from(slot)];
        let enter = |state| (state & CLOSED == 0).then_some(state + 1);
        gate.state
            .fetch_update(Ordering::Acquire, Ordering::Relaxed, enter)
            .ok()?;
        Some(gate.epoch.load(Ordering::Relaxed))
    }

    pub(super) fn leave(&self, slot: u16) {
        let gate = &self.gates[usize::from(slot)];
        let before = gate.state.fetch_sub(1, Ordering::Release);
        if before == CLOSED + 1 {
            self.unused.notify_one();
        }
    }

    /// Opens a gate that is unused, or already open.
    pub(super) fn open(&self, slot: usize, epoch: u64) {
        let gate = &self.gates[slot];
        if gate.state.load(Ordering::Relaxed) & CLOSED != 0 {
            gate.epoch.store(epoch, Ordering::Relaxed);
            gate.state.fetch_and(!CLOSED, Ordering::Release);
            self.opened.notify_waiters();
        }
    }

    /// Closes a gate. Returns whether no request is inside.
    pub(super) fn close(&self, slot: usize) -> bool {
        // Acquire: the caller sees everything that the requests wrote before they left.
        let before = self.gates[slot].state.fetch_or(CLOSED, Ordering::Acquire);
        if (1..CLOSED).contains(&before) {
            self.closing.notify_waiters();
        }
        before & !CLOSED == 0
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
