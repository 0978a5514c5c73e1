//! Commits a command through the current leader, and retries until the deadline.
//!
//! On the leader, the command goes to the batcher. A follower sends it to the leader and receives
//! the reply. If the leader changes or the connection breaks, the outcome is unknown. A command
//! with a request id is then sent to the next leader, because the state machine returns the first
//! outcome for a known id. A command without one fails as indeterminate.
//!
//! All forwarded commands share one connection. So a follower sends only as many of one access
//! token as the log can take until their replies arrive. More would only wait at the leader, and
//! delay the commands of other tokens on their way there.

use std::sync::Arc;
use std::time::Duration;

use lockring_core::{Command, NodeId, Outcome, Refusal, Reply, TokenId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};

use crate::consensus::batching::batcher::Failure;
use crate::consensus::batching::queue::{ENTRY_COST, Scheduling};
use crate::consensus::log::applier::Progress;
use crate::consensus::replica::{Replica, ReplicaInner};
use crate::consensus::role::{PAUSE_MIN, wait_for_new_leader};
use crate::consensus::status::{ProposeError, Role};
use crate::consensus::wire;
use crate::{clock, trace};

/// The cost of the commands of one token that can be on their way: two full entries, for the round
/// trip of the commit and for that of the call.
const WINDOW: u32 = 4 * ENTRY_COST;

impl Replica {
    /// Commits a command for a client with this access token. Returns its reply after this node has
    /// applied the command.
    ///
    /// If the future is dropped, the command has no effect, unless it is already being written to
    /// the log, or was sent to the leader.
    ///
    /// # Errors
    /// [`ProposeError`] says whether the command had no effect, or whether that is unknown.
    pub async fn propose(
        &self,
        token_id: TokenId,
        command: Command,
        within: Duration,
    ) -> Result<Reply, ProposeError> {
        let inner = &self.inner;
        let deadline = inner.deadline(within);
        let mut role = self.role();
        let mut in_doubt = false;
        let mut pause = PAUSE_MIN;
        loop {
            let known = role.borrow_and_update().clone();
            match inner.attempt(&known, token_id, &command, deadline).await {
                // An earlier attempt may have had an effect whose outcome the state machine no
                // longer has.
                Ok(reply) if in_doubt && is_stale(&reply) => {
                    return Err(ProposeError::Indeterminate);
                }
                Ok(reply) => return Ok(reply),
                Err(Failure::NoEffect) => {}
                Err(Failure::Unknown) => in_doubt = true,
            }
            let stopped = role.has_changed().is_err();
            let hopeless = clock::now() >= deadline || !role.borrow().reaches_quorum;
            if stopped || hopeless || (in_doubt && command.request.is_none()) {
                return Err(match (in_doubt, stopped) {
                    (true, _) => ProposeError::Indeterminate,
                    (false, true) => ProposeError::Stopped,
                    (false, false) => inner.unready(),
                });
            }
            pause = wait_for_new_leader(&mut role, &known, pause, deadline).await;
        }
    }

    /// Waits until this replica has applied this revision.
    pub async fn wait_applied(&self, revision: u64, within: Duration) -> Result<(), ProposeError> {
        let deadline = self.inner.deadline(within);
        self.inner
            .wait_progress(deadline, |progress| progress.revision >= revision)
            .await
    }
}

impl ReplicaInner {
    async fn attempt(
        &self,
        role: &Role,
        token_id: TokenId,
        command: &Command,
        deadline: Instant,
    ) -> Result<Reply, Failure> {
        let scheduling = Scheduling::of(token_id, command, &self.applied.machine);
        match role.leader {
            _ if !role.reaches_quorum => Err(Failure::NoEffect),
            None => Err(Failure::NoEffect),
            Some(leader) if leader == self.id => {
                self.batcher
                    .commit(scheduling, command.clone(), deadline)
                    .await
            }
            Some(leader) => {
                let mut roles = self.role.clone();
                let mut changed = std::pin::pin!(async {
                    drop(roles.wait_for(|now| now != role).await);
                });
                let room = tokio::select! {
                    biased;
                    room = self.room(leader, scheduling) => room,
                    () = &mut changed => return Err(Failure::NoEffect),
                    () = sleep_until(deadline) => return Err(Failure::NoEffect),
                };
                let within = deadline - clock::now();
                let reply = tokio::select! {
                    biased;
                    reply = self.forward(leader, token_id, command, room, within) => reply?,
                    () = changed => return Err(Failure::Unknown),
                };
                // The caller may read from this node next, and must see its own write.
                let revision = reply.revision;
                let applied = self
                    .wait_progress(deadline, |now| now.revision >= revision)
                    .await;
                applied.map(|()| reply).map_err(|_| Failure::Unknown)
            }
        }
    }

    /// Waits until a command can be forwarded.
    async fn room(&self, leader: NodeId, scheduling: Scheduling) -> OwnedSemaphorePermit {
        let key = (leader, scheduling.token_id, scheduling.is_high_priority);
        let new = || Arc::new(Semaphore::new(WINDOW as usize));
        let window = Arc::clone(self.windows.lock().entry(key).or_insert_with(new));
        let cost = scheduling.cost.min(WINDOW);
        // `acquire` can yield although there is room, and a later command could then go first.
        if let Ok(room) = Arc::clone(&window).try_acquire_many_owned(cost) {
            return room;
        }
        let room = window.acquire_many_owned(cost).await;
        room.expect("the semaphore is never closed")
    }

    /// Sends a command to the leader, and waits until it is committed.
    async fn forward(
        &self,
        leader: NodeId,
        token_id: TokenId,
        command: &Command,
        room: OwnedSemaphorePermit,
        within: Duration,
    ) -> Result<Reply, Failure> {
        let proposal = (trace::current(), token_id, command);
        let links = &self.links;
        let reply = links.ask_holding(leader, wire::PROPOSE, &proposal, within, Some(room));
        reply.await.unwrap_or_else(|error| {
            if error.may_have_been_served() {
                Err(Failure::Unknown)
            } else {
                Err(Failure::NoEffect)
            }
        })
    }

    /// Waits until this node has applied enough entries for `reached` to return `true`. Gives up at
    /// the deadline, or if the node is out of touch.
    pub(crate) async fn wait_progress(
        &self,
        deadline: Instant,
        reached: impl Fn(&Progress) -> bool,
    ) -> Result<(), ProposeError> {
        if reached(&self.applied.progress.borrow()) {
            return Ok(());
        }
        let mut progress = self.applied.progress.subscribe();
        let mut role = self.role.clone();
        tokio::select! {
            biased;
            applied = progress.wait_for(|now| reached(now)) => match applied {
                Ok(_) => Ok(()),
                Err(_) => Err(ProposeError::Stopped),
            },
            _ = role.wait_for(|role| !role.reaches_quorum) => Err(self.unready()),
            () = sleep_until(deadline) => Err(self.unready()),
        }
    }

    pub(crate) fn unready(&self) -> ProposeError {
        let leader = self.role.borrow().usable_leader();
        ProposeError::Unready { leader }
    }
}

fn is_stale(reply: &Reply) -> bool {
    matches!(reply.outcome, Outcome::Refused(Refusal::StaleRequest))
}
