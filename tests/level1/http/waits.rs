//! Requests that wait for a lock. A client can wait for longer than the node's `poll_window` only
//! with long polling: it asks for status 202, and then retries the request.

use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::node::{Node, Options, POLL_WINDOW};
use super::raw::{Response, raw, read, request};
use crate::support::clock::ignore_pauses;
use lockring::network::Memory;
use lockring::service::{IdempotencyKey, Polling, Proposer, new_session_id};
use lockring_core::{
    Acquire, Acquirer, Fence, LockName, Mode, NewSession, Op, Owner, Release, SessionId, TokenId,
    Ttl,
};

const WAIT: &str = r#"{"wait_ms":20000}"#;

/// Combinations of headers that are not sufficient to enable long polling.
const NOT_POLLING: [&str; 4] = [
    "",
    "idempotency-key: a\r\n",
    "prefer: respond-async\r\n",
    "prefer: return=minimal\r\nidempotency-key: b\r\n",
];

/// Sends a request. The caller can read the response later, or close the connection.
pub(super) async fn begin(node: &Node, path: &str, headers: &str, body: &str) -> TcpStream {
    let mut stream = TcpStream::connect(node.at).await.unwrap();
    let request = request("POST", path, headers, body);
    stream.write_all(&request).await.unwrap();
    stream
}

/// The headers that enable long polling, so that the node may respond with status 202.
fn polling(key: &str) -> String {
    format!("prefer: respond-async\r\nidempotency-key: {key}\r\n")
}

async fn send(node: &Node, path: &str, headers: &str, body: &str) -> Response {
    read(&mut begin(node, path, headers, body).await).await
}

fn queued(lock: &serde_json::Value) -> u64 {
    lock["queue_total"].as_u64().unwrap()
}

