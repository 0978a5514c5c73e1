//! What a replica stores: the log, its snapshots, and the state machine to which it is applied.

pub(super) mod invariants;
pub(super) mod snapshot;
pub(super) mod store;
pub(super) mod violations;
pub(super) mod applier;
pub(super) mod rebuild;
