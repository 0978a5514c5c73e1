//! A minimal HTTP/1.1 client connection that carries one request at a time.
//!
//! With hyper's connection API, a single caller spends over 40% more CPU time on the requests of a
//! lock, because each passes through a task and two channels. In this implementation, a request is
//! a single write, and the calling task parses the response with hyper's parser, httparse.
//!
//! If the future of a request is dropped, the connection cannot be reused, and [`crate::Client`]
//! closes it. If that request was waiting for a lock, the server removes the request from the
//! lock's queue.
//!
//! Pipelining, redirects, compression and HTTP/2 are not supported.

use std::fmt;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;

use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use super::endpoint::Endpoint;
use super::resolver;
use super::response::{Response, ResponseReader};

/// HTTP method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// GET
    Get,
    /// POST
    Post,
    /// PUT
    Put,
    /// DELETE
    Delete,
}

impl Method {
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Get => "GET",
            Self::Post => "POST",
            Self::Put => "PUT",
            Self::Delete => "DELETE",
        }
    }
}

/// An HTTP request for [`Connection::call`].
#[derive(Clone, Copy, Debug)]
pub struct Call<'a> {
    /// The method.
    pub method: Method,
    /// The percent-encoded path and query, as built by [`crate::wire::route`].
    pub path: &'a str,
    /// The `Idempotency-Key` header of a write.
    pub key: Option<&'a str>,
    /// The `Lockring-Seen` header: the highest `Lockring-Revision` that the client had received
    /// before the first attempt of this request.
    pub seen: Option<u64>,
    /// The `Prefer` header. With `respond-async`, the caller must handle status 202.
    pub prefer: Option<&'a str>,
    /// The JSON body. Empty if the request has no body.
    pub body: &'a [u8],
}

impl<'a> Call<'a> {
    /// A GET request.
    #[must_use]
    pub const fn get(path: &'a str) -> Self {
        Self {
            method: Method::Get,
            path,
            key: None,
            seen: None,
            prefer: None,
            body: &[],
        }
    }

    /// A POST request with an idempotency key.
    #[must_use]
    pub const fn post(path: &'a str, key: &'a str, body: &'a [u8]) -> Self {
        Self {
            method: Method::Post,
            key: Some(key),
            body,
            ..Self::get(path)
        }
    }
}

/// The byte stream underlying a connection: TCP, TLS, or the simulated network in tests.
trait Stream: AsyncRead + AsyncWrite + fmt::Debug + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + fmt::Debug + Send + Sync + Unpin> Stream for T {}

/// A keep-alive connection to one server, which sends requests sequentially.
pub struct Connection {
    stream: Box<dyn Stream>,
    /// The endpoint's path, which is prepended to the path of every request.
    prefix: String,
    /// Header lines that are the same in every request.
    headers: Vec<u8>,
    /// The buffer in which each request is serialized. It is reused to avoid allocations.
    request: Vec<u8>,
    reader: ResponseReader,
    /// Whether another request can be sent. `false` while a request is in flight. It remains
    /// `false` if that request fails, if its future is dropped, or if the server closes the
    /// connection after the response.
    reusable: bool,
}

/// Omits the headers, because they contain the access token.
impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection")
            .field("stream", &self.stream)
            .finish_non_exhaustive()
    }
}

/// Bytes reserved for one read. Most responses are shorter.
const READ_BYTES: usize = 4096;
/// The initial capacity of the buffer in which requests are serialized.
const REQUEST_BUFFER_BYTES: usize = 512;
/// How long a connection is idle before the kernel sends the first TCP keepalive probe.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(5);
/// The interval between TCP keepalive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// How long sent data can remain unacknowledged before the kernel closes the connection.
#[cfg(target_os = "linux")]
const TCP_USER_TIMEOUT_MS: u32 = 10_000;

