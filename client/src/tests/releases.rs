//! What a release reports if it is late.

use std::time::Duration;

use super::scripted::Fault::{Cut, Delay, Refuse};
use super::scripted::{ALWAYS, CLOSE, break_lock, heal, inject, pass, start};
use crate::wire::ErrorCode;
use crate::{Error, LostCause};

const SECOND: Duration = Duration::from_secs(1);
const BROKEN: LostCause = LostCause::Broken { reason: None };

#[tokio::test(start_paused = true)]
async fn release_that_arrives_after_the_expiry_reports_only_a_break() {
    for is_broken in [false, true] {
        let client = start();
        let guard = client.lock("db").ttl(2 * SECOND).await.unwrap();
        if is_broken {
            break_lock();
        }
        inject(ALWAYS, "", Refuse(ErrorCode::Unready));
        let (released, ()) = tokio::join!(guard.release(), async {
            pass(5_000).await;
            heal();
        });
        match released {
            Err(Error::Lost(BROKEN)) if is_broken => {}
            Ok(()) if !is_broken => {}
            other => panic!("{is_broken}: {other:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn retried_release_reports_a_break() {
    let client = start();
    let guard = client.lock("db").await.unwrap();
    break_lock();
    inject(1, CLOSE, Cut);
    assert!(matches!(guard.release().await, Err(Error::Lost(BROKEN))));
}

#[tokio::test(start_paused = true)]
async fn hold_time_that_ends_during_the_release_is_no_loss() {
    let client = start();
    let guard = client.lock("db").max_hold(SECOND).await.unwrap();
    inject(1, CLOSE, Delay(2_000, 1));
    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn late_completion_tells_a_break_from_the_end_of_the_hold_time() {
    for expected in [LostCause::MaxHold, BROKEN] {
        let client = start();
        let guard = client.lock("db").max_hold(SECOND).await.unwrap();
        if expected == BROKEN {
            break_lock();
        }
        inject(1, "/release", Delay(2_000, 1));
        let completed = guard.complete(600 * SECOND).await;
        assert!(
            matches!(&completed, Err(Error::Lost(cause)) if *cause == expected),
            "{completed:?}"
        );
    }
}
