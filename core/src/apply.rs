//! Applies log entries to the state machine.
//!
//! Applying an entry is a deterministic function from a state and an entry to the next state, the
//! replies for callers, and the events for watchers. Every replica applies the same entries, so
//! every replica has the same state and produces the same replies and events.
//!
//! The code must therefore not read a clock, generate random numbers, or iterate in an order that
//! differs between processes. It must not fail either: every possible entry has a result.
//!
//! *Time.* The entries are the only source of time, and the state machine's clock
//! never goes backward (invariant I6 in `lib.rs`). If the Raft term of an entry differs from the
//! term in its stamp, the entry was stamped by a deposed leader and has no effect (I7).
//!
//! *Order of processing.* First, the clock advances. Next, the deadlines that have passed are
//! handled, ordered by (deadline, kind, ID). Finally, the commands run. Each expiration and each
//! command is a separate revision. An entry handles only a limited number of expirations, so some
//! may still be pending when a command runs. The pending expirations that affect the command are
//! handled just before it: those of its session, its waiter, and the holders and next waiters of
//! its locks.
//!
//! *Bounded work.* A session ends within one entry, but it may have a million leases and waiters.
//! An entry removes at most [`limits::ENDED_PER_ENTRY_MAX`] of these before its commands, and the
//! same number again while the commands run. The remaining work is due immediately
//! ([`Machine::next_deadline`]), and subsequent entries perform it. Until then, the leases are
//! treated as held, but a command for one of the affected locks first removes that lock's ended
//! leases. Similarly, a lock with thousands of shared waiters is granted in batches. A wait for any
//! of several locks leaves all of its queues at once, and each queue counts toward these limits.
//!
//! *Order within a revision.* First, the command runs or the expiration is handled, which may free
//! locks. If this step ends the lease or the waiter for which a single-lease session was opened,
//! that session ends next. Finally, each freed lock is granted to its next waiters, in the order in
//! which the locks were freed. Expired waiters at the front of a queue are removed in the same
//! revision.

use alloc::vec::Vec;

use crate::command::{Command, Entry, Op, Request, Rules, Target};
use crate::event::{Event, Message};
use crate::limits;
use crate::machine::Machine;
use crate::outcome::{Outcome, Reply};
use crate::planted::{self, Plant};
use crate::violation::Violation;

/// The result of applying one entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ApplyResult {
    /// Whether the entry was ignored, because its stamp is from a different term or has an
    /// impossible time. The commands of an ignored entry can be proposed again.
    pub void: bool,
    /// One reply for each command, in the same order. Empty if `void` is set.
    pub replies: Vec<Reply>,
    /// The events, in the order of their revisions.
    pub events: Vec<Event>,
    /// The pub/sub messages that the commands published.
    pub messages: Vec<Message>,
    /// The invariants that the entry has violated or would have violated. Empty unless there is a
    /// bug.
    pub violations: Vec<Violation>,
}

impl Machine {
    /// Applies a log entry. `term` is the Raft term under which the entry is stored in the log.
    pub fn apply(&mut self, term: u64, entry: &Entry) -> ApplyResult {
        // `NoTermGuard` is an injected bug that disables this check, to verify that tests detect
        // it.
        let is_from_other_term = entry.stamp.term != term && !planted::is(Plant::NoTermGuard);
        if is_from_other_term || entry.stamp.at.0 > limits::CLOCK_MS_MAX {
            return ApplyResult {
                void: true,
                ..ApplyResult::default()
            };
        }

        // A leader resumes from the state machine's clock at the start of its term, and appends
        // entries in the order of their stamps. Stamps from other terms were ignored above, so an
        // earlier time indicates a bug.
        if entry.stamp.at < self.clock {
            self.effects.violations.push(Violation::ClockRegression {
                at: entry.stamp.at,
                clock: self.clock,
            });
        }

        self.level = self.level.max(entry.level);
        self.record_outage(entry.stamp);
        self.stamp = entry.stamp;
        self.clock = self.clock.max(entry.stamp.at);
        if let Some(clock) = entry.majority_clock {
            self.read_majority_clock(clock);
        }
        self.dedup.set_capacity(entry.idempotency_window as usize);
        self.effects.limits.stored_bytes_max = entry.stored_bytes_max;

        // The expirations below and the commands have separate budgets, so the commands start with
        // a full budget even if these expirations have used up theirs.
        self.reset_budgets();
        self.expire_due();

        self.reset_budgets();
        let mut replies = Vec::with_capacity(entry.commands.len());
        for command in &entry.commands {
            replies.push(self.run_command(command));
        }
        self.effects.scanned_locks.clear();

        ApplyResult {
            void: false,
            replies,
            events: core::mem::take(&mut self.effects.events),
            messages: core::mem::take(&mut self.effects.messages),
            violations: core::mem::take(&mut self.effects.violations),
        }
    }

    /// Refills the budgets that limit the cleanup work and the grants to waiters.
    const fn reset_budgets(&mut self) {
        self.effects.cleanup_budget = self.bounds.ended_per_entry;
        self.effects.grants_left = limits::GRANTED_PER_ENTRY_MAX;
    }

    /// Runs a command. A retry is not executed again, but receives the outcome of the earlier
    /// attempt.
    fn run_command(&mut self, command: &Command) -> Reply {
        let Command {
            request,
            quotas,
            op,
        } = command;
        let rules = op.rules();
        self.expire_due_for_command(&rules, *request);
        self.revision += 1;

        let call = rules.call(op, *request);
        if let (Some(call), Some(request)) = (call, request)
            && let Some(reply) = self.deduplicate(call, request.seen, rules.target.locks())
        {
            return reply;
        }

        let mut alive = rules
            .sender
            .session()
            .map_or(Ok(()), |session| self.check_alive(session));
        match (op, &alive) {
            (Op::Close(close), Err(_)) => alive = Err(self.close_again(close.session)),
            (Op::SaveCheckpoint(_), _) if planted::is(Plant::UnfencedCheckpoint) => alive = Ok(()),
            // A writer only needs to know that it is not the holder, whatever the reason.
            (Op::SaveCheckpoint(save), Err(_)) => alive = Err(self.fence_stale(&save.lock)),
            _ => {}
        }
        self.effects.limits.quotas = *quotas;
        if planted::is(Plant::NoQuotaCheck) {
            self.effects.limits.quotas = None;
        }
        let outcome = alive
            .and_then(|()| op.kind().run(self))
            .unwrap_or_else(Outcome::Refused);

        if let Some(call) = call {
            self.store_outcome(call, &outcome);
        }
        self.finish_revision();
        self.reply(outcome)
    }

    /// Handles the pending expirations of the sessions, locks and rings that a command uses.
    fn expire_due_for_command(&mut self, rules: &Rules<'_>, request: Option<Request>) {
        // Fast path: usually, no deadline has passed.
        if self.first_due().is_none() {
            return;
        }
        let session = rules.sender.session();
        if let Some(session) = session {
            self.expire_if_due(session);
        }
        match &rules.target {
            Target::Sessions => {}
            Target::OtherSession(session) => self.expire_if_due(*session),
            Target::Ring(ring, member) => self.expire_due_in_ring(ring, *member),
            Target::Locks(locks) => {
                for lock in locks {
                    match (session, request) {
                        (Some(session), _) => self.expire_wait_if_due(session, lock),
                        (None, Some(request)) => {
                            self.expire_wait_of_call(rules.sender.key(request.id), lock);
                        }
                        (None, None) => {}
                    }
                    self.expire_due_in_lock(lock);
                }
            }
        }
    }
}
