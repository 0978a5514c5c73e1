//! Client latency after a fault, or while the cluster is under other heavy load.

use std::time::Duration;

use jepsen_lite::Cluster;
use lockring_client::Client;
use serde_json::Value;
use tokio::process::Command;

use crate::support::cache::values::outlast_a_silent_cluster;
use crate::support::event_streams::{STREAMS, Streams};
use crate::support::failover::{kill_leader_under_load, pause_leader};
use crate::support::storm::{TTL, hold_all};
use crate::support::{lockring_command, three_nodes_with_fast_elections};

/// The longest allowed time without a grant after the leader was killed. The gap is usually less
/// than a second, and must be less than the node's request timeout of 5 s.
const SERVES_AGAIN_WITHIN: Duration = Duration::from_millis(4_500);
/// Less than the node's request timeout of 5 s.
const WRITES_AGAIN_WITHIN: Duration = Duration::from_secs(4);
/// How many times slower the requests of other clients may become, in a debug build.
const SLOWER: f64 = 20.0;
/// The additional delay that scheduling alone can cause.
const NOISE_MS: f64 = 1_000.0;

#[tokio::test]
async fn latency_is_short_after_a_killed_leader() {
    let gap = kill_leader_under_load().await;
    assert!(gap < SERVES_AGAIN_WITHIN, "no grant for {gap:?}");
}

#[tokio::test]
async fn latency_is_short_after_the_leader_was_paused() {
    let first = pause_leader().await;
    assert!(first < WRITES_AGAIN_WITHIN, "{first:?}");
}

/// A stream uses CPU time per second as well as per event. On a loaded host, fewer operations
/// complete per second, so the streams add more to the cost of each operation.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn latency_of_other_clients_hardly_depends_on_streams() {
    let cluster = three_nodes_with_fast_elections().await;
    let leader = cluster.leader().await.unwrap();
    let without_streams = cost(&cluster, leader).await;
    // With streams that deliver all events, each operation may cost up to 4 times as much. Streams
    // that deliver no events must cost much less.
    for (query, factor, delivering) in [("", 4.0, STREAMS), ("?prefix=no-such-lock", 1.6, 0)] {
        let mut streams = Streams::open(&cluster, leader, query).await;
        let limit = without_streams * factor;
        let mut with_streams = cost(&cluster, leader).await;
        for _ in 0..10 {
            // Other processes can slow down the CPU, so repeat the measurement if it is too high.
            if with_streams >= limit {
                with_streams = cost(&cluster, leader).await;
            }
        }
        assert!(
            with_streams < limit,
            "{STREAMS} streams of /v1/events{query}: {with_streams}, without them \
             {without_streams}"
        );
        streams.deliver(delivering).await;
    }
}

/// Returns the leader's CPU time per 1,000 operations of `lockring bench`, in seconds.
async fn cost(cluster: &Cluster, leader: u64) -> f64 {
    let pid = cluster.pid(leader).unwrap();
    let options = format!("--workload distinct --workers 16 --seconds 3 --pids {pid}");
    let report = bench(cluster, &options).await;
    report["server_cpu_s"].as_f64().unwrap()
}

#[tokio::test]
async fn latency_stays_low_while_ten_thousand_leases_expire() {
    let cluster = three_nodes_with_fast_elections().await;
    let before = latency(&cluster, Duration::from_secs(2)).await;
    hold_all(&Client::new(cluster.endpoints()).unwrap()).await;
    let during = latency(&cluster, TTL + Duration::from_secs(2)).await;
    assert!(
        during <= before * SLOWER + NOISE_MS,
        "p99 before: {before} ms, during: {during} ms"
    );
}

/// The 99th percentile of the latency of other clients, in milliseconds. No request may fail.
async fn latency(cluster: &Cluster, time: Duration) -> f64 {
    let options = format!("--workers 8 --seconds {}", time.as_secs());
    bench(cluster, &options).await["p99_ms"].as_f64().unwrap()
}

/// This test depends on latency: a cache node is expected to lose its values if it is delayed for
/// longer than its TTL, or if it rejoins more than 10 s after the first node that rejoins.
#[tokio::test(flavor = "multi_thread")]
async fn latency_of_the_return_lets_all_nodes_keep_their_values() {
    let cluster = three_nodes_with_fast_elections().await;
    outlast_a_silent_cluster(cluster, &["a", "b", "c"]).await;
}

/// The report of `lockring bench` with these options.
async fn bench(cluster: &Cluster, options: &str) -> Value {
    let mut bench = Command::from(lockring_command());
    bench.args(["bench", "--json"]).args(options.split(' '));
    bench.args(["--endpoints", &cluster.endpoints().join(",")]);
    let output = bench.output().await.unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    let report = serde_json::from_slice(&output.stdout).unwrap();
    println!("{report}");
    report
}
