//! Nodes that listen for Redis clients, and connections to them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use jepsen_lite::{Cluster, Options, Wiring};
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, RedisResult, Value, cmd};
use sha2::{Digest, Sha256};

/// Timeout for everything that a test waits for.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// Three nodes that listen for Redis clients.
pub(crate) struct Nodes {
    pub(crate) cluster: Cluster,
}

impl Nodes {
    pub(crate) async fn start() -> Self {
        Self::with_sections("").await
    }

    /// Starts three nodes with additional sections in their configuration.
    ///
    /// A node replies `CLUSTERDOWN` if it cannot confirm a leader within its contact limit, and
    /// most tests do not retry. The long `election_ms` keeps a loaded host from causing an
    /// election, and raises the contact limit from 2 to 9 seconds.
    pub(crate) async fn with_sections(sections: &str) -> Self {
        let mut options = super::cluster_options();
        options.cluster = "election_ms = 1500".to_owned();
        options.sections = sections.to_owned();
        let cluster = Cluster::start(options).await.unwrap();
        Self { cluster }
    }

    /// Starts three nodes whose messages to each other take so long.
    pub(crate) async fn apart(delay: Duration) -> Self {
        Self::of(Path::new(env!("CARGO_BIN_EXE_lockring")), delay).await
    }

    /// As [`Self::apart`], with the optimized build, which `tests/run --all` makes. With a test
    /// build, the processors would limit the latency.
    pub(crate) async fn optimized(delay: Duration) -> Self {
        Self::of(&optimized_binary(), delay).await
    }

    async fn of(binary: &Path, delay: Duration) -> Self {
        let mut options = Options::new(binary);
        if !delay.is_zero() {
            options.wiring = Wiring::Proxied {
                workers: 0,
                spares: 0,
            };
            options.infrastructure.round_trip = 2 * delay;
        }
        let cluster = Cluster::start(options).await.unwrap();
        Self { cluster }
    }

    /// The port of a node for Redis clients.
    pub(crate) fn port(&self, id: u64) -> u16 {
        let (_, port) = self.cluster.redis(id).rsplit_once(':').unwrap();
        port.parse().unwrap()
    }

    pub(crate) async fn connect(&self, id: u64) -> MultiplexedConnection {
        connect(&format!("redis://127.0.0.1:{}", self.port(id))).await
    }
}

/// Connects with longer timeouts than the defaults of redis-rs, because the machine may be busy.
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

/// The configuration section of an access token. The text of the token is the same as its name.
pub(crate) fn token(name: &str, rights: &str) -> String {
    let hash = Sha256::digest(name);
    let hash: String = hash.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("[[tokens]]\nname = {name:?}\nsha256 = {hash:?}\n{rights}\n")
}

/// The program that `tests/run --part release` has built.
pub(crate) fn optimized_binary() -> PathBuf {
    let debug = Path::new(env!("CARGO_BIN_EXE_lockring"));
    let release = debug.with_file_name("../release/lockring");
    assert!(release.exists(), "run `tests/run --part release`");
    release
}
