//! Ten thousand leases expire together, while other clients continue.

use std::time::Duration;

use jepsen_lite::{WaitProgress, wait_with_progress};
use lockring_client::Client;
use lockring_client::wire::LocksQuery;

use crate::support::calls::Caller;
use crate::support::one_node;
use crate::support::storm::hold_all;

/// The test fails if no lease expires for this long.
const STALLED_MAX: Duration = Duration::from_secs(60);

#[tokio::test]
async fn ten_thousand_leases_expire_while_other_clients_continue() {
    let cluster = one_node().await;
    let client = Client::new(cluster.endpoints()).unwrap();
    let other = Caller::of(&cluster);
    let session = other.open("other").await;
    hold_all(&client).await;
    let gone = async || {
        other
            .release(&other.acquire(&session, "other", 0).await)
            .await;
        let locks = client.list_locks(&LocksQuery::default()).await.ok()?.locks;
        Some(match locks.into_iter().next() {
            None => WaitProgress::Done(()),
            Some(first) => WaitProgress::At(first.lock),
        })
    };
    let waited = wait_with_progress("the end of all leases", STALLED_MAX, gone);
    waited.await.unwrap();
}
