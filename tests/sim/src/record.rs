//! Converts a run to a history of jepsen-lite, so that its checkers can verify it.
//!
//! The history contains the calls of all clients, the events of the replicated log in the format of
//! the service's event log, what watchers received, and what ring members served. In addition to
//! the fields of the HTTP API, a grant has the times at which the lease and its maximum hold time
//! end.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use jepsen_lite::checker::{self, Verdict};
use jepsen_lite::history::{Event, History, Kind, LOGGED, NEMESIS};
use lockring::http::{code_of, public_view};
use lockring::service::Notice;
use lockring_core::{
    Acquire, AcquireAll, Acquirer, CheckpointWrite, Close, EndSession, EventData, Fence, LockName,
    Op, Outcome, Refusal, Release, Renew, Renewal, RequestId, RingTable, SessionId,
};
use serde_json::{Value, json};

use crate::history::{Call, Fresh, Request, Response};
use crate::pool::counter_in;
use crate::world::{NO_CLIENT, World};

/// The order within one millisecond: nodes apply the log, then answers arrive, then clients send
/// requests.
const APPLIED: u64 = 0;
const ANSWERED: u64 = 1;
const SENT: u64 = 2;

/// Runs the checkers on a run. Returns the violations.
#[must_use]
pub fn violations(world: &World) -> Vec<String> {
    let properties = checker::check(&history(world)).into_iter();
    let broken = properties.filter(|property| property.verdict == Verdict::Invalid);
    broken
        .map(|property| format!("{}: {}", property.name, property.details))
        .chain(crate::sessions::violations(world))
        .collect()
}

/// Converts a run to a history.
#[must_use]
pub fn history(world: &World) -> History {
    let mut events = calls(&world.history, world.clients.len());
    events.extend(log(world));
    events.extend(watched(world));
    events.extend(world.spans.lock().iter().map(|span| Event {
        session: Some(span.by.1.short()),
        workload: "ring".to_owned(),
        value: Some(json!({
            "member": span.by.0.as_str(),
            "serves": [span.slot],
            "until": at(span.until_ms, APPLIED),
        })),
        ..observed(span.from_ms, "served")
    }));
    events.extend(world.pauses.iter().map(|(node, from_ms, until_ms)| Event {
        node: Some(*node),
        value: Some(json!({"kind": "pause", "until": at(*until_ms, SENT)})),
        ..observed(*from_ms, "fault")
    }));
    History::new(events)
}

/// The time of an event in nanoseconds. `step` is [`APPLIED`], [`ANSWERED`] or [`SENT`].
const fn at(ms: u64, step: u64) -> u64 {
    ms * 1_000_000 + step
}

/// An event that is not part of a client's call.
fn observed(ms: u64, f: &str) -> Event {
    Event {
        t: at(ms, APPLIED),
        process: NEMESIS,
        f: f.to_owned(),
        ..Event::default()
    }
}

fn calls(history: &[Call], clients: usize) -> Vec<Event> {
    // In a history, a process has one call at a time. So a client whose call has an unknown result
    // continues as a new process. This map contains how many processes each client has left behind.
    let mut abandoned: BTreeMap<usize, usize> = BTreeMap::new();
    let mut events = Vec::new();
    for (nth, call) in history.iter().enumerate() {
        let abandoned = abandoned.entry(call.client).or_default();
        let process = match call.client {
            // A number that no client reaches.
            NO_CLIENT => clients * history.len() + nth,
            client => client + clients * *abandoned,
        };

        let sent = Event {
            t: at(call.sent_ms, SENT),
            process: i64::try_from(process).unwrap_or(i64::MAX),
            kind: Kind::Invoke,
            node: Some(call.node),
            ..request_event(&call.request)
        };
        let (kind, answer) = response_event(&sent, call);
        *abandoned += usize::from(kind == Kind::Info);
        let response = call.answered_ms.map(|answered_ms| Event {
            // The node may have died in the same millisecond.
            t: at(answered_ms, ANSWERED).max(sent.t),
            kind,
            ..answer
        });

        events.push(sent);
        events.extend(response);
    }
    events
}

