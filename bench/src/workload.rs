//! The workloads. They are the same for all systems.

use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::ValueEnum;
use futures_util::future::try_join_all;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use lockring_load::{Client, Figures, Tally, Work, memory_mib};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::latency_proxy::{REGION_ROUND_TRIP, ZONE_ROUND_TRIP};
use crate::servers::Servers;
use crate::systems::{Cluster, System};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Workload {
    /// In clients-N, each of N clients connects to the leader, and repeatedly acquires and releases
    /// its own lock
    #[value(name = "clients-1")]
    #[serde(rename = "clients-1")]
    Clients1,
    #[value(name = "clients-4")]
    #[serde(rename = "clients-4")]
    Clients4,
    #[value(name = "clients-16")]
    #[serde(rename = "clients-16")]
    Clients16,
    #[value(name = "clients-64")]
    #[serde(rename = "clients-64")]
    Clients64,
    #[value(name = "clients-256")]
    #[serde(rename = "clients-256")]
    Clients256,
    /// In spread-N, the clients work as in clients-N, but are spread evenly over the three nodes
    #[value(name = "spread-64")]
    #[serde(rename = "spread-64")]
    Spread64,
    #[value(name = "spread-256")]
    #[serde(rename = "spread-256")]
    Spread256,
    /// 256 tasks share one client, and each acquires and releases its own lock
    SharedClient,
    /// 16 instances of the system's client library contend for one lock
    HotLock,
    /// 64 clients look up the holder of a lock
    Reads,
    /// Each of 256 clients holds a lock, and repeatedly saves a checkpoint
    Checkpoints,
    /// Like checkpoints, but with 256 tasks that share one client
    SharedCheckpoints,
    /// 100 acquire requests per second arrive at random times, with 2 ms added to each round trip
    /// between nodes
    ZonesPaced,
    /// Like clients-256, with 2 ms added to each round trip between nodes
    #[value(name = "zones-256")]
    #[serde(rename = "zones-256")]
    Zones256,
    /// Like zones-paced, but with 80 ms added to each round trip
    RegionsPaced,
    /// Like zones-256, but with 80 ms added to each round trip
    #[value(name = "regions-256")]
    #[serde(rename = "regions-256")]
    Regions256,
    /// 100 clients acquire and hold the total number of locks that --leases specifies
    Leases,
    /// The leader is killed while 4 clients are acquiring locks
    Failover,
}

/// How long to warm up a cluster, how long to measure, and how many leases to hold.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scale {
    pub(crate) warm_up: Duration,
    pub(crate) measured: Duration,
    pub(crate) leases: usize,
}

/// How long to wait for all nodes to catch up, or for delayed effects of a failure to appear.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// Timeout for each request in the `failover` workload.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(250);
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// The cluster is considered recovered once this many operations have succeeded after a failure.
const RECOVERED_OPERATIONS: u64 = 100;

impl Workload {
    /// The name on the command line.
    pub(crate) fn name(self) -> String {
        let value = self.to_possible_value().expect("no workload is hidden");
        value.get_name().to_owned()
    }

    pub(crate) fn clients(self) -> usize {
        match self {
            Self::Clients1 => 1,
            Self::Clients4 | Self::Failover => 4,
            Self::Clients16 | Self::HotLock => 16,
            Self::Clients64 | Self::Spread64 | Self::Reads => 64,
            Self::Leases | Self::ZonesPaced | Self::RegionsPaced => 100,
            Self::Clients256 | Self::Spread256 | Self::SharedClient => 256,
            Self::Zones256 | Self::Regions256 | Self::Checkpoints | Self::SharedCheckpoints => 256,
        }
    }

    /// Whether this is one of `clients-1` to `clients-256`, which run on every system.
    pub(crate) fn is_basic(self) -> bool {
        matches!(
            self,
            Self::Clients1 | Self::Clients4 | Self::Clients16 | Self::Clients64 | Self::Clients256
        )
    }

    /// Whether the clients connect to all nodes, rather than only to the leader.
    pub(crate) fn is_spread(self) -> bool {
        matches!(self, Self::Spread64 | Self::Spread256)
    }

