//! `lockring exec` kills its command before another client acquires the lock, even if `exec` or a
//! node is paused or killed.
//!
//! `exec` starts a second process, the *supervisor*, which runs the command and kills it before the
//! lease can expire. See `src/cli/exec/mod.rs`.

use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus, Stdio};
use std::time::Duration;

use jepsen_lite::{Cluster, isolated_command, wait_for};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tempfile::TempDir;

use crate::support::calls::{Caller, Granted};
use crate::support::{one_node, three_nodes_with_fast_elections};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Exit code of `exec` if the lock was lost.
const LOST: i32 = 123;
/// Exit code of `exec` if its supervisor was killed.
const SUPERVISOR_KILLED: i32 = 124;

/// The TTL for tests in which the command must be killed before its lease expires.
///
/// This guarantee holds only if the process that kills the command is scheduled within the margin
/// between SIGKILL and the expiry. This is the shortest TTL with the maximum margin of 2 s.
pub(crate) const TTL_WITH_FULL_MARGIN: &str = "20s";

/// A command that ignores SIGTERM, with one child in its process group and one outside of it. Each
/// of the three processes writes its process ID to a file.
const STUBBORN: &str = "trap '' TERM; cd \"$0\"; \
    sh -c 'echo $$ > near.new; mv near.new near; exec sleep 600' & \
    setsid sh -c 'echo $$ > far.new; mv far.new far; exec sleep 600' & \
    echo $$ > itself.new; mv itself.new itself; while :; do sleep 0.05; done";

/// A running `lockring exec`, and the directory to which its command writes.
pub(crate) struct Exec {
    pub(crate) process: Child,
    dir: TempDir,
}

impl Drop for Exec {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Exec {
    pub(crate) fn start(cluster: &Cluster, ttl: &str, script: &str) -> Self {
        Self::start_with(cluster, &["--ttl", ttl], script)
    }

    pub(crate) fn start_with(cluster: &Cluster, options: &[&str], script: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let process = isolated_command("setpriv")
            // Ctrl-C kills the test process, but does not reach the process group of `exec`.
            .args(["--pdeathsig", "KILL"])
            // `exec` does not forward signals that it ignores. The tests may run under `nohup`,
            // which ignores SIGHUP, so `env` makes `exec` start without ignored signals.
            .args(["env", "--default-signal", env!("CARGO_BIN_EXE_lockring")])
            .args(["exec", "job"])
            .args(options)
            .arg("--endpoints")
            .arg(cluster.endpoints().join(","))
            .args(["--", "sh", "-c", script])
            .arg(dir.path())
            .stdin(Stdio::null())
            // Use a new process group, as a shell with job control does. The test process may be in
            // the session leader's group, as in a container, where `exec` would ignore SIGTSTP.
            .process_group(0)
            .spawn()
            .unwrap();
        Self { process, dir }
    }

    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    async fn wait_for_file(&self, name: &str) {
        let exists = async || self.file(name).exists().then_some(());
        wait_for(name, TIMEOUT, exists).await.unwrap();
    }

    pub(crate) fn pid(&self) -> Pid {
        Pid::from_child(&self.process)
    }

    pub(crate) async fn supervisor(&self) -> Pid {
        let pid = self.pid();
        let children = format!("/proc/{pid}/task/{pid}/children");
        pid_in(Path::new(&children)).await
    }

    /// Waits for the three processes of [`STUBBORN`], and returns their process IDs.
    pub(crate) async fn all(&self) -> [Pid; 3] {
        let itself = self.file("itself");
        let near = self.file("near");
        let far = self.file("far");
        [
            pid_in(&itself).await,
            pid_in(&near).await,
            pid_in(&far).await,
        ]
    }