fn request_event(request: &Request) -> Event {
    let call = |workload: &str, f: &str, value: Value| Event {
        workload: workload.to_owned(),
        f: f.to_owned(),
        value: Some(value),
        ..Event::default()
    };
    match request {
        Request::Command(request, op) | Request::ServiceCall(request, op) => command(*request, op),
        Request::Read(lock) => Event {
            key: Some(lock.to_string()),
            ..call("modes", "holders", Value::Null)
        },
        Request::Checkpoint(lock) => Event {
            key: Some(lock.to_string()),
            ..call("pool", "checkpoint", Value::Null)
        },
        Request::Table(ring, fresh) => {
            let consistency = match fresh {
                Fresh::Linearizable => "linearizable",
                Fresh::Stale => "stale",
            };
            Event {
                key: Some(ring.to_string()),
                ..call("ring", "ring", json!({"consistency": consistency}))
            }
        }
    }
}

fn command(request: RequestId, op: &Op) -> Event {
    let key = format!("{request:?}");
    let plain = |f: &str, session: Option<SessionId>| Event {
        workload: "modes".to_owned(),
        f: f.to_owned(),
        session: session.map(SessionId::short),
        value: Some(json!({"key": key})),
        ..Event::default()
    };
    let lease = |f: &str, session: SessionId, lock: &LockName, fence: Fence| Event {
        key: Some(lock.to_string()),
        fence: Some(fence.number()),
        ..plain(f, Some(session))
    };
    let by_fence = |f: &str, lock: &LockName, fence: Option<Fence>| Event {
        key: Some(lock.to_string()),
        fence: fence.map(Fence::number),
        ..plain(f, None)
    };
    let in_pool = |event: Event| Event {
        workload: "pool".to_owned(),
        ..event
    };

    let mut event = match op {
        Op::Open(new) => Event {
            ttl_ms: Some(new.ttl.ms()),
            ..plain("open", None)
        },
        Op::Acquire(op) if op.any.is_some() => in_pool(plain("acquire-any", Some(op.by.session()))),
        Op::SaveCheckpoint(op) => in_pool(lease("save", op.session, &op.lock, op.fence)),
        Op::Release(op) if op.checkpoint.is_some() => {
            in_pool(lease("release", op.session, &op.lock, op.fence))
        }
        Op::Acquire(Acquire { by, lock, .. }) => {
            let (session, ttl_ms) = match by {
                Acquirer::Session(session) => (Some(*session), None),
                Acquirer::OneLease(new) | Acquirer::Opening(new) => (None, Some(new.ttl.ms())),
            };
            Event {
                key: Some(lock.to_string()),
                ttl_ms,
                ..plain("acquire", session)
            }
        }
        Op::AcquireAll(AcquireAll { session, .. }) => plain("acquire-all", Some(*session)),
        Op::Release(Release {
            session,
            lock,
            fence,
            ..
        }) => lease("release", *session, lock, *fence),
        Op::ReleaseByOwner(op) => by_fence("release-by-owner", &op.lock, op.fence),
        Op::Break(op) => by_fence("break", &op.lock, op.fence),
        Op::Revoke(op) => by_fence("revoke", &op.lock, op.fence),
        Op::Renew(Renew { sessions }) => plain("renew", sessions.first().copied()),
        Op::Close(Close { session, .. }) => plain("close", Some(*session)),
        Op::EndSession(EndSession { session, .. }) => plain("end-session", Some(*session)),
        Op::Ring(_) => Event {
            workload: "ring".to_owned(),
            ..plain("change-ring", None)
        },
        _ => plain("operate", None),
    };

    for (name, value) in details(op) {
        if let Some(of_event) = &mut event.value {
            of_event[name] = value;
        }
    }
    event
}

