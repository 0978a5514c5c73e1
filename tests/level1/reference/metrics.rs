//! The page about metrics, generated from the responses of a node and of a cache node.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::time::Duration;

use jepsen_lite::{Cluster, wait_for};
use serde_json::Value;

use crate::support::calls::Caller;
use crate::support::{lockring_command, metrics, with_sections};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Some metrics appear only after a snapshot has replaced a part of the log.
const SNAPSHOTS: &str = "[snapshots]\nevery_entries = 10\n";
/// How often a lock is acquired and released, with a log entry for each. This is enough for several
/// snapshots.
const LEASES: u32 = 100;

pub(super) async fn page() -> String {
    let cluster = with_sections(SNAPSHOTS).await;
    let caller = Caller::of(&cluster);
    let session = caller.open("busy").await;
    for _ in 0..LEASES {
        let lease = caller.acquire(&session, "busy", 0).await;
        caller.release(&lease).await;
    }
    // The metric that counts errors appears only after the first error.
    cluster.api(1).get("/nothing").await.unwrap();
    let node = wait_for("a snapshot", TIMEOUT, async || {
        let metrics = metrics(cluster.api(1).url()).await;
        // This one appears after all others.
        metrics.contains("purged_index").then_some(metrics)
    });
    let node = table(&node.await.unwrap());

    let cache = Cache::start(&cluster);
    let cache = table(&metrics(&cache.metrics_url).await);
    format!("## Nodes\n\n{node}\n## Cache nodes\n\n{cache}")
}

/// A cache node; killed when it is dropped.
struct Cache {
    process: Child,
    metrics_url: String,
}

impl Cache {
    fn start(cluster: &Cluster) -> Self {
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

impl Drop for Cache {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// A table with the name, the labels, the type and the description of each metric.
fn table(metrics: &str) -> String {
    let mut table = "| metric | type | meaning |\n|---|---|---|\n".to_owned();
    for line in metrics.lines() {
        let Some((name, meaning)) = line.strip_prefix("# HELP ").and_then(|l| l.split_once(' '))
        else {
            continue;
        };
        let start = format!("# TYPE {name} ");
        let kind = metrics.lines().find_map(|line| line.strip_prefix(&start));
        let kind = kind.unwrap();
        // In the OpenMetrics format, the samples of a counter end with `_total`.
        let total = match kind {
            "counter" if !name.ends_with("_total") => "_total",
            _ => "",
        };
        let labels = labels(metrics, name);
        let meaning = meaning.trim_end_matches('.');
        table += &format!("| `{name}{total}{labels}` | {kind} | {meaning} |\n");
    }
    table
}

/// The names of the labels, such as `{call}`.
fn labels(metrics: &str, name: &str) -> String {
    let samples = metrics.lines().filter_map(|line| line.strip_prefix(name));
    let mut labels = samples.filter_map(|rest| rest.split_once('{')?.1.split_once('}'));
    let Some((labels, _)) = labels.next() else {
        return String::new();
    };
    let names = labels.split(',').filter_map(|label| label.split_once('='));
    let names = names.map(|(name, _)| name).filter(|name| *name != "le");
    let names: Vec<_> = names.collect();
    if names.is_empty() {
        String::new()
    } else {
        format!("{{{}}}", names.join(", "))
    }
}