    pub(crate) async fn ended(&mut self) -> ExitStatus {
        let ended = wait_for("the end of exec", TIMEOUT, async || {
            self.process.try_wait().transpose()
        });
        ended.await.unwrap().unwrap()
    }
}

pub(crate) async fn pid_in(file: &Path) -> Pid {
    let read = async || Pid::from_raw(std::fs::read_to_string(file).ok()?.trim().parse().ok()?);
    wait_for("a process", TIMEOUT, read).await.unwrap()
}

/// The state of a process, or `None` if it does not exist.
fn state(pid: Pid) -> Option<char> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The state follows the name in parentheses, which may contain any character.
    stat.rsplit_once(") ")?.1.chars().next()
}

/// The CPU time of a process in hundredths of a second, from its `stat` file.
fn cpu_ticks(stat: &str) -> u64 {
    let (_, after_name) = stat.rsplit_once(") ").unwrap();
    let times = after_name.split(' ').skip(11).take(2);
    times.map(|ticks| ticks.parse::<u64>().unwrap()).sum()
}

/// A zombie is not treated as running, because it remains forever if PID 1 does not reap orphans.
pub(crate) fn is_running(pid: Pid) -> bool {
    state(pid).is_some_and(|state| !['Z', 'X'].contains(&state))
}

async fn wait_state(pid: Pid, wanted: fn(Option<char>) -> bool) {
    let reached = async || wanted(state(pid)).then_some(());
    wait_for("a state of a process", TIMEOUT, reached)
        .await
        .unwrap();
}

/// Acquires the lock with another session, and immediately checks that none of the processes is
/// running.
pub(crate) async fn acquire_after_end(caller: &Caller, pids: &[Pid]) -> Granted {
    let session = caller.open("next").await;
    let next = caller.acquire(&session, "job", 60_000).await;
    let alive: Vec<_> = pids.iter().map(|pid| is_running(*pid)).collect();
    assert!(
        !alive.contains(&true),
        "running at the next grant: {alive:?}"
    );
    next
}

#[tokio::test]
async fn command_of_a_paused_exec_is_killed() {
    let cluster = one_node().await;
    let mut exec = Exec::start(&cluster, TTL_WITH_FULL_MARGIN, STUBBORN);
    let all = exec.all().await;
    kill_process(exec.pid(), Signal::STOP).unwrap();
    acquire_after_end(&Caller::of(&cluster), &all).await;
    kill_process(exec.pid(), Signal::CONT).unwrap();
    assert_eq!(exec.ended().await.code(), Some(LOST));
}

#[tokio::test]
async fn command_of_a_killed_exec_may_clean_up_and_is_killed() {
    let cluster = one_node().await;
    let script = "cd \"$0\"; trap 'sleep 1; cat /proc/$PPID/stat > cleaned; exit' TERM; \
                  echo $$ > itself.new; mv itself.new itself; while :; do sleep 0.05; done";
    let mut cleaning = Exec::start(&cluster, "10m", script);
    let itself = pid_in(&cleaning.file("itself")).await;
    cleaning.process.kill().unwrap();
    acquire_after_end(&Caller::of(&cluster), &[itself]).await;
    // The supervisor, which is the parent of the command, does not use CPU time while it waits.
    let stat = std::fs::read_to_string(cleaning.file("cleaned")).unwrap();
    assert!(cpu_ticks(&stat) < 30, "{stat}");

    let cluster = one_node().await;
    let mut stubborn = Exec::start(&cluster, TTL_WITH_FULL_MARGIN, STUBBORN);
    let all = stubborn.all().await;
    stubborn.process.kill().unwrap();
    acquire_after_end(&Caller::of(&cluster), &all).await;
}

#[tokio::test]
async fn command_is_killed_before_the_next_grant_if_all_nodes_are_paused() {
    let mut cluster = three_nodes_with_fast_elections().await;
    let mut exec = Exec::start(&cluster, "5s", STUBBORN);
    let all = exec.all().await;
    for id in cluster.ids() {
        cluster.pause(id).unwrap();
    }
    assert_eq!(exec.ended().await.code(), Some(LOST));
    assert!(!all.map(is_running).contains(&true));
    for id in cluster.ids() {
        cluster.resume(id).unwrap();
    }
    acquire_after_end(&Caller::of(&cluster), &all).await;
}

