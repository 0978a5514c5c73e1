//! Checks whether this node can still reach a quorum, and sets [`Role::reaches_quorum`].
//!
//! In Raft, a leader that loses contact with a majority steps down, so that its clients retry
//! elsewhere (§6.2, also known as CheckQuorum). With our configuration, a partitioned leader
//! remains the leader in openraft. That is safe, because it can neither commit an entry nor confirm
//! a read, but its clients would miss what the rest of the cluster commits.
//!
//! Instead, every node, leader or follower, runs a read barrier periodically. If no barrier
//! succeeds within the contact limit, the node fails pending requests, closes its event streams,
//! rejects new requests, and reports no leader. Its clients then fail over to another node.
//!
//! A node that is removed from the cluster loses contact, too. So that its clients do not have to
//! wait for the contact limit, the leader announces the removal. The node then proceeds as in a
//! graceful shutdown: it asks its clients to leave, and completes their commands while it still
//! receives the log. Finally, it behaves as if it had lost contact.

use std::sync::{Arc, Weak};
use std::time::Duration;

use lockring_core::NodeId;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;
use tokio::time::{sleep_until, timeout, timeout_at};

use crate::clock;
use crate::consensus::net::health::UNRESPONSIVE_TICKS;
use crate::consensus::replica::{Replica, ReplicaInner};
use crate::consensus::role::wait_for_new_leader;
use crate::consensus::status::Role;
use crate::planted::{self, Plant};
use crate::watch::WaitUntil;

/// The interval between the periodic read barriers.
const BARRIER_INTERVAL: Duration = Duration::from_millis(500);
/// The minimum time for which this node is considered up to date after a successful barrier. An
/// election usually takes less time than this.
const CURRENT_FOR_MIN: Duration = Duration::from_secs(1);

/// How long a node that is about to be removed keeps accepting commands, so that Redis clients can
/// release their locks, and interrupted waits can be cancelled.
const LEAVE_PERIOD: Duration = Duration::from_secs(2);
/// How long the node then waits for its pending commands, in addition to the timeout margin.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the node then waits for a new membership or a new leader before it resumes its
/// barriers. If the node is still a member, they succeed, and the node serves clients again.
const REMOVAL_PERIOD: Duration = Duration::from_secs(3);

impl Replica {
    /// Waits until this node is a voter that the other voters can reach, so that it is safe to stop
    /// another voter. On timeout, the error describes the unmet condition.
    ///
    /// It is not enough that this node can reach the other voters: after this node restarts, their
    /// DNS caches may still contain its old address.
    pub async fn wait_reachable(&self, within: Duration) -> Result<(), String> {
        let health = &self.inner.links.health;
        let deadline = clock::now() + within + health.link_margin();
        let mut ticks = health.ticks();
        loop {
            let checked = self.inner.check_reachable();
            if checked.is_ok() || timeout_at(deadline, ticks.changed()).await.is_err() {
                return checked;
            }
        }
    }
}

impl ReplicaInner {
    /// Checks that this node is a voter, and that the leader and every voter that could become the
    /// leader can reach this node.
    ///
    /// A voter that cannot reach a majority is ignored. Otherwise, one partitioned voter would make
    /// all other nodes report that they are not ready.
    fn check_reachable(&self) -> Result<(), String> {
        let id = self.id;
        let role = self.role.borrow().clone();
        let voters = self.links.voters();
        if !self.links.is_member() || !voters.contains(&id) {
            return Err(format!("node {id} is not a voter"));
        }

        let health = &self.links.health;
        let cannot_reach_this_node = |other: &NodeId| {
            let is_known_leader = role.leader == Some(*other);
            match self.links.peer(*other).pong() {
                Some(pong) => !pong.reaches_caller && (is_known_leader || pong.can_lead),
                // A voter that has not responded is ignored, unless it is the leader, or this node
                // started too recently to tell whether the voter is down.
                None => is_known_leader || health.tick() < UNRESPONSIVE_TICKS,
            }
        };

        let mut others = voters.into_iter().filter(|other| *other != id);
        if let Some(other) = others.find(cannot_reach_this_node)
            && !role.has_applied_own_term
        {
            return Err(format!(
                "node {other} cannot reach node {id} at its peer address"
            ));
        }
        Ok(())
    }

    /// Handles the leader's announcement that it is about to remove this node. Returns when this
    /// node has stopped serving clients, or when the leader has been deposed.
    pub(crate) async fn leave(&self) {
        let mut role = self.role.clone();
        let term = role.borrow().term;
        self.removal_announced.notify_one();
        // An error means that the replica has stopped.
        let _ = role
            .wait_until(|it| !it.reaches_quorum || it.term != term)
            .await;
    }

    /// Keeps [`Role::reaches_quorum`] up to date until the replica stops.
    ///
    /// `role` is a weak reference because [`Self::watch_role`] owns the sender, and drops it to
    /// signal that openraft has stopped.
    pub(crate) async fn check_contact(self: Arc<Self>, role: Weak<watch::Sender<Role>>) {
        let mut metrics = self.raft.server_metrics();
        loop {
            // The barriers continue while the node is leaving, because it can still lose contact.
            tokio::select! {
                biased;
                () = self.prepare_removal(&role) => {}
                () = self.run_barriers(&role) => return,
            }
            let before = metrics.borrow_watched().clone();
            update(&role, |role| {
                role.reaches_quorum = false;
                role.is_leaving = false;
            });
            self.proposals.reopen();

            let decided = metrics.wait_until(|now| {
                now.vote != before.vote || now.membership_config != before.membership_config
            });
            let _ = timeout_at(self.deadline(REMOVAL_PERIOD), decided).await;
        }
    }

