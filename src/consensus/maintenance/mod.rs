//! Background tasks: log compaction, backups, replica consistency checks, and disk stall detection.

pub(super) mod backup;
pub(super) mod compaction;
pub(super) mod compare;
pub(super) mod stall;
