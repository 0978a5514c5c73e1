//! `lockring dev`: a local cluster for development.
//!
//! Each node is a separate process with its own data directory and ports, started as
//! `lockring serve --config DIR/node-N.toml`. Killing a node is therefore a realistic failure test,
//! and the same command restarts it. Each node logs to `DIR/node-N.log`.
//!
//! The nodes exit when `lockring dev` does, even if it is killed, because each node watches a pipe
//! that `lockring dev` holds open.

mod layout;
mod nodes;

use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use clap::Args;
use lockring_client::wire::InitCluster;
use lockring_client::{Client, Error, text};
use rustix::io::Errno;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::exit::{Exit, FAILURE};
use super::options::Endpoints;
use super::print;
use crate::server::Shutdown;
use layout::{Layout, redis_address};
use nodes::Nodes;

/// Start a local cluster for development
///
/// Starts three nodes as separate processes on this host and prints their addresses when they are
/// ready. Press Ctrl-C to stop them. To test a failover, kill one of the nodes.
///
/// The cluster's data is stored in --data-dir and reused on the next start.
///
/// The same directory contains the configuration file of each node. Settings that you append to
/// these files, such as access tokens, are preserved. If you add access tokens and run cache nodes,
/// set LOCKRING_TOKEN to one of the tokens.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lockring dev
  lockring dev --ephemeral --base-port 9000
  lockring dev --cache 3
  lockring dev --json | head -1 | jq -r '.nodes[].api'")]
pub(super) struct Dev {
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: u16,
    /// Number of cache nodes to start in addition
    #[arg(long, default_value_t = 0, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u16).range(0..=9))]
    cache: u16,
    /// Port of the first node, or 0 to choose free ports
    ///
    /// The port of each subsequent node is 10 higher.
    #[arg(long, default_value_t = BASE_PORT, value_name = "PORT")]
    base_port: u16,
    /// IPv4 address on which to accept clients, without TLS or access tokens
    ///
    /// In a container, use 0.0.0.0. The nodes then still advertise 127.0.0.1, so publish each port
    /// under the same number on the host's loopback interface.
    #[arg(long, default_value_t = Ipv4Addr::LOCALHOST, value_name = "ADDR")]
    listen: Ipv4Addr,
    /// Directory for data and logs
    #[arg(long, default_value = "lockring-dev", value_name = "DIR")]
    data_dir: PathBuf,
    /// Use a temporary data directory and delete it on exit
    #[arg(long, conflicts_with = "data_dir")]
    ephemeral: bool,
    /// Restart nodes that exit
    #[arg(long)]
    restart: bool,
    /// Print the addresses as JSON
    #[arg(long)]
    json: bool,
    /// Stop when standard input closes, which happens when the parent process exits
    #[arg(long, hide = true)]
    exit_with_parent: bool,
}

/// The port at which the other subcommands expect the first node by default.
const BASE_PORT: u16 = 7420;
/// How long to wait for the nodes to become ready. An election takes less than a second, but a
/// loaded host, such as one that is compiling, needs more time.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between readiness checks during startup.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Timeout for one attempt to initialize the cluster.
const INIT_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of retries with new ports if a port is taken during startup.
const RETRIES_MAX: u32 = 4;
/// The delay before a node is restarted.
const RESTART_DELAY: Duration = Duration::from_millis(500);

/// The message that `--json` prints when the cluster is ready.
#[derive(Serialize)]
struct ReadyMessage {
    ready: bool,
    nodes: Vec<ReadyNode>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    cache: Vec<ReadyCache>,
}

#[derive(Serialize)]
struct ReadyNode {
    id: u64,
    api: String,
    redis: String,
    pid: u32,
}

#[derive(Serialize)]
struct ReadyCache {
    member: String,
    address: String,
    pid: u32,
}

