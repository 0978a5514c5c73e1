//! Automatically replaces members that return with an empty data directory (`auto_replace`).
//!
//! Raft requires a node that has lost its state to rejoin under a new identity (§3.8). Here, the
//! identity is the pair of node ID and incarnation, so the node ID can be reused. The leader takes
//! the same steps as `lockring cluster replace`, with the same checks, so nothing happens without a
//! majority. The handshake has proven that the node knows the cluster secret.
//!
//! The leader takes one step at a time, and derives the next step from the membership alone. A new
//! leader can therefore resume a replacement, and an operator's change never waits for long:
//!
//! 1. The old member is removed. The same entry records it in [`Member::rejoining`], which
//!    distinguishes it from a node that an operator has removed.
//! 2. The empty node is added as a learner.
//! 3. Once the learner has caught up, it is promoted to voter.
//!
//! This node checks that it is the leader only before it sleeps between steps, so it may be in a
//! new term by the time it takes the step. openraft then rejects the step until that term has a
//! committed entry (see the checklist in `raft.rs`).
//!
//! Step 1 requires an empty node. Otherwise, two processes with the same ID would replace each
//! other whenever the address resolves to the other process. Step 2 does not require an empty node,
//! because the node may have received entries from a leader that failed before it committed step 2.
//!
//! [`Member::rejoining`]: crate::consensus::raft::Member::rejoining

use std::sync::Arc;
use std::time::Duration;

use lockring_core::NodeId;
use tokio::time::sleep;

use crate::consensus::net::health::PeerState;
use crate::consensus::raft::Addresses;
use crate::consensus::replica::ReplicaInner;
use crate::consensus::status::{MemberStatus, MembershipError};
use crate::network::{CallError, Rejection, Target};
use crate::watch::WaitUntil;

/// The interval between two steps of a replacement.
const STEP_INTERVAL: Duration = Duration::from_millis(250);

impl ReplicaInner {
    /// If `auto_replace` is enabled, performs replacement steps whenever this node is the leader.
    /// Runs until the replica stops.
    pub(crate) async fn repair_members(self: Arc<Self>) {
        if !self.settings.auto_replace {
            return;
        }
        let mut role = self.role.clone();
        let mut last_error = None;
        while role
            .wait_until(|role| role.has_applied_own_term)
            .await
            .is_ok()
        {
            sleep(STEP_INTERVAL).await;
            let error = self.take_repair_step().await.err();
            if let Some(error) = error.as_ref().filter(|_| error != last_error) {
                tracing::warn!(%error, "cannot re-add a member yet");
            }
            last_error = error;
        }
    }

    /// Performs the next step of a replacement, if any step is due.
    async fn take_repair_step(&self) -> Result<(), MembershipError> {
        let before = self.links.membership();
        let members = self.status().members;
        // A step is allowed only if the membership is still `before`, because an operator may have
        // removed the node in the meantime. It also requires a majority: otherwise, the change
        // would remain in the log, and could take effect after the member has returned with its
        // data.
        let try_permit = || {
            let permit = self.change_permit.try_acquire().ok();
            let can_commit = self.is_membership_committed() && self.links.has_majority();
            permit.filter(|_| self.links.membership() == before && can_commit)
        };

        // Promote any learner that has caught up. A lagging learner must not block other
        // replacements, because it may never catch up.
        let mut learners = members.iter().filter(|member| !member.is_voter);
        if let Some(learner) =
            learners.find(|member| self.links.is_up(member.id) && member.has_caught_up())
            && let Some(_permit) = try_permit()
        {
            self.promote(learner.id).await?;
            audit(learner.id, "promoted the node to voter");
            return Ok(());
        }

        // Steps 1 and 2 apply to members that have returned with a different data directory, and to
        // nodes that step 1 has already removed.
        let with_new_directory = members
            .into_iter()
            .filter(|member| has_other_incarnation(&self.links.peer(member.id)))
            .map(|MemberStatus { id, api, peer, .. }| (id, Addresses { api, peer }));
        let mut result = Ok(());
        for (id, addresses) in with_new_directory.chain(self.rejoining()) {
            let target = Target {
                id,
                address: addresses.peer.clone(),
                incarnation: None,
            };
            // The other voters must have a majority without the node. A node that is still a member
            // must also have an empty log, as the module documentation explains.
            if self.majority(Some(id)).is_ok()
                && let Ok(welcome) = self.links.dialer.handshake(&target).await
                && (welcome.position.log_end == 0 || self.links.member(id).is_none())
            {
                // A node with an old version must not block the other replacements.
                if let Err(too_old) = self.check_level(id, &welcome) {
                    result = Err(too_old);
                } else if let Some(_permit) = try_permit() {
                    audit(id, "re-adding the node as a learner");
                    return self.add_learner(id, addresses, welcome.incarnation).await;
                }
            }
        }
        result
    }
}

/// Whether the node at a member's address has a different data directory than the member.
const fn has_other_incarnation(peer: &PeerState) -> bool {
    let PeerState::Down { why, .. } = peer else {
        return false;
    };
    matches!(why, CallError::Rejected(Rejection::WrongIncarnation { .. }))
}

/// Records a replacement step in the audit log.
fn audit(node: NodeId, step: &str) {
    tracing::info!(target: "audit", call = "auto_replace", node, step, "operated");
}
