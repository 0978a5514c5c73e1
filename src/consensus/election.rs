//! Drives the `leadership` state machine: feeds it timer ticks and network events, and executes the
//! actions that it returns. All decisions are made in `leadership`.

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

/// How long a voter may take to respond to a pre-vote, in addition to the round-trip time.
const PRE_VOTE_TIMEOUT: Duration = Duration::from_millis(200);

/// How long a voter may take to detect that the leader's process has exited.
const EXIT_DETECTION_TIMEOUT: Duration = Duration::from_millis(60);

impl ReplicaInner {
    /// Drives the `leadership` state machine until the replica stops.
    pub(super) async fn run_leadership(self: Arc<Self>) {
        let mut timer = interval(self.settings.tick());
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut role = self.role.clone();
        // Pings and actions run concurrently in `work`, so that a slow operation cannot delay a
        // tick.
        let mut work = FuturesUnordered::new();

        loop {
            let leader = self.leadership.lock().leader();
            let leader_exits = async {
                match leader {
                    Some(leader) => self.links.wait_for_exit(leader).await,
                    None => pending().await,
                }
            };
            let event = tokio::select! {
                biased;
                () = leader_exits => Some(Event::Changed),
                Ok(()) = role.changed() => Some(Event::Changed),
                Some(event) = work.next() => event,
                _ = timer.tick() => {
                    work.extend(self.start_tick());
                    Some(Event::Tick)
                }
            };

            if let Some(event) = event
                && let Some(action) = self.decide(event)
            {
                work.push(self.execute(action).boxed());
            }
        }
    }

    /// Executes an action. Returns the result as an event if the state machine needs to know it.
    async fn execute(&self, action: Action) -> Option<Event> {
        match action {
            Action::RequestPreVote { round, pre_vote } => {
                let grants = |id| self.request_pre_vote(id, pre_vote);
                let has_majority = self.links.majority_agrees(grants).await;
                return Some(Event::PreVoteFinished {
                    round,
                    has_majority,
                });
            }
            Action::Campaign(terms) => {
                let margin_ms = self.links.health.timeout_margin().as_millis();
                let with_openraft_pre_vote = false;
                tracing::info!(margin_ms, "no leader, starting an election");
                // Each trigger increments the term by one, so skipping terms takes multiple
                // triggers.
                for _ in 0..terms {
                    // An error means that openraft has stopped. The replica is then stopping too,
                    // so there is nothing to handle.
                    let _ = self.raft.trigger().elect(with_openraft_pre_vote).await;
                }
            }
            Action::ReportStuckLeader(leader) => {
                tracing::warn!(
                    leader,
                    "leader is reachable, but commits are not arriving within the timeout"
                );
            }
            Action::TransferLeadership(to) => {
                // Skip the transfer while another change is in progress. The state machine
                // reconsiders the transfer at the next tick.
                let _permit = self.change_permit.try_acquire().ok()?;
                tracing::info!(
                    to,
                    "transferring leadership to a node with a higher priority"
                );
                if let Err(error) = self.transfer(Some(to)).await {
                    tracing::warn!(%error, "cannot transfer leadership");
                    return Some(Event::TransferFailed(to));
                }
            }
            // This action is only returned to `handle_pre_vote`, which handles it itself.
            Action::GrantPreVote => {}
        }
        None
    }

    /// Requests a pre-vote from `voter`, and returns whether the voter has granted it.
    async fn request_pre_vote(&self, voter: NodeId, pre_vote: PreVote) -> bool {
        let links = &self.links;
        let round_trip = links
            .health
            .round_trip(voter)
            .filter(|_| links.is_up(voter));
        let (Some(round_trip), Some(calls)) = (round_trip, links.control(voter)) else {
            return false;
        };
        let within = PRE_VOTE_TIMEOUT + round_trip.max;
        let reply = calls
            .call(wire::PRE_VOTE, wire::encode(&pre_vote), within)
            .await;
        reply.is_ok_and(|reply| links.undecodable.decode(voter, wire::PRE_VOTE, &reply) == Ok(true))
    }

    /// Handles another node's pre-vote request, and returns whether this node grants it.
    pub(super) async fn handle_pre_vote(&self, candidate: NodeId, request: PreVote) -> bool {
        let grants = || {
            self.decide(Event::PreVoteRequested(candidate, request)) == Some(Action::GrantPreVote)
        };
        if grants() {
            return true;
        }
        let Some(leader) = self.leadership.lock().leader() else {
            return false;
        };
        // The pre-candidate may have detected the leader's exit slightly earlier than this node.
        // Wait briefly for the exit and decide again, instead of failing the pre-vote.
        let _ = timeout(EXIT_DETECTION_TIMEOUT, self.links.wait_for_exit(leader)).await;
        grants()
    }
}
