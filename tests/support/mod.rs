//! What the tests of several levels have in common. This module has no tests of its own, because
//! each level would run them.

#![allow(dead_code, reason = "each level uses a part of this module")]

pub(crate) mod cache;
pub(crate) mod cache_metrics;
pub(crate) mod calls;
pub(crate) mod event_streams;
pub(crate) mod failover;
pub(crate) mod installed;
pub(crate) mod libraries;
pub(crate) mod redis;
pub(crate) mod snippets;
pub(crate) mod storm;

use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use jepsen_lite::{Cluster, Options, TOKEN, isolated_command};
use lockring_client::{Call, Connection, Endpoint};

/// The binary under test, without the user's settings.
pub(crate) fn lockring_command() -> Command {
    isolated_command(env!("CARGO_BIN_EXE_lockring"))
}

/// The default options for a cluster with the binary under test.
fn cluster_options() -> Options {
    // All tests of a program share this limit, and some have thousands of connections.
    lockring::server::raise_open_file_limit();
    Options::new(env!("CARGO_BIN_EXE_lockring"))
}

/// Starts a cluster of three nodes with the binary under test.
pub(crate) async fn three_nodes() -> Cluster {
    with_sections("").await
}

/// Starts three nodes with additional sections in their configuration.
pub(crate) async fn with_sections(sections: &str) -> Cluster {
    let mut options = cluster_options();
    options.sections = sections.to_owned();
    Cluster::start(options).await.unwrap()
}

/// Starts a cluster of one node.
pub(crate) async fn one_node() -> Cluster {
    let mut options = cluster_options();
    options.nodes = 1;
    Cluster::start(options).await.unwrap()
}

/// The metrics of the node or cache node at this URL.
pub(crate) async fn metrics(url: &str) -> String {
    let endpoint = Endpoint::parse(url).unwrap();
    let connection = Connection::open(&endpoint, Some(TOKEN), Duration::from_secs(60)).await;
    let mut connection = connection.unwrap();
    let response = connection.call(Call::get("/metrics")).await.unwrap();
    assert_eq!(response.status, 200);
    String::from_utf8_lossy(response.body).into_owned()
}

/// A `--base-port` for a `lockring dev` of three nodes, which no other test gets while this process
/// runs. It is above the ports that `dev` chooses itself, and below those that the system chooses.
pub(crate) fn base_port() -> u16 {
    let claim = |base: &u16| {
        let is_free = |port| TcpStream::connect(("127.0.0.1", port)).is_err();
        // No node uses the last port of the block. Whoever listens there owns the block.
        let owner = TcpListener::bind(("127.0.0.1", base + 29));
        owner.map(std::mem::forget).is_ok() && (*base..base + 29).all(is_free)
    };
    let mut bases = (31_000..32_700).step_by(30);
    bases.find(claim).expect("there are free ports")
}

/// The seed of a random test. It is fixed, unless the variable `SEED` has another one.
pub(crate) fn seed() -> u64 {
    std::env::var("SEED").map_or(1, |seed| seed.parse().expect("SEED is a number"))
}
