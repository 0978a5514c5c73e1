//! Fair queueing between access tokens: decides which commands go into the next log entry.
//!
//! Each access token ("token" in this module) has its own queue, in which renewals and releases
//! have priority. The queues are served round-robin, and each command's cost is deducted from its
//! token's credit. This is [deficit round robin](https://doi.org/10.1109/90.502236), except that it
//! is not work-conserving: a token without credit waits even if the entry has room. Otherwise that
//! token would fill all in-flight entries, and every command of another token would wait behind
//! them.
//!
//! Credit accrues with time, so entries are small on a fast network and full on a slow one, and the
//! round-trip time does not limit a token's throughput. If only one token is active, it receives
//! full credit for every entry. Small commands in a short queue use no credit, because such a queue
//! drains quickly. Ordinary clients can therefore use all spare capacity.
//!
//! The queue needs no size limit. A command is removed when its caller times out or cancels, and
//! until then it is charged to the client's memory budget.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use lockring_core::{Command, Machine, TokenId};
use parking_lot::RwLock;
use tokio::time::Instant;

/// An entry is full once the total cost of its commands reaches this value. It is also the maximum
/// credit that a token can accumulate.
pub(crate) const ENTRY_COST: u32 = 512;
/// The cost that a token may use in one round-robin turn, and the credit that it earns per
/// [`CREDIT_INTERVAL`].
///
/// A larger value lets one busy token delay the others: with a quantum of 64,
/// `jepsen-lite isolation` measured a p99 latency of 30 ms for the other tokens.
const QUANTUM: i64 = 32;
/// The interval at which each token earns [`QUANTUM`] credit.
pub(crate) const CREDIT_INTERVAL: Duration = Duration::from_millis(2);
/// A command uses no credit if it costs at most this much and at most [`SHORT_QUEUE`] commands are
/// queued behind it.
///
/// Both conditions protect the other tokens from a busy token. `jepsen-lite isolation` measured
/// their p99 latency at 100 ms without the condition on the cost, and at 40 ms without the
/// condition on the queue length.
const SMALL_COST: u32 = 4;
/// The queue length up to which small commands use no credit; see [`SMALL_COST`].
const SHORT_QUEUE: usize = 256;
/// The number of bytes that add 1 to a command's cost. Writing and replicating this many bytes
/// takes about as long as processing one acquire.
const BYTES_PER_COST: usize = 256;
/// How long a token is considered active after its last command.
const ACTIVE_FOR: Duration = Duration::from_secs(1);

/// The properties of a command that decide when it enters the log.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Scheduling {
    pub(crate) token_id: TokenId,
    /// See [`lockring_core::Rules::is_high_priority`].
    pub(crate) is_high_priority: bool,
    /// [`Machine::cost`], plus one for every [`BYTES_PER_COST`] bytes.
    pub(crate) cost: u32,
}

impl Scheduling {
    pub(crate) fn of(token_id: TokenId, command: &Command, machine: &RwLock<Machine>) -> Self {
        let rules = command.op.rules();
        let cost = machine.read().cost(&rules);
        let cost = cost + command.op.size() / BYTES_PER_COST;
        Self {
            token_id,
            is_high_priority: rules.is_high_priority,
            cost: u32::try_from(cost).unwrap_or(u32::MAX),
        }
    }
}

/// The sort key of a command in its token's queue: commands are ordered by variant first, and then
/// by arrival number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum QueuePosition {
    HighPriority(u64),
    /// A high-priority command that costs more than [`QUANTUM`].
    LargeHighPriority(u64),
    Other(u64),
}

/// The queued commands of all tokens.
#[derive(Debug)]
pub(crate) struct FairQueue<T> {
    /// The queues of the active tokens, in round-robin order. The front queue is served next.
    queues: VecDeque<TokenQueue<T>>,
    /// How many commands have been pushed. This numbers the commands in arrival order.
    arrivals: u64,
}

