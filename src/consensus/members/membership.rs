//! Membership changes: adding, replacing and removing nodes.
//!
//! The leader makes all changes, one at a time; other nodes forward requests to it. A new node
//! joins as a *learner*, which receives the log but does not vote, and is promoted to voter once it
//! has caught up (§4.2.1). Other changes can proceed while a join waits for its learner.
//!
//! **Each entry adds or removes at most one voter.** These single-server changes need no joint
//! consensus (§4.1), so a failed leader leaves no half-finished transition to its successor. They
//! are safe only if a leader commits an entry of its own term before its first change ([the 2015
//! erratum](https://gist.github.com/ongardie/a11f32b70581e20d6bcd)). openraft enforces that rule
//! with `UncommittedLeaderLog`.
//!
//! **A member that has lost its data directory** returns with the same node ID and a new
//! incarnation, and must not vote as the old member (§3.8, see `admission.rs`). The old member is
//! therefore removed first. Committing the removal requires a majority of the remaining voters to
//! persist it and all earlier entries. After that, no committed entry depends on the lost disk, and
//! the node joins like any new node. `join` performs all these steps and can be retried after a
//! failure; `repair.rs` performs them automatically.
//!
//! **A leader never removes itself.** It transfers leadership, and its successor makes the change
//! (§4.2.2). Otherwise a leader that is removed and added again would keep leading as a learner.
//!
//! **Without a majority**, a change would remain in the log and could take effect much later.
//! `majority.rs` therefore first checks that both the old and the new voters have a reachable
//! majority.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lockring_core::NodeId;
use openraft::ChangeMembers;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::raft::Precondition;
use tokio::time::{sleep, sleep_until, timeout};

use super::majority::CHECK_INTERVAL;
use super::transfer::TRANSFER_TIMEOUT;
use crate::clock::now;
use crate::consensus::raft::{Addresses, Member, Membership};
use crate::consensus::replica::{Replica, ReplicaInner};
use crate::consensus::status::MembershipError;
use crate::consensus::wire::{self, Change};
use crate::invariant::{InvariantError, ensure};
use crate::network::{CallError, Target};
use crate::planted::{self, Plant};
use crate::watch::WaitUntil;

/// How long a new node may take to catch up. After that, the caller must retry the request.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a new node may take to accept the first connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The overall timeout of a change, including the time that a new node needs to catch up.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(75);

/// The maximum number of nodes in a cluster, including nodes that are being replaced. Together with
/// the limit on addresses, this keeps the membership small enough for a snapshot's header.
const NODES_MAX: usize = 32;

/// How long a node may take to send its clients elsewhere before it is removed.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a node that has forwarded a change keeps waiting for the result after the leader has
/// changed.
const DEPOSED_LEADER_TIMEOUT: Duration = Duration::from_secs(5);

impl Replica {
    /// Adds a node to the cluster as a learner, and promotes it to voter once it has caught up.
    ///
    /// If `id` is already a member with a different data directory or address, that member is
    /// removed first.
    pub async fn join(&self, id: NodeId, api: String, peer: String) -> Result<(), MembershipError> {
        let change = Change::Join { id, api, peer };
        self.inner.change(change).await.map(drop)
    }

    /// Removes a node from the cluster. Returns the leader after the removal.
    pub async fn remove(&self, id: NodeId) -> Result<NodeId, MembershipError> {
        self.inner.change(Change::Remove { id }).await
    }

    /// Transfers leadership to the voter `to`, or to the best other voter if `to` is `None`.
    /// Returns the new leader.
    pub async fn transfer(&self, to: Option<NodeId>) -> Result<NodeId, MembershipError> {
        self.inner.change(Change::Transfer { to }).await
    }
}

