//! Unmodified Redis clients, and libraries that use them for caching.

use std::collections::BTreeSet;
use std::path::Path;

use lockring_client::Client;
use redis::AsyncTypedCommands;

use crate::dev::Dev;
use crate::load::connect;
use crate::{installed, run};

/// Runs a program of Redis with one of the nodes.
async fn redis_tool(program: &str, address: &str, arguments: &str) -> String {
    let (host, port) = address.rsplit_once(':').unwrap();
    let mut all = vec!["-h", host, "-p", port];
    all.extend(arguments.split(' '));
    run(Path::new(program), &all).await.trim().to_owned()
}

#[tokio::test]
async fn redis_cli_and_redis_benchmark_work() {
    let dev = Dev::settled().await;
    let nodes = dev.addresses();
    let cli = async |nth: usize, line: &str| redis_tool("redis-cli", &nodes[nth], line).await;
    for n in 0..20 {
        let set = cli(n % 3, &format!("set cli:{n} {n}")).await;
        assert_eq!(set, "OK");
    }
    assert_eq!(cli(0, "mget cli:0 cli:1 cli:2").await, "0\n1\n2");
    for nth in 0..3 {
        let found = cli(nth, "--scan --pattern cli:*").await;
        assert_eq!(found.lines().collect::<BTreeSet<_>>().len(), 20, "{found}");
    }
    assert!(cli(1, "info server").await.contains("server_name:lockring"));

    let tests = "-t set,get,incr,mset -n 3000 -r 1000 -c 5 -P 16 -q";
    let output = redis_tool("redis-benchmark", &nodes[0], tests).await;
    for name in ["SET: ", "GET: ", "INCR: ", "MSET (10 keys): "] {
        let is_measured = |line: &str| line.contains(name) && line.contains("requests per second");
        assert!(output.lines().any(is_measured), "{name}{output}");
    }
    assert_eq!(cli(1, "flushall").await, "OK");
    assert_eq!(cli(2, "dbsize").await, "0");
}

#[tokio::test]
async fn redis_rs_works() {
    let dev = Dev::settled().await;
    let nodes = dev.addresses();
    let mut one = connect(&nodes[0]).await.unwrap();
    let mut other = connect(&nodes[1]).await.unwrap();
    let keys: Vec<_> = (0..200).map(|n| format!("rs:{n}")).collect();
    for (n, key) in keys.iter().enumerate() {
        one.set_ex(key, n, 3_600).await.unwrap();
    }
    let values = other.mget(&keys).await.unwrap();
    assert!(values.into_iter().eq((0..200).map(|n| Some(n.to_string()))));
    let mut transaction = redis::pipe();
    transaction.atomic().incr("n", 5).get("n");
    let replies: (usize, String) = transaction.query_async(&mut other).await.unwrap();
    assert_eq!(replies, (5, "5".to_owned()));
    assert_eq!(one.del(&keys).await.unwrap(), 200);
}

/// Writes the same value to many keys in transactions, in the middle of a long pipeline, while
/// another client reads two keys of the same node.
#[tokio::test]
async fn transaction_is_atomic_at_each_node() {
    let dev = Dev::settled().await;
    let nodes = dev.addresses();
    let api = dev.ready["nodes"][0]["api"].as_str().unwrap();
    let client = Client::new([api]).unwrap();
    let ring = client.follow_ring("cache").await.unwrap().now();
    let keys: Vec<_> = (0..3000).map(|n| format!("all:{n}")).collect();
    let at = |member: &str| {
        let is_there = |key: &&String| ring.locate(key.as_bytes()).unwrap().as_str() == member;
        let mut there = keys.iter().filter(is_there);
        [there.next().unwrap(), there.next_back().unwrap()]
    };
    let mut writer = connect(&nodes[0]).await.unwrap();
    let write = async {
        for value in 0..10 {
            let mut pipeline = redis::pipe();
            for n in 0..700 {
                pipeline.get(format!("other:{n}")).ignore();
            }
            pipeline.cmd("MULTI").ignore();
            for key in &keys {
                pipeline.set(key, value).ignore();
            }
            pipeline.cmd("EXEC").ignore();
            pipeline.exec_async(&mut writer).await.unwrap();
        }
    };
    let mut reader = connect(&nodes[2]).await.unwrap();
    let read = async {
        for nth in 0.. {
            let member = format!("cache-{}", nth % 3 + 1);
            let values = reader.mget(&at(&member)).await.unwrap();
            assert_eq!(values[0], values[1], "{member}, read {nth}");
        }
    };
    tokio::select! {
        () = write => {}
        () = read => {}
    }
}

#[tokio::test]
async fn libraries_work_unmodified() {
    let dev = Dev::settled().await;
    let nodes = dev.addresses().join(",");
    let python = installed("python/bin/python");
    let arguments = ["tests/cache/clients/libraries.py", &nodes];
    assert_eq!(run(&python, &arguments).await, "ok\n");
    installed("node_modules/ioredis");
    let arguments = ["tests/cache/clients/libraries.js", &nodes];
    assert_eq!(run(Path::new("node"), &arguments).await, "ok\n");
}
