//! A tower layer that routes each HTTP request to the ring member that serves the request's key.
//!
//! All client libraries implement the same forwarding protocol, so members written in different
//! languages can forward requests to each other. A request travels at most one hop: the receiving
//! member either serves or rejects it, and never forwards it again. The sender retries only if the
//! request was rejected or no connection could be established, because the request is then known
//! not to have been executed.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONNECTION, HeaderMap, HeaderName, HeaderValue, RETRY_AFTER, UPGRADE};
use http::request::Parts;
use http::{Method, Request, Response, StatusCode, Version};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::{Body, Frame};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::{Connect, HttpConnector};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use lockring_core::{MemberState, slot_of};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tower::{BoxError, Layer, Service, ServiceExt};

use super::cutoff::{Relay, cutoff, run_until};
use super::member::{Membership, MembershipState, SlotGuard};
use super::view::RingSnapshot;
use crate::watch::wait_until;
use crate::wire::RingMember;

/// In a forwarded request, this header contains the short session ID of the target member. In a
/// response with status 421, it indicates that the member rejected the request without executing
/// it.
const FORWARDED: &str = "lockring-forwarded";
const FORWARDED_FOR: &str = "x-forwarded-for";
/// The header that contains the owner's address in the response to a WebSocket request that is not
/// forwarded.
const OWNER: &str = "lockring-owner";
/// Hop-by-hop headers, which apply to a single connection and must not be forwarded. The
/// `Connection` header can list additional hop-by-hop headers.
const HOP_BY_HOP: &str = "connection, keep-alive, proxy-authenticate, proxy-authorization, \
                          proxy-connection, te, trailer, transfer-encoding, upgrade, expect";
/// The maximum number of *held* requests, which are waiting for a member to start serving their
/// slot.
const HELD_MAX: usize = 1024;
/// The maximum interval between attempts to route a held request. A ring change also triggers an
/// attempt.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The `Retry-After` header of the response to a request that cannot be held any longer.
const RETRY_AFTER_SECONDS: u32 = 1;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an idle connection to another member is kept. This is shorter than the idle timeout of
/// any common HTTP server. Otherwise, the server could close a connection just as a request is sent
/// on it, and the sender could not tell whether the request was executed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

type AnyResponse = Response<AnyBody>;
/// A type-erased body. The error type is `io::Error` because with `BoxError`, the compiler cannot
/// prove that the service's future is `Send`.
type AnyBody = UnsyncBoxBody<Bytes, io::Error>;
/// Extracts the sharding key from a request.
type KeyOf = dyn Fn(&Parts) -> Option<Vec<u8>> + Send + Sync;

/// A tower layer that shards an HTTP service across the members of a ring.
///
/// Any member can receive a request. The layer serves the request locally if this member owns the
/// request's key, and otherwise forwards it to the owner. Every member must register an
/// [address](super::MembershipBuilder::address) with the purpose `http`.
///
/// For a request with a key, the layer adds the [`SlotGuard`] to the request's extensions as an
/// `Arc<SlotGuard>` before it calls the inner service. If the extensions of a forwarded request
/// contain a [`SocketAddr`], the layer appends that IP address to the `X-Forwarded-For` header.
///
/// WebSocket upgrade requests are not forwarded. If another member serves the key, the response has
/// status 421 and contains that member's address in the `Lockring-Owner` header.
///
/// An upgraded connection, such as a WebSocket, is treated as an in-flight request until the
/// service drops the connection or a write to the client fails. The layer can close the connection,
/// but cannot cancel a task that the service has spawned for it.
///
/// A member can see any credentials in the requests that it forwards.
///
/// **Experimental:** this layer, [`Sharded`] and [`ShardLimits`] can change in any 0.1.x release,
/// because their signatures use types from hyper-util, http-body-util and tower, which are not
/// stable yet. They require the Cargo feature `tower`.
#[derive(Clone, Debug)]
pub struct ShardLayer<C = HttpConnector> {
    shared: Arc<Shared>,
    client: Client<C, Full<Bytes>>,
    limits: ShardLimits,
}

