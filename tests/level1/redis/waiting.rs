//! Clients that wait for a message or a list item, and clients that look up the leader.

use futures_util::StreamExt;
use jepsen_lite::wait_for;
use redis::{Script, Value};
use tokio::time::{Duration, Instant, timeout};

use super::commands::raw;
use crate::support::redis::{Nodes, TIMEOUT, send, token};

async fn subscriber(nodes: &Nodes, id: u64) -> redis::aio::PubSub {
    let client = redis::Client::open(format!("redis://127.0.0.1:{}", nodes.port(id))).unwrap();
    client.get_async_pubsub().await.unwrap()
}

async fn next(subscriber: &mut redis::aio::PubSub) -> (String, String) {
    let mut messages = subscriber.on_message();
    let message = timeout(TIMEOUT, messages.next()).await;
    let message = message.unwrap().unwrap();
    let channel = message.get_channel_name().to_owned();
    (channel, message.get_payload().unwrap())
}

#[tokio::test]
async fn message_reaches_subscribers_on_every_node() {
    let nodes = Nodes::three().await;
    let mut subscribers = Vec::new();
    for id in [1, 2, 3] {
        let mut subscriber = subscriber(&nodes, id).await;
        match id {
            1 => subscriber.psubscribe("free:*").await.unwrap(),
            _ => subscriber.subscribe("free:a").await.unwrap(),
        }
        subscribers.push(subscriber);
    }
    let mut client = nodes.connect(1).await;
    send(&mut client, "SET a t").await.unwrap();
    let release = "redis.call('del', KEYS[1]) return redis.call('publish', 'free:' .. KEYS[1], 1)";
    let script = Script::new(release);
    let _: i64 = script.key("a").invoke_async(&mut client).await.unwrap();
    // The script fails after its `publish` call, so nothing is published.
    let failing = Script::new("redis.call('publish', 'free:a', 2) redis.call('none')");
    let failed: Result<Value, _> = failing.invoke_async(&mut client).await;
    assert!(failed.is_err());
    send(&mut client, "PUBLISH free:a 3").await.unwrap();
    for subscriber in &mut subscribers {
        for expected in ["1", "3"] {
            let (channel, text) = next(subscriber).await;
            assert_eq!((channel.as_str(), text.as_str()), ("free:a", expected));
        }
    }
}

/// Regression test: these patterns were accepted, but their subscribers missed messages.
#[tokio::test]
async fn pattern_gets_all_its_messages_or_is_refused() {
    let nodes = Nodes::one().await;
    let mut subscriber = subscriber(&nodes, 1).await;
    let longest = "a".repeat(440);
    for refused in [b"\xc3*".to_vec(), format!("{longest}a*").into()] {
        let request = [b"PSUBSCRIBE ", &*refused, b"\r\nQUIT\r\n"].concat();
        let reply = raw(nodes.port(1), &request).await;
        assert!(reply.contains("UTF-8 and at most 440 bytes"), "{reply}");
    }
    subscriber.psubscribe(format!("{longest}*")).await.unwrap();
    let publish = format!("PUBLISH {longest}{longest} free");
    send(&mut nodes.connect(1).await, &publish).await.unwrap();
    assert_eq!(next(&mut subscriber).await.1, "free");
}

#[tokio::test]
async fn only_new_channels_count_for_the_limit() {
    let nodes = Nodes::one().await;
    let channels: Vec<_> = (0..1024).map(|nth| nth.to_string()).collect();
    let all = format!("SUBSCRIBE {}\r\n", channels.join(" "));
    let requests = format!("{all}{all}SUBSCRIBE 0 new\r\nQUIT\r\n");
    let replies = raw(nodes.port(1), requests.as_bytes()).await;
    assert_eq!(replies.matches("subscribe").count(), 2048);
    assert!(replies.ends_with("at most 1024 subscriptions of this kind\r\n+OK\r\n"));
}

