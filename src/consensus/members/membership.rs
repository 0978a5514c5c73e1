//! Changes the members and the leader of the cluster.
//!
//! The leader makes all changes, one at a time; other nodes forward them. A new node joins as a
//! *learner*, which receives the log but has no vote. It becomes a voter when it has caught up, so
//! a join never adds a voter that cannot reply yet. Other changes go on while a join waits for
//! its node.
//!
//! **A member that has lost its data directory** gets a new incarnation, and must not vote as the
//! old member (see `admission.rs`). So the old member is removed first. To commit the removal, a
//! majority of the remaining voters must store it and all entries before it. After that, no
//! committed entry depends on the lost disk, and the node joins like any other. `join` does all
//! this, and can be retried after a failure. `repair.rs` does it without an operator.
//!
//! **A leader never removes itself,** because openraft would let it go on leading without a vote.
//! It transfers leadership, and its successor makes the change.
//!
//! **Without a majority**, a change would wait in the log, and take effect much later. So
//! `majority.rs` checks first that a majority of the voters replies, before and after the change.
//!
//! **Each entry adds or removes at most one voter.** These are Raft's single-server changes, which
//! need no joint consensus. So a leader that fails leaves nothing for its successor to finish.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use lockring_core::{NodeId, level};
use openraft::ChangeMembers;
use openraft::errors::{ClientWriteError, RaftError};
use tokio::time::{sleep, sleep_until, timeout};

use super::majority::CHECK_EVERY;
use super::transfer::TRANSFER_WITHIN;
use crate::clock::now;
use crate::consensus::raft::{Addresses, Member};
use crate::consensus::replica::{Replica, ReplicaInner};
use crate::consensus::status::MembershipError;
use crate::consensus::wire::{self, Change};
use crate::network::{CallError, Target, Welcome};
use crate::planted::{self, Plant};
use crate::watch::WaitUntil;

/// How long a new node may take to catch up. After that, the caller must retry the request.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(60);

/// How long a new node may take to accept the first connection.
const CONNECT_WITHIN: Duration = Duration::from_secs(10);
const CONNECT_PAUSE: Duration = Duration::from_millis(200);

/// How long a change may take, including the time to catch up.
const CHANGE_WITHIN: Duration = Duration::from_secs(75);

/// How often a leader checks whether it can raise the feature level.
const LEVEL_CHECK_EVERY: Duration = Duration::from_millis(250);

/// How long a former leader may take to report the result of a change.
const REPORT_WITHIN: Duration = Duration::from_secs(5);

impl Replica {
    /// Adds a node to the cluster: first as a learner, and as a voter when it has caught up. If
    /// `id` is a member with another data directory or address, that member is removed first.
    pub async fn join(&self, id: NodeId, api: String, peer: String) -> Result<(), MembershipError> {
        let change = Change::Join { id, api, peer };
        self.inner.change(change).await.map(drop)
    }

    /// Removes a node from the cluster.
    pub async fn remove(&self, id: NodeId) -> Result<(), MembershipError> {
        self.inner.change(Change::Remove { id }).await.map(drop)
    }

    /// Transfers leadership to the voter `to`, or to the best other one. Returns the new
    /// leader.
    pub async fn transfer(&self, to: Option<NodeId>) -> Result<NodeId, MembershipError> {
        self.inner.change(Change::Transfer { to }).await
    }
}

