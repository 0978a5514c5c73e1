//! `lockring exec --once-per`: a job runs once per period, on whichever host starts it first.

use std::fs;
use std::net::TcpListener;
use std::process::Output;
use std::time::Duration;

use jepsen_lite::link::{Conditions, Flow, Proxy};
use jepsen_lite::{Cluster, wait_for};

use super::commands::run;
use crate::support::calls::Caller;
use crate::support::{lockring_command, one_node, three_nodes};

const TIMEOUT: Duration = Duration::from_secs(60);

fn exec(cluster: &Cluster, arguments: &[&str], script: &str) -> Output {
    lockring_command()
        .args(["exec", "job", "--endpoints", &cluster.endpoints().join(",")])
        .args(arguments)
        .args(["--", "sh", "-c", script])
        .output()
        .unwrap()
}

fn link_to(cluster: &Cluster, latency: Duration) -> Proxy {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let node = cluster.endpoints()[0].replace("http://", "");
    Proxy::open(listener, node.parse().unwrap(), latency).unwrap()
}

#[tokio::test]
async fn job_runs_once_per_period_and_is_repeated_after_a_failure() {
    let mut cluster = three_nodes().await;
    let runs = cluster.dir().join("runs");
    let script = |code: u8| format!("echo run >> {}; exit {code}", runs.display());
    let count = || fs::read_to_string(&runs).unwrap().lines().count();
    let period = ["--once-per", "2h"];

    assert_eq!(exec(&cluster, &period, &script(7)).status.code(), Some(7));
    assert_eq!(exec(&cluster, &period, &script(0)).status.code(), Some(0));
    assert_eq!(count(), 2);
    // Simulate another host that starts the job later, after a leader change.
    cluster.kill(cluster.leader().await.unwrap()).unwrap();
    let late = exec(&cluster, &period, &script(0));
    assert_eq!(late.status.code(), Some(0));
    let message = String::from_utf8(late.stderr).unwrap();
    assert!(message.contains("too early to run job again"), "{message}");
    assert_eq!(count(), 2);

    let lock = Caller::of(&cluster).lock("job").await;
    let delayed_ms = lock["delayed_for_ms"].as_u64().unwrap();
    assert!(
        (3_600_000..=7_200_000 - 59_000).contains(&delayed_ms),
        "{lock}"
    );
}

/// Regression test: the job ran, and `exec` exited with code 0 without starting a period.
#[tokio::test]
async fn invalid_options_are_rejected_before_the_job_runs() {
    let cluster = one_node().await;
    for options in [
        ["--once-per", "0"],
        ["--once-per", "999us"],
        ["--once-per", "367d"],
        ["--ttl", "3650d"],
        ["--lock-delay", "2m"],
        ["--max-hold", "3650d"],
        ["--permits", "5/4"],
        ["--owner", &"x".repeat(129)],
        ["--value", &"x".repeat(1025)],
    ] {
        let output = exec(&cluster, &options, "echo ran");
        let result = (output.status.code(), &output.stdout[..]);
        assert_eq!(result, (Some(120), &b""[..]), "{options:?}");
    }
    let longest = exec(&cluster, &["--once-per", "366d"], "true");
    assert!(
        longest.status.success() && longest.stderr.is_empty(),
        "{longest:?}"
    );
}

/// Returns how much of a one-hour period has elapsed, in milliseconds.
async fn passed_ms(cluster: &Cluster) -> u64 {
    let lock = Caller::of(cluster).lock("job").await;
    3_600_000 - lock["delayed_for_ms"].as_u64().unwrap()
}

#[tokio::test]
async fn next_period_begins_with_the_start_of_the_last_run() {
    let cluster = one_node().await;
    let slow = exec(&cluster, &["--once-per", "1h"], "sleep 5");
    assert!(slow.status.success());
    let passed_ms = passed_ms(&cluster).await;
    assert!(passed_ms >= 4_000, "{passed_ms}");
}

#[tokio::test]
async fn exec_can_wait_for_the_next_period() {
    let cluster = one_node().await;
    let period = ["--once-per", "3s", "--wait", "1m"];
    assert!(exec(&cluster, &period, "true").status.success());
    assert_eq!(exec(&cluster, &period, "exit 7").status.code(), Some(7));
}

/// Regression test: the time since the last log entry was lost in a leader change, so a job that
/// had to run every minute was skipped after a rolling restart.
#[tokio::test]
async fn job_runs_on_time_if_the_leader_changes_after_a_quiet_time() {
    let cluster = three_nodes().await;
    let first = exec(&cluster, &["--once-per", "1h"], "true");
    assert!(first.status.success());
    tokio::time::sleep(Duration::from_secs(5)).await;
    let (moved, _) = run(&cluster, "cluster transfer").await;
    let passed_ms = passed_ms(&cluster).await;
    assert!(passed_ms >= 4_000, "{passed_ms} after {moved}");
}

