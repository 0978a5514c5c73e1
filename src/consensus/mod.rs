//! The replicated log: every node accepts commands, and every node applies them to its state
//! machine.
//!
//! **The path of a command:** [`Replica::propose`] passes it to the `batcher` of the leader. A
//! follower sends it to the leader over a connection of `links`. The batcher takes commands
//! from its fair `queue`, and puts them into one log entry. openraft stores the entry through
//! `journal` and sends it to the other nodes through `peers`. When a majority has it on disk,
//! `applier` applies it, and the reply returns to the caller.
//!
//! **Errors** say whether the command had no effect, or whether that is unknown.
//!
//! **Reads** do not use the log; see `barrier`.
//!
//! **Failures and timeouts:** the nodes `ping` each other. From the responses, `health` derives
//! which nodes are up and how long timeouts must be, and `leadership` decides when to replace the
//! leader.
//!
//! A file imports only from those before it in the list below, so read them in this order. The
//! same holds within each folder.
//!
//! Only this module uses openraft. The state machine reads no clock: each entry contains its time,
//! from `clock.rs`.

mod settings;
mod status;
mod raft;
mod wire;
mod log;
mod net;
mod batching;
mod leadership;
mod tasks;
mod replica;
mod role;
mod ping;
mod requests;
mod maintenance;
mod members;
mod election;
mod serve;
mod open;
#[cfg(any(test, fuzzing))]
pub mod fuzz;

#[cfg(test)]
mod tests;

pub use log::rebuild::Saved;
pub use members::init::{Founder, NewCluster};
pub use open::{OpenError, Options};
pub use raft::Member;
pub use replica::Replica;
pub use settings::RaftSettings;
pub use status::{
    AppliedEvents, ClusterStatus, Fatal, JoinStatus, MemberStatus, MembershipError, NodeReport,
    ProposeError, ReplicaMetrics, Role,
};

pub use crate::storage::disk::DiskStream;
