//! Nodes that listen for Redis clients, and connections to them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use jepsen_lite::{Cluster, Options, Wiring};
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, RedisResult, Value, cmd};
use sha2::{Digest, Sha256};

use super::{cluster_options, one_node_with};

/// Timeout for everything that a test waits for.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// A cluster whose nodes listen for Redis clients.
pub(crate) struct Nodes {
    pub(crate) cluster: Cluster,
}

impl Nodes {
    pub(crate) async fn start(options: Options) -> Self {
        let cluster = Cluster::start(options).await.unwrap();
        Self { cluster }
    }

    pub(crate) async fn one() -> Self {
        Self::one_with("").await
    }

    /// Starts one node with additional sections in its configuration.
    pub(crate) async fn one_with(sections: &str) -> Self {
        let cluster = one_node_with(sections).await;
        Self { cluster }
    }

    pub(crate) async fn three() -> Self {
        Self::start(cluster_options(3)).await
    }

    /// Starts three nodes that reject requests after 9 s without a quorum, instead of 18 s. That
    /// time is six times `election_ms`.
    pub(crate) async fn three_with_short_contact_limit() -> Self {
        let mut options = cluster_options(3);
        options.election_ms = Some(1_500);
        Self::start(options).await
    }

    /// Starts three nodes with this one-way latency between them.
    pub(crate) async fn apart(delay: Duration) -> Self {
        Self::start(with_latency(cluster_options(3), delay)).await
    }

    /// Like [`Self::apart`], but with the server's default `election_ms`, for a test of failovers.
    pub(crate) async fn apart_with_fast_elections(delay: Duration) -> Self {
        let mut options = cluster_options(3);
        options.election_ms = None;
        Self::start(with_latency(options, delay)).await
    }

    /// Like [`Self::apart_with_fast_elections`], but with the optimized build that
    /// `tests/run --all` creates. With a debug build, CPU time would dominate the latency.
    pub(crate) async fn optimized(delay: Duration) -> Self {
        Self::start(with_latency(Options::new(optimized_binary()), delay)).await
    }

    /// Returns a node's Redis port.
    pub(crate) fn port(&self, id: u64) -> u16 {
        let (_, port) = self.cluster.redis(id).rsplit_once(':').unwrap();
        port.parse().unwrap()
    }

    pub(crate) async fn connect(&self, id: u64) -> MultiplexedConnection {
        connect(&format!("redis://127.0.0.1:{}", self.port(id))).await
    }
}

/// Adds a one-way latency to the links between the nodes.
fn with_latency(mut options: Options, delay: Duration) -> Options {
    if !delay.is_zero() {
        options.wiring = Wiring::Proxied {
            workers: 0,
            spares: 0,
        };
        options.infrastructure.round_trip = 2 * delay;
    }
    options
}

/// Connects with longer timeouts than the defaults of redis-rs, because the host may be loaded.
pub(crate) async fn connect(url: &str) -> MultiplexedConnection {
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(TIMEOUT))
        .set_response_timeout(Some(TIMEOUT));
    let client = redis::Client::open(url).unwrap();
    let connected = client.get_multiplexed_async_connection_with_config(&config);
    connected.await.unwrap()
}

/// Sends a command written as one line.
pub(crate) async fn send(connection: &mut MultiplexedConnection, line: &str) -> RedisResult<Value> {
    let mut words = line.split(' ');
    let mut command = cmd(words.next().unwrap());
    words.for_each(|word| {
        command.arg(word);
    });
    command.query_async(connection).await
}

/// Returns the configuration section for an access token whose value is the same as its name.
pub(crate) fn token(name: &str, rights: &str) -> String {
    let hash = Sha256::digest(name);
    let hash: String = hash.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("[[tokens]]\nname = {name:?}\nsha256 = {hash:?}\n{rights}\n")
}

/// The binary that `tests/run --part release` has built.
pub(crate) fn optimized_binary() -> PathBuf {
    let debug = Path::new(env!("CARGO_BIN_EXE_lockring"));
    let release = debug.with_file_name("../release/lockring");
    assert!(release.exists(), "run `tests/run --part release`");
    release
}
