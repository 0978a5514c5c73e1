//! Sessions and guards: renewal, loss and release.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lockring_client::wire::{Certainty, ErrorCode, Problem, SessionEndCause};
use lockring_client::{Client, Error, LostCause, Session, State};
use tokio::time::{Instant, timeout};

use crate::fake::{Act, Fake, Request};

const TIMEOUT: Duration = Duration::from_secs(30);
/// The TTL of the sessions, long enough that they do not expire on a busy machine.
const TTL: Duration = Duration::from_secs(2);
/// The time after which a client counts such a session as lost: 1 % less than the TTL.
const LOST_AFTER: Duration = Duration::from_millis(1_980);
pub(crate) const RENEW: &str = "POST /v1/sessions/00000000000000000000000000000007/renew";
const SESSION: &str = "GET /v1/sessions/00000000000000000000000000000007";
const CLOSE: &str = "DELETE /v1/sessions/00000000000000000000000000000007";
const EXPIRE: &str = "DELETE /v1/sessions/00000000000000000000000000000007?expired=true";
const ACQUIRE: &str = "POST /v1/locks/db/acquire";
const RELEASE: &str = "POST /v1/locks/db/release";
const EVENTS: &str = "GET /v1/sessions/00000000000000000000000000000007/events";
const GET_LOCK: &str = "GET /v1/locks/db";

fn granted(fence: u64) -> Act {
    Act::ok(format!(
        r#"{{"lock":"db","session":"00000000000000000000000000000007","mode":"exclusive",
            "fence":{fence},"expires_in_ms":2000,"replayed":false}}"#
    ))
}

