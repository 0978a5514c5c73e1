//! The handshake that starts every connection between nodes.
//!
//! The *dialer* opens the connection, and the *listener* accepts it. Both sides first prove, by
//! challenge and response, that they have the cluster's key. The key itself is never sent, and a
//! peer without the key learns only the protocol version.
//!
//! Reaching the right address is not enough. The port may be used by a node of another cluster, the
//! node's disk may have been replaced, or the node may be running with an old configuration. Each
//! of these could cause irreparable damage: entries from two clusters in one log, a voter that has
//! lost its vote, or nodes that enforce different limits. The handshake therefore rejects such
//! nodes before any call is served.
//!
//! ```text
//! listener: magic (8 bytes) │ format u32 │ nonce (16 bytes)
//! dialer:   magic           │ format     │ 2 proofs │ postcard of (nonce, Hello)
//! listener: magic           │ format     │ 2 proofs │ postcard of Welcome or Rejection
//! ```
//! A proof is a 32-byte HMAC-SHA256 of the frame kind, the other side's nonce, and the bytes that
//! follow the proofs. The sender includes one proof for each of its two keys, and the receiver
//! needs only one valid proof. This allows the key to be rotated one node at a time.
//!
//! `format` is the protocol version. The handshake frames of all future versions must also start
//! with `magic` and `format`, so that nodes can report a version mismatch. The handshake precedes
//! the feature level, and therefore uses plain postcard instead of `lockring_core::codec`. A
//! receiver ignores additional bytes at the end of a frame, but the types inside it cannot grow.
//!
//! Frames after the handshake are not authenticated. Without TLS, an attacker who can modify the
//! traffic between nodes can inject frames.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use hmac::{Hmac, KeyInit, Mac};
use lockring_core::NodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sha2::Sha256;

use super::error::{CallError, Rejection};
use super::frame::{Frame, PeerLimits};
use super::stream::FrameStream;
use super::tls;
use super::transport::Duplex;
use crate::random;

const MAGIC: [u8; 8] = *b"lockring";

/// The protocol version of the framing and the handshake. Call bodies are versioned separately.
pub const FORMAT: u32 = 6;
/// The size of the magic and the format, with which every handshake frame starts.
const PREAMBLE_BYTES: usize = MAGIC.len() + size_of::<u32>();

/// The maximum size of a frame body during the handshake, while the peer is unauthenticated.
const HELLO_BYTES_MAX: usize = 1024;

const KIND_HELLO: u8 = 1;
const KIND_REPLY: u8 = 2;
const KIND_CHALLENGE: u8 = 3;

const PROOF_BYTES: usize = 32;

/// A random challenge, which prevents a recorded proof from being replayed.
type Nonce = [u8; 16];

/// The identity of this node, which its peers check in the handshake.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The HMAC keys for the handshake: the current key and the previous key, which are the same
    /// except during a rotation. Any two nodes must have at least one key in common.
    pub keys: [[u8; 32]; 2],
    /// The name of the cluster.
    pub cluster: String,
    /// Fingerprint of the settings that all nodes must share.
    pub fingerprint: u64,
    /// The ID of this node.
    pub id: NodeId,
    /// The incarnation: a random number that identifies the data directory.
    pub incarnation: u64,
    /// The cluster incarnation that this node belongs to. It is set only once: from the log, or
    /// when a cluster first adds this node. It is always set on a node that has a log.
    pub cluster_incarnation: Arc<OnceLock<ClusterIncarnation>>,
    /// This node's current term and log end, which it reports in handshakes.
    pub position: Arc<Mutex<Position>>,
}

/// Identifies the cluster that a log belongs to. The name, the secret and the addresses cannot
/// serve this purpose, because two different clusters can share all three.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterIncarnation {
    /// A random number, generated when the cluster is created. It remains the same when the cluster
    /// is recovered or restored.
    pub number: u64,
    /// A timestamp that orders the generations of a cluster: when the cluster was created, or last
    /// recovered or restored, in milliseconds since 1970. It is in the future if the cluster's
    /// fencing tokens are ahead of the clock.
    pub generation: u64,
}

impl fmt::Display for ClusterIncarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{}", self.number, self.generation)
    }
}

