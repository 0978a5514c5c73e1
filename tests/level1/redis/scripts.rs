//! Lua scripts like those of Redis lock clients.

use std::time::Duration;

use jepsen_lite::{short_or_thorough, wait_for};
use redis::{Script, Value};
use tokio::time::sleep;

use crate::support::cluster_options;
use crate::support::redis::{Nodes, TIMEOUT, send};

const RELEASE: &str = r"
    if redis.call('GET', KEYS[1]) == ARGV[1] then
        return redis.call('DEL', KEYS[1])
    end
    return 0";

/// Adds to a lock's remaining time to live, or replaces it.
const EXTEND: &str = r"
    local token = redis.call('get', KEYS[1])
    if not token or token ~= ARGV[1] then return 0 end
    local expiry = tonumber(ARGV[2])
    if ARGV[3] == 'add' then
        expiry = expiry + redis.call('pttl', KEYS[1])
    end
    redis.call('pexpire', KEYS[1], expiry)
    return 1";

/// Acquires all keys or none.
const ACQUIRE: &str = r"
    for _, key in ipairs(KEYS) do
        if redis.call('exists', key) == 1 then return 0 end
    end
    for _, key in ipairs(KEYS) do
        redis.call('set', key, ARGV[1], 'PX', ARGV[2])
    end
    return #KEYS";

/// Like [`ACQUIRE`], but a holder can reacquire its keys with a different lock value. The first
/// `ARGV[2]` bytes of a lock value identify the holder.
const OBTAIN: &str = r"
    local pairs = {}
    for _, key in ipairs(KEYS) do
        table.insert(pairs, key)
        table.insert(pairs, ARGV[1])
    end
    if redis.call('msetnx', unpack(pairs)) ~= 1 then
        for _, key in ipairs(KEYS) do
            local held = redis.call('getrange', key, 0, tonumber(ARGV[2]) - 1)
            if held ~= string.sub(ARGV[1], 1, tonumber(ARGV[2])) then return false end
        end
        redis.call('mset', unpack(pairs))
    end
    for _, key in ipairs(KEYS) do redis.call('pexpire', key, ARGV[3]) end
    return redis.status_reply('OK')";

/// The common prefix of the next three scripts, which makes them do nothing if a key contains a
/// different lock value.
const CHECK: &str = r"
    local tokens = redis.call('mget', unpack(KEYS))
    for i in ipairs(KEYS) do
        if tokens[i] ~= ARGV[1] then return false end
    end";
const RELEASE_ALL: &str = r"
    for _, key in ipairs(KEYS) do redis.call('del', key) end
    return redis.status_reply('OK')";
const EXTEND_ALL: &str = r"
    for _, key in ipairs(KEYS) do redis.call('pexpire', key, ARGV[2]) end
    return redis.status_reply('OK')";
const SHORTEST_TTL: &str = r"
    local shortest = math.huge
    for _, key in ipairs(KEYS) do shortest = math.min(shortest, redis.call('pttl', key)) end
    return shortest";

#[tokio::test]
async fn scripts_of_lock_clients_return_the_same_as_in_redis() {
    let nodes = Nodes::three().await;
    let mut client = nodes.connect(3).await;
    let mut run = async |text: &str, keys: &[&str], arguments: &[&str]| -> Value {
        let script = Script::new(text);
        let mut call = script.prepare_invoke();
        keys.iter().for_each(|key| {
            call.key(*key);
        });
        arguments.iter().for_each(|argument| {
            call.arg(*argument);
        });
        call.invoke_async(&mut client).await.unwrap()
    };
    let int = Value::Int;
    assert_eq!(run(ACQUIRE, &["a", "b"], &["t", "60000"]).await, int(2));
    assert_eq!(run(ACQUIRE, &["b", "c"], &["u", "60000"]).await, int(0));
    assert_eq!(run(EXTEND, &["a"], &["u", "1000", "add"]).await, int(0));
    assert_eq!(run(EXTEND, &["a"], &["t", "60000", "add"]).await, int(1));
    let left = run("return redis.call('ttl', KEYS[1])", &["a"], &[]).await;
    assert!(matches!(left, Value::Int(90..=120)), "{left:?}");
    assert_eq!(run(RELEASE, &["a"], &["u"]).await, int(0));
    assert_eq!(run(RELEASE, &["a"], &["t"]).await, int(1));
    assert_eq!(run(RELEASE, &["a"], &["t"]).await, int(0));

    let holder = ["token1-data", "6", "60000"];
    assert_eq!(run(OBTAIN, &["x", "y"], &holder).await, Value::Okay);
    let other = ["token2-data", "6", "60000"];
    assert_eq!(run(OBTAIN, &["y"], &other).await, Value::Nil);
    let same = ["token1-changed", "6", "60000"];
    assert_eq!(run(OBTAIN, &["x", "y"], &same).await, Value::Okay);
    let value = run("return redis.call('get', KEYS[1])", &["x"], &[]).await;
    assert_eq!(value, Value::BulkString(b"token1-changed".to_vec()));

    let checked = |rest: &str| format!("{CHECK}{rest}");
    let release = checked(RELEASE_ALL);
    let extend = checked(EXTEND_ALL);
    let ttl = checked(SHORTEST_TTL);
    let holder = ["token1-changed", "90000"];
    assert_eq!(run(&extend, &["x"], &holder).await, Value::Okay);
    // Only `x` was extended, so `y` has the shortest time left.
    let left = run(&ttl, &["x", "y"], &holder).await;
    assert!(matches!(left, Value::Int(1..=60_000)), "{left:?}");
    assert_eq!(run(&release, &["x", "free"], &holder).await, Value::Nil);
    assert_eq!(run(&release, &["x", "y"], &holder).await, Value::Okay);
    assert_eq!(run(&ttl, &["x", "y"], &holder).await, Value::Nil);
}

