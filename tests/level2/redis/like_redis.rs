//! Sends the same requests to lockring and to a real Redis, and compares the replies.
//!
//! The requests avoid only the differences that the Redis guide lists: a key never changes its data
//! type, a transaction or a script never fails after a write, and no request counts subscribers.

use std::process::Stdio;

use jepsen_lite::{Cluster, isolated_command};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use redis::aio::MultiplexedConnection;
use redis::{Value, cmd};
use tempfile::TempDir;
use tokio::process::{Child, Command};

use crate::support::redis::{Nodes, TIMEOUT, connect};
use crate::support::{cluster_options, seed};

/// Request templates, in which `I` stands for an item, `N` for a number, and `K` for a string key.
/// Commas separate requests that are sent in sequence.
const REQUESTS: &str = "\
    HSET h I N; HSET h I N I N; HSETNX h I N; HINCRBY h I N; HGET h I; HMGET h I I; HGETALL h;
    HKEYS h; HVALS h; HLEN h; HEXISTS h I; HDEL h I I; LPUSH l I I; RPUSH l I; LPOP l; RPOP l;
    LPOP l N; RPOP l N; LRANGE l N N; LTRIM l N N; LINDEX l N; LLEN l; LREM l N I; SADD s I I;
    SREM s I; SCARD s; SISMEMBER s I; SMEMBERS s; ZADD z N I; ZADD z NX N I; ZADD z XX CH N I N I;
    ZADD z GT N I; ZADD z LT CH N I; ZADD z INCR N I; ZADD z XX INCR N I; ZADD z GT INCR N I;
    ZADD z NX XX N I; ZADD z GT LT N I; ZADD z INCR N I N I; ZINCRBY z N I; ZREM z I; ZSCORE z I;
    ZRANK z I; ZCARD z; ZCOUNT z N N; ZCOUNT z (N +inf; ZRANGE z N N; ZRANGE z N N REV WITHSCORES;
    ZRANGE z N (N BYSCORE LIMIT 1 2; ZREVRANGE z N N; ZRANGEBYSCORE z -inf N WITHSCORES;
    ZRANGEBYSCORE z N N LIMIT 0 -1; ZREMRANGEBYSCORE z N (N; ZREMRANGEBYRANK z N N; INCR K; DECR K;
    INCRBY K N; DECRBY K N; GETSET K N; GETEX K PERSIST; EXPIRE K 10000 NX; EXPIRE K 20000 XX;
    EXPIRE K 9000, EXPIRE K 15000 GT; EXPIRE K 30000, EXPIRE K 15000 LT; PERSIST K;
    GETEX K EX 10000; EXPIREAT K 1; PEXPIRE K 0; TYPE h; TYPE l; TYPE s; TYPE z; TYPE K; DEL h;
    DEL l; DEL s; DEL z; EXISTS h l s z K; GETRANGE K N N; STRLEN K; SET K I; SET K N NX;
    SET K I XX GET; SET K I EX 40000000; SET K I KEEPTTL; SETNX K I; SETEX K 0 I; GET K; GETDEL K;
    MSETNX K I n N; MSET K N n I; MGET K n; UNLINK K n; SELECT 0; SELECT 5; DBSIZE; KEYS [hlszn];
    KEYS h*; KEYS ?inary*; SCAN 0 COUNT 20 MATCH ?; SCAN 0 COUNT 20 TYPE hash; FLUSHDB;
    SELECT 0, FLUSHALL; MULTI, SET K I, GET K, EXEC; MULTI, SET K I, DISCARD;
    WATCH K, SET K other, SELECT 5, MULTI, DEL n, EXEC, SELECT 0, DEL K, SELECT 5, DEL K;
    SELECT 0, WATCH K, SELECT 5, SET K I, MULTI, GET K, EXEC;
    EVAL return(redis.call('get',KEYS[1])) 1 K; EVAL_RO return(redis.call('get',KEYS[1])) 1 K;
    EVAL_RO return(redis.call('del',KEYS[1])) 1 K; EVAL return(redis.call('zrange','z',0,-1)) 0";

/// Expressions that use the Lua libraries that are available to scripts.
const EXPRESSIONS: &str = r#"
    undefined
    redis.log(redis.LOG_WARNING, 'text')
    bit.band(-1, 255, 0x1f0), bit.bor(2^31, 1), bit.bxor(5, 3), bit.bnot(0), bit.tobit(2^32 + 5)
    bit.lshift(1, 33), bit.rshift(-1, 28), bit.arshift(-256, 4), bit.rol(2^31, 1), bit.ror(1, 1)
    bit.tohex(-1), bit.tohex(0xabc, -4), bit.bswap(0x12345678)
    struct.pack('Bc0I', 3, 'abc', '7'), struct.pack('>hi3xsd', -2, 70000, 'a', 1.5)
    struct.unpack('Bc0I', struct.pack('Bc0I', 3, 'abc', 7))
    struct.unpack('>Lc2s', struct.pack('>Lc2s', 2^40, 'abc', 'de'))
    struct.size('fIlB')
    struct.unpack('I', 'ab')
    cjson.encode({1, 2.5, 'a/"b"', true, {}, {a = {1}}, cjson.null}), cjson.encode('ä')
    cjson.decode('{"a": [1, "b", false]}').a, cjson.decode('[null]')[1] == cjson.null
    cjson.decode('{')
    cjson.encode(tostring)
    cmsgpack.pack({1, -200, 1.5, 0.1, 'a', true, {}, {a = 2^40}}, 'b')
    cmsgpack.unpack(cmsgpack.pack({1, {'\255'}}, 'b'))
    cmsgpack.unpack('\146')"#;

/// A node and a Redis server.
struct Both {
    connections: [MultiplexedConnection; 2],
    _running: (Nodes, Child, TempDir),
}

impl Both {
    async fn start() -> Self {
        let directory = TempDir::new().unwrap();
        let socket = directory.path().join("redis");
        let redis = Command::from(isolated_command("redis-server"))
            .args(["--port", "0", "--save", "", "--unixsocket"])
            .arg(&socket)
            .stdout(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .expect("run tests/setup");
        let mut options = cluster_options(1);
        options.sections = "redis_flush = true".to_owned();
        let cluster = Cluster::start(options).await.unwrap();
        let nodes = Nodes { cluster };
        let is_open = async || socket.exists().then_some(());
        let waited = jepsen_lite::wait_for("redis-server", TIMEOUT, is_open);
        waited.await.unwrap();
        let url = format!("redis+unix://{}", socket.display());
        Self {
            connections: [nodes.connect(1).await, connect(&url).await],
            _running: (nodes, redis, directory),
        }
    }

    /// Returns the replies of lockring and of Redis. All errors are treated as equal.
    async fn replies(&mut self, words: &[Vec<u8>]) -> Vec<Option<Value>> {
        let name = str::from_utf8(&words[0]).unwrap();
        let mut replies = Vec::new();
        for connection in &mut self.connections {
            let mut reply = cmd(name)
                .arg(&words[1..])
                .query_async(connection)
                .await
                .ok();
            let unordered = match (name, &mut reply) {
                ("KEYS" | "SMEMBERS", Some(all)) => Some(all),
                ("SCAN", Some(Value::Array(parts))) => parts.last_mut(),
                _ => None,
            };
            if let Some(Value::Array(all)) = unordered {
                all.sort_by_key(|item| format!("{item:?}"));
            }
            replies.push(reply);
        }
        replies
    }
}

#[tokio::test]
async fn random_requests_get_the_replies_of_redis() {
    let mut both = Both::start().await;
    let seed = seed();
    let mut rng = StdRng::seed_from_u64(seed);
    let mut sent = Vec::new();
    let keys: [&[u8]; 4] = [b"n", b"\xacinary\0", &[b'x'; 600], b""];
    let all: Vec<&str> = REQUESTS.split(';').collect();
    for _ in 0..2_000 {
        let key = keys.choose(&mut rng).unwrap();
        for request in all.choose(&mut rng).unwrap().split(", ") {
            let words = request.split_whitespace().map(|word| match word {
                "K" => key.to_vec(),
                "I" => Vec::from(*["a", "b", "c", "10"].choose(&mut rng).unwrap()),
                "N" => rng.random_range(-3..4).to_string().into(),
                "(N" => format!("({}", rng.random_range(-3..4)).into(),
                word => word.into(),
            });
            let words: Vec<_> = words.collect();
            let replies = both.replies(&words).await;
            sent.push(words.join(&b' ').escape_ascii().to_string());
            let last = &sent[sent.len().saturating_sub(8)..];
            assert_eq!(replies[0], replies[1], "seed {seed}: {last:#?}");
        }
    }
}

#[tokio::test]
async fn libraries_of_scripts_work_as_in_redis() {
    let mut both = Both::start().await;
    for expression in EXPRESSIONS.lines() {
        let words = ["EVAL", &format!("return {{{expression}}}"), "0"].map(Vec::from);
        let replies = both.replies(&words).await;
        assert_eq!(replies[0], replies[1], "{expression}");
    }
}
