//! Serves Redis connections: reads requests, runs them and writes the replies.
//!
//! Some clients share one connection among many callers, so multiple requests can arrive together.
//! Such pipelined requests run concurrently if they use different keys, and sequentially otherwise.
//! Their replies are sent together, in request order.
//!
//! When the node closes a connection gracefully, every request has either received its reply or has
//! not been executed. The client can therefore safely resend the requests without a reply to
//! another node.

use std::borrow::Cow;
use std::io;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::BufMut;
use futures_util::FutureExt;
use lockring_core::Owner;
use lockring_resp::{Parsed, Parser, Proto, ProtocolError, Replies};
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::connection::{Connection, Server};
use super::multi::Multi;
use super::subscriptions::{Subscriber, UNREAD_BYTES_MAX};
use super::transaction::Client;
use crate::access::{AdmittedConnection, Charge, Phase};
use crate::clients;
use crate::network::{Certificate, TlsSettings};
use crate::step::measured;
use crate::watch::WaitUntil;

/// Maximum length of a request.
const REQUEST_BYTES_MAX: usize = 1024 * 1024;
/// Maximum length of a request before the client has authenticated.
const ANONYMOUS_REQUEST_BYTES_MAX: usize = 16 * 1024;
/// Maximum number of arguments in a request.
const ARGS_MAX: usize = 8 * 1024;
/// The estimated memory overhead of each argument while its request runs.
const ARG_BYTES: usize = 48;
/// The buffer space that is reserved before each read. Most requests are about 100 bytes long.
const READ_BYTES: usize = 4 * 1024;
/// The maximum size of one read. Also, once a connection has parsed this many bytes of requests or
/// buffered this many bytes of replies, it sends the replies before it starts more requests.
const ROUND_BYTES: usize = 64 * 1024;
/// The capacity that each buffer of an idle connection retains for later requests.
const IDLE_BUFFER_BYTES: usize = 8 * 1024;
/// The maximum number of requests that run concurrently on one connection.
const CONCURRENT_MAX: usize = 32;
/// Timeout for authentication, and for the TLS handshake.
const AUTH_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for writing replies to a client.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// The idle time after which TCP keepalive probes start. There is no idle timeout, because clients
/// keep unused connections open.
const KEEP_ALIVE: Duration = Duration::from_secs(60);
/// How long the node waits for a client to close its side of the connection; see [`close`].
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);
/// How long the node waits for in-flight requests to complete when it shuts down.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves clients until `stop` is cancelled. With `tls`, every connection must be encrypted.
pub(crate) async fn serve(
    listener: TcpListener,
    tls: Option<TlsSettings>,
    server: Arc<Server>,
    stop: CancellationToken,
) {
    let refusal: clients::LimitResponse =
        |limit| format!("-ERR this node has reached its `{limit}` limit\r\n").into_bytes();
    // A TLS client could not read a plaintext error, so it gets none.
    let refusal = tls.is_none().then_some(refusal);
    let connect = |stream, _, admitted| {
        let server = Arc::clone(&server);
        let tls = tls.clone();
        let stop = stop.clone();
        let connections = server.connections.clone();
        connections.track_future(serve_connection(server, tls, stream, admitted, stop))
    };

    let weak_server = Arc::downgrade(&server);
    server.service.set_request_handler(move |request| {
        let server = weak_server.upgrade();
        server.map_or_else(Vec::new, |server| server.handle_peer_request(request))
    });

    let applied = server.service.subscribe();
    let accepted = clients::serve(
        listener,
        &server.access,
        refusal,
        DRAIN_TIMEOUT,
        stop.clone(),
        connect,
    );
    let following = async {
        tokio::join!(
            server.subscriptions.forward_applied(applied),
            server.track_master()
        );
    };
    tokio::select! {
        () = accepted => {}
        () = measured(following) => {}
    }
}

