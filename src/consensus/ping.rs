//! Pings every other member once per tick. Each member responds with its status, a [`Pong`]. The
//! responses and the local state form the [`View`] on which `leadership` bases its decisions.
//!
//! **Why not openraft's heartbeats?** Only the leader sends heartbeats, whereas every node needs to
//! know the health and latency of every other node. openraft also keeps only one heartbeat in
//! flight per follower, and the follower handles it in its Raft task, which blocks while a vote or
//! a truncation is being fsynced. Pings overlap and are handled outside that task, so their rate
//! depends on neither the round-trip time nor the disk.
//!
//! Only a response shows that a member is up; an incoming ping does not. A node that cannot connect
//! to the leader cannot serve its clients, even if the leader can connect to that node.

use std::mem::discriminant;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use lockring_core::{NodeId, level};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{LogIdOptionExt, ServerState};

use super::leadership::{Action, Event, View};
use super::raft::Membership;
use super::replica::ReplicaInner;
use super::wire::{self, Pong};
use crate::{clock, random};

/// The base timeout of a ping. The full timeout is `PING_TIMEOUT + election_ms + link margin`. If
/// nothing arrives on the connection within that time, the connection is replaced.
const PING_TIMEOUT: Duration = Duration::from_millis(700);
/// The upper limit of [`View::jitter`].
const JITTER_TICKS_MAX: u64 = 2;

impl ReplicaInner {
    /// Starts the next tick, and returns the RPCs to send in it.
    pub(super) fn start_tick(&self) -> Vec<BoxFuture<'_, Option<Event>>> {
        let membership = self.links.membership().unwrap_or_default();
        self.wal.resample_slow_sync();
        self.links
            .health
            .advance(&membership, self.wal.recent_syncs());

        let others = || {
            membership
                .nodes()
                .map(|(id, _)| *id)
                .filter(|id| *id != self.id)
        };
        let mut calls: Vec<_> = others()
            .map(|id| self.ping_and_record(id).boxed())
            .collect();

