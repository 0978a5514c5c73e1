//! Waits for a lock during which the cluster ends the wait, or a lease of the session.

use std::io::{self, Write};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lockring_client::Client;
use lockring_client::wire::ErrorCode;
use tokio::time::timeout;

use crate::fake::{Act, Fake, Seen};
use crate::sessions::healthy;

const ACQUIRE: &str = "POST /v1/locks/db/acquire";
const GET_LOCK: &str = "GET /v1/locks/db";

/// The request is in the queue.
fn queued() -> Act {
    let body = r#"{"ticket":5,"position":1,"retry_after_ms":0}"#;
    Act::Reply(202, String::new(), body.to_owned())
}

/// Regression test: after a long wait, the call failed if its connection broke, or if another task
/// of the session cancelled its own call for the lock.
#[tokio::test]
async fn acquire_continues_if_the_cluster_has_forgotten_its_wait() {
    let calls = AtomicUsize::new(0);
    let fake = Fake::start(move |request| match &*request.line {
        ACQUIRE => match calls.fetch_add(1, Ordering::Relaxed) {
            0 => queued(),
            1 => Act::code(ErrorCode::StaleRequest),
            _ => healthy(request),
        },
        _ => healthy(request),
    })
    .await;
    let client = Client::new([&*fake.url]).unwrap();
    let session = client.session().open().await.unwrap();
    let guard = session.acquire("db").await.unwrap();
    assert!(guard.is_valid());
    let requests = fake.seen().requests.into_iter();
    let acquires = requests.filter(|request| request.line == ACQUIRE);
    let keys: Vec<_> = acquires.map(|request| request.key).collect();
    assert_eq!(keys.len(), 3);
    assert!(keys[0] == keys[1] && keys[1] != keys[2], "{keys:?}");
}

/// What the client has logged.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn holder_is_logged_when_a_wait_lasts_long() {
    let fake = Fake::start(|request| match &*request.line {
        ACQUIRE => Act::Hang,
        GET_LOCK => Act::ok(
            r#"{"lock":"db","state":"held","queue":[],"highest_fence":3,"holders":[{"session":
                "00000008","owner":"billing","mode":"exclusive","fence":3,"held_ms":40000,
                "expires_in_ms":5000}]}"#,
        ),
        _ => healthy(request),
    })
    .await;
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt().with_writer(move || writer.clone());
    let subscriber = subscriber.finish();
    let _default = tracing::subscriber::set_default(subscriber);
    let client = Client::new([&*fake.url]).unwrap();
    let session = client.session().open().await.unwrap();
    let is_logged = async {
        let waits = |seen: &Seen| seen.count(ACQUIRE) > 0;
        fake.until("the client waits", waits).await;
        assert_eq!(fake.seen().count(GET_LOCK), 0);
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(30)).await;
        tokio::time::resume();
        let logged = async {
            while !String::from_utf8_lossy(&log.0.lock().unwrap()).contains("billing") {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(Duration::from_secs(30), logged).await.unwrap();
    };
    tokio::select! {
        acquired = session.acquire("db") => panic!("{acquired:?}"),
        () = is_logged => {}
    }
}
