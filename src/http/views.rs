//! Converts locks and their holders into the wire types that clients receive.

use lockring_client::wire;
use lockring_core::{
    CheckpointText, ClusterTime, Fence, Holder, LeaseRow, LockName, LockView, Machine,
};

/// Converts a holder into its wire type. The session ID is shortened to its public prefix.
pub(super) fn holder(holder: Holder, now: ClusterTime) -> wire::Holder {
    wire::Holder {
        session: holder.session.short(),
        owner: holder.owner,
        mode: holder.mode,
        index: holder.index,
        fence: holder.fence,
        held_ms: now.ms_since(holder.since),
        expires_in_ms: holder.expires_at.ms_left(now),
        hold_ends_in_ms: holder.hold_until.map(|until| until.ms_since(now)),
        revoked: holder.revoked,
        value: holder.value.as_deref().map(str::to_owned),
    }
}

/// Converts a lock, including its holders and its queue, into its wire type.
pub(super) fn lock_view(view: LockView, now: ClusterTime) -> wire::Lock {
    let waiters = view.queue.into_iter().map(|waiter| wire::Waiter {
        session: waiter.session.short(),
        owner: waiter.owner,
        mode: waiter.mode,
        ticket: waiter.ticket,
        waited_ms: now.ms_since(waiter.since),
        ends_in_ms: waiter.until.ms_since(now),
    });

    wire::Lock {
        lock: view.lock,
        state: if view.holders.is_empty() {
            wire::LockState::Free
        } else {
            wire::LockState::Held
        },
        holders: view
            .holders
            .into_iter()
            .map(|row| holder(row, now))
            .collect(),
        queue: waiters.collect(),
        queue_total: view.queue_total,
        holders_total: view.holders_total,
        permits: view.permits,
        highest_fence: view.highest_fence,
        delayed_for_ms: view.delay.map(|(until, _)| until.ms_since(now)),
        delay_cause: view.delay.map(|(_, cause)| cause),
    }
}

/// Returns the fields `checkpoint` and `checkpoint_version` of a grant.
///
/// `machine` must have applied the grant. While the lease lasts, its state then has the last write
/// of the previous holder, or a write of this holder.
pub(super) fn checkpoint_of(
    machine: &Machine,
    lock: &LockName,
    fence: Fence,
) -> (Option<CheckpointText>, Option<u64>) {
    let (text, version) = machine.checkpoint_for(lock, fence);
    (text.cloned(), (version > 0).then_some(version))
}

/// Converts a lease into a grant, by adding the lock's checkpoint.
pub(super) fn granted_lease(machine: &Machine, row: LeaseRow) -> wire::GrantedLease {
    let (checkpoint, checkpoint_version) = checkpoint_of(machine, &row.lock, row.fence);
    wire::GrantedLease {
        lock: row.lock,
        mode: row.mode,
        index: row.index,
        fence: row.fence,
        hold_ends_in_ms: None,
        held_ms: None,
        checkpoint,
        checkpoint_version,
    }
}
