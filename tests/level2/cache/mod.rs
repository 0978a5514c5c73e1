//! The cache tier with the clients and the server of Redis.

mod clients;
mod like_redis;
mod tls;

use std::path::{Path, PathBuf};
use std::process::Stdio;

use jepsen_lite::isolated_command;
use tokio::process::Command;

/// The path of a client that `tests/setup` has installed.
fn installed(what: &str) -> PathBuf {
    let at = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("target/tools")
        .join(what);
    assert!(
        at.exists(),
        "{} is not installed: run tests/setup",
        at.display()
    );
    at
}

/// Runs a program to its end. Returns its standard output.
async fn run(program: &Path, arguments: &[&str]) -> String {
    let mut command = Command::from(isolated_command(program));
    command
        .args(arguments)
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .kill_on_drop(true);
    let output = command.stdin(Stdio::null()).output().await;
    let output =
        output.unwrap_or_else(|error| panic!("{}: {error}: run tests/setup", program.display()));
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(
        output.status.success(),
        "{}:\n{stdout}\n{stderr}",
        program.display()
    );
    stdout
}
