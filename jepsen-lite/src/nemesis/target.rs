//! The cluster and the clients that faults act on.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use parking_lot::{Mutex, MutexGuard};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::json;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::timeout;

use super::{CacheNode, Fault, Nemesis};
use crate::api::Api;
use crate::clock;
use crate::cluster::Cluster;
use crate::history::Event;
use crate::wait::wait_for;

/// A process that can be paused and resumed, together with its process group.
#[derive(Clone, Debug)]
pub(crate) struct ClientProcess {
    /// The process's name in reports.
    pub(crate) name: String,
    /// The ID of the process group.
    pub(crate) group: Pid,
}

impl ClientProcess {
    /// Returns `None` if the process has already exited and been reaped.
    pub(crate) fn new(name: &str, process: &tokio::process::Child) -> Option<Self> {
        Some(Self {
            name: name.to_owned(),
            group: Pid::from_raw(process.id()?.cast_signed())?,
        })
    }

    pub(super) fn signal(&self, signal: Signal) {
        // This fails if the process has exited, which is harmless.
        let _ = kill_process_group(self.group, signal);
    }
}

/// The result of a fault that corrupted a node's data or made its writes fail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StorageFault {
    pub(crate) description: String,
    /// Whether the node served requests afterwards, which is a violation.
    pub(crate) kept_serving: bool,
}

/// The cluster and its clients.
#[derive(Debug)]
pub(crate) struct Target {
    cluster: Mutex<Cluster>,
    /// The client processes, which may hold locks.
    pub(crate) holders: Mutex<Vec<ClientProcess>>,
    pub(crate) caches: Arc<[CacheNode]>,
    /// The TTL of the clients' sessions.
    pub(super) ttl: Duration,
    /// Changes whenever a client calls `lockring.enter`. Set only by the `host` command, if it has
    /// a database.
    pub(crate) entered: Option<watch::Receiver<i64>>,
    /// Changes whenever a lock is granted after its previous lease expired (a takeover).
    ///
    /// The value is the hold time of the most recently released lease. If this field is set, the
    /// `holder` fault adds short pauses that end soon after a takeover.
    pub(crate) takeovers: Option<watch::Receiver<Duration>>,
    /// The start of the run, in nanoseconds on the host's monotonic clock.
    run_start: u64,
    /// Controls which faults may overlap. A fault holds one permit, or all permits if it must run
    /// alone.
    permits: Semaphore,
    /// The faults that have ended.
    pub(crate) faults: Mutex<Vec<Fault>>,
    /// Observations that are added to the history.
    pub(crate) observations: Arc<Mutex<Vec<Event>>>,
    /// The results of the storage faults, which the `fail-stop` rule checks.
    pub(crate) storage_faults: Mutex<Vec<StorageFault>>,
}

/// The total number of permits. It exceeds the number of fault kinds, so ordinary faults never
/// block each other.
const PERMITS: u32 = 100;
/// How long each node may take to become ready after all faults have ended.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout for each request to a recovering node.
const RECOVERY_REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait until a node reports a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout for asking a node for the current leader. It is short, because a paused node never
/// responds.
const LEADER_QUERY_TIMEOUT: Duration = Duration::from_millis(300);

impl Target {
    /// Creates a target from a healthy cluster and its client processes.
    pub(crate) fn new(
        cluster: Cluster,
        holders: Vec<ClientProcess>,
        ttl: Duration,
        run_start: u64,
    ) -> Self {
        Self {
            cluster: Mutex::new(cluster),
            holders: Mutex::new(holders),
            caches: Arc::new([]),
            ttl,
            entered: None,
            takeovers: None,
            run_start,
            permits: Semaphore::new(PERMITS as usize),
            faults: Mutex::default(),
            observations: Arc::default(),
            storage_faults: Mutex::default(),
        }
    }

