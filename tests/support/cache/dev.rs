//! Runs `lockring dev --cache 3`.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};

use jepsen_lite::Api;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::settled;
use crate::support::lockring_command;

/// A three-node cluster with three cache nodes. Dropping this value stops the cluster.
pub(crate) struct Dev {
    process: Child,
    /// The line that `lockring dev --json` prints when all nodes are ready.
    pub(crate) ready: Value,
}

impl Dev {
    /// Starts the cluster with a TTL that is long enough that no cache node's session expires on a
    /// loaded host.
    pub(crate) fn start() -> Self {
        let mut process = lockring_command()
            .env("LOCKRING_CACHE_TTL", "1h")
            .env("LOCKRING_WORKERS", "1")
            // The user's shell may set this variable for a different cluster, so `dev` must ignore
            // it.
            .env("LOCKRING_CACERT", "/nonexistent/ca.pem")
            .args(["dev", "--cache", "3", "--ephemeral", "--json"])
            .args(["--base-port", "0"])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = String::new();
        let stdout = process.stdout.take().unwrap();
        BufReader::new(stdout).read_line(&mut line).unwrap();
        let ready = serde_json::from_str(&line).unwrap_or_else(|error| panic!("{line:?}: {error}"));
        Self { process, ready }
    }

    /// Starts the cluster, and waits until no slots are migrating. On a loaded host, a command can
    /// fail while its slot is migrating.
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
        // The process may have exited already.
        let _ = kill_process(pid, Signal::TERM);
        let _ = self.process.wait();
    }
}
