//! What clients observe when a node stops or fails.

use std::time::Duration;

use futures_util::future::join_all;
use jepsen_lite::wait_for;
use redis::{Value, cmd};
use rustix::process::{Pid, Signal, kill_process};

use super::commands::raw;
use crate::support::redis::{Nodes, TIMEOUT, send};

/// Sends SIGTERM to a node, without waiting for it to exit.
fn terminate(nodes: &Nodes, id: u64) {
    let pid = Pid::from_raw(nodes.cluster.pid(id).unwrap().cast_signed());
    kill_process(pid.unwrap(), Signal::TERM).unwrap();
}

/// Returns the port of the master that a node reports to Sentinel clients.
async fn named(nodes: &Nodes, id: u64) -> Option<u16> {
    let ask = b"SENTINEL get-master-addr-by-name lockring\r\nQUIT\r\n";
    raw(nodes.port(id), ask).await.lines().nth(4)?.parse().ok()
}

/// Regression test: the node closed its connections immediately, and dropped the requests that it
/// had already received.
#[tokio::test]
async fn leader_that_stops_hands_over_and_answers_all_that_it_runs() {
    let nodes = Nodes::three().await;
    let leader = nodes.cluster.leader().await.unwrap();
    let clients = join_all((0..8).map(|_| nodes.connect(leader))).await;
    let mut other = nodes.connect(nodes.cluster.others(leader)[0]).await;

    let count = async |(nth, mut client)| {
        let mut newest = Value::Nil;
        while let Ok(number) = send(&mut client, &format!("INCR {nth}")).await {
            newest = number;
        }
        newest
    };

    let stop = async {
        let mut client = nodes.connect(leader).await;
        let is_busy =
            async || (send(&mut client, "DBSIZE").await == Ok(Value::Int(8))).then_some(());
        wait_for("all clients", TIMEOUT, is_busy).await.unwrap();
        terminate(&nodes, leader);
        let is_other = async || {
            named(&nodes, nodes.cluster.others(leader)[0])
                .await
                .filter(|it| *it != nodes.port(leader))
        };
        wait_for("the next leader", TIMEOUT, is_other)
            .await
            .unwrap();
    };

    let (counted, ()) = tokio::join!(join_all(clients.into_iter().enumerate().map(count)), stop);
    for (nth, newest) in counted.into_iter().enumerate() {
        let stored = cmd("GET").arg(nth).query_async(&mut other).await;
        assert_eq!(stored.map(Value::Int), Ok(newest));
    }
}

/// Regression test: while there was no leader, nodes reported the dead leader as the master.
#[tokio::test]
async fn node_names_a_live_node_or_none() {
    let mut nodes = Nodes::three_with_short_contact_limit().await;
    let leader = nodes.cluster.leader().await.unwrap();
    let others = nodes.cluster.others(leader);
    let dead = nodes.port(leader);
    let is_named = async || named(&nodes, others[0]).await.filter(|port| *port == dead);
    wait_for("the leader", TIMEOUT, is_named).await.unwrap();
    // Kill two nodes, so that no new leader can be elected.
    nodes.cluster.kill(others[1]).unwrap();
    nodes.cluster.kill(leader).unwrap();
    let mut seen = Vec::new();
    while let Some(port) = named(&nodes, others[0]).await {
        seen.push(port);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    // `seen` is empty if the node detected the loss of its quorum before the first query, which can
    // happen on a loaded host.
    assert!(
        seen.last()
            .is_none_or(|port| *port == nodes.port(others[0])),
        "{seen:?}"
    );
}

#[tokio::test]
async fn new_subscriber_gets_the_last_wake_up_but_no_other_message() {
    let nodes = Nodes::three().await;
    let mut client = nodes.connect(1).await;
    let long = format!("redisson_lock__channel:{{{}}}", "n".repeat(600));
    send(&mut client, "SET permits 3").await.unwrap();
    let expected = [("news", 0), ("redisson_sc:{permits}", 3), (&long, 1)];
    for (channel, _) in expected {
        for text in [6, 7] {
            send(&mut client, &format!("PUBLISH {channel} {text}"))
                .await
                .unwrap();
        }
    }
    // Check the last channel first. Once its messages have reached node 2, so have the messages of
    // all other channels.
    for (channel, count) in expected.into_iter().rev() {
        let request = format!("SUBSCRIBE {channel}\r\nQUIT\r\n");
        let message = format!("message\r\n${}\r\n{channel}\r\n$1\r\n7\r\n", channel.len());
        let has_all = async || {
            let replies = raw(nodes.port(2), request.as_bytes()).await;
            let counts = ["message", &message].map(|text| replies.matches(text).count());
            (counts == [count; 2]).then_some(())
        };
        wait_for(channel, TIMEOUT, has_all).await.unwrap();
    }
}

/// Regression test: Redisson closed its connections when it learned of the new leader, and never
/// released the locks whose acquire replies were still in flight.
#[tokio::test]
async fn node_that_stops_lets_redisson_release_but_not_acquire() {
    let nodes = Nodes::three().await;
    let mut client = nodes.connect(1).await;
    let holder = "690107be-8301-479e-9fc1-ae7c90221600:69";
    let mut run = async |script: &str, lock: u32, holder: &str| {
        let mut request = cmd("EVAL");
        let request = request.arg(format!("return redis.call({script})"));
        let reply = request
            .arg(1)
            .arg(lock)
            .arg(holder)
            .exec_async(&mut client)
            .await;
        reply.map_err(|error| error.code().map(str::to_owned))
    };

    let acquire = "'hincrby', KEYS[1], ARGV[1], 1";
    let release = "'del', KEYS[1]";
    run(acquire, 0, holder).await.unwrap();
    run(release, 1, holder).await.unwrap();

    terminate(&nodes, 1);
    let mut lock = 0;
    let refused = loop {
        lock += 1;
        if let Err(code) = run(acquire, lock, holder).await {
            break code;
        }
    };
    assert_eq!(refused.as_deref(), Some("CLUSTERDOWN"));

    // On a loaded host, the node may have closed the connection by now.
    for (script, lock, holder) in [(release, 0, holder), (acquire, lock, "another client")] {
        assert!(matches!(
            run(script, lock, holder).await,
            Ok(()) | Err(None)
        ));
    }
}
