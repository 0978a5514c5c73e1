//! Tests of `lockring dev`.

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use jepsen_lite::{Api, isolated_command, wait_for};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use serde_json::{Value, json};

use super::supervisor::is_running;
use crate::support::calls::{despite_elections, fresh_key};
use crate::support::{base_port, lockring_command};

const TIMEOUT: Duration = Duration::from_secs(30);

/// A running `lockring dev`, and its first line of output.
struct Dev {
    process: Child,
    ready: Value,
}

fn command(base_port: u16, arguments: &[&str]) -> Command {
    let mut command = lockring_command();
    command
        .args(["dev", "--json", "--base-port"])
        .arg(base_port.to_string())
        .args(arguments)
        .env("LOCKRING_WORKERS", "2")
        // The container image sets these variables for a single node.
        .env("LOCKRING_DATA_DIR", "/var/lib/lockring")
        .env("LOCKRING_API_LISTEN", "0.0.0.0:7420")
        .stdin(Stdio::null())
        .stdout(Stdio::piped());
    command
}

impl Dev {
    fn start(base_port: u16, arguments: &[&str]) -> Self {
        Self::when_ready(command(base_port, arguments).spawn().unwrap())
    }

    fn when_ready(mut process: Child) -> Self {
        let mut line = String::new();
        let out = process.stdout.take().unwrap();
        BufReader::new(out).read_line(&mut line).unwrap();
        let ready = serde_json::from_str(&line).unwrap_or_else(|_| panic!("no ready line: {line}"));
        Self { process, ready }
    }

    fn pids(&self) -> Vec<Pid> {
        let nodes = self.ready["nodes"].as_array().unwrap();
        let pid = |node: &Value| i32::try_from(node["pid"].as_i64().unwrap()).unwrap();
        nodes
            .iter()
            .map(|node| Pid::from_raw(pid(node)).unwrap())
            .collect()
    }

    fn api(&self, nth: usize) -> Api {
        Api::new(self.ready["nodes"][nth]["api"].as_str().unwrap())
    }

    async fn end(mut self, signal: Signal) -> Option<i32> {
        let pids = self.pids();
        kill_process(Pid::from_child(&self.process), signal).unwrap();
        let ended = async || self.process.try_wait().transpose();
        let ended = wait_for("the end of dev", TIMEOUT, ended)
            .await
            .unwrap()
            .unwrap();
        let gone = async || (!pids.iter().any(|pid| is_running(*pid))).then_some(());
        wait_for("the end of all nodes", TIMEOUT, gone)
            .await
            .unwrap();
        ended.code()
    }
}

/// Acquires the lock `demo`, and returns the fencing token.
async fn acquire(api: &Api) -> u64 {
    let path = "/v1/locks/demo/acquire";
    let key = fresh_key();
    let body = json!({"ttl_ms": 600_000});
    let request = async || api.post_idempotent(path, &key, body.clone()).await;
    let granted = despite_elections(request).await.expect(200).unwrap();
    granted["fence"].as_u64().unwrap()
}

async fn holder_fence(api: &Api) -> Option<u64> {
    let lock = despite_elections(async || api.get("/v1/locks/demo").await).await;
    lock.body["holders"][0]["fence"].as_u64()
}

#[tokio::test]
async fn ready_line_lists_the_nodes_and_ctrl_c_stops_them() {
    let base = base_port();
    let dev = Dev::start(base, &["--ephemeral"]);
    let fields: Vec<_> = dev.ready.as_object().unwrap().keys().cloned().collect();
    assert_eq!(fields, ["nodes", "ready"]);
    assert_eq!(dev.ready["ready"], true);

    let nodes = dev.ready["nodes"].as_array().unwrap();
    assert_eq!(nodes.len(), 3);
    for (node, nth) in nodes.iter().zip(0..) {
        let mut fields: Vec<_> = node.as_object().unwrap().keys().cloned().collect();
        fields.sort();
        assert_eq!(fields, ["api", "id", "pid", "redis"]);
        assert_eq!(node["id"], nth + 1);
        let port = base + 10 * u16::try_from(nth).unwrap();
        assert_eq!(node["api"], format!("http://127.0.0.1:{port}"));
        let redis = format!("redis://127.0.0.1:{}", port + 2);
        assert_eq!(node["redis"], redis);
        let name = std::fs::read_to_string(format!("/proc/{}/comm", node["pid"])).unwrap();
        assert_eq!(name, "lockring\n");
    }

    let fence = acquire(&dev.api(2)).await;
    assert_eq!(holder_fence(&dev.api(1)).await, Some(fence));

    assert_eq!(dev.end(Signal::INT).await, Some(0));
}

