//! Decides when this node asks for a pre-vote, agrees to one, becomes a candidate, gives up on a
//! leader, or transfers its leadership. It is a pure state machine: an [`Event`] and a [`View`] go
//! in, and an [`Action`] comes out. `election` connects it to the node, and `scripts/` has an
//! example of each rule.
//!
//! openraft has timers for elections, but they are fixed when it starts. Short ones give no leader
//! on slow disks, because each election is replaced by the next before its votes are stored. Long
//! ones make every failover slow. So `raft::config` turns them off, and these rules apply:
//!
//! 1. **The leader is lost** if it has been silent for [`SILENT_TICKS`], if its process has ended,
//!    or if its commits do not reach this node in time (see `progress`). Each follower judges that
//!    by itself.
//! 2. **A majority must agree** before the term rises. This is Raft's pre-vote. A voter agrees if
//!    it has lost the leader as well, its log is not ahead, and its disk works. Of two nodes that
//!    ask at the same time, only the one with the higher [`Rank`] goes on, so that votes are rarely
//!    split.
//! 3. **The election timeout adapts.** It includes the timeout margin, which also counts a sync
//!    that has not finished yet. Until it expires, the nodes that know of the election start no
//!    other.
//! 4. **Failed candidates and deposed leaders back off**, see [`backoff_ticks`]. Such a node is
//!    never excluded, because it may have the only complete log.
//!
//! **Safety does not depend on these rules.** They only protect a leader from needless elections.
//! Reads do not rely on that: the leader confirms each of them with a majority, see `barrier`.

mod view;
mod progress;
mod priority;

#[cfg(test)]
mod tests;

pub(crate) use view::View;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use lockring_core::NodeId;

use crate::consensus::net::health::SILENT_TICKS;
use crate::consensus::raft::LogId;
use crate::consensus::wire::{Pong, PreVote};
use priority::Priorities;
use progress::LeaderProgress;

/// A voter stops waiting this much earlier than a node that asks it, because their ticks do not
/// begin at the same time.
const VOTER_TICKS_EARLIER: u64 = 2;

/// The unit of [`backoff_ticks`]: enough time for another node to start a pre-vote, even if it has
/// lost the leader later.
const BACKOFF_STEP_TICKS: u64 = 4;
/// For how long the backoff applies after a node has lost an election or was deposed.
const FAILURE_TICKS: u64 = 600;

