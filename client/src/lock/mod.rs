//! Locks: one acquisition, one guard, one fence that never changes.
//!
//! ```text
//! the program                       the thread of the client
//!
//! request ── starts a task ───────▶ acquire   takes a session, and waits for the locks
//!  guard ◀── gets the grant ─────── keep      renews the session
//!    ├────── reads ──▶ validity ◀──   │       and updates the validity, also from `events`
//!    └────── is released or dropped ─▶┘       releases the locks
//! ```
//!
//! The task owns the session, and each acquisition has its own validity. So a guard cannot affect a
//! later acquisition in the same session, and the program cannot delay a renewal.

mod acquire;
mod blocking;
mod events;
mod guard;
mod keep;
mod request;
mod validity;

pub use guard::{LockGuard, MultiGuard};
pub use request::LockRequest;
pub use validity::Revocation;
