//! Batching on the leader: how the commands of many callers become log entries.

pub(super) mod queue;
pub(super) mod batcher;
