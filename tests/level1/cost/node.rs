//! The node under test, with the largest locks, keys and rings that it allows.

use std::collections::HashMap;
use std::fmt;
use std::time::Duration;

use jepsen_lite::{Api, Cluster, Options};
use lockring_client::{Call, Connection, Endpoint};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::{http, resp};

/// The fuzzer goes on if the node has been silent for so long. On a busy machine, it may then blame
/// the next request, but it cannot repeat that finding.
pub(crate) const SILENCE: Duration = Duration::from_millis(300);

#[derive(Clone, Copy)]
pub(crate) enum Port {
    Http,
    Redis,
}

/// One request or several, after which the node closes the connection unless they wait.
#[derive(Clone)]
pub(crate) struct Request {
    pub(crate) port: Port,
    pub(crate) bytes: Vec<u8>,
}

impl fmt::Display for Request {
    /// Its beginning, without the repetitions of a character.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let runs = self.bytes.chunk_by(|a, b| a == b);
        let short: Vec<u8> = runs
            .flat_map(|run| run.iter().take(4))
            .take(300)
            .copied()
            .collect();
        write!(f, "{} bytes: {}", self.bytes.len(), short.escape_ascii())
    }
}

/// The values of metrics, by their names without the prefix.
pub(crate) struct Metrics(HashMap<String, f64>);

impl Metrics {
    pub(crate) fn get(&self, name: &str) -> f64 {
        self.0[name]
    }
}

pub(crate) struct Node {
    cluster: Cluster,
    pub(crate) openapi: Value,
    /// The names of the Redis commands on keys.
    pub(crate) commands: Vec<String>,
    /// A session that holds many locks, and is in the ring.
    pub(crate) session: Value,
}

impl Node {
    pub(crate) async fn start(binary: &str) -> Self {
        let mut options = Options::new(binary);
        options.nodes = 1;
        options.environment = vec![("LOCKRING_WORKERS".into(), "4".into())];
        let cluster = Cluster::start(options).await.unwrap();
        let api = cluster.api(1);
        let opened = api.post("/v1/sessions", json!({"ttl_ms": 3_600_000})).await;
        let mut node = Self {
            openapi: api.get("/openapi.json").await.unwrap().body,
            commands: Vec::new(),
            session: opened.unwrap().body["session"].take(),
            cluster,
        };
        let list = resp::pipeline([resp::command(["COMMAND", "LIST"])]);
        let list = String::from_utf8(node.finish(&list).await).unwrap();
        let names = list.lines().filter(|it| !it.starts_with(['*', '$', '+']));
        node.commands = names.map(str::to_owned).collect();
        let replies = String::from_utf8(node.finish(&resp::preparation()).await).unwrap();
        assert!(!replies.contains("\n-"), "{replies}");
        let replies = node.finish(&http::preparation(&node.session)).await;
        let replies = String::from_utf8(replies).unwrap();
        assert!(!replies.contains("\"detail\""), "{replies}");
        node
    }

    /// Sends the beginning of a request, as far as the node takes it.
    pub(crate) async fn send(&self, request: &Request, length: usize) -> TcpStream {
        let mut stream = self.connect(request.port).await;
        let mut rest = &request.bytes[..length];
        while let Ok(Ok(written @ 1..)) = timeout(SILENCE, stream.write(rest)).await {
            rest = &rest[written..];
        }
        stream
    }

    /// Sends a request, and reads until the node closes the connection or is silent.
    pub(crate) async fn call(&self, request: &Request) {
        let (mut replies, mut requests) = self.connect(request.port).await.into_split();
        let send = async {
            let _ = requests.write_all(&request.bytes).await;
            std::future::pending().await
        };
        let mut buffer = vec![0; 1 << 20];
        let read =
            async { while let Ok(Ok(1..)) = timeout(SILENCE, replies.read(&mut buffer)).await {} };
        tokio::select! {
            () = send => {}
            _ = timeout(10 * SILENCE, read) => {}
        }
    }

    /// Sends a request, and returns all replies.
    async fn finish(&self, request: &Request) -> Vec<u8> {
        let (mut replies, mut requests) = self.connect(request.port).await.into_split();
        let mut all = Vec::new();
        let sent = requests.write_all(&request.bytes);
        let read = replies.read_to_end(&mut all);
        tokio::try_join!(sent, read).unwrap();
        all
    }

    /// Waits for a while, or until the memory of the node has not grown during a pause.
    pub(crate) async fn settle(&self, pause: Duration) -> Metrics {
        let mut before = self.metrics().await;
        for _ in 0..10 {
            sleep(pause).await;
            let now = self.metrics().await;
            let growth = now.get("resident_memory_bytes") - before.get("resident_memory_bytes");
            before = now;
            if growth < 1e6 {
                break;
            }
        }
        before
    }

    pub(crate) async fn metrics(&self) -> Metrics {
        let endpoint = Endpoint::parse_with(self.api().url(), None).unwrap();
        let get = async {
            let mut connection = Connection::open(&endpoint, None, 100 * SILENCE).await?;
            let response = connection.call(Call::get("/metrics")).await?;
            std::io::Result::Ok(String::from_utf8_lossy(response.body).into_owned())
        };
        let text = timeout(200 * SILENCE, get)
            .await
            .map_err(Into::into)
            .flatten();
        let text = text.unwrap_or_else(|error| panic!("{error}\n{}", self.cluster.log_tails()));
        let rows = text.lines().filter_map(|line| {
            let (name, value) = line.strip_prefix("lockring_")?.rsplit_once(' ')?;
            Some((name.replace("{token=\"\"}", ""), value.parse().ok()?))
        });
        Metrics(rows.collect())
    }

    fn api(&self) -> Api {
        self.cluster.api(1)
    }

    async fn connect(&self, port: Port) -> TcpStream {
        let connected = match port {
            Port::Http => TcpStream::connect(self.api().address()).await,
            Port::Redis => TcpStream::connect(self.cluster.redis(1)).await,
        };
        connected.unwrap_or_else(|error| panic!("{error}\n{}", self.cluster.log_tails()))
    }
}
