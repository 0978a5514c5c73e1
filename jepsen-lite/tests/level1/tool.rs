//! Tests of the command-line tool: short runs and exit codes.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use jepsen_lite::history::{Event, History};
use jepsen_lite::{isolated_command, short_or_thorough};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::support::program::{exits_with, lockring, printed, run_until, tool};

/// Returns the command for a run with the given TTL. On a slow host, `slowness` scales up the
/// duration of the run and the TTL.
fn run(out: &Path, args: &str, ttl_ms: u64, slowness: u64) -> Command {
    let mut run = tool();
    run.args(["run", "--seed", "5", "--out"]).arg(out);
    let seconds = short_or_thorough(10, 20) * slowness;
    run.args(["--time", &format!("{seconds}s")]);
    run.args(["--ttl", &format!("{}ms", ttl_ms * slowness.min(3))]);
    run.arg("--binary").arg(lockring()).args(args.split(' '));
    run
}

/// When holders are paused and nodes are killed, fencing tokens prevent lost updates, whereas a
/// store that does not check them loses some updates.
#[test]
fn a_short_run_finds_no_violation_and_shows_why_fences_exist() {
    let dir = tempfile::tempdir().unwrap();
    let args = "--workload lock,fenced-set,unfenced-set --nemesis holder,kill,partition";
    let run = |slowness| run(dir.path(), args, 1_000, slowness);
    let output = run_until(run, |output| output.status.success());
    exits_with(&output, 0, "no violation found in");

    let report = fs::read_to_string(dir.path().join("report.html")).unwrap();
    for part in [
        "<h1>No violation found</h1>",
        "--nemesis holder,kill,partition",
        "Calls per second",
        "class=lease x=",
        "</svg>lease</span>",
        "<td>mutual-exclusion<td class=valid>ok",
    ] {
        assert!(report.contains(part), "{part}");
    }
    let is_external = report.contains("src=") || report.contains("href=");
    assert!(!is_external, "the report has external resources");

    // Check the history again from its file.
    let history = dir.path().join("history.jsonl");
    let again = dir.path().join("again.html");
    let mut check = tool();
    check.arg("check").arg(&history).arg("--report").arg(&again);
    exits_with(&check.output().unwrap(), 0, "linearizability");
    assert!(fs::read_to_string(again).unwrap() == report);
}

/// Runs the remaining workloads, and pauses lock holders and cache nodes for longer than their TTL.
#[test]
fn shared_locks_streams_rings_and_caches_have_no_violations() {
    let dir = tempfile::tempdir().unwrap();
    let args =
        "--workload modes,pool,watch,ring,cache,queue,retry,lease,redis --nemesis holder,kill";
    let has_checked_all = |output: &Output| {
        let mut rules = [
            "single-ownership",
            "no-stale-reads",
            "event-delivery",
            "no-lost-increments",
            "one-of-list",
        ]
        .iter();
        let has_checked = |rule| printed(output).contains(&format!("ok      {rule}"));
        output.status.success() && rules.all(has_checked)
    };
    let run = |slowness| run(dir.path(), args, 1_500, slowness);
    let output = run_until(run, has_checked_all);
    exits_with(&output, 0, "no violation found in");
    assert!(has_checked_all(&output), "{}", printed(&output));
}

#[test]
fn check_exits_with_1_for_violations_2_for_empty_and_3_for_invalid_histories() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("history.jsonl");
    History::default().write(&path).unwrap();
    let empty = tool().arg("check").arg(&path).output().unwrap();
    exits_with(&empty, 2, "mutual-exclusion");
    let grant = |lock: &str, revision: u64| {
        let value = json!({"event": "granted", "revision": revision, "fence": 7});
        Event::logged(revision, lock, value)
    };
    // Two locks are granted with the same fencing token.
    let events = vec![grant("a", 1), grant("b", 2)];
    History::new(events).write(&path).unwrap();
    let broken = tool().arg("check").arg(&path).output().unwrap();
    exits_with(&broken, 1, "BROKEN  mutual-exclusion");
    let expected = "Expected: fencing tokens and revisions increase.";
    exits_with(&broken, 1, expected);
    fs::write(&path, "{\"t\": 1, \"type\": \"okay\"}\n").unwrap();
    let unreadable = tool().arg("check").arg(&path).output().unwrap();
    exits_with(&unreadable, 3, "history.jsonl:1 is not a valid event");
}