/// The other parameters of a request.
fn details(op: &Op) -> Vec<(&'static str, Value)> {
    let counter = |write: &CheckpointWrite| ("counter", json!(counter_in(write.text.as_ref())));
    match op {
        Op::Acquire(op) if op.any.is_some() => {
            let locks = op.locks().iter().map(|lock| json!({"lock": lock}));
            vec![("locks", locks.collect()), ("wait_ms", json!(op.wait_ms))]
        }
        Op::SaveCheckpoint(op) => vec![counter(&op.write)],
        Op::Release(op) => op.checkpoint.iter().map(counter).collect(),
        Op::Open(new) => vec![("lock_delay_ms", json!(new.lock_delay_ms))],
        Op::Acquire(op) => vec![
            ("mode", json!(op.mode)),
            ("wait_ms", json!(op.wait_ms)),
            ("reclaim", json!(op.reclaim)),
        ],
        Op::ReleaseByOwner(op) => vec![("owner", json!(op.owner))],
        Op::AcquireAll(AcquireAll { wants, .. }) => {
            let locks = wants
                .iter()
                .map(|want| json!({"lock": want.lock, "mode": want.mode}));
            let locks: Vec<Value> = locks.collect();
            vec![("locks", json!(locks))]
        }
        _ => Vec::new(),
    }
}

/// The result of a call, as an event.
fn response_event(sent: &Event, call: &Call) -> (Kind, Event) {
    let response = |value: Value| Event {
        value: Some(value),
        revision: call.revision(),
        ..sent.clone()
    };
    let error = |code: &str| Event {
        value: None,
        error: Some(code.to_owned()),
        revision: call.revision(),
        ..sent.clone()
    };

    match &call.response {
        Response::Reply(reply) => {
            let value = match call.outcome() {
                Some((Op::Acquire(op), Outcome::Granted(grant))) if op.any.is_some() => {
                    json!({"lock": op.granted_lock(grant), "replayed": reply.replayed})
                }
                _ => json!(reply.replayed),
            };
            outcome(&reply.outcome, response(value), error)
        }
        Response::Checkpoint(_, checkpoint) => {
            let counter = counter_in(checkpoint.as_ref().map(|it| &it.text));
            (Kind::Ok, response(json!({"counter": counter})))
        }
        Response::Renewed(reply, revoked) => {
            let row = |(fence, left): &(Fence, u64)| json!({"fence": fence, "ends_in_ms": left});
            let revoked: Vec<Value> = revoked.iter().map(row).collect();
            let value = json!({"revoked": revoked});
            outcome(&reply.outcome, response(value), error)
        }
        Response::Holders(_, holders) => {
            let holders = holders.iter().map(
                |it| json!({"session": it.session.short(), "fence": it.fence, "index": it.index}),
            );
            let holders: Vec<Value> = holders.collect();
            (Kind::Ok, response(json!({"holders": holders})))
        }
        Response::Table(_, table) => {
            let value = json!({"epoch": table.0.epoch, "table": hash(&table.0.table)});
            (Kind::Ok, response(value))
        }
        Response::Queued => (Kind::Info, error("queued")),
        Response::NoEffect => (Kind::Fail, error("unready")),
        Response::Unknown => (Kind::Info, error("no answer")),
    }
}

fn hash(table: &RingTable) -> u64 {
    let parts = table.parts(None);
    let moving = parts.moving.iter();
    let moving: Vec<_> = moving
        .map(|it| (it.first, it.last, &it.from, &it.to))
        .collect();
    let mut hasher = DefaultHasher::new();
    (&parts.ranges, moving, &parts.epochs).hash(&mut hasher);
    hasher.finish()
}

