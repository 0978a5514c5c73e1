//! Decides when this node asks for a pre-vote, agrees to one, becomes a candidate, gives up on a
//! leader, or hands over. It is a pure state machine: an [`Event`] and a [`View`] go in, and an
//! [`Action`] comes out. `election` connects it to the node, and `scripts/` shows it at work.
//!
//! openraft has timers for elections, but they are fixed when it starts. Short ones give no leader
//! on slow disks, because each election is replaced by the next before its votes are stored. Long
//! ones make every failover slow. So `raft::config` turns them off, and these rules apply:
//!
//! 1. **The leader is lost** if it has been silent for [`SILENT_TICKS`], if its process has ended,
//!    or if this node makes no `progress` through it. Each follower judges that by itself.
//! 2. **A majority must agree** before the term rises. This is Raft's pre-vote. A voter agrees if
//!    it has lost the leader as well, its log is not ahead, and its disk works. Of two nodes that
//!    ask at the same time, only the one with the higher [`Rank`] goes on, so that votes are rarely
//!    split.
//! 3. **An election gets the time that it needs**: the timeout margin, which also counts a sync that has not
//!    finished yet. Meanwhile, those who know of it begin no other.
//! 4. **Who has failed lets the others go first**, see [`delay`]. It is never barred, because it
//!    may have the only complete log.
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
use progress::Progress;

/// A voter stops waiting this much earlier than a node that asks it, because their ticks do not
/// begin at the same time.
const VOTER_TICKS_EARLIER: u64 = 2;

/// The unit of a [`delay`]: time for another node to ask, even if it has lost the leader later.
const DELAY_TICKS: u64 = 4;
/// For how long a failure causes delays.
const FAILURE_TICKS: u64 = 600;

