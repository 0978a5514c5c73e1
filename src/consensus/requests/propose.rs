//! Commits a command through the current leader, and retries until the deadline.
//!
//! On the leader, the command goes to the batcher. A follower forwards it to the leader and waits
//! for the reply. If the leader changes or the connection breaks, the outcome is unknown. A command
//! with a request ID is then retried at the next leader, because the state machine deduplicates by
//! request ID (§6.3). A command without one fails as indeterminate.
//!
//! All forwarded commands share one connection, so each access token has a flow-control window. The
//! window limits a token's in-flight commands to what the log can absorb in one round trip.
//! Additional commands would only queue at the leader, and would cause head-of-line blocking for
//! other tokens on the connection.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use lockring_core::{Command, NodeId, Outcome, Refusal, Reply, TokenId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};

use crate::consensus::batching::batcher::CommitError;
use crate::consensus::batching::queue::{ENTRY_COST, Scheduling};
use crate::consensus::log::applier::ApplyProgress;
use crate::consensus::replica::{Replica, ReplicaInner, WindowKey};
use crate::consensus::role::{BACKOFF_MIN, wait_for_new_leader};
use crate::consensus::status::{ProposeError, Role};
use crate::consensus::wire;
use crate::watch::WaitUntil;
use crate::{clock, trace};

/// The size of a flow-control window, as the total cost of the forwarded commands in flight.
///
/// A forwarded command is in flight for two round trips: one from the follower to the leader, and
/// one in which the leader commits it. The window allows two full entries for each round trip, so
/// four in total.
const WINDOW_COST: u32 = 4 * ENTRY_COST;

impl Replica {
    /// Commits a command on behalf of the access token `token_id`, and returns the reply once this
    /// node has applied the command.
    ///
    /// If the future is dropped, the command has no effect, unless it is already being written to
    /// the log, or was sent to the leader.
    ///
    /// # Errors
    /// [`ProposeError::Indeterminate`] if the command may have taken effect. The other errors
    /// guarantee that the command had no effect.
    pub async fn propose(
        &self,
        token_id: TokenId,
        command: Command,
        within: Duration,
    ) -> Result<Reply, ProposeError> {
        let inner = &self.inner;
        let _in_progress = inner.proposals.token();
        if inner.proposals.is_closed() {
            return Err(inner.unready());
        }

        let deadline = inner.deadline(within);
        // Check the level before forwarding, because an older leader cannot decode the command.
        self.reach_level(command.op.rules().level, deadline).await?;

        let mut role = self.role();
        // Whether any attempt so far may have taken effect.
        let mut in_doubt = false;
        let mut backoff = BACKOFF_MIN;

        loop {
            let known = role.borrow_and_update().clone();
            match inner.try_commit(&known, token_id, &command, deadline).await {
                // The retry is too old for the idempotency window. An earlier attempt may have
                // taken effect, but the state machine no longer has its outcome.
                Ok(reply) if in_doubt && is_stale(&reply) => {
                    return Err(ProposeError::Indeterminate);
                }
                Ok(reply) => return Ok(reply),
                Err(CommitError::NoEffect) => {}
                Err(CommitError::Unknown) => in_doubt = true,
            }

            let stopped = role.has_changed().is_err();
            let gives_up = clock::now() >= deadline || !role.borrow().reaches_quorum;
            if stopped || gives_up || (in_doubt && command.request.is_none()) {
                let error = if in_doubt {
                    ProposeError::Indeterminate
                } else if stopped {
                    ProposeError::Stopped
                } else {
                    inner.unready()
                };
                return Err(error);
            }

            backoff = wait_for_new_leader(&mut role, &known, backoff, deadline).await;
        }
    }

    /// Waits until this replica has applied `revision`.
    pub async fn wait_applied(&self, revision: u64, within: Duration) -> Result<(), ProposeError> {
        let deadline = self.inner.deadline(within);
        self.inner
            .wait_progress(deadline, |progress| progress.revision >= revision)
            .await
    }
}

