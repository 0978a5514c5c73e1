//! The session that an acquire request opens.

use std::time::Duration;

use tokio::time::timeout;

use super::scripted::Fault::{Cut, Delay, Refuse};
use super::scripted::*;
use crate::wire::ErrorCode;

#[tokio::test(start_paused = true)]
async fn free_lock_takes_one_request_and_its_release_another() {
    let client = start();
    for pause_ms in [0, 500, 1_600, 600_000] {
        pass(pause_ms).await;
        let before = sent("").len();
        let guard = client.lock("db").await.unwrap();
        assert_eq!(sent("").len(), before + 1);
        guard.release().await.unwrap();
        assert_eq!((sent("").len(), sessions()), (before + 2, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn refused_request_leaves_no_session_to_close() {
    let client = start();
    let _holder = client.lock("db").await.unwrap();
    for wait in [Duration::ZERO, Duration::from_secs(1)] {
        assert!(client.lock("db").wait(wait).await.unwrap_err().is_held());
    }
    pass(100).await;
    assert_eq!((sent(CLOSE).len(), sessions()), (0, 1));
}

#[tokio::test(start_paused = true)]
async fn request_that_arrives_after_its_caller_has_left_acquires_nothing() {
    let client = start();
    inject(1, "/acquire", Delay(2_000, 1));
    timeout(Duration::from_secs(1), client.lock("db"))
        .await
        .unwrap_err();
    pass(2_000).await;
    assert_eq!((sent(CLOSE).len(), sessions()), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn grant_that_was_missed_is_released_if_its_retry_is_rejected() {
    let client = start();
    inject(1, "/acquire", Cut);
    inject(1, "/acquire", Refuse(ErrorCode::Forbidden));
    client.lock("db").await.unwrap_err();
    pass(10).await;
    assert_eq!((sent(CLOSE).len(), sessions()), (1, 0));
}

/// A wait that an operator has cancelled must not rejoin the queue, or the cancelled job could run
/// after a newer one.
#[tokio::test(start_paused = true)]
async fn operator_cancels_a_wait() {
    let client = start();
    let _holder = client.lock("db").await.unwrap();
    let waiter = tokio::spawn(client.lock("db").into_future());
    pass(100).await;

    end_sessions_without_leases();
    pass(5_000).await;
    assert!(waiter.is_finished());
    assert!(!waiter.await.unwrap().unwrap_err().is_temporary());
}

#[tokio::test(start_paused = true)]
async fn operator_does_not_cancel_a_campaign() {
    let client = start();
    let holder = client.lock("db").await.unwrap();

    let candidate = tokio::spawn(client.campaign("db", "me").into_future());
    pass(100).await;
    end_sessions_without_leases();
    drop(holder);
    assert!(candidate.await.unwrap().unwrap().is_valid());
}

#[tokio::test(start_paused = true)]
async fn operator_cancels_a_wait_whose_client_is_cut_off_for_longer_than_its_ttl() {
    let client = start();
    let _holder = client
        .lock("db")
        .ttl(Duration::from_secs(600))
        .await
        .unwrap();
    let waiter = tokio::spawn(client.lock("db").into_future());
    pass(100).await;

    inject(ALWAYS, "", Refuse(ErrorCode::Unready));
    pass(2_000).await;
    end_sessions_without_leases();
    pass(30_000).await;
    assert!(!waiter.is_finished());

    heal();
    pass(10_000).await;
    assert!(waiter.is_finished());
    assert!(waiter.await.unwrap().unwrap_err().is_ended_by_operator());
}
