//! The limits of an access token apply to both ports, and never take a lock from its holder.

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use jepsen_lite::{Api, ApiResponse, WaitProgress, wait_with_progress};
use redis::{Script, Value};
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpSocket, TcpStream};

use super::commands::connect_with;
use crate::support;
use crate::support::redis::{Nodes, TIMEOUT, send, token};

/// Like Redisson's release script, this script writes a marker key so that a retry can be
/// recognized.
const RELEASE: &str = r"
    if redis.call('hincrby', KEYS[1], ARGV[1], -1) > 0 then
        redis.call('pexpire', KEYS[1], 600000)
    else
        redis.call('del', KEYS[1])
        redis.call('publish', 'free', KEYS[1])
    end
    return redis.call('set', KEYS[2], 1, 'px', 600000)";

/// Starts one node with the access token `a`, which has these quotas, and the access token `b`.
async fn with_quotas(quotas: &str) -> (Nodes, Api) {
    let rights = r#"permissions = ["read", "lock"]"#;
    let sections = token("a", &format!("{rights}\n{quotas}")) + &token("b", rights);
    let nodes = Nodes::one_with(&sections).await;
    let api = nodes.cluster.api(1).with_token("a");
    (nodes, api)
}

/// Returns a metric of the access token `a`.
async fn metric(api: &Api, name: &str) -> u64 {
    let name = format!("lockring_token_{name}{{token=\"a\"}}");
    support::metric(api.url(), &name).await
}

/// Regression test: there was no limit on the size of the state in bytes.
#[tokio::test]
async fn token_that_stores_too_much_can_only_extend_and_release() {
    let (nodes, api) = with_quotas("stored_mib_max = 1").await;
    let mut client = connect_with("a", nodes.port(1)).await;
    send(&mut client, "HSET lock holder 2").await.unwrap();
    send(&mut client, "INCR permits").await.unwrap();
    let mut nth = 0;
    for value in ["x".repeat(8 * 1024), "x".into()] {
        let error = loop {
            nth += 1;
            if let Err(error) = send(&mut client, &format!("SET {nth} {value}")).await {
                break error.to_string();
            }
        };
        assert!(error.contains("quota of 1 `stored_mib`"), "{error}");
    }
    assert!((1_040_000..=1 << 20).contains(&metric(&api, "stored_bytes").await));
    let refused = api.post("/v1/locks/over-http/acquire", json!({})).await;
    assert_eq!(refused.unwrap().body["limit"], "stored_mib");
    // An acquire may not use the reserve above the quota, even if it also extends a key.
    let join = "redis.call('hset', 'lock', 'other', 1) redis.call('set', 'mark', 1, 'px', 9000)";
    let joined: Result<Value, _> = Script::new(join).invoke_async(&mut client).await;
    assert_eq!(joined.unwrap_err().code(), Some("OOM"));
    let new = "n".repeat(500);
    let long = "x".repeat(2_000);
    for commands in [
        format!("PEXPIRE lock 600000, SET {new} token NX PX 9000"),
        format!("PEXPIRE lock 600000, SET {new} 1 NX PX 9000"),
        format!("HINCRBY lock holder -1, SET {new} token NX PX 9000"),
        format!("HINCRBY lock holder -1, SET {new} 1 PX 9000, SET second 1 PX 9000"),
        format!("INCR permits, SET {new} 1 NX PX 9000"),
        format!("HSET lock holder {long}"),
    ] {
        for line in ["MULTI"].into_iter().chain(commands.split(", ")) {
            send(&mut client, line).await.unwrap();
        }
        let error = send(&mut client, "EXEC").await.expect_err(&commands);
        assert_eq!(error.code(), Some("OOM"));
    }

    let mut other = connect_with("b", nodes.port(1)).await;
    assert_eq!(send(&mut other, "SET b t").await, Ok(Value::Okay));
    for mark in ["first", "second"] {
        let release = Script::new(RELEASE);
        let mark = mark.repeat(50);
        let mut release = release.key(&["lock", &mark]);
        let released = release.arg("holder").invoke_async(&mut client).await;
        assert_eq!(released, Ok(Value::Okay));
    }
    assert_eq!(send(&mut other, "EXISTS lock").await, Ok(Value::Int(0)));
}

