//! RPCs between cache nodes.
//!
//! A node connects to the port that clients use, and begins with a command that clients do not
//! have:
//!
//! ```text
//! LOCKRING.PEER <version> <nonce>
//! ```
//!
//! The reply is another nonce. Each side then [proves](Peers::proof) that it knows the password,
//! and that the called node is the intended one: another process may have got its address. After
//! that, both send frames: their length as a `u32`, and a [`Call`] or an [`Answer`] in postcard.
//!
//! *Slow or dead.* A node counts as dead if no byte arrives from it. While it receives a long
//! request, it sends empty answers as heartbeats.
//!
//! *Late writes.* A request that has timed out can still arrive, after a newer write. So each
//! answer carries the clock of its node. From that, the caller computes a deadline on this clock,
//! and sends it with the request. The caller never reports a failure before that deadline.

use std::collections::HashMap;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::SinkExt;
use hmac::{Hmac, KeyInit, Mac};
use lockring_client::wire::RingMember;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::Sha256;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tokio_util::codec::{Decoder, FramedWrite, LengthDelimitedCodec};

use crate::buffer;
use crate::command::Part;
use crate::entries::Rank;
use crate::reply::Reply;
use crate::store::SlotVersion;
use crate::tls::{self, Stream, Tls};

/// The name under which cache nodes publish their address on the ring.
pub(crate) const ADDRESS: &str = "redis";
/// The version of this protocol.
pub(crate) const VERSION: &str = "9";
/// Longer than the longest request of a client.
const FRAME_BYTES_MAX: usize = 128 << 20;
/// Maximum number of requests that wait for one node.
const WAITING_MAX: usize = 1024;
/// How long a node tries to connect for [`Request::Reach`].
pub(crate) const REACH_WITHIN: Duration = Duration::from_secs(1);
const READ_BYTES: usize = 16 << 10;
const HANDSHAKE_FAILED: &str = "it has another password, or another process answers there. To \
    change the password, stop all cache nodes, and then start them with the new one";

/// A node. The session distinguishes it from one with the same name in another cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Peer {
    pub(crate) member: String,
    pub(crate) session: String,
    pub(crate) address: String,
}

impl Peer {
    pub(crate) fn of(row: &RingMember) -> Option<Self> {
        Some(Self {
            member: row.member.to_string(),
            session: row.session.clone(),
            address: row.addresses.get(ADDRESS)?.to_owned(),
        })
    }
}

/// The frame that carries a request.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Call {
    pub(crate) id: u64,
    /// The caller waits at least until this time, on the clock of the called node.
    pub(crate) until: u64,
    pub(crate) request: Request,
}

/// The frame that carries a response or a heartbeat.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Answer {
    /// The clock of the called node.
    pub(crate) clock: u64,
    /// The id of a call, and its response. `None` in a heartbeat.
    pub(crate) response: Option<(u64, Response)>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Run these parts of commands. The epoch is that of the ring table that routed them.
    Run { epoch: u64, parts: Vec<Part> },
    /// Store the values of slots that are moving to this node.
    Keep(Vec<MovingSlot>),
    /// Try to connect to the given node, to check that it is reachable.
    Reach(Peer),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    Ran(Vec<PartResult>),
    /// The node runs nothing, because it has not reached the lockring cluster in time.
    Lost,
    Kept,
    Reached(Result<(), String>),
}

/// What a node has done with a part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PartResult {
    Done(Reply),
    /// The slots for which it has not run, and the reply for the others.
    Partly(Vec<u16>, Option<Reply>),
    /// A `get` has missed, and the caller should ask the origin. `old` is an expired value.
    Missing {
        version: SlotVersion,
        old: Option<Bytes>,
    },
    /// This node may have lost the slots while it ran the part.
    Uncertain,
}

impl PartResult {
    /// About how much memory its values need.
    pub(crate) fn size(&self) -> usize {
        match self {
            Self::Done(reply) | Self::Partly(_, Some(reply)) => reply.size(),
            Self::Missing { old: Some(old), .. } => old.len(),
            _ => 0,
        }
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

/// Why there is no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallError {
    /// The request had no effect.
    NotSent,
    /// The node may have processed the request.
    Unanswered,
}

type Caller = oneshot::Sender<Result<Response, CallError>>;

#[derive(Clone, Debug)]
struct Link {
    requests: mpsc::Sender<(Request, Caller)>,
    /// When the last byte has arrived.
    last_received: Arc<Mutex<Instant>>,
    task: AbortHandle,
}

/// The connections to other nodes: one each, opened when it is needed.
#[derive(Debug)]
pub(crate) struct Peers {
    ring: String,
    password: String,
    tls: Option<Tls>,
    /// An unanswered call fails no earlier than this long after the last byte from its node.
    grace: Duration,
    links: Mutex<HashMap<Peer, Link>>,
}

impl Peers {
    pub(crate) fn new(
        ring: &str,
        password: Option<&str>,
        tls: Option<Tls>,
        grace: Duration,
    ) -> Self {
        Self {
            ring: ring.to_owned(),
            password: password.unwrap_or_default().to_owned(),
            tls,
            grace,
            links: Mutex::default(),
        }
    }

