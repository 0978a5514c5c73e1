//! Handles the RPCs and streams that other nodes send to this node, and admits their connections.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use lockring_core::{NodeId, level};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, StreamAppendResult, TransferLeaderRequest, VoteRequest,
};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::batching::queue::Scheduling;
use super::leadership::{Event, Leadership};
use super::net::admission;
use super::net::{snapshot_stream, validate};
use super::raft::{InvalidRequest, Runtime, Types};
use super::replica::ReplicaInner;
use super::wire::{self, DecodeError};
use crate::network::{
    AcknowledgedPositions, Certificate, ConnectedPeer, Frame, FrameReceiver, FrameStream, Hello,
    PeerHandler, Rejection, Trust,
};
use crate::storage::wal::Wal;
use crate::{random, trace};

/// How long the leader waits for a forwarded command to commit, in addition to the timeout margin.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a paused log stream checks whether it can resume.
const RESUME_CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// Why this node cannot serve the request of a peer.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error(transparent)]
    Invalid(#[from] InvalidRequest),
    #[error("unknown RPC type: {0}")]
    UnknownKind(u8),
    #[error("this node is not ready to handle requests yet")]
    NoHandler,
}

impl ReplicaInner {
    /// Handles a leader's stream of AppendEntries requests. The stream is closed after the first
    /// rejection, because the requests pipelined behind the rejected one are invalid too.
    async fn serve_log_stream(&self, stream: FrameStream) {
        let (mut sender, receiver) = stream.split();
        // openraft reads the requests in a separate task. When this function returns, the guard
        // cancels `ended`, which closes the request stream and so stops that task.
        let ended = CancellationToken::new();
        let _cancel_on_return = ended.clone().drop_guard();

        // Close the stream if the term of a request is too far ahead for a correct peer.
        let role = self.role.clone();
        let has_acceptable_term = move |request: &AppendEntriesRequest<Types>| {
            std::future::ready(role.borrow().check_term(&request.vote).is_ok())
        };
        let leadership = Arc::clone(&self.leadership);
        let requests = read_requests(receiver, self.wal.clone(), leadership)
            .take_while(has_acceptable_term)
            .take_until(ended.cancelled_owned());

        let replies = async { self.raft.stream_append(requests) };
        let replies = Runtime::scope(random::draw(), replies).await;
        // Fused, because the outer loop polls the stream again after the inner loop has seen its
        // end.
        let mut replies = std::pin::pin!(replies.fuse());
        while let Some(Ok(reply)) = replies.next().await {
            let mut is_last = reply.is_err();
            if sender.feed(reply_frame(reply)).await.is_err() {
                return;
            }

            // Send all replies that are already available with a single flush.
            while !is_last && let Some(Some(Ok(reply))) = replies.next().now_or_never() {
                is_last = reply.is_err();
                if sender.feed(reply_frame(reply)).await.is_err() {
                    return;
                }
            }

            if sender.flush().await.is_err() || is_last {
                return;
            }
        }
    }

    /// Commits a command that a follower has forwarded.
    async fn commit_forwarded(
        &self,
        from: ConnectedPeer,
        body: &[u8],
    ) -> Result<Bytes, RequestError> {
        // The leader normally delays messages that only update a follower's commit index (see
        // `net/pace.rs`). Suspend that delay for this follower, because the follower responds to
        // its client only after it has applied the command itself.
        self.links.commit_interest(from.id).expedite_all_commits();
        // This deadline is an upper bound. The RPC is also cancelled at the follower's own
        // deadline, which may be earlier.
        let deadline = self.deadline(COMMIT_TIMEOUT);

        let proposal: wire::Proposal<'_> = wire::decode(body)?;
        let span = tracing::trace_span!(target: "trace", "commit", from = from.id);
        trace::continue_from(&span, proposal.trace);

        let command = proposal.command.into_owned();
        let scheduling = Scheduling::of(proposal.token_id, &command, &self.applied.machine);
        let result = self
            .batcher
            .commit(scheduling, command, deadline)
            .instrument(span)
            .await;
        Ok(wire::encode(&result))
    }

