//! The deterministic state machine of lockring. It decides which session holds which lock, and
//! issues a fencing token ([`Fence`]) for each grant.
//!
//! The state machine also manages *rings*, which use consistent hashing to map keys to members, for
//! example to the nodes of a cache.
//!
//! The input is a sequence of Raft log entries, and the output is replies and events. Replicas that
//! apply the same log reach the same state. To guarantee this, the crate uses no clocks, disks,
//! sockets, threads, floating-point numbers or randomness. The leader writes its time and term into
//! each entry (the *stamp*), and the nodes generate random IDs before they propose a command.
//!
//! ```
//! use lockring_core::*;
//!
//! let mut machine = Machine::new();
//! let session = SessionId::from_bits(7);
//! let db = LockName::parse("db")?;
//! let open = Op::Open(NewSession {
//!     session,
//!     ttl: Ttl::parse(10_000)?,
//!     owner: Owner::parse("billing")?,
//!     token_id: TokenId::default(),
//!     lock_delay_ms: 0,
//! });
//! let acquire = Op::Acquire(Acquire {
//!     by: Acquirer::Session(session),
//!     lock: db.clone(),
//!     mode: Mode::Exclusive,
//!     wait_ms: 0,
//!     max_hold_ms: None,
//!     value: String::new(),
//!     reclaim: false,
//!     arrived: None,
//!     any: None,
//! });
//! // The leader of term 1 creates this entry when the cluster time is 1 s.
//! let entry = Entry {
//!     commands: vec![
//!         Command::from(open),
//!         Command::from(acquire),
//!     ],
//!     ..Entry::tick(1, ClusterTime(1_000), 0)
//! };
//!
//! let applied = machine.apply(1, &entry);
//! assert_eq!(
//!     applied.replies[1].outcome,
//!     Outcome::Granted(Grant {
//!         session,
//!         mode: Mode::Exclusive,
//!         index: None,
//!         fence: Fence::claimed(1),
//!         expires_at: ClusterTime(11_000),
//!         hold_until: None,
//!         has_replaced: false,
//!         choice: 0,
//!     })
//! );
//!
//! // Without a renewal the session expires after ten seconds, and the lock is free.
//! machine.apply(1, &Entry::tick(1, ClusterTime(11_000), 0));
//! assert_eq!(machine.lock(&db), None);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Terminology
//!
//! - A *revision* is one step of the state machine: either a command, or the handling of a deadline
//!   that has passed. Applying one log entry can produce many revisions.
//! - A *call* is one client request, including all of its retries.
//! - A *waiter* (`wait` in many identifiers) is a session's position in the queue of a lock.
//!   Multiple requests from the same session can share one waiter.
//! - A *single-lease session* is opened by an acquire request, and ends together with the lease.
//! - An *outcome* is the committed result of an operation. A *refusal* is the outcome of an
//!   operation that was rejected.
//!
//! # Invariants
//!
//! - I1 Incompatible leases never coexist. A lock has either one exclusive lease, or only shared
//!   leases, or only semaphore leases. The permits in use never exceed the total that any of the
//!   holders specified.
//! - I2 Each grant has a higher fencing token than all earlier grants in the cluster, even after a
//!   restore from a backup.
//! - I3 Every lease and every waiter belongs to a live session, or to a session that has just
//!   ended. The entry that ends a session also removes up to 512 of the session's leases and
//!   waiters, and subsequent entries remove the rest. A lease is treated as held until it is
//!   removed.
//! - I4 A free lock without waiters uses no memory, unless it is delayed. A lock can be delayed
//!   after an abnormal loss, or after a once-per-period job has released it.
//! - I5 A waiter does not hold the lock that it is waiting for.
//! - I6 The state machine's clock never goes backward.
//! - I7 An entry has an effect only in the term of the leader that created it.
//! - I8 A request has one effect and one outcome, no matter how often it is retried. If the request
//!   opened a session or acquired a lock, the reply to a retry contains the session's current
//!   deadline, or reports that the session has ended. A retry that is too old to be recognized is
//!   rejected.
//! - I9 Replicas that have applied the same entries have the same snapshot bytes, and therefore the
//!   same digest.
//! - I10 At most one member serves a slot of a ring.
//! - I11 The epoch of a slot increases each time a member takes the slot.
//! - I12 Nothing is acknowledged before it is committed. The consensus module, outside this crate,
//!   is responsible for this invariant.
//! - I13 Waiters acquire a lock in the order in which they arrived. After an entry is applied, the
//!   first waiter in a queue either cannot be granted the lock yet, or has expired and is about to
//!   be removed.
//! - I14 A lease has a permit index if and only if it has exactly one permit. The index is below
//!   the lease's total and never changes, and no two leases of a lock have the same index.
//! - I15 A reclaimable session holds or waits for an exclusive lease. A lock has at most one such
//!   session for each combination of access token and owner label.
//! - I16 Only the exclusive holder of a lock writes its checkpoint, and each write replaces exactly
//!   the version that it states. An older write therefore never overwrites a newer one.
//! - I17 A request for any of several locks is either in the queues of all of them, or in none. It
//!   is granted at most one of the locks.
//!
//! In production, the state machine checks I1, I2 and I14 before each grant, and checks that the
//! time of each entry is not earlier than its clock. See [`Violation`].
//!
//! # Code layout
//!
//! - Each operation is defined in its own file in `command/`. For example, `command/break_lock.rs`
//!   defines who may break a lock and what the operation does.
//! - `machine/refusals.rs` decides whether a request for a lock is granted, queued or rejected.
//!   `machine/grants.rs` performs the grants, including grants to waiters.
//! - `Machine::expire` in `machine/sessions.rs` ends expired sessions.
//! - `apply.rs` describes how a log entry is applied.
//!
//! The modules are layered. A module does not depend on the layers that follow it in this list:
//!
//! 1. `name`, `time`, `fence`, `mode`, [`limits`] and [`codec`]: basic types, constants, and the
//!    binary encoding.
//! 2. `outcome`, `event`, `view` and `violation`: the output of the state machine.
//! 3. `session`, `lock`, `checkpoint`, `dedup`, `ring`, `deadlines`, `downtime` and `usage`: the
//!    tables. Most tables are built on the copy-on-write map in `paged`.
//! 4. `machine`: the state, and the logic that multiple operations share.
//! 5. `command`: the input of the state machine, and the implementation of each operation.
//! 6. `apply`: applying a log entry.
//! 7. `snapshot`, `digest` and `audit`: encoding the state, comparing it between replicas, and
//!    checking its invariants.

