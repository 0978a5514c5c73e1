//! Accepts and serves HTTP client connections.
//!
//! `axum::serve` enforces no limits, so a thousand clients that never finish sending their headers
//! could make the service unavailable (a Slowloris attack). This module therefore drives hyper
//! directly, with the following limits:
//!
//! - [`crate::clients`] limits the number of connections. Without TLS, a client that exceeds the
//!   limit receives status 429.
//! - [`Timeouts::head`] limits how long a connection can be idle, and how long a client can take to
//!   send the request line and the headers. The operating system closes the connection if the
//!   client does not read its response; see [`socket`].
//! - The request line and the headers are limited to [`HEAD_BYTES_MAX`] bytes and 100 headers. The
//!   body size is limited by the code that reads the body.
//! - Each request and each response is charged to the connection's [`ConnectionBudget`].
//! - When the node shuts down, in-flight requests are allowed to complete. Connections that are
//!   still open after [`Timeouts::drain`] are closed.
//!
//! This module does not limit the request rate. The only rate limits are the quotas of access
//! tokens.

use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::Router;
use bytes::Bytes;
use hyper::Request;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{CONNECTION, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use lockring_client::wire;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tower::Service as _;

use super::api::Api;
use super::error::connection_limit_response;
use super::peer::Peer;
use super::socket::{self, Socket};
use super::timeouts::Timeouts;
use crate::access::{AdmittedConnection, ConnectionBudget, Phase};
use crate::clients;
use crate::network::{Certificate, TlsSettings};

/// Maximum size of the request line and the headers. A lock name of 512 bytes can take 1536 bytes
/// in the path, because it is percent-encoded.
const HEAD_BYTES_MAX: usize = 32 * 1024;

/// Frames of a response up to this size are not charged to the budget.
const SMALL_FRAME_BYTES: usize = 1024;

/// The response to a plain HTTP request on a TLS port. It is deliberately not formatted as an API
/// error, so that clients fail over to their other endpoints.
const NEEDS_TLS: &[u8] = b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\n\
    content-length: 34\r\nconnection: close\r\n\r\nThis port needs TLS: use https://\n";

/// Timeout for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves clients until `stop` is cancelled. Then waits up to [`Timeouts::drain`] for the open
/// connections to close.
///
/// With `tls`, every connection must be encrypted.
pub async fn serve(
    listener: TcpListener,
    tls: Option<TlsSettings>,
    api: Api,
    stop: CancellationToken,
) {
    // A TLS client could not read a plaintext 429 response, so it receives none.
    let limit_response = tls
        .is_none()
        .then_some(connection_limit_response as clients::LimitResponse);
    let server = Arc::new(Server {
        router: api.router(),
        tls,
        timeouts: api.timeouts,
        stop: stop.clone(),
    });
    let connect = |stream, address, admitted| {
        let server = Arc::clone(&server);
        async move { server.serve_connection(stream, address, admitted).await }
    };
    let drain = api.timeouts.drain;
    clients::serve(listener, &api.access, limit_response, drain, stop, connect).await;
}

/// The state that all connections share.
struct Server {
    router: Router,
    tls: Option<TlsSettings>,
    timeouts: Timeouts,
    stop: CancellationToken,
}

impl Server {
    async fn serve_connection(
        &self,
        stream: TcpStream,
        address: IpAddr,
        admitted: AdmittedConnection,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        socket::set_options(&stream);
        let new_peer = |certificate| {
            Arc::new(Peer {
                address,
                certificate,
                admitted,
                has_unread_body: false.into(),
                receives_backup: false.into(),
            })
        };
        match &self.tls {
            None => {
                let socket = Socket::new(stream, |tcp| tcp, new_peer(None));
                serve_requests(self, socket).await?;
            }
            Some(tls) => {
                let stream = timeout(HANDSHAKE_TIMEOUT, handshake(tls, stream)).await??;
                let peer = new_peer(Certificate::of(&stream));
                let socket = Socket::new(stream, |tls| tls.get_ref().0, peer);
                serve_requests(self, socket).await?;
            }
        }
        Ok(())
    }
}

/// Performs the TLS handshake.
///
/// A plain HTTP request receives status 400 instead of a TLS alert, because wget would mistake the
/// alert for a successful HTTP/0.9 response.
async fn handshake(tls: &TlsSettings, mut stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
    // An HTTP request starts with a letter (the method name), whereas a TLS record starts with a
    // control character.
    let mut first = [0];
    stream.peek(&mut first).await?;
    if !first[0].is_ascii_alphabetic() {
        return tls.accept_client(stream).await;
    }

    stream.write_all(NEEDS_TLS).await?;
    stream.shutdown().await?;
    // Drain the request. Closing a socket with unread data resets the connection, which could
    // prevent the client from reading the response.
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
    Err(io::Error::other("the client sent plain HTTP to a TLS port"))
}

/// Serves the requests on one connection, until the connection closes.
async fn serve_requests<S>(server: &Server, mut socket: Socket<S>) -> hyper::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let router = server.router.clone();
    let peer = Arc::clone(&socket.peer);
    let service = hyper::service::service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(Arc::clone(&peer));
        let has_body = !request.body().is_end_stream();
        peer.has_unread_body.store(has_body, Ordering::Relaxed);
        let peer = Arc::clone(&peer);
        let response = router.clone().call(request);
        async move {
            let budget = Arc::clone(&peer.admitted.budget);
            *budget.phase.lock() = Phase::Working;
            let Ok(mut response) = budget.request(response).await;
            // hyper closes the connection if an unread body has not arrived yet. Without this
            // header, the client would learn that only when its next request fails.
            if response.status().is_client_error() && peer.has_unread_body.load(Ordering::Relaxed) {
                let close = HeaderValue::from_static("close");
                response.headers_mut().insert(CONNECTION, close);
            }
            let is_stream = response
                .headers()
                .get(CONTENT_TYPE)
                .is_some_and(|text| text == wire::EVENT_STREAM);
            budget.is_stream.store(is_stream, Ordering::Relaxed);
            *budget.phase.lock() = Phase::Sending;
            Ok::<_, Infallible>(response.map(|body| ChargedBody { body, budget }))
        }
    });

    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(server.timeouts.head)
        .max_buf_size(HEAD_BYTES_MAX)
        // Without vectored writes, hyper could copy the data of a `ChargedBody` into its own buffer
        // and drop the original, which would release the charge before the data is sent.
        .writev(true)
        .serve_connection(TokioIo::new(&mut socket), service);

    {
        let mut connection = std::pin::pin!(connection);
        tokio::select! {
            ended = &mut connection => ended?,
            () = server.stop.cancelled() => {
                connection.as_mut().graceful_shutdown();
                return connection.await;
            }
        }
    }
    server.stop.run_until_cancelled(socket.close()).await;
    Ok(())
}

/// A response body whose data counts toward the connection's memory budget until the data has been
/// sent.
struct ChargedBody {
    body: axum::body::Body,
    budget: Arc<ConnectionBudget>,
}

impl Body for ChargedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        // A streaming body serializes its data when it is polled, so yield first if the task's
        // current poll has used up its time.
        if self.body.size_hint().exact().is_none() {
            ready!(self.budget.poll_step(cx));
        }
        let charge = |budget: &Arc<ConnectionBudget>, data: Bytes| match data.len() {
            // Small frames need no accounting, because hyper buffers only a few frames.
            ..=SMALL_FRAME_BYTES => data,
            length => budget.charge(length).until_dropped(data),
        };
        Pin::new(&mut self.body)
            .poll_frame(cx)
            .map_ok(|frame| frame.map_data(|data| charge(&self.budget, data)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
