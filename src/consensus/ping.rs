//! Pings all other members at each tick. Each answers how it is.
//!
//! **Why not openraft's heartbeats?** A follower answers those only when its disk has caught up,
//! and the next one waits for that answer. So they take a slow disk or a long link for a failure.
//! A ping touches no disk and does not wait for earlier ones, so its rate is the same under all
//! conditions.
//!
//! Only answers count. A leader to which this node cannot connect is of no use to its clients.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use lockring_core::NodeId;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{MissedTickBehavior, interval};

use super::replica::Parts;
use super::wire::{self, Pong};
use crate::clock;

/// A connection on which nothing arrives for this long, and for the election timeout, is replaced.
const ANSWER_WITHIN: Duration = Duration::from_millis(700);

impl Parts {
    /// Runs until the replica stops.
    pub(super) async fn ping_members(self: Arc<Self>) {
        let mut timer = interval(self.settings.tick());
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (health, mut pings) = (&self.links.health, FuturesUnordered::new());
        loop {
            tokio::select! {
                biased;
                Some(()) = pings.next() => continue,
                _ = timer.tick() => {}
            }
            let membership = self.links.membership().unwrap_or_default();
            health.advance(&membership, self.wal.recent_syncs());
            let (own, mut is_heartbeat_needed) = (self.pong(), false);
            for (id, _) in membership.nodes().filter(|(id, _)| **id != self.id) {
                pings.push(self.measure(*id));
                is_heartbeat_needed |= health.of(*id).is_some_and(|other| {
                    other.term != own.term || other.applied_end < own.applied_end
                });
            }
            // It tells a member of the leader and of commits, or the leader of a later term.
            if is_heartbeat_needed && self.led_term().is_some() {
                // If openraft has stopped, so does this task.
                let _ = self.raft.trigger().heartbeat().await;
            }
        }
    }

    async fn measure(&self, id: NodeId) {
        let sent = clock::instant();
        if let Some(answer) = self.ping(id).await {
            (self.links.health).answered(id, answer, sent, self.stored_term());
        }
    }

    /// Pings a member, and returns its answer.
    pub(super) async fn ping(&self, id: NodeId) -> Option<Pong> {
        let calls = self.links.calls(id, &self.links.member(id)?, wire::CONTROL);
        let election = Duration::from_millis(self.settings.election_ms);
        let within = ANSWER_WITHIN + election + self.links.health.link_slack();
        let answer = calls.call(wire::PING, wire::encode(&()), within).await;
        wire::decode(&answer.ok()?).ok()
    }

    /// What this node says about itself.
    pub(super) fn pong(&self) -> Pong {
        let (term, has_majority) = (self.stored_term(), self.links.has_majority());
        Pong {
            term,
            leads: self.led_term() == Some(term)
                && self.links.resigned_term.load(Relaxed) < term
                && has_majority,
            applied_end: self.applied.progress.borrow().next_index,
            can_lead: self.is_current() && has_majority,
            reaches_caller: true,
            priority: self.settings.leader_priority,
            sync: self.links.health.own_sync(),
        }
    }

    /// The term of the vote on the disk of this node.
    pub(super) fn stored_term(&self) -> u64 {
        self.links.dialer.identity().position.lock().term
    }

    /// The term in which openraft takes this node for the leader, with or without a majority.
    pub(super) fn led_term(&self) -> Option<u64> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        // The metrics stay as they are when openraft stops.
        let is_running = self.role.has_changed().is_ok();
        (is_running && metrics.state == ServerState::Leader).then_some(metrics.vote.leader_id.term)
    }
}