    /// Returns when a removal has been announced, and this node has no more commands in progress.
    async fn prepare_removal(&self, role: &Weak<watch::Sender<Role>>) {
        let mut roles = self.role.clone();
        loop {
            self.removal_announced.notified().await;
            tracing::info!("the leader is removing this node, sending clients to other nodes");
            update(role, |role| role.is_leaving = true);

            let term = roles.borrow().term;
            let election = roles.wait_until(|role| role.term != term);
            if timeout(LEAVE_PERIOD, election).await.is_err() {
                break;
            }
            // The new leader, which may be this node, knows nothing of the removal.
            update(role, |role| role.is_leaving = false);
        }

        self.proposals.close();
        // Commands that are still pending after the timeout fail as indeterminate.
        let _ = timeout_at(self.deadline(DRAIN_TIMEOUT), self.proposals.wait()).await;
    }

    /// Runs the periodic read barriers until the replica stops.
    async fn run_barriers(&self, role: &Weak<watch::Sender<Role>>) {
        let election_timeout = Duration::from_millis(2 * self.settings.election_ms);
        let current_for = CURRENT_FOR_MIN.max(election_timeout);
        let limit = self.settings.contact_limit();
        let mut roles = self.role.clone();
        let mut next_at = clock::now();
        // The time at which contact is considered lost unless a barrier succeeds. The deadline is
        // set when the first barrier after a successful one starts. It does not change while
        // barriers fail, so that retries do not postpone it.
        let mut contact_deadline = None;
        let identity = self.links.dialer.identity();
        // The contact limit does not apply until the cluster exists. Before that, there are no
        // events that clients could miss, so requests may wait for the first leader.
        let mut is_in_cluster = identity.cluster_incarnation.get().is_some();

        while roles.has_changed().is_ok() {
            let started_at = clock::now();
            // A process pause counts towards the limit, because clients were waiting for events
            // during the pause. After a pause, the node still gets one `BARRIER_INTERVAL` to
            // complete a barrier.
            let contact_lost_at = *contact_deadline
                .get_or_insert_with(|| (next_at + limit).max(started_at + BARRIER_INTERVAL));
            // A node that has already lost contact with the quorum has sent its clients elsewhere,
            // so it can afford a longer timeout for a slow barrier.
            let barrier_deadline = if roles.borrow().reaches_quorum {
                contact_lost_at.max(started_at + BARRIER_INTERVAL)
            } else {
                self.deadline(limit)
            };
            let has_caught_up = timeout_at(barrier_deadline, self.catch_up())
                .await
                .unwrap_or(false);

            if has_caught_up {
                // The node is considered up to date for `current_for` from the start of this
                // barrier. Add two round trips to the leader, which is how long the next barrier
                // will take.
                let leader = roles.borrow().leader;
                let trip = leader.and_then(|leader| self.links.health.round_trip(leader));
                let barrier_time = trip.unwrap_or_default().median * 2;
                *self.current_until.lock() = Some(started_at + current_for + barrier_time);
            }

            if has_caught_up || !is_in_cluster {
                contact_deadline = None;
            }
            if roles.borrow().leader.is_some() {
                is_in_cluster = true;
            }

            // Publish a success immediately, but a failure only once the contact limit has passed.
            if has_caught_up || (is_in_cluster && clock::now() >= contact_lost_at) {
                let reaches_quorum = has_caught_up || planted::is(Plant::KeepsClients);
                update(role, |role| role.reaches_quorum = reaches_quorum);
            }

            let known = roles.borrow_and_update().clone();
            next_at = started_at + BARRIER_INTERVAL;
            if has_caught_up {
                sleep_until(next_at).await;
            } else {
                // Retry after the interval, or immediately if there is a new leader.
                wait_for_new_leader(&mut roles, &known, BARRIER_INTERVAL, next_at).await;
            }
        }
    }

    /// See [`Replica::is_current`](crate::consensus::Replica::is_current).
    pub(crate) fn is_current(&self) -> bool {
        let until = *self.current_until.lock();
        until.is_some_and(|until| clock::now() < until)
    }

    /// Waits until this node has applied everything that was committed before the call. Returns
    /// `false` if there is no confirmed leader.
    async fn catch_up(&self) -> bool {
        let Some(index) = self.read_index().await else {
            return false;
        };
        let mut progress = self.applied.progress.subscribe();
        progress
            .wait_until(|applied| applied.next_index >= index.next_index)
            .await
            .is_ok()
    }
}

fn update(role: &Weak<watch::Sender<Role>>, change: impl FnOnce(&mut Role)) {
    if let Some(role) = role.upgrade() {
        role.send_if_modified(|role| {
            let before = role.clone();
            change(role);
            *role != before
        });
    }
}
