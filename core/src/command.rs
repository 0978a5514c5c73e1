//! The input of the state machine: log entries, commands and operations.
//!
//! Each kind of operation is defined in its own file, which specifies the operation's arguments,
//! who may send it, what it costs, how its retries are recognized, and what it does. Code that
//! multiple operations share is in [`crate::machine`].

mod abandon;
mod acquire;
mod acquire_all;
mod any_of;
mod break_lock;
mod by_lock;
mod checkpoint;
mod close;
mod end_session;
mod keys;
mod open;
mod reclaim;
mod release;
mod release_by_owner;
mod renew;
mod revoke;
mod ring;
mod rules;
mod set_value;

// The operations import these with `use super::*`.
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::codec;
use crate::event::LeaseEnd;
use crate::fence::Fence;
use crate::limits;
use crate::lock::{Delay, Lease, Lock, Waiter, as_count};
use crate::machine::{Admission, Machine, spec_of, value_of};
use crate::mode::Mode;
use crate::name::{LockName, Reason, RequestId, SessionId};
use crate::outcome::{Limit, Outcome, Refusal, SessionEndCause, check_limit};
use crate::planted::{self, Plant};
use crate::session::{NewSession, Session, State};
use crate::time::{ClusterTime, Deadline, MajorityClock, Stamp, Ttl};
use crate::usage::Usage;
pub use abandon::Abandon;
pub use acquire::{Acquire, Acquirer};
pub use acquire_all::{AcquireAll, Want, Wants};
pub use any_of::AnyOf;
pub use break_lock::Break;
use by_lock::{ByLock, ForLock};
pub use checkpoint::{CheckpointWrite, DeleteCheckpoint, SaveCheckpoint};
pub use close::{Close, CloseCause};
pub use end_session::EndSession;
#[cfg(test)]
pub(crate) use keys::digest_of;
pub use keys::{KeyChange, KeyStep, KeySteps, KeyVersion, KeyView, Keys};
pub use release::Release;
pub use release_by_owner::ReleaseByOwner;
pub use renew::Renew;
pub use revoke::Revoke;
pub use ring::RingOp;
pub use rules::{Dedup, Rules, Sender, Target};
pub use set_value::SetValue;

/// A Raft log entry: a batch of commands with a single stamp. An entry without commands only
/// advances the clock, so that deadlines take effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The leader's time and term.
    pub stamp: Stamp,
    /// The minimum [feature level](crate::level) that the cluster uses, starting with this entry.
    pub level: u8,
    /// The number of outcomes to retain for deduplicating retries, starting with this entry.
    ///
    /// The leader copies this value from the cluster configuration. The value is in the log because
    /// it determines which requests are rejected with [`crate::Refusal::StaleRequest`]. A new
    /// setting must take effect at the same entry on every replica, including when the log is
    /// replayed.
    pub idempotency_window: u32,
    /// The limit on the total [stored bytes](Usage::bytes) of all clients, which applies to the
    /// commands of this entry. The leader copies it from its configuration.
    pub stored_bytes_max: u64,
    /// The commands, which are applied in this order.
    pub commands: Vec<Command>,
    /// The wall-clock time according to a majority, if [`Machine::needs_majority_clock`] asked for
    /// it. A new leader's fencing tokens start above a floor that is derived from this time, and
    /// periods count the downtime that it confirms.
    pub majority_clock: Option<MajorityClock>,
}

/// An operation, together with its request ID and the quotas that apply to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// Identifies the client request for deduplication. `None` if the command is never retried.
    pub request: Option<Request>,
    /// The quotas of the sender's access token. `None` means unlimited.
    pub quotas: Option<Usage>,
    /// The operation.
    pub op: Op,
}

/// Creates a command without a request ID or quotas.
impl From<Op> for Command {
    fn from(op: Op) -> Self {
        Self {
            request: None,
            quotas: None,
            op,
        }
    }
}