/// If an added node does not start, for example because its port is in use, the tool removes the
/// node. Otherwise, the tool would wait for that node to become ready, and then report that the
/// cluster did not recover.
#[test]
fn an_added_node_that_does_not_start_makes_a_run_inconclusive() {
    let dir = tempfile::tempdir().unwrap();
    let node = dir.path().join("node");
    let script = format!(
        "#!/bin/sh\ncase \"$*\" in *node-4.toml) echo 'port in use' >&2; exit 1 ;; esac\n\
         exec '{}' \"$@\"\n",
        lockring().display()
    );
    fs::write(&node, script).unwrap();
    fs::set_permissions(&node, Permissions::from_mode(0o755)).unwrap();
    let run = |slowness| {
        let mut run = tool();
        run.args(["run", "--seed", "5", "--workload", "lock"]);
        run.args(["--time", &format!("{}s", 3 * slowness)]);
        run.args(["--nemesis", "member", "--binary"]).arg(&node);
        run.arg("--out").arg(dir.path().join("out"));
        run
    };
    let output = run_until(run, |output| {
        !printed(output).contains("before the first attempt")
    });
    exits_with(&output, 2, "member had no effect: the new node exited");
}

#[test]
fn failures_of_the_tool_exit_with_3() {
    let dir = tempfile::tempdir().unwrap();
    let mut missing = tool();
    let missing = missing.args(["run", "--binary", "/no/such/lockring", "--out"]);
    let missing = missing.arg(dir.path()).output().unwrap();
    exits_with(&missing, 3, "binary not found: /no/such/lockring");

    // With a file size limit of 0 and SIGXFSZ ignored, all writes fail, as on a full disk. The tool
    // detects this before it starts the nodes.
    let line = "trap '' XFSZ; ulimit -f 0; exec \"$0\" run --binary \"$1\" --out \"$2\"";
    let mut full = isolated_command("sh");
    full.args(["-c", line, env!("CARGO_BIN_EXE_jepsen-lite")]);
    let full = full.arg(lockring()).arg(dir.path().join("full")).output();
    exits_with(&full.unwrap(), 3, "cannot write to");

    let usage = ["run", "--workload", "chess"];
    exits_with(
        &tool().args(usage).output().unwrap(),
        3,
        "unknown workload `chess`",
    );
    exits_with(&tool().arg("judge").output().unwrap(), 3, "judge");
    exits_with(&tool().arg("--help").output().unwrap(), 0, "plant");
}

/// Starts a ten-minute run, and waits until two worker processes exist. Returns the tool's process
/// and the process ID of a worker.
fn start_run(out: &Path) -> (Child, Pid) {
    let mut run = tool();
    run.args(["run", "--workload", "cache", "--time", "10m"]);
    run.args(["--seed", "5", "--out"]).arg(out);
    run.arg("--binary").arg(lockring()).stderr(Stdio::piped());
    let mut run = run.spawn().unwrap();
    let parent = format!("PPid:\t{}\n", run.id());
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let processes = fs::read_dir("/proc").unwrap().flatten();
        let mut workers = processes.map(|process| process.path()).filter(|process| {
            let read = |file: &str| fs::read_to_string(process.join(file)).unwrap_or_default();
            read("status").contains(&parent) && read("cmdline").contains("\0worker\0")
        });
        if let (Some(worker), Some(_)) = (workers.next(), workers.next()) {
            let pid = worker.file_name().unwrap().to_str().unwrap().parse();
            return (run, Pid::from_raw(pid.unwrap()).unwrap());
        }
        assert!(run.try_wait().unwrap().is_none() && Instant::now() < deadline);
        thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn logs_of_the_nodes_are_kept_if_a_worker_crashes() {
    let dir = tempfile::tempdir().unwrap();
    let (run, worker) = start_run(dir.path());
    kill_process(worker, Signal::KILL).unwrap();
    exits_with(&run.wait_with_output().unwrap(), 3, "exited unexpectedly");
    let log = fs::read_to_string(dir.path().join("node-1.log")).unwrap();
    assert!(log.contains("INFO"), "{log}");
}

#[test]
fn all_processes_end_with_the_tool() {
    let interrupted = "jepsen-lite: interrupted\n";
    for (signal, expected) in [(Signal::INT, interrupted), (Signal::KILL, "")] {
        let dir = tempfile::tempdir().unwrap();
        let (run, _) = start_run(dir.path());
        kill_process(Pid::from_child(&run), signal).unwrap();
        // All of the tool's processes share one stderr pipe, which closes when the last of them
        // exits.
        let (sender, output) = mpsc::channel();
        thread::spawn(move || sender.send(run.wait_with_output()));
        let output = output.recv_timeout(Duration::from_secs(60));
        let output = output.expect("all processes end").unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stderr), expected);
    }
}
