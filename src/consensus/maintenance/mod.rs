//! Work in the background: snapshots, backups, and checks of the state and the disk.

pub(super) mod backup;
pub(super) mod compaction;
pub(super) mod compare;
pub(super) mod stall;
