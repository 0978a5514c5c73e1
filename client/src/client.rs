//! The client: sends a request to the right server, and retries until it is answered or timed out.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout_at};

use crate::answer::{Answer, Decode, no_answer, read};
use crate::connection::{Call, Connection, Method};
use crate::countdown::BootTime;
use crate::endpoint::Endpoint;
use crate::endpoints::{Endpoints, Pool, Server};
use crate::error::Error;
use crate::life::Lives;
use crate::renewals::Renewals;
use crate::request::{Request, Wait};
use crate::retry::{Backoff, Keys, certainty_after};
use crate::tls::Tls;
use crate::token::Token;
use crate::wire::{Certainty, ErrorCode, Problem, Retry};

/// The pause after the first failed attempt.
const PAUSE_FIRST: Duration = Duration::from_millis(10);
/// A new leader is elected within a second, so longer pauses would waste time.
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// 30 years. Longer timeouts are shortened to this, so that their end can be represented.
const TIMEOUT_MAX: Duration = Duration::from_secs(30 * 365 * 86_400);

/// How many sessions can have an event stream, because each takes a connection.
const STREAMS_MAX: usize = 64;

/// A client of one cluster. Clones share their connections if they are used in the same tokio
/// runtime. Threads without a runtime can share a [`crate::blocking::Client`].
///
/// Requests that change something are retried with the same `Idempotency-Key`, so that they take
/// effect at most once. When many tasks use the client, it sends their requests together, which
/// takes less CPU time.
///
/// ```no_run
/// use lockring_client::Client;
///
/// # async fn example() -> Result<(), lockring_client::Error> {
/// let client = Client::new(["http://127.0.0.1:7420", "http://127.0.0.1:7430"])?;
/// println!("the leader is node {:?}", client.cluster().await?.leader);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) inner: Arc<Inner>,
    /// Each open session has a receiver. [`Self::settled`] waits until there is none, and
    /// [`Self::close`] notifies them.
    pub(crate) sessions: watch::Sender<()>,
}

#[derive(Debug)]
pub(crate) struct Inner {
    pub(crate) settings: ClientBuilder,
    pub(crate) endpoints: Endpoints,
    keys: Keys,
    /// The highest revision in any response.
    revision: AtomicU64,
    pub(crate) renewals: Renewals,
    pub(crate) streams: Semaphore,
    pub(crate) lives: Lives,
}

/// Settings of a [`Client`].
#[derive(Clone)]
pub struct ClientBuilder {
    endpoints: Vec<String>,
    token: Option<Token>,
    tls: Option<Tls>,
    timeout: Duration,
    pub(crate) attempt_timeout: Duration,
    connect_timeout: Duration,
}

/// Does not show the access token.
impl fmt::Debug for ClientBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientBuilder")
            .field("endpoints", &self.endpoints)
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}

impl ClientBuilder {
    /// Adds the address of a server. One is enough, but the client then depends on that server.
    #[must_use]
    pub fn endpoint(mut self, url: impl Into<String>) -> Self {
        self.endpoints.push(url.into());
        self
    }

