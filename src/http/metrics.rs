//! Prometheus metrics.
//!
//! Each operation's latency histogram is created at startup, so that requests do not have to look
//! up the histogram by its label. Metrics about the node's state, such as the number of locks and
//! the log indexes, are read only when the metrics are scraped.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use lockring_client::wire::ErrorCode;
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use crate::access::{Access, Tenant, TokenBudget};
use crate::latency::BUCKET_SECONDS;
use crate::log_queue::DROPPED_LINES;
use crate::service::{NodeMetrics, Service};
use crate::step::LONG_STEPS;

/// The metrics of the HTTP API.
#[derive(Debug)]
pub(super) struct Metrics {
    pub(super) ready: Gauge,
    latency: Family<ByOperation, Histogram>,
    errors: Family<ByCode, Counter<u64, AtomicU64>>,
    registry: Mutex<Registry>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ByOperation {
    /// The name of the operation. The field name is the name of the Prometheus label.
    call: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ByCode {
    code: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, EncodeLabelSet)]
struct ByToken {
    token: String,
}

/// Collects the metrics that are read from the node at scrape time.
#[derive(Debug)]
struct NodeCollector {
    service: Service,
    access: Access,
}

impl Metrics {
    pub(super) fn new(service: Service, access: Access) -> Self {
        let mut registry = Registry::default();
        let ready: Gauge = Gauge::default();
        let latency = Family::<ByOperation, Histogram>::new_with_constructor(|| {
            Histogram::new(BUCKET_SECONDS)
        });
        let errors = Family::<ByCode, Counter>::default();
        // `increase` would miss the first errors of a series that starts with them.
        for code in ErrorCode::ALL {
            let code = code.as_str();
            drop(errors.get_or_create(&ByCode { code }));
        }

        registry.register(
            "lockring_ready",
            "Whether this node can serve requests (1) or not (0). If it cannot, /readyz reports \
             the reason",
            ready.clone(),
        );
        registry.register(
            "lockring_http_request_duration_seconds",
            "Latency of HTTP requests, from receiving the headers to responding, including time \
             spent waiting for a lock",
            latency.clone(),
        );
        registry.register(
            "lockring_http_errors",
            "Number of HTTP error responses, by error code",
            errors.clone(),
        );
        registry.register(
            "lockring_slow_poll_duration_seconds",
            "CPU time of request-handling task polls that occupied a worker thread for more than \
             1 ms",
            LONG_STEPS.clone(),
        );
        registry.register(
            "lockring_log_dropped_lines",
            "Number of log and audit log lines that were dropped because the output failed or was \
             too slow",
            DROPPED_LINES.clone(),
        );
        registry.register(
            "lockring_lock_wait_seconds",
            "Time that acquire requests waited until they were granted the lock or left the queue, \
             across the whole cluster. A free lock is recorded as 0",
            service.statistics().waited.clone(),
        );
        registry.register(
            "lockring_lock_hold_seconds",
            "Time for which locks were held, from the grant to the end of the lease, across the \
             whole cluster",
            service.statistics().held.clone(),
        );
        registry.register_collector(Box::new(NodeCollector { service, access }));

        Self {
            ready,
            latency,
            errors,
            registry: Mutex::new(registry),
        }
    }

    /// Lets another component, such as the Redis server, register its metrics.
    pub(super) fn register(&self, add: impl FnOnce(&mut Registry)) {
        add(&mut self.registry.lock());
    }

    /// Returns the latency histogram of an operation, and creates the histogram if necessary.
    pub(super) fn latency(&self, operation: &str) -> Histogram {
        let call = operation.to_owned();
        self.latency.get_or_create_owned(&ByOperation { call })
    }

    pub(super) fn count_error(&self, code: &'static str) {
        self.errors.get_or_create(&ByCode { code }).inc();
    }

    /// All metrics in the OpenMetrics format.
    pub(super) fn open_metrics_text(&self) -> String {
        let mut text = String::new();
        encode(&mut text, &self.registry.lock()).expect("writing to a String cannot fail");
        text
    }

