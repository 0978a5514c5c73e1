//! A node that panics while it applies an entry stops, and logs the reason.
//!
//! The panic is a planted bug, so this test requires the `planted` feature.

use std::time::Duration;

use jepsen_lite::Cluster;

use crate::support::calls::Caller;
use crate::support::cluster_options;

#[tokio::test]
async fn panic_in_apply_stops_the_node_and_is_logged() {
    let mut options = cluster_options(3);
    let plant = ("LOCKRING_PLANT".to_owned(), "panic-in-apply".to_owned());
    options.environment.push(plant);
    let mut cluster = Cluster::start(options).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let caller = Caller::of_nodes(&cluster, [leader]);
    let session = caller.open("holder").await;
    let lease = caller.acquire(&session, "db", 0).await;
    // Every node panics when it applies the release, so the release gets no response.
    let releasing = tokio::spawn(async move { caller.try_release(&lease).await });
    let ended = cluster.wait_exit(leader, Duration::from_secs(60)).await;
    releasing.abort();
    assert_eq!(ended.unwrap().code(), Some(1));
    let log = cluster.log_tail(leader);
    assert!(log.contains("applying an entry panicked"), "{log}");
}