/// The size limit and timeouts of a [`ShardLayer`]. Start with the defaults and override individual
/// limits, as in `ShardLimits::default().body_bytes_max(1024)`.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct ShardLimits {
    /// The maximum body size in bytes of a request that has a key. Larger requests are rejected
    /// with status 413. Default: 8 MiB.
    pub body_bytes_max: usize,
    /// How long a request waits while no member serves its slot, for example during a migration,
    /// before it fails with status 503. Default: 10 s.
    pub hold_timeout: Duration,
    /// How long to wait for the response headers of a forwarded request before the request fails
    /// with status 504. Default: 30 s.
    pub forward_timeout: Duration,
    /// How long an in-flight request can continue after its slot starts to migrate. Default: 5 s.
    ///
    /// If the slot is lost instead, the request is aborted immediately. The grace period also
    /// limits how long this member continues to relay a forwarded response after it has left the
    /// ring.
    pub grace: Duration,
}

impl ShardLimits {
    /// Sets [`body_bytes_max`](field@Self::body_bytes_max).
    #[must_use]
    pub const fn body_bytes_max(mut self, body_bytes_max: usize) -> Self {
        self.body_bytes_max = body_bytes_max;
        self
    }

    /// Sets [`hold_timeout`](field@Self::hold_timeout).
    #[must_use]
    pub const fn hold_timeout(mut self, hold_timeout: Duration) -> Self {
        self.hold_timeout = hold_timeout;
        self
    }

    /// Sets [`forward_timeout`](field@Self::forward_timeout).
    #[must_use]
    pub const fn forward_timeout(mut self, forward_timeout: Duration) -> Self {
        self.forward_timeout = forward_timeout;
        self
    }

    /// Sets [`grace`](field@Self::grace).
    #[must_use]
    pub const fn grace(mut self, grace: Duration) -> Self {
        self.grace = grace;
        self
    }
}

impl Default for ShardLimits {
    fn default() -> Self {
        Self {
            body_bytes_max: 8 << 20,
            hold_timeout: Duration::from_secs(10),
            forward_timeout: Duration::from_secs(30),
            grace: Duration::from_secs(5),
        }
    }
}

struct Shared {
    member: Arc<Membership>,
    key_of: Box<KeyOf>,
    /// Limits the number of held requests to [`HELD_MAX`].
    held: Semaphore,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.member.fmt(f)
    }
}

impl ShardLayer {
    /// Creates a layer for `member` with the default limits.
    ///
    /// `key_of` extracts the sharding key from a request. If it returns `None`, the request is
    /// served locally and its body is not buffered.
    pub fn new<K: AsRef<[u8]>>(
        member: Arc<Membership>,
        key_of: impl Fn(&Parts) -> Option<K> + Send + Sync + 'static,
    ) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
        connector.set_nodelay(true);
        let key_of = Box::new(move |head: &Parts| Some(key_of(head)?.as_ref().to_vec()));
        let held = Semaphore::new(HELD_MAX);
        Self {
            shared: Arc::new(Shared {
                member,
                key_of,
                held,
            }),
            client: client_with(connector),
            limits: ShardLimits::default(),
        }
    }

    /// Replaces the connector that is used to reach other members, for example to add TLS.
    ///
    /// Give the connector a short connect timeout. The default connector uses 1 s.
    pub fn connector<C: Connect + Clone>(self, connector: C) -> ShardLayer<C> {
        ShardLayer {
            shared: self.shared,
            client: client_with(connector),
            limits: self.limits,
        }
    }
}

impl<C> ShardLayer<C> {
    /// Replaces the default limits.
    #[must_use]
    pub fn limits(self, limits: ShardLimits) -> Self {
        Self { limits, ..self }
    }
}

fn client_with<C: Connect + Clone>(connector: C) -> Client<C, Full<Bytes>> {
    let mut builder = Client::builder(TokioExecutor::new());
    builder.pool_timer(TokioTimer::new());
    builder.pool_idle_timeout(IDLE_TIMEOUT).build(connector)
}

impl<S, C: Clone> Layer<S> for ShardLayer<C> {
    type Service = Sharded<S, C>;

    fn layer(&self, inner: S) -> Self::Service {
        let layer = self.clone();
        Sharded { layer, inner }
    }
}

/// An HTTP service that is wrapped in a [`ShardLayer`].
#[derive(Clone, Debug)]
pub struct Sharded<S, C = HttpConnector> {
    layer: ShardLayer<C>,
    inner: S,
}

