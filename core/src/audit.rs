//! Checks the invariants across all tables.
//!
//! The *rows* are the primary state, and are also checked whenever a snapshot is loaded. The
//! *indexes* are derived from the rows. Applying an entry updates the indexes incrementally, so
//! tests compare them with freshly built indexes. When a snapshot is loaded, the indexes are built
//! from the rows and do not need to be checked.
//!
//! The audit covers the invariants I1 to I6, I8 and I13 to I17 in `lib.rs`, and the ring
//! invariants, to the extent that they can be verified from a single state. Tests check the rest
//! on sequences of states.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use crate::fence::Fence;
use crate::limits::{LOCKS_PER_ACQUIRE_MAX, RINGS_MAX};
use crate::lock::{self, Lease, Lock, Waiter};
use crate::machine::Machine;
use crate::mode::Mode;
use crate::name::{LockName, SessionId};
use crate::ring::Ring;
use crate::session::{self, Session, State};
use crate::usage::Headroom;

impl Machine {
    /// Checks the invariants of all rows and indexes. This is slow, and is intended for tests.
    ///
    /// # Errors
    /// Returns a description of the first violation.
    pub fn audit(&self) -> Result<(), String> {
        audit_rows(self)?;
        audit_indexes(self)
    }
}

/// Rebuilds the indexes from the rows, and compares them with the incrementally maintained indexes.
fn audit_indexes(machine: &Machine) -> Result<(), String> {
    let sessions = &machine.sessions;
    let locks = &machine.locks;
    machine.dedup.audit()?;
    sessions.rows.audit()?;
    sessions.ended.rows.audit()?;
    locks.rows.audit()?;
    locks.leases.audit()?;
    machine.checkpoints.rows.audit()?;
    machine.checkpoints.deletions.audit()?;
    machine.checkpoints.tags.audit()?;

    let derived = lock::Table::rebuild(locks.rows.clone());
    let same = derived.as_ref() == Some(locks);
    check(same, "I4: an index of the locks is wrong")?;
    for (_, lock) in locks.rows.iter() {
        if let Lock::Full(full) = lock {
            let same = full.tally == lock::tally_of(&full.leases);
            check(same, "the tally of a lock's permits is wrong")?;
        }
    }

    for (id, session) in sessions.rows.iter() {
        let leases = locks.leases_of(*id).count();
        let waits = locks.waits_of(*id).count();
        let same = leases == session.leases as usize && waits == session.waits as usize;
        check(same, "the leases or waits of a session are miscounted")?;
    }

    let derived = session::Table::rebuild(sessions.rows.clone(), sessions.ended.rows.clone());
    let same = derived.as_ref() == Some(sessions);
    check(same, "an index of the sessions is wrong")?;
    let same = machine.rings.is_indexed();
    check(same, "the index of ring members is wrong")?;
    let same = machine.derive_usage() == machine.usage;
    check(same, "the usage of an access token is miscounted")?;
    match machine.derive_deadlines().difference(&machine.deadlines) {
        Some(due) => Err(format!("a deadline is missing or left over: {due:?}")),
        None => Ok(()),
    }
}

