//! A thousand open event streams receive their events while other clients acquire locks.

use crate::support::calls::Caller;
use crate::support::event_streams::{STREAMS, Streams};
use crate::support::one_node;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousand_streams_deliver_while_locks_are_granted() {
    let cluster = one_node().await;
    let leader = cluster.leader().await.unwrap();
    let mut streams = Streams::open(&cluster, leader, "").await;
    let caller = Caller::of(&cluster);
    let session = caller.open("holder").await;
    for _ in 0..20 {
        caller
            .release(&caller.acquire(&session, "a", 0).await)
            .await;
    }
    streams.deliver(STREAMS).await;
}
