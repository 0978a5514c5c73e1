//! The `pool` workload, in which clients take any free lock of a list, and increment a counter in
//! its checkpoint.
//!
//! A client counts an increment even if the outcome of its write is unknown. The counter of a lock
//! may therefore skip values, but it must never decrease.

use std::collections::HashMap;

use lockring_client::Method;
use lockring_client::wire::{ErrorCode, route};
use rand::RngExt;
use rand::seq::SliceRandom;
use serde_json::{Value, json};

use crate::checker::linearizability::requested_locks;
use crate::checker::rule::{Findings, Rule};
use crate::client::{Client, Outcome, Request, Session, draft};
use crate::history::{Call, Event, History, Row};

/// There are fewer locks than clients, so some clients wait.
const LOCKS: [&str; 4] = ["pool/a", "pool/b", "pool/c", "pool/d"];
const WAIT_MS: u64 = 1_000;

/// A lease, and what its holder knows about the checkpoint.
struct Held {
    session: Session,
    lock: String,
    fence: u64,
    version: u64,
    counter: u64,
}

pub(super) async fn run(mut client: Client) {
    while client.is_running() {
        let Some(session) = client.open(client.spec.ttl_ms).await else {
            return;
        };
        if let Some(held) = acquire_any(&mut client, &session).await {
            work(&mut client, held).await;
        }
        // Leave some sessions to expire, together with any lease that they still hold.
        if client.percent_chance(95) {
            client.close(&session).await;
        }
        client.think().await;
    }
}

async fn acquire_any(client: &mut Client, session: &Session) -> Option<Held> {
    let mut locks = LOCKS.to_vec();
    locks.shuffle(&mut client.rng);
    locks.truncate(client.rng.random_range(2..=LOCKS.len()));

    let body = json!({"session": session.id, "locks": locks, "wait_ms": WAIT_MS});
    let request = Request::post(route::ACQUIRE_ANY.to_owned(), body);
    let rows: Vec<Value> = locks.iter().map(|lock| json!({"lock": lock})).collect();
    let draft = Event {
        value: Some(json!({"locks": rows, "wait_ms": WAIT_MS})),
        ..draft("acquire-any", "", Some(session))
    };
    let result = |body: &Value| {
        Some(json!({"lock": body["lock"], "counter": counter_in(&body["checkpoint"])}))
    };
    let Outcome::Done(response) = client.call(draft, &request, result).await else {
        return None;
    };
    Some(Held {
        session: session.clone(),
        lock: response.body["lock"].as_str()?.to_owned(),
        fence: response.fence?,
        version: response.body["checkpoint_version"].as_u64().unwrap_or(0),
        counter: counter_in(&response.body["checkpoint"]),
    })
}

fn counter_in(text: &Value) -> u64 {
    text.as_str().and_then(|it| it.parse().ok()).unwrap_or(0)
}

/// Increments the counter a few times, the last time together with the release.
async fn work(client: &mut Client, mut held: Held) {
    for _ in 0..client.rng.random_range(0..3) {
        held.increment(client, "save").await;
        client.think_briefly(2).await;
    }
    held.increment(client, "release").await;

    // Act like a holder that was paused, and has missed the end of its lease.
    if client.percent_chance(15) {
        client.think().await;
        held.read_version(client).await;
        held.increment(client, "save").await;
    }
}

impl Held {
    /// Writes the next value with the function `save` or `release`.
    async fn increment(&mut self, client: &mut Client, f: &str) {
        self.counter += 1;
        let mut write = json!({"version": self.version, "text": self.counter.to_string()});
        let mut request = if f == "save" {
            Request::empty(Method::Put, route::checkpoint(&self.lock))
        } else {
            write = json!({"checkpoint": write});
            Request::empty(Method::Post, route::release(&self.lock))
        };
        write["session"] = json!(self.session.id);
        write["fence"] = json!(self.fence);
        request.body = Some(write);

        let draft = Event {
            fence: Some(self.fence),
            value: Some(json!({"counter": self.counter})),
            ..draft(f, &self.lock, Some(&self.session))
        };
        match client.call(draft, &request, |_| None).await {
            Outcome::Done(response) => {
                self.version = response.body["version"].as_u64().unwrap_or(self.version);
            }
            // An earlier write with an unknown outcome has taken effect.
            Outcome::Refused(ErrorCode::VersionStale) => self.read_version(client).await,
            Outcome::Refused(_) | Outcome::Unavailable => {}
        }
    }

