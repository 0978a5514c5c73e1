//! A node needs entries that are no longer in the log.

use crate::support::calls::Caller;
use crate::support::three_nodes_with;

#[tokio::test]
async fn node_that_needs_deleted_entries_catches_up_by_snapshot() {
    let small = "[snapshots]\nevery_entries = 60\n";
    let mut cluster = three_nodes_with(small).await;
    let leader = cluster.leader().await.unwrap();
    let stopped = cluster.others(leader)[0];
    let caller = Caller::of_nodes(&cluster, cluster.others(stopped));
    let session = caller.open("holder").await;
    let old = caller.acquire(&session, "old", 0).await;

    cluster.kill(stopped).unwrap();
    for _ in 0..200 {
        let lease = caller.acquire(&session, "busy", 0).await;
        caller.release(&lease).await;
    }
    let new = caller.acquire(&session, "new", 0).await;
    cluster.restart(stopped).unwrap();
    cluster.wait_ready(stopped).await.unwrap();

    // Check the logs of both other nodes, in case the leader has changed.
    let mut others = cluster.others(stopped).into_iter();
    let sent = others.any(|node| cluster.log_tail(node).contains("sending snapshot"));
    assert!(sent, "the node did not need a snapshot");
    // Stale reads show the node's own state.
    for lease in [&old, &new] {
        let path = format!("/v1/locks/{}?consistency=stale", lease.lock);
        let seen = cluster.api(stopped).get(&path).await.unwrap();
        let seen = seen.expect(200).unwrap();
        assert_eq!(seen["holders"][0]["fence"].as_u64(), Some(lease.fence));
    }
    // The node also votes: it is needed for a majority once the leader has been killed.
    cluster.kill(leader).unwrap();
    let survivors = Caller::of_nodes(&cluster, cluster.others(leader));
    survivors.release(&new).await;
    assert_eq!(survivors.held_fence("old").await, Some(old.fence));
}
