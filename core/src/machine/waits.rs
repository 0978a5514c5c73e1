//! Manages the queues of locks: adds waiters, lets multiple requests share a waiter, reattaches a
//! caller after a lost connection, and removes waiters.
//!
//! A request for any of several locks has a waiter in each of their queues. The functions that take
//! a lock and a ticket accept any of these locks, and act on all waiters of the request.

use core::mem::take;

use super::Machine;
use crate::deadlines::DeadlineKind;
use crate::event::EventData;
use crate::limits::{CALLS_PER_WAIT_MAX, WAIT_MS_MAX};
use crate::lock::{LeaseSpec, Waiter};
use crate::name::{LockName, RequestId, SessionId};
use crate::outcome::{Limit, Outcome, QueuedRequest, Refusal, SessionEndCause, check_limit};
use crate::session::State;
use crate::time::{ClusterTime, Deadline};
use crate::usage::Usage;

impl Machine {
    /// Returns the deadline for a request that starts waiting now. The wait time is capped at
    /// [`WAIT_MS_MAX`].
    pub(crate) fn wait_deadline(&self, wait_ms: u64) -> Deadline {
        self.clock.plus_ms(wait_ms.min(WAIT_MS_MAX))
    }

    /// Appends a waiter to the queue of each lock. The current revision becomes their ticket.
    pub(crate) fn enqueue(
        &mut self,
        id: SessionId,
        locks: &[LockName],
        spec: &LeaseSpec,
        until: Deadline,
    ) -> QueuedRequest {
        let mut first = None;
        for (lock, choice) in locks.iter().zip(0..) {
            let waiter = Waiter {
                session: id,
                ticket: self.revision,
                attachment: self.revision,
                since: self.clock,
                until,
                spec: LeaseSpec {
                    choice: (locks.len() > 1).then_some(choice),
                    ..spec.clone()
                },
            };
            first.get_or_insert(self.insert_waiter(lock, waiter));
        }
        first.expect("a request has a lock")
    }

    /// Adds a waiter to a lock's queue, at the position that its ticket determines.
    pub(crate) fn insert_waiter(&mut self, lock: &LockName, waiter: Waiter) -> QueuedRequest {
        let ticket = waiter.ticket;
        self.deadlines
            .insert(waiter.until, DeadlineKind::Wait(ticket, lock.clone()));
        let session = self
            .sessions
            .adjust_wait_count(waiter.session, 1)
            .expect("the session of a new waiter is alive");
        self.usage.add(session.token_id, waiter.usage(lock));
        self.locks.enqueue(lock, waiter);
        self.queued(lock, ticket)
    }

    /// Returns the description of a waiter that is sent to its caller.
    pub(super) fn queued(&self, lock: &LockName, ticket: u64) -> QueuedRequest {
        let (position, waiter) = self
            .locks
            .waiter(lock, ticket)
            .expect("the waiter is queued");
        QueuedRequest {
            session: waiter.session,
            ticket,
            attachment: waiter.attachment,
            position,
            until: waiter.until,
        }
    }

    /// Lets another request from the same session share an existing waiter. The waiter uses the
    /// latest deadline among its requests, and only the most recent caller can abandon it.
    pub(crate) fn join_wait(
        &mut self,
        lock: &LockName,
        ticket: u64,
        wait_ms: u64,
    ) -> Result<Outcome, Refusal> {
        let locks = self.locks.awaited(lock, ticket);
        if wait_ms == 0 {
            return Err(self.unavailable_refusal(&locks));
        }
        let calls = self.dedup.count_waiting(ticket);
        check_limit(calls < CALLS_PER_WAIT_MAX, Limit::CallsPerWait)?;
        let wait = self.queued(lock, ticket);
        let until = self.wait_deadline(wait_ms);
        self.check_usage(self.expect_token_id(wait.session), Usage::waiting_calls(1))?;

        for lock in locks.iter().filter(|_| until > wait.until) {
            let kind = DeadlineKind::Wait(ticket, lock.clone());
            self.deadlines.replace(Some(wait.until), Some(until), kind);
            let waiter = self
                .locks
                .waiter_mut(lock, ticket)
                .expect("the waiter is queued");
            waiter.until = until;
            let session = self
                .sessions
                .row_mut(wait.session)
                .expect("every waiter has a session");
            if session.was_opened_for_wait(lock) {
                session.expires_at = until;
            }
        }
        Ok(Outcome::Queued(self.attach(lock, ticket)))
    }

    /// Attaches the caller of the current command to a waiter. Earlier callers can then no longer
    /// remove the waiter by disconnecting.
    pub(super) fn attach(&mut self, lock: &LockName, ticket: u64) -> QueuedRequest {
        for lock in self.locks.awaited(lock, ticket).iter() {
            let waiter = self
                .locks
                .waiter_mut(lock, ticket)
                .expect("the waiter is queued");
            waiter.attachment = self.revision;
        }
        self.queued(lock, ticket)
    }

