//! The client of lockring, a distributed lock service with fencing tokens.
//!
//! ```
//! use lockring_client::Client;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), lockring_client::Error> {
//! let endpoints = ["http://127.0.0.1:7420", "http://127.0.0.1:7430"];
//! # let endpoints = [fake_server()];
//! let client = Client::new(endpoints)?;
//! let session = client.session().owner("reports-3").open().await?;
//! let guard = session.acquire("reports/nightly").await?;
//! // Send guard.fence() with each write. The receiver must reject a lower fence than the highest
//! // one it has seen.
//! assert!(guard.is_valid());
//! guard.release().await?;
//! session.close().await?;
//! # Ok(())
//! # }
//! # // A fake server, so that the example runs.
//! # fn fake_server() -> String {
//! #     use std::io::{Read, Write};
//! #     let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
//! #     let url = format!("http://{}", listener.local_addr().unwrap());
//! #     std::thread::spawn(move || {
//! #         for mut stream in listener.incoming().flatten() {
//! #             std::thread::spawn(move || {
//! #                 let mut bytes = [0; 4096];
//! #                 while let Ok(read @ 1..) = stream.read(&mut bytes) {
//! #                     let request = String::from_utf8_lossy(&bytes[..read]).into_owned();
//! #                     let body = match request.split(' ').nth(1).unwrap() {
//! #                         "/v1/sessions" => r#"{"session":"00000000000000000000000000000007",
//! #                             "ttl_ms":10000,"expires_in_ms":10000}"#,
//! #                         path if path.ends_with("/acquire") => r#"{"lock":"reports/nightly",
//! #                             "session":"00000000000000000000000000000007","replayed":false,
//! #                             "mode":"exclusive","fence":3,"expires_in_ms":10000}"#,
//! #                         path if path.ends_with("/release") => r#"{"released":true}"#,
//! #                         _ => r#"{"released":[]}"#,
//! #                     };
//! #                     let length = body.len();
//! #                     let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n");
//! #                     stream.write_all(format!("{head}{body}").as_bytes()).unwrap();
//! #                 }
//! #             });
//! #         }
//! #     });
//! #     url
//! # }
//! ```
//!
//! # Locks
//!
//! A [`Session`] holds locks. [`Client::session`] opens it, and a background task renews it. It is
//! closed when its last handle and its last guard are dropped. A [`LockGuard`] has the fence, the
//! remaining time, and a future that completes when the lease is lost. Locks can also be shared,
//! limited to a number of holders, or acquired together:
//!
//! ```no_run
//! # async fn example(session: lockring_client::Session) -> Result<(), lockring_client::Error> {
//! use lockring_client::Mode;
//!
//! let reading = session.lock("catalogue").shared().acquire().await?;
//! let licence = session.lock("licences").permits(1, 10).acquire().await?;
//! let both = session.acquire_all([("a", Mode::Exclusive), ("b", Mode::Exclusive)]).await?;
//! # Ok(())
//! # }
//! ```
//!
//! The receiver of a write checks the fence. The module [`fence`] does this for Redis, for HTTP
//! services, and in memory. [`Client::events`] follows the events of all locks.
//!
//! # Leader election
//!
//! A candidate waits for its turn, and opens another session if the old one is lost. Others find
//! the leader with [`Client::observe`]:
//!
//! ```no_run
//! # async fn example(session: lockring_client::Session) -> Result<(), lockring_client::Error> {
//! let election = session.election("scheduler");
//! let leadership = election.campaign("http://10.0.0.7:8080").await?;
//! println!("leader with fence {}", leadership.fence());
//! println!("not leader any more: {}", leadership.lost().await);
//! # Ok(())
//! # }
//! ```
//!
//! # Rings
//!
//! A ring divides keys among its members. [`RingView`] finds the member that serves a key, without
//! a request. With [`RingView::member`], this process becomes a member itself. Its [`SlotHandler`]
//! loads and saves data when keys move. `()` is a handler that does nothing:
//!
//! ```no_run
//! # async fn example(client: lockring_client::Client) -> Result<(), lockring_client::Error> {
//! let ring = client.follow_ring("carts").await?;
//! let member = ring.member("host-3").address("http", "10.0.0.3:8080").join(()).await?;
//! match member.serve(b"cart:42") {
//!     Ok(slot) => println!("no other member serves this cart, epoch {}", slot.epoch()),
//!     Err(error) => println!("{error}"),
//! }
//! member.drain().await;
//! # Ok(())
//! # }
//! ```
//!
//! # Also
//!
//! - [`blocking`]: for programs without an async runtime.
//! - [`testing`]: a throw-away cluster for the tests of your service.
//! - [`Client`] has a method for each request of the HTTP API, with the types in [`wire`].
//!
//! # Cargo features
//!
//! None is on by default.
//!
//! | feature | adds |
//! |---|---|
//! | `tls` | connections with TLS, see [`Tls`] |
//! | `redis` | [`fence::redis`]: fenced commands with the crate redis |
//! | `openapi` | OpenAPI schemas of the types in [`wire`], for servers |
//!
//! # Guarantees
//!
//! **The holder notices first.** The client counts down a lease by the boot-time clock of its
//! machine. It starts before it sends the request, and its count is 1 % shorter than the lease. So
//! [`LockGuard::is_valid`] is false and [`LockGuard::lost`] has completed before the lock can be
//! granted to another session, even if the cluster is unreachable. There are three exceptions: a
//! process that is paused *between* the check and the write, a clock that is slowed down by more
//! than 1 %, and a lease that an operator ends. The fence protects in all three cases. After the
//! machine was suspended, `lost` can complete up to 5 s late, but `is_valid` is false at once.
//!
//! **A call takes effect at most once.** After a broken connection or a failover, a request that
//! changes something is retried with the same `Idempotency-Key`. An [`Error`] says whether its call
//! may have had an effect.
//!
//! **Futures can be dropped.** Dropping an acquire call of a [`Session`] cancels the request. If
//! the lock was granted at that moment, it is released in the background. A dropped release
//! continues in the background, too.
//!
//! # Logs
//!
//! The crate logs with `tracing`, in the spans `session` and `acquire`. A failed renewal, a lost
//! session and a lease that the cluster has ended are logged as warnings. The holder of a lock for
//! which a session has waited for 30 s is logged at the info level, and details at the debug level.
//! Tokens and complete session ids are never logged.
//!
//! # Source code
//!
//! Read the modules in this order: [`wire`] contains the types of the HTTP API. [`Connection`]
//! sends a request to one server. [`Client`] sends it to the cluster: it finds the leader and
//! retries. The module `session` renews sessions and manages their locks.

