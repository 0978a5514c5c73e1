//! Acquires locks, and waits for locks that are held.
//!
//! An acquire request involves up to three things, each with its own lifetime:
//!
//! - The *call* is the client's in-flight request to this node. [`AcquireCall`] represents the
//!   call.
//! - The *command* is proposed to the Raft log. The state machine then grants the lock, rejects the
//!   request, or queues the request.
//! - The *wait* is the request's entry in the lock's queue. The queue is replicated, so the wait
//!   can outlive both the call and this node.
//!
//! Usually the wait ends first, and the call returns the result. If the call ends first, what
//! happens depends on whether the client can resume the wait with an idempotency key:
//!
//! | [`ClientKind`] | Client disconnects | Timeout, shutdown or loss of quorum |
//! |---|---|---|
//! | `WithoutKey` | cancel the wait, release a new lease | the same, and the call fails |
//! | `WithKey` | cancel the wait, keep any lease | keep the wait; the call fails |
//! | `Polling` | cancel the wait, keep any lease | keep the wait; the call returns `Queued` |
//!
//! A call fails with [`ServiceError::Unready`] if it is known to have had no effect, and with
//! [`ServiceError::Indeterminate`] otherwise. [`super::disconnect`] cancels the wait or releases
//! the lease.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use lockring_core::{
    Acquire, Acquirer, Command, Grant, LockName, Machine, Op, Outcome, QueuedRequest, Refusal,
    Reply, Request, level,
};
use tokio::task::{JoinHandle, yield_now};
use tokio::time::sleep_until;

use super::commit::OnStale;
use super::waiters::Waiter;
use super::{
    COMMIT_TIMEOUT, IdempotencyKey, Proposer, Service, ServiceError, ServiceResponse, outcome,
};
use crate::clock;
use crate::consensus::ProposeError;

/// How many times a call may propose its command. See [`WaitState::OutcomeMissed`].
const PROPOSALS_MAX: usize = 8;
/// With [`Polling::Within`], a call that opens a session waits for at most this part of the TTL.
const OPENING_TTL_DIVISOR: u64 = 6;

/// Whether and when a call may return [`AcquireOutcome::Queued`] instead of continuing to block.
/// Polling requires an idempotency key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Polling {
    /// The call never returns [`AcquireOutcome::Queued`].
    Off,
    /// The call returns after [`super::Settings::poll_window`] if the request is still queued (long
    /// polling).
    Long,
    /// Like [`Self::Long`], but the call returns after this time if that is earlier.
    Within(Duration),
    /// The call returns as soon as the request has been queued.
    Short,
}

/// The result of an acquire request that was not rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AcquireOutcome {
    /// The lock was granted to the session.
    Granted(Grant),
    /// The request is still queued. To continue waiting, the client retries the request with the
    /// same idempotency key.
    Queued(QueuedRequest),
}

type CallResult = Result<ServiceResponse<AcquireOutcome>, ServiceError>;

