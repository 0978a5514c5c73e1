//! One run: starts a cluster, workers and faults, and checks the results.

mod after;
mod observer;
mod processes;

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::checker::{self, Property, Verdict};
use crate::clock;
use crate::history::{Event, History, STOP};
use crate::nemesis::{Fault, Nemesis, Target, clock_environment, inject, sections};
use crate::node::log_files;
use crate::options::{Options, Surroundings, Wiring};
use crate::report::{self, summary::Summary};
use crate::workload::Workload;
use crate::{Cluster, isolated_command};
use observer::Observer;
use processes::Processes;

/// About the pause between two faults, in milliseconds.
const PAUSE_MS: u64 = 2_000;
/// The same for the workload `quiet`: the faults follow after a while without any entry in the log.
const QUIET_MS: u64 = 5_000;

/// The function name of the event with the [`Origin`].
const RUN: &str = "run";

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
    /// What the faults did to the calls.
    pub(crate) summary: Summary,
    /// `None` if the history does not come from `run`.
    pub(crate) origin: Option<Origin>,
}

/// The versions, the seed and the command with which a run can be repeated.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Origin {
    /// Of this tool, and of the server.
    pub(crate) versions: String,
    pub(crate) seed: u64,
    pub(crate) command: String,
}

impl Results {
    pub(crate) fn of(history: &History) -> Self {
        let faults: Vec<_> = history.observed("fault").filter_map(Fault::of).collect();
        Self {
            properties: checker::check(history),
            summary: Summary::of(history, &faults),
            faults,
            origin: history.recorded(RUN).pop(),
        }
    }
}

/// The value of `--workload` or `--nemesis`.
fn list(names: &[impl ToString]) -> String {
    if names.is_empty() {
        return "none".to_owned();
    }
    let names: Vec<_> = names.iter().map(ToString::to_string).collect();
    names.join(",")
}

impl Plan {
    fn origin(&self) -> Origin {
        let server = isolated_command(&self.binary).arg("--version").output();
        let server = server.map(|output| output.stdout).unwrap_or_default();
        let server = String::from_utf8_lossy(&server);
        Origin {
            versions: format!(
                "jepsen-lite {}, {}",
                env!("CARGO_PKG_VERSION"),
                server.trim()
            ),
            seed: self.seed,
            command: self.command(),
        }
    }

    /// The command for this plan. It also has the defaults, which another version may change.
    fn command(&self) -> String {
        let mut words = vec![
            "jepsen-lite run".to_owned(),
            format!("--workload {}", list(&self.workloads)),
            format!("--nemesis {}", list(&self.nemeses)),
            format!("--nodes {}", self.nodes),
            format!("--time {:?}", self.time),
            format!("--ttl {:?}", self.ttl),
            format!("--seed {}", self.seed),
        ];

        let Surroundings {
            round_trip,
            sync,
            workers,
        } = self.surroundings;
        for (option, delay) in [("--round-trip", round_trip), ("--sync", sync)] {
            if !delay.is_zero() {
                words.push(format!("{option} {delay:?}"));
            }
        }
        if let Some(workers) = workers {
            words.push(format!("--workers {workers}"));
        }
        if let Some(plant) = &self.plant {
            words.push(format!("--plant {plant}"));
        }

        // Only a special build has the planted bugs.
        let this_program = std::env::current_exe().unwrap_or_default();
        if self.plant.is_some() || self.binary != this_program.with_file_name("lockring") {
            words.push(format!("--binary {:?}", self.binary));
        }
        words.join(" ")
    }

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
    let observer = Observer::start(target, began);
    let pause_ms = match plan.workloads[..] {
        [Workload::Quiet] => QUIET_MS,
        _ => PAUSE_MS,
    };
    let recovered = tokio::select! {
        recovered = inject(target, &plan.nemeses, plan.seed, pause_ms, plan.time) => recovered,
        error = processes.fail() => return Err(error),
    };

    let stop = Event::observed(target.now(), STOP, json!({}));
    let mut events = processes.end().await?;
    events.push(stop);
    events.extend(observer.end());
    events.extend(target.faults.lock().iter().map(Fault::event));
    events.append(&mut target.observations.lock());
    events.push(Event::observed(0, RUN, json!(plan.origin())));
    let mut history = History::new(events);

    let mut properties = vec![after::damage(target)];
    // If the cluster did not recover, there is nothing to compare.
    if recovered.is_ok() {
        properties.push(after::equal_states(target).await);
        properties.push(after::leaks(target)?);
        let rows = after::service_histories(target, &history).await;
        history = history.with(rows);
    }
    properties.push(after::recovery(&recovered));
    let logs = target.cluster().dir().to_owned();
    properties.push(after::quiet_logs(&logs, &plan.nemeses)?);
    let faults = target.faults.lock().clone();
    properties.push(after::strength(plan, &history, &faults));

    let end = history.end();
    let history = history.with(properties.iter().map(|it| it.event(end)).collect());
    history.write(&plan.out.join("history.jsonl"))?;

    let results = Results::of(&history);
    report::write(&plan.out.join("report.html"), &history, &results)?;
    Ok(results)
}

/// The worst verdict.
pub(crate) fn worst(properties: &[Property]) -> Verdict {
    let verdicts = properties.iter().map(|property| property.verdict);
    verdicts.max().unwrap_or(Verdict::Unchecked)
}
