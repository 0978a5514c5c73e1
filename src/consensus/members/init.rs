//! Bootstraps a cluster on an operator's request.
//!
//! An empty data directory does not reveal whether its cluster already exists. If empty nodes
//! bootstrapped automatically, nodes that have lost their disks would form a second cluster, which
//! would grant the same locks again. Only `lockring cluster init` therefore creates a cluster.
//!
//! One node asks every configured member, and proceeds only if all of them report that they have no
//! data. It then writes the first log entry, which lists all *founders* (initial members) with
//! their incarnations. (Raft recommends starting with a single voter, §4.4. Our first entry is
//! equally unique, because only one node writes it.)
//!
//! An existing cluster may also have members that are not in the configuration. Those members keep
//! dialing a member that has lost its disk. Each founder therefore first listens for longer than
//! the reconnect backoff, and refuses to take part if a cluster member has dialed it (see
//! `admission.rs`).
//!
//! **Concurrent requests** cannot block each other: every node forwards them to the founder with
//! the lowest ID, which handles them one at a time. Once the cluster exists, the remaining requests
//! succeed too.
//!
//! The new cluster gets a [`ClusterIncarnation`]. It is part of every membership entry, and
//! therefore of all logs, snapshots and backups. Nodes with different cluster incarnations reject
//! each other (see `admission.rs`).

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use futures_util::future::join_all;
use lockring_core::{NodeId, level, limits};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::clock::{self, now};
use crate::consensus::leadership::Event;
use crate::consensus::net::majority_clock::{self, WallClockSample};
use crate::consensus::raft::Member;
use crate::consensus::replica::{Replica, ReplicaInner};
use crate::consensus::status::MembershipError;
use crate::consensus::wire::{self, Pong};
use crate::network::{CallError, ClusterIncarnation, ConnectedPeer, Position, Target};
use crate::planted::{self, Plant};

/// The parameters for creating a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewCluster {
    pub founders: Vec<Founder>,
    /// Whether the nodes are known never to have been members of a cluster. If so, they skip the
    /// period in which they listen for connections from an existing cluster.
    pub is_known_new: bool,
}

/// An initial member of a new cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Founder {
    pub id: NodeId,
    /// The URL of the node's HTTP API.
    pub api: String,
    /// The address at which other nodes connect to this node.
    pub peer: String,
}

/// How long the creation of a cluster may take.
const INIT_TIMEOUT: Duration = Duration::from_secs(25);

/// How long to wait for a new cluster to set its feature level.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(3);

/// How long to keep trying to connect to a founder, which may have only just been started.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How often to check whether openraft has published the first membership.
const MEMBERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How long a founder may take to respond. This includes the time for which the founder listens for
/// connections from an existing cluster.
const REPLY_TIMEOUT: Duration = Duration::from_secs(15);

fn refused(why: impl Into<String>) -> MembershipError {
    MembershipError::Refused(why.into())
}

fn indeterminate(error: impl Display) -> MembershipError {
    MembershipError::Indeterminate(error.to_string())
}

impl Replica {
    /// Creates a cluster, unless this node belongs to one already. The cluster starts at the
    /// highest feature level that all founders support.
    pub async fn init(&self, new: NewCluster) -> Result<(), MembershipError> {
        timeout(INIT_TIMEOUT, self.inner.init(new))
            .await
            .unwrap_or_else(|_| {
                let why = format!("timed out after {} s", INIT_TIMEOUT.as_secs());
                Err(MembershipError::Indeterminate(why))
            })?;
        // The first leader sets the level. Wait for that, because it needs all founders, and the
        // caller may stop one next. The cluster exists whether or not the wait succeeds.
        let _ = self
            .inner
            .wait_level(level::latest(), now() + LEVEL_TIMEOUT)
            .await;
        Ok(())
    }
}

