//! `lockring exec` stops its command before the lease expires.

use std::fs::File;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use jepsen_lite::{Cluster, isolated_command, wait_for};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use crate::support::calls::Caller;
use crate::support::{
    follower_url, lockring_command, one_node, three_nodes, three_nodes_with_fast_elections,
};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the command `lockring exec job ARGUMENTS -- sh -c SCRIPT FILE`.
///
/// Unless the arguments contain `--ttl`, the lease does not expire during the test. In the script,
/// `$0` is the file. The exit codes from 120 to 127 are listed in `lockring exec --help`.
fn exec(cluster: &Cluster, arguments: &[&str], script: &str, file: &Path) -> Command {
    exec_at(&cluster.endpoints().join(","), arguments, script, file)
}

fn exec_at(endpoints: &str, arguments: &[&str], script: &str, file: &Path) -> Command {
    let mut command = lockring_command();
    command.args(["exec", "job"]);
    if !arguments.contains(&"--ttl") {
        command.args(["--ttl", "10m"]);
    }
    command
        .args(["--endpoints", endpoints])
        .args(arguments)
        .args(["--", "sh", "-c", script])
        .arg(file)
        .stdin(Stdio::null());
    command
}

async fn run(mut command: Command) -> ExitStatus {
    ended(command.spawn().unwrap()).await
}

async fn ended(mut process: Child) -> ExitStatus {
    let ended = wait_for("the end of exec", TIMEOUT, async || {
        process.try_wait().transpose()
    });
    ended.await.unwrap().unwrap()
}

/// Runs a command, and returns its exit code and its messages.
fn code_and_messages(mut command: Command) -> (i32, String) {
    let output = command.output().unwrap();
    let messages = String::from_utf8(output.stderr).unwrap();
    (output.status.code().unwrap(), messages)
}

/// Waits until the command has written a line to the file, and returns it.
async fn written(file: &Path) -> String {
    let read = async || {
        std::fs::read_to_string(file)
            .ok()
            .filter(|text| text.ends_with('\n'))
    };
    wait_for("output of the command", TIMEOUT, read)
        .await
        .unwrap()
}

fn pid(text: &str) -> Pid {
    Pid::from_raw(text.trim().parse().unwrap()).unwrap()
}

async fn wait_ended(process: Pid) {
    let dead = async || test_kill_process(process).is_err().then_some(());
    wait_for("the end of the command", TIMEOUT, dead)
        .await
        .unwrap();
}

#[tokio::test]
async fn command_gets_its_lease_and_exec_returns_its_exit_code() {
    let cluster = three_nodes().await;
    let follower = follower_url(&cluster).await;
    let caller = Caller::of(&cluster);
    let files = tempfile::tempdir().unwrap();
    let file = files.path().join("output");
    let script = "echo \"$LOCKRING_LOCK $LOCKRING_FENCE $LOCKRING_SESSION\" > \"$0\"; exit 7";
    assert_eq!(
        run(exec_at(&follower, &[], script, &file)).await.code(),
        Some(7)
    );
    let output = written(&file).await;
    let words: Vec<_> = output.split_whitespace().collect();
    assert_eq!(words[0], "job");
    assert!(words[1].parse::<u64>().is_ok_and(|fence| fence > 0));
    assert_eq!(words[2].len(), 32);
    assert_eq!(caller.lock("job").await["state"], "free");

    let by_signal = run(exec_at(&follower, &[], "kill -9 $$", &file)).await;
    assert_eq!(by_signal.code(), Some(128 + 9));
    // With this `PATH`, `sh` is not found.
    let mut missing = exec_at(&follower, &[], "", &file);
    missing.env("PATH", "/nowhere");
    assert_eq!(run(missing).await.code(), Some(127));
}

#[tokio::test]
async fn nine_commands_share_four_indexes_in_the_order_of_the_queue() {
    let cluster = one_node().await;
    let caller = Caller::of(&cluster);
    let files = tempfile::tempdir().unwrap();
    // `mkdir` fails if another command has the same index. The command exits when its standard
    // input is closed.
    let script = r#"item="${0%/*}/item-$LOCKRING_INDEX"
        mkdir "$item" || exit 9
        echo "$LOCKRING_INDEX $LOCKRING_FENCE" > "$0"
        cat; rmdir "$item""#;
    let file = |nth: usize| files.path().join(format!("run-{nth}"));

    let mut runs = Vec::new();
    for nth in 0..9 {
        let arguments = ["--permits", "1/4", "--wait", "1h"];
        let mut command = exec(&cluster, &arguments, script, &file(nth));
        runs.push(Some(command.stdin(Stdio::piped()).spawn().unwrap()));
        if nth < 4 {
            written(&file(nth)).await;
        } else {
            caller.wait_queued("job", nth - 3).await;
        }
    }

    // Complete the runs out of order. The next waiter must get the index that has become free.
    for (nth, waiter) in [2, 0, 4, 3, 1, 5, 6, 7, 8].into_iter().zip(4..) {
        let mut run = runs[nth].take().unwrap();
        drop(run.stdin.take());
        assert_eq!(ended(run).await.code(), Some(0));
        if waiter < 9 {
            written(&file(waiter)).await;
        }
    }

    let mut indexes = Vec::new();
    let mut fences = Vec::new();
    for nth in 0..9 {
        let output = written(&file(nth)).await;
        let (index, fence) = output.trim().split_once(' ').unwrap();
        indexes.push(index.parse::<u32>().unwrap());
        fences.push(fence.parse::<u64>().unwrap());
    }
    assert_eq!(indexes, [0, 1, 2, 3, 2, 0, 2, 3, 1]);
    assert!(fences.is_sorted_by(|a, b| a < b), "{fences:?}");
}

