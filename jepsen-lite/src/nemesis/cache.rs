//! The cache nodes of a run, and the faults that affect them.

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use parking_lot::Mutex;
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use rustix::process::Signal;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use super::{ClientProcess, Injector, Target};
use crate::client::{Reply, Resp};
use crate::history::Event;
use crate::link::{Flow, Proxy};
use crate::options::TOKEN;
use crate::ports::ReservedPort;
use crate::random;
use crate::wait::wait_for;

/// The timeout for a cache node to join or leave the ring, and for rebalancing to finish.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a cache node waits for an unresponsive peer. A stall must last longer than this to make
/// a write fail.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// The memory limit of each cache node.
const MEMORY_MIB: usize = 16;
/// The number of counters, which is high enough for every migration batch of slots to contain some.
const COUNTERS: usize = 1_000;
/// Log messages which show that a cache node hit a timeout and may therefore legitimately have lost
/// values.
const TIMEOUT_MESSAGES: [&str; 2] = ["no longer serving", "could not be migrated"];
/// The size of each value that is written to fill the cache.
const FILLER_KIB: usize = 32;

/// A cache node. Clients connect to it directly, whereas other cache nodes connect through a proxy.
#[derive(Debug)]
pub(crate) struct CacheNode {
    pub(crate) name: String,
    pub(crate) address: String,
    _port: ReservedPort,
    command: Mutex<Command>,
    log: PathBuf,
    link: Proxy,
    /// The running process, or `None` while a fault is restarting the node.
    pub(crate) process: Mutex<Option<Child>>,
}

impl CacheNode {
    /// Starts a cache node. `command` must be `lockring cache` with the options for connecting to
    /// the cluster.
    pub(crate) async fn new(
        name: String,
        mut command: Command,
        log: PathBuf,
    ) -> anyhow::Result<Self> {
        let port = ReservedPort::open()?;
        let proxy = TcpListener::bind("127.0.0.1:0")?;
        let address = port.address.to_string();
        let link = Proxy::open(proxy, port.address, Duration::ZERO)?;

        command
            .args(["--json", "--exit-with-parent"])
            .args(["--member", &name, "--listen", &address])
            .args(["--announce", &link.address().to_string()])
            .args(["--memory", &format!("{MEMORY_MIB}MiB")])
            .env("LOCKRING_TOKEN", TOKEN)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(&log)?)
            .process_group(0)
            .kill_on_drop(true);

        let command = Mutex::new(command);
        let process = Mutex::default();
        let node = Self {
            name,
            address,
            _port: port,
            command,
            log,
            link,
            process,
        };
        node.start().await?;
        Ok(node)
    }

    /// Starts the process, and waits for its first line of output, which shows that it is ready.
    async fn start(&self) -> anyhow::Result<()> {
        let name = &self.name;
        let mut line = String::new();
        let mut process = self
            .command
            .lock()
            .spawn()
            .context("cannot start a cache node")?;
        let mut stdout = BufReader::new(process.stdout.take().context("missing stdout")?);
        let read = timeout(MIGRATION_TIMEOUT, stdout.read_line(&mut line)).await;
        ensure!(
            matches!(read, Ok(Ok(1..))),
            "{name} did not become ready: see {:?}",
            self.log
        );
        *self.process.lock() = Some(process);
        Ok(())
    }

    /// Waits for `delay`, sends SIGTERM, and starts the node again once it has exited.
    async fn restart(&self, delay: Duration, target: &Target) -> anyhow::Result<()> {
        sleep(delay).await;
        let client = self.client().context("the cache node exited")?;
        client.signal(Signal::TERM);
        let process = self.process.lock().take();
        let mut process = process.context("the cache node exited")?;
        // `wait` closes the child's stdin, which would make the node exit immediately instead of
        // draining (`--exit-with-parent`). Take stdin to keep it open.
        let _input = process.stdin.take();
        timeout(MIGRATION_TIMEOUT, process.wait()).await??;
        self.start().await?;
        // The new process has a new ID, so replace the entry that faults use to signal it.
        let mut holders = target.holders.lock();
        holders.retain(|holder| holder.name != self.name);
        holders.extend(self.client());
        Ok(())
    }

    /// Returns the handle through which faults signal the process, or `None` if it is not running.
    pub(crate) fn client(&self) -> Option<ClientProcess> {
        ClientProcess::new(&self.name, self.process.lock().as_ref()?)
    }

    /// Counts the occurrences of [`TIMEOUT_MESSAGES`] in the node's log.
    fn logged_timeouts(&self) -> usize {
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        TIMEOUT_MESSAGES
            .iter()
            .map(|pattern| log.matches(pattern).count())
            .sum()
    }
}