impl Service {
    /// Commits an acquire operation, and waits for the lock for as long as `acquire.wait_ms` and
    /// `polling` allow.
    ///
    /// Dropping the future is treated as a client disconnect.
    ///
    /// # Errors
    /// [`ServiceError::WaitTooLong`] or [`ServiceError::WaitWithoutKey`] if the request would have
    /// to wait beyond the end of this call and the client cannot poll. Otherwise, the same errors
    /// as [`Service::commit`].
    pub async fn acquire(
        &self,
        proposer: Proposer,
        key: IdempotencyKey,
        acquire: Acquire,
        polling: Polling,
    ) -> Result<ServiceResponse<AcquireOutcome>, ServiceError> {
        let wait_ms = acquire.wait_ms;
        let poll_window = self.inner.settings.poll_window;
        let (client, timeout) = match (key, polling) {
            (IdempotencyKey::Client { .. }, Polling::Long) => (ClientKind::Polling, poll_window),
            (IdempotencyKey::Client { .. }, Polling::Within(mut window)) => {
                // The client starts to renew a new session when it has the first response.
                if let Acquirer::Opening(new) = &acquire.by {
                    window = window.min(Duration::from_millis(new.ttl.ms() / OPENING_TTL_DIVISOR));
                }
                (ClientKind::Polling, window.min(poll_window))
            }
            (IdempotencyKey::Client { .. }, Polling::Short) => {
                (ClientKind::Polling, Duration::ZERO)
            }
            (IdempotencyKey::Client { .. }, Polling::Off) => {
                (ClientKind::WithKey, self.call_timeout(wait_ms)?)
            }
            (IdempotencyKey::Absent, Polling::Short) if wait_ms > 0 => {
                return Err(ServiceError::WaitWithoutKey { wait_ms });
            }
            (IdempotencyKey::Absent, _) => (ClientKind::WithoutKey, self.call_timeout(wait_ms)?),
        };

        // This node would end the wait at once, and the client would poll in a busy loop.
        if client == ClientKind::Polling && wait_ms > 0 && self.is_leaving() {
            return Err(ServiceError::unready(super::LEAVING));
        }

        let call = AcquireCall {
            service: self,
            proposer,
            client,
            request: self.request(key),
            keeps_wait: polling == Polling::Short && matches!(acquire.by, Acquirer::Opening(_)),
            acquire,
            stage: Stage::Done,
        };
        call.run(timeout).await
    }

    /// Returns the call timeout for a client that does not poll. Such a client must complete its
    /// entire wait in one call, so a `wait_ms` above the poll window is an error.
    fn call_timeout(&self, wait_ms: u64) -> Result<Duration, ServiceError> {
        let max = self.inner.settings.poll_window;
        if Duration::from_millis(wait_ms) > max {
            return Err(ServiceError::WaitTooLong { wait_ms, max });
        }
        Ok(max + self.commit_margin())
    }

    /// The time to allow for a commit, including a leader change.
    fn commit_margin(&self) -> Duration {
        COMMIT_TIMEOUT + self.inner.replica.timeout_margin()
    }
}

/// An in-flight acquire call. If the call is dropped before it has a result, its effects are rolled
/// back.
struct AcquireCall<'a> {
    service: &'a Service,
    proposer: Proposer,
    client: ClientKind,
    /// Identifies the command, so that the state machine recognizes a repeated proposal.
    request: Request,
    /// Whether a disconnect leaves the request in the queue. The connection of a batch says nothing
    /// about its callers, and the client of an opening request can close the session instead.
    keeps_wait: bool,
    acquire: Acquire,
    stage: Stage,
}

/// How the client can recover if its call ends while the request is still queued. See the table in
/// the module documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClientKind {
    /// The client sent no idempotency key, so it cannot retrieve the result by retrying.
    WithoutKey,
    /// The client can retry with its idempotency key, but expects the lock or an error.
    WithKey,
    /// The client has an idempotency key, and accepts [`AcquireOutcome::Queued`].
    Polling,
}

/// The progress of a call, which determines what [`Service::undo`] must roll back if the call ends
/// now.
pub(super) enum Stage {
    /// There is nothing to roll back.
    Done,
    /// The command has been proposed, and its result is not known yet.
    Proposed(Pin<Box<dyn Future<Output = Result<Reply, ProposeError>> + Send>>),
    /// The request was queued. The lock may have been granted to the request since then.
    Waiting(QueuedRequest),
    /// The lock was granted without waiting.
    Granted(Grant),
}

/// Why a call proposes its command.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    First,
    /// The wait has ended, and the call proposes the command again to retrieve the result.
    AfterWait,
}

/// What this node knows about a wait.
enum WaitState {
    /// The request is still in the queue.
    Queued(QueuedRequest),
    /// The wait has ended with a grant or a rejection.
    Ended(Reply),
    /// The wait has ended, but this call missed the result, for example because the node installed
    /// a Raft snapshot.
    ///
    /// Proposing the command again returns the stored result, or queues the request again if
    /// another call cancelled the wait.
    OutcomeMissed,
}

