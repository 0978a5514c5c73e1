//! An in-process cluster for tests, and helpers for common requests.
//!
//! The cluster runs in virtual time, so a test needs `#[tokio::test(start_paused = true)]`. As in
//! the simulation, all replicas run on the test's thread and write to their disks inline. The clock
//! advances only when all tasks are idle, so a loaded host can neither cause an election nor make a
//! timeout expire. In return, a loop that waits for another task must sleep.
//!
//! The exception is [`Cluster::three_on_threads`], for tests in which a thread blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use lockring_core::{
    Acquire, Acquirer, Command, Grant, LockName, Machine, Mode, NewSession, NodeId, Op, Outcome,
    Owner, Reply, Request, RequestId, SessionId, TokenId, Ttl,
};
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::clock::{self, ClusterClock};
use crate::consensus::{
    Founder, MembershipError, NewCluster, OpenError, Options, ProposeError, RaftSettings, Replica,
};
use crate::network::{Certificate, Identity, Memory, PeerLimits};
use crate::random;
use crate::storage::Poison;
use crate::storage::disk::{Disk, FaultDisk, RealDisk};
use crate::storage::snapshots::Snapshots;
use crate::storage::wal::{self, Maintenance, Wal, WriteMode};

/// The timeout for everything that a test waits for.
pub(super) const TIMEOUT: Duration = Duration::from_secs(20);

pub(super) struct Cluster {
    pub(super) nodes: BTreeMap<NodeId, Replica>,
    /// Each node's data directory, and the incarnation that belongs to that directory.
    pub(super) directories: BTreeMap<NodeId, (TempDir, u64)>,
    /// The nodes that start at a new address.
    pub(super) moved: BTreeSet<NodeId>,
    /// Whether nodes behave as if the cluster had a secret, from their next start.
    pub(super) has_secret: bool,
    raft_settings: RaftSettings,
    limits: PeerLimits,
    pub(super) network: Memory,
    /// Simulated disks of some nodes.
    pub(super) disks: BTreeMap<NodeId, FaultDisk>,
    /// The tasks that write the nodes' logs in virtual time. A test can remove a node's task to
    /// control the node's writes itself.
    pub(super) log_writers: BTreeMap<NodeId, AbortOnDropHandle<()>>,
    /// How far the wall clocks of some nodes are ahead, from their next start.
    pub(super) clock_errors_ms: BTreeMap<NodeId, i64>,
    time: Time,
    /// When the cluster was created, by the test's clock and by the wall clock in milliseconds.
    created_at: (Instant, u64),
}

#[derive(Clone, Copy)]
enum Time {
    Virtual,
    /// Each replica and each write-ahead log has its own thread, as in the server.
    Real,
}

/// The initial peer address of a node.
pub(super) fn peer(id: NodeId) -> String {
    format!("peer-{id}")
}

fn api(id: NodeId) -> String {
    format!("http://node-{id}")
}

/// The parameters for creating a cluster from nodes that are known to be new.
pub(super) fn new_cluster(founders: &[NodeId]) -> NewCluster {
    let founder = |id: &NodeId| Founder {
        id: *id,
        api: api(*id),
        peer: peer(*id),
    };
    NewCluster {
        founders: founders.iter().map(founder).collect(),
        is_known_new: true,
    }
}

/// A certificate for an address.
pub(super) fn certificate(address: &str) -> Certificate {
    let created = rcgen::generate_simple_self_signed([address.to_owned()]).unwrap();
    Certificate::new(created.cert.der().clone())
}

impl Cluster {
    pub(super) fn without_nodes() -> Self {
        assert_eq!(clock::now(), clock::now(), "the test needs `start_paused`");
        // On a seeded thread, blocking work runs inline.
        random::set_seed(1);
        Self::new(Time::Virtual)
    }

    fn new(time: Time) -> Self {
        Self {
            nodes: BTreeMap::new(),
            directories: BTreeMap::new(),
            moved: BTreeSet::new(),
            has_secret: true,
            raft_settings: RaftSettings::default(),
            limits: PeerLimits::default(),
            network: Memory::new(),
            disks: BTreeMap::new(),
            log_writers: BTreeMap::new(),
            clock_errors_ms: BTreeMap::new(),
            time,
            created_at: (clock::now(), clock::wall_ms()),
        }
    }

    /// Starts the initial members and waits for a leader.
    pub(super) async fn begin(founders: &[NodeId], raft_settings: RaftSettings) -> Self {
        let cluster = Self {
            raft_settings,
            ..Self::without_nodes()
        };
        cluster.init(founders).await
    }

    pub(super) async fn three() -> Self {
        Self::begin(&[1, 2, 3], RaftSettings::default()).await
    }

