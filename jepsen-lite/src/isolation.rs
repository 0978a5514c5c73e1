//! Measures how a hostile client's [attack](Attack) affects a well-behaved client.
//!
//! The well-behaved client has an access token for its own locks and rings. It acquires and
//! releases a lock through each node in turn, first on an idle cluster and then during the attack.
//! Throughout the test it also holds a second lock, whose session it must renew before the TTL
//! expires.
//!
//! The client never retries a request, so every failure is detected. While the attack is running,
//! the client sends all of its requests from a dedicated thread, so that they do not wait for the
//! attacker's tasks.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use lockring_client::{Call, Connection, Endpoint, SessionId};
use rustix::process::{Resource, getrlimit, setrlimit};
use serde_json::{Value, json};
use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

pub use crate::hostile::Attack;
use crate::hostile::{LIMITED_SESSIONS_MAX, LIMITED_TOKEN, TOKEN_SECTIONS};
use crate::nemesis::Tracer;
use crate::{Api, ApiResponse, Cluster, Options};

const TOKEN_SECTION: &str = r#"
[[tokens]]
name = "other"
sha256 = "d9298a10d1b0735837dc4bd85dac641b0f3cef27a47e5d53a54f2f3f5b2fcffa"
rules = [
    { locks = "other/*", allow = ["read", "lock"] },
    { rings = "other/*", allow = ["read", "lock"] },
]
leases_max = 10
"#;
const TOKEN: &str = "other";
const ACQUIRE: &str = "/v1/locks/other%2Fbusy/acquire";
const RELEASE: &str = "/v1/locks/other%2Fbusy/release";
/// The delay between releasing the lock and acquiring it again.
const LOCK_INTERVAL: Duration = Duration::from_millis(2);
/// How often the client acquires the lock on one connection before it connects to the next node.
const LOCKS_PER_CONNECTION: usize = 10;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The p99 latency during an attack must stay below this limit.
const P99_MAX: Duration = Duration::from_millis(100);
/// The maximum additional memory that a node may use during an attack.
const MEMORY_MIB_MAX: u64 = 300;

/// The settings of a measurement.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The lockring binary.
    pub binary: PathBuf,
    /// What the hostile client does.
    pub attack: Attack,
    /// The duration of the attack.
    pub time: Duration,
    /// Whether one follower has a slow disk. Only the hostile client uses that node.
    pub slow_disk: bool,
    /// The number of worker threads per node. By default, the three nodes use 1, 2 and 4 threads.
    pub workers: Option<u64>,
    /// The TTL of the lock that the well-behaved client holds throughout the test.
    pub ttl: Duration,
    /// The cluster's `election_ms` setting, or `None` for the default.
    pub election_ms: Option<u64>,
}

/// The effect of an attack on the well-behaved client and on the cluster.
#[derive(Clone, Debug)]
pub struct Effect {
    /// The client's p99 latency before the attack.
    pub p99_before: Duration,
    /// The client's p99 latency during the attack.
    pub p99: Duration,
    /// The client's maximum latency during the attack.
    pub longest: Duration,
    /// The largest increase in any node's resident memory, in MiB.
    pub memory_mib: u64,
    /// The number of leader elections, measured as the increase in the Raft term.
    pub elections: u64,
    /// Descriptions of failed requests, lost events, exceeded quotas and excessive memory use.
    pub problems: Vec<String>,
}

impl Effect {
    /// Whether the client's p99 latency during the attack was 100 ms or more.
    #[must_use]
    pub fn is_slow(&self) -> bool {
        self.p99 >= P99_MAX
    }
}

