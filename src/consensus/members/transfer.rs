//! Transfers leadership to another voter, so that clients do not have to wait for an election.

use std::time::Duration;

use lockring_core::NodeId;
use tokio::time::{sleep, timeout};

use super::majority::CHECK_EVERY;
use crate::clock::now;
use crate::consensus::leadership::Event;
use crate::consensus::replica::ReplicaInner;
use crate::consensus::status::{MemberStatus, MembershipError};

/// The time limit for an entry before a planned change of the leader.
const COMMIT_TIME_WITHIN: Duration = Duration::from_millis(500);

/// The time limit of a transfer of leadership.
pub(crate) const TRANSFER_WITHIN: Duration = Duration::from_secs(3);

impl ReplicaInner {
    pub(crate) async fn transfer(&self, to: Option<NodeId>) -> Result<NodeId, MembershipError> {
        let id = self.id;
        // Also if no other node can lead. This one may be about to restart, and to lead again.
        let deadline = self.deadline(COMMIT_TIME_WITHIN);
        self.batcher.commit_time(deadline).await;
        let to = self.caught_up_leader(to).await?;
        if to == id {
            return Ok(id);
        }
        self.decide(Event::Resign);
        let triggered = self.raft.trigger().transfer_leader(to).await;
        triggered.map_err(|_| MembershipError::Unready)?;
        let mut role = self.role.clone();
        let moved = role.wait_for(|role| role.leader.is_some_and(|leader| leader != id));
        let within = TRANSFER_WITHIN + self.links.health.timeout_margin();
        let moved = tokio::select! {
            biased;
            moved = timeout(within, moved) => moved,
            // If all nodes are stopping, this one need not wait for the timeout.
            () = self.links.end_of(to) => {
                let why = format!("node {to} has stopped");
                return Err(MembershipError::Indeterminate(why));
            }
        };
        match moved {
            Ok(Ok(role)) if role.leader == Some(to) => Ok(to),
            Ok(Ok(role)) => Err(MembershipError::Refused(format!(
                "node {to} did not take over; node {} leads",
                role.leader.expect("the condition of the wait above")
            ))),
            Ok(Err(_)) => Err(MembershipError::Unready),
            Err(_) => Err(MembershipError::Indeterminate(format!(
                "node {to} has not taken over within {} ms",
                within.as_millis()
            ))),
        }
    }

    /// Waits until the next leader has stored what is committed now. Once a transfer has begun, the
    /// cluster has no leader until that node's disk has done so.
    async fn caught_up_leader(&self, wanted: Option<NodeId>) -> Result<NodeId, MembershipError> {
        let applied_end = self.applied.progress.borrow().next_index;
        let deadline = self.deadline(TRANSFER_WITHIN);
        loop {
            let to = self.possible_leader(wanted)?;
            let members = self.status().members;
            let has_all =
                |it: &MemberStatus| it.id == to && it.matched >= applied_end.checked_sub(1);
            if to == self.id || members.iter().any(has_all) {
                return Ok(to);
            }
            if now() >= deadline || !self.role.borrow().leads {
                let why = format!("node {to} has not stored the newest entries");
                return Err(MembershipError::Refused(why));
            }
            sleep(CHECK_EVERY / 4).await;
        }
    }

    /// Checks that this node can lead, or chooses the next leader.
    fn possible_leader(&self, to: Option<NodeId>) -> Result<NodeId, MembershipError> {
        let refused = |why: String| Err(MembershipError::Refused(why));
        let Some(to) = to else {
            let next = self.view().successor(|_| true);
            return next.map_or_else(|| refused("no other voter can be reached".into()), Ok);
        };
        let is_voter = self.links.voters().contains(&to);
        match self.links.member(to).map(|_| is_voter) {
            Some(true) if self.links.peer(to).is_down() => {
                refused(format!("node {to} cannot be reached"))
            }
            Some(true) => Ok(to),
            Some(false) => refused(format!("node {to} is a learner, and only a voter can lead")),
            None => Err(MembershipError::NotFound(to)),
        }
    }
}