    /// The simulated network latency that is added to each round trip between nodes.
    pub(crate) fn round_trip(self) -> Duration {
        match self {
            Self::ZonesPaced | Self::Zones256 => ZONE_ROUND_TRIP,
            Self::RegionsPaced | Self::Regions256 => REGION_ROUND_TRIP,
            _ => Duration::ZERO,
        }
    }

    /// Whether the cluster is warmed up before this workload.
    ///
    /// With added latency, the network limits the results. The other exceptions measure memory and
    /// failover time.
    pub(crate) fn needs_warm_up(self) -> bool {
        self.round_trip().is_zero() && !self.needs_own_cluster()
    }

    /// Whether this workload leaves the cluster unusable for other workloads.
    pub(crate) fn needs_own_cluster(self) -> bool {
        matches!(self, Self::Leases | Self::Failover)
    }

    pub(crate) fn is_supported_by(self, system: System) -> bool {
        match system {
            System::Lockring | System::Etcd => true,
            _ if !self.round_trip().is_zero() || self.work() == Work::Saves => false,
            System::ZooKeeper => true,
            // Redlock has no leader, and does not define how to read who holds a lock.
            System::Redlock => !self.is_spread() && !matches!(self, Self::Reads | Self::Failover),
            System::Redis => self.is_basic() || matches!(self, Self::SharedClient | Self::HotLock),
            System::RedisProtocol | System::Handler => self.is_basic(),
        }
    }

    /// Runs the workload on a cluster that is ready.
    pub(crate) async fn run<C: Cluster>(
        self,
        cluster: &C,
        servers: &mut Servers,
        scale: Scale,
    ) -> Result<Figures> {
        let leader = cluster.leader().await?;
        let clients = async || {
            let node = |nth| if self.is_spread() { nth % 3 } else { leader };
            let clients = (0..self.clients()).map(|nth| cluster.connect(node(nth)));
            // Limit the concurrency, because hundreds of concurrent TLS handshakes would time out
            // in a debug build.
            stream::iter(clients)
                .buffered(16)
                .try_collect::<Vec<_>>()
                .await
                .context("cannot connect")
        };
        match self {
            Self::SharedClient | Self::SharedCheckpoints => {
                let tasks = cluster.shared_clients(self.clients()).await?;
                self.repeat(tasks, servers, scale).await
            }
            Self::HotLock => {
                let clients = library_clients(cluster, self.clients()).await?;
                self.repeat(clients, servers, scale).await
            }
            Self::Leases => hold(clients().await?, servers, scale.leases).await,
            Self::ZonesPaced | Self::RegionsPaced => pace(clients().await?, servers, scale).await,
            Self::Failover => kill_leader(cluster, servers, self.clients()).await,
            _ => self.repeat(clients().await?, servers, scale).await,
        }
    }

    fn work(self) -> Work {
        match self {
            Self::HotLock => Work::HotLock,
            Self::Reads => Work::Reads,
            Self::Checkpoints | Self::SharedCheckpoints => Work::Saves,
            _ => Work::OwnLocks,
        }
    }

    /// Runs a closed-loop workload: each client repeats its operations until the measurement ends.
    async fn repeat(
        self,
        clients: Vec<impl Client>,
        servers: &Servers,
        scale: Scale,
    ) -> Result<Figures> {
        let work = self.work();
        let prefix = format!("{self:?}-");
        lockring_load::measure(clients, work, &prefix, &servers.pids, scale.measured).await
    }
}

/// Opens `count` separate instances of the system's client library.
async fn library_clients<C: Cluster>(cluster: &C, count: usize) -> Result<Vec<C::SharedClient>> {
    let mut clients = Vec::new();
    for _ in 0..count {
        clients.extend(cluster.shared_clients(1).await?);
    }
    Ok(clients)
}

