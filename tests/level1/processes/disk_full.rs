//! A node with a full disk stops, and the others continue.

use std::time::Duration;

use crate::support::calls::Caller;
use crate::support::three_nodes;

#[tokio::test]
async fn leader_with_a_full_disk_stops_and_the_others_continue() {
    let mut cluster = three_nodes().await;
    let leader = cluster.leader().await.unwrap();
    let survivors = Caller::of_nodes(&cluster, cluster.others(leader));
    let session = survivors.open("holder").await;
    let before = survivors.acquire(&session, "before", 0).await;

    cluster.fill_disk(leader).unwrap();
    let during = survivors.acquire(&session, "during", 0).await;
    let ended = cluster
        .wait_exit(leader, Duration::from_secs(60))
        .await
        .unwrap();
    assert_eq!(ended.code(), Some(1), "{ended}");
    let log = cluster.log_tail(leader);
    let errors: Vec<_> = log.lines().filter(|line| line.contains("ERROR")).collect();
    assert_eq!(errors.len(), 1, "the log must have one ERROR line: {log}");
    assert!(during.fence > before.fence);
    assert_eq!(survivors.held_fence("before").await, Some(before.fence));

    // After space was freed, the node catches up.
    cluster.restart(leader).unwrap();
    cluster.wait_ready(leader).await.unwrap();
    let seen = Caller::of_nodes(&cluster, [leader])
        .held_fence("during")
        .await;
    assert_eq!(seen, Some(during.fence));
}
