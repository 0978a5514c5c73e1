//! Connects the state machine of `leadership` to this node: gives it events, and carries out its
//! actions. Nothing is decided here.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use lockring_core::NodeId;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::leadership::{Action, Event};
use super::replica::ReplicaInner;
use super::wire::{self, PreVote};

/// How long a voter may take for its answer to a pre-vote.
const ANSWER_WITHIN: Duration = Duration::from_millis(200);

/// How long a voter may take to notice that the process of the leader has ended.
const NOTICED_WITHIN: Duration = Duration::from_millis(60);

impl ReplicaInner {
    /// Runs until the replica stops.
    pub(super) async fn run_leadership(self: Arc<Self>) {
        let mut timer = interval(self.settings.tick());
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // All that can take time runs in `work`, so that nothing delays a tick.
        let mut role = self.role.clone();
        let mut work = FuturesUnordered::new();
        loop {
            let leader = self.leadership.lock().leader();
            let leader_ends = async {
                match leader {
                    Some(leader) => self.links.end_of(leader).await,
                    None => pending().await,
                }
            };
            let event = tokio::select! {
                biased;
                () = leader_ends => Some(Event::Changed),
                Ok(()) = role.changed() => Some(Event::Changed),
                Some(event) = work.next() => event,
                _ = timer.tick() => {
                    work.extend(self.begin_tick());
                    Some(Event::Tick)
                }
            };
            if let Some(action) = event.and_then(|event| self.decide(event)) {
                work.push(self.carry_out(action).boxed());
            }
        }
    }

    async fn carry_out(&self, action: Action) -> Option<Event> {
        match action {
            Action::Ask { round, pre_vote } => {
                let agrees = |id| self.agrees(id, pre_vote);
                let has_majority = self.links.majority_says(agrees).await;
                return Some(Event::Answered {
                    round,
                    has_majority,
                });
            }
            Action::Campaign(terms) => {
                let margin_ms = self.links.health.timeout_margin().as_millis();
                let pre_vote = false;
                tracing::info!(margin_ms, "there is no leader, starting an election");
                for _ in 0..terms {
                    // If openraft has stopped, so does this task.
                    let _ = self.raft.trigger().elect(pre_vote).await;
                }
            }
            Action::GiveUp(leader) => {
                tracing::warn!(
                    leader,
                    "the leader answers, but this node gets no commits in time"
                );
            }
            Action::HandOver(to) => {
                let _permit = self.change_permit.try_acquire().ok()?;
                tracing::info!(
                    to,
                    "transferring leadership to a node with a higher priority"
                );
                let error = self.transfer(Some(to)).await.err()?;
                tracing::warn!(%error, "cannot transfer leadership");
                return Some(Event::HandOverFailed(to));
            }
            // Only `answer_pre_vote` gets this.
            Action::Agree => {}
        }
        None
    }

    async fn agrees(&self, voter: NodeId, own: PreVote) -> bool {
        let links = &self.links;
        let round_trip = links
            .health
            .round_trip(voter)
            .filter(|_| links.is_up(voter));
        let (Some(round_trip), Some(calls)) = (round_trip, links.control(voter)) else {
            return false;
        };
        let within = ANSWER_WITHIN + round_trip.max;
        let answer = calls.call(wire::PRE_VOTE, wire::encode(&own), within).await;
        answer.is_ok_and(|answer| wire::decode(&answer) == Ok(true))
    }

    /// Whether this node agrees that another one becomes a candidate.
    pub(super) async fn answer_pre_vote(&self, candidate: NodeId, asked: PreVote) -> bool {
        let agrees = || self.decide(Event::Asked(candidate, asked)) == Some(Action::Agree);
        if agrees() {
            return true;
        }
        let Some(leader) = self.leadership.lock().leader() else {
            return false;
        };
        let _ = timeout(NOTICED_WITHIN, self.links.end_of(leader)).await;
        agrees()
    }
}
