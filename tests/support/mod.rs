//! Helpers that are shared by all test levels. This module contains no tests, because each level
//! would run them.

#![allow(dead_code, reason = "each level uses a part of this module")]

pub(crate) mod cache;
pub(crate) mod cache_metrics;
pub(crate) mod calls;
pub(crate) mod clock;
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

/// The `election_ms` setting of test clusters, which is ten times the server's default.
///
/// A loaded host then does not cause elections. A leader whose process exits is still replaced
/// immediately, but a paused or partitioned leader only after 6 s.
pub(crate) const ELECTION_MS: u64 = 3_000;

/// The default options for a cluster of `nodes` nodes that run the binary under test.
pub(crate) fn cluster_options(nodes: u64) -> Options {
    // All tests in a process share this limit, and some open thousands of connections.
    lockring::server::raise_open_file_limit();
    Options {
        nodes,
        election_ms: Some(ELECTION_MS),
        ..Options::new(env!("CARGO_BIN_EXE_lockring"))
    }
}

/// Starts a cluster of one node. Use this unless the behavior under test needs more nodes.
pub(crate) async fn one_node() -> Cluster {
    one_node_with("").await
}

/// Starts one node with additional sections in its configuration.
pub(crate) async fn one_node_with(sections: &str) -> Cluster {
    let mut options = cluster_options(1);
    options.sections = sections.to_owned();
    Cluster::start(options).await.unwrap()
}

/// Starts a cluster of three nodes.
pub(crate) async fn three_nodes() -> Cluster {
    three_nodes_with("").await
}

/// Starts three nodes with additional sections in their configuration.
pub(crate) async fn three_nodes_with(sections: &str) -> Cluster {
    let mut options = cluster_options(3);
    options.sections = sections.to_owned();
    Cluster::start(options).await.unwrap()
}

/// Starts three nodes with the server's default `election_ms`, for a test that waits for an
/// election timeout. Such a test must tolerate an election at any time.
pub(crate) async fn three_nodes_with_fast_elections() -> Cluster {
    let mut options = cluster_options(3);
    options.election_ms = None;
    Cluster::start(options).await.unwrap()
}

/// The URL of a follower. A client that has only this URL cannot switch to the leader.
pub(crate) async fn follower_url(cluster: &Cluster) -> String {
    let follower = cluster.follower().await.unwrap();
    cluster.api(follower).url().to_owned()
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

/// The value of an integer metric. `name` includes the labels, if there are any.
pub(crate) async fn metric(url: &str, name: &str) -> u64 {
    let text = metrics(url).await;
    let mut lines = text.lines();
    let value = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.expect(&text).parse().unwrap()
}

/// Reserves a `--base-port` for a three-node `lockring dev` until this process exits. The port is
/// above the range that `dev` chooses from, and below the ephemeral port range.
pub(crate) fn base_port() -> u16 {
    let claim = |base: &u16| {
        let is_free = |port| TcpStream::connect(("127.0.0.1", port)).is_err();
        // No node uses the last port of the range, so a listener on that port reserves the range.
        let owner = TcpListener::bind(("127.0.0.1", base + 29));
        owner.map(std::mem::forget).is_ok() && (*base..base + 29).all(is_free)
    };
    let mut bases = (31_000..32_700).step_by(30);
    bases.find(claim).expect("there are free ports")
}

/// The seed of a randomized test. It is fixed unless the environment variable `SEED` is set.
pub(crate) fn seed() -> u64 {
    std::env::var("SEED").map_or(1, |seed| seed.parse().expect("SEED is a number"))
}