/// Each term that a candidate skips costs it a sync.
const SKIPPED_TERMS_MAX: u64 = 2;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum State {
    /// Has just started, and listens for a leader.
    #[default]
    Starting,
    /// Follows a leader, from which it last heard at the tick `since`.
    Following {
        leader: NodeId,
        since: u64,
    },
    /// Knows of neither a leader nor an election.
    Leaderless,
    /// Waits for the answers to its pre-vote.
    PreCandidate {
        round: u64,
    },
    /// Has agreed to the pre-vote of another node, and leaves the election to it.
    Yielding {
        candidate: NodeId,
        since: u64,
    },
    /// Waits for the result of an election, which may be its own.
    Electing {
        candidate: NodeId,
        term: u64,
        since: u64,
    },
    Leading,
    /// Has begun to transfer its leadership. openraft accepts no more writes in this term, even if
    /// that fails.
    Resigned,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Event {
    Tick,
    /// The view has changed in a way that must not wait for the next tick.
    Changed,
    /// A member has answered a ping.
    PongReceived(NodeId, Pong),
    /// A node asks for a pre-vote.
    PreVoteRequested(NodeId, PreVote),
    /// A pre-vote of this node has ended.
    PreVoteFinished {
        round: u64,
        has_majority: bool,
    },
    /// An election begins.
    Election {
        candidate: NodeId,
        term: u64,
    },
    /// This leader begins to transfer its leadership.
    Resign,
    /// The node of an [`Action::TransferLeadership`] has not taken over.
    TransferFailed(NodeId),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Send a pre-vote to the voters, and report the result as [`Event::PreVoteFinished`].
    RequestPreVote { round: u64, pre_vote: PreVote },
    /// Grant the pre-vote of an [`Event::PreVoteRequested`].
    GrantPreVote,
    /// Start an election, and increase the term by this number.
    Campaign(u64),
    /// Tell the operator that this leader is stuck.
    ReportStuckLeader(NodeId),
    /// Transfer leadership to this voter.
    TransferLeadership(NodeId),
}

#[derive(Debug, Default)]
pub(crate) struct Leadership {
    state: State,
    /// The last tick with a leader or an election.
    leaderless_since: u64,
    /// The nodes to which this one has yielded since then. Each gets one turn. Otherwise a node
    /// that never gets a majority could keep this one from asking.
    yielded_to: BTreeSet<NodeId>,
    /// How many pre-votes this node has started.
    rounds: u64,
    /// The earliest tick of the next pre-vote. It has jitter, because each pre-vote of a node with
    /// a higher rank cancels that of this node.
    retry_at: u64,
    last_attempt: Option<Attempt>,
    resigned_term: Option<u64>,
    progress: LeaderProgress,
    priorities: Priorities,
}

/// A term in which this node was a candidate or the leader.
#[derive(Clone, Copy, Debug)]
struct Attempt {
    term: u64,
    /// When it became a candidate, or its last tick as the leader.
    tick: u64,
}

impl Leadership {
    pub(crate) fn step(&mut self, event: Event, view: &View) -> Option<Action> {
        self.apply_view(view);

        let since = view.tick;
        match event {
            Event::Tick => return self.tick(view),
            Event::Changed => return self.start_pre_vote(view),
            Event::PreVoteRequested(candidate, request) => {
                return self.handle_pre_vote(candidate, request, view);
            }
            Event::PreVoteFinished {
                round,
                has_majority,
            } if self.state == (State::PreCandidate { round }) => {
                self.state = State::Leaderless;
                self.retry_at = view.tick + 1 + view.jitter;
                if !has_majority {
                    return None;
                }
                return Some(self.campaign(view));
            }
            Event::PongReceived(leader, pong) if self.can_follow(pong, view) => {
                self.state = State::Following { leader, since };
            }
            Event::Election { candidate, term } if term > view.term => {
                self.await_election(candidate, term, view);
            }
            Event::Resign => self.resigned_term = Some(view.term),
            Event::TransferFailed(to) => self.priorities.record_failure(to),
            Event::PreVoteFinished { .. } | Event::PongReceived(..) | Event::Election { .. } => {}
        }

        self.apply_view(view);
        None
    }

    /// The leader that this node follows.
    pub(crate) const fn leader(&self) -> Option<NodeId> {
        match self.state {
            State::Following { leader, .. } => Some(leader),
            _ => None,
        }
    }

    /// The leader that answers pings, but on which this node has given up.
    pub(crate) fn stuck_leader(&self, view: &View) -> Option<NodeId> {
        let (leader, pong) = view.claimed_leader()?;
        self.progress.is_stuck(pong.term, view).then_some(leader)
    }

    /// Whether the entries of this term's leader must wait. A distant leader goes on sending them,
    /// so the log of each candidate could be out of date when its request for a vote arrives.
    pub(crate) const fn defers_entries(&self, term: u64) -> bool {
        self.progress.is_challenged(term)
    }

    pub(crate) const fn state(&self) -> State {
        self.state
    }

    /// Whether this node was elected as of the last event, has not resigned, and does not await an
    /// election for a later term.
    pub(crate) fn is_leading(&self) -> bool {
        self.state == State::Leading
    }

    /// Makes the transitions that follow from the view alone.
    fn apply_view(&mut self, view: &View) {
        if matches!(
            self.state,
            State::Following { .. } | State::Electing { .. } | State::Leading
        ) {
            self.leaderless_since = view.tick;
            self.yielded_to.clear();
        }
        let is_waiting = self.is_waiting_at(view.tick, view);
        self.state = match self.state {
            State::Electing { term, .. } if is_waiting && term > view.term => self.state,
            _ if view.is_elected && self.resigned_term == Some(view.term) => State::Resigned,
            _ if view.is_elected => State::Leading,
            state if is_waiting => state,
            _ => State::Leaderless,
        };
    }

    /// Whether the current state still waits at this tick: it has not timed out, and the process of
    /// its leader or candidate has not ended.
    fn is_waiting_at(&self, tick: u64, view: &View) -> bool {
        let (node, since) = match self.state {
            State::Starting => return tick < SILENT_TICKS && !view.other_voters.is_empty(),
            State::PreCandidate { .. } => return true,
            State::Leaderless | State::Leading | State::Resigned => return false,
            State::Following { leader, since } => (leader, since),
            State::Yielding { candidate, since }
            | State::Electing {
                candidate, since, ..
            } => (candidate, since + view.election_margin()),
        };
        tick < since + SILENT_TICKS && !view.has_exited(node)
    }

    /// Whether the sender of this pong is a leader to follow.
    fn can_follow(&self, pong: Pong, view: &View) -> bool {
        let term_min = match self.state {
            State::Electing { term, .. } => term.max(view.term),
            _ => view.term,
        };
        pong.claims_leadership && pong.term >= term_min && !self.progress.is_stuck(pong.term, view)
    }

    fn tick(&mut self, view: &View) -> Option<Action> {
        self.priorities.tick(view);
        if self.is_leading() {
            self.last_attempt = Some(Attempt {
                term: view.term,
                tick: view.tick,
            });
            return self
                .priorities
                .preferred(view)
                .map(Action::TransferLeadership);
        }
        if let Some((leader, pong)) = view.claimed_leader() {
            self.progress.tick(leader, pong, view);
            if self.leader() == Some(leader) && self.progress.is_stuck(pong.term, view) {
                self.state = State::Leaderless;
                return Some(Action::ReportStuckLeader(leader));
            }
        }
        self.start_pre_vote(view)
    }

    fn start_pre_vote(&mut self, view: &View) -> Option<Action> {
        let pre_vote = self.pre_vote(view);
        let can_win = view.may_campaign && view.has_majority && view.can_vote_in_time();
        let is_due = view.tick >= self.retry_at && !self.must_back_off(pre_vote, view);
        if self.state != State::Leaderless || !can_win || !is_due {
            return None;
        }
        self.rounds += 1;
        let round = self.rounds;
        self.state = State::PreCandidate { round };
        Some(Action::RequestPreVote { round, pre_vote })
    }

    fn handle_pre_vote(
        &mut self,
        candidate: NodeId,
        request: PreVote,
        view: &View,
    ) -> Option<Action> {
        self.progress.note_pre_vote(view);
        let rejects = match self.state {
            State::Following { .. } | State::Electing { .. } => {
                self.is_waiting_at(view.tick + VOTER_TICKS_EARLIER, view)
            }
            State::Leading => view.has_majority,
            State::PreCandidate { .. } => {
                rank(view.id, self.pre_vote(view)) > rank(candidate, request)
            }
            State::Starting | State::Leaderless | State::Yielding { .. } | State::Resigned => false,
        };
        let would_vote = request.last_log_id >= view.last_log_id && view.can_vote_in_time();
        if rejects || !would_vote || self.must_back_off(request, view) {
            return None;
        }
        if !view.is_elected && !self.yielded_to.contains(&candidate) {
            self.yielded_to.insert(candidate);
            let since = view.tick;
            self.state = State::Yielding { candidate, since };
        } else if matches!(self.state, State::PreCandidate { .. }) {
            self.state = State::Leaderless;
        }
        Some(Action::GrantPreVote)
    }

    fn campaign(&mut self, view: &View) -> Action {
        // openraft does not adopt the term of a candidate with a shorter log. So the node with the
        // longest log could lag behind, and always choose a term in which the others have voted.
        let voter_terms = view
            .other_voters
            .iter()
            .filter_map(|id| Some(view.pong(*id)?.term));
        let highest = voter_terms.max().unwrap_or(0);
        let term = highest.clamp(view.term, view.term + SKIPPED_TERMS_MAX) + 1;
        self.last_attempt = Some(Attempt {
            term,
            tick: view.tick,
        });
        self.await_election(view.id, term, view);
        Action::Campaign(term - view.term)
    }

    const fn await_election(&mut self, candidate: NodeId, term: u64, view: &View) {
        let since = view.tick + view.jitter;
        self.state = State::Electing {
            candidate,
            term,
            since,
        };
    }

    fn pre_vote(&self, view: &View) -> PreVote {
        // Each recent attempt counts as a failure, unless this node has resigned. A leader cannot
        // know why it was deposed: it may have committed all its entries.
        let failure = self.last_attempt.filter(|attempt| {
            self.resigned_term != Some(attempt.term) && view.tick < attempt.tick + FAILURE_TICKS
        });
        PreVote {
            last_log_id: view.last_log_id,
            priority: view.own.priority,
            failed_term: failure.map(|attempt| attempt.term),
        }
    }

    /// The voters check this, too: the node that asks may have lost the leader long before them.
    fn must_back_off(&self, request: PreVote, view: &View) -> bool {
        view.tick < self.leaderless_since + backoff_ticks(request, view)
    }
}

/// For how many ticks a node that has failed must wait, so that others can become candidates first.
/// The backoff shrinks with each term after its failure. So if several voters have failed, they
/// take turns.
fn backoff_ticks(request: PreVote, view: &View) -> u64 {
    let Some(failed_term) = request.failed_term else {
        return 0;
    };
    let terms_ago = view.term.saturating_sub(failed_term);
    BACKOFF_STEP_TICKS * (view.other_voters.len() as u64).saturating_sub(terms_ago)
}

/// Breaks the tie between concurrent pre-votes: the more up-to-date log wins, then the higher
/// priority, then the lower id.
type Rank = (Option<LogId>, u8, Reverse<NodeId>);

const fn rank(id: NodeId, request: PreVote) -> Rank {
    (request.last_log_id, request.priority, Reverse(id))
}
