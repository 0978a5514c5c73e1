//! Opens a thousand event streams.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use jepsen_lite::{Cluster, WaitProgress, wait_with_progress};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

pub(crate) const STREAMS: usize = 1_000;

/// Open event streams on one node. Their events are read as fast as they arrive.
pub(crate) struct Streams {
    readers: JoinSet<()>,
    /// How many streams have delivered an event.
    delivering: Arc<AtomicUsize>,
}

impl Streams {
    pub(crate) async fn open(cluster: &Cluster, node: u64, query: &str) -> Self {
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

    /// Waits until `count` streams have delivered an event, and checks that no stream has closed.
    pub(crate) async fn deliver(&mut self, count: usize) {
        let look = async || match self.delivering.load(Ordering::Relaxed) {
            now if now == count => Some(WaitProgress::Done(())),
            now => Some(WaitProgress::At(now)),
        };
        let delivered = wait_with_progress("events", Duration::from_secs(60), look);
        delivered.await.unwrap();
        let closed = self.readers.try_join_next();
        assert!(closed.is_none(), "a stream has ended: {closed:?}");
    }
}

/// Reads until `text` has arrived.
async fn read_until(connection: &mut TcpStream, text: &str) {
    let mut bytes = Vec::new();
    while !String::from_utf8_lossy(&bytes).contains(text) {
        let read = connection.read_buf(&mut bytes).await.unwrap();
        assert!(read > 0, "the stream ended before {text:?}");
    }
}