#[tokio::test]
async fn client_waits_for_an_item_of_a_list() {
    let nodes = Nodes::three().await;
    let mut client = nodes.connect(1).await;
    let begun = Instant::now();
    let nothing = send(&mut client, "BLPOP l 0.2").await;
    assert_eq!(nothing, Ok(Value::Nil));
    assert!(begun.elapsed() >= Duration::from_millis(200));
    let waits = (0..3).map(async |nth| {
        let mut client = nodes.connect(nth + 1).await;
        send(&mut client, "BLPOP other l 0").await.unwrap()
    });
    let waits = futures_util::future::join_all(waits);
    let pushes = async {
        for item in ["1", "2", "3"] {
            let push = format!("RPUSH l {item}");
            send(&mut client, &push).await.unwrap();
        }
    };
    let (items, ()) = timeout(TIMEOUT, async { tokio::join!(waits, pushes) })
        .await
        .unwrap();
    let text = |text: &str| Value::BulkString(text.as_bytes().to_vec());
    for item in ["1", "2", "3"] {
        let found = Value::Array(vec![text("l"), text(item)]);
        assert!(items.contains(&found), "{items:?}");
    }
}

/// Returns the address of the master that a node reports to Sentinel clients.
async fn named(nodes: &Nodes, id: u64) -> Vec<String> {
    let mut client = nodes.connect(id).await;
    let ask = redis::cmd("SENTINEL")
        .arg(&["get-master-addr-by-name", "lockring"])
        .to_owned();
    ask.query_async(&mut client).await.unwrap()
}

#[tokio::test]
async fn node_without_the_others_sends_its_clients_away() {
    let mut nodes = Nodes::three_with_short_contact_limit().await;
    let mut client = nodes.connect(3).await;
    send(&mut client, "SET a t").await.unwrap();
    for id in [1, 2] {
        nodes.cluster.pause(id).unwrap();
    }
    // Load balancers and new clients learn that they have to use another node.
    let port = nodes.port(3);
    let answers = async |expected: &str| {
        let ping = async || {
            let reply = raw(port, b"PING\r\nQUIT\r\n").await;
            reply.starts_with(expected).then_some(())
        };
        wait_for(expected, TIMEOUT, ping).await.unwrap();
    };
    answers("-CLUSTERDOWN").await;
    // The node has closed the existing connection.
    assert!(send(&mut client, "GET a").await.is_err());
    for id in [1, 2] {
        nodes.cluster.resume(id).unwrap();
    }
    answers("+PONG").await;
    let mut client = nodes.connect(3).await;
    assert_eq!(send(&mut client, "EXISTS a").await, Ok(Value::Int(1)));
}

#[tokio::test]
async fn all_nodes_name_the_leader() {
    let mut nodes = Nodes::three().await;
    let leader = nodes.cluster.leader().await.unwrap();
    let others = nodes.cluster.others(leader);

    for id in [1, 2, 3] {
        let port = nodes.port(leader).to_string();
        // A node reports itself as the master until it has learned the leader's Redis port.
        let is_named = async || (named(&nodes, id).await == ["127.0.0.1", &port]).then_some(());
        wait_for("the leader", TIMEOUT, is_named).await.unwrap();
        let mut client = nodes.connect(id).await;
        // A node that has just started does not know all other nodes yet.
        let others = async || match send(&mut client, "SENTINEL sentinels lockring").await {
            Ok(Value::Array(others)) if others.len() == 2 => Some(()),
            _ => None,
        };
        let others = wait_for("the other nodes", TIMEOUT, others).await;
        others.unwrap();
    }

    let mut watching = subscriber(&nodes, others[0]).await;
    watching.subscribe("+switch-master").await.unwrap();
    let old = nodes.port(leader);
    nodes.cluster.kill(leader).unwrap();
    let (_, mut text) = next(&mut watching).await;
    assert!(
        text.starts_with(&format!("lockring 127.0.0.1 {old} ")),
        "{text}"
    );

    let new = nodes.port(nodes.cluster.leader_among(&others).await.unwrap());
    // During the election, the node may have reported a different node as the master.
    while !text.ends_with(&format!(" 127.0.0.1 {new}")) {
        (_, text) = next(&mut watching).await;
    }
    for id in others {
        assert_eq!(named(&nodes, id).await[1], new.to_string());
    }
}

/// Regression test: the subscription remained active, even after its access token was removed.
#[tokio::test]
async fn subscription_ends_when_the_client_shows_another_token() {
    let rights = r#"permissions = ["read", "lock"]"#;
    let nodes = Nodes::one_with(&(token("one", rights) + &token("two", rights))).await;
    let requests = b"AUTH one\r\nSUBSCRIBE a\r\nAUTH two\r\nPUBLISH a private\r\n";
    // This returns when the node closes the connection.
    let replies = raw(nodes.port(1), requests).await;
    assert!(replies.ends_with("+OK\r\n:0\r\n"), "{replies}");
}
