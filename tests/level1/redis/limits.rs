//! Limits can reject an acquire, but not the renewal or release of a lock that was granted.
//!
//! The scripts in this file imitate Redisson's. `tests/level2/alone/libraries.rs` tests the real
//! library.

use std::time::Duration;

use futures_util::future::join_all;
use jepsen_lite::wait_for;
use redis::aio::MultiplexedConnection;
use redis::{Value, cmd};
use serde_json::json;

use super::commands::connect_with;
use crate::support::redis::{Nodes, TIMEOUT, send, token};
use crate::support::{self, metrics};

const REFUSED: &str = "lockring_redis_refused_scripts_total";

async fn run(
    client: &MultiplexedConnection,
    text: &str,
    keys: &[&str],
    count: usize,
) -> Result<Value, String> {
    let mut eval = cmd("EVAL");
    eval.arg(text).arg(keys.len()).arg(keys).arg(count);
    let reply = eval.query_async(&mut client.clone()).await;
    reply.map_err(|error| error.to_string())
}

async fn ms_left(client: &MultiplexedConnection, key: &str) -> i64 {
    cmd("PTTL")
        .arg(key)
        .query_async(&mut client.clone())
        .await
        .unwrap()
}

async fn metric(nodes: &Nodes, name: &str) -> u64 {
    support::metric(nodes.cluster.api(1).url(), name).await
}

#[tokio::test]
async fn hundred_fenced_locks_with_the_longest_names_are_renewed_together() {
    let nodes = Nodes::one().await;
    let client = nodes.connect(1).await;
    let names: Vec<_> = (0..100).map(|nth| format!("{nth:01000}")).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    let each = |text| format!("for _, lock in ipairs(KEYS) do {text} end");
    let acquire = each(
        "redis.call('incr', 'redisson_lock_token:{' .. lock .. '}') \
         redis.call('hset', lock, 'me', 1) redis.call('pexpire', lock, ARGV[1])",
    );
    let renew = each("redis.call('hexists', lock, 'me') redis.call('pexpire', lock, ARGV[1])");
    run(&client, &acquire, &names, 600_000).await.unwrap();
    run(&client, &renew, &names, 9_000_000).await.unwrap();
    assert!(ms_left(&client, names[99]).await > 600_000);
}

/// Regression test: a request with too many keys was split across multiple commits.
#[tokio::test]
async fn request_with_too_many_keys_changes_none() {
    let nodes = Nodes::one().await;
    let client = nodes.connect(1).await;
    let fill = "for i = ARGV[1], ARGV[1] + 255 do redis.call('set', i, 't') end";
    for first in (1..3_000).step_by(256) {
        run(&client, fill, &[], first).await.unwrap();
    }
    let shorten = "for i = 1, ARGV[1] do redis.call('pexpire', i, 600000) end";
    let error = run(&client, shorten, &[], 3_000).await.unwrap_err();
    assert!(error.contains("at most 256 keys"), "{error}");
    assert_eq!(ms_left(&client, "1").await, -1);
}

/// Regression test: a writer acquired the lock while a reader was still using it, because the
/// reader's renewal kept hitting write conflicts.
#[tokio::test]
async fn locks_of_redisson_whose_holders_share_a_key_are_refused() {
    let nodes = Nodes::one().await;
    let mut client = nodes.connect(1).await;
    for fields in [
        "mode read me 1",
        "mode write me:write 1",
        "a me a:me:expire_time 9",
    ] {
        let refused = send(&mut client, &format!("HSET lock {fields}")).await;
        let error = refused.unwrap_err().to_string();
        assert!(
            error.contains("does not support Redisson's") && error.contains("; use "),
            "{error}"
        );
    }
    let other = send(&mut client, "HSET lock mode write holder me").await;
    assert_eq!(other, Ok(Value::Int(2)));
}

#[tokio::test]
async fn renewal_that_keeps_losing_warns_with_advice() {
    keeps_losing_and_warns("redis.call('pexpire', 'busy', 600000)").await;
}

/// The node does not even read a renewal on the same connection until such an acquire has
/// completed.
#[tokio::test]
async fn acquire_that_keeps_losing_warns_with_advice() {
    keeps_losing_and_warns("redis.call('hset', 'busy', 'holder' .. ARGV[1], 1)").await;
}

