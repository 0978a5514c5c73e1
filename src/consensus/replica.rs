//! The [`Replica`] handle, the state behind it, and the methods that report that state.
//!
//! [`ReplicaInner`] is the state that all tasks of the replica share. Each of the modules that are
//! declared after this one extends it with the methods for one topic.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use lockring_core::{ClusterTime, Machine, NodeId, TokenId};
use openraft::LogIdOptionExt;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, broadcast, oneshot, watch};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use super::batching::batcher::Batcher;
use super::leadership::Leadership;
use super::log::applier::{AppliedState, Raft};
use super::log::snapshot::SnapshotStore;
use super::log::store::LogStore;
use super::net::health::PeerState;
use super::net::links::{Links, RequestHandler};
use super::net::majority_clock::WallClockSample;
use super::raft::Member;
use super::settings::RaftSettings;
use super::status::{
    AppliedEvents, ClusterStatus, Fatal, JoinStatus, MemberStatus, NodeReport, OldestMember,
    ReplicaMetrics, Role,
};
use super::tasks::{DedicatedThread, Tasks};
use super::wire::{self, ReadIndex};
use crate::latency::LatencySummary;
use crate::network::ClusterIncarnation;
use crate::storage::wal::Wal;
use crate::watch::WaitUntil;

/// A handle to this node's replica of the state machine. All access to the Raft log goes through
/// this type. Clones refer to the same replica.
#[derive(Clone)]
pub struct Replica {
    pub(super) inner: Arc<ReplicaInner>,
    /// `None` after a shutdown.
    pub(super) tasks: Arc<Mutex<Option<Tasks>>>,
    /// Keeps the replica's dedicated thread alive, if the replica runs on one.
    pub(super) _thread: Option<Arc<DedicatedThread>>,
}

/// The state that the tasks of a replica share.
pub(super) struct ReplicaInner {
    pub(super) id: NodeId,
    pub(super) settings: RaftSettings,
    pub(super) raft: Raft,
    pub(super) wal: Wal,
    pub(super) log_store: LogStore,
    pub(super) snapshots: Arc<SnapshotStore>,
    pub(super) applied: Arc<AppliedState>,
    pub(super) links: Arc<Links>,
    pub(super) batcher: Batcher,
    /// Flow control for the commands that this node forwards, see `propose`.
    pub(super) forward_windows: Mutex<BTreeMap<WindowKey, Arc<Semaphore>>>,
    /// This node's role. The sender is dropped when openraft stops, so a closed channel means that
    /// the replica has stopped.
    pub(super) role: watch::Receiver<Role>,
    pub(super) join_status: watch::Sender<JoinStatus>,
    /// The reason why this replica has failed, or `None` if it has not failed.
    pub(super) stopped: watch::Sender<Option<Fatal>>,
    /// The linearizable reads that are waiting for the next ReadIndex round; see `barrier.rs`.
    pub(super) reads: Mutex<Vec<oneshot::Sender<Option<ReadIndex>>>>,
    pub(super) reads_waiting: Notify,
    /// Held during a membership change, a leadership transfer or the creation of a cluster, so that
    /// only one of them runs at a time.
    pub(super) change_permit: Semaphore,
    /// Held while a requested leadership transfer is running or waiting for `change_permit`.
    pub(super) transfer_permit: Semaphore,
    /// The result of the last check of the members' feature levels, and its time; see `level.rs`.
    pub(super) oldest_member: tokio::sync::Mutex<Option<(Instant, OldestMember)>>,
    /// Held while a backup is being sent.
    pub(super) backup_permit: Arc<Semaphore>,
    /// The calls of [`Replica::propose`] that are in progress. While the tracker is closed, new
    /// calls fail.
    pub(super) proposals: TaskTracker,
    /// Notified when the leader is about to remove this node; see `contact.rs`.
    pub(super) removal_announced: Notify,
    /// This replica's most recent state checksums, as pairs of revision and checksum; see
    /// `compare.rs`.
    pub(super) checksums: Mutex<VecDeque<(u64, u64)>>,
    /// How many other replicas had a different state at the last comparison.
    pub(super) diverged_replicas: AtomicUsize,
    /// How long the current write to the log has been stalled, in milliseconds.
    pub(super) stalled_ms: AtomicU64,
    /// The time until which this node is considered up to date; see `contact.rs`.
    pub(super) current_until: Mutex<Option<Instant>>,
    pub(super) leadership: Arc<Mutex<Leadership>>,
}

/// Forwarded commands with the same key share a flow control window.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WindowKey {
    pub(super) leader: NodeId,
    pub(super) token_id: TokenId,
    pub(super) is_high_priority: bool,
}

impl std::fmt::Debug for Replica {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Replica of node {}", self.id())
    }
}

impl Replica {
    /// Calls `read` with this replica's state machine. `read` must be fast, because it runs under a
    /// lock that blocks the application of entries.
    pub fn view<R>(&self, read: impl FnOnce(&Machine) -> R) -> R {
        read(&self.inner.applied.machine.read())
    }

