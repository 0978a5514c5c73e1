//! Sends the same commands to a cache node and to Redis, and compares the bytes of the replies.

use std::io::{Read, Write};
use std::net::TcpStream;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use redis_protocol::resp2::decode::decode;

use crate::support::cache::Setup;
use crate::support::installed::Server;
use crate::support::seed;

fn ask(server: &mut TcpStream, words: &[String]) -> String {
    let request = redis::Cmd::new().arg(words).get_packed_command();
    server.write_all(&request).unwrap();
    let mut reply = Vec::new();
    while decode(&reply).unwrap().is_none() {
        let mut bytes = [0; 4096];
        let read = server.read(&mut bytes).unwrap();
        assert_ne!(read, 0, "the server has closed the connection");
        reply.extend_from_slice(&bytes[..read]);
    }
    String::from_utf8_lossy(&reply).into_owned()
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
#[tokio::test]
async fn replies_are_the_same_as_those_of_redis() {
    let server = Server::redis().await;
    let setup = Setup::new().await;
    let seed = seed();
    let nodes = setup.start(&["a"], &[]).await;
    let mut redis = TcpStream::connect(("127.0.0.1", server.port)).unwrap();
    let mut cache = TcpStream::connect(&nodes[0].address).unwrap();
    let mut rng = StdRng::seed_from_u64(seed);
    for step in 0..20_000 {
        let words = random_words(&mut rng);
        let theirs = ask(&mut redis, &words);
        let ours = ask(&mut cache, &words);
        assert!(
            ours == theirs || differs_by_time(&words, &ours, &theirs),
            "seed {seed}, step {step}: {words:?}\n ours {ours:?}\n redis {theirs:?}"
        );
    }
}
