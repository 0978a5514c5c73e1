//! A Python program that shares no code with the exporter can read the export of a run.

use std::fs;

use jepsen_lite::isolated_command;

use crate::support::program::{exits_with, lockring, run_until, tool};

#[test]
fn export_has_the_calls_of_the_history() {
    let dir = tempfile::tempdir().unwrap();
    let run = |slowness| {
        let mut run = tool();
        run.args(["run", "--seed", "5", "--workload", "lock,fenced-set"]);
        run.args(["--nemesis", "kill,partition", "--time"]);
        run.arg(format!("{}s", 12 * slowness));
        run.arg("--binary").arg(lockring());
        run.arg("--out").arg(dir.path());
        run
    };
    let output = run_until(run, |output| output.status.success());
    exits_with(&output, 0, "no violation found in");

    let history = dir.path().join("history.jsonl");
    let export = dir.path().join("porcupine.json");
    let exported = tool().arg("export").arg(&history).output().unwrap();
    fs::write(&export, &exported.stdout).unwrap();
    let mut read = isolated_command("python3");
    read.arg("tests/level2/read_export.py")
        .args([export, history]);
    exits_with(&read.output().expect("run tests/setup"), 0, "");
}
