//! The lock table: all locks in use with their holders and waiters, and indexes by session.
//!
//! A lock has a row in this table only while it has holders, waiters or a delay. The change that
//! removes the last of these also removes the row, so a free lock uses no memory (invariant I4 in
//! `lib.rs`).
//!
//! The table refers to sessions by ID. It is up to the caller to check whether a session is alive.

mod lease_index;
mod lease;
mod permit_tally;
mod queue;
mod row;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Deref;

use crate::fence::Fence;
use crate::name::{LockName, Reason, SessionId};
use crate::paged::PagedMap;
use crate::time::Deadline;
pub(crate) use lease::{Extras, Lease};
use lease_index::LeaseIndex;
pub(crate) use permit_tally::{PermitIndex, PermitTally};
pub(crate) use queue::{LeaseSpec, Queue, Waiter, as_count};
pub(crate) use row::{Delay, FullLock, Lock, tally_of};

/// The maximum number of rows in one page of the lock table.
const PAGE_ROWS: usize = 128;
/// The number of leases up to which a lock is searched for a holder without consulting the index.
const LINEAR_SEARCH_MAX: usize = 8;

/// The locks by name. Snapshots share these rows.
pub(crate) type Rows = PagedMap<LockName, Lock, PAGE_ROWS>;

/// All locks in use, and the indexes derived from them.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Table {
    pub(crate) rows: Rows,
    /// An index of all leases by session.
    pub(crate) leases: LeaseIndex,
    /// An index of the revoked leases, ordered by session and then by deadline.
    revoked: BTreeSet<(SessionId, Deadline, LockName)>,
    /// The number of delayed locks.
    pub(crate) delayed: usize,
    /// An index from each session and lock to the ticket of the session's waiter.
    waits: BTreeMap<(SessionId, LockName), u64>,
    /// An index of the waiters for any of several locks, by ticket and [`LeaseSpec::choice`].
    lists: BTreeMap<(u64, u8), LockName>,
    /// A cached [`LockName::floor`], which sorts before all lock names. It is the lower bound for
    /// range queries on the indexes.
    floor: LockName,
}

/// The locks in whose queues one request waits, in its order of preference.
pub(crate) enum Awaited {
    One(LockName),
    Any(Vec<LockName>),
}

impl Deref for Awaited {
    type Target = [LockName];
    fn deref(&self) -> &[LockName] {
        match self {
            Self::One(lock) => core::slice::from_ref(lock),
            Self::Any(locks) => locks,
        }
    }
}

impl Default for Table {
    fn default() -> Self {
        Self {
            rows: Rows::default(),
            leases: LeaseIndex::default(),
            revoked: BTreeSet::new(),
            delayed: 0,
            waits: BTreeMap::new(),
            lists: BTreeMap::new(),
            floor: LockName::floor(),
        }
    }
}

impl Table {
    /// Builds the table and its indexes from rows. Returns `None` if a session has two leases or
    /// two waiters for one lock, or if a lock's fencing tokens or tickets are not ascending.
    pub(crate) fn rebuild(rows: Rows) -> Option<Self> {
        let mut table = Self::default();
        for (name, lock) in rows.iter() {
            let fences_ascend = lock.leases().is_sorted_by(|a, b| a.fence < b.fence);
            if !fences_ascend || !lock.waiters().is_sorted_by(|a, b| a.ticket < b.ticket) {
                return None;
            }
            if lock.is_delayed() {
                table.delayed += 1;
            }
            for lease in lock.leases() {
                if !table.leases.insert(lease.session, name.clone()) {
                    return None;
                }
                table.revoked.extend(revocation_key(name, lease));
            }
            for waiter in lock.waiters() {
                let wait = (waiter.session, name.clone());
                if table.waits.insert(wait, waiter.ticket).is_some() {
                    return None;
                }
                if let Some(choice) = waiter.spec.choice {
                    table.lists.insert((waiter.ticket, choice), name.clone());
                }
            }
        }
        table.rows = rows;
        Some(table)
    }

    pub(crate) fn get(&self, name: &LockName) -> Option<&Lock> {
        self.rows.get(name)
    }

    pub(crate) fn leases_len(&self) -> usize {
        self.leases.len()
    }

    pub(crate) fn waits_len(&self) -> usize {
        self.waits.len()
    }

    /// Returns the locks that a session holds, ordered by name.
    pub(crate) fn leases_of(&self, session: SessionId) -> impl Iterator<Item = &LockName> {
        self.leases.locks_of(session)
    }

