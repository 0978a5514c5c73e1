//! Individual calls: server selection, retries, idempotency keys and errors.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use lockring_client::wire::{
    Acquire, Certainty, ErrorCode, LocksQuery, OpenSession, Problem, Release,
};
use lockring_client::{Client, Error, Fence, SessionId};

use crate::clock::ignore_pauses;
use crate::fake::{Act, Fake, Seen};

const OPENED: &str = r#"{"session":"00000000000000000000000000000007","ttl_ms":10000,
    "expires_in_ms":10000,"replayed":false}"#;
const CLUSTER: &str = r#"{"cluster":"c","leader":1,"term":3,"nodes":[]}"#;
const GRANTED: &str = r#"{"lock":"a/b","session":"00000000000000000000000000000007",
    "mode":"exclusive","fence":9,"expires_in_ms":10000,"replayed":true}"#;

fn client(fake: &Fake) -> Client {
    Client::new([&*fake.url]).unwrap()
}

fn keys(seen: &Seen) -> Vec<&str> {
    seen.requests
        .iter()
        .map(|request| request.key.as_deref().expect("the request has a key"))
        .collect()
}

/// An address on which no server listens. The OS never assigns this port to another test's server.
fn unused_address() -> String {
    "http://127.0.0.1:1".to_owned()
}

#[tokio::test]
async fn temporary_failures_are_retried_with_the_same_key() {
    let fake = Fake::script([
        Act::code(ErrorCode::Unready),
        Act::Cut,
        Act::code(ErrorCode::Indeterminate),
        Act::Reply(201, String::new(), OPENED.to_owned()),
    ])
    .await;
    let client = client(&fake);
    let answer = client.open_session(&OpenSession::default()).await.unwrap();
    assert_eq!(answer.ttl_ms, Some(10_000));
    let seen = fake.seen();
    let first = keys(&seen)[0];
    assert_eq!(keys(&seen), [first; 4]);

    client.open_session(&OpenSession::default()).await.unwrap();
    assert_ne!(keys(&fake.seen())[4], first, "another call has another key");
}

#[tokio::test]
async fn node_that_cannot_serve_is_left_although_there_is_one_address() {
    for code in [ErrorCode::Unready, ErrorCode::Indeterminate] {
        let opened = Act::Reply(201, String::new(), OPENED.to_owned());
        let fake = Fake::script([Act::code(code), opened]).await;
        let client = client(&fake);
        client.open_session(&OpenSession::default()).await.unwrap();
        let requests = fake.seen().requests;
        assert_ne!(requests[0].connection, requests[1].connection);
    }
}

#[tokio::test]
async fn timeout_does_not_hide_the_failure_before_it() {
    let unready = Problem::new(ErrorCode::Unready, "the real cause");
    let fake = Fake::script([Act::problem(&unready), Act::Hang]).await;
    let client = Client::builder().endpoint(&*fake.url);
    let client = client.timeout(Duration::from_secs(3)).build().unwrap();
    let error = client.open_session(&OpenSession::default()).await;
    let error = error.unwrap_err();
    assert_eq!(error.to_string(), "the real cause [unready]");
    assert_eq!(error.certainty(), Certainty::Unknown);
}

#[tokio::test]
async fn final_rejection_is_returned_immediately() {
    let mut held = Problem::new(ErrorCode::Held, "held by billing-7");
    held.queue = Some(4);
    // With this error, `retry_after_ms` is meant for the caller. The client does not retry
    // automatically.
    let mut delayed = Problem::new(ErrorCode::Delayed, "its job has run in this period");
    delayed.retry_after_ms = Some(1);
    let fake = Fake::script([Act::problem(&held), Act::problem(&delayed)]).await;
    let client = client(&fake);
    let acquire = Acquire::default();
    let error = client.acquire_lock("db", &acquire).await.unwrap_err();
    assert!(error.is_held());
    assert_eq!(error.problem().unwrap().queue, Some(4));
    assert_eq!(error.certainty(), Certainty::NoEffect);
    assert_eq!(error.to_string(), "held by billing-7 [held]");
    assert_eq!(fake.seen().requests.len(), 1);

    let error = client.acquire_lock("db", &acquire).await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::Delayed));
    assert_eq!(fake.seen().requests.len(), 2);
}

