//! Starts the workers and the cache nodes of a run, serves the external resources, and collects the
//! history.

use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::TcpListener;
use tokio::process::{Child, Command};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Plan;
use crate::client::{CLIENTS_PER_WORKLOAD, Spec, WORKERS_PER_WORKLOAD};
use crate::clock;
use crate::cluster::Cluster;
use crate::environment::isolated_command;
use crate::history::{Event, Kind};
use crate::nemesis::{CacheNode, ClientProcess};
use crate::resource::{self, Sets};
use crate::workload::Workload;

/// The number of cache nodes.
const CACHE_NODES: u64 = 3;
/// The target number of steps per second, across all clients. A step consists of one or more calls.
const STEPS_PER_SECOND: u64 = 150;
/// How long to wait for a worker to exit. This exceeds the time that a worker waits for its
/// in-flight calls.
const WORKER_EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the number of processes that have dedicated links to the cluster: the workers and the
/// cache nodes.
pub(super) fn linked_process_count(workloads: &[Workload]) -> u64 {
    let caches = if workloads.contains(&Workload::Cache) {
        CACHE_NODES
    } else {
        0
    };
    workloads.len() as u64 * WORKERS_PER_WORKLOAD + caches
}

/// The workers, cache nodes and external resources of a run.
pub(super) struct Processes {
    run_start: u64,
    workers: Vec<(String, Child)>,
    pub(super) caches: Arc<[CacheNode]>,
    resources: Vec<(Workload, Arc<Sets>)>,
    /// The tasks that serve the external resources.
    serving: JoinSet<()>,
    /// The tasks that collect the events from each worker's standard output.
    readers: JoinSet<anyhow::Result<Vec<Event>>>,
}

impl Processes {
    pub(super) async fn start(
        plan: &Plan,
        cluster: &Cluster,
        run_start: u64,
    ) -> anyhow::Result<Self> {
        let urls = |worker| cluster.ids().map(move |id| cluster.url_for(worker, id));
        let workers = plan.workloads.len() as u64 * WORKERS_PER_WORKLOAD;

        let mut caches = Vec::new();
        // The links of the cache nodes are numbered after the links of the workers.
        for nth in 1..=linked_process_count(&plan.workloads) - workers {
            let servers: Vec<String> = urls(workers + nth).collect();
            let name = format!("cache-{nth}");
            let mut command = Command::from(isolated_command(&plan.binary));
            command.args(["cache", "--endpoints", &servers.join(",")]);
            command.args(["--ttl", &format!("{}ms", plan.ttl.as_millis())]);
            command.envs(plan.plant.iter().map(|plant| ("LOCKRING_PLANT", plant)));
            let log = plan.out.join(format!("{name}.log"));
            caches.push(CacheNode::new(name, command, log).await?);
        }

        let mut processes = Self {
            run_start,
            workers: Vec::new(),
            caches: caches.into(),
            resources: Vec::new(),
            serving: JoinSet::new(),
            readers: JoinSet::new(),
        };

        let mut worker = 0;
        for workload in &plan.workloads {
            let resource = if workload.has_resource() {
                Some(processes.serve_resource(*workload).await?)
            } else {
                None
            };
            for _ in 0..WORKERS_PER_WORKLOAD {
                worker += 1;
                processes.start_worker(&Spec {
                    workload: *workload,
                    worker,
                    seed: plan.seed,
                    endpoints: urls(worker).collect(),
                    redis: cluster
                        .ids()
                        .map(|id| cluster.redis(id).to_owned())
                        .collect(),
                    resource,
                    caches: processes
                        .caches
                        .iter()
                        .map(|cache| cache.address.clone())
                        .collect(),
                    ttl_ms: u64::try_from(plan.ttl.as_millis())?,
                    // Choose the think time so that all clients together reach the target rate.
                    think_time_ms: 1_000 * plan.workloads.len() as u64 * CLIENTS_PER_WORKLOAD
                        / STEPS_PER_SECOND,
                    run_start,
                })?;
            }
        }

        Ok(processes)
    }