impl AcquireCall<'_> {
    async fn run(mut self, timeout: Duration) -> CallResult {
        let started = clock::instant();
        let result = if self.acquire.wait_ms == 0 {
            self.propose(Attempt::First).await.and_then(into_response)
        } else {
            self.propose_and_wait(started + timeout).await
        };

        // Verify that the lease has not ended during the call. Polling clients are exempt, because
        // they check the validity of their leases themselves.
        if self.client != ClientKind::Polling
            && let Ok(response) = &result
            && let AcquireOutcome::Granted(grant) = &response.body
        {
            // If the check fails, `drop` rolls back the grant.
            self.confirm(grant, clock::instant() - started).await?;
        }

        self.stage = Stage::Done;
        result
    }

    /// Proposes the command, and waits for the lock if the request is queued.
    async fn propose_and_wait(&mut self, deadline: Instant) -> CallResult {
        let service = self.service;
        let session = self.acquire.by.session();
        // Register for notifications before proposing, because the grant can be applied before the
        // proposal returns. A wait for any of several locks always ends in the first lock's queue.
        let first = self.acquire.locks()[0].clone();
        let mut waiter = service.inner.waiters.register(session, first);

        let mut attempt = Attempt::First;
        for _ in 0..PROPOSALS_MAX {
            let reply = self.propose(attempt).await?;
            let Outcome::Queued(wait) = reply.outcome else {
                return into_response(reply);
            };
            self.stage = Stage::Waiting(wait.clone());
            waiter.move_to(wait.session);

            let state = service
                .wait_in_queue(
                    &waiter,
                    self.acquire.locks(),
                    wait,
                    reply.revision,
                    deadline,
                )
                .await;
            match state {
                WaitState::Ended(reply) => return into_response(reply),
                WaitState::Queued(wait) => return self.end_while_queued(wait).await,
                WaitState::OutcomeMissed => attempt = Attempt::AfterWait,
            }
        }

        // Give up. Dropping the handle lets the rollback continue in the background.
        drop(self.undo());
        Err(ServiceError::Indeterminate)
    }

    /// Proposes the command, and returns the reply of the state machine.
    ///
    /// A reclaim may replace only a session that existed while the caller was connected. If the
    /// session is newer than this node's state was, the reclaim is therefore proposed again, which
    /// cannot happen once a disconnect has dropped the call.
    async fn propose(&mut self, attempt: Attempt) -> Result<Reply, ServiceError> {
        let is_ordered =
            self.acquire.reclaim && self.service.view(Machine::level) >= level::ORDERED_RECLAIM;
        if !is_ordered {
            return self.propose_once(attempt).await;
        }

        let mut revision = self.service.revision();
        let mut proposals = 0;
        loop {
            self.acquire.arrived = Some(revision);
            // A paused node finds both the request and the end of its connection in the socket. Let
            // the connection notice the end first.
            yield_now().await;

            let reply = self.propose_once(attempt).await?;
            proposals += 1;
            if reply.outcome != Outcome::Refused(Refusal::Overtaken) || proposals == PROPOSALS_MAX {
                return Ok(reply);
            }
            revision = reply.revision;
        }
    }

    async fn propose_once(&mut self, attempt: Attempt) -> Result<Reply, ServiceError> {
        self.service.inner.proposals.fetch_add(1, Ordering::Relaxed);
        let command = Command {
            request: Some(self.request),
            quotas: self.proposer.quotas,
            op: Op::Acquire(self.acquire.clone()),
        };
        // The cluster rejects a command as stale if it cannot rule out that the command is a
        // duplicate. Retrying such a command is safe only if its request ID is random and has never
        // been proposed before. See `Service::propose`.
        let on_stale = if self.client == ClientKind::WithoutKey && attempt == Attempt::First {
            OnStale::Retry
        } else {
            OnStale::Fail
        };

        // Store the proposal's future in `self.stage`, so that it survives if the client
        // disconnects. The rollback task can then await the result to find out what it must undo.
        let service = self.service.clone();
        let proposer = self.proposer.clone();
        self.stage = Stage::Proposed(Box::pin(async move {
            service.propose(&proposer, command, on_stale).await
        }));
        let Stage::Proposed(proposal) = &mut self.stage else {
            unreachable!("the stage was just set")
        };
        let proposed = proposal.await.map_err(ServiceError::from);
        self.stage = Stage::Done;

        match attempt {
            Attempt::First => proposed,
            Attempt::AfterWait => after_wait(proposed),
        }
    }

    /// Checks that the lease has not ended during the call. See [`super::confirm`].
    async fn confirm(&mut self, grant: &Grant, elapsed: Duration) -> Result<(), ServiceError> {
        // `Stage::Waiting` already covers a lease that was granted from the queue.
        if matches!(self.stage, Stage::Done) {
            self.stage = Stage::Granted(grant.clone());
        }
        let lease = [(self.acquire.granted_lock(grant), grant.fence)];
        self.service.confirm_grant(&lease, elapsed).await
    }

    /// Completes the call while the request is still queued.
    async fn end_while_queued(&mut self, wait: QueuedRequest) -> CallResult {
        match self.client {
            ClientKind::Polling => Ok(ServiceResponse::new(
                self.service.revision(),
                AcquireOutcome::Queued(wait),
            )),
            ClientKind::WithKey => Err(ServiceError::Indeterminate),
            ClientKind::WithoutKey => Err(self.cancel_wait().await),
        }
    }

    /// Cancels the wait, and returns the error for the client.
    async fn cancel_wait(&mut self) -> ServiceError {
        let undone = self.undo();
        // Wait for the rollback only if this node is leaving. In the other cases the cluster
        // usually has no leader, so the rollback can take a long time, and the call responds
        // without waiting. If the client then retries in the same session, the delayed rollback
        // does not affect the retry's wait or lease.
        if self.service.is_leaving()
            && let Some(undone) = undone
            && undone.await.unwrap_or(false)
        {
            return ServiceError::unready(super::LEAVING);
        }
        ServiceError::Indeterminate
    }

    /// Rolls back the current stage in a separate task, whose result is whether the rollback
    /// succeeded. Returns `None` if there is nothing to roll back.
    fn undo(&mut self) -> Option<JoinHandle<bool>> {
        let stage = std::mem::replace(&mut self.stage, Stage::Done);
        if matches!(stage, Stage::Done) || self.keeps_wait {
            return None;
        }

        let service = self.service.clone();
        let proposer = self.proposer.clone();
        let acquire = self.acquire.clone();
        let client = self.client;
        let undo = async move { service.undo(&proposer, stage, acquire, client).await };
        let inner = &self.service.inner;
        Some(inner.tasks.spawn_on(undo, &inner.runtime))
    }
}