    /// Access token, sent with every request. To use locks, it needs the permission `lock`. Rings,
    /// events, [`Client::leader`] and [`Client::observe`] also need `read`. White space around the
    /// token is ignored, such as the line break at the end of a file.
    ///
    /// Give it `read` for locks, too. Otherwise a lock that was granted to a cancelled call can
    /// remain held until the session ends, and the client can miss that an operator has ended a
    /// lease.
    #[must_use]
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(Token::of_text(&token.into()));
        self
    }

    /// Reads the [token](Self::token) from this file for each request, so that it can be replaced.
    #[must_use]
    pub fn token_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.token = Some(Token::of_file(path.into()));
        self
    }

    /// Uses TLS for all connections.
    #[must_use]
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Timeout of a call with its retries. Default: 10 s. The wait for a lock is added to it.
    #[must_use]
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Timeout of one attempt, after which another server is tried. Default: 3 s.
    #[must_use]
    pub const fn attempt_timeout(mut self, timeout: Duration) -> Self {
        self.attempt_timeout = timeout;
        self
    }

    /// Timeout for connecting to a server, after its name is resolved. Default: 1 s.
    #[must_use]
    pub const fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = timeout;
        self
    }

    /// Creates the client. It connects with the first call.
    ///
    /// # Errors
    /// [`Error::Invalid`] if there is no endpoint, or if an endpoint or the token is invalid.
    pub fn build(mut self) -> Result<Client, Error> {
        self.timeout = self.timeout.min(TIMEOUT_MAX);
        self.attempt_timeout = self.attempt_timeout.min(TIMEOUT_MAX);
        let parse = |url: &String| Endpoint::parse_with(url, self.tls.as_ref());
        let known = self.endpoints.iter().map(parse);
        let known = known.collect::<Result<Vec<_>, _>>()?;
        if known.is_empty() {
            return Err(Error::invalid("client", "needs at least one endpoint"));
        }
        self.token.iter().try_for_each(Token::check)?;
        let inner = Inner {
            endpoints: Endpoints::new(known, self.tls.clone()),
            keys: Keys::draw()?,
            revision: AtomicU64::new(0),
            renewals: Renewals::default(),
            streams: Semaphore::new(STREAMS_MAX),
            lives: Lives::default(),
            settings: self,
        };
        Ok(Client {
            inner: Arc::new(inner),
            sessions: watch::Sender::new(()),
        })
    }
}

impl Client {
    /// A client with default settings.
    ///
    /// # Errors
    /// As [`ClientBuilder::build`].
    pub fn new<U: Into<String>>(endpoints: impl IntoIterator<Item = U>) -> Result<Self, Error> {
        endpoints
            .into_iter()
            .fold(Self::builder(), ClientBuilder::endpoint)
            .build()
    }

    /// A client with settings.
    #[must_use]
    pub const fn builder() -> ClientBuilder {
        ClientBuilder {
            endpoints: Vec::new(),
            token: None,
            tls: None,
            timeout: Duration::from_secs(10),
            attempt_timeout: Duration::from_secs(3),
            connect_timeout: Duration::from_secs(1),
        }
    }

    /// Waits until all sessions of this client are closed or lost.
    ///
    /// Dropping the last handle of a session closes it in the background. If the program ends
    /// before that is done, the locks remain held until the TTL has passed.
    ///
    /// ```no_run
    /// # async fn example(client: lockring_client::Client) -> Result<(), lockring_client::Error> {
    /// let session = client.session().open().await?;
    /// drop(session.acquire("reports/nightly").await?);
    /// drop(session);
    /// client.settled().await; // Now the lock is free.
    /// # Ok(())
    /// # }
    /// ```
    pub async fn settled(&self) {
        self.sessions.closed().await;
    }

    /// Closes the sessions that [`Self::session`] has opened, and waits as [`Self::settled`] does.
    /// Their locks are released, and their guards report that they are lost.
    pub async fn close(&self) {
        self.sessions.send_replace(());
        self.settled().await;
    }

    /// The number of the cluster. `None` before its first response.
    pub(crate) fn cluster_number(&self) -> Option<u64> {
        self.inner.endpoints.cluster_number()
    }

    /// Timeout of a call with its retries.
    pub(crate) fn timeout(&self) -> Duration {
        self.inner.settings.timeout
    }

    /// A request with the client's timeouts, and with a new `Idempotency-Key` if it changes
    /// something.
    pub(crate) fn request(&self, method: Method, path: String, body: Vec<u8>) -> Request {
        let key = (method != Method::Get).then(|| self.inner.keys.key());
        Request {
            method,
            path,
            seen: self.seen(key.as_ref()),
            key,
            body,
            wait: Wait::No,
            pool: Pool::Shared,
            timeout: self.timeout(),
            attempt_timeout: self.inner.settings.attempt_timeout,
        }
    }