#[tokio::test]
async fn command_continues_after_a_leader_failure() {
    let mut cluster = three_nodes_with_fast_elections().await;
    let mut exec = Exec::start(&cluster, "10s", "echo > \"$0/begun\"; sleep 12; exit 7");
    let begun = exec.file("begun");
    let begun = async || begun.exists().then_some(());
    wait_for("the command", TIMEOUT, begun).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    cluster.pause(leader).unwrap();
    assert_eq!(exec.ended().await.code(), Some(7));
}

/// Regression test: a client could learn of a revocation only from its session's event stream. If
/// the node that served the stream hung, `exec` kept renewing the session on the other nodes, and
/// its command ran concurrently with the next holder.
#[tokio::test]
async fn revoked_command_is_killed_before_the_next_grant_if_a_node_is_paused() {
    let mut cluster = three_nodes_with_fast_elections().await;
    let mut exec = Exec::start(&cluster, TTL_WITH_FULL_MARGIN, STUBBORN);
    let all = exec.all().await;
    // The client prefers the leader, so the leader serves the event stream.
    let leader = cluster.leader().await.unwrap();
    cluster.pause(leader).unwrap();
    let others = Caller::of_nodes(&cluster, cluster.others(leader));
    let revoke = json!({"reason": "maintenance", "deadline_ms": 500});
    let revoked = others.post("/v1/locks/job/revoke", "revoke", revoke).await;
    assert_eq!(revoked.expect(200).unwrap()["leases"], 1);
    acquire_after_end(&others, &all).await;
    assert_eq!(exec.ended().await.code(), Some(LOST));
}

#[tokio::test]
async fn command_is_killed_when_the_supervisor_is_killed() {
    let cluster = one_node().await;
    let mut exec = Exec::start(&cluster, "10m", STUBBORN);
    let all = exec.all().await;
    kill_process(exec.supervisor().await, Signal::KILL).unwrap();
    assert_eq!(exec.ended().await.code(), Some(SUPERVISOR_KILLED));
    assert!(!all.map(is_running).contains(&true));
    let caller = Caller::of(&cluster);
    assert_eq!(caller.lock("job").await["state"], "free");
}

#[tokio::test]
async fn command_of_a_paused_supervisor_is_killed_in_time() {
    let mut cluster = one_node().await;
    let mut exec = Exec::start(&cluster, "5s", STUBBORN);
    let all = exec.all().await;
    kill_process(exec.supervisor().await, Signal::STOP).unwrap();
    // While the node is paused, `exec` cannot renew the lease.
    for id in cluster.ids() {
        cluster.pause(id).unwrap();
    }
    assert_eq!(exec.ended().await.code(), Some(LOST));
    assert!(!all.map(is_running).contains(&true));
    for id in cluster.ids() {
        cluster.resume(id).unwrap();
    }
    acquire_after_end(&Caller::of(&cluster), &all).await;
}

#[tokio::test]
async fn background_processes_are_killed_before_the_release() {
    let cluster = one_node().await;
    let script = "cd \"$0\"; \
        sh -c 'echo $$ > near.new; mv near.new near; exec sleep 600' & \
        setsid sh -c 'echo $$ > far.new; mv far.new far; exec sleep 600' & \
        while ! [ -e near ] || ! [ -e far ]; do sleep 0.05; done; exit 7";
    let mut exec = Exec::start(&cluster, "10m", script);
    let left = [
        pid_in(&exec.file("near")).await,
        pid_in(&exec.file("far")).await,
    ];
    acquire_after_end(&Caller::of(&cluster), &left).await;
    assert_eq!(exec.ended().await.code(), Some(7));
}

#[tokio::test]
async fn job_whose_background_work_was_killed_fails_and_starts_no_period() {
    let cluster = one_node().await;
    let mut exec = Exec::start_with(&cluster, &["--once-per", "1h"], "sleep 600 &");
    assert_eq!(exec.ended().await.code(), Some(137));
    assert_eq!(Caller::of(&cluster).lock("job").await["state"], "free");
}

