//! Removes byte order marks and stray whitespace from the settings in the environment, as an
//! environment file with Windows line endings leaves them.
//!
//! clap and the OpenTelemetry SDK read the environment themselves, and a process cannot change its
//! own environment without `unsafe`. If a value needs cleaning, the process therefore executes
//! itself again with the cleaned value.

use std::env;
use std::ffi::OsStr;
use std::io;
use std::os::unix::process::CommandExt;

use clap::Command;
use lockring_client::text;

use crate::program::this_program;

/// Returns only if all variables that `command` reads are clean, or with an error.
pub(super) fn restart_unless_clean(command: &Command) -> io::Result<()> {
    // Under `exec`, the variables of OpenTelemetry belong to the user's program.
    let is_node = env::args_os().nth(1).is_some_and(|word| word == "serve");
    let is_for_traces = |name: &OsStr| is_node && name.as_encoded_bytes().starts_with(b"OTEL_");
    let changes: Vec<_> = env::vars_os()
        .filter(|(name, _)| is_for_traces(name) || reads(command, name))
        // `exec` sets this to the name of its lock, in which whitespace is significant.
        .filter(|(name, _)| name != "LOCKRING_LOCK")
        .filter_map(|(name, value)| {
            let cleaned = text::clean_os(value.clone());
            (cleaned != value).then_some((name, cleaned))
        })
        .collect();
    if changes.is_empty() {
        return Ok(());
    }
    let arguments = env::args_os().skip(1);
    Err(this_program().args(arguments).envs(changes).exec())
}

/// Whether the variable sets an option of the command, or of one of its subcommands.
fn reads(command: &Command, variable: &OsStr) -> bool {
    command
        .get_arguments()
        .any(|option| option.get_env() == Some(variable))
        || command.get_subcommands().any(|sub| reads(sub, variable))
}
