//! RPC connections to the other members, which are opened on first use. Also answers queries about
//! the current membership and about which members are reachable.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use lockring_core::{MajorityClock, NodeId};
use openraft::LogIdOptionExt;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::OwnedSemaphorePermit;

use super::admission::DataLossDetector;
use super::health::{Health, PeerState};
use super::majority_clock::{self, WallClockSample};
use super::pace::CommitInterest;
use super::undecodable::Undecodable;
use crate::consensus::log::applier::Raft;
use crate::consensus::raft::{Member, Membership, check_majority};
use crate::consensus::status::Role;
use crate::consensus::wire;
use crate::network::{
    AcknowledgedPositions, Acknowledgements, CallError, Calls, Dialer, Link, Position, Rejection,
    Target, Welcome,
};
use crate::planted::{self, Plant};
use crate::watch::WaitUntil;

/// How long to wait for a member's reply to a query.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Gives the dialer access to openraft's view of the members. Empty until openraft has started.
#[derive(Default)]
struct Members(OnceLock<Raft>);

impl std::fmt::Debug for Members {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Members")
    }
}

impl Acknowledgements for Members {
    /// Returns the match index of each member: the log position that the member has acknowledged.
    /// Only the leader has this information.
    fn acknowledged(&self) -> AcknowledgedPositions {
        // Report nothing while the injected bug `CorruptSuffixCut` is active. Otherwise, the
        // handshake would detect the lost entries, and would hide the bug from the checkers that
        // are supposed to find it.
        if planted::is(Plant::CorruptSuffixCut) {
            return AcknowledgedPositions::default();
        }

        let Some(raft) = self.0.get() else {
            return AcknowledgedPositions::default();
        };
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let mut acknowledged = AcknowledgedPositions {
            term: metrics.current_term,
            ..AcknowledgedPositions::default()
        };
        for (id, last) in metrics.replication.iter().flatten() {
            if let Some(last) = last {
                let position = Position {
                    term: last.leader_id.term,
                    log_end: last.index + 1,
                };
                acknowledged.positions.insert(*id, position);
            }
        }
        acknowledged
    }
}

/// This node's RPC connections to the other members, and its knowledge of their state.
pub(crate) struct Links {
    pub(crate) id: NodeId,
    pub(crate) dialer: Dialer,
    members: Arc<Members>,
    /// The connections, by member and channel ([`wire::CONTROL`] or [`wire::WORK`]).
    open: Mutex<BTreeMap<(NodeId, u8), (Target, Calls)>>,
    commit_interest: Mutex<BTreeMap<NodeId, Arc<CommitInterest>>>,
    /// The peer addresses from the `members` setting in the configuration; see `members/trust.rs`.
    pub(crate) configured_peers: Mutex<BTreeMap<NodeId, String>>,
    pub(crate) data_loss: DataLossDetector,
    pub(crate) health: Health,
    pub(crate) undecodable: Undecodable,
    /// For each member whose last log stream could not be opened, the reason.
    pub(crate) stream_failures: Mutex<BTreeMap<NodeId, CallError>>,
    /// The index of the oldest log entry that may still be replicated. A member that needs earlier
    /// entries receives a snapshot instead; see `compaction.rs`.
    pub(crate) first_sendable: AtomicU64,
    /// See [`Replica::set_request_handler`](crate::consensus::Replica::set_request_handler).
    pub(crate) request_handler: OnceLock<RequestHandler>,
}

/// Handles a [`wire::OTHER`] request, and returns the response.
pub(crate) type RequestHandler = Box<dyn Fn(&[u8]) -> Vec<u8> + Send + Sync>;

impl std::fmt::Debug for Links {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Links of node {}", self.id)
    }
}

