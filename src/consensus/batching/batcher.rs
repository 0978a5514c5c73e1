//! Batches commands into log entries on the leader (§10.2.2).
//!
//! An entry contains all commands that are queued when it is written, up to the limits of
//! [`super::queue`], so one fsync and one message per follower serve many callers. On a fast
//! network, only two entries are in flight at a time, and additional commands queue for the next
//! entry. Batches therefore grow with the load, and a single caller never waits for a batch to
//! fill. With slow networks or disks, the pipeline is deeper; see [`Window`].
//!
//! The state machine has no clock, so the batcher also writes entries without commands while a
//! lease or another deadline is pending. The batcher writes an empty entry when the deadline is
//! due. It also writes empty entries periodically before that, because the next leader resumes
//! cluster time from the last entry. A leader change therefore delays a deadline by at most a few
//! seconds, however long the cluster was idle. An idle cluster without deadlines writes nothing,
//! except for one empty entry when its feature level rises.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use lockring_core::{
    ClusterTime, Command, Deadline, Entry, MajorityClock, Op, Renew, Reply, TokenId, level,
};
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::yield_now;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout_at};

use super::queue::{CREDIT_INTERVAL, FairQueue, QueuePosition, Scheduling};
use crate::clock::{self, now};
use crate::consensus::log::applier::{AppliedState, Raft};
use crate::consensus::net::links::Links;
use crate::consensus::net::majority_clock::WallClockSample;
use crate::consensus::raft::EncodedEntry;
use crate::consensus::settings::RaftSettings;
use crate::consensus::status::Role;
use crate::invariant::InvariantError;
use crate::planted::{self, Plant};
use crate::watch::WaitUntil;

/// The base number of entries in flight: one is being persisted while the next is being sent. If
/// the CPU is the bottleneck, a deeper pipeline would only make each entry smaller.
const ENTRIES_IN_FLIGHT: u32 = 2;
/// How many additional entries may be in flight on a slow network or disk.
///
/// Together with [`ENTRIES_IN_FLIGHT`], this allows 32 entries. Each entry can need two requests:
/// one that carries the entry, and one that updates the commit index. That makes 32 × 2 = 64
/// requests, which is the most that a log stream can have in flight.
const EXTRA_ENTRIES_MAX: u32 = 30;
/// The minimum interval between these additional entries, because each entry costs CPU time on
/// every node.
const EXTRA_ENTRY_GAP_MIN: Duration = Duration::from_millis(4);

/// The queue lengths at which the writer [lingers](Writer::linger). An access token with fewer
/// queued commands is not busy, and must not wait for the tokens that are.
const LINGER_COMMANDS: Range<usize> = 4..256;
/// The time after which the writer stops lingering.
const LINGER_MAX: Duration = Duration::from_millis(5);

/// How often the leader checks for due deadlines.
const DEADLINE_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Why an attempt to commit a command has produced no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CommitError {
    /// The command is not in the log, and never will be.
    NoEffect,
    /// The command may have been applied, or may be applied later.
    Unknown,
}

/// Queues commands for this node's log while the node is the leader.
#[derive(Debug)]
pub(crate) struct Batcher {
    pub(crate) queue: Arc<Queue>,
    role: watch::Receiver<Role>,
}

/// The commands that have not been put into an entry yet, each with the channel for its reply.
#[derive(Debug)]
pub(crate) struct Queue {
    commands: Mutex<FairQueue<(Command, ReplySender)>>,
    arrived: Notify,
}

type ReplySender = oneshot::Sender<Result<Reply, CommitError>>;

/// A guard for a queued command. Dropping the guard removes the command from the queue.
struct QueuedCommand<'a> {
    queue: &'a Queue,
    token_id: TokenId,
    position: Option<QueuePosition>,
}

impl QueuedCommand<'_> {
    /// Removes the command from the queue. Returns `false` if the writer has already taken the
    /// command for an entry.
    fn withdraw(&mut self) -> bool {
        let Some(position) = self.position.take() else {
            return false;
        };
        let removed = self.queue.commands.lock().remove(self.token_id, position);
        removed.is_some()
    }
}

impl Drop for QueuedCommand<'_> {
    fn drop(&mut self) {
        self.withdraw();
    }
}

impl Batcher {
    pub(crate) fn new(role: watch::Receiver<Role>) -> Self {
        let queue = Arc::new(Queue {
            commands: Mutex::new(FairQueue::new()),
            arrived: Notify::new(),
        });
        Self { queue, role }
    }

