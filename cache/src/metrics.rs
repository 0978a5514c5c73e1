//! Metrics for Prometheus and health checks, over HTTP.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use http::{Response, StatusCode, header};
use http_body_util::Full;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use lockring_client::MembershipState;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use tokio::net::TcpStream;

use crate::listen::Admission;
use crate::node::Node;

/// Serves the HTTP requests of one connection.
pub(crate) async fn serve(node: Arc<Node>, stream: TcpStream, admission: Admission) {
    let service = service_fn(move |request: http::Request<_>| {
        let response = respond(&node, request.uri().path());
        std::future::ready(Ok::<_, Infallible>(response))
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .serve_connection(TokioIo::new(stream), service);
    // Errors are ignored, because they affect only this connection.
    admission.run(served).await;
}

fn respond(node: &Node, path: &str) -> Response<Full<Bytes>> {
    let (status, text) = match path {
        "/metrics" => (StatusCode::OK, prometheus_text(&registry(node))),
        "/healthz" => (StatusCode::OK, "ok\n".to_owned()),
        "/readyz" if node.state() == Some(MembershipState::Joined) => {
            (StatusCode::OK, "serving\n".to_owned())
        }
        "/readyz" => (StatusCode::SERVICE_UNAVAILABLE, "not serving\n".to_owned()),
        _ => {
            let paths = "not found; the available paths are /metrics, /readyz and /healthz\n";
            (StatusCode::NOT_FOUND, paths.to_owned())
        }
    };
    Response::builder()
        .status(status)
        .header(header::CONTENT_TYPE, "text/plain; version=0.0.4")
        .body(Full::from(text))
        .expect("the status and the header are constants")
}

/// Collects the current values of the metrics.
fn registry(node: &Node) -> Registry {
    let (keys, bytes, stats) = {
        let store = node.store();
        (store.len() as u64, store.bytes(), store.stats)
    };
    let slots = node.ring.with_snapshot(|ring| {
        ring.member(node.config.member.as_str())
            .map_or(0, |member| member.slots)
    });
    let mut registry = Registry::with_prefix("lockring_cache");

    let mut gauge = |name, help, value: u64| registry.register(name, help, ConstGauge::new(value));
    let clients = node.clients.len() as u64;
    gauge("clients", "Number of client connections", clients);
    gauge("keys", "Number of stored keys", keys);
    gauge("memory_bytes", "Memory used by the stored keys", bytes);
    gauge(
        "memory_limit_bytes",
        "Memory limit, above which keys are evicted",
        node.config.memory,
    );
    gauge(
        "slots",
        "Number of slots that this node serves",
        slots.into(),
    );

    let counters = &node.counters;
    let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    let mut counter = |name, help, value| registry.register(name, help, ConstCounter::new(value));
    counter(
        "commands",
        "Number of commands processed",
        count(&counters.commands),
    );
    counter(
        "hits",
        "Number of cache hits (reads of keys that exist)",
        stats.hits,
    );
    counter(
        "misses",
        "Number of cache misses (reads of keys that do not exist)",
        stats.misses,
    );
    counter(
        "evictions",
        "Number of keys evicted because the memory limit was reached",
        stats.evictions,
    );
    counter(
        "expiries",
        "Number of keys removed because they expired",
        stats.expiries,
    );
    counter(
        "forwarded",
        "Number of key operations forwarded to another cache node, including retries",
        count(&counters.forwarded),
    );
    counter(
        "unavailable",
        "Number of key operations for which no cache node was available",
        count(&counters.unavailable),
    );
    counter(
        "moved",
        "Number of keys migrated to other cache nodes during rebalancing",
        count(&counters.moved),
    );
    counter(
        "dropped",
        "Number of keys dropped because they could not be migrated during rebalancing",
        count(&counters.dropped),
    );

    registry.register(
        "pool_wait_seconds",
        "Time for which a connection waited because the memory pool was exhausted",
        node.pool.waits.clone(),
    );
    registry.register(
        "pool_waiting_connections",
        "Number of connections that are waiting because the memory pool is exhausted",
        node.pool.waiting.clone(),
    );
    registry
}

/// Encodes metrics in the Prometheus text format. Lock nodes use this function, too.
///
/// The encoder supports only OpenMetrics, whose `HELP` and `TYPE` lines omit the `_total` suffix
/// from a counter's name. A parser for the Prometheus format would treat the counter's samples as a
/// separate, untyped metric. This function therefore adds the suffix to those lines.
#[must_use]
pub fn prometheus_text(registry: &Registry) -> String {
    let mut open_metrics = String::new();
    encode(&mut open_metrics, registry).expect("writing to a String cannot fail");
    let counters: Vec<_> = open_metrics
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" counter"))
        .collect();

    let mut text = String::with_capacity(open_metrics.len());
    for line in open_metrics.lines().filter(|line| *line != "# EOF") {
        // In `# HELP name …` and `# TYPE name …`, the second word is the name of the metric.
        let described = line
            .strip_prefix("# ")
            .and_then(|comment| comment.split(' ').nth(1));
        match described.filter(|name| counters.contains(name)) {
            Some(name) => text += &line.replacen(name, &format!("{name}_total"), 1),
            None => text += line,
        }
        text.push('\n');
    }
    text
}
