//! What every node does for its callers: it commits commands, makes reads linearizable, and fails
//! requests early if it cannot reach a quorum.

pub(super) mod propose;
pub(super) mod barrier;
pub(super) mod contact;