#[tokio::test]
async fn status_decides_whether_an_unknown_error_is_retried() {
    let unknown = |status| {
        let mut known = Problem::new(ErrorCode::Limit, "too warm");
        known.status = status;
        let body = serde_json::to_string(&known).unwrap();
        Act::Reply(status, String::new(), body.replace("limit", "climate"))
    };
    let fake = Fake::script([unknown(503), unknown(409)]).await;
    let error = client(&fake).open_session(&OpenSession::default()).await;
    let error = error.unwrap_err();
    assert_eq!(error.to_string(), "too warm [other]");
    assert_eq!(error.certainty(), Certainty::NoEffect);
    let seen = fake.seen();
    assert_eq!(keys(&seen), [keys(&seen)[0]; 2]);
}

/// Regression test: the retry used a new idempotency key, so a duplicate of the first attempt that
/// a gateway delivered late also took effect.
#[tokio::test]
async fn limit_is_retried_with_the_same_key_if_the_server_says_when() {
    let mut soon = Problem::new(ErrorCode::Limit, "too many at once");
    soon.retry_after_ms = Some(1);
    let fixed = Problem::new(ErrorCode::Limit, "1000000 sessions, at most 1000000");
    let fake = Fake::script([Act::problem(&soon), Act::problem(&fixed)]).await;
    let error = client(&fake)
        .open_session(&OpenSession::default())
        .await
        .unwrap_err();
    assert_eq!(error.problem().unwrap().detail, fixed.detail);
    let seen = fake.seen();
    assert_eq!(keys(&seen), [keys(&seen)[0]; 2]);
}

/// Regression test: when the rate limit was exceeded, callers with a deadline acquired almost no
/// locks.
#[tokio::test]
async fn rate_limit_is_retried_with_the_backoff_of_the_client() {
    let mut limit = Problem::new(ErrorCode::Limit, "too many requests");
    limit.limit = Some("requests_per_second".to_owned());
    limit.retry_after_ms = Some(3_600_000);
    let fake = Fake::script([Act::problem(&limit), Act::ok(CLUSTER)]).await;
    client(&fake).admin().cluster().await.unwrap();
}

#[tokio::test]
async fn error_shows_the_explanation_in_a_foreign_response() {
    for (body, expected) in [
        ("This port needs TLS: use https://\n", "use https://"),
        ("<html>\n</html>", "the body is not a lockring error"),
    ] {
        let fake = Fake::script([Act::Reply(400, String::new(), body.to_owned())]).await;
        let builder = Client::builder().endpoint(&*fake.url);
        let client = builder.timeout(Duration::from_millis(100)).build().unwrap();
        let error = loop {
            match client.admin().cluster().await.unwrap_err() {
                // On a loaded host, the first attempt can time out.
                Error::NoAnswer { .. } => {}
                error => break error,
            }
        };
        assert!(error.to_string().ends_with(expected), "{error}");
    }
}

/// Regression test: if a client was idle while the cluster added many results to its deduplication
/// table, the client's next call failed.
#[tokio::test]
async fn stale_call_of_an_idle_client_is_repeated_with_the_current_revision() {
    let revision = |number: u64| format!("lockring-revision: {number}\r\n");
    let stale = Problem::new(ErrorCode::StaleRequest, "test");
    let fake = Fake::script([
        Act::Reply(200, revision(5), CLUSTER.to_owned()),
        Act::Reply(
            stale.status,
            revision(900),
            serde_json::to_string(&stale).unwrap(),
        ),
        Act::Reply(201, revision(901), OPENED.to_owned()),
    ])
    .await;
    let client = client(&fake);
    client.admin().cluster().await.unwrap();
    client.open_session(&OpenSession::default()).await.unwrap();
    let requests = fake.seen().requests;
    let seen: Vec<_> = requests.iter().map(|one| one.revision.as_deref()).collect();
    assert_eq!(seen, [None, Some("5"), Some("900")]);
    assert_ne!(requests[1].key, requests[2].key);
}

#[tokio::test]
async fn stale_call_is_not_repeated_if_it_may_have_had_an_effect() {
    let fake = Fake::script([Act::Cut, Act::code(ErrorCode::StaleRequest)]).await;
    let error = client(&fake)
        .open_session(&OpenSession::default())
        .await
        .unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::StaleRequest));
    assert_eq!(error.certainty(), Certainty::Unknown);
    assert_eq!(fake.seen().requests.len(), 2);
}

