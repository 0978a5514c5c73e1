//! The HTTP client for read-through caching. It loads missing values from the *origin*, an HTTP
//! server that the user provides.
//!
//! The request is `GET <origin>/<key>`, with a percent-encoded key. With status 200, the body is
//! the value, and the headers determine its [`Freshness`]. Status 404 or 410 means that the key has
//! no value, and this result is cached for a few seconds. After any other response, the client
//! receives the key's expired value if the cache still has it, and an error otherwise.
//!
//! The node that received the client's request loads the value, and then sends the value to the
//! node that serves the key. TLS is not supported, so the origin should run on the same host as the
//! cache or in a trusted network.

use std::collections::HashMap;
use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http::uri::InvalidUri;
use http::{StatusCode, Uri};
use http_body_util::{BodyExt, Empty, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper_util::client::legacy::{Client, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use lockring_resp::BULK_BYTES_MAX;
use parking_lot::Mutex;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode, percent_encode};
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::{Instant, timeout, timeout_at};

use crate::command::{Command, Operation, OwnedOperation};
use crate::freshness::Freshness;
use crate::store::SlotVersion;

/// Timeout for loading one value, including the time that the request spends queued.
pub(crate) const LOAD_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to read a body that is not a value, so that its connection can be reused.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum number of concurrent requests to the origin.
pub(crate) const REQUESTS_MAX: usize = 64;
/// Maximum number of idle connections.
const IDLE_CONNECTIONS_MAX: usize = 64;
/// How long the absence of a value (status 404 or 410) is cached, in milliseconds.
const NEGATIVE_TTL_MS: u64 = 5_000;

/// The reason why the origin URL is invalid. The message already includes the source error's
/// message.
#[derive(Debug, thiserror::Error)]
pub enum OriginUrlError {
    #[error("--origin {url}: {source}")]
    Syntax { url: String, source: InvalidUri },
    #[error("--origin must start with http://, got {url:?}")]
    Scheme { url: String },
    #[error("--origin must include a host, got {url}")]
    NoHost { url: String },
    #[error("--origin must not contain a user name, a query or a fragment (@, ? or #)")]
    UnsupportedComponent,
}

/// The origin's response for a key. `value` is `None` if the key does not exist.
#[derive(Clone, Debug)]
pub(crate) struct OriginResponse {
    pub(crate) value: Option<Bytes>,
    pub(crate) freshness: Freshness,
    /// Whether the response also answers the reads that have waited for the same request.
    pub(crate) is_shared: bool,
}

impl OriginResponse {
    /// A response that stores nothing. As a fill, it only removes the key's expired value.
    pub(crate) const EMPTY: Self = Self {
        value: None,
        freshness: Freshness::lasting(0),
        is_shared: true,
    };
}

/// Why a value could not be loaded.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum LoadError {
    /// The origin has a value, which replaces any expired one.
    #[error("the value is larger than {BULK_BYTES_MAX} bytes")]
    TooLarge,
    #[error("{0}")]
    Failed(String),
}

/// The key for request coalescing: concurrent misses with the same `LoadKey` share one origin
/// request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct LoadKey {
    key: Bytes,
    /// The slot's version at the time of the miss. A miss after a write must not share an earlier
    /// request, whose response may be stale.
    version: Option<SlotVersion>,
}

/// The result of an origin request, shared by all clients that are waiting for it.
type SharedLoad = Arc<OnceCell<Result<OriginResponse, LoadError>>>;

#[derive(Debug)]
pub(crate) struct Origin {
    /// The base URL, without a trailing slash.
    url: String,
    client: Client<HttpConnector, Empty<Bytes>>,
    /// Opens a new connection for each request.
    retry_client: Client<HttpConnector, Empty<Bytes>>,
    request_permits: Semaphore,
    /// The in-flight requests.
    loading: Mutex<HashMap<LoadKey, SharedLoad>>,
}

/// One client's handle to a shared origin request.
pub(crate) struct LoadWaiter<'a> {
    origin: &'a Origin,
    key: LoadKey,
    pub(crate) cell: SharedLoad,
}

impl LoadWaiter<'_> {
    /// Unregisters the shared request, so that the next miss starts a new request.
    pub(crate) fn remove(&self) {
        let mut loading = self.origin.loading.lock();
        if loading
            .get(&self.key)
            .is_some_and(|cell| Arc::ptr_eq(cell, &self.cell))
        {
            loading.remove(&self.key);
        }
    }
}

