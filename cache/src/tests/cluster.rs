//! Cache nodes that run in virtual time, and are connected in memory.
//!
//! The ring never changes. A stand-in for the lockring cluster serves its table, and runs with the
//! ring client on another thread, in real time.

use std::cell::RefCell;
use std::collections::HashMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use http_body_util::Full;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use lockring_client::Client;
use lockring_core::{MemberName, RingName, Weight};
use serde_json::json;
use tokio::io::duplex;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::task::spawn_blocking;

use crate::config::Config;
use crate::node::Node;
use crate::permits::Pool;
use crate::tls::Stream;
use crate::{connection, peer_server, serve};

/// The bytes that a connection buffers in each direction.
const SOCKET_BYTES: usize = 128 << 10;
/// The ID of every session.
const SESSION: &str = "0123456789abcdef0123456789abcdef";
/// So long that no session is ever renewed.
const TTL: Duration = Duration::from_secs(86_400);

thread_local! {
    /// Runs the stand-in and the ring clients of this thread's nodes.
    static REAL_TIME: RefCell<Option<Runtime>> = RefCell::default();
    /// The nodes of this thread's test, by address.
    static NODES: RefCell<HashMap<String, Arc<Node>>> = RefCell::default();
}

/// Starts the nodes `a` and `b`, which serve the lower and the upper half of the slots. Their
/// addresses are their names. `classes` are the size classes of their pools.
pub(super) async fn start(classes: [(usize, usize); 3]) {
    let runtime = Runtime::new().unwrap();
    let real_time = runtime.handle().clone();
    if let Some(of_earlier_nodes) = REAL_TIME.replace(Some(runtime)) {
        of_earlier_nodes.shutdown_background();
    }

    for name in ["a", "b"] {
        let real_time = real_time.clone();
        // Virtual time stands still while a blocking task runs.
        let node = spawn_blocking(move || real_time.block_on(join(name, classes)));
        let node = node.await.unwrap();
        NODES.with_borrow_mut(|nodes| nodes.insert(name.to_owned(), node));
    }
}

/// Connects to a node, if [`start`] has created one with this address.
pub(crate) fn connect_in_memory(address: &str) -> Option<Stream> {
    let node = NODES.with_borrow(|nodes| nodes.get(address).cloned())?;
    let (client, server) = duplex(SOCKET_BYTES);
    tokio::spawn(async move {
        let from = SocketAddr::from(([127, 0, 0, 1], 1));
        match connection::serve_client(&node, Box::new(server), from).await? {
            Some(peer) => peer_server::serve(&node, peer).await,
            None => Ok(()),
        }
    });
    Some(Box::new(client))
}

async fn join(name: &str, classes: [(usize, usize); 3]) -> Arc<Node> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(serve_ring(listener));

    let client = Client::builder().endpoint(url.as_str()).build().unwrap();
    let ring = client.follow_ring("cache").await.unwrap();
    let config = Config {
        client,
        ring: RingName::parse("cache").unwrap(),
        member: MemberName::parse(name).unwrap(),
        weight: Weight::parse(1).unwrap(),
        ttl: TTL,
        listen: name.to_owned(),
        metrics: None,
        announce: None,
        memory: 64 << 20,
        password: None,
        tls: None,
        insecure: true,
        origin: None,
    };
    let mut node = Node::new(config, ring, name.to_owned()).unwrap();
    node.pool = Pool::new(classes);

    let node = Arc::new(node);
    let member = serve::join(&node).await.unwrap();
    node.member.get_or_init(|| member);
    while node.serve(0).or(node.serve(16_383)).is_none() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    node
}

async fn serve_ring(listener: TcpListener) {
    while let Ok((stream, _)) = listener.accept().await {
        let service = service_fn(async |request: http::Request<_>| {
            let response = Response::builder()
                .header("lockring-cluster", "0123456789abcdef-1")
                .header("lockring-revision", "1")
                .body(Full::<Bytes>::from(respond(request.uri().path())));
            Ok::<_, Infallible>(response.unwrap())
        });
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

fn respond(path: &str) -> String {
    if !path.ends_with("/watch") {
        // The response to opening a session, and to joining the ring.
        let ms = TTL.as_millis();
        return json!({"session": SESSION, "ttl_ms": ms, "expires_in_ms": ms, "epoch": 1})
            .to_string();
    }
    let member = |name| {
        json!({
            "member": name, "state": "active", "session": SESSION[..8], "weight": 1,
            "addresses": {"redis": name}, "slots": 8_192, "loading": false, "stalled": false,
        })
    };
    let table = json!({
        "ring": "cache", "epoch": 1, "moving": [], "epochs": [[0, 16_383, 1]],
        "ranges": [[0, 8_191, "a"], [8_192, 16_383, "b"]],
    });
    let ring = json!({"members": [member("a"), member("b")], "table": table});
    format!("data: {ring}\n\n")
}
