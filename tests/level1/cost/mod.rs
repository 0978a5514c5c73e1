//! A fuzzer for the cost of requests.
//!
//! The fuzzer sends random HTTP and Redis requests to a node with four worker threads. The requests
//! follow the protocol's grammar, and probe its limits. The test fails if a request occupies a
//! worker thread for too long in a single poll, or if the node uses memory that its metrics do not
//! account for.
//!
//! | variable | default | |
//! |---|---|---|
//! | `COST_BINARY` | the debug build | an optimized build, whose polls may take 10 ms, not 1 s |
//! | `COST_SEEDS` | `50..59`, in `tests/run` `0..60` | the cases to run, or `7..8` for only one |

mod http;
mod node;
mod resp;
mod sizes;

use std::ops::Range;
use std::time::Duration;

use jepsen_lite::short_or_thorough;
use node::{Node, Request, SILENCE};
use sizes::Sizes;

/// The node is replaced after this many cases, because the cases destroy the state that it was
/// prepared with.
const CASES_PER_NODE: u64 = 60;
/// The number of connections that send the same request concurrently. `LISTENERS` is the number of
/// connections that wait for a request's effect.
const CROWD: usize = 400;
const LISTENERS: usize = 1_000;
/// The number of connections whose requests block each other.
const RIVALS: usize = 100;
/// The seeds of cases that have found a bug. Each thorough run starts with these cases.
const REGRESSIONS: [u64; 6] = [
    // Watchers of rings without members.
    1_798_429_135,
    // A crowd sends a large request to the Redis port.
    1_798_429_295,
    // `SUBSCRIBE` with many channels whose names contain control characters.
    1_798_429_496,
    // Event streams start in the history, which contains a revision with thousands of events.
    1_798_444_919,
    // A crowd sends batches of small requests.
    1_798_445_784,
    // A 1 MB key.
    1_798_449_301,
];

/// A request, and the other clients that are connected while it runs.
struct Case {
    request: Request,
    /// Requests that wait for messages, events or changes.
    listeners: Vec<Request>,
    /// If set, a crowd of connections also sends this many bytes of the request. The crowd reads no
    /// replies.
    crowd_sends: Option<usize>,
    /// How long the node's memory use can remain flat before it continues to grow.
    pause: Duration,
}

impl Case {
    fn new(seed: u64, node: &Node) -> Self {
        let sizes = &mut Sizes::new(seed);
        if has_rivals(seed) {
            return Self {
                listeners: (0..RIVALS).map(|_| resp::rivals(sizes)).collect(),
                request: resp::rivals(sizes),
                crowd_sends: None,
                pause: 5 * SILENCE,
            };
        }

        let is_http = sizes.one_in(2);
        let has_listeners = sizes.one_in(12);
        let (listeners, request) = if has_listeners && is_http {
            http::fan_out(sizes, node, LISTENERS)
        } else if has_listeners {
            resp::fan_out(sizes, LISTENERS)
        } else if is_http {
            (Vec::new(), http::request(sizes, node))
        } else {
            (Vec::new(), resp::request(sizes, node))
        };

        let cut_off = sizes.pick(&[0, 9]);
        let sent = request.bytes.len().saturating_sub(cut_off);
        Self {
            request,
            listeners,
            crowd_sends: sizes.one_in(12).then_some(sent),
            pause: SILENCE,
        }
    }

    /// Runs the case, and returns a description of the problem if it finds one.
    async fn run(&self, node: &Node, step_seconds_max: &str) -> Option<String> {
        let before = node.metrics().await;
        let mut open = Vec::new();
        for listener in &self.listeners {
            open.push(node.send(listener, listener.bytes.len()).await);
        }
        if let Some(length) = self.crowd_sends {
            let crowd = (0..CROWD).map(|_| node.send(&self.request, length));
            open.extend(futures_util::future::join_all(crowd).await);
        }
        if !open.is_empty() {
            node.settle(self.pause).await;
        }
        node.call(&self.request).await;
        let during = if open.is_empty() {
            node.metrics().await
        } else {
            node.settle(self.pause).await
        };
        let connections = open.len();
        drop(open);
        let after = node.metrics().await;

        let growth = |name| during.get(name) - before.get(name);
        let taken = growth("resident_memory_bytes");
        let counted = growth("stored_bytes").max(0.0) + during.get("token_in_flight_bytes");
        // The factor of 2 allows for freed memory that the allocator retains. The rest of the
        // allowance is for small connections, and for the log and the history, which have their own
        // limits.
        let allowed = 2.0 * counted + (connections as f64 * 100.0 + 100_000.0) * 1024.0;
        let longer = |metrics: &node::Metrics| {
            let bucket = format!("slow_poll_duration_seconds_bucket{{le=\"{step_seconds_max}\"}}");
            metrics.get("slow_poll_duration_seconds_count") - metrics.get(&bucket)
        };
        if taken > allowed {
            return Some(format!("took {taken} bytes, but {counted} are counted"));
        }
        let is_long = longer(&after) > longer(&before);
        is_long.then(|| format!("kept a thread busy for more than {step_seconds_max} s"))
    }
}

/// Whether the requests of a case block each other. Such requests keep the node busy for a long
/// time.
const fn has_rivals(seed: u64) -> bool {
    seed % CASES_PER_NODE == CASES_PER_NODE - 1
}

fn seeds() -> Vec<u64> {
    let with_regressions = |seeds: Range<u64>| REGRESSIONS.into_iter().chain(seeds).collect();
    let Ok(seeds) = std::env::var("COST_SEEDS") else {
        // The short form omits the case with rivals, which costs more than the others together.
        return short_or_thorough((50..59).collect(), with_regressions(0..60));
    };

    let (first, end) = seeds.split_once("..").expect("COST_SEEDS is FIRST..END");
    let seeds: Range<u64> = first.parse().unwrap()..end.parse().unwrap();
    match seeds.end - seeds.start {
        1 => seeds.collect(),
        _ => with_regressions(seeds),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_keeps_a_thread_or_takes_uncounted_memory() {
    let (binary, step_seconds_max) = match std::env::var("COST_BINARY") {
        Ok(binary) => (binary, "0.01"),
        Err(_) => (env!("CARGO_BIN_EXE_lockring").to_owned(), "1.0"),
    };
    lockring::server::raise_open_file_limit();
    let mut node = Node::start(&binary).await;
    let mut findings = Vec::new();
    let mut is_used_up = false;
    for seed in seeds() {
        if std::mem::replace(&mut is_used_up, has_rivals(seed)) {
            node = Node::start(&binary).await;
        }
        // A finding is reported only if it occurs three times, with a new node for each retry. CPU
        // time is imprecise, because it includes page faults and a virtual machine's steal time.
        for attempt in 1..=3 {
            let case = Case::new(seed, &node);
            println!("seed {seed}: {}", case.request);
            let Some(finding) = case.run(&node, step_seconds_max).await else {
                break;
            };
            println!("seed {seed} {finding}");
            findings.extend((attempt == 3).then(|| format!("{seed} {finding}: {}", case.request)));
            node = Node::start(&binary).await;
        }
    }
    assert!(findings.is_empty(), "\n{}", findings.join("\n"));
}