impl ReplicaInner {
    /// Creates the cluster if this node is the founder with the lowest ID, and otherwise forwards
    /// the request to that founder.
    async fn init(&self, new: NewCluster) -> Result<(), MembershipError> {
        let identity = self.links.dialer.identity();
        if identity.cluster_incarnation.get().is_some() {
            return Ok(());
        }
        let id = identity.id;
        if new.founders.iter().all(|founder| founder.id != id) {
            return Err(refused(format!(
                "node {id} is not listed in `members`, so it cannot create a cluster; to add it to \
                 an existing cluster, run `lockring cluster add {id}`"
            )));
        }
        let first = new
            .founders
            .iter()
            .min_by_key(|founder| founder.id)
            .expect("this node is one of them");
        if first.id == id {
            self.create(&new).await
        } else {
            self.call_founder(first, wire::INIT, &new)
                .await
                .map_err(refused)?
        }
    }

    /// Handles a [`Self::init`] request that an empty node has forwarded. Fails if the cluster
    /// exists and does not include that node's incarnation.
    pub(crate) async fn init_for(
        &self,
        from: ConnectedPeer,
        new: &NewCluster,
    ) -> Result<(), MembershipError> {
        self.create(new).await?;
        if self
            .links
            .member(from.id)
            .is_none_or(|member| member.incarnation != from.incarnation)
        {
            return Err(refused(self.how_to_join(from.id)));
        }
        Ok(())
    }

