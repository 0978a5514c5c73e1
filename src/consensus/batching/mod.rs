//! How the leader turns the commands of many callers into log entries.

pub(super) mod queue;
pub(super) mod batcher;
