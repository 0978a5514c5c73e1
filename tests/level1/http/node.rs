//! A complete node within the test process.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use lockring::access::{Access, Tokens};
use lockring::clock::ClusterClock;
use lockring::config;
use lockring::consensus::{self, Founder, NewCluster, RaftSettings, Replica};
use lockring::http::{self, Api, Timeouts};
use lockring::network::{Identity, Memory, PeerLimits};
use lockring::service::{Service, Settings};
use lockring::storage::Poison;
use lockring::storage::disk::{Disk, RealDisk};
use lockring::storage::history::{self, History};
use lockring::storage::snapshots::Snapshots;
use lockring::storage::wal::{self, Maintenance, Wal, WriteMode};
use lockring_core::{Machine, NodeId, Ttl, level, limits};
use prometheus_client::collector::Collector;
use serde_json::Value;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::raw::{Response, raw, request};
use crate::support::ELECTION_MS;
use crate::support::clock::IGNORES_PAUSES;

/// The default time after which a node responds to a waiting request with status 202.
pub(crate) const POLL_WINDOW: Duration = Duration::from_secs(25);
/// The default TTL in these tests, which is longer than any test.
pub(crate) const TTL_MS: u64 = 3_600_000;

/// How a node serves its clients, and where it stores its log.
#[derive(Debug)]
pub(crate) struct Options {
    pub(crate) tokens: Tokens,
    pub(crate) limits: config::Limits,
    pub(crate) timeouts: Timeouts,
    pub(crate) metrics: Option<Box<dyn Collector>>,
    pub(crate) disk: Arc<dyn Disk>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            tokens: Tokens::default(),
            limits: config::Limits {
                connections_max: 16_384,
                connections_per_address_max: 8_192,
                stored_bytes_max: 512 << 20,
            },
            timeouts: Timeouts::default(),
            metrics: None,
            disk: Arc::new(RealDisk),
        }
    }
}

/// A node and its address.
pub(crate) struct Node {
    pub(crate) at: SocketAddr,
    pub(crate) service: Service,
    replica: Replica,
    serving: JoinHandle<()>,
    stop: CancellationToken,
    _directory: TempDir,
}

impl Node {
    /// A cluster of one node, which is the leader.
    pub(crate) async fn alone() -> Self {
        Self::with(Options::default(), POLL_WINDOW).await
    }

    /// A cluster of one node that retains at most `events_max` events, and as many results in its
    /// deduplication table.
    pub(crate) async fn forgetful(events_max: u64) -> Self {
        let history_options = history::Options {
            events_max,
            lock_events_max: events_max,
            ..history::Options::default()
        };
        let network = Memory::new();
        let options = Options::default();
        let node = Self::start(history_options, 1, &[1], &network, options, POLL_WINDOW).await;
        node.wait_until_leader().await;
        node
    }

    /// A cluster of one node with these options. After `poll_window`, the node responds to a
    /// waiting request with status 202.
    pub(crate) async fn with(options: Options, poll_window: Duration) -> Self {
        let node = Self::of(1, &[1], &Memory::new(), options, poll_window).await;
        node.wait_until_leader().await;
        node.wait_until_latest_level().await;
        node
    }

    /// The node `id` of a new cluster with the nodes `founders`. The cluster may not have a leader
    /// yet.
    pub(crate) async fn of(
        id: NodeId,
        founders: &[NodeId],
        network: &Memory,
        options: Options,
        poll_window: Duration,
    ) -> Self {
        let history_options = history::Options::default();
        Self::start(history_options, id, founders, network, options, poll_window).await
    }

    async fn start(
        history_options: history::Options,
        id: NodeId,
        founders: &[NodeId],
        network: &Memory,
        options: Options,
        poll_window: Duration,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();

        let directory = TempDir::new().unwrap();
        let path = directory.path().join("history");
        let raft_settings = RaftSettings {
            election_ms: ELECTION_MS,
            idempotency_window: u32::try_from(history_options.events_max).unwrap_or(u32::MAX),
            ..RaftSettings::default()
        };
        let history = History::open(&path, history_options).unwrap();
        let history = Arc::new(history);
        let replica = replica(
            options.disk,
            id,
            network,
            &directory,
            &history,
            raft_settings,
        )
        .await;

        let founder = |founder: &NodeId| Founder {
            id: *founder,
            api: if *founder == id {
                format!("http://{at}")
            } else {
                format!("http://node-{founder}")
            },
            peer: peer(*founder),
        };
        let founders: Vec<Founder> = founders.iter().map(founder).collect();
        if founders[0].id == id {
            let new = NewCluster {
                founders: founders.clone(),
                is_known_new: true,
            };
            // `init` waits until the other nodes have started.
            let replica = replica.clone();
            tokio::spawn(async move { replica.init(new).await });
        }

        let settings = Settings {
            cluster: "test".into(),
            ttl_min: Ttl::parse(500).unwrap(),
            ttl_max: Ttl::parse(limits::TTL_MS_MAX).unwrap(),
            ttl_default: Ttl::parse(TTL_MS).unwrap(),
            poll_window,
            history: Some(history),
            disk: None,
        };
        let service = Service::start(replica.clone(), settings);

        let stop = CancellationToken::new();
        let access = Access::new(options.tokens, options.limits);
        let api = Api::new(service.clone(), access, options.timeouts);
        if let Some(metrics) = options.metrics {
            api.register(|registry| registry.register_collector(metrics));
        }
        let serving = tokio::spawn(http::serve(listener, None, api, stop.clone()));

        Self {
            at,
            service,
            replica,
            serving,
            stop,
            _directory: directory,
        }
    }