impl Drop for AcquireCall<'_> {
    fn drop(&mut self) {
        // Dropping the handle lets the rollback continue in the background.
        drop(self.undo());
    }
}

impl Service {
    /// Waits until the request that was queued at revision `since` leaves the queue.
    ///
    /// Returns [`WaitState::Queued`] if the call must end first, because it has timed out or
    /// because this node is shutting down or has lost contact with the quorum.
    async fn wait_in_queue(
        &self,
        waiter: &Waiter<'_>,
        locks: &[LockName],
        mut wait: QueuedRequest,
        since: u64,
        deadline: Instant,
    ) -> WaitState {
        // A queued request times out only when the cluster commits a log entry, which is impossible
        // without a leader. The call would then block until `deadline`, the timeout of the call
        // itself. To avoid that, the call wakes at the earlier of two times: `deadline`, and
        // shortly after `wait.until`, when the queued request should have timed out.
        let wake_time = |wait: &QueuedRequest| {
            let left = Duration::from_millis(wait.until.ms_since(self.now()));
            deadline.min(clock::instant() + left + self.commit_margin())
        };
        let mut wake_at = wake_time(&wait);

        loop {
            let notice = tokio::select! {
                biased;
                notice = waiter.notice(since) => notice,
                () = sleep_until(wake_at.into()) => None,
                () = self.wait_until_unavailable() => None,
            };
            if let Some(notice) = notice {
                let is_for_other_wait = notice.ticket.is_some_and(|ticket| ticket != wait.ticket);
                if is_for_other_wait {
                    continue;
                }
                match notice.outcome {
                    Some(outcome) => return WaitState::ended(notice.revision, outcome),
                    None if locks.len() == 1 => return WaitState::OutcomeMissed,
                    // The request may have been granted one of its other locks.
                    None => {}
                }
            }

            // A notification may have been missed, so look up the wait in the state machine.
            let current = match self.wait_state(locks, &wait) {
                WaitState::Queued(current) => current,
                ended => return ended,
            };
            // Another call of the same session may have extended the wait.
            if current.until > wait.until {
                wake_at = wake_time(&current);
            }
            wait = current;

            if self.is_unavailable() || clock::instant() >= wake_at {
                return WaitState::Queued(wait);
            }
        }
    }