impl ClusterIncarnation {
    /// Creates the incarnation of a new cluster.
    #[must_use]
    pub fn new(wall_ms: u64) -> Self {
        Self {
            number: random::draw(),
            generation: wall_ms,
        }
    }

    /// Returns the next generation of the same cluster, for a recovery or a restore. The generation
    /// increases even if the wall clock has gone backward.
    #[must_use]
    pub fn next(self, wall_ms: u64) -> Self {
        Self {
            generation: wall_ms.max(self.generation + 1),
            ..self
        }
    }

    /// Whether `self` is an earlier generation of the same cluster as `other`.
    #[must_use]
    pub fn is_before(self, other: Self) -> bool {
        self.number == other.number && self.generation < other.generation
    }
}

/// How far a node's vote and log have advanced. Used to detect data loss.
///
/// A node persists its vote and its entries before it acknowledges them to the leader of `term`. If
/// either field is lower than what the node has acknowledged to that leader, the node has lost
/// data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The term of the node's vote.
    pub term: u64,
    /// The index after the node's last log entry.
    pub log_end: u64,
}

/// What the dialer uses the connection for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Purpose {
    /// Only the handshake.
    Handshake,
    /// Multiplexed calls. The number is the *channel*: calls that must not delay each other use
    /// separate connections with different channel numbers.
    Calls(u8),
    /// A stream of ordered frames. The number identifies the kind of stream.
    Stream(u8),
}

/// The node to connect to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    pub id: NodeId,
    pub address: String,
    /// The node's [incarnation](Identity::incarnation) according to the membership. If `None`, any
    /// node with this ID is accepted, even if it has lost data.
    pub incarnation: Option<u64>,
}

/// The dialer's handshake message, which describes the dialer and the node that it expects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    pub cluster: String,
    /// `None` if the dialer has no log.
    pub cluster_incarnation: Option<ClusterIncarnation>,
    pub fingerprint: u64,
    pub from: NodeId,
    pub from_incarnation: u64,
    pub position: Position,
    /// The node that the dialer expects at this address.
    pub to: NodeId,
    /// See [`Target::incarnation`].
    pub to_incarnation: Option<u64>,
    pub purpose: Purpose,
}

/// The listener's reply when it accepts a [`Hello`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    pub id: NodeId,
    pub incarnation: u64,
    pub position: Position,
    /// The highest feature level that the node supports.
    pub level: u8,
}

/// The log positions that other nodes have acknowledged to this node while it was the leader.
///
/// The other node can append and acknowledge more entries during a handshake. This node must
/// therefore read these positions before the handshake, and the other node must read its own
/// position during the handshake. In the opposite order, an acknowledgement could be newer than the
/// reported position, and a healthy node would appear to have lost entries.
#[derive(Clone, Debug, Default)]
pub struct AcknowledgedPositions {
    /// The term in which this node was the leader.
    pub term: u64,
    pub positions: BTreeMap<NodeId, Position>,
}

impl AcknowledgedPositions {
    /// Rejects `node` if its `position` shows that it has lost data that it had acknowledged to
    /// this node.
    pub fn check(&self, node: NodeId, position: Position) -> Result<(), Rejection> {
        let is_behind = self.positions.get(&node).is_some_and(|acknowledged| {
            position.term < acknowledged.term || position.log_end < acknowledged.log_end
        });
        // If the node has seen a later term, a later leader may have truncated its log
        // legitimately, so being behind does not prove data loss.
        if is_behind && position.term <= self.term {
            return Err(Rejection::LostData(node));
        }
        Ok(())
    }
}

/// The source of [`AcknowledgedPositions`] for the connections that this node opens.
pub trait Acknowledgements: Send + Sync + std::fmt::Debug {
    fn acknowledged(&self) -> AcknowledgedPositions;
}

