//! Addresses and files of a `dev` cluster.

use std::fmt::Write as _;
use std::fs;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use lockring_client::wire::route;
use lockring_client::{Call, Connection, Endpoint};
use tokio::time::timeout;

use crate::cli::cert::write_private;
use crate::cli::exit::Exit;
use crate::config::Member;

/// The marker line in a node's configuration file. Settings that the user adds below it are
/// preserved.
const USER_SETTINGS_MARKER: &str =
    "# `lockring dev` regenerates the lines above on every start. The lines below are preserved.";

/// The size of each node's port range. A node uses the first three ports (API, peer and Redis), and
/// a cache node uses the first two (clients and metrics).
const PORTS_PER_NODE: u16 = 10;

/// The offset of a node's Redis port from its API port.
const REDIS_PORT_OFFSET: u16 = 2;

/// How many random base ports [`Layout::on_free_ports`] tries.
const PORT_ATTEMPTS_MAX: u32 = 100;

/// How many lines of a node's log an error message quotes.
const LOG_TAIL_LINES: usize = 12;

/// Addresses and files of a `dev` cluster.
#[derive(Debug)]
pub(super) struct Layout {
    /// The directory for data, logs and configuration files. The path is absolute, so that the
    /// configuration files work from any working directory.
    pub(super) dir: PathBuf,
    /// The nodes, with IDs from 1.
    pub(super) members: Vec<Member>,
    /// The cache nodes. Their IDs follow the IDs of `members`.
    pub(super) caches: Vec<CacheNode>,
    /// The IP address on which the nodes accept clients. Raft traffic always uses the loopback
    /// interface.
    listen: Ipv4Addr,
    /// A listener on the last, otherwise unused port of each node's range. These listeners prevent
    /// a concurrent `lockring dev` from choosing the same ranges.
    reservations: Vec<TcpListener>,
}

/// Returns a node's address for Redis clients. The port is the API port plus 2.
pub(super) fn redis_address(member: &Member) -> Option<String> {
    let (host, port) = member.api.trim_start_matches("http://").rsplit_once(':')?;
    let port: u16 = port.parse().ok()?;
    Some(format!("{host}:{}", port.checked_add(REDIS_PORT_OFFSET)?))
}

/// A cache node and its listen addresses.
#[derive(Debug)]
pub(super) struct CacheNode {
    pub(super) id: u64,
    /// The cache node's member name on the ring.
    pub(super) member: String,
    pub(super) address: String,
    metrics: String,
}

/// Returns the path with which this binary was invoked (`argv[0]`), so that users can copy and run
/// the commands in messages.
pub(super) fn program() -> String {
    std::env::args()
        .next()
        .unwrap_or_else(|| "lockring".to_owned())
}

impl Layout {
    pub(super) fn new(
        dir: &Path,
        nodes: u16,
        caches: u16,
        base: SocketAddrV4,
    ) -> anyhow::Result<Self> {
        let listen = *base.ip();
        let base_port = base.port();
        let host = match listen {
            Ipv4Addr::UNSPECIFIED => Ipv4Addr::LOCALHOST,
            host => host,
        };

        let before_last_node = u32::from(PORTS_PER_NODE) * u32::from(nodes + caches - 1);
        let last = u32::from(base_port) + before_last_node + u32::from(REDIS_PORT_OFFSET);
        if base_port == 0 || last > u32::from(u16::MAX) {
            let message = format!(
                "--base-port {base_port} is out of range: the cluster would use ports up to {last}"
            );
            return Err(Exit::usage(message).into());
        }

        let members = (0..nodes)
            .map(|index| {
                let api = base_port + PORTS_PER_NODE * index;
                Member {
                    id: u64::from(index) + 1,
                    api: format!("http://{host}:{api}"),
                    peer: format!("127.0.0.1:{}", api + 1),
                }
            })
            .collect();

        let caches = (0..caches)
            .map(|index| {
                let offset = nodes + index;
                let port = base_port + PORTS_PER_NODE * offset;
                CacheNode {
                    id: u64::from(offset) + 1,
                    member: format!("cache-{}", index + 1),
                    address: format!("{host}:{port}"),
                    metrics: format!("127.0.0.1:{}", port + 1),
                }
            })
            .collect();

        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let dir = dir.canonicalize()?;
        Ok(Self {
            dir,
            members,
            caches,
            listen,
            reservations: Vec::new(),
        })
    }

