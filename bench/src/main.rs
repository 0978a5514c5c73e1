//! Compares lockring with etcd, ZooKeeper and Redis by running the same workloads on the same host.
//!
//! ```text
//! main        runs the rounds; in each round, the systems take turns at each workload
//!  ├─ running    starts and warms up the cluster of any system
//!  ├─ workload   defines what the clients do, using the load generator in `load/`
//!  │   └─ systems    starts each system's servers and sends requests in its protocol
//!  │       └─ servers    manages the server processes and the `latency_proxy` between them
//!  ├─ machine    describes the host and measures its fsync latency and round-trip time
//!  └─ report     writes the JSON file, the Markdown page and the plots
//!      ├─ table      renders the Markdown tables
//!      ├─ plots      renders the SVG plots
//!      └─ results    stores the measurements of all rounds for `table` and `plots`
//! ```
//!
//! All clients run on one thread, which leaves the other CPUs to the servers. Only one system is
//! under load at a time, and each starts with empty data directories in each round.

mod latency_proxy;
mod machine;
mod plots;
mod report;
mod results;
mod running;
mod servers;
mod systems;
mod table;
mod workload;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{Parser, ValueEnum};
use lockring_load::Figures;
use tokio::signal::ctrl_c;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::LocalSet;

use machine::Floor;
use results::{Measurement, Results};
use running::Running;
use systems::System;
use workload::{Scale, Workload};

/// Compare lockring with etcd, ZooKeeper and Redis on this host
#[derive(Debug, Parser)]
#[command(
    name = "bench/run",
    after_help = "\
Examples:
  bench/run
  bench/run --quick
  bench/run --systems lockring,etcd --workloads clients-64,hot-lock --out /tmp/results
  LOCKRING=/tmp/lockring-before bench/run --systems lockring --out /tmp/before

Environment:
  LOCKRING        lockring binary to measure [default: built from this repository]
  LOCKRING_BUILD  description of how that binary was built, shown on the results page
  ETCD            etcd binary [default: built from its Go module]"
)]
struct Options {
    /// Only check that the workloads run, which takes less than a minute. The results are not
    /// representative
    #[arg(long)]
    quick: bool,
    /// Systems to compare [default: all that are installed]
    #[arg(long, value_enum, value_delimiter = ',', value_name = "NAME,...")]
    systems: Vec<System>,
    /// Workloads to run [default: all]
    #[arg(long, value_enum, value_delimiter = ',', value_name = "NAME,...")]
    workloads: Vec<Workload>,
    /// Number of rounds [default: 3, or 1 with --quick]
    #[arg(long, value_name = "N")]
    rounds: Option<u32>,
    /// Number of leases to hold while measuring memory use [default: 1000000, or 1000 with --quick]
    #[arg(long, value_name = "N")]
    leases: Option<usize>,
    /// Directory for the results [default: target/bench, or bench/results for a run of all systems
    /// and workloads without --quick]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Add the measurements to the existing results in --out, which must come from the same host
    /// and commit
    #[arg(long)]
    add: bool,
    /// Directory in which the servers store their data. Choose one on the disk that you want to
    /// measure
    #[arg(long, default_value = "/var/tmp", value_name = "DIR")]
    data_dir: PathBuf,
    // The benchmark starts itself with this option to measure an HTTP handler that does nothing.
    #[arg(long, hide = true)]
    serve_empty_handler: bool,
}

/// The maximum number of attempts for one measurement. An attempt can fail, for example, because of
/// a leader change on a heavily loaded host.
const ATTEMPTS: u32 = 3;
/// How many times the failover workload runs in each round, each time on a new cluster. With
/// `--quick`, it runs only once.
const KILLS: usize = 3;
/// The directory for unpublished results. It also holds the intermediate results of a full run
/// until the run is complete.
const UNPUBLISHED: &str = "target/bench";
/// Long enough to fill lockring's idempotency window and event history, and for ZooKeeper's JVM to
/// compile its hot code.
const WARM_UP: Duration = Duration::from_secs(30);

type Clusters = BTreeMap<System, Box<dyn Running>>;

