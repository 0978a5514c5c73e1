//! The environment variables of a test. The user's settings are kept away from its processes.
//!
//! A shell can have the addresses and credentials of a real cluster. A client that inherits them
//! takes real locks. A node that inherits them connects to real peers, because variables override
//! its configuration file.

use std::env;
use std::ffi::OsStr;
use std::process::Command;

/// The prefixes of the variables of lockring, of OpenTelemetry, and of database clients.
const PREFIXES: &[&str] = &["LOCKRING_", "OTEL_", "PG", "MYSQL_", "REDISCLI_"];

/// Like [`Command::new`], but the process does not inherit the variables that can name a real
/// cluster, collector, database or proxy. It does get those that you set on the command.
pub fn isolated_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in env::vars_os() {
        if is_user_setting(&name.to_string_lossy()) {
            command.env_remove(name);
        }
    }
    // A proxy can also be set in a file, such as `~/.curlrc`.
    command.env("no_proxy", "*");
    command
}

fn is_user_setting(name: &str) -> bool {
    // A build with planted bugs does not start without this variable.
    if name == "LOCKRING_PLANT" {
        return false;
    }
    let is_proxy = name.to_ascii_lowercase().ends_with("_proxy");
    is_proxy || PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Selects the size of a test, such as its number of seeds: `short` for `cargo test`, and
/// `thorough` if the variable `THOROUGH` is set, as `tests/run` does.
pub fn short_or_thorough<T>(short: T, thorough: T) -> T {
    match env::var_os("THOROUGH") {
        None => short,
        Some(_) => thorough,
    }
}
