//! The `reclaim` workload, which tests the requests that end the lease of another session.
//!
//! Several clients use the same owner label, like the attempts of a CI job that is run again. They
//! reclaim each other's leases and waits, release leases by owner label, and break or revoke leases
//! that have often ended by then.

use lockring_client::wire::route;
use rand::RngExt;
use serde_json::{Value, json};

use crate::client::{Client, Request, draft};
use crate::history::Event;

/// The number of owner labels that the clients share.
const OWNERS: u64 = 2;
/// The percentage of acquire requests that do not reclaim, and whose leases cannot be reclaimed.
const ORDINARY_PERCENT: u32 = 15;

pub(super) async fn run(mut client: Client) {
    let owner = format!("pipeline {}", client.number % OWNERS);
    let lock = client.random_key();
    let mut round = 0;
    while client.is_running() {
        round += 1;
        let key = format!("reclaim-{:016x}{round:016x}", client.number);
        let body = json!({
            "owner": owner,
            "reclaim": !client.percent_chance(ORDINARY_PERCENT),
            "ttl_ms": client.spec.ttl_ms,
            "wait_ms": if client.percent_chance(50) { 400 } else { 0 },
        });
        let fence = acquire(&mut client, &lock, &key, &body).await;
        client.think().await;

        if client.percent_chance(30) {
            // The request may have been superseded by now, and must then not reclaim.
            client.use_random_node();
            acquire(&mut client, &lock, &key, &body).await;
        }
        if let Some(fence) = fence {
            end_lease(&mut client, &lock, &owner, fence).await;
        }
    }
}

/// Sends an acquire request with the idempotency key `key`. Returns the fencing token, if any.
async fn acquire(client: &mut Client, lock: &str, key: &str, body: &Value) -> Option<u64> {
    let request = Request {
        key: Some(key.to_owned()),
        ..Request::post(route::acquire(lock), body.clone())
    };
    let mut sent = body.clone();
    sent["key"] = json!(key);
    let draft = Event {
        ttl_ms: Some(client.spec.ttl_ms),
        value: Some(sent),
        ..draft("acquire", lock, None)
    };
    client.call(draft, &request, replayed).await.fence()
}

/// Tries to end a lease without its session.
async fn end_lease(client: &mut Client, lock: &str, owner: &str, fence: u64) {
    let (f, path, body) = match client.rng.random_range(0..10) {
        0..3 => (
            "break",
            route::break_now(lock),
            json!({"fence": fence, "reason": "test"}),
        ),
        3 => (
            "revoke",
            route::revoke(lock),
            json!({"fence": fence, "reason": "test", "deadline_ms": 0}),
        ),
        _ => (
            "release-by-owner",
            route::release(lock),
            json!({"owner": owner, "fence": fence}),
        ),
    };
    let draft = Event {
        fence: body["fence"].as_u64(),
        value: Some(body.clone()),
        ..draft(f, lock, None)
    };
    client
        .call(draft, &Request::post(path, body), replayed)
        .await;
}

fn replayed(response: &Value) -> Option<Value> {
    response.get("replayed").cloned()
}
