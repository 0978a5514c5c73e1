//! Unmodified Redis clients, and libraries that use them for caching.

use std::collections::BTreeSet;
use std::path::Path;

use super::{installed, run};
use crate::support::cache::dev::Dev;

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
async fn libraries_work_unmodified() {
    let dev = Dev::settled().await;
    let nodes = dev.addresses().join(",");
    let python = installed("python/bin/python");
    let arguments = ["tests/level2/cache/clients/libraries.py", &nodes];
    assert_eq!(run(&python, &arguments).await, "ok\n");
    installed("node_modules/ioredis");
    let arguments = ["tests/level2/cache/clients/libraries.js", &nodes];
    assert_eq!(run(Path::new("node"), &arguments).await, "ok\n");
}
