//! Wires together the components of a node: storage, consensus, the service and the client
//! listeners. Also applies configuration reloads, and stops the components in dependency order.

use std::fmt::Display;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use lockring_core::Ttl;
use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::{error, info, warn};

use super::availability::{log_leaders, log_outages};
use super::data::finish_recovery;
use super::expiry::{CertificateExpiry, warn_daily};
use super::listeners::{BindError, Listeners};
use super::shutdown::ShutdownReason;
use crate::access::{Access, Tokens};
use crate::clock::ClusterClock;
use crate::config::{self, ClusterConfig, Config, NodeConfig, TlsFiles};
use crate::consensus::{self, Founder, OpenError, RaftSettings, Replica};
use crate::http::{Api, Timeouts};
use crate::network::certificates;
use crate::network::tls::TlsError;
use crate::network::{self, ClientCertificates, Tcp, TlsSettings};
use crate::redis::Server as RedisServer;
use crate::service::{Service, Settings};
use crate::storage::disk::RealDisk;
use crate::storage::history::{self, History};
use crate::storage::snapshots::{SnapshotError, Snapshots};
use crate::storage::wal::{self, Wal, WalError};
use crate::storage::{
    CopyPolicy, DirectoryLock, DiskSpace, Fault, HISTORY_DIR, IdentityError, IdentityFile,
    LockError, Poison, SNAPSHOTS_DIR, WAL_DIR,
};
use crate::watch::WaitUntil;

/// Maximum duration of a long poll for a lock. To wait longer, the client sends the request again.
/// The value is below 30 s, a common proxy timeout.
const POLL_WINDOW: Duration = Duration::from_secs(25);
/// Maximum time for one component of the node to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time to finish in-flight requests after the parent process has exited.
///
/// The timeout is short because the parent also started the other nodes. They are stopping as well,
/// and the requests cannot finish without a quorum.
const ORPHAN_TIMEOUT: Duration = Duration::from_millis(200);
/// Interval between checks of the free disk space.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum time to transfer leadership during a shutdown.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of a peer handshake is at least this multiple of `election_ms`.
const HANDSHAKE_TIMEOUT_FACTOR: u64 = 4;
/// The event history's limit per lock is `history.events_max` divided by this number.
const LOCK_EVENTS_DIVISOR: u64 = 250;
/// Converts `history.hours_max` to milliseconds.
const MS_PER_HOUR: u64 = 3_600_000;

