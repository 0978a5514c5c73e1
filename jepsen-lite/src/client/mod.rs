//! The clients of a run, which call the cluster and record each request and response.
//!
//! Clients run in separate worker processes, so that SIGSTOP can pause them for longer than their
//! TTL, as can happen to any real service. After such a pause, a client continues with stale state.
//! Each worker runs multiple clients. A client makes one call at a time and has its own process
//! number in the history.
//!
//! A worker receives its [`Spec`] as a command-line argument and writes events to standard output.
//! When its standard input is closed, the worker stops starting new work, finishes its in-flight
//! calls and exits.

mod caller;
mod resp;
mod worker;

use std::io::Write;
use std::time::Duration;

use lockring_client::Method;
use lockring_client::wire::{Certainty, ErrorCode, route};
use rand::RngExt;
use rand::rngs::StdRng;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::api::ApiResponse;
use crate::clock::{self, MS};
use crate::history::{Event, Kind};
use crate::random;

pub(crate) use caller::Request;
use caller::{CallResult, Caller};
pub(crate) use resp::{Reply, Resp};
pub(crate) use worker::{CLIENTS_PER_WORKLOAD, Spec, WORKERS_PER_WORKLOAD, work};

/// The number of hex characters of a session ID that are recorded in histories.
const SHORT_ID_LENGTH: usize = 8;
/// The delay between two attempts to open a session.
const OPEN_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The amount by which a client increases its process number after a call with an unknown outcome.
/// The stride exceeds the number of clients, so process numbers never collide.
const PROCESS_STRIDE: i64 = 1_000;

/// The outcome of a recorded call.
#[derive(Debug)]
pub(crate) enum Outcome {
    Done(ApiResponse),
    Refused(ErrorCode),
    /// The outcome is unknown, or the request was not sent or not processed.
    Unavailable,
}

impl Outcome {
    pub(crate) const fn is_done(&self) -> bool {
        matches!(self, Self::Done(_))
    }

    /// The fencing token in the response, if the call succeeded.
    pub(crate) fn fence(&self) -> Option<u64> {
        match self {
            Self::Done(response) => response.fence,
            Self::Refused(_) | Self::Unavailable => None,
        }
    }
}

/// Makes one call at a time and records it.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) spec: Spec,
    /// The index of this client within its workload, starting at 0.
    pub(crate) number: u64,
    pub(crate) rng: StdRng,
    pub(crate) caller: Caller,
    /// The client's process number in the history, which changes after each call with an unknown
    /// outcome.
    process: i64,
    stopping: watch::Receiver<bool>,
}

/// An open session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Session {
    pub(crate) id: String,
    /// When the last successful request to open or renew the session was sent, in nanoseconds since
    /// the start of the run.
    renewed: u64,
}

impl Session {
    /// The first eight hex characters of the session ID, which identify the session in histories.
    pub(crate) fn short(&self) -> String {
        self.id.chars().take(SHORT_ID_LENGTH).collect()
    }
}

/// Creates the history event for a request. The time, process and type are filled in when the event
/// is recorded.
pub(crate) fn draft(f: &str, key: &str, session: Option<&Session>) -> Event {
    Event {
        f: f.to_owned(),
        key: (!key.is_empty()).then(|| key.to_owned()),
        session: session.map(Session::short),
        ..Event::default()
    }
}

impl Client {
    /// Creates the `nth` client of a worker, starting at 0. Process numbers are consecutive across
    /// all workers of the run.
    fn new(spec: &Spec, nth: u64, stopping: watch::Receiver<bool>) -> Self {
        let process = (spec.worker - 1) * CLIENTS_PER_WORKLOAD / WORKERS_PER_WORKLOAD + nth;
        let name = format!("client {process}");
        Self {
            number: process % CLIENTS_PER_WORKLOAD,
            rng: random::rng(spec.seed, &name),
            caller: Caller::new(&spec.endpoints, process),
            process: process.cast_signed(),
            stopping,
            spec: spec.clone(),
        }
    }

    /// Whether the client may start new work.
    pub(crate) fn is_running(&self) -> bool {
        !*self.stopping.borrow()
    }

    /// The time since the start of the run, in nanoseconds.
    pub(crate) fn now(&self) -> u64 {
        clock::now().saturating_sub(self.spec.run_start)
    }

    /// Sleeps for `time`, but returns early if the client is told to stop.
    pub(crate) async fn sleep(&mut self, time: Duration) {
        tokio::select! {
            () = sleep(time) => {}
            // An error means that the sender was dropped because the worker is exiting.
            _ = self.stopping.wait_for(|stopping| *stopping) => {}
        }
    }

    /// Returns `true` with a probability of `percent` percent.
    pub(crate) fn percent_chance(&mut self, percent: u32) -> bool {
        self.rng.random_ratio(percent, 100)
    }

    /// Sleeps for a random think time. On average, the sleep lasts the configured think time
    /// divided by `divisor`.
    pub(crate) async fn think_briefly(&mut self, divisor: u64) {
        let time = random::ms(&mut self.rng, 0..=self.spec.think_time_ms / divisor * 2);
        self.sleep(time).await;
    }