/// The queue and the credit of one token.
#[derive(Debug)]
struct TokenQueue<T> {
    token_id: TokenId,
    /// Each command with its cost.
    commands: BTreeMap<QueuePosition, (u32, T)>,
    /// The cost that the token may still use. It becomes negative if a command costs more than the
    /// remaining credit.
    credit: i64,
    /// The time up to which `credit` has been accrued.
    credited_at: Instant,
    /// When the token last queued a command.
    active_at: Instant,
}

impl<T> FairQueue<T> {
    pub(crate) const fn new() -> Self {
        Self {
            queues: VecDeque::new(),
            arrivals: 0,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queues.iter().all(|queue| queue.commands.is_empty())
    }

    /// The lowest number of queued commands among the tokens that have any, or 0 if none has.
    pub(crate) fn shortest_queue(&self) -> usize {
        let lengths = self.queues.iter().map(|queue| queue.commands.len());
        lengths.filter(|length| *length > 0).min().unwrap_or(0)
    }

    pub(crate) fn push(
        &mut self,
        scheduling: Scheduling,
        command: T,
        now: Instant,
    ) -> QueuePosition {
        if self.queue(scheduling.token_id).is_none() {
            self.queues.push_front(TokenQueue {
                token_id: scheduling.token_id,
                commands: BTreeMap::new(),
                credit: QUANTUM,
                credited_at: now,
                active_at: now,
            });
        }

        self.arrivals += 1;
        let position = if !scheduling.is_high_priority {
            QueuePosition::Other(self.arrivals)
        } else if i64::from(scheduling.cost) <= QUANTUM {
            QueuePosition::HighPriority(self.arrivals)
        } else {
            QueuePosition::LargeHighPriority(self.arrivals)
        };
        let queue = self.queue(scheduling.token_id).expect("it was just added");
        queue.commands.insert(position, (scheduling.cost, command));
        queue.active_at = now;
        position
    }

    /// Removes a queued command. Returns `None` if the command has already been taken for an entry.
    pub(crate) fn remove(&mut self, token_id: TokenId, position: QueuePosition) -> Option<T> {
        let (_, command) = self.queue(token_id)?.commands.remove(&position)?;
        Some(command)
    }

    /// Takes the commands for one entry. The result can be empty even though commands are queued,
    /// if their tokens are out of credit. In that case, try again after [`CREDIT_INTERVAL`].
    pub(crate) fn take(&mut self, now: Instant) -> Vec<T> {
        self.queues
            .retain(|queue| !queue.commands.is_empty() || now < queue.active_at + ACTIVE_FOR);

        let is_alone = self.queues.len() == 1;
        for queue in &mut self.queues {
            let periods = (now - queue.credited_at).as_nanos() / CREDIT_INTERVAL.as_nanos();
            let periods = u32::try_from(periods).unwrap_or(u32::MAX);
            queue.credited_at += CREDIT_INTERVAL * periods;
            queue.credit = if is_alone {
                ENTRY_COST.into()
            } else {
                (queue.credit + QUANTUM * i64::from(periods)).min(ENTRY_COST.into())
            };
        }

        // Serve the queues round-robin until the entry is full, or until every queue has had a turn
        // in which it contributed nothing.
        let mut taken = Vec::new();
        let mut cost = 0;
        let mut idle_turns = 0;
        while cost < ENTRY_COST.into() && idle_turns < self.queues.len() {
            let used = self.queues[0].take_turn(&mut taken);
            self.queues.rotate_left(1);
            cost += used;
            idle_turns = if used == 0 { idle_turns + 1 } else { 0 };
        }
        taken
    }

    fn queue(&mut self, token_id: TokenId) -> Option<&mut TokenQueue<T>> {
        self.queues
            .iter_mut()
            .find(|queue| queue.token_id == token_id)
    }
}

impl<T> TokenQueue<T> {
    /// Serves one round-robin turn: moves commands from this queue to `entry`, and returns their
    /// total cost.
    fn take_turn(&mut self, entry: &mut Vec<T>) -> i64 {
        let cost_max = self.credit.min(QUANTUM);
        let mut used = 0;
        while used < cost_max
            && let Some((_, (cost, command))) = self.commands.pop_first()
        {
            used += i64::from(cost.max(1));
            if cost > SMALL_COST || self.commands.len() > SHORT_QUEUE {
                self.credit -= i64::from(cost.max(1));
            }
            entry.push(command);
        }
        used
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A queue whose commands are the names of their tokens.
    struct Leader {
        queue: FairQueue<&'static str>,
        now: Instant,
    }

    impl Leader {
        fn new() -> Self {
            let queue = FairQueue::new();
            let now = Instant::now();
            Self { queue, now }
        }

        fn send(&mut self, token: &'static str, count: usize, cost: u32) {
            let scheduling = Scheduling {
                token_id: TokenId::named(token),
                is_high_priority: false,
                cost,
            };
            for _ in 0..count {
                self.queue.push(scheduling, token, self.now);
            }
        }

        /// Advances the time by `ms`, takes an entry, and counts its commands from the tokens `a`
        /// and `b`.
        fn entry_after(&mut self, ms: u64) -> [usize; 2] {
            self.now += Duration::from_millis(ms);
            let entry = self.queue.take(self.now);
            ["a", "b"].map(|token| entry.iter().filter(|name| **name == token).count())
        }
    }

    #[test]
    fn token_that_is_alone_fills_each_entry() {
        let mut leader = Leader::new();
        leader.send("b", 1, 1);
        leader.entry_after(0);
        leader.send("a", 1_100, 1);
        let entries = [1_000, 0, 0].map(|ms| leader.entry_after(ms)[0]);
        assert_eq!(entries, [512, 512, 76]);
    }

    #[test]
    fn command_does_not_wait_for_the_backlog_of_another_token() {
        let mut leader = Leader::new();
        leader.send("a", 10_000, 1);
        for (ms, expected) in [(0, 32), (0, 0), (2, 32), (4, 64)] {
            leader.send("b", 1, 1);
            assert_eq!(leader.entry_after(ms), [expected, 1]);
        }
    }

    #[test]
    fn only_small_commands_use_what_a_quiet_token_leaves() {
        for (cost, expected) in [(1, [256; 3]), (8, [4, 0, 0])] {
            let mut leader = Leader::new();
            leader.send("b", 1, 1);
            for expected in expected {
                leader.send("a", 256, cost);
                assert_eq!(leader.entry_after(0)[0], expected);
            }
        }
    }

    #[test]
    fn round_trip_does_not_limit_a_token_more_than_the_log() {
        let mut leader = Leader::new();
        leader.send("a", 10_000, 1);
        for _ in 0..10 {
            leader.send("b", 1, 1);
            assert_eq!(leader.entry_after(50), [512, 1]);
        }
    }

    #[test]
    fn tokens_get_the_same_cost_whatever_the_size_of_their_commands() {
        let mut leader = Leader::new();
        leader.send("a", 1_000, 2_000);
        leader.send("b", 50_000, 1);
        let entries: Vec<_> = (0..1_000).map(|_| leader.entry_after(2)).collect();
        let a: usize = entries.iter().map(|entry| entry[0]).sum();
        let b: usize = entries.iter().map(|entry| entry[1]).sum();
        assert!(b > 30_000 && (a * 2_000).abs_diff(b) <= 2_000, "{a} {b}");
    }

    #[test]
    fn high_priority_goes_first_and_a_removed_command_is_not_taken() {
        let mut queue = FairQueue::new();
        let now = Instant::now();
        let token_id = TokenId::default();
        let positions = [false, false, false, true].map(|is_high_priority| {
            let scheduling = Scheduling {
                token_id,
                is_high_priority,
                cost: 1,
            };
            queue.push(scheduling, queue.arrivals, now)
        });
        assert_eq!(queue.remove(token_id, positions[1]), Some(1));
        assert_eq!(queue.take(now), [3, 0, 2]);
        assert_eq!(queue.remove(token_id, positions[0]), None);
    }
}