/// Identifies a client request, so that a retry has no additional effect and receives the original
/// outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The request ID, which is the same in every retry.
    pub id: RequestId,
    /// The highest revision that the client had seen before its first attempt. The value is the
    /// same in every retry.
    ///
    /// The state machine rejects an unknown request if it has evicted an outcome from a later
    /// revision, because the evicted outcome could belong to an earlier attempt of this request.
    pub seen: u64,
    /// A random number that a node generates for each request that it receives.
    ///
    /// The number changes if the client retries the request, but not if the node retries the
    /// command internally. The state machine uses it to mark a reply as `replayed` only if the
    /// client has retried.
    pub call: u64,
}

/// An operation on the state machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Opens a session.
    Open(NewSession),
    /// Renews sessions.
    Renew(Renew),
    /// Closes a session.
    Close(Close),
    /// Acquires a lock.
    Acquire(Acquire),
    /// Acquires multiple locks atomically.
    AcquireAll(AcquireAll),
    /// Cancels a queued request whose caller has disconnected.
    Abandon(Abandon),
    /// Releases a lease.
    Release(Release),
    /// Sets the value of a lease.
    SetValue(SetValue),
    /// Asks the holders of a lock to release it.
    Revoke(Revoke),
    /// Ends all leases of a lock.
    Break(Break),
    /// Terminates a session on behalf of an operator.
    EndSession(EndSession),
    /// Changes a ring.
    Ring(RingOp),
    /// Runs a transaction for a Redis client, which sees locks as the keys of a key-value store.
    Keys(Keys),
    /// Releases a reclaimable lease by its owner label.
    ReleaseByOwner(ReleaseByOwner),
    /// Writes or deletes a checkpoint on behalf of the lock's holder.
    SaveCheckpoint(SaveCheckpoint),
    /// Deletes a checkpoint on behalf of an operator.
    DeleteCheckpoint(DeleteCheckpoint),
}

impl Entry {
    /// Creates an entry without commands, which only advances the clock.
    #[must_use]
    pub const fn tick(term: u64, at: ClusterTime, wall_ms: u64) -> Self {
        Self {
            stamp: Stamp { term, at, wall_ms },
            level: 0,
            idempotency_window: limits::IDEMPOTENCY_WINDOW_DEFAULT,
            stored_bytes_max: limits::STORED_MIB_DEFAULT << 20,
            commands: Vec::new(),
            majority_clock: None,
        }
    }
}

/// The interface that each kind of operation implements. The methods have no default
/// implementations, so that a new operation cannot omit one by accident.
pub(crate) trait Operation {
    /// Returns who may send the operation, what it operates on, what it costs, which feature level
    /// it needs, and how its retries are recognized.
    fn rules(&self) -> Rules<'_>;

    /// Executes the operation.
    ///
    /// An implementation must not modify the state if it returns a [`Refusal`]. It must check the
    /// quotas, normally with [`Machine::check_usage`], before it adds anything to the state.
    fn run(&self, machine: &mut Machine) -> Result<Outcome, Refusal>;
}

impl Op {
    /// Returns the [`Operation`] implementation of this variant.
    pub(crate) fn kind(&self) -> &dyn Operation {
        match self {
            Self::Open(op) => op,
            Self::Renew(op) => op,
            Self::Close(op) => op,
            Self::Acquire(op) => op,
            Self::AcquireAll(op) => op,
            Self::Abandon(op) => op,
            Self::Release(op) => op,
            Self::SetValue(op) => op,
            Self::Revoke(op) => op,
            Self::Break(op) => op,
            Self::EndSession(op) => op,
            Self::Ring(op) => op,
            Self::Keys(op) => op,
            Self::ReleaseByOwner(op) => op,
            Self::SaveCheckpoint(op) => op,
            Self::DeleteCheckpoint(op) => op,
        }
    }

    /// Returns the encoded size of the operation in the log, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        codec::encode(self).len()
    }

    /// The sender, target, cost, priority and feature level of the operation, and how it is
    /// deduplicated.
    #[must_use]
    pub fn rules(&self) -> Rules<'_> {
        self.kind().rules()
    }
}