/// `pkill` matches the name of a process, or with `-f` its command line.
#[tokio::test]
async fn supervisor_is_not_among_the_processes_named_like_lockring_or_the_job() {
    let cluster = one_node().await;
    let exec = Exec::start(&cluster, "10m", "cd \"$0\"; : > started; exec sleep 600");
    exec.wait_for_file("started").await;
    let supervisor = exec.supervisor().await;
    for file in ["comm", "cmdline"] {
        let text = std::fs::read_to_string(format!("/proc/{supervisor}/{file}")).unwrap();
        for word in ["lockring", "job", "sleep"] {
            assert!(!text.contains(word), "{text:?}");
        }
    }
}

/// Returns a command that exits with code 7, and leaves behind a process that then runs `script`.
fn leaving_behind(script: &str) -> String {
    format!("cd \"$0\"; (while [ -e /proc/$$ ]; do sleep 0.01; done; {script}) & exit 7")
}

/// Regression test: descendants were killed as soon as the command exited, so `tee >(gzip >out)`
/// left a corrupt file.
#[tokio::test]
async fn descendant_may_finish_after_the_command() {
    let cluster = one_node().await;
    let mut exec = Exec::start(&cluster, "10m", &leaving_behind("sleep 0.1; : > out"));
    assert_eq!(exec.ended().await.code(), Some(7));
    assert!(exec.file("out").exists());
}

/// Returns a script that runs `prelude`, starts a worker through `launcher`, and waits for it.
///
/// The worker writes its process ID to the file `worker`. After SIGTERM, the worker waits until the
/// script has exited, and creates `cleaning`. Once the test has created `proceed`, the worker
/// creates `cleaned`.
fn script_with_worker(prelude: &str, launcher: &str) -> String {
    let worker = "clean_up() { \
            while [ -e /proc/$0 ]; do sleep 0.01; done; : > cleaning; \
            until [ -e proceed ]; do sleep 0.01; done; : > cleaned; exit; }; \
        trap clean_up TERM; echo $$ > worker.new; mv worker.new worker; \
        while :; do sleep 0.05; done";
    format!("cd \"$0\"; {prelude}; {launcher} sh -c '{worker}' $$ & wait")
}

/// Checks that the worker of [`script_with_worker`] finishes its cleanup with the lock held.
async fn finish_cleanup(exec: &Exec, caller: &Caller) {
    exec.wait_for_file("cleaning").await;
    assert_eq!(caller.lock("job").await["state"], "held");
    std::fs::write(exec.file("proceed"), "").unwrap();
    exec.wait_for_file("cleaned").await;
}

/// Returns the cause of the end of the lease with this fencing token, and the explanation from
/// `lockring why`.
async fn end_of_lease(caller: &Caller, fence: u64) -> (String, String) {
    let why = caller
        .get(&format!("/v1/locks/job/why?fence={fence}"))
        .await;
    let cause = why["end"]["cause"].as_str().unwrap_or_default();
    (cause.to_owned(), why["explanation"].to_string())
}

/// Regression test: SIGTERM killed the script immediately, and the worker was then killed while its
/// signal handler was still running.
#[tokio::test]
async fn program_below_a_script_cleans_up_after_sigterm() {
    let cluster = one_node().await;
    let caller = Caller::of(&cluster);
    // With `setsid`, the worker is outside the process group that receives the signal.
    for (prelude, launcher, code) in [(":", "", 143), ("trap 'exit 0' TERM", "setsid", 0)] {
        let mut exec = Exec::start(&cluster, "10m", &script_with_worker(prelude, launcher));
        pid_in(&exec.file("worker")).await;
        kill_process(exec.pid(), Signal::TERM).unwrap();
        finish_cleanup(&exec, &caller).await;
        assert_eq!(exec.ended().await.code(), Some(code));
    }
}

