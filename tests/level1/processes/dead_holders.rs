//! The locks of a dead process are released immediately, without waiting for their TTL to expire.

use std::process::Child;

use jepsen_lite::Cluster;
use rustix::process::{Pid, Signal, kill_process};

use super::supervisor::{Exec, acquire_after_end, pid_in};
use crate::support::calls::Caller;
use crate::support::{cluster_options, lockring_command, one_node, three_nodes};

/// Longer than [`acquire_after_end`] waits for the lock.
const TTL: &str = "10m";

/// A command that writes its process ID to a file, and dies together with its supervisor.
pub(crate) const COMMAND: &str =
    "cd \"$0\"; echo $$ > itself.new; mv itself.new itself; exec sleep 600";
/// Like [`COMMAND`], but with a child process that outlives the command.
const WITH_CHILD: &str = "cd \"$0\"; setsid sh -c 'echo $$ > far.new; mv far.new far; \
    exec sleep 600' & echo $$ > itself.new; mv itself.new itself; wait";

/// `lockring reaper`. It is killed on drop.
pub(crate) struct Reaper(Child);

impl Reaper {
    pub(crate) fn start(cluster: &Cluster) -> Self {
        let mut command = lockring_command();
        command.args(["reaper", "--endpoints", &cluster.endpoints().join(",")]);
        Self(command.spawn().unwrap())
    }
}

impl Drop for Reaper {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Kills `exec` and its supervisor, as happens when a container is stopped. Returns the command's
/// process ID.
pub(crate) async fn kill_both(exec: &mut Exec) -> Pid {
    let command = pid_in(&exec.file("itself")).await;
    let supervisor = exec.supervisor().await;
    // Pause `exec` first, so that it cannot react to the death of its supervisor.
    kill_process(exec.pid(), Signal::STOP).unwrap();
    kill_process(supervisor, Signal::KILL).unwrap();
    exec.process.kill().unwrap();
    command
}

#[tokio::test]
async fn supervisor_frees_the_lock_of_a_killed_exec() {
    let cluster = one_node().await;
    let mut exec = Exec::start(&cluster, TTL, COMMAND);
    let command = pid_in(&exec.file("itself")).await;
    exec.process.kill().unwrap();
    acquire_after_end(&Caller::of(&cluster), &[command]).await;
}

#[tokio::test]
async fn supervisor_has_the_access_token_of_its_exec() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "token-of-a-worker").unwrap();
    let path = file.path().to_str().unwrap();
    let mut options = cluster_options(1);
    options.sections =
        format!("[[tokens]]\nname = 'worker'\nfile = {path:?}\npermissions = ['lock']\n");
    let cluster = Cluster::start(options).await.unwrap();

    let directory = tempfile::tempdir().unwrap();
    let pipe = directory.path().join("pipe");
    rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, rustix::fs::Mode::RWXU).unwrap();
    let as_text = ["--token", "token-of-a-worker"];
    let from_pipe = ["--token-file", pipe.to_str().unwrap()];
    let written = pipe.clone();
    std::thread::spawn(move || std::fs::write(written, "token-of-a-worker").unwrap());

    for [option, value] in [as_text, from_pipe] {
        let mut exec = Exec::start_with(&cluster, &["--ttl", TTL, option, value], COMMAND);
        pid_in(&exec.file("itself")).await;
        exec.process.kill().unwrap();

        let next = lockring_command()
            .args(["exec", "job", "--endpoints", &cluster.endpoints().join(",")])
            .args(as_text)
            .args(["--wait", "1m", "--", "true"])
            .output()
            .unwrap();
        assert!(next.status.success(), "{option}: {next:?}");
    }
}

#[tokio::test]
async fn reaper_frees_the_lock_when_all_processes_are_dead() {
    let cluster = three_nodes().await;
    let caller = Caller::of(&cluster);
    let _reaper = Reaper::start(&cluster);
    let mut exec = Exec::start(&cluster, TTL, COMMAND);
    let command = kill_both(&mut exec).await;
    let next = acquire_after_end(&caller, &[command]).await;
    caller.release(&next).await;

    let mut exec = Exec::start(&cluster, TTL, WITH_CHILD);
    let child = pid_in(&exec.file("far")).await;
    let command = kill_both(&mut exec).await;
    let waiter = async { acquire_after_end(&caller, &[command, child]).await };
    let kill_child = async {
        // The child is still running, so the lock must remain held.
        tokio::time::sleep(std::time::Duration::from_secs(3)).await;
        kill_process(child, Signal::KILL).unwrap();
    };
    tokio::join!(waiter, kill_child);
}

#[tokio::test]
async fn program_gets_its_own_lock_after_a_crash() {
    let cluster = one_node().await;
    let mut exec = Exec::start(&cluster, TTL, COMMAND);
    kill_both(&mut exec).await;
    let mut again = Exec::start(&cluster, TTL, "exit 7");
    assert_eq!(again.ended().await.code(), Some(7));
}