    /// Commits a command if this node is the leader.
    ///
    /// If the future is dropped, the command has no effect, unless it is already in an entry.
    pub(crate) async fn commit(
        &self,
        scheduling: Scheduling,
        command: Command,
        deadline: Instant,
    ) -> Result<Reply, CommitError> {
        let mut role = self.role.clone();
        let term = match &*role.borrow_and_update() {
            role if role.accepts_commands() => role.term,
            _ => return Err(CommitError::NoEffect),
        };

        let (caller, replied) = oneshot::channel();
        let queue = &*self.queue;
        let position = queue
            .commands
            .lock()
            .push(scheduling, (command, caller), now());
        let mut queued = QueuedCommand {
            queue,
            token_id: scheduling.token_id,
            position: Some(position),
        };
        queue.arrived.notify_one();

        // Stop waiting if this node loses its leadership, because openraft may not reply to a
        // deposed leader's callers until the new leader has overwritten the entries. Also stop if
        // the node cannot reach a quorum, because it may have been deposed without knowing it.
        let deposed = role.wait_until(|role| !role.accepts_commands() || role.term != term);
        tokio::select! {
            biased;
            replied = replied => if let Ok(result) = replied {
                queued.position = None;
                return result;
            },
            _ = deposed => {}
            () = sleep_until(deadline) => {}
        }

        if queued.withdraw() {
            Err(CommitError::NoEffect)
        } else {
            Err(CommitError::Unknown)
        }
    }

    /// Commits the current cluster time if this node is the leader, so that the next leader resumes
    /// from that time.
    ///
    /// Errors are ignored: deadlines are then delayed only as much as after a leader failure.
    pub(crate) async fn commit_time(&self, deadline: Instant) {
        if planted::is(Plant::IdleTimeLost) {
            return;
        }
        // An empty renewal is a no-op, but its entry is stamped with the time.
        let sessions = Vec::new();
        let command = Op::Renew(Renew { sessions }).into();
        let _ = self.commit(Scheduling::default(), command, deadline).await;
    }
}

/// The pipelining limits: how many entries may be in flight, and how far apart they are sent.
///
/// On a slow network or disk, the leader sends additional entries beyond [`ENTRIES_IN_FLIGHT`],
/// `gap` apart, so that a command does not wait for a round trip before it is even sent. The window
/// covers only the measured network and fsync latency. If entries take longer than that, the CPU is
/// the bottleneck: the window fills up, and commands accumulate into larger entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Window {
    entries: u32,
    gap: Duration,
}

impl Window {
    /// Sizes the window for `flight_time`, the time that a majority needs to acknowledge an entry.
    /// For example, 40 ms allows 10 additional entries, 4 ms apart.
    fn new(flight_time: Duration) -> Self {
        let gap = EXTRA_ENTRY_GAP_MIN.max(flight_time / EXTRA_ENTRIES_MAX);
        let entries = ENTRIES_IN_FLIGHT + flight_time.div_duration_f64(gap) as u32;
        Self { entries, gap }
    }

    /// Returns the earliest time at which the next entry may be written, given that the previous
    /// entry was written at `last`. Returns `None` if the window is full.
    fn opens_at(self, in_flight: usize, last: Instant) -> Option<Instant> {
        if in_flight >= self.entries as usize {
            None
        } else if in_flight >= ENTRIES_IN_FLIGHT as usize {
            Some(last + self.gap)
        } else {
            Some(last)
        }
    }
}

/// The task that takes commands from the queue and submits them to openraft as log entries.
pub(crate) struct Writer {
    pub(crate) queue: Arc<Queue>,
    pub(crate) role: watch::Receiver<Role>,
    pub(crate) raft: Raft,
    pub(crate) applied: Arc<AppliedState>,
    pub(crate) links: Arc<Links>,
    pub(crate) settings: RaftSettings,
    /// The runtime that serves clients.
    pub(crate) callers: Handle,
    /// Whether to check for due deadlines before the next entry.
    ///
    /// The flag is set periodically, and after each applied entry, because more deadlines may be
    /// due than one entry can process. It is not set after a rejected entry, because that would
    /// cause a busy loop.
    pub(crate) check_deadlines: bool,
}

