//! Runs the simulated cluster on a test's paused tokio runtime, with faults that the test injects.

use std::cell::RefCell;
use std::time::Duration;

use lockring_core::{Break, EndSession, LockName, Op, Outcome, Reason, Revoke};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::{Instant, sleep};

use super::cluster::Cluster;
use super::http::{self, Request, Wanted};
use super::{DIALLED, Rng};
use crate::Client;
use crate::wire::ErrorCode;

/// Stands for the end of the request line of any request that closes a session normally.
pub(super) const CLOSE: &str = "DELETE";
pub(super) const ALWAYS: usize = usize::MAX;

/// A fault that affects one request.
#[derive(Clone)]
pub(super) enum Fault {
    /// The request and its response are delayed by these numbers of milliseconds.
    Delay(u64, u64),
    /// The request is applied, but the connection breaks before the response is sent.
    Cut,
    /// The request is rejected with this error code, and is not applied.
    Refuse(ErrorCode),
    /// The request is rejected after this many milliseconds. In a batch, every entry is rejected.
    RefuseLate(u64, ErrorCode),
    Answer(serde_json::Value),
}

/// A fault for the next `times` requests whose request line ends with `suffix`.
struct Injection {
    times: usize,
    suffix: &'static str,
    fault: Fault,
}

impl Request {
    fn matches(&self, suffix: &str) -> bool {
        match suffix {
            CLOSE => self.line.starts_with(CLOSE) && !self.line.contains('?'),
            _ => self.line.ends_with(suffix),
        }
    }
}

struct Script {
    begun: Instant,
    cluster: Cluster,
    rng: Rng,
    faults: Vec<Injection>,
    requests: Vec<Request>,
}

thread_local! {
    static SCRIPT: RefCell<Option<Script>> = const { RefCell::new(None) };
}

fn with<T>(look: impl FnOnce(&mut Script) -> T) -> T {
    SCRIPT.with_borrow_mut(|script| look(script.as_mut().unwrap()))
}

pub(super) fn nanos() -> Option<u64> {
    SCRIPT.with_borrow(|script| Some(script.as_ref()?.begun.elapsed().as_nanos() as u64))
}

pub(super) fn now_ms() -> u64 {
    nanos().unwrap() / 1_000_000
}

pub(super) async fn pass(ms: u64) {
    sleep(Duration::from_millis(ms)).await;
}

/// Starts a new cluster.
pub(crate) fn start() -> Client {
    let mut cluster = Cluster::new(100);
    cluster.start_leader(0);
    SCRIPT.set(Some(Script {
        begun: Instant::now(),
        cluster,
        rng: Rng(0),
        faults: Vec::new(),
        requests: Vec::new(),
    }));
    Client::new(["http://simulated:1"]).unwrap()
}

pub(super) fn inject(times: usize, suffix: &'static str, fault: Fault) {
    let injection = Injection {
        times,
        suffix,
        fault,
    };
    with(|script| script.faults.push(injection));
}

pub(super) fn heal() {
    with(|script| script.faults.clear());
}

/// The bodies of the requests whose request line ends with `suffix`.
pub(super) fn sent(suffix: &str) -> Vec<String> {
    let requests = with(|script| script.requests.clone()).into_iter();
    requests
        .filter(|it| it.matches(suffix))
        .map(|it| it.body)
        .collect()
}

/// The number of requests to a server.
pub(super) fn sent_to(host: &str) -> usize {
    with(|script| script.requests.iter().filter(|it| it.host == host).count())
}

/// Returns the number of sessions in the cluster. Expired sessions are removed only when the next
/// request is applied.
pub(super) fn sessions() -> usize {
    with(|script| script.cluster.machine.sessions(None, None, 100).len())
}

pub(super) fn apply(op: Op) {
    let now = now_ms();
    with(|script| script.cluster.apply(now, None, op));
}

pub(super) fn revoke() {
    let lock = LockName::parse("db").unwrap();
    let reason = Reason::parse("why").unwrap();
    apply(Op::Revoke(Revoke {
        lock,
        reason,
        deadline_ms: 0,
        fence: None,
    }));
}

pub(super) fn break_lock() {
    let lock = LockName::parse("db").unwrap();
    let reason = Reason::parse("why").unwrap();
    apply(Op::Break(Break {
        lock,
        reason,
        fence: None,
    }));
}

/// Terminates all sessions that hold no lock, as an operator would.
pub(super) fn end_sessions_without_leases() {
    let all = with(|script| script.cluster.machine.sessions(None, None, 100));
    for view in all.iter().filter(|view| view.leases_total == 0) {
        apply(Op::EndSession(EndSession {
            session: view.session,
            reason: Reason::parse("why").unwrap(),
        }));
    }
}

/// Serves the new connections, if this thread has a script.
pub(super) fn accept() {
    if nanos().is_some() {
        for stream in DIALLED.take() {
            tokio::spawn(serve(stream));
        }
    }
}

async fn serve(mut stream: DuplexStream) {
    let mut bytes = Vec::new();
    while stream.read_buf(&mut bytes).await.is_ok_and(|read| read > 0) {
        let Some((request, _)) = Request::parse(&bytes) else {
            continue;
        };
        bytes.clear();

        let fault = with(|script| {
            script.requests.push(request.clone());
            script
                .requests
                .extend(request.entries().unwrap_or_default());
            let mut faults = script.faults.iter_mut();
            let found = faults.find(|it| it.times > 0 && request.matches(it.suffix))?;
            found.times -= 1;
            Some(found.fault.clone())
        });

        let answer = match fault.unwrap_or(Fault::Delay(1, 1)) {
            Fault::Delay(there, back) => {
                pass(there).await;
                let answer = answer(&request);
                pass(back).await;
                answer
            }
            Fault::Cut => {
                answer(&request);
                return;
            }
            Fault::Refuse(code) => http::problem(code),
            Fault::RefuseLate(delay, code) => {
                pass(delay).await;
                match request.entries() {
                    Some(entries) => http::batch(entries.iter().map(|_| http::problem(code))),
                    None => http::problem(code),
                }
            }
            Fault::Answer(body) => http::response(200, &body),
        };
        let _ = stream.write_all(answer.as_bytes()).await;
    }
}

fn answer(request: &Request) -> String {
    if let Some(entries) = request.entries() {
        return http::batch(entries.iter().map(answer));
    }

    let now = now_ms();
    with(|Script { cluster, rng, .. }| match request.wanted(rng) {
        Wanted::Health => http::health(),
        Wanted::GetLock => cluster.get_lock(),
        Wanted::Op(op) => {
            let (reply, _) = cluster.apply(now, request.id(), op);
            match &reply.outcome {
                Outcome::Queued(queued) => cluster.queued(queued.session),
                outcome => cluster.answer(request, outcome, reply.replayed).unwrap(),
            }
        }
    })
}