impl Links {
    pub(crate) fn new(id: NodeId, dialer: Dialer) -> Arc<Self> {
        let members = Arc::<Members>::default();
        Arc::new(Self {
            id,
            dialer: dialer.with_acknowledgements(Arc::clone(&members) as Arc<dyn Acknowledgements>),
            members,
            open: Mutex::default(),
            commit_interest: Mutex::default(),
            configured_peers: Mutex::default(),
            data_loss: DataLossDetector::new(),
            health: Health::default(),
            stream_failures: Mutex::default(),
            first_sendable: AtomicU64::new(0),
            undecodable: Undecodable::default(),
            request_handler: OnceLock::new(),
        })
    }

    pub(crate) fn set_raft(&self, raft: Raft) {
        let set = self.members.0.set(raft);
        assert!(set.is_ok(), "openraft is started once");
    }

    /// Asks openraft to take a snapshot.
    pub(crate) async fn request_snapshot(&self) {
        if let Some(raft) = self.members.0.get() {
            // The trigger fails only if the replica has stopped, which `on_fatal` reports.
            let _ = raft.trigger().snapshot().await;
        }
    }

    /// The log positions that the members have acknowledged to this node.
    pub(crate) fn acknowledged(&self) -> AcknowledgedPositions {
        self.members.acknowledged()
    }

    /// Asks the other members whether this node's data has lost entries or predates a recovery, and
    /// returns the rejection if so. Members that do not respond to the handshake are skipped.
    pub(crate) async fn find_data_rejection(&self) -> Option<Rejection> {
        let mut rejections =
            self.handshake_with_all()
                .await
                .into_iter()
                .filter_map(|(_, result)| match result {
                    Err(CallError::Rejected(rejection)) => Some(rejection),
                    _ => None,
                });
        let id = self.id;
        rejections.find(|rejection| match rejection {
            Rejection::LostData(node) | Rejection::Recovered(node) => *node == id,
            _ => false,
        })
    }

    /// Returns the rejection if a member has rejected one of this node's connections because the
    /// member belongs to a later generation of the cluster, which a recovery or restore created.
    pub(crate) fn find_outdated_rejection(&self) -> Option<Rejection> {
        let outdated = Rejection::Recovered(self.id);
        let is_outdated = |calls: &Calls| match &*calls.link().borrow() {
            Link::Down { why, .. } => *why == CallError::Rejected(outdated.clone()),
            Link::Opening | Link::Up(_) => false,
        };
        let open = self.open.lock();
        let is_rejected = open.values().any(|(_, calls)| is_outdated(calls));
        is_rejected.then_some(outdated)
    }

    /// Performs a handshake with each of the other members, concurrently.
    pub(crate) async fn handshake_with_all(&self) -> Vec<(NodeId, Result<Welcome, CallError>)> {
        let Some(membership) = self.membership() else {
            return Vec::new();
        };
        let replies = membership
            .membership()
            .nodes()
            .filter(|(id, _)| **id != self.id)
            .map(async |(id, member)| (*id, self.dialer.handshake(&target(*id, member)).await));
        join_all(replies).await
    }

    /// The latest membership, committed or not. `None` until openraft has started.
    pub(crate) fn membership(&self) -> Option<Arc<Membership>> {
        let metrics = self.members.0.get()?.server_metrics();
        let membership = Arc::clone(&metrics.borrow_watched().membership_config);
        Some(membership)
    }

    /// The wall-clock time according to a majority of the voters, at the time of `own`, which is a
    /// reading of this node's clock.
    pub(crate) fn majority_clock(&self, own: WallClockSample) -> Option<MajorityClock> {
        let membership = self.membership()?;
        let voter_sets = membership.membership().get_joint_config();
        majority_clock::read(voter_sets, |id| self.wall_clock(id, own), own.received)
    }

    /// The latest reading of a member's wall clock, which is `own` for this node.
    pub(crate) fn wall_clock(&self, id: NodeId, own: WallClockSample) -> Option<WallClockSample> {
        if id == self.id {
            Some(own)
        } else {
            self.health.wall_clock(id)
        }
    }