        // Pings detect failures, so heartbeats are sent only on demand: when a member has yet to
        // learn the leader or the commit index, or when it reports a higher term.
        let own = self.pong();
        let needs_heartbeat =
            |other: Pong| other.term != own.term || other.applied_end < own.applied_end;
        if self.is_elected()
            && others()
                .filter_map(|id| self.links.peer(id).pong())
                .any(needs_heartbeat)
        {
            calls.push(Box::pin(async {
                // An error means that openraft has stopped. The replica is then stopping too, so
                // there is nothing to handle.
                let _ = self.raft.trigger().heartbeat().await;
                None
            }));
        }
        calls
    }

    /// Pings a member, and records its response and the round-trip time.
    async fn ping_and_record(&self, id: NodeId) -> Option<Event> {
        let sent = clock::instant();
        let mut pong = self.ping(id).await?;
        // Pings use the control connection, but forwarded commands use the work connection. While
        // the work connection is down, this node cannot use the member as its leader, so it
        // disregards the member's claim.
        if self.links.failure(id, wire::WORK).is_some() {
            pong.claims_leadership = false;
        }
        self.links.health.record_pong(id, pong, sent);
        Some(Event::PongReceived(id, pong))
    }

    /// Pings a member, and returns its response.
    pub(super) async fn ping(&self, id: NodeId) -> Option<Pong> {
        let calls = self.links.calls(id, &self.links.member(id)?, wire::CONTROL);
        let election = Duration::from_millis(self.settings.election_ms);
        let within = PING_TIMEOUT + election + self.links.health.link_margin();
        let reply = calls
            .call(wire::PING, wire::encode(&level::latest()), within)
            .await
            .ok()?;
        self.links.undecodable.decode(id, wire::PING, &reply).ok()
    }

    /// The status that this node reports in response to a ping.
    pub(super) fn pong(&self) -> Pong {
        let term = self.stored_term();
        let has_majority = self.links.has_majority();
        let applied_end = self.applied.progress.borrow().next_index;
        Pong {
            term,
            claims_leadership: has_majority
                && self.is_elected()
                && self.leadership.lock().is_leading(),
            log_end: self.log_store.last().next_index(),
            applied_end,
            can_lead: self.is_current() && has_majority,
            // The handler in `serve.rs` overwrites these two fields, because only it knows the
            // caller.
            reaches_caller: true,
            wall_ms: None,
            priority: self.settings.leader_priority,
            sync: self.links.health.own_sync(),
        }
    }

    /// The term of this node's persisted vote.
    pub(super) fn stored_term(&self) -> u64 {
        self.links.dialer.identity().position.lock().term
    }

    /// Whether this node has won the election for the highest term that it knows of. The node may
    /// not have committed an entry yet, may have lost its majority, or may be transferring
    /// leadership.
    pub(super) fn is_elected(&self) -> bool {
        let term = self.log_store.term();
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        // The metrics are stale after openraft has stopped, and while it persists a later vote.
        let are_current = self.role.has_changed().is_ok() && metrics.vote.leader_id.term == term;
        are_current && metrics.state == ServerState::Leader
    }

    /// Whether this node may become a candidate.
    ///
    /// **The incarnation check is required for safety.** A node that replaces a member with the
    /// same ID replays old memberships that list its predecessor as a voter. openraft compares only
    /// IDs, so it would count this node's vote as the predecessor's (§3.8).
    ///
    /// A removed voter may campaign until its removal is committed, because it may be the only node
    /// that has the entry. The removed voter's own vote then does not count (§4.2.2).
    fn may_campaign(&self) -> bool {
        let incarnation = self.links.dialer.identity().incarnation;
        let votes_in = |members: &Membership| {
            let own = members.membership().get_node(&self.id);
            // The incarnation must match as well as the ID, as in `Links::is_member`.
            own.is_some_and(|own| own.incarnation == incarnation)
                && members.voter_ids().any(|id| id == self.id)
        };
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        votes_in(&metrics.membership_config) || votes_in(&metrics.committed_membership_config)
    }

    /// Collects the current input for the `leadership` state machine.
    pub(super) fn view(&self) -> View {
        let links = &self.links;
        let members = links.membership().unwrap_or_default();
        let others = members
            .nodes()
            .map(|(id, _)| *id)
            .filter(|id| *id != self.id);
        let matched = links.acknowledged().positions.into_iter();
        let other_voters: Vec<_> = members.voter_ids().filter(|id| *id != self.id).collect();
        let round_trip = |id: &NodeId| Some((*id, links.health.round_trip(*id)?.median));
        let reaches_quorum = self.role.borrow().reaches_quorum;

        View {
            id: self.id,
            tick: links.health.tick(),
            tick_length: self.settings.tick(),
            jitter: random::between(0, JITTER_TICKS_MAX),
            timeout_margin: links.health.timeout_margin(),
            term: self.log_store.term(),
            is_elected: self.is_elected(),
            may_campaign: self.may_campaign(),
            has_majority: links.has_majority(),
            reaches_quorum,
            contact_limit: self.settings.contact_limit(),
            last_log_id: self.log_store.last(),
            snapshot_bytes: self.snapshots.received_bytes.load(Relaxed),
            own: self.pong(),
            round_trips: other_voters.iter().filter_map(round_trip).collect(),
            other_voters,
            peers: others.map(|id| (id, links.peer(id))).collect(),
            matched_ends: matched.map(|(id, at)| (id, at.log_end)).collect(),
        }
    }

    /// Feeds an event to the `leadership` state machine, and returns the resulting action.
    pub(super) fn decide(&self, event: Event) -> Option<Action> {
        let view = self.view();
        let mut machine = self.leadership.lock();
        let before = machine.state();
        let action = machine.step(event, &view);
        let View { id, tick, term, .. } = view;
        let state = machine.state();
        if discriminant(&state) != discriminant(&before) {
            tracing::debug!(id, tick, term, ?state, ?event, "leadership");
        }
        action
    }
}
