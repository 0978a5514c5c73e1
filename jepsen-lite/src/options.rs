//! Settings for starting a cluster.

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;

use crate::api::Api;

/// An access token with all permissions.
///
/// If `Options::sections` defines access tokens, this token is added to each node's
/// configuration. Otherwise, authentication is disabled and the nodes accept any token.
pub const TOKEN: &str = "token-of-jepsen-lite";
/// The difference between the public ports of two successive nodes.
const NODE_PORT_STRIDE: u16 = 10;
/// The difference between a node's Redis port and its HTTP port.
const REDIS_PORT_OFFSET: u16 = 2;
const TOKEN_SHA256: &str = "bbdb7afac80567d6a2d16552ec9c4c78df7939c783278d3b9135db5f8e348f53";

/// Settings for starting a cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// The lockring binary.
    pub binary: PathBuf,
    /// The number of initial nodes.
    pub nodes: u64,
    /// The nodes' `election_ms` setting, or `None` for the server's default.
    pub election_ms: Option<u64>,
    /// Additional lines for the `[cluster]` section of every node's configuration.
    pub cluster: String,
    /// Additional sections for every node's configuration, such as `[snapshots]`.
    pub sections: String,
    /// The CA certificate in PEM format, if `sections` enables TLS.
    pub ca: Option<String>,
    /// How nodes and clients are connected.
    pub wiring: Wiring,
    /// The addresses on which the proxies accept external clients. By default, the proxies listen
    /// on free ports and serve only HTTP.
    pub public: Option<Public>,
    /// Environment variables for each node. In their values, `{node}` is replaced by the node's ID,
    /// and `{dir}` by the directory of the cluster.
    pub environment: Vec<(String, String)>,
    /// The network latency, disk latency and thread counts of the nodes.
    pub infrastructure: Infrastructure,
}

/// The network latency, disk latency and thread counts of the nodes. Unlike faults, these settings
/// apply for the lifetime of the cluster.
#[derive(Clone, Copy, Debug, Default)]
pub struct Infrastructure {
    /// The delay added to each round trip between nodes. Requires [`Wiring::Proxied`].
    pub round_trip: Duration,
    /// The delay added to each fsync. Requires `strace`.
    pub fsync_delay: Duration,
    /// The number of worker threads per node. By default, successive nodes use 2, 1 and 4 threads.
    pub workers: Option<u64>,
}

impl Infrastructure {
    /// Returns the number of worker threads for a node.
    ///
    /// The default varies by node, because single-threaded and multi-threaded nodes run different
    /// code. Both should be tested, regardless of how many cores the host has.
    pub(crate) fn workers_of(&self, id: u64) -> u64 {
        // Node IDs start at 1, so nodes 1, 2 and 3 get 2, 1 and 4 threads.
        self.workers.unwrap_or([4, 2, 1][id as usize % 3])
    }
}

/// How nodes and clients are connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wiring {
    /// Without proxies, so network faults cannot be injected.
    Direct,
    /// Through a proxy for each directed link.
    Proxied {
        /// The number of client processes that get dedicated links, numbered from 1.
        workers: u64,
        /// How many nodes can be added later.
        spares: u64,
    },
}

/// The addresses on which the nodes' proxies accept HTTP and Redis clients.
#[derive(Clone, Debug)]
pub struct Public {
    /// A host name or IP address of this host, or `0.0.0.0` to listen on all addresses.
    pub host: String,
    /// The HTTP port of the first node, or 0 to choose free ports. As in `lockring dev`, each
    /// subsequent node's port is 10 higher, and a node's Redis port is its HTTP port plus 2.
    pub base_port: u16,
}

/// The protocol of a public port.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Protocol {
    Http,
    Redis,
}

impl Public {
    /// Binds the public port of node `id` for the given protocol.
    pub(crate) fn listen(&self, id: u64, protocol: Protocol) -> anyhow::Result<TcpListener> {
        let offset = match protocol {
            Protocol::Http => 0,
            Protocol::Redis => REDIS_PORT_OFFSET,
        };
        let port = match self.base_port {
            0 => 0,
            first => first + NODE_PORT_STRIDE * (u16::try_from(id)? - 1) + offset,
        };
        TcpListener::bind((&*self.host, port)).with_context(|| {
            let host = &self.host;
            format!(
                "cannot listen on {host}:{port}. Is `lockring dev` running? Stop it, or choose \
                 other ports with --base-port"
            )
        })
    }

    /// Returns the address at which clients can reach a listener that is bound to `bound`.
    pub(crate) fn address(&self, bound: SocketAddr) -> String {
        let port = bound.port();
        match self.host.parse::<IpAddr>() {
            // A container publishes its ports on the loopback interface of its host.
            Ok(all) if all.is_unspecified() => format!("127.0.0.1:{port}"),
            Ok(_) => bound.to_string(),
            Err(_) => format!("{}:{port}", self.host),
        }
    }
}

impl Options {
    /// Returns the default settings, which start three directly connected nodes.
    #[must_use]
    pub fn new(binary: impl AsRef<Path>) -> Self {
        Self {
            binary: binary.as_ref().to_owned(),
            nodes: 3,
            election_ms: None,
            cluster: String::new(),
            sections: String::new(),
            ca: None,
            wiring: Wiring::Direct,
            public: None,
            environment: Vec::new(),
            infrastructure: Infrastructure::default(),
        }
    }

    /// Returns the additional configuration sections. If they define access tokens, [`TOKEN`] is
    /// added.
    pub(crate) fn sections(&self) -> String {
        let sections = &self.sections;
        if sections.contains("[[tokens]]") {
            format!(
                "[[tokens]]\nname = \"jepsen-lite\"\nsha256 = \"{TOKEN_SHA256}\"\n\
                 permissions = [\"read\", \"lock\", \"operate\"]\n{sections}"
            )
        } else {
            sections.clone()
        }
    }

    /// A client for the node that listens on this port.
    pub(crate) fn api(&self, port: u16) -> anyhow::Result<Api> {
        match &self.ca {
            None => Ok(Api::new(&format!("http://127.0.0.1:{port}"))),
            Some(pem) => Api::with_ca(&format!("https://127.0.0.1:{port}"), pem),
        }
    }
}