    /// The latest membership that this node knows to be committed.
    pub(crate) fn committed_membership(&self) -> Option<Arc<Membership>> {
        let metrics = self.members.0.get()?.server_metrics();
        let membership = Arc::clone(&metrics.borrow_watched().committed_membership_config);
        Some(membership)
    }

    /// Whether a majority of the voters is up.
    pub(crate) fn has_majority(&self) -> bool {
        self.membership()
            .is_some_and(|members| check_majority(&members, None, |id| self.is_up(id)).is_ok())
    }

    /// Asks all other voters of the latest membership concurrently. Returns `true` as soon as a
    /// majority agrees. This node counts towards the majority only if it is a voter (§4.2.2).
    pub(crate) async fn majority_agrees<F>(&self, agrees: impl Fn(NodeId) -> F) -> bool
    where
        F: Future<Output = bool>,
    {
        let membership = self.membership().unwrap_or_default();
        let others = membership.voter_ids().filter(|id| *id != self.id);
        let mut replies: FuturesUnordered<_> = others
            .map(|id| agrees(id).map(move |has_agreed| has_agreed.then_some(id)))
            .collect();

        let mut agreed = vec![self.id];
        while check_majority(&membership, None, |id| agreed.contains(&id)).is_err() {
            match replies.next().await {
                Some(Some(id)) => agreed.push(id),
                Some(None) => {}
                None => return false,
            }
        }
        true
    }

    /// Returns the record of node `id` in this node's latest membership, if the node is listed
    /// there.
    pub(crate) fn member(&self, id: NodeId) -> Option<Member> {
        self.membership()?.membership().get_node(&id).cloned()
    }

    /// Whether the latest membership lists this node with the incarnation of its current data
    /// directory.
    ///
    /// Comparing node IDs is not sufficient. A node that replaces a member with a lost disk first
    /// receives a snapshot and older entries, whose memberships list its predecessor under the same
    /// ID. If the predecessor was the only voter at the time, this node would consider itself a
    /// majority.
    pub(crate) fn is_member(&self) -> bool {
        self.member(self.id)
            .is_some_and(|member| member.incarnation == self.dialer.identity().incarnation)
    }

    /// Returns the RPC connection to a member on `channel`, and opens it if necessary. An existing
    /// connection is replaced if the member's address or incarnation has changed.
    pub(crate) fn calls(&self, id: NodeId, member: &Member, channel: u8) -> Calls {
        let target = target(id, member);
        let mut open = self.open.lock();
        if let Some((known, calls)) = open.get(&(id, channel))
            && *known == target
        {
            return calls.clone();
        }
        let calls = self.dialer.calls(target.clone(), channel);
        open.insert((id, channel), (target, calls.clone()));
        calls
    }

    /// Closes the connections to nodes that are no longer members.
    pub(crate) fn close_removed(&self) {
        if let Some(membership) = self.membership() {
            let members = membership.membership();
            let mut open = self.open.lock();
            open.retain(|(id, _), _| members.get_node(id).is_some());
            let mut commit_interest = self.commit_interest.lock();
            commit_interest.retain(|id, _| members.get_node(id).is_some());
        }
    }

    /// Makes the connections to node `id` skip their reconnect backoff. Called when that node has
    /// connected to this node, which suggests that it is reachable again.
    pub(crate) fn hint_reachable(&self, id: NodeId) {
        for ((peer, _), (_, calls)) in self.open.lock().iter() {
            if *peer == id {
                calls.hint_reachable();
            }
        }
    }

    /// Returns the state that tracks whether a member needs to learn of commits without delay.
    pub(crate) fn commit_interest(&self, id: NodeId) -> Arc<CommitInterest> {
        Arc::clone(self.commit_interest.lock().entry(id).or_default())
    }

    /// Returns the [`wire::WORK`] connection to a member, which carries all RPCs that are not
    /// latency-sensitive.
    fn work(&self, id: NodeId) -> Option<Calls> {
        let member = self.member(id)?;
        Some(self.calls(id, &member, wire::WORK))
    }

