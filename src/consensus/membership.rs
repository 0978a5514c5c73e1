//! Changes the members and the leader of the cluster.
//!
//! The leader makes all changes, one at a time; other nodes forward them. A new node joins as a
//! *learner*, which receives the log but has no vote. It becomes a voter when it has caught up, so
//! a join never adds a voter that cannot reply yet.
//!
//! **A member that has lost its data directory** gets a new incarnation, and must not vote as the
//! old member (see `admission.rs`). So the old member is removed first. To commit the removal, a
//! majority of the remaining voters must store it and all entries before it. After that, no
//! committed entry depends on the lost disk, and the node joins like any other. `join` does all
//! this, and can be repeated after a failure.
//!
//! **Without a majority**, a change would wait in the log, and take effect much later. So
//! `majority.rs` checks first that a majority of the voters replies, before and after the change.
//!
//! **If the leader fails during a change:** a change of voters consists of two entries. Between
//! them, each commit needs a majority of the old voters and a majority of the new ones. The call
//! that requested the change writes both entries. If the leader fails in between, the second one is
//! missing: the cluster would need both majorities from then on, and three healthy nodes of five
//! might not be enough. So every new leader writes a missing second entry
//! ([`Parts::finish_changes`]), and every later change of members does this first.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use lockring_core::{NodeId, level};
use openraft::ChangeMembers;
use openraft::errors::{ClientWriteError, RaftError};
use tokio::time::{sleep, sleep_until, timeout};

use super::majority::CHECK_EVERY;
use super::raft::Member;
use super::replica::{Parts, Replica};
use super::status::{MemberRole, MemberStatus, MembershipError};
use super::wire::{self, Change};
use crate::clock::now;
use crate::network::{CallError, Target};

/// How long a new node may take to catch up. After that, the caller must repeat the request.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(60);

/// How long a new node may take to accept the first connection.
const CONNECT_WITHIN: Duration = Duration::from_secs(10);
const CONNECT_PAUSE: Duration = Duration::from_millis(200);

/// A learner has caught up when it has entries, and lacks at most this many.
const CAUGHT_UP_LAG: u64 = 64;

/// How long a change may take, including the time to catch up.
const CHANGE_WITHIN: Duration = Duration::from_secs(75);

/// The time limit for an entry before a planned change of the leader.
const COMMIT_TIME_WITHIN: Duration = Duration::from_millis(500);

/// The time limit of a transfer of leadership.
const TRANSFER_WITHIN: Duration = Duration::from_secs(3);

/// How often a leader checks for an unfinished change.
const FINISH_EVERY: Duration = Duration::from_millis(250);

/// How long a former leader may take to report the result of a change.
const REPORT_WITHIN: Duration = Duration::from_secs(5);

impl Replica {
    /// Adds a node to the cluster: first as a learner, and as a voter when it has caught up. If
    /// `id` is a member with another data directory or address, that member is removed first.
    pub async fn join(&self, id: NodeId, api: String, peer: String) -> Result<(), MembershipError> {
        let change = Change::Join { id, api, peer };
        self.parts.change(change).await.map(drop)
    }

    /// Removes a node from the cluster.
    pub async fn remove(&self, id: NodeId) -> Result<(), MembershipError> {
        self.parts.change(Change::Remove { id }).await.map(drop)
    }

    /// Transfers leadership to the voter `to`, or to the best other one. Returns the new
    /// leader.
    pub async fn transfer(&self, to: Option<NodeId>) -> Result<NodeId, MembershipError> {
        self.parts.change(Change::Transfer { to }).await
    }
}

