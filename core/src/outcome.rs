//! The outcomes of operations.
//!
//! A rejection ([`Refusal`]) is also an outcome: it is committed, and is the same on every replica.
//! In contrast, an error means that the caller received no outcome, for example because there is no
//! leader. Applying an entry never results in an error.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::fence::Fence;
use crate::limits;
use crate::mode::Mode;
use crate::name::{LockName, Owner, Reason, SessionId};
use crate::time::{ClusterTime, Deadline, Ttl};

/// The reply to one command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reply {
    /// The revision of the command. If the node retried the command internally for the same client
    /// request, this is the revision in which the outcome was first produced.
    pub revision: u64,
    /// Whether this is the outcome of an earlier attempt, replayed because the client retried the
    /// request.
    pub replayed: bool,
    /// The outcome.
    pub outcome: Outcome,
}

/// The outcome of an operation. There is one variant for each kind of success, and one variant for
/// all rejections.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The session was opened.
    Opened {
        /// The session ID. For a retry, this is the ID from the first attempt.
        session: SessionId,
        /// The session's TTL.
        ttl: Ttl,
        /// The time at which the session expires unless it is renewed.
        expires_at: Deadline,
    },
    /// The result of the renewal for each session, in the order of the request.
    Renewed(Vec<(SessionId, Renewal)>),
    /// The session was closed by its client or terminated by an operator.
    Closed {
        /// The first [`crate::limits::LISTED_MAX`] leases that the session held, ordered by lock
        /// name. Empty in the reply to a retry.
        released: Vec<(LockName, Fence)>,
        /// The number of leases that the session held, also in the reply to a retry. Zero below
        /// [`crate::level::RELEASED_TOTAL`].
        total: u32,
        /// The lowest fencing token among the session's leases that an operator has broken.
        broken: Option<Fence>,
    },
    /// The lock was granted.
    Granted(Grant),
    /// All requested locks were granted.
    GrantedAll(GrantedAll),
    /// The lock could not be granted immediately, and the request is waiting in the lock's queue.
    Queued(QueuedRequest),
    /// The result of [`crate::Op::Abandon`].
    Abandoned(AbandonOutcome),
    /// The lease was released.
    Released,
    /// The value of the lease was set.
    ValueSet,
    /// The leases of the lock were revoked, and the holders were asked to release them.
    Revoking {
        /// The time at which the last of the leases ends, unless it is released earlier.
        deadline: Deadline,
        /// The number of revoked leases.
        leases: u32,
        /// The number of revoked leases whose session has no TTL. The holders of these leases may
        /// keep using the lock after the deadline, concurrently with the next holder.
        without_expiry: u32,
    },
    /// The lock was broken, which ended all of its leases.
    Broken {
        /// The number of leases that ended.
        leases: u32,
    },
    /// The ring operation succeeded.
    Ring(RingOutcome),
    /// The operation was rejected and had no effect.
    Refused(Refusal),
    /// The [`crate::Op::Keys`] transaction succeeded.
    KeysChanged,
    /// The holder has written or deleted the checkpoint.
    CheckpointSaved {
        /// The version that the holder's next write must state.
        version: u64,
    },
    /// An operator has deleted the checkpoint.
    CheckpointDeleted {
        /// Whether the lock had a checkpoint.
        existed: bool,
    },
}

/// The result of renewing one session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Renewal {
    /// The session is alive, and ends at this time unless it is renewed again.
    Until(Deadline),
    /// The session has ended for this reason.
    Gone(SessionEndCause),
}

/// A granted lease, as it is reported to its holder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The session that holds the lease.
    pub session: SessionId,
    /// The mode of the lease: exclusive, shared, or permits of a semaphore.
    pub mode: Mode,
    /// The permit index, if the lease has exactly one permit of a semaphore. This is the lowest
    /// number, counting from 0, that no other holder had at the time of the grant.
    pub index: Option<u32>,
    /// The fencing token of the lease.
    pub fence: Fence,
    /// The time at which the session expires unless it is renewed.
    pub expires_at: Deadline,
    /// The time at which the lease ends even if its session is alive, because of its maximum hold
    /// time or a revocation. `None` if the lease lasts as long as the session.
    pub hold_until: Option<Deadline>,
    /// Whether the request has [reclaimed](crate::Acquire::reclaim) an earlier lease. Set only in
    /// the outcome of that request.
    pub has_replaced: bool,
    /// The index of the granted lock in [`crate::Acquire::locks`]. Set only in the outcome of that
    /// request.
    pub choice: u8,
}

/// Multiple leases that were granted atomically.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantedAll {
    /// The session that holds the leases.
    pub session: SessionId,
    /// The time at which the session expires unless it is renewed.
    pub expires_at: Deadline,
    /// The time at which the new leases end even if the session is alive. `None` if they last as
    /// long as the session. Leases that the session already held keep their own deadlines.
    pub hold_until: Option<Deadline>,
    /// The leases, ordered by lock name.
    pub leases: Vec<LeaseRow>,
}

