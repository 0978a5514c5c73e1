//! Loading missing values from the origin, which is an HTTP server. A thousand concurrent requests
//! for a key cause only about one request to the origin per cache node.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use redis::AsyncCommands;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::support::cache::{Setup, TIMEOUT, connect, snapshot};

/// The number of requests for each key, all sent before the origin responds.
const REQUESTS: usize = 1000;

/// An HTTP server that counts the requests for each key, and responds only while `answers` is true.
struct Origin {
    url: String,
    asked: Arc<Mutex<BTreeMap<String, u32>>>,
    answers: watch::Sender<bool>,
    _server: JoinSet<()>,
}

impl Origin {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/values", listener.local_addr().unwrap());
        let asked = Arc::new(Mutex::new(BTreeMap::new()));
        let answers = watch::Sender::new(false);
        let count = asked.clone();
        let gate = answers.clone();
        let answer = async move |axum::extract::Path(key): axum::extract::Path<String>| {
            *count.lock().entry(key.clone()).or_insert(0) += 1;
            let mut open = gate.subscribe();
            open.wait_for(|open| *open)
                .await
                .expect("the gate is in scope");
            format!("the value of {key}")
        };
        let routes = axum::Router::new().route("/values/{key}", axum::routing::get(answer));
        let mut server = JoinSet::new();
        server.spawn(async move { axum::serve(listener, routes).await.unwrap() });
        Self {
            url,
            asked,
            answers,
            _server: server,
        }
    }
}

/// Reads the response to a GET.
async fn value(stream: TcpStream) -> String {
    let mut lines = BufReader::new(stream).lines();
    let length = lines.next_line().await.unwrap().unwrap();
    assert!(length.starts_with('$'), "{length}");
    lines.next_line().await.unwrap().unwrap()
}

#[tokio::test]
async fn a_thousand_concurrent_gets_of_a_missing_key_load_it_about_once() {
    let setup = Setup::new().await;
    let origin = Origin::start().await;
    let options = ["--origin", &origin.url];
    let nodes = setup.start(&["a", "b", "c"], &options).await;

    let ring = snapshot(&setup.cluster).await;
    for owner in &nodes {
        let is_owned = |key: &String| ring.locate(key.as_bytes()).unwrap().as_str() == owner.member;
        let key = (0..)
            .map(|nth| format!("cold-{nth}"))
            .find(is_owned)
            .unwrap();
        origin.answers.send_replace(false);
        // First send all requests except for their last byte, so that they can be completed
        // together. Otherwise, the earliest requests might time out while they wait for the origin.
        let mut connections = Vec::new();
        for nth in 0..REQUESTS {
            let address = &nodes[nth % nodes.len()].address;
            let mut connection = TcpStream::connect(address).await.unwrap();
            let request = format!("GET {key}\r");
            connection.write_all(request.as_bytes()).await.unwrap();
            connections.push(connection);
        }
        let mut requests = JoinSet::new();
        for mut connection in connections {
            connection.write_all(b"\n").await.unwrap();
            requests.spawn(value(connection));
        }
        origin.answers.send_replace(true);
        let values = tokio::time::timeout(TIMEOUT, requests.join_all())
            .await
            .unwrap();
        assert!(
            values
                .iter()
                .all(|value| *value == format!("the value of {key}"))
        );
    }
    let asked = origin.asked.lock().clone();
    println!("{REQUESTS} requests for each: {asked:?}");
    assert_eq!(asked.len(), 3);
    // Each of the three nodes loads a key once, or twice if a request races with the origin's
    // response.
    assert!(asked.values().all(|calls| *calls <= 6), "{asked:?}");
}

/// Starts an origin that answers one request per connection with `response`, and closes the
/// connection when the next request arrives, like a web server that is being reloaded.
async fn start_closing_origin(response: Arc<Mutex<&'static str>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let response = response.clone();
            tokio::spawn(async move {
                let mut lines = BufReader::new(stream).lines();
                while lines
                    .next_line()
                    .await?
                    .is_some_and(|line| !line.is_empty())
                {}
                let head = *response.lock();
                let text = format!("HTTP/1.1 {head}\r\ncontent-length: 1\r\n\r\nv");
                lines.get_mut().write_all(text.as_bytes()).await?;
                lines.next_line().await
            });
        }
    });
    url
}

#[tokio::test]
async fn commands_do_not_overtake_the_get_that_loads_their_key() {
    let setup = Setup::new().await;
    let url = start_closing_origin(Arc::new(Mutex::new("200 OK"))).await;
    let nodes = setup.start(&["a", "b"], &["--origin", &url]).await;
    // Each key is local for one of the nodes, and forwarded by the other.
    for (node, is_atomic) in nodes.iter().flat_map(|node| [(node, false), (node, true)]) {
        let mut connection = connect(&node.address).await.unwrap();
        redis::cmd("FLUSHDB")
            .exec_async(&mut connection)
            .await
            .unwrap();
        let mut pipeline = redis::pipe();
        if is_atomic {
            pipeline.atomic();
        }
        for key in 0..10 {
            pipeline.get(key).expire(key, 3_600).ttl(key);
        }
        let replies: Vec<(String, bool, i64)> =
            pipeline.query_async(&mut connection).await.unwrap();
        assert_eq!(replies.len(), 10);
        for (value, has_expiry, ttl) in replies {
            assert!(value == "v" && has_expiry && ttl > 0, "{is_atomic}: {ttl}");
        }
    }
}

#[tokio::test]
async fn response_that_may_not_be_stored_removes_the_fallback() {
    let setup = Setup::new().await;
    let response = Arc::new(Mutex::new(""));
    let url = start_closing_origin(response.clone()).await;
    let nodes = setup.start(&["a"], &["--origin", &url]).await;
    let mut connection = connect(&nodes[0].address).await.unwrap();
    for (newer, expected) in [
        ("503 Unavailable", Some("old")),
        ("200 OK\r\ncache-control: no-store", None),
        ("200 OK\r\nvary: *", None),
        ("404 Not Found\r\ncache-control: no-cache", None),
        ("410 Gone\r\ncache-control: max-age=0", None),
    ] {
        let () = connection.pset_ex("k", "old", 1).await.unwrap();
        while connection.exists("k").await.unwrap() {}
        *response.lock() = newer;
        let _: Option<String> = connection.get("k").await.unwrap();
        *response.lock() = "503 Unavailable";
        let value: Option<String> = connection.get("k").await.ok();
        assert_eq!(value.as_deref(), expected, "{newer}");
    }
}
