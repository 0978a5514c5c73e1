//! The other members: their health, and the connections to them.

pub(super) mod health;
pub(super) mod pace;
pub(super) mod admission;
pub(super) mod links;
pub(super) mod snapshot_stream;
pub(super) mod peers;
