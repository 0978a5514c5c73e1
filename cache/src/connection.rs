//! The connection of a client: reads requests, answers all that have arrived, and writes once.
//!
//! *Long pipelines.* Many clients read no reply before they have sent their last request. So this
//! node keeps receiving while it sends, and answers the new requests when it has sent the earlier
//! replies.
//!
//! *Stopping.* Clients send unanswered commands again. So a node that stops answers all that it has
//! begun, begins no others, and then closes the connection.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use lockring_resp::{Parsed, Parser, Proto, Replies};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout, timeout_at};

use crate::answer;
use crate::batch::Batch;
use crate::budget::NO_ROOM_FOR_REPLY;
use crate::buffer;
use crate::command::copy_args;
use crate::node::Node;
use crate::reply::Reply;
use crate::session::{REQUEST_BYTES_MAX, RequestStep, Session};
use crate::tls::{self, Stream};

/// Bytes reserved for one read.
const READ_BYTES: usize = 16 << 10;
/// Requests are answered together until they have this many bytes, or this many arguments.
const BATCH_BYTES: usize = 256 << 10;
const BATCH_ARGS: usize = 10_000;
/// Maximum length of a request before the client has sent the password, if there is one.
const FIRST_REQUEST_BYTES_MAX: usize = 16 << 10;
/// How long a client may take to send the password.
const AUTHENTICATE_WITHIN: Duration = Duration::from_secs(10);
/// How long a client may stop in the middle of a large request, or take to read some replies.
const STALLED_MAX: Duration = Duration::from_secs(60);
/// How long a client may go on sending, and has to read, after the last reply.
const CLOSE_WITHIN: Duration = Duration::from_secs(5);
/// Maximum number of clients with more than [`LARGE_BYTES`] of requests that are not answered yet.
static LARGE_INPUTS: Semaphore = Semaphore::const_new(16);
const LARGE_BYTES: usize = 1 << 20;

struct Connection {
    node: Arc<Node>,
    stream: Stream,
    session: Session,
    parser: Parser,
    input: Input,
    /// The deadline for the client to send the password.
    authenticate_by: Instant,
}

/// Requests that have arrived and are not answered.
#[derive(Default)]
struct Input {
    bytes: BytesMut,
    /// Needed to receive more than [`LARGE_BYTES`].
    permit: Option<SemaphorePermit<'static>>,
}

/// What to do after a batch.
enum Next {
    /// Wait for more requests.
    Read,
    /// The input may have more requests.
    Continue,
    Close,
    /// See [`RequestStep::Peer`].
    Peer(Bytes),
}

/// Serves a client until either side closes the connection. Errors concern only that client, which
/// notices that the connection has ended.
pub(crate) async fn serve(node: Arc<Node>, stream: TcpStream) {
    let accepted = async {
        stream.set_nodelay(true)?;
        tls::accept(node.config.tls.as_ref(), stream).await
    };
    let stream = match accepted.await {
        Ok(stream) => stream,
        Err(error) => {
            tracing::debug!(%error, "cannot accept a client");
            return;
        }
    };
    let counters = &node.counters;
    let id = counters.connections.fetch_add(1, Ordering::Relaxed) + 1;
    let connection = Connection {
        session: Session::new(id, node.config.password.is_none()),
        node: node.clone(),
        stream,
        parser: Parser::default(),
        input: Input::default(),
        authenticate_by: Instant::now() + AUTHENTICATE_WITHIN,
    };
    let _ = connection.run().await;
    counters.disconnections.fetch_add(1, Ordering::Relaxed);
}

impl Connection {
    async fn run(mut self) -> io::Result<()> {
        let node = Arc::clone(&self.node);
        let as_client = node.clients.token();
        let mut stopping = pin!(node.stopping.cancelled());

        while !node.stopping.is_cancelled() {
            let (steps, next) = self.batch();
            let received = self.input.bytes.len();
            self.answer(steps).await?;
            match next {
                Next::Continue => {}
                // More requests have arrived while the replies were sent.
                Next::Read if self.input.bytes.len() > received => {}
                Next::Read => tokio::select! {
                    biased;
                    read = self.read() => if read? == 0 {
                        return Ok(());
                    },
                    () = &mut stopping => {}
                },
                Next::Close => break,
                Next::Peer(nonce) => {
                    drop(as_client);
                    return answer::serve(&node, self.stream, &nonce).await;
                }
            }
        }
        self.close().await
    }

    /// Takes the requests that have arrived, each with the protocol version for its reply.
    fn batch(&mut self) -> (Vec<(RequestStep, Proto)>, Next) {
        let mut steps = Vec::new();
        let mut bytes = 0;
        let mut args_total = 0;
        let refuse = |error: &str| {
            let error = format!("ERR Protocol error: {error}");
            RequestStep::Close(Reply::Error(error.into()))
        };

        let next = loop {
            let input = &self.input.bytes;
            let step = match self.parser.step(input) {
                Ok(Parsed::Command(length)) => {
                    let args = copy_args(self.parser.args(&input[..length]).iter());
                    self.input.bytes.advance(length);
                    bytes += length;
                    args_total += args.len();
                    self.session.next(&self.node, &args)
                }
                Ok(Parsed::Nothing(length)) => {
                    self.input.bytes.advance(length);
                    continue;
                }
                Ok(Parsed::Incomplete) if input.len() >= self.request_bytes_max() => {
                    refuse("the request is too large")
                }
                Ok(Parsed::Incomplete) => break Next::Read,
                Err(error) => refuse(&error),
            };

            let next = match &step {
                RequestStep::Close(_) => Some(Next::Close),
                RequestStep::Peer(nonce) => Some(Next::Peer(nonce.clone())),
                _ if bytes > BATCH_BYTES || args_total > BATCH_ARGS => Some(Next::Continue),
                _ => None,
            };
            if !matches!(step, RequestStep::Peer(_) | RequestStep::Close(Reply::Null)) {
                steps.push((step, self.session.proto));
            }
            if let Some(next) = next {
                break next;
            }
        };

        let commands = &self.node.counters.commands;
        commands.fetch_add(steps.len() as u64, Ordering::Relaxed);
        (steps, next)
    }

