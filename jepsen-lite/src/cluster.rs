//! A cluster of real processes, with methods to control them and to inject faults.

mod wiring;

use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use anyhow::Context;
use rustix::process::Signal;
use tempfile::TempDir;

use crate::api::Api;
use crate::link::Mesh;
use crate::node::Node;
use crate::options::{Infrastructure, Options, TOKEN, Wiring};
use crate::ports::ReservedPort;
use crate::wait::wait_for;

/// A running cluster, whose node IDs start at 1.
///
/// Dropping the cluster kills its processes and deletes its files. If the test is panicking, the
/// last log lines of each node are printed first.
#[derive(Debug)]
pub struct Cluster {
    options: Options,
    nodes: Vec<Node>,
    mesh: Mesh,
    /// Ports for nodes that may be added later: API, peer and Redis.
    spares: Vec<[u16; 3]>,
    /// Keeps the ports of all nodes and spares reserved.
    reserved: Vec<ReservedPort>,
    dir: TempDir,
}

/// How long to wait for a node to become ready, or for a leader. Generous, because tests run in
/// parallel on loaded hosts.
const READY_TIMEOUT: Duration = Duration::from_secs(90);
/// How long a node may take to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

impl Cluster {
    /// Starts the nodes and waits until all are ready.
    ///
    /// # Errors
    /// Returns an error if a node cannot be started or does not become ready. In the latter case,
    /// the error includes the last log lines of each node.
    pub async fn start(options: Options) -> anyhow::Result<Self> {
        let mut cluster = Self::spawn(options)?;
        let first = cluster.nodes.first().map(|node| node.api.clone());
        let Some(api) = first else { return Ok(cluster) };
        tokio::try_join!(api.init(), cluster.wait_all_ready())
            .with_context(|| cluster.log_tails())?;
        Ok(cluster)
    }

    /// Creates the proxies and configuration files, and starts the nodes without waiting for them.
    fn spawn(options: Options) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("lockring-").tempdir()?;
        let spare_count = match options.wiring {
            Wiring::Direct => 0,
            Wiring::Proxied { spares, .. } => spares,
        };

        let mut cluster = Self {
            nodes: Vec::new(),
            mesh: Mesh::default(),
            spares: Vec::new(),
            reserved: Vec::new(),
            options,
            dir,
        };

        let ports = (0..cluster.options.nodes + spare_count)
            .map(|_| cluster.reserve_ports())
            .collect::<Result<Vec<_>, _>>()?;
        let (initial_ports, spares) = ports.split_at(usize::try_from(cluster.options.nodes)?);
        cluster.spares = spares.to_vec();
        for ports in initial_ports {
            cluster.add_node(*ports)?;
        }