/// The response of a healthy server.
pub(crate) fn healthy(request: &Request) -> Act {
    let ttl_ms = TTL.as_millis();
    match &*request.line {
        "POST /v1/sessions" => Act::Reply(
            201,
            String::new(),
            format!(
                r#"{{"session":"00000000000000000000000000000007","ttl_ms":{ttl_ms},
                    "expires_in_ms":{ttl_ms}}}"#
            ),
        ),
        RENEW => Act::ok(format!(r#"{{"expires_in_ms":{ttl_ms}}}"#)),
        CLOSE | EXPIRE => Act::ok(r#"{"released":[{"lock":"db","fence":3}]}"#),
        ACQUIRE => granted(3),
        RELEASE => Act::ok(r#"{"released":true}"#),
        GET_LOCK => {
            Act::ok(r#"{"lock":"db","state":"free","holders":[],"queue":[],"highest_fence":null}"#)
        }
        EVENTS => Act::Hang,
        other => panic!("unexpected request: {other}"),
    }
}

async fn open(fake: &Fake) -> Session {
    let client = Client::new([&*fake.url]).unwrap();
    client
        .session()
        .ttl(TTL)
        .owner("test")
        .open()
        .await
        .unwrap()
}

async fn lost(session: &Session) -> LostCause {
    timeout(TIMEOUT, session.lost())
        .await
        .expect("the session is lost")
}

#[tokio::test]
async fn session_is_renewed_until_the_last_handle_is_dropped() {
    let fake = Fake::start(healthy).await;
    let session = open(&fake).await;
    let begun = Instant::now();
    let other = session.clone();
    fake.until("five renewals", |seen| seen.count(RENEW) >= 5)
        .await;
    assert!(
        begun.elapsed() > session.ttl(),
        "five renewals take longer than the ttl"
    );
    assert_eq!(session.state(), State::Healthy);
    drop(session);
    let renewals = fake.seen().count(RENEW);
    fake.until("a clone keeps the session alive", |seen| {
        seen.count(RENEW) > renewals
    })
    .await;
    assert_eq!(fake.seen().count(CLOSE), 0);
    drop(other);
    fake.until("the session is closed", |seen| seen.count(CLOSE) == 1)
        .await;
}

#[tokio::test]
async fn close_returns_the_released_locks_and_ends_the_guards() {
    let fake = Fake::start(healthy).await;
    let session = open(&fake).await;
    let guard = session.acquire("db").await.unwrap();
    let closed = session.close().await.unwrap();
    assert_eq!(
        (
            closed.released[0].lock.as_str(),
            closed.released[0].fence.number()
        ),
        ("db", 3)
    );
    assert_eq!(
        timeout(TIMEOUT, guard.lost()).await.unwrap(),
        LostCause::Closed
    );
    assert!(!guard.is_valid());
    let error = guard.release().await.unwrap_err();
    assert!(matches!(error, Error::Lost(LostCause::Closed)), "{error}");
}

#[tokio::test]
async fn lease_is_lost_before_its_ttl_without_renewals() {
    let fake = Fake::start(|request| match &*request.line {
        RENEW | EXPIRE => Act::Hang,
        _ => healthy(request),
    })
    .await;
    let before = Instant::now();
    let session = open(&fake).await;
    let guard = session.acquire("db").await.unwrap();
    assert!(guard.is_valid() && guard.remaining() <= LOST_AFTER);
    let mut states = session.watch();
    timeout(
        TIMEOUT,
        states.wait_for(|state| matches!(state, State::AtRisk(_))),
    )
    .await
    .expect("the session is at risk first")
    .unwrap();
    assert_eq!(
        timeout(TIMEOUT, guard.lost()).await.unwrap(),
        LostCause::Unreachable
    );
    assert!(
        before.elapsed() >= LOST_AFTER,
        "the lease is not lost too early"
    );
    assert!(!guard.is_valid());
    fake.until("the session is ended, because it may still exist", |seen| {
        seen.count(EXPIRE) >= 1
    })
    .await;
    // That would be a release, and skip the lock delay.
    assert_eq!(fake.seen().count(CLOSE), 0);
    assert!(before.elapsed() >= TTL, "closed too early");
    let error = session.acquire("db").await.unwrap_err();
    assert!(
        matches!(error, Error::Lost(LostCause::Unreachable)),
        "{error}"
    );
}

#[tokio::test]
async fn session_at_risk_recovers() {
    let is_unready = Arc::new(AtomicBool::new(true));
    let fake = Fake::start({
        let is_unready = is_unready.clone();
        move |request| match &*request.line {
            RENEW if is_unready.load(Ordering::Relaxed) => Act::code(ErrorCode::Unready),
            _ => healthy(request),
        }
    })
    .await;
    let session = open(&fake).await;
    let mut states = session.watch();
    let at_risk = states.wait_for(|state| matches!(state, State::AtRisk(_)));
    timeout(TIMEOUT, at_risk).await.unwrap().unwrap();
    is_unready.store(false, Ordering::Relaxed);
    let healthy = states.wait_for(|state| matches!(state, State::Healthy));
    timeout(TIMEOUT, healthy).await.unwrap().unwrap();
}

#[tokio::test]
async fn renewal_of_an_ended_session_returns_the_cause() {
    let fake = Fake::start(|request| match &*request.line {
        RENEW => {
            let mut gone = Problem::new(ErrorCode::SessionGone, "an operator ended it");
            gone.cause = Some(SessionEndCause::EndedByOperator);
            Act::problem(&gone)
        }
        _ => healthy(request),
    })
    .await;
    let session = open(&fake).await;
    let guard = session.acquire("db").await.unwrap();
    assert_eq!(
        lost(&session).await,
        LostCause::Gone {
            cause: SessionEndCause::EndedByOperator,
            reason: None,
        }
    );
    assert!(!guard.is_valid());
    assert_eq!(session.remaining(), Duration::ZERO);
    let error = session.close().await.unwrap_err();
    assert!(
        matches!(error, Error::Lost(LostCause::Gone { .. })),
        "{error}"
    );
    assert_eq!(fake.seen().count(CLOSE), 0, "the session no longer exists");
}

#[tokio::test]
async fn dropped_acquire_closes_its_connection_and_releases_the_lease() {
    let fake = Fake::start(|request| match &*request.line {
        ACQUIRE => Act::Hang,
        // The session holds the lock. None of the many waiters is listed.
        GET_LOCK => Act::ok(
            r#"{"lock":"db","state":"held","highest_fence":8,"queue":[],"queue_total":200,
                "holders":[{"session":"00000000","owner":"test","mode":"exclusive","fence":8,
                "held_ms":1,"expires_in_ms":1900}]}"#,
        ),
        _ => healthy(request),
    })
    .await;
    let session = open(&fake).await;
    let wait = Duration::from_secs(60);
    {
        let acquire = session.acquire_for("db", wait);
        tokio::pin!(acquire);
        tokio::select! {
            got = &mut acquire => panic!("unexpected result: {got:?}"),
            _ = fake.until("the acquire request", |seen| seen.count(ACQUIRE) == 1) => {}
        }
        assert!(fake.seen().closed.is_empty());
    }
    fake.until("the connection is closed", |seen| seen.closed.len() == 1)
        .await;
    let seen = fake
        .until("the lease is released", |seen| seen.count(RELEASE) == 1)
        .await;
    let release = seen
        .requests
        .iter()
        .find(|request| request.line == RELEASE)
        .unwrap();
    assert!(release.body.contains(r#""fence":8"#), "{}", release.body);
}

#[tokio::test]
async fn lease_granted_after_its_acquire_was_dropped_is_released() {
    let views = Mutex::new(vec![
        // The acquire request has not been committed yet.
        r#"{"lock":"db","state":"free","highest_fence":null,"holders":[],"queue":[]}"#,
        r#"{"lock":"db","state":"held","highest_fence":8,"holders":[],"queue":[{
            "session":"00000000","owner":"test","mode":"exclusive","ticket":1,"waited_ms":1,
            "ends_in_ms":9}]}"#,
        // The session is not among the first waiters.
        r#"{"lock":"db","state":"held","highest_fence":8,"holders":[],"queue":[],
            "queue_total":200}"#,
        r#"{"lock":"db","state":"held","highest_fence":9,"queue":[],"holders":[{
            "session":"00000000","owner":"test","mode":"exclusive","fence":9,"held_ms":1,
            "expires_in_ms":1900}]}"#,
    ]);
    let fake = Fake::start(move |request| match &*request.line {
        ACQUIRE => Act::Hang,
        GET_LOCK => Act::ok(views.lock().unwrap().remove(0)),
        SESSION => Act::ok(
            r#"{"session":"00000000000000000000000000000007","owner":"test","ttl_ms":2000,
                "expires_in_ms":1900,"leases":[],"waits":[{"lock":"db","mode":"exclusive",
                "position":150}]}"#,
        ),
        _ => healthy(request),
    })
    .await;
    let session = open(&fake).await;
    let acquire = session.acquire("db");
    tokio::select! {
        got = acquire => panic!("unexpected result: {got:?}"),
        _ = fake.until("the acquire request", |seen| seen.count(ACQUIRE) == 1) => {}
    }
    let seen = fake
        .until("the lease is released", |seen| seen.count(RELEASE) == 1)
        .await;
    assert_eq!(seen.count(GET_LOCK), 4);
}

