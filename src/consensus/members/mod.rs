//! Cluster bootstrap, membership changes, and leadership transfer.

pub(super) mod majority;
pub(super) mod transfer;
pub(super) mod membership;
pub(super) mod repair;
pub(super) mod init;
pub(super) mod join_status;
pub(super) mod trust;
