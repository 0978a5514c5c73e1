//! `jepsen-lite run`: runs workloads under faults, and checks the results.

use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::ensure;

use super::{
    default_binary, duration, infrastructure, parse_selection, print_faults, print_line,
    print_properties, selection_help, show_progress,
};
use crate::checker::Verdict;
use crate::nemesis::Nemesis;
use crate::report::Results;
use crate::run::{self, Plan, worst_verdict};
use crate::workload::Workload;

#[derive(clap::Args, Clone, Debug)]
pub(super) struct Args {
    #[arg(long, value_delimiter = ',', default_value = "all",
        help = selection_help::<Workload>("Workloads to run"))]
    workload: Vec<String>,
    #[arg(long, value_delimiter = ',', default_value = "kill,pause,holder,partition,transfer",
        help = selection_help::<Nemesis>("Faults to inject"))]
    nemesis: Vec<String>,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..=9))]
    nodes: u64,
    /// Duration of the run
    #[arg(long, default_value = "60s", value_parser = duration)]
    time: Duration,
    /// Session TTL [default: 2s + 10 * (round-trip delay + fsync delay)]
    #[arg(long, value_parser = duration)]
    ttl: Option<Duration>,
    #[command(flatten)]
    infrastructure: infrastructure::Args,
    /// Random seed [default: a new seed for each run]
    #[arg(long)]
    seed: Option<u64>,
    /// Output directory for the history, the report and the logs [default: jepsen-lite-SEED]
    #[arg(long)]
    out: Option<PathBuf>,
    /// Path of the lockring binary [default: in the same directory as jepsen-lite]
    #[arg(long)]
    binary: Option<PathBuf>,
    /// Planted bug to enable; requires a binary built with `--features planted`
    #[arg(long)]
    plant: Option<String>,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Verdict> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    // Limit the seed to nine digits, so that it is easy to type.
    let new_seed = now.map_or(1, |since| since.as_millis() as u64 % 1_000_000_000);
    let seed = args.seed.unwrap_or(new_seed);
    let out = args
        .out
        .unwrap_or_else(|| format!("jepsen-lite-{seed}").into());

    ensure!(
        !args.nemesis.iter().any(|name| name == "crash"),
        "the `crash` fault is only available with `jepsen-lite host`, which restarts crashed \
         clients"
    );
    let mut nemeses: Vec<Nemesis> = parse_selection("nemesis", &args.nemesis)?;
    let workloads: Vec<Workload> = parse_selection("workload", &args.workload)?;
    // `all` selects only the faults that this run can inject, and that lose no data.
    if args.nemesis.iter().any(|name| name == "all") {
        let has_cache = workloads.contains(&Workload::Cache);
        nemeses.retain(|nemesis| {
            !matches!(nemesis, Nemesis::Crash | Nemesis::Rollback)
                && (has_cache || !nemesis.needs_cache())
        });
    }

    let infrastructure = args.infrastructure.resolve();
    let default_ttl =
        Duration::from_secs(2) + (infrastructure.round_trip + infrastructure.fsync_delay) * 10;
    let plan = Plan {
        binary: args.binary.unwrap_or_else(default_binary),
        workloads,
        nemeses,
        nodes: args.nodes,
        time: args.time,
        ttl: args.ttl.unwrap_or(default_ttl),
        infrastructure,
        seed,
        out,
        plant: args.plant,
    };

    show_progress(format!("testing for {:?}, then checking", plan.time));
    let results = run::run(&plan).await?;

    print_results(&results);
    print_line(&format!(
        "report: {}",
        plan.out.join("report.html").display()
    ));
    Ok(worst_verdict(&results.properties))
}

pub(super) fn print_results(results: &Results) {
    print_faults(&results.faults);
    print_properties(&results.properties);
    print_line(&results.summary.sentences().join("\n"));

    let verdict = match worst_verdict(&results.properties) {
        Verdict::Valid => "no violation found in",
        Verdict::Unchecked | Verdict::Unknown => "INCONCLUSIVE, see `unknown` above:",
        Verdict::Invalid => "VIOLATED, see `BROKEN` above:",
    };
    let calls = results.summary.calls();
    let faults = results.faults.len();
    print_line(&format!("{verdict} {calls} calls under {faults} faults"));
    if let Some(origin) = &results.origin {
        print_line(&format!("to run it again: {}", origin.command));
    }
}