#[tokio::test]
async fn exec_does_not_wait_for_the_next_period_without_the_wait_option() {
    let cluster = one_node().await;
    let period = ["--once-per", "1h"];
    assert!(exec(&cluster, &period, "true").status.success());
    // The job has run in this period, so `exec` succeeds and does not run the command.
    assert_eq!(exec(&cluster, &period, "exit 7").status.code(), Some(0));
    // Without `--once-per`, `exec` fails because the lock is still delayed.
    assert_eq!(exec(&cluster, &[], "exit 7").status.code(), Some(121));
}

#[tokio::test]
async fn commands_say_how_long_the_lock_stays_delayed() {
    let cluster = one_node().await;
    let first = exec(&cluster, &["--once-per", "20h"], "true");
    assert!(first.status.success());
    let refused = exec(&cluster, &[], "true");
    let message = String::from_utf8(refused.stderr).unwrap();
    assert!(message.contains("`job` is delayed for 19h5"), "{message}");
    let (shown, _) = run(&cluster, "locks show job").await;
    assert!(shown.starts_with("job is delayed for 19h5"), "{shown}");
}

#[tokio::test]
async fn lock_of_a_periodic_job_is_free_within_a_minute_after_a_break() {
    let cluster = one_node().await;
    let first = exec(&cluster, &["--once-per", "20h"], "true");
    assert!(first.status.success());
    let (output, code) = run(&cluster, "break job --reason again").await;
    assert!(
        output.starts_with("job was not held; it stays delayed for"),
        "{output}"
    );
    assert_eq!(code, 0);
    let lock = Caller::of(&cluster).lock("job").await;
    let delayed_ms = lock["delayed_for_ms"].as_u64().unwrap();
    assert!(delayed_ms <= 60_000, "{lock}");
}

/// Regression test: `exec` exited with code 0 if only the release showed that the lock was lost.
#[tokio::test]
async fn run_fails_if_its_release_reveals_a_loss() {
    let cluster = one_node().await;
    let lockring = env!("CARGO_BIN_EXE_lockring");
    let direct = &cluster.endpoints()[0];
    // With this latency, the command ends before `exec` receives the event about the break.
    let link = link_to(&cluster, Duration::from_millis(300));
    let distant = link.address().to_string();
    let acquire = format!("; {lockring} acquire other --session $LOCKRING_SESSION");
    for (options, then) in [
        ("plain", ""),
        ("periodic --once-per 1h", ""),
        ("--any one,two --once-per 1h", ""),
        ("with-another-lease", &acquire),
    ] {
        let script = format!("{lockring} break $LOCKRING_LOCK --reason test {then}");
        let output = tokio::process::Command::from(lockring_command())
            .args(["exec", "--ttl", "10m", "--endpoints", &distant])
            .args(options.split(' '))
            .args(["--", "env", &format!("LOCKRING_ENDPOINTS={direct}")])
            .args(["sh", "-ec", &script])
            .output()
            .await
            .unwrap();
        assert_eq!(output.status.code(), Some(123), "{options}: {output:?}");
    }
}

/// Runs a command that adds a lease to the session of `exec`, and ends with `last_step`. The
/// response to the first attempt of the release is lost. Returns the exit code of `exec`.
async fn exec_with_another_lease_and_a_retried_release(last_step: &str) -> Option<i32> {
    let cluster = one_node().await;
    let caller = Caller::of(&cluster);
    let link = link_to(&cluster, Duration::ZERO);
    let may_end = cluster.dir().join("may-end");
    let script = format!(
        r#"lockring=$0; export LOCKRING_ENDPOINTS=$1
        "$lockring" acquire other --session $LOCKRING_SESSION
        until [ -e "$2" ]; do sleep 0.05; done; {last_step}"#
    );
    let mut exec = tokio::process::Command::from(lockring_command())
        .args(["exec", "job", "--ttl", "10m"])
        .args(["--endpoints", &link.address().to_string()])
        .args(["--", "sh", "-ec", &script, env!("CARGO_BIN_EXE_lockring")])
        .arg(&cluster.endpoints()[0])
        .arg(&may_end)
        .spawn()
        .unwrap();
    let is_added = async || caller.held_fence("other").await;
    wait_for("the other lease", TIMEOUT, is_added)
        .await
        .unwrap();

    link.change(|link| link.downstream = Flow::Dropped);
    fs::write(may_end, "").unwrap();
    let is_closed = async || caller.held_fence("other").await.is_none().then_some(());
    wait_for("the release", TIMEOUT, is_closed).await.unwrap();
    link.change(|link| *link = Conditions::default());
    exec.wait().await.unwrap().code()
}