#[tokio::test]
async fn program_below_a_script_cleans_up_after_a_revocation_or_the_death_of_exec() {
    let cluster = one_node().await;
    let caller = Caller::of(&cluster);
    let mut exec = Exec::start(&cluster, "10m", &script_with_worker(":", ""));
    pid_in(&exec.file("worker")).await;
    let revoke = json!({"reason": "maintenance", "deadline_ms": 600_000});
    let revoked = caller.post("/v1/locks/job/revoke", "revoke", revoke).await;
    revoked.expect(200).unwrap();
    finish_cleanup(&exec, &caller).await;
    assert_eq!(exec.ended().await.code(), Some(LOST));

    let options = ["--ttl", "10m", "--wait", "1m"];
    let mut exec = Exec::start_with(&cluster, &options, &script_with_worker(":", ""));
    let worker = pid_in(&exec.file("worker")).await;
    exec.process.kill().unwrap();
    finish_cleanup(&exec, &caller).await;
    acquire_after_end(&caller, &[worker]).await;
}

#[tokio::test]
async fn cleanup_does_not_outlive_the_lease() {
    let cluster = one_node().await;
    let mut exec = Exec::start(&cluster, TTL_WITH_FULL_MARGIN, &script_with_worker(":", ""));
    let worker = pid_in(&exec.file("worker")).await;
    kill_process(exec.pid(), Signal::TERM).unwrap();
    exec.wait_for_file("cleaning").await;
    kill_process(exec.pid(), Signal::STOP).unwrap();
    acquire_after_end(&Caller::of(&cluster), &[worker]).await;
    kill_process(exec.pid(), Signal::CONT).unwrap();
    assert_eq!(exec.ended().await.code(), Some(LOST));
}

#[tokio::test]
async fn second_signal_kills_the_descendants_and_fails_the_run() {
    let cluster = one_node().await;
    let script = script_with_worker("trap 'exit 0' TERM", "");
    let mut exec = Exec::start_with(&cluster, &["--ttl", "10m", "--once-per", "1h"], &script);
    let worker = pid_in(&exec.file("worker")).await;
    kill_process(exec.pid(), Signal::TERM).unwrap();
    exec.wait_for_file("cleaning").await;
    kill_process(exec.pid(), Signal::HUP).unwrap();
    assert_eq!(exec.ended().await.code(), Some(128 + 9));
    // The lock is available, so the run has not started a `--once-per` period.
    acquire_after_end(&Caller::of(&cluster), &[worker]).await;
}

/// Regression test: these runs exited with code 0 and started a `--once-per` period, although their
/// work was incomplete.
#[tokio::test]
async fn run_fails_if_the_script_exits_with_0_and_its_worker_is_cut_short() {
    let cluster = one_node().await;
    let options = ["--ttl", "10m", "--wait", "1m", "--once-per", "1h"];
    // Each run can start only if the previous run has not started a period. A background job
    // ignores SIGINT, so the first worker has to be killed.
    for (signal, launcher, code) in [(Signal::INT, "", 137), (Signal::TERM, "setsid", 143)] {
        let script = format!(
            "cd \"$0\"; trap 'exit 0' INT TERM; \
             {launcher} sh -c ': > begun; exec sleep 600' & wait"
        );
        let mut exec = Exec::start_with(&cluster, &options, &script);
        exec.wait_for_file("begun").await;
        kill_process(exec.pid(), signal).unwrap();
        assert_eq!(exec.ended().await.code(), Some(code), "{launcher}");
    }
    acquire_after_end(&Caller::of(&cluster), &[]).await;
}