impl Writer {
    /// Writes entries until the replica stops.
    pub(crate) async fn run(mut self) {
        let mut in_flight = FuturesUnordered::new();
        let mut timer = interval(DEADLINE_CHECK_INTERVAL);
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut term = 0;
        let mut written_at = now();

        loop {
            let role = self.role.borrow_and_update().clone();
            if role.term != term {
                // Stop tracking the entries of the earlier term, whatever their outcome, so that
                // they do not occupy the window.
                in_flight.clear();
                // Another leader may have added a node that runs an older version in the meantime,
                // so the common feature level must be determined again.
                self.applied.level.store(0, Ordering::Relaxed);
                term = role.term;
            }

            // Write nothing without a majority. The commands then remain in the queue, so their
            // callers can be told definitively that the commands had no effect.
            let window = if role.leads_majority(&self.links) {
                Some(Window::new(self.links.health.flight_time()))
            } else {
                None
            };
            // Write entries until the window closes or there is nothing to write. `can_write` means
            // that the window is still open. If the window is closed only until the gap after the
            // previous entry has passed, `opens_at` is the end of that gap.
            let (opens_at, can_write) = loop {
                let opens_at =
                    window.and_then(|window| window.opens_at(in_flight.len(), written_at));
                if opens_at.is_none_or(|at| now() < at) {
                    break (opens_at, false);
                }
                self.linger().await;
                let Some(written) = self.write(term).await else {
                    break (None, true);
                };
                written_at = now();
                in_flight.push(written);
            };

            // If commands remain queued although the window is open, their access tokens are out of
            // credit (see `queue.rs`).
            let awaits_credit = can_write && !self.queue.commands.lock().is_empty();
            tokio::select! {
                biased;
                Some(was_applied) = in_flight.next() => self.check_deadlines |= was_applied,
                () = self.queue.arrived.notified(), if can_write => {
                    // The replies to one entry wake many callers at the same moment. Yield so that
                    // they can all queue their next commands, which then share one entry.
                    yield_now().await;
                }
                () = sleep(CREDIT_INTERVAL), if awaits_credit => {}
                () = sleep_until(opens_at.unwrap_or(written_at)), if opens_at.is_some() => {}
                changed = self.role.changed() => if changed.is_err() { return },
                _ = timer.tick(), if role.has_applied_own_term => {
                    // Skip the check while an entry is in flight, because applying that entry
                    // triggers a check anyway.
                    self.check_deadlines = in_flight.is_empty();
                }
            }
        }
    }

    /// Delays the next entry for as long as a busy node's callers keep queueing commands.
    ///
    /// Under load, most requests are still unread when the window opens. An entry costs the cluster
    /// as much CPU time as about 15 commands, so it pays to read them first. The writer waits only
    /// for work that is ready to run, never for the network.
    async fn linger(&self) {
        let deadline = now() + LINGER_MAX;
        let queued = || self.queue.commands.lock().shortest_queue();
        let mut before = queued();
        while LINGER_COMMANDS.contains(&before) && now() < deadline {
            // A task that yields runs again after its runtime has polled the sockets. Wait for two
            // such turns, because a request does not always reach the queue in one.
            let two_turns = self.callers.spawn(async {
                yield_now().await;
                yield_now().await;
            });
            let has_finished = matches!(timeout_at(deadline, two_turns).await, Ok(Ok(())));
            if !has_finished || queued() <= before {
                return;
            }
            before = queued();
        }
    }

    /// Writes an entry if there are queued commands or a deadline requires one. The returned future
    /// resolves to `true` once the entry has been applied, or to `false` if the entry has failed.
    async fn write(&mut self, term: u64) -> Option<impl Future<Output = bool> + use<>> {
        let taken = self.queue.commands.lock().take(now());
        let (commands, callers): (Vec<_>, Vec<_>) = taken.into_iter().unzip();
        let check_deadlines = std::mem::take(&mut self.check_deadlines);
        if commands.is_empty() && !(check_deadlines && self.needs_entry(term)) {
            return None;
        }

        let Some(stamp) = self.applied.clock.stamp(term) else {
            fail_all(callers, CommitError::NoEffect);
            return None;
        };
        let stamp = planted::stamp_of_earlier_term(stamp, clock::instant());

        let (responder, written) = ProgressResponder::complete_only();
        let level = self.applied.next_level();
        let needs_clock = level >= level::MAJORITY_CLOCK
            && self.applied.machine.read().needs_majority_clock(stamp);
        let majority_clock = needs_clock.then(|| self.majority_clock()).flatten();
        // The majority was lost just now. No token may be issued before the floor has been applied.
        if needs_clock
            && majority_clock.is_none()
            && !self.applied.machine.read().has_read_clocks(term)
        {
            fail_all(callers, CommitError::NoEffect);
            return None;
        }
        let proposal = EncodedEntry::new(Entry {
            stamp,
            level,
            majority_clock,
            idempotency_window: self.settings.idempotency_window,
            stored_bytes_max: self.settings.stored_bytes_max,
            commands,
        });
        // Await the submission here rather than in the returned future, so that entries enter the
        // log in the order of their stamps. If the term has changed since the entry was stamped,
        // openraft rejects the entry, or the state machine ignores it.
        let sent = self
            .raft
            .write(proposal)
            .with_leader(term)
            .responder(responder)
            .await;

        Some(async move {
            // openraft has stopped. Dropping `callers` reports an unknown outcome to them.
            if sent.is_err() {
                return false;
            }
            match written.await {
                Ok(Ok(response)) if response.data.len() == callers.len() => {
                    for (caller, reply) in callers.into_iter().zip(response.data) {
                        // The caller may have timed out.
                        let _ = caller.send(Ok(reply));
                    }
                    true
                }
                // The entry was applied, but its replies cannot be matched to its commands. A retry
                // could apply a command twice, so the callers learn that the outcome is unknown.
                Ok(Ok(response)) if !response.data.is_empty() => {
                    let violation = InvariantError(format!(
                        "an entry with {} commands has {} replies",
                        callers.len(),
                        response.data.len()
                    ));
                    tracing::error!(%violation, "cannot reply to the commands of an entry");
                    false
                }
                // The state machine has ignored the entry, or it was never appended.
                Ok(Ok(_) | Err(ClientWriteError::ForwardToLeader(_))) => {
                    fail_all(callers, CommitError::NoEffect);
                    false
                }
                // Dropping the senders tells the callers that the outcome is unknown.
                Ok(Err(_)) | Err(_) => false,
            }
        })
    }