impl Injector<'_> {
    /// Stalls the traffic from the other cache nodes to a random cache node, and then delivers the
    /// delayed data. Does this three times.
    pub(super) async fn stall_cache_link(&mut self, duration: Duration) -> anyhow::Result<String> {
        let node = self
            .target
            .caches
            .choose(&mut self.rng)
            .context("requires the `cache` workload")?;
        let before = node.link.affected();
        for _ in 0..3 {
            node.link
                .change(|conditions| conditions.upstream = Flow::Stalled);
            sleep(PEER_TIMEOUT + duration / 4).await;
            node.link
                .change(|conditions| conditions.upstream = Flow::Normal);
            sleep(duration / 8).await;
        }
        ensure!(node.link.affected() > before, "no traffic on the link");
        Ok(format!("data for {} was held back", node.name))
    }

    /// Restarts two cache nodes, the second while the first is draining, and records how many
    /// counters were reset. In a third of the cases, the cache is filled to its memory limit first.
    pub(super) async fn restart_caches(&mut self) -> anyhow::Result<String> {
        let target = self.target;
        let mut nodes: Vec<&CacheNode> = target.caches.iter().collect();
        ensure!(!nodes.is_empty(), "requires the `cache` workload");
        nodes.shuffle(&mut self.rng);

        let is_full = self.rng.random_ratio(1, 3);
        let delay = random::ms(&mut self.rng, 1_000..=1_500);
        let logged_timeouts = || {
            nodes
                .iter()
                .map(|node| node.logged_timeouts())
                .sum::<usize>()
        };

        wait_settled(target).await?;
        // The first two nodes are restarted, so connect to the third.
        let mut client = Resp::connect(&nodes[2].address).await?;
        let timeouts_before = logged_timeouts();
        ensure!(
            client.request(&["FLUSHDB"]).await? == Reply::Text("OK".into()),
            "no FLUSHDB"
        );

        let filler = "x".repeat(FILLER_KIB * 1_024);
        if is_full {
            // Write more data than all nodes together can store.
            for nth in 0..(nodes.len() + 1) * MEMORY_MIB * 1_024 / FILLER_KIB {
                client
                    .request(&["SET", &format!("filler/{nth}"), &filler])
                    .await?;
            }
        }
        for _ in 0..3 {
            increment_counters(&mut client).await?;
        }

        // Delay the second node's replies, so that values are almost always still migrating to that
        // node when it starts to drain.
        let slow_replies = async {
            nodes[1].link.change(|conditions| {
                conditions.downstream = Flow::Delayed(Duration::from_millis(150))
            });
            sleep(2 * delay).await;
            nodes[1]
                .link
                .change(|conditions| conditions.downstream = Flow::Normal);
        };
        let first = nodes[0].restart(Duration::ZERO, target);
        let second = nodes[1].restart(delay, target);
        let (first, second, ()) = tokio::join!(first, second, slow_replies);
        first.and(second)?;

        wait_settled(target).await?;
        let lost = increment_counters(&mut client).await?;
        // A node that hit a timeout may legitimately have lost counters, so record the result only
        // if no new timeout was logged.
        if logged_timeouts() == timeouts_before {
            let value = json!({"counters": COUNTERS, "lost": lost, "full": is_full});
            let event = Event::observed(target.now(), "counters", value);
            target.observations.lock().push(event);
        }

        Ok(format!(
            "{} and {}, {delay:?} apart",
            nodes[0].name, nodes[1].name
        ))
    }
}

/// Increments all counters, and returns the number of counters that did not exist before.
async fn increment_counters(client: &mut Resp) -> anyhow::Result<usize> {
    let mut new = 0;
    for nth in 0..COUNTERS {
        let reply = client.request(&["INCR", &format!("counter/{nth}")]).await?;
        if reply == Reply::Text("1".into()) {
            new += 1;
        }
    }
    Ok(new)
}

/// Waits until all cache nodes are active ring members and no slots are migrating.
async fn wait_settled(target: &Target) -> anyhow::Result<()> {
    wait_for("the cache to settle", MIGRATION_TIMEOUT, async || {
        let ring = target.api(1).get("/v1/rings/cache").await.ok()?.body;
        let active = ring["members"]
            .as_array()?
            .iter()
            .filter(|member| member["state"] == "active");
        let is_stable = ring["table"]["moving"].as_array()?.is_empty();
        (is_stable && active.count() == target.caches.len()).then_some(())
    })
    .await
}