impl Parts {
    /// Makes a change, or sends it to the leader. Returns the leader after the change.
    async fn change(&self, change: Change) -> Result<NodeId, MembershipError> {
        let leader = self.role.borrow().leader;
        let leader = leader.ok_or(MembershipError::Unready)?;
        if leader == self.id {
            let made = timeout(CHANGE_WITHIN, self.change_as_leader(change)).await;
            return made.unwrap_or_else(|_| {
                let why = format!("not complete after {} s", CHANGE_WITHIN.as_secs());
                Err(MembershipError::Indeterminate(why))
            });
        }
        // The leader may have been paused or cut off, and then does not reply.
        let mut role = self.role.clone();
        let deposed = async {
            let _ = role.wait_for(|role| role.leader != Some(leader)).await;
            sleep_until(self.deadline(REPORT_WITHIN)).await;
        };
        let made = tokio::select! {
            made = self.links.ask(leader, wire::CHANGE, &change, CHANGE_WITHIN) => made,
            () = deposed => {
                let why = format!("node {leader} no longer leads, and does not reply");
                return Err(MembershipError::Indeterminate(why));
            }
        };
        let made: Result<NodeId, MembershipError> = made.map_err(|error| match error {
            error if error.may_have_been_served() => {
                MembershipError::Indeterminate(error.to_string())
            }
            _ => MembershipError::Unready,
        })?;
        made
    }

    /// Makes a change if this node is the leader. Returns the leader after the change.
    pub(super) async fn change_as_leader(&self, change: Change) -> Result<NodeId, MembershipError> {
        let id = self.id;
        if !self.role.borrow().leads {
            return Err(MembershipError::Unready);
        }
        let changes_members = !matches!(change, Change::Transfer { .. });
        if changes_members {
            self.check_majority().await?;
        }
        let change_permit = self.change_permit.acquire().await;
        let _permit = change_permit.expect("the semaphore is never closed");
        if changes_members {
            self.finish_change().await?;
            // That change may have removed this node. The next leader makes the new change.
            if self.links.member(id).is_none() {
                return Err(MembershipError::Unready);
            }
        }
        let before = self.links.membership();
        let made = match change {
            Change::Join { id: new, api, peer } => self.join(new, api, peer).await.map(|()| id),
            Change::Remove { id: removed } if removed == id => self.remove_self().await,
            Change::Remove { id: removed } => self.remove(removed).await.map(|()| id),
            Change::Transfer { to } => self.transfer(to).await,
        };
        made.map_err(|error| match error {
            MembershipError::Indeterminate(_) => error,
            // Most changes consist of several entries, and the first may be committed.
            _ if self.links.membership() != before => {
                MembershipError::Indeterminate(format!("the change is incomplete: {error}"))
            }
            _ => error,
        })
    }

    /// Finishes incomplete changes and enables new features while this node leads. Runs until the
    /// replica stops.
    pub(super) async fn finish_changes(self: Arc<Self>) {
        let mut role = self.role.clone();
        while role.wait_for(|role| role.leads).await.is_ok() {
            sleep(FINISH_EVERY).await;
            self.raise_level().await;
            let change_permit = self.change_permit.acquire().await;
            let _permit = change_permit.expect("the semaphore is never closed");
            if let Err(error) = self.finish_change().await {
                tracing::debug!(%error, "cannot finish an incomplete change of members yet");
            }
        }
    }

    /// Enables new features when all members support them.
    async fn raise_level(&self) {
        let level = self.applied.machine.read().level();
        if level::newest() <= level {
            return;
        }
        if let Some(common) = self.links.common_level().await
            && self.applied.level.fetch_max(common, Ordering::Relaxed) < common
        {
            tracing::info!(level = common, "all members support a newer feature level");
        }
    }

    /// Finishes an earlier change of members, if it is incomplete.
    async fn finish_change(&self) -> Result<(), MembershipError> {
        self.wait_committed().await?;
        if !self.status().changing {
            return Ok(());
        }
        tracing::info!("finishing an incomplete change of members");
        // Any change makes openraft write the missing entry, also one that adds no voter. If the
        // incomplete change removes a voter, the second argument `false` removes it completely, as
        // in `drop_member`. With `true`, it would remain as a learner.
        let no_voters = ChangeMembers::AddVoterIds(BTreeSet::new());
        self.change_members(no_voters, false).await
    }