/// Regression test: idempotency keys consisted of a prefix and a counter, so all clones of a
/// process generated the same keys.
#[tokio::test]
async fn keys_of_one_client_have_nothing_in_common() {
    let fake = Fake::script([Act::ok(GRANTED)]).await;
    let client = client(&fake);
    for lock in ["a", "b"] {
        client
            .acquire_lock(lock, &Acquire::default())
            .await
            .unwrap();
    }

    let seen = fake.seen();
    let [first, second] = [0, 1].map(|nth| seen.requests[nth].key.as_deref().unwrap());
    assert_ne!(first[..16], second[..16]);
    assert_ne!(first[16..], second[16..]);
}

#[tokio::test]
async fn stale_fence_is_a_result_of_a_check_and_no_error() {
    let newest = lockring_client::Fence::claimed(9);
    let mut stale = Problem::new(ErrorCode::FenceStale, "the newest is 9");
    stale.highest_fence = Some(Some(newest));
    let fake = Fake::script([Act::problem(&stale)]).await;

    let check = client(&fake).check_fence("a", newest).await.unwrap();
    assert!(!check.current);
    assert_eq!(check.highest_fence, Some(newest));
}

#[tokio::test]
async fn queued_acquire_is_repeated_with_the_same_key() {
    let body = r#"{"ticket":5,"position":1,"retry_after_ms":0}"#;
    let queued = || Act::Reply(202, String::new(), body.to_owned());
    let mut limit = Problem::new(ErrorCode::Limit, "too many at once");
    limit.retry_after_ms = Some(1);
    let script = [
        queued(),
        Act::Cut,
        queued(),
        queued(),
        Act::problem(&limit),
        Act::ok(GRANTED),
    ];
    let fake = Fake::script(script).await;

    let acquire = Acquire {
        wait_ms: Some(60_000),
        ..Acquire::default()
    };
    let began = Instant::now();
    let granted = client(&fake).acquire_lock("a/b", &acquire).await.unwrap();
    // The client waits 50 ms after each 202 response except the first.
    assert!(
        began.elapsed() > Duration::from_millis(100),
        "no pause between the requests"
    );
    assert_eq!((granted.fence.number(), granted.replayed), (9, true));

    let seen = fake.seen();
    assert_eq!(keys(&seen), [keys(&seen)[0]; 6]);
    assert!(
        seen.requests
            .iter()
            .all(|request| request.body == r#"{"wait_ms":60000}"#)
    );
    assert_eq!(seen.count("POST /v1/locks/a%2Fb/acquire"), 6);
}

/// Regression test: the error reported that the request had no effect, so the client did not check
/// for a lease, and the lock remained held.
#[tokio::test]
async fn failed_acquire_may_have_had_an_effect_if_it_was_queued() {
    let body = r#"{"ticket":5,"position":1,"retry_after_ms":0}"#;
    let queued = Act::Reply(202, String::new(), body.to_owned());
    let fake = Fake::script([queued, Act::code(ErrorCode::Unauthenticated)]).await;
    let acquire = Acquire {
        wait_ms: Some(60_000),
        ..Acquire::default()
    };
    let error = client(&fake).acquire_lock("db", &acquire).await;
    let error = error.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::Unauthenticated));
    assert_eq!(error.certainty(), Certainty::Unknown);
}

