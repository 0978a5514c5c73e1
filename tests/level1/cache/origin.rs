//! Loading missing values from the origin, which is an HTTP server. A thousand concurrent requests
//! for a key cause only about one request to the origin per cache node.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::support::cache::{Setup, TIMEOUT, snapshot};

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