impl Drop for LoadWaiter<'_> {
    fn drop(&mut self) {
        // A count of 2 means that only this waiter and the `loading` map refer to the load, so no
        // other client is waiting for it. The last waiter removes the load from the map, because
        // the client that started the origin request may have been cancelled before it could do so.
        if Arc::strong_count(&self.cell) <= 2 {
            self.remove();
        }
    }
}

impl Origin {
    /// Parses a URL such as `http://host:port/path`.
    pub(crate) fn parse(url: &str) -> Result<Self, OriginUrlError> {
        // This check comes first, because the other errors quote the URL.
        if url.contains(['@', '?', '#']) {
            return Err(OriginUrlError::UnsupportedComponent);
        }
        let uri = url
            .parse::<Uri>()
            .map_err(|source| OriginUrlError::Syntax {
                url: url.to_owned(),
                source,
            })?;
        if uri.scheme_str() != Some("http") {
            return Err(OriginUrlError::Scheme {
                url: url.to_owned(),
            });
        }
        let host = uri.host().unwrap_or_default();
        if host.is_empty() {
            return Err(OriginUrlError::NoHost {
                url: url.to_owned(),
            });
        }

        let port = uri.port_u16().unwrap_or(80);
        let path = uri.path();
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        Ok(Self {
            url: format!("http://{host}:{port}{}", path.trim_end_matches('/')),
            client: Client::builder(TokioExecutor::new())
                .pool_max_idle_per_host(IDLE_CONNECTIONS_MAX)
                .build(connector.clone()),
            retry_client: Client::builder(TokioExecutor::new())
                .pool_max_idle_per_host(0)
                .build(connector),
            request_permits: Semaphore::new(REQUESTS_MAX),
            loading: Mutex::default(),
        })
    }

    /// Registers a client's interest in the value of `key`. Clients that pass the same key and
    /// version share one [`SharedLoad`].
    pub(crate) fn register_waiter(
        &self,
        key: Bytes,
        version: Option<SlotVersion>,
    ) -> LoadWaiter<'_> {
        let key = LoadKey { key, version };
        let cell = self.loading.lock().entry(key.clone()).or_default().clone();
        LoadWaiter {
            origin: self,
            key,
            cell,
        }
    }

    /// Loads the value of a key.
    pub(crate) async fn load(
        &self,
        key: &[u8],
        deadline: Instant,
    ) -> Result<OriginResponse, LoadError> {
        if is_path_traversal(key) {
            return Ok(OriginResponse::EMPTY);
        }

        let load = async {
            let _permit = self.request_permits.acquire().await;
            self.request(key).await
        };
        let timed_out = |_| {
            Err(LoadError::Failed(format!(
                "timed out after {LOAD_TIMEOUT:?}"
            )))
        };
        timeout_at(deadline, load).await.unwrap_or_else(timed_out)
    }

    async fn request(&self, key: &[u8]) -> Result<OriginResponse, LoadError> {
        let url = format!("{}/{}", self.url, encode_key(key));
        let url: Uri = url.parse().map_err(|error| failed(&error))?;
        let sent = Instant::now();
        let response = match self.client.get(url.clone()).await {
            // The origin may have closed an idle connection just as the request was sent. Its other
            // idle connections are then likely to be closing too (RFC 9112, section 9.3.1).
            Err(error) if !error.is_connect() => self.retry_client.get(url).await,
            response => response,
        };
        let (head, body) = response.map_err(|error| failed(&error))?.into_parts();

        let body = read_value(body);
        let value = if head.status == StatusCode::OK {
            Some(body.await?)
        } else {
            let _ = timeout(DRAIN_TIMEOUT, body).await;
            None
        };
        let ttl_ms_max = match head.status {
            StatusCode::OK => u64::MAX,
            StatusCode::NOT_FOUND | StatusCode::GONE => NEGATIVE_TTL_MS,
            other => return Err(LoadError::Failed(format!("status {other}"))),
        };
        let after = |delay| Freshness::of(&head.headers, SystemTime::now(), delay);
        let mut freshness = after(sent.elapsed());
        freshness.ttl_ms = freshness.ttl_ms.min(ttl_ms_max);
        freshness.must_revalidate &= value.is_some();
        Ok(OriginResponse {
            value,
            freshness,
            // A response that is stale only because it was slow is still shared. Otherwise, an
            // overloaded origin would receive a request for every waiting read.
            is_shared: freshness.ttl_ms > 0 || after(Duration::ZERO).ttl_ms > 0,
        })
    }
}

