//! `lockring cluster`

use std::collections::BTreeSet;
use std::time::Duration;

use clap::{Args, Subcommand};
use futures_util::future::join_all;
use lockring_client::Error;
use lockring_client::wire::{self, AddNode, InitCluster, NodeRole};
use tokio::time::{Instant, sleep};

use super::exit::{Exit, UNAVAILABLE};
use super::options::CallOptions;
use super::suggestion::Suggestion;
use super::{duration, print};

/// How many times `status` polls all nodes for a leader before it reports that there is none.
const LEADER_POLLS_MAX: u32 = 2;
/// The interval between polls of the nodes. An election normally takes less than a second.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a membership change waits for a member to respond. If the member's host name has only
/// just been created, a DNS cache may keep reporting for 30 s that the name does not exist.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a leadership transfer, which takes a few seconds on slow disks.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);

/// Create a cluster, show its status and manage its membership
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lockring cluster init
  lockring cluster status
  lockring cluster add 4 http://10.0.0.4:7420 10.0.0.4:7421
  lockring cluster replace 2
  lockring cluster replace 3 --api http://10.0.0.9:7420 --peer 10.0.0.9:7421
  lockring cluster transfer --to 3")]
pub(super) struct Cluster {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Init(Init),
    /// Show the nodes, their roles and the leader
    ///
    /// Exits with code 5 if there is no leader. A cluster without a leader grants no locks.
    Status(CallOptions),
    /// Add a node that was started with an empty data directory
    Add(Add),
    Replace(Replace),
    /// Remove a node from the cluster
    Remove(Remove),
    /// Transfer Raft leadership to another node
    Transfer(Transfer),
}

/// Create a new cluster after starting its nodes for the first time
///
/// The initial members are the nodes in the `members` setting. All of them must be running and must
/// not have any data.
///
/// If the cluster already exists, this command changes nothing, so it is safe to run again.
///
/// Nodes never create a cluster automatically. If they did, nodes that had lost their disks would
/// form a second cluster that grants the same locks as the first.
#[derive(Debug, Args)]
struct Init {
    /// Allow a single-node cluster
    ///
    /// If the only node loses its disk, there is no other node to report that the cluster already
    /// existed.
    #[arg(long)]
    single: bool,
    #[command(flatten)]
    options: CallOptions,
}

#[derive(Debug, Args)]
struct Add {
    /// ID of the new node; must not be used by another member
    id: u64,
    /// Address at which clients reach the node
    #[arg(value_name = "API_URL")]
    api: String,
    /// Address at which the other nodes reach the node
    #[arg(value_name = "PEER_HOST:PORT")]
    peer: String,
    #[command(flatten)]
    options: CallOptions,
}

/// Replace a node that lost its data directory, or change a node's address
///
/// To replace a node, start it with the same ID and an empty data directory, then run this command.
/// The node joins as a new replica and receives a copy of the data. If the cluster has a secret, it
/// replaces such a node automatically, unless `auto_replace` is disabled.
///
/// To change a node's address, start the node with the same ID at its new address, then run this
/// command with --api, --peer or both.
#[derive(Debug, Args)]
struct Replace {
    /// ID of the node
    id: u64,
    /// New address at which clients reach the node [default: unchanged]
    #[arg(long, value_name = "URL")]
    api: Option<String>,
    /// New address at which the other nodes reach the node [default: unchanged]
    #[arg(long, value_name = "HOST:PORT")]
    peer: Option<String>,
    #[command(flatten)]
    options: CallOptions,
}

#[derive(Debug, Args)]
struct Remove {
    /// ID of the node
    id: u64,
    #[command(flatten)]
    options: CallOptions,
}

#[derive(Debug, Args)]
struct Transfer {
    /// ID of the new leader [default: chosen by the current leader]
    ///
    /// Without this option, the leader chooses a reachable voter. It prefers healthy nodes, then
    /// the highest `leader_priority`, then the most up-to-date log.
    #[arg(long, value_name = "ID")]
    to: Option<u64>,
    #[command(flatten)]
    options: CallOptions,
}

