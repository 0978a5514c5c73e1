//! Transactions with `WATCH`, `MULTI` and `EXEC`.

use redis::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::support::redis::{Nodes, send};

/// Sends the requests and a final `QUIT` as one pipeline. Returns the first word of each line of
/// the replies.
async fn replies(nodes: &Nodes, requests: &str) -> String {
    let requests = requests.replace("; ", "\r\n") + "\r\nQUIT\r\n";
    let mut stream = TcpStream::connect(("127.0.0.1", nodes.port(1)))
        .await
        .unwrap();
    stream.write_all(requests.as_bytes()).await.unwrap();
    let mut replies = String::new();
    stream.read_to_string(&mut replies).await.unwrap();
    let words = replies.lines().map(|line| line.split(' ').next().unwrap());
    words.collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn holder_releases_a_key_that_it_watches() {
    let nodes = Nodes::one().await;
    let release = "SET a t; WATCH a; GET a; MULTI; DEL a; EXEC; EXISTS a";
    let expected = "+OK +OK $1 t +OK +QUEUED *1 :1 :0 +OK";
    assert_eq!(replies(&nodes, release).await, expected);
    let history = nodes.cluster.api(1).get("/v1/locks/a/history").await;
    let events = history.unwrap().body["events"].to_string();
    assert!(events.contains(r#""event":"released""#), "{events}");
    // A client can also stop watching inside the transaction.
    let unwatch = "WATCH a; MULTI; UNWATCH; EXEC";
    let expected = "+OK +OK +QUEUED *1 +OK +OK";
    assert_eq!(replies(&nodes, unwatch).await, expected);
}

#[tokio::test]
async fn transaction_that_cannot_run_completely_has_no_effect() {
    let nodes = Nodes::one().await;
    for (requests, expected) in [
        // The watched key has changed.
        (
            "SET a t; WATCH a; SET a u; MULTI; DEL a; EXEC; GET a",
            "+OK +OK +OK +OK +QUEUED *-1 $1 u +OK",
        ),
        // A command is rejected instead of queued: `APPEND` is not supported, and scripts are not
        // allowed in a transaction.
        (
            "MULTI; APPEND a; DEL a; EXEC; EXISTS a",
            "+OK -ERR +QUEUED -EXECABORT :1 +OK",
        ),
        (
            "MULTI; EVAL x 0; DEL a; EXEC; EXISTS a",
            "+OK -ERR +QUEUED -EXECABORT :1 +OK",
        ),
        // `WATCH` without a key fails and closes the connection, so `DEL` does not run, and the
        // next connection finds `a` unchanged.
        ("WATCH; MULTI; DEL a; EXEC", "-ERR"),
        ("EXISTS a", ":1 +OK"),
        // A queued command fails when `EXEC` runs it.
        (
            "MULTI; SET b t; SET b t ZX; EXEC; EXISTS b",
            "+OK +QUEUED +QUEUED -ERR :0 +OK",
        ),
        // The client discards the transaction.
        (
            "MULTI; DEL a; DISCARD; EXISTS a; EXEC",
            "+OK +QUEUED +OK :1 -ERR +OK",
        ),
    ] {
        assert_eq!(replies(&nodes, requests).await, expected, "{requests}");
    }
}

#[tokio::test]
async fn another_client_can_change_a_watched_key() {
    let nodes = Nodes::three().await;
    let follower = nodes.cluster.follower().await.unwrap();
    let mut one = nodes.connect(follower).await;
    let mut other = nodes.connect(nodes.cluster.leader().await.unwrap()).await;
    let queued = Value::SimpleString("QUEUED".into());
    for (line, expected) in [
        ("SET a one PX 60000", Value::Okay),
        ("WATCH a", Value::Okay),
        ("MULTI", Value::Okay),
        ("DEL a", queued),
    ] {
        assert_eq!(send(&mut one, line).await, Ok(expected), "{line}");
    }
    assert_eq!(send(&mut other, "SET a other").await, Ok(Value::Okay));
    assert_eq!(send(&mut one, "EXEC").await, Ok(Value::Nil));
    assert_eq!(send(&mut one, "EXISTS a").await, Ok(Value::Int(1)));
}