#[tokio::test]
async fn search_for_a_lease_ends_if_the_token_may_not_read() {
    let fake = Fake::start(|request| match &*request.line {
        ACQUIRE => Act::Hang,
        GET_LOCK => Act::code(ErrorCode::Forbidden),
        _ => healthy(request),
    })
    .await;
    let session = open(&fake).await;
    tokio::select! {
        got = session.acquire("db") => panic!("unexpected result: {got:?}"),
        _ = fake.until("the acquire request", |seen| seen.count(ACQUIRE) == 1) => {}
    }
    fake.until("the search", |seen| seen.count(GET_LOCK) > 0)
        .await;
    let seen = fake.until("four renewals", |seen| seen.count(RENEW) > 3);
    assert_eq!(seen.await.count(GET_LOCK), 1);
}

#[tokio::test]
async fn dropped_guard_is_released_before_the_next_acquire() {
    let fake = Fake::start(healthy).await;
    let session = open(&fake).await;
    for _ in 0..20 {
        drop(session.acquire("db").await.unwrap());
    }
    session
        .acquire("db")
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
    let seen = fake.seen();
    let order = seen.requests.iter().map(|request| &*request.line);
    let order = order
        .filter(|line| [ACQUIRE, RELEASE].contains(line))
        .collect::<Vec<_>>();
    assert_eq!(order, [[ACQUIRE, RELEASE]; 21].concat());
}

#[tokio::test]
async fn two_guards_of_one_lease_release_it_once() {
    let fake = Fake::start(healthy).await;
    let session = open(&fake).await;
    let one = session.acquire("db").await.unwrap();
    let two = session.try_acquire("db").await.unwrap();
    assert_eq!(one.fence(), two.fence());
    one.release().await.unwrap();
    assert_eq!(fake.seen().count(RELEASE), 0);
    assert!(two.is_valid());
    two.release().await.unwrap();
    assert_eq!(fake.seen().count(RELEASE), 1);
}

#[tokio::test]
async fn dropped_release_continues_in_the_background() {
    let first = AtomicBool::new(true);
    let fake = Fake::start(move |request| match &*request.line {
        RELEASE if first.swap(false, Ordering::Relaxed) => Act::Hang,
        _ => healthy(request),
    })
    .await;
    let session = open(&fake).await;
    let guard = session.acquire("db").await.unwrap();
    tokio::select! {
        released = guard.release() => panic!("unexpected result: {released:?}"),
        _ = fake.until("the release", |seen| seen.count(RELEASE) == 1) => {}
    }
    fake.until("the repeated release", |seen| seen.count(RELEASE) == 2)
        .await;
    session
        .acquire("db")
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
}

