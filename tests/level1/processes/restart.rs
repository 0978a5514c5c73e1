//! All nodes are killed together, or restarted one at a time.

use serde_json::Value;

use crate::support::calls::{Caller, LONG_MS};
use crate::support::{three_nodes, three_nodes_with_fast_elections};

#[tokio::test]
async fn acknowledged_grants_survive_a_crash_of_all_nodes() {
    let mut cluster = three_nodes_with_fast_elections().await;
    let caller = Caller::of(&cluster);
    let session = caller.open("holder").await;
    let mut leases = Vec::new();
    for nth in 0..20 {
        leases.push(caller.acquire(&session, &format!("lock-{nth}"), 0).await);
    }
    let released = leases.pop().unwrap();
    caller.release(&released).await;
    let other = caller.open("waiter").await;
    let waiting = tokio::spawn({
        let caller = caller.clone();
        async move { caller.acquire(&other, "lock-0", LONG_MS).await }
    });
    caller.wait_queued("lock-0", 1).await;

    for id in cluster.ids() {
        cluster.kill(id).unwrap();
    }
    for id in cluster.ids() {
        cluster.restart(id).unwrap();
    }
    cluster.wait_all_ready().await.unwrap();

    for lease in &leases {
        assert_eq!(caller.held_fence(&lease.lock).await, Some(lease.fence));
    }
    assert_eq!(
        caller.lock(&released.lock).await["state"],
        Value::from("free")
    );
    // The waiter has kept its position.
    caller.wait_queued("lock-0", 1).await;
    caller.release(&leases[0]).await;
    let granted = waiting.await.unwrap();
    // The released lease was the last grant before the crash.
    assert!(
        granted.fence > released.fence,
        "{granted:?} after {released:?}"
    );
}

#[tokio::test]
async fn held_lock_survives_the_restart_of_each_node() {
    let mut cluster = three_nodes().await;
    let caller = Caller::of(&cluster);
    let session = caller.open("holder").await;
    for id in cluster.ids() {
        let lease = caller.acquire(&session, "rolling", 0).await;
        let ended = cluster.terminate(id).await.unwrap();
        assert!(ended.success(), "{ended}");
        assert_eq!(caller.held_fence("rolling").await, Some(lease.fence));
        caller.release(&lease).await;
        cluster.restart(id).unwrap();
        cluster.wait_ready(id).await.unwrap();
    }
}