/// Regression test: after a node drain, all other hosts skipped the unfinished job.
#[tokio::test]
async fn job_that_stops_gracefully_on_a_signal_starts_no_period() {
    let cluster = one_node().await;
    let options = ["--ttl", "10m", "--once-per", "1h"];
    // Each run can start only if the previous run has not started a period.
    for signal in [Signal::TERM, Signal::INT, Signal::QUIT] {
        let script =
            "cd \"$0\"; trap 'exit 0' TERM INT QUIT; : > begun; while :; do sleep 0.05; done";
        let mut exec = Exec::start_with(&cluster, &options, script);
        exec.wait_for_file("begun").await;
        kill_process(exec.pid(), signal).unwrap();
        assert_eq!(exec.ended().await.code(), Some(128 + signal.as_raw()));
    }

    // The command exits immediately after SIGHUP, but its helper takes longer.
    let script = "cd \"$0\"; trap 'exit 0' HUP; \
        (trap 'sleep 2.1; exit 0' HUP; : > begun; while :; do sleep 0.05; done) & wait";
    let mut exec = Exec::start_with(&cluster, &options, script);
    exec.wait_for_file("begun").await;
    kill_process(exec.pid(), Signal::HUP).unwrap();
    assert_eq!(exec.ended().await.code(), Some(129));

    // A job that keeps running after SIGHUP has treated the signal as a request to reload.
    let script = "cd \"$0\"; trap 'sleep 2.1; exit 0' HUP; : > begun; \
        while :; do sleep 0.05; done";
    let mut exec = Exec::start_with(&cluster, &options, script);
    exec.wait_for_file("begun").await;
    kill_process(exec.pid(), Signal::HUP).unwrap();
    assert_eq!(exec.ended().await.code(), Some(0));
    let lock = Caller::of(&cluster).lock("job").await;
    assert_eq!(lock["delay_cause"], "once_per");
}

#[tokio::test]
async fn lock_delay_applies_to_a_periodic_job_that_stops_gracefully() {
    let cluster = one_node().await;
    let options = ["--ttl", "10m", "--once-per", "1h", "--lock-delay", "1m"];
    let script = "cd \"$0\"; trap 'exit 0' TERM; : > begun; while :; do sleep 0.05; done";
    let mut exec = Exec::start_with(&cluster, &options, script);
    exec.wait_for_file("begun").await;
    kill_process(exec.pid(), Signal::TERM).unwrap();
    assert_eq!(exec.ended().await.code(), Some(143));
    let lock = Caller::of(&cluster).lock("job").await;
    assert_eq!(lock["delay_cause"], "lock_delay");
}

/// Regression test: the signal also kills helpers such as `tee`, which caused a clean shutdown to
/// be reported as a failure.
#[tokio::test]
async fn helper_that_dies_before_the_command_does_not_change_the_exit_code() {
    let cluster = one_node().await;
    // `cat` ignores SIGTERM, reaps no children, and exits when the test opens and closes the pipe.
    let script = "cd \"$0\"; mkfifo pipe; sh -c 'echo $$ > new; mv new helper; exec sleep 600' & \
        trap '' TERM; : > begun; exec cat pipe";
    let mut exec = Exec::start(&cluster, "10m", script);
    let helper = pid_in(&exec.file("helper")).await;
    exec.wait_for_file("begun").await;
    kill_process(exec.pid(), Signal::TERM).unwrap();
    wait_state(helper, |state| matches!(state, None | Some('Z'))).await;
    std::fs::write(exec.file("pipe"), "").unwrap();
    assert_eq!(exec.ended().await.code(), Some(0));
}

/// Regression test: the worker received SIGTERM although its own supervising parent was alive and
/// responsible for stopping it.
#[tokio::test]
async fn process_group_with_a_live_parent_is_left_to_that_parent() {
    let cluster = one_node().await;
    let supervisor = "setsid sh -c \": > begun; exec sleep 600\" & \
        trap \"while [ -e /proc/$0 ]; do sleep 0.01; done; sleep 0.5; \
            kill -KILL $!; wait $!; echo \\$? > status; exit\" TERM; : > ready; wait";
    let script = format!("cd \"$0\"; sh -c '{supervisor}' $$ & wait");
    let mut exec = Exec::start(&cluster, "10m", &script);
    exec.wait_for_file("begun").await;
    exec.wait_for_file("ready").await;
    kill_process(exec.pid(), Signal::TERM).unwrap();
    exec.ended().await;
    assert_eq!(
        std::fs::read_to_string(exec.file("status")).unwrap(),
        "137\n"
    );
}