#[tokio::test]
async fn script_can_read_the_fence_of_a_lock_that_it_extends() {
    let nodes = Nodes::one().await;
    let mut client = nodes.connect(1).await;
    assert_eq!(send(&mut client, "SET a t PX 60000").await, Ok(Value::Okay));
    let fence = send(&mut client, "FENCE a").await.unwrap();
    let extend = r"
        if redis.call('get', KEYS[1]) ~= ARGV[1] then return 0 end
        redis.call('pexpire', KEYS[1], 90000)
        return redis.call('fence', KEYS[1])";
    let script = Script::new(extend);
    let mut extend = script.key("a");
    let extended: Value = extend.arg("t").invoke_async(&mut client).await.unwrap();
    assert_eq!(extended, fence);
    assert_eq!(send(&mut client, "FENCE a").await, Ok(fence));
    // A different lock value means a new holder. That holder's fencing token is assigned after the
    // script has completed, so the script cannot read it.
    let script = Script::new("redis.call('set', 'a', 'u') return redis.call('fence', 'a')");
    let replaced: Result<Value, _> = script.invoke_async(&mut client).await;
    let error = replaced.expect_err("the new fence does not exist yet");
    let error = error.to_string();
    assert!(
        error.contains("read its fencing token in a separate, later request"),
        "{error}"
    );
}

#[tokio::test]
async fn token_of_any_bytes_is_kept() {
    let nodes = Nodes::one().await;
    let mut client = nodes.connect(1).await;
    // lockring stores a lock value that is not valid UTF-8 as `hex:` followed by hex characters. It
    // must not confuse such a value with the literal string `hex:00`.
    for token in [&[0xff, 0, 13, 10, 200][..], b"hex:00", b""] {
        let mut set = redis::cmd("SET");
        set.arg("k").arg(token).arg("NX");
        assert_eq!(set.query_async(&mut client).await, Ok(Value::Okay));
        let got = send(&mut client, "GET k").await;
        assert_eq!(got, Ok(Value::BulkString(token.to_vec())));
        let release = Script::new(RELEASE);
        let mut release = release.key("k");
        let released = release.arg(token).invoke_async(&mut client);
        assert_eq!(released.await, Ok(1));
    }
}

