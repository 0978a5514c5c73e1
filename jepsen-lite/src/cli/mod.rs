//! The command line. CI relies on the exit codes, which `EXIT_CODES` describes.

mod host;
mod infrastructure;
mod isolation;
mod plant;
mod run;

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{anyhow, bail};
use clap::{Parser, Subcommand, ValueEnum};
use indicatif::{ProgressBar, ProgressStyle};
use tokio::signal::unix::{SignalKind, signal};

use crate::checker::{Property, Verdict};
use crate::client;
use crate::history::{History, porcupine};
use crate::nemesis::Fault;
use crate::report::{self, Results, describe};
use crate::run::worst_verdict;

/// The exit code for a failure of jepsen-lite itself, as opposed to a verdict about the cluster.
const EXIT_TOOL_ERROR: u8 = 3;
/// The exit code if a rule was violated.
const EXIT_VIOLATION: u8 = 1;
/// The exit code if the run was inconclusive.
const EXIT_INCONCLUSIVE: u8 = 2;
/// The maximum number of steps of a counterexample that are printed to the terminal.
const PRINTED_STEPS_MAX: usize = 6;

/// The progress spinner, which is shown on the last line of standard error if that is a terminal.
static PROGRESS: LazyLock<ProgressBar> = LazyLock::new(|| {
    let style = ProgressStyle::with_template("{spinner} {elapsed} {msg}").expect("it is valid");
    ProgressBar::new_spinner().with_style(style)
});

const EXIT_CODES: &str = "\
Exit codes:
  0  no violation found
  1  a rule was violated; for `plant`, a run had an unexpected result
  2  inconclusive, for example because the run had too few operations or faults
  3  the tool itself failed, or the arguments are invalid";

/// Test a lockring cluster with fault injection and check the recorded histories
#[derive(Parser)]
#[command(name = "jepsen-lite", version, after_help = EXIT_CODES)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run workloads against a cluster while injecting faults, and check the results
    Run(run::Args),
    /// Check a previously recorded history
    Check {
        /// Also write an HTML report to this file
        #[arg(long, value_name = "FILE")]
        report: Option<PathBuf>,
        /// History file (JSON lines)
        history: PathBuf,
    },
    /// Export a history as JSON for the Porcupine linearizability checker
    Export {
        /// Export only this workload
        #[arg(long)]
        workload: Option<String>,
        /// History file (JSON lines)
        history: PathBuf,
    },
    /// Verify that the rules detect deliberately planted bugs (mutation testing)
    Plant(plant::Args),
    /// Test whether your own application loses data under faults (experimental)
    Host(host::Args),
    /// Measure how a hostile client affects another client
    Isolation(isolation::Args),
    /// Run some of the clients of a workload (internal)
    #[command(hide = true)]
    Worker {
        /// Settings of the worker as JSON
        spec: String,
    },
}

/// Runs the command line and returns the exit code.
pub fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            // clap returns `--help` and `--version` as errors, but they are not failures. If
            // printing fails, there is nowhere to report that.
            let _ = error.print();
            return ExitCode::from(if error.use_stderr() {
                EXIT_TOOL_ERROR
            } else {
                0
            });
        }
    };

    let result = run(cli.command);
    PROGRESS.finish_and_clear();
    match result {
        Ok(Verdict::Valid) => ExitCode::SUCCESS,
        Ok(Verdict::Invalid) => ExitCode::from(EXIT_VIOLATION),
        Ok(Verdict::Unchecked | Verdict::Unknown) => ExitCode::from(EXIT_INCONCLUSIVE),
        Err(error) => {
            print_error(&format!("jepsen-lite: {error:#}"));
            ExitCode::from(EXIT_TOOL_ERROR)
        }
    }
}

fn run(command: Command) -> anyhow::Result<Verdict> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;

    match command {
        Command::Run(args) => runtime.block_on(until_interrupted(run::run(args))),
        Command::Plant(args) => runtime.block_on(until_interrupted(plant::run(args))),
        Command::Host(args) => runtime.block_on(host::run(args)),
        Command::Isolation(args) => runtime.block_on(until_interrupted(isolation::run(args))),
        Command::Check { report, history } => {
            let history = History::read(&history)?;
            let results = Results::from_history(&history);
            run::print_results(&results);
            if let Some(path) = report {
                report::write(&path, &history, &results)?;
                print_line(&format!("report: {}", path.display()));
            }
            Ok(worst_verdict(&results.properties))
        }
        Command::Export { workload, history } => {
            let history = History::read(&history)?;
            let part = workload.map(|workload| history.for_workload(&workload));
            print_line(&porcupine::export(part.as_ref().unwrap_or(&history)));
            Ok(Verdict::Valid)
        }
        Command::Worker { spec } => {
            runtime.block_on(client::work(serde_json::from_str(&spec)?));
            // Do not wait for the thread that still reads the standard input.
            runtime.shutdown_background();
            Ok(Verdict::Valid)
        }
    }
}

/// Runs a command until it completes or the process is interrupted. Dropping the command's future
/// kills the processes that it started, even if a fault has paused them.
async fn until_interrupted(
    command: impl Future<Output = anyhow::Result<Verdict>>,
) -> anyhow::Result<Verdict> {
    tokio::select! {
        biased;
        reason = interrupted() => bail!(reason?),
        result = command => result,
    }
}