async fn serve_connection(
    server: Arc<Server>,
    tls: Option<TlsSettings>,
    stream: TcpStream,
    admitted: AdmittedConnection,
    stop: CancellationToken,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(&stream, true)?;
    sockopt::set_tcp_keepidle(&stream, KEEP_ALIVE)?;

    let address = stream.peer_addr()?;
    let mut connection = Connection {
        id: server.last_connection_id.fetch_add(1, Ordering::Relaxed) + 1,
        proto: Proto::default(),
        tenant: None,
        address: address.ip(),
        client: Client {
            owner: Owner::parse(&address.to_string()).unwrap_or_default(),
            database: 0,
            node: Arc::clone(&server.shared),
        },
        resends_on_failover: false,
        multi: Multi::default(),
        subscriber: Subscriber::new(&admitted.budget),
        blocked_pop: None,
        server,
        admitted,
    };

    // If no access tokens are configured, this authenticates the client immediately.
    connection.authenticate(None);
    let Some(tls) = tls else {
        return connection.run(stream, stop).await;
    };
    let stream = timeout(AUTH_TIMEOUT, tls.accept_client(stream)).await??;
    connection.authenticate(Certificate::of(&stream).as_ref());
    connection.run(stream, stop).await
}

/// The buffers of a connection, and the charge for their memory.
struct Buffers {
    parser: Parser,
    input: Vec<u8>,
    out: Vec<u8>,
    charge: Charge,
}

impl Connection {
    /// Serves the connection until it closes. Each iteration handles the buffered requests, sends
    /// their replies, and then waits for more input or for another event.
    async fn run<S>(&mut self, mut stream: S, stop: CancellationToken) -> io::Result<()>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let server = Arc::clone(&self.server);
        let budget = Arc::clone(&self.admitted.budget);
        let mut buffers = Buffers {
            parser: Parser::default(),
            input: Vec::new(),
            out: Vec::new(),
            charge: budget.charge(0),
        };
        let started = Instant::now();
        let mut has_replied = false;
        let mut is_last_read = false;
        let mut roles = server.service.roles();
        let mut quorum_lost = std::pin::pin!(roles.wait_until(|role| !role.reaches_quorum));

