//! openraft's network layer: the connections over which it reaches the other nodes.
//!
//! Each peer has three kinds of connections: RPCs for votes and heartbeats, a stream for log
//! replication, and a stream for each snapshot. Separating them avoids head-of-line blocking, so
//! neither a full log stream nor a large snapshot can delay a vote or a heartbeat.
//!
//! The log stream is pipelined (§10.2.2): requests are sent without waiting for earlier replies,
//! and replies arrive in request order. No task sits between openraft's replication and the socket.
//! The stream is closed after any error, because a late reply could be mistaken for the reply to a
//! newer request.
//!
//! **While a peer is down**, only its RPC connection reconnects, with backoff. The log stream waits
//! for that connection and then resumes immediately, which also keeps openraft from retrying in a
//! busy loop.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use lockring_core::NodeId;
use openraft::base::{BoxFuture, BoxStream};
use openraft::entry::RaftEntry;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, stream_append_sequential, v2::RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendResult,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::links::{Links, target};
use super::pace::Pacer;
use super::snapshot_stream::{self, InstallError};
use crate::clock;
use crate::consensus::log::snapshot::{Snapshot, SnapshotStore};
use crate::consensus::raft::{Member, Types, Vote};
use crate::consensus::wire;
use crate::network::{CallError, Calls, Frame, FrameReceiver, FrameStream, Link, Target};
use crate::watch::WaitUntil;

/// The maximum number of in-flight requests on a log stream.
///
/// This many replies fit into the socket buffers. With more, the two nodes could deadlock: the
/// leader blocked on sending requests, and the follower blocked on sending replies.
const IN_FLIGHT_MAX: usize = 64;

/// How long a log stream waits for the RPC connection to a peer to come up before it returns an
/// error to openraft.
const DOWN_WAIT_MAX: Duration = Duration::from_millis(250);

/// The backoff before openraft reopens a failed log stream.
const LOG_BACKOFF: Duration = Duration::from_millis(25);

/// The backoff before openraft retries a failed snapshot transfer. It is long because both nodes
/// log each failure, and the cause may be persistent, such as a full disk.
const SNAPSHOT_BACKOFF: Duration = Duration::from_secs(2);

/// The initial timeout for a reply on a log stream, after which the stream is closed.
///
/// If the peer still responds to pings, its disk or its network is merely slow, so the timeout
/// doubles, up to [`REPLY_TIMEOUT_MAX`]. The timeout is reset [`TIMEOUT_RESET_AFTER`] after the
/// last increase.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
const REPLY_TIMEOUT_MAX: Duration = Duration::from_secs(48);
const TIMEOUT_RESET_AFTER: Duration = Duration::from_secs(300);

type AppendReply = Result<AppendResult<Types>, RPCError<Types>>;

/// The factory from which openraft obtains a [`Peer`] for each node.
#[derive(Debug)]
pub(crate) struct Peers {
    pub(crate) links: Arc<Links>,
    pub(crate) snapshots: Arc<SnapshotStore>,
    /// The index after the last log entry.
    pub(crate) log_end: watch::Receiver<u64>,
}

/// What openraft uses a [`Peer`] for: `Log` for replication and votes, `Control` for heartbeats and
/// snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PeerPurpose {
    Log,
    Control,
}

/// openraft's connection to one node.
pub(crate) struct Peer {
    links: Arc<Links>,
    snapshots: Arc<SnapshotStore>,
    target: Target,
    purpose: PeerPurpose,
    control: Calls,
    /// An open log stream with no requests in flight, kept for reuse. The mutex is never locked; it
    /// only makes `Peer` `Sync`, which openraft requires.
    idle: Mutex<Option<FrameStream>>,
    log_end: watch::Receiver<u64>,
    reply_timeout: ReplyTimeout,
}

/// The adaptive timeout for a reply on the log stream.
#[derive(Debug, Default)]
struct ReplyTimeout {
    /// The increased timeout that replaces [`REPLY_TIMEOUT`], and the time at which the increase
    /// expires.
    grown: Option<(Duration, Instant)>,
}

impl ReplyTimeout {
    fn length(&self) -> Duration {
        match self.grown {
            Some((length, until)) if clock::now() < until => length,
            _ => REPLY_TIMEOUT,
        }
    }

    fn grow(&mut self) {
        let length = REPLY_TIMEOUT_MAX.min(self.length() * 2);
        self.grown = Some((length, clock::now() + TIMEOUT_RESET_AFTER));
    }
}