impl Cluster {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        match self.command {
            Command::Status(options) => print_status(&options).await,
            Command::Init(Init { single, options }) => {
                let client = options.endpoints.client_for_long_calls()?;
                let init = InitCluster {
                    single,
                    new_nodes: false,
                };
                client.admin().init_cluster(&init).await?;
                print_status(&options).await
            }
            Command::Add(add) => add.run().await,
            Command::Replace(replace) => replace.run().await,
            Command::Remove(Remove { id, options }) => {
                require_majority(&any_report(&options, MEMBER_TIMEOUT).await?)?;
                let client = options.endpoints.client_for_long_calls()?;
                print_cluster(&client.admin().remove_node(id).await?, &options)
            }
            Command::Transfer(Transfer { to, options }) => {
                // Let a single attempt use the whole timeout. If an attempt timed out while the
                // transfer was in progress, the retry would transfer leadership a second time.
                let client = options
                    .endpoints
                    .client_with_timeouts(TRANSFER_TIMEOUT, TRANSFER_TIMEOUT)?;
                let transferred = client.admin().transfer_leader(to).await?;
                let text = format!("node {} is the leader", transferred.leader);
                options.print(&transferred, |_| print::line(text))
            }
        }
    }
}

/// Prints the cluster status. Fails if there is no leader.
async fn print_status(options: &CallOptions) -> anyhow::Result<()> {
    let cluster = status(options, POLL_INTERVAL).await?;
    print_cluster(&cluster, options)?;
    Ok(require_leader(&cluster)?)
}

/// Returns the cluster status from a node that can reach the leader. If no node can, returns the
/// status from any node, which may be outdated: a removed node, for example, still lists itself.
/// See [`any_report`] for `timeout`.
async fn status(options: &CallOptions, timeout: Duration) -> anyhow::Result<wire::Cluster> {
    let cluster = any_report(options, timeout).await?;
    // A report without nodes comes from a node that is not a member, so there are no other nodes to
    // ask.
    if cluster.nodes.is_empty() || require_leader(&cluster).is_ok() {
        return Ok(cluster);
    }

    // An election may be in progress, or the responding node may be the only one that is
    // partitioned from the leader, so ask all nodes. Include the configured endpoints, because
    // `report_of` sends the access token only to those addresses.
    let urls: BTreeSet<_> = cluster
        .nodes
        .iter()
        .map(|node| node.api.clone())
        .chain(options.endpoints.normalized())
        .collect();
    for _ in 0..LEADER_POLLS_MAX {
        let reports = urls.iter().map(|url| report_of(url, options));
        // Each poll takes the whole interval, even if all nodes respond immediately.
        let (reports, ()) = tokio::join!(join_all(reports), sleep(POLL_INTERVAL));
        if let Some(report) = reports
            .into_iter()
            .flatten()
            .find(|report| require_leader(report).is_ok())
        {
            return Ok(report);
        }
    }
    Ok(cluster)
}

/// Requests the cluster status from one node. The access token is sent only if `url` is one of the
/// endpoints that the user configured.
async fn report_of(url: &str, options: &CallOptions) -> Result<wire::Cluster, Error> {
    let mut endpoint = options.endpoints.clone();
    if !endpoint
        .normalized()
        .iter()
        .any(|configured| configured == url)
    {
        endpoint.token = None;
        endpoint.token_file = None;
    }
    endpoint.urls = vec![url.to_owned()];
    let client = endpoint.client_with_timeouts(POLL_INTERVAL, POLL_INTERVAL)?;
    client.admin().cluster().await
}

