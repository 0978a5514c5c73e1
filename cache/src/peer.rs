//! RPCs between cache nodes.
//!
//! A node connects to its peer's client port, and starts the handshake with a private command:
//!
//! ```text
//! LOCKRING.PEER <version> <nonce>
//! ```
//!
//! The peer replies with its own nonce. Each side then [proves](Peers::proof) that it knows the
//! password. The proof also covers the identity of the called node, because a different process may
//! now be listening at that node's address. After the handshake, both sides send frames: a `u32`
//! length, followed by a [`RequestFrame`] or a [`ResponseFrame`], encoded with [`mod@codec`].
//!
//! # Failure detection
//!
//! Calls have an idle timeout: a call fails if no byte arrives from the called node for a while. A
//! slow network or a long queue therefore does not cause failures. While a node is receiving a long
//! request, it sends empty response frames as heartbeats.
//!
//! # Late writes
//!
//! A write that has timed out can still arrive later, and must not overwrite a newer value that the
//! client wrote after it saw the error. This is prevented as follows:
//!
//! 1. Each response frame carries the current time on the called node's clock.
//! 2. The caller uses that time to compute a deadline on the called node's clock, and sends the
//!    deadline with its request.
//! 3. The caller never reports a failure before the deadline. Any value that the client writes
//!    after seeing the error is therefore written after the deadline.
//! 4. The called node rejects a write if the write's slot has changed since the deadline.

use std::collections::HashMap;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::SinkExt;
use hmac::{Hmac, KeyInit, Mac};
use lockring_client::wire::RingMember;
use lockring_core::codec;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::Sha256;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, yield_now};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::codec::{Decoder, FramedWrite, LengthDelimitedCodec};

use crate::buffer;
use crate::command::OwnedOperation;
use crate::entries::Rank;
use crate::limits::MESSAGE_BYTES_MAX;
use crate::reply::Reply;
use crate::store::SlotVersion;
use crate::tls::{self, Stream, Tls};

/// The name under which cache nodes publish their address on the ring.
pub(crate) const ADDRESS_NAME: &str = "redis";
/// The version of this protocol. Nodes with different versions refuse each other. Cache nodes have
/// no feature level, so a version that sends a new field or variant must increase this number.
pub(crate) const VERSION: &str = "11";
/// Maximum size of a frame. It fits a client's largest request or transaction, plus a window of
/// other operations.
const FRAME_BYTES_MAX: usize = 2 * MESSAGE_BYTES_MAX;
/// The number of ticks in which a timeout is measured: see [`with_idle_timeout`].
const TICKS_PER_TIMEOUT: u32 = 8;
/// Maximum number of requests that are queued for one peer.
const QUEUED_MAX: usize = 1024;
/// How long a node tries to connect for [`Request::Probe`].
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The buffer space that is reserved before each read from a peer.
const READ_BYTES: usize = 16 << 10;
/// Maximum length of the reply to `LOCKRING.PEER`, which is a nonce or an error message.
const HANDSHAKE_REPLY_BYTES_MAX: u64 = 256;
const HANDSHAKE_FAILED: &str = "handshake failed: the node uses a different password, or a \
    different process is listening at its address. To change the password, stop all cache nodes, \
    then start them with the new password";

/// The identity and address of a cache node. The session distinguishes the node from one with the
/// same name in another cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Peer {
    pub(crate) member: String,
    pub(crate) session: String,
    pub(crate) address: String,
}

impl Peer {
    pub(crate) fn of(member: &RingMember) -> Option<Self> {
        Some(Self {
            member: member.member.to_string(),
            session: member.session.clone(),
            address: member.addresses.get(ADDRESS_NAME)?.to_owned(),
        })
    }
}

/// The frame that carries a request.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RequestFrame {
    pub(crate) id: u64,
    /// The caller waits at least until this time, on the clock of the called node.
    pub(crate) deadline_ms: u64,
    pub(crate) request: Request,
}

/// The frame that carries a response or a heartbeat.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ResponseFrame {
    /// The clock of the called node: its uptime in milliseconds.
    pub(crate) clock: u64,
    /// The ID of a request, and the response to that request. `None` in a heartbeat.
    pub(crate) response: Option<(u64, Response)>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    Run(Batch),
    /// Store the values of slots that are migrating to the called node.
    Import(Vec<MovingSlot>),
    /// Try to connect to the given node, to check that it is reachable.
    Probe(Peer),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    /// The outcomes for a prefix of the batch. The remaining operations have not run.
    Ran(Vec<Outcome>),
    /// The node ran no operations, because it has lost contact with the lockring cluster or has not
    /// joined the ring yet.
    Lost,
    Imported,
    Probed(Result<(), String>),
}

