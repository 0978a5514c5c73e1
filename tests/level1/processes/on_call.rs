//! `lockring why` distinguishes the reasons why a lock was lost, and the commands in
//! `docs/operations/inspecting-locks.md` work.

use std::time::Duration;

use jepsen_lite::{Cluster, wait_for};
use rustix::process::{Signal, kill_process};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::commands::run;
use super::dead_holders::{COMMAND, Reaper, kill_both};
use super::supervisor::{Exec, pid_in};
use crate::support::calls::{Caller, fresh_key};
use crate::support::{one_node, snippets, three_nodes_with_fast_elections};

const PAGE: &str = include_str!("../../../docs/operations/inspecting-locks.md");
const TIMEOUT: Duration = Duration::from_secs(60);

/// Starts `lockring exec` with the lock `job`. Returns the process and the lease's fencing token.
async fn start_job(cluster: &Cluster, ttl: &str) -> (Exec, u64) {
    let exec = Exec::start(cluster, ttl, COMMAND);
    pid_in(&exec.file("itself")).await;
    (exec, Caller::of(cluster).held_fence("job").await.unwrap())
}

/// Waits until `lockring why` explains the lease with this fencing token, and checks that the
/// explanation contains `cause`.
async fn explained(cluster: &Cluster, fence: u64, cause: &str) -> String {
    let ended = async || {
        let (why, _) = run(cluster, "why job").await;
        why.contains(&format!("held the lock with fencing token {fence} "))
            .then_some(why)
    };
    let why = wait_for("an explanation", TIMEOUT, ended).await.unwrap();
    println!("{why}");
    assert!(why.contains(cause), "{why}");
    why
}

#[tokio::test]
async fn why_tells_the_causes_of_lost_locks_apart_on_every_node() {
    let mut cluster = three_nodes_with_fast_elections().await;
    let caller = Caller::of(&cluster);

    let reaper = Reaper::start(&cluster);
    let (mut exec, fence) = start_job(&cluster, "10m").await;
    kill_both(&mut exec).await;
    explained(&cluster, fence, "process had died").await;
    drop(reaper);

    let (_exec, fence) = start_job(&cluster, "10m").await;
    assert_eq!(run(&cluster, "revoke job --reason deploy").await.1, 0);
    let why = explained(&cluster, fence, "An operator had revoked").await;
    assert!(!why.contains("process had died"), "{why}");

    let body = json!({"ttl_ms": 600_000, "max_hold_ms": 100});
    let granted = caller
        .post("/v1/locks/job/acquire", &fresh_key(), body)
        .await;
    let fence = granted.body["fence"].as_u64().unwrap();
    explained(&cluster, fence, "maximum hold time").await;

    let (exec, fence) = start_job(&cluster, "6s").await;
    kill_process(exec.pid(), Signal::STOP).unwrap();
    let why = explained(&cluster, fence, "its session expired").await;
    // With the fast elections of this cluster, a loaded host can cause an outage.
    assert!(why.contains("stopped renewing") || why.contains("no working leader"));

    let (mut exec, fence) = start_job(&cluster, "6s").await;
    cluster.ids().for_each(|id| cluster.kill(id).unwrap());
    exec.ended().await;
    cluster.ids().for_each(|id| cluster.restart(id).unwrap());
    let why = explained(&cluster, fence, "a cluster outage").await;
    for id in cluster.ids() {
        let answer = Caller::of_nodes(&cluster, [id])
            .get("/v1/locks/job/why")
            .await;
        assert_eq!(
            answer["explanation"],
            json!(why.lines().map(str::trim).collect::<Vec<_>>())
        );
    }
}

#[tokio::test]
async fn answers_name_the_right_redis_client() {
    let cluster = one_node().await;
    let send = async |name: &str, command: &str| {
        let mut node = TcpStream::connect(cluster.redis(1)).await.unwrap();
        let request = format!("CLIENT SETNAME {name}\r\n{command}\r\nQUIT\r\n");
        node.write_all(request.as_bytes()).await.unwrap();
        node.read_to_end(&mut Vec::new()).await.unwrap();
    };
    send("alice", "SET job a PX 600000").await;
    send("bob", "SET job b PX 1200000").await;
    assert_eq!(run(&cluster, "revoke job --reason deploy").await.1, 0);
    let (why, _) = run(&cluster, "why job").await;
    assert!(
        why.starts_with("alice (") && why.contains("Next, bob ("),
        "{why}"
    );
    assert!(
        why.contains("The session's TTL was 10m00s, and no renewal"),
        "{why}"
    );
    let (history, _) = run(&cluster, "history --owner bob").await;
    assert!(history.contains("deploy"), "{history}");
    send("bob", "DEL job").await;
    let (why, _) = run(&cluster, "why job").await;
    assert!(
        why.contains("a Redis client, possibly the holder itself, deleted the key"),
        "{why}"
    );
}

#[tokio::test]
async fn commands_for_whoever_is_on_call_work() {
    let cluster = one_node().await;
    let caller = Caller::of(&cluster);
    let body = json!({"owner": "worker-7/4711", "ttl_ms": 600_000, "max_hold_ms": 1});
    caller
        .post("/v1/locks/reports%2Fnightly/acquire", &fresh_key(), body)
        .await;
    let session = caller.open("worker-8/815").await;
    caller.acquire(&session, "reports%2Fnightly", 60_000).await;
    let counted = async || {
        let (top, _) = run(&cluster, "top --json").await;
        top.contains(r#""grants":2,"expiries":1"#).then_some(())
    };
    wait_for("the counts", TIMEOUT, counted).await.unwrap();

    let blocks = snippets::blocks(PAGE).filter(|(language, _)| *language == "sh");
    let directory = tempfile::tempdir().unwrap();
    let output = snippets::run(blocks, directory.path(), &cluster.endpoints());
    for (part, times) in [
        ("EXPIRIES\nreports/nightly", 2),
        ("lost the lock", 2),
        ("hold time reached", 2),
    ] {
        assert_eq!(output.matches(part).count(), times, "{part}: {output}");
    }
}