#![deny(missing_docs)]

mod answer;
mod batch;
pub mod blocking;
mod calls;
mod client;
mod connection;
mod countdown;
mod election;
mod endpoint;
mod endpoints;
mod error;
mod events;
pub mod fence;
mod life;
mod renewals;
mod request;
mod resolver;
mod response;
mod retry;
mod ring;
mod session;
mod silence;
mod sse;
mod stream;
pub mod testing;
mod tls;
mod token;
pub mod wire;
#[cfg(target_os = "linux")]
mod witness;

#[cfg(test)]
mod tests;

pub use client::{Client, ClientBuilder};
pub use connection::{Call, Connection, Method};
pub use countdown::BootTime;
pub use election::{Election, Leader, Leadership, Observer};
pub use endpoint::Endpoint;
pub use error::{Error, LostCause};
pub use events::{Events, EventsBuilder, Notice};
pub use lockring_core::{Fence, LockName, MemberName, Mode, SessionId, SlotRange};
pub use response::{ClusterId, Response};
pub use ring::{LeftCause, Membership, MembershipBuilder, MembershipState, NotServed, SlotGuard};
pub use ring::{RingSnapshot, RingView};
#[cfg(feature = "tower")]
pub use ring::{ShardLayer, ShardLimits, Sharded};
pub use ring::{SlotHandler, SlotSet};
pub use session::{
    LockGuard, LockRequest, LocksRequest, MultiGuard, Revocation, Session, SessionBuilder, State,
};
pub use tls::Tls;
