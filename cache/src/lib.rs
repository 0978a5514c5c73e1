//! The cache tier: nodes that partition keys with a lockring hash ring and speak the Redis
//! protocol.
//!
//! A key hashes to one of 16,384 slots, and the ring guarantees that at most one node serves a slot
//! at a time, even after a process pause or a network partition. A client can connect to any node.
//! Values are kept in memory and are not replicated: they migrate with their slots, but can be
//! evicted, or lost with their node. After a write has been acknowledged, no read returns an older
//! value.
//!
//! A node runs on one thread. `docs/cache` describes it for users, and `limits.rs` defines
//! every limit of the request path.
//!
//! # The request path
//!
//! ```text
//!            input       operations           pending queue               output
//! client ──▶ buffer ──▶ one per key ──┬──▶ [ ready │ waiting │ ready ] ──▶ buffer ──▶ client
//!                       or per slot   │              │    ▲                  ▲
//!                                     │              ▼    │ one round        │
//!                                     │          other cache nodes           │
//!                                     └── local slot: run immediately ───────┘
//! ```
//!
//! Each client connection is a task that repeats four steps (`connection.rs`):
//!
//! 1. **Dispatch** (`dispatch.rs`). Parse the buffered requests, and split each command into
//!    *operations*, each of which touches one slot: `MGET` has one operation per key, and `KEYS`
//!    one per slot. An operation for a local slot runs immediately, on arguments that are borrowed
//!    from the input buffer. Any other operation is copied into the pending queue.
//! 2. **Forward** (`forward.rs`). Send the waiting operations to the nodes that serve their slots,
//!    with one call per node, and wait for all responses. This is a *round*. An operation that was
//!    not executed, for example because its slot is migrating, stays in the queue for the next
//!    round.
//! 3. **Reply** (`queue.rs`). Move the replies from the front of the queue to the output buffer,
//!    merging those that belong to one command. While the queue is empty, replies bypass it.
//! 4. **Wait** for whatever prevents further progress: the client, permits, or a
//!    migrating slot.
//!
//! ## Ordering
//!
//! The operations of one connection for the same slot run in request order, even while the slot
//! migrates. The following rules ensure this:
//!
//! - An operation does not run immediately while an earlier operation for its slot is waiting.
//! - A connection has at most one round in flight, and routes the round with a single ring table.
//! - A node that rejects an operation also rejects the later operations for that slot in the same
//!   call.
//! - An operation whose response was lost is not retried, because later operations may have run.
//!
//! The operations of a transaction are queued at `EXEC`, and each node runs its share without
//! interruption (`execute.rs`). Transactions are therefore atomic per node, not across nodes.
//!
//! # Backpressure
//!
//! **Every waiting command completes after a bounded amount of other work**, whatever healthy
//! clients do. `tests/fairness.rs` checks this invariant. If the long backlogs (see below) exceed
//! their reserve, the bound holds only because the node disconnects clients after 30 s.
//!
//! Apart from a small allowance, every byte that a connection buffers needs a permit from one pool
//! (`permits.rs`). A connection that cannot get permits waits, so no command fails because of the
//! memory that other clients use.
//!
//! The pool has three size classes, so that connections that need little memory do not queue behind
//! slow transfers of large values.
//!
//! Before each step, a connection reserves *room*: a budget, in bytes, for the step's results. The
//! size of a reply is known before its operation runs, because the size depends only on the stored
//! value. If the reply would exceed the room, the operation does not run, and reports how much room
//! it needs. A call to another node carries the caller's room, so the same rule bounds forwarded
//! replies, and a node's share of a transaction is admitted as a whole. Three things are charged to
//! the connection only after the memory has been allocated: one read from the socket, one reply to
//! a command without keys, and the values that are being loaded from the origin
//! (`read_through.rs`).
//!
//! Waiting for memory could cause deadlock or starvation in six ways, which are prevented as
//! follows:
//!
//! - **Connections that wait for each other.** Half-read requests and open transactions can hold
//!   the whole pool. So one connection at a time, the one that has waited longest, gets the
//!   *overdraft*: it may exceed the pool until its usage is covered by permits again. Its usage is
//!   still bounded by the limits on requests, transactions and replies.
//! - **Clients that never pause.** Connections take turns. Freed permits go to the oldest waiting
//!   command, which keeps its place if it has to wait again (`semaphore.rs`). A connection that has
//!   waited may reuse its memory for 10 ms. After that, it completes its replies and returns its
//!   permits before it waits for more. The holder of the overdraft reads and starts nothing new
//!   while it has pending replies, unless its client does not read (see below).
//! - **Long backlogs.** A large `MGET` or pipeline stays in the input buffer for many turns. If it
//!   was read under the overdraft, it is charged to a separate reserve of *backlog permits* at the
//!   end of the turn. If that reserve is exhausted, the connection keeps the overdraft, and counts
//!   as one slow transfer (`stall.rs`).
//! - **Nodes that wait for each other.** Serving another node never needs permits
//!   (`peer_server.rs`). A node runs one call per peer connection at a time, and the caller has
//!   already reserved the memory for the response.
//! - **Clients that stall.** While other connections wait for permits, a connection is closed if it
//!   holds permits and its client has stalled (`stall.rs`). Commands that have already started are
//!   completed. Time spent waiting for permits or for other nodes does not count as idle time.
//! - **Pipelines that are sent before any reply is read.** While a client reads nothing, a node
//!   buffers further requests, and executes them as long as the output is smaller than the input.
//!   If the input reaches its limit and the client still does not read, the connection is closed.
//!
//! # Scheduling and failure detection
//!
//! Client connections share a time slice (`scheduler.rs`). When the slice is used up, all client
//! connections pause until the runtime has polled the other tasks, which include the connections to
//! other nodes and `/healthz`. The latency of those tasks therefore does not depend on the number
//! of busy clients.
//!
//! A node treats a peer as down when no byte has arrived from that peer for a while. It measures
//! this time in ticks, and a late tick counts only once, so that a stall of the node itself is not
//! mistaken for the peer's silence (`peer.rs`).
//!
//! # Migration
//!
//! When the ring reassigns a slot, the old owner closes the slot (stops serving it), sends the
//! slot's values to the new owner, and then releases the slot. Operations for a closed slot wait,
//! and so do all later replies on the same client connection. To keep this delay short, the old
//! owner closes only as many slots at a time as it can send in a fraction of a second, based on the
//! measured transfer rate (`migration.rs`).
//!
//! Two rules keep stale values from returning: a slot's values are valid only under the epoch in
//! which they were stored (`store.rs`), and a forwarded write is rejected if it arrives after its
//! deadline and the slot has changed since (`peer.rs`).

// A module imports only from the modules that are listed before it.
mod limits;
mod buffer;
mod freshness;
mod input;
mod semaphore;
mod permits;
mod scheduler;
mod reply;
mod entries;
mod store;
mod command;
mod values;
mod tls;
mod config;
mod peer;
mod origin;
mod node;
mod execute;
mod migration;
mod peer_server;
mod queue;
mod forward;
mod read_through;
mod session;
mod transaction;
mod dispatch;
mod stall;
mod listen;
mod connection;
mod metrics;
mod serve;

pub use config::Config;
pub use metrics::prometheus_text;
pub use migration::ReachabilityError;
pub use origin::OriginUrlError;
pub use serve::{ListenAddresses, ServeError, run};
pub use tls::{Tls, TlsConfigError};

#[cfg(test)]
mod tests;
