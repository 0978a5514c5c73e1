//! Keeps the user's settings away from the processes of a test.
//!
//! A shell can have the addresses and credentials of a real cluster. A client that inherits them
//! takes real locks. A node that inherits them connects to real peers, because variables override
//! its configuration file.

use std::env;
use std::ffi::OsStr;
use std::process::Command;

/// Like [`Command::new`], but the process does not inherit the variables of lockring, of
/// OpenTelemetry, or of HTTP proxies. It does get those that you set on the command.
pub fn isolated_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in env::vars_os() {
        if is_user_setting(&name.to_string_lossy()) {
            command.env_remove(name);
        }
    }
    command
}

fn is_user_setting(name: &str) -> bool {
    // A build with planted bugs does not start without this variable.
    if name == "LOCKRING_PLANT" {
        return false;
    }
    let is_proxy = name.to_ascii_lowercase().ends_with("_proxy");
    is_proxy || name.starts_with("LOCKRING_") || name.starts_with("OTEL_")
}