/// Returns the cluster status as reported by any member.
///
/// A node that is waiting to be added also responds, but its report lists no nodes. Such an empty
/// report is returned only if every endpoint sends one, because an endpoint that does not respond
/// may be a member that is still starting. In that case, this function retries until `timeout`.
async fn any_report(options: &CallOptions, timeout: Duration) -> anyhow::Result<wire::Cluster> {
    let report = options.client()?.admin().cluster().await?;
    let urls = options.endpoints.normalized();
    let deadline = Instant::now() + timeout;
    while report.nodes.is_empty() {
        let reports = join_all(urls.iter().map(|url| report_of(url, options))).await;
        if let Some(report) = reports
            .iter()
            .flatten()
            .find(|report| !report.nodes.is_empty())
        {
            return Ok(report.clone());
        }
        let Some((unresponsive, _)) = urls.iter().zip(reports).find(|(_, report)| report.is_err())
        else {
            break;
        };
        if Instant::now() >= deadline {
            let message = format!(
                "{unresponsive} is not responding, and the nodes that responded are not in a \
                 cluster. Start that node"
            );
            return Err(unavailable(message).into());
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(report)
}

fn print_cluster(cluster: &wire::Cluster, options: &CallOptions) -> anyhow::Result<()> {
    if options.json {
        return print::json(cluster);
    }
    if cluster.nodes.is_empty() {
        return Err(not_a_member().into());
    }

    if !cluster.unlisted.is_empty() {
        print::message(format_args!(
            "warning: the `members` setting does not list the nodes {:?}. Add them to the \
             configuration on every host: after a disk is lost, a node without data asks the nodes \
             in `members` whether the cluster already exists",
            cluster.unlisted
        ));
    }

    // Nodes still report the last known leader after the quorum is lost, so check that the leader
    // is usable.
    let leader = cluster.leader.filter(|_| require_leader(cluster).is_ok());
    let summary = match leader {
        Some(leader) => format!("leader is node {leader}, term {}", cluster.term),
        None => "no leader".to_owned(),
    };
    print::line(format_args!("cluster {}: {summary}", cluster.cluster))?;

    let or_unknown =
        |number: Option<u64>| number.map_or("?".to_owned(), |number| number.to_string());
    let rows = cluster.nodes.iter().map(|node| {
        let role = match node.role {
            NodeRole::Leader if leader.is_some() => "leader",
            NodeRole::Leader | NodeRole::Voter => "voter",
            NodeRole::Learner => "learner",
            _ => "other",
        };
        let state = if node.reachable {
            "up".to_owned()
        } else if let Some(ms) = node.unreachable_ms {
            format!("down for {}", duration::format(ms))
        } else {
            "no response".to_owned()
        };
        [
            node.id.to_string(),
            role.to_owned(),
            state,
            node.api.clone(),
            node.peer.clone(),
            or_unknown(node.matched),
            or_unknown(node.lag),
            latency(node.sync),
            latency(node.round_trip),
            or_unknown(node.leader_priority.map(u64::from)),
            node.version.clone().unwrap_or_else(|| "?".to_owned()),
        ]
    });
    let titles = "NODE  ROLE  STATE  API  PEER  MATCHED  LAG  SYNC_MS  RTT_MS  PRIORITY  VERSION";
    print::table(titles, rows)?;

    for node in &cluster.nodes {
        if let Some(reason) = &node.unreachable_reason {
            print::line(format_args!("node {}: {reason}", node.id))?;
        }
    }
    for warning in &cluster.warnings {
        print::line(warning)?;
    }
    Ok(())
}

/// Formats a latency as `median/maximum`, in milliseconds.
fn latency(latency: Option<wire::Latency>) -> String {
    let ms = |us| us as f64 / 1000.0;
    match latency {
        Some(latency) => format!("{:.1}/{:.1}", ms(latency.median_us), ms(latency.max_us)),
        None => "-".to_owned(),
    }
}

/// Fails unless the cluster has a quorum and a reachable leader.
pub(super) fn require_leader(cluster: &wire::Cluster) -> Result<(), Exit> {
    require_majority(cluster)?;
    let leader = cluster.leader.and_then(|leader| find(cluster, leader));
    if leader.is_some_and(|leader| leader.reachable) {
        return Ok(());
    }
    Err(unavailable(
        "no leader; the cluster grants no locks until one is elected. An election takes less than \
         a second unless the disks or the network are slow. If no leader is elected, check the \
         logs of the nodes",
    ))
}

fn unavailable(message: impl Into<String>) -> Exit {
    Exit {
        code: UNAVAILABLE,
        message: message.into(),
    }
}

/// Fails unless a majority of the voters is reachable. Without this check, a membership change
/// would fail only after its timeout.
fn require_majority(cluster: &wire::Cluster) -> Result<(), Exit> {
    if cluster.nodes.is_empty() {
        return Err(not_a_member());
    }

    let voters = cluster
        .nodes
        .iter()
        .filter(|node| node.role != NodeRole::Learner);
    let all = voters.clone().count();
    let up = voters.filter(|node| node.reachable).count();
    if up * 2 > all {
        return Ok(());
    }
    Err(unavailable(format!(
        "only {up} of {all} voters can be reached; without a quorum, the cluster cannot grant \
         locks or repair itself. Run `lockring cluster status` to see why the other nodes are \
         unreachable. If you can, start more nodes with their existing data, which loses nothing. \
         Only if that data is permanently lost, recover from one surviving node, which can lose \
         acknowledged writes: see `lockring recover --help`"
    )))
}

/// Adds a node, prints the cluster status, and warns if the node's API address is unreachable.
///
/// Nodes do not connect to each other's API addresses, so the cluster itself would not detect a
/// wrong address.
async fn add_node(node: &AddNode, options: &CallOptions) -> anyhow::Result<()> {
    let id = node.id;
    let client = options.endpoints.client_for_long_calls()?;
    let progress = print::progress(format_args!("waiting for node {id} to catch up"));
    let cluster = &client.admin().add_node(id, &node.api, &node.peer).await?;
    drop(progress);
    print_cluster(cluster, options)?;

    if let Some(node) = find(cluster, id)
        && let Err(error) = report_of(&node.api, options).await
        // An error response, such as a missing access token, still proves that the node is there.
        && error.problem().is_none()
    {
        print::message(format_args!(
            "warning: no node responds at {}, which is the address that clients will use. To \
             correct the address, run `{}`",
            node.api,
            Suggestion::new("cluster replace", &options.endpoints)
                .option("api", "URL")
                .on(id)
        ));
    }
    Ok(())
}

impl Add {
    async fn run(self) -> anyhow::Result<()> {
        let cluster = status(&self.options, MEMBER_TIMEOUT).await?;
        require_leader(&cluster)?;
        if find(&cluster, self.id).is_some() {
            let message = format!(
                "node {} is already a member; if it lost its data directory, use `{}`",
                self.id,
                Suggestion::new("cluster replace", &self.options.endpoints).on(self.id)
            );
            return Err(Exit::usage(message).into());
        }

        let node = AddNode {
            id: self.id,
            api: self.api,
            peer: self.peer,
        };
        add_node(&node, &self.options).await
    }
}

impl Replace {
    async fn run(self) -> anyhow::Result<()> {
        let cluster = status(&self.options, MEMBER_TIMEOUT).await?;
        require_leader(&cluster)?;
        let Some(node) = find(&cluster, self.id) else {
            let message = format!(
                "node {} is not a member. To add it, or to finish an interrupted replacement, use \
                 `{} API_URL PEER_HOST:PORT`",
                self.id,
                Suggestion::new("cluster add", &self.options.endpoints).on(self.id)
            );
            return Err(Exit::usage(message).into());
        };

        let node = AddNode {
            id: self.id,
            api: self.api.unwrap_or_else(|| node.api.clone()),
            peer: self.peer.unwrap_or_else(|| node.peer.clone()),
        };
        add_node(&node, &self.options).await
    }
}

fn not_a_member() -> Exit {
    Exit::usage(
        "the nodes that responded are not in a cluster. If the cluster exists, pass the address of \
         a member with --endpoints. If the cluster has lost all its data, see `lockring restore \
         --help`. To create a new cluster, run `lockring cluster init`. For details, request \
         /readyz from a node",
    )
}

fn find(cluster: &wire::Cluster, id: u64) -> Option<&wire::Node> {
    cluster.nodes.iter().find(|node| node.id == id)
}
