//! The replicated log, built on openraft. Every node accepts commands, and every node applies the
//! committed commands to its state machine.
//!
//! `docs/internals/raft.md` states what safety depends on, and lists each deviation from Raft with
//! the reason why it is safe. "§" in this module refers to Diego Ongaro's dissertation, [Consensus:
//! Bridging Theory and Practice](https://github.com/ongardie/dissertation).
//!
//! **Writes:** [`Replica::propose`] passes a command to the leader's `batcher`; a follower forwards
//! the command over a connection from `links`. The batcher takes commands from its fair `queue` and
//! puts them into one log entry. openraft appends the entry to the log `store` and replicates it
//! through `peers`. Once a majority has persisted the entry, `applier` applies it and the reply
//! returns to the caller. An error tells the caller whether the command had no effect or whether
//! its outcome is unknown.
//!
//! **Reads** bypass the log. `barrier` makes them linearizable with ReadIndex.
//!
//! **Failure detection and elections:** the nodes `ping` each other. From the responses, `health`
//! derives which nodes are up and how long timeouts must be, and `leadership` decides when to start
//! an election.
//!
//! Each submodule imports only from the submodules that are declared before it, so read them in the
//! order of the declarations below. The same rule applies within each directory.
//!
//! Only this module uses openraft. The state machine reads no clock: the leader stamps each entry
//! with the cluster time from `clock.rs`.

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

pub use log::rebuild::{SavedState, inspect_backup};
pub use maintenance::backup::{BACKUP_TIMEOUT, Backup};
pub use members::init::{Founder, NewCluster};
pub use open::{OpenError, Options};
pub use raft::Member;
pub use replica::Replica;
pub use settings::RaftSettings;
pub use status::{
    AppliedEvents, ClusterStatus, Fatal, JoinStatus, MemberStatus, MembershipError, NodeReport,
    ProposeError, ReplicaMetrics, Role,
};
