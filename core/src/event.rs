//! Events that the state machine emits for watchers while it applies a log entry.
//!
//! Each event contains the revision that produced it. One revision can produce multiple events,
//! which are ordered.
//!
//! When a waiter leaves a queue, there is either an [`EventData::Granted`] or an
//! [`EventData::WaitEnded`] event for its session and lock. Every new lease produces an
//! [`EventData::Granted`] event, even if the session did not have to wait.
//!
//! When a lease ends, an [`EventData::LeaseEnded`] event reports the cause. If an operator revoked
//! the lease, an [`EventData::RevokeRequested`] event precedes it.
//!
//! If a Redis client sets a key to the value of a different holder, the old lease ends and a new
//! lease is granted, in that order and in one revision. If the old lease was revoked, an
//! [`EventData::RevokeRequested`] event for the new lease follows.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::fence::Fence;
use crate::mode::Mode;
use crate::name::{LockName, Owner, Reason, RingName, SessionId};
use crate::outcome::{Grant, Refusal, SessionEndCause};
use crate::time::{ClusterTime, Deadline, Outage, Ttl};

/// A change of the state that is reported to watchers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The revision that produced the event.
    pub revision: u64,
    /// The cluster time of the log entry that produced the event.
    pub at: ClusterTime,
    /// The leader's wall-clock time as a Unix time in milliseconds, for display only.
    pub wall_ms: u64,
    /// The kind of event and its details.
    pub data: EventData,
}

/// The kind of an event and its details.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventData {
    /// A session was opened.
    SessionOpened {
        /// The session ID.
        session: SessionId,
        /// The session's owner label.
        owner: Owner,
    },
    /// A session ended.
    ///
    /// Each of the session's leases and waiters produces a separate event. If the session has
    /// thousands of them, some of these events are emitted by subsequent log entries.
    SessionEnded {
        /// The session ID.
        session: SessionId,
        /// The reason that the session ended.
        cause: SessionEndCause,
        /// The operator's reason, if an operator terminated the session.
        reason: Option<Reason>,
    },
    /// A lease was granted.
    Granted {
        /// The lock.
        lock: LockName,
        /// The lease.
        grant: Grant,
        /// The session's owner label.
        owner: Owner,
        /// How long the session waited in the queue, in milliseconds.
        waited_ms: u64,
    },
    /// A lease ended.
    LeaseEnded {
        /// The lock.
        lock: LockName,
        /// The holder.
        session: SessionId,
        /// The session's owner label.
        owner: Owner,
        /// The mode of the lease.
        mode: Mode,
        /// The permit index of the lease. See [`Grant::index`].
        index: Option<u32>,
        /// The fencing token of the lease.
        fence: Fence,
        /// Why the lease ended.
        cause: LeaseEnd,
        /// The times of the grant, the last renewal and recent outages.
        times: LeaseTimes,
    },
    /// A waiter left the queue without being granted the lock.
    WaitEnded {
        /// The lock.
        lock: LockName,
        /// The session that waited.
        session: SessionId,
        /// The ID of the waiter.
        ticket: u64,
        /// The rejection that the queued requests received. `None` if the caller abandoned the
        /// waiter, or was granted another lock of its list.
        refusal: Option<Refusal>,
        /// How long the session waited in the queue, in milliseconds.
        waited_ms: u64,
    },
    /// An operator revoked a lease, and the holder is asked to release it. The event is emitted
    /// again if the holder acquires the same lock again.
    RevokeRequested {
        /// The lock.
        lock: LockName,
        /// The holder.
        session: SessionId,
        /// The session's owner label.
        owner: Owner,
        /// The fencing token of the lease.
        fence: Fence,
        /// The operator's reason.
        reason: Reason,
        /// When the lease ends if it is not released.
        deadline: Deadline,
    },
    /// A holder set the value of its lease.
    ValueSet {
        /// The lock.
        lock: LockName,
        /// The holder.
        session: SessionId,
        /// The session's owner label.
        owner: Owner,
        /// The fencing token of the lease.
        fence: Fence,
        /// The new value.
        value: Option<Arc<str>>,
    },
    /// A ring changed.
    Ring(RingEvent),
}

/// A pub/sub message for all clients that are subscribed to its channel. Messages are not stored in
/// the state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// The channel.
    pub channel: LockName,
    /// The payload, at most [`crate::limits::VALUE_BYTES_MAX`] bytes.
    pub text: String,
}

/// Why a lease ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseEnd {
    /// The holder released the lease, or abandoned the request that acquired it.
    Released,
    /// The holder's session ended for this reason, for example because it was closed or expired.
    Session(SessionEndCause),
    /// An operator terminated the holder's session.
    EndedByOperator {
        /// The operator's reason.
        reason: Reason,
    },
    /// The lease reached its maximum hold time.
    MaxHold,
    /// An operator broke the lock.
    Broken {
        /// The operator's reason.
        reason: Reason,
    },
    /// An operator revoked the lease, and the holder did not release it before the deadline.
    Revoked {
        /// The operator's reason.
        reason: Reason,
    },
    /// A Redis client set the key to a value that identifies a different holder. A new lease for
    /// the same session follows, with that client's owner label. See [`crate::KeyChange::Set`].
    Replaced,
    /// The owner reclaimed the lock. A new lease for a new session follows. See
    /// [`crate::Acquire::reclaim`].
    Reclaimed,
}

/// Timing information that helps to explain why a lease ended. It is included here because renewals
/// and outages do not produce events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseTimes {
    /// When the lease was granted.
    pub since: ClusterTime,
    /// The TTL of the holder's session. [`Ttl::NEVER`] if it is a single-lease session that is
    /// still waiting for the lock for which it was opened.
    pub ttl: Ttl,
    /// The time of the session's last renewal, or the start of the TTL if the session was never
    /// renewed. 0 if `ttl` is [`Ttl::NEVER`].
    pub renewed: ClusterTime,
    /// The outages since `renewed`, merged into one. Outages during the lease that ended up to half
    /// a TTL before `renewed` are included. Always `None` if `ttl` is [`Ttl::NEVER`].
    pub outage: Option<Box<Outage>>,
}

/// Reports that a ring has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingEvent {
    /// The ring.
    pub ring: RingName,
    /// The new epoch.
    pub epoch: u64,
}