/// The operations of one connection that a node should run, in order.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Batch {
    /// The epoch of the ring table that routed the operations.
    pub(crate) epoch: u64,
    /// How many bytes of stored data the replies may contain.
    pub(crate) room: usize,
    /// If the batch starts with part of a transaction, the size of the replies that other nodes
    /// have already returned for that transaction. These bytes count toward the transaction's reply
    /// size limit.
    pub(crate) earlier_reply_bytes: usize,
    pub(crate) operations: Vec<Arc<OwnedOperation>>,
}

/// The result of submitting an operation to a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Outcome {
    Done(Reply),
    /// A `GET` was a cache miss, and the caller should load the value from the origin.
    Missed(Miss),
    /// The operation has not run, because the node does not serve its slot.
    NotServed,
    /// The operation has not run, because its reply needs this many bytes, which exceeds the
    /// remaining [`Batch::room`]. No later operation in the batch has run, except after
    /// [`Self::DEFERRED`].
    ///
    /// For the first operation of a transaction, the size covers the whole transaction.
    NeedsRoom(usize),
    /// The operation has not run, because it is a late write (see the module documentation) or its
    /// transaction contains one. No later operation in the batch has run.
    Late,
}

/// A cache miss at a node that has an origin.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Miss {
    /// The slot's version at the time of the miss. `None` if no node serves the slot.
    pub(crate) version: Option<SlotVersion>,
    /// An expired value, as a fallback if the origin fails.
    pub(crate) expired: Option<Bytes>,
}

impl Outcome {
    /// The operation has not run, because the sender must first load the value for an earlier miss
    /// in its slot. No later operation for that slot has run.
    pub(crate) const DEFERRED: Self = Self::NeedsRoom(0);

    /// The bytes of stored data in the outcome, which count toward [`Batch::room`].
    pub(crate) fn data_bytes(&self) -> usize {
        match self {
            Self::Done(reply) => reply.size() - size_of::<Reply>(),
            Self::Missed(miss) => miss.size(),
            Self::NotServed | Self::NeedsRoom(_) | Self::Late => 0,
        }
    }
}

impl Miss {
    pub(crate) fn size(&self) -> usize {
        self.expired.as_ref().map_or(0, Bytes::len)
    }
}

/// Some or all values of a slot.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct MovingSlot {
    pub(crate) slot: u16,
    /// The epoch under which the values were stored.
    pub(crate) epoch: u64,
    pub(crate) entries: Vec<MovingEntry>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct MovingEntry {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    /// The remaining TTL, or `u64::MAX` if the key does not expire.
    pub(crate) ttl_ms: u64,
    pub(crate) rank: Rank,
}

/// The reason why a call failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallError {
    /// The request had no effect.
    NotSent,
    /// The node may have processed the request.
    NoResponse,
}

/// The timeouts of a call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// The call fails if no byte arrives from the node for this long.
    pub(crate) idle: Duration,
    /// The minimum time from the last byte that was received from the node until a failure is
    /// reported, if the node may have received the request.
    ///
    /// The caller waits for this delay even if the connection breaks sooner. See "Late writes" in
    /// the module documentation.
    pub(crate) failure_delay: Duration,
}

type ResponseSender = oneshot::Sender<Result<Response, CallError>>;

/// A request that is queued for sending.
#[derive(Debug)]
struct OutgoingRequest {
    request: Request,
    failure_delay: Duration,
    caller: ResponseSender,
}

/// A handle to the task that owns the connection to one peer.
#[derive(Clone, Debug)]
struct Link {
    requests: mpsc::Sender<OutgoingRequest>,
    /// When data was last received from the peer.
    last_received: Arc<Mutex<Instant>>,
    task: AbortHandle,
}

/// The connections to other nodes. There is one connection per peer, opened on demand.
#[derive(Debug)]
pub(crate) struct Peers {
    ring: String,
    password: String,
    tls: Option<Tls>,
    links: Mutex<HashMap<Peer, Link>>,
}

impl Peers {
    pub(crate) fn new(ring: &str, password: Option<&str>, tls: Option<Tls>) -> Self {
        Self {
            ring: ring.to_owned(),
            password: password.unwrap_or_default().to_owned(),
            tls,
            links: Mutex::default(),
        }
    }