impl<S, C, B, R> Service<Request<B>> for Sharded<S, C>
where
    S: Service<Request<AnyBody>, Response = Response<R>, Future: Send, Error: Send>,
    S: Clone + Send + 'static,
    C: Connect + Clone + Send + Sync + 'static,
    B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    R: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    type Response = AnyResponse;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<AnyResponse, S::Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let Self { layer, inner } = self.clone();
        let (mut head, body) = request.map(boxed).into_parts();
        Box::pin(async move {
            let (body, guard) = match layer.admit(&mut head, body).await {
                Ok((body, guard)) => (body, guard.map(Arc::new)),
                Err(response) => return Ok(response),
            };
            let request = Request::from_parts(head, body);
            let serve = |request| async {
                let mut response = inner.oneshot(request).await?;
                // The forwarding member must not mistake a response of the service for a rejection,
                // or it would retry a request that has been executed.
                response.headers_mut().remove(FORWARDED);
                Ok(response.map(boxed))
            };
            match guard {
                Some(guard) => serve_guarded(serve, request, guard, layer.limits.grace).await,
                None => serve(request).await,
            }
        })
    }
}

impl<C: Connect + Clone + Send + Sync + 'static> ShardLayer<C> {
    /// Decides whether the inner service handles a request. If so, returns the body, and the slot's
    /// guard if the request has a key. Otherwise, `Err` contains the response to send, which is
    /// either an error or the response of the member to which the request was forwarded.
    async fn admit(
        &self,
        head: &mut Parts,
        body: AnyBody,
    ) -> Result<(AnyBody, Option<SlotGuard>), AnyResponse> {
        let target_session = head.headers.remove(FORWARDED);
        let Some(key) = (self.shared.key_of)(head) else {
            if self.is_misdirected(target_session.as_ref()) {
                return Err(rejection());
            }
            return Ok((body, None));
        };

        // Buffer the body, because the request may have to be sent more than once.
        let body = match Limited::new(body, self.limits.body_bytes_max)
            .collect()
            .await
        {
            Ok(body) => Full::new(body.to_bytes()),
            Err(error) if error.is::<LengthLimitError>() => {
                return Err(text_response(
                    StatusCode::PAYLOAD_TOO_LARGE,
                    "the request body is too large",
                ));
            }
            Err(_) => {
                return Err(text_response(
                    StatusCode::BAD_REQUEST,
                    "cannot read the request body",
                ));
            }
        };

        let guard = self
            .route(slot_of(&key), head, &body, target_session.as_ref())
            .await?;
        Ok((boxed(body), Some(guard)))
    }

    /// Whether a forwarded request was addressed to a session other than this member's current one.
    /// This can happen if the sender's table is out of date.
    fn is_misdirected(&self, target_session: Option<&HeaderValue>) -> bool {
        let session = self.shared.member.shared.session.load();
        target_session
            .is_some_and(|target| session.as_ref().is_none_or(|own| *target != own.id.short()))
    }

    /// Returns a guard if this member serves `slot`, or forwards the request to the member that
    /// does. Holds the request while no member serves the slot. As in [`Self::admit`], `Err`
    /// contains the response to send.
    async fn route(
        &self,
        slot: u16,
        head: &Parts,
        body: &Full<Bytes>,
        target_session: Option<&HeaderValue>,
    ) -> Result<SlotGuard, AnyResponse> {
        let Shared { member, held, .. } = &*self.shared;
        let own = &member.shared;
        let started = Instant::now();
        let mut permit = None;

        loop {
            let ring = own.ring.snapshot();
            // Subscribe before trying to serve the slot, so that no notification is missed.
            let opened = own.gates.opened.notified();
            if self.is_misdirected(target_session) {
                return Err(rejection());
            }
            if let Ok(guard) = member.serve_slot(slot) {
                return Ok(guard);
            }

            // A forwarded request is never forwarded again.
            if target_session.is_some() && ring.table.owner(slot) != Some(&own.member) {
                return Err(rejection());
            }
            if let Some(other) =
                forwarding_target(&ring, slot).filter(|server| server.member != own.member)
                && let Some(response) = self.forward(head, body, other).await
            {
                return Err(response);
            }

            if permit.is_none() {
                permit = held.try_acquire().ok();
            }
            if permit.is_none() || started.elapsed() >= self.limits.hold_timeout {
                if target_session.is_some() {
                    return Err(rejection());
                }
                let mut response = text_response(
                    StatusCode::SERVICE_UNAVAILABLE,
                    "no ring member is currently serving this key; the request was not executed",
                );
                response
                    .headers_mut()
                    .insert(RETRY_AFTER, RETRY_AFTER_SECONDS.into());
                return Err(response);
            }

            tokio::select! {
                _ = own.ring.newer_than(ring.epoch()) => {}
                () = opened => {}
                () = sleep(RETRY_INTERVAL) => {}
            }
        }
    }

    /// Forwards a request to another member, and returns the response for the client. Returns
    /// `None` if the request is known not to have been executed, so that it is safe to retry.
    async fn forward(
        &self,
        head: &Parts,
        body: &Full<Bytes>,
        to: &RingMember,
    ) -> Option<AnyResponse> {
        let address = to.addresses.get("http")?;
        if header_items(&head.headers, &UPGRADE)
            .any(|protocol| protocol.eq_ignore_ascii_case("websocket"))
        {
            let mut response = text_response(
                StatusCode::MISDIRECTED_REQUEST,
                "WebSocket requests are not forwarded; connect to the key's owner",
            );
            response.headers_mut().insert(OWNER, address.parse().ok()?);
            return Some(response);
        }

        let scheme = if address.contains("://") {
            ""
        } else {
            "http://"
        };
        let base = address.trim_end_matches('/');
        let target = head.uri.path_and_query()?;
        let mut request = Request::new(body.clone());
        *request.method_mut() = head.method.clone();
        *request.uri_mut() = format!("{scheme}{base}{target}").parse().ok()?;
        *request.headers_mut() = forwarded_headers(head, &to.session)?;
        let response =
            match timeout(self.limits.forward_timeout, self.client.request(request)).await {
                Ok(Ok(response)) => response,
                Ok(Err(error)) if error.is_connect() => return None,
                Ok(Err(_)) => return Some(indeterminate(StatusCode::BAD_GATEWAY)),
                Err(_) => return Some(indeterminate(StatusCode::GATEWAY_TIMEOUT)),
            };

        let (mut head, body) = response.into_parts();
        let has_rejection_header = head.headers.remove(FORWARDED).is_some();
        if has_rejection_header && head.status == StatusCode::MISDIRECTED_REQUEST {
            return None;
        }
        remove_hop_by_hop(&mut head.headers);
        head.version = Version::default();

        // Abort the response body when the grace period after leaving the ring has expired. An
        // endless response would otherwise block the graceful shutdown of this member's HTTP
        // server.
        let mut states = self.shared.member.shared.state.subscribe();
        let grace = self.limits.grace;
        let cutoff = async move {
            wait_until(&mut states, |state| *state == MembershipState::Left).await;
            sleep(grace).await;
        };
        let body = body_until(cutoff, boxed(body), "the forwarding member left the ring");
        Some(Response::from_parts(head, body))
    }
}

