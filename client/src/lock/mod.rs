//! Locks. Each acquisition has its own background task, guard and fencing token.
//!
//! ```text
//! application                       background thread
//!
//! request ── starts a task ───────▶ acquire   takes a session, and waits for the locks
//!  guard ◀── gets the grant ─────── keep      renews the session
//!    ├────── reads ──▶ validity ◀──   │       and updates the validity (see also `events`)
//!    └────── is released or dropped ─▶┘       releases the locks
//! ```
//!
//! The task owns the session, and shares a `Validity` with the guard. Each acquisition has a
//! separate `Validity`, so an old guard cannot affect a later acquisition that reuses the session.
//! Because the task runs on the background thread, the application cannot delay a renewal.

mod acquire;
mod blocking;
mod checkpoint;
mod events;
mod guard;
mod keep;
mod release;
mod request;
mod validity;

pub use guard::{LockGuard, MultiGuard};
pub use keep::Lease;
pub use release::release_result;
pub use request::LockRequest;
pub use validity::Revocation;
