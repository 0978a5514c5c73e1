//! Leases that end before their session, or are acquired together.
//!
//! The client opens the event stream of a session when it has the first lease. So the events in
//! these tests arrive after the acquire call.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use lockring_client::wire::{Acquire, Certainty, ErrorCode, SessionEndCause};
use lockring_client::{Client, Error, LostCause, Mode, Session, State, blocking};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use crate::fake::{Act, Fake, Request, Seen};

const TIMEOUT: Duration = Duration::from_secs(30);
const SESSION: &str = "GET /v1/sessions/00000000000000000000000000000007";
const EVENTS: &str = "GET /v1/sessions/00000000000000000000000000000007/events";
const ACQUIRE: &str = "POST /v1/locks/db/acquire";
const RELEASE: &str = "POST /v1/locks/db/release";
const CLOSE: &str = "DELETE /v1/sessions/00000000000000000000000000000007";

pub(crate) fn granted(mode: &str, fence: u64, more: &str) -> Act {
    Act::ok(format!(
        r#"{{"lock":"db","session":"00000000000000000000000000000007","mode":"{mode}",
            "fence":{fence},"expires_in_ms":60000,"replayed":false{more}}}"#
    ))
}

fn session(leases: &str) -> Act {
    Act::ok(format!(
        r#"{{"session":"00000000000000000000000000000007","owner":"","ttl_ms":60000,
            "expires_in_ms":60000,"leases":[{leases}],"waits":[]}}"#
    ))
}

