//! Locks that contain more than a lock value: hashes, lists, sets, sorted sets and counters.

use redis::{Script, Value};

use crate::support::redis::{Nodes, connect, send};

/// Acquires or re-enters a reentrant lock.
const LOCK: &str = r"
    if redis.call('exists', KEYS[1]) == 0 or redis.call('hexists', KEYS[1], ARGV[1]) == 1 then
        redis.call('hincrby', KEYS[1], ARGV[1], 1)
        redis.call('pexpire', KEYS[1], 60000)
        return nil
    end
    return redis.call('pttl', KEYS[1])";

#[tokio::test]
async fn fence_changes_only_with_the_holder() {
    let nodes = Nodes::three().await;
    let mut client = nodes.connect(1).await;
    let lock = Script::new(LOCK);
    let lock = async |holder: &str| -> Value {
        let mut client = nodes.connect(2).await;
        let mut call = lock.key("a");
        call.arg(holder).invoke_async(&mut client).await.unwrap()
    };
    assert_eq!(lock("one").await, Value::Nil);
    let first = send(&mut client, "FENCE a IFEQ one").await.unwrap();
    assert_eq!(lock("one").await, Value::Nil);
    assert_eq!(send(&mut client, "FENCE a").await, Ok(first.clone()));
    assert!(matches!(lock("two").await, Value::Int(1..)));
    assert_eq!(send(&mut client, "FENCE a IFEQ two").await, Ok(Value::Nil));
    assert_eq!(send(&mut client, "HDEL a one").await, Ok(Value::Int(1)));
    assert_eq!(lock("two").await, Value::Nil);
    let second = send(&mut client, "FENCE a IFEQ two").await.unwrap();
    let (Value::Int(first), Value::Int(second)) = (first, second) else {
        panic!("a fence is a number");
    };
    assert!(first < second);
}

#[tokio::test]
async fn lock_in_another_form_is_held_by_others() {
    let nodes = Nodes::one().await;
    let mut client = nodes.connect(1).await;
    for hold in ["SET a token", "HSET a one 1", "ZADD a 1 one", "SADD a one"] {
        let is_text = hold.starts_with("SET");
        send(&mut client, hold).await.unwrap();
        let set = send(&mut client, "SET a other NX PX 1000").await;
        assert_eq!(set, Ok(Value::Nil), "{hold}");
        if !is_text {
            let released = send(&mut client, "DELEX a IFEQ one").await;
            assert_eq!(released, Ok(Value::Int(0)), "{hold}");
        }
        if !hold.starts_with("HSET") {
            let script = Script::new(LOCK);
            let mut lock = script.key("a");
            let left = lock.arg("other").invoke_async(&mut client).await;
            assert_eq!(left, Ok(-1), "{hold}");
        }
        if !hold.starts_with("ZADD") {
            // This is how a semaphore checks for a free permit.
            let Ok(Value::Int(count)) = send(&mut client, "ZCARD a").await else {
                panic!("{hold}");
            };
            assert!(count > 1_000_000, "{hold}");
        }
        send(&mut client, "DEL a").await.unwrap();
    }
}

/// Acquires one of `ARGV[2]` permits for the client `ARGV[1]`, as DistributedLock for .NET does.
const ACQUIRE_PERMIT: &str = r"
    redis.replicate_commands()
    local time = redis.call('time')
    local now = tonumber(time[1]) * 1000.0 + tonumber(time[2]) / 1000.0
    redis.call('zremrangebyscore', KEYS[1], '-inf', now)
    if redis.call('zcard', KEYS[1]) < tonumber(ARGV[2]) then
        redis.call('zadd', KEYS[1], now + 60000, ARGV[1])
        if redis.call('pttl', KEYS[1]) < 180000 then redis.call('pexpire', KEYS[1], 180000) end
        return 1
    end
    return 0";

#[tokio::test]
async fn semaphore_has_as_many_holders_as_permits() {
    let nodes = Nodes::one().await;
    let mut client = nodes.connect(1).await;
    let acquire = Script::new(ACQUIRE_PERMIT);
    for (holder, expected) in [("one", 1), ("two", 1), ("three", 0)] {
        let mut call = acquire.key("s");
        let acquired = call.arg(holder).arg(2).invoke_async(&mut client).await;
        assert_eq!(acquired, Ok(expected), "{holder}");
    }
    send(&mut client, "ZREM s one").await.unwrap();
    let mut call = acquire.key("s");
    let acquired = call.arg("three").arg(2).invoke_async(&mut client).await;
    assert_eq!(acquired, Ok(1));
}

#[tokio::test]
async fn changes_of_a_collection_at_the_same_time_are_all_made() {
    let nodes = Nodes::three().await;
    let mut counting = Vec::new();
    for id in [1, 2, 3] {
        let mut client = nodes.connect(id).await;
        counting.push(tokio::spawn(async move {
            for _ in 0..25 {
                // On a loaded host, a request on a follower can keep hitting write conflicts with
                // the leader's requests until it times out.
                while let Err(error) = send(&mut client, "HINCRBY h n 1").await {
                    assert_eq!(error.code(), Some("TRYAGAIN"));
                }
            }
        }));
    }
    for done in counting {
        done.await.unwrap();
    }
    let mut client = nodes.connect(1).await;
    let total = send(&mut client, "HGET h n").await;
    assert_eq!(total, Ok(Value::BulkString(b"75".to_vec())));
}

