//! Tests with real lockring processes.

mod audit;
mod backups;
mod checkpoints;
mod client;
mod commands;
mod connections;
mod cut_off;
mod dead_holders;
mod deleted_files;
mod dev;
mod disaster;
mod disk_full;
mod event_streams;
mod examples;
mod exec;
mod failover;
mod interrupted;
mod lease_loss;
mod links;
mod lost_data;
mod migration;
mod neighbors;
mod on_call;
mod once_per;
mod outage;
mod output;
#[cfg(feature = "planted")]
mod panic;
mod paused_holder;
mod paused_leader;
mod pools;
mod replace;
mod restart;
mod snapshot;
mod storm;
mod stored_data;
mod supervisor;
mod tls;
mod traces;
#[cfg(feature = "planted")]
mod upgrade;
