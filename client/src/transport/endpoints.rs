//! Selects the server for each attempt, and pools the connections to each server. The client
//! prefers the leader if it is known, and fails over to the next configured server after an error.
//!
//! Every node accepts every request, but followers forward writes to the leader, so contacting the
//! leader directly is faster. Responses report the leader's address in a header. The client follows
//! that address only if it is a configured endpoint, because requests carry the access token, and
//! from the client's network, any other address might be unreachable or belong to a different
//! service.
//!
//! The reported leader may have crashed in the meantime. After a server fails, the client therefore
//! ignores reports that this server is the leader, for a period that grows with repeated failures.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::runtime::{Handle, Id};
use tokio::sync::watch;
use tokio::time::Instant;

use super::batch::Batcher;
use super::connection::Connection;
use super::endpoint::Endpoint;
use super::request::Pool;
use super::response::ClusterId;
use super::retry::Backoff;
use crate::countdown::BootTime;
use crate::locked;

/// How long the client ignores reports that a server is the leader, after that server has failed.
///
/// Each additional failure doubles the period, up to `AVOID_PERIOD_MAX`. The period is reset to
/// this value when the server responds, or when a minute has passed since the previous period
/// ended.
const AVOID_PERIOD_FIRST: Duration = Duration::from_secs(1);
const AVOID_PERIOD_MAX: Duration = Duration::from_secs(60);
/// Maximum number of idle connections to one server.
const IDLE_CONNECTIONS_MAX: usize = 256;
/// How long a connection can be idle and still be reused. Servers close idle connections after
/// 75 s, and a firewall may silently drop them earlier. The result of a request that was sent on a
/// broken connection is unknown.
const IDLE_TIME_MAX: Duration = Duration::from_secs(30);
/// The interval between health checks of a server. All requests that are waiting for locks on that
/// server share the same checks.
pub(crate) const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A configured server, with its connection pool and batch queues.
#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) endpoint: Endpoint,
    /// Whether the server most recently reported a different cluster from the one this client uses.
    is_foreign: AtomicBool,
    /// The idle connections of all pools and runtimes, with the longest idle connection first.
    idle: Mutex<Vec<IdleConnection>>,
    /// One batch queue for each runtime. Runtimes cannot share a queue, because the queue's sender
    /// tasks make progress only while their runtime is running.
    batchers: Mutex<HashMap<Id, Arc<Batcher>>>,
    /// Notifies the requests that are waiting for locks when the server is marked as unresponsive.
    pub(crate) unresponsive: watch::Sender<()>,
    /// When the most recent health check of this server started.
    last_health_check: Mutex<Option<Instant>>,
}

/// An idle connection.
#[derive(Debug)]
struct IdleConnection {
    connection: Connection,
    pool: Pool,
    since: BootTime,
    /// The runtime that opened the connection. The connection works only while that runtime is
    /// running.
    runtime: Id,
}

impl Server {
    fn new(endpoint: Endpoint) -> Arc<Self> {
        Arc::new(Self {
            endpoint,
            is_foreign: AtomicBool::new(false),
            idle: Mutex::new(Vec::new()),
            batchers: Mutex::default(),
            unresponsive: watch::Sender::new(()),
            last_health_check: Mutex::default(),
        })
    }

    /// Returns `true` and records the time if the caller should send a health check. Returns
    /// `false` if another request has started a check recently.
    pub(crate) fn try_start_health_check(&self, now: Instant) -> bool {
        let mut last_health_check = locked(&self.last_health_check);
        // Timers are not exact, so allow a check after half of the interval.
        let is_due = last_health_check.is_none_or(|last| now >= last + HEALTH_CHECK_INTERVAL / 2);
        if is_due {
            *last_health_check = Some(now);
        }
        is_due
    }

    /// Returns the current runtime's batch queue for this server, and creates the queue if
    /// necessary.
    pub(crate) fn batcher(&self) -> Arc<Batcher> {
        let runtime = Handle::current().id();
        let mut batchers = locked(&self.batchers);
        if !batchers.contains_key(&runtime) {
            // Remove unused queues, so that those of runtimes that have shut down do not
            // accumulate.
            batchers.retain(|_, batcher| Arc::strong_count(batcher) > 1);
        }
        batchers.entry(runtime).or_default().clone()
    }