/// Each term that a candidate skips costs it a sync.
const SKIPPED_TERMS_MAX: u64 = 2;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum State {
    /// Has just started, and listens for a leader.
    #[default]
    Starting,
    /// Supports a leader, of which it last heard at the tick `since`.
    Following {
        leader: NodeId,
        since: u64,
    },
    /// Knows of neither a leader nor an election.
    Leaderless,
    /// Waits for the answers to its pre-vote.
    Asking {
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
    /// Has begun to hand over. openraft accepts no more writes in this term, even if that fails.
    Resigned,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Event {
    Tick,
    /// The view has changed in a way that must not wait for the next tick.
    Changed,
    /// A member has answered a ping.
    Heard(NodeId, Pong),
    /// A node asks for a pre-vote.
    Asked(NodeId, PreVote),
    /// A pre-vote of this node has ended.
    Answered {
        round: u64,
        has_majority: bool,
    },
    /// An election begins.
    Election {
        candidate: NodeId,
        term: u64,
    },
    /// This leader begins to hand over.
    Resign,
    /// The node of an [`Action::HandOver`] has not taken over.
    HandOverFailed(NodeId),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Ask the voters, and report the result as [`Event::Answered`].
    Ask { round: u64, pre_vote: PreVote },
    /// Say yes to the node that has asked.
    Agree,
    /// Begin an election, so many terms after the present one.
    Campaign(u64),
    /// Tell the operator that this leader is stuck.
    GiveUp(NodeId),
    /// Transfer leadership to this voter.
    HandOver(NodeId),
}

#[derive(Debug, Default)]
pub(crate) struct Leadership {
    state: State,
    /// The last tick with a leader or an election.
    occupied_at: u64,
    /// The nodes to which this one has yielded since then. Each gets one turn. Otherwise a node
    /// that never gets a majority could keep this one from asking.
    yielded_to: BTreeSet<NodeId>,
    /// The number of its own pre-votes.
    rounds: u64,
    /// The earliest tick of the next one. The pauses are random, because each pre-vote of a node
    /// with a higher rank ends that of this one.
    retry_at: u64,
    /// The last term in which it has led or tried to, and the last tick of that.
    attempt: Option<(u64, u64)>,
    resigned_term: Option<u64>,
    progress: Progress,
    priorities: Priorities,
}

impl Leadership {
    pub(crate) fn step(&mut self, event: Event, view: &View) -> Option<Action> {
        self.settle(view);
        let since = view.tick;
        match event {
            Event::Tick => return self.tick(view),
            Event::Changed => return self.ask(view),
            Event::Asked(candidate, asked) => return self.answer(candidate, asked, view),
            Event::Answered {
                round,
                has_majority,
            } if self.state == (State::Asking { round }) => {
                self.state = State::Leaderless;
                self.retry_at = view.tick + 1 + view.jitter;
                return has_majority.then(|| self.campaign(view));
            }
            Event::Heard(leader, pong) if self.supports(pong, view) => {
                self.state = State::Following { leader, since };
            }
            Event::Election { candidate, term } if term > view.term => {
                self.await_election(candidate, term, view);
            }
            Event::Resign => self.resigned_term = Some(view.term),
            Event::HandOverFailed(to) => self.priorities.set_back(to),
            Event::Answered { .. } | Event::Heard(..) | Event::Election { .. } => {}
        }
        self.settle(view);
        None
    }

    /// The other node that this one supports.
    pub(crate) const fn leader(&self) -> Option<NodeId> {
        match self.state {
            State::Following { leader, .. } => Some(leader),
            _ => None,
        }
    }

    /// The leader that answers, but on which this node has given up.
    pub(crate) fn stuck_leader(&self, view: &View) -> Option<NodeId> {
        let (leader, pong) = view.claim()?;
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

    pub(crate) fn leads(&self) -> bool {
        self.state == State::Leading
    }

    /// Makes the transitions that follow from the view alone.
    fn settle(&mut self, view: &View) {
        if matches!(
            self.state,
            State::Following { .. } | State::Electing { .. } | State::Leading
        ) {
            self.occupied_at = view.tick;
            self.yielded_to.clear();
        }
        let waits = self.waits_at(view.tick, view);
        self.state = match self.state {
            State::Electing { term, .. } if waits && term > view.term => self.state,
            _ if view.is_elected && self.resigned_term == Some(view.term) => State::Resigned,
            _ if view.is_elected => State::Leading,
            state if waits => state,
            _ => State::Leaderless,
        };
    }

    /// Whether what the state waits for can still happen at this tick.
    fn waits_at(&self, tick: u64, view: &View) -> bool {
        let (node, since) = match self.state {
            State::Starting => return tick < SILENT_TICKS && !view.voters.is_empty(),
            State::Asking { .. } => return true,
            State::Leaderless | State::Leading | State::Resigned => return false,
            State::Following { leader, since } => (leader, since),
            State::Yielding { candidate, since }
            | State::Electing {
                candidate, since, ..
            } => (candidate, since + view.election_margin()),
        };
        tick < since + SILENT_TICKS && !view.has_ended(node)
    }

    /// Whether the node with this answer is a leader to follow.
    fn supports(&self, pong: Pong, view: &View) -> bool {
        let term_min = match self.state {
            State::Electing { term, .. } => term.max(view.term),
            _ => view.term,
        };
        pong.leads && pong.term >= term_min && !self.progress.is_stuck(pong.term, view)
    }

    fn tick(&mut self, view: &View) -> Option<Action> {
        self.priorities.tick(view);
        if self.leads() {
            self.attempt = Some((view.term, view.tick));
            return self.priorities.preferred(view).map(Action::HandOver);
        }
        if let Some((leader, pong)) = view.claim() {
            self.progress.tick(leader, pong, view);
            if self.leader() == Some(leader) && self.progress.is_stuck(pong.term, view) {
                self.state = State::Leaderless;
                return Some(Action::GiveUp(leader));
            }
        }
        self.ask(view)
    }

    fn ask(&mut self, view: &View) -> Option<Action> {
        let pre_vote = self.pre_vote(view);
        let can_win = view.is_voter && view.has_majority && view.can_vote_in_time();
        let is_due = view.tick >= self.retry_at && !self.is_delayed(pre_vote, view);
        if self.state != State::Leaderless || !can_win || !is_due {
            return None;
        }
        self.rounds += 1;
        let round = self.rounds;
        self.state = State::Asking { round };
        Some(Action::Ask { round, pre_vote })
    }

    fn answer(&mut self, candidate: NodeId, asked: PreVote, view: &View) -> Option<Action> {
        self.progress.note_pre_vote(view);
        let objects = match self.state {
            State::Following { .. } | State::Electing { .. } => {
                self.waits_at(view.tick + VOTER_TICKS_EARLIER, view)
            }
            State::Leading => view.has_majority,
            State::Asking { .. } => rank(view.id, self.pre_vote(view)) > rank(candidate, asked),
            State::Starting | State::Leaderless | State::Yielding { .. } | State::Resigned => false,
        };
        let would_vote = asked.last_log_id >= view.last_log_id && view.can_vote_in_time();
        if objects || !would_vote || self.is_delayed(asked, view) {
            return None;
        }
        if !view.is_elected && self.yielded_to.insert(candidate) {
            let since = view.tick;
            self.state = State::Yielding { candidate, since };
        } else if matches!(self.state, State::Asking { .. }) {
            self.state = State::Leaderless;
        }
        Some(Action::Agree)
    }

    fn campaign(&mut self, view: &View) -> Action {
        // openraft does not adopt the term of a candidate with a shorter log. So the node with the
        // longest log could lag behind, and always choose a term in which the others have voted.
        let taken = view
            .voters
            .iter()
            .filter_map(|id| Some(view.pong(*id)?.term));
        let taken = taken.max().unwrap_or(0);
        let term = taken.clamp(view.term, view.term + SKIPPED_TERMS_MAX) + 1;
        self.attempt = Some((term, view.tick));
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
        // A leader cannot know why it was deposed: it may have committed all its entries.
        let failure = self.attempt.filter(|(term, tick)| {
            self.resigned_term != Some(*term) && view.tick < tick + FAILURE_TICKS
        });
        PreVote {
            last_log_id: view.last_log_id,
            priority: view.own.priority,
            failed_term: failure.map(|(term, _)| term),
        }
    }

    /// The voters check this, too: the node that asks may have lost the leader long before them.
    fn is_delayed(&self, asked: PreVote, view: &View) -> bool {
        view.tick < self.occupied_at + delay(asked, view)
    }
}

/// For how many ticks a node has to let the others go first. The delay shrinks with each term after
/// its failure. So if several voters have failed, they take turns.
fn delay(asked: PreVote, view: &View) -> u64 {
    let Some(failed_term) = asked.failed_term else {
        return 0;
    };
    let terms_ago = view.term.saturating_sub(failed_term);
    DELAY_TICKS * (view.voters.len() as u64).saturating_sub(terms_ago)
}

/// The end of the log, the priority, and a lower id.
type Rank = (Option<LogId>, u8, Reverse<NodeId>);

const fn rank(id: NodeId, asked: PreVote) -> Rank {
    (asked.last_log_id, asked.priority, Reverse(id))
}