    /// A request that changes something, without an `Idempotency-Key`. Use it only if repeating the
    /// request does no harm.
    pub(crate) fn request_without_key(&self, method: Method, path: String) -> Request {
        Request {
            method,
            ..self.request(Method::Get, path, Vec::new())
        }
    }

    /// The revision to send with this key, see [`Request::seen`]. `None` without a key, or if the
    /// client has not received a response yet.
    fn seen(&self, key: Option<&String>) -> Option<u64> {
        let revision = self.inner.revision.load(Ordering::Relaxed);
        (key.is_some() && revision > 0).then_some(revision)
    }

    /// Sends a request until it succeeds, is rejected for good, or times out.
    ///
    /// Dropping the future closes the connection of the current attempt, unless the request was
    /// sent in a batch.
    pub(crate) async fn call<T>(
        &self,
        request: &mut Request,
        decode: Decode<T>,
    ) -> Result<Answer<T>, Error> {
        let deadline = Instant::now() + request.timeout;
        let mut certainty = match request.wait {
            Wait::No | Wait::IfHeld | Wait::InBatch => Certainty::NoEffect,
            // The request is in the queue of the lock, and may be granted even if this call fails.
            Wait::Queued => Certainty::Unknown,
        };
        let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX);
        let mut untrusted = 0;
        let endpoints = &self.inner.endpoints;
        let mut attempts = 0;
        let mut earlier = None;
        loop {
            attempts += 1;
            let server = endpoints.pick();
            let until = deadline.min(Instant::now() + request.attempt_timeout);
            let attempt = self.attempt_while_alive(&server, request, decode, &mut certainty);
            let attempt = timeout_at(until, attempt).await;
            // If the end of the call has cut the attempt short, the one before says what is wrong.
            let cause = earlier.filter(|_| attempt.is_err() && until == deadline);
            let error = match attempt {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(error)) => error,
                Err(_) => no_answer(&server, request.timeout, "timed out", Certainty::Unknown),
            };
            certainty = certainty_after(certainty, &error);
            let may_retry = match &error {
                Error::Refused { problem, .. } => {
                    self.prepare_retry(&server, problem, request, certainty)
                }
                Error::Foreign { status, .. } => {
                    endpoints.skip(&server);
                    matches!(status, 502..=504)
                }
                // Another server may have a certificate that is trusted.
                Error::Distrusted { .. } => {
                    endpoints.failed(&server);
                    untrusted += 1;
                    untrusted < endpoints.len()
                }
                Error::NoAnswer { .. } => {
                    endpoints.failed(&server);
                    true
                }
                Error::Lost(_) | Error::Invalid { .. } => false,
            };
            let requested = error.problem().and_then(|problem| match problem.retry() {
                // A server that has lost contact to the others asks for a pause, but the next one
                // can be ready.
                Retry::SameKey if attempts < endpoints.len() => None,
                _ => problem.retry_after_ms,
            });
            let requested = Duration::from_millis(requested.unwrap_or(0));
            let pause = self.inner.keys.jittered(backoff.next()).max(requested);
            if !may_retry || Instant::now() + pause >= deadline {
                return Err(cause.unwrap_or(error).with_certainty(certainty));
            }
            tracing::debug!(server = server.endpoint.url(), %error, ?pause, "retrying");
            earlier = Some(error);
            tokio::time::sleep(pause).await;
        }
    }

    /// Whether a rejected request may be sent again. If so, prepares it for the next attempt.
    fn prepare_retry(
        &self,
        server: &Server,
        problem: &Problem,
        request: &mut Request,
        certainty: Certainty,
    ) -> bool {
        let had_no_effect = certainty == Certainty::NoEffect;
        let needs_new_key = match problem.retry() {
            // The client was idle for so long that its revision is too old. This response has
            // brought the current one.
            Retry::Never if problem.code == ErrorCode::StaleRequest && had_no_effect => true,
            Retry::Never => return false,
            // Without `retry_after_ms`, the server does not expect a later attempt to succeed.
            Retry::NewKey if problem.retry_after_ms.is_none() => return false,
            // If an earlier attempt may have taken effect, keep the key, so that the cluster
            // returns the outcome of that attempt.
            Retry::NewKey => had_no_effect,
            Retry::SameKey => {
                self.inner.endpoints.skip(server);
                if let Some(leader) = &problem.leader {
                    self.inner.endpoints.set_leader(leader, server);
                }
                false
            }
        };
        if needs_new_key {
            request.key = request.key.as_ref().map(|_| self.inner.keys.key());
            request.seen = self.seen(request.key.as_ref());
        }
        true
    }

    /// Sends a request or a batch. It first uses an idle connection, if there is one. The server
    /// may have closed that in the meantime, so if the request fails, it is sent again over a new
    /// connection. `certainty` is then set to `Unknown`, because the first attempt may have had an
    /// effect.
    pub(crate) async fn send<T>(
        &self,
        server: &Server,
        request: &Request,
        decode: Decode<T>,
        certainty: &mut Certainty,
    ) -> Result<Answer<T>, Error> {
        if let Some(idle) = server.take_idle(request.pool) {
            match self.exchange(server, idle, request, decode).await {
                Err(Error::NoAnswer { .. }) => {
                    *certainty = Certainty::Unknown;
                    server.close_idle();
                }
                answered => return answered,
            }
        }
        let connection = self.connect(server).await?;
        self.exchange(server, connection, request, decode).await
    }

    pub(crate) async fn connect(&self, server: &Server) -> Result<Connection, Error> {
        let settings = &self.inner.settings;
        self.inner.endpoints.prefetch();
        let token = settings.token.as_ref().map(Token::get);
        let opened = Connection::open(&server.endpoint, token.as_deref(), settings.connect_timeout);
        let opened = opened.await;
        opened.map_err(|error| match error.kind() {
            // A leader with an internal certificate counts as unreachable: use a configured server.
            std::io::ErrorKind::InvalidData if server.is_configured => Error::Distrusted {
                why: format!("{}: {error}", server.endpoint.url()),
                certainty: Certainty::NoEffect,
            },
            _ => no_answer(server, self.timeout(), error, Certainty::NoEffect),
        })
    }

    async fn exchange<T>(
        &self,
        server: &Server,
        mut connection: Connection,
        request: &Request,
        decode: Decode<T>,
    ) -> Result<Answer<T>, Error> {
        let call = Call {
            method: request.method,
            path: &request.path,
            key: request.key.as_deref(),
            seen: request.seen,
            body: &request.body,
        };
        let token = self.inner.settings.token.as_ref();
        if let Some(token) = token.filter(|token| token.file.is_some()) {
            connection.set_token(&server.endpoint, &token.get());
        }
        let sent = BootTime::now();
        let response = connection.call(call).await;
        let response = response
            .map_err(|error| no_answer(server, request.timeout, error, Certainty::Unknown))?;
        let (status, revision) = (response.status, response.revision);
        let known = self.inner.endpoints.responded(server, response.cluster);
        known.map_err(|why| match self.inner.endpoints.are_all_foreign() {
            // The cluster was created again, so no later attempt can succeed.
            true => Error::Distrusted {
                why: format!("{}: {why}", server.endpoint.url()),
                certainty: Certainty::Unknown,
            },
            false => no_answer(server, request.timeout, why, Certainty::Unknown),
        })?;
        if let Some(leader) = response.leader {
            self.inner.endpoints.set_leader(leader, server);
        }
        if let Some(revision) = revision {
            self.inner.revision.fetch_max(revision, Ordering::Relaxed);
        }
        let body = read(status, response.body, decode);
        server.keep(request.pool, connection);
        Ok(Answer {
            sent,
            revision,
            body: body?,
        })
    }
}
