//! Decides when this node becomes a candidate. openraft runs the election itself.
//!
//! openraft has timers for this, but they are fixed when it starts. Short ones give no leader on
//! slow disks, because each election is replaced by the next before its votes are stored. Long
//! ones make every failover slow. So `raft::config` turns them off, and these rules apply:
//!
//! 1. **The leader is lost** if it has been silent for [`SILENT_TICKS`], or if its process has
//!    ended. Then its machine closes its connections and refuses new ones within milliseconds.
//! 2. **A majority must agree** before the term rises. This is Raft's pre-vote. A voter agrees if
//!    it has lost the leader as well, and its log is not ahead. Of two nodes that ask at the same
//!    time, only the one with the higher [`Rank`] goes on, so that votes are rarely split.
//! 3. **An election gets the time that it needs**: the slack of `health`, which also counts a sync
//!    that has not finished yet. Meanwhile, those who know of it begin no other.
//!
//! **Safety does not depend on these rules.** They only protect a leader from needless elections.
//! Reads do not rely on that: the leader confirms each of them with a majority, see `barrier`.

use std::cmp::Reverse;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use lockring_core::NodeId;

use super::health::SILENT_TICKS;
use super::raft::LogId;
use super::replica::{Ballot, Candidacy, Parts};
use super::wire::{self, PreVote};
use crate::random;

/// A voter loses the leader this much earlier than a node that asks it, because their ticks do not
/// begin at the same time.
const VOTER_TICKS_EARLIER: u64 = 2;

/// How long a voter may take for its answer to a pre-vote.
const ANSWER_WITHIN: Duration = Duration::from_millis(200);

/// The end of the log, the priority, and a lower id.
type Rank = (Option<LogId>, u8, Reverse<NodeId>);

impl PreVote {
    const fn rank(&self, id: NodeId) -> Rank {
        (self.last_log_id, self.priority, Reverse(id))
    }
}

impl Parts {
    /// Runs until the replica stops.
    pub(super) async fn replace_leaders(self: Arc<Self>) {
        let mut ticks = self.links.health.ticks();
        loop {
            let leader_ends = async {
                match self.heard_leader(SILENT_TICKS) {
                    Some(leader) => self.links.end_of(leader).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                biased;
                _ = ticks.changed() => {}
                () = leader_ends => {}
            }
            self.close_elections();
            if self.is_due() && self.majority_agrees().await {
                let (slack_ms, term) = (self.links.health.slack().as_millis(), self.stored_term());
                tracing::info!(slack_ms, "there is no leader, starting an election");
                self.expect_election(self.id, term + 1);
                let pre_vote = false;
                // If openraft has stopped, so does this task.
                let _ = self.raft.trigger().elect(pre_vote).await;
            }
        }
    }

    /// Notes that an election begins.
    pub(super) fn expect_election(&self, candidate: NodeId, term: u64) {
        // The random part separates the candidates of an election that fails.
        let tick = self.links.health.tick() + random::between(0, 2);
        let mut ballot = self.ballot.lock();
        ballot.is_asking = false;
        ballot.election = Some(Candidacy {
            candidate,
            term,
            tick,
            is_over: false,
        });
    }

    /// Notes which elections are over. Otherwise they would count again if the slack grows, if the
    /// candidate restarts, or if this node has won and is deposed later.
    fn close_elections(&self) {
        let led_term = self.led_term();
        let ballot = &mut *self.ballot.lock();
        for election in ballot.election.iter_mut().chain(&mut ballot.yielded) {
            election.is_over = led_term >= Some(election.term) || !self.is_running(*election, 0);
        }
    }

    /// Whether this node should ask for a pre-vote.
    fn is_due(&self) -> bool {
        let voters = self.links.voters();
        if !self.links.is_member() || !voters.contains(&self.id) || self.led_term().is_some() {
            return false;
        }
        let ballot = self.ballot.lock();
        let is_new = self.links.health.tick() < SILENT_TICKS && voters.len() > 1;
        let has_yielded = ballot.yielded.is_some_and(|it| self.is_running(it, 0));
        !is_new && !has_yielded && self.has_no_leader(&ballot, 0) && self.links.has_majority()
    }

    /// Whether there is neither a leader nor an election, if judged `earlier` by so many ticks.
    fn has_no_leader(&self, ballot: &Ballot, earlier: u64) -> bool {
        let election = ballot.election;
        self.heard_leader(SILENT_TICKS - earlier).is_none()
            && !election.is_some_and(|it| self.is_running(it, earlier))
    }

    /// The leader, if its process runs and this node has heard from it within so many ticks.
    fn heard_leader(&self, ticks: u64) -> Option<NodeId> {
        let leader = self.links.health.leader()?;
        let is_recent = self.links.health.tick() < leader.tick + ticks;
        (is_recent && !self.links.has_ended(leader.id)).then_some(leader.id)
    }

    /// Whether an election can still succeed.
    fn is_running(&self, election: Candidacy, earlier: u64) -> bool {
        let health = &self.links.health;
        let slack = health.slack().div_duration_f64(self.settings.tick()) as u64;
        !election.is_over
            && health.tick() + earlier < election.tick + SILENT_TICKS + slack
            && health.leader().is_none_or(|it| it.term < election.term)
            && !self.links.has_ended(election.candidate)
    }

    async fn majority_agrees(&self) -> bool {
        {
            let mut ballot = self.ballot.lock();
            (ballot.is_asking, ballot.yielded) = (true, None);
        }
        let own = self.pre_vote();
        let is_enough = self.links.majority_says(|id| self.agrees(id, own)).await;
        let is_asking = std::mem::take(&mut self.ballot.lock().is_asking);
        is_enough && is_asking && self.is_due()
    }

    async fn agrees(&self, voter: NodeId, own: PreVote) -> bool {
        let health = &self.links.health;
        let round_trip = health.round_trip(voter).filter(|_| health.is_alive(voter));
        let (Some(round_trip), Some(calls)) = (round_trip, self.links.control(voter)) else {
            return false;
        };
        let within = ANSWER_WITHIN + round_trip.max;
        let answer = calls.call(wire::PRE_VOTE, wire::encode(&own), within).await;
        answer.is_ok_and(|answer| wire::decode(&answer) == Ok(true))
    }

    fn pre_vote(&self) -> PreVote {
        PreVote {
            term: self.stored_term() + 1,
            last_log_id: self.journal.last(),
            priority: self.settings.leader_priority,
        }
    }

    /// Whether this node agrees that another one becomes a candidate.
    pub(super) async fn answer_pre_vote(&self, candidate: NodeId, asked: PreVote) -> bool {
        if let Some(leader) = self.heard_leader(SILENT_TICKS - VOTER_TICKS_EARLIER) {
            self.links.notice_end(leader).await;
        }
        let (own, leads) = (self.pre_vote(), self.pong().leads);
        let mut ballot = self.ballot.lock();
        let agrees = !leads
            && self.has_no_leader(&ballot, VOTER_TICKS_EARLIER)
            && asked.last_log_id >= own.last_log_id
            && !(ballot.is_asking && own.rank(self.id) > asked.rank(candidate));
        if agrees {
            ballot.is_asking = false;
            // Only once until this node has asked again, or has heard of a later leader. Otherwise
            // a node that never gets a majority could keep this one from asking.
            let led = self.links.health.leader().map_or(0, |leader| leader.term);
            if ballot.yielded.is_none_or(|earlier| earlier.term <= led) {
                ballot.yielded = Some(Candidacy {
                    candidate,
                    term: asked.term,
                    tick: self.links.health.tick(),
                    is_over: false,
                });
            }
        }
        agrees
    }
}