/// Runs a slow script that contains `command` on a follower, while a client on the leader keeps
/// changing the script's key.
async fn keeps_losing_and_warns(command: &str) {
    let nodes = Nodes::apart(Duration::from_millis(20)).await;
    let leader = nodes.cluster.leader().await.unwrap();
    let follower = nodes.cluster.others(leader)[0];
    let mut near = nodes.connect(leader).await;
    let mut far = nodes.connect(follower).await;
    let slow = format!("{command} for _ = 1, 400000 do end");
    send(&mut far, "HSET busy me 1").await.unwrap();
    let has_warned = async || {
        let log = nodes.cluster.log_tail(follower);
        log.contains("setLockWatchdogBatchSize(1)").then_some(())
    };
    tokio::select! {
        () = async { loop { _ = send(&mut near, "HINCRBY busy other 1").await; } } => {}
        () = async { for nth in 0..usize::MAX { _ = run(&far, &slow, &[], nth).await; } } => {}
        warned = wait_for("the warning", 4 * TIMEOUT, has_warned) => warned.unwrap(),
    }
    let metrics = metrics(nodes.cluster.api(follower).url()).await;
    assert!(metrics.contains(REFUSED) && !metrics.contains(&format!("{REFUSED} 0")));
}

/// Regression test: only the delay after a request's own write conflicts was measured, so a permit
/// could expire without a warning while its renewal was queued.
///
/// No request conflicts in this test. Each request needs a round trip of 100 ms, so the last of 32
/// is queued for at least 3 s, however fast the host is.
#[tokio::test]
async fn renewal_that_waits_behind_other_requests_warns() {
    let nodes = Nodes::apart(Duration::from_millis(50)).await;
    let leader = nodes.cluster.leader().await.unwrap();
    let mut clients = join_all((0..32).map(|_| nodes.connect(leader))).await;
    send(&mut clients[0], "HSET busy me 1").await.unwrap();
    let keep_renewing = async |mut client| {
        for ms in 600_000..u64::MAX {
            _ = send(&mut client, &format!("PEXPIRE busy {ms}")).await;
        }
    };
    let has_warned = async || {
        let log = nodes.cluster.log_tail(leader);
        log.contains("keep modifying the request's keys")
            .then_some(())
    };
    tokio::select! {
        _ = join_all(clients.into_iter().map(keep_renewing)) => unreachable!(),
        warned = wait_for("the warning", TIMEOUT, has_warned) => warned.unwrap(),
    }
}

/// Regression test: each request was re-executed until it had no write conflict, so a long request
/// could starve.
#[tokio::test]
async fn requests_for_the_same_key_need_one_proposal_each() {
    let nodes = Nodes::one().await;
    let clients = join_all((0..32).map(|_| nodes.connect(1))).await;
    let before = metric(&nodes, "lockring_proposals_total").await;
    let count = async |mut client| send(&mut client, "HINCRBY h n 1").await.unwrap();
    join_all(clients.into_iter().map(count)).await;
    let proposals = metric(&nodes, "lockring_proposals_total").await - before;
    assert!(proposals < 40, "{proposals}");
}

/// Regression test: hashing a 1 MB key blocked a thread that serves clients.
#[tokio::test]
async fn all_commands_have_the_same_limit_for_keys_and_channels() {
    let nodes = Nodes::one().await;
    for line in [
        "GET #",
        "MGET a #",
        "DEL #",
        "WATCH #",
        "PUBLISH # text",
        "BLPOP a # 0.01",
        "EVAL return(redis.call('get',ARGV[1])) 0 #",
    ] {
        let mut client = nodes.connect(1).await;
        // The database prefix does not count toward the limit.
        send(&mut client, "SELECT 15").await.unwrap();
        let with = |bytes| line.replace('#', &"n".repeat(bytes));
        send(&mut client, &with(2048)).await.expect(line);
        let error = send(&mut client, &with(2049)).await.expect_err(line);
        assert!(error.to_string().contains("at most 2048 bytes"), "{error}");
    }
}

