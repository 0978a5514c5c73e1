//! `jepsen-lite isolation`: measures whether one client can harm another.

use std::path::PathBuf;
use std::time::Duration;

use clap::ValueEnum;

use super::{choices, default_binary, duration, say, selection, show_progress};
use crate::checker::Verdict;
use crate::isolation::{Attack, Plan, measure};

#[derive(clap::Args, Clone, Debug)]
#[command(after_help = "\
Each attack gets a new cluster of three nodes. It fails the test if another client's p99 reaches
100 ms, if a request of that client fails, if it loses a lock with a TTL of 3 s, if there is an
election, or if a node needs more than 300 MiB of additional memory. Use a release build, on a
machine with at least two cores that does nothing else.

Examples:
  jepsen-lite isolation
  jepsen-lite isolation --attack history,long-names --slow-disk --time 20s")]
pub(super) struct Args {
    #[arg(long, value_delimiter = ',', default_value = "all",
        help = choices::<Attack>("What the hostile client does"))]
    attack: Vec<String>,
    /// Duration of each attack
    #[arg(long, default_value = "60s", value_parser = duration)]
    time: Duration,
    /// Delay the reads and flushes of one follower by 400 ms; needs strace
    #[arg(long)]
    slow_disk: bool,
    /// Worker threads of each node [default: 1, 2 and 4, one node each]
    #[arg(long)]
    workers: Option<u64>,
    /// The lockring binary [default: next to this program]
    #[arg(long)]
    binary: Option<PathBuf>,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Verdict> {
    let attacks: Vec<Attack> = selection("attack", &args.attack)?;
    let mut verdict = Verdict::Valid;
    say("        attack             p99 before  p99 during     longest  elections  more memory");

    for attack in attacks {
        let plan = Plan {
            binary: args.binary.clone().unwrap_or_else(default_binary),
            attack,
            time: args.time,
            slow_disk: args.slow_disk,
            workers: args.workers,
            ttl: Duration::from_secs(3),
            election_ms: None,
        };
        let name = attack.to_possible_value().unwrap_or_default();
        show_progress(format!("{} for {:?}", name.get_name(), args.time));
        let effect = measure(&plan).await?;

        let mut sign = "ok";
        if effect.is_slow() || effect.elections > 0 || !effect.problems.is_empty() {
            sign = "BROKEN";
            verdict = Verdict::Invalid;
        }

        let times = [effect.p99_before, effect.p99, effect.longest];
        let times = times.map(|time| format!("{:>9.1} ms", time.as_secs_f64() * 1e3));
        say(&format!(
            "{sign:<8}{:<17}{}{:>11}{:>9} MiB",
            name.get_name(),
            times.concat(),
            effect.elections,
            effect.memory_mib,
        ));
        for problem in effect.problems {
            say(&format!("          {problem}"));
        }
    }

    Ok(verdict)
}