impl Connection {
    /// Connects to a server. `token` is sent with every request as a bearer token. `timeout` starts
    /// after the DNS lookup has completed.
    ///
    /// # Errors
    /// Returns the operating system's error, `TimedOut` if `timeout` expires, `InvalidData` for a
    /// TLS error such as an untrusted certificate, or `InvalidInput` if the token is not visible
    /// ASCII.
    pub async fn open(
        endpoint: &Endpoint,
        token: Option<&str>,
        timeout: Duration,
    ) -> io::Result<Self> {
        if token.is_some_and(|token| !is_visible_ascii(token)) {
            let why = "the access token must contain only visible ASCII characters";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        Ok(Self {
            stream: Self::connect(endpoint, timeout).await?,
            prefix: endpoint.path.clone(),
            headers: header_lines(endpoint, token),
            request: Vec::with_capacity(REQUEST_BUFFER_BYTES),
            reader: ResponseReader::default(),
            reusable: true,
        })
    }

    /// Replaces the access token for subsequent requests. `token` must be visible ASCII.
    pub(crate) fn set_token(&mut self, endpoint: &Endpoint, token: &str) {
        self.headers = header_lines(endpoint, Some(token));
    }

    async fn connect(endpoint: &Endpoint, timeout: Duration) -> io::Result<Box<dyn Stream>> {
        #[cfg(test)]
        if let Some(stream) = crate::tests::simulated_dial() {
            return Ok(Box::new(stream));
        }
        let addresses = endpoint.resolve().await?;
        tokio::time::timeout(timeout, Self::connect_to(endpoint, &addresses))
            .await
            .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "connection timed out"))?
    }

    async fn connect_to(
        endpoint: &Endpoint,
        addresses: &[SocketAddr],
    ) -> io::Result<Box<dyn Stream>> {
        let tcp = connect_tcp(addresses).await?;
        match endpoint.tls() {
            None => Ok(Box::new(tcp)),
            #[cfg(feature = "tls-no-provider")]
            Some(tls) => Ok(Box::new(tls.connect(endpoint.host(), tcp).await?)),
            #[cfg(not(feature = "tls-no-provider"))]
            Some(never) => match *never {},
        }
    }

    /// Sends a request and reads the whole response.
    ///
    /// # Errors
    /// Returns the operating system's error, `UnexpectedEof` if the server closed the connection
    /// before the end of the response, `InvalidData` if the response is not valid HTTP, or
    /// `InvalidInput` if the request is invalid. The connection cannot be used after an error.
    pub async fn call(&mut self, call: Call<'_>) -> io::Result<Response<'_>> {
        self.send(call).await?;
        while !self.reader.collect_body()? {
            self.receive().await?;
        }
        self.reusable = self.reader.keeps_alive();
        Ok(self.reader.response())
    }

    /// Sends a request and reads only the status line and headers of the response.
    ///
    /// Use [`Self::read_stream`] to read the body, which may be endless. The connection cannot be
    /// reused for another request.
    ///
    /// # Errors
    /// The same as for [`Self::call`].
    pub async fn open_stream(&mut self, call: Call<'_>) -> io::Result<Response<'_>> {
        self.send(call).await?;
        Ok(self.reader.response())
    }

    /// Waits for more of a streamed response body, and appends the bytes to `body`. Returns `true`
    /// at the end of the body. This method is cancel safe: dropping the future loses no bytes.
    ///
    /// # Errors
    /// The same as for [`Self::call`].
    pub async fn read_stream(&mut self, body: &mut Vec<u8>) -> io::Result<bool> {
        let length_before = body.len();
        loop {
            let ended = self.reader.read_body(body)?;
            if ended || body.len() > length_before {
                return Ok(ended);
            }
            self.receive().await?;
        }
    }

    /// Sends a request and reads the status line and headers of the response.
    async fn send(&mut self, call: Call<'_>) -> io::Result<()> {
        if !self.reusable {
            let why = "the connection cannot be reused";
            return Err(io::Error::new(io::ErrorKind::NotConnected, why));
        }
        self.reusable = false;
        write_request(&mut self.request, &self.prefix, &self.headers, call)?;
        self.stream.write_all(&self.request).await?;
        self.stream.flush().await?;
        self.reader.reset();
        while !self.reader.read_head()? {
            self.receive().await?;
        }
        Ok(())
    }

    /// Reads more bytes into the buffer, or records that the server has closed the connection.
    async fn receive(&mut self) -> io::Result<()> {
        let buffer = &mut self.reader.buffer;
        buffer.reserve(READ_BYTES);
        self.reader.closed = self.stream.read_buf(buffer).await? == 0;
        Ok(())
    }

    /// Returns whether the connection appears to be usable for another request. The request can
    /// still fail if the server has only just closed the connection.
    #[must_use]
    pub fn is_usable(&mut self) -> bool {
        // The server sends nothing between requests, so if a non-blocking read completes, the
        // connection is closed or broken.
        let mut byte = [0];
        let mut read = pin!(self.stream.read(&mut byte));
        let mut context = Context::from_waker(Waker::noop());
        self.reusable && read.as_mut().poll(&mut context).is_pending()
    }
}

/// Opens a TCP connection with keepalive, so that the kernel closes the connection about 10 s after
/// the server's host stops responding.
///
/// A client that is waiting for a lock can then fail over to another server. Otherwise, the client
/// would not learn that the cluster has granted it the lock in the meantime.
async fn connect_tcp(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let tcp = resolver::connect(addresses).await?;
    tcp.set_nodelay(true)?;
    sockopt::set_tcp_keepidle(&tcp, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(&tcp, KEEPALIVE_INTERVAL)?;
    sockopt::set_socket_keepalive(&tcp, true)?;
    // Keepalive probes are not sent while data is unacknowledged, so they do not detect an
    // undelivered request. `TCP_USER_TIMEOUT` covers that case.
    #[cfg(target_os = "linux")]
    sockopt::set_tcp_user_timeout(&tcp, TCP_USER_TIMEOUT_MS)?;
    Ok(tcp)
}

/// Builds the header lines that are the same in every request to `endpoint`.
fn header_lines(endpoint: &Endpoint, token: Option<&str>) -> Vec<u8> {
    let mut lines = format!(
        "host: {}\r\nuser-agent: lockring/{}\r\n",
        endpoint.authority(),
        env!("CARGO_PKG_VERSION")
    );
    if let Some(token) = token {
        lines.push_str("authorization: Bearer ");
        lines.push_str(token);
        lines.push_str("\r\n");
    }
    lines.into_bytes()
}

/// Whether `text` is non-empty and consists only of visible ASCII characters. Such a string
/// contains no line breaks, so it cannot be used for header injection.
pub(crate) fn is_visible_ascii(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|b| b.is_ascii_graphic())
}

/// Replaces the contents of `out` with the serialized request.
fn write_request(
    out: &mut Vec<u8>,
    prefix: &str,
    headers: &[u8],
    call: Call<'_>,
) -> io::Result<()> {
    let path = call.path;
    let body = call.body;
    if !is_visible_ascii(path)
        || !path.starts_with('/')
        || call.key.is_some_and(|key| !is_visible_ascii(key))
    {
        let why = "the path and the idempotency key must be visible ASCII, and the path must start \
            with /";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
    }

    out.clear();
    write!(out, "{} {prefix}{path} HTTP/1.1\r\n", call.method.as_str())?;
    out.extend_from_slice(headers);

    if let Some(key) = call.key {
        write!(out, "idempotency-key: {key}\r\n")?;
    }
    if let Some(seen) = call.seen {
        write!(out, "lockring-seen: {seen}\r\n")?;
    }
    if let Some(prefer) = call.prefer {
        write!(out, "prefer: {prefer}\r\n")?;
    }
    if !body.is_empty() {
        out.extend_from_slice(b"content-type: application/json\r\n");
    }
    if call.method != Method::Get {
        write!(out, "content-length: {}\r\n", body.len())?;
    }

    out.extend_from_slice(b"\r\n");
    out.extend_from_slice(body);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(call: Call<'_>) -> String {
        let mut out = Vec::new();
        write_request(&mut out, "", b"host: a\r\n", call).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn request_consists_of_headers_and_body() {
        assert_eq!(
            written(Call::get("/v1/locks")),
            "GET /v1/locks HTTP/1.1\r\nhost: a\r\n\r\n"
        );
        assert_eq!(
            written(Call::post("/x", "k-1", b"{}")),
            "POST /x HTTP/1.1\r\nhost: a\r\nidempotency-key: k-1\r\n\
             content-type: application/json\r\ncontent-length: 2\r\n\r\n{}"
        );
        let close = Call {
            method: Method::Delete,
            path: "/x",
            key: Some("k"),
            seen: Some(42),
            prefer: None,
            body: b"",
        };
        assert!(
            written(close)
                .ends_with("idempotency-key: k\r\nlockring-seen: 42\r\ncontent-length: 0\r\n\r\n")
        );
    }

    #[test]
    fn injected_headers_are_rejected() {
        let mut out = Vec::new();
        for call in [
            Call::get("/a\r\nx: y"),
            Call::get("/a b"),
            Call::get("a"),
            Call::get(""),
            Call::post("/a", "k\r\nx: y", b""),
            Call::post("/a", "", b""),
        ] {
            let error = write_request(&mut out, "", b"", call).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidInput, "{call:?}");
        }
    }

    #[tokio::test]
    async fn tcp_keepalive_is_enabled() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let tcp = connect_tcp(&[listener.local_addr().unwrap()])
            .await
            .unwrap();
        assert!(sockopt::socket_keepalive(&tcp).unwrap());
        assert_eq!(sockopt::tcp_keepidle(&tcp).unwrap().as_secs(), 5);
    }
}
