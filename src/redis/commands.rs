//! The commands on keys, as clients send them and scripts call them.

use std::collections::HashSet;

use lockring_core::limits;

use super::keys::{self, Reply, number, shown, wrong_words};
use super::transaction::{Transaction, too_many_keys};
use super::value::{Error, Value};
use super::work::COMMAND_STEPS;
use super::{collections, sorted};

const NOT_A_STORE: &str = "lockring is a lock service, not a store for data";

type Run = fn(&mut Transaction<'_>, &[&[u8]]) -> Reply;

/// A command.
struct Command {
    name: &'static str,
    /// The least and the most words of a request, including the name.
    words: (usize, usize),
    run: Run,
}

/// The most keys of a request.
const KEYS_MAX: usize = limits::KEYS_PER_REQUEST_MAX;
/// The most words of a request with several keys.
const KEY_WORDS_MAX: usize = 1 + KEYS_MAX;
/// The most words of a request with several keys and their values.
const PAIR_WORDS_MAX: usize = 1 + 2 * KEYS_MAX;
/// The most words of a request with several fields, members or items.
const ITEM_WORDS_MAX: usize = 256;

const COMMANDS: &[Command] = &[
    // The longest request is: SET key token NX GET IFEQ value PX ms KEEPTTL
    // Some of these options exclude each other. `set` then returns a syntax error.
    command("set", (3, 10), keys::set),
    command("get", (2, 2), keys::get),
    command("del", (2, KEY_WORDS_MAX), keys::del),
    command("pexpire", (3, 4), keys::pexpire),
    command("exists", (2, KEY_WORDS_MAX), keys::exists),
    command("pttl", (2, 2), keys::pttl),
    command("fence", (2, 4), keys::fence),
    command("delex", (2, 4), keys::delex),
    command("unlink", (2, KEY_WORDS_MAX), keys::del),
    command("publish", (3, 3), keys::publish),
    command("mget", (2, KEY_WORDS_MAX), keys::mget),
    command("getrange", (4, 4), keys::getrange),
    command("strlen", (2, 2), keys::strlen),
    command("type", (2, 2), keys::kind),
    command("ttl", (2, 2), keys::ttl),
    command("setnx", (3, 3), keys::setnx),
    command("setex", (4, 4), keys::setex),
    command("psetex", (4, 4), keys::psetex),
    command("mset", (3, PAIR_WORDS_MAX), keys::mset),
    command("msetnx", (3, PAIR_WORDS_MAX), keys::msetnx),
    command("getset", (3, 3), keys::getset),
    command("getdel", (2, 2), keys::getdel),
    command("getex", (2, 4), keys::getex),
    command("expire", (3, 4), keys::expire),
    command("expireat", (3, 4), keys::expireat),
    command("pexpireat", (3, 4), keys::pexpireat),
    command("persist", (2, 2), keys::persist),
    command("incr", (2, 2), keys::incr),
    command("incrby", (3, 3), keys::incrby),
    command("decr", (2, 2), keys::decr),
    command("decrby", (3, 3), keys::decrby),
    command("time", (1, 1), keys::time),
    command("hset", (4, ITEM_WORDS_MAX), collections::hset),
    command("hmset", (4, ITEM_WORDS_MAX), collections::hmset),
    command("hsetnx", (4, 4), collections::hsetnx),
    command("hincrby", (4, 4), collections::hincrby),
    command("hget", (3, 3), collections::hget),
    command("hmget", (3, ITEM_WORDS_MAX), collections::hmget),
    command("hgetall", (2, 2), collections::hgetall),
    command("hkeys", (2, 2), collections::hkeys),
    command("hvals", (2, 2), collections::hvals),
    command("hlen", (2, 2), collections::hlen),
    command("hexists", (3, 3), collections::hexists),
    command("hdel", (3, ITEM_WORDS_MAX), collections::hdel),
    command("lpush", (3, ITEM_WORDS_MAX), collections::lpush),
    command("rpush", (3, ITEM_WORDS_MAX), collections::rpush),
    command("lpop", (2, 2), collections::lpop),
    command("rpop", (2, 2), collections::rpop),
    command("lrange", (4, 4), collections::lrange),
    command("ltrim", (4, 4), collections::ltrim),
    command("lindex", (3, 3), collections::lindex),
    command("llen", (2, 2), collections::llen),
    command("lrem", (4, 4), collections::lrem),
    command("sadd", (3, ITEM_WORDS_MAX), collections::sadd),
    command("srem", (3, ITEM_WORDS_MAX), collections::srem),
    command("scard", (2, 2), collections::scard),
    command("sismember", (3, 3), collections::sismember),
    command("smembers", (2, 2), collections::smembers),
    command("zadd", (4, ITEM_WORDS_MAX), sorted::zadd),
    command("zincrby", (4, 4), sorted::zincrby),
    command("zrem", (3, ITEM_WORDS_MAX), sorted::zrem),
    command("zscore", (3, 3), sorted::zscore),
    command("zrank", (3, 3), sorted::zrank),
    command("zcard", (2, 2), sorted::zcard),
    command("zcount", (4, 4), sorted::zcount),
    command("zrange", (4, 10), sorted::zrange),
    command("zrevrange", (4, 5), sorted::zrevrange),
    command("zrangebyscore", (4, 8), sorted::zrangebyscore),
    command("zremrangebyscore", (4, 4), sorted::zremrangebyscore),
    command("zremrangebyrank", (4, 4), sorted::zremrangebyrank),
    // In a transaction, it has no effect: `EXEC` has already compared the watched keys.
    command("unwatch", (1, 1), |_, _| Ok(Value::OK)),
];

const fn command(name: &'static str, words: (usize, usize), run: Run) -> Command {
    Command { name, words, run }
}

/// The names of all commands on keys.
pub(super) fn names() -> impl Iterator<Item = &'static str> {
    COMMANDS.iter().map(|command| command.name)
}

