//! How long Redis lock libraries are unable to acquire locks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::sleep;

use crate::support::libraries::{
    Contest, DELAY, Hold, LIBRARIES, Library, Route, contend, redisson,
};
use crate::support::redis::Nodes;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn latency_of_all_libraries_is_short_while_leaders_are_killed() {
    let all = LIBRARIES.iter();
    let working: Vec<_> = all
        .filter(|library| library.name != "portalocker")
        .collect();
    let holds = contend(Route::Sentinel, &working, 33, 12).await;
    let gaps = longest_gaps(&holds);
    println!("longest times without a lock: {gaps:?}");
    assert_eq!(gaps.len(), working.len(), "{gaps:?}");
    let is_short = |(library, gap): (&&str, &Duration)| *gap < gap_max(library);
    assert!(gaps.iter().all(is_short), "{gaps:?}");
}

/// A lock is stranded if its release or the reply to its acquire was lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn latency_of_a_rolling_restart_is_short_and_no_lock_is_stranded() {
    let is_tested = |it: &&Library| it.is_usual && it.client != "phpredis";
    let libraries: Vec<_> = LIBRARIES.iter().filter(is_tested).collect();
    let mut nodes = Nodes::optimized(DELAY).await;
    let mut contest = Contest::start(&nodes, Route::Sentinel, &libraries, 16, true);
    contest.next_holds(|_| true, 0).await;

    for _ in 0..2 {
        for id in [1, 2, 3] {
            nodes.cluster.terminate(id).await.unwrap();
            nodes.cluster.restart(id).unwrap();
            nodes.cluster.wait_ready(id).await.unwrap();
            let after = contest.holds.lock().len();
            contest.next_holds(|_| true, after).await;
        }
    }

    let mut client = nodes.connect(1).await;
    let mut held = async || -> BTreeSet<String> {
        let mut keys = redis::cmd("KEYS");
        let all: Vec<String> = keys.arg("*own*").query_async(&mut client).await.unwrap();
        // These keys are not locks, but markers with which Redisson records its releases.
        let locks = all.into_iter().filter(|key| !key.contains("unlock_latch"));
        locks.collect()
    };
    let before = held().await;
    sleep(Duration::from_secs(3)).await;
    assert_eq!(&before & &held().await, BTreeSet::new());

    let holds = contest.holds.lock().clone();
    let gaps = longest_gaps(&holds);
    println!("longest times without a lock: {gaps:?}");
    for (library, gap) in gaps {
        // Allow one second plus the library's own delay. Redisson can wait for its 3 s timeout.
        let ms_max = if library == "redisson" { 4_200 } else { 1_200 };
        assert!(gap.as_millis() < ms_max, "{library}");
    }
}

/// Regression test: redis-py kept retrying only the dead node. The other tests do not detect this,
/// because they restart that node quickly.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn latency_after_the_death_of_the_leader_is_short() {
    let is_tested = |it: &&Library| it.is_usual && it.client != "phpredis";
    let libraries: Vec<_> = LIBRARIES.iter().filter(is_tested).collect();
    let mut nodes = Nodes::apart_with_fast_elections(DELAY).await;
    let mut contest = Contest::start(&nodes, Route::Sentinel, &libraries, 16, true);
    contest.next_holds(|_| true, 0).await;
    let leader = nodes.cluster.leader().await.unwrap();
    nodes.cluster.kill(leader).unwrap();
    sleep(Duration::from_millis(500)).await;
    let after = contest.holds.lock().len();
    contest.next_holds(|_| true, after).await;
    let holds = contest.holds.lock().clone();
    let gaps = longest_gaps(&holds);
    println!("longest times without a lock: {gaps:?}");
    assert!(gaps.iter().all(|(library, gap)| *gap < gap_max(library)));
}

#[tokio::test]
async fn latency_of_redisson_lets_its_watchdog_keep_all_locks() {
    for scenario in ["queue", "watchdog-sentinel", "watchdog-balanced"] {
        let nodes = Nodes::optimized(DELAY).await;
        let status = redisson(&nodes, scenario).status().await;
        assert!(status.unwrap().success(), "{scenario}");
    }
    // This run only prints its result, because Redisson's default settings can lose locks behind a
    // load balancer. See docs/guides/redis-libraries.md.
    let nodes = Nodes::optimized(DELAY).await;
    println!("{:?}", redisson(&nodes, "watchdog-defaults").status().await);
}

/// Returns each library's longest gap between holds of uncontended locks. Each of these locks has a
/// different name, so a failed release does not affect the result.
fn longest_gaps(holds: &[Hold]) -> BTreeMap<&str, Duration> {
    let mut alone: Vec<&Hold> = holds.iter().filter(|hold| hold.is_alone()).collect();
    alone.sort_by_key(|hold| (&hold.library, hold.from));
    let mut gaps = BTreeMap::new();
    for pair in alone.windows(2) {
        if pair[0].library == pair[1].library {
            let gap = Duration::from_nanos(pair[1].from.saturating_sub(pair[0].to));
            let longest = gaps.entry(pair[0].library.as_str()).or_default();
            *longest = gap.max(*longest);
        }
    }
    gaps
}

/// The longest allowed gap between holds of uncontended locks. It covers the election of a new
/// leader, and the time that the library needs to find that leader.
fn gap_max(library: &str) -> Duration {
    Duration::from_secs(match library {
        // Redisson waits up to 3 s for a reply that was lost.
        "redisson" => 6,
        // This library knows only one node, and waits until that node has restarted.
        "simple-redis-mutex" => 6,
        _ => 3,
    })
}