/// Why a node cannot start.
#[derive(Debug, thiserror::Error)]
pub(super) enum StartError {
    #[error(transparent)]
    Listen(#[from] BindError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("cannot determine the free disk space of the data directory: {0}")]
    Disk(#[source] io::Error),
    #[error(transparent)]
    Directory(#[from] LockError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("cannot finish an interrupted recovery: {0}")]
    Recovery(#[source] io::Error),
    #[error("cannot write the identity file: {0}")]
    IdentityFile(#[source] io::Error),
    #[error(transparent)]
    Log(#[from] WalError),
    #[error(transparent)]
    Snapshots(#[from] SnapshotError),
    #[error("cannot start the event history thread: {0}")]
    History(#[source] io::Error),
    #[error(transparent)]
    Replica(#[from] OpenError),
}

/// Why a running node cannot apply a configuration.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReloadError {
    #[error(
        "the configuration contains no [[tokens]]; disabling access control requires a restart"
    )]
    TokensRemoved,
    #[error("adding or removing [tls] requires a restart")]
    TlsToggled,
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// A running node.
pub(super) struct Node {
    replica: Replica,
    service: Service,
    history: Arc<History>,
    /// Reports the first fatal disk error of the WAL.
    poison: watch::Receiver<Option<Arc<Fault>>>,
    /// The task that runs the HTTP and Redis listeners. Cancelling `listeners_stop` stops both.
    listeners_task: AbortOnDropHandle<()>,
    listeners_stop: CancellationToken,
    redis: Arc<RedisServer>,
    access: Access,
    tls: Option<TlsSettings>,
    /// Background tasks that log leader changes and outages, and monitor the disk and the
    /// certificates.
    _tasks: [AbortOnDropHandle<()>; 4],
    identity: Arc<OpenIdentity>,
    /// The lock on the data directory. It is the last field, so that it is dropped after the
    /// components that use the directory.
    _directory: DirectoryLock,
}

impl Node {
    /// Starts the node's components. Binds the addresses and opens the files up front, so that
    /// problems are detected before the first request.
    pub(super) async fn start(config: Config, adopt_data: bool) -> Result<Self, StartError> {
        let Config { cluster, node } = config;
        let listeners = Listeners::bind(&node).await?;
        let tls = tls_settings(&cluster, &node)?;
        let transport = Arc::new(Tcp::new(tls.clone(), node.dial.clone()));

        let directory = DirectoryLock::acquire(&node.data_dir)?;
        let (disk, was_full) = DiskSpace::open(&node.data_dir).map_err(StartError::Disk)?;
        let disk = Arc::new(disk);
        if let Some(old_data) = finish_recovery(&node.data_dir).map_err(StartError::Recovery)? {
            tracing::warn!(?old_data, "finished an interrupted recovery");
        }
        let mut identity = open_identity(&cluster, &node, adopt_data)?;

        let poison = Poison::new();
        let wal_options = wal::Options {
            create_if_missing: !identity.log,
            adopt_copy: adopt_data,
            ..wal::Options::default()
        };
        let (wal, recovered) = open_wal(&node, wal_options, poison.clone()).await?;
        identity
            .record_log_exists(&RealDisk, &node.data_dir)
            .map_err(StartError::IdentityFile)?;

        let snapshots = Snapshots::open(Arc::new(RealDisk), &node.data_dir.join(SNAPSHOTS_DIR))?;
        let history = History::open(&node.data_dir.join(HISTORY_DIR), history_options(&node))
            .map_err(StartError::History)?;
        let history = Arc::new(history);

        let peer_identity = Arc::new(peer_identity(&cluster, &identity));
        let incarnation = identity.incarnation;
        let identity = Arc::new(OpenIdentity {
            file: Mutex::new(identity),
            data_dir: node.data_dir.clone(),
        });

        let replica = open_replica(consensus::Options {
            identity: peer_identity,
            raft_settings: raft_settings(&cluster, &node),
            wal,
            recovered,
            snapshots,
            history: Some(Arc::clone(&history)),
            transport,
            limits: peer_limits(&cluster),
            clock: ClusterClock::default(),
            listen: node.peer_listen.to_string(),
        })
        .await;
        if let Err(error @ OpenError::DataRejected(_)) = &replica {
            identity.mark_unusable(&error.to_string());
        }
        let replica = replica.map_err(|error| match error {
            OpenError::MissingSnapshot => untrusted_data_error(&node, error),
            other => other.into(),
        })?;

        let settings = service_settings(&cluster, &history, Arc::clone(&disk));
        let service = Service::start(replica.clone(), settings);
        service.set_founders(founders(&cluster));
        let tasks = [
            tokio::spawn(log_leaders(node.id, replica.role())),
            tokio::spawn(log_outages(replica.clone(), service.clone())),
            tokio::spawn(watch_disk(
                disk,
                Arc::clone(&identity),
                replica.clone(),
                was_full,
            )),
            tokio::spawn(warn_daily(tls.clone(), node.tls.clone())),
        ];

        let access = Access::new(access_tokens(&node), node.limits.clone());
        let api = Api::new(service.clone(), access.clone(), Timeouts::default());
        let expiry = CertificateExpiry(tls.clone());
        api.register(|metrics| metrics.register_collector(Box::new(expiry)));
        let listeners_stop = CancellationToken::new();
        let redis = RedisServer::new(service.clone(), access.clone(), &node);
        let served = listeners.serve(tls.clone(), api, Arc::clone(&redis), listeners_stop.clone());

        log_started(&node, incarnation);
        Ok(Self {
            replica,
            service,
            history,
            poison: poison.watch(),
            listeners_task: AbortOnDropHandle::new(tokio::spawn(served)),
            listeners_stop,
            redis,
            access,
            tls,
            _tasks: tasks.map(AbortOnDropHandle::new),
            identity,
            _directory: directory,
        })
    }

    /// Applies the access tokens, certificates and member list of a new configuration. On error,
    /// the current settings remain in effect.
    pub(super) fn reload(&self, Config { cluster, node }: &Config) -> Result<(), ReloadError> {
        if node.tokens.is_empty() && !self.access.tokens().is_empty() {
            return Err(ReloadError::TokensRemoved);
        }

        match (&self.tls, &node.tls) {
            (Some(tls), Some(files)) => {
                check_certificates(files, cluster, node)?;
                tls.reload(files, client_certificates(node))?;
            }
            (None, None) => {}
            _ => return Err(ReloadError::TlsToggled),
        }

        self.service.set_founders(founders(cluster));
        self.access.set_tokens(access_tokens(node));
        let tokens: Vec<_> = node.tokens.iter().map(|token| &token.name).collect();
        info!(?tokens, "reloaded the access tokens and the certificates");
        Ok(())
    }

    /// Waits for a fatal error, and returns its message. If the error means that the node's data
    /// cannot be trusted, also marks the data directory as unusable.
    pub(super) async fn failed(&self) -> String {
        let mut poison = self.poison.clone();
        let disk = async move {
            match poison.wait_until(Option::is_some).await {
                Ok(fault) => fault.as_ref().map(ToString::to_string).unwrap_or_default(),
                // The sender is gone, so no disk fault can be reported any more.
                Err(_) => std::future::pending().await,
            }
        };
        tokio::select! {
            // If both the disk and the replica have failed, report the disk fault as the root
            // cause.
            biased;
            error = disk => error,
            fatal = self.replica.on_fatal() => {
                if fatal.untrusted {
                    self.identity.mark_unusable(&fatal.reason);
                }
                fatal.reason
            }
        }
    }

    /// Stops the node's components, each one before the components that it depends on.
    pub(super) async fn stop(self, reason: ShutdownReason) {
        // Respond to the requests that are waiting for a lock. Their clients resume waiting on
        // another node, and keep their position in the queue.
        self.service.begin_stop();
        let requests_timeout = match reason {
            ShutdownReason::Signal => {
                self.transfer_leadership().await;
                self.redis.let_clients_leave().await;
                STOP_TIMEOUT
            }
            // The other nodes are also stopping, so there is no point in transferring leadership.
            ShutdownReason::ParentExited => ORPHAN_TIMEOUT,
        };

        self.listeners_stop.cancel();
        stop_step("http", requests_timeout, async {
            if let Err(error) = self.listeners_task.await {
                warn!(%error, "HTTP server panicked");
            }
        })
        .await;

        stop_step("service", requests_timeout, self.service.stop()).await;
        stop_step("replica", STOP_TIMEOUT, self.replica.shutdown()).await;
        stop_step("identity", STOP_TIMEOUT, self.identity.keep()).await;
        let history = self.history;
        stop_step("history", STOP_TIMEOUT, async {
            if let Err(error) = spawn_blocking(move || history.close()).await {
                warn!(%error, "event history panicked during shutdown");
            }
        })
        .await;
    }

    /// Transfers leadership, so that the cluster does not have to wait for an election timeout.
    async fn transfer_leadership(&self) {
        if self.replica.role().borrow().leader != Some(self.replica.id()) {
            return;
        }
        let within = TRANSFER_TIMEOUT + self.replica.timeout_margin();
        match timeout(within, self.replica.transfer(None)).await {
            Ok(Ok(to)) => info!(to, "transferred leadership"),
            Ok(Err(error)) => info!(%error, "cannot transfer leadership"),
            Err(_) => info!("leadership transfer timed out"),
        }
    }
}

/// Waits for one component to stop, with a timeout.
///
/// Without a quorum, the component may be waiting for a write that will never be committed. Exiting
/// in that state loses no acknowledged writes.
async fn stop_step(part: &'static str, within: Duration, stopped: impl Future<Output = ()>) {
    if timeout(within, stopped).await.is_err() {
        warn!(part, "component did not stop within the shutdown timeout");
    }
}

/// Checks and loads the certificates. Returns `None` if TLS is disabled.
fn tls_settings(
    cluster: &ClusterConfig,
    node: &NodeConfig,
) -> Result<Option<TlsSettings>, TlsError> {
    let Some(files) = &node.tls else {
        if cluster.secret.is_none() && !node.peer_listen.ip().is_loopback() {
            warn!("peer connections are not authenticated; set `secret` in [cluster]");
        }
        return Ok(None);
    };
    check_certificates(files, cluster, node)?;
    TlsSettings::load(files, client_certificates(node)).map(Some)
}

/// Client certificates are accepted only if at least one access token is configured with a
/// `certificate`.
fn client_certificates(node: &NodeConfig) -> ClientCertificates {
    if node.tokens.iter().any(|token| token.certificate.is_some()) {
        ClientCertificates::Accepted
    } else {
        ClientCertificates::Unused
    }
}

fn check_certificates(
    files: &TlsFiles,
    cluster: &ClusterConfig,
    node: &NodeConfig,
) -> Result<(), TlsError> {
    // Also accept a certificate for the listen address, because the node's address in `members` is
    // outdated if the node has moved.
    let listen = node.peer_listen.to_string();
    let member = cluster.member(node.id).map(|member| member.peer.as_str());
    let addresses: Vec<&str> = member.into_iter().chain([listen.as_str()]).collect();
    certificates::check(files, &addresses)
}

fn open_identity(
    cluster: &ClusterConfig,
    node: &NodeConfig,
    adopt: bool,
) -> Result<IdentityFile, IdentityError> {
    let dir = &node.data_dir;
    let new_incarnation = rand::random();
    let copy_policy = if adopt {
        CopyPolicy::Adopt
    } else {
        CopyPolicy::Reject
    };
    IdentityFile::open(
        &RealDisk,
        dir,
        &cluster.id,
        node.id,
        new_incarnation,
        copy_policy,
    )
}

/// The identity file of a running node.
struct OpenIdentity {
    file: Mutex<IdentityFile>,
    data_dir: PathBuf,
}

impl OpenIdentity {
    /// Records that the data directory must not be used again, and why.
    fn mark_unusable(&self, why: &str) {
        if let Err(error) = self.file.lock().refuse(&RealDisk, &self.data_dir, why) {
            error!(%error, "cannot mark the data directory as unusable");
        }
    }

    /// Recreates the file if it was deleted. It is the oldest file in the directory, so a script
    /// that deletes old files would otherwise keep all nodes from starting again.
    async fn keep(self: Arc<Self>) {
        let recreate = move || {
            self.file
                .lock()
                .recreate_if_deleted(&RealDisk, &self.data_dir)
        };
        // `watch_disk` reports a directory that is missing or unusable.
        if let Ok(Ok(true)) = spawn_blocking(recreate).await {
            warn!("the identity file was deleted, recreated it");
        }
    }
}

/// The identity that this node uses in handshakes with other nodes.
fn peer_identity(cluster: &ClusterConfig, identity: &IdentityFile) -> network::Identity {
    network::Identity {
        keys: cluster.peer_keys(),
        fingerprint: cluster.fingerprint(),
        ..network::Identity::new(&cluster.id, identity.node, identity.incarnation)
    }
}

/// The limits for peer connections. The round-trip time is unknown before the first handshake, so
/// the handshake timeout scales with `election_ms` instead.
fn peer_limits(cluster: &ClusterConfig) -> network::PeerLimits {
    let limits = network::PeerLimits::default();
    network::PeerLimits {
        handshake_ms_max: limits
            .handshake_ms_max
            .max(HANDSHAKE_TIMEOUT_FACTOR * cluster.election_ms),
        ..limits
    }
}

fn access_tokens(node: &NodeConfig) -> Tokens {
    let is_missing = |token: &&config::Token| token.sha256.is_none() && token.certificate.is_none();
    for token in node.tokens.iter().filter(is_missing) {
        warn!(token.name, "access token is disabled until its file exists");
    }
    Tokens::new(node.tokens.clone())
}

fn log_started(node: &NodeConfig, incarnation: u64) {
    info!(
        node = node.id,
        api = %node.api_listen,
        peer = %node.peer_listen,
        data_dir = %node.data_dir.display(),
        incarnation = format!("{incarnation:016x}"),
        version = env!("CARGO_PKG_VERSION"),
        "node started"
    );
}

/// Opens the replica. With multiple worker threads, consensus runs on a dedicated thread, so that
/// client requests do not delay it. With a single worker, another thread would only add context
/// switches.
async fn open_replica(options: consensus::Options) -> Result<Replica, OpenError> {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::CurrentThread => Replica::open(options).await,
        _ => Replica::open_on_dedicated_thread(options).await,
    }
}

/// Opens the WAL on a blocking thread, because reading a long log can be slow.
async fn open_wal(
    node: &NodeConfig,
    options: wal::Options,
    poison: Poison,
) -> Result<(Wal, wal::RecoveredLog), StartError> {
    let dir = node.data_dir.join(WAL_DIR);
    spawn_blocking(move || Wal::open(Arc::new(RealDisk), &dir, options, poison))
        .await
        .expect("opening the log does not panic and is not aborted")
        .map_err(|error| match error {
            WalError::Io { .. } => StartError::Log(error),
            WalError::Copied { .. } => untrusted_data_error(node, format_args!(
                "{error}. If the node was stopped before the copy was made and has not run since, \
                 start it once with --adopt-data"
            )),
            corruption => untrusted_data_error(node, corruption),
        })
}

/// Builds the error for a data directory with missing or corrupt files, which explains how to
/// replace the node.
///
/// Unlike [`OpenIdentity::mark_unusable`], this persists nothing, because the operator may still
/// restore the files.
fn untrusted_data_error(node: &NodeConfig, why: impl Display) -> StartError {
    StartError::Identity(IdentityError::Untrusted {
        dir: node.data_dir.clone(),
        node: node.id,
        why: why.to_string(),
    })
}

fn raft_settings(cluster: &ClusterConfig, node: &NodeConfig) -> RaftSettings {
    let every_entries = node.snapshots.every_entries;
    RaftSettings {
        election_ms: cluster.election_ms,
        leader_priority: node.leader_priority,
        snapshot_entries: every_entries,
        // Retain a tenth of the snapshot interval, for members that lag only slightly.
        kept_entries: every_entries / 10,
        idempotency_window: cluster.idempotency_window,
        stored_bytes_max: node.limits.stored_bytes_max,
        auto_replace: cluster.auto_replace && cluster.requires_secret(),
        requires_secret: cluster.requires_secret(),
        ..RaftSettings::default()
    }
}

/// The members that `lockring cluster init` creates a cluster with.
fn founders(cluster: &ClusterConfig) -> Vec<Founder> {
    let founder = |member: &config::Member| Founder {
        id: member.id,
        api: member.api.clone(),
        peer: member.peer.clone(),
    };
    cluster.members.iter().map(founder).collect()
}

fn history_options(node: &NodeConfig) -> history::Options {
    let history = &node.history;
    history::Options {
        events_max: history.events_max,
        lock_events_max: history.events_max / LOCK_EVENTS_DIVISOR,
        age_ms_max: history.hours_max * MS_PER_HOUR,
        ..history::Options::default()
    }
}

fn service_settings(
    cluster: &ClusterConfig,
    history: &Arc<History>,
    disk: Arc<DiskSpace>,
) -> Settings {
    let ttl = |ms| Ttl::parse(ms).expect("the configuration was checked against the same limits");
    Settings {
        cluster: cluster.id.clone(),
        ttl_min: ttl(cluster.ttl_ms_min),
        ttl_max: ttl(cluster.ttl_ms_max),
        ttl_default: ttl(cluster.ttl_ms_default),
        poll_window: POLL_WINDOW,
        history: Some(Arc::clone(history)),
        disk: Some(disk),
    }
}

/// Periodically recreates deleted files, and logs a warning each time the disk space becomes low.
///
/// If the disk was full at startup, this first takes a Raft snapshot, so that old log segments can
/// be deleted.
async fn watch_disk(
    disk: Arc<DiskSpace>,
    identity: Arc<OpenIdentity>,
    replica: Replica,
    was_full: bool,
) {
    if was_full {
        warn!("disk was full, deleted the reserve file in order to start; free up disk space");
        replica.compact().await;
    }
    let mut warned = false;
    loop {
        Arc::clone(&identity).keep().await;
        replica.replace_deleted_snapshot().await;
        let space = Arc::clone(&disk);
        match spawn_blocking(move || space.check()).await {
            Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => error!(
                "the data directory was deleted. The node keeps running until it is stopped, so \
                 first check that a majority of the other nodes still have their data, then \
                 replace this node"
            ),
            Ok(Err(error)) => warn!(%error, "cannot check or reserve disk space"),
            _ => {}
        }

        if disk.is_low() && !warned {
            let free_mb = disk.free() / 1_000_000;
            warn!(
                free_mb,
                "disk is almost full; the node will stop if it fills up"
            );
        }
        warned = disk.is_low();
        sleep(DISK_CHECK_INTERVAL).await;
    }
}