/// Checks the invariants of the rows, and returns the first violation as an error.
pub(crate) fn audit_rows(machine: &Machine) -> Result<(), String> {
    let sessions = &machine.sessions;
    let locks = &machine.locks;
    // High-priority Redis transactions may exceed these limits by the reserve.
    let is_within_reserve =
        |rows: usize, max: usize| rows as u64 <= Headroom::Reserve.max(max as u64);
    let fits = is_within_reserve(sessions.rows.len(), machine.bounds.sessions);
    check(fits, "there are too many sessions")?;
    let fits = is_within_reserve(locks.rows.len(), machine.bounds.locks);
    check(fits, "there are too many locks")?;

    let mut fences = Vec::with_capacity(locks.rows.len());
    for (name, lock) in locks.rows.iter() {
        audit_lock(machine, name, lock).map_err(|reason| format!("lock {name}: {reason}"))?;
        fences.extend(lock.leases().iter().map(|lease| lease.fence));
    }
    fences.sort_unstable();
    let distinct = fences.windows(2).all(|pair| pair[0] < pair[1]);
    check(distinct, "I2: two leases have one fence")?;

    audit_checkpoints(machine)?;
    audit_dedup(machine)?;
    for (id, session) in sessions.rows.iter() {
        audit_session(machine, *id, session)
            .map_err(|reason| format!("session {}: {reason}", id.short()))?;
    }
    for (_, ended) in sessions.ended.rows.iter() {
        let dead = sessions.get(ended.session).is_none();
        check(dead, "an ended session is alive")?;
    }

    let fits = machine.rings.rows.len() <= RINGS_MAX;
    check(fits, "there are too many rings")?;
    for (name, ring) in &machine.rings.rows {
        ring.audit()
            .map_err(String::from)
            .and_then(|()| audit_ring(machine, ring))
            .map_err(|reason| format!("ring {name}: {reason}"))?;
    }

    Ok(())
}

/// Checks the queued requests in the deduplication table. The outcomes of completed requests are
/// checked individually while a snapshot is decoded.
fn audit_dedup(machine: &Machine) -> Result<(), String> {
    let dedup = &machine.dedup;
    let locks = &machine.locks;
    let past = dedup.evicted_revision <= machine.revision;
    check(past, "a dropped outcome has a future revision")?;
    if dedup.waiting.len() == 0 {
        return Ok(());
    }

    let tickets: BTreeSet<u64> = locks
        .rows
        .iter()
        .flat_map(|(_, lock)| lock.waiters())
        .map(|waiter| waiter.ticket)
        .collect();
    let further = locks.waits().filter(|(_, it)| it.spec.choice > Some(0));
    let distinct = tickets.len() + further.count() == locks.waits_len();
    check(distinct, "two waits have one ticket")?;
    let known = dedup.tickets().all(|ticket| tickets.contains(&ticket));
    check(known, "a waiting call is in no queue")?;
    let same = dedup
        .waiting
        .iter()
        .all(|(key, waiting)| waiting.call.key == *key);
    check(same, "a waiting call is stored under another request id")
}

/// Checks the leases and the queue of one lock.
fn audit_lock(machine: &Machine, name: &LockName, lock: &Lock) -> Result<(), String> {
    check(lock.is_compact(), "I4: it is not in its most compact form")?;
    for lease in lock.leases() {
        audit_lease(machine, lease)?;
    }
    audit_modes(machine, lock)?;
    audit_permit_indexes(lock)?;
    let fits = lock.waiting() <= machine.bounds.waiters_per_lock;
    check(fits, "it has too many waiters")?;

    let mut before: Option<&Waiter> = None;
    for waiter in lock.waiters() {
        let later = before.is_none_or(|b| b.ticket < waiter.ticket && b.since <= waiter.since);
        check(later, "I13: its queue is not in the order of arrival")?;
        before = Some(waiter);
        audit_waiter(machine, waiter)?;
        audit_list(machine, name, waiter)?;
        let holds_none = lock.leases().iter().all(|l| l.session != waiter.session);
        check(holds_none, "I5: a holder waits for it")?;
    }

    // An expired waiter at the front of the queue is not granted the lock, so it may remain there
    // until the state machine removes it.
    let next = lock.next_waiter().filter(|waiter| {
        let session = machine.sessions.row(waiter.session);
        let ends_at = session.map_or(waiter.until, |session| session.expires_at.min(waiter.until));
        ends_at > machine.clock
    });
    // A waiter also remains queued if the safety check rejected its grant. A snapshot of that state
    // must still be loadable.
    let grantable = next.is_some_and(|waiter| {
        let violation = machine.violation_of_grant(name, waiter.spec.mode);
        lock.admits(waiter, machine.bounds.holders_per_lock) && violation.is_none()
    });
    check(!grantable, "I13: it could be granted to its next waiter")
}