#[tokio::test]
async fn scripts_are_limited_and_isolated_from_each_other() {
    let nodes = Nodes::one().await;
    let mut client = nodes.connect(1).await;
    let mut fails = async |text: &str, why: &str| {
        let result: Result<Value, _> = Script::new(text).invoke_async(&mut client).await;
        let error = result.expect_err(text).to_string();
        assert!(error.contains(why), "{text}: {error}");
    };

    fails("while true do end", "takes too long").await;
    // This script runs out of time or memory, whichever comes first.
    fails("local t = {} for i = 1, 1e9 do t[i] = i end", "").await;
    fails(
        "local t = 'x' while true do t = t .. t end",
        "not enough memory",
    )
    .await;

    // These functions and commands are not available to scripts.
    fails("return os.time()", "global variable").await;
    fails("return io.open('/etc/passwd')", "global variable").await;
    fails("return string.find('a', 'a')", "nil").await;
    fails("return loadstring('return 1')()", "global variable").await;
    fails("return redis.call('xadd', 'a', '*', 'b', 'c')", "xadd").await;

    // This is not valid Lua.
    fails("return 1 +", "compiling").await;

    // The lock's fencing token is assigned only when the script's changes are committed.
    let set = "redis.call('set', 'a', 't') return redis.call('fence', 'a')";
    fails(set, "read its fencing token in a separate, later request").await;

    // A script cannot leave data for later scripts.
    for variable in ["count", "redis.call", "KEYS", "redis"] {
        fails(&format!("{variable} = 1"), "cannot set").await;
    }
    fails("_G.count = 1", "global variable").await;
    fails("string.len = 1", "readonly").await;
    for table in ["redis", "string", "table", "math", "bit", "cjson"] {
        fails(&format!("table.insert({table}, 'x')"), "readonly").await;
    }

    // These functions are not available, because they would let a script catch the error that
    // aborts it, or run without a time limit.
    fails("pcall(function() end)", "global variable").await;
    fails("coroutine.wrap(function() end)()", "global variable").await;
    fails("return ('').rep('', 2147483647)", "nil").await;

    // Many references to one string use little memory until they are copied.
    let copies = "local t = 'x' for _ = 1, 7 do \
                  local list = {} for i = 1, 100 do list[i] = t end t = list end return t";
    fails(copies, "too large").await;
    let copies = "local x, t = 'x', {} for _ = 1, 16 do x = x .. x end \
                  for i = 1, 100 do t[i] = x end redis.call('del', unpack(t))";
    fails(copies, "too large").await;

    // A script can write to `ARGV`, but its next run does not see that.
    let write = "local old = ARGV.count ARGV.count = 1 return old";
    for _ in 0..2 {
        let old: Value = Script::new(write).invoke_async(&mut client).await.unwrap();
        assert_eq!(old, Value::Nil);
    }

    // The allowed functions still work.
    let list = "local t = {'a', 'c'} table.insert(t, 2, 'b') table.insert(t, 'd') \
                table.insert(t, 'e') return {table.remove(t), table.remove(t, 1), unpack(t)}";
    let list: Vec<String> = Script::new(list).invoke_async(&mut client).await.unwrap();
    assert_eq!(list, ["e", "a", "b", "c", "d"]);
    let other = Script::new("return string.len('abc')");
    assert_eq!(other.invoke_async(&mut client).await, Ok(3));
}

/// Regression test: scripts were limited by CPU time, so the same script could succeed on a fast
/// host and fail on a slow one.
#[tokio::test]
async fn script_is_limited_by_its_steps_and_its_bytes() {
    let nodes = Nodes::one().await;
    let mut client = nodes.connect(1).await;
    let mut run = async |text: &str, count: u32| {
        let text = format!("for i = 1, {count} do {text} end");
        let result: Result<Value, _> = Script::new(&text).invoke_async(&mut client).await;
        result.map_err(|error| error.to_string())
    };
    let read = "redis.call('get', string.format('%99s', ''):sub(1, 1))";
    let wide = "redis.call('hget', 'h', 'f')";
    let fill = "local t = 'x' for _ = 1, 16 do t = t .. t end redis.call('hset', 'h', 'f', t)";
    run(fill, 1).await.unwrap();
    for (text, fits, too_many, why) in [
        ("", 499_900, 500_000, "500000 steps"),
        (read, 10_000, 20_000, "500000 steps"),
        ("table.insert(ARGV, 1, i)", 5_000, 10_000, "500000 steps"),
        (wide, 60, 64, "4194304 bytes"),
    ] {
        assert_eq!(run(text, fits).await, Ok(Value::Nil), "{text}");
        let error = run(text, too_many).await.unwrap_err();
        assert!(error.contains(why), "{text}: {error}");
    }
}

/// These scripts do as much work as Redisson's fair lock does when all of its waiters have
/// disappeared.
#[tokio::test]
async fn release_can_clear_the_longest_queue_with_the_longest_name() {
    let nodes = Nodes::three().await;
    let mut client = nodes.connect(nodes.cluster.follower().await.unwrap()).await;
    let wait = r"
        for i = 1, 1024 do
            local waiter = '01234567-89ab-cdef-0123-456789abcdef:' .. i
            redis.call('rpush', KEYS[1], waiter)
            redis.call('zadd', KEYS[2], i, waiter)
        end";
    let clear = r"
        for _ = 1, 1024 do
            local waiter = redis.call('lindex', KEYS[1], 0)
            redis.call('zscore', KEYS[2], waiter)
            redis.call('zrem', KEYS[2], waiter)
            redis.call('lpop', KEYS[1])
        end";
    for (text, keys) in [(wait, 2), (clear, 0)] {
        let script = Script::new(text);
        let call = script.key(&["q".repeat(1024), "t".repeat(1024)]);
        assert_eq!(call.invoke_async(&mut client).await, Ok(Value::Nil));
        assert_eq!(send(&mut client, "DBSIZE").await, Ok(Value::Int(keys)));
    }
}

