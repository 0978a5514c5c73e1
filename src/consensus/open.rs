//! Opens a replica, and starts its tasks.

use std::error::Error;
use std::io;
use std::sync::Arc;

use lockring_core::FrozenState;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use super::batching::batcher::{Batcher, Writer};
use super::log::applier::{AppliedState, Applier, Raft};
use super::log::invariants::Checks;
use super::log::snapshot::SnapshotStore;
use super::log::store::LogStore;
use super::maintenance::compaction::snapshot_when_needed;
use super::net::links::Links;
use super::net::peers::Peers;
use super::raft;
use super::replica::{Replica, ReplicaInner};
use super::settings::RaftSettings;
use super::status::{JoinStatus, Role};
use super::tasks::{DedicatedThread, Tasks};
use crate::clock::ClusterClock;
use crate::network::{
    ClusterIncarnation, Dialer, Identity, Listener, PeerLimits, Rejection, Transport,
};
use crate::random;
use crate::storage::history::History;
use crate::storage::offload::offload;
use crate::storage::snapshots::Snapshots;
use crate::storage::wal::{RecoveredLog, Wal};

/// The settings and resources of a replica.
#[derive(Debug)]
pub struct Options {
    /// The identity of this node.
    pub identity: Arc<Identity>,
    pub raft_settings: RaftSettings,
    /// The open write-ahead log.
    pub wal: Wal,
    /// What `wal` contained when it was opened.
    pub recovered: RecoveredLog,
    pub snapshots: Snapshots,
    /// The event history. It records the events of all applied entries, including entries that are
    /// replayed after a restart.
    pub history: Option<Arc<History>>,
    pub transport: Arc<dyn Transport>,
    pub limits: PeerLimits,
    /// The source of cluster time while this node is the leader.
    pub clock: ClusterClock,
    /// The address on which this node listens for other nodes.
    pub listen: String,
}