#[tokio::test]
async fn acquire_is_refused_if_its_release_would_be_and_the_node_warns() {
    let nodes = Nodes::one().await;
    let client = nodes.connect(1).await;
    let longest = "n".repeat(1024);
    let too_long = "n".repeat(1025);
    let acquire = "redis.call('hset', KEYS[1], 'me', 1)";
    let release = "redis.call('del', KEYS[1]) redis.call('publish', 'free:' .. KEYS[1], 0) \
        redis.call('set', 'released:' .. KEYS[1], 1, 'px', 20000)";
    let error = run(&client, acquire, &[&too_long], 0).await.unwrap_err();
    assert!(error.contains("at most 1024 bytes"), "{error}");
    for script in [acquire, release] {
        assert_eq!(run(&client, script, &[&longest], 0).await, Ok(Value::Nil));
    }
    assert_eq!(metric(&nodes, REFUSED).await, 0);

    let wait = "for i = 1, ARGV[1] do redis.call('rpush', KEYS[1], i) end";
    run(&client, wait, &["document"], 1024).await.unwrap();
    let error = run(&client, wait, &["document"], 1).await.unwrap_err();
    assert!(error.contains("at most 1024 items"), "{error}");
    assert!(metric(&nodes, REFUSED).await >= 1);
    let has_warned = async || {
        let log = nodes.cluster.log_tail(1);
        (log.contains("Redis request rejected or delayed") && log.contains("document"))
            .then_some(())
    };
    wait_for("the warning", TIMEOUT, has_warned).await.unwrap();
}

/// Regression test: each lock leaked a counter, until the cluster ran out of sessions.
#[tokio::test]
async fn counter_of_a_fenced_lock_lives_a_minute_longer_than_its_lock() {
    let rights = r#"permissions = ["read", "lock"]"#;
    let nodes = Nodes::one_with(&(token("one", rights) + &token("two", rights))).await;
    let acquire = "local token = redis.call('incr', KEYS[2]) redis.call('hset', KEYS[1], 'me', 1) \
        redis.call('pexpire', KEYS[1], ARGV[1]) return token";
    let keys @ [_, counter] = ["order/7", "redisson_lock_token:{order/7}"];
    for name in ["one", "two"] {
        let mut client = connect_with(name, nodes.port(1)).await;
        run(&client, acquire, &keys, 600_000).await.unwrap();
        assert!((600_000..=660_000).contains(&ms_left(&client, counter).await));
        send(&mut client, "PEXPIRE order/7 900000").await.unwrap();
        assert!((900_000..=960_000).contains(&ms_left(&client, counter).await));
        send(&mut client, "DEL order/7").await.unwrap();
        assert!((0..=60_000).contains(&ms_left(&client, counter).await));
    }
}

#[tokio::test]
async fn flush_needs_a_setting_and_a_permission_and_spares_other_locks() {
    let nodes = Nodes::one().await;
    let error = send(&mut nodes.connect(1).await, "FLUSHDB")
        .await
        .unwrap_err();
    assert!(error.to_string().contains("redis_flush"), "{error}");

    let worker = token("worker", r#"permissions = ["read", "lock"]"#);
    let nodes = Nodes::one_with(&worker).await;
    let error = send(&mut connect_with("worker", nodes.port(1)).await, "FLUSHALL").await;
    assert_eq!(error.unwrap_err().code(), Some("NOPERM"));

    let nodes = Nodes::one_with("redis_flush = true").await;
    let mut client = nodes.connect(1).await;
    let api = nodes.cluster.api(1);
    let held = api
        .post("/v1/locks/http/acquire", json!({"ttl_ms": 3_600_000}))
        .await;
    held.unwrap().expect(200).unwrap();
    let fill = "for i = 1, ARGV[1] do redis.call('set', i, 't') end";
    run(&client, fill, &[], 250).await.unwrap();
    assert_eq!(send(&mut client, "DBSIZE").await, Ok(Value::Int(251)));
    assert_eq!(send(&mut client, "FLUSHDB").await, Ok(Value::Okay));
    let left: Vec<String> = cmd("KEYS").arg("*").query_async(&mut client).await.unwrap();
    assert_eq!(left, ["http"]);
}

/// Regression test: by setting the seed, a script could control the random numbers of other
/// clients.
#[tokio::test]
async fn seed_of_a_script_ends_with_its_run() {
    let nodes = Nodes::one().await;
    let client = nodes.connect(1).await;
    let script = "local next = math.random(2^30) math.randomseed(7) return next";
    let mut numbers = Vec::new();
    for _ in 0..20 {
        let number = run(&client, script, &[], 0).await.unwrap();
        assert!(!numbers.contains(&number));
        numbers.push(number);
    }
}
