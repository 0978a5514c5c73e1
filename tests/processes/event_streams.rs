//! A thousand open event streams get their events, and do not slow down the locks of other clients.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use jepsen_lite::{Cluster, Progress, wait_with_progress};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::calls::Caller;
use crate::three_nodes;

const STREAMS: usize = 1_000;

/// Open streams on one node, read as fast as they deliver.
struct Streams {
    readers: JoinSet<()>,
    /// How many streams have delivered an event.
    delivering: Arc<AtomicUsize>,
}

impl Streams {
    async fn open(cluster: &Cluster, node: u64, query: &str) -> Self {
        let api = cluster.api(node);
        let request = format!("GET /v1/events{query} HTTP/1.1\r\nhost: test\r\n\r\n");
        let delivering = Arc::new(AtomicUsize::new(0));
        let mut readers = JoinSet::new();
        for _ in 0..STREAMS {
            let mut connection = TcpStream::connect(api.address()).await.unwrap();
            connection.write_all(request.as_bytes()).await.unwrap();
            read_until(&mut connection, "retry: ").await;
            let delivering = Arc::clone(&delivering);
            readers.spawn(async move {
                read_until(&mut connection, "event: ").await;
                delivering.fetch_add(1, Ordering::Relaxed);
                let mut rest = vec![0; 64 << 10];
                while connection.read(&mut rest).await.is_ok_and(|read| read > 0) {}
            });
        }
        Self {
            readers,
            delivering,
        }
    }

    /// Waits until so many streams have delivered an event, and checks that none has ended.
    async fn deliver(&mut self, count: usize) {
        let look = async || match self.delivering.load(Ordering::Relaxed) {
            now if now == count => Some(Progress::Done(())),
            now => Some(Progress::At(now)),
        };
        let delivered = wait_with_progress("events", Duration::from_secs(60), look);
        delivered.await.unwrap();
        let closed = self.readers.try_join_next();
        assert!(closed.is_none(), "a stream has ended: {closed:?}");
    }
}

/// Reads until the text has arrived.
async fn read_until(connection: &mut TcpStream, text: &str) {
    let mut bytes = Vec::new();
    while !String::from_utf8_lossy(&bytes).contains(text) {
        let read = connection.read_buf(&mut bytes).await.unwrap();
        assert!(read > 0, "the stream ended before {text:?}");
    }
}

/// The processor time of the leader for 1000 operations of `lockring bench`, in seconds.
async fn cost(cluster: &Cluster, leader: u64) -> f64 {
    let endpoints = cluster.endpoints().join(",");
    let pid = cluster.pid(leader).unwrap().to_string();
    let bench = tokio::task::spawn_blocking(move || {
        Command::new(env!("CARGO_BIN_EXE_lockring"))
            .args(["bench", "--json", "--workload", "distinct"])
            .args(["--workers", "16", "--seconds", "3"])
            .args(["--endpoints", &endpoints, "--pids", &pid])
            .output()
            .unwrap()
    });
    let output = bench.await.unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    println!("{report}");
    report["server_cpu_s"].as_f64().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousand_streams_deliver_while_locks_are_granted() {
    let cluster = three_nodes().await;
    let leader = cluster.leader().await.unwrap();
    let mut streams = Streams::open(&cluster, leader, "").await;
    let caller = Caller::of(&cluster);
    let session = caller.open("holder").await;
    for _ in 0..20 {
        caller
            .release(&caller.acquire(&session, "a", 0).await)
            .await;
    }
    streams.deliver(STREAMS).await;
}

/// A stream costs CPU time for each second, not only for each event. So on a busy machine, its
/// share of the time for an operation is higher.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn latency_of_other_clients_hardly_depends_on_streams() {
    let cluster = three_nodes().await;
    let leader = cluster.leader().await.unwrap();
    let without_streams = cost(&cluster, leader).await;
    // With streams of all events, each operation may cost up to 4 times as much. Streams that do
    // not deliver any event must cost much less.
    for (query, factor, delivering) in [("", 4.0, STREAMS), ("?prefix=no-such-lock", 1.6, 0)] {
        let mut streams = Streams::open(&cluster, leader, query).await;
        let limit = without_streams * factor;
        let mut with_streams = cost(&cluster, leader).await;
        for _ in 0..10 {
            // Other processes can slow down the processor, so a high value is measured again.
            if with_streams >= limit {
                with_streams = cost(&cluster, leader).await;
            }
        }
        assert!(
            with_streams < limit,
            "{STREAMS} streams of /v1/events{query}: {with_streams}, without them \
             {without_streams}"
        );
        streams.deliver(delivering).await;
    }
}
