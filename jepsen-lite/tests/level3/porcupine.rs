//! Porcupine, with the model in `porcupine/`, agrees with a real run, and not with a forged one.

use std::fs::{self, File};
use std::path::Path;
use std::process::Output;

use jepsen_lite::history::{Event, History};
use jepsen_lite::isolated_command;

use crate::support::program::{exits_with, lockring, run_until, tool};

fn porcupine(dir: &Path, events: Vec<Event>) -> Output {
    let history = dir.join("checked.jsonl");
    History::new(events).write(&history).unwrap();
    let export = dir.join("export.json");
    let exported = tool().arg("export").arg(&history).output().unwrap();
    fs::write(&export, exported.stdout).unwrap();

    let mut go = isolated_command("go");
    go.args(["run", "-C", "porcupine", "."]);
    go.stdin(File::open(export).unwrap()).output().unwrap()
}

#[test]
fn porcupine_accepts_a_run_and_rejects_forged_ones() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let run = |slowness| {
        let mut run = tool();
        run.args(["run", "--workload", "lock,lease,retry,fenced-set"]);
        run.args(["--nemesis", "kill,partition,holder"]);
        run.args(["--time", &format!("{}s", 20 * slowness)]);
        run.arg("--binary").arg(lockring()).arg("--out").arg(dir);
        run
    };
    let output = run_until(run, |output| output.status.success());
    exits_with(&output, 0, "no violation found");
    let history = History::read(&dir.join("history.jsonl")).unwrap();
    let real = || history.events().to_vec();
    exits_with(&porcupine(dir, real()), 0, "linearizable: lock/0");

    let mut with_old_fence = real();
    let is_grant = |it: &&mut Event| it.f == "acquire" && it.fence.is_some();
    with_old_fence.iter_mut().rfind(is_grant).unwrap().fence = Some(1);
    exits_with(&porcupine(dir, with_old_fence), 1, "NOT linearizable");

    // Without the releases, locks are granted while the sessions of their holders are alive.
    let mut with_two_holders = real();
    with_two_holders.retain(|it| it.f != "release" && it.f != "holders");
    exits_with(&porcupine(dir, with_two_holders), 1, "NOT linearizable");
}

#[test]
fn model_passes_its_own_tests() {
    let mut go = isolated_command("go");
    go.args(["test", "-C", "porcupine", "."]);
    exits_with(&go.output().unwrap(), 0, "ok");
}
