//! etcd: locks are keys with a lease, written by transactions over gRPC.
//!
//! To acquire a free lock, a client runs a transaction that creates the lock's key. To wait for a
//! lock, it uses etcd's lock service.
//!
//! All connections use mutual TLS, as in Kubernetes. This is etcd's fastest form of authentication:
//! without users and roles, etcd performs no per-request checks.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use etcd_client::{
    Certificate, Compare, CompareOp, ConnectOptions, Identity, LockOptions, PutOptions, TlsOptions,
    Txn, TxnOp,
};

use super::{Client, Cluster, TLS_FILES, TTL, generate_certificates};
use crate::servers::{Servers, free_ports};

pub(super) fn binary() -> String {
    super::binary("ETCD", "etcd")
}

pub(crate) struct Etcd {
    endpoints: [String; 3],
    options: ConnectOptions,
}

impl Etcd {
    async fn client(&self, endpoints: &[String]) -> Result<etcd_client::Client> {
        Ok(etcd_client::Client::connect(endpoints, Some(self.options.clone())).await?)
    }
}

impl Cluster for Etcd {
    type Client = Task;
    type SharedClient = Task;

    async fn start(servers: &mut Servers) -> Result<Self> {
        let ports: [u16; 6] = free_ports()?;
        let [ca, certificate, key] = generate_certificates(servers)?;
        let tls = TlsOptions::new().ca_certificate(Certificate::from_pem(ca));
        let options =
            ConnectOptions::new().with_tls(tls.identity(Identity::from_pem(certificate, key)));

        let url = |port: u16| format!("https://127.0.0.1:{port}");
        let peers = ports[3..]
            .iter()
            .map(|port| servers.peer_port(*port).map(url))
            .collect::<Result<Vec<_>>>()?;
        let members = (0..3)
            .map(|node| format!("{node}={}", peers[node]))
            .collect::<Vec<_>>()
            .join(",");

        for node in 0..3 {
            let client = url(ports[node]);
            let peer = url(ports[node + 3]);
            let mut command = Command::new(binary());
            command.args(["--name", &node.to_string()]);
            command.args(["--data-dir", &format!("data-{node}")]);
            command.args([
                "--listen-client-urls",
                &client,
                "--advertise-client-urls",
                &client,
            ]);
            command.args([
                "--listen-peer-urls",
                &peer,
                "--initial-advertise-peer-urls",
                &peers[node],
            ]);
            command.args(["--initial-cluster", &members, "--log-level", "error"]);
            // The default quota is too small for a million leases.
            command.args(["--quota-backend-bytes", "8589934592"]);

            for (option, file) in ["trusted-ca", "cert", "key"].into_iter().zip(TLS_FILES) {
                command.args(["", "peer-"].map(|side| format!("--{side}{option}-file={file}")));
            }
            command.args(["--client-cert-auth", "--peer-client-cert-auth"]);

            servers.start(&command)?;
        }

        let endpoints = [url(ports[0]), url(ports[1]), url(ports[2])];
        Ok(Self { endpoints, options })
    }

    async fn leader(&self) -> Result<usize> {
        let mut leader = None;
        for (node, endpoint) in self.endpoints.chunks(1).enumerate() {
            let mut client = self.client(endpoint).await?;
            let status = client.status().await?;
            let member = status.header().context("no header")?.member_id();
            if status.leader() == member {
                leader = Some(node);
            }
        }
        leader.context("no leader")
    }

    async fn connect(&self, node: usize) -> Result<Task> {
        Task::open(self.client(&self.endpoints[node..=node]).await?).await
    }

    async fn shared_clients(&self, tasks: usize) -> Result<Vec<Task>> {
        let task = Task::open(self.client(&self.endpoints).await?).await?;
        Ok(vec![task; tasks])
    }
}

/// A task with its own client, or with a clone of a shared one.
#[derive(Clone)]
pub(crate) struct Task {
    client: etcd_client::Client,
    lease: i64,
    /// The key of the lock that was acquired last.
    key: Vec<u8>,
    /// The revision at which `acquire` created that key.
    revision: i64,
}

impl Task {
    async fn open(mut client: etcd_client::Client) -> Result<Self> {
        let lease = client
            .lease_grant(TTL.as_secs().cast_signed(), None)
            .await?;
        Ok(Self {
            client,
            lease: lease.id(),
            key: Vec::new(),
            revision: 0,
        })
    }
}

impl Client for Task {
    async fn acquire(&mut self, lock: &str) -> Result<()> {
        let is_free = Compare::create_revision(lock, CompareOp::Equal, 0);
        let options = PutOptions::new().with_lease(self.lease);
        let put = TxnOp::put(lock, "bench", Some(options));
        let transaction = Txn::new().when([is_free]).and_then([put]);
        let response = self.client.txn(transaction).await?;
        ensure!(response.succeeded(), "{lock} is held by another client");
        self.key = lock.into();
        self.revision = response.header().context("no header")?.revision();
        Ok(())
    }

    async fn wait(&mut self, lock: &str) -> Result<()> {
        let options = LockOptions::new().with_lease(self.lease);
        let response = self.client.lock(lock, Some(options)).await?;
        self.key = response.key().to_vec();
        Ok(())
    }

    async fn release(&mut self) -> Result<()> {
        let response = self.client.delete(self.key.as_slice(), None).await?;
        ensure!(response.deleted() == 1, "the lock was lost");
        Ok(())
    }

    async fn read(&mut self, lock: &str) -> Result<()> {
        let response = self.client.get(lock, None).await?;
        ensure!(response.kvs().len() == 1, "{lock} is not held");
        Ok(())
    }

    async fn save(&mut self, lock: &str, text: &str) -> Result<()> {
        let is_holder = Compare::create_revision(lock, CompareOp::Equal, self.revision);
        let put = TxnOp::put(format!("{lock}/checkpoint"), text, None);
        let transaction = Txn::new().when([is_holder]).and_then([put]);
        let response = self.client.txn(transaction).await?;
        ensure!(response.succeeded(), "{lock} was lost");
        Ok(())
    }
}
