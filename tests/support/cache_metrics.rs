//! A cache node for tests of the metrics.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};

use jepsen_lite::Cluster;
use serde_json::Value;

use super::lockring_command;

/// A cache node that serves metrics. It is killed on drop.
pub(crate) struct CacheWithMetrics {
    process: Child,
    pub(crate) metrics_url: String,
}

impl CacheWithMetrics {
    pub(crate) fn start(cluster: &Cluster) -> Self {
        let mut command = lockring_command();
        command.args(["cache", "--json", "--member", "a", "--ttl", "1h"]);
        for option in ["--listen", "--metrics"] {
            command.args([option, "127.0.0.1:0"]);
        }
        command.env("LOCKRING_ENDPOINTS", cluster.endpoints().join(","));
        let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        let output = process.stdout.take().unwrap();
        BufReader::new(output).read_line(&mut line).unwrap();
        let ready: Value = serde_json::from_str(&line).unwrap();
        let metrics_url = format!("http://{}", ready["metrics"].as_str().unwrap());
        Self {
            process,
            metrics_url,
        }
    }
}

impl Drop for CacheWithMetrics {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