#[tokio::test]
async fn rejected_release_is_repeated_in_the_background() {
    let first = AtomicBool::new(true);
    let fake = Fake::start(move |request| match &*request.line {
        RELEASE if first.swap(false, Ordering::Relaxed) => Act::code(ErrorCode::Unauthenticated),
        _ => healthy(request),
    })
    .await;
    let session = open(&fake).await;
    let guard = session.acquire("db").await.unwrap();
    let error = guard.release().await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::Unauthenticated));
    assert_eq!(error.certainty(), Certainty::Unknown);
    let seen = fake
        .until("the repeated release", |seen| seen.count(RELEASE) == 2)
        .await;
    let releases = seen.requests.iter().filter(|one| one.line == RELEASE);
    let keys: Vec<_> = releases.map(|release| &release.key).collect();
    assert_ne!(keys[0], keys[1], "each attempt is a new request");
}

#[tokio::test]
async fn rejected_acquire_needs_no_cleanup() {
    let fake = Fake::start(|request| match &*request.line {
        ACQUIRE => Act::code(ErrorCode::Held),
        _ => healthy(request),
    })
    .await;
    let session = open(&fake).await;
    assert!(session.try_acquire("db").await.unwrap_err().is_held());
    let renewals = fake.seen().count(RENEW);
    fake.until("two more renewals", |seen| {
        seen.count(RENEW) >= renewals + 2
    })
    .await;
    let seen = fake.seen();
    assert_eq!((seen.count(GET_LOCK), seen.count(RELEASE)), (0, 0));
}

#[tokio::test]
async fn guard_keeps_its_session_alive_in_another_task() {
    let fake = Fake::start(healthy).await;
    let session = open(&fake).await;
    let acquire = tokio::spawn(async move { session.acquire("db").await });
    let guard = acquire.await.unwrap().unwrap();
    fake.until("four renewals", |seen| seen.count(RENEW) >= 4)
        .await;
    assert!(guard.is_valid());
    tokio::spawn(guard.release()).await.unwrap().unwrap();
    fake.until("the session is closed", |seen| seen.count(CLOSE) == 1)
        .await;
}

/// Regression test: a candidate whose session was lost repeated every request forever.
#[tokio::test]
async fn campaign_returns_a_permanent_error_after_a_lost_session() {
    let first = AtomicBool::new(true);
    let fake = Fake::start(move |request| match &*request.line {
        "POST /v1/sessions" if !first.swap(false, Ordering::Relaxed) => {
            Act::code(ErrorCode::Unauthenticated)
        }
        RENEW => Act::code(ErrorCode::SessionGone),
        ACQUIRE => Act::Hang,
        _ => healthy(request),
    })
    .await;
    let election = open(&fake).await.election("db");
    let campaign = timeout(TIMEOUT, election.campaign("here")).await;
    let error = campaign.expect("the campaign ends").unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::Unauthenticated));
}

#[tokio::test]
async fn candidate_survives_lost_sessions_and_outages() {
    const FIRST: &str = "00000000000000000000000000000007";
    const SECOND: &str = "00000000000000000000000000000008";
    const OPEN: &str = "POST /v1/sessions";
    let opened = AtomicUsize::new(0);
    let fake = Fake::start(move |request| match &*request.line {
        OPEN => match (opened.fetch_add(1, Ordering::Relaxed), healthy(request)) {
            (0, first) => first,
            // An outage that lasts longer than the timeout of the client.
            (1..8, _) => Act::code(ErrorCode::Unready),
            (_, Act::Reply(status, lines, body)) => {
                Act::Reply(status, lines, body.replace(FIRST, SECOND))
            }
            _ => unreachable!("a session is opened"),
        },
        RENEW => Act::code(ErrorCode::SessionGone),
        ACQUIRE if request.body.contains(FIRST) => Act::Hang,
        _ => {
            let line = request.line.replace(SECOND, FIRST);
            let request = request.clone();
            healthy(&Request { line, ..request })
        }
    })
    .await;
    let client = Client::builder().endpoint(&*fake.url);
    let client = client.timeout(Duration::from_millis(300)).build().unwrap();
    let session = client.session().ttl(TTL).owner("test");
    let election = session.open().await.unwrap().election("db");
    for _ in 0..2 {
        let leadership = timeout(TIMEOUT, election.campaign("here")).await;
        let leadership = leadership.unwrap().unwrap();
        assert_eq!(leadership.session().to_string(), SECOND);
        leadership.resign().await.unwrap();
    }
    let requests = fake.seen().requests;
    let opened = requests.iter().filter(|request| request.line == OPEN);
    let settings: Vec<_> = opened.map(|request| &request.body).collect();
    // The first session, seven failed attempts, and the second session.
    assert_eq!(settings.len(), 9, "both campaigns used the second session");
    assert!(
        settings.iter().all(|body| *body == settings[0]),
        "{settings:?}"
    );
}