    /// The members, and whether each is a voter.
    fn members(&self) -> BTreeMap<NodeId, (Member, bool)> {
        let Some(membership) = self.links.membership() else {
            return BTreeMap::new();
        };
        let membership = membership.membership();
        let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
        let nodes = membership.nodes();
        nodes
            .map(|(id, member)| (*id, (member.clone(), voters.contains(id))))
            .collect()
    }

    async fn join(&self, id: NodeId, api: String, peer: String) -> Result<(), MembershipError> {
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
        // The next log entry may enable a newer level than the state machine has.
        let level = self.applied.machine.read().level();
        let level = level.max(self.applied.level.load(Ordering::Relaxed));
        if welcome.level < level {
            return Err(MembershipError::Refused(format!(
                "node {id} at {peer} runs a version of lockring that is too old: it supports \
                 feature level {}, and the cluster uses {level}",
                welcome.level
            )));
        }
        let lineage = self.links.dialer.identity().lineage.get();
        let joining = Member {
            api,
            peer,
            incarnation: welcome.incarnation,
            lineage: *lineage.expect("this node leads a cluster"),
        };
        match self.members().get(&id) {
            Some((member, true)) if *member == joining => return Ok(()),
            Some((member, false)) if *member == joining => {}
            // The node has lost its data, or has a new address. It must be removed first, because
            // `AddNodes` does not change an existing member.
            Some((_, voter)) => {
                tracing::info!(
                    node = id,
                    "removing a member to add it again, its data or address has changed"
                );
                self.drop_member(id, *voter).await?;
                self.add_learner(id, joining).await?;
            }
            None => self.add_learner(id, joining).await?,
        }
        self.wait_caught_up(id).await?;
        let voter = ChangeMembers::AddVoterIds(BTreeSet::from([id]));
        self.change_members(voter, true).await
    }

    async fn add_learner(&self, id: NodeId, member: Member) -> Result<(), MembershipError> {
        let learner = ChangeMembers::AddNodes(BTreeMap::from([(id, member)]));
        self.change_members(learner, true).await
    }

    async fn drop_member(&self, id: NodeId, voter: bool) -> Result<(), MembershipError> {
        if voter {
            self.check_majority_without(id).await?;
            return self.drop_voter(id).await;
        }
        let learner = ChangeMembers::RemoveNodes(BTreeSet::from([id]));
        self.change_members(learner, false).await
    }

    pub(super) async fn drop_voter(&self, id: NodeId) -> Result<(), MembershipError> {
        let voter = ChangeMembers::RemoveVoters(BTreeSet::from([id]));
        self.change_members(voter, false).await
    }

    async fn remove(&self, id: NodeId) -> Result<(), MembershipError> {
        let members = self.members();
        let (_, voter) = members.get(&id).ok_or(MembershipError::NotFound(id))?;
        self.drop_member(id, *voter).await
    }

    /// Transfers leadership first, so that clients do not have to wait for an election. Then the
    /// new leader removes this node.
    async fn remove_self(&self) -> Result<NodeId, MembershipError> {
        let id = self.id;
        let voters = self.members().into_values().filter(|(_, voter)| *voter);
        if voters.count() == 1 {
            let why = format!("node {id} is the only voter, and a cluster needs one");
            return Err(MembershipError::Refused(why));
        }
        let leader = self.transfer(None).await?;
        let removal = Change::Remove { id };
        // The new leader may not accept changes at once.
        let deadline = self.deadline(TRANSFER_WITHIN);
        while now() < deadline {
            let made = self
                .links
                .ask(leader, wire::CHANGE, &removal, CHANGE_WITHIN)
                .await;
            let made: Result<NodeId, MembershipError> =
                made.map_err(|error| MembershipError::Indeterminate(error.to_string()))?;
            if made != Err(MembershipError::Unready) {
                return made;
            }
            sleep(CHECK_EVERY).await;
        }
        Err(MembershipError::Unready)
    }

