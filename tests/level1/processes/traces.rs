//! Traces of a request across nodes, as a collector receives them.

use std::sync::Arc;
use std::time::Duration;

use crate::support::cluster_options;
use axum::Router;
use axum::body::Bytes;
use axum::routing::post;
use jepsen_lite::{Cluster, wait_for};
use rustls::ServerConfig;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_rustls::TlsAcceptor;

const TIMEOUT: Duration = Duration::from_secs(30);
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

    let mut options = cluster_options(3);
    let endpoint = ("OTEL_EXPORTER_OTLP_ENDPOINT".to_owned(), collector);
    options.environment.push(endpoint);
    let cluster = Cluster::start(options).await.unwrap();
    let follower = cluster.follower().await.unwrap();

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
    tokio::time::timeout(TIMEOUT, both).await.unwrap();
}

/// Starts one node with this collector and the additional environment variables `more`.
async fn node_with(collector: &str, more: &[(&str, &str)]) -> Cluster {
    let mut options = cluster_options(1);
    let all = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", collector),
        ("OTEL_BSP_SCHEDULE_DELAY", "100"),
    ];
    let all = all.iter().chain(more);
    options
        .environment
        .extend(all.map(|&(name, value)| (name.into(), value.into())));
    Cluster::start(options).await.unwrap()
}

#[tokio::test]
async fn collector_with_https_gets_the_headers_for_authentication() {
    let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let trusted = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&trusted, issued.cert.pem()).unwrap();

    let tls = ServerConfig::builder_with_provider(Arc::new(
        rustls::crypto::aws_lc_rs::default_provider(),
    ));
    let tls = tls
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth();
    let tls = tls.with_single_cert(vec![issued.cert.into()], issued.signing_key.into());
    let tls = TlsAcceptor::from(Arc::new(tls.unwrap()));

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let collector = format!("https://{}/otlp/", listener.local_addr().unwrap());
    let variables = [
        ("SSL_CERT_FILE", trusted.path().to_str().unwrap()),
        ("OTEL_EXPORTER_OTLP_HEADERS", "api-key=secret"),
    ];

    let head = tokio::time::timeout(TIMEOUT, async {
        let (stream, _) = listener.accept().await.unwrap();
        let mut stream = tls.accept(stream).await.unwrap();
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap().into());
        }
        head
    });

    let (_node, head) = tokio::join!(node_with(&collector, &variables), head);
    let head = head.unwrap();
    assert!(head.starts_with("POST /otlp/v1/traces "), "{head}");
    assert!(head.contains("api-key: secret\r\n"), "{head}");
}

/// Runs a node until it is ready, and returns the path and the service name of its first export.
/// In the values of the variables, `URL` stands for the collector.
async fn first_export(variables: &[(&str, &str)]) -> Option<(String, Value)> {
    let (received, mut exports) = mpsc::unbounded_channel();
    let collect = move |uri: axum::http::Uri, body: Bytes| async move {
        let export: Value = serde_json::from_slice(&body).unwrap();
        received.send((uri.path().to_owned(), export)).unwrap();
        "{}"
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move { axum::serve(listener, Router::new().fallback(collect)).await });

    let values: Vec<_> = variables
        .iter()
        .map(|(_, value)| value.replace("URL", &url))
        .collect();
    let names = variables.iter().map(|(name, _)| *name);
    let variables: Vec<_> = names.zip(values.iter().map(String::as_str)).collect();
    let mut node = node_with(&url, &variables).await;
    // A node exports its remaining spans before it exits.
    node.terminate(1).await.unwrap();

    let (path, export) = exports.try_recv().ok()?;
    let attributes = export["resourceSpans"][0]["resource"]["attributes"].as_array()?;
    let name = attributes.iter().find(|it| it["key"] == "service.name")?;
    Some((path, name["value"]["stringValue"].clone()))
}

#[tokio::test]
async fn standard_variables_are_obeyed() {
    let attribute = ("OTEL_RESOURCE_ATTRIBUTES", "service.name=shop");
    let endpoint = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "URL/spans");
    for (variables, expected) in [
        (
            &[("OTEL_SDK_DISABLED", "false")][..],
            Some(("/v1/traces", "lockring")),
        ),
        (&[attribute, endpoint], Some(("/spans", "shop"))),
        (
            &[attribute, ("OTEL_SERVICE_NAME", "locks\r")],
            Some(("/v1/traces", "locks")),
        ),
        (&[("OTEL_SDK_DISABLED", "TRUE")], None),
        (&[("OTEL_TRACES_EXPORTER", "none")], None),
    ] {
        let expected = expected.map(|(path, name)| (path.to_owned(), Value::from(name)));
        assert_eq!(first_export(variables).await, expected, "{variables:?}");
    }
}

#[tokio::test]
async fn unusable_collector_causes_only_a_warning() {
    for collector in ["not a URL", "grpc://127.0.0.1:4317", "https://127.0.0.1:1"] {
        let node = node_with(collector, &[]).await;
        let has_warned = async || {
            node.log_tail(1)
                .contains("cannot export traces")
                .then_some(())
        };
        wait_for(collector, TIMEOUT, has_warned).await.unwrap();
    }
}
