//! Nodes and clients connect through proxies, which can block one direction of a connection.

use std::time::Duration;

use jepsen_lite::link::{End, Flow};
use jepsen_lite::{Api, Cluster, Options, Wiring, wait_for};

use crate::support::cluster_options;

const TIMEOUT: Duration = Duration::from_secs(30);

fn proxied() -> Options {
    Options {
        wiring: Wiring::Proxied {
            workers: 1,
            spares: 0,
        },
        election_ms: None,
        ..cluster_options(3)
    }
}

#[tokio::test]
async fn leader_whose_messages_are_lost_is_replaced() {
    let cluster = Cluster::start(proxied()).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let others = cluster.others(leader);

    // All messages from the leader are dropped, but it still receives messages from the other
    // nodes.
    for other in &others {
        cluster
            .mesh()
            .set_flow(End::Node(leader), End::Node(*other), Flow::Dropped);
    }
    cluster.leader_among(&others).await.unwrap();

    // Interrupt the connection between a client and one node.
    let worker = End::Worker(1);
    let interrupted = End::Node(others[0]);
    let through = |id| Api::new(&cluster.url_for(1, id));
    assert_eq!(
        through(others[0]).get("/healthz").await.unwrap().status,
        200
    );
    let link = cluster.mesh().link(worker, interrupted).unwrap();
    let before = link.affected();
    cluster.mesh().set_flow(worker, interrupted, Flow::Dropped);
    let api = through(others[0]);
    let blocked = tokio::spawn(async move { api.get("/healthz").await });
    wait_for("a blocked request", TIMEOUT, async || {
        (link.affected() > before).then_some(())
    })
    .await
    .unwrap();
    assert_eq!(
        through(others[1]).get("/healthz").await.unwrap().status,
        200
    );
    blocked.abort();

    cluster.mesh().heal();
    wait_for("the old leader to be ready again", TIMEOUT, async || {
        let seen = cluster.api(leader).get("/v1/cluster").await.ok()?;
        let ready = cluster.api(leader).get("/readyz").await.ok()?.status == 200;
        (ready && seen.body["leader"].is_number()).then_some(())
    })
    .await
    .unwrap();
}

/// Regression test: the followers still received the leader's messages, so they did not replace it,
/// although they could not forward any request to it.
#[tokio::test]
async fn leader_that_accepts_no_connections_is_replaced() {
    let cluster = Cluster::start(proxied()).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let others = cluster.others(leader);
    for other in &others {
        let link = cluster.mesh().link(End::Node(*other), End::Node(leader));
        (link.unwrap()).change(|conditions| conditions.upstream = Flow::Dropped);
    }
    cluster.leader_among(&others).await.unwrap();
}