impl ReplicaInner {
    /// Makes a change, or sends it to the leader. Returns the leader after the change.
    async fn change(&self, change: Change) -> Result<NodeId, MembershipError> {
        let leader = self.role.borrow().leader;
        let leader = leader.ok_or(MembershipError::Unready)?;
        if leader == self.id {
            let result = timeout(CHANGE_WITHIN, self.change_as_leader(change)).await;
            return result.unwrap_or_else(|_| {
                let why = format!("not complete after {} s", CHANGE_WITHIN.as_secs());
                Err(MembershipError::Indeterminate(why))
            });
        }

        // The leader may have been paused or cut off, and then does not reply.
        let mut role = self.role.clone();
        let deposed = async {
            let _ = role.wait_until(|role| role.leader != Some(leader)).await;
            sleep_until(self.deadline(REPORT_WITHIN)).await;
        };
        let result = tokio::select! {
            result = self.links.ask(leader, wire::CHANGE, &change, CHANGE_WITHIN) => result,
            () = deposed => {
                let why = format!("node {leader} no longer leads, and does not reply");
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
            Change::Transfer { to } => {
                let _permit = self.change_permit.acquire().await;
                self.transfer(to).await
            }
        }
    }

    /// Runs a step that changes the members, while no other change is in progress.
    async fn exclusively<T>(
        &self,
        step: impl Future<Output = Result<T, MembershipError>>,
    ) -> Result<T, MembershipError> {
        let _permit = self.change_permit.acquire().await;
        self.wait_membership_committed().await?;
        // The change before may have deposed or removed this node.
        if !self.role.borrow().has_applied_own_term || self.links.member(self.id).is_none() {
            return Err(MembershipError::Unready);
        }
        let before = self.links.membership();
        match step.await {
            Err(error) if self.links.membership() != before => Err(incomplete(error)),
            result => result,
        }
    }

    /// Enables new features while this node leads. Runs until the replica stops.
    pub(crate) async fn watch_level(self: Arc<Self>) {
        let mut role = self.role.clone();
        while role
            .wait_until(|role| role.has_applied_own_term)
            .await
            .is_ok()
        {
            sleep(LEVEL_CHECK_EVERY).await;
            self.raise_level().await;
        }
    }

    /// Enables new features when all members support them.
    async fn raise_level(&self) {
        let level = self.applied.machine.read().level();
        if level::newest() <= level {
            return;
        }
        let Some(common) = self.links.common_level().await else {
            return;
        };
        let previous = self.applied.level.fetch_max(common, Ordering::Relaxed);
        if previous < common {
            tracing::info!(level = common, "all members support a newer feature level");
        }
    }

    /// Returns the leader after the change.
    async fn join(&self, id: NodeId, api: String, peer: String) -> Result<NodeId, MembershipError> {
        let target = Target {
            id,
            address: peer.clone(),
            incarnation: None,
        };
        // The node may have been started a moment ago.
        let deadline = now() + CONNECT_WITHIN;
        let welcome = loop {
            match self.links.dialer.handshake(&target).await {
                Err(CallError::Unreachable { .. } | CallError::NotListening)
                    if now() < deadline =>
                {
                    sleep(CONNECT_PAUSE).await
                }
                completed => break completed,
            }
        };
        let welcome = welcome.map_err(|error| cannot_join(id, &peer, &error))?;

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

    async fn promote_when_caught_up(&self, id: NodeId, peer: &str) -> Result<(), MembershipError> {
        let deadline = now() + CATCH_UP_WITHIN;
        while now() < deadline {
            match self.exclusively(self.try_promote(id, peer)).await {
                Ok(true) => return Ok(()),
                Ok(false) => sleep(CHECK_EVERY).await,
                // Not indeterminate, because a retry would undo the removal.
                Err(MembershipError::NotFound(_)) => {
                    let why = format!("node {id} at {peer} was removed while it joined");
                    return Err(MembershipError::Refused(why));
                }
                Err(error) => return Err(incomplete(error)),
            }
        }
        let why = format!("node {id} is a learner and has not caught up yet; retry the join");
        Err(MembershipError::Indeterminate(why))
    }

    /// Promotes a learner if it has caught up. Returns whether the node is a voter now.
    async fn try_promote(&self, id: NodeId, peer: &str) -> Result<bool, MembershipError> {
        let mut members = self.status().members.into_iter();
        let member = members.find(|member| member.id == id && member.peer == peer);
        let member = member.ok_or(MembershipError::NotFound(id))?;
        if member.is_voter {
            return Ok(true);
        }
        if !member.has_caught_up() {
            return Ok(false);
        }
        self.promote(id).await?;
        Ok(true)
    }

    pub(crate) fn check_level(&self, id: NodeId, welcome: &Welcome) -> Result<(), MembershipError> {
        // The next log entry may enable a newer level than the state machine has.
        let level = self.applied.machine.read().level();
        let level = level.max(self.applied.level.load(Ordering::Relaxed));
        if welcome.level < level {
            return Err(MembershipError::Refused(format!(
                "node {id} runs a version of lockring that is too old: it supports \
                 feature level {}, and the cluster uses {level}",
                welcome.level
            )));
        }
        Ok(())
    }

    /// Makes a node a learner, unless it is a member with these addresses and this incarnation.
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
            // The node has lost its data, or has a new address. It must be removed first, so that
            // openraft forgets what it has confirmed.
            Some(_) => {
                tracing::info!(
                    node = id,
                    "removing a member to add it again, its data or address has changed"
                );
                let mut rejoins_at = Some(addresses);
                if planted::is(Plant::ForgetsRejoining) {
                    rejoins_at = None;
                }
                self.drop_member(id, rejoins_at).await?;
            }
            None => {}
        }

        let learner = ChangeMembers::AddNodes(BTreeMap::from([(id, joining)]));
        let change = self.with_rejoining(learner, id, None);
        self.change_members(change).await
    }

