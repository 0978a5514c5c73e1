//! Acquiring locks, and waiting for them.
//!
//! Three things are involved in an acquire that waits: the *command*, which is committed or not;
//! the *wait*, which is a replicated entry in the queue of the lock and survives a failure of this
//! node; and the *call*, a client's open request to this node.
//!
//! A client that polls (see [`Polling`]) can get the response that it is still queued. Its wait
//! goes on until its deadline, even without a call. All other clients get the lock or an error, so
//! their wait must fit into one call.
//!
//! If the client disconnects before it has a response, [`AcquireCall`] ends the wait. It also ends
//! a lease that certainly comes from this call, unless the client has sent a key: then the client
//! can ask for the outcome again.
//!
//! When this node stops or cannot reach a quorum, all calls end. A wait with a key keeps its
//! position, and one without a key is undone. Unless the client polls, the call fails: with
//! [`ServiceError::Unready`] if it certainly had no effect, and otherwise with
//! [`ServiceError::Indeterminate`].

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use lockring_core::{
    Acquire, Acquirer, Command, Grant, NewSession, Op, Outcome, Queued, Refusal, Reply, Request,
};
use tokio::task::JoinHandle;
use tokio::time::sleep_until;

use super::waiters::Waiter;
use super::{Answer, COMMIT_WITHIN, Key, Proposer, Service, ServiceError, outcome};
use crate::clock;
use crate::consensus::ProposeError;

/// How many times a call may propose its command. It proposes the command again if the wait has
/// ended and the call has missed the outcome.
const PROPOSALS_MAX: usize = 8;

/// Whether a client accepts [`Acquired::Queued`], and when. It needs a key to poll again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Polling {
    /// Never.
    Off,
    /// After [`super::Settings::poll_window`].
    Long,
    /// As soon as the request is in the queue.
    Short,
}

/// The result of an acquire that was not refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Acquired {
    /// The session has the lease.
    Granted(Grant),
    /// The lock is still held. To continue to wait, the client retries the request with the same
    /// key.
    Queued(Queued),
}

impl Service {
    /// Commits an acquire, and waits for the lock as long as the operation and `polling` allow.
    ///
    /// Dropping the future means that the client has disconnected.
    ///
    /// # Errors
    /// [`ServiceError::Invalid`] if the client could not wait for so long, and as
    /// [`Service::commit`].
    pub async fn acquire(
        &self,
        proposer: Proposer,
        key: Key,
        acquire: Acquire,
        polling: Polling,
    ) -> Result<Answer<Acquired>, ServiceError> {
        let poll_window = self.inner.settings.poll_window;
        let has_client_key = matches!(key, Key::Client { .. });
        let polls = has_client_key && polling != Polling::Off;

        let wait = Duration::from_millis(acquire.wait_ms);
        if !polls && polling == Polling::Short && !wait.is_zero() {
            let bound = "0 in an entry of a batch without an `idempotency_key`";
            return Err(ServiceError::invalid("wait_ms", acquire.wait_ms, bound));
        }
        if !polls && wait > poll_window {
            let bound = format!(
                "at most {} (to wait for longer, repeat the request after status 408, with a new \
                 key if it has one; or send `Prefer: respond-async` and a random \
                 `Idempotency-Key`, and repeat it after status 202)",
                poll_window.as_millis()
            );
            return Err(ServiceError::invalid("wait_ms", acquire.wait_ms, bound));
        }

        let window = if !polls {
            // The wait fits into the window, but the commit and a change of the leader take time,
            // too.
            poll_window + COMMIT_WITHIN + self.inner.replica.timeout_margin()
        } else if polling == Polling::Long {
            poll_window
        } else {
            Duration::ZERO
        };
        let call = AcquireCall {
            service: self,
            request: self.request(key),
            acquire,
            is_new: !has_client_key,
            has_client_key,
            polls,
            proposer,
            stage: Stage::Done,
        };
        call.run(window).await
    }
}