#![cfg_attr(not(feature = "openapi"), no_std)]
#![cfg_attr(not(test), warn(clippy::disallowed_types))]
#![deny(missing_docs)]

extern crate alloc;
#[cfg(test)]
extern crate std;

mod apply;
mod audit;
mod checkpoint;
pub mod codec;
mod command;
mod deadlines;
mod dedup;
mod digest;
mod downtime;
mod event;
mod fence;
pub mod level;
pub mod limits;
mod lock;
mod machine;
mod mode;
mod name;
mod outcome;
mod paged;
pub mod planted;
mod ring;
mod session;
mod slot;
mod snapshot;
#[cfg(test)]
mod tests;
mod time;
mod usage;
mod view;
mod violation;

pub use apply::ApplyResult;
pub use checkpoint::{Checkpoint, CheckpointText};
pub use command::*;
pub use dedup::UNKNOWN_DIGEST;
pub use event::{Event, EventData, LeaseEnd, LeaseTimes, Message, RingEvent};
pub use fence::Fence;
pub use machine::Machine;
pub use mode::Mode;
pub use name::{
    Addresses, Invalid, LockName, MemberName, NodeId, Owner, Reason, RequestId, RingName,
    SessionId, TokenId, Weight,
};
pub use outcome::{
    AbandonOutcome, DelayCause, Grant, GrantedAll, Holder, LeaseRow, Limit, Outcome, QueuedRequest,
    Refusal, Renewal, Reply, RingOutcome, RingRefusal, SessionEndCause,
};
pub use ring::{
    MemberSlots, MemberState, MemberView, Moving, RingState, RingTable, RingView, TableParts,
};
pub use session::NewSession;
pub use slot::{SLOTS, SlotRange, slot_of};
pub use snapshot::{FrozenState, SnapshotError, SnapshotSummary};
pub use time::{ClusterTime, Deadline, MajorityClock, Outage, Stamp, Ttl};
pub use usage::Usage;
pub use view::{Counts, LockView, Permits, RevokedLease, SessionView, WaitRow, WaiterView};
pub use violation::Violation;