impl Dev {
    pub(super) fn run(self) -> anyhow::Result<()> {
        if !self.listen.is_loopback() {
            print::message(format_args!(
                "warning: listening on {}: anyone who can reach these ports can acquire and break \
                 locks",
                self.listen
            ));
        }
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(async {
            let mut shutdown = pin!(Shutdown::new(self.exit_with_parent).requested());
            // Another process can take a free port before the node binds it. Only an ephemeral
            // cluster can retry with new ports, because a persistent cluster has already stored its
            // addresses by then.
            let mut retries = if self.base_port == 0 && self.ephemeral {
                RETRIES_MAX
            } else {
                0
            };
            loop {
                match self.run_cluster(shutdown.as_mut()).await {
                    Err(error) if retries > 0 && is_port_taken(&error) => retries -= 1,
                    result => return result,
                }
            }
        })
    }

    async fn run_cluster(&self, shutdown: impl Future) -> anyhow::Result<()> {
        // Dropped after the nodes have exited, so that none of them writes to a deleted directory.
        let temporary = if self.ephemeral {
            Some(tempfile::Builder::new().prefix("lockring-dev-").tempdir()?)
        } else {
            None
        };
        let data_dir = match &temporary {
            Some(temporary) => temporary.path(),
            None => &self.data_dir,
        };

        let new_layout = |base_port| {
            Layout::new(
                data_dir,
                self.nodes,
                self.cache,
                SocketAddrV4::new(self.listen, base_port),
            )
        };
        let layout = match self.base_port {
            0 => Layout::on_free_ports(new_layout)?,
            port => new_layout(port)?,
        };
        layout.check_ports()?;
        layout.write_configs()?;
        self.supervise(&layout, shutdown).await
    }

    async fn supervise(&self, layout: &Layout, shutdown: impl Future) -> anyhow::Result<()> {
        let client = Self::client(layout)?;
        let mut nodes = Nodes::start(layout)?;
        let running = async {
            Self::wait_ready(&client, &mut nodes, layout).await?;
            self.print_ready(&nodes, layout)?;
            self.handle_exits(&mut nodes, layout).await
        };
        let result = tokio::select! {
            result = running => result,
            _ = shutdown => Ok(()),
        };
        nodes.stop().await;
        if self.ephemeral {
            // No client could ever report these sessions as dead, and so none would delete them.
            client.delete_liveness_files();
        }
        result
    }

    fn client(layout: &Layout) -> Result<Client, Error> {
        let endpoints = Endpoints {
            urls: layout
                .members
                .iter()
                .map(|member| member.api.clone())
                .collect(),
            // The cache nodes read their access token from the same variables.
            token: text::variable("LOCKRING_TOKEN").and_then(|token| token.into_string().ok()),
            token_file: text::variable("LOCKRING_TOKEN_FILE").map(PathBuf::from),
            ..Endpoints::default()
        };
        endpoints.client_with_timeouts(INIT_TIMEOUT, INIT_TIMEOUT)
    }

    async fn wait_ready(client: &Client, nodes: &mut Nodes, layout: &Layout) -> anyhow::Result<()> {
        let init = InitCluster {
            single: true,
            new_nodes: true,
        };
        let are_ready = || async {
            if layout.nodes_ready().await {
                return true;
            }
            // If the cluster exists from an earlier start, this call changes nothing. It may then
            // fail because the user has added access tokens, so ignore errors.
            let _ = client.admin().init_cluster(&init).await;
            false
        };
        wait_for_startup(nodes, layout, are_ready).await?;
        // Any response tells the client the cluster's ID, which names its liveness files.
        let _ = client.admin().cluster().await;

        if layout.caches.is_empty() {
            return Ok(());
        }
        nodes.start_caches(layout)?;
        wait_for_startup(nodes, layout, || layout.caches_ready()).await
    }

