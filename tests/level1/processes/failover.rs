//! Acknowledged grants survive the failure of the leader.

use std::time::Instant;

use crate::support::calls::Caller;
use crate::support::failover::kill_leader_under_load;
use crate::support::three_nodes;

#[tokio::test]
async fn acknowledged_grants_survive_a_killed_leader() {
    kill_leader_under_load().await;
}

#[tokio::test]
async fn stopped_leader_transfers_leadership_first() {
    let mut cluster = three_nodes().await;
    let leader = cluster.leader().await.unwrap();
    let survivors = Caller::of_nodes(&cluster, cluster.others(leader));
    let session = survivors.open("holder").await;
    let held = survivors.acquire(&session, "held", 0).await;

    let stopped_at = Instant::now();
    let (ended, granted) = tokio::join!(cluster.terminate(leader), async {
        let lease = survivors.acquire(&session, "other", 0).await;
        survivors.release(&lease).await;
        stopped_at.elapsed()
    });
    let ended = ended.unwrap();
    println!("granted {granted:?} after SIGTERM to the leader");
    assert!(ended.success(), "{ended}");
    let log = cluster.log_tail(leader);
    assert!(log.contains("transferred leadership"), "{log}");
    assert_eq!(survivors.held_fence("held").await, Some(held.fence));
}