    /// The wall-clock time according to a majority of the voters.
    fn majority_clock(&self) -> Option<MajorityClock> {
        let own = WallClockSample::local(self.applied.clock.wall_ms());
        self.links.majority_clock(own)
    }

    /// Whether an entry without commands is needed: to raise the feature level, to count downtime,
    /// or to advance the state machine's clock for a pending deadline.
    fn needs_entry(&self, term: u64) -> bool {
        let machine = self.applied.machine.read();
        let (level, applied, deadline) =
            (machine.level(), machine.clock(), machine.next_deadline());
        let has_uncounted_downtime = machine.has_uncounted_downtime(term);
        drop(machine);

        if level < self.applied.next_level()
            || (has_uncounted_downtime && self.majority_clock().is_some())
        {
            return true;
        }
        let now = self.applied.clock.now(term);
        now.zip(deadline)
            .is_some_and(|(now, deadline)| is_time_needed(now, applied, deadline))
    }
}

/// Whether `deadline` requires an entry now.
///
/// An entry is required if the deadline has passed. An entry is also required if `applied`, the
/// cluster time of the last entry, is too old. A new leader resumes the clock from `applied`, so a
/// leader change would postpone the deadline by `now - applied`.
fn is_time_needed(now: ClusterTime, applied: ClusterTime, deadline: Deadline) -> bool {
    let Some(left_ms) = deadline.ms_left(now) else {
        return false;
    };
    let age_ms_max = lockring_core::Stamp::age_ms_max(left_ms);
    let is_old = now.ms_since(applied) >= age_ms_max && !planted::is(Plant::IdleTimeLost);
    left_ms == 0 || is_old
}

fn fail_all(callers: Vec<ReplySender>, failure: CommitError) {
    for caller in callers {
        let _ = caller.send(Err(failure));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn leader() -> watch::Sender<Role> {
        watch::Sender::new(Role {
            term: 1,
            leader: Some(1),
            has_applied_own_term: true,
            ..Role::default()
        })
    }

    /// Counts the entries that an otherwise idle leader writes until `deadline`.
    fn entries_until(deadline: Deadline) -> u64 {
        let mut now = ClusterTime(0);
        let mut applied = ClusterTime(0);
        let mut entries = 0;
        let step_ms = u64::try_from(DEADLINE_CHECK_INTERVAL.as_millis()).unwrap();
        while now < deadline.min(ClusterTime(200_000_000)) {
            now = now.plus_ms(step_ms);
            if is_time_needed(now, applied, deadline) {
                applied = now;
                entries += 1;
            }
        }
        entries
    }

    #[test]
    fn idle_leader_writes_few_entries_until_a_deadline() {
        assert_eq!(entries_until(ClusterTime(500)), 1);
        assert_eq!(entries_until(ClusterTime(20_000)), 20);
        let hours = 3_600_000;
        assert!((7_000..8_000).contains(&entries_until(ClusterTime(20 * hours))));
        assert_eq!(entries_until(Deadline::NEVER), 0);
    }

    #[test]
    fn window_grows_with_the_time_in_flight() {
        let window = |flight_ms| {
            let Window { entries, gap } = Window::new(Duration::from_millis(flight_ms));
            (entries, gap.as_millis())
        };
        assert_eq!([2, 82, 1_500].map(window), [(2, 4), (22, 4), (32, 50)]);
    }

    #[tokio::test(start_paused = true)]
    async fn command_of_a_caller_that_has_given_up_takes_no_memory() {
        let role = leader();
        let batcher = Batcher::new(role.subscribe());
        let commit = |deadline| {
            let sessions = Vec::new();
            let command = Op::Renew(Renew { sessions }).into();
            batcher.commit(Scheduling::default(), command, deadline)
        };
        // No writer takes the commands, as on a leader without a majority.
        assert_eq!(commit(now()).await, Err(CommitError::NoEffect));
        assert_eq!(commit(now() + DEADLINE_CHECK_INTERVAL).now_or_never(), None);
        assert!(batcher.queue.commands.lock().is_empty());
    }
}
