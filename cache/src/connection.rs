//! The task that serves one client. The crate documentation describes its steps.
//!
//! A command that has started is always completed, even if the client has disconnected or the node
//! is shutting down. During shutdown, the node also sends the reply, because a client that receives
//! no reply would retry the command.

use std::future::pending;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{io, mem};

use futures_util::FutureExt;
use futures_util::future::OptionFuture;
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::WaitForCancellationFuture;

use crate::buffer::Buffer;
use crate::dispatch::{Dispatcher, Pause};
use crate::forward::{Forwarder, Retry};
use crate::input::Input;
use crate::limits::{ALLOWANCE_BYTES, AUTH_TIMEOUT, READ_BYTES, WINDOW_BYTES};
use crate::listen::Admission;
use crate::node::Node;
use crate::permits::Permits;
use crate::queue::ReplyQueue;
use crate::session::peer_nonce;
use crate::stall::{BufferPressure, StallTimer, presumed_stalled};
use crate::tls::{self, Stream};
use crate::{peer_server, read_through};

/// How long a client must leave its replies unread before the node buffers more than
/// [`WINDOW_BYTES`] of its requests.
///
/// Such a client may be sending its whole pipeline before it reads, and would deadlock if the node
/// stopped reading. Clients that do read are throttled by TCP flow control instead.
const READ_AHEAD_AFTER: Duration = Duration::from_millis(250);
/// How long a closing connection waits for the client to read the last reply and close its side.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node with the maximum number of clients waits for a connection to identify itself as
/// another cache node.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The limit that [`limit_unsent_bytes`] sets.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 256 << 10;

/// What a connection waits for before its next step. Pending output is sent in any case.
#[derive(Clone, Copy, Debug)]
enum Wait {
    /// The next step can run immediately.
    Nothing,
    /// The client must send more, or read some replies.
    Client,
    /// Permits for this many additional bytes. With 0, the connection waits until permits cover
    /// the memory that it already uses.
    Room(usize),
    /// The next attempt for a slot that no node currently serves.
    Slot(Retry),
}

/// The conditions that determine what a connection waits for, and whether it reads from the client
/// while waiting.
#[derive(Clone, Copy, Debug)]
struct WaitConditions {
    is_authenticated: bool,
    /// The connection needs no more permits for the memory that it uses.
    is_covered: bool,
    /// The client can still send, and the input buffer is not full.
    is_readable: bool,
    /// The input contains no complete request.
    needs_input: bool,
    /// At least a window of input is buffered, and the dispatcher is not waiting for more.
    has_backlog: bool,
    has_output: bool,
    /// The connection holds the overdraft and can repay some of it by completing its pending
    /// replies, so it takes on no new work.
    must_repay: bool,
}

impl WaitConditions {
    /// What the connection waits for, given what its last step was blocked on.
    const fn resolve(self, wait: Wait) -> Wait {
        match wait {
            Wait::Room(_) | Wait::Client if self.must_repay && self.has_output => Wait::Client,
            // More permits would only produce more output for a client that is not reading.
            Wait::Room(_) if self.has_output && self.is_covered && !self.has_backlog => {
                Wait::Client
            }
            // A client gets no permits until it has authenticated.
            Wait::Room(_) if !self.is_authenticated => Wait::Client,
            // Reading uses more memory, so permits must cover the current usage first.
            Wait::Client if self.is_readable && !self.is_covered => Wait::Room(0),
            wait => wait,
        }
    }