/// Regression test: the reserve above the quota ran out, because each release marker is larger than
/// its lock.
#[tokio::test]
async fn full_token_can_release_all_its_reentrant_locks_at_once() {
    // A request's timeout includes the time spent on earlier requests in the pipeline.
    const IN_FLIGHT: usize = 32;

    let (nodes, _) = with_quotas("stored_mib_max = 1").await;
    let client = connect_with("a", nodes.port(1)).await;
    let acquires = (0..1_500).map(async |nth| {
        let acquired = send(&mut client.clone(), &format!("HSET {nth} holder 2")).await;
        acquired.ok().map(|_| nth.to_string())
    });
    let acquired: Vec<_> = stream::iter(acquires).buffered(IN_FLIGHT).collect().await;
    let locks: Vec<_> = acquired.into_iter().flatten().collect();
    assert!((1_000..1_500).contains(&locks.len()), "{}", locks.len());
    let release = Script::new(RELEASE);
    release.load_async(&mut client.clone()).await.unwrap();
    for round in [1, 2] {
        let releases = locks.iter().map(async |lock| {
            let mark = format!("redisson_unlock_latch:{{{lock}}}:{round:032}");
            let mut release = release.key(&[lock, &mark]);
            let released = release
                .arg("holder")
                .invoke_async(&mut client.clone())
                .await;
            assert_eq!(released, Ok(Value::Okay));
        });
        let () = stream::iter(releases).buffered(IN_FLIGHT).collect().await;
    }
}

#[tokio::test]
async fn quota_of_requests_refuses_no_renewal_or_release() {
    let (nodes, api) = with_quotas("requests_per_second_max = 3").await;
    let mut client = connect_with("a", nodes.port(1)).await;
    let lease = api.post("/v1/locks/l/acquire", json!({"ttl_ms": 600_000}));
    let lease = lease.await.unwrap().expect(200).unwrap();
    for line in ["HSET lock holder 1", "SET watched t"] {
        send(&mut client, line).await.unwrap();
    }
    let mut use_up = async || {
        while send(&mut client, "GET free").await.is_ok() {}
        client.clone()
    };

    let renew = format!("/v1/sessions/{}/renew", lease["session"].as_str().unwrap());
    let release = json!({"session": lease["session"], "fence": lease["fence"]});
    let release = json!({"requests": [{"path": "/v1/locks/l/release", "body": release}]});
    use_up().await;
    let renewed = api.post(&renew, json!({})).await.unwrap();
    let released = api.post("/v1/batch", release).await.unwrap();
    assert_eq!(renewed.status, 200);
    assert_eq!(released.body["responses"][0]["status"], 200);

    let lines = "PEXPIRE lock 600000, WATCH watched, GET watched, \
        MULTI, DEL watched, LPUSH wake-up 1, EXEC";
    let mut client = use_up().await;
    for line in lines.split(", ") {
        send(&mut client, line).await.expect(line);
    }

    let release = Script::new(RELEASE);
    let mut release = release.key(&["lock", "mark"]);
    let released = release.arg("holder").invoke_async(&mut client).await;
    assert_eq!(released, Ok(Value::Okay));
}