impl Peers {
    fn peer(&self, id: NodeId, member: &Member, purpose: PeerPurpose) -> Peer {
        Peer {
            links: Arc::clone(&self.links),
            snapshots: Arc::clone(&self.snapshots),
            target: target(id, member),
            purpose,
            control: self.links.calls(id, member, wire::CONTROL),
            idle: Mutex::new(None),
            log_end: self.log_end.clone(),
            reply_timeout: ReplyTimeout::default(),
        }
    }
}

impl RaftNetworkFactory<Types> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, id: NodeId, member: &Member) -> Peer {
        self.peer(id, member, PeerPurpose::Log)
    }

    async fn new_heartbeat_client(&mut self, id: NodeId, member: &Member) -> Peer {
        self.peer(id, member, PeerPurpose::Control)
    }

    async fn new_snapshot_client(&mut self, id: NodeId, member: &Member) -> Peer {
        self.peer(id, member, PeerPurpose::Control)
    }
}

impl Peer {
    async fn call<Q: Serialize, R: for<'a> Deserialize<'a>>(
        &self,
        kind: u8,
        request: Q,
        option: RPCOption,
    ) -> Result<R, RPCError<Types>> {
        let body = wire::encode(&request);
        let reply = self
            .control
            .call(kind, body, option.hard_ttl())
            .await
            .map_err(rpc_error)?;
        let decoded = self.links.undecodable.decode(self.target.id, kind, &reply);
        let reply: Result<R, String> = decoded.map_err(NetworkError::from_string)?;
        reply.map_err(|why| RPCError::Network(NetworkError::from_string(why)))
    }

    /// Verifies a snapshot file and sends it. If the file is corrupt, fails and requests a new
    /// snapshot, which openraft passes to a later attempt.
    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: openraft::alias::SnapshotOf<Types, Snapshot>,
    ) -> Result<SnapshotResponse<Types>, InstallError> {
        let links = &self.links;
        // Fail early if the peer is down. Otherwise, every retry would read the whole file to
        // verify it.
        if links.peer(self.target.id).is_down() {
            return Err(InstallError::PeerDown);
        }

        let reader = match self.snapshots.open_verified(&snapshot.snapshot.name).await {
            Ok(reader) => reader,
            Err(error) => {
                links.request_snapshot().await;
                return Err(error.into());
            }
        };
        snapshot_stream::send(&links.dialer, &self.target, vote, snapshot.meta, reader).await
    }

    /// Opens a log stream, after waiting up to [`DOWN_WAIT_MAX`] for the RPC connection to the
    /// peer.
    async fn dial(&self) -> Result<FrameStream, CallError> {
        let mut link = self.control.link();
        let up = link.wait_until(|link| matches!(link, Link::Up(_)));
        if timeout(DOWN_WAIT_MAX, up).await.is_err() {
            let why = "no RPC connection to the peer".into();
            return Err(CallError::Unreachable { why });
        }

        let opened = self.links.dialer.stream(&self.target, wire::APPEND).await;
        let mut failures = self.links.stream_failures.lock();
        match &opened {
            Ok(_) => failures.remove(&self.target.id),
            Err(why) => failures.insert(self.target.id, why.clone()),
        };
        opened
    }

    /// Sends the requests from `input` over `stream`, and yields the replies in request order.
    fn replies<'s, S>(&'s mut self, stream: FrameStream, input: S) -> BoxStream<'s, AppendReply>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        let pipeline = Pipeline {
            pacer: Pacer::new(
                self.log_end.clone(),
                self.links.commit_interest(self.target.id),
            ),
            input: Some(input),
            stream: Some(stream),
            in_flight: 0,
            reply_by: clock::now(),
            reply_timeout: &mut self.reply_timeout,
            links: &self.links,
            to: self.target.id,
            idle: self.idle.get_mut(),
        };
        stream::unfold(pipeline, Pipeline::next).boxed()
    }
}

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = Snapshot;

    /// Sends a heartbeat. Log entries are sent by `stream_append` instead.
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> AppendReply {
        let reply: StreamAppendResult<Types> = self.call(wire::HEARTBEAT, request, option).await?;
        Ok(reply.map_err(Into::into))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendReply>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        if self.purpose == PeerPurpose::Control {
            return stream_append_sequential(self, input, option);
        }
        Box::pin(async move {
            let stream = match self.idle.get_mut().take() {
                Some(stream) => stream,
                None => self.dial().await.map_err(rpc_error)?,
            };
            Ok(self.replies(stream, input))
        })
    }

    /// The backoff that openraft applies after a failure. For a log stream, the backoff is short,
    /// because `dial` already waits for the peer. openraft applies no backoff to heartbeats.
    fn backoff(&self) -> Option<Backoff> {
        let delay = match self.purpose {
            PeerPurpose::Log => LOG_BACKOFF,
            PeerPurpose::Control => SNAPSHOT_BACKOFF,
        };
        Some(Backoff::new(std::iter::repeat(delay)))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.call(wire::VOTE, request, option).await
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        self.call(wire::TRANSFER, request, option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::alias::SnapshotOf<Types, Snapshot>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let sent = self.send_snapshot(vote, snapshot);
        tokio::select! {
            biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = sent => sent.map_err(|error| {
                StreamingError::Unreachable(Unreachable::from_string(error))
            }),
        }
    }
}