/// A lease that a session holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = Lease))]
pub struct LeaseRow {
    /// Lock name.
    pub lock: LockName,
    /// Mode of the lease.
    #[serde(deserialize_with = "Mode::deserialize_any")]
    pub mode: Mode,
    /// Index of the lease's permit, starting at 0. Only set if the lease holds exactly one permit
    /// of a semaphore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<u32>,
    /// Fencing token of the lease.
    pub fence: Fence,
}

/// A request in a lock's queue, as it is reported to the caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueuedRequest {
    /// The session that is waiting.
    pub session: SessionId,
    /// The ID of the waiter, which does not change when the request is retried.
    pub ticket: u64,
    /// Identifies the caller that is attached to the waiter. Only that caller can abandon the
    /// waiter.
    ///
    /// If the request is retried, or another request from the session joins the waiter, the new
    /// caller is attached instead and receives a higher number.
    pub attachment: u64,
    /// The number of waiters ahead of this request in the queue.
    pub position: u32,
    /// The time at which the request times out.
    pub until: Deadline,
}

/// The effect of abandoning a queued request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AbandonOutcome {
    /// The waiter was removed from the queue.
    Wait,
    /// The lease was released, because the lock had been granted before the request was abandoned.
    Lease,
    /// Nothing changed. The waiter or the lease had already ended, or the session keeps it.
    Nothing,
}

/// The reason that an operation was rejected. A rejected operation has no effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The lock is held or has waiters, and the request did not ask to wait.
    Held {
        /// The lock. In a request for multiple locks, the first lock by name that is unavailable.
        lock: LockName,
        /// The first holders: as many as fit in [`crate::limits::HOLDERS_BYTES_MAX`], but at least
        /// one if the lock is held. Use [`crate::Machine::lock`] for a longer list.
        holders: Vec<Holder>,
        /// The number of waiters in the lock's queue.
        queue: u32,
    },
    /// The request timed out while waiting in the queue.
    WaitTimeout {
        /// The lock.
        lock: LockName,
        /// The holders of the lock, as in [`Refusal::Held`].
        holders: Vec<Holder>,
        /// The number of waiters that were still ahead of the request.
        position: u32,
    },
    /// The session already holds the lock, or is waiting for it, in a different mode.
    ModeConflict {
        /// The lock.
        lock: LockName,
        /// The mode of the existing lease or waiter.
        mode: Mode,
    },
    /// The lock is delayed, and the request did not ask to wait.
    Delayed {
        /// The lock.
        lock: LockName,
        /// When the delay ends.
        until: Deadline,
        /// The reason for the delay.
        cause: DelayCause,
    },
    /// The session has ended.
    SessionGone {
        /// The session.
        session: SessionId,
        /// The reason that the session ended.
        cause: SessionEndCause,
        /// See [`Outcome::Closed`]. Set only in the reply to [`crate::Close`].
        broken: Option<Fence>,
    },
    /// The lock has no lease with this fencing token, or the lease belongs to another client.
    FenceStale {
        /// The fencing token of the lock's latest lease. `None` if the lock is not held.
        highest_fence: Option<Fence>,
    },
    /// The operation would exceed a limit or a quota. See [`crate::limits`].
    Limit {
        /// The limit that was reached.
        limit: Limit,
    },
    /// The request ID was already used for a different request, or the ID of the new session was
    /// already used for another session.
    RequestIdReused,
    /// The request is unknown, and is so old that its outcome may have been evicted. This attempt
    /// had no effect, but an earlier attempt may have. See [`crate::Request::seen`].
    StaleRequest,
    /// A ring operation was rejected.
    Ring(RingRefusal),
    /// A conflict in [`crate::Op::Keys`]: a key has changed since the client read it.
    KeyChanged {
        /// The first key that has a conflict.
        lock: LockName,
    },
    /// The request was granted this lease, possibly in an earlier attempt, but the lease has since
    /// ended.
    LeaseEnded {
        /// The lock.
        lock: LockName,
        /// The fencing token of the lease.
        fence: Fence,
    },
    /// Granting the lock would have violated an invariant, which indicates a bug. See
    /// [`crate::Violation`].
    InvariantViolated {
        /// The lock.
        lock: LockName,
    },
    /// The request was waiting, and a later request [reclaimed](crate::Acquire::reclaim) its
    /// position in the queue.
    Superseded {
        /// The lock.
        lock: LockName,
    },
    /// The lease cannot be reclaimed, because an operator has revoked it.
    Revoked {
        /// The lock.
        lock: LockName,
    },
    /// The session to reclaim was opened after the request had [arrived](crate::Acquire::arrived).
    /// If the caller is still connected, the node proposes the request again.
    Overtaken,
    /// The ID that the client has chosen for a new session belongs to a live session.
    SessionExists,
    /// The checkpoint does not have the version that the request states.
    VersionStale {
        /// The current version.
        version: u64,
        /// See [`crate::SaveCheckpoint::tag`]. Set only in the reply to a holder.
        tag: Option<u64>,
    },
    /// The lease is not exclusive, so its holder cannot write the checkpoint.
    NotExclusive,
    /// The lease has only some permits of a semaphore, so its release cannot start a period.
    PeriodOnPermits,
    /// The session is already waiting for this lock, but with a different list of locks.
    WaitConflict {
        /// The lock.
        lock: LockName,
    },
    /// The session was opened for a single lease, and a second lease would end with the first.
    SecondLock {
        /// The lock for which the session was opened.
        first: LockName,
    },
}