    /// Sends an RPC to a member and returns the response. The timeout is `within` plus the link
    /// margin. `kind` is one of the RPC kinds in [`wire`].
    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        id: NodeId,
        kind: u8,
        request: &impl Serialize,
        within: Duration,
    ) -> Result<T, CallError> {
        let within = within + self.health.link_margin();
        self.call_with_permit(id, kind, request, within, None).await
    }

    /// Like [`Self::call`], but does not add the link margin, and holds `permit` while the RPC is
    /// in flight; see [`Calls::call_with_permit`].
    pub(crate) async fn call_with_permit<T: DeserializeOwned>(
        &self,
        id: NodeId,
        kind: u8,
        request: &impl Serialize,
        within: Duration,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<T, CallError> {
        let calls = self
            .work(id)
            .ok_or(CallError::Rejected(Rejection::NotAMember(id)))?;
        let body = wire::encode(request);
        let reply = calls.call_with_permit(kind, body, within, permit).await?;
        self.decode_reply(id, kind, &reply)
    }

    fn decode_reply<T: DeserializeOwned>(
        &self,
        id: NodeId,
        kind: u8,
        reply: &[u8],
    ) -> Result<T, CallError> {
        let decoded = self.undecodable.decode(id, kind, reply);
        decoded.map_err(|error| CallError::Remote(error.to_string()))
    }

    /// Returns this node's record in the latest membership that this node or any reachable member
    /// has.
    ///
    /// Returns `None` if this node is not a member, or has been replaced by a node with a different
    /// data directory.
    pub(crate) async fn own_member_in_latest(&self) -> Option<Member> {
        let own = self.membership()?;
        let replies = self.fetch_memberships(&own, self.id).await;
        // With TLS, the members reject a removed node instead of sending their membership. However,
        // a member with a stale membership also rejects a node that was added later. A rejection
        // therefore proves a removal only if it is based on a committed membership that is newer
        // than every membership that this node has seen.
        let absent_at = replies
            .iter()
            .filter_map(|reply| match reply {
                Err(CallError::Rejected(Rejection::UnknownNode { absent_at, .. })) => *absent_at,
                _ => None,
            })
            .max();
        let latest = latest_membership(own, replies);
        if absent_at > latest.log_id().index() {
            return None;
        }

        let member = latest.membership().get_node(&self.id)?;
        let incarnation = self.dialer.identity().incarnation;
        // The latest membership may list this node's ID with a different incarnation (data
        // directory). If this node has been a member itself, that record belongs to a node that has
        // replaced it. Otherwise, the record belongs to the old member, which this node has yet to
        // replace.
        let was_replaced = member.incarnation != incarnation && self.is_member();
        (!was_replaced).then(|| member.clone())
    }

    /// Asks all members other than `except` for their membership, and returns the latest one if it
    /// is newer than this node's.
    pub(crate) async fn newer_membership(&self, except: NodeId) -> Option<Arc<Membership>> {
        let own = self.membership()?;
        let replies = self.fetch_memberships(&own, except).await;
        let latest = latest_membership(Arc::clone(&own), replies);
        (latest.log_id() > own.log_id()).then_some(latest)
    }

    async fn fetch_memberships(&self, own: &Membership, except: NodeId) -> Vec<MembershipReply> {
        let replies = own
            .membership()
            .nodes()
            .filter(|(id, _)| ![self.id, except].contains(id))
            .map(|(id, member)| self.fetch_membership(*id, member));
        join_all(replies).await
    }

    async fn fetch_membership(&self, id: NodeId, member: &Member) -> MembershipReply {
        match self.call(id, wire::MEMBERSHIP, &(), REPLY_TIMEOUT).await {
            // The member has a different incarnation of this node in its membership, and only that
            // membership can show which incarnation is newer. Fetch it over the control connection,
            // on which the member accepts any incarnation.
            Err(CallError::Rejected(Rejection::WrongIncarnation { id: rejected, .. }))
                if rejected == self.id =>
            {
                let within = REPLY_TIMEOUT + self.health.link_margin();
                let control = self.calls(id, member, wire::CONTROL);
                let reply = control
                    .call(wire::MEMBERSHIP, wire::encode(&()), within)
                    .await?;
                self.decode_reply(id, wire::MEMBERSHIP, &reply)
            }
            reply => reply,
        }
    }

    /// Returns the [`wire::CONTROL`] connection to a member. If the connection is down, triggers an
    /// immediate reconnect.
    pub(crate) fn control(&self, id: NodeId) -> Option<Calls> {
        let calls = self.calls(id, &self.member(id)?, wire::CONTROL);
        if matches!(*calls.link().borrow(), Link::Down { .. }) {
            calls.hint_reachable();
        }
        Some(calls)
    }

    /// Waits until a refused connection shows that the member's process has exited.
    pub(crate) async fn wait_for_exit(&self, id: NodeId) {
        let has_exited =
            |link: &Link| matches!(link, Link::Down { why, .. } if *why == CallError::NotListening);
        if let Some(calls) = self.control(id)
            && calls.link().wait_until(has_exited).await.is_ok()
        {
            return;
        }
        // The connection was closed because the member was removed or its address has changed. This
        // node can no longer detect the exit, so never return.
        std::future::pending().await
    }

    /// If the RPC connection to a member on `channel` is down, returns why and since when.
    pub(crate) fn failure(&self, id: NodeId, channel: u8) -> Option<(CallError, Instant)> {
        let link = self.open.lock().get(&(id, channel))?.1.link();
        match &*link.borrow() {
            Link::Down { why, since } => Some((why.clone(), *since)),
            Link::Opening | Link::Up(_) => None,
        }
    }

    /// Returns the state of another member. All liveness checks go through this method.
    pub(crate) fn peer(&self, id: NodeId) -> PeerState {
        match (self.failure(id, wire::CONTROL), self.health.recent_pong(id)) {
            (Some((why, since)), _) => PeerState::Down { why, since },
            (None, Some(pong)) => PeerState::Up(pong),
            (None, None) => PeerState::Unresponsive,
        }
    }

    /// Whether `id` is this node, or a member that is [up](PeerState::Up).
    pub(crate) fn is_up(&self, id: NodeId) -> bool {
        id == self.id || self.peer(id).pong().is_some()
    }

    /// The IDs of the voters in the latest membership.
    pub(crate) fn voters(&self) -> Vec<NodeId> {
        self.membership().map_or_else(Vec::new, |membership| {
            membership.membership().voter_ids().collect()
        })
    }
}

