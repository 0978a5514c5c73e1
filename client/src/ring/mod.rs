//! Hash rings: which member serves a key, and serving keys as a member.
//!
//! ```text
//! sharded     a tower layer that forwards HTTP requests to other members
//!    ├─ cutoff         ends the requests of a slot that moves or is lost
//!    │
//! member      Membership, SlotHandler: what a service uses to be a member
//!    │
//! keeper      the task of a member: joins the ring, and calls the handler
//!    ├─ heartbeat      the session of the member
//!    ├─ owned_slots    decides which slots to take, give up and release
//!    │    └─ slot_gates  which slots are served, and how many requests use each
//!    └─ view           a local copy of the ring
//! ```
//!
//! Each module uses only those below it.

#[cfg(feature = "tower")]
mod cutoff;
mod heartbeat;
mod keeper;
mod member;
mod owned_slots;
#[cfg(feature = "tower")]
mod sharded;
mod slot_gates;
#[cfg(test)]
mod tests;
mod view;

pub use member::{LeftCause, MembershipStates, SlotHandler, SlotSet};
pub use member::{Membership, MembershipBuilder, MembershipState, NotServed, SlotGuard};
#[cfg(feature = "tower")]
pub use sharded::{ShardLayer, ShardLimits, Sharded};
pub use view::{RingSnapshot, RingView};