    /// Serves the resource of a workload, and returns its address.
    async fn serve_resource(&mut self, workload: Workload) -> anyhow::Result<std::net::SocketAddr> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let checks_fences = workload == Workload::FencedSet;
        let sets = Arc::new(Sets {
            checks_fences,
            sets: parking_lot::Mutex::default(),
        });
        self.serving
            .spawn(resource::serve(listener, Arc::clone(&sets)));
        self.resources.push((workload, sets));
        Ok(address)
    }

    /// Starts a worker process, and a task that collects its events.
    fn start_worker(&mut self, spec: &Spec) -> anyhow::Result<()> {
        let mut process = Command::from(isolated_command(std::env::current_exe()?))
            .arg("worker")
            .arg(serde_json::to_string(spec)?)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .context("cannot start a worker")?;

        let lines = process.stdout.take().context("missing stdout")?;
        self.readers.spawn(async move {
            let mut lines = BufReader::new(lines).lines();
            let mut events = Vec::new();
            while let Some(line) = lines.next_line().await? {
                events.push(serde_json::from_str(&line).context("invalid event from a worker")?);
            }
            Ok(events)
        });

        let name = format!("worker {} ({})", spec.worker, spec.workload);
        self.workers.push((name, process));
        Ok(())
    }

    /// The processes that nemeses can pause: workers and cache nodes.
    pub(super) fn client_processes(&self) -> Vec<ClientProcess> {
        let workers = self
            .workers
            .iter()
            .filter_map(|(name, process)| ClientProcess::new(name, process));
        let caches = self.caches.iter().filter_map(CacheNode::client);
        workers.chain(caches).collect()
    }

    /// Waits until a worker or a cache node exits unexpectedly, and returns an error that describes
    /// the exit.
    pub(super) async fn wait_for_failure(&mut self) -> anyhow::Error {
        let exit_error = |name: &str, process: &mut Child| {
            let status = process.try_wait().ok()??;
            Some(anyhow::anyhow!("{name} exited unexpectedly: {status}"))
        };
        loop {
            let worker = self
                .workers
                .iter_mut()
                .find_map(|(name, process)| exit_error(name, process));
            let cache = self
                .caches
                .iter()
                .find_map(|cache| exit_error(&cache.name, cache.process.lock().as_mut()?));
            if let Some(error) = worker.or(cache) {
                return error;
            }
            sleep(Duration::from_millis(200)).await;
        }
    }

    /// Stops all processes. Returns the events that the workers recorded, and a `final` call with
    /// the contents of each set.
    pub(super) async fn stop(mut self) -> anyhow::Result<Vec<Event>> {
        for (_, process) in &mut self.workers {
            // Workers stop when their stdin is closed.
            drop(process.stdin.take());
        }
        for (name, process) in &mut self.workers {
            let status = timeout(WORKER_EXIT_TIMEOUT, process.wait())
                .await
                .with_context(|| format!("timed out waiting for {name}"))??;
            ensure!(status.success(), "{name} exited with {status}");
        }

        let mut events = Vec::new();
        for worker_events in self.readers.join_all().await {
            events.extend(worker_events?);
        }

        let t = clock::now().saturating_sub(self.run_start);
        // Count down from the maximum, so that these process numbers cannot collide with a
        // client's.
        let mut process = i64::MAX;
        for (workload, sets) in &self.resources {
            for (key, set) in sets.sets.lock().iter() {
                process -= 1;
                let read = Event {
                    t,
                    process,
                    kind: Kind::Invoke,
                    f: "final".to_owned(),
                    workload: workload.to_string(),
                    key: Some(key.clone()),
                    ..Event::default()
                };
                events.push(read.clone());
                events.push(Event {
                    kind: Kind::Ok,
                    value: Some(Value::Array(set.elements.clone())),
                    ..read
                });
            }
        }

        for cache in &*self.caches {
            let process = cache.process.lock().take();
            if let Some(mut process) = process {
                process.kill().await?;
            }
        }

        Ok(events)
    }
}