/// Regression test: if a shell's child received SIGTERM before the shell did, the shell continued
/// with its next command.
#[tokio::test]
async fn sigterm_in_the_grace_period_does_not_let_a_script_continue() {
    let cluster = one_node().await;
    let script = "cd \"$0\"; read _ _ _ exec _ < /proc/$PPID/stat; \
        for _ in 1 2 3 4 5 6 7 8; do sh -c 'sleep 600; : > next' & done; \
        (while [ -e /proc/$$ ]; do sleep 0.01; done; kill -TERM $exec) &";
    let mut exec = Exec::start(&cluster, "10m", script);
    exec.ended().await;
    assert!(!exec.file("next").exists());
}

#[tokio::test]
async fn signal_in_the_grace_period_fails_the_run() {
    let cluster = one_node().await;
    let options = ["--ttl", "10m", "--wait", "1m", "--once-per", "1h"];
    // Each run can start only if the previous run has not started a period.
    for (signal, code) in [("TERM", Some(143)), ("HUP", Some(137)), ("KILL", None)] {
        let script = format!(
            "read _ _ _ exec _ < /proc/$PPID/stat; \
             (while [ -e /proc/$$ ]; do sleep 0.01; done; kill -{signal} $exec; exec sleep 600) &"
        );
        let mut exec = Exec::start_with(&cluster, &options, &script);
        assert_eq!(exec.ended().await.code(), code, "{signal}");
    }
    acquire_after_end(&Caller::of(&cluster), &[]).await;
}

#[tokio::test]
async fn descendant_may_finish_after_the_command_has_died_of_sighup() {
    let cluster = one_node().await;
    let script = "cd \"$0\"; (while [ -e /proc/$$ ]; do sleep 0.01; done; : > out) & kill -HUP $$";
    let mut exec = Exec::start(&cluster, "10m", script);
    assert_eq!(exec.ended().await.code(), Some(128 + 1));
    assert!(exec.file("out").exists());
}

/// Regression test: `why` reported each restart of a daemon as a lost lock that a reaper had
/// detected.
#[tokio::test]
async fn orderly_stop_releases_the_lock_unless_it_has_a_lock_delay() {
    let cluster = one_node().await;
    let caller = Caller::of(&cluster);
    for (prelude, signal, lock_delay, expected) in [
        (":", Signal::TERM, "0", "closed"),
        ("trap 'exit 143' TERM", Signal::TERM, "0", "closed"),
        (":", Signal::INT, "0", "closed"),
        (":", Signal::HUP, "0", "closed"),
        ("trap 'kill -KILL $$' TERM", Signal::TERM, "0", "died"),
        (":", Signal::TERM, "1m", "died"),
    ] {
        let script = format!("cd \"$0\"; {prelude}; : > begun; while :; do sleep 0.05; done");
        let options = ["--ttl", "10m", "--wait", "1m", "--lock-delay", lock_delay];
        let mut exec = Exec::start_with(&cluster, &options, &script);
        exec.wait_for_file("begun").await;
        let fence = caller.held_fence("job").await.unwrap();
        kill_process(exec.pid(), signal).unwrap();
        exec.ended().await;

        let has_ended = async || caller.held_fence("job").await.is_none().then_some(());
        wait_for("the release", TIMEOUT, has_ended).await.unwrap();
        let (cause, explanation) = end_of_lease(&caller, fence).await;
        assert_eq!(cause, expected, "{prelude} {signal:?}");
        assert!(!explanation.contains("reaper"), "{explanation}");
    }
}

/// Regression test: the lock remained held until its TTL expired.
#[tokio::test]
async fn waiter_that_is_terminated_as_it_is_granted_the_lock_releases_it() {
    let cluster = one_node().await;
    let caller = Caller::of(&cluster);
    let session = caller.open("holder").await;
    let held = caller.acquire(&session, "job", 0).await;
    let options = ["--ttl", "10m", "--wait", "10m"];
    let mut exec = Exec::start_with(&cluster, &options, ": > \"$0/begun\"");
    caller.wait_queued("job", 1).await;

    kill_process(exec.pid(), Signal::STOP).unwrap();
    wait_state(exec.pid(), |state| state == Some('T')).await;
    caller.release(&held).await;
    kill_process(exec.pid(), Signal::TERM).unwrap();
    kill_process(exec.pid(), Signal::CONT).unwrap();

    assert_eq!(exec.ended().await.signal(), Some(Signal::TERM.as_raw()));
    assert!(!exec.file("begun").exists());
    acquire_after_end(&caller, &[]).await;
}

