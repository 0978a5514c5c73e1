//! Tests that run complete replicas in one process, with logs in temporary directories and an
//! in-memory network. Nearly all of them run in virtual time; see [`cluster`].

mod backup;
mod cluster;
mod data_loss;
mod failover;
mod formats;
mod init;
mod log_store;
mod members;
mod poison;
mod snapshots;
mod stale_membership;
mod time;
mod wall_clocks;
mod work;
