//! An HTTP client for tests that retries each request until the result is definite.

use std::fmt::Debug;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use jepsen_lite::{Api, ApiResponse, Cluster};
use serde_json::{Value, json};

/// Sends each request to the nodes in round-robin order until the result is definite. All attempts
/// use the same idempotency key.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    apis: Vec<Api>,
}

/// An acknowledged grant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Granted {
    pub(crate) lock: String,
    pub(crate) session: String,
    pub(crate) fence: u64,
}

/// The timeout, which is long enough for an election on a loaded host.
const TIMEOUT: Duration = Duration::from_secs(60);
/// A TTL or wait time that is longer than any test.
pub(crate) const LONG: Duration = Duration::from_secs(3_600);
pub(crate) const LONG_MS: u64 = LONG.as_secs() * 1_000;

/// A unique idempotency key.
pub(crate) fn fresh_key() -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let next = NEXT.fetch_add(1, Ordering::Relaxed);
    format!("{:016x}{next:016x}", std::process::id())
}

/// Retries a request while it fails with status 503 or 504, as it can during an election. With the
/// server's default `election_ms`, as in `lockring dev`, a loaded host can cause an election at any
/// time.
///
/// Unlike [`Caller`], this panics if a connection or a TLS handshake fails.
pub(crate) async fn despite_elections<E: Debug>(
    request: impl AsyncFn() -> Result<ApiResponse, E>,
) -> ApiResponse {
    let definite = jepsen_lite::wait_for("a definite response", TIMEOUT, async || {
        let answer = request().await.unwrap();
        (!matches!(answer.status, 503 | 504)).then_some(answer)
    });
    definite.await.unwrap()
}

impl Caller {
    pub(crate) fn of(cluster: &Cluster) -> Self {
        Self::of_nodes(cluster, cluster.ids())
    }

    pub(crate) fn of_nodes(cluster: &Cluster, ids: impl IntoIterator<Item = u64>) -> Self {
        let apis = ids.into_iter().map(|id| cluster.api(id)).collect();
        Self { apis }
    }

    /// Sends a POST request, and retries it until the result is definite. The request is retried
    /// after status 202, 503 or 504, or if the connection fails.
    pub(crate) async fn post(&self, path: &str, key: &str, body: Value) -> ApiResponse {
        let mut deadline = Instant::now() + TIMEOUT;
        let mut last = String::new();
        for api in self.apis.iter().cycle() {
            assert!(
                Instant::now() < deadline,
                "POST {path} has no definite result: {last}"
            );
            match api.post_idempotent(path, key, body.clone()).await {
                // The request is queued, and only the `wait_ms` in its body limits the wait.
                Ok(answer) if answer.status == 202 => deadline = Instant::now() + TIMEOUT,
                Ok(answer) if matches!(answer.status, 503 | 504) => {
                    last = answer.body.to_string();
                }
                Ok(answer) => return answer,
                Err(error) => last = format!("{error:#}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        unreachable!("a cycle does not end")
    }

    /// Sends a GET request, and retries it until it succeeds.
    pub(crate) async fn get(&self, path: &str) -> Value {
        let deadline = Instant::now() + TIMEOUT;
        for api in self.apis.iter().cycle() {
            assert!(Instant::now() < deadline, "GET {path} has no response");
            if let Ok(answer) = api.get(path).await
                && answer.status == 200
            {
                return answer.body;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        unreachable!("a cycle does not end")
    }

    /// Opens a session that does not expire during the test, and returns its ID.
    pub(crate) async fn open(&self, owner: &str) -> String {
        let body = json!({"owner": owner, "ttl_ms": LONG_MS});
        let answer = self.post("/v1/sessions", &fresh_key(), body).await;
        let body = answer.expect(201).unwrap();
        body["session"].as_str().unwrap().to_owned()
    }

    /// Requests a lock, waiting for at most `wait_ms`, and returns the response.
    pub(crate) async fn try_acquire(&self, session: &str, lock: &str, wait_ms: u64) -> ApiResponse {
        let body = json!({"session": session, "wait_ms": wait_ms});
        let path = format!("/v1/locks/{lock}/acquire");
        self.post(&path, &fresh_key(), body).await
    }

    /// Acquires a lock, and panics if that fails.
    pub(crate) async fn acquire(&self, session: &str, lock: &str, wait_ms: u64) -> Granted {
        let answer = self.try_acquire(session, lock, wait_ms).await;
        let body = answer.expect(200).unwrap();
        Granted {
            lock: lock.to_owned(),
            session: session.to_owned(),
            fence: body["fence"].as_u64().unwrap(),
        }
    }

    /// Releases a lease, and panics if that fails.
    pub(crate) async fn release(&self, lease: &Granted) {
        let answer = self.try_release(lease).await;
        answer.expect(200).unwrap();
    }

    pub(crate) async fn try_release(&self, lease: &Granted) -> ApiResponse {
        let Granted {
            lock,
            session,
            fence,
        } = lease;
        let body = json!({"session": session, "fence": fence});
        let path = format!("/v1/locks/{lock}/release");
        self.post(&path, &fresh_key(), body).await
    }

    /// Reads a lock with a linearizable read.
    pub(crate) async fn lock(&self, lock: &str) -> Value {
        self.get(&format!("/v1/locks/{lock}")).await
    }

    /// Returns the fencing token of a lock's first holder.
    pub(crate) async fn held_fence(&self, lock: &str) -> Option<u64> {
        self.lock(lock).await["holders"][0]["fence"].as_u64()
    }

    /// Waits until a lock's queue contains exactly this many waiters.
    pub(crate) async fn wait_queued(&self, lock: &str, waiters: usize) {
        let what = format!("{waiters} waiters for {lock}");
        let queued = async || {
            let queue = self.lock(lock).await["queue"].as_array().map(Vec::len);
            (queue == Some(waiters)).then_some(())
        };
        jepsen_lite::wait_for(&what, TIMEOUT, queued).await.unwrap();
    }
}
