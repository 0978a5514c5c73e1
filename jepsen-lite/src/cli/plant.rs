//! `jepsen-lite plant`: verifies the rules by mutation testing.
//!
//! A lockring build with the `planted` feature can enable one of several deliberate bugs. For each
//! bug, a run must violate the expected rule, which shows that the rules detect real bugs. A final
//! run with the same workloads and faults but without a bug must violate no rule, which shows that
//! the rules do not report false positives.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};

use super::{parse_selection, print_line, run::print_results, show_progress};
use crate::checker::Verdict;
use crate::options::Infrastructure;
use crate::report::Results;
use crate::run::{self, Plan, worst_verdict};

/// The duration of the final run, in which no bug is enabled.
const CONTROL_RUN_SECONDS: u64 = 60;

#[derive(clap::Args, Clone, Debug)]
pub(super) struct Args {
    /// Path of a lockring binary built with `--features planted`
    #[arg(long)]
    binary: PathBuf,
    /// Test only these bugs (comma-separated)
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Random seed for the runs
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Output directory for the histories, reports and logs of all runs
    #[arg(long, default_value = "jepsen-lite-plant")]
    out: PathBuf,
}

/// The bugs that this command tests, as described in `core/src/planted.rs` and `src/planted.rs`.
/// The simulation covers additional bugs.
///
/// Each line lists the bug's name, the workloads, the faults, the duration of the run in seconds,
/// and the expected rules. The run must violate at least one of those rules.
const BUGS: [&str; 24] = [
    "no-fence-check lock none 10 linearizability",
    "no-owner-check lock none 10 linearizability",
    "operator-ignores-fence reclaim none 10 takeover",
    "reclaim-ignores-owner reclaim none 10 takeover",
    "wall-clock-fence lock clock 15 mutual-exclusion",
    "no-fence-floor lock rollback 20 unique-fences",
    "grant-to-expired queue stutter 60 mutual-exclusion",
    "holders-totals-ignored modes kill,partition 40 mutual-exclusion",
    "index-from-holder-count modes none 15 mutual-exclusion",
    "unfenced-checkpoint pool none 15 no-lost-increments",
    "stays-in-other-queue pool none 15 one-of-list",
    "admits-everyone lock none 10 no-panics-or-errors",
    "corrupt-suffix-cut lock corrupt 40 fail-stop",
    "ack-before-sync lock disk 25 linearizability",
    "stale-leader-read lock comeback 40 linearizability",
    "replays-not-in-snapshot retry kill 40 linearizability,convergence",
    "kept-anchor lease,lock kill,transfer 60 lease-duration",
    "no-term-guard lease,lock comeback 70 lease-duration",
    "keeps-clients queue,watch partition 60 event-delivery",
    "idle-time-lost quiet transfer 60 lease-duration",
    "ring-epoch-not-bumped ring none 15 monotonic-epochs,join-visibility",
    "two-owners-in-a-move ring none 30 single-ownership",
    "late-cache-write cache cache-link 40 no-stale-reads",
    "destination-changes cache cache-restart 120 no-lost-counters",
];

pub(super) async fn run(args: Args) -> anyhow::Result<Verdict> {
    let is_wanted = |bug: &str| args.only.is_empty() || args.only.iter().any(|name| name == bug);
    let mut workloads = Vec::new();
    let mut nemeses = Vec::new();
    let mut tested = 0;
    let mut failed = 0;

    for line in BUGS {
        let fields: Vec<&str> = line.split(' ').collect();
        let [bug, bug_workloads, faults, seconds, rules] = fields[..] else {
            bail!("invalid line: {line}");
        };
        if !is_wanted(bug) {
            continue;
        }

        tested += 1;
        workloads.extend(bug_workloads.split(','));
        // A rollback would disable most rules in the final run.
        nemeses.extend(faults.split(',').filter(|fault| *fault != "rollback"));

        let started = Instant::now();
        show_progress(format!("looking for {bug}"));
        let results = run_with_bug(
            &args,
            bug,
            bug_workloads.split(',').collect(),
            faults.split(',').collect(),
            seconds.parse()?,
        )
        .await?;
        let elapsed_seconds = started.elapsed().as_secs();

        let rules: Vec<&str> = rules.split(',').collect();
        let violated = results.properties.iter().find(|property| {
            property.verdict == Verdict::Invalid && rules.contains(&property.name.as_str())
        });
        match violated {
            Some(rule) => print_line(&format!(
                "found {bug} in {elapsed_seconds} s: {}: {}",
                rule.name, rule.details
            )),
            None => {
                print_line(&format!("NOT FOUND {bug} in {elapsed_seconds} s"));
                print_results(&results);
                failed += 1;
            }
        }
    }
    ensure!(tested > 0, "--only does not match any known bug");

    show_progress("testing without a bug".to_owned());
    let results = run_with_bug(&args, "none", workloads, nemeses, CONTROL_RUN_SECONDS).await?;
    if worst_verdict(&results.properties) == Verdict::Invalid {
        print_line("FALSE ALARM without a bug:");
        print_results(&results);
        failed += 1;
    }

    print_line(&format!("{tested} bugs, {failed} unexpected results"));
    Ok(if failed == 0 {
        Verdict::Valid
    } else {
        Verdict::Invalid
    })
}

/// Runs the given workloads and faults with `bug` enabled.
async fn run_with_bug(
    args: &Args,
    bug: &str,
    workloads: Vec<&str>,
    nemeses: Vec<&str>,
    seconds: u64,
) -> anyhow::Result<Results> {
    let [workloads, nemeses] = [workloads, nemeses].map(|mut names| {
        names.sort_unstable();
        names.dedup();
        names.into_iter().map(str::to_owned).collect::<Vec<_>>()
    });

    // Use a longer TTL for `cache-restart`. The counters are not checked if a cache node loses its
    // session during the fault, which happens with a short TTL on a slow host.
    let ttl_seconds = if nemeses == ["cache-restart"] { 10 } else { 2 };
    run::run(&Plan {
        binary: args.binary.clone(),
        infrastructure: Infrastructure::default(),
        workloads: parse_selection("workload", &workloads)?,
        nemeses: parse_selection("nemesis", &nemeses)?,
        nodes: 3,
        time: Duration::from_secs(seconds),
        ttl: Duration::from_secs(ttl_seconds),
        seed: args.seed,
        out: args.out.join(bug),
        plant: Some(bug.to_owned()),
    })
    .await
}