    /// Returns this replica's revision and a checksum of its state. The checksum is the same on all
    /// replicas that have applied the same entries.
    ///
    /// This method reads the whole state, so call it from a thread that may block. It works on a
    /// frozen copy, and does not hold the state machine's lock while it computes the checksum.
    pub fn digest(&self) -> (u64, u64) {
        let frozen = self.view(Machine::freeze);
        (frozen.revision(), frozen.digest())
    }

    /// The current cluster time. It is exact on the leader, and a lower bound on other nodes.
    pub fn now(&self) -> ClusterTime {
        let role = self.inner.role.borrow().clone();
        let leader_time = if role.has_applied_own_term {
            self.inner.applied.clock.now(role.term)
        } else {
            None
        };
        leader_time.unwrap_or_else(|| self.view(Machine::clock))
    }

    /// The ID of this node.
    pub fn id(&self) -> NodeId {
        self.inner.id
    }

    /// The incarnation of the cluster that this node belongs to, or `None` if the node has not
    /// joined a cluster yet.
    pub fn cluster_incarnation(&self) -> Option<ClusterIncarnation> {
        let identity = self.inner.links.dialer.identity();
        identity.cluster_incarnation.get().copied()
    }

    /// Returns a receiver that tracks this node's role.
    pub fn role(&self) -> watch::Receiver<Role> {
        self.inner.role.clone()
    }

    /// Returns a receiver that tracks whether this node is a member of the cluster.
    pub fn join_status(&self) -> watch::Receiver<JoinStatus> {
        self.inner.join_status.subscribe()
    }

    /// Subscribes to the events of all entries that are applied from now on. A subscriber that lags
    /// too far behind gets an error, and must then read the state machine.
    pub fn subscribe(&self) -> broadcast::Receiver<Arc<AppliedEvents>> {
        self.inner.applied.events.subscribe()
    }

    /// Waits until this replica fails, and returns the reason. The process must then exit, because
    /// the state in memory may be ahead of the state on disk.
    pub async fn on_fatal(&self) -> Fatal {
        let mut stopped = self.inner.stopped.subscribe();
        stopped
            .wait_until(Option::is_some)
            .await
            .expect("this replica has the sender")
            .expect("the condition of the wait above")
    }

    /// Returns the status of the cluster as this node sees it. Reports no leader while this node
    /// cannot reach a quorum.
    pub fn status(&self) -> ClusterStatus {
        let mut status = self.inner.status();
        if !self.inner.role.borrow().reaches_quorum {
            status.leader = None;
        }
        status
    }

    /// Fetches the status report of the member `id`, which may be this node.
    pub async fn report(&self, id: NodeId, within: Duration) -> Result<NodeReport, String> {
        if id == self.id() {
            return Ok(self.inner.report());
        }
        self.inner
            .links
            .call(id, wire::REPORT, &(), within)
            .await
            .map_err(|error| error.to_string())
    }

    /// Sets the handler for the requests that other nodes send with [`Self::send_request`]. The
    /// handler can be set only once; subsequent calls have no effect.
    pub fn set_request_handler(&self, handler: RequestHandler) {
        let _ = self.inner.links.request_handler.set(handler);
    }

    /// Sends an opaque request to the request handler of the member `id`, and returns the response.
    /// Returns `None` if the RPC fails or times out.
    pub async fn send_request(
        &self,
        id: NodeId,
        request: &[u8],
        within: Duration,
    ) -> Option<Vec<u8>> {
        self.inner
            .links
            .call(id, wire::OTHER, &request, within)
            .await
            .ok()
    }

    /// Whether `id` is this node, or a member that responds to pings.
    pub fn is_up(&self, id: NodeId) -> bool {
        self.inner.links.is_up(id)
    }

    /// How long this node has had no connection to the member `id`, or `None` if the connection has
    /// not failed.
    pub fn down_for(&self, id: NodeId) -> Option<Duration> {
        match self.inner.links.peer(id) {
            PeerState::Down { since, .. } => Some(crate::clock::instant() - since),
            PeerState::Up(_) | PeerState::Unresponsive => None,
        }
    }

    /// Whether this node has recently confirmed that it has applied all committed entries.
    ///
    /// While this is `false`, the node's event streams send no keep-alives, so that clients fail
    /// over to another node.
    pub fn is_current(&self) -> bool {
        self.inner.is_current()
    }

    /// The time to add to a timeout to allow for the measured network and fsync latency.
    ///
    /// [`Self::propose`] and [`Self::wait_applied`] already add this margin to the timeout that the
    /// caller passes.
    pub fn timeout_margin(&self) -> Duration {
        self.inner.links.health.timeout_margin()
    }

    /// The recent round-trip times from this node to the member `id`.
    pub fn round_trip(&self, id: NodeId) -> Option<LatencySummary> {
        self.inner.links.health.round_trip(id)
    }