    pub(crate) async fn promote(&self, id: NodeId) -> Result<(), MembershipError> {
        let voter = ChangeMembers::AddVoterIds(BTreeSet::from([id]));
        self.change_members(voter).await
    }

    /// See [`Member::rejoining`].
    pub(crate) fn rejoining(&self) -> BTreeMap<NodeId, Addresses> {
        let own = self.links.member(self.id);
        own.map(|own| own.rejoining).unwrap_or_default()
    }

    fn rejoining_without(&self, id: NodeId) -> BTreeMap<NodeId, Addresses> {
        let mut rejoining = self.rejoining();
        rejoining.remove(&id);
        rejoining
    }

    /// Extends a change, so that its entry also updates [`Member::rejoining`]: it sets the
    /// addresses of node `id`, or removes them if `rejoins_at` is `None`.
    fn with_rejoining(
        &self,
        change: ChangeMembers<NodeId, Member>,
        id: NodeId,
        rejoins_at: Option<Addresses>,
    ) -> ChangeMembers<NodeId, Member> {
        let mut rejoining = self.rejoining_without(id);
        if let Some(addresses) = rejoins_at {
            rejoining.insert(id, addresses);
        }
        let membership = self.links.membership().unwrap_or_default();
        let members = membership.nodes().map(|(id, member)| {
            let mut member = member.clone();
            member.rejoining.clone_from(&rejoining);
            (*id, member)
        });
        ChangeMembers::Batch(vec![ChangeMembers::SetNodes(members.collect()), change])
    }

    async fn drop_member(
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
        let change = self.with_rejoining(removal, id, rejoins_at);
        self.change_members(change).await
    }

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

    /// Transfers leadership, and asks the new leader for a change that removes this node.
    async fn delegate(&self, change: Change) -> Result<NodeId, MembershipError> {
        let id = self.id;
        if self.links.voters().len() == 1 {
            let why = format!("node {id} is the only voter, and a cluster needs one");
            return Err(MembershipError::Refused(why));
        }
        self.check_majority_without(id).await?;

        let leader = self.transfer(None).await?;

        // The new leader may not accept changes at once.
        let deadline = self.deadline(TRANSFER_WITHIN);
        while now() < deadline {
            let result = self
                .links
                .ask(leader, wire::CHANGE, &change, CHANGE_WITHIN)
                .await;
            let result: Result<NodeId, MembershipError> =
                result.map_err(|error| MembershipError::Indeterminate(error.to_string()))?;
            if result != Err(MembershipError::Unready) {
                return result;
            }
            sleep(CHECK_EVERY).await;
        }
        Err(MembershipError::Unready)
    }

    /// Changes the membership.
    pub(crate) async fn change_members(
        &self,
        change: ChangeMembers<NodeId, Member>,
    ) -> Result<(), MembershipError> {
        let retain_as_learner = false;
        let changed = tokio::select! {
            changed = self.raft.change_membership(change, retain_as_learner) => changed,
            () = self.majority_lost() => {
                let why = "a majority of the voters no longer replies; when it does again, the \
                           change may still take effect";
                return Err(MembershipError::Indeterminate(why.into()));
            }
        };
        changed.map(drop).map_err(|error| match error {
            RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => MembershipError::Unready,
            RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => {
                MembershipError::Refused(error.to_string())
            }
            error => MembershipError::Indeterminate(error.to_string()),
        })
    }
}

/// The error of a change that has already written an entry, which may be committed.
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
