//! The `queue` workload, in which clients wait in lock queues and some of their sessions expire
//! while waiting.
//!
//! The order of two waiters is known if a read showed the first waiter in the queue before the
//! second waiter sent its request. Every client therefore reads the queue before it requests the
//! lock.

use std::collections::HashMap;
use std::time::Duration;

use lockring_client::wire::route;
use serde_json::json;

use crate::checker::linearizability::rows;
use crate::checker::rule::{Findings, Rule};
use crate::client::{Client, Request, Session, draft};
use crate::history::{Call, History};

/// The TTL of the sessions that are meant to expire. All other sessions have a longer TTL.
const SHORT_TTL_MS: u64 = 700;
/// The minimum TTL of the other sessions, which is long enough to reach the front of the queue.
const LONG_TTL_MS: u64 = 15_000;
/// A wait time that outlasts [`SHORT_TTL_MS`].
const WAIT_PAST_TTL_MS: u64 = 3_000;

pub(super) async fn run(mut client: Client) {
    while client.is_running() {
        let key = client.random_key();
        let should_expire = client.percent_chance(30);
        let ttl = if should_expire {
            SHORT_TTL_MS
        } else {
            LONG_TTL_MS.max(client.spec.ttl_ms)
        };
        let Some(mut session) = client.open(ttl).await else {
            return;
        };
        client.holders(&key).await;

        if should_expire && client.percent_chance(50) {
            expire_together(&mut client, &session).await;
            continue;
        }
        if should_expire {
            expire_while_waiting(&mut client, &mut session, &key).await;
            continue;
        }

        let wait_ms = if client.percent_chance(20) {
            300
        } else {
            8_000
        };
        if let Some(fence) = client.acquire(&session, &key, wait_ms).await.fence() {
            client.holders(&key).await;
            client.think().await;
            client.release(&session, &key, fence).await;
        }

        client.holders(&key).await;
        client.close(&session).await;
        client.think().await;
    }
}

/// Waits in a queue for longer than the session's TTL. If the session expires while waiting, the
/// call must fail and the lock must never be granted to that session.
async fn expire_while_waiting(client: &mut Client, session: &mut Session, key: &str) {
    if let Some(fence) = client.acquire(session, key, WAIT_PAST_TTL_MS).await.fence() {
        client.release(session, key, fence).await;
    }
    // Sleep past the TTL, so that the renewal records the expiry in the history.
    client.sleep(Duration::from_millis(1_000)).await;
    client.renew(session).await;
    for _ in 0..2 {
        client.holders(key).await;
        client.think().await;
    }
}

/// Makes the sessions of a holder and a waiter expire at the same time, by renewing both in one
/// request. The lock must not be granted to the expiring waiter.
async fn expire_together(client: &mut Client, holder: &Session) {
    let key = format!("queue/expire-together-{}", client.number);
    let Some(waiter) = client.open(SHORT_TTL_MS).await else {
        return;
    };
    if client.acquire(holder, &key, 0).await.is_done() {
        let body = json!({"sessions": [holder.id, waiter.id]});
        let request = Request::post(route::SESSIONS_RENEW.to_owned(), body);
        // Use a function name other than `renew`, so that the checkers do not treat the call as a
        // renewal. Even a successful response can report that one of the sessions has ended.
        let draft = draft("renew-both", "", None);
        client.call(draft, &request, |_| None).await;
        client.acquire(&waiter, &key, WAIT_PAST_TTL_MS).await;
    }
    client.holders(&key).await;
}

const PROMISE: &str =
    "waiters acquire the lock in the order in which they joined the queue, even after failovers";

pub(super) const RULE: Rule = Rule {
    name: "fifo-fairness",
    promises: &[PROMISE],
    check,
};

/// Checks that no request overtakes a waiter that was already queued when the request was sent.
/// Fencing tokens show the order of the grants.
fn check(history: &History, findings: &mut Findings) {
    let calls = history.calls();

    // For each lock and session, the earliest read that showed the session in the lock's queue.
    let mut seen: HashMap<(&str, &str), &Call> = HashMap::new();
    for read in calls
        .iter()
        .filter(|call| call.f == "holders" && call.is_ok())
    {
        for row in rows(read, "queue") {
            let session = row["session"].as_str().unwrap_or_default();
            let first = seen.entry((read.key(), session)).or_insert(read);
            if read.stop < first.stop {
                *first = read;
            }
        }
    }

    let mut granted: HashMap<&str, Vec<&Call>> = HashMap::new();
    for call in calls
        .iter()
        .filter(|call| call.f == "acquire" && call.is_ok())
    {
        granted.entry(call.key()).or_default().push(call);
    }

    for (key, grants) in granted {
        for first in &grants {
            let Some(read) = seen.get(&(key, first.session())) else {
                continue;
            };

            // Each session waits for a lock only once, so `first` is the request that `read` saw in
            // the queue.
            for second in grants.iter().filter(|second| second.start >= read.stop) {
                findings.checked += 1;
                if second.fence < first.fence {
                    let first_session = first.session();
                    let second_session = second.session();
                    let message = format!(
                        "{key}: session {second_session} was granted the lock before \
                         {first_session}, which was already waiting when that request was sent"
                    );
                    findings.report_calls(PROMISE, message, [*first, *read, *second]);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::tests::builder::{HistoryBuilder, call};

    #[test]
    fn waiters_served_out_of_order_are_found() {
        let queue = json!({"holders": [], "queue": [{"session": "s1", "ticket": 1}]});
        let seen = |first: u64, second: u64| {
            let mut builder = HistoryBuilder::default();
            builder
                .ok(0, 500, call("acquire", "a", "s1").fence(first))
                .ok(10, 20, call("holders", "a", "").returned(queue.clone()))
                .ok(30, 600, call("acquire", "a", "s2").fence(second));
            builder
        };
        seen(1, 2).satisfies(&RULE);
        seen(2, 1).violates(&RULE, "session s2 was granted the lock before s1,");
    }
}