/// Converts an RPC error for openraft, which backs off after `Unreachable` and retries immediately
/// after `Network`.
fn rpc_error(error: CallError) -> RPCError<Types> {
    match error {
        CallError::Unreachable { .. }
        | CallError::NotListening
        | CallError::Rejected(_)
        | CallError::Lost { .. } => RPCError::Unreachable(Unreachable::from_string(error)),
        CallError::TimedOut | CallError::TooLong { .. } | CallError::Remote(_) => {
            RPCError::Network(NetworkError::from_string(error))
        }
    }
}

/// An open log stream.
struct Pipeline<'s, S> {
    /// The requests from openraft, or `None` once that stream is exhausted.
    input: Option<S>,
    pacer: Pacer,
    /// The connection to the peer, or `None` after an error.
    stream: Option<FrameStream>,
    in_flight: usize,
    /// The deadline for the next reply while a request is in flight. The stream is closed if the
    /// deadline passes.
    reply_by: Instant,
    reply_timeout: &'s mut ReplyTimeout,
    links: &'s Links,
    to: NodeId,
    /// Where the stream is stored for reuse once the input is exhausted and all replies have
    /// arrived.
    idle: &'s mut Option<FrameStream>,
}

impl<S: Stream<Item = AppendEntriesRequest<Types>> + Unpin> Pipeline<'_, S> {
    /// Sends requests until a reply arrives or the stream fails, and returns that result. Returns
    /// `None` when the stream is finished.
    async fn next(mut self) -> Option<(AppendReply, Self)> {
        let mut stream = self.stream.take()?;
        loop {
            if self.input.is_none() && self.in_flight == 0 {
                *self.idle = Some(stream);
                return None;
            }

            let can_send = self.in_flight < IN_FLIGHT_MAX;
            let FrameStream { sender, receiver } = &mut stream;
            tokio::select! {
                biased;
                frame = receive(receiver, (self.in_flight > 0).then_some(self.reply_by)) => {
                    let is_late = self.in_flight > 0 && clock::now() >= self.reply_by;
                    if is_late && frame.is_err() && self.links.is_up(self.to) {
                        self.reply_timeout.grow();
                    }
                    let appended = frame.and_then(|frame| decode_reply(&frame));
                    self.in_flight = self.in_flight.saturating_sub(1);
                    self.reply_by = clock::now() + self.reply_timeout.length();
                    // Keep the stream only after a success. After a rejection, the peer closes the
                    // stream and ignores the requests that are still in flight.
                    if matches!(appended, Ok(Ok(_))) {
                        self.stream = Some(stream);
                    }
                    return Some((appended, self));
                }
                Some(request) = next_request(&mut self.input, &mut self.pacer),
                    if can_send && self.input.is_some() =>
                {
                    let Some(request) = request else {
                        self.input = None;
                        continue;
                    };
                    let first = request.entries.first().map(|entry| entry.index());
                    let first_sendable = self.links.first_sendable.load(Ordering::Relaxed);
                    if first.is_some_and(|first| first < first_sendable) {
                        let why = "the member is too far behind and needs a snapshot";
                        return Some((Err(unreachable_error(why)), self));
                    }
                    self.pacer.sent(&request);
                    let frame = Frame::new(wire::APPEND, wire::encode(&request));
                    if let Err(error) = sender.send(frame).await {
                        return Some((Err(unreachable_error(error)), self));
                    }
                    if self.in_flight == 0 {
                        self.reply_by = clock::now() + self.reply_timeout.length();
                    }
                    self.in_flight += 1;
                }
            }
        }
    }
}

/// Returns openraft's next request, after any delay that [`Pacer`] imposes.
///
/// The outer `Option` is `None` if `input` was already known to be exhausted, which disables the
/// caller's `select!` branch. `Some(None)` means that this call has reached the end of `input`.
async fn next_request<S: Stream + Unpin>(
    input: &mut Option<S>,
    pacer: &mut Pacer,
) -> Option<Option<S::Item>> {
    let input = input.as_mut()?;
    pacer.ready().await;
    Some(input.next().await)
}

