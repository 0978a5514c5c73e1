//! One run: starts a cluster, workers and faults, and checks the results.

mod after;
mod observer;
mod processes;

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;

use crate::Cluster;
use crate::checker::{self, Property, Verdict};
use crate::clock;
use crate::history::History;
use crate::nemesis::{Fault, Nemesis, Target, clock_environment, inject, sections};
use crate::node::log_files;
use crate::options::{Options, Surroundings, Wiring};
use crate::report;
use crate::workload::Workload;
use observer::Observer;
use processes::Processes;

/// About the pause between two faults, in milliseconds.
const PAUSE_MS: u64 = 2_000;
/// The same for the workload `quiet`: the faults follow after a while without any entry in the log.
const QUIET_MS: u64 = 5_000;

/// The settings of a run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// The lockring binary.
    pub(crate) binary: PathBuf,
    /// The workloads to run.
    pub(crate) workloads: Vec<Workload>,
    /// The faults to inject.
    pub(crate) nemeses: Vec<Nemesis>,
    /// The number of nodes.
    pub(crate) nodes: u64,
    /// Their links, disks and processors.
    pub(crate) surroundings: Surroundings,
    /// How long to inject faults.
    pub(crate) time: Duration,
    /// The TTL of sessions.
    pub(crate) ttl: Duration,
    /// The seed.
    pub(crate) seed: u64,
    /// The output directory.
    pub(crate) out: PathBuf,
    /// The bug to activate, in a build with planted bugs.
    pub(crate) plant: Option<String>,
}

/// The results of a run.
#[derive(Clone, Debug)]
pub(crate) struct Results {
    /// All properties that were checked.
    pub(crate) properties: Vec<Property>,
    /// All faults.
    pub(crate) faults: Vec<Fault>,
    /// The number of acknowledged calls.
    pub(crate) calls: usize,
}

impl Plan {
    fn options(&self) -> Options {
        let mut environment = Vec::new();
        if self.nemeses.contains(&Nemesis::Clock) {
            environment.extend(clock_environment().unwrap_or_default());
        }
        let plant = self
            .plant
            .clone()
            .map(|plant| ("LOCKRING_PLANT".to_owned(), plant));
        environment.extend(plant);
        Options {
            nodes: self.nodes,
            // A low value, so that logs are purged during a run.
            sections: "[snapshots]\nevery_entries = 100\n".to_owned() + sections(&self.nemeses),
            wiring: Wiring::Proxied {
                workers: processes::callers(&self.workloads),
                spares: u64::from(self.nemeses.contains(&Nemesis::Member)),
            },
            environment,
            surroundings: self.surroundings,
            ..Options::new(&self.binary)
        }
    }
}

/// Runs the plan, checks the history, and writes history, report and logs.
pub(crate) async fn run(plan: &Plan) -> anyhow::Result<Results> {
    let out = plan.out.display();
    fs::create_dir_all(&plan.out).with_context(|| format!("cannot create {out}"))?;
    // A full disk is found before the run.
    fs::write(plan.out.join("history.jsonl"), "\n")
        .with_context(|| format!("cannot write to {out}"))?;
    let cluster = Cluster::start(plan.options()).await?;
    let began = clock::now();
    let processes = Processes::start(plan, &cluster, began).await?;
    let mut target = Target::new(cluster, processes.client_processes(), plan.ttl, began);
    target.caches = processes.caches.clone();
    let results = inject_and_check(plan, &target, processes, began).await;
    // If a worker has crashed, the logs may show why.
    for path in log_files(target.cluster().dir()) {
        fs::copy(&path, plan.out.join(path.file_name().unwrap_or_default()))?;
    }
    results
}

/// The part of a run after all processes have started.
async fn inject_and_check(
    plan: &Plan,
    target: &Target,
    mut processes: Processes,
    began: u64,
) -> anyhow::Result<Results> {
    let observer = Observer::start(&target.cluster(), began);
    let pause_ms = match plan.workloads[..] {
        [Workload::Quiet] => QUIET_MS,
        _ => PAUSE_MS,
    };
    let recovered = tokio::select! {
        recovered = inject(target, &plan.nemeses, plan.seed, pause_ms, plan.time) => recovered,
        error = processes.fail() => return Err(error),
    };
    let mut events = processes.end().await?;
    events.extend(observer.end());
    events.extend(target.faults.lock().iter().map(Fault::event));
    events.append(&mut target.observations.lock());
    let mut history = History::new(events);
    let mut properties = vec![after::recovery(&recovered), after::damage(target)];
    // If the cluster did not recover, there is nothing to compare.
    if recovered.is_ok() {
        properties.push(after::equal_states(target).await);
        properties.push(after::leaks(target)?);
        let rows = after::service_histories(target, &history).await;
        history = history.with(rows);
    }
    let logs = target.cluster().dir().to_owned();
    properties.push(after::quiet_logs(&logs, &plan.nemeses)?);
    history.write(&plan.out.join("history.jsonl"))?;
    let faults = target.faults.lock().clone();
    properties.push(after::strength(plan, &history, &faults));
    properties.extend(checker::check(&history));
    let results = Results {
        properties,
        faults,
        calls: history.calls().iter().filter(|call| call.is_ok()).count(),
    };
    report::write(&plan.out, &history, &results)?;
    Ok(results)
}

/// The worst verdict.
pub(crate) fn worst(properties: &[Property]) -> Verdict {
    let verdicts = properties.iter().map(|property| property.verdict);
    verdicts.max().unwrap_or(Verdict::Unchecked)
}