    /// Checks that all founders are empty, and writes the first log entry. Does nothing if this
    /// node already belongs to a cluster.
    async fn create(&self, new: &NewCluster) -> Result<(), MembershipError> {
        let _permit = self
            .change_permit
            .acquire()
            .await
            .expect("the semaphore is never closed");
        let identity = self.links.dialer.identity();
        if identity.cluster_incarnation.get().is_some() {
            return Ok(());
        }

        let requests = new.founders.iter().map(|founder| async move {
            let is_known_new = new.is_known_new;
            if founder.id == identity.id {
                self.check_new(founder.id, is_known_new).await
            } else {
                self.call_founder(founder, wire::IS_NEW, &is_known_new)
                    .await
                    .flatten()
            }
        });
        let replies = join_all(requests).await;

        let problems: Vec<&str> = replies
            .iter()
            .filter_map(|reply| reply.as_ref().err())
            .map(String::as_str)
            .collect();
        if !problems.is_empty() {
            return Err(refused(format!(
                "nothing was changed: {}",
                problems.join("; ")
            )));
        }

        let wall_ms = self.founders_wall_ms(&new.founders).await?;
        let cluster_incarnation = ClusterIncarnation::new(wall_ms);
        let incarnations = replies.into_iter().flatten();
        let members: BTreeMap<NodeId, Member> = new
            .founders
            .iter()
            .zip(incarnations)
            .map(|(founder, incarnation)| {
                let member = Member {
                    api: founder.api.clone(),
                    peer: founder.peer.clone(),
                    incarnation,
                    cluster_incarnation,
                    rejoining: BTreeMap::new(),
                };
                (founder.id, member)
            })
            .collect();

        let stored = *identity
            .cluster_incarnation
            .get_or_init(|| cluster_incarnation);
        if stored != cluster_incarnation {
            return Err(refused("this node just joined a different cluster"));
        }

        // `initialize` makes this node a candidate in the first term. Report that election to the
        // `leadership` state machine, so that it waits for the result.
        let candidate = self.id;
        let term = 1;
        self.decide(Event::Election { candidate, term });
        // Spawned, so that a disconnect of the caller does not cancel the initialization.
        let raft = self.raft.clone();
        tokio::spawn(async move { raft.initialize(members).await })
            .await
            .map_err(indeterminate)?
            .map_err(indeterminate)?;

        // openraft publishes the new membership asynchronously. Wait for it, so that the caller
        // sees this node as a member.
        while self.links.member(identity.id).is_none() {
            sleep(MEMBERSHIP_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns a time that the wall clocks of a majority of the founders have reached, so that a
    /// wrong clock on this node does not determine the first fencing token.
    async fn founders_wall_ms(&self, founders: &[Founder]) -> Result<u64, MembershipError> {
        let read = async |founder: &Founder| {
            let sent = clock::instant();
            let mut wall_ms = None;
            if founder.id != self.id {
                let pong: Pong = self
                    .call_founder(founder, wire::PING, &level::latest())
                    .await?;
                wall_ms = pong.wall_ms;
            }
            let sample = WallClockSample {
                // Below `level::MAJORITY_CLOCK`, a node does not report its time.
                wall_ms: wall_ms.unwrap_or_else(|| self.applied.clock.wall_ms()),
                sent,
                received: clock::instant(),
            };
            Ok((founder.id, sample))
        };
        let samples: BTreeMap<_, _> = join_all(founders.iter().map(read))
            .await
            .into_iter()
            .collect::<Result<_, String>>()
            .map_err(|problem| refused(format!("nothing was changed: {problem}")))?;

        let voters = [samples.keys().copied().collect()];
        let wall_ms =
            majority_clock::read(&voters, |id| samples.get(&id).copied(), clock::instant())
                .expect("every founder has a sample")
                .earliest_ms;
        let is_unset = |ms: u64| ms / 1000 < limits::NUMBERS_SINCE_S;
        match samples.iter().find(|(_, sample)| is_unset(sample.wall_ms)) {
            Some((id, _)) if is_unset(wall_ms) => Err(refused(format!(
                "the clock of node {id} is set to a time before 2025. The first fencing token is \
                 derived from the clocks, so correct them before you create the cluster"
            ))),
            _ => Ok(wall_ms),
        }
    }

    /// Returns the incarnation of this node if it can become a member of a new cluster, and
    /// otherwise the reason why not. `caller` is the node that creates the cluster.
    pub(crate) async fn check_new(
        &self,
        caller: NodeId,
        is_known_new: bool,
    ) -> Result<u64, String> {
        let identity = self.links.dialer.identity();
        if !is_known_new {
            self.links.data_loss.listen().await;
        }
        let id = identity.id;
        if identity.cluster_incarnation.get().is_some() {
            return Err(self.how_to_join(caller));
        }
        if let Some(by) = self.links.data_loss.recent_caller()
            && !planted::is(Plant::FoundAgain)
        {
            return Err(lost_data_message(id, by));
        }
        if *identity.position.lock() != Position::default() {
            return Err(format!(
                "node {id} has already voted in a cluster that has no data yet. Restart it with an \
                 empty data directory"
            ));
        }
        Ok(identity.incarnation)
    }

    /// Builds the message that tells an operator how to add node `id` to this node's cluster.
    fn how_to_join(&self, id: NodeId) -> String {
        let own = self.id;
        let command = match self.links.member(id) {
            Some(_) => "replace",
            None => "add",
        };
        format!(
            "node {own} already belongs to a cluster. To add node {id} to that cluster, run \
             `lockring cluster {command} {id}` with the address of node {own} in --endpoints"
        )
    }

    /// Sends an RPC to a founder. Retries for up to [`CONNECT_TIMEOUT`] while the founder is
    /// unreachable.
    async fn call_founder<T: DeserializeOwned>(
        &self,
        founder: &Founder,
        kind: u8,
        request: &impl Serialize,
    ) -> Result<T, String> {
        let target = Target {
            id: founder.id,
            address: founder.peer.clone(),
            incarnation: None,
        };
        let calls = self.links.dialer.calls(target, wire::WORK);
        let deadline = now() + CONNECT_TIMEOUT;
        let result = loop {
            match calls.call(kind, wire::encode(request), REPLY_TIMEOUT).await {
                Err(CallError::Unreachable { .. } | CallError::NotListening)
                    if now() < deadline =>
                {
                    sleep(CONNECT_RETRY_DELAY).await;
                }
                result => break result,
            }
        };

        let describe =
            |error: &dyn Display| format!("node {} at {}: {error}", founder.id, founder.peer);
        let reply = result.map_err(|error| describe(&error))?;
        wire::decode(&reply).map_err(|error| describe(&error))
    }
}

/// Builds the message for a node `id` that has lost its data but is still a member of a cluster.
/// `by` is the member that has connected to the node.
pub(crate) fn lost_data_message(id: NodeId, by: NodeId) -> String {
    format!(
        "node {id} has no data, but is a member of the cluster that node {by} belongs to. If that \
         cluster has a quorum and a secret, and `auto_replace` is enabled, it re-adds the node \
         automatically. Otherwise, run `lockring cluster replace {id}` with the address of node \
         {by} in --endpoints"
    )
}
