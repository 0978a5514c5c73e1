//! lockring: three nodes with the default settings.

use std::process::Command;

use anyhow::{Context, Result};
use lockring_client::{Endpoint, LockGuard};
use lockring_load::{Client, Direct};

use super::{Cluster, TTL};
use crate::servers::{Servers, first_line, free_ports};

pub(super) fn program() -> String {
    super::program("LOCKRING", "lockring")
}

pub(crate) struct Lockring {
    /// The addresses of the nodes.
    nodes: Vec<String>,
    /// Their addresses for Redis clients.
    pub(super) redis: Vec<String>,
}

impl Cluster for Lockring {
    type Client = Direct;
    type SharedClient = Shared;

    async fn start(servers: &mut Servers) -> Result<Self> {
        let ports: [u16; 9] = free_ports()?;
        let (ports, _) = ports.as_chunks::<3>();
        let address = |port: u16| format!("127.0.0.1:{port}");
        let (mut nodes, mut members) = (Vec::new(), Vec::new());
        for (id, [api, peer, _]) in (1..).zip(ports) {
            let (api, peer) = (address(*api), address(servers.peer_port(*peer)?));
            members.push(format!("--member={id}=http://{api},{peer}"));
            nodes.push(format!("http://{api}"));
        }
        for (id, [_, peer, redis]) in (1..).zip(ports) {
            let mut command = Command::new(program());
            command.args(["serve", "--cluster-id=bench"]).args(&members);
            command.args([format!("--id={id}"), format!("--data-dir=data-{id}")]);
            command.args(["--peer-listen", &address(*peer)]);
            servers.start(command.args(["--redis-listen", &address(*redis)]))?;
        }
        let init = ["cluster", "init", "--endpoints", &nodes[0]];
        servers.wait(async || first_line(&program(), &init)).await?;
        let redis = ports.iter().map(|[.., redis]| address(*redis)).collect();
        Ok(Self { nodes, redis })
    }

    async fn leader(&self) -> Result<usize> {
        let client = lockring_client::Client::new(self.nodes.iter().map(String::as_str))?;
        let cluster = client.cluster().await?;
        let leader = cluster
            .nodes
            .iter()
            .find(|node| Some(node.id) == cluster.leader);
        let address = &leader.context("no leader")?.api;
        let node = self.nodes.iter().position(|node| node == address);
        node.with_context(|| format!("unknown leader {address}"))
    }

    async fn connect(&self, node: usize) -> Result<Direct> {
        let endpoint = Endpoint::parse(&self.nodes[node])?;
        Direct::open(lockring_load::connect(&[endpoint], None).await?, TTL).await
    }

    async fn share(&self, tasks: usize) -> Result<Vec<Shared>> {
        let client = lockring_client::Client::new(self.nodes.iter().map(String::as_str))?;
        let task = || Shared {
            client: client.clone(),
            held: None,
        };
        Ok(std::iter::repeat_with(task).take(tasks).collect())
    }
}

/// A task that uses the client crate. All tasks share one client.
pub(crate) struct Shared {
    client: lockring_client::Client,
    held: Option<LockGuard>,
}

impl Client for Shared {
    async fn acquire(&mut self, lock: &str) -> Result<()> {
        self.held = Some(self.client.lock(lock).ttl(TTL).await?);
        Ok(())
    }

    async fn wait(&mut self, lock: &str) -> Result<()> {
        self.acquire(lock).await
    }

    async fn release(&mut self) -> Result<()> {
        let guard = self.held.take().context("no lock is held")?;
        Ok(guard.release().await?)
    }

    async fn read(&mut self, lock: &str) -> Result<()> {
        self.client.get_lock(lock).await?;
        Ok(())
    }
}