    /// Three nodes, of which node 1 has a simulated disk.
    pub(super) async fn three_with_disk(disk: FaultDisk) -> Self {
        let mut cluster = Self::without_nodes();
        cluster.disks.insert(1, disk);
        cluster.init(&[1, 2, 3]).await
    }

    /// Three nodes with this limit for the messages between them.
    pub(super) async fn three_with_message_limit(body_bytes_max: usize) -> Self {
        let mut cluster = Self::without_nodes();
        cluster.limits.body_bytes_max = body_bytes_max;
        cluster.init(&[1, 2, 3]).await
    }

    /// Three nodes that run in real time, of which node 1 has a simulated disk. A stalled disk
    /// blocks the thread that writes to it, so these nodes cannot share the test's thread.
    pub(super) async fn three_on_threads(disk: FaultDisk, stall_ms_max: u64) -> Self {
        let mut cluster = Self::new(Time::Real);
        cluster.disks.insert(1, disk);
        // The long election timeout keeps a loaded host from causing an election.
        cluster.raft_settings.election_ms = 3_000;
        cluster.raft_settings.stall_ms_max = stall_ms_max;
        cluster.init(&[1, 2, 3]).await
    }

    pub(super) async fn init(mut self, founders: &[NodeId]) -> Self {
        for id in founders {
            self.start(*id).await;
        }
        self.nodes[&founders[0]]
            .init(new_cluster(founders))
            .await
            .unwrap();
        self.leader().await;
        self
    }

    /// The current peer address of a node.
    fn address(&self, id: NodeId) -> String {
        if self.moved.contains(&id) {
            format!("moved-{id}")
        } else {
            peer(id)
        }
    }

    /// Starts a node, on its previous directory if it has one.
    pub(super) async fn start(&mut self, id: NodeId) {
        self.try_start(id).await.unwrap();
    }

    pub(super) async fn try_start(&mut self, id: NodeId) -> Result<(), OpenError> {
        let address = self.address(id);
        let network = self.network.with_certificate(certificate(&address));
        let (directory, incarnation) = self
            .directories
            .entry(id)
            .or_insert_with(|| (TempDir::new().unwrap(), rand::random()));
        let disk: Arc<dyn Disk> = match self.disks.get(&id) {
            Some(disk) => Arc::new(disk.clone()),
            None => Arc::new(RealDisk),
        };

        let mut options = wal::Options {
            segment_bytes: 1 << 20,
            files: Maintenance::Inline,
            ..wal::Options::default()
        };
        match self.time {
            Time::Virtual => options.write_mode = WriteMode::Manual,
            // A test can fill this queue quickly.
            Time::Real => options.queue_bytes_max = 256 << 10,
        }
        let snapshots = directory.path().join("snapshots");
        let snapshots = Snapshots::open(Arc::clone(&disk), &snapshots).unwrap();
        let path = directory.path().join("wal");
        let (wal, recovered) = Wal::open(disk, &path, options, Poison::new()).unwrap();

        // The wall clock follows virtual time, and keeps running while the node is down.
        let (created_at, created_ms) = self.created_at;
        let error_ms = self.clock_errors_ms.get(&id).copied().unwrap_or(0);
        let created_ms = created_ms.saturating_add_signed(error_ms);
        let wall_ms = move || created_ms + u64::try_from(created_at.elapsed().as_millis()).unwrap();
        let identity = Identity::new("test", id, *incarnation);
        let options = Options {
            identity: Arc::new(identity),
            raft_settings: RaftSettings {
                requires_secret: self.has_secret,
                ..self.raft_settings
            },
            wal: wal.clone(),
            recovered,
            snapshots,
            history: None,
            transport: Arc::new(network),
            limits: self.limits,
            clock: ClusterClock::simulated(wall_ms),
            listen: address,
        };

        let replica = match self.time {
            Time::Virtual => {
                let log_writer = AbortOnDropHandle::new(tokio::spawn(write_log(wal)));
                let replica = Replica::open(options).await?;
                self.log_writers.insert(id, log_writer);
                replica
            }
            Time::Real => Replica::open_on_dedicated_thread(options).await?,
        };
        self.nodes.insert(id, replica);
        Ok(())
    }

    pub(super) fn directory(&self, id: NodeId) -> PathBuf {
        self.directories[&id].0.path().to_path_buf()
    }

    pub(super) async fn stop(&mut self, id: NodeId) {
        let replica = self.nodes.remove(&id).unwrap();
        replica.shutdown().await;
        self.log_writers.remove(&id);
    }

    /// Deletes a node's directory, so that the next start finds an empty one.
    pub(super) fn wipe(&mut self, id: NodeId) {
        assert!(!self.nodes.contains_key(&id));
        self.directories.remove(&id);
    }

    pub(super) async fn stop_all(&mut self) {
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        for id in ids {
            self.stop(id).await;
        }
    }