impl ReplicaInner {
    /// Makes a change if this node is the leader, and otherwise forwards the change to the leader.
    /// Returns the leader after the change.
    async fn change(&self, change: Change) -> Result<NodeId, MembershipError> {
        let leader = self.role.borrow().leader;
        let leader = leader.ok_or(MembershipError::Unready)?;
        if leader == self.id {
            return timeout(CHANGE_TIMEOUT, self.change_as_leader(change))
                .await
                .unwrap_or_else(|_| {
                    let why = format!("timed out after {} s", CHANGE_TIMEOUT.as_secs());
                    Err(MembershipError::Indeterminate(why))
                });
        }

        // A paused or partitioned leader never responds. Instead of waiting for the full timeout,
        // give up shortly after that node has stopped being the leader.
        let mut role = self.role.clone();
        let deposed = async {
            let _ = role.wait_until(|role| role.leader != Some(leader)).await;
            sleep_until(self.deadline(DEPOSED_LEADER_TIMEOUT)).await;
        };
        let result = tokio::select! {
            result = self.links.call(leader, wire::CHANGE, &change, CHANGE_TIMEOUT) => result,
            () = deposed => {
                let why = format!("node {leader} is no longer the leader and has not responded");
                return Err(MembershipError::Indeterminate(why));
            }
        };

        match result {
            Ok(outcome) => outcome,
            Err(error) if error.may_have_been_served() => {
                Err(MembershipError::Indeterminate(error.to_string()))
            }
            Err(_) => Err(MembershipError::Unready),
        }
    }

    /// Makes a change if this node is the leader. Returns the leader after the change.
    pub(crate) async fn change_as_leader(&self, change: Change) -> Result<NodeId, MembershipError> {
        let id = self.id;
        if !self.role.borrow().has_applied_own_term {
            return Err(MembershipError::Unready);
        }
        if !matches!(change, Change::Transfer { .. }) {
            self.check_majority().await?;
        }
        match change {
            Change::Join { id: new, api, peer } => self.join(new, api, peer).await,
            Change::Remove { id: removed } if removed == id => {
                self.exclusively(self.delegate(change)).await
            }
            Change::Remove { id: removed } => {
                self.exclusively(self.remove(removed)).await.map(|()| id)
            }
            Change::Transfer { to } => self.handle_transfer(to).await,
        }
    }

    /// Runs one step of a membership change while holding `change_permit`, after any earlier change
    /// has been committed.
    ///
    /// If the step fails after the membership has already changed, the error is reported as
    /// indeterminate.
    async fn exclusively<T>(
        &self,
        step: impl Future<Output = Result<T, MembershipError>>,
    ) -> Result<T, MembershipError> {
        let _permit = self.change_permit.acquire().await;
        self.wait_membership_committed().await?;
        // The previous change may have deposed or removed this node.
        if !self.role.borrow().has_applied_own_term || self.links.member(self.id).is_none() {
            return Err(MembershipError::Unready);
        }
        let before = self.links.membership();
        match step.await {
            Err(error) if self.links.membership() != before => Err(incomplete(error)),
            result => result,
        }
    }

    /// Adds or replaces node `id`, with this node as the leader. Returns the leader after the
    /// change.
    async fn join(&self, id: NodeId, api: String, peer: String) -> Result<NodeId, MembershipError> {
        let target = Target {
            id,
            address: peer.clone(),
            incarnation: None,
        };
        // Retry while the node is unreachable, because it may have only just been started.
        let deadline = now() + CONNECT_TIMEOUT;
        let welcome = loop {
            match self.links.dialer.handshake(&target).await {
                Err(CallError::Unreachable { .. } | CallError::NotListening)
                    if now() < deadline =>
                {
                    sleep(CONNECT_RETRY_DELAY).await
                }
                completed => break completed,
            }
        };
        let welcome = welcome.map_err(|error| cannot_join(id, &peer, &error))?;

        // Replacing a member starts by removing it, and a leader never removes itself. If the
        // request changes this node's own record, a new leader must handle it.
        if id == self.id {
            let is_unchanged = self.links.member(id).is_some_and(|own| {
                own.api == api && own.peer == peer && own.incarnation == welcome.incarnation
            });
            if !is_unchanged {
                let change = Change::Join { id, api, peer };
                return self.exclusively(self.delegate(change)).await;
            }
        }

        let add_learner = async {
            self.check_level(id, &welcome)?;
            self.add_learner(id, Addresses { api, peer }, welcome.incarnation)
                .await
        };
        self.exclusively(add_learner).await?;
        self.promote_when_caught_up(id, &target.address).await?;
        Ok(self.id)
    }

