//! What every node does for its callers: commands, reads, and sending them elsewhere.

pub(super) mod propose;
pub(super) mod barrier;
pub(super) mod contact;
