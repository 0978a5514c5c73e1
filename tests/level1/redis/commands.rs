//! The replies to Redis commands, and their effects on the lock that is named after the key.

use std::time::Duration;

use jepsen_lite::wait_for;
use redis::{ErrorKind, Value, cmd};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value as Json, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use crate::support::redis::{Nodes, TIMEOUT, connect, send, token};
use crate::support::{cluster_options, metric};

type Connection = redis::aio::MultiplexedConnection;

fn text(text: &str) -> Value {
    Value::BulkString(text.as_bytes().to_vec())
}

async fn check(connection: &mut Connection, steps: &[(&str, Value)]) {
    for (line, expected) in steps {
        let reply = send(connection, line).await;
        if line.starts_with("TTL")
            && let Value::Int(ttl @ 1..) = expected
        {
            // Some of the TTL may have passed.
            let Ok(Value::Int(left)) = reply else {
                panic!("{line}: {reply:?}");
            };
            assert!((ttl - 9..=*ttl).contains(&left), "{line}: {left}");
        } else {
            assert_eq!(reply.as_ref(), Ok(expected), "{line}");
        }
    }
}

async fn get(nodes: &Nodes, path: &str) -> Json {
    let answer = nodes.cluster.api(1).get(path).await.unwrap();
    answer.body
}

#[tokio::test]
async fn key_is_a_lock_with_a_token_and_an_expiry() {
    let nodes = Nodes::three().await;
    let mut client = nodes.connect(2).await;
    let ok = Value::Okay;
    let nil = Value::Nil;
    let int = Value::Int;

    check(&mut client, &[("SET a one NX PX 60000", ok.clone())]).await;
    let fence = send(&mut client, "FENCE a").await.unwrap();
    assert!(matches!(fence, Value::Int(1..)), "{fence:?}");

    let steps = [
        ("SET a two NX PX 60000", nil.clone()),
        ("SETNX a two", int(0)),
        ("GET a", text("one")),
        ("GETRANGE a 0 1", text("on")),
        ("GETRANGE a -2 -1", text("ne")),
        ("STRLEN a", int(3)),
        ("EXISTS a b", int(1)),
        ("TYPE a", Value::SimpleString("string".into())),
        ("TTL a", int(60)),
        // With IFEQ, a command has no effect unless the lock value is the holder's.
        ("FENCE a IFEQ one", fence.clone()),
        ("FENCE a IFEQ two", nil.clone()),
        ("SET a two IFEQ two PX 1000", nil.clone()),
        ("SET a one IFEQ one EX 90", ok.clone()),
        ("TTL a", int(90)),
        ("FENCE a", fence),
        ("DELEX a IFEQ two", int(0)),
        ("PEXPIRE a 30000", int(1)),
        ("TTL a", int(30)),
        ("PERSIST a", int(1)),
        ("PERSIST a", int(0)),
        ("TTL a", int(-1)),
        ("DELEX a IFEQ one", int(1)),
        ("TTL a", int(-2)),
        ("GET a", nil.clone()),
        ("FENCE a", nil.clone()),
        ("FENCE a IFEQ one", nil.clone()),
        ("EXPIRE a 10", int(0)),
        ("DELEX a IFEQ one", int(0)),
        // Multiple keys are changed atomically.
        ("MSETNX b x c x", int(1)),
        ("MSETNX c y d y", int(0)),
        ("EXISTS b c d", int(2)),
        (
            "MGET b d c",
            Value::Array(vec![text("x"), nil.clone(), text("x")]),
        ),
        ("DEL b c d", int(2)),
    ];
    check(&mut client, &steps).await;
}