    /// Waits up to [`CATCH_UP_TIMEOUT`] for a learner to catch up, and promotes it. `change_permit`
    /// is released between attempts, so that other changes can proceed.
    async fn promote_when_caught_up(&self, id: NodeId, peer: &str) -> Result<(), MembershipError> {
        let deadline = now() + CATCH_UP_TIMEOUT;
        while now() < deadline {
            match self.exclusively(self.try_promote(id, peer)).await {
                Ok(true) => return Ok(()),
                Ok(false) => sleep(CHECK_INTERVAL).await,
                // Report a definite failure. An indeterminate error would invite a retry, which
                // would add the node again and undo the removal.
                Err(MembershipError::NotFound(_)) => {
                    let why = format!("node {id} at {peer} was removed while it was joining");
                    return Err(MembershipError::Refused(why));
                }
                Err(error) => return Err(incomplete(error)),
            }
        }
        let why = format!("node {id} is a learner and has not caught up yet; retry the request");
        Err(MembershipError::Indeterminate(why))
    }

    /// Promotes a learner if it has caught up. Returns whether the node is a voter now.
    async fn try_promote(&self, id: NodeId, peer: &str) -> Result<bool, MembershipError> {
        let member = self
            .status()
            .members
            .into_iter()
            .find(|member| member.id == id && member.peer == peer)
            .ok_or(MembershipError::NotFound(id))?;
        if member.is_voter {
            return Ok(true);
        }
        if !member.has_caught_up() {
            return Ok(false);
        }
        self.promote(id).await?;
        Ok(true)
    }

    /// Adds a node as a learner. Does nothing if the node is already a member with the same
    /// addresses and incarnation.
    pub(crate) async fn add_learner(
        &self,
        id: NodeId,
        addresses: Addresses,
        incarnation: u64,
    ) -> Result<(), MembershipError> {
        let cluster_incarnation = self.links.dialer.identity().cluster_incarnation.get();
        let joining = Member {
            api: addresses.api.clone(),
            peer: addresses.peer.clone(),
            incarnation,
            cluster_incarnation: *cluster_incarnation.expect("this node leads a cluster"),
            rejoining: self.rejoining_without(id),
        };

        match self.links.member(id) {
            Some(member) if member == joining => return Ok(()),
            // The node has lost its data, or has a new address. Removing it first makes openraft
            // discard its match index and ignore late responses from its old replication stream
            // (compare <https://github.com/tikv/raft-rs/issues/571>).
            Some(_) => {
                tracing::info!(
                    node = id,
                    "removing a member in order to re-add it, because its data directory or \
                     address changed"
                );
                let mut rejoins_at = Some(addresses);
                if planted::is(Plant::ForgetsRejoining) {
                    rejoins_at = None;
                }
                self.drop_member(id, rejoins_at).await?;
            }
            None if self.status().members.len() + joining.rejoining.len() >= NODES_MAX => {
                let why = format!("a cluster can have at most {NODES_MAX} nodes");
                return Err(MembershipError::Refused(why));
            }
            None => {}
        }

        let learner = ChangeMembers::AddNodes(BTreeMap::from([(id, joining)]));
        self.change_with_rejoining(learner, id, None).await
    }

    pub(crate) async fn promote(&self, id: NodeId) -> Result<(), MembershipError> {
        let voter = ChangeMembers::AddVoterIds(BTreeSet::from([id]));
        let current = self.links.membership().unwrap_or_default();
        self.change_members(&current, voter).await
    }