fn audit_lease(machine: &Machine, lease: &Lease) -> Result<(), String> {
    let granted =
        lease.fence > Fence::claimed(0) && lease.fence.number() <= machine.fence_counter.last();
    check(granted, "I2: its fence was never granted")?;
    let past = lease.since() <= machine.clock;
    check(past, "I6: it was granted in the future")?;
    let past = lease.attachment() <= machine.revision;
    check(past, "its caller was attached in the future")?;
    check(lease.mode().is_valid(), "a lease has an invalid mode")?;
    let ends = lease.revoked().is_none() || lease.hold_until().is_some();
    check(ends, "a revoked lease has no end")?;
    let holder = machine.sessions.row(lease.session);
    check(holder.is_some(), "I3: its holder has no session")
}

/// Checks that the leases are compatible.
fn audit_modes(machine: &Machine, lock: &Lock) -> Result<(), String> {
    let leases = lock.leases();
    let fits = leases.len() <= machine.bounds.holders_per_lock;
    check(fits, "it has too many holders")?;
    let shared = leases.iter().all(|lease| lease.mode() == Mode::Shared);
    let counts: Option<Vec<_>> = leases
        .iter()
        .map(|lease| match lease.mode() {
            Mode::Permits { permits: count, of } => Some((u64::from(count), of)),
            Mode::Exclusive | Mode::Shared | Mode::Other => None,
        })
        .collect();
    let within = counts.is_some_and(|counts| {
        let used: u64 = counts.iter().map(|(count, _)| count).sum();
        counts.iter().all(|(_, of)| used <= u64::from(*of))
    });
    let compatible = leases.len() < 2 || shared || within;
    check(compatible, "I1: incompatible leases coexist")
}

/// Checks I14. The audit cannot verify that an index was the lowest free index at the time of the
/// grant.
fn audit_permit_indexes(lock: &Lock) -> Result<(), String> {
    let mut used = BTreeSet::new();
    for lease in lock.leases() {
        match (lease.mode(), lease.index()) {
            (Mode::Permits { permits: 1, of }, Some(index)) => {
                check(
                    u32::from(index) < of,
                    "I14: an index is not below its total",
                )?;
                check(used.insert(index), "I14: two leases have one index")?;
            }
            (Mode::Permits { permits: 1, .. }, None) => {
                return Err("I14: a lease with one permit has no index".into());
            }
            (_, index) => check(index.is_none(), "I14: a lease in this mode has an index")?,
        }
    }
    Ok(())
}

fn audit_waiter(machine: &Machine, waiter: &Waiter) -> Result<(), String> {
    let past = waiter.since <= machine.clock;
    check(past, "I6: a waiter arrived in the future")?;
    let attached = waiter.ticket <= waiter.attachment;
    check(attached, "a caller was attached before its wait began")?;
    let attached = waiter.attachment <= machine.revision;
    check(attached, "a caller was attached in the future")?;
    check(waiter.spec.mode.is_valid(), "a waiter has an invalid mode")?;
    let session = machine.sessions.row(waiter.session);
    check(session.is_some(), "I3: a waiter has no session")
}

/// Checks I17: the waiters of a request for any of several locks are complete, and agree.
fn audit_list(machine: &Machine, name: &LockName, waiter: &Waiter) -> Result<(), String> {
    let mut list = machine.locks.list_of(waiter.ticket).peekable();
    let first = list.peek().copied();
    let Some(choice) = waiter.spec.choice else {
        return check(first.is_none(), "two waits have one ticket");
    };
    let is_listed = list.nth(choice.into()) == Some(name);
    check(is_listed, "I17: a waiter of a list is missing")?;

    let mut expected = waiter.clone();
    expected.spec.choice = Some(0);
    let first = first.and_then(|first| machine.locks.waiter(first, waiter.ticket));
    let agrees = first.is_some_and(|(_, first)| *first == expected);
    check(agrees, "I17: the waiters of a list differ")?;
    let fits = usize::from(choice) < LOCKS_PER_ACQUIRE_MAX;
    check(fits, "a list has too many locks")
}