#[tokio::test]
async fn key_can_have_a_shorter_or_longer_ttl_than_a_session() {
    let nodes = Nodes::three().await;
    let mut client = nodes.connect(2).await;
    check(&mut client, &[("SET a t PX 20", Value::Okay)]).await;
    let left = send(&mut client, "PTTL a").await;
    assert!(matches!(left, Ok(Value::Int(-2 | 0..=20))), "{left:?}");
    let steps = [
        ("SET b t EX 31536000", Value::Okay),
        ("TTL b", Value::Int(31_536_000)),
        ("PEXPIRE b 9000000000000000000", Value::Int(1)),
        ("TTL b", Value::Int(4_503_599_627_370)),
    ];
    check(&mut client, &steps).await;
    assert_eq!(get(&nodes, "/v1/locks/b").await["holders_total"], 1);
}

#[tokio::test]
async fn expiry_has_the_limit_of_the_cluster() {
    let mut options = cluster_options(1);
    options.cluster = "ttl_ms_max = 60000".to_owned();
    let nodes = Nodes::start(options).await;
    let commands = b"SET a t PX 60001\r\nSET a t\r\nSET a t PX 60000\r\nQUIT\r\n";
    let replies = raw(nodes.port(1), commands).await;
    let expected = "-ERR invalid expire time: must be at most 60000 ms\r\n\
                    -ERR this cluster requires an expiry, as in PX 30000\r\n+OK\r\n+OK\r\n";
    assert_eq!(replies, expected);
}

#[tokio::test]
async fn redis_clients_and_http_clients_exclude_each_other() {
    let nodes = Nodes::three().await;
    let mut client = nodes.connect(1).await;
    send(&mut client, "CLIENT SETNAME worker-1").await.unwrap();
    send(&mut client, "SET job token NX PX 60000")
        .await
        .unwrap();
    let seen = get(&nodes, "/v1/locks/job").await;
    assert_eq!(seen["holders"][0]["owner"], "worker-1");
    let fence = seen["holders"][0]["fence"].as_u64().unwrap();

    // A queued HTTP client acquires the lock before a Redis client that retries.
    let api = nodes.cluster.api(3);
    let waiting = tokio::spawn(async move {
        let body = json!({"wait_ms": 20_000, "owner": "waiter"});
        let answer = api.post("/v1/locks/job/acquire", body).await;
        answer.unwrap().body
    });
    while get(&nodes, "/v1/locks/job").await["queue_total"] != 1 {
        sleep(Duration::from_millis(5)).await;
    }
    let mut other = nodes.connect(2).await;
    check(&mut client, &[("DELEX job IFEQ token", Value::Int(1))]).await;
    check(&mut other, &[("SET job late NX PX 60000", Value::Nil)]).await;
    let granted = waiting.await.unwrap();
    assert_eq!(granted["fence"], fence + 1, "{granted}");

    // If a lock is held over HTTP, its value does not match any Redis client's lock value.
    let value = send(&mut client, "GET job").await.unwrap();
    assert_eq!(
        value,
        text(&format!("lockring:held-otherwise:{}", fence + 1))
    );
    let stolen = send(&mut client, "SET job token").await;
    assert!(stolen.is_err(), "{stolen:?}");
    // The HTTP client did not set a TTL. The default is 10 s.
    check(&mut client, &[("TTL job", Value::Int(10))]).await;

    // DEL does not check the holder's lock value, so the history records that the lock was broken.
    check(&mut client, &[("DEL job", Value::Int(1))]).await;
    let history = get(&nodes, "/v1/locks/job/history").await;
    let events = history["events"].as_array().unwrap();
    let broken = events.iter().find(|event| event["event"] == "broken");
    let reason = broken.unwrap()["reason"].as_str().unwrap();
    assert!(reason.contains("Redis client worker-1"), "{reason}");
}

