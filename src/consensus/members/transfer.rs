//! Leadership transfer (§3.10), which changes the leader without waiting for an election timeout.

use std::time::Duration;

use lockring_core::NodeId;
use tokio::time::{sleep, timeout, timeout_at};

use crate::clock::now;
use crate::consensus::leadership::Event;
use crate::consensus::replica::ReplicaInner;
use crate::consensus::status::{MemberStatus, MembershipError};
use crate::watch::WaitUntil;

/// The timeout for committing the current cluster time before a transfer.
const COMMIT_TIME_TIMEOUT: Duration = Duration::from_millis(500);

/// The timeout for each phase of a leadership transfer, in addition to the timeout margin: for the
/// target to catch up, and for the target to be elected.
pub(crate) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// How often to check whether the target has caught up.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(5);

impl ReplicaInner {
    /// Handles a request for a transfer, after any membership change that is in progress. Returns
    /// the new leader.
    ///
    /// Only one request is admitted at a time. A transfer that fails can take seconds, so a queue
    /// of requests would delay membership changes for minutes.
    pub(super) async fn handle_transfer(
        &self,
        to: Option<NodeId>,
    ) -> Result<NodeId, MembershipError> {
        let Ok(_admitted) = self.transfer_permit.try_acquire() else {
            return Err(MembershipError::Unready);
        };
        let term = self.role.borrow().term;
        let _permit = self.change_permit.acquire().await;

        // A request from an earlier term must not make a re-elected leader resign again. A leader
        // without a quorum cannot tell which voters are up, so the caller must try another node.
        let role = self.role.borrow().clone();
        if role.term != term || !role.accepts_commands() {
            return Err(MembershipError::Unready);
        }
        self.transfer(to).await
    }

    /// Transfers leadership from this node to `to`, or to the best other voter if `to` is `None`.
    /// Returns the new leader.
    pub(crate) async fn transfer(&self, to: Option<NodeId>) -> Result<NodeId, MembershipError> {
        let id = self.id;
        // Commit the cluster time even if no other node can take over: this node may be about to
        // restart and be re-elected.
        let deadline = self.deadline(COMMIT_TIME_TIMEOUT);
        self.batcher.commit_time(deadline).await;

        let to = self.wait_for_successor(to).await?;
        if to == id {
            // A leader that is partitioned may have been replaced without knowing it.
            return match timeout_at(self.deadline(TRANSFER_TIMEOUT), self.read_index()).await {
                Ok(Some(_)) if self.role.borrow().leader == Some(id) => Ok(id),
                _ => Err(MembershipError::Unready),
            };
        }

        self.decide(Event::Resign);
        self.raft
            .trigger()
            .transfer_leader(to)
            .await
            .map_err(|_| MembershipError::Unready)?;

        let mut role = self.role.clone();
        let new_leader = role.wait_until(|role| role.leader.is_some_and(|leader| leader != id));
        let within = TRANSFER_TIMEOUT + self.links.health.timeout_margin();
        let result = tokio::select! {
            biased;
            result = timeout(within, new_leader) => result,
            // Fail early if the target exits. Otherwise, when the whole cluster is shutting down,
            // this node would wait for the full timeout.
            () = self.links.wait_for_exit(to) => {
                let why = format!("node {to} has stopped");
                return Err(MembershipError::Indeterminate(why));
            }
        };

        // The outer error is the timeout. The inner error means that this replica has stopped.
        match result {
            Ok(Ok(role)) if role.leader == Some(to) => Ok(to),
            Ok(Ok(role)) => Err(MembershipError::Refused(format!(
                "leadership was not transferred to node {to}; node {} is the leader",
                role.leader.expect("the condition of the wait above")
            ))),
            Ok(Err(_)) => Err(MembershipError::Unready),
            Err(_) => Err(MembershipError::Indeterminate(format!(
                "node {to} did not become the leader within {} ms",
                within.as_millis()
            ))),
        }
    }

    /// Chooses the transfer target, and waits until the target has persisted every entry that this
    /// node had applied at the time of the call.
    ///
    /// Waiting first keeps the outage short: once a transfer has started, the cluster accepts no
    /// writes until the target has caught up.
    async fn wait_for_successor(&self, wanted: Option<NodeId>) -> Result<NodeId, MembershipError> {
        let applied_end = self.applied.progress.borrow().next_index;
        let deadline = self.deadline(TRANSFER_TIMEOUT);
        loop {
            let to = self.choose_successor(wanted)?;
            let members = self.status().members;
            let is_up_to_date = |member: &MemberStatus| {
                member.id == to && member.matched >= applied_end.checked_sub(1)
            };
            if to == self.id || members.iter().any(is_up_to_date) {
                return Ok(to);
            }
            if !self.role.borrow().has_applied_own_term {
                return Err(MembershipError::Unready);
            }
            if now() >= deadline {
                let why = format!("node {to} has not replicated the latest log entries");
                return Err(MembershipError::Refused(why));
            }
            sleep(CATCH_UP_POLL_INTERVAL).await;
        }
    }

    /// Checks that `to` is a voter that is not down. If `to` is `None`, chooses the best other
    /// voter.
    fn choose_successor(&self, to: Option<NodeId>) -> Result<NodeId, MembershipError> {
        let refused = |why: String| Err(MembershipError::Refused(why));
        let Some(to) = to else {
            return match self.view().successor(|_| true) {
                Some(next) => Ok(next),
                None => refused("no other voter is reachable".into()),
            };
        };
        let is_voter = self.links.voters().contains(&to);
        if self.links.member(to).is_none() {
            return Err(MembershipError::NotFound(to));
        }
        if !is_voter {
            return refused(format!(
                "node {to} is a learner, and only a voter can become the leader"
            ));
        }
        if self.links.peer(to).is_down() {
            return refused(format!("node {to} is unreachable"));
        }
        Ok(to)
    }
}
