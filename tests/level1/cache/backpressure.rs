//! Memory use of a cache node under load. Clients wait for memory to become available, and only
//! stalled clients are disconnected to free memory.

use std::io;

use futures_util::future::join_all;
use jepsen_lite::{isolated_command, wait_for};
use redis::AsyncCommands;
use rustix::process::Signal;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::support::cache::{CacheNode, Setup, TIMEOUT, command, connect, settled};

const MIB: usize = 1 << 20;

/// A field of `/proc/PID/status`, in MiB.
fn memory(node: &CacheNode, field: &str) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.process.id())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let kib = line.unwrap().split_whitespace().next().unwrap();
    kib.parse::<usize>().unwrap() / 1024
}

fn packed(name: &str, args: impl redis::ToRedisArgs) -> Vec<u8> {
    redis::cmd(name).arg(args).get_packed_command()
}

/// Sends all requests before it reads any reply, as redis-py and Jedis do.
async fn send_then_read(address: &str, requests: &[u8], times: usize) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(address).await?;
    for _ in 0..times {
        stream.write_all(requests).await?;
    }
    stream.shutdown().await?;
    let mut replies = Vec::new();
    stream.read_to_end(&mut replies).await?;
    Ok(replies)
}

/// Regression test: small transactions were rejected, or were executed for only some of their keys.
#[tokio::test(flavor = "multi_thread")]
async fn stalled_clients_are_disconnected_and_no_other_command_fails() {
    let setup = Setup::new().await;
    let nodes = setup.start_small_and_large().await;
    let address = &nodes[0].address;
    let mut client = connect(address).await.unwrap();
    let large = vec![7_u8; 7 * MIB];
    let page = vec![1_u8; MIB / 2];
    let () = client.set("large", &large).await.unwrap();
    let () = client.set("page", &page).await.unwrap();

    // Together, these clients need more memory than is available to large connections. Some do not
    // read their replies, and the rest are idle in an open transaction.
    let unread = packed("MGET", &["large"; 3]);
    let open = [&b"MULTI\r\n"[..], &packed("SET", ("other", &large))].concat();
    let mut stalled = Vec::new();
    for request in [&[&open; 10][..], &[&unread; 5]].concat() {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(request).await.unwrap();
        stream.read_u8().await.unwrap();
        stalled.push(stream);
    }

    let mut pipeline = redis::pipe();
    for nth in 0..20 {
        pipeline.get("page").ignore().cmd("MULTI").ignore();
        let keys = [format!("a{nth}"), format!("b{nth}")];
        for key in &keys {
            pipeline.set(key, "").ignore();
        }
        pipeline.cmd("EXEC").ignore().del(&keys);
    }
    let deleted: Vec<usize> = pipeline.query_async(&mut client).await.unwrap();
    assert_eq!(deleted, [2; 20]);

    let values: Vec<Vec<u8>> = client.mget(&["large"; 3]).await.unwrap();
    assert!(values.iter().all(|value| *value == large));
    setup
        .wait_logged("small", "memory that other clients are waiting for")
        .await;
}

/// Regression test: the connections of clients that did not read were waiting for additional memory
/// permits, so they were never treated as stalled.
#[tokio::test(flavor = "multi_thread")]
async fn many_clients_that_do_not_read_their_pipelines_do_not_starve_another() {
    let setup = Setup::new().await;
    let nodes = setup.start(&["a"], &[]).await;
    let mut client = connect(&nodes[0].address).await.unwrap();
    let () = client.set("k", vec![0_u8; 100_000]).await.unwrap();

    let mut stalled = Vec::new();
    for _ in 0..400 {
        stalled.push(TcpStream::connect(&nodes[0].address).await.unwrap());
    }
    for stream in &mut stalled {
        stream.write_all(&b"GET k\r\n".repeat(100)).await.unwrap();
    }
    for _ in 0..100 {
        let value: Vec<u8> = client.get("k").await.unwrap();
        assert_eq!(value.len(), 100_000);
    }
}

/// Both nodes forward to each other while their pools are exhausted by open transactions.
#[tokio::test(flavor = "multi_thread")]
async fn burst_of_large_transactions_completes_within_the_memory_bound() {
    const CLIENTS: usize = 64;
    let setup = Setup::new().await;
    let nodes = setup.start_small_and_large().await;
    let sets = (0..64).flat_map(|key| packed("SET", (key, vec![0_u8; MIB / 8])));
    let transaction = [&b"MULTI\r\n"[..], &Vec::from_iter(sets), b"EXEC\r\n"].concat();
    let before = memory(&nodes[0], "VmHWM:");

    // The first node receives 448 MiB of requests concurrently.
    let clients = (0..CLIENTS).map(|nth| {
        let node = if nth < 8 { &nodes[1] } else { &nodes[0] };
        send_then_read(&node.address, &transaction, 1)
    });
    for replies in timeout(2 * TIMEOUT, join_all(clients)).await.unwrap() {
        let replies = String::from_utf8(replies.unwrap()).unwrap();
        let executed = format!("*64\r\n{}", "+OK\r\n".repeat(64));
        assert!(replies.ends_with(&executed), "{replies}");
    }
    let growth = memory(&nodes[0], "VmHWM:") - before;
    assert!(growth < 320, "{growth} MiB");
}