#[tokio::test]
async fn requests_that_arrive_together_run_in_order_for_each_key() {
    let nodes = Nodes::three().await;
    let mut stream = TcpStream::connect(("127.0.0.1", nodes.port(2)))
        .await
        .unwrap();
    let mut requests = String::new();
    let mut expected = String::new();
    // These are more requests than a node runs concurrently for one connection. For each key, the
    // result of the second request depends on the first.
    for key in 0..100 {
        requests += &format!("SET k{key} one NX\r\nSET k{key} two NX\r\n");
        expected += "+OK\r\n$-1\r\n";
    }
    requests += "CLIENT SETNAME me\r\nDEL k1 k2 k3\r\nGET k3\r\nGET k4\r\nCLIENT GETNAME\r\n";
    expected += "+OK\r\n:3\r\n$-1\r\n$3\r\none\r\n$2\r\nme\r\n";
    // The node replies to the requests before an invalid request, but not to those after it.
    requests += "GET k5\r\n*1\r\n+x\r\nGET k5\r\n";
    expected += "$3\r\none\r\n-ERR Protocol error: expected '$', got '+'\r\n";
    stream.write_all(requests.as_bytes()).await.unwrap();
    let mut replies = String::new();
    stream.read_to_string(&mut replies).await.unwrap();
    assert_eq!(replies, expected);
}

/// Concurrent commands can share a log entry, whereas sequential commands need one entry each.
#[tokio::test]
async fn commands_of_one_connection_are_proposed_concurrently() {
    const COMMANDS: u64 = 32;
    let mut nodes = Nodes::three().await;
    let leader = nodes.cluster.leader().await.unwrap();
    let api = nodes.cluster.api(leader);
    let proposals = async || metric(api.url(), "lockring_proposals_total").await;
    let before = proposals().await;

    // No command can be committed while the followers are paused.
    let followers = nodes.cluster.others(leader);
    for id in &followers {
        nodes.cluster.pause(*id).unwrap();
    }
    let sets = (0..COMMANDS).map(|key| format!("SET k{key} token\r\n"));
    let requests = sets.collect::<String>() + "QUIT\r\n";
    let port = nodes.port(leader);
    let resume = async {
        let are_proposed = async || (proposals().await >= before + COMMANDS).then_some(());
        wait_for("proposals", TIMEOUT, are_proposed).await.unwrap();
        for id in &followers {
            nodes.cluster.resume(*id).unwrap();
        }
    };
    let (replies, ()) = tokio::join!(raw(port, requests.as_bytes()), resume);
    assert_eq!(replies, "+OK\r\n".repeat(COMMANDS as usize + 1));
}

#[tokio::test]
async fn handshake_and_errors_are_like_those_of_redis() {
    let nodes = Nodes::one().await;
    let url = format!("redis://127.0.0.1:{}/0?protocol=resp3", nodes.port(1));
    let mut client = connect(&url).await;

    let info = send(&mut client, "INFO").await.unwrap();
    let info = String::from_utf8(match info {
        Value::BulkString(bytes) => bytes,
        other => panic!("{other:?}"),
    });
    assert!(info.unwrap().contains("connected_slaves:0"));

    check(&mut client, &[("PING", Value::SimpleString("PONG".into()))]).await;
    check(&mut client, &[("SELECT 0", Value::Okay)]).await;
    let long_name = format!("CLIENT SETNAME {}", "x".repeat(200));
    check(&mut client, &[(&long_name, Value::Okay)]).await;
    check(&mut client, &[("SET held t", Value::Okay)]).await;

    for line in [
        "SELECT 16",
        "XADD a * b c",
        "PSUBSCRIBE a*b",
        "SET a",
        "SET a b ZX",
        "SET a b NX XX",
        "SET a b PX 1000 KEEPTTL",
        "MSETNX held t b",
    ] {
        let error = send(&mut client, line).await.unwrap_err();
        assert_eq!(
            error.kind(),
            ErrorKind::Server(redis::ServerErrorKind::ResponseError)
        );
    }

    let count = 257;
    let keys = " k".repeat(count);
    for line in [
        format!("EXISTS{keys}"),
        format!("MSET{keys}{keys}"),
        format!("EVAL x {count}{keys}"),
    ] {
        let error = send(&mut client, &line).await.unwrap_err().to_string();
        assert!(error.contains("at most 256 keys"), "{error}");
    }

    let error = send(&mut client, "HSET held b c").await.unwrap_err();
    assert!(error.to_string().contains("WRONGTYPE"), "{error}");
    let error = send(&mut client, "XADD a * b c")
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("XADD") && error.contains("lock service"),
        "{error}"
    );
}

