//! Tests with real lockring processes; `../README.md` lists them.

#![expect(clippy::print_stdout, reason = "the tests print what they measure")]

mod api_examples;
mod audit;
mod calls;
mod client;
mod commands;
mod connections;
mod cut_off;
mod dead_holders;
mod dev;
mod disaster;
mod disk_full;
mod event_streams;
mod examples;
mod exec;
mod failover;
mod guardian;
mod hostile;
mod interrupted;
mod lease_loss;
mod links;
mod lost_data;
mod on_call;
mod once_per;
mod other_clients;
mod outage;
#[cfg(feature = "planted")]
mod panic;
mod paused_holder;
mod paused_leader;
mod python;
mod readme;
mod recipes;
mod reference;
mod replace;
mod restart;
mod runbook;
mod scenarios;
mod snapshot;
mod snippets;
mod storm;
mod stored_data;
mod tls;
mod traces;
mod tutorial;
#[cfg(feature = "planted")]
mod upgrade;

use jepsen_lite::{Cluster, Options};

/// Starts a cluster of three nodes with the binary under test.
async fn three_nodes() -> Cluster {
    with_sections("").await
}

/// Starts three nodes with additional sections in their configuration.
async fn with_sections(sections: &str) -> Cluster {
    let mut options = Options::new(env!("CARGO_BIN_EXE_lockring"));
    options.sections = sections.to_owned();
    Cluster::start(options).await.unwrap()
}