    /// Returns the nodes that are waiting to be added again; see [`Member::rejoining`].
    pub(crate) fn rejoining(&self) -> BTreeMap<NodeId, Addresses> {
        // Every member's record contains the same list, so read the first record. This node may not
        // have a record, because a removed voter can still be the leader.
        let membership = self.links.membership().unwrap_or_default();
        membership
            .nodes()
            .next()
            .map_or_else(BTreeMap::new, |(_, member)| member.rejoining.clone())
    }

    fn rejoining_without(&self, id: NodeId) -> BTreeMap<NodeId, Addresses> {
        let mut rejoining = self.rejoining();
        rejoining.remove(&id);
        rejoining
    }

    /// Extends a change so that its entry also updates [`Member::rejoining`]: it records the
    /// addresses of node `id`, or clears them if `rejoins_at` is `None`.
    ///
    /// This uses `SetNodes` to rewrite every member. openraft's documentation warns that `SetNodes`
    /// can cause a split brain, by pointing a voter's ID at a different node. We copy each member's
    /// address and incarnation unchanged, and [`Self::change_members`] rejects an outdated copy.
    async fn change_with_rejoining(
        &self,
        change: ChangeMembers<NodeId, Member>,
        id: NodeId,
        rejoins_at: Option<Addresses>,
    ) -> Result<(), MembershipError> {
        let current = self.links.membership().unwrap_or_default();
        let mut rejoining = self.rejoining_without(id);
        if let Some(addresses) = rejoins_at {
            rejoining.insert(id, addresses);
        }
        let members = current.nodes().map(|(id, member)| {
            let mut member = member.clone();
            member.rejoining.clone_from(&rejoining);
            (*id, member)
        });
        let batch = ChangeMembers::Batch(vec![ChangeMembers::SetNodes(members.collect()), change]);
        self.change_members(&current, batch).await
    }

    /// Removes node `id` from the membership. If `rejoins_at` is set, the same entry records that
    /// the node is to be added again at those addresses.
    pub(crate) async fn drop_member(
        &self,
        id: NodeId,
        rejoins_at: Option<Addresses>,
    ) -> Result<(), MembershipError> {
        let is_voter = self.links.voters().contains(&id);
        let removal = if is_voter {
            self.check_majority_without(id).await?;
            ChangeMembers::RemoveVoters(BTreeSet::from([id]))
        } else {
            ChangeMembers::RemoveNodes(BTreeSet::from([id]))
        };

        // The node stops receiving the log with the removal, so its clients must leave first. If it
        // does not respond, they are failing over anyway.
        if self.links.is_up(id) {
            let _: Result<(), _> = self.links.call(id, wire::LEAVE, &(), LEAVE_TIMEOUT).await;
            // Another node may have failed in the meantime.
            if is_voter {
                self.check_majority_without(id).await?;
            }
        }
        self.change_with_rejoining(removal, id, rejoins_at).await
    }

    /// Removes node `id` permanently. This also cancels a pending replacement of the node.
    async fn remove(&self, id: NodeId) -> Result<(), MembershipError> {
        let member = self.links.member(id);
        if member.is_none() && !self.rejoining().contains_key(&id) {
            return Err(MembershipError::NotFound(id));
        }

        let mut rejoins_at = None;
        if planted::is(Plant::RemovedRejoins) {
            rejoins_at = member.map(|Member { api, peer, .. }| Addresses { api, peer });
        }
        self.drop_member(id, rejoins_at).await
    }

    /// Transfers leadership, and forwards `change` to the new leader. Used for changes that remove
    /// or replace this node, because a leader never removes itself.
    async fn delegate(&self, change: Change) -> Result<NodeId, MembershipError> {
        let id = self.id;
        if self.links.voters().len() == 1 {
            let why =
                format!("node {id} is the only voter, and a cluster needs at least one voter");
            return Err(MembershipError::Refused(why));
        }
        self.check_majority_without(id).await?;

        let leader = self.transfer(None).await?;

        // Retry while the new leader is not ready: it accepts changes only after it has applied an
        // entry of its own term.
        let deadline = self.deadline(TRANSFER_TIMEOUT);
        while now() < deadline {
            let result: Result<NodeId, MembershipError> = self
                .links
                .call(leader, wire::CHANGE, &change, CHANGE_TIMEOUT)
                .await
                .map_err(|error| MembershipError::Indeterminate(error.to_string()))?;
            if result != Err(MembershipError::Unready) {
                return result;
            }
            sleep(CHECK_INTERVAL).await;
        }
        Err(MembershipError::Unready)
    }