/// Waits for SIGINT or SIGTERM, or until the terminal is closed.
async fn interrupted() -> std::io::Result<&'static str> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    // Handle SIGHUP only if there is a terminal. Installing a handler would override `nohup`, which
    // makes the process ignore that signal. Without a terminal, `hang_up` is only a placeholder
    // that also listens for SIGTERM.
    let has_terminal = std::io::IsTerminal::is_terminal(&std::io::stdout());
    let mut hang_up = signal(if has_terminal {
        SignalKind::hangup()
    } else {
        SignalKind::terminate()
    })?;
    tokio::select! {
        _ = interrupt.recv() => Ok("interrupted"),
        _ = hang_up.recv() => Ok("terminated"),
        _ = terminate.recv() => Ok("terminated"),
    }
}

/// Prints a line to standard output. Unlike `println!`, this function does not panic if the pipe is
/// closed, so the run can still clean up.
fn print_line(text: &str) {
    let _ = PROGRESS.suspend(|| writeln!(std::io::stdout(), "{text}"));
}

/// Shows `message` next to the progress spinner, and restarts the spinner's timer.
fn show_progress(message: String) {
    PROGRESS.reset_elapsed();
    PROGRESS.set_message(message);
    PROGRESS.enable_steady_tick(Duration::from_millis(200));
}

/// Prints a line to standard error. Like [`print_line`], ignores a closed pipe.
fn print_error(text: &str) {
    // Write the line in a single call, so that it is not interleaved with the output of other
    // processes.
    let line = format!("{text}\n");
    let _ = PROGRESS.suspend(|| std::io::stderr().write_all(line.as_bytes()));
}

fn print_faults(faults: &[Fault]) {
    for fault in faults {
        let kind = &fault.kind;
        let seconds = fault.from / 1_000_000_000;
        print_line(&match &fault.outcome {
            Ok(description) => format!("{seconds:>4} s {kind}: {description}"),
            Err(reason) => format!("{seconds:>4} s {kind} had no effect: {reason}"),
        });
    }
}

/// Prints each property with its verdict, and the counterexample if it is violated.
fn print_properties(properties: &[Property]) {
    for property in properties {
        let label = match property.verdict {
            Verdict::Valid => "ok     ",
            Verdict::Invalid => "BROKEN ",
            Verdict::Unknown => "unknown",
            Verdict::Unchecked => "-      ",
        };
        let name = &property.name;
        let checked = property.checked;
        let details = &property.details;
        print_line(&format!("{label} {name} ({checked} checked) {details}"));
        if property.verdict == Verdict::Invalid {
            for sentence in describe::events(&property.counterexample)
                .iter()
                .take(PRINTED_STEPS_MAX)
            {
                print_line(&format!("          {sentence}"));
            }
            print_line(&format!("          Expected: {}.", property.promise));
        }
    }
}

/// Builds the help text for an option that is parsed by [`parse_selection`].
fn selection_help<T: ValueEnum>(what: &str) -> String {
    let mut help = format!("{what}: `all`, `none`, or a comma-separated list of:");
    for value in T::value_variants().iter().filter_map(T::to_possible_value) {
        let about = value.get_help().map(ToString::to_string);
        help += &format!("\n{:<17} {}", value.get_name(), about.unwrap_or_default());
    }
    help
}

/// Parses the names of workloads, nemeses or attacks.
fn parse_selection<T: ValueEnum>(what: &str, names: &[String]) -> anyhow::Result<Vec<T>> {
    if names.iter().any(|name| name == "all") {
        return Ok(T::value_variants().to_vec());
    }
    let names = names.iter().filter(|name| *name != "none");
    let parse =
        |name: &String| T::from_str(name, false).map_err(|_| anyhow!("unknown {what} `{name}`"));
    names.map(parse).collect()
}

/// Parses a duration such as `500ms`, `30s`, `5m` or `1h`.
fn duration(text: &str) -> Result<Duration, String> {
    text.parse::<jiff::SignedDuration>()
        .and_then(Duration::try_from)
        .map_err(|_| "expected a duration with units, such as 500ms, 30s, 1m30s or 1h".into())
}

/// Returns the default path of the lockring binary. It is in the same directory as this executable,
/// where Cargo puts both binaries.
fn default_binary() -> PathBuf {
    std::env::current_exe()
        .ok()
        .and_then(|path| Some(path.parent()?.join("lockring")))
        .unwrap_or_else(|| PathBuf::from("lockring"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::Workload;

    #[test]
    fn command_line_is_well_formed() {
        <Cli as clap::CommandFactory>::command().debug_assert();
    }

    #[test]
    fn workloads_are_selected_by_their_names() {
        let select = |name: &str| parse_selection::<Workload>("workload", &[name.to_owned()]);
        assert_eq!(select("all").unwrap(), Workload::value_variants());
        assert_eq!(select("ring").unwrap(), [Workload::Ring]);
        assert_eq!(select("none").unwrap(), []);
        assert!(select("chess").is_err());
    }

    #[test]
    fn durations_need_a_unit() {
        assert_eq!(duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(duration("1m30s"), Ok(Duration::from_secs(90)));
        for invalid in ["", "5", "s", "5d", "-1s", "99999999999999999h"] {
            assert!(duration(invalid).is_err(), "{invalid}");
        }
    }
}
