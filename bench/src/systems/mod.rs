//! The systems under comparison. Each submodule starts one system's servers and implements its
//! client.

mod etcd;
mod handler;
mod lockring;
mod redis;
mod zookeeper;

use std::time::Duration;

use anyhow::Result;
use clap::ValueEnum;
use lockring_load::Client;
use serde::{Deserialize, Serialize};

pub(crate) use etcd::Etcd;
pub(crate) use handler::{Handler, serve as serve_handler};
pub(crate) use lockring::Lockring;
pub(crate) use redis::{Redis, RedisProtocol};
pub(crate) use zookeeper::ZooKeeper;

use crate::servers::{Servers, first_line};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum System {
    Lockring,
    Etcd,
    #[value(name = "zookeeper")]
    ZooKeeper,
    /// Redlock over three independent Redis servers
    Redlock,
    /// A single Redis server
    Redis,
    /// lockring, with clients that use the Redis protocol
    #[value(name = "redis-protocol")]
    RedisProtocol,
    /// An HTTP handler that does nothing
    Handler,
}

/// The TTL of locks. It is longer than any measurement, so that no renewals interfere with the
/// results.
const TTL: Duration = Duration::from_secs(3600);

/// The running servers of a system: three nodes, or a single server.
pub(crate) trait Cluster: Sized {
    type Client: Client;
    /// A client as an application would use it: configured with all nodes, and shared among tasks.
    type SharedClient: Client;

    /// Starts the servers. They may not be ready yet.
    async fn start(servers: &mut Servers) -> Result<Self>;

    /// Returns the zero-based index of the leader. Fails until the cluster is ready.
    async fn leader(&self) -> Result<usize>;

    /// Opens a connection to one node.
    async fn connect(&self, node: usize) -> Result<Self::Client>;

    /// Opens a single client, and returns one handle to it for each of `tasks` tasks.
    async fn shared_clients(&self, tasks: usize) -> Result<Vec<Self::SharedClient>>;

    /// Work that runs beside each workload. Returns only if it fails.
    async fn background_load(&self) -> anyhow::Error {
        std::future::pending().await
    }
}

impl System {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Lockring => "lockring",
            Self::Etcd => "etcd",
            Self::ZooKeeper => "ZooKeeper",
            Self::Redlock => "Redlock",
            Self::Redis => "one Redis",
            Self::RedisProtocol => "lockring by Redis protocol",
            Self::Handler => "empty handler",
        }
    }

    /// The version, or an error if the system is not installed.
    pub(crate) fn version(self) -> Result<String> {
        match self {
            Self::Lockring | Self::RedisProtocol => first_line(&lockring::binary(), &["--version"]),
            Self::Etcd => first_line(&etcd::binary(), &["--version"]),
            Self::ZooKeeper => first_line("java", &zookeeper::VERSION_ARGS),
            Self::Redlock | Self::Redis => first_line("redis-server", &["--version"]),
            Self::Handler => Ok("axum".to_owned()),
        }
    }

    /// Whether this is another system that replicates its locks by consensus.
    pub(crate) fn is_replicated_peer(self) -> bool {
        matches!(self, Self::Etcd | Self::ZooKeeper)
    }

    /// Whether this system appears in the plots and the main table. The table of all workloads
    /// includes every system.
    pub(crate) fn is_main(self) -> bool {
        self != Self::RedisProtocol
    }
}

/// The file names of the CA certificate, the certificate that all nodes share, and that
/// certificate's private key.
const TLS_FILES: [&str; 3] = ["ca.pem", "127.0.0.1.pem", "127.0.0.1.key"];

/// Creates [`TLS_FILES`] in the directory of the servers, and returns their contents.
fn generate_certificates(servers: &Servers) -> Result<[Vec<u8>; 3]> {
    let directory = format!("--dir={}", servers.directory().display());
    first_line(&lockring::binary(), &["cert", "127.0.0.1", &directory])?;
    let [ca, certificate, key] =
        TLS_FILES.map(|file| std::fs::read(servers.directory().join(file)));
    Ok([ca?, certificate?, key?])
}

/// Returns the path in the environment variable `variable`, or `name` if the variable is unset.
fn binary(variable: &str, name: &str) -> String {
    std::env::var(variable).unwrap_or_else(|_| name.to_owned())
}
