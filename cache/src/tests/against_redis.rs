//! Runs the same commands here and with Redis, and compares the replies.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lockring_resp::{Proto, Replies};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use redis_protocol::resp2::decode::decode;

use super::request;
use crate::command::{Slots, plan};
use crate::node::wall_millis;
use crate::reply::Reply;
use crate::store::Store;
use crate::values::Runner;

/// A Redis server for one test.
struct Redis {
    stream: UnixStream,
    input: Vec<u8>,
    process: Child,
    _dir: tempfile::TempDir,
}

impl Redis {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("redis.sock");
        let options = [
            "--port",
            "0",
            "--save",
            "",
            "--appendonly",
            "no",
            "--unixsocket",
        ];
        let process = Command::new("redis-server")
            .args(options)
            .arg(&socket)
            .stdout(Stdio::null())
            .spawn()
            .expect("redis-server is not installed: run tests/setup");
        let deadline = Instant::now() + Duration::from_secs(30);
        let stream = loop {
            match UnixStream::connect(&socket) {
                Ok(stream) => break stream,
                Err(error) => assert!(Instant::now() < deadline, "{error}"),
            }
            std::thread::sleep(Duration::from_millis(10));
        };
        Self {
            stream,
            input: Vec::new(),
            process,
            _dir: dir,
        }
    }

    fn ask(&mut self, words: &[Vec<u8>]) -> String {
        let words: Vec<_> = words.iter().map(Vec::as_slice).collect();
        self.stream.write_all(&request(&words)).unwrap();
        loop {
            if let Some((_, length)) = decode(&self.input).unwrap() {
                let reply: Vec<u8> = self.input.drain(..length).collect();
                return String::from_utf8_lossy(&reply).into_owned();
            }
            let mut bytes = [0; 4096];
            let read = self.stream.read(&mut bytes).unwrap();
            assert_ne!(read, 0, "Redis has closed the connection");
            self.input.extend_from_slice(&bytes[..read]);
        }
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

/// Runs a command here.
fn ask(store: &mut Store, words: &[Vec<u8>]) -> String {
    let words: Vec<_> = words
        .iter()
        .map(|word| Bytes::copy_from_slice(word))
        .collect();
    let reply = match plan(&words, 1) {
        Err(refusal) => Reply::Error(refusal),
        Ok(plan) => {
            let plan = plan.expect("it is a command on keys");
            let now = wall_millis();
            let mut runner = Runner { store, now };
            let replies = plan.parts.iter().map(|part| match &part.slots {
                Slots::One(slot) => runner.run(part, *slot),
                Slots::Whole(_) => unreachable!("not tested here"),
            });
            let replies: Vec<_> = replies.collect();
            plan.combine(replies.into_iter())
        }
    };
    let mut out = Vec::new();
    reply.write(&mut Replies::new(&mut out, Proto::Resp2));
    String::from_utf8_lossy(&out).into_owned()
}

fn key(rng: &mut StdRng) -> String {
    format!("k{}", rng.random_range(0..6))
}

fn word(rng: &mut StdRng) -> String {
    let words = [
        "",
        "a",
        "hello",
        "70000",
        "-3",
        "007",
        "9223372036854775807",
        "-9223372036854775808",
        "1.5",
        "nx",
        "XX",
        "get",
        "keepttl",
        "EX",
        "px",
        "exat",
        "pxat",
        "persist",
        "gt",
        "lt",
        "0",
        "100000",
        "-1",
        // The start of the year 2100, in seconds and in milliseconds.
        "4102444800",
        "4102444800000",
    ];
    words[rng.random_range(0..words.len())].to_owned()
}

fn random_words(rng: &mut StdRng) -> Vec<String> {
    let commands = [
        "get",
        "set",
        "set",
        "set",
        "setex",
        "psetex",
        "setnx",
        "getset",
        "getdel",
        "getex",
        "mget",
        "mset",
        "del",
        "unlink",
        "exists",
        "expire",
        "pexpire",
        "expireat",
        "pexpireat",
        "ttl",
        "persist",
        "incr",
        "decr",
        "incrby",
        "decrby",
        "append",
        "strlen",
        "type",
        "touch",
    ];
    let command = commands[rng.random_range(0..commands.len())];
    let mut words = vec![command.to_owned()];
    match command {
        "mget" | "del" | "unlink" | "exists" => {
            words.extend((0..rng.random_range(0..4)).map(|_| key(rng)));
            return words;
        }
        "mset" => {
            for _ in 0..rng.random_range(0..3) {
                words.extend([key(rng), word(rng)]);
            }
            words.extend(rng.random_bool(0.1).then(|| key(rng)));
            return words;
        }
        _ => words.push(key(rng)),
    }
    words.extend((0..rng.random_range(0..5)).map(|_| word(rng)));
    words
}

/// Whether two replies may differ, because some time has passed between the two requests.
fn differs_by_time(words: &[String], ours: &str, theirs: &str) -> bool {
    // With `GT` or `LT`, the reply is 0 or 1. It depends on whether the clock has advanced since
    // the last request.
    if words[0].ends_with("expire") && words.len() > 3 {
        return ours.len() == theirs.len();
    }
    let number = |reply: &str| reply.strip_prefix(':')?.trim().parse::<i64>().ok();
    let (Some(ours), Some(theirs)) = (number(ours), number(theirs)) else {
        return false;
    };
    words[0] == "ttl" && ours.abs_diff(theirs) <= 1
}

/// `MSET` is not atomic here: each value is set separately.
#[test]
fn replies_are_the_same_as_those_of_redis() {
    let (mut redis, mut store) = (Redis::start(), Store::new(1 << 26, 0));
    let seed = rand::rng().random();
    let mut rng = StdRng::seed_from_u64(seed);
    for step in 0..20_000 {
        let words = random_words(&mut rng);
        let bytes: Vec<Vec<u8>> = words.iter().map(|word| word.clone().into_bytes()).collect();
        let (theirs, ours) = (redis.ask(&bytes), ask(&mut store, &bytes));
        assert!(
            ours == theirs || differs_by_time(&words, &ours, &theirs),
            "seed {seed}, step {step}: {words:?}\n ours {ours:?}\n redis {theirs:?}"
        );
    }
}
