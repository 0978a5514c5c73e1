//! Operators revoke leases. The holder learns of it from an event, or from the response to a
//! renewal.

use std::time::Duration;

use lockring_client::{Client, LockGuard, LostCause, Session, State};
use tokio::time::{Instant, timeout};

use crate::fake::{Act, Fake};
use crate::leases;
use crate::sessions::{RENEW, healthy};

const TIMEOUT: Duration = Duration::from_secs(30);
const EVENTS: &str = "GET /v1/sessions/00000000000000000000000000000007/events";

/// Acquires a lock with a session that expires after two seconds.
async fn acquire(fake: &Fake) -> (Session, LockGuard) {
    let client = Client::new([&*fake.url]).unwrap();
    let session = client.session().open().await.unwrap();
    let guard = session.acquire("db").await.unwrap();
    (session, guard)
}

#[tokio::test]
async fn holder_receives_a_revocation_with_reason_and_deadline() {
    let fake = Fake::start(|request| match &*request.line {
        EVENTS => Act::Stream(
            String::new(),
            "event: revoke_requested\ndata: {\"event\":\"revoke_requested\",\"lock\":\"db\",\
             \"fence\":3,\"reason\":\"maintenance\",\"deadline_in_ms\":1000}\n\n"
                .to_owned(),
        ),
        _ => leases::healthy(request),
    })
    .await;
    let (_session, guard) = acquire(&fake).await;
    let revocation = timeout(TIMEOUT, guard.revoke_requested()).await.unwrap();
    assert_eq!(revocation.reason, "maintenance");
    let left = revocation
        .deadline
        .saturating_duration_since(std::time::Instant::now());
    assert!(left <= Duration::from_secs(1));
}

/// Regression test: if its event stream was silent, a holder never learned of a revocation.
#[tokio::test]
async fn revoked_lease_ends_in_time_without_an_event() {
    let begun = Instant::now();
    let ends_in = Duration::from_millis(3_000);
    let fake = Fake::start(move |request| match &*request.line {
        RENEW => {
            let left = ends_in.saturating_sub(begun.elapsed()).as_millis();
            Act::ok(format!(
                r#"{{"expires_in_ms":2000,"revoked":[{{"lock":"db","fence":3,
                    "reason":"maintenance","ends_in_ms":{left}}}]}}"#
            ))
        }
        _ => healthy(request),
    })
    .await;
    let (session, guard) = acquire(&fake).await;
    let revocation = timeout(TIMEOUT, guard.revoke_requested()).await.unwrap();
    assert_eq!(revocation.reason, "maintenance");
    let reason = "maintenance".to_owned();
    let lost = timeout(TIMEOUT, guard.lost()).await.unwrap();
    assert_eq!(lost, LostCause::Revoked { reason });
    assert!(
        begun.elapsed() > Duration::from_millis(2_900),
        "it lost the lease too early"
    );
    assert_eq!(session.state(), State::Healthy);
}