/// Performs the dialer's side of the handshake.
///
/// `hello` is called only after the challenge has arrived. By then, the listener has read the
/// position that this node has acknowledged, which is the order that [`AcknowledgedPositions`]
/// requires.
pub(super) async fn send_hello(
    duplex: Duplex,
    identity: &Identity,
    hello: impl FnOnce() -> Hello,
    limits: &PeerLimits,
) -> Result<(Welcome, FrameStream), CallError> {
    let mut stream = FrameStream::new(duplex, limits, HELLO_BYTES_MAX);
    let challenge = receive(&mut stream).await?;
    let challenge = strip_preamble(&challenge, KIND_CHALLENGE).map_err(CallError::Rejected)?;

    let nonce: Nonce = random::draw::<u128>().to_be_bytes();
    let hello = hello();
    let frame = identity.prove(KIND_HELLO, &challenge, &(nonce, &hello));
    stream.send(frame).await.map_err(unreachable_error)?;

    let reply = receive(&mut stream).await?;
    let reply: Result<Welcome, Rejection> = identity
        .verify(&reply, KIND_REPLY, &nonce)
        .map_err(CallError::Rejected)?;
    let welcome = reply.map_err(CallError::Rejected)?;

    if welcome.id != hello.to {
        let expected = hello.to;
        let found = welcome.id;
        return Err(CallError::Rejected(Rejection::WrongNode {
            expected,
            found,
        }));
    }
    stream.set_body_bytes_max(limits.body_bytes_max);
    Ok((welcome, stream))
}

async fn receive(stream: &mut FrameStream) -> Result<Frame, CallError> {
    stream
        .receive()
        .await
        .map_err(|error| unreachable_error(tls::explain(&error)))?
        .ok_or_else(|| unreachable_error("connection closed during the handshake"))
}

fn unreachable_error(why: impl ToString) -> CallError {
    let why = why.to_string();
    CallError::Unreachable { why }
}

/// A hello that a listener has received.
#[derive(Debug)]
pub(super) struct ReceivedHello {
    pub(super) hello: Result<Hello, Rejection>,
    /// The dialer's nonce, for the proof in the reply. `None` if the dialer has not proved that it
    /// has the key.
    nonce: Option<Nonce>,
}

/// Performs the first half of the listener's handshake: sends a challenge, then reads and checks
/// the hello.
pub(super) async fn read_hello(
    duplex: Duplex,
    identity: &Identity,
    limits: &PeerLimits,
) -> io::Result<(ReceivedHello, FrameStream)> {
    let mut stream = FrameStream::new(duplex, limits, HELLO_BYTES_MAX);
    let challenge: Nonce = random::draw::<u128>().to_be_bytes();
    let body = with_preamble(|body| body.put_slice(&challenge));
    stream.send(Frame::new(KIND_CHALLENGE, body)).await?;
    let frame = stream
        .receive()
        .await?
        .ok_or(io::ErrorKind::UnexpectedEof)?;
    let verified = identity.verify::<(Nonce, Hello)>(&frame, KIND_HELLO, &challenge);
    let (hello, nonce) = match verified {
        Ok((nonce, hello)) => (identity.check(hello), Some(nonce)),
        Err(rejection) => (Err(rejection), None),
    };
    Ok((ReceivedHello { hello, nonce }, stream))
}

/// Performs the second half of the listener's handshake: sends the reply, then raises the frame
/// size limit to its normal value. A peer without a valid proof receives only the protocol version.
pub(super) async fn reply(
    stream: &mut FrameStream,
    identity: &Identity,
    received: &ReceivedHello,
    reply: &Result<Welcome, Rejection>,
    limits: &PeerLimits,
) -> io::Result<()> {
    let frame = match received.nonce {
        Some(nonce) => identity.prove(KIND_REPLY, &nonce, reply),
        None => Frame::new(KIND_REPLY, with_preamble(|_| {})),
    };
    stream.send(frame).await?;
    stream.set_body_bytes_max(limits.body_bytes_max);
    Ok(())
}

/// Builds a frame body that starts with the magic and the format. `rest` appends the remainder.
fn with_preamble(rest: impl FnOnce(&mut BytesMut)) -> Bytes {
    let mut body = BytesMut::with_capacity(256);
    body.put_slice(&MAGIC);
    body.put_u32(FORMAT);
    rest(&mut body);
    body.freeze()
}

