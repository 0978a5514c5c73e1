//! The client-facing operations of a replica: proposing commands, linearizable reads, and failing
//! fast when the node cannot reach a quorum.

pub(super) mod propose;
pub(super) mod barrier;
pub(super) mod contact;
