//! lockring: three nodes with TLS and two access tokens, and otherwise the default settings.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use lockring_client::wire::InitCluster;
use lockring_client::{Endpoint, LockGuard, Tls};
use lockring_load::{Client, DirectClient};
use tokio::time::sleep;

use super::{Cluster, TLS_FILES, TTL, generate_certificates};
use crate::servers::{Servers, free_ports};

/// The access token of the measured clients.
const BUSY_TOKEN: &str = "token-of-the-clients-that-are-measured";
/// The access token of a second, mostly idle tenant; see `Lockring::background_load`.
const QUIET_TOKEN: &str = "token-of-their-quiet-neighbour";
const NEIGHBOUR_INTERVAL: Duration = Duration::from_millis(200);

pub(super) fn binary() -> String {
    super::binary("LOCKRING", "lockring")
}

pub(crate) struct Lockring {
    /// The API addresses of the nodes.
    nodes: Vec<String>,
    /// The nodes' addresses for Redis clients.
    pub(super) redis: Vec<String>,
    tls: Option<Tls>,
}

impl Lockring {
    /// Starts the nodes with TLS and access tokens if `tls` is set, and with neither otherwise.
    pub(super) async fn start_with(servers: &mut Servers, tls: Option<Tls>) -> Result<Self> {
        let (scheme, config) = match tls {
            Some(_) => ("https", secure_config(servers)?),
            None => ("http", String::new()),
        };
        fs::write(servers.directory().join("node.toml"), config)?;

        let ports: [u16; 9] = free_ports()?;
        let (ports, _) = ports.as_chunks::<3>();
        let address = |port: u16| format!("127.0.0.1:{port}");
        let mut nodes = Vec::new();
        let mut members = Vec::new();
        for (id, [api, peer, _]) in (1..).zip(ports) {
            let api = address(*api);
            let peer = address(servers.peer_port(*peer)?);
            members.push(format!("--member={id}={scheme}://{api},{peer}"));
            nodes.push(format!("{scheme}://{api}"));
        }

        for (id, [_, peer, redis]) in (1..).zip(ports) {
            let mut command = Command::new(binary());
            command
                .args(["serve", "--config=node.toml", "--cluster-id=bench"])
                .args(&members);
            command.args([format!("--id={id}"), format!("--data-dir=data-{id}")]);
            command.args(["--peer-listen", &address(*peer)]);
            servers.start(command.args(["--redis-listen", &address(*redis)]))?;
        }

        let cluster = Self {
            nodes,
            redis: ports.iter().map(|[.., redis]| address(*redis)).collect(),
            tls,
        };

        let client = cluster.client(BUSY_TOKEN)?;
        let init = InitCluster {
            single: false,
            new_nodes: true,
        };
        servers
            .wait_until(async || Ok(client.admin().init_cluster(&init).await?))
            .await?;
        Ok(cluster)
    }

    fn client(&self, token: &str) -> Result<lockring_client::Client> {
        let mut builder = lockring_client::Client::builder();
        for node in &self.nodes {
            builder = builder.endpoint(node.as_str());
        }
        if let Some(tls) = &self.tls {
            builder = builder.tls(tls.clone()).token(token);
        }
        Ok(builder.build()?)
    }
}

/// Writes the access token files, and returns the node configuration for the tokens and for TLS.
fn secure_config(servers: &Servers) -> Result<String> {
    let [ca, certificate, key] = TLS_FILES;
    let mut config = format!("[tls]\nca = {ca:?}\ncertificate = {certificate:?}\nkey = {key:?}\n");
    for (name, token) in [("busy", BUSY_TOKEN), ("quiet", QUIET_TOKEN)] {
        fs::write(servers.directory().join(name), token)?;
        config += &format!("[[tokens]]\nname = {name:?}\nfile = {name:?}\n");
        config += "permissions = ['read', 'lock', 'operate']\nstored_mib_max = 512\n";
    }
    Ok(config)
}

impl Cluster for Lockring {
    type Client = DirectClient;
    type SharedClient = SharedTask;

    async fn start(servers: &mut Servers) -> Result<Self> {
        let [ca, ..] = generate_certificates(servers)?;
        Self::start_with(servers, Some(Tls::builder().ca_pem(ca).build()?)).await
    }

    /// Acquires about five locks per second as a second tenant, so that the nodes have to schedule
    /// work among multiple tenants.
    async fn background_load(&self) -> anyhow::Error {
        let client = match self.client(QUIET_TOKEN) {
            Ok(client) => client,
            Err(error) => return error,
        };
        loop {
            drop(client.lock("neighbour").await);
            sleep(NEIGHBOUR_INTERVAL).await;
        }
    }

    async fn leader(&self) -> Result<usize> {
        let cluster = self.client(BUSY_TOKEN)?.admin().cluster().await?;
        let leader = cluster
            .nodes
            .iter()
            .find(|node| Some(node.id) == cluster.leader);
        let address = &leader.context("no leader")?.api;
        self.nodes
            .iter()
            .position(|node| node == address)
            .with_context(|| format!("unknown leader {address}"))
    }

    async fn connect(&self, node: usize) -> Result<DirectClient> {
        let endpoint = Endpoint::parse_with(&self.nodes[node], self.tls.as_ref())?;
        DirectClient::open(
            lockring_load::connect(&[endpoint], Some(BUSY_TOKEN)).await?,
            TTL,
        )
        .await
    }

    async fn shared_clients(&self, tasks: usize) -> Result<Vec<SharedTask>> {
        let client = self.client(BUSY_TOKEN)?;
        let task = || SharedTask {
            client: client.clone(),
            held: None,
        };
        Ok(std::iter::repeat_with(task).take(tasks).collect())
    }
}

/// A task that uses the client crate. All tasks share one client.
pub(crate) struct SharedTask {
    client: lockring_client::Client,
    held: Option<LockGuard>,
}

impl Client for SharedTask {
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

    async fn save(&mut self, _: &str, text: &str) -> Result<()> {
        let guard = self.held.as_ref().context("no lock is held")?;
        Ok(guard.save(text).await?)
    }
}