    /// By how many milliseconds the wall clock of the member `id` is ahead of the clocks of a
    /// majority of the voters, or behind them if negative. `None` if too few nodes have responded.
    pub fn clock_offset_ms(&self, id: NodeId) -> Option<i64> {
        let links = &self.inner.links;
        let own = WallClockSample::local(self.inner.applied.clock.wall_ms());
        let majority = links.majority_clock(own)?;
        Some(links.wall_clock(id, own)?.offset_ms(majority, own.received))
    }

    /// How many invariant violations the state machine has reported since this node started.
    pub fn invariant_violations(&self) -> u64 {
        self.inner.applied.violations.total()
    }

    /// Returns the current values of this replica's metrics.
    pub fn metrics(&self) -> ReplicaMetrics {
        let inner = &self.inner;
        let role = inner.role.borrow().clone();
        // Clone openraft's metrics to release their lock, because the code below takes other locks.
        let metrics = inner.raft.metrics().borrow_watched().clone();
        let revision = inner.applied.progress.borrow().revision;
        ReplicaMetrics {
            term: role.term,
            leads_majority: role.leads_majority(&inner.links),
            last_log_index: inner.wal.written_end().checked_sub(1),
            committed_index: metrics.local_committed.index(),
            applied_index: metrics.last_applied.index(),
            snapshot_index: metrics.snapshot.index(),
            purged_index: metrics.purged.index(),
            revision,
            level: self.view(Machine::level),
            diverged_replicas: inner.diverged_replicas.load(Ordering::Relaxed),
            invariant_violations: self.invariant_violations(),
            disk_stalled: Duration::from_millis(inner.stalled_ms.load(Ordering::Relaxed)),
            clock_offset_ms: self.clock_offset_ms(self.id()),
            syncs: inner.wal.sync_histogram(),
            round_trips: inner.links.health.round_trip_histograms(),
        }
    }

    /// The API address of a member, if it is known.
    pub fn api_of(&self, id: NodeId) -> Option<String> {
        self.inner.links.member(id).map(|member| member.api)
    }

    /// Stops the replica: fails pending calls, stops serving other nodes, and closes the log.
    pub async fn shutdown(&self) {
        let tasks = self.tasks.lock().take();
        if let Some(tasks) = tasks {
            tasks
                .shutdown(&self.inner.raft, self.inner.wal.clone())
                .await;
        }
    }
}

impl ReplicaInner {
    /// The deadline for a timeout that starts now, including the timeout margin.
    pub(super) fn deadline(&self, within: Duration) -> Instant {
        crate::clock::now() + within + self.links.health.timeout_margin()
    }

    /// Marks this replica as failed, which wakes the callers of [`Replica::on_fatal`].
    pub(super) fn fail(&self, fatal: Fatal) {
        // The reason is not logged here, because the server logs it when it stops.
        self.stopped.send_replace(Some(fatal));
    }

    /// Builds this node's status report.
    pub(super) fn report(&self) -> NodeReport {
        let links = &self.links;
        let is_known_leader = self.role.borrow().leader == Some(self.id);
        let failure = |id| {
            let call_failure = links
                .failure(id, wire::CONTROL)
                .or(links.failure(id, wire::WORK));
            let stream_failure = links.stream_failures.lock().get(&id).cloned();
            // Only the leader opens log streams, so a recorded stream failure is irrelevant on any
            // other node.
            let stream_failure = stream_failure.filter(|_| is_known_leader);
            let why = call_failure.map(|(why, _)| why).or(stream_failure)?;
            Some((id, why.to_string()))
        };

        let members = links.membership().unwrap_or_default();
        let view = self.view();
        let stuck_leader = self.leadership.lock().stuck_leader(&view);
        NodeReport {
            stuck_leader,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            last_log_index: self.wal.written_end().checked_sub(1),
            sync: self.wal.recent_syncs(),
            leader_priority: self.settings.leader_priority,
            cannot_connect: members.nodes().filter_map(|(id, _)| failure(*id)).collect(),
        }
    }

    /// The status of the cluster, as openraft knows it.
    pub(super) fn status(&self) -> ClusterStatus {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
        let leader = metrics.current_leader;
        let count_up_to = |index: Option<u64>| index.map_or(0, |index| index + 1);
        let member_status = |(id, member): (&NodeId, &Member)| {
            let progress = metrics
                .replication
                .as_ref()
                .and_then(|replication| replication.get(id));
            // The outer `Option` is `None` if this node does not replicate to the member, as on a
            // follower. The inner one is `None` if the member has acknowledged nothing yet.
            let matched = progress.map(|log_id| log_id.index());
            let lag =
                |matched| count_up_to(metrics.last_log_index).saturating_sub(count_up_to(matched));
            MemberStatus {
                id: *id,
                api: member.api.clone(),
                peer: member.peer.clone(),
                is_voter: voters.contains(id),
                matched: matched.flatten(),
                lag: matched.map(lag),
            }
        };
        ClusterStatus {
            leader,
            term: metrics.current_term,
            applied_index: metrics.last_applied.index().unwrap_or(0),
            members: membership.nodes().map(member_status).collect(),
        }
    }
}
