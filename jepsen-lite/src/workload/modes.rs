//! The `modes` workload, which uses shared and exclusive locks, semaphores, atomic acquisition of
//! multiple locks, and two locks that are acquired in random order.

use lockring_client::wire::route;
use rand::RngExt;
use rand::seq::SliceRandom;
use serde_json::{Value, json};

use crate::client::{Client, Outcome, Request, Session, draft};
use crate::history::Event;

/// The read-write lock.
const SHARED_LOCK: &str = "modes/book";
/// The semaphore.
const POOL: &str = "modes/pool";
/// Two locks that clients acquire in random order.
const PAIR: [&str; 2] = ["modes/left", "modes/right"];
/// How long to wait for the read-write lock or the semaphore.
const WAIT_MS: u64 = 400;
/// How long to wait for the first lock of the pair.
const PAIR_FIRST_WAIT_MS: u64 = 300;
/// How long to wait for the second lock of the pair, while holding the first.
const PAIR_SECOND_WAIT_MS: u64 = 1_200;

pub(super) async fn run(mut client: Client) {
    while client.is_running() {
        let ttl = client.spec.ttl_ms;
        let Some(mut session) = client.open(ttl).await else {
            return;
        };
        // The ranges are percentages.
        match client.rng.random_range(0..100) {
            0..35 => use_shared_lock(&mut client, &mut session).await,
            35..55 => use_permits(&mut client, &mut session).await,
            55..75 => acquire_multiple(&mut client, &session).await,
            _ => acquire_pair(&mut client, &mut session).await,
        }
        // Leave some sessions to expire, together with any leases that they still hold.
        if client.percent_chance(85) {
            client.close(&session).await;
        }
        client.think().await;
    }
}

/// Tries to acquire a lock in `mode`, waiting for up to `wait_ms`. Returns the fencing token if the
/// lock was granted.
async fn acquire(
    client: &mut Client,
    session: &Session,
    key: &str,
    mode: Value,
    wait_ms: u64,
) -> Option<u64> {
    let sent = json!({"mode": mode, "wait_ms": wait_ms});
    client.acquire_with(session, key, sent).await.fence()
}

/// Acquires the read-write lock in shared or exclusive mode, reads its holders, and releases it.
async fn use_shared_lock(client: &mut Client, session: &mut Session) {
    let mode = if client.percent_chance(70) {
        "shared"
    } else {
        "exclusive"
    };
    let Some(fence) = acquire(client, session, SHARED_LOCK, json!(mode), WAIT_MS).await else {
        client.holders(SHARED_LOCK).await;
        return;
    };
    client.think().await;
    client.renew(session).await;
    client.holders(SHARED_LOCK).await;
    client.release(session, SHARED_LOCK, fence).await;
}

/// Returns a random mode for the semaphore [`POOL`]. Each request specifies its own total number of
/// permits, so the semaphore's effective capacity varies over time.
fn random_permits_mode(client: &mut Client) -> Value {
    let permits = client.rng.random_range(1..=2);
    let total = client.rng.random_range(2..=5);
    json!({"permits": permits, "of": total})
}

/// Acquires permits of the semaphore, reads its holders, and releases the permits.
async fn use_permits(client: &mut Client, session: &mut Session) {
    let mode = random_permits_mode(client);
    if let Some(fence) = acquire(client, session, POOL, mode, WAIT_MS).await {
        client.holders(POOL).await;
        client.think().await;
        client.renew(session).await;
        client.holders(POOL).await;
        client.release(session, POOL, fence).await;
    }
}

/// Acquires multiple locks atomically, then releases them one at a time.
async fn acquire_multiple(client: &mut Client, session: &Session) {
    let mode = if client.percent_chance(50) {
        "shared"
    } else {
        "exclusive"
    };
    let mut locks = vec![
        json!({"lock": SHARED_LOCK, "mode": mode}),
        json!({"lock": POOL, "mode": random_permits_mode(client)}),
        json!({"lock": PAIR[0], "mode": "exclusive"}),
        json!({"lock": PAIR[1], "mode": "shared"}),
    ];
    locks.shuffle(&mut client.rng);
    locks.truncate(client.rng.random_range(2..=3));

    let sent = json!({"locks": locks});
    let body = json!({"session": session.id, "locks": locks});
    let request = Request::post(route::ACQUIRE.to_owned(), body);
    let draft = Event {
        value: Some(sent),
        ..draft("acquire-all", "", Some(session))
    };

    let outcome = client
        .call(draft, &request, |body| {
            Some(json!({"leases": body["leases"]}))
        })
        .await;
    let leases = match outcome {
        Outcome::Done(response) => response.body["leases"]
            .as_array()
            .cloned()
            .unwrap_or_default(),
        Outcome::Refused(_) | Outcome::Unavailable => Vec::new(),
    };

    // Read the locks even if the request failed, in order to detect partial grants.
    for lock in &locks {
        client
            .holders(lock["lock"].as_str().unwrap_or_default())
            .await;
    }

    client.think().await;
    for lease in leases {
        if let (Some(lock), Some(fence)) = (lease["lock"].as_str(), lease["fence"].as_u64()) {
            client.release(session, lock, fence).await;
        }
    }
}

/// Acquires two locks, one at a time and in random order. Two clients that choose opposite orders
/// can deadlock until one of their requests times out.
async fn acquire_pair(client: &mut Client, session: &mut Session) {
    let mut order = PAIR;
    order.shuffle(&mut client.rng);
    let Some(first) = acquire(
        client,
        session,
        order[0],
        json!("exclusive"),
        PAIR_FIRST_WAIT_MS,
    )
    .await
    else {
        return;
    };
    client.renew(session).await;
    let second = acquire(
        client,
        session,
        order[1],
        json!("exclusive"),
        PAIR_SECOND_WAIT_MS,
    )
    .await;
    if let Some(second) = second {
        client.think().await;
        client.release(session, order[1], second).await;
    }
    client.release(session, order[0], first).await;
}