/// Why a replica could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("cannot read the data directory: {0}")]
    Storage(#[source] io::Error),
    #[error("the snapshot that covers the purged Raft log entries is missing or corrupt")]
    MissingSnapshot,
    #[error("cannot start a thread: {0}")]
    Thread(#[source] io::Error),
    #[error("cannot start Raft: {0}")]
    Raft(#[source] Box<dyn Error + Send + Sync>),
    #[error("another member rejected this node's data: {0}")]
    DataRejected(Rejection),
    #[error("cannot listen for peers on {address}: {source}")]
    Listen { address: String, source: io::Error },
}

impl Replica {
    /// Opens a replica like [`Replica::open`], but runs it on a dedicated thread.
    pub async fn open_on_dedicated_thread(options: Options) -> Result<Self, OpenError> {
        let thread = DedicatedThread::start().map_err(OpenError::Thread)?;
        let replica = thread
            .spawn(Self::open_for(Handle::current(), options))
            .await
            .map_err(|error| OpenError::Thread(io::Error::other(error)))??;
        Ok(Self {
            _thread: Some(Arc::new(thread)),
            ..replica
        })
    }

    /// Opens a replica in the current runtime, recovers its state from disk, and starts serving
    /// other nodes.
    pub async fn open(options: Options) -> Result<Self, OpenError> {
        Self::open_for(Handle::current(), options).await
    }

    /// Opens a replica in the current runtime, for callers that run on the runtime `callers`.
    async fn open_for(callers: Handle, options: Options) -> Result<Self, OpenError> {
        let identity = Arc::clone(&options.identity);
        let settings = options.raft_settings;
        let (applied, states) = AppliedState::new(options.clock.clone(), &settings);
        let files = options.snapshots.clone();
        let snapshots = offload(move || SnapshotStore::open(files))
            .await
            .flatten()
            .map_err(OpenError::Storage)?;
        let snapshots = Arc::new(snapshots);
        let log_store = open_log_store(&options, Arc::clone(&snapshots))?;

        if let Some(stored) =
            stored_cluster_incarnation(&log_store, &snapshots).map_err(OpenError::Storage)?
        {
            identity.cluster_incarnation.get_or_init(|| stored);
        }

        let id = identity.id;
        let dialer = Dialer::new(Arc::clone(&options.transport), identity, options.limits);
        let links = Links::new(id, dialer);
        let history = options.history.clone();
        let applier = Applier::new(
            Arc::clone(&applied),
            Arc::clone(&snapshots),
            history,
            Checks::Enforced,
        );
        let peers = Peers {
            links: Arc::clone(&links),
            snapshots: Arc::clone(&snapshots),
            log_end: log_store.end(),
        };

        let config = Arc::new(raft::config(&settings));
        let raft = Raft::new(id, config, peers, log_store.clone(), applier);
        let raft = raft::Runtime::scope(random::draw(), raft)
            .await
            .map_err(|error| OpenError::Raft(Box::new(error)))?;
        // Used only for synchronization: openraft responds to this call after it has published the
        // state that it read from disk.
        raft.is_initialized()
            .await
            .map_err(|error| OpenError::Raft(Box::new(error)))?;
        links.set_raft(raft.clone());

        // Check for lost or outdated data before the listener starts, so that no peer can obtain a
        // vote that is based on such data.
        if let Some(rejection) = links.find_data_rejection().await {
            return Err(OpenError::DataRejected(rejection));
        }

        let (role_sender, role) = watch::channel(Role::default());
        let inner = Arc::new(ReplicaInner {
            id,
            settings,
            raft,
            wal: options.wal.clone(),
            log_store,
            snapshots,
            applied,
            links,
            batcher: Batcher::new(role.clone()),
            forward_windows: Mutex::default(),
            role,
            join_status: watch::Sender::new(JoinStatus::Outside("starting".into())),
            stopped: watch::Sender::new(None),
            reads: Mutex::default(),
            reads_waiting: Notify::new(),
            change_permit: Semaphore::new(1),
            transfer_permit: Semaphore::new(1),
            oldest_member: tokio::sync::Mutex::default(),
            backup_permit: Arc::new(Semaphore::new(1)),
            proposals: TaskTracker::new(),
            removal_announced: Notify::new(),
            checksums: Mutex::default(),
            diverged_replicas: 0.into(),
            stalled_ms: 0.into(),
            current_until: Mutex::default(),
            leadership: Arc::default(),
        });
        let tasks = start_tasks(&inner, &options, role_sender, states, callers).await?;
        Ok(Self {
            inner,
            tasks: Arc::new(Mutex::new(Some(tasks))),
            _thread: None,
        })
    }
}

/// Opens the log store, and checks that there is no gap between the snapshot and the log.
fn open_log_store(options: &Options, snapshots: Arc<SnapshotStore>) -> Result<LogStore, OpenError> {
    let wal = options.wal.clone();
    let position = Arc::clone(&options.identity.position);
    let store = LogStore::open(
        wal,
        &options.recovered,
        snapshots,
        position,
        Checks::Enforced,
    )
    .map_err(OpenError::Storage)?;
    if store.lacks_snapshot() {
        return Err(OpenError::MissingSnapshot);
    }
    store.align_with_snapshot().map_err(OpenError::Storage)?;
    Ok(store)
}

/// Returns the incarnation of the cluster that the stored data belongs to, or `None` if this node
/// has no data yet.
fn stored_cluster_incarnation(
    log_store: &LogStore,
    snapshots: &SnapshotStore,
) -> io::Result<Option<ClusterIncarnation>> {
    match snapshots.current() {
        Some((meta, _)) => Ok(raft::cluster_incarnation(meta.last_membership.membership())),
        None => log_store.cluster_incarnation(),
    }
}

/// Starts the peer listener and the background tasks of a replica.
async fn start_tasks(
    inner: &Arc<ReplicaInner>,
    options: &Options,
    role: watch::Sender<Role>,
    states: mpsc::Receiver<FrozenState>,
    callers: Handle,
) -> Result<Tasks, OpenError> {
    let listener = Listener::start(
        &*options.transport,
        &options.listen,
        Arc::clone(&options.identity),
        Arc::clone(inner),
        options.limits,
    )
    .await
    .map_err(|source| OpenError::Listen {
        address: options.listen.clone(),
        source,
    })?;

    let role = Arc::new(role);
    let shared = || Arc::clone(inner);
    let raft = inner.raft.clone();
    let bytes_since_snapshot = inner.applied.bytes_since_snapshot.subscribe();
    let writer = Writer {
        queue: Arc::clone(&inner.batcher.queue),
        role: inner.role.clone(),
        settings: inner.settings,
        callers,
        check_deadlines: true,
        raft: raft.clone(),
        applied: Arc::clone(&inner.applied),
        links: Arc::clone(&inner.links),
    };

    let mut others = JoinSet::new();
    others.spawn(shared().watch_join_status());
    others.spawn(shared().watch_feature_level());
    others.spawn(shared().confirm_reads());
    others.spawn(shared().check_contact(Arc::downgrade(&role)));
    others.spawn(shared().compare_states(states));
    others.spawn(shared().watch_disk());
    others.spawn(snapshot_when_needed(
        raft,
        bytes_since_snapshot,
        inner.settings.snapshot_bytes,
    ));
    others.spawn(shared().trim_log());
    let role_task = AbortOnDropHandle::new(tokio::spawn(shared().watch_role(role)));
    let writer = AbortOnDropHandle::new(tokio::spawn(writer.run()));
    others.spawn(shared().run_leadership());
    others.spawn(shared().repair_members());

    Ok(Tasks {
        listener,
        role: role_task,
        writer,
        others,
    })
}
