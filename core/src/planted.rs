//! Deliberately injected ("planted") bugs for mutation testing. They verify that lockring's tests
//! and checkers detect real bugs.
//!
//! Most of the bugs are typical mistakes in a lock service, and each takes a line or two at the
//! place where the mistake would occur. Outside of unit tests, they are compiled only with the
//! `planted` feature, which is never enabled by default. Even then, no bug is active until the
//! process calls `choose` at startup. Without the feature, [`is`] always returns `false`, and the
//! compiler removes the code.
//!
//! The active bug is a process-wide setting. It is not stored in the state machine, because state
//! machines are cloned and compared.

/// A bug that can be injected for mutation testing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Plant {
    /// A release succeeds with any fencing token.
    NoFenceCheck = 1,
    /// A release succeeds for any session.
    NoOwnerCheck,
    /// Fencing tokens are derived from the wall clock.
    WallClockFence,
    /// A lock is granted to a waiter that has expired.
    GrantToExpired,
    /// An entry takes effect even if its stamp is from a different term.
    NoTermGuard,
    /// Snapshots do not include the deduplication table.
    DedupNotInSnapshot,
    /// The epoch of a ring does not increase when its table changes.
    EpochNotBumped,
    /// The new owner can take a migrating slot before the previous server has released it.
    TwoOwnersInAMove,
    /// A revoked lease ends at the operator's deadline, even if its holder may still be using it.
    RevokedTooEarly,
    /// Renewing a session extends its revoked leases.
    RenewalsMoveRevocations,
    /// Quotas are not checked when a command is applied.
    NoQuotaCheck,
    /// A retry of an acquire returns the original grant, even though the lease has ended.
    GrantOfEndedLease,
    /// A semaphore checks only the total in the request, and ignores the totals of the current
    /// holders.
    HoldersTotalsIgnored,
    /// The permit index is set to the number of holders, which produces duplicates once a lease has
    /// ended.
    IndexFromHolderCount,
    /// The admission logic ignores the holders of a lock, so the check in `machine/safety.rs` must
    /// reject the grant.
    ///
    /// That check is disabled for [`Self::WallClockFence`], [`Self::HoldersTotalsIgnored`] and
    /// [`Self::IndexFromHolderCount`], which test the external checkers.
    AdmitsEveryone,
    /// A migrating slot is reassigned when its new owner starts draining, even though that member
    /// already has the slot's data.
    DestinationChanges,
    /// A cache node executes a write whose caller has timed out, after a newer write.
    LateCacheWrite,
    /// A break or a revocation affects all leases, although it specifies a fencing token.
    OperatorIgnoresFence,
    /// A request reclaims the lease of any owner that has used `reclaim`.
    ReclaimIgnoresOwner,
    /// A new leader does not raise the counter of fencing tokens.
    NoFenceFloor,
    /// A reclaim replaces a session that was opened after the reclaim had arrived.
    LateReclaim,
    /// A checkpoint can be written without the lease.
    UnfencedCheckpoint,
    /// A request for any of several locks is granted one, and keeps waiting for another.
    StaysInOtherQueue,
    /// Applying a release panics. This tests how a node shuts down if it cannot apply an entry.
    PanicInApply,
    /// Not a bug: the node behaves like the next version of lockring, with a higher feature level.
    NextLevel,
    /// Not a bug: the node behaves like the first version of lockring, and supports only level 0.
    FirstLevel,
}

impl Plant {
    /// All injectable bugs.
    pub const ALL: [Self; 26] = [
        Self::NoFenceCheck,
        Self::NoOwnerCheck,
        Self::WallClockFence,
        Self::GrantToExpired,
        Self::NoTermGuard,
        Self::DedupNotInSnapshot,
        Self::EpochNotBumped,
        Self::TwoOwnersInAMove,
        Self::RevokedTooEarly,
        Self::RenewalsMoveRevocations,
        Self::NoQuotaCheck,
        Self::GrantOfEndedLease,
        Self::HoldersTotalsIgnored,
        Self::IndexFromHolderCount,
        Self::AdmitsEveryone,
        Self::DestinationChanges,
        Self::LateCacheWrite,
        Self::OperatorIgnoresFence,
        Self::ReclaimIgnoresOwner,
        Self::NoFenceFloor,
        Self::LateReclaim,
        Self::UnfencedCheckpoint,
        Self::StaysInOtherQueue,
        Self::PanicInApply,
        Self::NextLevel,
        Self::FirstLevel,
    ];

    /// Returns the name that activates this bug in the `LOCKRING_PLANT` environment variable.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::NoFenceCheck => "no-fence-check",
            Self::NoOwnerCheck => "no-owner-check",
            Self::WallClockFence => "wall-clock-fence",
            Self::GrantToExpired => "grant-to-expired",
            Self::NoTermGuard => "no-term-guard",
            Self::DedupNotInSnapshot => "replays-not-in-snapshot",
            Self::EpochNotBumped => "ring-epoch-not-bumped",
            Self::TwoOwnersInAMove => "two-owners-in-a-move",
            Self::RevokedTooEarly => "revoked-too-early",
            Self::RenewalsMoveRevocations => "renewals-move-revocations",
            Self::NoQuotaCheck => "no-quota-check",
            Self::GrantOfEndedLease => "grant-of-ended-lease",
            Self::HoldersTotalsIgnored => "holders-totals-ignored",
            Self::IndexFromHolderCount => "index-from-holder-count",
            Self::AdmitsEveryone => "admits-everyone",
            Self::DestinationChanges => "destination-changes",
            Self::LateCacheWrite => "late-cache-write",
            Self::OperatorIgnoresFence => "operator-ignores-fence",
            Self::ReclaimIgnoresOwner => "reclaim-ignores-owner",
            Self::NoFenceFloor => "no-fence-floor",
            Self::LateReclaim => "late-reclaim",
            Self::UnfencedCheckpoint => "unfenced-checkpoint",
            Self::StaysInOtherQueue => "stays-in-other-queue",
            Self::PanicInApply => "panic-in-apply",
            Self::NextLevel => "next-level",
            Self::FirstLevel => "first-level",
        }
    }
}

#[cfg(any(test, feature = "planted"))]
static CHOSEN: core::sync::atomic::AtomicU8 = core::sync::atomic::AtomicU8::new(0);

#[cfg(test)]
std::thread_local! {
    /// A bug that is active only on this thread, because unit tests share a process.
    pub(crate) static ON_THREAD: core::cell::Cell<Option<Plant>> =
        const { core::cell::Cell::new(None) };
}

/// Sets the active bug for all state machines in this process. `None` deactivates it.
#[cfg(feature = "planted")]
pub fn choose(plant: Option<Plant>) {
    let number = plant.map_or(0, |plant| plant as u8);
    CHOSEN.store(number, core::sync::atomic::Ordering::Relaxed);
}

/// Whether this bug is active.
#[cfg(any(test, feature = "planted"))]
#[must_use]
pub fn is(plant: Plant) -> bool {
    #[cfg(test)]
    if ON_THREAD.get() == Some(plant) {
        return true;
    }
    CHOSEN.load(core::sync::atomic::Ordering::Relaxed) == plant as u8
}

/// Always returns `false`, because the `planted` feature is disabled.
#[cfg(not(any(test, feature = "planted")))]
#[must_use]
pub const fn is(_plant: Plant) -> bool {
    false
}