        cluster.wire(&ports)?;
        for index in 0..cluster.nodes.len() {
            cluster.write_config(index)?;
            cluster.nodes[index].start()?;
        }
        Ok(cluster)
    }

    /// Reserves the ports of one node: API, peer and Redis.
    fn reserve_ports(&mut self) -> anyhow::Result<[u16; 3]> {
        let mut ports = [0; 3];
        for port in &mut ports {
            let reserved = ReservedPort::open().context("cannot reserve a port")?;
            *port = reserved.address.port();
            self.reserved.push(reserved);
        }
        Ok(ports)
    }

    /// Adds a node without starting it.
    fn add_node(&mut self, [api, peer, redis]: [u16; 3]) -> anyhow::Result<u64> {
        let id = self.nodes.len() as u64 + 1;
        let api = self.options.api(api)?;
        let dir = self.dir.path();
        let path = dir.display().to_string();
        let expand_placeholders = |text: &str| {
            text.replace("{node}", &id.to_string())
                .replace("{dir}", &path)
        };
        let environment = self
            .options
            .environment
            .iter()
            .map(|(name, value)| (name.clone(), expand_placeholders(value)));

        let mut node = Node::new(id, &self.options.binary, dir, api, peer);
        node.redis = format!("127.0.0.1:{redis}");
        node.environment = environment.collect();
        node.fsync_delay = self.options.infrastructure.fsync_delay;
        self.nodes.push(node);
        Ok(id)
    }

    /// The proxied links of the cluster. Empty if the nodes are connected directly.
    #[must_use]
    pub fn mesh(&self) -> &Mesh {
        &self.mesh
    }

    pub(crate) const fn infrastructure(&self) -> Infrastructure {
        self.options.infrastructure
    }

    /// The directory with the cluster's files.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Starts an additional node and returns its ID. The node is not a member of the cluster until
    /// you add it through the API.
    ///
    /// # Errors
    /// Returns an error if the node cannot be started.
    pub fn start_another(&mut self) -> anyhow::Result<u64> {
        let ports = if self.spares.is_empty() {
            self.reserve_ports()?
        } else {
            self.spares.remove(0)
        };
        let id = self.add_node(ports)?;
        self.write_config(self.nodes.len() - 1)?;
        self.node(id).start()?;
        Ok(id)
    }

    fn node(&mut self, id: u64) -> &mut Node {
        &mut self.nodes[id as usize - 1]
    }

    /// The IDs of all nodes.
    pub fn ids(&self) -> impl Iterator<Item = u64> + use<> {
        1..=self.nodes.len() as u64
    }

    /// Returns a client for a node's API. The client bypasses the proxies.
    #[must_use]
    pub fn api(&self, id: u64) -> Api {
        self.nodes[id as usize - 1].api.clone()
    }

    /// Like [`Self::api`], but with an access token that has all permissions.
    pub(crate) fn operator(&self, id: u64) -> Api {
        self.api(id).with_token(TOKEN)
    }

    /// The address (`HOST:PORT`) on which a node listens for Redis clients.
    #[must_use]
    pub fn redis(&self, id: u64) -> &str {
        &self.nodes[id as usize - 1].redis
    }

    /// The address (`HOST:PORT`) on which a node listens for its peers.
    #[must_use]
    pub fn peer(&self, id: u64) -> &str {
        &self.nodes[id as usize - 1].peer
    }

    /// The direct URLs of all nodes, which bypass the proxies.
    #[must_use]
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes
            .iter()
            .map(|node| node.api.url().to_owned())
            .collect()
    }

    /// The process ID of a node.
    ///
    /// # Errors
    /// Returns an error if the node is not running.
    pub fn pid(&self, id: u64) -> anyhow::Result<u32> {
        self.nodes[id as usize - 1].pid()
    }

    /// The data directory of a node.
    #[must_use]
    pub fn data_dir(&self, id: u64) -> PathBuf {
        self.nodes[id as usize - 1].data_dir()
    }

    /// The configuration file of a node.
    #[must_use]
    pub fn config_path(&self, id: u64) -> PathBuf {
        self.nodes[id as usize - 1].config_path()
    }

    /// Kills a node with SIGKILL.
    ///
    /// # Errors
    /// Returns an error if the node is not running.
    pub fn kill(&mut self, id: u64) -> anyhow::Result<()> {
        self.node(id).kill()
    }

    /// Starts a stopped node with the same data directory and ports as before.
    ///
    /// # Errors
    /// Returns an error if the node is already running.
    pub fn restart(&mut self, id: u64) -> anyhow::Result<()> {
        self.node(id).start()
    }

    /// Sets an environment variable for a node. Takes effect the next time the node starts.
    pub fn set_variable(&mut self, id: u64, name: &str, value: &str) {
        let environment = &mut self.node(id).environment;
        environment.push((name.to_owned(), value.to_owned()));
    }

    /// Sets the binary that a node runs. Takes effect the next time the node starts.
    pub fn set_binary(&mut self, id: u64, binary: impl Into<PathBuf>) {
        self.node(id).binary = binary.into();
    }

    /// Whether a node's process exists. A paused node is considered up.
    ///
    /// # Errors
    /// Returns an error if the operating system does not report the state of the process.
    pub fn is_up(&mut self, id: u64) -> anyhow::Result<bool> {
        let node = self.node(id);
        Ok(node.is_started() && node.try_wait()?.is_none())
    }

    /// Kills the most recently added node and deletes its data. The next node to be added reuses
    /// the ports.
    ///
    /// # Errors
    /// Returns an error if `id` is one of the initial nodes, or is not the most recently added
    /// node.
    pub fn retire(&mut self, id: u64) -> anyhow::Result<()> {
        let last_id = self.nodes.len() as u64;
        anyhow::ensure!(
            id == last_id && id > self.options.nodes,
            "cannot remove node {id}: it is an initial node, or not the last one added"
        );
        if self.is_up(id)? {
            self.kill(id)?;
        }
        if self.data_dir(id).exists() {
            self.wipe(id)?;
        }
        let node = self.nodes.pop().context("no nodes")?;
        self.spares.insert(0, node.ports()?);
        Ok(())
    }

    pub(crate) fn signal(&mut self, id: u64, signal: Signal) -> anyhow::Result<()> {
        self.node(id).signal(signal)
    }

    /// Pauses a node with SIGSTOP.
    ///
    /// # Errors
    /// Returns an error if the node is not running.
    pub fn pause(&mut self, id: u64) -> anyhow::Result<()> {
        self.signal(id, Signal::STOP)
    }

    /// Resumes a paused node with SIGCONT.
    ///
    /// # Errors
    /// Returns an error if the node is not running.
    pub fn resume(&mut self, id: u64) -> anyhow::Result<()> {
        self.signal(id, Signal::CONT)
    }

    /// Shuts down a node with SIGTERM, and returns its exit status.
    ///
    /// # Errors
    /// Returns an error if the node is not running, or does not exit within 30 s, the stop timeout
    /// in `cluster/lockring.service`.
    pub async fn terminate(&mut self, id: u64) -> anyhow::Result<ExitStatus> {
        self.signal(id, Signal::TERM)?;
        self.wait_exit(id, STOP_TIMEOUT).await
    }

    /// Waits until a node's process exits, and returns the exit status.
    ///
    /// # Errors
    /// Returns an error if the process does not exit within `timeout`.
    pub async fn wait_exit(&mut self, id: u64, timeout: Duration) -> anyhow::Result<ExitStatus> {
        let node = self.node(id);
        wait_for(&format!("node {id} to exit"), timeout, async || {
            node.try_wait().transpose()
        })
        .await?
    }

    /// Simulates a full disk: every file write by the node fails until the node is restarted.
    ///
    /// # Errors
    /// Returns an error if the node is not running.
    pub fn fill_disk(&mut self, id: u64) -> anyhow::Result<()> {
        self.node(id).fill_disk()
    }

    /// Deletes the data directory of a stopped node.
    ///
    /// # Errors
    /// Returns an error if the node is running, or has no data directory.
    pub fn wipe(&mut self, id: u64) -> anyhow::Result<()> {
        self.node(id).wipe()
    }

    /// The last log lines of a node.
    #[must_use]
    pub fn log_tail(&self, id: u64) -> String {
        self.nodes[id as usize - 1].log_tail()
    }

    /// The last log lines of each node.
    #[must_use]
    pub fn log_tails(&self) -> String {
        let tail = |node: &Node| format!("--- log of node {}\n{}", node.id, node.log_tail());
        self.nodes.iter().map(tail).collect()
    }

    /// Waits until a node is ready.
    ///
    /// # Errors
    /// Returns an error if the node exits, or is not ready within 90 s.
    pub async fn wait_ready(&mut self, id: u64) -> anyhow::Result<()> {
        let node = self.node(id);
        let what = format!("node {id} to be ready");
        wait_for(&what, READY_TIMEOUT, async || match node.try_wait() {
            Ok(None) => {
                let response = node.api.get("/readyz").await.ok()?;
                (response.status == 200).then_some(Ok(()))
            }
            Ok(Some(status)) => Some(Err(anyhow::anyhow!("node {} exited: {status}", node.id))),
            Err(error) => Some(Err(error)),
        })
        .await?
    }

    /// Waits until all nodes are ready.
    ///
    /// # Errors
    /// Returns an error if a node exits, or is not ready within 90 s.
    pub async fn wait_all_ready(&mut self) -> anyhow::Result<()> {
        for id in self.ids() {
            self.wait_ready(id).await?;
        }
        Ok(())
    }

    /// Waits until a node in `ids` reports a leader that is also in `ids`, and returns the leader's
    /// ID.
    ///
    /// # Errors
    /// Returns an error if no such leader is reported within 90 s.
    pub async fn leader_among(&self, ids: &[u64]) -> anyhow::Result<u64> {
        wait_for("a leader", READY_TIMEOUT, async || {
            for id in ids {
                let Ok(response) = self.operator(*id).get("/v1/cluster").await else {
                    continue;
                };
                let leader = response.body["leader"].as_u64();
                if let Some(leader) = leader.filter(|leader| ids.contains(leader)) {
                    return Some(leader);
                }
            }
            None
        })
        .await
    }

    /// Waits until there is a leader, and returns its ID.
    ///
    /// # Errors
    /// Returns an error if no node reports a leader within 90 s.
    pub async fn leader(&self) -> anyhow::Result<u64> {
        let ids: Vec<_> = self.ids().collect();
        self.leader_among(&ids).await
    }

    /// Waits until there is a leader, and returns the ID of another node.
    ///
    /// # Errors
    /// Returns an error if no node reports a leader within 90 s, or if there is only one node.
    pub async fn follower(&self) -> anyhow::Result<u64> {
        let leader = self.leader().await?;
        let follower = self.ids().find(|id| *id != leader);
        follower.context("the cluster has only one node")
    }

    /// The IDs of all nodes except `id`.
    #[must_use]
    pub fn others(&self, id: u64) -> Vec<u64> {
        self.ids().filter(|other| *other != id).collect()
    }
}

impl Drop for Cluster {
    #[expect(
        clippy::print_stderr,
        reason = "tests capture it and show it with the failure"
    )]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.log_tails());
        }
    }
}