    /// Sends a request, and waits for the response. Requests to one node are run in order.
    pub(crate) async fn call(
        self: &Arc<Self>,
        peer: &Peer,
        request: Request,
        Timeouts {
            idle,
            failure_delay,
        }: Timeouts,
    ) -> Result<Response, CallError> {
        // The connect timeout is shorter than the idle timeout, so that a failure to connect is
        // reported as `NotSent` rather than as the ambiguous `NoResponse`.
        let link = self.link(peer, idle * 9 / 10);
        let (caller, response) = oneshot::channel();
        let exchange = async {
            let queued = OutgoingRequest {
                request,
                failure_delay,
                caller,
            };
            link.requests
                .send(queued)
                .await
                .map_err(|_| CallError::NotSent)?;
            response.await.unwrap_or(Err(CallError::NoResponse))
        };

        match with_idle_timeout(idle, || *link.last_received.lock(), exchange).await {
            // The connection broke after the request was queued.
            Some(Err(CallError::NoResponse)) => {}
            Some(result) => return result,
            None => {
                // The connection may be broken, so close it. The next request reconnects.
                link.task.abort();
                link.requests.closed().await;
            }
        }

        // The peer may still run the request, so do not report the failure before the request's
        // deadline. See "Late writes" in the module documentation.
        let report_at = *link.last_received.lock() + failure_delay;
        sleep_until(report_at).await;
        Err(CallError::NoResponse)
    }

    /// Returns the link to `peer`, and starts a new one if none is open.
    fn link(self: &Arc<Self>, peer: &Peer, connect_timeout: Duration) -> Link {
        let mut links = self.links.lock();
        if let Some(link) = links.get(peer)
            && !link.requests.is_closed()
        {
            return link.clone();
        }

        // Discard closed links, and any link to an earlier process with the same member name.
        links.retain(|other, link| other.member != peer.member && !link.requests.is_closed());
        let (requests, receiver) = mpsc::channel(QUEUED_MAX);
        let last_received = Arc::new(Mutex::new(Instant::now()));
        let task = run_link(
            self.clone(),
            peer.clone(),
            connect_timeout,
            receiver,
            last_received.clone(),
        );
        let link = Link {
            requests,
            last_received,
            task: tokio::spawn(task).abort_handle(),
        };
        links.insert(peer.clone(), link.clone());
        link
    }

    /// Connects to `peer` and performs the handshake. Returns the stream and the peer's clock.
    pub(crate) async fn connect(
        &self,
        peer: &Peer,
        connect_timeout: Duration,
    ) -> io::Result<(Stream, u64)> {
        // The progress value never changes, so the timeout covers the whole handshake.
        with_idle_timeout(connect_timeout, || (), self.handshake(peer))
            .await
            .ok_or(io::ErrorKind::TimedOut)?
    }

    async fn handshake(&self, peer: &Peer) -> io::Result<(Stream, u64)> {
        let mut stream = tls::connect(self.tls.as_ref(), &peer.address).await?;
        let own_nonce = nonce();
        let mut line = String::new();
        send(
            &mut stream,
            format!("LOCKRING.PEER {VERSION} {own_nonce}\r\n"),
        )
        .await?;
        let mut reply = BufReader::new(&mut stream).take(HANDSHAKE_REPLY_BYTES_MAX);
        reply.read_line(&mut line).await?;
        let peer_nonce = line
            .trim()
            .strip_prefix('+')
            .ok_or_else(|| io::Error::other(line.trim()))?;

        let nonces = [own_nonce.as_bytes(), peer_nonce.as_bytes()];
        send(&mut stream, self.proof("calls", peer, nonces)).await?;
        verify_proof(&mut stream, self.proof("answers", peer, nonces)).await?;

        let clock = stream.read_u64().await?;
        Ok((stream, clock))
    }

    /// Performs the server side of the handshake, after `LOCKRING.PEER` has been received. `me` is
    /// this node's identity, and `peer_nonce` is the caller's nonce.
    pub(crate) async fn accept(
        &self,
        stream: &mut Stream,
        me: &Peer,
        peer_nonce: &[u8],
        clock: u64,
    ) -> io::Result<()> {
        let own_nonce = nonce();
        let nonces = [peer_nonce, own_nonce.as_bytes()];
        send(stream, format!("+{own_nonce}\r\n")).await?;
        verify_proof(stream, self.proof("calls", me, nonces)).await?;
        let proof = self.proof("answers", me, nonces);
        send(stream, [&proof[..], &clock.to_be_bytes()].concat()).await
    }

    /// Computes the HMAC that proves knowledge of the password. It covers the side, the ring, the
    /// called node and both nonces, so it cannot be replayed on another connection or reflected to
    /// its sender.
    pub(crate) fn proof(&self, side: &str, called: &Peer, nonces: [&[u8]; 2]) -> [u8; 32] {
        let message = encode(&(side, &self.ring, &called.member, &called.session, nonces));
        Hmac::<Sha256>::new_from_slice(self.password.as_bytes())
            .expect("any key is valid")
            .chain_update(message)
            .finalize()
            .into_bytes()
            .into()
    }
}