/// Starts a three-node cluster, attacks it, and returns the effect of the attack.
///
/// # Errors
/// Returns an error if the cluster does not work before the attack, or if a node exits.
pub async fn measure(plan: &Plan) -> anyhow::Result<Effect> {
    // Some attacks open more connections than the default limit on open files allows.
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files)?;

    let mut options = Options::new(&plan.binary);
    options.sections = [TOKEN_SECTIONS, TOKEN_SECTION].concat();
    options.infrastructure.workers = plan.workers;
    options.election_ms = plan.election_ms;

    let cluster = Cluster::start(options).await?;
    let leader = cluster.leader().await?;
    let mut nodes = cluster.others(leader);
    let _slow_disk = match nodes.pop_if(|_| plan.slow_disk) {
        Some(id) => Some(Tracer::attach(cluster.pid(id)?, "fdatasync,pread64").await?),
        None => None,
    };
    nodes.push(leader);

    let urls: Vec<_> = nodes
        .iter()
        .map(|id| cluster.api(*id).url().to_owned())
        .collect();
    let operator = cluster.operator(leader);
    let client = cluster.api(leader).with_token(TOKEN);

    // Create a history entry. `check_shared_state` later verifies that it was not evicted.
    client
        .post("/v1/locks/other%2Ffirst/acquire", json!({}))
        .await?
        .expect(200)?;
    let ttl = json!({"ttl_ms": plan.ttl.as_millis()});
    let kept = client.post("/v1/locks/other%2Fkept/acquire", ttl).await?;
    let session = serde_json::from_value(kept.expect(200)?["session"].take())?;
    let before = on_dedicated_thread(use_locks(urls.clone(), session, plan.time / 10)).await?;
    ensure!(before.failure.is_none(), "{:?}", before.failure);
    let term_before = raft_term(&operator).await?;
    let memory_before = memory_kib(&cluster, "VmRSS:")?;

    let mut attacking = plan.attack.start(&cluster, usize::MAX);
    let during = on_dedicated_thread(use_locks(urls, session, plan.time)).await?;

    // `VmHWM` is the peak resident memory of a process.
    let growth = memory_kib(&cluster, "VmHWM:")?
        .into_iter()
        .zip(memory_before)
        .map(|(peak, kib)| peak.saturating_sub(kib));
    let memory_mib = growth.max().unwrap_or_default() / 1_024;

    let mut problems = Vec::from_iter(during.failure.clone());
    if memory_mib > MEMORY_MIB_MAX {
        problems.push(format!("a node used {memory_mib} MiB of additional memory"));
    }
    if let Err(error) = on_dedicated_thread(check_shared_state(client, operator.clone())).await? {
        problems.push(format!("{error:#}"));
    }

    attacking.shutdown().await;
    Ok(Effect {
        p99_before: before.percentile(99),
        p99: during.percentile(99),
        longest: during.percentile(100),
        memory_mib,
        elections: raft_term(&operator).await?.saturating_sub(term_before),
        problems,
    })
}

/// Checks that the attacker has not evicted the well-behaved client's history, has not prevented
/// that client from creating a ring, and has not exceeded its own session quota.
async fn check_shared_state(client: Api, operator: Api) -> anyhow::Result<()> {
    let history = client.get("/v1/locks/other%2Ffirst/history").await?;
    let is_kept = history.expect(200)?["events"][0]["event"] == "granted";
    ensure!(is_kept, "the second client's history was evicted");

    let session = client.post("/v1/sessions", json!({})).await?.expect(201)?;
    let member = json!({"session": session["session"]});
    client
        .put("/v1/rings/other%2Fa/members/a", member)
        .await?
        .expect(200)
        .context("cannot create a ring")?;

    let page = operator.get("/v1/sessions?limit=1000").await?.expect(200)?;
    let limited = page["sessions"]
        .as_array()
        .context("no sessions")?
        .iter()
        .filter(|session| session["owner"] == LIMITED_TOKEN)
        .count();
    ensure!(
        limited <= LIMITED_SESSIONS_MAX,
        "{limited} sessions with a quota of {LIMITED_SESSIONS_MAX}"
    );
    Ok(())
}

async fn raft_term(operator: &Api) -> anyhow::Result<u64> {
    let cluster = operator.get("/v1/cluster").await?.expect(200)?;
    cluster["term"].as_u64().context("no term")
}