    /// Takes the current runtime's most recently used idle connection from `pool`. Also closes
    /// connections that have been idle for too long.
    pub(crate) fn take_idle(&self, pool: Pool) -> Option<Connection> {
        let now = BootTime::now();
        let runtime = Handle::current().id();
        let mut idle = locked(&self.idle);
        let expired = idle.partition_point(|entry| entry.since.until(now) >= IDLE_TIME_MAX);
        idle.drain(..expired);
        let is_candidate = |entry: &IdleConnection| entry.runtime == runtime && entry.pool == pool;
        while let Some(last) = idle.iter().rposition(is_candidate) {
            let mut connection = idle.remove(last).connection;
            if connection.is_usable() {
                return Some(connection);
            }
        }
        // The current runtime may have replaced an earlier one. Discard all unusable connections,
        // which include those of runtimes that have shut down.
        idle.retain_mut(|entry| entry.connection.is_usable());
        None
    }

    /// Returns a connection to the pool, unless the connection is unusable or the pool is full.
    /// Connections for renewals are exempt from the size limit.
    pub(crate) fn keep(&self, pool: Pool, mut connection: Connection) {
        let mut idle = locked(&self.idle);
        let has_room = idle.len() < IDLE_CONNECTIONS_MAX || pool == Pool::Renewals;
        if has_room && connection.is_usable() {
            idle.push(IdleConnection {
                connection,
                pool,
                since: BootTime::now(),
                runtime: Handle::current().id(),
            });
        }
    }

    /// Closes all idle connections. When one connection to a server is broken, the other
    /// connections are probably broken too.
    pub(crate) fn close_idle(&self) {
        locked(&self.idle).clear();
    }
}

/// The configured servers.
#[derive(Debug)]
pub(crate) struct Endpoints {
    configured_count: usize,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The servers in order of preference. The next attempt goes to the first server.
    servers: VecDeque<Arc<Server>>,
    /// Servers that have failed recently, keyed by URL.
    avoided: BTreeMap<String, FailedServer>,
    /// The cluster to which all servers must belong. `None` until a response has reported a cluster
    /// ID.
    cluster: Option<ClusterId>,
}

#[derive(Debug)]
struct FailedServer {
    /// Reports that this server is the leader are ignored until this time.
    until: Instant,
    backoff: Backoff,
}

impl Endpoints {
    /// `configured` must not be empty.
    pub(crate) fn new(configured: Vec<Endpoint>) -> Self {
        assert!(!configured.is_empty(), "the builder checks this");
        let servers = configured.into_iter().map(Server::new);
        Self {
            configured_count: servers.len(),
            state: Mutex::new(State {
                servers: servers.collect(),
                avoided: BTreeMap::new(),
                cluster: None,
            }),
        }
    }

    /// The number of configured servers.
    pub(crate) const fn len(&self) -> usize {
        self.configured_count
    }

    /// Returns the server for the next attempt.
    pub(crate) fn pick(&self) -> Arc<Server> {
        locked(&self.state).servers[0].clone()
    }

    /// Returns the server at this position in the order of preference, wrapping around at the end.
    pub(crate) fn pick_nth(&self, position: usize) -> Arc<Server> {
        locked(&self.state).servers[position % self.configured_count].clone()
    }

    /// Makes `url` the preferred server, because `reporter` has reported it as the leader.
    ///
    /// The report is ignored if `url` is not a configured endpoint or has failed recently. It is
    /// also ignored if `reporter` reports itself, because a partitioned leader may be unaware that
    /// it has lost its leadership.
    pub(crate) fn set_leader(&self, url: &str, reporter: &Server) {
        let mut state = locked(&self.state);
        if state.servers[0].endpoint.url() == url {
            return;
        }
        let Ok(endpoint) = Endpoint::parse_with(url, reporter.endpoint.tls()) else {
            return;
        };
        if endpoint.url() == reporter.endpoint.url() {
            return;
        }
        let avoided = state.avoided.get(endpoint.url());
        if avoided.is_some_and(|avoided| Instant::now() < avoided.until) {
            return;
        }

        let known = state
            .servers
            .iter()
            .position(|server| server.endpoint.url() == endpoint.url());
        if let Some(leader) = known.and_then(|index| state.servers.remove(index)) {
            state.servers.push_front(leader);
        }
    }