/// Regression test: after a `limit` error, the client retried with a new idempotency key, and could
/// acquire a second lease.
#[tokio::test]
async fn granted_acquire_is_repeated_with_the_same_key() {
    // None of the maximum hold time remains, so the client retries the request in order to measure
    // the remaining time from a later starting point.
    let granted = GRANTED.replace('}', r#","hold_ends_in_ms":0}"#);
    let mut limit = Problem::new(ErrorCode::Limit, "too many at once");
    limit.retry_after_ms = Some(1);
    let script = [Act::ok(&*granted), Act::problem(&limit), Act::ok(&*granted)];
    let fake = Fake::script(script).await;
    let acquire = Acquire {
        max_hold_ms: Some(1_000),
        ..Acquire::default()
    };
    client(&fake).acquire_lock("a/b", &acquire).await.unwrap();
    let seen = fake.seen();
    assert_eq!(keys(&seen), [keys(&seen)[0]; 3]);
}

#[tokio::test]
async fn leader_is_used_until_it_stops() {
    let leader = Fake::script([Act::ok(CLUSTER)]).await;
    let hint = format!("lockring-leader: {}\r\n", leader.url);
    let follower = Fake::script([Act::Reply(200, hint, CLUSTER.to_owned())]).await;
    let client = Client::new([&*follower.url, &*leader.url]).unwrap();
    for _ in 0..3 {
        client.admin().cluster().await.unwrap();
    }
    assert_eq!(
        (follower.seen().requests.len(), leader.seen().requests.len()),
        (1, 2)
    );

    drop(leader);
    client.admin().cluster().await.unwrap();
    client.admin().cluster().await.unwrap();
    assert_eq!(
        follower.seen().requests.len(),
        3,
        "the stopped leader is skipped, although the follower still names it"
    );
}

/// Regression test: the client sent its access token to any address that a response reported as the
/// leader's.
#[tokio::test]
async fn leader_that_is_not_configured_gets_no_request() {
    let leader = Fake::script([Act::ok(CLUSTER)]).await;
    let mut unready = Problem::new(ErrorCode::Unready, "test");
    unready.leader = Some(leader.url.clone());
    let hint = format!("lockring-leader: {}\r\n", leader.url);
    let served = Act::Reply(200, hint, CLUSTER.to_owned());
    let follower = Fake::script([Act::problem(&unready), served]).await;

    let client = client(&follower);
    for _ in 0..2 {
        client.admin().cluster().await.unwrap();
    }
    assert_eq!(leader.seen().requests, []);
}

#[tokio::test]
async fn unreachable_server_is_skipped() {
    let fake = Fake::script([Act::ok(CLUSTER)]).await;
    let client = Client::new([unused_address(), fake.url.clone()]).unwrap();
    assert_eq!(client.admin().cluster().await.unwrap().term, 3);
}

#[tokio::test]
async fn silent_server_is_skipped() {
    ignore_pauses();
    let silent = Fake::script([Act::Hang]).await;
    let fake = Fake::script([Act::ok(CLUSTER)]).await;
    let client = Client::builder()
        .endpoint(&*silent.url)
        .endpoint(&*fake.url)
        .attempt_timeout(Duration::from_millis(200))
        .build()
        .unwrap();
    client.admin().cluster().await.unwrap();
    silent
        .until("the silent connection is closed", |seen| seen.closed == [0])
        .await;
}

/// Regression test: if a load balancer silently dropped all connections, the client tried the dead
/// connections one at a time, and its sessions expired in the meantime.
#[tokio::test]
async fn idle_connections_are_closed_after_a_timeout() {
    ignore_pauses();
    let requests = AtomicUsize::new(0);
    let fake = Fake::start(move |request| {
        let were_dropped = requests.fetch_add(1, Ordering::Relaxed) >= 3;
        if were_dropped && request.connection < 3 {
            Act::Hang
        } else {
            Act::ok(CLUSTER)
        }
    })
    .await;
    let client = Client::builder().endpoint(&*fake.url);
    let client = client.attempt_timeout(Duration::from_secs(1));
    let client = client.build().unwrap();
    let (one, two, three) = tokio::join!(
        client.admin().cluster(),
        client.admin().cluster(),
        client.admin().cluster()
    );
    assert!(one.is_ok() && two.is_ok() && three.is_ok());
    client.admin().cluster().await.unwrap();
    let seen = fake.seen().requests.into_iter();
    let connections: Vec<_> = seen.map(|request| request.connection).skip(3).collect();
    assert_eq!(connections.len(), 2, "{connections:?}");
    assert_eq!(connections[1], 3);
}

/// Regression test: with unlimited timeouts, the first call panicked.
#[tokio::test]
async fn timeouts_can_be_unlimited() {
    let fake = Fake::script([Act::ok(CLUSTER), Act::ok(GRANTED)]).await;
    let client = Client::builder()
        .endpoint(&*fake.url)
        .timeout(Duration::MAX)
        .attempt_timeout(Duration::MAX)
        .connect_timeout(Duration::MAX)
        .build()
        .unwrap();
    client.admin().cluster().await.unwrap();
    let acquire = Acquire {
        wait_ms: Some(60_000),
        ..Acquire::default()
    };
    client.acquire_lock("a/b", &acquire).await.unwrap();
}

#[tokio::test]
async fn connection_is_reused_until_the_server_closes_it() {
    let close = Act::ReplyAndClose(200, String::new(), CLUSTER.to_owned());
    let fake = Fake::script([Act::ok(CLUSTER), close, Act::ok(CLUSTER)]).await;
    let client = client(&fake);
    for _ in 0..4 {
        client.admin().cluster().await.unwrap();
    }
    let seen = fake.seen();
    let connections = seen
        .requests
        .iter()
        .map(|request| request.connection)
        .collect::<Vec<_>>();
    assert_eq!(connections, [0, 0, 1, 1]);
}

#[tokio::test]
async fn error_says_whether_the_request_may_have_had_an_effect() {
    let with_timeout = |seconds, url: &str| {
        let timeout = Duration::from_secs(seconds);
        Client::builder()
            .endpoint(url)
            .timeout(timeout)
            .build()
            .unwrap()
    };
    let release = Release {
        session: Some(SessionId::from_bits(7)),
        fence: Some(Fence::claimed(9)),
        ..Release::default()
    };
    // A call usually fails before its deadline, when there is no time left for another backoff.
    // If the deadline interrupts an attempt instead, the client cannot rule out an effect.
    let refused = async || {
        for _ in 0..20 {
            let client = with_timeout(1, &unused_address());
            let started = Instant::now();
            let error = client.release_lock("db", &release).await.unwrap_err();
            if started.elapsed() < Duration::from_secs(1) {
                return error;
            }
        }
        panic!("every call lasted until its deadline");
    };
    let error = refused().await;
    assert!(
        matches!(
            error,
            Error::NoAnswer {
                certainty: Certainty::NoEffect,
                ..
            }
        ),
        "{error}"
    );

    ignore_pauses();
    let fake = Fake::script([Act::Cut, Act::code(ErrorCode::Unready)]).await;
    let error = with_timeout(2, &fake.url)
        .release_lock("db", &release)
        .await
        .unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::Unready));
    assert_eq!(
        error.certainty(),
        Certainty::Unknown,
        "the first attempt may have arrived"
    );
}