    /// Handles every kind of RPC except [`wire::PROPOSE`].
    async fn dispatch_non_proposal(
        &self,
        from: ConnectedPeer,
        kind: u8,
        body: Bytes,
    ) -> Result<Bytes, RequestError> {
        match kind {
            wire::PING => {
                let level = wire::decode(&body).unwrap_or(0).min(level::latest());
                Ok(wire::encode(&wire::Pong {
                    reaches_caller: self.links.is_up(from.id),
                    wall_ms: (level >= level::MAJORITY_CLOCK).then(|| self.applied.clock.wall_ms()),
                    ..self.pong()
                }))
            }
            wire::PRE_VOTE => {
                let granted = self.handle_pre_vote(from.id, wire::decode(&body)?).await;
                Ok(wire::encode(&granted))
            }
            wire::VOTE => self.handle_vote(from.id, wire::decode(&body)?).await,
            wire::HEARTBEAT => {
                let request: AppendEntriesRequest<Types> = wire::decode(&body)?;
                self.role.borrow().check_term(&request.vote)?;
                validate::append_entries(&request)?;
                let appended = self.raft.append_entries(request).await;
                Ok(encode_reply(appended.map(to_wire_reply)))
            }
            wire::TRANSFER => {
                let request: TransferLeaderRequest<Types> = wire::decode(&body)?;
                self.role.borrow().check_term(request.from_leader())?;
                // The target of the transfer campaigns in the term after the leader's.
                let term = request.from_leader().leader_id.term + 1;
                let candidate = *request.to_node_id();
                self.decide(Event::Election { candidate, term });
                Ok(encode_reply(
                    self.raft.handle_transfer_leader(request).await,
                ))
            }
            wire::READ_INDEX => {
                let has_applied_own_term = self.role.borrow().has_applied_own_term;
                // A removed node may be up to date, but must not conclude that it can serve
                // clients: it receives no further entries.
                let index = if has_applied_own_term && self.links.member(from.id).is_some() {
                    self.read_index().await
                } else {
                    None
                };
                // The follower can serve its read only after it has applied the read index. Send
                // it the next commit index update without the usual delay (see `net/pace.rs`).
                self.links.commit_interest(from.id).expedite_next_commit();
                Ok(wire::encode(&index))
            }
            wire::CHANGE => Ok(wire::encode(
                &self.change_as_leader(wire::decode(&body)?).await,
            )),
            wire::LEAVE => {
                // A deposed leader cannot remove this node.
                if self.role.borrow().leader == Some(from.id) {
                    self.leave().await;
                }
                Ok(wire::encode(&()))
            }
            wire::INIT => {
                let new_cluster = wire::decode(&body)?;
                Ok(wire::encode(&self.init_for(from, &new_cluster).await))
            }
            wire::IS_NEW => {
                let checked = self.check_new(from.id, wire::decode(&body)?).await;
                Ok(wire::encode(&checked))
            }
            wire::REPORT => Ok(wire::encode(&self.report())),
            wire::MEMBERSHIP => Ok(wire::encode(&self.links.membership())),
            wire::CHECKSUM => Ok(wire::encode(&self.checksum_at(wire::decode(&body)?))),
            wire::OTHER => self.run_request_handler(&body),
            unknown => Err(RequestError::UnknownKind(unknown)),
        }
    }

    /// Handles a vote request from the candidate `from`.
    async fn handle_vote(
        &self,
        from: NodeId,
        mut request: VoteRequest<Types>,
    ) -> Result<Bytes, RequestError> {
        self.role.borrow().check_term(&request.vote)?;
        // Reporting an election makes this node postpone its own campaign until the result is
        // known. Report it only if the candidate's log is recent enough for this node's vote, so
        // that a candidate with an older log cannot delay this node.
        if request.last_log_id >= self.log_store.last() {
            let candidate = from;
            let term = request.vote.leader_id.term;
            self.decide(Event::Election { candidate, term });
        }
        self.override_leader_lease(&mut request).await;
        Ok(encode_reply(self.raft.vote(request).await))
    }

    /// Makes openraft consider a vote request even if openraft's leader lease has not expired.
    ///
    /// openraft rejects candidates while it has recently heard from a leader, unless that leader
    /// has started a leadership transfer (Raft dissertation, §4.2.3). The lease is as long as
    /// openraft's election timeout, which `raft::config` sets to minutes. Our pre-vote protects the
    /// leader from disruption instead, so every request is marked as part of such a transfer.
    ///
    /// The term and log checks of the vote still apply. Only lease reads (§6.4.1) would become
    /// unsafe, and we do not use them.
    async fn override_leader_lease(&self, request: &mut VoteRequest<Types>) {
        let own_vote = self.raft.with_raft_state(|state| *state.vote_ref()).await;
        request.leadership_transfer_from = own_vote.ok();
    }

    /// Passes a [`wire::OTHER`] request to the handler that a higher layer has registered.
    fn run_request_handler(&self, body: &[u8]) -> Result<Bytes, RequestError> {
        let request: Vec<u8> = wire::decode(body)?;
        let handler = self
            .links
            .request_handler
            .get()
            .ok_or(RequestError::NoHandler)?;
        Ok(wire::encode(&handler(&request)))
    }
}

/// Converts a reply to the type that is sent over the network. The conversion drops openraft's
/// conflict hint, so the leader finds the last common entry by binary search.
fn to_wire_reply(reply: AppendResult<Types>) -> StreamAppendResult<Types> {
    reply.map_err(Into::into)
}

