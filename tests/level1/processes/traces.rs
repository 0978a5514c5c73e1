//! Traces of a request across nodes, as a collector receives them.

use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::routing::post;
use jepsen_lite::{Cluster, Options};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";

/// The names of the spans that belong to the trace of this test.
fn spans(export: &Value) -> Vec<String> {
    let all = |value: &Value, field: &str| value[field].as_array().cloned().unwrap_or_default();
    let scopes = all(export, "resourceSpans").into_iter();
    let scopes = scopes.flat_map(|resource| all(&resource, "scopeSpans"));
    let spans = scopes.flat_map(|scope| all(&scope, "spans"));
    let ours = spans.filter(|span| span["traceId"] == TRACE);
    ours.map(|span| span["name"].as_str().unwrap_or_default().to_owned())
        .collect()
}

#[tokio::test]
async fn request_to_a_follower_is_one_trace() {
    let (received, mut exports) = mpsc::unbounded_channel::<Value>();
    let collect = move |body: Bytes| async move {
        received
            .send(serde_json::from_slice(&body).unwrap())
            .unwrap();
        "{}"
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let collector = format!("http://{}", listener.local_addr().unwrap());
    let routes = Router::new().route("/v1/traces", post(collect));
    tokio::spawn(async move { axum::serve(listener, routes).await });

    let mut options = Options::new(env!("CARGO_BIN_EXE_lockring"));
    let endpoint = ("OTEL_EXPORTER_OTLP_ENDPOINT".to_owned(), collector);
    options.environment.push(endpoint);
    let cluster = Cluster::start(options).await.unwrap();
    let follower = cluster.others(cluster.leader().await.unwrap())[0];

    let api = cluster.api(follower);
    let mut stream = TcpStream::connect(api.address()).await.unwrap();
    let request = format!(
        "POST /v1/locks/traced/acquire HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\
         traceparent: 00-{TRACE}-b7ad6b7169203331-01\r\ncontent-length: 0\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");

    // The follower sends the span `request`, and the leader independently the span `commit`.
    let mut names = Vec::new();
    let both = async {
        let has = |names: &[String], name: &str| names.iter().any(|known| known == name);
        while !(has(&names, "request") && has(&names, "commit")) {
            names.extend(spans(&exports.recv().await.unwrap()));
        }
    };
    tokio::time::timeout(Duration::from_secs(30), both)
        .await
        .unwrap();
}
