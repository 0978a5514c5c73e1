//! The FIFO queue of a lock.
//!
//! Each waiter is identified by a *ticket*, which is the revision of the command that added the
//! waiter. Tickets increase in the order of arrival, so the queue is sorted by ticket, and a binary
//! search finds a waiter's position.
//!
//! A request for any of several locks has a waiter in the queue of each. These waiters differ only
//! in [`LeaseSpec::choice`], and they are always added, changed and removed together.

use alloc::collections::VecDeque;
use alloc::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::mode::Mode;
use crate::name::{LockName, SessionId};
use crate::time::{ClusterTime, Deadline};
use crate::usage::Usage;

/// The properties of a requested lease.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaseSpec {
    /// The requested mode.
    pub(crate) mode: Mode,
    /// The maximum hold time, in milliseconds from the grant.
    pub(crate) max_hold_ms: Option<u64>,
    /// The value to attach to the lease.
    pub(crate) value: Option<Arc<str>>,
    /// For a request for any of several locks, the index of this lock in the request's list.
    pub(crate) choice: Option<u8>,
}

/// A session's position in the queue of a lock. Multiple requests from the session can share one
/// waiter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Waiter {
    /// The session that is waiting.
    pub(crate) session: SessionId,
    /// The ID of the waiter: the revision in which it joined the queue.
    pub(crate) ticket: u64,
    /// Identifies the most recent caller. See [`crate::QueuedRequest::attachment`].
    pub(crate) attachment: u64,
    /// The time at which the waiter joined the queue.
    pub(crate) since: ClusterTime,
    /// The time at which the waiter times out.
    pub(crate) until: Deadline,
    /// The requested lease.
    pub(crate) spec: LeaseSpec,
}

impl Waiter {
    /// Returns the usage that is charged for this waiter, excluding the requests that share it.
    pub(crate) fn usage(&self, lock: &LockName) -> Usage {
        Usage::wait(lock, self.spec.value.as_deref().unwrap_or_default())
    }
}

/// Waiters in the order of arrival.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Queue {
    waiters: VecDeque<Waiter>,
}

impl Queue {
    pub(crate) fn len(&self) -> usize {
        self.waiters.len()
    }

    pub(crate) fn first(&self) -> Option<&Waiter> {
        self.waiters.front()
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = &Waiter> {
        self.waiters.iter()
    }

    /// Adds a waiter in the order of the tickets. Its position is the end of the queue, unless it
    /// has taken over the ticket of a waiter that it replaces.
    pub(crate) fn insert(&mut self, waiter: Waiter) {
        let at = self.waiters.partition_point(|w| w.ticket < waiter.ticket);
        let is_new = self
            .waiters
            .get(at)
            .is_none_or(|w| w.ticket != waiter.ticket);
        assert!(is_new, "tickets are unique");
        self.waiters.insert(at, waiter);
    }

    /// Returns the queue position and the waiter with this ticket.
    pub(crate) fn get(&self, ticket: u64) -> Option<(u32, &Waiter)> {
        let at = self.find(ticket)?;
        Some((as_count(at), &self.waiters[at]))
    }

    pub(crate) fn get_mut(&mut self, ticket: u64) -> Option<&mut Waiter> {
        let at = self.find(ticket)?;
        self.waiters.get_mut(at)
    }

    pub(crate) fn remove(&mut self, ticket: u64) -> Option<Waiter> {
        let at = self.find(ticket)?;
        self.waiters.remove(at)
    }

    /// Returns the queue position of the waiter with this ticket.
    fn find(&self, ticket: u64) -> Option<usize> {
        self.waiters
            .binary_search_by_key(&ticket, |w| w.ticket)
            .ok()
    }
}

/// Converts a length to a `u32` for outcomes and views. This cannot overflow, because the limits in
/// `limits.rs` keep every table below 2^32 rows.
pub(crate) fn as_count(len: usize) -> u32 {
    u32::try_from(len).expect("no table holds 2^32 rows")
}
