//! The `lock` workload, in which clients acquire, hold, release and misuse locks.
//!
//! Most rounds behave like a correct application. The remaining rounds behave like a buggy or
//! paused application: they release with a stale fencing token, release another session's lease, or
//! renew and release after the session has ended. The API defines the response in each of these
//! cases.

use std::time::Duration;

use lockring_client::wire::ErrorCode;
use rand::RngExt;

use crate::client::{Client, Outcome, Session};

pub(super) async fn run(mut client: Client) {
    // One of the three clients in each worker only reads, from random nodes, in order to detect
    // stale reads from a partitioned node. The other clients rarely read from such a node, because
    // they start with an acquire request, which fails on that node.
    if client.number % 3 == 2 {
        return run_reader(client).await;
    }

    while client.is_running() {
        let ttl = client.spec.ttl_ms;
        let Some(mut session) = client.open(ttl).await else {
            return;
        };

        let mut last_fence = None;
        while client.is_running() {
            let key = client.random_key();
            let wait_ms = if client.percent_chance(30) { 400 } else { 0 };
            match client.acquire(&session, &key, wait_ms).await {
                Outcome::Done(response) => {
                    let Some(fence) = response.fence else { break };
                    if !hold_and_release(&mut client, &mut session, &key, fence, last_fence).await {
                        break;
                    }
                    last_fence = Some(fence);
                }
                Outcome::Refused(ErrorCode::SessionGone) => break,
                Outcome::Refused(_) => {
                    client.holders(&key).await;
                }
                // The session may now hold the lock with an unknown fencing token, so abandon the
                // session and let it expire.
                Outcome::Unavailable => break,
            }

            client.think().await;
            if !client.keep_alive(&mut session).await {
                break;
            }
        }
    }
}

async fn run_reader(mut client: Client) {
    while client.is_running() {
        let key = client.random_key();
        client.use_random_node();
        client.holders(&key).await;
        client.think_briefly(4).await;
    }
}

/// Holds a lease for a while and then releases it. Returns whether the session can still be used.
///
/// `last_fence` is the fencing token of the previous lease, which serves as a stale token.
async fn hold_and_release(
    client: &mut Client,
    session: &mut Session,
    key: &str,
    fence: u64,
    last_fence: Option<u64>,
) -> bool {
    for _ in 0..client.rng.random_range(0..3) {
        client.think().await;
        if !client.keep_alive(session).await {
            return false;
        }
        match client.rng.random_range(0..2) {
            0 => client.check(key, fence).await,
            _ => client.holders(key).await,
        };
    }

    // Misuse the lease in some rounds. The ranges are percentages.
    match client.rng.random_range(0..100) {
        0..5 => {
            hold_past_ttl(client, session, key, fence).await;
            return false;
        }
        5..17 => {
            let stale = last_fence.unwrap_or(fence - 1);
            client.release(session, key, stale).await;
        }
        17..35 => {
            let was_sent = release_by_other_session(client, key, fence).await;
            if !was_sent {
                return false;
            }
        }
        _ => {}
    }

    if !client.release(session, key, fence).await.is_done() {
        return false;
    }

    if client.percent_chance(20) {
        client.check(key, fence).await;
    }
    if client.percent_chance(5) {
        // Verify that a closed session cannot be renewed.
        client.close(session).await;
        client.renew(session).await;
        return false;
    }

    true
}

/// Sends nothing for longer than the TTL, then continues as if the session were still alive.
async fn hold_past_ttl(client: &mut Client, session: &mut Session, key: &str, fence: u64) {
    let ttl = Duration::from_millis(client.spec.ttl_ms);
    client.sleep(ttl + ttl / 4).await;
    let gone = matches!(
        client.renew(session).await,
        Outcome::Refused(ErrorCode::SessionGone)
    );
    client.release(session, key, fence).await;
    client.check(key, fence).await;
    if gone {
        // Renew again to verify that an ended session does not become valid again.
        client.renew(session).await;
    }
}

/// Tries to release the lease with the correct fencing token, but from a different session. Returns
/// `false` if that session could not be opened.
async fn release_by_other_session(client: &mut Client, key: &str, fence: u64) -> bool {
    let ttl = client.spec.ttl_ms;
    let Some(other) = client.open(ttl).await else {
        return false;
    };
    client.release(&other, key, fence).await;
    client.close(&other).await;
    true
}