fn find(name: &[u8]) -> Option<&'static Command> {
    let mut commands = COMMANDS.iter();
    commands.find(|command| command.name.as_bytes().eq_ignore_ascii_case(name))
}

/// A request to run a script.
pub(super) struct ScriptCall<'a> {
    /// The script, or its digest.
    pub(super) text: &'a [u8],
    pub(super) is_digest: bool,
    /// The keys that it names.
    pub(super) names: &'a [&'a [u8]],
}

/// Reads a request to run a script. `None` if it is a request for another command.
pub(super) fn script<'a>(words: &'a [&'a [u8]]) -> Option<Result<ScriptCall<'a>, Error>> {
    let is_digest = match words[0].to_ascii_lowercase().as_slice() {
        b"eval" | b"eval_ro" => false,
        b"evalsha" | b"evalsha_ro" => true,
        _ => return None,
    };
    let [_, text, count, words @ ..] = words else {
        return Some(Err(wrong_words("eval")));
    };
    let count = number(count)
        .ok()
        .and_then(|count| usize::try_from(count).ok());
    if count.is_some_and(|count| count > KEYS_MAX) {
        return Some(Err(too_many_keys()));
    }
    let parts = count.and_then(|count| words.split_at_checked(count));
    let call = parts.map(|(names, _)| ScriptCall {
        text,
        is_digest,
        names,
    });
    Some(call.ok_or_else(|| {
        "ERR the number of keys must be an integer from 0 to the number of arguments".into()
    }))
}

/// Returns how many requests, from the first one on, can run at the same time, because no two of
/// them name the same key. At least 1: a request that names no key runs alone.
///
/// A request that wakes other clients runs after all before it: they look at the keys then.
pub(super) fn independent(requests: &[Vec<&[u8]>]) -> usize {
    let mut seen: HashSet<&[u8]> = HashSet::new();
    for (nth, words) in requests.iter().enumerate() {
        match names_in(words) {
            Some(names) if names.iter().all(|name| !seen.contains(name)) => seen.extend(names),
            _ => return nth.max(1),
        }
    }
    requests.len()
}

/// The keys that a request names. `None` if it names none. There can be other words among the keys,
/// such as the values of `MSET`. At worst, two requests then run one after the other without need.
fn names_in<'a>(words: &'a [&'a [u8]]) -> Option<&'a [&'a [u8]]> {
    if let Some(script) = script(words) {
        // A script that names no keys can still use some.
        return Some(script.ok()?.names).filter(|names| !names.is_empty());
    }
    let command = find(words[0])?;
    if ["publish", "lpush", "rpush"].contains(&command.name) {
        return None;
    }
    Some(match (command.words, words) {
        // Only commands with several keys have these limits.
        ((_, KEY_WORDS_MAX | PAIR_WORDS_MAX), [_, names @ ..]) => names,
        (_, [_, name, ..]) => std::slice::from_ref(name),
        _ => return None,
    })
}

/// Runs a command. `words` starts with its name.
pub(super) fn run(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Result<Value, Error> {
    let bytes = words.iter().map(|word| word.len()).sum();
    keys.work.spend(COMMAND_STEPS + words.len(), bytes)?;
    let reply = check(words)?(keys, words)?;
    keys.work.spend(0, reply.size())?;
    Ok(reply)
}

/// Finds the function of a command, and checks the number of its words.
pub(super) fn check(words: &[&[u8]]) -> Result<Run, Error> {
    let name = words.first().copied().unwrap_or_default();
    let Some(command) = find(name) else {
        return Err(unknown(name));
    };
    match command.words {
        (_, most @ (KEY_WORDS_MAX | PAIR_WORDS_MAX)) if words.len() > most => Err(too_many_keys()),
        (least, most) if !(least..=most).contains(&words.len()) => Err(wrong_words(command.name)),
        _ => Ok(command.run),
    }
}

pub(super) fn unknown(name: &[u8]) -> Error {
    let name = shown(name);
    format!("ERR unknown command '{name}': {NOT_A_STORE}")
}

#[test]
fn request_that_wakes_others_runs_after_those_before_it() {
    let requests = |text: &'static str| -> Vec<Vec<&[u8]>> {
        let requests = text.split("; ");
        requests
            .map(|line| line.split(' ').map(str::as_bytes).collect())
            .collect()
    };
    assert_eq!(independent(&requests("DEL a; DEL b; DEL a")), 2);
    assert_eq!(independent(&requests("DEL a; PUBLISH b free")), 1);
    assert_eq!(independent(&requests("DEL a; LPUSH b 1")), 1);
}
