//! Generates the metrics reference page from the responses of a node and of a cache node.

use std::time::Duration;

use jepsen_lite::wait_for;

use crate::support::cache_metrics::CacheWithMetrics;
use crate::support::calls::Caller;
use crate::support::{metrics, three_nodes_with};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Some metrics appear only after a snapshot has replaced a part of the log.
const SNAPSHOTS: &str = "[snapshots]\nevery_entries = 10\n";
/// How many times a lock is acquired and released. Each operation writes a log entry, so this is
/// enough for several snapshots.
const LEASES: u32 = 100;

/// The sections for the metrics of a node: a title, and the prefixes of the metric names that the
/// section lists, without `lockring_`.
const SECTIONS: &[(&str, &str)] = &[
    (
        "Health and resource usage",
        "ready resident_memory disk_free connections certificate history_up log_dropped \
         invariant diverged",
    ),
    (
        "Request latency and errors",
        "http_ redis_ slow_poll proposals",
    ),
    (
        "Locks, sessions and rings",
        "sessions lock delayed_locks leases waiters local_waiters stalled_members stored_",
    ),
    (
        "Raft, disk latency and network latency",
        "members term is_leader revision last_log committed applied snapshot purged \
         feature_level clock_ disk_stalled wal_ peer_",
    ),
    ("Usage and quotas per access token", "token_"),
];

pub(super) async fn page() -> String {
    let cluster = three_nodes_with(SNAPSHOTS).await;
    let caller = Caller::of(&cluster);
    let session = caller.open("busy").await;
    for _ in 0..LEASES {
        let lease = caller.acquire(&session, "busy", 0).await;
        caller.release(&lease).await;
    }
    let node = wait_for("a snapshot", TIMEOUT, async || {
        let metrics = metrics(cluster.api(1).url()).await;
        // `purged_index` is the last metric to appear.
        metrics.contains("purged_index").then_some(metrics)
    });
    let node = sections(&node.await.unwrap());

    let cache = CacheWithMetrics::start(&cluster);
    let cache = table(&metrics(&cache.metrics_url).await, |_| true);
    format!("## Node metrics\n\n{node}## Cache node metrics\n\n{cache}")
}

/// The metrics of a node, with one table for each of the [`SECTIONS`].
fn sections(metrics: &str) -> String {
    let mut page = String::new();
    for (title, _) in SECTIONS {
        let table = table(metrics, |name| section_of(name) == *title);
        page += &format!("### {title}\n\n{table}\n");
    }
    page
}

/// The title of the section that lists a metric of a node.
fn section_of(name: &str) -> &'static str {
    let name = name.trim_start_matches("lockring_");
    for &(title, prefixes) in SECTIONS {
        if prefixes.split(' ').any(|prefix| name.starts_with(prefix)) {
            return title;
        }
    }
    panic!("add the metric {name} to SECTIONS");
}

/// A table with the name, the labels, the type and the description of each listed metric.
fn table(metrics: &str, is_listed: impl Fn(&str) -> bool) -> String {
    let mut table = "| Metric | Type | Description |\n|---|---|---|\n".to_owned();
    for line in metrics.lines() {
        let Some((name, meaning)) = line.strip_prefix("# HELP ").and_then(|l| l.split_once(' '))
        else {
            continue;
        };
        if !is_listed(name) {
            continue;
        }
        let start = format!("# TYPE {name} ");
        let kind = metrics.lines().find_map(|line| line.strip_prefix(&start));
        let kind = kind.unwrap();
        let labels = labels(metrics, name);
        let meaning = meaning.trim_end_matches('.');
        table += &format!("| `{name}{labels}` | {kind} | {meaning} |\n");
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
