//! Starts, signals and observes cache nodes.

pub(crate) mod dev;
pub(crate) mod values;

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use jepsen_lite::{Api, Cluster, WaitProgress, short_or_thorough, wait_for, wait_with_progress};
use lockring_client::{Client, RingSnapshot};
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, RedisResult};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use super::{lockring_command, one_node};

/// How long a test waits without progress before it fails.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// A running cache node. It is killed on drop.
pub(crate) struct CacheNode {
    pub(crate) member: String,
    pub(crate) process: Child,
    /// `HOST:PORT` for clients.
    pub(crate) address: String,
}

/// Returns the command that starts a cache node on any free port.
pub(crate) fn command(cluster: &Cluster, member: &str) -> Command {
    command_at(cluster, member, "127.0.0.1:0")
}

/// Returns the command that starts a cache node on `address`.
pub(crate) fn command_at(cluster: &Cluster, member: &str, address: &str) -> Command {
    let mut command = lockring_command();
    let endpoints = cluster.endpoints().join(",");
    command.env("LOCKRING_ENDPOINTS", endpoints);
    command.args(["cache", "--json", "--member", member, "--listen", address]);
    command
}

impl CacheNode {
    /// Starts a cache node with the additional arguments `more`, and waits for its ready line.
    /// Unless `more` contains `--ttl`, the TTL is long enough that the session does not expire on a
    /// loaded host.
    pub(crate) fn start(cluster: &Cluster, dir: &Path, member: &str, more: &[&str]) -> Self {
        let log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(dir.join(format!("{member}.log")));
        let (mut command, more) = match more {
            ["--listen", address, more @ ..] => (command_at(cluster, member, address), more),
            _ => (command(cluster, member), more),
        };
        if !more.contains(&"--ttl") {
            command.args(["--ttl", "1h"]);
        }
        Self::spawn(member, command.args(more).stderr(log.unwrap()))
    }

    /// Runs a [`command`], and waits for its ready line.
    pub(crate) fn spawn(member: &str, command: &mut Command) -> Self {
        let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        let stdout = process.stdout.take().unwrap();
        BufReader::new(stdout).read_line(&mut line).unwrap();
        let ready: Value = serde_json::from_str(&line)
            .unwrap_or_else(|error| panic!("{member}: {line:?}: {error}"));
        Self {
            member: member.to_owned(),
            process,
            address: ready["address"].as_str().unwrap().to_owned(),
        }
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }

    /// Returns the exit status, or `None` if the process is still running.
    pub(crate) fn status(&mut self) -> Option<ExitStatus> {
        self.process.try_wait().unwrap()
    }

    /// Waits until the node has handed off its slots and exited, and checks that it exited
    /// successfully.
    pub(crate) async fn drained(&mut self, cluster: &Cluster) {
        let status = self.ended(cluster).await;
        assert!(status.success(), "{}: {status}", self.member);
    }

    pub(crate) async fn ended(&mut self, cluster: &Cluster) -> ExitStatus {
        let what = format!("the end of {}", self.member);
        let exited = async || match self.status() {
            Some(status) => Some(WaitProgress::Done(status)),
            None => Some(WaitProgress::At(
                ring(&cluster.api(1)).await?["table"]["epoch"].as_u64(),
            )),
        };
        wait_with_progress(&what, TIMEOUT, exited).await.unwrap()
    }
}

impl Drop for CacheNode {
    fn drop(&mut self) {
        // The process may have exited already. SIGKILL also kills a paused process.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Returns the ring's members and slot table.
pub(crate) async fn ring(api: &Api) -> Option<Value> {
    let ring = api.get("/v1/rings/cache").await;
    ring.ok()?.expect(200).ok()
}

/// Returns the current state of the ring, which can locate the owner of a key.
pub(crate) async fn snapshot(cluster: &Cluster) -> Arc<RingSnapshot> {
    let client = Client::new(cluster.endpoints()).unwrap();
    client.follow_ring("cache").await.unwrap().snapshot()
}

/// Waits until the ring consists of exactly these members, and no slots are migrating.
pub(crate) async fn settled(api: &Api, members: &[&str]) {
    let look = async || {
        let ring = ring(api).await?;
        let list = ring["members"].as_array()?;
        let active = list.iter().filter(|member| member["state"] == "active");
        let names = active.filter_map(|member| member["member"].as_str());
        let is_still = ring["table"]["moving"].as_array()?.is_empty();
        Some(
            if is_still && list.len() == members.len() && names.eq(members.iter().copied()) {
                WaitProgress::Done(())
            } else {
                WaitProgress::At(ring["table"]["epoch"].as_u64())
            },
        )
    };
    let what = format!("{members:?} to share the ring");
    wait_with_progress(&what, TIMEOUT, look).await.unwrap();
}

/// A lock cluster, and a directory for the logs of its cache nodes.
pub(crate) struct Setup {
    pub(crate) cluster: Cluster,
    dir: TempDir,
}

impl Setup {
    pub(crate) async fn new() -> Self {
        Self::on(one_node().await)
    }

    pub(crate) fn on(cluster: Cluster) -> Self {
        Self {
            cluster,
            dir: tempfile::tempdir().unwrap(),
        }
    }

    /// Starts cache nodes, and waits until they share the ring.
    ///
    /// Migrating slots is slow in a debug build, so in the short form of a test, the first node
    /// keeps most of the slots.
    pub(crate) async fn start(&self, members: &[&str], more: &[&str]) -> Vec<CacheNode> {
        let first = [more, &["--weight", short_or_thorough("8", "1")]].concat();
        let mut nodes = vec![self.start_one(members[0], &first)];
        for member in &members[1..] {
            nodes.push(self.start_one(member, more));
        }
        settled(&self.cluster.api(1), members).await;
        nodes
    }

    /// Starts the node `large`, and then the node `small` with a ninth of the slots. This is much
    /// faster than an even split, and `small` has to forward most of its clients' keys.
    pub(crate) async fn start_small_and_large(&self) -> [CacheNode; 2] {
        let large = self.start_one("large", &["--weight", "8"]);
        let small = self.start_one("small", &[]);
        settled(&self.cluster.api(1), &["large", "small"]).await;
        [small, large]
    }

    pub(crate) fn start_one(&self, member: &str, more: &[&str]) -> CacheNode {
        CacheNode::start(&self.cluster, self.dir.path(), member, more)
    }

    /// Waits until a cache node has logged `text`. Nodes write their logs in the background.
    pub(crate) async fn wait_logged(&self, member: &str, text: &str) {
        let path = self.dir.path().join(format!("{member}.log"));
        let is_logged = async || std::fs::read_to_string(&path).unwrap().find(text);
        wait_for(text, TIMEOUT, is_logged).await.unwrap();
    }

    pub(crate) async fn has_members(&self, count: usize) {
        let look = async || {
            let ring = ring(&self.cluster.api(1)).await?;
            (ring["members"].as_array()?.len() == count).then_some(())
        };
        wait_for("the members of the ring", TIMEOUT, look)
            .await
            .unwrap();
    }
}

/// Connects to a cache node.
pub(crate) async fn connect(address: &str) -> RedisResult<MultiplexedConnection> {
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(TIMEOUT))
        .set_response_timeout(Some(TIMEOUT));
    let client = redis::Client::open(format!("redis://{address}"))?;
    client
        .get_multiplexed_async_connection_with_config(&config)
        .await
}