#[tokio::test]
async fn command_does_not_inherit_the_index_of_another_lease() {
    let cluster = one_node().await;
    let files = tempfile::tempdir().unwrap();
    let file = files.path().join("output");
    let script = "echo \"${LOCKRING_INDEX-unset}\" > \"$0\"";
    for (arguments, expected) in [
        (&["--permits", "1/4"][..], "0\n"),
        (&["--permits", "2/4"], "unset\n"),
        (&[], "unset\n"),
    ] {
        let mut command = exec(&cluster, arguments, script, &file);
        command.env("LOCKRING_INDEX", "3");
        assert_eq!(run(command).await.code(), Some(0));
        assert_eq!(written(&file).await, expected, "{arguments:?}");
    }
}

#[tokio::test]
async fn errors_of_exec_have_their_own_exit_codes() {
    let cluster = one_node().await;
    let caller = Caller::of(&cluster);
    let files = tempfile::tempdir().unwrap();
    let file = files.path().join("output");
    let session = caller.open("holder").await;
    let held = caller.acquire(&session, "job", 0).await;
    let script = "echo ran > \"$0\"";
    assert_eq!(
        run(exec(&cluster, &[], script, &file)).await.code(),
        Some(121)
    );
    let waited = exec(&cluster, &["--wait", "300ms"], script, &file);
    assert_eq!(run(waited).await.code(), Some(121));
    let invalid = exec(&cluster, &["--unknown", "1s"], script, &file);
    assert_eq!(run(invalid).await.code(), Some(120));
    assert!(!file.exists(), "the command has run without the lock");
    caller.release(&held).await;
    let waited = exec(&cluster, &["--wait", "10s"], script, &file);
    assert_eq!(run(waited).await.code(), Some(0));
}

#[tokio::test]
async fn commands_that_wait_say_who_holds_the_lock() {
    let cluster = one_node().await;
    let caller = Caller::of(&cluster);
    let session = caller.open("run-17").await;
    caller.acquire(&session, "job", 0).await;

    let files = tempfile::tempdir().unwrap();
    let file = files.path().join("messages");
    for arguments in [
        "exec job --wait 10m -- true",
        "exec job --wait 10m --once-per 1h -- true",
        "acquire job --wait 10m",
        "election campaign job",
    ] {
        let mut process = lockring_command()
            .args(arguments.split(' '))
            .env("LOCKRING_ENDPOINTS", cluster.endpoints().join(","))
            .stderr(File::create(&file).unwrap())
            .spawn()
            .unwrap();

        let has_named_holder = async || {
            let messages = std::fs::read_to_string(&file).ok()?;
            messages.contains("job: held by run-17 for ").then_some(())
        };
        // If a slow node responds too late for the first message, the next message reports the
        // holder.
        let named = wait_for(arguments, 3 * TIMEOUT, has_named_holder).await;
        process.kill().unwrap();
        process.wait().unwrap();
        named.unwrap();
    }
}

#[tokio::test]
async fn quiet_and_conflict_exit_code_hide_only_conflicts() {
    let cluster = one_node().await;
    let caller = Caller::of(&cluster);
    let cron = |more: &[&str], script| {
        let arguments = [&["--quiet", "--conflict-exit-code", "9"], more].concat();
        code_and_messages(exec(&cluster, &arguments, script, Path::new("sh")))
    };
    let session = caller.open("holder").await;
    let held = caller.acquire(&session, "job", 0).await;
    assert_eq!(cron(&[], "exit 7"), (9, String::new()));
    assert_eq!(cron(&["--wait", "500ms"], "exit 7"), (9, String::new()));
    caller.release(&held).await;

    let (code, messages) = cron(&["--ttl", "1ms"], "exit 7");
    assert!(code == 120 && messages.contains("ttl"), "{code} {messages}");
    let (code, messages) = cron(&["--max-hold", "3s"], "exec sleep 600");
    assert!(
        code == 123 && messages.contains("lock job"),
        "{code} {messages}"
    );

    let periodic = ["--once-per", "1h", "--wait", "30s"];
    assert_eq!(cron(&periodic, "echo ran >&2"), (0, "ran\n".to_owned()));
    assert_eq!(cron(&periodic, "echo ran >&2"), (0, String::new()));
}

