//! A lock that redis-py holds also excludes HTTP clients.

use std::process::Stdio;

use jepsen_lite::isolated_command;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use crate::support::calls::Caller;
use crate::support::redis::Nodes;

/// Holds a lock with redis-py until its standard input is closed.
const HOLDER: &str = "
import redis, sys
lock = redis.Redis(port=int(sys.argv[1])).lock('shared', timeout=60)
assert lock.acquire()
print('held', flush=True)
sys.stdin.read()
lock.release()
";

#[tokio::test]
async fn http_client_gets_the_lock_after_redis_py_has_released_it() {
    let nodes = Nodes::three().await;
    let python = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/target/tools/python/bin/python"
    );
    let mut holder = Command::from(isolated_command(python))
        .args(["-c", HOLDER, &nodes.port(2).to_string()])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .expect("tests/setup has installed it");
    let mut held = BufReader::new(holder.stdout.take().unwrap()).lines();
    assert_eq!(held.next_line().await.unwrap().as_deref(), Some("held"));

    let mut waiting = Vec::new();
    for nth in 1..=3 {
        let api = nodes.cluster.api(nth);
        waiting.push(tokio::spawn(async move {
            let body = json!({"wait_ms": 20_000, "ttl_ms": 500});
            let answer = api
                .post_idempotent("/v1/locks/shared/acquire", &format!("wait-{nth:032}"), body)
                .await;
            answer.unwrap().body["fence"].as_u64().unwrap()
        }));
        let caller = Caller::of(&nodes.cluster);
        caller.wait_queued("shared", waiting.len()).await;
    }

    drop(holder.stdin.take());
    assert!(holder.wait().await.unwrap().success());
    let mut fences = Vec::new();
    for granted in waiting {
        fences.push(granted.await.unwrap());
    }
    assert!(fences.is_sorted(), "in the order of arrival: {fences:?}");
}
