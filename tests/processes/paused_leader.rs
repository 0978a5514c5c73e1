//! Leaders that cannot commit: one is paused, the other has lost its majority.

use std::time::{Duration, Instant};

use serde_json::json;
use tokio::task::JoinSet;

use crate::calls::Caller;
use crate::three_nodes;

/// Less than the 5 s after which a node gives up a request.
const WRITES_AGAIN_WITHIN: Duration = Duration::from_secs(4);

#[tokio::test]
async fn writes_continue_after_the_leader_was_paused() {
    pause_leader().await;
}

#[tokio::test]
async fn latency_is_short_after_the_leader_was_paused() {
    let first = pause_leader().await;
    assert!(first < WRITES_AGAIN_WITHIN, "{first:?}");
}

/// Pauses the leader until all writers at the other nodes have written again. Returns the time from
/// the pause to the first of these writes.
async fn pause_leader() -> Duration {
    let mut cluster = three_nodes().await;
    let leader = cluster.leader().await.unwrap();
    let mut writers = JoinSet::new();
    let paused_at = Instant::now() + Duration::from_secs(2);
    for id in cluster.others(leader) {
        for nth in 0..5 {
            let writer = Caller::of_nodes(&cluster, [id]);
            writers.spawn(async move {
                let session = writer.open("writer").await;
                let lock = format!("{id}-{nth}");
                loop {
                    let lease = writer.acquire(&session, &lock, 0).await;
                    writer.release(&lease).await;
                    // A write that ends sooner may have been committed before the pause.
                    if paused_at.elapsed() > Duration::from_millis(100) {
                        return paused_at.elapsed();
                    }
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            });
        }
    }
    tokio::time::sleep(paused_at - Instant::now()).await;
    cluster.pause(leader).unwrap();
    let first = writers.join_next().await.unwrap().unwrap();
    writers.join_all().await;
    println!("first write {first:?} after the leader was paused");
    first
}

#[tokio::test]
async fn leader_without_a_majority_stops_on_sigterm() {
    let mut cluster = three_nodes().await;
    let leader = cluster.leader().await.unwrap();
    let caller = Caller::of_nodes(&cluster, [leader]);
    // Without a majority, neither the expiry of this session nor the write below can be committed.
    let short = json!({"ttl_ms": 1_000});
    let opened = caller.post("/v1/sessions", "short", short).await;
    opened.expect(201).unwrap();
    for id in cluster.others(leader) {
        cluster.kill(id).unwrap();
    }
    let api = cluster.api(leader);
    let write = tokio::spawn(async move {
        let _ = api.post("/v1/sessions", json!({})).await;
    });
    // Meanwhile, the session becomes due to expire.
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    let started = Instant::now();
    cluster.terminate(leader).await.unwrap();
    println!("ended {:?} after SIGTERM", started.elapsed());
    write.await.unwrap();
}