/// Regression test: `exec` killed a restarted daemon without reporting it, and split its messages
/// across multiple writes.
#[tokio::test]
async fn killed_daemon_is_named_in_one_write() {
    let cluster = one_node().await;
    // With a datagram socket, each write arrives as a separate message.
    let (messages, stderr) = UnixDatagram::pair().unwrap();
    let output = crate::support::lockring_command()
        .args(["exec", "job", "--quiet", "--ttl", "10m", "--endpoints"])
        .arg(cluster.endpoints().join(","))
        .args(["--", "sh", "-c", "setsid sleep 600 & printf '(pid %s)' $!"])
        .stderr(OwnedFd::from(stderr))
        .output()
        .unwrap();
    assert!(output.status.success());

    let mut message = [0; 1024];
    messages.set_nonblocking(true).unwrap();
    let length = messages.recv(&mut message).unwrap();
    let message = str::from_utf8(&message[..length]).unwrap();
    assert!(message.contains(str::from_utf8(&output.stdout).unwrap()));
    assert!(message.ends_with('\n'), "{message}");
}

#[tokio::test]
async fn terminal_stop_and_continue_apply_to_exec_and_its_command() {
    let cluster = one_node().await;
    // The shell replaces itself with `sleep`. If it started a child instead, it could be stopped in
    // the middle of the fork, and would then show a state other than `T`.
    let script = "cd \"$0\"; echo $$ > itself.new; mv itself.new itself; exec sleep 5";
    let mut exec = Exec::start(&cluster, "10m", script);
    let itself = pid_in(&exec.file("itself")).await;
    kill_process(exec.pid(), Signal::TSTP).unwrap();
    wait_state(exec.pid(), |state| state == Some('T')).await;
    wait_state(itself, |state| state == Some('T')).await;
    kill_process(exec.pid(), Signal::CONT).unwrap();
    assert_eq!(exec.ended().await.code(), Some(0));
}

#[tokio::test]
async fn paused_command_can_be_terminated() {
    let cluster = one_node().await;
    let script = "cd \"$0\"; echo $$ > itself.new; mv itself.new itself; kill -STOP $$";
    let mut exec = Exec::start(&cluster, "10m", script);
    let itself = pid_in(&exec.file("itself")).await;
    wait_state(itself, |state| state == Some('T')).await;
    kill_process(exec.pid(), Signal::TERM).unwrap();
    assert_eq!(exec.ended().await.code(), Some(128 + 15));
}

#[tokio::test]
async fn all_signals_that_can_be_caught_are_forwarded() {
    let cluster = one_node().await;
    let script = "cd \"$0\"; \
        for s in HUP INT QUIT USR1 USR2; do trap \"echo $s >> received\" $s; done; \
        trap 'exit 33' TERM; echo $$ > itself.new; mv itself.new itself; \
        while :; do sleep 0.05; done";
    let mut exec = Exec::start(&cluster, "10m", script);
    pid_in(&exec.file("itself")).await;
    for (signal, name) in [
        (Signal::HUP, "HUP"),
        (Signal::INT, "INT"),
        (Signal::QUIT, "QUIT"),
        (Signal::USR1, "USR1"),
        (Signal::USR2, "USR2"),
    ] {
        kill_process(exec.pid(), signal).unwrap();
        let file = exec.file("received");
        let received = async || {
            let received = std::fs::read_to_string(&file).unwrap_or_default();
            received.lines().any(|line| line == name).then_some(())
        };
        wait_for(name, TIMEOUT, received).await.unwrap();
    }
    kill_process(exec.pid(), Signal::TERM).unwrap();
    assert_eq!(exec.ended().await.code(), Some(33));
}
