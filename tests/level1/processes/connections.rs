//! Thousands of connections, incomplete requests, and connections that exceed the limits.

use std::time::Duration;

use jepsen_lite::{Cluster, Options, wait_for};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::support::calls::Caller;
use crate::support::{one_node, one_node_with};

const CONNECTIONS: usize = 3_000;
const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test]
async fn thousands_of_idle_connections_do_not_block_requests() {
    let cluster = one_node().await;
    let leader = cluster.leader().await.unwrap();
    let api = cluster.api(leader);
    let mut connections = Vec::new();
    for nth in 0..CONNECTIONS {
        let mut connection = TcpStream::connect(api.address()).await.unwrap();
        // Every second connection sends an incomplete request.
        if nth % 2 == 0 {
            connection
                .write_all(b"GET /v1/locks/x HTTP/1.1\r\nhost")
                .await
                .unwrap();
        }
        connections.push(connection);
    }
    let caller = Caller::of_nodes(&cluster, [leader]);
    let session = caller.open("holder").await;
    let lease = caller.acquire(&session, "held", 0).await;
    caller.release(&lease).await;
}

#[tokio::test]
async fn clients_cannot_exhaust_the_open_file_limit_of_a_node() {
    let mut options = Options::new("tests/level1/processes/few-files");
    options.environment = vec![("LOCKRING".into(), env!("CARGO_BIN_EXE_lockring").into())];
    options.nodes = 1;
    let cluster = Cluster::start(options).await.unwrap();
    let api = cluster.api(1);
    let mut connections = Vec::new();
    for _ in 0..300 {
        connections.push(TcpStream::connect(api.address()).await.unwrap());
    }
    let refused = wait_for("a refusal", TIMEOUT, async || {
        let answer = api.get("/v1/locks/x").await.ok()?;
        (answer.status == 429).then_some(())
    });
    refused.await.unwrap();
}

#[tokio::test]
async fn connections_above_the_limit_are_rejected_until_others_close() {
    let cluster = one_node_with("[limits]\nconnections_max = 20\n").await;
    let api = cluster.api(1);
    let mut connections = Vec::new();
    // The first 20 connections may not be enough: the node rejects one of them if it has not yet
    // noticed that an earlier connection has closed.
    let refused = wait_for("a refusal", TIMEOUT, async || {
        for _ in 0..20 {
            connections.push(TcpStream::connect(api.address()).await.unwrap());
        }
        let answer = api.get("/v1/locks/x").await.ok()?;
        (answer.status == 429).then_some(())
    });
    refused.await.unwrap();
    assert!(connections.len() <= 200, "{}", connections.len());
    drop(connections);
    wait_for("a free connection", TIMEOUT, async || {
        let answer = api.get("/v1/locks/x").await.ok()?;
        (answer.status == 200).then_some(())
    })
    .await
    .unwrap();
}