    /// Changes the membership. `retain` keeps removed voters as learners.
    async fn change_members(
        &self,
        change: ChangeMembers<NodeId, Member>,
        retain: bool,
    ) -> Result<(), MembershipError> {
        let changed = tokio::select! {
            changed = self.raft.change_membership(change, retain) => changed,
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

    async fn wait_caught_up(&self, id: NodeId) -> Result<(), MembershipError> {
        let caught_up = async {
            loop {
                if !self.role.borrow().leads {
                    return Err(MembershipError::Unready);
                }
                let mut members = self.status().members.into_iter();
                let member = members.find(|member| member.id == id);
                let member = member.ok_or(MembershipError::NotFound(id))?;
                // If the log is short, a node without any entry has a small lag, too.
                let has_entries = member.matched.is_some();
                if has_entries && member.lag.is_some_and(|lag| lag <= CAUGHT_UP_LAG) {
                    return Ok(());
                }
                sleep(CHECK_EVERY).await;
            }
        };
        timeout(CATCH_UP_WITHIN, caught_up)
            .await
            .unwrap_or_else(|_| {
                let why =
                    format!("node {id} is a learner and has not caught up yet; repeat the join");
                Err(MembershipError::Indeterminate(why))
            })
    }

    pub(super) async fn transfer(&self, to: Option<NodeId>) -> Result<NodeId, MembershipError> {
        let id = self.id;
        // Also if no other node can lead. This one may be about to restart, and to lead again.
        let deadline = self.deadline(COMMIT_TIME_WITHIN);
        self.batcher.commit_time(deadline).await;
        let to = self.caught_up_leader(to).await?;
        if to == id {
            return Ok(id);
        }
        let triggered = self.raft.trigger().transfer_leader(to).await;
        triggered.map_err(|_| MembershipError::Unready)?;
        let mut role = self.role.clone();
        let moved = role.wait_for(|role| role.leader.is_some_and(|leader| leader != id));
        // If all nodes are stopping, this one need not wait for the timeout.
        let ended = async {
            while !self.links.has_ended(to) {
                sleep(CHECK_EVERY).await;
            }
        };
        let within = TRANSFER_WITHIN + self.links.health.slack();
        let moved = tokio::select! {
            biased;
            moved = timeout(within, moved) => moved,
            () = ended => {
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
            let (to, members) = (self.possible_leader(wanted)?, self.status().members);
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
            let next = self.next_leader();
            return next.map_or_else(|| refused("no other voter can be reached".into()), Ok);
        };
        match self.members().get(&to) {
            Some((_, true)) if self.links.is_down(to) => {
                refused(format!("node {to} cannot be reached"))
            }
            Some((_, true)) => Ok(to),
            Some((_, false)) => {
                refused(format!("node {to} is a learner, and only a voter can lead"))
            }
            None => Err(MembershipError::NotFound(to)),
        }
    }

    /// The best of the other voters that can be reached: of those that are fit, the one with
    /// the highest priority, and then the most up-to-date one.
    fn next_leader(&self) -> Option<NodeId> {
        let members = self.status().members.into_iter();
        let others = members.filter(|member| member.role == MemberRole::Voter);
        others
            .filter(|member| !self.links.is_down(member.id))
            .max_by_key(|member| {
                let health = &self.links.health;
                let priority = health.of(member.id).map(|ping| ping.priority);
                (health.is_fit(member.id), priority, member.matched)
            })
            .map(|member| member.id)
    }
}

fn cannot_join(id: NodeId, peer: &str, error: &CallError) -> MembershipError {
    let why = format!("node {id} at {peer} cannot join: {error}");
    match error.may_have_been_served() {
        true => MembershipError::Indeterminate(why),
        false => MembershipError::Refused(why),
    }
}