    /// Returns the locks on which a session has a revoked lease, ordered by deadline.
    pub(crate) fn revoked_of(&self, session: SessionId) -> impl Iterator<Item = &LockName> {
        self.revoked
            .range((session, Deadline::default(), self.floor.clone())..)
            .take_while(move |(holder, _, _)| *holder == session)
            .map(|(_, _, name)| name)
    }

    /// Returns every waiter together with its lock, ordered by session.
    pub(crate) fn waits(&self) -> impl Iterator<Item = (&LockName, &Waiter)> {
        self.waits
            .iter()
            .filter_map(|((_, name), ticket)| Some((name, self.waiter(name, *ticket)?.1)))
    }

    /// Returns the locks that a session is waiting for, with the waiters' tickets, ordered by name.
    pub(crate) fn waits_of(&self, session: SessionId) -> impl Iterator<Item = (&LockName, u64)> {
        self.waits
            .range((session, self.floor.clone())..)
            .take_while(move |((waiting, _), _)| *waiting == session)
            .map(|((_, name), ticket)| (name, *ticket))
    }

    /// Returns the lease that a session holds on a lock, if any.
    pub(crate) fn lease_of(&self, session: SessionId, name: &LockName) -> Option<&Lease> {
        let leases = self.rows.get(name)?.leases();
        // For a lock with many leases, consult the index first, to avoid a linear search if the
        // session is not a holder.
        if leases.len() > LINEAR_SEARCH_MAX && !self.leases.contains(session, name) {
            return None;
        }
        leases.iter().find(|lease| lease.session == session)
    }

    /// Returns the queue position and the waiter of a session, if the session is waiting for the
    /// lock.
    pub(crate) fn wait_of(&self, session: SessionId, name: &LockName) -> Option<(u32, &Waiter)> {
        // Most locks have no waiters. Checking for that first avoids cloning the name.
        let row = self.rows.get(name)?;
        row.next_waiter()?;
        row.waiter(*self.waits.get(&(session, name.clone()))?)
    }

    /// Returns the queue position and the waiter with this ticket.
    pub(crate) fn waiter(&self, name: &LockName, ticket: u64) -> Option<(u32, &Waiter)> {
        self.rows.get(name)?.waiter(ticket)
    }

    /// Returns whether any request is waiting for any of several locks.
    pub(crate) fn has_lists(&self) -> bool {
        !self.lists.is_empty()
    }

    /// Returns the locks of a wait for any of several locks, or nothing for any other ticket.
    pub(crate) fn list_of(&self, ticket: u64) -> impl Iterator<Item = &LockName> {
        let rows = self.lists.range((ticket, 0)..=(ticket, u8::MAX));
        rows.map(|(_, name)| name)
    }

    /// Returns all locks of the request that waits with this ticket in the queue of `name`.
    pub(crate) fn awaited(&self, name: &LockName, ticket: u64) -> Awaited {
        match Vec::from_iter(self.list_of(ticket).cloned()) {
            list if list.is_empty() => Awaited::One(name.clone()),
            list => Awaited::Any(list),
        }
    }

    /// Adds a lease, which must have a higher fencing token than the lock's other leases.
    pub(crate) fn grant(&mut self, name: &LockName, lease: Lease) {
        let is_new = self.leases.insert(lease.session, name.clone());
        assert!(is_new, "a session has one lease of a lock");
        if self.rows.get(name).is_none() {
            self.rows.insert(name.clone(), Lock::OneLease(lease));
        } else {
            self.change(name, |full| full.push_lease(lease));
        }
    }

    /// Removes a lease and returns it. The flag is `true` if the lock had no other leases, no
    /// waiters and no delay, which means that the lock is now free.
    pub(crate) fn end_lease(&mut self, name: &LockName, fence: Fence) -> (Lease, bool) {
        let (lease, was_alone) = if let Some(Lock::OneLease(_)) = self.rows.get(name) {
            match self.rows.remove(name) {
                Some(Lock::OneLease(lease)) => (lease, true),
                _ => unreachable!("the row was just found to be one lease"),
            }
        } else {
            (self.change(name, |full| full.remove_lease(fence)), false)
        };
        assert!(lease.fence == fence, "the lease has the given fence");
        self.drop_from_indexes(name, &lease);
        (lease, was_alone)
    }

    fn drop_from_indexes(&mut self, name: &LockName, lease: &Lease) {
        let was_known = self.leases.remove(lease.session, name);
        assert!(was_known, "a lease is in its session's index");
        if let Some(revocation) = revocation_key(name, lease) {
            self.revoked.remove(&revocation);
        }
    }