fn outcome(outcome: &Outcome, response: Event, error: impl Fn(&str) -> Event) -> (Kind, Event) {
    match outcome {
        // A repeated call may have opened the session that has ended.
        Outcome::Refused(refusal @ Refusal::SessionGone { session, .. }) => {
            let session = Some(session.short());
            let refused = error(&code_of(refusal).to_string());
            (Kind::Fail, Event { session, ..refused })
        }
        // An earlier attempt has had an effect.
        Outcome::Refused(Refusal::LeaseEnded { .. }) => (Kind::Info, error("lease_ended")),
        Outcome::Refused(refusal) => (Kind::Fail, error(&code_of(refusal).to_string())),
        Outcome::Renewed(rows) if matches!(rows[..], [(_, Renewal::Gone(_)), ..]) => {
            (Kind::Fail, error("session_gone"))
        }
        Outcome::Queued(wait) => {
            let value = json!({"ticket": wait.ticket, "until_ms": wait.until.0});
            let queued = Event {
                session: Some(wait.session.short()),
                value: Some(value),
                ..error("queued")
            };
            (Kind::Info, queued)
        }
        Outcome::Opened { session, .. } => {
            let session = Some(session.short());
            (
                Kind::Ok,
                Event {
                    session,
                    ..response
                },
            )
        }
        Outcome::Granted(grant) => {
            let granted = Event {
                session: Some(grant.session.short()),
                fence: Some(grant.fence.number()),
                index: grant.index.map(u64::from),
                ..response
            };
            (Kind::Ok, granted)
        }
        Outcome::GrantedAll(all) => {
            let value = Some(json!({"leases": all.leases, "replayed": response.value}));
            (Kind::Ok, Event { value, ..response })
        }
        _ => (Kind::Ok, response),
    }
}

/// The events of the replicated log, as the service shows them.
fn log(world: &World) -> Vec<Event> {
    let end = json!({"event": "end", "revision": world.shared_log.newest});
    let mut rows = vec![Event {
        value: Some(end),
        ..observed(world.now_ms, LOGGED)
    }];

    // A node that loads a snapshot does not report the revisions in it. Another node may report
    // them later than newer revisions. They then count as seen together with the next revision.
    let mut seen_ms = world.now_ms;
    for (revision, applied) in world.shared_log.revisions.iter().rev() {
        seen_ms = seen_ms.min(applied.seen_ms);
        for event in applied.events.iter().rev() {
            let mut value = match &event.data {
                EventData::Ring(change) => json!({
                    "event": "ring",
                    "revision": revision,
                    "ring": change.ring.as_str(),
                    "epoch": change.epoch,
                }),
                _ => match public_view(event) {
                    Some(view) => json!(view),
                    None => continue,
                },
            };
            if let EventData::Granted { grant, .. } = &event.data {
                value["expires_at_ms"] = json!(grant.expires_at.0);
                value["hold_until_ms"] = json!(grant.hold_until.map(|until| until.0));
            }
            rows.push(Event {
                key: value["lock"].as_str().map(str::to_owned),
                value: Some(value),
                ..observed(seen_ms, LOGGED)
            });
        }
    }

    rows.reverse();
    rows
}

/// The event stream of each watcher, as one call.
fn watched(world: &World) -> Vec<Event> {
    let mut events = Vec::new();
    for (nth, watcher) in world.watchers.iter().enumerate() {
        let Some(since) = watcher.since else { continue };
        let sent = Event {
            process: i64::MAX - i64::try_from(nth).unwrap_or(0),
            kind: Kind::Invoke,
            f: "watch".to_owned(),
            workload: "watch".to_owned(),
            session: Some(format!("watcher {nth}")),
            value: Some(json!({"prefix": ""})),
            ..Event::default()
        };

        let received = watcher.received.iter().filter_map(|(at_ms, notice)| {
            let value = match notice {
                Notice::Gap { from, to } => json!({"event": "gap", "from": from, "to": to}),
                Notice::Event(id, event) => {
                    let mut value = json!(public_view(event)?);
                    value["id"] = json!(id.to_string());
                    value
                }
            };
            Some((at(*at_ms, ANSWERED), value))
        });
        let (times, received): (Vec<u64>, Vec<Value>) = received.unzip();

        let open = watcher.open.iter();
        let open = open.map(|(from_ms, until_ms)| {
            (
                at(*from_ms, ANSWERED),
                at(*until_ms.min(&world.now_ms), ANSWERED),
            )
        });
        let open: Vec<(u64, u64)> = open.collect();

        let response = Event {
            t: at(world.now_ms, ANSWERED),
            kind: Kind::Ok,
            revision: Some(since),
            value: Some(json!({"events": received, "at": times, "open": open})),
            ..sent.clone()
        };
        events.extend([sent, response]);
    }
    events
}