    /// All metrics in the Prometheus text format.
    pub(super) fn prometheus_text(&self) -> String {
        lockring_cache::prometheus_text(&self.registry.lock())
    }
}

/// Encodes a list of gauges. Each entry consists of the name without the `lockring_` prefix, the
/// help text and the value.
///
/// A gauge whose value is `None` is omitted. For example, a log index that does not exist yet
/// cannot be reported as 0, because 0 is a valid index.
macro_rules! gauges {
    ($to:ident, $($name:ident: $help:literal, $value:expr;)+) => {$(
        if let Some(value) = Option::<u64>::from($value) {
            let gauge = ConstGauge::new(value);
            let name = concat!("lockring_", stringify!($name));
            gauge.encode($to.encode_descriptor(name, $help, None, gauge.metric_type())?)?;
        }
    )+};
}

/// The resident memory of this process in bytes. `None` if the system does not provide it.
fn resident_memory() -> Option<u64> {
    let statm = std::fs::read_to_string("/proc/self/statm").ok()?;
    // The second field of `statm` is the resident set size, in pages.
    let pages: u64 = statm.split(' ').nth(1)?.parse().ok()?;
    Some(pages * rustix::param::page_size() as u64)
}

impl Collector for NodeCollector {
    fn encode(&self, mut to: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let node = self.service.metrics();
        let counts = &node.counts;
        let replica = &node.replica;
        gauges! { to,
            sessions: "Number of live sessions", counts.sessions as u64;
            locks: "Number of locks that are held, have waiters or are delayed",
                counts.locks as u64;
            delayed_locks: "Number of locks that cannot be acquired yet because of a delay, such \
                as a lock delay or a once-per period",
                counts.delayed_locks as u64;
            leases: "Number of leases that are currently held", counts.leases as u64;
            waiters: "Number of requests that are waiting for a lock, across the whole cluster",
                counts.waiters as u64;
            stalled_members: "Number of ring members that a ring has been waiting on for at least \
                10 seconds to take, confirm or release slots",
                self.service.view(lockring_core::Machine::stalled_members) as u64;
            stored_bytes: "Estimated memory used by all sessions, locks and rings",
                counts.stored_bytes;
            stored_limit_bytes: "Limit for `lockring_stored_bytes` (`limits.stored_mib_max`). \
                While this node is the leader, acquire requests are rejected at this limit",
                self.access.connections.limits.stored_bytes_max;
            disk_free_bytes: "Free space on the disk that contains the data directory",
                node.disk_free;
            resident_memory_bytes: "Resident memory (RSS) of the process", resident_memory();
            local_waiters: "Number of requests that are waiting for a lock through this node",
                node.local_waiters as u64;
            connections: "Number of open client connections",
                self.access.connections.count() as u64;
            members: "Number of nodes in the cluster, including those that are down",
                self.service.members().members.len() as u64;
            term: "Current Raft term", replica.term;
            is_leader: "Whether this node is the Raft leader and can reach a quorum (1) or not (0)",
                u64::from(replica.leads_majority);
            revision: "Revision of the last command that this node has applied", replica.revision;
            last_log_index: "Index of the last Raft log entry on disk", replica.last_log_index;
            committed_index: "Index of the last Raft log entry known to be committed",
                replica.committed_index;
            applied_index: "Index of the last Raft log entry that this node has applied",
                replica.applied_index;
            snapshot_index: "Index of the last Raft log entry included in a snapshot",
                replica.snapshot_index;
            purged_index: "Index of the last Raft log entry deleted by log compaction",
                replica.purged_index;
            feature_level: "Feature level of the cluster, which determines the data formats and \
                operations in use",
                u64::from(replica.level);
            diverged_replicas: "Number of other nodes whose state differed from this node's state \
                at the last comparison. Must be 0",
                replica.diverged_replicas as u64;
            disk_stalled_seconds: "Time for which a pending write to the Raft log has been waiting \
                for the disk",
                replica.disk_stalled.as_secs();
            history_up: "Whether the event history is working (1) or not (0). The history restarts \
                automatically after an error",
                node.is_history_up.map(u64::from);
        }

        let proposals = ConstCounter::new(node.proposals);
        let proposed = to.encode_descriptor(
            "lockring_proposals",
            "Number of commands proposed to the Raft log on behalf of clients of this node",
            None,
            proposals.metric_type(),
        )?;
        proposals.encode(proposed)?;

        let violations = ConstCounter::new(replica.invariant_violations);
        violations.encode(to.encode_descriptor(
            "lockring_invariant_violations",
            "Number of internal invariant violations: unsafe grants that were prevented, and Raft \
             log entries whose time decreased. Must be 0",
            None,
            violations.metric_type(),
        )?)?;

        encode_clock_offset(&node, &mut to)?;
        encode_latencies(&node, &mut to)?;
        self.encode_tokens(&mut to)
    }
}

fn encode_clock_offset(node: &NodeMetrics, to: &mut DescriptorEncoder<'_>) -> std::fmt::Result {
    let Some(offset_ms) = node.replica.clock_offset_ms else {
        return Ok(());
    };
    let seconds = Duration::from_millis(offset_ms.unsigned_abs()).as_secs_f64();
    let gauge = ConstGauge::new(if offset_ms < 0 { -seconds } else { seconds });
    let name = "lockring_clock_offset_seconds";
    let help = "Time by which this node's wall clock is ahead of the clocks of a majority of the \
        voters. Negative if it is behind";
    gauge.encode(to.encode_descriptor(name, help, None, gauge.metric_type())?)
}

fn encode_latencies(node: &NodeMetrics, to: &mut DescriptorEncoder<'_>) -> std::fmt::Result {
    let name = "lockring_wal_fsync_duration_seconds";
    let kind = MetricType::Histogram;
    let help = "Time to write a batch of entries to the write-ahead log and fsync it";
    node.replica
        .syncs
        .encode(to.encode_descriptor(name, help, None, kind)?)?;

    let name = "lockring_peer_round_trip_seconds";
    let help = "Network round-trip time from this node to each peer";
    let mut family = to.encode_descriptor(name, help, None, kind)?;
    for (peer, trips) in &node.replica.round_trips {
        trips.encode(family.encode_family(&[("peer", *peer)])?)?;
    }
    Ok(())
}

impl NodeCollector {
    /// Encodes the resource usage of each access token.
    fn encode_tokens(&self, to: &mut DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        // Group the access tokens by name, because the old and the new token have the same name
        // during a rotation.
        let tokens = self.access.tokens();
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for tenant in tokens.all() {
            let token = tenant.name().unwrap_or_default().to_owned();
            by_name.entry(ByToken { token }).or_default().push(tenant);
        }

        encode_per_token(
            to,
            &by_name,
            "lockring_token_stored_bytes",
            "Part of `lockring_stored_bytes` that is charged to each access token",
            MetricType::Gauge,
            &|tenants| {
                let token_id = tenants[0].token_id().unwrap_or_default();
                Some(self.service.view(|machine| machine.usage(token_id).bytes))
            },
        )?;
        encode_per_token(
            to,
            &by_name,
            "lockring_token_stored_limit_bytes",
            "Memory quota (`stored_mib_max`) of each access token. At this quota, acquire requests \
             with the token are rejected",
            MetricType::Gauge,
            &|tenants| Some(tenants[0].quotas()?.bytes),
        )?;
        encode_per_token(
            to,
            &by_name,
            "lockring_token_in_flight_bytes",
            "Memory used for the in-flight requests and unsent responses of each access token, \
             counting only connections that hold more than 16 KiB",
            MetricType::Gauge,
            &|tenants| Some(sum_budgets(tenants, in_flight_bytes)),
        )?;
        encode_per_token(
            to,
            &by_name,
            "lockring_token_closed_connections",
            "Number of connections that were closed because in-flight requests and responses used \
             too much memory, by access token",
            MetricType::Counter,
            &|tenants| Some(sum_budgets(tenants, |budget| budget.evicted.load(Relaxed))),
        )?;
        encode_per_token(
            to,
            &by_name,
            "lockring_token_refusals",
            "Number of requests that were rejected because of a limit or quota, by access token",
            MetricType::Counter,
            &|tenants| Some(sum_budgets(tenants, |budget| budget.refused.load(Relaxed))),
        )
    }
}

/// Encodes a counter or a gauge with one sample for each access token name.
///
/// `read` computes a sample from the tenants that share a name, of which there is at least one. If
/// it returns `None`, the sample is omitted.
fn encode_per_token(
    to: &mut DescriptorEncoder<'_>,
    by_name: &BTreeMap<ByToken, Vec<&Tenant>>,
    name: &str,
    help: &str,
    kind: MetricType,
    read: &dyn Fn(&[&Tenant]) -> Option<u64>,
) -> std::fmt::Result {
    let mut metric = to.encode_descriptor(name, help, None, kind)?;
    for (label, tenants) in by_name {
        let Some(value) = read(tenants) else {
            continue;
        };
        let sample = metric.encode_family(label)?;
        match kind {
            MetricType::Counter => ConstCounter::new(value).encode(sample)?,
            _ => ConstGauge::new(value).encode(sample)?,
        }
    }
    Ok(())
}

/// Adds up the value that `read` returns for each tenant's budget.
fn sum_budgets(tenants: &[&Tenant], read: fn(&TokenBudget) -> u64) -> u64 {
    tenants.iter().map(|tenant| read(tenant.budget())).sum()
}

/// The bytes in flight on a tenant's large connections, in all phases combined.
fn in_flight_bytes(budget: &TokenBudget) -> u64 {
    let by_phase = budget.bytes.iter();
    by_phase.map(|bytes| bytes.load(Relaxed) as u64).sum()
}