        loop {
            budget.step().await;
            if !self.reauthenticate() {
                return Ok(());
            }

            let progress = self.handle_input(&mut buffers).await;
            if !buffers.out.is_empty() {
                has_replied = true;
                self.send(&mut stream, &mut buffers).await?;
            }
            match progress {
                ControlFlow::Break(()) => return stream.shutdown().await,
                ControlFlow::Continue(InputProgress::HasMore) => continue,
                ControlFlow::Continue(InputProgress::Done) if is_last_read => {
                    return close(stream).await;
                }
                ControlFlow::Continue(InputProgress::Done) => {}
            }

            // Free the memory of a large request, but leave room for a partially received request
            // to grow.
            let capacity = IDLE_BUFFER_BYTES.max(4 * buffers.input.len());
            shrink(&mut buffers.input, capacity);
            buffers.input.reserve(READ_BYTES);
            buffers.charge.set(self.extra_memory(&buffers));

            *budget.phase.lock() = Phase::Receiving;
            let is_stream = self.subscriptions() > 0;
            budget.is_stream.store(is_stream, Ordering::Relaxed);
            let is_anonymous = self.tenant.is_none();
            let pop_deadline = self.blocked_pop.as_ref().and_then(|pop| pop.deadline);
            let mut space = (&mut buffers.input).limit(ROUND_BYTES);
            // The node is shutting down. Read once more without waiting, handle the requests that
            // have already arrived, and then close the connection.
            if stop.is_cancelled() {
                is_last_read = true;
                stream.read_buf(&mut space).now_or_never().transpose()?;
                continue;
            }

            tokio::select! {
                read = stream.read_buf(&mut space) => {
                    // No input is consumed while a pop is blocked, so limit how much can
                    // accumulate.
                    let is_blocked = self.blocked_pop.is_some();
                    let is_full = is_blocked && buffers.input.len() > REQUEST_BYTES_MAX;
                    if read? == 0 || is_full {
                        return Ok(());
                    }
                }
                notifications = self.subscriber.inbox.next() => match notifications {
                    Some(notifications) if self.reauthenticate() => {
                        for notification in &notifications {
                            self.notify(notification, &mut buffers.out);
                        }
                    }
                    // Messages were lost, or the subscriptions are no longer authorized.
                    _ => return Ok(()),
                },
                () = sleep_until(pop_deadline.unwrap_or(started)), if pop_deadline.is_some() => {}
                // A new connection remains open until it has received a reply, so that the client
                // sees an error that explains the problem.
                _ = &mut quorum_lost, if has_replied => return close(stream).await,
                () = stop.cancelled() => {}
                () = sleep_until(started + AUTH_TIMEOUT), if is_anonymous => return Ok(()),
            }
        }
    }

    /// Authenticates the client without a password: by its TLS certificate, or because no access
    /// tokens are configured. Has no effect if neither applies.
    fn authenticate(&mut self, certificate: Option<&Certificate>) {
        let tenant = self.server.access.tokens().authenticate(None, certificate);
        if let Some(tenant) = tenant {
            self.identify(tenant);
        }
    }

    /// Writes the buffered replies to the client.
    async fn send<S>(&self, stream: &mut S, buffers: &mut Buffers) -> io::Result<()>
    where
        S: AsyncWrite + Unpin,
    {
        // If the client reads slowly, the write below blocks, and pub/sub messages for the client
        // accumulate in the meantime. Charge the maximum size of that backlog to the connection's
        // memory budget before the write starts.
        let unread = if self.subscriptions() > 0 {
            UNREAD_BYTES_MAX
        } else {
            0
        };
        buffers.charge.set(self.extra_memory(buffers) + unread);
        *self.admitted.budget.phase.lock() = Phase::Sending;
        let sent = async {
            stream.write_all(&buffers.out).await?;
            stream.flush().await
        };
        timeout(WRITE_TIMEOUT, sent).await??;
        buffers.out.clear();
        shrink(&mut buffers.out, IDLE_BUFFER_BYTES);
        Ok(())
    }

    /// The memory that the connection uses beyond that of an idle connection. Subscriptions are
    /// charged separately.
    fn extra_memory(&self, buffers: &Buffers) -> usize {
        let grown = |buffer: &Vec<u8>| buffer.capacity().saturating_sub(IDLE_BUFFER_BYTES);
        let arg_bytes = buffers.parser.args(&buffers.input).len() * ARG_BYTES;
        grown(&buffers.input) + grown(&buffers.out) + arg_bytes + self.multi.size()
    }

    /// Refreshes the client's tenant, because the configured access tokens may have changed.
    ///
    /// Returns `false` if the connection must be closed, because its access token has changed or
    /// been removed while it has subscriptions or a blocked pop that may no longer be permitted.
    fn reauthenticate(&mut self) -> bool {
        let Some(before) = self.tenant.take() else {
            return true;
        };
        self.tenant = self.server.access.tokens().refresh(before.clone());
        match &self.tenant {
            Some(tenant) if tenant.is(&before) => return true,
            Some(tenant) => self.admitted.identify(tenant),
            None => {}
        }
        self.subscriber.is_empty()
    }

    /// Parses the complete requests at the start of `input`.
    fn parse_requests(
        &self,
        parser: &mut Parser,
        input: &[u8],
    ) -> Result<ParsedRequests, ProtocolError> {
        // Until the client has authenticated, parse one request at a time, because each request may
        // be the one that authenticates it.
        let (count_max, bytes_max) = match self.tenant {
            Some(_) => (CONCURRENT_MAX, REQUEST_BYTES_MAX),
            None => (1, ANONYMOUS_REQUEST_BYTES_MAX),
        };

        let mut requests = Vec::new();
        let mut consumed = 0;
        let progress = loop {
            if requests.len() == count_max || consumed >= ROUND_BYTES {
                break InputProgress::HasMore;
            }
            let rest = &input[consumed..];
            let step = match parser.step(rest) {
                Ok(Parsed::Incomplete) if rest.len() >= bytes_max => {
                    Err(Cow::Borrowed("the request is too large"))
                }
                Ok(_) if parser.args(rest).len() > ARGS_MAX => {
                    Err(format!("a request can contain at most {ARGS_MAX} arguments").into())
                }
                step => step,
            };

            match step {
                Ok(Parsed::Incomplete) => break InputProgress::Done,
                Ok(Parsed::Nothing(length)) => consumed += length,
                Ok(Parsed::Command(length)) => {
                    requests.push((std::mem::take(parser), consumed..consumed + length));
                    consumed += length;
                }
                Err(error) if requests.is_empty() => {
                    self.warn_of_limit(&parser.args(rest).iter().collect::<Vec<_>>(), &error);
                    return Err(error);
                }
                // Reply to the preceding requests first. The next call reports the error.
                Err(_) => break InputProgress::HasMore,
            }
        };

        Ok(ParsedRequests {
            requests,
            consumed,
            progress,
        })
    }

    /// Handles the complete requests in the input buffer. Returns `Break` if the connection must be
    /// closed.
    async fn handle_input(&mut self, buffers: &mut Buffers) -> ControlFlow<(), InputProgress> {
        let ParsedRequests {
            requests,
            mut consumed,
            mut progress,
        } = match self.parse_requests(&mut buffers.parser, &buffers.input) {
            Ok(received) => received,
            Err(error) => {
                let error = format!("ERR Protocol error: {error}");
                Replies::new(&mut buffers.out, self.proto).error(&error);
                return ControlFlow::Break(());
            }
        };

        let commands: Vec<_> = requests
            .iter()
            .map(|(parser, bytes)| {
                parser
                    .args(&buffers.input[bytes.clone()])
                    .iter()
                    .collect::<Vec<_>>()
            })
            .collect();
        let arg_bytes = commands.iter().map(Vec::len).sum::<usize>() * ARG_BYTES;

        let mut done = 0;
        while done < commands.len() {
            buffers.charge.set(self.extra_memory(buffers) + arg_bytes);
            let rest = &commands[done..];
            let batch = &rest[..self.multi.independent(rest)];
            self.handle_batch(batch, &mut buffers.out).await?;

            done += batch.len();
            if self.blocked_pop.is_some() {
                // A blocked `BLPOP` or `BRPOP` stays in the input, and is parsed again later.
                done -= 1;
            }
            // Stop early if a pop is blocked or enough replies are buffered. The remaining requests
            // stay in the input and are parsed again, so the parser must start over.
            if let Some((_, next)) = requests.get(done)
                && (self.blocked_pop.is_some() || buffers.out.len() >= ROUND_BYTES)
            {
                consumed = next.start;
                buffers.parser = Parser::default();
                progress = match self.blocked_pop {
                    Some(_) => InputProgress::Done,
                    None => InputProgress::HasMore,
                };
                break;
            }
        }

        buffers.input.drain(..consumed);
        ControlFlow::Continue(progress)
    }

    /// Runs a batch of independent requests concurrently. Returns `Break` if the connection must be
    /// closed.
    async fn handle_batch(
        &mut self,
        requests: &[Vec<&[u8]>],
        out: &mut Vec<u8>,
    ) -> ControlFlow<()> {
        let budget = Arc::clone(&self.admitted.budget);
        let started = Instant::now();
        *budget.phase.lock() = Phase::Working;

        let flow = if let [args] = requests {
            budget.step().await;
            budget.request(self.handle_request(args, out)).await
        } else {
            let connection = &*self;
            let budget = &budget;
            let replies = requests.iter().map(|args| async move {
                let mut reply = Vec::new();
                connection.reply(args, connection.run_on_keys(args).await, &mut reply);
                (budget.charge(reply.capacity()), reply)
            });
            for (_charge, reply) in &budget.requests(Vec::from_iter(replies)).await {
                budget.step().await;
                out.extend_from_slice(reply);
            }
            ControlFlow::Continue(())
        };

        let seconds = started.elapsed().as_secs_f64();
        for _ in requests {
            self.server.latency.observe(seconds);
        }
        flow
    }
}

