//! Batching of requests from many concurrent tasks.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use lockring_client::wire::{Batch, ErrorCode, Problem, Release, Released};
use lockring_client::{Client, Error, Fence, SessionId};

use crate::fake::{Act, Fake, Request};

const TASKS: u64 = 200;
/// The fencing token of the only release that is rejected. The first attempt of this release is
/// batched, because only the first eight requests are sent individually. A retry may or may not be
/// batched.
const STALE_FENCE: u64 = 77;

const BATCH: &str = "POST /v1/batch";
const RELEASED: &str = r#"{"released":true,"replayed":false}"#;

/// Responds like the server, to a batch or to a single release.
fn respond(request: &Request) -> Act {
    let stale = format!(r#""fence":{STALE_FENCE}}}"#);
    if request.line != BATCH {
        return if request.body.contains(&stale) {
            Act::code(ErrorCode::FenceStale)
        } else {
            Act::ok(RELEASED)
        };
    }
    respond_to_batch(request, |release| {
        if release.contains(&stale) {
            rejected(&Problem::new(ErrorCode::FenceStale, "ended"))
        } else {
            format!(r#"{{"status":200,"revision":7,"body":{RELEASED}}}"#)
        }
    })
}

/// Responds to a batch by calling `respond` with the body of each request.
fn respond_to_batch(request: &Request, respond: impl Fn(&str) -> String) -> Act {
    let batch: Batch = serde_json::from_str(&request.body).unwrap();
    let bodies = batch.requests.iter().map(|part| part.body.as_ref());
    let responses: Vec<_> = bodies.map(|body| respond(body.unwrap().get())).collect();
    Act::ok(format!(r#"{{"responses":[{}]}}"#, responses.join(",")))
}

fn rejected(problem: &Problem) -> String {
    let status = problem.status;
    let body = serde_json::to_string(problem).unwrap();
    format!(r#"{{"status":{status},"revision":7,"body":{body}}}"#)
}

/// Releases many locks concurrently.
async fn release_many(client: &Client) -> Vec<Result<Released, Error>> {
    let releases = (1..=TASKS).map(|number| {
        let client = client.clone();
        async move {
            let release = Release {
                session: Some(SessionId::from_bits(7)),
                fence: Some(Fence::claimed(number)),
                ..Release::default()
            };
            client
                .release_lock(&format!("lock-{number}"), &release)
                .await
        }
    });
    let releases: Vec<_> = releases.map(tokio::spawn).collect();
    let mut results = Vec::new();
    for release in releases {
        results.push(release.await.unwrap());
    }
    results
}

#[tokio::test]
async fn many_tasks_share_requests() {
    let fake = Fake::start(respond).await;
    let client = Client::new([&*fake.url]).unwrap();
    for (number, released) in (1..).zip(release_many(&client).await) {
        match number {
            STALE_FENCE => assert_eq!(released.unwrap_err().code(), Some(ErrorCode::FenceStale)),
            _ => assert!(released.unwrap().released),
        }
    }
    let requests = fake.seen().requests.len();
    assert!(requests < 20, "{requests} requests for {TASKS} tasks");
}

#[tokio::test]
async fn failed_batch_is_repeated_with_the_same_keys() {
    let is_first = AtomicBool::new(true);
    let fake = Fake::start(move |request| {
        // The first batch with many releases gets no response.
        let is_large_batch = request.line == BATCH && request.body.len() > 10_000;
        if is_large_batch && is_first.swap(false, Ordering::Relaxed) {
            Act::Cut
        } else {
            respond(request)
        }
    })
    .await;
    let client = Client::new([&*fake.url]).unwrap();
    let results = release_many(&client).await;
    let rejected = results.iter().filter(|one| one.is_err()).count();
    assert_eq!(rejected, 1, "only the release with the stale fence");
    assert_repeated_with_the_same_keys(&fake.seen().requests);
}

/// Regression test: after an idle connection broke, the client sent its requests to a different
/// server for one second.
#[tokio::test]
async fn batch_is_sent_again_if_its_idle_connection_was_broken() {
    let batches = AtomicUsize::new(0);
    let fake = Fake::start(move |request| {
        if request.line == BATCH {
            match batches.fetch_add(1, Ordering::Relaxed) {
                // The second batch is sent on an idle connection, which the server closes.
                1 => Act::Cut,
                // The idempotency keys must also remain the same after this error.
                2 => respond_to_batch(request, |_| {
                    let mut limit = Problem::new(ErrorCode::Limit, "too many at once");
                    limit.retry_after_ms = Some(1);
                    rejected(&limit)
                }),
                _ => respond(request),
            }
        } else {
            respond(request)
        }
    })
    .await;
    let other = Fake::start(respond).await;
    let client = Client::new([&*fake.url, &*other.url]).unwrap();
    release_many(&client).await;
    let before = fake.seen().requests.len();
    release_many(&client).await;
    assert_repeated_with_the_same_keys(&fake.seen().requests[before..]);
    assert!(other.seen().requests.is_empty());
}

/// Regression test: when an operator sent many requests, the client batched them, and they were
/// rejected if the operator's access token lacked the `lock` permission.
#[tokio::test]
async fn requests_of_operators_are_sent_alone() {
    let fake = Fake::start(|_| Act::ok(r#"{"leases":1,"released":[]}"#)).await;
    let client = Client::new([&*fake.url]).unwrap();
    let requests = (0..20).map(|number| {
        let client = client.clone();
        tokio::spawn(async move {
            client
                .admin()
                .break_lock(&format!("lock-{number}"), "test")
                .await?;
            client
                .admin()
                .end_session(&format!("{number:08}"), "test")
                .await
        })
    });
    for request in requests.collect::<Vec<_>>() {
        request.await.unwrap().unwrap();
    }
    assert_eq!(fake.seen().count(BATCH), 0);
}

fn assert_repeated_with_the_same_keys(requests: &[Request]) {
    let batches = requests.iter().filter(|request| request.line == BATCH);
    let batches = batches.map(|request| serde_json::from_str::<Batch>(&request.body).unwrap());
    let mut keys: Vec<_> = batches
        .flat_map(|batch| batch.requests)
        .map(|part| (part.path, part.idempotency_key.unwrap()))
        .collect();
    let sent = keys.len();
    keys.sort();
    keys.dedup();
    let distinct = keys.len();
    assert!(sent > distinct, "no batch was repeated");
    keys.dedup_by(|one, other| one.0 == other.0);
    assert_eq!(
        keys.len(),
        distinct,
        "a request was repeated with another key"
    );
}