    /// Appends a membership entry, and waits until it is committed.
    ///
    /// `current` is the membership from which the change was derived. openraft rejects the change
    /// if another membership entry has been appended since.
    pub(crate) async fn change_members(
        &self,
        current: &Membership,
        change: ChangeMembers<NodeId, Member>,
    ) -> Result<(), MembershipError> {
        if let Err(violation) = check_single_server_change(current, &change) {
            tracing::error!(%violation, "rejected a membership change");
            return Err(MembershipError::Refused(violation.to_string()));
        }

        let unchanged = [Precondition::LastMembershipLogId {
            last_membership_log_id: *current.log_id(),
        }];
        let retain_as_learner = false;
        let proposed = self
            .raft
            .change_membership_if(change, retain_as_learner, unchanged);
        let changed = tokio::select! {
            changed = proposed => changed,
            () = self.majority_lost() => {
                let why = "a majority of the voters stopped responding; the change may still take \
                    effect when the quorum is restored";
                return Err(MembershipError::Indeterminate(why.into()));
            }
        };
        changed.map(drop).map_err(|error| match error {
            RaftError::APIError(
                ClientWriteError::ForwardToLeader(_) | ClientWriteError::PreconditionFailed(_),
            ) => MembershipError::Unready,
            RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => {
                MembershipError::Refused(error.to_string())
            }
            error => MembershipError::Indeterminate(error.to_string()),
        })
    }
}

/// Checks that a change adds or removes at most one voter, and replaces no member's incarnation.
/// Either could create a quorum that does not intersect the quorums of the `current` membership.
fn check_single_server_change(
    current: &Membership,
    change: &ChangeMembers<NodeId, Member>,
) -> Result<(), InvariantError> {
    let steps = match change {
        ChangeMembers::Batch(steps) => steps.as_slice(),
        step => std::slice::from_ref(step),
    };

    let mut changed_voters = 0;
    for step in steps {
        match step {
            ChangeMembers::AddVoterIds(ids) | ChangeMembers::RemoveVoters(ids) => {
                changed_voters += ids.len();
            }
            ChangeMembers::AddNodes(nodes) | ChangeMembers::SetNodes(nodes) => {
                for (id, new) in nodes {
                    let old = current.membership().get_node(id);
                    ensure!(
                        old.is_none_or(|old| old.incarnation == new.incarnation),
                        "node {id} must be removed before its incarnation can change"
                    );
                }
            }
            // openraft rejects this step for a voter.
            ChangeMembers::RemoveNodes(_) => {}
            other => {
                return Err(InvariantError(format!(
                    "unexpected membership change {other:?}"
                )));
            }
        }
    }
    ensure!(
        changed_voters <= 1,
        "a membership entry may change at most one voter, got {changed_voters}"
    );
    Ok(())
}

/// Converts an error to `Indeterminate`. Used when a change fails after it has already appended an
/// entry, because that entry may be committed.
fn incomplete(error: MembershipError) -> MembershipError {
    match error {
        MembershipError::Indeterminate(_) => error,
        _ => MembershipError::Indeterminate(format!("the change is incomplete: {error}")),
    }
}

fn cannot_join(id: NodeId, peer: &str, error: &CallError) -> MembershipError {
    let why = format!("node {id} at {peer} cannot join: {error}");
    if error.may_have_been_served() {
        MembershipError::Indeterminate(why)
    } else {
        MembershipError::Refused(why)
    }
}