    /// Waits until this node is the leader.
    pub(crate) async fn wait_until_leader(&self) {
        let mut role = self.replica.role();
        role.wait_for(|role| role.has_applied_own_term)
            .await
            .unwrap();
    }

    /// Waits until the new cluster follows the rules of the latest feature level.
    async fn wait_until_latest_level(&self) {
        while self.replica.view(Machine::level) < level::CURRENT {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Stops the node. It first responds to all in-flight requests, and then closes the log.
    pub(crate) async fn stop(self) {
        self.service.begin_stop();
        self.stop.cancel();
        self.serving.await.unwrap();
        self.service.stop().await;
        self.replica.shutdown().await;
    }

    /// Stops the Raft replica, so that the peers get no replies. The HTTP API continues.
    pub(crate) async fn stop_replica(&self) {
        self.replica.shutdown().await;
    }

    pub(crate) async fn call(&self, method: &str, path: &str, body: &str) -> Response {
        raw(self.at, &request(method, path, "", body)).await
    }

    pub(crate) async fn get(&self, path: &str) -> Response {
        self.call("GET", path, "").await
    }

    pub(crate) async fn post(&self, path: &str, body: &str) -> Response {
        self.call("POST", path, body).await
    }

    /// A request with an `Idempotency-Key`.
    pub(crate) async fn keyed(&self, method: &str, path: &str, key: &str, body: &str) -> Response {
        let header = format!("idempotency-key: {key}\r\n");
        raw(self.at, &request(method, path, &header, body)).await
    }

    /// Opens a session and returns its ID.
    pub(crate) async fn session(&self, owner: &str) -> String {
        let body = format!(r#"{{"owner":"{owner}"}}"#);
        let opened = self.post("/v1/sessions", &body).await.success(201);
        opened["session"].as_str().unwrap().to_owned()
    }

    /// Acquires a lock in a new session. Returns the session ID and the fencing token.
    pub(crate) async fn hold(&self, lock: &str) -> (String, u64) {
        let path = format!("/v1/locks/{lock}/acquire");
        let lease = self.post(&path, "").await.success(200);
        let session = lease["session"].as_str().unwrap().to_owned();
        (session, lease["fence"].as_u64().unwrap())
    }

    pub(crate) async fn release(&self, lock: &str, session: &str, fence: u64) -> Response {
        let body = format!(r#"{{"session":"{session}","fence":{fence}}}"#);
        self.post(&format!("/v1/locks/{lock}/release"), &body).await
    }

    /// Polls a lock until it meets the condition.
    pub(crate) async fn lock_until(&self, lock: &str, wanted: impl Fn(&Value) -> bool) -> Value {
        let mut revision = 0;
        let look = async {
            loop {
                let path = format!("/v1/locks/{lock}?min_revision={revision}");
                let answer = self.get(&path).await;
                let seen = answer.success(200);
                if wanted(&seen) {
                    return seen;
                }
                revision = answer.revision();
                tokio::task::yield_now().await;
            }
        };
        let seen = tokio::time::timeout(super::raw::TIMEOUT, look).await;
        seen.expect("the lock meets the condition in time")
    }
}

/// Returns a node's peer address.
fn peer(id: NodeId) -> String {
    format!("peer-{id}")
}

async fn replica(
    disk: Arc<dyn Disk>,
    id: NodeId,
    network: &Memory,
    directory: &TempDir,
    history: &Arc<History>,
    raft_settings: RaftSettings,
) -> Replica {
    // The log's thread would measure a pause of the process as a slow fsync.
    let write_mode = if IGNORES_PAUSES.get() {
        WriteMode::Manual
    } else {
        WriteMode::Thread
    };
    let options = wal::Options {
        segment_bytes: 1 << 20,
        files: Maintenance::Inline,
        write_mode,
        ..wal::Options::default()
    };
    let snapshots = directory.path().join("snapshots");
    let snapshots = Snapshots::open(Arc::clone(&disk), &snapshots).unwrap();
    let path = directory.path().join("wal");
    let (wal, recovered) = Wal::open(disk, &path, options, Poison::new()).unwrap();
    if write_mode == WriteMode::Manual {
        tokio::spawn(write_log(wal.clone()));
    }

    let options = consensus::Options {
        identity: Arc::new(Identity::new("test", id, rand::random())),
        raft_settings,
        wal,
        recovered,
        snapshots,
        history: Some(Arc::clone(history)),
        transport: Arc::new(network.clone()),
        limits: PeerLimits::default(),
        // If a cluster is created at this time, its fencing tokens and revisions start at 1.
        clock: ClusterClock::simulated(|| limits::NUMBERS_SINCE_S * 1000),
        listen: peer(id),
    };
    Replica::open(options).await.unwrap()
}

async fn write_log(wal: Wal) {
    loop {
        tokio::time::sleep(Duration::from_millis(1)).await;
        wal.write_batch();
    }
}
