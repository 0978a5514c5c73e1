//! The command-line interface: one module per subcommand, plus the modules that they share.
//!
//! Results go to standard output, as text or with `--json` as JSON. Messages go to standard error.
//! [`exit`] maps errors to the exit codes that `lockring --help` lists.

mod acquire;
mod any;
mod backup;
mod bench;
mod r#break;
mod cache;
mod cert;
mod checkpoint;
mod cluster;
mod completions;
mod dev;
mod election;
mod environment;
mod event;
#[cfg(target_os = "linux")]
mod exec;
mod exit;
mod hint;
mod history;
mod kept;
mod locks;
mod mode;
mod options;
mod outcome;
mod print;
mod recover;
mod release;
mod restore;
mod revoke;
mod ring;
mod serve;
mod session;
mod suggestion;
mod top;
mod waiting;
mod watch;
mod why;
#[cfg(target_os = "linux")]
mod reaper;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::redis::{COMPILE_COMMAND, compile_for_parent};
use crate::{duration, timestamp};
use options::block_on;

const AFTER_HELP: &str = "\
To get started, run `lockring dev`, which starts a local cluster.
See `lockring COMMAND --help` for the options and examples of a command.

Exit codes:
  0  success
  1  failure; see the error message
  2  invalid arguments or configuration
  3  the lock is held or delayed, or --wait timed out
  4  rejected for another reason, such as an expired session or a stale fencing token
  5  cluster unavailable or too slow; the change may or may not have been made
  6  `election show` found no leader

`lockring exec` returns the exit code of the command that it runs.";

/// Distributed lock service with fencing tokens, replicated with Raft
#[derive(Debug, Parser)]
#[command(name = "lockring", version, after_help = AFTER_HELP, max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

// The help texts are the doc comments of the structs. A doc comment on a variant would override
// them.
#[derive(Debug, Subcommand)]
enum Command {
    Dev(dev::Dev),
    Serve(serve::Serve),
    Cache(Box<cache::Cache>),
    #[cfg(target_os = "linux")]
    #[command(flatten)]
    Processes(ProcessCommand),
    Acquire(acquire::Acquire),
    Release(release::Release),
    Checkpoint(checkpoint::Checkpoint),
    Session(session::Session),
    Election(election::Election),
    Locks(locks::Locks),
    Top(top::Top),
    Why(why::Why),
    Watch(watch::Watch),
    History(history::History),
    Revoke(revoke::Revoke),
    Break(r#break::Break),
    Cluster(cluster::Cluster),
    Cert(cert::Cert),
    Backup(backup::Backup),
    Restore(restore::Restore),
    Recover(recover::Recover),
    Ring(ring::Ring),
    Bench(bench::Bench),
    Completions(completions::Completions),
    /// Compile a Redis client's script on behalf of a node (internal)
    #[command(name = COMPILE_COMMAND, hide = true)]
    CompileScript,
}

/// Commands that supervise other processes. Only Linux has what they need for that.
#[cfg(target_os = "linux")]
#[derive(Debug, Subcommand)]
enum ProcessCommand {
    Exec(Box<exec::Exec>),
    Reaper(reaper::Reaper),
    #[command(hide = true)]
    ExecChild(exec::ExecChild),
    #[command(name = exec::SUPERVISOR_COMMAND, hide = true)]
    ExecSupervisor(exec::ExecSupervisor),
}

#[cfg(target_os = "linux")]
impl ProcessCommand {
    fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Exec(command) => command.run(),
            Self::Reaper(command) => block_on(command.run()),
            Self::ExecChild(command) => command.run(),
            Self::ExecSupervisor(command) => command.run(),
        }
    }
}

/// The subcommands, grouped by task in the order of `lockring --help`. clap has no built-in support
/// for grouping subcommands.
const GROUPS: &[(&str, &[&str])] = &[
    ("Run nodes", &["dev", "serve", "cache"]),
    (
        "Use locks",
        &[
            "exec",
            "acquire",
            "release",
            "checkpoint",
            "session",
            "election",
            "reaper",
        ],
    ),
    (
        "Inspect and revoke locks",
        &["locks", "top", "why", "watch", "history", "revoke", "break"],
    ),
    (
        "Operate a cluster",
        &[
            "cluster",
            "cert",
            "backup",
            "restore",
            "recover",
            "ring",
            "bench",
            "completions",
        ],
    ),
];