type Proposal = Pin<Box<dyn Future<Output = Result<Reply, ProposeError>> + Send>>;

/// What [`Service::undo`] has to undo if the call ends now.
pub(super) enum Stage {
    /// Nothing.
    Done,
    /// A command whose outcome is not known yet.
    Proposed(Proposal),
    /// A wait, or the lease that it has led to.
    Waiting(Queued),
    /// A lease that was granted without a wait.
    Granted(Grant),
}

/// An acquire in progress.
struct AcquireCall<'a> {
    service: &'a Service,
    request: Request,
    acquire: Acquire,
    /// See [`Service::propose`].
    is_new: bool,
    /// Whether the client sent a key.
    has_client_key: bool,
    /// Whether the client accepts [`Acquired::Queued`].
    polls: bool,
    proposer: Proposer,
    stage: Stage,
}

type CallResult = Result<Answer<Acquired>, ServiceError>;

/// Ends a call with the outcome of its command.
fn granted(reply: Reply) -> CallResult {
    Answer::of(
        reply,
        outcome!(Outcome::Granted(grant) => Acquired::Granted(grant)),
    )
}

impl AcquireCall<'_> {
    async fn run(mut self, window: Duration) -> CallResult {
        let begun = clock::instant();
        let result = self.propose_and_wait(window).await;

        if !self.polls
            && let Ok(answer) = &result
            && let Acquired::Granted(grant) = &answer.body
        {
            if matches!(self.stage, Stage::Done) {
                self.stage = Stage::Granted(grant.clone());
            }
            let lease = [(&self.acquire.lock, grant.fence)];
            let elapsed = clock::instant() - begun;
            self.service.confirm_grant(&lease, elapsed).await?;
        }

        self.stage = Stage::Done;
        result
    }

    async fn propose_and_wait(&mut self, window: Duration) -> CallResult {
        if self.acquire.wait_ms == 0 {
            return granted(self.propose().await?);
        }
        let service = self.service;
        let deadline = clock::instant() + window;
        let (Acquirer::Session(session) | Acquirer::OneLease(NewSession { session, .. })) =
            self.acquire.by;
        // The waiter is registered first, because the grant can be applied before the proposal
        // returns.
        let waiters = &service.inner.waiters;
        let mut waiter = waiters.register(session, self.acquire.lock.clone());
        for attempt in 0..PROPOSALS_MAX {
            let proposed = self.propose().await;
            let reply = if attempt == 0 {
                proposed?
            } else {
                after_wait(proposed)?
            };
            let Outcome::Queued(wait) = reply.outcome else {
                return granted(reply);
            };
            self.stage = Stage::Waiting(wait.clone());
            waiter.move_to(wait.session);
            let ended = self.wait(&waiter, wait, reply.revision, deadline);
            if let Some(ended) = ended.await {
                return ended;
            }
        }

        drop(self.undo());
        Err(ServiceError::Indeterminate)
    }

    /// Proposes the command. If the client disconnects, the proposal goes on in [`Self::undo`].
    async fn propose(&mut self) -> Result<Reply, ServiceError> {
        let inner = &self.service.inner;
        inner.proposals.fetch_add(1, Ordering::Relaxed);
        let command = Command {
            request: Some(self.request),
            quotas: self.proposer.quotas,
            op: Op::Acquire(self.acquire.clone()),
        };
        let service = self.service.clone();
        let proposer = self.proposer.clone();
        let is_new = std::mem::take(&mut self.is_new);
        let proposal = async move { service.propose(&proposer, command, is_new).await };
        self.stage = Stage::Proposed(Box::pin(proposal));
        let Stage::Proposed(proposal) = &mut self.stage else {
            unreachable!("the line before sets it")
        };
        let reply = proposal.await;
        self.stage = Stage::Done;
        Ok(reply?)
    }

    /// Waits until the call can be answered, or until `deadline`. `None`: the wait has ended and
    /// this call has missed the outcome, so the command must be proposed again.
    async fn wait(
        &mut self,
        waiter: &Waiter<'_>,
        mut wait: Queued,
        since: u64,
        deadline: Instant,
    ) -> Option<CallResult> {
        let service = self.service;
        // A log entry ends the wait. Without a leader there is none, so the call needs a time limit
        // of its own.
        let end_of = |wait: &Queued| {
            let left = Duration::from_millis(wait.until.ms_since(service.now()));
            deadline.min(
                clock::instant() + left + COMMIT_WITHIN + service.inner.replica.timeout_margin(),
            )
        };
        let mut end = end_of(&wait);

        loop {
            let notice = tokio::select! {
                biased;
                notice = waiter.notice(since) => notice,
                () = sleep_until(end.into()) => None,
                () = service.clients_must_leave() => None,
            };
            if let Some(notice) = notice {
                if notice.ticket.is_some_and(|ticket| ticket != wait.ticket) {
                    continue;
                }
                return notice.outcome.map(|outcome| {
                    granted(Reply {
                        revision: notice.revision,
                        replayed: false,
                        outcome,
                    })
                });
            }

            match self.find_wait(&wait) {
                Ok(current) => {
                    // Another call of the session can have made the wait longer.
                    if current.until > wait.until {
                        end = end_of(&current);
                    }
                    wait = current;
                }
                Err(reply) => return reply.map(granted),
            }

            if service.sends_clients_away() || clock::instant() >= end {
                return Some(self.end_while_queued(wait).await);
            }
        }
    }

    /// Finds the wait in the state. If it has ended, the error has the lease that it led to, or is
    /// `None` if the command must be proposed again to get the outcome.
    fn find_wait(&self, wait: &Queued) -> Result<Queued, Option<Reply>> {
        let lock = &self.acquire.lock;
        self.service.view(|machine| {
            machine.wait(wait.session, lock).ok_or_else(|| {
                let lease = machine.lease(wait.session, lock)?;
                Some(Reply {
                    revision: machine.revision(),
                    replayed: false,
                    outcome: Outcome::Granted(lease),
                })
            })
        })
    }

    /// Ends the call. With a key, the client can continue to wait; otherwise, the wait ends too.
    async fn end_while_queued(&mut self, wait: Queued) -> CallResult {
        if self.polls {
            return Ok(Answer::new(self.service.revision(), Acquired::Queued(wait)));
        }
        if self.has_client_key {
            return Err(ServiceError::Indeterminate);
        }

        let undone = self.undo();
        // If this node is not stopping, the call has run out of time, usually because there is no
        // leader. Then the undo can take long, so the client gets its response before the undo
        // ends. If the client then retries the acquire in its session, the undo does not end the
        // wait or the lease of the retry.
        if self.service.inner.stopping.is_cancelled()
            && let Some(undone) = undone
            && undone.await.unwrap_or(false)
        {
            return Err(ServiceError::unready("this node is stopping"));
        }
        Err(ServiceError::Indeterminate)
    }

    /// Undoes the call in a task of its own, which returns whether that has succeeded.
    fn undo(&mut self) -> Option<JoinHandle<bool>> {
        let stage = std::mem::replace(&mut self.stage, Stage::Done);
        if matches!(stage, Stage::Done) {
            return None;
        }
        let service = self.service.clone();
        let acquire = self.acquire.clone();
        let has_client_key = self.has_client_key;
        let inner = &self.service.inner;
        let proposer = self.proposer.clone();
        let undo = async move {
            service
                .undo(&proposer, stage, acquire, has_client_key)
                .await
        };
        Some(inner.tasks.spawn_on(undo, &inner.runtime))
    }
}

impl Drop for AcquireCall<'_> {
    fn drop(&mut self) {
        drop(self.undo());
    }
}

/// The result of proposing a command again after its wait has ended. If the outcome is unknown, the
/// session may have acquired the locks, so the error must not say that the call had no effect.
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