    pub(crate) fn cluster(&self) -> MutexGuard<'_, Cluster> {
        self.cluster.lock()
    }

    /// Returns a client for a node's API that has all permissions and bypasses the proxies.
    pub(crate) fn api(&self, id: u64) -> Api {
        self.cluster().operator(id)
    }

    /// The time since the start of the run, in nanoseconds.
    pub(crate) fn now(&self) -> u64 {
        clock::now().saturating_sub(self.run_start)
    }

    /// Waits until a fault of this kind may start. The caller must hold the permit until the fault
    /// has ended.
    pub(super) async fn admit(&self, kind: Nemesis) -> anyhow::Result<SemaphorePermit<'_>> {
        let permits = if kind.runs_alone() { PERMITS } else { 1 };
        Ok(self.permits.acquire_many(permits).await?)
    }

    /// Waits until a node in `ids` reports a leader that is also in `ids`, and returns the leader's
    /// ID.
    pub(super) async fn leader_among(&self, ids: &[u64]) -> anyhow::Result<u64> {
        let apis: Vec<Api> = ids.iter().map(|id| self.api(*id)).collect();
        let request_timeout = LEADER_QUERY_TIMEOUT + self.cluster().infrastructure().round_trip * 4;
        wait_for("a leader", LEADER_TIMEOUT, async || {
            for api in &apis {
                let response = timeout(request_timeout, api.get("/v1/cluster")).await;
                if let Ok(Ok(response)) = response
                    && let Some(leader) = response.body["leader"].as_u64()
                    && ids.contains(&leader)
                {
                    return Some(leader);
                }
            }
            None
        })
        .await
    }

    /// Returns the leader, and the remaining nodes in random order.
    pub(super) async fn leader_and_others(
        &self,
        rng: &mut StdRng,
    ) -> anyhow::Result<(u64, Vec<u64>)> {
        let ids: Vec<u64> = self.cluster().ids().collect();
        let leader = self.leader_among(&ids).await?;
        let mut others = self.cluster().others(leader);
        others.shuffle(rng);
        Ok((leader, others))
    }

    /// Returns all nodes in random order. In half of the calls, the leader is moved to the front.
    pub(super) async fn victims(&self, rng: &mut StdRng) -> Vec<u64> {
        let mut ids: Vec<u64> = self.cluster().ids().collect();
        ids.shuffle(rng);
        if rng.random()
            && let Ok(leader) = self.leader_among(&ids).await
        {
            // `false` sorts first, and the stable sort keeps the other nodes in their random order.
            ids.sort_by_key(|id| *id != leader);
        }
        ids
    }

    /// Adds the running node `id` to the cluster by sending a request to the node `via`.
    pub(super) async fn join(&self, via: u64, id: u64) -> anyhow::Result<()> {
        let (api, body) = {
            let cluster = self.cluster();
            let api = cluster.public_url(id);
            let peer = cluster.peer(id);
            (
                cluster.operator(via),
                json!({"id": id, "api": api, "peer": peer}),
            )
        };
        let response = api.post("/v1/cluster/nodes", body).await?;
        ensure!(response.status == 200, "joining: {}", response.body);
        Ok(())
    }

    /// Ends all faults by restoring the links and by restarting or resuming processes. Then waits
    /// until each node is ready and acknowledges a write.
    pub(crate) async fn recover(&self) -> anyhow::Result<()> {
        for holder in self.holders.lock().iter() {
            holder.signal(Signal::CONT);
        }

        let apis: Vec<(u64, Api)> = {
            let mut cluster = self.cluster();
            cluster.mesh().heal();
            for id in cluster.ids() {
                if !cluster.is_up(id)? {
                    cluster.restart(id)?;
                }
                cluster.resume(id)?;
            }
            cluster.ids().map(|id| (id, cluster.operator(id))).collect()
        };

        for (id, api) in apis {
            wait_for("a response", RECOVERY_TIMEOUT, async || {
                let ready = timeout(RECOVERY_REQUEST_TIMEOUT, api.get("/readyz")).await;
                let is_ready = ready.ok()?.ok()?.status == 200;
                let session = json!({"ttl_ms": 1_000, "owner": "recovery"});
                let opened =
                    timeout(RECOVERY_REQUEST_TIMEOUT, api.post("/v1/sessions", session)).await;
                (is_ready && opened.ok()?.ok()?.status == 201).then_some(())
            })
            .await
            .with_context(|| format!("node {id} did not recover after the last fault"))?;
        }
        Ok(())
    }
}