/// The response of a server with one lease and no events.
pub(crate) fn healthy(request: &Request) -> Act {
    match &*request.line {
        "POST /v1/sessions" => Act::Reply(
            201,
            String::new(),
            r#"{"session":"00000000000000000000000000000007","ttl_ms":60000,
                "expires_in_ms":60000}"#
                .to_owned(),
        ),
        SESSION => session(r#"{"lock":"db","mode":"exclusive","fence":3}"#),
        EVENTS => Act::Stream(String::new(), String::new()),
        ACQUIRE => granted("exclusive", 3, ""),
        line if line.starts_with(CLOSE) => Act::ok(r#"{"released":[]}"#),
        line if line.ends_with("/release") => Act::ok(r#"{"released":true}"#),
        other => panic!("unexpected request: {other}"),
    }
}

async fn open(fake: &Fake) -> Session {
    let client = Client::new([&*fake.url]).unwrap();
    client.session().open().await.unwrap()
}

#[tokio::test]
async fn broken_lease_is_lost_with_the_reason_of_the_operator() {
    let fake = Fake::start(|request| match &*request.line {
        EVENTS => Act::Stream(
            String::new(),
            "event: lost\ndata: {\"event\":\"lost\",\"lock\":\"db\",\"mode\":\"exclusive\",\
             \"fence\":3,\"cause\":\"broken\",\"reason\":\"stuck\"}\n\n"
                .to_owned(),
        ),
        _ => healthy(request),
    })
    .await;
    let session = open(&fake).await;
    let guard = session.acquire("db").await.unwrap();
    let broken = LostCause::Broken {
        reason: "stuck".to_owned(),
    };
    assert_eq!(timeout(TIMEOUT, guard.lost()).await.unwrap(), broken);
    assert!(!guard.is_valid() && !session.remaining().is_zero());
    assert_eq!(session.state(), State::Healthy);
    assert_eq!(guard.state(), State::Lost(broken.clone()));
    let error = guard.release().await.unwrap_err();
    assert!(matches!(error, Error::Lost(cause) if cause == broken));
    assert_eq!(fake.seen().count(RELEASE), 0, "the lease no longer exists");
}

#[tokio::test]
async fn lease_that_ended_without_an_event_is_lost() {
    let reads = AtomicUsize::new(0);
    let fake = Fake::start(move |request| match &*request.line {
        EVENTS => Act::Stream(
            String::new(),
            "event: gap\ndata: {\"event\":\"gap\",\"from\":2,\"to\":8}\n\n".to_owned(),
        ),
        SESSION => match reads.fetch_add(1, Ordering::Relaxed) {
            // The client compares its leases when the stream begins, and again after the gap.
            0 => healthy(request),
            // The client does not retry a call after this error, so the session must do it.
            1 => Act::code(ErrorCode::Bug),
            _ => session(""),
        },
        _ => healthy(request),
    })
    .await;
    let guard = open(&fake).await.acquire("db").await.unwrap();
    let cause = timeout(TIMEOUT, guard.lost()).await.unwrap();
    assert_eq!(cause, LostCause::Released);
}

/// Regression test: the client repeated the rejected request, and read no more events.
#[tokio::test]
async fn events_after_a_gap_are_read_without_the_permission_to_compare_leases() {
    let fake = Fake::start(|request| match &*request.line {
        EVENTS => Act::Stream(
            String::new(),
            "event: gap\ndata: {\"event\":\"gap\",\"from\":2,\"to\":8}\n\n\
             event: lost\ndata: {\"event\":\"lost\",\"lock\":\"db\",\"mode\":\"exclusive\",\
             \"fence\":3,\"cause\":\"max_hold\"}\n\n"
                .to_owned(),
        ),
        SESSION => Act::code(ErrorCode::Forbidden),
        _ => healthy(request),
    })
    .await;
    let guard = open(&fake).await.acquire("db").await.unwrap();
    let cause = timeout(TIMEOUT, guard.lost()).await.unwrap();
    assert_eq!(cause, LostCause::MaxHold);
}

/// Regression test: a lease ended while its session opened the event stream. Its guard then
/// reported `Released`.
#[tokio::test]
async fn lease_that_ended_before_the_event_stream_has_its_cause() {
    let fake = Fake::start(|request| match &*request.line {
        "POST /v1/sessions" => match healthy(request) {
            Act::Reply(status, _, body) => {
                Act::Reply(status, "lockring-revision: 41\r\n".to_owned(), body)
            }
            _ => unreachable!("a session is opened"),
        },
        line if line == format!("{EVENTS}?after=41") => Act::Stream(
            String::new(),
            "id: 43\nevent: lost\ndata: {\"event\":\"lost\",\"lock\":\"db\",\
             \"mode\":\"exclusive\",\"fence\":3,\"cause\":\"max_hold\"}\n\n"
                .to_owned(),
        ),
        _ => healthy(request),
    })
    .await;
    let guard = open(&fake).await.acquire("db").await.unwrap();
    let cause = timeout(TIMEOUT, guard.lost()).await.unwrap();
    assert_eq!(cause, LostCause::MaxHold);
    assert_eq!(
        fake.seen().count(SESSION),
        0,
        "the cause is known from the event"
    );
}

#[tokio::test]
async fn session_ended_by_an_operator_is_lost_with_the_reason() {
    let fake = Fake::start(|request| match &*request.line {
        EVENTS => Act::StreamAndClose(
            String::new(),
            "event: lost\ndata: {\"event\":\"lost\",\"lock\":\"db\",\"mode\":\"exclusive\",\
             \"fence\":3,\"cause\":\"ended_by_operator\",\"reason\":\"stuck\"}\n\n\
             event: ended\ndata: {\"event\":\"ended\",\"cause\":\"ended_by_operator\",\
             \"reason\":\"stuck\"}\n\n"
                .to_owned(),
        ),
        _ => healthy(request),
    })
    .await;
    let session = open(&fake).await;
    let guard = session.acquire("db").await.unwrap();
    let ended = LostCause::Gone {
        cause: SessionEndCause::EndedByOperator,
        reason: Some("stuck".to_owned()),
    };
    assert!(ended.to_string().ends_with(": stuck"), "{ended}");
    assert_eq!(timeout(TIMEOUT, guard.lost()).await.unwrap(), ended);
    assert_eq!(timeout(TIMEOUT, session.lost()).await.unwrap(), ended);
}

#[tokio::test]
async fn lease_ends_just_before_its_maximum_hold_time() {
    let fake = Fake::start(|request| match &*request.line {
        ACQUIRE => granted("exclusive", 3, r#","hold_ends_in_ms":300"#),
        _ => healthy(request),
    })
    .await;
    let begun = Instant::now();
    let session = open(&fake).await;
    let hold = Duration::from_millis(300);
    let guard = session.lock("db").max_hold(hold).acquire().await.unwrap();
    // The client counts 1 % less than the cluster.
    let counted = Duration::from_millis(297);
    assert!(guard.remaining() <= counted);
    let cause = timeout(TIMEOUT, guard.lost()).await.unwrap();
    assert_eq!(cause, LostCause::MaxHold);
    assert!(begun.elapsed() >= counted);
    assert!(!guard.is_valid() && session.state() == State::Healthy);
    let requests = fake.seen().requests;
    let acquire = requests
        .iter()
        .find(|request| request.line == ACQUIRE)
        .unwrap();
    assert!(
        acquire.body.contains(r#""max_hold_ms":300"#),
        "{}",
        acquire.body
    );
}

/// Regression test: the second acquire waited for the release without a time limit.
#[tokio::test]
async fn acquire_with_a_time_limit_fails_while_the_lock_cannot_be_released() {
    let fake = Fake::start(|request| match &*request.line {
        RELEASE => Act::code(ErrorCode::Forbidden),
        _ => healthy(request),
    })
    .await;
    let client = Client::builder().endpoint(&*fake.url);
    let client = client.timeout(Duration::from_millis(500)).build().unwrap();
    let session = client.session().open().await.unwrap();
    let guard = session.acquire("db").await.unwrap();
    assert!(guard.release().await.is_err());
    let acquire = timeout(TIMEOUT, session.try_acquire("db")).await;
    let error = acquire.expect("the call ends").unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::Forbidden));
}

/// Regression test: the error said that the call had no effect.
#[tokio::test]
async fn completion_during_the_loss_of_the_session_may_have_had_an_effect() {
    let fake = Fake::start(|request| match &*request.line {
        RELEASE => Act::Hang,
        _ => healthy(request),
    })
    .await;
    let session = open(&fake).await;
    let guard = session.acquire("db").await.unwrap();
    let close = async {
        fake.until("the release", |seen| seen.count(RELEASE) == 1)
            .await;
        session.close().await.unwrap();
    };
    let (completed, ()) = tokio::join!(guard.complete(Duration::from_secs(60)), close);
    let error = completed.unwrap_err();
    assert!(matches!(error, Error::Lost(LostCause::Closed)), "{error}");
    assert_eq!(error.certainty(), Certainty::Unknown);
}

/// Regression test: the server rejected the wait as too long.
#[tokio::test]
async fn wait_can_be_longer_than_the_server_accepts() {
    let is_first = AtomicBool::new(true);
    let fake = Fake::start(move |request| match &*request.line {
        ACQUIRE if is_first.swap(false, Ordering::Relaxed) => Act::code(ErrorCode::WaitTimeout),
        _ => healthy(request),
    })
    .await;
    let hour = Duration::from_secs(3_600);
    let session = open(&fake).await;
    let guard = session.acquire_for("db", 30 * hour).await.unwrap();
    assert!(guard.is_valid());
    let requests = fake.seen().requests.into_iter();
    let requests = requests.filter(|request| request.line == ACQUIRE);
    let bodies = requests.map(|request| serde_json::from_str::<Acquire>(&request.body).unwrap());
    let hours = bodies.map(|body| body.wait_ms.unwrap().div_ceil(3_600_000));
    assert_eq!(hours.collect::<Vec<_>>(), [24, 6]);
}

/// Regression test: the short calls got no response within their time. When they were cancelled,
/// the cluster ended the wait that they shared with the long call.
#[tokio::test]
async fn short_wait_does_not_end_a_longer_one_of_its_session() {
    let fake = Fake::start(|request| match &*request.line {
        ACQUIRE if request.body.contains(r#""wait_ms":0"#) => Act::code(ErrorCode::Held),
        ACQUIRE => Act::Hang,
        _ => healthy(request),
    })
    .await;
    let session = open(&fake).await;
    let acquire = |wait| {
        let session = session.clone();
        tokio::spawn(async move { session.acquire_for("db", wait).await })
    };
    let first = acquire(Duration::from_secs(1));
    fake.until("the first call", |seen| seen.count(ACQUIRE) > 0)
        .await;
    let long = acquire(Duration::from_secs(60));
    fake.until("the long call", |seen| seen.count(ACQUIRE) > 1)
        .await;
    let last = acquire(Duration::from_millis(10));
    for short in [last, first] {
        let result = timeout(TIMEOUT, short).await.expect("the call ends");
        assert!(result.unwrap().unwrap_err().is_held());
    }
    // The last call was only sent with `wait_ms` 0. So the long call is the newest one that waits
    // in the cluster, and only its cancellation would end the shared wait.
    let requests = fake.seen().requests.into_iter();
    let waits = requests.filter(|one| one.line == ACQUIRE && !one.body.contains(r#""wait_ms":0"#));
    assert_eq!(waits.count(), 2);
    assert!(!long.is_finished());
}

#[tokio::test]
async fn several_locks_are_acquired_in_one_request() {
    let fake = Fake::start(|request| match &*request.line {
        "POST /v1/acquire" => Act::ok(
            r#"{"session":"00000000000000000000000000000007","expires_in_ms":60000,
                "replayed":false,"leases":[{"lock":"a","mode":"exclusive","fence":5},
                {"lock":"b","mode":{"permits":1,"of":3},"fence":6}]}"#,
        ),
        SESSION => session(
            r#"{"lock":"a","mode":"exclusive","fence":5},
               {"lock":"b","mode":{"permits":1,"of":3},"fence":6}"#,
        ),
        _ => healthy(request),
    })
    .await;
    let session = open(&fake).await;
    let wants = [
        ("b", Mode::Permits { permits: 1, of: 3 }),
        ("a", Mode::Exclusive),
    ];
    let guards = session.acquire_all(wants).await.unwrap();
    assert!(guards.is_valid());
    let fences = guards.iter().map(|guard| guard.fence().number());
    assert_eq!(fences.collect::<Vec<_>>(), [5, 6]);
    assert_eq!(
        guards.get("b").unwrap().mode(),
        Mode::Permits { permits: 1, of: 3 }
    );
    guards.release().await.unwrap();
    let seen = fake.seen();
    let request = seen
        .requests
        .iter()
        .find(|request| request.line == "POST /v1/acquire");
    let wanted = r#"[{"lock":"a","mode":"exclusive"},{"lock":"b","mode":{"permits":1,"of":3}}]"#;
    assert!(
        request.unwrap().body.contains(wanted),
        "{}",
        request.unwrap().body
    );
    for lock in ["a", "b"] {
        assert_eq!(seen.count(&format!("POST /v1/locks/{lock}/release")), 1);
    }
}

#[tokio::test]
async fn several_locks_are_awaited_by_name_and_given_back_after_a_timeout() {
    let fake = Fake::start(|request| match &*request.line {
        "POST /v1/acquire" => Act::code(ErrorCode::Held),
        "POST /v1/locks/a/acquire" => Act::ok(
            r#"{"lock":"a","session":"00000000000000000000000000000007","mode":"exclusive",
                "fence":5,"expires_in_ms":60000,"replayed":false}"#,
        ),
        "POST /v1/locks/b/acquire" => Act::code(ErrorCode::WaitTimeout),
        "POST /v1/locks/a/release" => Act::ok(r#"{"released":true}"#),
        _ => healthy(request),
    })
    .await;
    let session = open(&fake).await;
    let wants = ["c", "b", "a"].map(|lock| (lock, Mode::Exclusive));
    let acquired = session.locks(wants).acquire_for(Duration::from_secs(60));
    assert!(acquired.await.unwrap_err().is_held());
    let released = |seen: &Seen| seen.count("POST /v1/locks/a/release") == 1;
    let seen = fake.until("the release", released).await;
    assert_eq!(seen.count("POST /v1/locks/c/acquire"), 0);
}

#[tokio::test]
async fn client_is_settled_when_its_sessions_are_closed() {
    let fake = Fake::start(healthy).await;
    let client = Client::new([&*fake.url]).unwrap();
    timeout(TIMEOUT, client.settled()).await.unwrap();
    let session = client.session().open().await.unwrap();
    drop(session.acquire("db").await.unwrap());
    drop(session);
    timeout(TIMEOUT, client.settled()).await.unwrap();
    assert_eq!(fake.seen().count(CLOSE), 1);
}

/// Regression test: dropping the session blocked the thread forever.
#[tokio::test(flavor = "multi_thread")]
async fn blocking_session_can_be_dropped_on_the_thread_of_its_client() {
    let fake = Fake::start(healthy).await;
    let client = blocking::Client::new([&*fake.url]).unwrap();
    let session = client.session(|session| session).unwrap();
    let (sender, client_dropped) = oneshot::channel();
    client.wait(async move {
        tokio::spawn(async move {
            client_dropped.await.unwrap();
            drop(session);
        });
    });
    drop(client);
    sender.send(()).unwrap();
    fake.until("the session is closed", |seen| seen.count(CLOSE) == 1)
        .await;
}