/// Regression test: the Redis port did not limit the memory for incomplete requests and unread
/// replies. On the HTTP port, that memory use blocked large renewals.
#[tokio::test]
async fn unfinished_requests_and_unread_replies_make_room_for_a_large_renewal() {
    let (nodes, api) = with_quotas("").await;
    let mut client = connect_with("a", nodes.port(1)).await;
    let wide = format!("HSET h f {}", "x".repeat(100_000));
    send(&mut client, &wide).await.unwrap();

    let redis = nodes.cluster.redis(1);
    let spaces = " ".repeat(1_000_000);
    let head = "POST /v1/sessions HTTP/1.1\r\nhost: x\r\nauthorization: Bearer a\r\n\
                content-length: 1000001\r\n\r\n";
    let reads = format!("HMGET h{}\r\n", " f".repeat(15)).repeat(20);
    for (address, request) in [
        (api.address(), format!("{head}{spaces}")),
        (redis, format!("AUTH a\r\n*1\r\n$1000001\r\n{spaces}")),
        (redis, format!("AUTH a\r\n{reads}")),
    ] {
        // On a loaded host, the commit can time out. Each retry needs new connections, because the
        // node eventually closes the old ones, and the renewal would then succeed in any case.
        let mut renewed = renew_while_memory_is_full(&api, address, &request).await;
        for _ in 0..3 {
            if renewed.status == 504 {
                renewed = renew_while_memory_is_full(&api, address, &request).await;
            }
        }
        let renewed = renewed.expect(200).unwrap();
        assert!(renewed["sessions"][8_191]["expires_in_ms"].is_u64());
    }
}

/// Sends `request` to `address` on 100 connections, and renews 8,192 sessions while those
/// connections use up the access token's memory.
async fn renew_while_memory_is_full(api: &Api, address: &str, request: &str) -> ApiResponse {
    let before = metric(api, "closed_connections_total").await;
    let mut open = Vec::new();
    for _ in 0..100 {
        let mut stream = TcpStream::connect(address).await.unwrap();
        // The node may have closed the connection already.
        let _ = stream.write_all(request.as_bytes()).await;
        open.push(stream);
    }

    // A third of the connections fit into the memory limit. The node keeps reading until it has
    // closed the rest.
    let progress = async || match metric(api, "closed_connections_total").await - before {
        67.. => Some(WaitProgress::Done(())),
        closed => Some(WaitProgress::At(closed)),
    };
    let are_idle = wait_with_progress("closed connections", TIMEOUT, progress);
    are_idle.await.unwrap();
    assert!(metric(api, "in_flight_bytes").await <= 128 << 20);

    let opened = api.post("/v1/sessions", json!({"ttl_ms": 600_000})).await;
    let sessions = vec![opened.unwrap().body["session"].take(); 8_192];
    let renewed = api.post("/v1/sessions/renew", json!({"sessions": sessions}));
    renewed.await.unwrap()
}

/// Regression test: a watcher that did not read kept an old ring table in memory, and that memory
/// was not charged to its access token.
#[tokio::test]
async fn table_counts_for_a_watcher_of_a_ring_that_does_not_read() {
    let (_nodes, api) = with_quotas("").await;
    let opened = api.post("/v1/sessions", json!({"ttl_ms": 600_000})).await;
    let session = opened.unwrap().body["session"].take();
    // With 20 members, a serialized event is about 80 KB long.
    let change = async |nth: usize| {
        let address = |at| (format!("a{at}"), json!(format!("{nth:\">256}")));
        let addresses: serde_json::Map<_, _> = (0..8).map(address).collect();
        let member = json!({"session": session, "addresses": addresses});
        let path = format!("/v1/rings/r/members/{}", nth % 20);
        api.put(&path, member).await.unwrap().expect(200).unwrap();
    };
    join_all((0..20).map(&change)).await;
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(1024).unwrap();
    let watcher = socket.connect(api.address().parse().unwrap()).await;
    let mut watcher = watcher.unwrap();
    let request = b"GET /v1/rings/r/watch HTTP/1.1\r\nhost: x\r\nauthorization: Bearer a\r\n\r\n";
    watcher.write_all(request).await.unwrap();
    // The kernel's socket buffers have to fill up first.
    for nth in 20..200 {
        change(nth).await;
        if metric(&api, "in_flight_bytes").await > 200_000 {
            return;
        }
    }
    panic!("the table does not count");
}