/// Shrinks a buffer by copying it to a new allocation.
///
/// `Vec::shrink_to` would fragment the heap: the bytes would remain at the start of the large
/// block, and the rest of the block would be too small for the next large request.
fn shrink(buffer: &mut Vec<u8>, capacity: usize) {
    if buffer.capacity() > capacity {
        let mut smaller = Vec::with_capacity(capacity);
        smaller.extend_from_slice(buffer);
        *buffer = smaller;
    }
}

/// Closes a connection gracefully, by shutting down the write side and then discarding any
/// remaining input.
///
/// Closing a socket with unread input would send a TCP reset, and the client could lose replies
/// that it has not read yet.
async fn close(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
    stream.shutdown().await?;
    let _ = timeout(
        CLOSE_TIMEOUT,
        tokio::io::copy(&mut stream, &mut tokio::io::sink()),
    )
    .await;
    Ok(())
}

/// The requests that were parsed from the input buffer.
struct ParsedRequests {
    /// For each request, the parser that holds its arguments, and its byte range in the input.
    requests: Vec<(Parser, Range<usize>)>,
    /// The number of input bytes that were consumed.
    consumed: usize,
    progress: InputProgress,
}

/// Whether there may be more requests in the input.
enum InputProgress {
    Done,
    HasMore,
}