/// Checks the kind, the magic and the format, and returns the rest of the body.
fn strip_preamble(frame: &Frame, kind: u8) -> Result<Bytes, Rejection> {
    let mut body = frame.body.clone();
    if frame.kind != kind || body.len() < PREAMBLE_BYTES || !body.starts_with(&MAGIC) {
        return Err(Rejection::WrongMagic);
    }
    body.advance(MAGIC.len());
    let found = body.get_u32();
    if found != FORMAT {
        return Err(Rejection::WrongFormat {
            expected: FORMAT,
            found,
        });
    }
    Ok(body)
}

impl Identity {
    /// Creates an identity with all-zero keys. Unless the caller replaces the keys, it is only
    /// suitable for an isolated network.
    #[must_use]
    pub fn new(cluster: &str, id: NodeId, incarnation: u64) -> Self {
        Self {
            keys: [[0; 32]; 2],
            cluster: cluster.to_owned(),
            fingerprint: 0,
            id,
            incarnation,
            cluster_incarnation: Arc::default(),
            position: Arc::default(),
        }
    }

    /// Computes the HMACs of a handshake frame, one for each key. `nonce` is the peer's challenge.
    fn macs(&self, kind: u8, nonce: &[u8], content: &[u8]) -> [Hmac<Sha256>; 2] {
        self.keys.map(|key| {
            let mut mac = Hmac::<Sha256>::new_from_slice(&key).expect("a key may have any length");
            // The kind and the nonce have fixed lengths, so the concatenation is unambiguous.
            mac.update(&[kind]);
            mac.update(nonce);
            mac.update(content);
            mac
        })
    }

    /// Creates a frame with a proof that this node has the key.
    fn prove(&self, kind: u8, nonce: &[u8], content: &impl Serialize) -> Frame {
        let content =
            postcard::to_vec(content).expect("postcard can serialize every handshake message");
        let body = with_preamble(|body| {
            for mac in self.macs(kind, nonce, &content) {
                body.put_slice(&mac.finalize().into_bytes());
            }
            body.put_slice(&content);
        });
        Frame::new(kind, body)
    }

    /// Verifies a frame's proofs, and decodes its content if at least one proof is valid.
    fn verify<T: for<'a> Deserialize<'a>>(
        &self,
        frame: &Frame,
        kind: u8,
        nonce: &[u8],
    ) -> Result<T, Rejection> {
        let mut content = strip_preamble(frame, kind)?;
        if content.len() < 2 * PROOF_BYTES {
            return Err(Rejection::Unauthenticated);
        }

        let proofs = content.split_to(2 * PROOF_BYTES);
        let macs = self.macs(kind, nonce, &content);
        // `verify_slice` compares in constant time, which prevents timing attacks.
        let is_valid = |proof| {
            macs.iter()
                .any(|mac| mac.clone().verify_slice(proof).is_ok())
        };
        if !proofs.chunks(PROOF_BYTES).any(is_valid) {
            return Err(Rejection::Unauthenticated);
        }
        postcard::from_bytes(&content).map_err(|_| Rejection::Malformed)
    }

    /// Checks that the sender of a hello belongs to the same cluster, has the same settings and
    /// expects this node.
    fn check(&self, hello: Hello) -> Result<Hello, Rejection> {
        if hello.cluster != self.cluster {
            let expected = self.cluster.clone();
            let found = hello.cluster;
            return Err(Rejection::WrongCluster { expected, found });
        }
        if hello.to != self.id {
            return Err(Rejection::WrongNode {
                expected: self.id,
                found: hello.to,
            });
        }
        if hello.fingerprint != self.fingerprint {
            let expected = self.fingerprint;
            let found = hello.fingerprint;
            return Err(Rejection::WrongFingerprint { expected, found });
        }
        Ok(hello)
    }

    /// Builds this node's hello for a connection to `target`.
    pub(crate) fn hello(&self, target: &Target, purpose: Purpose) -> Hello {
        Hello {
            cluster: self.cluster.clone(),
            cluster_incarnation: self.cluster_incarnation.get().copied(),
            fingerprint: self.fingerprint,
            from: self.id,
            from_incarnation: self.incarnation,
            position: *self.position.lock(),
            to: target.id,
            to_incarnation: target.incarnation,
            purpose,
        }
    }
}

impl PeerLimits {
    pub(super) fn handshake_timeout(&self) -> Duration {
        Duration::from_millis(self.handshake_ms_max)
    }
}
