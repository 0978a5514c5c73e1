//! One row of the lock table: a lock that has holders, waiters or a delay.
//!
//! Nearly every lock in use has a single lease and nothing else, so there is a compact form that
//! stores only the lease. All other locks use the full form, with leases, a queue and a delay. The
//! compact form is used whenever possible, so that equal states have identical snapshot bytes.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::slice;

use serde::{Deserialize, Deserializer, Serialize};

use super::{Lease, PermitIndex, PermitTally, Queue, Waiter};
use crate::DelayCause;
use crate::fence::Fence;
use crate::mode::Mode;
use crate::name::TokenId;
use crate::planted::{self, Plant};
use crate::time::Deadline;
use crate::view::Permits;

/// A lock in use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Lock {
    /// The compact form: a single lease, with no waiters and no delay.
    OneLease(Lease),
    /// The full form, for all other locks. It is shared with snapshots and copied on write.
    #[serde(deserialize_with = "with_tally")]
    Full(Arc<FullLock>),
}

/// The complete state of a lock: its leases, queue and delay.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FullLock {
    /// The leases in the order of their grants, and therefore sorted by fencing token.
    pub(crate) leases: Vec<Lease>,
    /// The waiters, in the order of arrival.
    pub(crate) queue: Queue,
    pub(crate) delay: Option<Delay>,
    /// Derived from `leases`, and not stored in snapshots.
    #[serde(skip)]
    pub(crate) tally: PermitTally,
}

/// Decodes a [`FullLock`], and derives its tally.
fn with_tally<'de, D: Deserializer<'de>>(from: D) -> Result<Arc<FullLock>, D::Error> {
    let mut full = FullLock::deserialize(from)?;
    full.tally = tally_of(&full.leases);
    Ok(Arc::new(full))
}

/// Builds the tally of `leases` from scratch.
pub(crate) fn tally_of(leases: &[Lease]) -> PermitTally {
    let mut tally = PermitTally::default();
    for lease in leases {
        tally.add(lease.mode(), lease.index());
    }
    tally
}

/// A period during which a lock is not granted, for example after an abnormal loss or until the
/// next run of a once-per-period job. See [`DelayCause`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Delay {
    /// In [period time](crate::downtime) for a period, and in cluster time otherwise.
    pub(crate) until: Deadline,
    pub(crate) cause: DelayCause,
    /// The access token of the session that caused the delay. The lock's memory is charged to this
    /// access token during the delay.
    pub(crate) token_id: TokenId,
    /// For a period, the end of a shorter delay of the same lock. Downtime does not shorten it.
    pub(crate) lock_delay_until: Option<Deadline>,
}

impl Delay {
    pub(crate) const fn new(until: Deadline, cause: DelayCause, token_id: TokenId) -> Self {
        Self {
            until,
            cause,
            token_id,
            lock_delay_until: None,
        }
    }

    pub(crate) fn is_period(self) -> bool {
        self.cause == DelayCause::OncePer
    }

    /// Returns [`Self::until`] in cluster time.
    pub(crate) fn end(self, downtime_ms: u64) -> Deadline {
        if self.is_period() {
            self.until.minus_ms(downtime_ms)
        } else {
            self.until
        }
    }

    /// Returns the cluster time until which the lock is delayed regardless of downtime.
    pub(crate) fn fixed_end(self) -> Option<Deadline> {
        if self.is_period() {
            self.lock_delay_until
        } else {
            Some(self.until)
        }
    }
}

impl Lock {
    /// Returns the leases, sorted by fencing token.
    pub(crate) fn leases(&self) -> &[Lease] {
        match self {
            Self::OneLease(lease) => slice::from_ref(lease),
            Self::Full(full) => &full.leases,
        }
    }

    /// Returns the lease with this fencing token.
    pub(crate) fn lease(&self, fence: Fence) -> Option<&Lease> {
        let leases = self.leases();
        let at = leases.binary_search_by_key(&fence, |l| l.fence).ok()?;
        Some(&leases[at])
    }

    /// Returns the fencing token of the latest lease.
    pub(crate) fn highest_fence(&self) -> Option<Fence> {
        self.leases().last().map(|lease| lease.fence)
    }

    fn full(&self) -> Option<&FullLock> {
        match self {
            Self::OneLease(_) => None,
            Self::Full(full) => Some(full),
        }
    }

    fn queue(&self) -> Option<&Queue> {
        self.full().map(|full| &full.queue)
    }

    pub(crate) fn delay(&self) -> Option<Delay> {
        self.full().and_then(|full| full.delay)
    }