#[tokio::test]
async fn exec_dies_of_sigint_if_its_command_does() {
    let cluster = one_node().await;
    let script = "exec env --default-signal=INT sh -c 'kill -INT $$'";
    let status = run(exec(&cluster, &[], script, Path::new("sh"))).await;
    assert_eq!(status.signal(), Some(Signal::INT.as_raw()));
    let status = run(exec(
        &cluster,
        &["--wait", "20s"],
        "exit 130",
        Path::new("sh"),
    ))
    .await;
    assert_eq!(status.code(), Some(130));
}

#[tokio::test]
async fn signals_are_forwarded_to_the_command() {
    let cluster = one_node().await;
    let files = tempfile::tempdir().unwrap();
    let file = files.path().join("output");
    let script = "trap 'exit 33' TERM; echo ready > \"$0\"; while :; do sleep 0.05; done";
    let process = exec(&cluster, &[], script, &file).spawn().unwrap();
    written(&file).await;
    kill_process(Pid::from_child(&process), Signal::TERM).unwrap();
    assert_eq!(ended(process).await.code(), Some(33));
}

#[tokio::test]
async fn command_ignores_the_signals_that_exec_ignores() {
    let cluster = one_node().await;
    let files = tempfile::tempdir().unwrap();
    let exec = exec(&cluster, &[], "kill -HUP $$; exit 7", files.path());
    // `nohup` ignores SIGHUP, and some daemons ignore SIGCHLD.
    let mut ignoring = isolated_command("env");
    ignoring
        .arg("--ignore-signal=HUP,CHLD")
        .arg(exec.get_program());
    ignoring.args(exec.get_args()).stdin(Stdio::null());
    assert_eq!(run(ignoring).await.code(), Some(7));
}

#[tokio::test]
async fn exec_ends_with_its_command_if_sigchld_is_blocked() {
    let cluster = one_node().await;
    let files = tempfile::tempdir().unwrap();
    let exec = exec(&cluster, &[], "exit 7", files.path());
    // Processes inherit the blocked signals of their parents.
    let mut blocking = isolated_command("env");
    blocking.arg("--block-signal=CHLD").arg(exec.get_program());
    blocking.args(exec.get_args()).stdin(Stdio::null());
    assert_eq!(run(blocking).await.code(), Some(7));
}

#[tokio::test]
async fn command_runs_after_the_program_file_was_deleted() {
    let cluster = one_node().await;
    let caller = Caller::of(&cluster);
    let session = caller.open("holder").await;
    let held = caller.acquire(&session, "job", 0).await;
    let files = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let program = files.path().join("lockring");
    std::fs::hard_link(env!("CARGO_BIN_EXE_lockring"), &program).unwrap();
    let exec = exec(&cluster, &["--wait", "30s"], "exit 7", files.path());
    let mut waiting = isolated_command(&program);
    let waiting = waiting.args(exec.get_args()).stdin(Stdio::null());
    let process = waiting.spawn().unwrap();
    // An upgrade also deletes the old file.
    std::fs::remove_file(&program).unwrap();
    caller.release(&held).await;
    assert_eq!(ended(process).await.code(), Some(7));
}

#[tokio::test]
async fn command_is_killed_when_exec_is_killed() {
    let cluster = one_node().await;
    let files = tempfile::tempdir().unwrap();
    let file = files.path().join("output");
    let script = "echo $$ > \"$0\"; exec sleep 600";
    let mut process = exec(&cluster, &[], script, &file).spawn().unwrap();
    let command = pid(&written(&file).await);
    process.kill().unwrap();
    process.wait().unwrap();
    wait_ended(command).await;
    let caller = Caller::of(&cluster);
    let next = caller.open("next").await;
    caller.acquire(&next, "job", 30_000).await;
}

#[tokio::test]
async fn command_is_killed_before_its_lease_expires_if_all_nodes_are_killed() {
    let mut cluster = three_nodes_with_fast_elections().await;
    let files = tempfile::tempdir().unwrap();
    let file = files.path().join("output");
    // The command ignores SIGTERM.
    let script = "trap '' TERM; echo $$ > \"$0\"; while :; do sleep 0.05; done";
    let mut exec = exec(&cluster, &["--ttl", "5s"], script, &file);
    let process = exec.spawn().unwrap();
    let command = pid(&written(&file).await);
    for id in cluster.ids() {
        cluster.kill(id).unwrap();
    }
    assert_eq!(ended(process).await.code(), Some(123));
    wait_ended(command).await;
    // Cluster time did not advance during the outage, so the lease is still valid, and no other
    // session has held the lock.
    for id in cluster.ids() {
        cluster.restart(id).unwrap();
    }
    cluster.wait_all_ready().await.unwrap();
    let caller = Caller::of(&cluster);
    let session = caller.open("next").await;
    caller.acquire(&session, "job", 30_000).await;
}
