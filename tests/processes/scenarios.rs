//! The same scenarios for all clients, see `README.md` and `rings.md` in `tests/scenarios`.

use std::path::Path;
use std::process::Command;

#[test]
fn all_clients_pass_all_scenarios() {
    run("run.py", &[]);
}

#[test]
fn ring_members_pass_the_quick_scenarios() {
    run("rings.py", &["--part", "quick"]);
}

#[test]
fn all_clients_pass_the_slow_scenarios_for_rings() {
    run("rings.py", &["--part", "slow"]);
}

fn run(script: &str, arguments: &[&str]) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scenarios");
    let status = Command::new(folder.join(script))
        .args(arguments)
        .env("LOCKRING", env!("CARGO_BIN_EXE_lockring"))
        .status()
        .unwrap();
    assert!(status.success());
}