/// Parses the command line, runs the subcommand and returns its exit code.
pub fn main() -> ExitCode {
    // `this_program` starts processes through `/proc/self/exe`, so they would otherwise appear as
    // `exe` in `top`, `pgrep` and the OOM killer's log.
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::set_name(c"lockring");

    let command = command();
    if let Err(error) = environment::restart_unless_clean(&command) {
        let error = anyhow::Error::from(error).context("cannot clean the environment variables");
        return outcome::report(Err(error), None);
    }

    let parsed = command.try_get_matches().and_then(|matches| {
        let endpoints = hint::endpoints(&matches);
        Ok((Cli::from_arg_matches(&matches)?, endpoints))
    });
    let (cli, endpoints) = match parsed {
        Ok(parsed) => parsed,
        Err(error) => {
            // `exec` passes through the exit code of its command, so it reports its own errors with
            // codes that commands rarely use, instead of clap's code 2.
            #[cfg(target_os = "linux")]
            if error.use_stderr() && std::env::args_os().nth(1).is_some_and(|arg| arg == "exec") {
                let _ = error.print();
                return ExitCode::from(exec::USAGE);
            }
            error.exit()
        }
    };

    let result = match cli.command {
        Command::Dev(command) => command.run(),
        Command::Serve(command) => command.run(),
        Command::Cache(command) => command.run(),
        #[cfg(target_os = "linux")]
        Command::Processes(command) => command.run(),
        Command::Acquire(command) => block_on(command.run()),
        Command::Release(command) => block_on(command.run()),
        Command::Checkpoint(command) => block_on(command.run()),
        Command::Session(command) => block_on(command.run()),
        Command::Election(command) => block_on(command.run()),
        Command::Locks(command) => block_on(command.run()),
        Command::Top(command) => block_on(command.run()),
        Command::Why(command) => block_on(command.run()),
        Command::Watch(command) => block_on(command.run()),
        Command::History(command) => block_on(command.run()),
        Command::Revoke(command) => block_on(command.run()),
        Command::Break(command) => block_on(command.run()),
        Command::Cluster(command) => block_on(command.run()),
        Command::Cert(command) => command.run(),
        Command::Backup(command) => block_on(command.run()),
        Command::Restore(command) => command.run(),
        Command::Recover(command) => command.run(),
        Command::Ring(command) => block_on(command.run()),
        Command::Bench(command) => command.run(),
        Command::Completions(command) => command.run(),
        Command::CompileScript => compile_for_parent().map_err(Into::into),
    };
    outcome::report(result, endpoints.as_ref())
}

/// Returns the clap definition of the whole command line, with the subcommands grouped in its help.
/// `docs/reference/command-line.md` is generated from this definition.
#[must_use]
pub fn command() -> clap::Command {
    let command = Cli::command();
    let styles = command.get_styles();
    let header = *styles.get_header();
    let literal = *styles.get_literal();

    let mut groups = String::new();
    for (title, names) in GROUPS {
        groups.push_str(&format!("{header}{title}:{header:#}\n"));
        for name in *names {
            let Some(subcommand) = command.find_subcommand(name) else {
                continue; // not on this system
            };
            let about = subcommand
                .get_about()
                .map(ToString::to_string)
                .unwrap_or_default();
            groups.push_str(&format!("  {literal}{name:<11}{literal:#}  {about}\n"));
        }
        groups.push('\n');
    }

    command.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n\
         {groups}{header}Options:{header:#}\n{{options}}{{after-help}}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_line_is_well_formed() {
        command().debug_assert();
    }

    #[test]
    fn help_lists_each_subcommand_once() {
        let command = command();
        let mut visible: Vec<_> = command
            .get_subcommands()
            .filter(|c| !c.is_hide_set())
            .map(clap::Command::get_name)
            .collect();
        let mut listed: Vec<_> = GROUPS.iter().flat_map(|(_, names)| *names).collect();
        visible.sort_unstable();
        listed.sort_unstable();
        assert!(visible.iter().eq(listed), "{visible:?}");
    }

    #[test]
    fn each_subcommand_has_a_summary_and_an_example() {
        for command in command().get_subcommands().filter(|c| !c.is_hide_set()) {
            let name = command.get_name();
            assert!(command.get_about().is_some(), "{name} has no summary");
            let after = command
                .get_after_help()
                .map(ToString::to_string)
                .unwrap_or_default();
            assert!(after.contains("Example"), "{name} has no example");
            assert!(after.contains(&format!("\n  lockring {name}")), "{after}");
        }
    }
}