#[tokio::test]
async fn fencing_counter_never_falls() {
    let nodes = Nodes::one().await;
    let mut client = nodes.connect(1).await;
    let mut newest = 0;
    for _ in 0..3 {
        for _ in 0..3 {
            let next = send(&mut client, "INCR redisson_lock_token:{a}").await;
            let Ok(Value::Int(next)) = next else {
                panic!("{next:?}");
            };
            assert!(next > newest);
            newest = next;
        }
        send(&mut client, "DEL redisson_lock_token:{a}")
            .await
            .unwrap();
    }
    // A request can generate only one fencing token.
    let twice = Script::new("redis.call('incr', KEYS[1]) return redis.call('incr', KEYS[1])");
    let twice = twice.key("redisson_lock_token:{a}");
    let twice: Result<i64, _> = twice.invoke_async(&mut client).await;
    assert!(twice.is_err());
}

#[tokio::test]
async fn large_collections_are_refused() {
    let nodes = Nodes::one().await;
    let mut client = nodes.connect(1).await;
    let add = format!("SADD s{}", " member".repeat(3_000));
    assert!(send(&mut client, &add).await.is_err());
    let script = "for n = 1, 2000 do redis.call('rpush', KEYS[1], n) end";
    let filled: Result<Value, _> = Script::new(script).key("l").invoke_async(&mut client).await;
    assert!(filled.is_err());
    assert_eq!(send(&mut client, "EXISTS s l").await, Ok(Value::Int(0)));
}

#[tokio::test]
async fn version_3_of_the_protocol_has_scores_and_sets() {
    let nodes = Nodes::one().await;
    let url = format!("redis://127.0.0.1:{}/?protocol=resp3", nodes.port(1));
    let mut client = connect(&url).await;
    let text = |text: &str| Value::BulkString(text.as_bytes().to_vec());
    send(&mut client, "ZADD z 1.5 a").await.unwrap();
    send(&mut client, "SADD s a").await.unwrap();
    let pair = Value::Array(vec![text("a"), Value::Double(1.5)]);
    for (request, expected) in [
        ("ZSCORE z a", Value::Double(1.5)),
        ("ZRANGE z 0 -1 WITHSCORES", Value::Array(vec![pair])),
        ("SMEMBERS s", Value::Set(vec![text("a")])),
    ] {
        assert_eq!(send(&mut client, request).await, Ok(expected), "{request}");
    }
}

#[tokio::test]
async fn keys_of_other_databases_are_other_locks() {
    let nodes = Nodes::one().await;
    let mut zero = nodes.connect(1).await;
    let mut five = connect(&format!("redis://127.0.0.1:{}/5", nodes.port(1))).await;
    for client in [&mut zero, &mut five] {
        assert_eq!(send(client, "SET a t NX").await, Ok(Value::Okay));
    }
    assert_eq!(send(&mut zero, "EXISTS db5:a").await, Ok(Value::Int(1)));
}

#[tokio::test]
async fn all_keys_are_listed_in_parts() {
    let nodes = Nodes::one().await;
    let mut client = nodes.connect(1).await;
    for nth in 0..25 {
        let set = format!("SET a{nth} t");
        send(&mut client, &set).await.unwrap();
    }
    send(&mut client, "SET b t").await.unwrap();
    let mut cursor = "0".to_owned();
    let mut found = Vec::new();
    loop {
        let mut scan = redis::cmd("SCAN");
        scan.arg(&[&cursor, "MATCH", "a*", "COUNT", "7"]);
        let (next, keys): (String, Vec<String>) = scan.query_async(&mut client).await.unwrap();
        found.extend(keys);
        if next == "0" {
            break;
        }
        cursor = next;
    }
    found.sort();
    found.dedup();
    assert_eq!(found.len(), 25, "{found:?}");
    assert!(send(&mut client, "SCAN 99").await.is_err());
}

/// Regression test: a single request with a 1 MB pattern blocked a node for minutes.
#[tokio::test]
async fn long_pattern_is_refused() {
    let nodes = Nodes::one().await;
    let mut client = nodes.connect(1).await;
    send(&mut client, "SET a t").await.unwrap();
    let mut scan = async |bytes: usize| -> redis::RedisResult<(String, Vec<String>)> {
        let pattern = format!("*[{}]", "a".repeat(bytes - 3));
        let mut scan = redis::cmd("SCAN");
        scan.arg(&["0", "MATCH", &pattern]);
        scan.query_async(&mut client).await
    };
    assert_eq!(scan(1024).await.unwrap().1, ["a"]);
    let error = scan(1025).await.unwrap_err();
    assert!(error.to_string().contains("at most 1024 bytes"), "{error}");
}