    /// Sleeps for a random time that averages the configured think time.
    pub(crate) async fn think(&mut self) {
        self.think_briefly(1).await;
    }

    /// Picks one of the keys that the workload's clients share, at random.
    pub(crate) fn random_key(&mut self) -> String {
        let nth = self.rng.random_range(0..self.spec.workload.keys());
        format!("{}/{nth}", self.spec.workload)
    }

    /// Sends subsequent requests to a random node.
    pub(crate) fn use_random_node(&mut self) {
        let node = self.rng.random_range(1..=self.caller.nodes());
        self.caller.use_node(node);
    }

    /// Records the start of a call.
    pub(crate) fn invoke(&self, draft: &Event) {
        self.record(Kind::Invoke, draft.clone());
    }

    /// Records the completion of a call. After an `info` event, the client switches to a new
    /// process number, because the call may still take effect.
    pub(crate) fn complete(&mut self, kind: Kind, event: Event) {
        self.record(kind, event);
        if kind == Kind::Info {
            self.process += PROCESS_STRIDE;
        }
    }

    /// Writes an event to the standard output.
    fn record(&self, kind: Kind, event: Event) {
        let event = Event {
            t: self.now(),
            process: self.process,
            kind,
            workload: self.spec.workload.to_string(),
            ..event
        };
        let line = serde_json::to_string(&event).expect("events are valid JSON") + "\n";
        // The write fails if the parent process has exited, in which case this worker is about to
        // exit too.
        let _ = std::io::stdout().lock().write_all(line.as_bytes());
    }

    /// Makes a call and records it in the history.
    ///
    /// `draft` describes the request. The completion event is a copy of `draft` with the response's
    /// fencing token and revision, and with the value that `extract_value` returns for the body.
    pub(crate) async fn call(
        &mut self,
        draft: Event,
        request: &Request,
        extract_value: impl Fn(&Value) -> Option<Value>,
    ) -> Outcome {
        let draft = Event {
            node: Some(self.caller.node()),
            ..draft
        };
        self.invoke(&draft);
        let result = self.caller.call(request).await;
        let (kind, event, outcome) = classify(draft, result, request.method, extract_value);
        self.complete(kind, event);
        // After a failure, switch to a random node in half of the cases.
        if matches!(outcome, Outcome::Unavailable) && self.percent_chance(50) {
            self.use_random_node();
        }
        outcome
    }

    /// Opens a session, and retries until it succeeds or the run ends.
    pub(crate) async fn open(&mut self, ttl_ms: u64) -> Option<Session> {
        while self.is_running() {
            let owner = format!("{} {}", self.spec.workload, self.number);
            let body = json!({"ttl_ms": ttl_ms, "owner": owner});
            let request = Request::post(route::SESSIONS.to_owned(), body);
            let renewed = self.now();
            let draft = Event {
                ttl_ms: Some(ttl_ms),
                ..draft("open", "", None)
            };
            if let Outcome::Done(response) = self.call(draft, &request, |_| None).await
                && let Some(id) = response.body["session"].as_str()
            {
                let id = id.to_owned();
                return Some(Session { id, renewed });
            }
            self.sleep(OPEN_RETRY_DELAY).await;
        }
        None
    }

    /// Renews a session.
    pub(crate) async fn renew(&mut self, session: &mut Session) -> Outcome {
        let sent = self.now();
        let request = Request::empty(Method::Post, route::renew(&session.id));
        let draft = draft("renew", "", Some(session));
        let outcome = self.call(draft, &request, |_| None).await;
        if outcome.is_done() {
            session.renewed = sent;
        }
        outcome
    }

    /// Renews the session if a third of its TTL has passed since the last renewal. Returns `false`
    /// if the cluster reports that the session has ended.
    pub(crate) async fn keep_alive(&mut self, session: &mut Session) -> bool {
        let age = self.now().saturating_sub(session.renewed);
        if age < self.spec.ttl_ms * MS / 3 {
            return true;
        }
        match self.renew(session).await {
            Outcome::Refused(ErrorCode::SessionGone) => false,
            // Other failures are harmless, because the caller will soon try to renew again.
            Outcome::Done(_) | Outcome::Refused(_) | Outcome::Unavailable => true,
        }
    }

    /// Tries to acquire a lock, waiting for up to `wait_ms`.
    pub(crate) async fn acquire(&mut self, session: &Session, key: &str, wait_ms: u64) -> Outcome {
        self.acquire_with(session, key, json!({"wait_ms": wait_ms}))
            .await
    }

    /// Tries to acquire a lock. `sent` is the request body without the session, and contains fields
    /// such as `wait_ms`.
    pub(crate) async fn acquire_with(
        &mut self,
        session: &Session,
        key: &str,
        sent: Value,
    ) -> Outcome {
        let mut body = sent.clone();
        body["session"] = json!(session.id);
        let request = Request::post(route::acquire(key), body);
        let draft = Event {
            value: Some(sent),
            ..draft("acquire", key, Some(session))
        };
        // Record whether the response is a replay of an earlier result, because a replay has a
        // later revision than the grant.
        self.call(draft, &request, |body| body.get("replayed").cloned())
            .await
    }