/// Receives the next reply frame, and fails if `reply_by` passes first or the stream is closed.
async fn receive(
    receiver: &mut FrameReceiver,
    reply_by: Option<Instant>,
) -> Result<Frame, RPCError<Types>> {
    let received = receiver.receive();
    let received = match reply_by {
        Some(deadline) => timeout_at(deadline, received)
            .await
            .map_err(|_| unreachable_error("no reply on the replication stream"))?,
        None => received.await,
    };
    received
        .map_err(unreachable_error)?
        .ok_or_else(|| unreachable_error("the peer closed the replication stream"))
}

fn decode_reply(frame: &Frame) -> AppendReply {
    let reply: StreamAppendResult<Types> =
        wire::decode(&frame.body).map_err(NetworkError::from_string)?;
    Ok(reply.map_err(Into::into))
}

fn unreachable_error(why: impl ToString) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::from_string(why))
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::super::pace::tests::request;
    use super::*;
    use crate::network::{Dialer, Duplex, Identity, Memory, PeerLimits};
    use crate::storage::disk::FaultDisk;
    use crate::storage::snapshots::Snapshots;

    fn links() -> Arc<Links> {
        let identity = Arc::new(Identity::new("test", 1, 7));
        let dialer = Dialer::new(Arc::new(Memory::new()), identity, PeerLimits::default());
        Links::new(1, dialer)
    }

    /// Sends requests to a member that never replies, and returns the time until the stream is
    /// closed.
    async fn closed_after(
        requests: impl Stream<Item = AppendEntriesRequest<Types>> + Send + 'static,
        links: &Links,
        reply_timeout: &mut ReplyTimeout,
    ) -> Duration {
        let (near, _silent) = tokio::io::duplex(1 << 20);
        let limits = PeerLimits::default();
        let (_grow, log_end) = watch::channel(0);
        let pipeline = Pipeline {
            input: Some(requests.boxed()),
            pacer: Pacer::new(log_end, Arc::default()),
            stream: Some(FrameStream::new(
                Duplex::split(near),
                &limits,
                limits.body_bytes_max,
            )),
            in_flight: 0,
            reply_by: clock::now(),
            reply_timeout,
            links,
            to: 2,
            idle: &mut None,
        };
        let started = Instant::now();
        let (appended, _) = pipeline.next().await.unwrap();
        assert!(appended.is_err());
        started.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn stream_without_replies_is_closed_although_requests_are_sent() {
        let requests = stream::unfold((), |()| async {
            sleep(REPLY_TIMEOUT / 2).await;
            Some((request(0..0), ()))
        });
        let closed_after = closed_after(requests, &links(), &mut ReplyTimeout::default()).await;
        assert!(closed_after < 2 * REPLY_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn member_that_is_alive_gets_more_time_for_a_while() {
        let links = links();
        let mut reply_timeout = ReplyTimeout::default();
        let mut waited = async || {
            let requests = stream::iter([request(0..1)]).chain(stream::pending());
            closed_after(requests, &links, &mut reply_timeout)
                .await
                .as_secs()
        };
        assert_eq!([waited().await, waited().await], [3, 3]);
        let now = clock::instant();
        links.health.record_pong(2, wire::Pong::default(), now);
        assert_eq!([waited().await, waited().await, waited().await], [3, 6, 12]);
        sleep(TIMEOUT_RESET_AFTER).await;
        assert_eq!(waited().await, 3);
    }

    #[tokio::test(start_paused = true)]
    async fn stream_to_a_member_that_lags_too_far_is_closed_at_once() {
        for (first_sendable, is_at_once) in [(4, false), (5, true)] {
            let links = links();
            let reply_timeout = &mut ReplyTimeout::default();
            links
                .first_sendable
                .store(first_sendable, Ordering::Relaxed);
            let requests = stream::iter([request(4..6)]).chain(stream::pending());
            let waited = closed_after(requests, &links, reply_timeout).await;
            assert_eq!(waited < REPLY_TIMEOUT, is_at_once);
        }
    }

    #[tokio::test]
    async fn rejected_snapshot_is_not_sent_again_at_once() {
        let (_grow, log_end) = watch::channel(0);
        let links = links();
        let files = Snapshots::open(Arc::new(FaultDisk::new()), "snapshots".as_ref()).unwrap();
        let snapshots = Arc::new(SnapshotStore::open(files).unwrap());
        let mut peers = Peers {
            links,
            snapshots,
            log_end,
        };
        let peer = peers.new_snapshot_client(2, &Member::default()).await;
        let delay = peer.backoff().unwrap().next().unwrap();
        assert!(delay >= Duration::from_secs(1), "{delay:?}");
    }
}