/// Checks I16, to the extent that one state shows it.
fn audit_checkpoints(machine: &Machine) -> Result<(), String> {
    let is_past = |version| (1..=machine.revision).contains(&version);
    for (_, checkpoint) in machine.checkpoints.rows.iter() {
        let granted = checkpoint.fence.number() <= machine.fence_counter.last();
        check(granted, "I16: a checkpoint's fence was never granted")?;
        let past = is_past(checkpoint.version) && checkpoint.saved_at <= machine.clock;
        check(past, "I16: a checkpoint was written in the future")?;
    }

    let deletions = &machine.checkpoints.deletions;
    let tags = &machine.checkpoints.tags;
    let mut with_lease = 0;
    for (name, lock) in machine.locks.rows.iter() {
        for lease in lock.leases() {
            let checkpoint = machine.checkpoint(name);
            let is_fenced = checkpoint.is_none_or(|checkpoint| {
                let is_own = checkpoint.fence == lease.fence && lease.mode() == Mode::Exclusive;
                is_own || (checkpoint.fence < lease.fence && checkpoint.saved_at <= lease.since())
            });
            check(is_fenced, "I16: a checkpoint was not written by the holder")?;
            if let Some(version) = deletions.get(&lease.fence) {
                let is_deleted = checkpoint.is_none() && is_past(*version);
                check(is_deleted, "I16: a deleted checkpoint exists")?;
                with_lease += 1;
            }
            if tags.get(&lease.fence).is_some() {
                with_lease += 1;
            }
        }
    }
    let is_complete = with_lease == deletions.len() + tags.len();
    check(
        is_complete,
        "I16: a deletion or a tag has outlived its lease",
    )
}

/// Checks that every live member has a live session (I3 for rings).
fn audit_ring(machine: &Machine, ring: &Ring) -> Result<(), String> {
    for member in ring.members.values().filter(|member| member.is_alive()) {
        let alive = machine.sessions.get(member.session).is_some();
        check(alive, "I3: a member's session is not alive")?;
    }
    Ok(())
}

/// Checks the session's limit on leases and waiters, and that its [`State`] agrees with its
/// deadline and the lock table.
fn audit_session(machine: &Machine, id: SessionId, session: &Session) -> Result<(), String> {
    let locks = &machine.locks;
    let total = session.leases as usize + session.waits as usize;
    let fits = total <= machine.bounds.leases_per_session;
    check(fits, "it has too many leases and waits")?;
    // Building the index of reclaimable sessions checks the other half of I15.
    if session.is_reclaimable && !session.has_ended() {
        let mode = match &session.state {
            State::Holding(lock) => locks.lease_of(id, lock).map(Lease::mode),
            State::Waiting(lock) => locks.wait_of(id, lock).map(|(_, waiter)| waiter.spec.mode),
            State::Open | State::Key(_) | State::Ended { .. } => None,
        };
        let is_exclusive = mode == Some(Mode::Exclusive);
        check(
            is_exclusive,
            "I15: it is reclaimable, but not for an exclusive lease",
        )?;
    }
    match &session.state {
        State::Open => Ok(()),
        State::Ended { .. } => {
            let past = session.expires_at <= machine.clock;
            check(past, "I3: it has ended, but its deadline is in the future")
        }
        State::Holding(lock) | State::Key(lock) => {
            let held = locks.lease_of(id, lock).is_some();
            check(held, "I3: it has lost the lease that it was opened for")
        }
        State::Waiting(lock) => {
            let ends_with_wait = locks.wait_of(id, lock).is_some_and(|(_, waiter)| {
                waiter.until == session.expires_at && waiter.spec.choice <= Some(0)
            });
            check(
                ends_with_wait,
                "it does not end with the wait that it was opened for",
            )?;
            let held = locks.lease_of(id, lock).is_some();
            check(!held, "it waits for a lock that it holds")
        }
    }
}

/// Returns `reason` as an error unless the condition holds.
fn check(holds: bool, reason: &str) -> Result<(), String> {
    if holds {
        Ok(())
    } else {
        Err(reason.to_string())
    }
}