fn reply_frame(reply: AppendResult<Types>) -> Frame {
    Frame::new(wire::APPEND, wire::encode(&to_wire_reply(reply)))
}

/// Yields the requests that arrive on a log stream, until the stream is closed or a request is
/// invalid.
///
/// The stream applies backpressure while the WAL queue has a backlog, because appending to a full
/// queue would block this thread.
///
/// The stream also pauses while this node helps to replace a *distant* leader: one whose round-trip
/// time is so high that reads through it time out. New entries could otherwise keep this node's log
/// ahead of every candidate's log, and this node would never grant its vote; see
/// [`Leadership::defers_entries`].
///
/// To Raft, both pauses are ordinary message delays.
fn read_requests(
    receiver: FrameReceiver,
    wal: Wal,
    leadership: Arc<Mutex<Leadership>>,
) -> impl futures_util::Stream<Item = AppendEntriesRequest<Types>> {
    let state = (receiver, wal, leadership);
    stream::unfold(state, |(mut receiver, wal, leadership)| async move {
        let frame = receiver.receive().await.ok()??;
        let request = match decode_request(&frame) {
            Ok(request) => request,
            Err(why) => {
                tracing::error!(%why, "received an invalid request on a peer's replication stream");
                return None;
            }
        };
        let term = request.vote.leader_id.term;
        while !wal.has_room() || leadership.lock().defers_entries(term) {
            sleep(RESUME_CHECK_INTERVAL).await;
        }
        Some((request, (receiver, wal, leadership)))
    })
}

fn decode_request(frame: &Frame) -> Result<AppendEntriesRequest<Types>, RequestError> {
    let request: AppendEntriesRequest<Types> = wire::decode(&frame.body)?;
    validate::append_entries(&request)?;
    Ok(request)
}

/// Encodes a reply. Errors are sent as text, because the caller does not distinguish them.
fn encode_reply<T: Serialize, E: ToString>(result: Result<T, E>) -> Bytes {
    wire::encode(&result.map_err(|error| error.to_string()))
}

impl PeerHandler for ReplicaInner {
    async fn check_certificate(
        &self,
        hello: &Hello,
        certificate: &Certificate,
    ) -> Result<Trust, Rejection> {
        // Check the cluster incarnation first. A peer with data from before a recovery must be told
        // about the recovery, so that it stops. That peer is no longer a member, so the certificate
        // check below would reject it with a different reason.
        admission::check_cluster_incarnation(
            hello,
            self.links.dialer.identity(),
            &self.links.data_loss,
        )?;
        self.trust(hello, certificate).await
    }

    async fn trust_revoked(&self, hello: &Hello, certificate: &Certificate) {
        self.watch_provisional_peer(hello, certificate).await;
    }

    fn acknowledged(&self) -> AcknowledgedPositions {
        self.links.acknowledged()
    }

    fn admit(&self, hello: &Hello, acknowledged: &AcknowledgedPositions) -> Result<(), Rejection> {
        admission::check_cluster_incarnation(
            hello,
            self.links.dialer.identity(),
            &self.links.data_loss,
        )?;
        let member = self.links.member(hello.from);
        admission::check(hello, member.as_ref())?;
        // The acknowledgements belong to the member's data directory, so they say nothing about a
        // node with a different incarnation.
        if member.is_some_and(|member| member.incarnation == hello.from_incarnation) {
            acknowledged.check(hello.from, hello.position)?;
        }
        self.links.hint_reachable(hello.from);
        Ok(())
    }

    async fn call(&self, from: ConnectedPeer, kind: u8, body: Bytes) -> Result<Bytes, String> {
        let result = match kind {
            wire::PROPOSE => self.commit_forwarded(from, &body).await,
            // Boxed to keep this future small. Otherwise, the future of every forwarded command
            // would be as large as that of the largest RPC handler.
            _ => Box::pin(self.dispatch_non_proposal(from, kind, body)).await,
        };
        if let Err(error @ (RequestError::Decode(_) | RequestError::UnknownKind(_))) = &result {
            self.links.undecodable.report(from.id, kind, error);
        }
        result.map_err(|error| error.to_string())
    }

    async fn stream(&self, from: ConnectedPeer, stream: FrameStream) {
        match from.channel {
            wire::APPEND => self.serve_log_stream(stream).await,
            wire::SNAPSHOT => {
                let raft = &self.raft;
                let role = &self.role;
                let store = &self.snapshots;
                let received = snapshot_stream::receive(raft, role, store, stream).await;
                if let Err(why) = received {
                    tracing::warn!(peer = from.id, %why, "cannot receive a snapshot");
                }
            }
            unknown => tracing::warn!(peer = from.id, unknown, "unknown stream type"),
        }
    }
}