/// Regression test: the added lease made up for the broken one in the number of released leases.
#[tokio::test]
async fn retried_release_reveals_a_break_beside_another_lease() {
    let run = exec_with_another_lease_and_a_retried_release;
    assert_eq!(run("true").await, Some(0));
    let code = run(r#""$lockring" break job --reason test"#).await;
    assert_eq!(code, Some(123));
}

/// Runs a command that ends with `last_step`. Its release is held back until the maximum hold time
/// is over. Returns the exit code of `exec`.
async fn exec_with_late_release(last_step: &str) -> Option<i32> {
    let cluster = one_node().await;
    let link = link_to(&cluster, Duration::ZERO);
    let [started, may_end] = ["started", "may-end"].map(|name| cluster.dir().join(name));
    let script = format!(r#"touch "$0"; until [ -e "$1" ]; do sleep 0.05; done; {last_step}"#);
    let mut exec = tokio::process::Command::from(lockring_command())
        .env("DIRECT", &cluster.endpoints()[0])
        .args(["exec", "job", "--ttl", "10m", "--max-hold", "8s"])
        .args(["--endpoints", &link.address().to_string()])
        .args(["--", "sh", "-c", &script])
        .args([&started, &may_end])
        .spawn()
        .unwrap();
    let has_started = async || started.exists().then_some(());
    wait_for("the command", TIMEOUT, has_started).await.unwrap();

    link.change(|link| (link.upstream, link.downstream) = (Flow::Stalled, Flow::Stalled));
    fs::write(may_end, "").unwrap();
    tokio::time::sleep(Duration::from_secs(8)).await;
    link.change(|link| *link = Conditions::default());
    exec.wait().await.unwrap().code()
}

#[tokio::test]
async fn run_succeeds_if_only_its_release_is_later_than_the_maximum_hold_time() {
    assert_eq!(exec_with_late_release("true").await, Some(0));
}

#[tokio::test]
async fn run_fails_if_a_late_release_reveals_that_an_operator_has_ended_the_session() {
    let lockring = env!("CARGO_BIN_EXE_lockring");
    let short_id = "$(printf %.8s $LOCKRING_SESSION)";
    let end = format!("{lockring} session close {short_id} --reason test --endpoints $DIRECT");
    assert_eq!(exec_with_late_release(&end).await, Some(123));
}

#[tokio::test]
async fn run_fails_if_a_late_release_reveals_a_break() {
    let lockring = env!("CARGO_BIN_EXE_lockring");
    let end = format!("{lockring} break job --reason test --endpoints $DIRECT");
    assert_eq!(exec_with_late_release(&end).await, Some(123));
}

#[tokio::test]
async fn run_succeeds_if_only_a_lease_that_the_command_has_added_is_broken() {
    let last_step = r#""$lockring" break other --reason test"#;
    let cluster = one_node().await;
    let script = format!(
        r#"lockring={}; export LOCKRING_ENDPOINTS={}
        "$lockring" acquire other --session $LOCKRING_SESSION && {last_step}"#,
        env!("CARGO_BIN_EXE_lockring"),
        cluster.endpoints()[0]
    );
    let output = exec(&cluster, &["--ttl", "10m"], &script);
    assert_eq!(output.status.code(), Some(0), "{output:?}");
}

#[tokio::test]
async fn run_keeps_its_exit_code_if_the_release_gets_no_response() {
    let cluster = one_node().await;
    let script = format!("kill -9 {}", cluster.pid(1).unwrap());
    let output = exec(&cluster, &["--ttl", "10m"], &script);
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("cannot release lock job"));
}

/// Regression test: the retry reported that it was too early to run the job again, and exited with
/// code 0.
#[tokio::test]
async fn retry_of_a_killed_job_fails_during_the_lock_delay() {
    let cluster = one_node().await;
    let options = ["--once-per", "20h", "--lock-delay", "1m"];
    assert_eq!(
        exec(&cluster, &options, "kill -9 $$").status.code(),
        Some(137)
    );
    let retry = exec(&cluster, &options, "true");
    assert_eq!(retry.status.code(), Some(121));
    let mut answers = vec![String::from_utf8(retry.stderr).unwrap()];
    for command in ["locks", "locks show job", "why job"] {
        answers.push(run(&cluster, command).await.0.replace('\n', " "));
    }
    for answer in answers {
        assert!(
            answer.contains(", until 2") && answer.contains("lock delay"),
            "{answer}"
        );
    }
}
