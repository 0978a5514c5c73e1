//! The cache tier: nodes that share the keys of a hash ring, and speak the protocol of Redis.
//!
//! Every node accepts the requests of every client. It runs those for its own slots, and sends the
//! others to the nodes that serve them. A node is a member of the ring like any other service, with
//! the client crate. So at most one node serves a slot at a time, also after a pause or a
//! partition.
//!
//! Values are in memory, and not replicated. They move with their slots when nodes join and leave,
//! but are lost with a node that dies, and may be evicted. An old value never comes back after a
//! newer one was acknowledged.
//!
//! To follow a request, read `connection.rs`, then `command.rs`, `route.rs`, `node.rs` and
//! `values.rs`. A file imports only from those before it in this list.

mod budget;
mod buffer;
mod reply;
mod entries;
mod store;
mod command;
mod values;
mod batch;
mod tls;
mod config;
mod peer;
mod origin;
mod node;
mod route;
mod moves;
mod answer;
mod session;
mod connection;
mod listen;
mod metrics;
mod serve;

pub use config::Config;
pub use serve::{Listening, run};
pub use tls::Tls;

#[cfg(test)]
mod tests;