impl Role {
    /// Whether this node is the leader, has applied an entry of its term, and reaches a majority of
    /// the voters. Without a majority, openraft still reports a leader, but that leader cannot
    /// commit anything.
    pub(in crate::consensus) fn leads_majority(&self, links: &Links) -> bool {
        self.has_applied_own_term && links.has_majority()
    }
}

/// A member's reply to [`wire::MEMBERSHIP`].
type MembershipReply = Result<Option<Arc<Membership>>, CallError>;

/// Returns the most recent of `own` and the memberships in `replies`. Failed and empty replies are
/// skipped.
fn latest_membership(own: Arc<Membership>, replies: Vec<MembershipReply>) -> Arc<Membership> {
    replies
        .into_iter()
        .flatten()
        .flatten()
        .filter(|other| other.log_id() > own.log_id())
        .max_by_key(|other| *other.log_id())
        .unwrap_or(own)
}

/// Returns the dial target for a member. The target includes the member's incarnation, so the
/// handshake fails if the peer has a different data directory.
pub(crate) fn target(id: NodeId, member: &Member) -> Target {
    let mut incarnation = Some(member.incarnation);
    if planted::is(Plant::ForgetfulVoter) {
        incarnation = None;
    }

    Target {
        id,
        address: member.peer.clone(),
        incarnation,
    }
}