    /// Sends a request. Requests to one node are run in order. Fails if nothing arrives from the
    /// node `within` this time. The request may then still take effect.
    pub(crate) async fn call(
        self: &Arc<Self>,
        peer: &Peer,
        request: Request,
        within: Duration,
    ) -> Result<Response, CallError> {
        let link = self.link(peer, connect_within(within));
        let (caller, answered) = oneshot::channel();
        let mut called = pin!(async {
            let sent = link.requests.send((request, caller)).await;
            sent.map_err(|_| CallError::NotSent)?;
            answered.await.unwrap_or(Err(CallError::Unanswered))
        });

        let mut silent_since = Instant::now();
        loop {
            match timeout_at(silent_since + within, &mut called).await {
                Ok(Err(CallError::Unanswered)) => break,
                Ok(called) => return called,
                Err(_) => {}
            }
            let last_received = *link.last_received.lock();
            if last_received <= silent_since {
                // The next request gets another connection, because this one may be broken.
                link.task.abort();
                link.requests.closed().await;
                break;
            }
            silent_since = last_received;
        }

        let grace_end = *link.last_received.lock() + self.grace;
        sleep_until(grace_end).await;
        Err(CallError::Unanswered)
    }

    /// The connection to a node.
    fn link(self: &Arc<Self>, peer: &Peer, connect_within: Duration) -> Link {
        let mut links = self.links.lock();
        if let Some(link) = links.get(peer)
            && !link.requests.is_closed()
        {
            return link.clone();
        }

        links.retain(|other, link| other.member != peer.member && !link.requests.is_closed());
        let (requests, receiver) = mpsc::channel(WAITING_MAX);
        let last_received = Arc::new(Mutex::new(Instant::now()));
        let task = run_link(
            self.clone(),
            peer.clone(),
            connect_within,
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

    /// Connects to a node. Also returns its clock.
    pub(crate) async fn connect(&self, peer: &Peer, within: Duration) -> io::Result<(Stream, u64)> {
        timeout(within, self.handshake(peer)).await?
    }

    async fn handshake(&self, peer: &Peer) -> io::Result<(Stream, u64)> {
        let mut stream = tls::connect(self.tls.as_ref(), &peer.address).await?;
        let own = nonce();
        let mut line = String::new();
        send(&mut stream, format!("LOCKRING.PEER {VERSION} {own}\r\n")).await?;
        let mut reply = BufReader::new(&mut stream).take(256);
        reply.read_line(&mut line).await?;
        let other = line.trim().strip_prefix('+');
        let other = other.ok_or_else(|| io::Error::other(line.trim()))?;
        let nonces = [own.as_bytes(), other.as_bytes()];
        send(&mut stream, self.proof("calls", peer, nonces)).await?;
        check(&mut stream, self.proof("answers", peer, nonces)).await?;
        let clock = stream.read_u64().await?;
        Ok((stream, clock))
    }

    /// Continues the handshake as the node `me`, after the command with the nonce `other`.
    pub(crate) async fn accept(
        &self,
        stream: &mut Stream,
        me: &Peer,
        other: &[u8],
        clock: u64,
    ) -> io::Result<()> {
        let own = nonce();
        let nonces = [other, own.as_bytes()];
        send(stream, format!("+{own}\r\n")).await?;
        check(stream, self.proof("calls", me, nonces)).await?;
        let proof = self.proof("answers", me, nonces);
        send(stream, [&proof[..], &clock.to_be_bytes()].concat()).await
    }

    /// An HMAC that is only valid for one side of one connection to one node of this ring.
    fn proof(&self, side: &str, called: &Peer, nonces: [&[u8]; 2]) -> [u8; 32] {
        let key = Hmac::<Sha256>::new_from_slice(self.password.as_bytes());
        let text = encode(&(side, &self.ring, &called.member, &called.session, nonces));
        let proof = key.expect("any key is valid").chain_update(text);
        proof.finalize().into_bytes().into()
    }
}

/// Connecting gets less time than a call, so that the call knows that it was not sent.
pub(crate) fn connect_within(call_within: Duration) -> Duration {
    call_within * 9 / 10
}

fn nonce() -> String {
    format!("{:032x}", rand::random::<u128>())
}

async fn send(stream: &mut Stream, bytes: impl AsRef<[u8]>) -> io::Result<()> {
    stream.write_all(bytes.as_ref()).await?;
    stream.flush().await
}

async fn check(stream: &mut Stream, proof: [u8; 32]) -> io::Result<()> {
    let mut given = [0; 32];
    let is_read = stream.read_exact(&mut given).await.is_ok();
    let is_valid = is_read && bool::from(subtle::ConstantTimeEq::ct_eq(&given[..], &proof[..]));
    if !is_valid {
        return Err(io::Error::other(HANDSHAKE_FAILED));
    }
    Ok(())
}

fn codec() -> LengthDelimitedCodec {
    let mut codec = LengthDelimitedCodec::new();
    codec.set_max_frame_length(FRAME_BYTES_MAX);
    codec
}

/// Divides a stream into its two directions.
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

/// Reads frames. Unlike `FramedRead`, it also reports when a part of a frame has arrived.
pub(crate) struct Frames<R> {
    stream: R,
    codec: LengthDelimitedCodec,
    input: BytesMut,
}

impl<R: AsyncRead + Unpin> Frames<R> {
    /// Waits for more bytes.
    pub(crate) async fn receive(&mut self) -> io::Result<()> {
        // Otherwise, the codec has reserved the space for the rest of a frame.
        if self.input.is_empty() {
            buffer::shrink(&mut self.input);
        }
        self.input.reserve(READ_BYTES);
        match self.stream.read_buf(&mut self.input).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }

    /// The next frame, if it is complete.
    pub(crate) fn take<T: DeserializeOwned>(&mut self) -> io::Result<Option<T>> {
        let frame = self.codec.decode(&mut self.input)?;
        let frame = frame.map(|frame| postcard::from_bytes(&frame));
        frame.transpose().map_err(io::Error::other)
    }
}

pub(crate) fn encode(body: &impl Serialize) -> Bytes {
    let bytes = postcard::to_allocvec(body);
    bytes.expect("requests and responses can be written").into()
}

/// Connects to a node. Requests wait for the first attempt. If the node stays silent, they fail at
/// once during the next attempts, so that their waits do not add up (a circuit breaker).
async fn connect_while_needed(
    peers: &Peers,
    peer: &Peer,
    within: Duration,
    requests: &mut mpsc::Receiver<(Request, Caller)>,
) -> io::Result<(Stream, u64)> {
    let is_timeout = |error: &io::Error| error.kind() == io::ErrorKind::TimedOut;
    let mut connected = peers.connect(peer, within).await;
    let mut is_needed = true;

    while is_needed && connected.as_ref().is_err_and(is_timeout) {
        is_needed = false;
        let mut attempt = pin!(peers.connect(peer, within));
        connected = loop {
            tokio::select! {
                biased;
                connected = &mut attempt => break connected,
                Some((_, caller)) = requests.recv() => {
                    is_needed = true;
                    let _ = caller.send(Err(CallError::NotSent));
                }
            }
        };
    }
    connected
}

/// Sends the requests for one node, until the connection breaks.
async fn run_link(
    peers: Arc<Peers>,
    peer: Peer,
    connect_within: Duration,
    mut requests: mpsc::Receiver<(Request, Caller)>,
    last_received: Arc<Mutex<Instant>>,
) {
    let connected = connect_while_needed(&peers, &peer, connect_within, &mut requests).await;
    let grace_ms = u64::try_from(peers.grace.as_millis()).unwrap_or_default();
    drop(peers);
    let (stream, clock) = match connected {
        Ok((stream, clock)) => (stream, Mutex::new(clock)),
        Err(error) => {
            tracing::debug!(peer.address, %error, "cannot connect to a cache node");
            requests.close();
            while let Some((_, caller)) = requests.recv().await {
                // The caller may have stopped waiting.
                let _ = caller.send(Err(CallError::NotSent));
            }
            return;
        }
    };

    *last_received.lock() = Instant::now();
    let (mut answers, mut out) = frames(stream);
    let waiting = Mutex::new(HashMap::<u64, Caller>::new());

    let send = async {
        let mut next = 0_u64;
        while let Some((request, caller)) = requests.recv().await {
            // The caller may have stopped waiting.
            if !caller.is_closed() {
                next += 1;
                waiting.lock().insert(next, caller);
                let until = *clock.lock() + grace_ms;
                let call = Call {
                    id: next,
                    until,
                    request,
                };
                out.feed(encode(&call)).await?;
            }
            if requests.is_empty() {
                SinkExt::<Bytes>::flush(&mut out).await?;
                buffer::shrink(out.write_buffer_mut());
            }
        }
        Ok(())
    };

    let receive = async {
        loop {
            answers.receive().await?;
            *last_received.lock() = Instant::now();
            while let Some(answer) = answers.take::<Answer>()? {
                *clock.lock() = answer.clock;
                if let Some((id, response)) = answer.response
                    && let Some(caller) = waiting.lock().remove(&id)
                {
                    let _ = caller.send(Ok(response));
                }
            }
        }
    };

    let ended: io::Result<()> = tokio::select! {
        ended = send => ended,
        ended = receive => ended,
    };
    tracing::debug!(
        peer.address,
        ?ended,
        "the connection to a cache node has ended"
    );
    // The callers of the remaining requests notice that their senders are gone.
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: each step of a pipeline or of a flush waited again.
    #[tokio::test(start_paused = true)]
    async fn only_the_first_call_waits_for_a_silent_node() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let peer = Peer {
            member: "a".to_owned(),
            session: String::new(),
            address: silent.local_addr().unwrap().to_string(),
        };
        let peers = Arc::new(Peers::new("r", None, None, Duration::ZERO));
        let within = Duration::from_secs(1);

        let begun = Instant::now();
        for _ in 0..100 {
            let called = peers.call(&peer, Request::Keep(Vec::new()), within).await;
            assert_eq!(called.unwrap_err(), CallError::NotSent);
        }
        assert!(begun.elapsed() <= within);
    }
}
