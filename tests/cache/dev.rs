//! `lockring dev --cache 3`, as described in `cache/README.md`.

use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};

use jepsen_lite::{Api, own_ports};
use lockring_client::Client;
use lockring_client::wire::SessionsQuery;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::node::settled;

/// A cluster of three nodes with three cache nodes. It is stopped on drop.
pub(crate) struct Dev {
    process: Child,
    /// The line that `lockring dev --json` prints when all nodes are ready.
    pub(crate) ready: Value,
}

/// Finds a base port for which all ports of the cluster are free. It differs from the default,
/// which may be in use for development.
fn base_port() -> u16 {
    let bases = own_ports().step_by(100);
    let start = std::process::id() as usize % bases.len();
    let free = |base: &u16| {
        // Each node has a block of 10 ports, and uses up to 3 of them.
        let mut ports = (0..6).flat_map(|nth| (0..3).map(move |port| 10 * nth + port));
        ports.all(|port| TcpListener::bind(("127.0.0.1", base + port)).is_ok())
    };
    bases
        .clone()
        .skip(start)
        .chain(bases)
        .find(free)
        .expect("enough free ports")
}

impl Dev {
    /// Starts the cluster, with sessions that do not expire on a slow machine.
    fn start() -> Self {
        let mut process = Command::new(env!("CARGO_BIN_EXE_lockring"))
            .env("LOCKRING_CACHE_TTL", "1h")
            .args([
                "dev",
                "--cache",
                "3",
                "--ephemeral",
                "--json",
                "--base-port",
            ])
            .arg(base_port().to_string())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = String::new();
        let stdout = process.stdout.take().unwrap();
        BufReader::new(stdout).read_line(&mut line).unwrap();
        let ready = serde_json::from_str(&line).unwrap_or_else(|error| panic!("{line:?}: {error}"));
        Self { process, ready }
    }

    /// Starts the cluster, and waits until no slots are moving. On a slow machine, a command can
    /// fail while its slot moves.
    pub(crate) async fn settled() -> Self {
        let dev = Self::start();
        let api = Api::new(dev.ready["nodes"][0]["api"].as_str().unwrap());
        settled(&api, &["cache-1", "cache-2", "cache-3"]).await;
        dev
    }

    /// `HOST:PORT` of each cache node.
    pub(crate) fn addresses(&self) -> Vec<String> {
        let nodes = self.ready["cache"].as_array().unwrap().iter();
        nodes
            .map(|node| node["address"].as_str().unwrap().to_owned())
            .collect()
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        let pid = Pid::from_child(&self.process);
        // The process may have ended already.
        let _ = kill_process(pid, Signal::TERM);
        let _ = self.process.wait();
    }
}

#[test]
fn the_ready_line_has_the_addresses_of_the_cache_nodes() {
    let dev = Dev::start();
    let caches = dev.ready["cache"].as_array().unwrap();
    assert_eq!(caches.len(), 3);
    for (cache, nth) in caches.iter().zip(1..) {
        let mut fields: Vec<_> = cache.as_object().unwrap().keys().cloned().collect();
        fields.sort();
        assert_eq!(fields, ["address", "member", "pid"]);
        assert_eq!(cache["member"], format!("cache-{nth}"));
    }
}

#[tokio::test]
async fn cache_nodes_use_the_ttl_from_the_environment() {
    let dev = Dev::start();
    let api = dev.ready["nodes"][0]["api"].as_str().unwrap();
    let (client, all) = (Client::new([api]).unwrap(), SessionsQuery::default());
    let sessions = client.list_sessions(&all).await.unwrap().sessions;
    let ttls: Vec<_> = sessions.iter().map(|session| session.ttl_ms).collect();
    assert_eq!(ttls, [Some(3_600_000); 3], "{sessions:?}");
}