/// Runs `future`, but returns `None` once `progress` has stayed the same for `idle`.
///
/// The time is counted in ticks, and a tick that fires late counts only once. If this node was
/// paused or overloaded, it therefore gets a chance to read the data that arrived in the meantime
/// before it concludes that the peer is down.
async fn with_idle_timeout<P: PartialEq, T>(
    idle: Duration,
    progress: impl Fn() -> P,
    future: impl Future<Output = T>,
) -> Option<T> {
    let mut future = pin!(future);
    let mut idle_ticks = 0;
    while idle_ticks < TICKS_PER_TIMEOUT {
        let before = progress();
        match timeout(idle / TICKS_PER_TIMEOUT, &mut future).await {
            Ok(output) => return Some(output),
            Err(_) if progress() == before => idle_ticks += 1,
            Err(_) => idle_ticks = 0,
        }
    }
    None
}

fn nonce() -> String {
    format!("{:032x}", rand::random::<u128>())
}

async fn send(stream: &mut Stream, bytes: impl AsRef<[u8]>) -> io::Result<()> {
    stream.write_all(bytes.as_ref()).await?;
    stream.flush().await
}

async fn verify_proof(stream: &mut Stream, proof: [u8; 32]) -> io::Result<()> {
    let mut given = [0; 32];
    let is_read = stream.read_exact(&mut given).await.is_ok();
    let is_valid = is_read && bool::from(subtle::ConstantTimeEq::ct_eq(&given[..], &proof[..]));
    if !is_valid {
        return Err(io::Error::other(HANDSHAKE_FAILED));
    }
    Ok(())
}

pub(crate) fn codec() -> LengthDelimitedCodec {
    let mut codec = LengthDelimitedCodec::new();
    codec.set_max_frame_length(FRAME_BYTES_MAX);
    codec
}

/// Splits a stream into a frame reader and a frame writer.
pub(crate) fn frames(
    stream: Stream,
) -> (
    Frames<impl AsyncRead>,
    FramedWrite<impl AsyncWrite, LengthDelimitedCodec>,
) {
    let (stream, writer) = tokio::io::split(stream);
    let reader = Frames {
        stream,
        codec: codec(),
        input: BytesMut::new(),
    };
    (reader, FramedWrite::new(writer, codec()))
}

/// Reads frames. Unlike `FramedRead`, it also returns when only part of a frame has arrived, which
/// idle timeouts and heartbeats depend on.
pub(crate) struct Frames<R> {
    stream: R,
    codec: LengthDelimitedCodec,
    input: BytesMut,
}

impl<R: AsyncRead + Unpin> Frames<R> {
    /// Waits for more bytes.
    pub(crate) async fn receive(&mut self) -> io::Result<()> {
        // Do not shrink in the middle of a frame, because the codec has reserved space for the rest
        // of the frame.
        if self.input.is_empty() {
            buffer::shrink(&mut self.input);
        }
        self.input.reserve(READ_BYTES);
        match self.stream.read_buf(&mut self.input).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }

    /// Whether at least part of another frame is buffered.
    pub(crate) fn has_more(&self) -> bool {
        !self.input.is_empty()
    }

    /// The next frame, if it is complete.
    pub(crate) fn take<T: DeserializeOwned>(&mut self) -> io::Result<Option<T>> {
        self.codec
            .decode(&mut self.input)?
            .map(|frame| codec::decode(&frame))
            .transpose()
            .map_err(io::Error::other)
    }
}

pub(crate) fn encode(body: &impl Serialize) -> Bytes {
    codec::encode(body).into()
}

/// Connects to `peer`, and retries after a timeout as long as new requests keep arriving.
///
/// Requests wait for the first attempt only. During later attempts they fail immediately, so that
/// consecutive requests do not each wait for an unresponsive peer (a circuit breaker).
async fn connect_while_needed(
    peers: &Peers,
    peer: &Peer,
    connect_timeout: Duration,
    requests: &mut mpsc::Receiver<OutgoingRequest>,
) -> io::Result<(Stream, u64)> {
    let is_timeout = |error: &io::Error| error.kind() == io::ErrorKind::TimedOut;
    let mut connected = peers.connect(peer, connect_timeout).await;
    let mut is_needed = true;

    while is_needed && connected.as_ref().is_err_and(is_timeout) {
        is_needed = false;
        let mut attempt = pin!(peers.connect(peer, connect_timeout));
        connected = loop {
            tokio::select! {
                biased;
                connected = &mut attempt => break connected,
                Some(OutgoingRequest { caller, .. }) = requests.recv() => {
                    is_needed = true;
                    // The caller may have stopped waiting.
                    let _ = caller.send(Err(CallError::NotSent));
                }
            }
        };
    }
    connected
}