impl ReplicaInner {
    /// Makes one attempt to commit a command: through the batcher if this node is the leader, and
    /// otherwise by forwarding the command to the leader.
    async fn try_commit(
        &self,
        role: &Role,
        token_id: TokenId,
        command: &Command,
        deadline: Instant,
    ) -> Result<Reply, CommitError> {
        let scheduling = Scheduling::of(token_id, command, &self.applied.machine);
        if !role.reaches_quorum {
            return Err(CommitError::NoEffect);
        }

        match role.leader {
            None => Err(CommitError::NoEffect),
            Some(leader) if leader == self.id => {
                self.batcher
                    .commit(scheduling, command.clone(), deadline)
                    .await
            }
            Some(leader) => {
                let mut roles = self.role.clone();
                let mut changed = std::pin::pin!(roles.wait_until(|current| current != role));
                let permit = tokio::select! {
                    biased;
                    permit = self.reserve_window(leader, scheduling) => permit,
                    _ = &mut changed => return Err(CommitError::NoEffect),
                    () = sleep_until(deadline) => return Err(CommitError::NoEffect),
                };

                let within = deadline - clock::now();
                let reply = tokio::select! {
                    biased;
                    reply = self.forward(leader, token_id, command, permit, within) => reply?,
                    _ = changed => return Err(CommitError::Unknown),
                };

                // Read-your-writes: the caller's next read may go to this node.
                let revision = reply.revision;
                self.wait_progress(deadline, |progress| progress.revision >= revision)
                    .await
                    .map(|()| reply)
                    .map_err(|_| CommitError::Unknown)
            }
        }
    }

    /// Waits for room in the command's flow-control window, and reserves the command's cost.
    async fn reserve_window(&self, leader: NodeId, scheduling: Scheduling) -> OwnedSemaphorePermit {
        let key = WindowKey {
            leader,
            token_id: scheduling.token_id,
            is_high_priority: scheduling.is_high_priority,
        };
        let new_window = || Arc::new(Semaphore::new(WINDOW_COST as usize));
        let window = Arc::clone(
            self.forward_windows
                .lock()
                .entry(key)
                .or_insert_with(new_window),
        );
        // A command that costs more than the whole window could otherwise never be sent.
        let cost = scheduling.cost.min(WINDOW_COST);
        // Try without awaiting first. Tokio's `acquire` can yield even if permits are available,
        // which would let a later command overtake this one.
        if let Ok(permit) = Arc::clone(&window).try_acquire_many_owned(cost) {
            return permit;
        }
        window
            .acquire_many_owned(cost)
            .await
            .expect("the semaphore is never closed")
    }

    /// Sends a command to the leader, and waits until it is committed.
    async fn forward(
        &self,
        leader: NodeId,
        token_id: TokenId,
        command: &Command,
        permit: OwnedSemaphorePermit,
        within: Duration,
    ) -> Result<Reply, CommitError> {
        let trace = trace::current();
        let proposal = wire::Proposal {
            trace: trace.as_deref(),
            token_id,
            command: Cow::Borrowed(command),
        };
        let links = &self.links;
        links
            .call_with_permit(leader, wire::PROPOSE, &proposal, within, Some(permit))
            .await
            .unwrap_or_else(|error| {
                if error.may_have_been_served() {
                    Err(CommitError::Unknown)
                } else {
                    Err(CommitError::NoEffect)
                }
            })
    }

    /// Waits until this node has applied enough entries for `reached` to return `true`. Fails at
    /// the deadline, or if the node cannot reach a quorum.
    pub(crate) async fn wait_progress(
        &self,
        deadline: Instant,
        reached: impl Fn(&ApplyProgress) -> bool,
    ) -> Result<(), ProposeError> {
        if reached(&self.applied.progress.borrow()) {
            return Ok(());
        }
        let mut progress = self.applied.progress.subscribe();
        let mut role = self.role.clone();
        tokio::select! {
            biased;
            applied = progress.wait_until(|current| reached(current)) => match applied {
                Ok(_) => Ok(()),
                Err(_) => Err(ProposeError::Stopped),
            },
            _ = role.wait_until(|role| !role.reaches_quorum) => Err(self.unready()),
            () = sleep_until(deadline) => Err(self.unready()),
        }
    }

    pub(crate) fn unready(&self) -> ProposeError {
        let leader = self.role.borrow().usable_leader();
        ProposeError::Unready { leader }
    }
}

/// Whether the state machine has rejected the request as too old for the idempotency window.
fn is_stale(reply: &Reply) -> bool {
    matches!(reply.outcome, Outcome::Refused(Refusal::StaleRequest))
}