    /// Tries to release a lease, which may belong to another session.
    pub(crate) async fn release(&mut self, session: &Session, key: &str, fence: u64) -> Outcome {
        let body = json!({"session": session.id, "fence": fence});
        let draft = Event {
            fence: Some(fence),
            ..draft("release", key, Some(session))
        };
        let request = Request::post(route::release(key), body);
        self.call(draft, &request, |_| None).await
    }

    /// Closes a session.
    pub(crate) async fn close(&mut self, session: &Session) -> Outcome {
        let request = Request::empty(Method::Delete, route::session(&session.id));
        let draft = draft("close", "", Some(session));
        self.call(draft, &request, |_| None).await
    }

    /// Checks with a linearizable read whether the lease with this fencing token is still held.
    pub(crate) async fn check(&mut self, key: &str, fence: u64) -> Outcome {
        let draft = Event {
            fence: Some(fence),
            ..draft("check", key, None)
        };
        let request = Request::get(route::check(key, fence));
        self.call(draft, &request, |_| None).await
    }

    /// Reads the holders and waiters of a lock, with a linearizable read.
    pub(crate) async fn holders(&mut self, key: &str) -> Outcome {
        let request = Request::get(route::lock(key));
        self.call(draft("holders", key, None), &request, |lock| {
            let holders = select_fields(&lock["holders"], &["session", "fence", "mode", "index"]);
            let queue = select_fields(&lock["queue"], &["session", "ticket"]);
            Some(json!({"holders": holders, "queue": queue}))
        })
        .await
    }
}

/// Reduces each object in the JSON array `rows` to the given fields.
pub(crate) fn select_fields(rows: &Value, fields: &[&str]) -> Vec<Value> {
    let project = |row: &Value| {
        let entries = fields
            .iter()
            .map(|field| ((*field).to_owned(), row[*field].clone()));
        Value::Object(entries.collect())
    };
    rows.as_array().into_iter().flatten().map(project).collect()
}

/// Whether this error code means that the cluster decided to reject the request.
///
/// Such a response carries the revision of the decision. Other error responses carry the revision
/// of the responding node, which may lag behind the cluster.
const fn is_decided(code: ErrorCode) -> bool {
    use ErrorCode::{Delayed, Held, ModeConflict, Revoked, Superseded};
    use ErrorCode::{FenceStale, SessionGone, StaleRequest, VersionStale, WaitTimeout};
    matches!(
        code,
        Held | ModeConflict
            | Delayed
            | WaitTimeout
            | SessionGone
            | FenceStale
            | VersionStale
            | StaleRequest
            | Superseded
            | Revoked
    )
}

/// Converts the result of a request into the completion event to record, that event's type, and the
/// outcome to return to the workload.
fn classify(
    draft: Event,
    result: CallResult,
    method: Method,
    extract_value: impl Fn(&Value) -> Option<Value>,
) -> (Kind, Event, Outcome) {
    // A read has no side effects, so a read without a response is recorded as `fail` rather than
    // `info`.
    let unknown_kind = if method == Method::Get {
        Kind::Fail
    } else {
        Kind::Info
    };
    let with_error = |error: String| Event {
        error: Some(error),
        ..draft.clone()
    };

    let response = match result {
        CallResult::Unsent(error) => {
            return (
                Kind::Fail,
                with_error(error.to_string()),
                Outcome::Unavailable,
            );
        }
        CallResult::Unknown(error) => {
            return (
                unknown_kind,
                with_error(error.to_string()),
                Outcome::Unavailable,
            );
        }
        CallResult::Response(response) => response,
    };

    if (200..300).contains(&response.status) {
        let session = response.body["session"]
            .as_str()
            .map(|id| id.chars().take(SHORT_ID_LENGTH).collect());
        let event = Event {
            session: session.or(draft.session.clone()),
            fence: response.fence.or(draft.fence),
            index: response.body["index"].as_u64(),
            revision: response.revision,
            value: extract_value(&response.body),
            ..draft
        };
        return (Kind::Ok, event, Outcome::Done(response));
    }

    let code = ErrorCode::deserialize(&response.body["code"]);
    let Some(code) = code.ok().filter(|code| *code != ErrorCode::Other) else {
        let error = format!("status {}", response.status);
        return (unknown_kind, with_error(error), Outcome::Unavailable);
    };

    let cause = response.body["cause"]
        .as_str()
        .map(|cause| json!({"cause": cause}));
    let event = Event {
        error: Some(code.to_string()),
        revision: response.revision.filter(|_| is_decided(code)),
        value: cause,
        ..draft
    };
    match code.certainty() {
        Certainty::Unknown => (unknown_kind, event, Outcome::Unavailable),
        // The node could not process the request, but another node may.
        Certainty::NoEffect if code == ErrorCode::Unready => {
            (Kind::Fail, event, Outcome::Unavailable)
        }
        Certainty::NoEffect => (Kind::Fail, event, Outcome::Refused(code)),
    }
}
