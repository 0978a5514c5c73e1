//! Guards: renewal, loss, cancellation and release. The default TTL is 10 s.

use std::future::pending;
use std::io::Write;
use std::sync::mpsc;
use std::time::Duration;

use futures_util::StreamExt;
use lockring_core::{Acquirer, Close, LockName, Op};
use serde_json::json;
use tokio::time::timeout;

use super::scripted::Fault::{Answer, Cut, Delay, Refuse};
use super::scripted::*;
use crate::wire::{Acquire, ErrorCode};
use crate::{Error, LostCause, Mode};

const SECOND: Duration = Duration::from_secs(1);
const GIVE_UP: &str = "?gave_up=true";

#[tokio::test(start_paused = true)]
async fn guard_is_renewed_through_failures_until_it_is_dropped() {
    let client = start();
    let guard = client.lock("db").await.unwrap();
    drop(client);
    inject(20, "/renew", Refuse(ErrorCode::Unready));
    guard.run(pass(60_000)).await.unwrap();
    let shown = format!("{guard:?}");
    assert!(
        shown.len() < 200 && !shown.contains(&guard.session().short()),
        "{shown}"
    );
    drop(guard);
    pass(10).await;
    assert_eq!(sessions(), 0);
}

#[tokio::test(start_paused = true)]
async fn lease_without_renewals_is_lost_early_and_for_good() {
    let client = start();
    let guard = client.lock("db").await.unwrap();
    inject(ALWAYS, "/renew", Delay(1, 6_600));
    let stopped = guard.run(pending::<()>()).await;
    assert!(matches!(stopped, Err(Error::Lost(LostCause::Unreachable))));
    assert_eq!(now_ms(), 9_000);
    // A late renewal response arrives during this time, but the guard remains invalid. The client
    // does not abandon the session until the full TTL has passed, because the holder may still be
    // stopping.
    pass(999).await;
    assert!(!guard.is_valid() && sent(GIVE_UP).is_empty());
    pass(10).await;
    assert_eq!((sent(GIVE_UP).len(), sessions()), (1, 0));
    let step = guard.run(async { unreachable!("the lock is lost") });
    assert!(step.await.is_err());
    assert!(matches!(guard.release().await, Err(Error::Lost(_))));
    assert!(sent(CLOSE).is_empty(), "that would skip the lock delay");
}

/// Regression test: after a restore, the session held an older lease, so the count was unchanged.
#[tokio::test(start_paused = true)]
async fn another_lease_of_the_session_neither_causes_nor_hides_a_loss() {
    let client = start();
    let guard = client.lock("db").await.unwrap();
    let acquire = |name| {
        apply(Op::Acquire(lockring_core::Acquire {
            by: Acquirer::Session(guard.session()),
            lock: LockName::parse(name).unwrap(),
            mode: Mode::Exclusive,
            wait_ms: 0,
            max_hold_ms: None,
            value: String::new(),
            reclaim: false,
            arrived: None,
            any: None,
        }));
    };
    acquire("other");
    guard.run(pass(20_000)).await.unwrap();
    break_lock();
    acquire("db");
    let lost = timeout(4 * SECOND, guard.lost()).await;
    assert_eq!(lost, Ok(LostCause::Broken { reason: None }));
}

#[tokio::test(start_paused = true)]
async fn waiter_learns_of_its_grant_from_a_renewal() {
    let client = start();
    let holder = client.lock("db").await.unwrap();
    // The request joins the queue, but its node then stops responding. Health checks succeed.
    inject(1, "/acquire", Delay(1, 1));
    inject(ALWAYS, "/acquire", Delay(1, 3_600_000));
    let release = async {
        pass(1_000).await;
        holder.release().await.unwrap();
    };
    let (waiter, ()) = tokio::join!(async { client.lock("db").await.unwrap() }, release);
    assert!(waiter.is_valid() && now_ms() < 3_400);
}

#[tokio::test(start_paused = true)]
async fn late_renewal_is_hedged_eight_times() {
    let client = start();
    let guard = client.lock("db").await.unwrap();
    inject(8, "/renew", Delay(3_600_000, 1));
    pass(6_700).await;
    assert!(guard.remaining() > 8 * SECOND);
    assert_eq!(sent("/renew").len(), 9);
}