#[tokio::test]
async fn ephemeral_cluster_deletes_its_liveness_files() {
    let parent = tempfile::tempdir().unwrap();
    let directory = parent.path().join("life");
    let mut command = command(base_port(), &["--ephemeral", "--nodes", "1"]);
    let dev = Dev::when_ready(
        command
            .env("LOCKRING_LIFE_DIR", &directory)
            .spawn()
            .unwrap(),
    );
    // The command kills the supervisor and `exec`, so that neither of them can delete the file.
    let script = "exec=$(cut -d ' ' -f 4 /proc/$PPID/stat); kill -STOP $exec; kill -9 $exec $PPID";
    lockring_command()
        .args(["exec", "job", "--endpoints", dev.api(0).url()])
        .args(["--", "sh", "-c", script])
        .env("LOCKRING_LIFE_DIR", &directory)
        .status()
        .unwrap();
    let of_another_cluster = directory.join("0123456789abcdef-01234567");
    fs::write(&of_another_cluster, "").unwrap();
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 2);

    assert_eq!(dev.end(Signal::TERM).await, Some(0));
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
    assert!(of_another_cluster.exists());
}

#[tokio::test]
async fn first_requests_can_take_any_lock_and_save_a_checkpoint() {
    // Without a list, the write is the first request that needs feature level 2.
    for (path, body) in [
        ("/v1/acquire-any", json!({"locks": ["a", "b"]})),
        ("/v1/locks/a/acquire", json!({})),
    ] {
        let dev = Dev::start(base_port(), &["--ephemeral", "--nodes", "1"]);
        let api = dev.api(0);
        let granted = api.post(path, body).await;
        let lease = granted.unwrap().expect(200).unwrap();
        let session = &lease["session"];
        let fence = &lease["fence"];
        let write = json!({"session": session, "fence": fence, "version": 0, "text": "1"});
        let saved = api.put("/v1/locks/a/checkpoint", write).await;
        saved.unwrap().expect(200).unwrap();
        assert_eq!(dev.end(Signal::INT).await, Some(0));
    }
}

/// `dev` uses the default `election_ms`, so in a larger cluster, an election could make the request
/// fail.
#[tokio::test]
async fn first_request_after_the_ready_line_succeeds() {
    let dev = Dev::start(base_port(), &["--ephemeral", "--nodes", "1"]);
    let api = dev.api(0);
    let granted = api.post("/v1/locks/demo/acquire", json!({})).await;
    granted.unwrap().expect(200).unwrap();
    assert_eq!(dev.end(Signal::INT).await, Some(0));
}

#[tokio::test]
async fn nodes_stop_without_a_leadership_transfer_and_keep_their_locks() {
    let directory = tempfile::tempdir().unwrap();
    let arguments = ["--data-dir", directory.path().to_str().unwrap()];
    let base = base_port();
    let dev = Dev::start(base, &arguments);
    let fence = acquire(&dev.api(0)).await;
    assert_eq!(dev.end(Signal::INT).await, Some(0));
    for id in 1..=3 {
        let log = directory.path().join(format!("node-{id}.log"));
        let log = std::fs::read_to_string(log).unwrap();
        assert!(log.contains("lockring::server: stopped"), "{log}");
        // The other nodes are also stopping, so a leadership transfer would only delay the
        // shutdown.
        assert!(!log.contains("leadership"), "{log}");
    }

    // The cluster also starts from a copy of its directory.
    let copy = tempfile::tempdir().unwrap();
    let mut cp = isolated_command("cp");
    cp.arg("-a")
        .arg(directory.path().join("."))
        .arg(copy.path());
    assert!(cp.status().unwrap().success());
    let dev = Dev::start(base, &["--data-dir", copy.path().to_str().unwrap()]);
    assert_eq!(holder_fence(&dev.api(0)).await, Some(fence));
    assert_eq!(dev.end(Signal::TERM).await, Some(0));
}

