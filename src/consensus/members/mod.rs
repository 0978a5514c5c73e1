//! Cluster bootstrap, membership changes, leadership transfer, and the feature level.

pub(super) mod majority;
pub(super) mod transfer;
pub(super) mod membership;
pub(super) mod repair;
pub(super) mod level;
pub(super) mod init;
pub(super) mod join_status;
pub(super) mod trust;