#[tokio::test]
async fn script_is_found_on_every_node() {
    let nodes = Nodes::three().await;
    let mut client = nodes.connect(1).await;
    let text = "#!lua flags=no-writes\nredis.replicate_commands() return 'found'";
    let load = redis::cmd("SCRIPT").arg("LOAD").arg(text).to_owned();
    let digest: String = load.query_async(&mut client).await.unwrap();
    for id in [2, 3] {
        let mut client = nodes.connect(id).await;
        let exists = format!("SCRIPT EXISTS {digest}");
        // Retry, because the node's lookup times out if the other nodes take more than 500 ms to
        // reply.
        let known = Ok(Value::Array(vec![Value::Int(1)]));
        let is_known = async || (send(&mut client, &exists).await == known).then_some(());
        wait_for("the script", TIMEOUT, is_known).await.unwrap();
        let found = send(&mut client, &format!("EVALSHA_RO {digest} 0")).await;
        assert_eq!(found, Ok(Value::BulkString(b"found".to_vec())));
    }
    let unknown = send(&mut client, &format!("EVALSHA {} 0", "0".repeat(40))).await;
    assert!(unknown.unwrap_err().to_string().contains("NoScript"));
}

#[tokio::test]
async fn scripts_of_others_cannot_be_deleted() {
    let nodes = Nodes::one().await;
    let mut client = nodes.connect(1).await;
    let release = Script::new(RELEASE);
    let load = send(&mut client, "SCRIPT FLUSH").await;
    assert_eq!(load, Ok(Value::Okay));
    let _: i64 = release
        .key("a")
        .arg("t")
        .invoke_async(&mut client)
        .await
        .unwrap();
    assert_eq!(send(&mut client, "SCRIPT FLUSH").await, Ok(Value::Okay));
    let call = format!("EVALSHA {} 1 a t", release.get_hash());
    assert_eq!(send(&mut client, &call).await, Ok(Value::Int(0)));
}

#[tokio::test]
async fn script_cannot_crash_a_node() {
    let nodes = Nodes::one().await;
    let mut client = nodes.connect(1).await;
    let mut fails = async |text: &str, why: &str| {
        let result: Result<Value, _> = Script::new(text).invoke_async(&mut client).await;
        let error = result.expect_err(text).to_string();
        assert!(error.contains(why), "{text}: {error}");
    };

    // Each numeric range contains at least 2^31 elements after its bounds are converted to
    // integers.
    for (range, why) in [
        ("0, 2147483647", "too many results"),
        ("-2147483648, 2147483647", "too many results"),
        ("0/0, 2147483647", "too many results"),
        ("4294967296, 2147483647", "too many results"),
        ("2147483648, 2147483647.5", "too many results"),
        ("'a', 'b'", "number expected"),
    ] {
        fails(&format!("return #{{unpack({{}}, {range})}}"), why).await;
    }
    fails("unpack()", "table expected").await;
    fails("unpack('text')", "table expected").await;

    fails(
        "local function f() return 1 + f() end f()",
        "stack overflow",
    )
    .await;
    fails(&format!("return {}1", "(".repeat(5000)), "recursion").await;
    fails(
        "table.concat({}, '', -2147483648, 2147483647)",
        "invalid value",
    )
    .await;
    fails("string.format('%2147483647d', 1)", "invalid format").await;

    // Luau shortens these ranges.
    let grow = "local x = 'x' for _ = 1, 14 do x = x .. x end";
    for (text, result) in [
        (
            format!("{grow} return x:byte(-2147483648, 2147483647)"),
            120,
        ),
        ("return #{unpack({}, -math.huge, math.huge)}".to_owned(), 0),
        ("return #{unpack({}, 1, 0)}".to_owned(), 0),
    ] {
        let returned = Script::new(&text).invoke_async(&mut client).await;
        assert_eq!(returned, Ok(result), "{text}");
    }
}