#[tokio::test]
async fn nodes_stop_when_dev_is_killed() {
    let dev = Dev::start(base_port(), &["--ephemeral"]);
    assert_eq!(dev.end(Signal::KILL).await, None);
}

#[tokio::test]
async fn killed_node_is_restarted_only_with_the_restart_option() {
    let dev = Dev::start(base_port(), &["--ephemeral", "--restart"]);
    let first = dev.pids()[0];
    let api = dev.api(0);
    kill_process(first, Signal::KILL).unwrap();
    let back = async || {
        let ready = api.get("/readyz").await.ok()?;
        (ready.status == 200 && test_kill_process(first).is_err()).then_some(())
    };
    wait_for("the node to be back", TIMEOUT, back)
        .await
        .unwrap();
    dev.end(Signal::TERM).await;

    let dev = Dev::start(base_port(), &["--ephemeral"]);
    kill_process(dev.pids()[0], Signal::KILL).unwrap();
    let others = dev.api(1);
    let new_leader = async || {
        let cluster = others.get("/v1/cluster").await.ok()?;
        cluster.body["leader"]
            .as_u64()
            .filter(|leader| *leader != 1)
    };
    wait_for("a leader among the others", TIMEOUT, new_leader)
        .await
        .unwrap();
    assert!(dev.api(0).get("/healthz").await.is_err());
    dev.end(Signal::INT).await;
}

/// Regression test: `dev` failed if another process bound a port after `dev` had found that port to
/// be free.
#[tokio::test]
async fn other_ports_are_chosen_if_one_is_taken_during_the_start() {
    // Start over if the node binds its port before this test does.
    loop {
        let temporary = tempfile::tempdir().unwrap();
        let mut dev = command(0, &["--ephemeral"]);
        let mut process = dev.env("TMPDIR", temporary.path()).spawn().unwrap();
        let port_of_a_node = || {
            let directory = fs::read_dir(temporary.path()).ok()?.next()?.ok()?.path();
            let config = fs::read_to_string(directory.join("node-3.toml")).ok()?;
            let (_, rest) = config.split_once("127.0.0.1:")?;
            rest.split_once('"')?.0.parse::<u16>().ok()
        };
        let taken = loop {
            assert_eq!(process.try_wait().unwrap(), None);
            if let Some(port) = port_of_a_node() {
                break TcpListener::bind(("127.0.0.1", port));
            }
        };
        assert_eq!(Dev::when_ready(process).end(Signal::INT).await, Some(0));
        if taken.is_ok() {
            return;
        }
    }
}

#[tokio::test]
async fn port_in_use_is_reported() {
    let base = base_port();
    let port_of_node_2 = base + 11;
    let _taken = TcpListener::bind(("127.0.0.1", port_of_node_2)).unwrap();
    let output = command(base, &["--ephemeral"])
        .stderr(Stdio::piped())
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(2));
    let error = String::from_utf8(output.stderr).unwrap();
    let expected = format!("cannot listen on 127.0.0.1:{port_of_node_2}");
    assert!(
        error.contains(&expected) && error.contains("--base-port"),
        "{error}"
    );
}

/// A new cluster must start at the current feature level.
#[tokio::test]
async fn first_request_can_reclaim() {
    let dev = Dev::start(0, &["--ephemeral"]);
    let (api, key) = (dev.api(2), fresh_key());
    let body = json!({"owner": "ci", "reclaim": true, "ttl_ms": 3_600_000});
    let acquire = async || {
        api.post_idempotent("/v1/locks/a/acquire", &key, body.clone())
            .await
    };
    despite_elections(acquire).await.expect(200).unwrap();
    dev.end(Signal::INT).await;
}