    async fn read_version(&mut self, client: &mut Client) {
        let request = Request::get(route::checkpoint(&self.lock));
        let result = |body: &Value| Some(json!({"counter": counter_in(&body["text"])}));
        let draft = draft("checkpoint", &self.lock, None);
        if let Outcome::Done(response) = client.call(draft, &request, result).await {
            self.version = response.body["version"].as_u64().unwrap_or(0);
        }
    }
}

const KEEPS_INCREMENTS: &str = "a counter in a checkpoint loses no acknowledged increment";
const FENCED: &str = "a checkpoint is written only by a lease that is held";
const EXACTLY_ONE: &str = "a request for any lock of a list is granted exactly one of them";

pub(super) const RULES: [Rule; 2] = [
    Rule {
        name: "no-lost-increments",
        promises: &[KEEPS_INCREMENTS, FENCED],
        check: |history, findings| {
            check_counters(history, findings);
            check_fencing(history, findings);
        },
    },
    Rule {
        name: "one-of-list",
        promises: &[EXACTLY_ONE],
        check: |history, findings| {
            check_responses(history, findings);
            check_grants(history, findings);
        },
    },
];

/// The lock to which a call's result refers.
fn lock_of(call: &Call) -> &str {
    let granted = call.value.as_ref().and_then(|it| it["lock"].as_str());
    granted.unwrap_or(call.key())
}

/// Checks that no grant or read shows a lower counter than a write at an earlier revision.
fn check_counters(history: &History, findings: &mut Findings) {
    let counter = |value: &Option<Value>| value.as_ref()?["counter"].as_u64();
    let mut calls: Vec<&Call> = history.calls().iter().filter(|it| it.is_ok()).collect();
    // A release and the next holder's grant have the same revision. The write comes first.
    calls.sort_by_key(|call| (call.revision, counter(&call.sent).is_none()));

    let mut highest: HashMap<&str, (u64, &Call)> = HashMap::new();
    for call in calls {
        let lock = lock_of(call);
        let before = highest.get(lock).copied();
        if let Some(written) = counter(&call.sent) {
            if before.is_none_or(|(before, _)| written > before) {
                highest.insert(lock, (written, call));
            }
        } else if let (Some(shown), Some((written, write))) = (counter(&call.value), before) {
            findings.checked += 1;
            if shown < written {
                let message = format!("{lock}: the counter is {shown} after {written} was saved");
                findings.report_calls(KEEPS_INCREMENTS, message, [write, call]);
            }
        }
    }
}

/// Checks that no write succeeds after its lease has ended.
fn check_fencing(history: &History, findings: &mut Findings) {
    let log = history.log();
    let saves = history.calls().iter().filter(|call| call.f == "save");
    for save in saves.filter(|call| call.is_ok() && !call.is_replayed()) {
        let Some(end) = save.fence.and_then(|fence| log.ended(fence)) else {
            continue;
        };
        findings.checked += 1;
        if save.revision > Some(end.revision) {
            let message = format!("{}: fence {} wrote after its end", end.lock, end.fence);
            findings.report_events(FENCED, message, save.events.iter().chain([end.event]));
        }
    }
}

/// Checks that each granted lock is in the request's list, and that the log contains the grant.
fn check_responses(history: &History, findings: &mut Findings) {
    let log = history.log();
    let requests = history.calls().iter().filter(|it| it.f == "acquire-any");
    for call in requests.filter(|call| call.is_ok()) {
        findings.checked += 1;
        let lock = lock_of(call);
        let grant = call.fence.and_then(|fence| log.granted(fence));
        let is_logged = grant.is_some_and(|row| (row.lock, row.session) == (lock, call.session()));
        if !requested_locks(call).any(|listed| listed == lock) {
            findings.report_calls(EXACTLY_ONE, format!("{lock} is not in the list"), [call]);
        } else if !is_logged && log.is_complete(lock) {
            let message = format!("{lock}: its log does not contain the grant");
            findings.report_calls(EXACTLY_ONE, message, [call]);
        }
    }
}