/// Regression test: the first script overflowed the stack of a worker thread, which aborted the
/// node. The second script blocked the node for minutes.
#[tokio::test]
async fn compiler_cannot_stop_a_node() {
    let mut options = cluster_options(1);
    options.environment = vec![("LOCKRING_WORKERS".into(), "2".into())];
    let nodes = Nodes::start(options).await;
    let mut client = nodes.connect(1).await;
    let sums = (0..9).fold("x".to_owned(), |x, _| format!("({x}{})", "+x".repeat(900)));
    // Each function calls the previous function eight times. The first line tells the compiler to
    // inline all calls.
    let mut calls = "--!optimize 2\nlocal function f0() end\n".to_owned();
    for nth in 1..=5 {
        let body = format!("f{}()", nth - 1).repeat(8);
        calls += &format!("local function f{nth}() {body} end\n");
    }
    calls += &"f5()".repeat(3_000);
    let sums = Script::new(&format!("local x = ... return {sums}"));
    let error = sums.load_async(&mut client).await.unwrap_err().to_string();
    assert!(error.contains("too complex"), "{error}");
    Script::new(&calls).load_async(&mut client).await.unwrap();
}

/// Regression test: the time limit was checked only at calls and loops, so these scripts ran for
/// seconds.
#[tokio::test]
async fn operators_on_long_texts_count_for_the_time_of_a_script() {
    let nodes = Nodes::one().await;
    let mut client = nodes.connect(1).await;
    // On a loaded host, seconds of CPU time can take minutes.
    client.set_response_timeout(std::time::Duration::from_secs(600));
    let endless = |text| format!("while true do {text} end");
    let cases = [
        (format!("math.max({}s)", "s,".repeat(200)), "too large"),
        (endless("x=s+s ".repeat(2_000)), "CPU time"),
        (endless("for i=s,0 do end ".repeat(900)), "CPU time"),
    ];
    for (text, why) in cases.into_iter().take(short_or_thorough(2, 3)) {
        let script = Script::new(&format!("local s, u, x = ARGV[1], ARGV[2] {text}"));
        let call = script.arg(["1", "2"].map(|last| "0".repeat(200_000) + last).to_vec());
        let result: Result<Value, _> = call.invoke_async(&mut client).await;
        let error = result.expect_err(&text[..20]).to_string();
        assert!(error.contains(why), "{}: {error}", &text[..20]);
    }
}

#[tokio::test]
async fn script_runs_again_if_a_key_has_changed() {
    let nodes = Nodes::three().await;
    let count = r"
        local n = tonumber(redis.call('get', KEYS[1]) or '0') + 1
        redis.call('set', KEYS[1], n)
        return n";
    let mut counting = Vec::new();
    for id in [1, 2, 3] {
        let mut client = nodes.connect(id).await;
        counting.push(tokio::spawn(async move {
            for _ in 0..25 {
                let script = Script::new(count);
                while let Err(error) = script.key("n").invoke_async::<i64>(&mut client).await {
                    assert_eq!(error.code(), Some("TRYAGAIN"));
                }
            }
        }));
    }
    for done in counting {
        done.await.unwrap();
    }
    let mut client = nodes.connect(1).await;
    let total = send(&mut client, "GET n").await.unwrap();
    assert_eq!(total, Value::BulkString(b"75".to_vec()));
}

#[tokio::test]
async fn script_that_fails_on_old_state_runs_again() {
    let nodes = Nodes::three().await;
    let leader = nodes.cluster.leader().await.unwrap();
    let mut client = nodes.connect(nodes.cluster.others(leader)[0]).await;
    let set = send(&mut client, "SET a t PX 600000").await;
    assert_eq!(set, Ok(Value::Okay));
    // A follower's state contains only the time of the last log entry, so on the follower, the lock
    // still appears to have its full TTL, and the script fails at first. The follower then fetches
    // the current time from the leader, and runs the script again.
    sleep(Duration::from_secs(1)).await;
    let script = Script::new("assert(redis.call('pttl', 'a') < 599100) return 1");
    assert_eq!(script.invoke_async(&mut client).await, Ok(1));
}

#[tokio::test]
async fn follower_does_not_extend_a_lock_by_old_time() {
    let nodes = Nodes::three().await;
    let leader = nodes.cluster.leader().await.unwrap();
    let mut client = nodes.connect(nodes.cluster.others(leader)[0]).await;
    for text in [
        "return redis.call('set', KEYS[1], 't', 'keepttl')",
        "return redis.call('pexpire', KEYS[1], redis.call('pttl', KEYS[1]))",
    ] {
        let set = send(&mut client, "SET a t PX 600000").await;
        assert_eq!(set, Ok(Value::Okay));
        // A follower's state contains only the time of the last log entry. Until the next entry
        // arrives, which takes 6 s with this TTL, the follower sees the full TTL.
        sleep(Duration::from_secs(1)).await;
        let script = Script::new(text);
        let _: Value = script.key("a").invoke_async(&mut client).await.unwrap();
        let Ok(Value::Int(left)) = send(&mut client, "PTTL a").await else {
            panic!("PTTL did not return a number");
        };
        assert!(left <= 599_000, "{text}: {left}");
    }
}
