//! `lockring-sim sim --seeds A..B`: runs a simulation for each seed, and prints violations.

use std::collections::BTreeMap;
use std::io::Write;
use std::process::ExitCode;
use std::sync::{Mutex, mpsc};
use std::time::Instant;

use clap::{Parser, Subcommand};
use lockring::planted;
use lockring_sim::liveness::live;
use lockring_sim::operations::{Operated, operate};
use lockring_sim::panics;
use lockring_sim::run::{Verdict, run};
use lockring_sim::situations;

#[derive(Debug, Parser)]
#[command(about = "Simulate whole lockring clusters in virtual time, one in each thread")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run one simulation for each seed
    Sim {
        /// Seeds to run, as FROM..TO (TO excluded)
        #[arg(long, value_parser = range)]
        seeds: std::ops::Range<u64>,
        /// Stop at the first seed with violations
        #[arg(long)]
        first: bool,
        /// Print the hash of each run, to compare two runs
        #[arg(long)]
        traces: bool,
        /// Fail if the runs have not reached every situation that they should, which takes hundreds
        /// of seeds
        #[arg(long)]
        every_situation: bool,
    },
    /// Create, grow, shrink, lose and recover a cluster in random order, for each seed
    Operate {
        /// Seeds to run, as FROM..TO (TO excluded)
        #[arg(long, value_parser = range)]
        seeds: std::ops::Range<u64>,
    },
    /// Check that a healthy majority grants a lock while the other nodes keep their faults
    Live {
        /// Seeds to run, as FROM..TO (TO excluded)
        #[arg(long, value_parser = range)]
        seeds: std::ops::Range<u64>,
    },
}

fn range(text: &str) -> Result<std::ops::Range<u64>, String> {
    let (from, to) = text.split_once("..").ok_or("expected FROM..TO")?;
    let number = |text: &str| text.parse::<u64>().map_err(|error| error.to_string());
    Ok(number(from)?..number(to)?)
}

fn main() -> ExitCode {
    let command = Arguments::parse().command;
    if std::env::var_os("RUST_LOG").is_some() {
        tracing_subscriber::fmt()
            .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
            .with_writer(std::io::stderr)
            .without_time()
            .init();
    }

    // The name of a bug to plant, to check that the simulation finds it.
    let plant = match std::env::var(planted::VARIABLE).as_deref() {
        Err(_) | Ok("none") => None,
        Ok(name) => match planted::choose(name) {
            Ok(()) => Some(name.to_owned()),
            Err(error) => {
                say(&error.to_string());
                return ExitCode::from(2);
            }
        },
    };

    if plant
        .as_deref()
        .is_some_and(|name| name != "admits-everyone")
    {
        panics::ignore_invariant_violations();
    }

    let failed = match command {
        Command::Sim {
            seeds,
            first,
            traces,
            every_situation,
        } => {
            let totals = run_all(seeds, first, traces, plant.as_deref());
            let missing = situations::missing(&totals.counts);
            let lacks_any = every_situation && !missing.is_empty();
            if lacks_any {
                say(&format!("never happened: {}", missing.join(", ")));
            }
            lacks_any || totals.failed > 0
        }
        Command::Operate { seeds } => !run_until_violation(seeds, operate),
        Command::Live { seeds } => !run_until_violation(seeds, live),
    };
    ExitCode::from(u8::from(failed))
}

/// Runs the seeds, one on each core at a time, until `take` returns `false` for a result.
fn on_all_cores<T: Send + 'static>(
    seeds: std::ops::Range<u64>,
    run: fn(u64) -> T,
    mut take: impl FnMut(u64, T) -> bool,
) {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let seeds = Mutex::new(seeds);
    // The capacity is 0, so that no seed starts after `take` has returned `false`.
    let (sender, results) = mpsc::sync_channel(0);
    std::thread::scope(|threads| {
        for _ in 0..cores {
            let sender = sender.clone();
            let seeds = &seeds;
            threads.spawn(move || {
                let next = || seeds.lock().expect("no thread panics with it").next();
                for seed in std::iter::from_fn(next) {
                    let result = panics::on_simulation_thread(move || run(seed));
                    if sender.send((seed, result)).is_err() {
                        break;
                    }
                }
            });
        }
        drop(sender);
        let _ = results.into_iter().all(|(seed, result)| take(seed, result));
    });
}

/// Runs each seed until one has violations. Returns whether none had.
fn run_until_violation(seeds: std::ops::Range<u64>, run: fn(u64) -> Operated) -> bool {
    let mut is_clean = true;
    on_all_cores(seeds, run, |seed, operated| {
        say(&format!("seed {seed}: {:?}", operated.counts));
        for violation in operated.violations.iter().take(5) {
            say(&format!("  violated: {violation}"));
        }
        is_clean &= operated.violations.is_empty();
        is_clean
    });
    is_clean
}

/// Runs the seeds.
fn run_all(seeds: std::ops::Range<u64>, first: bool, traces: bool, plant: Option<&str>) -> Totals {
    let began = Instant::now();
    let mut totals = Totals::default();
    on_all_cores(seeds, run, |seed, verdict| {
        totals.add(&verdict);
        if traces {
            say(&format!("TRACE {seed} {:016x}", verdict.trace));
        }
        if !verdict.is_valid() {
            print_verdict(&verdict, plant, began);
        }
        if totals.runs.is_multiple_of(10) {
            say(&totals.line(began));
        }
        verdict.is_valid() || !first
    });
    say(&totals.line(began));
    totals
}

#[derive(Debug, Default)]
struct Totals {
    runs: u64,
    failed: u64,
    answered: u64,
    virtual_ms: u64,
    live_ms_max: u64,
    agree_ms_max: u64,
    counts: BTreeMap<&'static str, u64>,
}

impl Totals {
    fn add(&mut self, verdict: &Verdict) {
        self.runs += 1;
        self.failed += u64::from(!verdict.is_valid());
        self.answered += verdict.answered;
        self.virtual_ms += verdict.lasted_ms;
        self.live_ms_max = self.live_ms_max.max(verdict.live_ms.unwrap_or(0));
        self.agree_ms_max = self.agree_ms_max.max(verdict.agree_ms.unwrap_or(0));
        for (what, count) in &verdict.counts {
            *self.counts.entry(what).or_default() += count;
        }
    }

    fn line(&self, began: Instant) -> String {
        let counts = self
            .counts
            .iter()
            .map(|(what, count)| format!("{what} {count}"));
        let counts: Vec<String> = counts.collect();
        format!(
            "{} runs in {} s ({} s of virtual time), {} with violations; {} calls answered; \
             a majority served after {} ms at most, all replicas agreed after {} ms at most\n  \
             faults and their effects: {}",
            self.runs,
            began.elapsed().as_secs(),
            self.virtual_ms / 1_000,
            self.failed,
            self.answered,
            self.live_ms_max,
            self.agree_ms_max,
            counts.join(", "),
        )
    }
}

fn print_verdict(verdict: &Verdict, plant: Option<&str>, began: Instant) {
    let seed = verdict.seed;
    say(&format!(
        "seed {seed}, after {:.1} s: {} violations, with these faults: {}",
        began.elapsed().as_secs_f64(),
        verdict.violations.len(),
        verdict.faults()
    ));
    for violation in verdict.violations.iter().take(5) {
        say(&format!("  violated: {violation}"));
    }
    say(&verdict.reproduce(plant));
}

/// Prints a line. Ignores errors, because the reader may have closed the pipe.
fn say(line: &str) {
    let _ = writeln!(std::io::stdout().lock(), "{line}");
}
