//! Leaders that cannot commit: one is paused, the other has lost its majority.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::calls::Caller;
use crate::support::failover::pause_leader;
use crate::support::three_nodes;

#[tokio::test]
async fn writes_continue_after_the_leader_was_paused() {
    pause_leader().await;
}

#[tokio::test]
async fn leader_without_a_majority_stops_on_sigterm() {
    let mut cluster = three_nodes().await;
    let leader = cluster.leader().await.unwrap();
    let caller = Caller::of_nodes(&cluster, [leader]);
    // Without a majority, neither the expiry of this session nor the write below can be committed.
    let short = json!({"ttl_ms": 1_000});
    let opened = caller
        .post("/v1/sessions", &crate::support::calls::fresh_key(), short)
        .await;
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