#[tokio::test]
async fn release_grants_the_lock_to_the_first_waiter() {
    let node = Node::alone().await;
    let (session, fence) = node.hold("l").await;
    let mut first = begin(&node, "/v1/locks/l/acquire", "", WAIT).await;
    node.lock_until("l", |lock| queued(lock) == 1).await;
    let second_session = node.session("second").await;
    let body = format!(r#"{{"session":"{second_session}","wait_ms":20000}}"#);
    let mut second = begin(&node, "/v1/locks/l/acquire", "", &body).await;
    let seen = node.lock_until("l", |lock| queued(lock) == 2).await;
    assert_eq!(seen["queue"][1]["owner"], "second");
    assert_eq!(seen["queue"][1]["session"], second_session[..8]);
    assert!(seen["queue"][1]["ticket"].is_u64());
    assert!(seen["queue"][1]["ends_in_ms"].as_u64().unwrap() <= 20_000);

    let released = node.release("l", &session, fence).await;
    let lease = read(&mut first).await;
    let granted = lease.success(200);
    let next = granted["fence"].as_u64().unwrap();
    assert!(next > fence);
    assert_eq!(lease.header("lockring-fence"), Some(&*next.to_string()));
    assert_eq!(
        lease.revision(),
        released.revision(),
        "both happen in one command"
    );

    let view = node
        .get(&format!("/v1/sessions/{second_session}"))
        .await
        .success(200);
    assert_eq!(view["waits"][0]["lock"], "l");
    assert_eq!(view["waits"][0]["position"], 0);
    let holder = granted["session"].as_str().unwrap();
    node.release("l", holder, next).await.success(200);
    let last = read(&mut second).await.success(200);
    assert_eq!(last["session"], *second_session);
    assert!(last["fence"].as_u64().unwrap() > next);
    node.stop().await;
}

#[tokio::test]
async fn wait_times_out() {
    let node = Node::alone().await;
    node.hold("t").await;
    let late = node.post("/v1/locks/t/acquire", r#"{"wait_ms":60}"#).await;
    let problem = late.problem(408, "wait_timeout");
    assert_eq!(problem["position"], 0);
    assert_eq!(problem["holders"].as_array().unwrap().len(), 1);
    let seen = node.get("/v1/locks/t").await.success(200);
    assert_eq!(queued(&seen), 0);
    node.stop().await;
}

#[tokio::test]
async fn wait_for_a_lock_in_a_delay_times_out_with_the_cause() {
    let node = Node::alone().await;
    let with_delay = r#"{"lock_delay_ms":60000}"#;
    let opened = node.post("/v1/sessions", with_delay).await.success(201);
    let session = format!(r#"{{"session":{}}}"#, opened["session"]);
    let held = node.post("/v1/locks/a/acquire", &session).await;
    held.success(200);
    let broken = node.post("/v1/locks/a/break", r#"{"reason":"test"}"#).await;
    broken.success(200);
    let late = node.post("/v1/locks/a/acquire", r#"{"wait_ms":60}"#).await;
    let problem = late.problem(408, "wait_timeout");
    let expected = "no session holds `a`; requests ahead in the queue: 0; the lock is delayed ";
    let detail = problem["detail"].as_str().unwrap();
    assert!(detail.starts_with(expected), "{detail}");
    assert_eq!(problem["delay_cause"], "lock_delay");
    assert!((1..=60_000).contains(&problem["retry_after_ms"].as_u64().unwrap()));
    node.stop().await;
}

#[tokio::test]
async fn wait_as_long_as_the_window_times_out() {
    let poll_window = Duration::from_millis(200);
    let node = Node::with(Options::default(), poll_window).await;
    node.hold("a").await;
    // The wait time starts when the request is committed, so the request can time out after the
    // `poll_window` has elapsed. The response must still have status 408, not 202.
    for headers in NOT_POLLING {
        let late = send(&node, "/v1/locks/a/acquire", headers, r#"{"wait_ms":200}"#).await;
        late.problem(408, "wait_timeout");
    }
    node.stop().await;
}

#[tokio::test]
async fn short_call_does_not_end_a_longer_wait_of_its_session() {
    let node = Node::alone().await;
    let path = "/v1/locks/j/acquire";
    let ttl = r#"{"ttl_ms":60000}"#;
    node.post(path, ttl).await.success(200);
    let opened = node.post("/v1/sessions", ttl).await.success(201);
    let session = opened["session"].as_str().unwrap();
    let body = |wait_ms: u64| format!(r#"{{"session":"{session}","wait_ms":{wait_ms}}}"#);
    // A call times out at most 5 s after its own `wait_ms`, unless another call of the same session
    // extends the wait. The second call's `wait_ms` is therefore more than 5 s longer.
    let mut first = begin(&node, path, "", &body(3000)).await;
    node.lock_until("j", |lock| queued(lock) == 1).await;
    let long_since = Instant::now();
    let mut long = begin(&node, path, "", &body(9000)).await;
    let is_longer = |lock: &serde_json::Value| lock["queue"][0]["ends_in_ms"].as_u64() > Some(3000);
    node.lock_until("j", is_longer).await;
    let mut last = begin(&node, path, "", &body(1)).await;
    // All calls share one queue entry, and last as long as the longest call.
    for call in [&mut first, &mut long, &mut last] {
        read(call).await.problem(408, "wait_timeout");
    }
    let waited = long_since.elapsed();
    assert!(waited > Duration::from_secs(8), "{waited:?}");
    node.stop().await;
}

#[tokio::test]
async fn wait_ends_although_the_majority_is_lost() {
    ignore_pauses();
    let network = Memory::new();
    let start = |id| Node::of(id, &[1, 2], &network, Options::default(), POLL_WINDOW);
    let (one, two) = tokio::join!(start(1), start(2));
    let (leader, other) = tokio::select! {
        () = one.wait_until_leader() => (one, two),
        () = two.wait_until_leader() => (two, one),
    };
    leader.hold("l").await;
    let path = "/v1/locks/l/acquire";
    let wait = r#"{"wait_ms":3000}"#;
    let mut keyed = begin(&leader, path, "idempotency-key: k\r\n", wait).await;
    let mut polled = begin(&leader, path, &polling("p"), wait).await;
    let mut bare = begin(&leader, path, "", wait).await;
    let session = leader.session("s").await;
    let body = format!(r#"{{"session":"{session}","wait_ms":3000}}"#);
    let mut in_session = begin(&leader, path, "", &body).await;
    leader.lock_until("l", |lock| queued(lock) == 4).await;
    other.stop_replica().await;
    let ended = async { tokio::join!(read(&mut keyed), read(&mut bare), read(&mut in_session)) };
    let ended = timeout(Duration::from_secs(15), ended).await;
    let (keyed, bare, in_session) = ended.expect("they wait for 3 s, and 5 s for a leader");
    read(&mut polled).await.success(202);
    keyed.problem(504, "indeterminate");
    // The requests without an idempotency key should be removed from the queue, but the node cannot
    // commit their removal without a majority.
    bare.problem(504, "indeterminate");
    in_session.problem(504, "indeterminate");
    leader.stop().await;
}

#[tokio::test]
async fn client_can_shorten_the_poll_window() {
    let node = Node::alone().await;
    node.hold("w").await;
    let headers = "prefer: respond-async, wait=0\r\nidempotency-key: k\r\n";
    // With the whole window, this wait would time out.
    let queued = send(&node, "/v1/locks/w/acquire", headers, WAIT).await;
    queued.success(202);
    node.stop().await;
}

#[tokio::test]
async fn repeated_wait_keeps_its_position() {
    let poll_window = Duration::from_millis(50);
    let node = Node::with(Options::default(), poll_window).await;
    let (session, fence) = node.hold("w").await;
    let acquire = "/v1/locks/w/acquire";
    let poll = async |key| send(&node, acquire, &polling(key), WAIT).await;
    let ticket = poll("mine").await.success(202);
    assert_eq!(ticket["position"], 0);
    assert!(ticket["retry_after_ms"].is_u64());

    let among_others = "prefer: a\r\nprefer: wait=9, Respond-Async; b\r\nidempotency-key: k\r\n";
    send(&node, acquire, among_others, WAIT).await.success(202);
    let again = poll("mine").await.success(202);
    assert_eq!(again["ticket"], ticket["ticket"], "the old position");
    assert_eq!(again["position"], 0);

    node.release("w", &session, fence).await.success(200);
    let granted = poll("mine").await.success(200);
    assert_eq!(granted["replayed"], true);
    assert!(granted["fence"].as_u64().unwrap() > fence);
    node.stop().await;
}

/// Regression test: such a request received status 202, which `curl -f` treats as success.
#[tokio::test]
async fn wait_beyond_the_window_is_invalid_even_if_the_lock_is_free() {
    let node = Node::alone().await;
    for headers in NOT_POLLING {
        let long = r#"{"wait_ms":25001}"#;
        let refused = send(&node, "/v1/locks/k/acquire", headers, long).await;
        let problem = refused.problem(422, "invalid");
        assert_eq!(problem["field"], "wait_ms");
        assert!(refused.body.contains("Prefer: respond-async"), "{problem}");
    }
    node.stop().await;
}

#[tokio::test]
async fn closed_connection_cancels_the_wait() {
    let node = Node::alone().await;
    node.hold("gone").await;
    for headers in ["", "idempotency-key: with-a-key\r\n"] {
        let call = begin(&node, "/v1/locks/gone/acquire", headers, WAIT).await;
        node.lock_until("gone", |lock| queued(lock) == 1).await;
        drop(call);
        node.lock_until("gone", |lock| queued(lock) == 0).await;
    }
    let figures = node.get("/metrics").await.body;
    assert!(figures.contains("lockring_local_waiters 0\n"), "{figures}");
    node.stop().await;
}

fn new_session() -> Acquirer {
    Acquirer::OneLease(NewSession {
        session: new_session_id(),
        ttl: Ttl::parse(60_000).unwrap(),
        owner: Owner::default(),
        token_id: TokenId::default(),
        lock_delay_ms: 0,
    })
}

/// Simulates an acquire whose client disconnects while the command is being committed.
async fn acquire_and_disconnect(node: &Node, by: Acquirer, lock: &str, wait_ms: u64) {
    let acquire = Acquire {
        by,
        lock: LockName::parse(lock).unwrap(),
        mode: Mode::Exclusive,
        wait_ms,
        max_hold_ms: None,
        value: String::new(),
        reclaim: false,
        arrived: None,
        any: None,
    };
    disconnect_during(node, Proposer::default(), acquire).await;
}

async fn disconnect_during(node: &Node, proposer: Proposer, acquire: Acquire) {
    // A reclaim yields once before it proposes its command.
    let polls = if acquire.reclaim { 2 } else { 1 };
    let mut call =
        Box::pin(
            node.service
                .acquire(proposer, IdempotencyKey::Absent, acquire, Polling::Off),
        );
    for _ in 0..polls {
        let once = std::future::poll_fn(|cx| Poll::Ready(call.as_mut().poll(cx).is_pending()));
        assert!(once.await, "its command is under way");
    }
}

#[tokio::test]
async fn closed_connection_undoes_an_unfinished_acquire() {
    let node = Node::alone().await;
    // The command grants the lock. The next command undoes that.
    let before = node.get("/v1/locks/v").await.revision();
    acquire_and_disconnect(&node, new_session(), "v", 0).await;
    let path = format!("/v1/locks/v?min_revision={}", before + 2);
    assert_eq!(node.get(&path).await.success(200)["state"], "free");

    // The command puts the request into the queue.
    let (session, fence) = node.hold("v").await;
    let before = node.get("/v1/locks/v").await.revision();
    acquire_and_disconnect(&node, new_session(), "v", 20_000).await;
    let path = format!("/v1/locks/v?min_revision={}", before + 2);
    assert_eq!(queued(&node.get(&path).await.success(200)), 0);

    // The queued request may be granted the lock before it is undone.
    acquire_and_disconnect(&node, new_session(), "v", 20_000).await;
    node.release("v", &session, fence).await.success(200);
    node.lock_until("v", |lock| lock["state"] == "free").await;
    let page = node.get("/v1/sessions").await.success(200);
    assert_eq!(page["sessions"].as_array().unwrap().len(), 0);
    node.stop().await;
}

/// Otherwise, reloading a page in the browser would free the lock that the page holds.
#[tokio::test]
async fn closed_connection_does_not_undo_the_replacement_of_a_lease() {
    let node = Node::alone().await;
    let reclaim = || Acquire {
        by: new_session(),
        lock: LockName::parse("page").unwrap(),
        mode: Mode::Exclusive,
        wait_ms: 0,
        max_hold_ms: None,
        value: String::new(),
        reclaim: true,
        arrived: None,
        any: None,
    };
    // Without an earlier lease, the request is undone like any other.
    let before = node.get("/v1/locks/page").await.revision();
    disconnect_during(&node, Proposer::default(), reclaim()).await;
    let path = format!("/v1/locks/page?min_revision={}", before + 2);
    assert_eq!(node.get(&path).await.success(200)["state"], "free");

    let first = node.service.acquire(
        Proposer::default(),
        IdempotencyKey::Absent,
        reclaim(),
        Polling::Off,
    );
    let revision = first.await.unwrap().revision;
    // The call and its rollback own the proposer's budget, so its end shows that they are done.
    let (budget, undone) = oneshot::channel::<()>();
    let proposer = Proposer {
        budget: Some(Arc::new(budget)),
        ..Proposer::default()
    };
    disconnect_during(&node, proposer, reclaim()).await;
    undone.await.unwrap_err();
    let lock = node.get("/v1/locks/page").await;
    assert_eq!(lock.revision(), revision + 1);
    assert_eq!(lock.success(200)["holders_total"], 1);
    node.stop().await;
}

/// A client sends an acquire twice, and closes the second connection when the first call is granted
/// the lock.
#[tokio::test]
async fn closed_connection_does_not_release_the_lease_of_another_call() {
    let node = Node::alone().await;
    let (holder, fence) = node.hold("twice").await;
    let session = node.session("s").await;
    let body = format!(r#"{{"session":"{session}","wait_ms":20000}}"#);
    let mut first = begin(&node, "/v1/locks/twice/acquire", "", &body).await;
    node.lock_until("twice", |lock| queued(lock) == 1).await;
    let session = Acquirer::Session(SessionId::parse(&session).unwrap());
    acquire_and_disconnect(&node, session, "twice", 20_000).await;
    // The release is the next command. The one after it undoes the second call.
    let release = release(&holder, "twice", fence);
    let proposer = Proposer::default();
    let released = node
        .service
        .commit(&proposer, IdempotencyKey::Absent, release, Ok)
        .await
        .unwrap();
    let lease = read(&mut first).await.success(200);
    let path = format!("/v1/locks/twice?min_revision={}", released.revision + 1);
    let lock = node.get(&path).await.success(200);
    assert_eq!(lock["holders"][0]["fence"], lease["fence"]);
    node.stop().await;
}

#[tokio::test]
async fn old_connection_does_not_cancel_a_repeated_wait() {
    let node = Node::alone().await;
    let (session, fence) = node.hold("back").await;
    let key = "idempotency-key: back\r\n";
    let old = begin(&node, "/v1/locks/back/acquire", key, WAIT).await;
    let seen = node.lock_until("back", |lock| queued(lock) == 1).await;
    let before = node.get("/v1/locks/back").await.revision();
    let mut new = begin(&node, "/v1/locks/back/acquire", key, WAIT).await;
    node.get(&format!("/v1/locks/back?min_revision={}", before + 1))
        .await;
    drop(old);
    // The next command is the old connection's cancellation. It must have no effect, because the
    // new connection has taken over the queued request.
    let path = format!("/v1/locks/back?min_revision={}", before + 2);
    let after = node.get(&path).await.success(200);
    assert_eq!(after["queue"][0]["ticket"], seen["queue"][0]["ticket"]);
    node.release("back", &session, fence).await.success(200);
    read(&mut new).await.success(200);
    node.stop().await;
}

#[tokio::test]
async fn waiter_fails_when_its_session_ends() {
    let node = Node::alone().await;
    node.hold("s").await;
    let session = node.session("short").await;
    let body = format!(r#"{{"session":"{session}","wait_ms":20000}}"#);
    let mut call = begin(&node, "/v1/locks/s/acquire", "", &body).await;
    node.lock_until("s", |lock| queued(lock) == 1).await;
    node.call("DELETE", &format!("/v1/sessions/{session}"), "")
        .await
        .success(200);
    let gone = read(&mut call).await.problem(410, "session_gone");
    assert_eq!(gone["cause"], "closed");
    node.stop().await;
}

#[tokio::test]
async fn expired_holder_loses_the_lock() {
    let node = Node::alone().await;
    let short = r#"{"ttl_ms":500,"owner":"silent"}"#;
    let short = request("POST", "/v1/locks/e/acquire", &polling("short"), short);
    let lease = raw(node.at, &short).await.success(200);
    let next = node.post("/v1/locks/e/acquire", WAIT).await.success(200);
    assert!(next["fence"].as_u64() > lease["fence"].as_u64());
    let session = lease["session"].as_str().unwrap();
    let late = node
        .post(&format!("/v1/sessions/{session}/renew"), "")
        .await;
    assert_eq!(late.problem(410, "session_gone")["cause"], "expired");
    let fence = lease["fence"].as_u64().unwrap();
    let late = node.release("e", session, fence).await;
    late.problem(410, "session_gone");
    node.stop().await;
}

#[tokio::test]
async fn waiter_with_a_key_keeps_its_position_if_the_node_stops() {
    let node = Node::alone().await;
    node.hold("stop").await;
    let key = "idempotency-key: stays\r\n";
    let mut keyed = begin(&node, "/v1/locks/stop/acquire", key, WAIT).await;
    let mut bare = begin(&node, "/v1/locks/stop/acquire", "", WAIT).await;
    let mut polled = begin(&node, "/v1/locks/stop/acquire", &polling("p"), WAIT).await;
    node.lock_until("stop", |lock| queued(lock) == 3).await;
    node.service.begin_stop();
    read(&mut polled).await.success(202);
    read(&mut keyed).await.problem(504, "indeterminate");
    read(&mut bare).await.problem(503, "unready");
    // Regression test: each further poll returned 202 at once, and wrote a log entry.
    let again = send(&node, "/v1/locks/stop/acquire", &polling("p"), WAIT).await;
    again.problem(503, "unready");
    // The request without an idempotency key had no effect: its queue entry was removed.
    let lock = node.get("/v1/locks/stop").await.success(200);
    assert_eq!(queued(&lock), 2);
    node.stop().await;
}

fn release(session: &str, lock: &str, fence: u64) -> Op {
    Op::Release(Release {
        session: SessionId::parse(session).unwrap(),
        lock: LockName::parse(lock).unwrap(),
        fence: Fence::claimed(fence),
        once_per_ms: 0,
        checkpoint: None,
    })
}