/// Returns the member to which requests for `slot` can be forwarded. Returns `None` if the slot is
/// migrating or has no owner, or if its owner is lost.
fn forwarding_target(ring: &RingSnapshot, slot: u16) -> Option<&RingMember> {
    if ring.table.moving_at(slot).is_some() {
        return None;
    }
    let member = ring.member(ring.table.server(slot)?.as_str())?;
    (member.state != MemberState::Lost).then_some(member)
}

/// Serves a request locally, and holds `guard` until the response body or the upgraded connection
/// is finished. Aborts the request if the slot is lost or has been migrating for `grace`.
async fn serve_guarded<E, F: Future<Output = Result<AnyResponse, E>>>(
    serve: impl FnOnce(Request<AnyBody>) -> F,
    mut request: Request<AnyBody>,
    guard: Arc<SlotGuard>,
    grace: Duration,
) -> Result<AnyResponse, E> {
    let is_connect = request.method() == Method::CONNECT;
    let relay = Relay::insert(request.extensions_mut()).await;
    request.extensions_mut().insert(Arc::clone(&guard));
    let mut cutoff = Box::pin(cutoff(Arc::clone(&guard), grace));
    let response = run_until(&mut cutoff, serve(request)).await;
    let Some(response) = response.filter(|_| guard.is_valid()) else {
        return Ok(indeterminate(StatusCode::BAD_GATEWAY));
    };

    let (head, body) = response?.into_parts();
    // HTTP/2 opens a WebSocket with CONNECT.
    let is_upgraded =
        head.status == StatusCode::SWITCHING_PROTOCOLS || (is_connect && head.status.is_success());
    if is_upgraded && let Some(relay) = relay {
        tokio::spawn(run_until(cutoff, relay.run()));
        return Ok(Response::from_parts(head, body));
    }

    let body = body_until(
        cutoff,
        body,
        "the slot is migrating to another member or was lost",
    );
    Ok(Response::from_parts(head, body))
}