/// The task behind a [`Link`]: connects to `peer`, then sends requests and delivers responses until
/// the connection closes.
async fn run_link(
    peers: Arc<Peers>,
    peer: Peer,
    connect_timeout: Duration,
    mut requests: mpsc::Receiver<OutgoingRequest>,
    last_received: Arc<Mutex<Instant>>,
) {
    let connected = connect_while_needed(&peers, &peer, connect_timeout, &mut requests).await;
    drop(peers);
    let (stream, clock) = match connected {
        Ok((stream, clock)) => (stream, Mutex::new(clock)),
        Err(error) => {
            tracing::debug!(peer.address, %error, "cannot connect to a cache node");
            requests.close();
            while let Some(OutgoingRequest { caller, .. }) = requests.recv().await {
                // The caller may have stopped waiting.
                let _ = caller.send(Err(CallError::NotSent));
            }
            return;
        }
    };

    *last_received.lock() = Instant::now();
    let (mut responses, mut out) = frames(stream);
    let waiting = Mutex::new(HashMap::<u64, ResponseSender>::new());

    let send_requests = async {
        let mut last_id = 0_u64;
        while let Some(queued) = requests.recv().await {
            // The caller may have stopped waiting.
            if !queued.caller.is_closed() {
                last_id += 1;
                waiting.lock().insert(last_id, queued.caller);
                let failure_delay_ms =
                    u64::try_from(queued.failure_delay.as_millis()).unwrap_or_default();
                let call = RequestFrame {
                    id: last_id,
                    deadline_ms: *clock.lock() + failure_delay_ms,
                    request: queued.request,
                };
                out.feed(encode(&call)).await?;
            }
            if requests.is_empty() {
                // Let other runnable client connections queue their calls before flushing, so that
                // the calls share one system call.
                yield_now().await;
            }
            if requests.is_empty() {
                SinkExt::<Bytes>::flush(&mut out).await?;
                buffer::shrink(out.write_buffer_mut());
            }
        }
        Ok(())
    };

    let receive_responses = async {
        loop {
            responses.receive().await?;
            *last_received.lock() = Instant::now();
            while let Some(frame) = responses.take::<ResponseFrame>()? {
                *clock.lock() = frame.clock;
                if let Some((id, response)) = frame.response
                    && let Some(caller) = waiting.lock().remove(&id)
                {
                    // The caller may have stopped waiting.
                    let _ = caller.send(Ok(response));
                }
            }
        }
    };

    let ended: io::Result<()> = tokio::select! {
        ended = send_requests => ended,
        ended = receive_responses => ended,
    };
    tracing::debug!(peer.address, ?ended, "connection to a cache node closed");
    // Returning drops the response senders, so the outstanding calls fail with `NoResponse`.
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise, each round of a pipeline or of a flush would wait for the full timeout.
    #[tokio::test(start_paused = true)]
    async fn only_the_first_call_waits_for_a_silent_node() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let peer = Peer {
            member: "a".to_owned(),
            session: String::new(),
            address: silent.local_addr().unwrap().to_string(),
        };
        let peers = Arc::new(Peers::new("r", None, None));
        let timeouts = Timeouts {
            idle: Duration::from_secs(1),
            failure_delay: Duration::ZERO,
        };

        let started = Instant::now();
        for _ in 0..100 {
            let result = peers
                .call(&peer, Request::Import(Vec::new()), timeouts)
                .await;
            assert_eq!(result.unwrap_err(), CallError::NotSent);
        }
        assert!(started.elapsed() <= timeouts.idle);
    }

    /// A node that was too busy to read for a while must not consider its healthy peers dead.
    #[tokio::test(start_paused = true)]
    async fn own_stall_is_not_the_silence_of_a_peer() {
        let idle = Duration::from_secs(1);
        let response = async {
            tokio::time::advance(10 * idle).await;
            tokio::time::sleep(idle / 2).await;
        };
        assert!(with_idle_timeout(idle, || (), response).await.is_some());

        let started = Instant::now();
        let never = std::future::pending::<()>();
        assert!(with_idle_timeout(idle, || (), never).await.is_none());
        assert_eq!(started.elapsed(), idle);
    }
}