/// Reads a memory field, such as `VmRSS:`, from `/proc/PID/status` for each node.
fn memory_kib(cluster: &Cluster, field: &str) -> anyhow::Result<Vec<u64>> {
    let read_node = |id| {
        let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.pid(id)?))?;
        let kib = status
            .lines()
            .find_map(|line| line.strip_prefix(field))
            .with_context(|| format!("node {id} exited\n{}", cluster.log_tail(id)))?;
        Ok(kib.trim().trim_end_matches(" kB").parse()?)
    };
    cluster.ids().map(read_node).collect()
}

/// The measurements of the well-behaved client's requests.
#[derive(Default)]
struct Measurements {
    latencies: Vec<Duration>,
    /// The first error that occurred.
    failure: Option<String>,
}

/// Runs the well-behaved client for `time`. The client cycles through the nodes at `urls`, renewing
/// `session` and acquiring and releasing a lock.
async fn use_locks(urls: Vec<String>, session: SessionId, time: Duration) -> Measurements {
    let started = Instant::now();
    let mut measurements = Measurements::default();
    for url in urls.iter().cycle() {
        if let Err(error) = measurements.use_node(url, session).await {
            measurements.failure.get_or_insert(format!("{error:#}"));
            sleep(LOCK_INTERVAL).await;
        }
        if started.elapsed() >= time {
            break;
        }
    }
    measurements.latencies.sort_unstable();
    measurements
}

/// Runs `future` on a new thread with its own runtime.
///
/// An attack keeps up to 2,000 tasks of the caller's runtime busy. A newly spawned task, such as a
/// connection attempt, can wait behind those tasks for longer than the connect timeout.
async fn on_dedicated_thread<T: Send + 'static>(
    future: impl Future<Output = T> + Send + 'static,
) -> anyhow::Result<T> {
    let (done, output) = oneshot::channel();
    // Do not use `spawn_blocking`, because after Ctrl-C the runtime would wait for the task to
    // finish.
    std::thread::spawn(move || {
        let runtime = Builder::new_current_thread().enable_all().build();
        // Sending fails only if the measurement was cancelled.
        let _ = done.send(runtime.map(|runtime| runtime.block_on(future)));
    });
    Ok(output.await??)
}

impl Measurements {
    /// Connects to a node, renews `session`, and then repeatedly acquires and releases a lock.
    async fn use_node(&mut self, url: &str, session: SessionId) -> anyhow::Result<()> {
        let endpoint = Endpoint::parse_with(url, None)?;
        let started = Instant::now();
        let mut connection = Connection::open(&endpoint, Some(TOKEN), RESPONSE_TIMEOUT).await?;
        // Record the connect time like a request's latency, because a full listen backlog delays
        // only the connection setup.
        self.latencies.push(started.elapsed());
        let renew = format!("/v1/sessions/{session}/renew");
        self.post(&mut connection, &renew, json!({})).await?;
        for _ in 0..LOCKS_PER_CONNECTION {
            let lease = self.post(&mut connection, ACQUIRE, json!({})).await?;
            let lease = json!({"session": lease["session"], "fence": lease["fence"]});
            self.post(&mut connection, RELEASE, lease).await?;
            sleep(LOCK_INTERVAL).await;
        }
        Ok(())
    }

    /// Sends a request and records its latency, even if the request fails.
    async fn post(
        &mut self,
        connection: &mut Connection,
        path: &str,
        body: Value,
    ) -> anyhow::Result<Value> {
        let body = body.to_string();
        let call = Call {
            key: None,
            ..Call::post(path, "", body.as_bytes())
        };
        let started = Instant::now();
        let response = timeout(RESPONSE_TIMEOUT, connection.call(call)).await;
        self.latencies.push(started.elapsed());
        ApiResponse::from(response??)
            .expect(200)
            .with_context(|| path.to_owned())
    }

    /// Returns the nearest-rank percentile of the latencies, which must be sorted. Without any
    /// measurements, returns [`RESPONSE_TIMEOUT`].
    fn percentile(&self, percent: usize) -> Duration {
        let rank = (self.latencies.len() * percent).div_ceil(100);
        self.latencies
            .get(rank.saturating_sub(1))
            .copied()
            .unwrap_or(RESPONSE_TIMEOUT)
    }
}