    /// Removes a waiter that has timed out, in a separate revision.
    pub(super) fn expire_wait(&mut self, lock: &LockName, ticket: u64) {
        self.revision += 1;
        self.time_out(lock, ticket);
        self.finish_revision();
    }

    /// Removes the waiter that an earlier attempt of this request created, if it has timed out.
    ///
    /// For a single-lease session, each attempt proposes a different session ID, so the waiter can
    /// be found only by the request ID.
    pub(crate) fn expire_wait_of_call(&mut self, call: RequestId, lock: &LockName) {
        let Some(ticket) = self.dedup.waiting.get(&call).map(|first| first.ticket) else {
            return;
        };
        let waiter = self.locks.waiter(lock, ticket);
        if waiter.is_some_and(|(_, waiter)| waiter.until <= self.clock) {
            self.expire_wait(lock, ticket);
        }
    }

    /// Removes the session's waiter from a lock's queue if the waiter has timed out.
    pub(crate) fn expire_wait_if_due(&mut self, id: SessionId, lock: &LockName) {
        let wait = self.locks.wait_of(id, lock).map(|(_, waiter)| waiter);
        if let Some(waiter) = wait.filter(|waiter| waiter.until <= self.clock) {
            self.expire_wait(lock, waiter.ticket);
        }
    }

    /// Removes a waiter, and rejects its requests with [`Refusal::WaitTimeout`] for their first
    /// lock.
    pub(super) fn time_out(&mut self, lock: &LockName, ticket: u64) {
        let lock = &self.locks.awaited(lock, ticket)[0];
        let refusal = Refusal::WaitTimeout {
            holders: self.holders_for_refusal(lock),
            lock: lock.clone(),
            position: self.queued(lock, ticket).position,
        };
        self.end_wait(lock, ticket, Some(refusal));
    }

    /// Removes a waiter without granting the lock. If the session was opened only for this lock,
    /// the session ends later in this revision.
    ///
    /// `refusal` becomes the outcome of the waiter's requests. `None` means that the caller
    /// abandoned the waiter. A retry then joins the queue again, unless it is for a session of
    /// [`crate::Acquirer::Opening`] that has ended.
    pub(crate) fn end_wait(&mut self, lock: &LockName, ticket: u64, refusal: Option<Refusal>) {
        let locks = self.locks.awaited(lock, ticket);
        let Waiter { session, since, .. } = self.leave_queues(&locks, ticket);
        // The callers have accounted for one waiter.
        let budget = &mut self.effects.cleanup_budget;
        *budget = budget.saturating_sub(locks.len() - 1);

        let row = self
            .sessions
            .row(session)
            .expect("every waiter has a session");
        let calls = self.dedup.end_wait(ticket);
        let is_unused_opening = calls.iter().any(|call| call.opens)
            && (&row.state, row.leases, row.waits) == (&State::Open, 0, 0)
            && row.expires_at > self.clock;
        let cause = SessionEndCause::Closed;
        if row.was_opened_for_wait(&locks[0]) || is_unused_opening {
            self.effects.ending.push_back((session, cause));
        }

        // A retry must not open the session again once its end has been forgotten.
        let gone = is_unused_opening.then_some(Refusal::session_gone(session, cause));
        if let Some(refusal) = refusal.clone().or(gone) {
            let outcome = Outcome::Refused(refusal);
            for call in calls {
                self.store_outcome(call, &outcome);
            }
        }

        for lock in locks.iter() {
            self.report_wait_end(lock, session, ticket, since, refusal.clone());
        }
    }

    /// Emits the event for a waiter that has left a queue without a grant, and lets the waiters
    /// behind it move up.
    pub(super) fn report_wait_end(
        &mut self,
        lock: &LockName,
        session: SessionId,
        ticket: u64,
        since: ClusterTime,
        refusal: Option<Refusal>,
    ) {
        self.effects.freed.push_back(lock.clone());
        self.emit(EventData::WaitEnded {
            lock: lock.clone(),
            session,
            ticket,
            refusal,
            waited_ms: self.clock.ms_since(since),
        });
    }

    /// Removes all waiters of a request from the queues of its `locks`, and returns one of them.
    pub(super) fn leave_queues(&mut self, locks: &[LockName], ticket: u64) -> Waiter {
        let mut calls = Usage::waiting_calls(self.dedup.count_waiting(ticket));
        let mut last = None;
        for lock in locks {
            let waiter = last.insert(self.locks.dequeue(lock, ticket));
            self.deadlines
                .remove(waiter.until, DeadlineKind::Wait(ticket, lock.clone()));
            let token_id = self
                .sessions
                .adjust_wait_count(waiter.session, -1)
                .expect("every waiter has a session")
                .token_id;
            // The calls are charged only once.
            self.usage
                .remove(token_id, waiter.usage(lock) + take(&mut calls));
        }
        last.expect("a request has a lock")
    }
}
