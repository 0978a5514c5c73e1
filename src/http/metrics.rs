//! Metrics for Prometheus.
//!
//! The histogram of each operation is created at start, so that no request has to look it up by its
//! label. The state of the node (number of locks, log indexes) is only read when the metrics are
//! requested.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;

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

use crate::access::{Access, LoadNow};
use crate::service::Service;

/// The bounds of the histogram's buckets: from 100 µs, a fast commit, to 30 s, a request that waits
/// for a lock.
const LATENCY_SECONDS: [f64; 16] = [
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0,
    15.0, 30.0,
];

/// The metrics of the HTTP API.
#[derive(Debug)]
pub(super) struct Metrics {
    pub(super) ready: Gauge,
    latency: Family<ByCall, Histogram>,
    problems: Family<ByCode, Counter<u64, AtomicU64>>,
    registry: Mutex<Registry>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ByCall {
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

/// Metrics that are read from the node when they are requested.
#[derive(Debug)]
struct NodeCollector {
    service: Service,
    access: Access,
}

impl Metrics {
    pub(super) fn new(service: Service, access: Access) -> Self {
        let mut registry = Registry::default();
        let ready: Gauge = Gauge::default();
        let latency =
            Family::<ByCall, Histogram>::new_with_constructor(|| Histogram::new(LATENCY_SECONDS));
        let problems = Family::<ByCode, Counter>::default();
        registry.register(
            "lockring_ready",
            "1 if this node can serve requests; otherwise, /readyz says why not",
            ready.clone(),
        );
        registry.register(
            "lockring_http_request_seconds",
            "Time from the head of a request to its response, including waits",
            latency.clone(),
        );
        registry.register(
            "lockring_http_problems",
            "Error responses by code",
            problems.clone(),
        );
        registry.register_collector(Box::new(NodeCollector { service, access }));
        Self {
            ready,
            latency,
            problems,
            registry: Mutex::new(registry),
        }
    }

    /// Adds the metrics of another protocol.
    pub(super) fn register(&self, add: impl FnOnce(&mut Registry)) {
        add(&mut self.registry.lock());
    }

    /// The histogram of an operation.
    pub(super) fn latency(&self, call: &str) -> Histogram {
        let call = call.to_owned();
        self.latency.get_or_create_owned(&ByCall { call })
    }

    pub(super) fn count_problem(&self, code: &'static str) {
        self.problems.get_or_create(&ByCode { code }).inc();
    }

    /// All metrics as text.
    pub(super) fn text(&self) -> String {
        let mut text = String::new();
        encode(&mut text, &self.registry.lock()).expect("writing to a String cannot fail");
        text
    }
}

/// Encodes gauges: the name without its prefix, the help text and the value. Log indexes that do
/// not exist yet are left out, because 0 is a valid index.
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
    let pages: u64 = statm.split(' ').nth(1)?.parse().ok()?;
    Some(pages * rustix::param::page_size() as u64)
}

impl Collector for NodeCollector {
    fn encode(&self, mut to: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let now = self.service.metrics();
        let (counts, replica) = (&now.counts, &now.replica);
        gauges! { to,
            sessions: "Live sessions", counts.sessions as u64;
            locks: "Locks that are held, waited for, or delayed", counts.locks as u64;
            delayed_locks: "Locks that cannot be acquired yet because of a delay",
                counts.delayed_locks as u64;
            leases: "Current leases", counts.leases as u64;
            waiters: "Requests waiting for a lock in the whole cluster", counts.waiters as u64;
            disk_free_bytes: "Free space on the disk of the data directory", now.disk_free;
            resident_memory_bytes: "Memory that the process uses", resident_memory();
            parked_calls: "Requests waiting for a lock at this node", now.parked as u64;
            connections: "Open client connections", self.access.connections().count() as u64;
            term: "Current Raft term", replica.term;
            leader: "1 if this node is the leader and reaches a majority", u64::from(replica.leads);
            revision: "Revision of the newest command applied", replica.revision;
            last_log_index: "Newest log entry on disk", replica.last_log_index;
            committed_index: "Newest log entry known to be committed", replica.committed_index;
            applied_index: "Newest log entry applied", replica.applied_index;
            snapshot_index: "Newest log entry that a snapshot covers", replica.snapshot_index;
            purged_index: "Newest log entry deleted", replica.purged_index;
            feature_level: "Feature level: which formats and operations the cluster uses",
                u64::from(replica.level);
            differing_replicas: "Other nodes whose state differed when last compared; must be 0",
                replica.differing_replicas as u64;
            disk_stalled_seconds: "Time for which the disk has not finished a write to the log",
                replica.disk_stalled.as_secs();
        }
        let proposals = ConstCounter::new(now.proposals);
        let proposed = to.encode_descriptor(
            "lockring_proposals",
            "Commands proposed for clients of this node",
            None,
            proposals.metric_type(),
        )?;
        proposals.encode(proposed)?;
        self.encode_loads(&mut to)
    }
}

impl NodeCollector {
    /// Encodes what each access token uses.
    fn encode_loads(&self, to: &mut DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        // While a token is replaced, two have the same name.
        let mut loads: BTreeMap<ByToken, LoadNow> = BTreeMap::new();
        for tenant in self.access.tokens().all() {
            let token = tenant.name().unwrap_or_default().to_owned();
            *loads.entry(ByToken { token }).or_default() += tenant.load_now();
        }
        type Read = fn(&LoadNow) -> usize;
        let gauges: [(&str, &str, Read); 2] = [
            (
                "lockring_token_locks_in_progress",
                "Locks in operations that are not committed yet. At the limit, further ones wait",
                |load| load.locks,
            ),
            (
                "lockring_token_waiting_operations",
                "Operations that wait until others with the same token are committed",
                |load| load.waiting,
            ),
        ];
        for (name, help, read) in gauges {
            let mut gauge = to.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for (token, load) in &loads {
                ConstGauge::new(read(load) as u64).encode(gauge.encode_family(token)?)?;
            }
        }
        let (name, help) = (
            "lockring_token_refusals",
            "Requests that were refused because of a limit or a quota of the token",
        );
        let mut refused = to.encode_descriptor(name, help, None, MetricType::Counter)?;
        for (token, load) in &loads {
            ConstCounter::new(load.refused).encode(refused.encode_family(token)?)?;
        }
        Ok(())
    }
}