    /// Creates a layout whose ports are currently free, by calling `new` with random base ports.
    pub(super) fn on_free_ports(new: impl Fn(u16) -> anyhow::Result<Self>) -> anyhow::Result<Self> {
        let mut attempts_left = PORT_ATTEMPTS_MAX;
        loop {
            // Choose a port from 10,000 to 29,990. This is below the ephemeral port range, which is
            // used for outgoing connections.
            let base_port = rand::random_range(1_000..3_000) * PORTS_PER_NODE;
            let mut layout = new(base_port)?;
            attempts_left -= 1;
            let reserved = layout.reserve_ports(base_port);
            match reserved.and_then(|()| layout.check_ports()) {
                Err(_) if attempts_left > 0 => {}
                checked => return checked.map(|()| layout),
            }
        }
    }

    fn reserve_ports(&mut self, base_port: u16) -> anyhow::Result<()> {
        let last_ports = (base_port + PORTS_PER_NODE - 1..).step_by(PORTS_PER_NODE.into());
        for port in last_ports.take(self.members.len() + self.caches.len()) {
            self.reservations
                .push(TcpListener::bind(("127.0.0.1", port))?);
        }
        Ok(())
    }

    /// Returns the listen address that corresponds to an advertised address.
    fn listen_for(&self, address: &str) -> String {
        let port = address.rsplit(':').next().unwrap_or_default();
        format!("{}:{port}", self.listen)
    }

    pub(super) fn config_path(&self, id: u64) -> PathBuf {
        self.dir.join(format!("node-{id}.toml"))
    }

    pub(super) fn log_path(&self, id: u64) -> PathBuf {
        match self.cache(id) {
            Some(cache) => self.dir.join(format!("{}.log", cache.member)),
            None => self.dir.join(format!("node-{id}.log")),
        }
    }

    fn cache(&self, id: u64) -> Option<&CacheNode> {
        self.caches.iter().find(|cache| cache.id == id)
    }

    /// Returns the name by which messages refer to the node or cache node `id`.
    pub(super) fn name(&self, id: u64) -> String {
        match self.cache(id) {
            Some(cache) => cache.member.clone(),
            None => format!("node {id}"),
        }
    }

    /// Returns the command-line arguments that start the node or cache node `id`.
    pub(super) fn command(&self, id: u64) -> Vec<String> {
        let Some(cache) = self.cache(id) else {
            let config = self.config_path(id).display().to_string();
            // The data of all nodes is in one directory, so a copy of it is consistent.
            let arguments = ["serve", "--adopt-data", "--config", &config];
            return arguments.map(str::to_owned).to_vec();
        };

        let endpoints: Vec<_> = self
            .members
            .iter()
            .map(|member| member.api.as_str())
            .collect();
        let mut arguments = vec!["cache".to_owned(), "--insecure".to_owned()];
        for (option, value) in [
            ("--endpoints", endpoints.join(",").as_str()),
            ("--member", &cache.member),
            ("--listen", &self.listen_for(&cache.address)),
            ("--announce", &cache.address),
            ("--metrics", &cache.metrics),
        ] {
            arguments.extend([option.to_owned(), value.to_owned()]);
        }
        arguments
    }

    /// Returns whether every cache node accepts requests. Slots may still be migrating.
    pub(super) async fn caches_ready(&self) -> bool {
        are_ready(self.caches.iter().map(|cache| &*cache.metrics)).await
    }

    /// The last lines of a node's log.
    pub(super) fn log_tail(&self, id: u64) -> String {
        let log = fs::read(self.log_path(id)).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let lines: Vec<_> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }

    /// Fails if any port is in use. Call this before starting nodes or writing their configuration.
    pub(super) fn check_ports(&self) -> anyhow::Result<()> {
        let nodes = self.members.iter().flat_map(|node| {
            let api = node.api.trim_start_matches("http://").to_owned();
            [Some(api), Some(node.peer.clone()), redis_address(node)]
        });
        let caches = self
            .caches
            .iter()
            .flat_map(|cache| [&cache.address, &cache.metrics]);
        for address in nodes.flatten().chain(caches.cloned()) {
            TcpListener::bind(&address).map_err(|error| {
                Exit::usage(format!(
                    "cannot listen on {address}: {error}\n\
                     Is another `lockring dev` running? Stop it, or choose other ports with \
                     --base-port. --listen must be an address of this host."
                ))
            })?;
        }
        Ok(())
    }

    /// Writes the nodes' configuration files. Lines that the user has appended, such as access
    /// tokens, are preserved.
    ///
    /// Fails if the directory belongs to a cluster with different nodes or ports. The Raft logs in
    /// that directory contain the members' old addresses, on which no node would be listening.
    pub(super) fn write_configs(&self) -> anyhow::Result<()> {
        let cluster = self.cluster_section()?;
        let path = self.dir.join("cluster.toml");
        match fs::read_to_string(&path) {
            Ok(existing) if existing != cluster => {
                let message = format!(
                    "{} contains a cluster with different nodes or ports; see {}\n\
                     Use the same --nodes, --base-port and --listen, or a different --data-dir.",
                    self.dir.display(),
                    path.display()
                );
                return Err(Exit::usage(message).into());
            }
            _ => write_private(&path, &cluster)?,
        }

        for member in &self.members {
            let id = member.id;
            let api = self.listen_for(&member.api);
            let redis = self.listen_for(&redis_address(member).unwrap_or_default());
            let insecure = !self.listen.is_loopback();
            let data = self.dir.join(format!("node-{id}"));

            let path = self.config_path(id);
            let existing = fs::read_to_string(&path).unwrap_or_default();
            let added = existing
                .split_once(USER_SETTINGS_MARKER)
                .map_or("\n", |(_, added)| added);

            // The debug format of a path is quoted and escaped like a TOML string.
            let text = format!(
                "{cluster}\n[node]\nid = {id}\ndata_dir = {data:?}\n\
                 insecure = {insecure}\napi_listen = {api:?}\n\
                 redis_listen = {redis:?}\nredis_flush = true\n\n\
                 {USER_SETTINGS_MARKER}{added}"
            );
            write_private(&path, &text)?;
        }
        Ok(())
    }

    fn cluster_section(&self) -> anyhow::Result<String> {
        let secret = self.secret()?;
        let mut text = format!("[cluster]\nid = \"dev\"\nsecret = {secret:?}\nmembers = [\n");
        for Member { id, api, peer } in &self.members {
            writeln!(text, "    {{ id = {id}, api = {api:?}, peer = {peer:?} }},")
                .expect("writing to a String cannot fail");
        }
        text.push_str("]\n");
        Ok(text)
    }

    /// Returns the cluster secret, which is generated on the first start.
    fn secret(&self) -> anyhow::Result<String> {
        let path = self.dir.join("secret");
        if let Ok(secret) = fs::read_to_string(&path) {
            return Ok(secret);
        }
        let secret = format!("{:032x}", rand::random::<u128>());
        write_private(&path, &secret)?;
        Ok(secret)
    }

    /// Whether every node is ready.
    pub(super) async fn nodes_ready(&self) -> bool {
        are_ready(self.members.iter().map(|member| &*member.api)).await
    }
}

async fn are_ready(nodes: impl Iterator<Item = &str>) -> bool {
    for api in nodes {
        if !is_ready(api).await {
            return false;
        }
    }
    true
}