/// Checks that a session never holds two locks, and gets no more grants than it has sent calls.
///
/// All calls of a session are attempts of one request. An attempt can be granted a lock after the
/// cluster has undone an earlier attempt.
fn check_grants(history: &History, findings: &mut Findings) {
    let mut attempts: HashMap<&str, usize> = HashMap::new();
    for call in history.calls().iter().filter(|it| it.f == "acquire-any") {
        *attempts.entry(call.session()).or_default() += 1;
    }

    let log = history.log();
    let mut grants: Vec<&Row<'_>> = log.rows.iter().filter(|it| it.kind == "granted").collect();
    grants.sort_by_key(|row| row.fence);
    let mut latest: HashMap<&str, (&Row<'_>, usize)> = HashMap::new();
    for grant in grants {
        let Some(attempts) = attempts.get(grant.session) else {
            continue;
        };
        findings.checked += 1;
        let before = latest.get(grant.session).copied();
        let count = before.map_or(1, |(_, count)| count + 1);
        latest.insert(grant.session, (grant, count));
        let Some((before, _)) = before else { continue };

        let end = log.ended(before.fence);
        let is_held = end.map_or(log.is_complete(before.lock), |it| {
            it.revision > grant.revision
        });
        if is_held || count > *attempts {
            let message = format!(
                "session {} was granted both {} and {}",
                grant.session, before.lock, grant.lock
            );
            findings.report_rows(EXACTLY_ONE, message, [before, grant]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::tests::builder::{HistoryBuilder, TestCall, call};

    fn event(kind: &str, revision: u64, fence: u64) -> Value {
        json!({"event": kind, "revision": revision, "session": "s1", "fence": fence})
    }

    fn save(revision: u64, counter: u64) -> TestCall {
        let save = call("save", "a", "s1").fence(1).revision(revision);
        save.sent(json!({"counter": counter}))
    }

    fn granted(lock: &str, fence: u64, counter: u64) -> TestCall {
        call("acquire-any", "", "s1")
            .sent(json!({"locks": [{"lock": "a"}, {"lock": "b"}]}))
            .returned(json!({"lock": lock, "counter": counter}))
            .fence(fence)
            .revision(5)
    }

    #[test]
    fn lost_increment_is_found() {
        let history = |counter| {
            let mut builder = HistoryBuilder::default();
            builder.ok(0, 30, granted("a", 2, counter));
            builder.ok(10, 40, save(5, 7));
            builder
        };
        history(7).satisfies(&RULES[0]);
        history(6).violates(&RULES[0], "the counter is 6 after 7 was saved");
    }

    #[test]
    fn write_after_the_end_of_the_lease_is_found() {
        let history = |revision| {
            let mut builder = HistoryBuilder::default();
            builder.ok(10, 20, save(revision, 1));
            builder.logged(9_000, "a", event("released", 4, 1));
            builder
        };
        history(3).satisfies(&RULES[0]);
        history(5).violates(&RULES[0], "fence 1 wrote after its end");
    }

    #[test]
    fn second_grant_and_wrong_lock_are_found() {
        let history = |response| {
            let mut builder = HistoryBuilder::default();
            builder.ok(10, 20, response);
            builder.logged(9_000, "a", event("granted", 3, 1));
            builder.logged(9_000, "a", event("released", 6, 1));
            builder
        };
        history(granted("a", 1, 0)).satisfies(&RULES[1]);
        history(granted("c", 1, 0)).violates(&RULES[1], "c is not in the list");
        history(granted("a", 2, 0)).violates(&RULES[1], "does not contain the grant");

        let second = |revision, attempts| {
            let mut builder = history(granted("a", 1, 0));
            for _ in 1..attempts {
                builder.ok(30, 40, granted("b", 2, 0));
            }
            builder.logged(9_000, "b", event("granted", revision, 2));
            builder
        };
        second(7, 2).satisfies(&RULES[1]);
        second(7, 1).violates(&RULES[1], "granted both a and b");
        second(5, 2).violates(&RULES[1], "granted both a and b");
    }
}