/// Streams `body` until `cutoff` completes, and then fails with `cause` as the error message.
fn body_until(
    cutoff: impl Future<Output = ()> + Send + 'static,
    mut body: AnyBody,
    cause: &'static str,
) -> AnyBody {
    // hyper does not poll a body while the client is not reading, so a separate task must enforce
    // the cutoff. Otherwise, a stalled client could hold the slot indefinitely.
    let (sender, frames) = mpsc::channel(1);
    let mut task = JoinSet::new();
    task.spawn(async move {
        let sender = &sender;
        let copied = async move {
            while let Some(frame) = body.frame().await {
                // Sending fails only if the body has been dropped, which also aborts this task.
                let _ = sender.send(Ok(frame?)).await;
            }
            Ok(())
        };

        let result = run_until(cutoff, copied).await;
        if let Err(error) = result.unwrap_or_else(|| Err(io::Error::other(cause))) {
            let _ = sender.send(Err(error)).await;
        }
    });

    CopiedBody { frames, task }.boxed_unsync()
}

/// A body that yields the frames that a background task copies from a source body. Dropping it
/// aborts the task, even if the task is waiting for an idle source.
///
/// The `Channel` body of http-body-util 0.1.5 cannot be used instead, because it can lose the last
/// frame.
struct CopiedBody {
    frames: mpsc::Receiver<io::Result<Frame<Bytes>>>,
    task: JoinSet<()>,
}

impl Body for CopiedBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if let Some(frame) = ready!(self.frames.poll_recv(context)) {
            return Poll::Ready(Some(frame));
        }

        // If the source has panicked, the body must not look complete.
        match ready!(self.task.poll_join_next(context)) {
            Some(Err(panic)) => Poll::Ready(Some(Err(panic.into()))),
            Some(Ok(())) | None => Poll::Ready(None),
        }
    }
}

/// Builds the headers for forwarding a request to the member with the short session ID `session`.
/// Returns `None` if a header value would be invalid.
fn forwarded_headers(head: &Parts, session: &str) -> Option<HeaderMap> {
    let mut headers = head.headers.clone();
    remove_hop_by_hop(&mut headers);
    // An HTTP/2 request carries the host in its URI, but HTTP/1.1 needs a `Host` header.
    if let Some(host) = head.uri.authority() {
        headers.entry("host").or_insert(host.as_str().parse().ok()?);
    }
    if let Some(address) = head.extensions.get::<SocketAddr>() {
        let client = address.ip().to_string();
        let name = HeaderName::from_static(FORWARDED_FOR);
        let all: Vec<_> = header_items(&head.headers, &name)
            .chain([&*client])
            .collect();
        headers.insert(FORWARDED_FOR, all.join(", ").parse().ok()?);
    }
    headers.insert(FORWARDED, session.parse().ok()?);
    Some(headers)
}

fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let named: Vec<_> = header_items(headers, &CONNECTION)
        .map(str::to_owned)
        .collect();
    for name in HOP_BY_HOP
        .split(", ")
        .chain(named.iter().map(String::as_str))
    {
        headers.remove(name);
    }
}

/// Returns the elements of a comma-separated header, across all of the header's occurrences.
fn header_items<'a>(headers: &'a HeaderMap, name: &HeaderName) -> impl Iterator<Item = &'a str> {
    headers
        .get_all(name)
        .into_iter()
        .flat_map(HeaderValue::to_str)
        .flat_map(|line| line.split(',').map(str::trim))
}

fn boxed(body: impl Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static) -> AnyBody {
    body.map_err(io::Error::other).boxed_unsync()
}

fn text_response(status: StatusCode, text: &'static str) -> AnyResponse {
    let mut response = Response::new(boxed(Full::from(text)));
    *response.status_mut() = status;
    response
}

/// Builds the response for a request that failed but may have been executed.
fn indeterminate(status: StatusCode) -> AnyResponse {
    text_response(
        status,
        "the key's owner failed; the request may have been executed",
    )
}

/// Builds the response that tells the forwarding member that the request was not executed.
fn rejection() -> AnyResponse {
    let mut response = text_response(
        StatusCode::MISDIRECTED_REQUEST,
        "this ring member does not serve the key",
    );
    response
        .headers_mut()
        .insert(FORWARDED, HeaderValue::from_static("refused"));
    response
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn body_keeps_its_last_frame() {
        for _ in 0..10_000 {
            let body = body_until(pending(), boxed(Full::from("last")), "");
            assert_eq!(body.collect().await.unwrap().to_bytes(), "last");
        }
    }

    #[tokio::test]
    async fn body_fails_if_its_source_panics() {
        let source = Full::<Bytes>::from("a").map_frame(|_| -> Frame<Bytes> { panic!("planned") });
        let body = body_until(pending(), boxed(source), "");
        assert!(body.collect().await.is_err());
    }
}