/// Runs a paced workload: each client acquires one lock per second, at a random time within that
/// second.
async fn pace<T: Client>(clients: Vec<T>, servers: &Servers, scale: Scale) -> Result<Figures> {
    let tally = Tally::new(&servers.pids)?;
    let start = Instant::now();
    let clients = (0..).zip(clients).map(async |(nth, mut client): (u32, T)| {
        for second in 0..=scale.measured.as_secs() {
            let due = Duration::from_secs(second) + Duration::from_millis(fastrand::u64(..1000));
            sleep(due.saturating_sub(start.elapsed())).await;
            let started = Instant::now();
            client.acquire(&format!("paced-{nth}-{second}")).await?;
            tally.record(started);
        }
        anyhow::Ok(())
    });
    try_join_all(clients).await?;
    tally.figures(&servers.pids)
}

/// Acquires `leases` locks without releasing them, and measures the servers' memory usage.
async fn hold<T: Client>(clients: Vec<T>, servers: &Servers, leases: usize) -> Result<Figures> {
    let tally = Tally::new(&servers.pids)?;
    let count = clients.len();

    let clients = clients
        .into_iter()
        .enumerate()
        .map(async |(nth, mut client)| {
            for lock in (nth..leases).step_by(count) {
                let started = Instant::now();
                client.acquire(&format!("lease-{lock}")).await?;
                tally.record(started);
            }
            anyhow::Ok(client)
        });

    let holders = try_join_all(clients).await?;
    let figures = tally.figures(&servers.pids)?;

    sleep(SETTLE_TIME).await;
    let node_mib = memory_mib(&servers.pids)?;
    drop(holders);
    Ok(Figures {
        node_mib,
        ..figures
    })
}

/// Kills the leader while clients acquire and release locks.
///
/// Only the gap, the longest time without a grant, is measured after the kill. All other figures
/// describe the time before the kill.
async fn kill_leader<C: Cluster>(
    cluster: &C,
    servers: &mut Servers,
    clients: usize,
) -> Result<Figures> {
    let tally = Rc::new(Tally::new(&servers.pids)?);
    let mut tasks = JoinSet::new();
    for client in library_clients(cluster, clients).await? {
        tasks.spawn_local(keep_acquiring(client, Rc::clone(&tally)));
    }
    let leader = cluster.leader().await?;
    let figures = measure_gap(&tally, servers, leader).await;
    tasks.shutdown().await;
    figures
}

async fn measure_gap(tally: &Tally, servers: &mut Servers, leader: usize) -> Result<Figures> {
    sleep(SETTLE_TIME).await;
    // A slow server can take longer than `SETTLE_TIME` to complete the first operation.
    while tally.operations() == 0 {
        sleep(RETRY_DELAY).await;
    }

    let before = tally.figures(&servers.pids)?;
    tally.restart(&servers.pids)?;
    servers.kill(leader)?;

    // Responses that the leader sent before it was killed may still arrive, and must not count as
    // signs of recovery.
    sleep(ATTEMPT_TIMEOUT).await;
    let recovered = tally.operations() + RECOVERED_OPERATIONS;
    while tally.operations() < recovered {
        sleep(RETRY_DELAY).await;
    }

    sleep(SETTLE_TIME).await;
    tally.finish();
    let gap_ms = tally.gap_ms();
    Ok(Figures { gap_ms, ..before })
}

/// Acquires and releases locks until the measurement ends, and continues after errors.
async fn keep_acquiring(mut client: impl Client, tally: Rc<Tally>) {
    while !tally.is_over() {
        if !attempt(&mut client, &tally).await {
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Acquires and releases one lock, and returns whether both operations succeeded.
///
/// Each attempt uses a new lock name, because an earlier attempt that failed may still have
/// acquired its lock.
async fn attempt(client: &mut impl Client, tally: &Tally) -> bool {
    let lock = format!("failover-{}", fastrand::u64(..));
    let started = Instant::now();
    let Ok(Ok(())) = timeout(ATTEMPT_TIMEOUT, client.acquire(&lock)).await else {
        return false;
    };
    tally.record(started);
    matches!(timeout(ATTEMPT_TIMEOUT, client.release()).await, Ok(Ok(())))
}