/// Sends bytes, and returns everything that the node sends until it closes the connection.
pub(crate) async fn raw(port: u16, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    stream.write_all(bytes).await.unwrap();
    let mut reply = Vec::new();
    loop {
        let read = timeout(TIMEOUT, stream.read_buf(&mut reply)).await;
        // If there is unread data, the node resets the connection. Treat a reset as a close.
        if let Ok(0) | Err(_) = read.expect("the node answers, or closes the connection") {
            break;
        }
    }
    String::from_utf8_lossy(&reply).into_owned()
}

#[tokio::test]
async fn web_page_cannot_send_commands() {
    let nodes = Nodes::one().await;
    let port = nodes.port(1);
    let post = b"POST / HTTP/1.1\r\nHost: localhost\r\n\r\nSET a evil NX\r\n";
    assert_eq!(raw(port, post).await, "");
    // `GET` is also a Redis command, so the node closes the connection only at `Host:`.
    let get = b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\nSET a evil NX\r\n";
    raw(port, get).await;
    let mut client = nodes.connect(1).await;
    check(&mut client, &[("EXISTS a", Value::Int(0))]).await;
}

#[tokio::test]
async fn pipelined_commands_are_answered_in_order() {
    let nodes = Nodes::three().await;
    let mut commands = String::new();
    for n in 0..200 {
        commands += &format!("SET p{n} t NX PX 60000\r\nGET p{n}\r\n");
    }
    let reply = raw(nodes.port(2), (commands + "QUIT\r\n").as_bytes()).await;
    assert_eq!(reply, "+OK\r\n$1\r\nt\r\n".repeat(200) + "+OK\r\n");
}

pub(crate) async fn connect_with(token: &str, port: u16) -> Connection {
    connect(&format!("redis://:{token}@127.0.0.1:{port}")).await
}

#[tokio::test]
async fn removed_token_is_rejected_on_open_connections() {
    let rights = r#"permissions = ["read", "lock"]"#;
    let sections = token("kept", rights) + &token("removed", rights);
    let nodes = Nodes::one_with(&sections).await;
    let mut kept = connect_with("kept", nodes.port(1)).await;
    let removed = connect_with("removed", nodes.port(1)).await;
    check(&mut removed.clone(), &[("GET a", Value::Nil)]).await;

    let path = nodes.cluster.config_path(1);
    let config = std::fs::read_to_string(&path).unwrap();
    // The last section defines the access token `removed`.
    let (config, _) = config.rsplit_once("[[tokens]]").unwrap();
    std::fs::write(&path, config).unwrap();
    let pid = Pid::from_raw(nodes.cluster.pid(1).unwrap().cast_signed());
    kill_process(pid.unwrap(), Signal::HUP).unwrap();
    let rejected = wait_for("the new tokens", TIMEOUT, async || {
        let error = send(&mut removed.clone(), "GET a").await.err()?;
        assert_eq!(error.code(), Some("NOAUTH"));
        Some(())
    });
    rejected.await.unwrap();
    check(&mut kept, &[("GET a", Value::Nil)]).await;
}