async fn read_value(body: Incoming) -> Result<Bytes, LoadError> {
    match Limited::new(body, BULK_BYTES_MAX).collect().await {
        Ok(value) => Ok(value.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(LoadError::TooLarge),
        Err(error) => Err(failed(&*error)),
    }
}

/// Builds the operation that stores the origin's response for the key of `get`.
pub(crate) fn fill_operation(
    get: Operation<'_>,
    version: SlotVersion,
    response: &OriginResponse,
) -> OwnedOperation {
    let numbers = [version.epoch, version.changes, response.freshness.ttl_ms].map(u64::to_be_bytes);
    let args = std::iter::once(get.args.get(0))
        .chain(numbers.iter().map(|number| &number[..]))
        .chain(response.value.as_deref())
        .chain(response.freshness.must_revalidate.then_some(&[][..]));
    OwnedOperation::new(Command::Fill, get.slot, None, args)
}

/// Describes an error together with its chain of sources.
fn failed(error: &(dyn Error + 'static)) -> LoadError {
    let causes: Vec<_> = std::iter::successors(Some(error), |&error| error.source())
        .map(ToString::to_string)
        .collect();
    LoadError::Failed(causes.join(": "))
}

/// Whether a key could escape the origin's base path (path traversal).
///
/// Percent-encoding the key is not enough, because nginx decodes a path before it resolves `..`.
/// Other servers also treat a backslash as a separator, or ignore the rest of a segment after
/// certain characters, as Tomcat does after a semicolon. Behind a proxy, a path may be decoded
/// twice, and URL parsers strip tabs and newlines.
fn is_path_traversal(key: &[u8]) -> bool {
    let is_kept = |byte: &u8| !b"\t\r\n".contains(byte);
    let stripped: Vec<u8> = key.iter().copied().filter(is_kept).collect();
    let decoded: Vec<u8> = percent_decode(&stripped).filter(is_kept).collect();

    // A key that is empty or consists only of dots and slashes could resolve to the base directory,
    // whose listing may reveal all keys.
    if decoded.iter().all(|byte| b"./\\".contains(byte)) {
        return true;
    }

    // Look for a segment that a server could read as `..`. The range `0..=b' '` covers the control
    // characters and the space: a server may end the path at a NUL byte, or trim such characters.
    decoded
        .split(|byte| matches!(byte, b'/' | b'\\'))
        .any(|segment| {
            matches!(
                segment,
                b".." | [b'.', b'.', b';' | b'?' | b'#' | 0..=b' ', ..]
            )
        })
}

/// Percent-encodes a key as one segment of a path.
fn encode_key(key: &[u8]) -> String {
    const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'~');
    percent_encode(key, ENCODED).to_string()
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use lockring_core::limits::NUMBERS_PER_SECOND;
    use tokio::net::TcpListener;

    use super::*;
    use crate::reply::Reply;
    use crate::store::{Absence, Store};
    use crate::values::run;

    /// Simulates a load under `epoch`, and runs `meanwhile` between the miss and the fill. Returns
    /// whether the value was stored.
    fn is_stored(store: &mut Store, epoch: u64, meanwhile: impl Fn(&mut Store)) -> bool {
        let get = OwnedOperation::new(Command::Get, 5, None, [&b"k"[..]].into_iter());
        let response = OriginResponse {
            value: Some("v".into()),
            freshness: Freshness::lasting(u64::MAX),
            is_shared: true,
        };
        store.set_epoch(5, u64::MAX, epoch);
        let fill = fill_operation(get.borrow(), store.version(5), &response);
        meanwhile(store);
        run(store, fill.borrow());
        run(store, get.borrow()) != Reply::Null
    }

    async fn load(origin: &Origin, key: &str) -> Result<OriginResponse, LoadError> {
        origin
            .load(key.as_bytes(), Instant::now() + LOAD_TIMEOUT)
            .await
    }

    /// The initial epoch depends on when the lockring cluster was created, so fills must work with
    /// large epochs.
    #[test]
    fn loaded_value_is_stored_on_every_day_of_a_century() {
        let mut store = Store::new(1 << 20, 0);
        for day in 0..100 * 366 {
            let epoch = day * 24 * 3_600 * NUMBERS_PER_SECOND;
            assert!(is_stored(&mut store, epoch, |_| ()), "day {day}");
        }
    }

    #[test]
    fn loaded_value_is_not_stored_after_a_change_or_a_move() {
        let mut store = Store::new(1 << 20, 0);
        let delete = |store: &mut Store| _ = store.remove(5, b"k");
        assert!(!is_stored(&mut store, 7, delete));
        assert!(!is_stored(&mut store, 8, |store| store.set_epoch(5, 8, 9)));
    }

    #[test]
    fn expired_value_is_a_fallback_unless_it_must_be_revalidated() {
        for must_revalidate in [false, true] {
            let mut store = Store::new(1 << 20, 60_000);
            let get = OwnedOperation::new(Command::Get, 5, None, [&b"k"[..]].into_iter());
            let response = OriginResponse {
                value: Some("v".into()),
                freshness: Freshness {
                    ttl_ms: 1,
                    must_revalidate,
                },
                is_shared: true,
            };
            let fill = fill_operation(get.borrow(), store.version(5), &response);
            run(&mut store, fill.borrow());
            store.set_time(1, 1);
            let has_fallback = matches!(store.absence(5, b"k"), Absence::Unknown(Some(_)));
            assert_eq!(has_fallback, !must_revalidate);
        }
    }

    #[test]
    fn response_that_is_not_stored_still_removes_the_fallback() {
        let large = vec![0; 1 << 20];
        for (value, ttl_ms, is_late) in [(&b"v"[..], 0, false), (b"v", 9, true), (&large, 9, false)]
        {
            let mut store = Store::new(1 << 20, 60_000);
            store.put(5, b"k", b"old", 1).unwrap();
            store.set_time(1, 1);
            assert!(matches!(store.absence(5, b"k"), Absence::Unknown(Some(_))));
            let version = store.version(5);
            if is_late {
                store.remove(5, b"another key");
            }
            store.fill(5, b"k", Some(value), Freshness::lasting(ttl_ms), version);
            assert!(matches!(store.absence(5, b"k"), Absence::Unknown(None)));
        }
    }

    #[test]
    fn slow_response_does_not_bring_back_a_deleted_value() {
        for ttl_ms in [0, 5_000] {
            let mut store = Store::new(1 << 20, 60_000);
            store.put(5, b"k", b"old", 1).unwrap();
            store.set_time(1, 1);
            let version = store.version(5);
            store.fill(5, b"k", None, Freshness::lasting(ttl_ms), version);
            store.fill(5, b"k", Some(b"old"), Freshness::lasting(9), version);
            assert!(matches!(store.absence(5, b"k"), Absence::Unknown(None)));
        }
    }

    #[tokio::test]
    async fn url_is_parsed() {
        let origin = Origin::parse("http://127.0.0.1:9000/values/").unwrap();
        assert_eq!(origin.url, "http://127.0.0.1:9000/values");
        for rejected in [
            "https://127.0.0.1",
            "nonsense",
            "http://127.0.0.1/values?source=users",
            "http://127.0.0.1/values#users",
            "http://user:password@127.0.0.1/values",
            "https://user:password@127.0.0.1/values",
            "user:password@127.0.0.1",
            "http://user:password/x@127.0.0.1",
        ] {
            let error = Origin::parse(rejected).unwrap_err().to_string();
            assert!(!error.contains("password"), "{error}");
        }
    }

    #[tokio::test]
    async fn number_of_simultaneous_requests_is_limited() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let origin = Origin::parse(&url).unwrap();
        // Without a reply, each request has its own connection.
        let connections = async {
            let mut open = Vec::new();
            while open.len() < REQUESTS_MAX {
                open.push(listener.accept().await.unwrap());
            }
            timeout(Duration::from_secs(1), listener.accept()).await
        };
        let loads = join_all((0..=REQUESTS_MAX).map(|_| load(&origin, "k")));
        tokio::select! {
            one_more = connections => assert!(one_more.is_err()),
            _ = loads => unreachable!("there is no reply"),
        }
    }

    /// For such keys, nginx would return a file outside the base path.
    #[tokio::test]
    async fn key_with_a_parent_segment_is_not_requested() {
        // Each request to this port fails.
        let origin = Origin::parse("http://127.0.0.1:1/values").unwrap();
        for key in [
            "..",
            "../a",
            "user:1/../../a",
            "a/..",
            "a\\..\\b",
            "..;/a",
            ".. /a",
            "%2e%2e/a",
            "%\t2e./a",
            ".\t./a",
            "",
            "./",
        ] {
            assert_eq!(load(&origin, key).await.unwrap().value, None);
        }
        for key in ["a/b", "1..9", "a../..b", ".../a", "#tag"] {
            assert!(load(&origin, key).await.is_err(), "{key}");
        }
    }

    #[test]
    fn key_is_encoded() {
        assert_eq!(encode_key(b"a/b c\xff."), "a%2Fb%20c%FF%2E");
    }
}