    /// Returns the number of waiters.
    pub(crate) fn waiting(&self) -> usize {
        self.queue().map_or(0, Queue::len)
    }

    /// Returns the waiters, in queue order.
    pub(crate) fn waiters(&self) -> impl Iterator<Item = &Waiter> {
        self.queue().into_iter().flat_map(Queue::iter)
    }

    /// Returns the waiter at the front of the queue.
    pub(crate) fn next_waiter(&self) -> Option<&Waiter> {
        self.queue().and_then(Queue::first)
    }

    /// Returns the queue position and the waiter with this ticket.
    pub(crate) fn waiter(&self, ticket: u64) -> Option<(u32, &Waiter)> {
        self.queue()?.get(ticket)
    }

    /// Returns the permit usage, or `None` unless the lock is held as a semaphore.
    pub(crate) fn permits(&self) -> Option<Permits> {
        match self {
            Self::OneLease(lease) => match lease.mode() {
                Mode::Permits { permits, of } => Some(Permits {
                    used: permits,
                    total: of,
                }),
                Mode::Exclusive | Mode::Shared | Mode::Other => None,
            },
            Self::Full(full) => full.tally.permits(),
        }
    }

    /// Returns the lowest permit index that no lease is using.
    pub(crate) fn lowest_free_index(&self) -> PermitIndex {
        if planted::is(Plant::IndexFromHolderCount) {
            return PermitIndex::try_from(self.leases().len()).unwrap_or(PermitIndex::MAX);
        }
        match self {
            Self::OneLease(lease) if lease.index() == Some(0) => 1,
            Self::OneLease(_) => 0,
            Self::Full(full) => full.tally.lowest_free_index(),
        }
    }

    /// Returns whether an additional lease in this mode is compatible with the existing leases and
    /// does not exceed `holders_max`.
    pub(crate) fn can_add_holder(&self, mode: Mode, holders_max: usize) -> bool {
        let leases = self.leases();
        let Some(first) = leases.first() else {
            return true;
        };
        let fits = match mode {
            Mode::Exclusive | Mode::Other => false,
            Mode::Shared => first.mode() == Mode::Shared,
            Mode::Permits { permits, of } => self.permits().is_some_and(|held| {
                let used = held.used.saturating_add(permits);
                used <= of && (used <= held.total || planted::is(Plant::HoldersTotalsIgnored))
            }),
        };
        (fits || planted::is(Plant::AdmitsEveryone)) && leases.len() < holders_max
    }

    /// Returns whether the lock is delayed. An expired delay remains in effect until the state
    /// machine removes it.
    pub(crate) fn is_delayed(&self) -> bool {
        self.delay().is_some()
    }

    /// Returns whether the lock could be granted to this waiter if the waiter were at the front of
    /// the queue.
    pub(crate) fn admits(&self, waiter: &Waiter, holders_max: usize) -> bool {
        !self.is_delayed() && self.can_add_holder(waiter.spec.mode, holders_max)
    }

    /// Returns whether the lock can be granted to a new request immediately. A new request never
    /// overtakes a waiter.
    pub(crate) fn is_grantable(&self, mode: Mode, holders_max: usize) -> bool {
        self.next_waiter().is_none() && !self.is_delayed() && self.can_add_holder(mode, holders_max)
    }

    /// Returns whether the lock is stored in the most compact form possible.
    pub(crate) fn is_compact(&self) -> bool {
        self.full()
            .is_none_or(|full| !full.is_empty() && !full.has_one_lease())
    }
}

impl FullLock {
    /// Appends a lease, which must have a higher fencing token than all existing leases.
    pub(crate) fn push_lease(&mut self, lease: Lease) {
        self.tally.add(lease.mode(), lease.index());
        self.leases.push(lease);
    }

    /// Removes the lease with this fencing token, which must exist.
    pub(crate) fn remove_lease(&mut self, fence: Fence) -> Lease {
        let at = self
            .leases
            .binary_search_by_key(&fence, |lease| lease.fence)
            .expect("the lease is there");
        let lease = self.leases.remove(at);
        self.tally.remove(lease.mode(), lease.index());
        lease
    }

    fn has_nothing_besides_leases(&self) -> bool {
        self.queue.len() == 0 && self.delay.is_none()
    }

    /// Returns whether the lock has no leases, no waiters and no delay.
    pub(crate) fn is_empty(&self) -> bool {
        self.leases.is_empty() && self.has_nothing_besides_leases()
    }

    /// Returns whether the lock has exactly one lease, no waiters and no delay.
    pub(crate) fn has_one_lease(&self) -> bool {
        self.leases.len() == 1 && self.has_nothing_besides_leases()
    }
}