    /// Records that a server failed to give a usable response. Fails over to the next server, and
    /// avoids the failed server for a while.
    pub(crate) fn failed(&self, server: &Server) {
        self.skip(server);
        let now = Instant::now();
        let mut state = locked(&self.state);
        // Forget old failures, so that the next failure starts with the shortest period again.
        state
            .avoided
            .retain(|_, avoided| now < avoided.until + AVOID_PERIOD_MAX);
        let url = server.endpoint.url().to_owned();
        let avoided = state.avoided.entry(url).or_insert_with(|| FailedServer {
            until: now,
            backoff: Backoff::new(AVOID_PERIOD_FIRST, AVOID_PERIOD_MAX),
        });
        // Concurrent requests that fail together count as one failure, so that they do not each
        // double the period.
        if avoided.until <= now {
            avoided.until = now + avoided.backoff.next();
        }
    }

    /// Records that a server is unresponsive, and makes all requests that are waiting for locks on
    /// that server fail over.
    pub(crate) fn mark_unresponsive(&self, server: &Server) {
        self.failed(server);
        server.unresponsive.send_replace(());
    }

    /// Checks the cluster ID in a server's response, and clears the server's failure history.
    ///
    /// # Errors
    /// Returns an error if the cluster ID differs from that of earlier responses, or if the
    /// generation is lower. The generation is a number that increases when the cluster is recovered
    /// or restored. In both cases, the server does not know this client's locks and could grant
    /// them again.
    pub(crate) fn record_response(
        &self,
        server: &Server,
        cluster: Option<ClusterId>,
    ) -> Result<(), &'static str> {
        let mut state = locked(&self.state);
        if let Some(cluster) = cluster {
            let expected = *state.cluster.get_or_insert(cluster);
            let is_foreign =
                expected.number != cluster.number || expected.generation > cluster.generation;
            server.is_foreign.store(is_foreign, Ordering::Relaxed);
            if is_foreign {
                return Err(
                    "this node belongs to a different cluster from the one this client has been \
                     using",
                );
            }
            state.cluster = Some(cluster);
        }
        state.avoided.remove(server.endpoint.url());
        Ok(())
    }

    /// Whether every configured server has reported a different cluster from the one this client
    /// uses.
    pub(crate) fn are_all_foreign(&self) -> bool {
        let state = locked(&self.state);
        state
            .servers
            .iter()
            .all(|server| server.is_foreign.load(Ordering::Relaxed))
    }

    /// Starts the DNS lookups for all servers concurrently, so that slow lookups do not add up when
    /// the client fails over from one server to the next.
    pub(crate) fn prefetch(&self) {
        let state = locked(&self.state);
        for server in &state.servers {
            server.endpoint.prefetch();
        }
    }

    /// Returns the cluster ID without the generation, or `None` if no response has reported it.
    #[cfg(unix)]
    pub(crate) fn cluster_number(&self) -> Option<u64> {
        let cluster = locked(&self.state).cluster;
        cluster.map(|cluster| cluster.number)
    }

    /// Fails over to the next server, because `server` cannot currently process requests.
    ///
    /// Also closes the idle connections to `server`. They may be broken, and behind a load
    /// balancer, only a new connection can reach a different node.
    pub(crate) fn skip(&self, server: &Server) {
        server.close_idle();
        let mut state = locked(&self.state);
        if state.servers[0].endpoint.url() == server.endpoint.url() {
            state.servers.rotate_left(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::runtime::Builder;

    use super::*;

    fn three() -> Endpoints {
        let known = ["http://a:1", "http://b:1", "http://c:1"];
        Endpoints::new(known.map(|url| Endpoint::parse(url).unwrap()).into())
    }

    fn picked(endpoints: &Endpoints) -> String {
        endpoints.pick().endpoint.url().to_owned()
    }

    /// Reports `url` as the leader, on behalf of a server that is not a configured endpoint.
    fn name_leader(endpoints: &Endpoints, url: &str) {
        let reporter = Server::new(Endpoint::parse("http://e:1").unwrap());
        endpoints.set_leader(url, &reporter);
    }

    #[test]
    fn leader_is_used_until_it_fails() {
        let endpoints = three();
        assert_eq!(picked(&endpoints), "http://a:1");
        name_leader(&endpoints, "http://b:1");
        assert_eq!(picked(&endpoints), "http://b:1");
        endpoints.failed(&endpoints.pick());
        assert_eq!(picked(&endpoints), "http://a:1");
        endpoints.failed(&endpoints.pick());
        assert_eq!(picked(&endpoints), "http://c:1");
    }

    #[test]
    fn client_stays_with_the_cluster_that_it_met_first() {
        let endpoints = three();
        let responds = |number, generation| {
            let cluster = ClusterId { number, generation };
            endpoints
                .record_response(&endpoints.pick(), Some(cluster))
                .is_ok()
        };
        assert!(responds(7, 1));
        assert!(!responds(8, 1));
        // After a recovery, nodes with the old data can still respond.
        assert!(responds(7, 2));
        assert!(!responds(7, 1));
        assert!(responds(7, 2));
    }

    #[tokio::test(start_paused = true)]
    async fn failed_servers_are_avoided_although_they_are_named_as_leader() {
        let endpoints = three();
        // Without a scheme, this is the same server.
        name_leader(&endpoints, "b:1");
        endpoints.failed(&endpoints.pick());
        name_leader(&endpoints, "http://b:1");
        assert_eq!(picked(&endpoints), "http://a:1");
        name_leader(&endpoints, "http://c:1");
        assert_eq!(picked(&endpoints), "http://c:1");
        endpoints.failed(&endpoints.pick());
        name_leader(&endpoints, "http://b:1");
        assert_eq!(picked(&endpoints), "http://a:1");
    }

    /// A leader that is partitioned from the other nodes still reports itself as the leader. The
    /// client must not return to it for that reason.
    #[test]
    fn server_that_names_itself_as_the_leader_is_ignored() {
        let endpoints = three();
        let cut_off = endpoints.pick();
        endpoints.skip(&cut_off);
        endpoints.set_leader("a:1", &cut_off);
        assert_eq!(picked(&endpoints), "http://b:1");
        name_leader(&endpoints, "http://a:1");
        assert_eq!(picked(&endpoints), "http://a:1");
    }

    /// If the leader's address is unreachable, the client must back off instead of trying the
    /// address every second.
    #[tokio::test(start_paused = true)]
    async fn server_that_fails_again_is_avoided_for_longer() {
        let endpoints = three();
        for seconds in [1, 2, 4] {
            name_leader(&endpoints, "http://c:1");
            let leader = endpoints.pick();
            assert_eq!(leader.endpoint.url(), "http://c:1");
            endpoints.failed(&leader);
            endpoints.failed(&leader);
            tokio::time::advance(Duration::from_secs(seconds) - Duration::from_millis(1)).await;
            name_leader(&endpoints, "http://c:1");
            assert_ne!(picked(&endpoints), "http://c:1");
            tokio::time::advance(Duration::from_millis(1)).await;
        }
    }

    /// A response resets the backoff. Otherwise, a leader with one slow response per minute would
    /// be avoided half of the time.
    #[tokio::test(start_paused = true)]
    async fn failures_before_a_response_do_not_count() {
        let endpoints = three();
        let leader = endpoints.pick();
        for _ in 0..3 {
            endpoints.failed(&leader);
            tokio::time::advance(AVOID_PERIOD_FIRST).await;
            name_leader(&endpoints, "http://a:1");
            assert_eq!(picked(&endpoints), "http://a:1");
            endpoints.record_response(&leader, None).unwrap();
        }
    }

    /// Every runtime must be able to batch its requests, even while another runtime is sending
    /// batches.
    #[test]
    fn each_runtime_has_its_own_queue() {
        let server = three().pick();
        let runtimes = [(); 3].map(|()| Builder::new_current_thread().build().unwrap());
        let queue = |nth: usize| {
            let _entered = runtimes[nth].enter();
            server.batcher()
        };
        let first = queue(0);
        let second = queue(1);
        assert!(!Arc::ptr_eq(&first, &second));
        assert!(Arc::ptr_eq(&first, &queue(0)));

        // A queue that no request uses is removed.
        drop(second);
        queue(2);
        assert_eq!(locked(&server.batchers).len(), 2);
    }

    /// The client must not send its access token to an address that only appears in a response.
    #[test]
    fn leader_that_is_not_configured_is_ignored() {
        let endpoints = three();
        for url in ["http://d:9", "b:2", "http://b:1/a", "https://b:1", "", "b"] {
            name_leader(&endpoints, url);
            assert_eq!(picked(&endpoints), "http://a:1", "{url}");
        }
    }
}