    /// Looks up a wait in this node's state machine.
    fn wait_state(&self, locks: &[LockName], wait: &QueuedRequest) -> WaitState {
        self.view(|machine| {
            let lease = |(lock, choice)| {
                let grant = machine.lease(wait.session, lock)?;
                Some(Grant { choice, ..grant })
            };
            // A later wait of the session for the same first lock may have a different list.
            let is_own = |it: &QueuedRequest| locks.len() == 1 || it.ticket == wait.ticket;
            if let Some(current) = machine.wait(wait.session, &locks[0]).filter(is_own) {
                WaitState::Queued(current)
            } else if let Some(grant) = locks.iter().zip(0..).find_map(lease) {
                WaitState::ended(machine.revision(), Outcome::Granted(grant))
            } else {
                WaitState::OutcomeMissed
            }
        })
    }
}

impl WaitState {
    const fn ended(revision: u64, outcome: Outcome) -> Self {
        Self::Ended(Reply {
            revision,
            replayed: false,
            outcome,
        })
    }
}

/// Converts a grant or a rejection into the result of the call.
fn into_response(reply: Reply) -> CallResult {
    let extract = outcome!(Outcome::Granted(grant) => AcquireOutcome::Granted(grant));
    ServiceResponse::from_reply(reply, extract)
}

/// Adjusts the result of an [`Attempt::AfterWait`].
///
/// If that attempt fails to retrieve the result, the lock may nevertheless have been granted. The
/// error must therefore be [`ServiceError::Indeterminate`], not an error that promises that the
/// call had no effect.
fn after_wait(proposed: Result<Reply, ServiceError>) -> Result<Reply, ServiceError> {
    match proposed {
        Ok(reply) if reply.outcome != Outcome::Refused(Refusal::StaleRequest) => Ok(reply),
        Ok(_) | Err(_) => Err(ServiceError::Indeterminate),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_outcome_of_a_wait_is_not_reported_as_no_effect() {
        let refused = |refusal| Reply {
            revision: 7,
            replayed: false,
            outcome: Outcome::Refused(refusal),
        };
        let unready = ProposeError::Unready { leader: Some(1) };
        let forgotten = refused(Refusal::StaleRequest);
        for proposed in [Err(unready.into()), Ok(forgotten)] {
            assert_eq!(after_wait(proposed), Err(ServiceError::Indeterminate));
        }
        let known = refused(Refusal::RequestIdReused);
        assert_eq!(after_wait(Ok(known.clone())), Ok(known));
    }
}