#[tokio::test(start_paused = true)]
async fn late_renewal_is_hedged_once_for_each_other_endpoint() {
    start();
    let client = crate::Client::new(["http://a:1", "http://b:1", "http://c:1"]).unwrap();
    let _guard = client.lock("db").await.unwrap();
    inject(ALWAYS, "/renew", Delay(3_600_000, 1));
    pass(5_900).await;
    assert_eq!(["a:1", "b:1", "c:1"].map(sent_to), [2, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn renewal_is_not_hedged_after_its_session_has_ended() {
    let client = start();
    let guard = client.lock("db").await.unwrap();
    inject(ALWAYS, "/renew", Delay(3_600_000, 1));
    pass(4_000).await;
    guard.release().await.unwrap();
    client.close().await.unwrap();
    pass(10_000).await;
    assert_eq!(sent("/renew").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn renewals_of_a_slow_cluster_are_hedged_only_once() {
    let client = start();
    let guard = client.lock("db").await.unwrap();
    inject(ALWAYS, "/renew", Delay(1, 3_000));
    guard.run(pass(60_000)).await.unwrap();
    // Each of the 18 rounds has one retry.
    let renewals = sent("/renew").len();
    assert!(renewals <= 2 * 18 + 8, "{renewals}");
}

#[tokio::test(start_paused = true)]
async fn renewal_shows_what_an_operator_has_done() {
    let client = start();
    let broken = client.lock("db").await.unwrap();
    break_lock();
    assert_eq!(broken.lost().await, LostCause::Broken { reason: None });
    let ended = client.lock("db").await.unwrap();
    apply(Op::Close(Close::done(ended.session())));
    assert!(matches!(ended.lost().await, LostCause::Gone { .. }));
    assert!(now_ms() < 7_000);

    let begun = now_ms();
    let revoked = client.lock("db").await.unwrap();
    revoke();
    let reason = revoked.revoke_requested().await.reason;
    assert!(revoked.is_valid() && reason == "why");
    assert_eq!(revoked.lost().await, LostCause::Revoked { reason });
    assert!((9_300..9_400).contains(&(now_ms() - begun)));
}

#[tokio::test(start_paused = true)]
async fn release_reports_a_loss_that_no_renewal_has_shown() {
    let client = start();
    let guard = client.lock("db").await.unwrap();
    break_lock();
    assert!(matches!(guard.release().await, Err(Error::Lost(_))));
}

#[tokio::test(start_paused = true)]
async fn lease_ends_just_before_its_maximum_hold_time() {
    let client = start();
    let guard = client.lock("db").max_hold(SECOND).await.unwrap();
    assert_eq!(guard.lost().await, LostCause::MaxHold);
    assert!((900..910).contains(&now_ms()));
}

#[tokio::test(start_paused = true)]
async fn acquisition_that_is_dropped_at_any_moment_leaves_nothing() {
    let client = start();
    for ms in 0..6 {
        drop(timeout(Duration::from_millis(ms), client.lock("db")).await);
        pass(1_500).await;
        assert_eq!(sessions(), 0, "after {ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn release_that_is_dropped_or_fails_goes_on() {
    let client = start();
    for is_dropped in [true, false] {
        let guard = client.try_lock("db").ttl(600 * SECOND).await.unwrap();
        inject(ALWAYS, "", Refuse(ErrorCode::Unready));
        if is_dropped {
            assert!(timeout(SECOND, guard.release()).await.is_err());
        } else {
            assert!(guard.release().await.is_err());
        }
        pass(60_000).await;
        heal();
        pass(2_000).await;
        assert_eq!(sessions(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn completion_that_is_never_polled_keeps_its_period() {
    let client = start();
    let guard = client.lock("db").await.unwrap();
    let completion = guard.complete(600 * SECOND);
    pass(10).await;
    assert!(sent("/release").is_empty());

    drop(completion);
    pass(10).await;
    let releases = sent("/release");
    assert_eq!(releases.len(), 1);
    assert!(releases[0].contains(r#""once_per_ms":600000"#));
}

#[tokio::test(start_paused = true)]
async fn candidate_and_observer_survive_lost_sessions_and_outages() {
    let client = start();
    let _first = client.lock("db").await.unwrap();
    let mut observer = client.observe("db");
    inject(ALWAYS, "prefix=db", Refuse(ErrorCode::Unready));
    let outage = async {
        pass(1_000).await;
        inject(ALWAYS, "", Refuse(ErrorCode::Unready));
        assert!(timeout(60 * SECOND, observer.next()).await.is_err());
        heal();
    };
    let (elected, ()) = tokio::join!(client.campaign("db", "here"), outage);
    assert!(elected.unwrap().is_valid());
}

#[tokio::test(start_paused = true)]
async fn acquisition_begins_again_only_if_that_can_help() {
    let client = start();
    for code in [ErrorCode::SessionGone, ErrorCode::LeaseEnded] {
        inject(1, "/acquire", Refuse(code));
        let guard = client.try_lock("db").await.unwrap();
        guard.release().await.unwrap();
    }
    for code in [
        ErrorCode::Forbidden,
        ErrorCode::Unauthenticated,
        ErrorCode::Limit,
    ] {
        inject(ALWAYS, "", Refuse(code));
        assert_eq!(client.try_lock("db").await.unwrap_err().code(), Some(code));
        heal();
    }
    assert!(now_ms() < 1_000);
}

/// After a long wait, a retry can be rejected with `stale_request`. The acquisition must then start
/// over instead of failing.
#[tokio::test(start_paused = true)]
async fn acquisition_continues_if_the_cluster_has_forgotten_its_wait() {
    let client = start();
    let first = client.lock("db").await.unwrap();
    let forget = async {
        pass(20_000).await;
        inject(1, "/acquire", Refuse(ErrorCode::StaleRequest));
        pass(1_000).await;
        drop(first);
    };
    assert!(tokio::join!(client.lock("db"), forget).0.is_ok());
}

/// The client caps each request's `wait_ms` at the server's maximum, and waits again if the request
/// times out.
#[tokio::test(start_paused = true)]
async fn wait_can_be_longer_than_the_server_accepts() {
    let client = start();
    inject(1, "/acquire", Refuse(ErrorCode::WaitTimeout));
    let _guard = client.lock("db").wait(30 * 3_600 * SECOND).await.unwrap();
    let first: Acquire = serde_json::from_str(&sent("/acquire")[0]).unwrap();
    assert_eq!(first.wait_ms, Some(24 * 3_600_000));
}

#[tokio::test(start_paused = true)]
async fn session_that_is_not_renewed_does_not_affect_the_others() {
    let client = start();
    let mut guards = [
        client.lock("db").await.unwrap(),
        client.lock("b").await.unwrap(),
    ];
    guards.sort_by_key(crate::LockGuard::session);
    let [forbidden, kept] = guards;
    let rows = json!({"sessions": [
        {"session": forbidden.session(), "expires_in_ms": 0, "error": "forbidden"},
        {"session": kept.session(), "expires_in_ms": 10_000, "leases": 1},
    ]});
    inject(ALWAYS, "/sessions/renew", Answer(rows));
    inject(ALWAYS, "/renew", Refuse(ErrorCode::Forbidden));
    assert_eq!(forbidden.lost().await, LostCause::Unreachable);
    assert!(kept.remaining() > 6 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn cluster_that_has_never_answered_is_an_error_with_its_source() {
    let client = start();
    inject(ALWAYS, "", Cut);
    let error = client.lock("db").await.unwrap_err();
    assert!(
        std::error::Error::source(&error)
            .unwrap()
            .is::<std::io::Error>()
    );
}

#[tokio::test(start_paused = true)]
async fn observer_fails_if_no_node_has_ever_answered() {
    let client = start();
    inject(ALWAYS, "", Cut);
    let first = timeout(10 * SECOND, client.observe("db").next()).await;
    assert!(matches!(first, Ok(Some(Err(Error::NoAnswer { .. })))));
}

/// The call timeout applies to the acquisition as a whole, not to each of its steps.
#[tokio::test(start_paused = true)]
async fn outage_adds_only_one_timeout_to_a_limited_wait() {
    let client = start();
    let guard = client.lock("db").await.unwrap();
    inject(ALWAYS, "", Refuse(ErrorCode::Unready));
    drop(guard);
    pass(1).await;
    let begun = now_ms();
    let error = client.try_lock("db").await.unwrap_err();
    assert!(error.is_temporary() && !error.is_held(), "{error}");
    let took_ms = now_ms() - begun;
    assert!(took_ms < 10_100, "{took_ms}");
}

#[tokio::test(start_paused = true)]
async fn quota_does_not_end_a_wait_before_its_limit() {
    let client = start();
    inject(ALWAYS, "", Refuse(ErrorCode::Limit));
    let error = client.lock("db").wait(5 * SECOND).await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::Limit));
    assert!(now_ms() >= 5_000, "{}", now_ms());
}

#[tokio::test(start_paused = true)]
async fn name_that_is_given_twice_is_merged_unless_its_modes_differ() {
    let client = start();
    let same = client.lock_all([("db", Mode::Shared), ("db", Mode::Shared)]);
    assert_eq!(same.await.unwrap().leases().len(), 1);
    let different = client.lock_all([("db", Mode::Shared), ("db", Mode::Exclusive)]);
    assert!(matches!(different.await, Err(Error::Invalid { .. })));
}

/// Regression test: the caller received one permit, although it had asked for two.
#[tokio::test(start_paused = true)]
async fn semaphore_that_is_listed_twice_is_rejected() {
    let permit = ("gpus", Mode::Permits { permits: 1, of: 4 });
    let twice = start().lock_all([permit, permit]);
    assert!(matches!(twice.await, Err(Error::Invalid { .. })));
}

#[tokio::test(start_paused = true)]
async fn dropped_guard_is_released_before_the_next_try() {
    let client = start();
    inject(ALWAYS, CLOSE, Delay(100, 1));
    for _ in 0..3 {
        drop(client.try_lock("db").await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn waits_that_cannot_succeed_end() {
    let client = start();
    let too_short = client.lock("db").max_hold(SECOND / 1_000);
    assert!(timeout(SECOND, too_short).await.unwrap().is_err());
    let _hanging_member = client.sessions().start_work();
    timeout(11 * SECOND, client.close())
        .await
        .unwrap()
        .unwrap_err();
    assert!(matches!(
        client.observe("db").next().await,
        Some(Err(Error::Closed))
    ));
}

#[tokio::test(start_paused = true)]
async fn closing_hands_over_no_lock_that_is_in_use() {
    let client = start();
    let guard = client.lock("db").await.unwrap();
    client.close().await.unwrap();
    assert_eq!(guard.lost().await, LostCause::Closed);
    pass(5_000).await;
    assert_eq!((sessions(), sent("/renew").len()), (1, 0));
    guard.release().await.unwrap_err();
    assert_eq!(sessions(), 0);
}

#[tokio::test(start_paused = true)]
async fn closing_releases_a_grant_that_was_not_delivered() {
    let client = start();
    let mut request = client.lock("db").into_future();
    assert!(futures_util::poll!(&mut request).is_pending());
    pass(1_000).await;
    client.close().await.unwrap();
    assert_eq!(sessions(), 0);
    assert!(matches!(request.await, Err(Error::Closed)));
}

#[tokio::test(start_paused = true)]
async fn closed_client_sends_nothing() {
    let client = start();
    let session = client.lock("db").await.unwrap().session();
    client.close().await.unwrap();
    let errors = [
        client.follow_ring("r").await.err(),
        client.events().subscribe().await.err(),
        client.open_stream("/v1/events").await.err(),
        client.renew_session(session).await.err(),
        client.acquire_lock("db", &Acquire::default()).await.err(),
    ];
    let is_closed = |error: &_| matches!(error, Some(Error::Closed));
    assert!(errors.iter().all(is_closed), "{errors:?}");
}

/// `close` must also wait for the retries of a request that closes a session, not only for the
/// first call.
#[tokio::test(start_paused = true)]
async fn closing_after_an_outage_waits_for_the_release() {
    let client = start();
    let guard = client.lock("db").ttl(600 * SECOND).await.unwrap();
    inject(ALWAYS, "", Refuse(ErrorCode::Unready));
    drop(guard);
    pass(60_000).await;
    heal();
    client.close().await.unwrap();
    assert_eq!(sessions(), 0);
}

#[tokio::test(start_paused = true)]
async fn closing_fails_if_a_lock_stays_held() {
    for code in [ErrorCode::Unready, ErrorCode::Unauthenticated] {
        for ttl in [SECOND, 600 * SECOND] {
            let client = start();
            let guard = client.lock("db").ttl(ttl).await.unwrap();
            inject(ALWAYS, "", Refuse(code));
            drop(guard);
            client.close().await.unwrap_err();
        }
    }
}

/// A log writer that blocks on each write until the test has received the line.
struct Log(mpsc::SyncSender<String>);

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let _ = self.0.send(String::from_utf8_lossy(bytes).into_owned());
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn long_wait_is_logged_and_a_blocked_log_costs_no_lock() {
    let client = start();
    let (log, lines) = mpsc::sync_channel(0);
    let subscriber = tracing_subscriber::fmt().with_writer(move || Log(log.clone()));
    let _default = tracing::subscriber::set_default(subscriber.finish());
    let holder = client.lock("db").await.unwrap();
    assert!(
        client
            .lock("db")
            .wait(45 * SECOND)
            .await
            .unwrap_err()
            .is_held()
    );
    assert!(holder.is_valid());
    let line = lines.recv_timeout(30 * SECOND).unwrap();
    assert!(line.contains(&holder.session().short()), "{line}");
}