impl Refusal {
    /// Creates [`Self::SessionGone`] for a request that does not close the session.
    #[must_use]
    pub const fn session_gone(session: SessionId, cause: SessionEndCause) -> Self {
        Self::SessionGone {
            session,
            cause,
            broken: None,
        }
    }
}

impl From<RingRefusal> for Refusal {
    fn from(refusal: RingRefusal) -> Self {
        Self::Ring(refusal)
    }
}

/// The outcome of a successful operation on a ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingOutcome {
    /// The epoch of the ring after the operation.
    pub epoch: u64,
    /// The number of slots that the operation took or released.
    pub slots: u32,
}

/// The reason that a ring operation was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RingRefusal {
    /// The ring has no such member.
    NoMember,
    /// The member name is in use by a different session. Either that session is alive, or its
    /// client may still be serving slots.
    MemberTaken {
        /// The session that uses the name. Show only the short ID to other clients, because the
        /// full ID is a credential.
        session: SessionId,
    },
    /// The session is not the member's current session.
    NotTheMember,
    /// The session of the new member never expires, so the member would keep its slots after a
    /// crash.
    NoExpiry,
}

/// Returns a rejection for `limit` unless `fits` is true.
pub(crate) fn check_limit(fits: bool, limit: Limit) -> Result<(), Refusal> {
    if !fits {
        return Err(Refusal::Limit { limit });
    }
    Ok(())
}

/// A limit or quota that a request can reach in the state machine. Variants with a field contain
/// the configured maximum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Limit {
    /// [`crate::limits::SESSIONS_MAX`].
    Sessions,
    /// [`crate::limits::LOCKS_MAX`].
    Locks,
    /// [`crate::limits::WAITERS_PER_LOCK_MAX`].
    WaitersPerLock,
    /// [`crate::limits::LEASES_PER_SESSION_MAX`].
    LeasesPerSession,
    /// [`crate::limits::HOLDERS_PER_LOCK_MAX`].
    HoldersPerLock,
    /// The number of permits must be between 1 and the total, and the total must be at most
    /// [`crate::limits::PERMITS_MAX`].
    Permits,
    /// [`crate::limits::VALUE_BYTES_MAX`].
    ValueBytes,
    /// [`crate::limits::KEY_VALUE_BYTES_MAX`].
    KeyValueBytes,
    /// [`crate::limits::RINGS_MAX`].
    Rings,
    /// [`crate::limits::MEMBERS_PER_RING_MAX`].
    MembersPerRing,
    /// [`crate::limits::CALLS_PER_WAIT_MAX`].
    CallsPerWait,
    /// [`crate::Entry::stored_bytes_max`].
    StoredBytes(u64),
    /// An access token's quota of sessions. See [`crate::Command::quotas`].
    TokenSessions(u32),
    /// An access token's quota of leases. Waiters also count toward this quota.
    TokenLeases(u32),
    /// An access token's quota of waiters.
    TokenWaits(u32),
    /// An access token's quota of rings.
    TokenRings(u32),
    /// An access token's quota of stored bytes.
    TokenStoredBytes(u64),
}

impl Limit {
    /// Returns whether this limit is a quota of an access token.
    #[must_use]
    pub const fn is_quota(self) -> bool {
        matches!(
            self,
            Self::TokenSessions(_)
                | Self::TokenLeases(_)
                | Self::TokenWaits(_)
                | Self::TokenRings(_)
                | Self::TokenStoredBytes(_)
        )
    }