    /// Whether the connection receives requests during this wait.
    const fn should_read(self, wait: Wait) -> bool {
        match wait {
            _ if self.must_repay => false,
            Wait::Client => self.is_readable,
            Wait::Slot(_) => self.is_readable && self.is_covered && self.needs_input,
            Wait::Room(_) | Wait::Nothing => false,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClientState {
    Open,
    /// The client has shut down its sending side, but can still read.
    HalfClosed,
    /// The connection has failed, or this node has disconnected the client.
    Gone,
}

struct Connection<'a> {
    node: &'a Node,
    address: SocketAddr,
    reader: ReadHalf<Stream>,
    sender: Sender,
    state: ClientState,
    input: Input,
    dispatcher: Dispatcher<'a>,
    queue: ReplyQueue,
    forwarder: Forwarder,
    permits: Permits<'a>,
    /// The number of the transaction that was open when the last turn ended.
    transaction_at_turn_end: Option<u64>,
    stall_timer: StallTimer,
    /// `None` once the client has authenticated. Until then, the connection gets no permits.
    auth_deadline: Option<Instant>,
}

/// The sending half of a connection.
struct Sender {
    writer: WriteHalf<Stream>,
    /// Whether written bytes may still be buffered in the TLS layer.
    needs_flush: bool,
    /// When the socket stopped accepting output. Reset by each successful write.
    blocked_since: Option<Instant>,
}

/// Serves a client or another cache node, until either side closes the connection.
pub(crate) async fn serve(node: Arc<Node>, stream: TcpStream, admission: Admission) {
    let is_full = matches!(admission, Admission::Provisional(_));
    let client = async {
        stream.set_nodelay(true)?;
        limit_unsent_bytes(&stream)?;
        let address = stream.peer_addr()?;
        let stream = tls::accept(node.config.tls.as_ref(), stream).await?;
        if is_full {
            reject_client(&node, stream).await
        } else {
            serve_client(&node, stream, address).await
        }
    };
    // A peer frees its place after the handshake.
    let result = match admission.run(client).await {
        Some(Ok(Some(peer))) => peer_server::serve(&node, peer).await,
        Some(Ok(None)) | None => Ok(()),
        Some(Err(error)) => Err(error),
    };
    if let Err(error) = result {
        tracing::debug!(%error, "connection failed");
    }
}

/// Closes a connection for which the node has no room. However, if the caller proves to be another
/// cache node, returns the stream instead.
async fn reject_client(node: &Node, mut stream: Stream) -> io::Result<Option<Stream>> {
    let mut input = Input::new();
    let first_request = async {
        while input.parse() == Ok(false) && input.len() < READ_BYTES {
            if input.read(&mut stream, READ_BYTES).await? == 0 {
                break;
            }
        }
        io::Result::Ok(input.parse() == Ok(true))
    };
    if let Ok(Ok(true)) = timeout(FIRST_REQUEST_TIMEOUT, first_request).await
        && let Some(nonce) = peer_nonce(input.request())
    {
        return peer_server::accept(node, stream, &nonce).await.map(Some);
    }
    stream
        .write_all(b"-ERR max number of clients reached\r\n")
        .await?;
    close(stream).await.map(|()| None)
}

/// Serves requests, and then closes the connection. However, if the client proves to be another
/// cache node, returns the stream instead.
pub(crate) async fn serve_client(
    node: &Node,
    stream: Stream,
    address: SocketAddr,
) -> io::Result<Option<Stream>> {
    let _delays_shutdown = node.clients.token();
    let id = node.counters.connections.fetch_add(1, Ordering::Relaxed) + 1;
    let (reader, writer) = tokio::io::split(stream);
    let mut connection = Connection {
        node,
        address,
        reader,
        sender: Sender {
            writer,
            needs_flush: false,
            blocked_since: None,
        },
        state: ClientState::Open,
        input: Input::new(),
        dispatcher: Dispatcher::new(node, id),
        queue: ReplyQueue::default(),
        forwarder: Forwarder::default(),
        permits: node.pool.permits(),
        transaction_at_turn_end: None,
        stall_timer: StallTimer::new(),
        auth_deadline: Some(Instant::now() + AUTH_TIMEOUT),
    };
    connection.serve_requests().await;

    drop((connection.permits, connection.queue));
    let stream = connection.reader.unsplit(connection.sender.writer);
    match (connection.state, connection.dispatcher.peer_nonce) {
        (ClientState::Gone, _) => Ok(None),
        (_, None) => close(stream).await.map(|()| None),
        (_, Some(nonce)) => peer_server::accept(node, stream, &nonce).await.map(Some),
    }
}

impl Connection<'_> {
    /// Runs the request loop. Returns when no more requests will be served and all replies have
    /// been sent or discarded.
    async fn serve_requests(&mut self) {
        let node = self.node;
        let mut stopping = pin!(node.stopping.cancelled());
        loop {
            // The first request bypasses the scheduler, because it may be a peer's handshake, which
            // must not queue behind busy clients.
            if self.dispatcher.requests > 0 {
                node.scheduler.wait_for_turn().await;
            }
            if self.state == ClientState::Gone {
                self.dispatcher.abandon();
            } else if node.stopping.is_cancelled() {
                self.dispatcher.close();
            }

            let pause = self.dispatch();
            let mut wait = match pause {
                _ if !self.queue.is_empty() => self.forward().await,
                Pause::Yield => Wait::Nothing,
                Pause::Room(bytes) => Wait::Room(bytes),
                Pause::Input | Pause::Output | Pause::End => Wait::Client,
            };
            if self.send_without_waiting() {
                // Sending freed some memory, which may be enough for the next step to proceed.
                wait = Wait::Nothing;
            }

            if self.queue.is_empty() && matches!(pause, Pause::Input | Pause::End) {
                // All requests received so far have been executed.
                let is_finished = pause == Pause::End || self.state != ClientState::Open;
                if is_finished && !self.has_output() {
                    return;
                }
                self.forwarder = Forwarder::default();
                wait = Wait::Client;
            }
            self.wait(wait, pause, stopping.as_mut()).await;
        }
    }

    /// Reserves memory for the results, and dispatches buffered requests until there is a reason
    /// to pause.
    fn dispatch(&mut self) -> Pause {
        let room = match self.auth_deadline {
            // The overdraft goes to the operations that are already waiting.
            None if self.permits.is_overdrawn() && !self.queue.is_empty() => 0,
            None => self.permits.reserve_room(self.memory()),
            // Before authentication, only the allowance is available, minus space for one read.
            Some(_) => (ALLOWANCE_BYTES - READ_BYTES).saturating_sub(self.queue.memory()),
        };
        let pause = self.dispatcher.run(&mut self.input, &mut self.queue, room);
        self.permits
            .set_growing_command(self.dispatcher.growing_command(pause));
        if self.dispatcher.session.is_authenticated {
            self.auth_deadline = None;
        }
        pause
    }

    /// Runs one round for the waiting operations, unless the connection must wait first.
    async fn forward(&mut self) -> Wait {
        if self.queue.is_output_full(self.input.len()) {
            return Wait::Client;
        }
        let needed = self
            .queue
            .waiting()
            .next()
            .map_or(0, |(_, waiting)| waiting.room_needed);
        let room = self.permits.reserve_room(self.memory());
        if room < needed {
            return Wait::Room(needed);
        }

        let node = self.node;
        let retry = self.forwarder.run_round(node, &mut self.queue, room).await;
        self.dispatcher.has_advanced = true;
        if let Some(origin) = &node.origin {
            // The size of a value from the origin is unknown in advance, so loading it can take the
            // connection's memory usage above its permits. To keep this excess from accumulating,
            // the connection must hold permits for its current usage before it loads more values.
            if !self.permits.settle(self.memory()) {
                return Wait::Room(0);
            }
            read_through::load_misses(node, origin, &mut self.queue).await;
        }
        retry.map_or(Wait::Nothing, Wait::Slot)
    }

    /// Releases unused permits, and waits until another step can make progress. Sends replies and
    /// receives requests while waiting.
    async fn wait(
        &mut self,
        wait: Wait,
        pause: Pause,
        stopping: Pin<&mut WaitForCancellationFuture<'_>>,
    ) {
        let is_covered = self.settle(pause);
        if matches!(wait, Wait::Nothing) {
            return;
        }

        let input_bytes_max = self.dispatcher.input_bytes_max();
        let is_input_full = self.input.len() >= input_bytes_max;
        let needs_input = pause == Pause::Input;
        let has_backlog = self.input.len() >= WINDOW_BYTES && !needs_input;
        let has_output = self.has_output();
        let blocked_since =
            has_output.then(|| *self.sender.blocked_since.get_or_insert(Instant::now()));
        let read_ahead_at = blocked_since.map(|since| since + READ_AHEAD_AFTER);
        // A client that sends its whole pipeline first cannot help to repay the overdraft.
        let must_repay = self.permits.is_overdrawn()
            && self.has_pending_replies()
            && read_ahead_at.is_none_or(|at| Instant::now() < at);
        let conditions = WaitConditions {
            is_authenticated: self.auth_deadline.is_none(),
            is_covered,
            is_readable: self.state == ClientState::Open && !is_input_full,
            needs_input,
            has_backlog,
            has_output,
            must_repay,
        };
        let wait = conditions.resolve(wait);
        let should_read = conditions.should_read(wait);

        let memory = self.memory();
        let read = async {
            if has_backlog {
                OptionFuture::from(read_ahead_at.map(sleep_until)).await;
            }
            self.input.read(&mut self.reader, input_bytes_max).await
        };
        // Completes when the wait is over, or with a reason to disconnect the client.
        let wait_over = async {
            match wait {
                Wait::Room(bytes) => {
                    let unread_since = blocked_since.filter(|_| self.permits.holds_any());
                    let stalled =
                        unread_since.map(|since| presumed_stalled(since, &self.node.stalls));
                    // Request some extra room, so that the next step can run more than one
                    // operation.
                    let extra = if has_backlog {
                        WINDOW_BYTES
                    } else {
                        ALLOWANCE_BYTES
                    };
                    tokio::select! {
                        () = self.permits.cover(memory + bytes + extra) => {}
                        Some(reason) = OptionFuture::from(stalled) => return Some(reason),
                    }
                }
                Wait::Slot(Retry { epoch, backoff }) => {
                    // Retry in either case: after the backoff, or when the ring table changes.
                    let _ = timeout(backoff, self.node.ring.newer_than(epoch)).await;
                }
                Wait::Client if self.permits.holds_any() => {
                    let pressure = || BufferPressure {
                        is_contended: self.permits.is_contended(),
                        is_backlog_needed: self.permits.is_backlog_needed(),
                        is_input_full,
                    };
                    return Some(self.stall_timer.expired(pressure).await);
                }
                Wait::Client | Wait::Nothing => pending().await,
            }
            None
        };
        let auth_timeout = OptionFuture::from(self.auth_deadline.map(sleep_until));
        let not_reading = OptionFuture::from(read_ahead_at.filter(|_| must_repay).map(sleep_until));

        tokio::select! {
            biased;
            Some(()) = auth_timeout => self.state = ClientState::Gone,
            sent = self.sender.send(&mut self.queue.output), if has_output => {
                self.record_io(sent);
                // Return the freed memory before the next step can fill it with more replies.
                self.settle(pause);
            }
            read = read, if should_read => match read {
                Ok(0) => self.state = ClientState::HalfClosed,
                read => self.record_io(read.map(drop)),
            },
            reason = wait_over => if let Some(reason) = reason {
                let client = self.address;
                tracing::warn!(%client, bytes = memory, reason, "disconnecting a client");
                self.node.stalls.notify_waiters();
                self.state = ClientState::Gone;
            },
            Some(()) = not_reading => {}
            () = stopping, if !self.node.stopping.is_cancelled() => {}
        }
    }

    /// Adjusts the permits to the memory in use. Returns whether the connection may use that much.
    fn settle(&mut self, pause: Pause) -> bool {
        if self.auth_deadline.is_some() {
            return true;
        }
        let memory = self.memory();
        let has_more_work = !self.queue.is_empty() || !matches!(pause, Pause::Input | Pause::End);
        let is_in_turn = self.permits.is_in_turn();
        if has_more_work && is_in_turn && self.permits.allows(memory) {
            return true;
        }

        // Once the results of its work have been sent, it is the next connection's turn. The
        // overdraft does not wait for a client that reads slowly or not at all.
        let is_blocked = |since: Instant| since.elapsed() >= READ_AHEAD_AFTER;
        let is_slow = !is_in_turn
            && self.permits.is_overdrawn()
            && self.sender.blocked_since.is_some_and(is_blocked);
        if (!self.has_output() || is_slow) && mem::take(&mut self.dispatcher.has_advanced) {
            let used = memory - self.input.bytes_missing();
            self.permits.end_turn(used);
            // A transaction that spans several turns keeps the overdraft, because it only grows
            // until it is complete.
            let transaction = self.dispatcher.transaction_number();
            let earlier = mem::replace(&mut self.transaction_at_turn_end, transaction);
            let is_same_transaction = transaction.is_some() && transaction == earlier;
            if !is_same_transaction && self.permits.try_defer(used) {
                self.stall_timer.reset();
            }
        }

        let is_covered = self.permits.settle(memory);
        if !self.permits.holds_any() {
            self.stall_timer.reset();
        }
        is_covered
    }

    fn has_pending_replies(&self) -> bool {
        self.has_output() || !self.queue.is_empty()
    }

    fn memory(&self) -> usize {
        self.input.memory() + self.dispatcher.memory() + self.queue.memory()
    }

    fn has_output(&self) -> bool {
        self.state != ClientState::Gone
            && (!self.queue.output.is_empty() || self.sender.needs_flush)
    }

    /// Writes output if the socket accepts it without blocking, or discards the output if the
    /// client has disconnected. Returns whether the output buffer shrank.
    fn send_without_waiting(&mut self) -> bool {
        let before = self.queue.output.len();
        if self.has_output()
            && let Some(sent) = self.sender.send(&mut self.queue.output).now_or_never()
        {
            self.record_io(sent);
        }
        if self.state == ClientState::Gone {
            self.queue.output = Buffer::default();
        }
        self.queue.output.len() < before
    }

    fn record_io(&mut self, result: io::Result<()>) {
        match result {
            Ok(()) => self.stall_timer.record_progress(),
            Err(_) => self.state = ClientState::Gone,
        }
    }
}

impl Sender {
    /// Sends some of the output. This is cancel safe.
    async fn send(&mut self, output: &mut Buffer) -> io::Result<()> {
        if !output.is_empty() {
            match self.writer.write(output).await? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => output.consume(written),
            }
            self.needs_flush = true;
            self.blocked_since = None;
        }
        if output.is_empty() {
            self.writer.flush().await?;
            self.needs_flush = false;
        }
        Ok(())
    }
}

/// Limits the unsent bytes in the socket (`TCP_NOTSENT_LOWAT`), so that a slow reader is not
/// mistaken for a stalled one.
///
/// By default, a socket becomes writable only after a third of its send buffer has drained. That
/// can be more than a megabyte, during which the node would observe no progress.
fn limit_unsent_bytes(stream: &TcpStream) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    #[cfg(not(target_os = "linux"))]
    let _ = stream;
    Ok(())
}

/// Closes the connection gracefully after the last reply.
///
/// The client may still be sending, so the node reads and discards the remaining input. Closing a
/// socket with unread input resets the connection, which could make the client lose the last reply.
async fn close(mut stream: Stream) -> io::Result<()> {
    let closed = async {
        // With TLS, this sends `close_notify`, which can block if the client is not reading.
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
        Ok(())
    };
    timeout(CLOSE_TIMEOUT, closed).await?
}
