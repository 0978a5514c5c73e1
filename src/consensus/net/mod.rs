//! Communication with the other members: failure detection, admission, RPCs and replication
//! streams.

pub(super) mod majority_clock;
pub(super) mod health;
pub(super) mod pace;
pub(super) mod admission;
pub(super) mod undecodable;
pub(super) mod links;
pub(super) mod validate;
pub(super) mod snapshot_stream;
pub(super) mod peers;