    /// Adds a node through a member.
    pub(super) async fn join(&self, by: NodeId, id: NodeId) {
        let started = clock::now();
        // The change fails if there is no leader, or if the leader changes meanwhile.
        while let Err(error) = self.nodes[&by].join(id, api(id), self.address(id)).await {
            use MembershipError::{Indeterminate, Unready};
            assert!(matches!(error, Unready | Indeterminate(_)), "{error}");
            assert!(started.elapsed() < TIMEOUT);
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until all running nodes agree on a leader that is ready.
    pub(super) async fn leader(&self) -> NodeId {
        eventually("a leader that all agree on", || {
            let roles: Vec<_> = self
                .nodes
                .values()
                .map(|replica| (replica.id(), replica.role().borrow().clone()))
                .collect();
            let (leader, _) = roles.iter().find(|(_, role)| role.has_applied_own_term)?;
            let agreed = roles.iter().all(|(_, role)| role.leader == Some(*leader));
            agreed.then_some(*leader)
        })
        .await
    }

    /// Transfers leadership to node `id`, unless that node is the leader already.
    pub(super) async fn make_leader(&self, id: NodeId) {
        let started = clock::now();
        // In real time, a transfer can time out on a loaded host.
        while let Err(error) = self.nodes[&self.leader().await].transfer(Some(id)).await {
            assert!(started.elapsed() < TIMEOUT, "{error}");
            sleep(Duration::from_millis(20)).await;
        }
        assert_eq!(self.leader().await, id);
    }

    pub(super) async fn follower(&self) -> NodeId {
        let leader = self.leader().await;
        *self.nodes.keys().find(|id| **id != leader).unwrap()
    }

    /// Waits until all running nodes have the same state.
    pub(super) async fn agree(&self) {
        let digest = eventually("equal digests", || {
            let mut digests = self.nodes.values().map(Replica::digest);
            let first = digests.next()?;
            digests.all(|digest| digest == first).then_some(first)
        });
        digest.await;
        for replica in self.nodes.values() {
            replica.view(|machine| machine.audit()).unwrap();
        }
    }
}

/// Writes the queued requests of a log every few milliseconds, in place of the log's thread.
async fn write_log(wal: Wal) {
    loop {
        sleep(Duration::from_millis(5)).await;
        wal.write_batch();
    }
}

/// Polls `look` until it returns a value.
pub(super) async fn eventually<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let polling = async {
        loop {
            if let Some(seen) = look() {
                return seen;
            }
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TIMEOUT, polling)
        .await
        .unwrap_or_else(|_| panic!("timed out after {TIMEOUT:?}: {what}"))
}

/// Wraps an operation in a command with a new request ID.
pub(super) fn request(replica: &Replica, op: Op) -> Command {
    let request = Some(Request {
        id: RequestId::from_bits(rand::random()),
        seen: replica.view(Machine::revision),
        call: rand::random(),
    });
    Command {
        request,
        quotas: None,
        op,
    }
}

/// Sends an operation, and retries it with the same request ID until there is a reply.
pub(super) async fn send(replica: &Replica, op: Op) -> Reply {
    let command = request(replica, op);
    let started = clock::now();
    loop {
        match replica
            .propose(TokenId::default(), command.clone(), TIMEOUT / 4)
            .await
        {
            Ok(reply) => return reply,
            Err(ProposeError::Stopped) => panic!("the replica has stopped"),
            Err(error) => assert!(started.elapsed() < TIMEOUT, "no reply: {error}"),
        }
        sleep(Duration::from_millis(20)).await;
    }
}

pub(super) fn lock(name: &str) -> LockName {
    LockName::parse(name).unwrap()
}

pub(super) async fn open_session(replica: &Replica, ttl_ms: u64) -> SessionId {
    let session = SessionId::from_bits(rand::random());
    let new = NewSession {
        session,
        ttl: Ttl::parse(ttl_ms).unwrap(),
        owner: Owner::default(),
        token_id: TokenId::default(),
        lock_delay_ms: 0,
    };
    match send(replica, Op::Open(new)).await.outcome {
        Outcome::Opened { session, .. } => session,
        other => panic!("expected an open session, got {other:?}"),
    }
}

pub(super) async fn acquire(replica: &Replica, session: SessionId, name: &str) -> Outcome {
    let op = Op::Acquire(Acquire {
        by: Acquirer::Session(session),
        lock: lock(name),
        mode: Mode::Exclusive,
        wait_ms: 0,
        max_hold_ms: None,
        value: String::new(),
        reclaim: false,
        arrived: None,
        any: None,
    });
    send(replica, op).await.outcome
}

pub(super) async fn granted(replica: &Replica, session: SessionId, name: &str) -> Grant {
    match acquire(replica, session, name).await {
        Outcome::Granted(grant) => grant,
        other => panic!("expected a grant, got {other:?}"),
    }
}