    /// Atomically replaces the lease that has this fencing token with a new lease.
    pub(crate) fn swap_lease(&mut self, name: &LockName, fence: Fence, lease: Lease) {
        let session = lease.session;
        let revocation = revocation_key(name, &lease);
        let old = self.change(name, |full| {
            let old = full.remove_lease(fence);
            full.push_lease(lease);
            old
        });
        self.drop_from_indexes(name, &old);
        let is_new = self.leases.insert(session, name.clone());
        assert!(is_new, "a session has one lease of a lock");
        self.revoked.extend(revocation);
    }

    /// Marks a lease as revoked, and sets its `hold_until`. Returns the previous `hold_until`, if
    /// any.
    pub(crate) fn revoke(
        &mut self,
        name: &LockName,
        fence: Fence,
        until: Deadline,
        reason: &Reason,
    ) -> Option<Deadline> {
        let lease = self
            .get(name)
            .and_then(|row| row.lease(fence))
            .expect("the lease is there");
        let session = lease.session;
        let before = lease.hold_until();
        if let Some(revocation) = revocation_key(name, lease) {
            self.revoked.remove(&revocation);
        }
        self.revoked.insert((session, until, name.clone()));
        self.change_lease(name, fence, |extras| {
            extras.hold_until = Some(until);
            extras.revoked = Some(reason.clone());
        });
        before
    }

    /// Modifies the [`Extras`] of a lease. `change` must not alter the revocation, because this
    /// method does not update the index of revoked leases.
    pub(crate) fn change_lease(
        &mut self,
        name: &LockName,
        fence: Fence,
        change: impl FnOnce(&mut Extras),
    ) {
        self.change(name, |full| {
            let at = full
                .leases
                .binary_search_by_key(&fence, |lease| lease.fence)
                .expect("the lease is there");
            full.leases[at].change(change);
        });
    }

    /// Appends a waiter to the queue.
    pub(crate) fn enqueue(&mut self, name: &LockName, waiter: Waiter) {
        let wait = (waiter.session, name.clone());
        let is_duplicate = self.waits.insert(wait, waiter.ticket).is_some();
        assert!(!is_duplicate, "a session waits once for a lock");
        if let Some(choice) = waiter.spec.choice {
            self.lists.insert((waiter.ticket, choice), name.clone());
        }
        self.change(name, |full| full.queue.insert(waiter));
    }

    /// Returns a mutable reference to the waiter with this ticket.
    pub(crate) fn waiter_mut(&mut self, name: &LockName, ticket: u64) -> Option<&mut Waiter> {
        let Lock::Full(full) = self.rows.get_mut(name)? else {
            return None;
        };
        Arc::make_mut(full).queue.get_mut(ticket)
    }

    /// Removes a waiter.
    pub(crate) fn dequeue(&mut self, name: &LockName, ticket: u64) -> Waiter {
        let waiter = self
            .change(name, |full| full.queue.remove(ticket))
            .expect("the waiter is queued");
        let removed = self.waits.remove(&(waiter.session, name.clone()));
        assert!(removed.is_some(), "a waiter is in its session's index");
        if let Some(choice) = waiter.spec.choice {
            self.lists.remove(&(ticket, choice));
        }
        waiter
    }

    /// Changes a row, then stores it in its most compact form, or removes it if it is empty.
    pub(crate) fn change<T>(
        &mut self,
        name: &LockName,
        change: impl FnOnce(&mut FullLock) -> T,
    ) -> T {
        if self.rows.get(name).is_none() {
            let row = Lock::Full(Arc::default());
            self.rows.insert(name.clone(), row);
        }

        let row = self.rows.get_mut(name).expect("it was just put there");
        // `change` operates on the full form, so expand a compact row first.
        if let Lock::OneLease(_) = row {
            let old = core::mem::replace(row, Lock::Full(Arc::default()));
            if let (Lock::OneLease(lease), Lock::Full(full)) = (old, &mut *row) {
                Arc::make_mut(full).push_lease(lease);
            }
        }
        let Lock::Full(full) = row else {
            unreachable!("the row was just converted to `Full`")
        };
        let full = Arc::make_mut(full);

        // `change` may set or clear the delay, so uncount the lock now, and count it again below.
        if full.delay.is_some() {
            self.delayed -= 1;
        }
        let changed = change(full);
        if full.delay.is_some() {
            self.delayed += 1;
        }

        if full.has_one_lease() {
            let lease = full.leases.pop().expect("it has one lease");
            *row = Lock::OneLease(lease);
        } else if full.is_empty() {
            self.rows.remove(name);
        }

        changed
    }
}

/// Returns the key of a lease in the index of revoked leases, or `None` if the lease is not
/// revoked.
fn revocation_key(name: &LockName, lease: &Lease) -> Option<(SessionId, Deadline, LockName)> {
    lease.revoked()?;
    Some((lease.session, lease.hold_until()?, name.clone()))
}