fn main() -> Result<()> {
    let options = Options::parse();
    if options.serve_empty_handler {
        return tokio::runtime::Runtime::new()?.block_on(systems::serve_handler());
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let run = async {
        let mut terminated = signal(SignalKind::terminate())?;
        tokio::select! {
            done = options.run() => done,
            // Dropping the future of `run` kills the servers and deletes their data.
            _ = ctrl_c() => bail!("interrupted"),
            _ = terminated.recv() => bail!("terminated"),
        }
    };
    LocalSet::new().block_on(&runtime, run)
}

impl Options {
    async fn run(&self) -> Result<()> {
        let out = self.out();
        let machine = machine::describe(&self.data_dir)?;
        let mut results = if self.add {
            Results::read(&out)?
        } else {
            Results::new(machine.clone(), self.scale().leases)?
        };

        let before = &results.machine;
        ensure!(
            *before == machine,
            "cannot add to results that were measured on a different host or commit: {before:?}"
        );
        let leases = results.leases;
        ensure!(
            leases == self.scale().leases,
            "cannot add to results that were measured with {leases} leases; use --leases {leases}"
        );

        let mut systems = self.systems(&mut results)?;
        let rounds = self.rounds.unwrap_or(if self.quick { 1 } else { 3 });
        // Write intermediate results elsewhere, so that an interrupted run leaves the published
        // results unchanged.
        let checkpoint_dir: &Path = if out == Path::new(report::PUBLISHED) {
            Path::new(UNPUBLISHED)
        } else {
            &out
        };

        for round in 1..=rounds {
            results.floor.push(Floor::measure(&self.data_dir)?);
            let mut clusters = Clusters::new();
            let mut previous = None;
            for workload in self.workloads(round) {
                eprintln!("Round {round} of {rounds}: {}", workload.name());
                if previous.replace(workload.round_trip()) != Some(workload.round_trip())
                    || workload.needs_own_cluster()
                {
                    clusters.clear();
                }
                let measured = self.take_turns(&systems, workload, &mut clusters).await?;
                results.measurements.extend(measured);
                report::write(&results, checkpoint_dir)?;
            }
            // No system always goes first.
            systems.rotate_left(1);
        }

        report::write(&results, &out)?;
        eprintln!("Results: {}", out.join("README.md").display());
        Ok(())
    }

    /// The directory for the results. By default, only a run of all systems and workloads replaces
    /// the published results.
    fn out(&self) -> PathBuf {
        let is_complete = !self.quick && self.systems.is_empty() && self.workloads.is_empty();
        let default = if is_complete {
            report::PUBLISHED
        } else {
            UNPUBLISHED
        };
        self.out.clone().unwrap_or_else(|| default.into())
    }

    fn scale(&self) -> Scale {
        let (measured, leases) = if self.quick {
            (Duration::from_millis(300), 1_000)
        } else {
            (Duration::from_secs(3), 1_000_000)
        };
        Scale {
            warm_up: if self.quick { measured } else { WARM_UP },
            measured,
            leases: self.leases.unwrap_or(leases),
        }
    }

    /// Returns the systems to measure, and records their versions in `results`.
    fn systems(&self, results: &mut Results) -> Result<Vec<System>> {
        let is_chosen = |system: &System| self.systems.is_empty() || self.systems.contains(system);
        let mut installed = Vec::new();
        for system in System::value_variants().iter().copied().filter(is_chosen) {
            let name = system.name();
            match system.version() {
                Ok(version) => {
                    results.versions.insert(system, version);
                    installed.push(system);
                }
                Err(_) if self.systems.is_empty() && system != System::Lockring => {
                    eprintln!("{name} is not installed and will not be measured");
                }
                Err(error) => return Err(error.context(format!("cannot run {name}"))),
            }
        }
        Ok(installed)
    }

    /// The workloads of one round.
    fn workloads(&self, round: u32) -> Vec<Workload> {
        let times = |workload| match workload {
            _ if !self.workloads.is_empty() && !self.workloads.contains(&workload) => 0,
            // Memory hardly varies, and acquiring a million leases takes minutes.
            Workload::Leases if round > 1 => 0,
            Workload::Failover if !self.quick => KILLS,
            _ => 1,
        };
        let all = Workload::value_variants().iter().copied();
        all.flat_map(|workload| std::iter::repeat_n(workload, times(workload)))
            .collect()
    }

    /// Runs one workload on each system that supports it, one directly after the other, so that a
    /// slow minute of the host affects all of them.
    async fn take_turns(
        &self,
        systems: &[System],
        workload: Workload,
        clusters: &mut Clusters,
    ) -> Result<Vec<Measurement>> {
        let systems = systems.iter().copied();
        let systems = systems.filter(|system| workload.is_supported_by(*system));
        if workload.needs_warm_up() {
            for system in systems.clone() {
                if let Err(error) = self.cluster(system, workload, clusters).await {
                    eprintln!("  cannot start {}: {error:#}", system.name());
                }
            }
        }

        let mut measurements = Vec::new();
        for system in systems {
            let figures = self.measure(system, workload, clusters).await;
            let figures =
                figures.with_context(|| format!("{}, {}", system.name(), workload.name()))?;
            eprintln!("  {}: {figures}", system.name());
            measurements.push(Measurement {
                system,
                workload,
                figures,
            });
        }
        Ok(measurements)
    }

    /// Runs a workload on one system. After an error, retries on a new cluster.
    async fn measure(
        &self,
        system: System,
        workload: Workload,
        clusters: &mut Clusters,
    ) -> Result<Figures> {
        let attempts = if self.quick { 1 } else { ATTEMPTS };
        let mut attempt = 1;
        loop {
            let measured = match self.cluster(system, workload, clusters).await {
                Ok(cluster) => cluster.run(workload, self.scale()).await,
                Err(error) => Err(error),
            };
            if measured.is_err() || workload.needs_own_cluster() {
                clusters.remove(&system);
            }
            match measured {
                Err(error) if attempt < attempts => eprintln!("  retrying after error: {error:#}"),
                measured => return measured,
            }
            attempt += 1;
        }
    }

    /// Returns the cluster of a system, and starts it if it is not running.
    async fn cluster<'a>(
        &self,
        system: System,
        workload: Workload,
        clusters: &'a mut Clusters,
    ) -> Result<&'a mut Box<dyn Running>> {
        Ok(match clusters.entry(system) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                entry.insert(running::start(system, workload, self.scale(), &self.data_dir).await?)
            }
        })
    }
}
