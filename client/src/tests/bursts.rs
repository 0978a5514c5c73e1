//! Bursts of more concurrent calls than a slow cluster can serve within the 3 s attempt timeout.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;

use super::scripted::Fault::{Delay, Refuse, RefuseLate};
use super::scripted::*;
use crate::wire::{ErrorCode, Release, Released};
use crate::{Client, Error, Fence, SessionId};

/// Starts `count` concurrent releases, which the cluster rejects because their session does not
/// exist.
fn releases(client: &Client, count: u64) -> JoinSet<Result<Released, Error>> {
    let release = |number| {
        let client = client.clone();
        let release = Release {
            session: Some(SessionId::from_bits(7)),
            fence: Some(Fence::claimed(number)),
            ..Release::default()
        };
        async move { client.release_lock("db", &release).await }
    };
    (1..=count).map(release).collect()
}

/// Time spent queued in the client must not count toward the attempt timeout. Otherwise, requests
/// and their retries would be sent just before they time out.
#[tokio::test(start_paused = true)]
async fn queued_requests_are_sent_once_while_their_server_answers() {
    let client = start();
    inject(ALWAYS, "", Delay(1_000, 1_000));

    for result in releases(&client, 2_000).join_all().await {
        let error = result.unwrap_err();
        assert!(matches!(error, Error::Refused { .. }), "{error}");
    }
    assert_eq!(sent("/release").len(), 2_000);
}

#[tokio::test(start_paused = true)]
async fn queued_requests_leave_a_server_that_is_silent_or_has_no_quorum() {
    for fault in [Delay(60_000, 0), RefuseLate(2_000, ErrorCode::Unready)] {
        start();
        inject(ALWAYS, "", fault);
        let client = Client::new(["http://a:1", "http://b:1", "http://c:1"]).unwrap();
        let mut calls = releases(&client, 4_000);

        pass(3_100).await;
        let sent_to_first = sent_to("a:1");
        pass(2_800).await;
        assert!(sent_to_first > 0);
        assert_eq!(sent_to("a:1"), sent_to_first);
        calls.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn burst_on_a_slow_cluster_is_served() {
    let client = start();
    inject(ALWAYS, "", Delay(1_000, 1_000));

    let try_lock = |nth| client.try_lock(format!("lock-{nth}")).into_future();
    let calls: JoinSet<_> = (0..1_500).map(try_lock).collect();
    assert!(calls.join_all().await.iter().all(Result::is_ok));
    assert_eq!(sent("/acquire").len(), 1_500);
}

/// With only four batches in flight, many requests would wait for a whole round trip.
#[tokio::test(start_paused = true)]
async fn callers_of_a_distant_cluster_hardly_wait_for_each_other() {
    let client = start();
    inject(ALWAYS, "", Delay(50, 50));

    let caller = |nth: u64| {
        let client = client.clone();
        async move {
            pass(nth % 100).await;
            for _ in 0..10 {
                let guard = client.lock(format!("lock-{nth}")).await.unwrap();
                guard.release().await.unwrap();
            }
        }
    };
    (0..256)
        .map(caller)
        .collect::<JoinSet<_>>()
        .join_all()
        .await;
    assert!(now_ms() < 100 + 20 * 107, "{}", now_ms());
}

#[tokio::test(start_paused = true)]
async fn locks_fail_together_if_no_node_has_ever_answered() {
    let client = start();
    inject(ALWAYS, "", Delay(60_000, 0));

    let calls: JoinSet<_> = (0..600).map(|_| client.lock("db").into_future()).collect();
    assert!(calls.join_all().await.iter().all(Result::is_err));
    assert!(now_ms() <= 11_000, "{}", now_ms());
}

#[tokio::test(start_paused = true)]
async fn locks_wait_for_a_cluster_that_first_answers_within_the_timeout() {
    let client = start();
    inject(ALWAYS, "", Delay(60_000, 0));

    let lock = |nth| client.lock(format!("lock-{nth}")).into_future();
    let calls: JoinSet<_> = (0..300).map(lock).collect();
    pass(7_000).await;
    heal();
    assert!(calls.join_all().await.iter().all(Result::is_ok));
}

/// Under a rate limit, retries on behalf of cancelled callers would use up the quota.
#[tokio::test(start_paused = true)]
async fn request_is_not_retried_for_a_caller_that_has_left() {
    let client = start();
    inject(ALWAYS, "", Refuse(ErrorCode::Unready));

    let cancelled = timeout(Duration::from_secs(2), client.lock("db")).await;
    assert!(cancelled.is_err());
    pass(1).await;
    let attempts = sent("").len();
    assert!(attempts > 1);

    pass(20_000).await;
    assert_eq!(sent("").len(), attempts);
}