#[tokio::test]
async fn response_of_another_service_is_a_failed_attempt() {
    for (status, body) in [(200, CLUSTER), (404, "{}"), (502, "<html>")] {
        let no_revision = "lockring-revision: none\r\n".to_owned();
        let stranger = Fake::script([Act::Reply(status, no_revision, body.to_owned())]).await;
        let node = Fake::script([Act::ok(CLUSTER)]).await;

        let client = Client::new([&stranger.url, &node.url]).unwrap();
        client.admin().cluster().await.unwrap();
        assert_eq!(stranger.seen().requests.len(), 1, "{status}");
        assert_eq!(node.seen().requests.len(), 1, "{status}");
    }
}

#[tokio::test]
async fn invalid_arguments_are_rejected_without_a_request() {
    let fake = Fake::script([Act::ok(CLUSTER)]).await;
    let error = client(&fake).get_lock(&"x".repeat(513)).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "lock name must be 1 to 512 bytes long, without control characters"
    );
    let error = Client::builder()
        .endpoint(&*fake.url)
        .token("a\r\nb")
        .build()
        .unwrap_err();
    assert!(
        matches!(
            error,
            Error::Invalid {
                what: "access token",
                ..
            }
        ),
        "{error}"
    );
    // The trailing newline of a file is not part of the access token. Debug output hides the token.
    let builder = Client::builder().endpoint(&*fake.url);
    let client = builder.token("my-token\n").build().unwrap();
    assert!(!format!("{client:?}").contains("my-token"));
    assert!(Client::new::<&str>([]).is_err());
    assert!(fake.seen().requests.is_empty());
}

#[tokio::test]
async fn query_contains_only_the_fields_that_are_set() {
    let fake = Fake::script([Act::ok(r#"{"locks":[],"next":"b c"}"#)]).await;
    let client = client(&fake);
    let page = client.list_locks(&LocksQuery::default()).await.unwrap();
    let query = LocksQuery {
        prefix: Some("a/".into()),
        after: page.next,
        ..LocksQuery::default()
    };
    client.list_locks(&query).await.unwrap();
    let seen = fake.seen();
    assert_eq!(seen.requests[0].line, "GET /v1/locks");
    let (path, fields) = seen.requests[1].line.split_once('?').unwrap();
    let mut fields: Vec<_> = fields.split('&').collect();
    fields.sort_unstable();
    assert_eq!(
        (path, &*fields),
        ("GET /v1/locks", &["after=b%20c", "prefix=a%2F"][..])
    );
}