/// Regression test: a pipeline with more than 64 MiB of requests hung.
#[tokio::test(flavor = "multi_thread")]
async fn pipeline_that_is_sent_before_reading_completes_or_is_disconnected() {
    let setup = Setup::new().await;
    let nodes = setup.start(&["a"], &[]).await;
    let address = &nodes[0].address;

    // 100 MB of requests, with 20 MB of replies.
    let requests = [
        packed("SET", ("k", vec![0_u8; 80_000])),
        packed("ECHO", vec![0_u8; 20_000]),
    ];
    let requests = requests.concat();
    let replies = timeout(TIMEOUT, send_then_read(address, &requests, 1_000)).await;
    let reply_len = "+OK\r\n$20000\r\n\r\n".len() + 20_000;
    assert_eq!(replies.unwrap().unwrap().len(), 1_000 * reply_len);

    let echo = packed("ECHO", vec![0_u8; MIB]);
    let replies = timeout(TIMEOUT, send_then_read(address, &echo, 200)).await;
    assert!(replies.unwrap().is_err());
    setup
        .wait_logged("a", "the client's pipeline exceeds 64 MiB")
        .await;
}

/// Regression test: the limit applied per node, so each node could add 64 MiB to the reply.
#[tokio::test(flavor = "multi_thread")]
async fn replies_of_all_nodes_count_toward_the_limit_of_a_transaction() {
    let setup = Setup::new().await;
    // The client connects to the node that owns most of the keys. If the other node forwarded these
    // keys instead, the call could time out on a loaded host.
    let [_small, large] = setup.start_small_and_large().await;
    let mut client = connect(&large.address).await.unwrap();
    let pairs: Vec<_> = (0..70).map(|key| (key, vec![0_u8; MIB / 10])).collect();
    let () = client.mset(&pairs).await.unwrap();

    // The replies total 67 MiB, but each node contributes less than 64 MiB.
    let gets = (0..670).flat_map(|nth| packed("GET", nth % 70));
    let transaction = [&b"MULTI\r\n"[..], &Vec::from_iter(gets), b"EXEC\r\n"].concat();
    let later = (0..70).flat_map(|key| packed("GET", key));
    let requests = [transaction, later.collect()].concat();
    let replies = send_then_read(&large.address, &requests, 1).await.unwrap();

    // The later commands are not affected.
    let (executed, later) = replies.split_at(replies.len() - 70 * (MIB / 10 + 11));
    let mib = executed.len() / MIB;
    assert!((60..66).contains(&mib), "{mib} MiB");
    assert!(later.starts_with(b"$") && !later.contains(&b'-'));
}

/// Regression test: the buffers of 1,000 idle clients used 729 MiB.
#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_release_their_buffers() {
    let setup = Setup::new().await;
    let nodes = setup.start(&["a"], &[]).await;
    let before = memory(&nodes[0], "VmRSS:");

    let mut idle = Vec::new();
    for _ in 0..100 {
        let mut client = connect(&nodes[0].address).await.unwrap();
        let () = client.getset("k", vec![0_u8; MIB / 2]).await.unwrap();
        idle.push(client);
    }
    let growth = memory(&nodes[0], "VmRSS:").saturating_sub(before);
    assert!(growth < 25, "{growth} MiB");
}

/// Regression test: a drain lost values, because the other nodes could not connect to the full one.
#[tokio::test(flavor = "multi_thread")]
async fn node_with_the_maximum_number_of_clients_accepts_other_nodes() {
    let setup = Setup::new().await;
    let usual = command(&setup.cluster, "full");
    let mut few_files = isolated_command("tests/level1/processes/few-files");
    few_files
        .env("LOCKRING_PLANT", "none")
        .env("LOCKRING", usual.get_program())
        .env("LOCKRING_ENDPOINTS", setup.cluster.endpoints().join(","))
        .args(usual.get_args())
        .args(["--ttl", "1h", "--weight", "8"]);
    let full = CacheNode::spawn("full", &mut few_files);
    let mut client = connect(&full.address).await.unwrap();
    let pairs: Vec<_> = (0..500).map(|key| (key, "value")).collect();
    settled(&setup.cluster.api(1), &["full"]).await;
    let () = client.mset(&pairs).await.unwrap();

    // More idle connections than the node has file descriptors.
    lockring::server::raise_open_file_limit();
    let mut idle = Vec::new();
    for _ in 0..320 {
        idle.push(TcpStream::connect(&full.address).await.unwrap());
    }
    let refusal = send_then_read(&full.address, b"PING\r\n", 1).await.unwrap();
    assert_eq!(refusal, b"-ERR max number of clients reached\r\n");

    let mut other = setup.start_one("other", &[]);
    settled(&setup.cluster.api(1), &["full", "other"]).await;
    other.signal(Signal::TERM);
    other.drained(&setup.cluster).await;
    settled(&setup.cluster.api(1), &["full"]).await;
    let keys = redis::cmd("DBSIZE").query_async::<usize>(&mut client).await;
    assert_eq!(keys, Ok(pairs.len()));
}

/// The client disconnects while most of the command's keys have not been forwarded yet.
#[tokio::test(flavor = "multi_thread")]
async fn command_that_has_begun_completes_without_its_client() {
    const KEYS: usize = 20_000;
    let setup = Setup::new().await;
    let nodes = setup.start_small_and_large().await;
    let mut client = connect(&nodes[1].address).await.unwrap();
    let pairs: Vec<_> = (0..KEYS).map(|key| (key, "")).collect();

    let mut stream = TcpStream::connect(&nodes[0].address).await.unwrap();
    stream.write_all(&packed("MSET", &pairs)).await.unwrap();
    let has_begun = async || client.exists(0).await.unwrap_or(false).then_some(());
    wait_for("the first key", TIMEOUT, has_begun).await.unwrap();
    stream.set_zero_linger().unwrap();
    drop(stream);

    let is_complete = async || {
        let keys = redis::cmd("DBSIZE").query_async::<usize>(&mut client).await;
        (keys == Ok(KEYS)).then_some(())
    };
    wait_for("all keys", TIMEOUT, is_complete).await.unwrap();
}
