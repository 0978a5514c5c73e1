//! The Rust client for lockring, a distributed lock service with fencing tokens.
//!
//! ```no_run
//! # use lockring_client::{Client, Error, Fence};
//! # async fn write_invoice(_: Fence) -> Result<(), Error> { Ok(()) }
//! # async fn example() -> Result<(), Error> {
//! let client = Client::from_env()?;
//! let guard = client.lock("invoices/7").await?; // options before the await: .ttl(…), .shared(), …
//! write_invoice(guard.fence()).await?;
//! guard.release().await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Locks
//!
//! Share one [`Client`] among all tasks. Each call to [`Client::lock`] is a separate acquisition
//! and returns a [`LockGuard`], whose fencing token never changes. [`LockGuard::run`] cancels your
//! work if the lock is lost. A lock can also be held in shared mode or used as a semaphore, and
//! multiple locks can be [acquired together](Client::lock_all). For leader election, use
//! [`Client::campaign`]. [`Client::lock_any`] takes any free lock of a pool, and
//! [`LockGuard::save`] leaves a checkpoint for the lock's next holder.
//!
//! The resource that the lock protects must check the fencing token of each write. See the
//! [`fence`] module.
//!
//! # Rings
//!
//! A ring shards keys across its members using consistent hashing. [`RingView`] looks up the member
//! that serves a key locally, without sending a request. To make this process a member, use
//! [`RingView::member`]. A member's [`SlotHandler`] loads and saves data when keys migrate between
//! members. Pass `()` if you do not need a handler:
//!
//! ```no_run
//! # async fn example(client: lockring_client::Client) -> Result<(), lockring_client::Error> {
//! let ring = client.follow_ring("carts").await?;
//! let member = ring.member("host-3").address("http", "10.0.0.3:8080").join(()).await?;
//! match member.serve("cart:42") {
//!     Ok(slot) => println!("no other member serves this cart, epoch {}", slot.epoch()),
//!     Err(error) => println!("{error}"),
//! }
//! if let Err(cause) = member.drain().await {
//!     eprintln!("{cause}");
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Other APIs
//!
//! - [`LockRequest::blocking_acquire`] acquires a lock without an async runtime.
//! - [`Client::events`] subscribes to the events of all locks.
//! - [`Client::admin`] provides methods to inspect and operate the cluster. Their request and
//!   response types are in [`wire`].
//!
//! # Cargo features
//!
//! No features are enabled by default.
//!
//! | Feature | Provides |
//! |---|---|
//! | `tls` | [`Tls`], using the installed rustls crypto provider, or aws-lc-rs if there is none |
//! | `tls-no-provider` | [`Tls`] without aws-lc-rs, for applications that install a provider |
//! | `redis` | [`fence::redis`]: fenced commands for the `redis` crate |
//! | `testing` | The `testing` module: a temporary cluster for testing your service |
//! | `tower` | `ShardLayer`, which forwards each HTTP request to the ring member serving its key |
//! | `reaper` | `Client::reaper`, which frees the locks of dead processes on Linux |
//! | `openapi` | OpenAPI schemas for the types in [`wire`], used by the lockring server |
//!
//! The `tower`, `reaper` and `openapi` features are experimental: their APIs can change in any
//! 0.1.x release.
//!
//! # Guarantees
//!
//! **The holder detects a lost lock first.** The client tracks a local deadline for each lease,
//! using the host's boot-time clock. It counts the TTL from before it sends the request, and
//! subtracts up to a tenth for a slow clock. As a result, [`LockGuard::is_valid`] returns `false`
//! and [`LockGuard::lost`] completes before the lock can be granted to another session, even if the
//! cluster is unreachable.
//!
//! There are three exceptions: the process is paused *between* the validity check and the write,
//! the host's clock runs slower than that, or an operator ends the lease. The fencing token
//! protects the resource in all three cases. After the host resumes from suspend, `lost` can
//! complete up to 5 s late, but `is_valid` returns `false` immediately.
//!
//! **A call takes effect at most once.** After a broken connection or a failover, the client
//! retries a write with the same `Idempotency-Key`, so that the cluster can recognize a duplicate.
//! If a call fails, its [`Error`] reports whether the call may have had an effect.
//!
//! **Blocking your runtime does not delay lock renewals.** The client renews locks on a dedicated
//! background thread. An application that hangs therefore keeps its locks, unless you set
//! [`LockRequest::max_hold`]. Ring members, in contrast, are renewed on your runtime, so a member
//! that hangs loses its slots.
//!
//! **Futures are safe to drop,** even by shutting down their runtime. Dropping a pending
//! acquisition cancels it, and releases the lock if it was granted concurrently. If you drop a
//! pending release, the release continues in the background.
//!
//! # Logs
//!
//! The crate logs with `tracing`. It logs a warning when a renewal fails, when a lock is lost, and
//! when a call is waiting for an unavailable cluster. Once a call has waited 30 s for a lock, the
//! lock's holder is logged at the info level. Retries are logged at the debug level. Access tokens
//! and full session IDs are never logged.
//!
//! # Source code
//!
//! The crate is layered, and each layer depends only on the layers listed before it:
//!
//! - [`wire`] defines the types of the HTTP API.
//! - `transport` sends requests to the cluster.
//! - `session` opens, renews and closes sessions.
//! - `client` combines the transport and the sessions into a [`Client`].
//! - `lock` and `ring` implement the APIs that applications use.

#![deny(missing_docs)]

mod calls;
mod client;
mod countdown;
mod durations;
mod election;
mod error;
mod events;
pub mod fence;
mod lock;
mod log;
mod ring;
mod session;
mod system;
#[cfg(feature = "testing")]
pub mod testing;
#[doc(hidden)]
pub mod text;
mod transport;
mod unfold;
mod watch;
pub mod wire;
#[cfg(all(feature = "reaper", target_os = "linux"))]
mod reaper;

#[cfg(test)]
mod tests;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use calls::Admin;
pub use client::{Client, ClientBuilder, DEFAULT_ENDPOINTS};
pub use election::{Leader, Observer};
pub use error::{Error, LostCause, Source};
pub use events::{Events, EventsBuilder, Notice};
pub use lock::{Lease, LockGuard, LockRequest, MultiGuard, Revocation};
pub use lockring_core::{Fence, LockName, MemberName, Mode, RingTable, SLOTS, slot_of};
pub use ring::{LeftCause, Membership, MembershipBuilder, MembershipState, NotServed, SlotGuard};
pub use ring::{MembershipStates, RingSnapshot, RingView};
#[cfg(feature = "tower")]
pub use ring::{ShardLayer, ShardLimits, Sharded};
pub use ring::{SlotHandler, SlotSet};
pub use transport::tls::{Tls, TlsBuilder};

// These exports are for lockring's other crates, and can change in any release.
#[doc(hidden)]
pub use {
    countdown::BootTime,
    lock::release_result,
    lockring_core::{SessionId, SlotRange},
    transport::connection::{Call, Connection, Method},
    transport::endpoint::Endpoint,
    transport::response::{ClusterId, Response},
};

/// Locks a mutex, ignoring poisoning: no panic can leave this crate's data partially updated.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