    /// Runs the requests together, and sends the replies, in several pieces if they are large.
    async fn answer(&mut self, steps: Vec<(RequestStep, Proto)>) -> io::Result<()> {
        let mut part_counts = Vec::with_capacity(steps.len());
        let mut plans = Vec::with_capacity(steps.len());
        for (number, (step, _)) in (1..).zip(&steps) {
            let transaction = match step {
                RequestStep::Transaction(_) => number,
                _ => 0,
            };
            let before = plans.len();
            step.add_plans(transaction, &mut plans);
            let added = plans[before..].iter();
            part_counts.push(added.map(|(_, plan)| plan.parts_total()).sum());
        }

        let parts = plans
            .into_iter()
            .flat_map(|(transaction, plan)| plan.into_parts(transaction));
        let mut batch = Batch::new(parts);
        let mut steps = part_counts.into_iter().zip(steps).peekable();
        while let Some((parts, _)) = steps.peek() {
            self.node.run(&mut batch, *parts).await;

            let mut charge = self.node.budget.charge();
            let mut out = Vec::new();
            while let Some((_, (step, proto))) = steps.next_if(|(parts, _)| batch.has(*parts)) {
                let mut reply = step.reply(&mut batch);
                if is_large_array(&reply) {
                    charge.set(batch.size + out.len() + reply.size());
                    if charge.is_over_budget() {
                        reply = Reply::Error(NO_ROOM_FOR_REPLY.into());
                    }
                }
                reply.write(&mut Replies::new(&mut out, proto));
            }

            charge.set(batch.size + out.len());
            self.write(&out).await?;
        }
        Ok(())
    }

    fn request_bytes_max(&self) -> usize {
        if self.session.is_authenticated {
            REQUEST_BYTES_MAX
        } else {
            FIRST_REQUEST_BYTES_MAX
        }
    }

    /// Waits for more requests. Returns 0 when the client has closed the connection.
    async fn read(&mut self) -> io::Result<usize> {
        let is_large = self.input.bytes.len() >= LARGE_BYTES;
        let read = self.input.read(&mut self.stream);
        if !self.session.is_authenticated {
            timeout_at(self.authenticate_by, read).await?
        } else if is_large || self.session.has_large_transaction() {
            // This client must not stall, because others may need its permit or its budget.
            timeout(STALLED_MAX, read).await?
        } else {
            read.await
        }
    }

    /// Sends the replies, and receives more requests in the meantime.
    async fn write(&mut self, out: &[u8]) -> io::Result<()> {
        let input_bytes_max = self.request_bytes_max();
        let (mut reader, mut writer) = tokio::io::split(&mut self.stream);
        for chunk in out.chunks(BATCH_BYTES) {
            let mut write = pin!(timeout(STALLED_MAX, async {
                writer.write_all(chunk).await?;
                writer.flush().await
            }));
            let mut is_open = true;
            loop {
                let may_read = is_open && self.input.bytes.len() < input_bytes_max;
                tokio::select! {
                    biased;
                    written = &mut write => break written??,
                    // A client that has half-closed the connection can still read.
                    read = self.input.read(&mut reader), if may_read => {
                        is_open = read.is_ok_and(|read| read > 0);
                    }
                }
            }
        }
        Ok(())
    }

    /// Closes the connection after the last reply. The client may still be sending. This node reads
    /// and ignores that, because the client might not receive the last reply otherwise.
    async fn close(&mut self) -> io::Result<()> {
        let closed = async {
            // With TLS, this sends a message, and may wait for a client that does not read.
            self.stream.shutdown().await?;
            let mut ignored = vec![0; READ_BYTES];
            while self.stream.read(&mut ignored).await? > 0 {}
            Ok(())
        };
        timeout(CLOSE_WITHIN, closed).await?
    }
}

/// Other replies have at most one value, and are not refused.
fn is_large_array(reply: &Reply) -> bool {
    matches!(reply, Reply::Array(_)) && reply.size() > LARGE_BYTES
}

impl Input {
    /// Reads more bytes. This is cancel safe.
    async fn read(&mut self, stream: &mut (impl AsyncRead + Unpin)) -> io::Result<usize> {
        if self.bytes.len() < LARGE_BYTES {
            self.permit = None;
        } else if self.permit.is_none() {
            self.permit = LARGE_INPUTS.acquire().await.ok();
        }
        buffer::shrink(&mut self.bytes);
        self.bytes.reserve(READ_BYTES);
        stream.read_buf(&mut self.bytes).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn large_buffer_is_released_after_the_request() {
        // The buffer doubles when it is full, so it is only a little longer than the last request.
        for length in [100_000, 600_000, 4 * LARGE_BYTES - 4 * READ_BYTES] {
            let request = vec![b'x'; length];
            let mut input = Input::default();
            let mut stream = request.as_slice();
            while input.read(&mut stream).await.unwrap() > 0 {}

            input.bytes.advance(length);
            input.read(&mut stream).await.unwrap();
            assert!(!input.bytes.try_reclaim(buffer::KEPT_BYTES + 1), "{length}");
        }
    }
}