/// Whether `/readyz` responds with 200 within a second.
async fn is_ready(api: &str) -> bool {
    let probe_timeout = Duration::from_secs(1);
    let status = async {
        let endpoint = Endpoint::parse(api).ok()?;
        let mut connection = Connection::open(&endpoint, None, probe_timeout)
            .await
            .ok()?;
        Some(connection.call(Call::get(route::READYZ)).await.ok()?.status)
    };
    matches!(timeout(probe_timeout, status).await, Ok(Some(200)))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::os::unix::fs::PermissionsExt;

    use jepsen_lite::wait_for;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    fn local(port: u16) -> SocketAddrV4 {
        SocketAddrV4::new(Ipv4Addr::LOCALHOST, port)
    }

    #[tokio::test]
    async fn cluster_is_ready_only_if_all_nodes_are() {
        let listener = tokio::net::TcpListener::bind(local(0)).await.unwrap();
        let ready = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let _ = stream.read(&mut [0; 1024]).await;
                let response = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";
                let _ = stream.write_all(response).await;
            }
        });
        let directory = tempfile::tempdir().unwrap();
        let mut layout = Layout::new(directory.path(), 3, 0, local(7420)).unwrap();
        for member in &mut layout.members {
            member.api.clone_from(&ready);
        }
        // A probe can time out on a loaded host.
        let is_ready = async || layout.nodes_ready().await.then_some(());
        let within = Duration::from_secs(60);
        wait_for("readiness", within, is_ready).await.unwrap();

        layout.members[2].api = "http://127.0.0.1:1".to_owned();
        assert!(!layout.nodes_ready().await);
    }

    #[test]
    fn other_users_cannot_read_the_secret_of_the_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let layout = Layout::new(directory.path(), 1, 0, local(7420)).unwrap();
        // Start with world-readable files, as earlier versions created them.
        for file in ["cluster.toml", "node-1.toml"] {
            let path = layout.dir.join(file);
            fs::write(&path, layout.cluster_section().unwrap()).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        }
        layout.write_configs().unwrap();
        for file in ["secret", "cluster.toml", "node-1.toml"] {
            let metadata = fs::metadata(layout.dir.join(file)).unwrap();
            assert_eq!(metadata.permissions().mode() & 0o077, 0, "{file}");
        }
    }

    #[test]
    fn access_tokens_that_the_user_has_added_are_kept() {
        let directory = tempfile::tempdir().unwrap();
        let layout = Layout::new(directory.path(), 1, 0, local(7420)).unwrap();
        layout.write_configs().unwrap();
        let path = layout.config_path(1);
        let mut text = fs::read_to_string(&path).unwrap();
        text.push_str("[[tokens]]\nname = \"search\"\n");
        fs::write(&path, &text).unwrap();
        layout.write_configs().unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), text);
    }

    #[test]
    fn access_tokens_are_kept_if_the_configuration_cannot_be_written() {
        let directory = tempfile::tempdir().unwrap();
        let layout = Layout::new(directory.path(), 1, 0, local(7420)).unwrap();
        layout.write_configs().unwrap();
        let path = layout.config_path(1);
        let mut text = fs::read_to_string(&path).unwrap();
        text.push_str("[[tokens]]\nname = \"search\"\n");
        fs::write(&path, &text).unwrap();
        // A directory at the temporary file's path makes the write fail, as a full disk would.
        fs::create_dir(path.with_added_extension("new")).unwrap();
        assert!(layout.write_configs().is_err());
        assert_eq!(fs::read_to_string(&path).unwrap(), text);
    }

    /// Clusters that start concurrently must not choose the same ports.
    #[test]
    fn free_ports_are_chosen_once_before_any_node_listens() {
        let directory = tempfile::tempdir().unwrap();
        let choose =
            |_| Layout::on_free_ports(|port| Layout::new(directory.path(), 2, 0, local(port)));
        let all: Vec<_> = (0..80).flat_map(choose).collect();
        let addresses: BTreeSet<_> = all
            .iter()
            .flat_map(|layout| &layout.members)
            .map(|member| &member.api)
            .collect();
        assert_eq!(addresses.len(), 160);
    }

    #[test]
    fn unusable_directory_is_not_reported_as_a_lack_of_free_ports() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let error =
            Layout::on_free_ports(|port| Layout::new(file.path(), 1, 0, local(port))).unwrap_err();
        assert!(error.to_string().starts_with("cannot create"), "{error}");
    }
}
