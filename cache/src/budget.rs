//! Limits the memory of the large transactions and replies of all clients together.
//!
//! Each has a limit of its own, but a short request can ask for a large reply, and a node has
//! thousands of connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

pub(crate) const NO_ROOM_FOR_TRANSACTION: &str = "ERR too many large transactions and replies";
pub(crate) const NO_ROOM_FOR_REPLY: &str =
    "ERR too many large transactions and replies; the command may have been executed";

/// A charge up to this size does not count, so that large ones cannot cause its refusal.
const SMALL_BYTES: usize = 1 << 20;
/// With less, the largest transaction and the largest reply would not fit.
const BYTES_MIN: usize = 128 << 20;

#[derive(Debug)]
pub(crate) struct Budget {
    used: AtomicUsize,
    bytes_max: usize,
}

/// Counts memory until it is dropped.
#[derive(Debug)]
pub(crate) struct Charge {
    budget: Arc<Budget>,
    bytes: usize,
}

impl Budget {
    /// The budget of a node with this much memory for its values.
    pub(crate) fn new(memory: u64) -> Arc<Self> {
        Arc::new(Self {
            used: AtomicUsize::new(0),
            bytes_max: BYTES_MIN.max(memory as usize / 2),
        })
    }

    pub(crate) fn charge(self: &Arc<Self>) -> Charge {
        Charge {
            budget: Arc::clone(self),
            bytes: 0,
        }
    }
}

impl Charge {
    pub(crate) fn set(&mut self, bytes: usize) {
        self.budget.used.fetch_sub(self.bytes, Relaxed);
        self.bytes = bytes.saturating_sub(SMALL_BYTES);
        self.budget.used.fetch_add(self.bytes, Relaxed);
    }

    pub(crate) const fn is_large(&self) -> bool {
        self.bytes > 0
    }

    pub(crate) fn is_over_budget(&self) -> bool {
        self.is_large() && self.budget.used.load(Relaxed) > self.budget.bytes_max
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}