    fn print_ready(&self, nodes: &Nodes, layout: &Layout) -> anyhow::Result<()> {
        let members = layout.members.iter().map(|member| ReadyNode {
            id: member.id,
            api: member.api.clone(),
            redis: format!("redis://{}", redis_address(member).unwrap_or_default()),
            pid: nodes.pid(member.id).unwrap_or_default(),
        });
        let caches = layout.caches.iter().map(|cache| ReadyCache {
            member: cache.member.clone(),
            address: cache.address.clone(),
            pid: nodes.pid(cache.id).unwrap_or_default(),
        });
        let ready = ReadyMessage {
            ready: true,
            nodes: members.collect(),
            cache: caches.collect(),
        };
        if self.json {
            return print::json(&ready);
        }

        if cfg!(debug_assertions) {
            print::line("This is a debug build. For measurements, build with --release.\n")?;
        }
        print::line("The cluster is ready:\n")?;
        for ReadyNode {
            id,
            api,
            redis,
            pid,
        } in &ready.nodes
        {
            print::line(format_args!("  node {id}   {api}  {redis}  pid {pid}"))?;
        }
        for cache in &ready.cache {
            let member = &cache.member;
            let address = &cache.address;
            let pid = cache.pid;
            print::line(format_args!("  {member}  redis://{address}  pid {pid}"))?;
        }

        let api = &layout.members[0].api;
        let dir = layout.dir.display();
        let program = layout::program();
        let endpoints = match self.base_port {
            BASE_PORT => String::new(),
            _ => format!("--endpoints {api} "),
        };
        print::line(format_args!(
            "\n  dashboard  {api}/ui\
             \n  API docs   {api}/docs\
             \n  data       {dir}\n\
             \nTo hold a lock for a minute, run in another terminal:\n\
             \n  {program} exec {endpoints}demo -- sleep 60\n\
             \nPress Ctrl-C to stop the cluster."
        ))
    }

    /// Reports nodes that exit, and restarts them with `--restart`.
    async fn handle_exits(&self, nodes: &mut Nodes, layout: &Layout) -> anyhow::Result<()> {
        loop {
            let (id, status) = nodes.next_exit().await?;
            let name = layout.name(id);
            if self.restart {
                print::message(format_args!("{name} exited ({status}), restarting it"));
                sleep(RESTART_DELAY).await;
                let pid = nodes.start_one(id, layout)?;
                print::message(format_args!("{name} restarted, pid {pid}"));
                continue;
            }
            print::message(format_args!(
                "{name} exited ({status}), see {}\nTo start it again: {} {}",
                layout.log_path(id).display(),
                layout::program(),
                layout.command(id).join(" ")
            ));
            if nodes.all_exited() {
                return Err(Exit {
                    code: FAILURE,
                    message: "all nodes have exited".to_owned(),
                }
                .into());
            }
        }
    }
}

/// Returns whether startup failed because a port is in use. A node reports this only in its log, so
/// search the error message, which quotes the end of the log.
fn is_port_taken(error: &anyhow::Error) -> bool {
    format!("{error:#}").contains(&Errno::ADDRINUSE.to_string())
}

/// Waits until the processes that were just started are ready.
async fn wait_for_startup<F: Future<Output = bool>>(
    nodes: &mut Nodes,
    layout: &Layout,
    are_ready: impl Fn() -> F,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        if let Some((id, status)) = nodes.exited()? {
            let name = layout.name(id);
            let log = layout.log_tail(id);
            anyhow::bail!("{name} exited during startup ({status}). Last lines of its log:\n{log}");
        }
        if are_ready().await {
            return Ok(());
        }
        if Instant::now() > deadline {
            let seconds = READY_TIMEOUT.as_secs();
            // Choose the log that is most likely to explain the timeout. Cache nodes are started
            // only after the cluster is ready. If a cache node is running, the cluster did become
            // ready, so show the cache node's log. Otherwise, show the log of node 1.
            let id = layout
                .caches
                .last()
                .filter(|cache| nodes.pid(cache.id).is_some())
                .map_or(1, |cache| cache.id);
            let name = layout.name(id);
            let log = layout.log_tail(id);
            anyhow::bail!("not ready after {seconds} s. Last lines of the log of {name}:\n{log}");
        }
        sleep(READY_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::future::ready;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn log_of_a_node_is_shown_if_the_cache_nodes_have_not_started() {
        let directory = tempfile::tempdir().unwrap();
        let base = SocketAddrV4::new(Ipv4Addr::LOCALHOST, BASE_PORT);
        let layout = |nodes| Layout::new(directory.path(), nodes, 1, base).unwrap();
        // Without nodes in the layout, this starts no process.
        let mut nodes = Nodes::start(&layout(0)).unwrap();
        let layout = layout(1);
        fs::write(layout.log_path(1), "cannot reach node 2").unwrap();
        let error = wait_for_startup(&mut nodes, &layout, || ready(false))
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.ends_with("of node 1:\ncannot reach node 2"),
            "{error}"
        );
    }
}