    /// Returns the name and the value of the limit, as they appear in error responses.
    #[must_use]
    pub const fn name_and_max(self) -> (&'static str, usize) {
        match self {
            Self::Sessions => ("sessions", limits::SESSIONS_MAX),
            Self::Locks => ("locks", limits::LOCKS_MAX),
            Self::WaitersPerLock => ("waiters_per_lock", limits::WAITERS_PER_LOCK_MAX),
            Self::LeasesPerSession => ("leases_per_session", limits::LEASES_PER_SESSION_MAX),
            Self::HoldersPerLock => ("holders_per_lock", limits::HOLDERS_PER_LOCK_MAX),
            Self::Permits => ("permits", limits::PERMITS_MAX as usize),
            Self::ValueBytes => ("value_bytes", limits::VALUE_BYTES_MAX),
            Self::KeyValueBytes => ("key_value_bytes", limits::KEY_VALUE_BYTES_MAX),
            Self::Rings => ("rings", limits::RINGS_MAX),
            Self::MembersPerRing => ("members_per_ring", limits::MEMBERS_PER_RING_MAX),
            Self::CallsPerWait => ("calls_per_wait", limits::CALLS_PER_WAIT_MAX),
            Self::TokenSessions(max) => ("sessions", max as usize),
            Self::TokenLeases(max) => ("leases", max as usize),
            Self::TokenWaits(max) => ("waits", max as usize),
            Self::TokenRings(max) => ("rings", max as usize),
            Self::StoredBytes(max) | Self::TokenStoredBytes(max) => {
                ("stored_mib", (max >> 20) as usize)
            }
        }
    }
}

/// Formats the `detail` message of an error response.
impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, max) = self.name_and_max();
        let kind = if self.is_quota() {
            "access token's quota"
        } else {
            "limit"
        };
        write!(f, "the {kind} of {max} `{name}` was reached")
    }
}

/// Why a lock is delayed and cannot be acquired yet.
///
/// - `lock_delay`: a holder with a `lock_delay_ms` lost the lock.
/// - `once_per`: the lock was released with `once_per_ms`, and the period is not over.
/// - `broken`: an operator broke the lock during that period, which shortened the delay to at most
///   one minute. The rest of the delay is kept because a lock delay may still be in effect.
/// - `many_grants`: the lock is being granted to a large number of waiters, which takes multiple
///   Raft log entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[allow(missing_docs, reason = "the values are explained above")]
#[non_exhaustive]
pub enum DelayCause {
    LockDelay,
    OncePer,
    Broken,
    ManyGrants,
    /// A value that this version of the client does not recognize. Servers never send it.
    #[serde(other)]
    Other,
}

impl fmt::Display for DelayCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::LockDelay => "a previous holder lost it, and the lock delay is in effect",
            Self::OncePer => "its job has already run in the current period",
            Self::Broken => "an operator broke it, but a lock delay may still be in effect",
            Self::ManyGrants => "it is still being granted to a large number of waiters",
            Self::Other => "this client does not know the cause",
        })
    }
}

/// Why a session ended.
///
/// - `never_existed`: the session was never opened, or it ended so long ago that the cluster no
///   longer has a record of it.
/// - `closed`: the client closed the session. If an acquire request opened the session, this cause
///   also applies when that lease was released or never granted.
/// - `expired`: the client did not renew the session within its TTL. If an acquire request opened
///   the session, this cause also applies when that lease reached its `max_hold_ms`.
/// - `died`: the client's process exited without closing the session, and another process on the
///   same host reported this.
/// - `ended_by_operator`: an operator terminated the session. If an acquire request opened the
///   session, this cause also applies when an operator ended that lease.
/// - `gave_up`: the client abandoned the session because it could no longer be sure that its leases
///   were valid.
/// - `reclaimed`: a later acquire request with `reclaim` and the same owner replaced the session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[allow(missing_docs, reason = "the values are explained above")]
#[non_exhaustive]
pub enum SessionEndCause {
    NeverExisted,
    Closed,
    Expired,
    Died,
    EndedByOperator,
    GaveUp,
    Reclaimed,
}

impl fmt::Display for SessionEndCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NeverExisted => "it never existed, or ended too long ago to be on record",
            Self::Closed => "closed by its client",
            Self::Expired => "expired",
            Self::Died => "its process died",
            Self::EndedByOperator => "terminated by an operator",
            Self::GaveUp => "abandoned by its client",
            Self::Reclaimed => "reclaimed by a later request of its owner",
        })
    }
}

/// A holder of a lock, as it is reported to other clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The holder's session. Show only the short ID to other clients, because the full ID is a
    /// credential.
    pub session: SessionId,
    /// The session's owner label.
    pub owner: Owner,
    /// The mode of the lease.
    pub mode: Mode,
    /// The permit index of the lease. See [`Grant::index`].
    pub index: Option<u32>,
    /// The fencing token of the lease.
    pub fence: Fence,
    /// The time at which the lease was granted.
    pub since: ClusterTime,
    /// The time at which the session ends unless it is renewed.
    pub expires_at: Deadline,
    /// The time at which the lease ends even if its session is alive.
    pub hold_until: Option<Deadline>,
    /// The operator's reason, if the lease is revoked.
    pub revoked: Option<Reason>,
    /// The value of the lease.
    pub value: Option<Arc<str>>,
}