#[tokio::test]
async fn tokens_of_tenants_protect_their_locks() {
    let sections = [
        token(
            "billing",
            "leases_max = 1\nrules = [{ locks = \"billing/*\", allow = [\"lock\"] }]",
        ),
        token("crew", r#"permissions = ["read", "lock"]"#),
        token(
            "slow",
            "permissions = [\"lock\"]\nrequests_per_second_max = 1",
        ),
        token("ops", r#"permissions = ["read", "lock", "operate"]"#),
    ];
    let nodes = Nodes::one_with(&sections.concat()).await;
    let port = nodes.port(1);
    let reply = raw(port, b"GET a\r\nQUIT\r\n").await;
    assert!(reply.starts_with("-NOAUTH"), "{reply}");
    let reply = raw(port, b"AUTH guess\r\nQUIT\r\n").await;
    assert!(reply.starts_with("-WRONGPASS"), "{reply}");
    let scripts = "EVAL return 0\r\n".repeat(100);
    let reply = raw(port, format!("AUTH slow\r\n{scripts}QUIT\r\n").as_bytes()).await;
    assert!(reply.contains("requests_per_second"), "{reply}");

    let mut billing = connect_with("billing", port).await;
    let exceeds_quota = async |line| {
        let error = send(&mut billing.clone(), line).await.unwrap_err();
        assert!(error.to_string().contains("quota"), "{line}: {error}");
    };
    exceeds_quota("MSET billing/1 t billing/2 t").await;
    check(&mut billing.clone(), &[("SET billing/1 t NX", Value::Okay)]).await;
    exceeds_quota("SET billing/2 t NX").await;
    let foreign = send(&mut billing, "SET other t NX").await.unwrap_err();
    assert_eq!(foreign.code(), Some("NOPERM"));
    let mut crew = connect_with("crew", port).await;
    for line in [
        "DEL billing/1",
        "PEXPIRE billing/1 500",
        "DELEX billing/1 IFEQ t",
    ] {
        let error = send(&mut crew, line).await.unwrap_err();
        assert_eq!(error.code(), Some("NOPERM"), "{line}");
    }
    let mut ops = connect_with("ops", port).await;
    check(&mut ops, &[("DEL billing/1", Value::Int(1))]).await;
}

#[tokio::test]
async fn revoked_lock_cannot_be_extended() {
    let nodes = Nodes::three().await;
    let mut client = nodes.connect(2).await;
    check(&mut client, &[("SET a t NX PX 60000", Value::Okay)]).await;
    let revoke = json!({"reason": "maintenance", "deadline_ms": 0});
    let api = nodes.cluster.api(1);
    let revoked = api.post("/v1/locks/a/revoke", revoke).await;
    revoked.unwrap().expect(200).unwrap();
    let steps = [
        ("PEXPIRE a 90000", Value::Int(0)),
        ("EXPIRE a 90", Value::Int(0)),
        ("PERSIST a", Value::Int(0)),
        ("SET a t IFEQ t PX 90000", Value::Nil),
        ("SET a t XX PX 90000", Value::Nil),
        ("GET a", text("t")),
    ];
    check(&mut client, &steps).await;
    let mut script = cmd("EVAL");
    script
        .arg("return redis.call('pexpire', KEYS[1], 90000)")
        .arg(1)
        .arg("a");
    assert_eq!(script.query_async(&mut client).await, Ok(Value::Int(0)));
    let error = send(&mut client, "SETEX a 90 t").await.unwrap_err();
    assert!(error.to_string().contains("revoked"), "{error}");
    check(&mut client, &[("DELEX a IFEQ t", Value::Int(1))]).await;
}

#[tokio::test]
async fn lock_survives_its_leader() {
    let mut nodes = Nodes::three().await;
    let leader = nodes.cluster.leader().await.unwrap();
    let other = nodes.cluster.others(leader)[0];
    let mut client = nodes.connect(other).await;
    check(&mut client, &[("SET a t NX PX 60000", Value::Okay)]).await;
    nodes.cluster.kill(leader).unwrap();
    let begun = Instant::now();
    while send(&mut client, "SET a other NX PX 60000").await.is_err() {
        assert!(begun.elapsed() < TIMEOUT);
    }
    check(&mut client, &[("GET a", text("t"))]).await;
    check(&mut client, &[("DELEX a IFEQ t", Value::Int(1))]).await;
}
