//! Every waiting command completes after a bounded amount of other work, whatever healthy clients
//! do. Random mixes of clients compete for a small pool, in virtual time.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use lockring_core::{SLOTS, slot_of};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use super::cluster::{connect_in_memory, start};

const KB: usize = 1_000;
/// Like the real classes, but so small that a few clients exhaust them.
const CLASSES: [(usize, usize); 3] = [
    (256 << 10, 2 << 20),
    (2 << 20, 2 << 20),
    (usize::MAX, 2 << 20),
];
const CLIENTS: usize = 12;
/// The bandwidth of each client in each direction. It is low, so that little data has to be copied.
const BYTES_PER_SECOND: f64 = 2e6;
/// How long the clients keep starting requests.
const DURATION: Duration = Duration::from_secs(15);
/// How long a client may wait for a byte. In that time, every other client can have a turn.
const WAIT_MAX: Duration = Duration::from_secs(12);

/// The sizes of the stored values. Each size exists once on each node.
const SMALL: usize = 40 * KB;
const LARGE: usize = 400 * KB;

/// A client that repeats one request.
#[derive(Clone, Debug)]
struct Workload {
    name: &'static str,
    request: Vec<u8>,
    reply_bytes: usize,
    /// How many requests the client keeps in flight. With 1, it sends the whole request before it
    /// reads anything.
    depth: usize,
}

#[derive(Clone, Copy, Debug)]
enum Place {
    Local,
    Forwarded,
}

fn command(words: &[&[u8]]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        bytes.extend(format!("${}\r\n", word.len()).bytes());
        bytes.extend(*word);
        bytes.extend(b"\r\n");
    }
    bytes
}

fn bulk_bytes(length: usize) -> usize {
    format!("${length}\r\n\r\n").len() + length
}

/// The key of the value with this size. All clients connect to the node `a`.
fn key(place: Place, size: usize) -> Vec<u8> {
    key_with_prefix(place, &size.to_string())
}

fn key_with_prefix(place: Place, prefix: &str) -> Vec<u8> {
    let is_local = |key: &Vec<u8>| usize::from(slot_of(key)) < SLOTS / 2;
    let mut keys = (0..).map(|nth| format!("{prefix}/{nth}").into_bytes());
    let found = keys.find(|key| is_local(key) == matches!(place, Place::Local));
    found.unwrap()
}

fn set(place: Place, size: usize) -> Vec<u8> {
    command(&[b"SET", &key(place, size), &vec![0; size]])
}

fn workloads(place: Place) -> Vec<Workload> {
    const OK: usize = "+OK\r\n".len();
    const QUEUED: usize = "+QUEUED\r\n".len();
    let get = |size| command(&[b"GET", &key(place, size)]);
    let small = key(place, SMALL);
    let mget = command(&[&[&b"MGET"[..]][..], &[&small[..]; 20]].concat());
    let transaction = |body: Vec<u8>| [b"MULTI\r\n", &body[..], b"EXEC\r\n"].concat();
    let transaction_bytes = |reply: usize| OK + "*20\r\n".len() + 20 * (QUEUED + reply);
    let both = |size| [set(place, size), get(size)].concat();

    let workload = |name, request, reply_bytes, depth| Workload {
        name,
        request,
        reply_bytes,
        depth,
    };
    let writes = transaction(set(place, SMALL).repeat(20));
    let reads = transaction(get(SMALL).repeat(20));
    vec![
        workload("steady reader", get(LARGE), bulk_bytes(LARGE), 4),
        workload("steady writer", set(place, LARGE), OK, 4),
        workload("steady mixed", both(LARGE), OK + bulk_bytes(LARGE), 3),
        workload(
            "batch reader",
            mget,
            "*20\r\n".len() + 20 * bulk_bytes(SMALL),
            1,
        ),
        workload("burst", get(SMALL).repeat(30), 30 * bulk_bytes(SMALL), 1),
        workload("steady transactions", writes, transaction_bytes(OK), 2),
        workload(
            "reading transaction",
            reads,
            transaction_bytes(bulk_bytes(SMALL)),
            1,
        ),
        workload(
            "sends first",
            both(SMALL).repeat(40),
            40 * (OK + bulk_bytes(SMALL)),
            1,
        ),
    ]
}

async fn pace(bytes: usize) {
    sleep(Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND)).await;
}

async fn send(stream: &mut (impl AsyncWrite + Unpin), request: &[u8]) -> io::Result<()> {
    for chunk in request.chunks(32 * KB) {
        timeout(WAIT_MAX, stream.write_all(chunk)).await??;
        pace(chunk.len()).await;
    }
    Ok(())
}

async fn receive(stream: &mut (impl AsyncRead + Unpin), mut bytes: usize) -> io::Result<()> {
    let mut buffer = vec![0; 32 * KB];
    while bytes > 0 {
        let chunk = &mut buffer[..bytes.min(32 * KB)];
        timeout(WAIT_MAX, stream.read_exact(chunk)).await??;
        assert!(!chunk.contains(&b'-'), "an error reply");
        bytes -= chunk.len();
        pace(chunk.len()).await;
    }
    Ok(())
}

/// Repeats the request until `until`. Fails if the client is starved or disconnected.
async fn run(workload: &Workload, until: Instant) -> io::Result<()> {
    let (mut reader, mut writer) = tokio::io::split(connect_in_memory("a").unwrap());
    let window = Arc::new(Semaphore::new(workload.depth));
    let (sent, mut in_flight) = tokio::sync::mpsc::unbounded_channel();
    let sending = async move {
        while Instant::now() < until {
            let permit = Arc::clone(&window).acquire_owned().await.unwrap();
            send(&mut writer, &workload.request).await?;
            sent.send(permit).unwrap();
        }
        io::Result::Ok(())
    };
    let receiving = async {
        while let Some(_permit) = in_flight.recv().await {
            receive(&mut reader, workload.reply_bytes).await?;
        }
        Ok(())
    };
    tokio::try_join!(sending, receiving).map(drop)
}

async fn compete(seed: u64) {
    start(CLASSES).await;
    let mut stream = connect_in_memory("a").unwrap();
    for place in [Place::Local, Place::Forwarded] {
        let values = [set(place, SMALL), set(place, LARGE)].concat();
        send(&mut stream, &values).await.unwrap();
        receive(&mut stream, 2 * "+OK\r\n".len()).await.unwrap();
    }

    let mut rng = StdRng::seed_from_u64(seed);
    let until = Instant::now() + DURATION;
    let clients = (0..CLIENTS).map(|_| {
        let place = *[Place::Local, Place::Forwarded].choose(&mut rng).unwrap();
        let workload = workloads(place).choose(&mut rng).unwrap().clone();
        let delay = Duration::from_millis(rng.random_range(0..1_000));
        async move {
            sleep(delay).await;
            let result = run(&workload, until).await;
            result.map_err(|error| format!("{} ({place:?}): {error}", workload.name))
        }
    });
    if let Err(error) = try_join_all(clients).await {
        panic!("seed {seed}: {error}");
    }
}

/// Regression test: the keys of the `MGET` kept the overdraft in use until the last value was sent.
async fn write_during_a_long_mget(place: Place, values: usize) {
    start(CLASSES).await;
    let once = async |request, reply_bytes| {
        let mut stream = connect_in_memory("a").unwrap();
        send(&mut stream, request).await?;
        receive(&mut stream, reply_bytes).await
    };
    let key = key_with_prefix(place, &"k".repeat(3_000 * KB / values));
    let size = 45_000 * KB / values;
    let store = command(&[b"SET", &key, &vec![0; size]]);
    once(&store, "+OK\r\n".len()).await.unwrap();

    // Both requests are larger than any class of the pool. The reply takes more than 20 s.
    let mget = command(&[&[&b"MGET"[..]][..], &vec![&key[..]; values]].concat());
    let large_write = set(Place::Local, 3_000 * KB);
    let reply_bytes = format!("*{values}\r\n").len() + values * bulk_bytes(size);
    let reader = once(&mget, reply_bytes);
    let writer = async {
        sleep(Duration::from_secs(3)).await;
        once(&large_write, "+OK\r\n".len()).await
    };
    let (read, written) = tokio::join!(reader, writer);
    written.unwrap();
    read.unwrap();
}

#[tokio::test(start_paused = true)]
async fn long_local_mget_does_not_keep_the_overdraft() {
    write_during_a_long_mget(Place::Local, 300).await;
}

#[tokio::test(start_paused = true)]
async fn long_forwarded_mget_does_not_keep_the_overdraft() {
    write_during_a_long_mget(Place::Forwarded, 300).await;
}

/// Regression test: each write made room for more small values, so the output never drained.
#[tokio::test(start_paused = true)]
async fn mget_of_small_values_does_not_keep_the_overdraft() {
    write_during_a_long_mget(Place::Local, 30_000).await;
}

/// Regression test: the node took the pauses of a slow reader for a pipeline that is sent before
/// any reply is read, and let it keep the overdraft.
#[tokio::test(start_paused = true)]
async fn slow_reader_of_a_long_pipeline_does_not_keep_the_overdraft() {
    start(CLASSES).await;
    let key = key_with_prefix(Place::Local, &"k".repeat(10 * KB));
    let mut other = connect_in_memory("a").unwrap();
    let store = command(&[b"SET", &key, &vec![0; LARGE]]);
    send(&mut other, &store).await.unwrap();
    receive(&mut other, "+OK\r\n".len()).await.unwrap();

    let (mut replies, mut requests) = tokio::io::split(connect_in_memory("a").unwrap());
    let pipeline = command(&[b"GET", &key]).repeat(500);
    let reader = async {
        for _ in 0..100 {
            sleep(Duration::from_millis(400)).await;
            receive(&mut replies, 100 * KB).await?;
        }
        Ok(())
    };
    let writer = async {
        sleep(Duration::from_secs(5)).await;
        send(&mut other, &set(Place::Local, 3_000 * KB)).await?;
        receive(&mut other, "+OK\r\n".len()).await
    };
    tokio::try_join!(requests.write_all(&pipeline), reader, writer).unwrap();
}

/// Regression test: a write of many values went to the back of the queue after each value.
#[tokio::test(start_paused = true)]
async fn steady_readers_do_not_starve_a_write_of_many_values() {
    // With room for many readers, the write is unlikely to get the overdraft by chance.
    let [small, _, large] = CLASSES;
    start([small, (2 << 20, 4 << 20), large]).await;
    let mut stream = connect_in_memory("a").unwrap();
    send(&mut stream, &set(Place::Local, LARGE)).await.unwrap();
    receive(&mut stream, "+OK\r\n".len()).await.unwrap();

    let (key, value) = (key(Place::Local, SMALL), vec![0; 10 * KB]);
    let pairs = [&key[..], &value[..]].repeat(150);
    let mset = command(&[&[&b"MSET"[..]][..], &pairs].concat());
    let sets = command(&[b"SET", &key, &value]).repeat(150);
    let transaction = [b"MULTI\r\n", &sets[..], b"EXEC\r\n"].concat();
    let replies = ["+OK\r\n", "*150\r\n", &"+QUEUED\r\n+OK\r\n".repeat(150)].concat();

    let until = Instant::now() + Duration::from_secs(4);
    let reader = &workloads(Place::Local)[0];
    let readers = try_join_all((0..60).map(|_| run(reader, until)));
    let writer = async {
        sleep(Duration::from_secs(1)).await;
        for (request, reply) in [(mset, "+OK\r\n"), (transaction, &replies)] {
            send(&mut stream, &request).await?;
            receive(&mut stream, reply.len()).await?;
        }
        assert!(Instant::now() < until, "the readers had to stop first");
        Ok(())
    };
    tokio::try_join!(readers, writer).unwrap();
}

/// Regression test: every turn ended within a transaction, so the overdraft was never passed on.
#[tokio::test(start_paused = true)]
async fn pipeline_of_transactions_does_not_keep_the_overdraft() {
    start(CLASSES).await;
    let key = key_with_prefix(Place::Local, &"k".repeat(100));
    let mut other = connect_in_memory("a").unwrap();
    let store = command(&[b"SET", &key, &vec![0; 2 * KB]]);
    send(&mut other, &store).await.unwrap();
    receive(&mut other, "+OK\r\n".len()).await.unwrap();

    let (mut replies, mut requests) = tokio::io::split(connect_in_memory("a").unwrap());
    let gets = command(&[b"GET", &key]).repeat(600);
    let pipeline = [b"MULTI\r\n", &gets[..], b"EXEC\r\n"].concat().repeat(80);
    let reader = async {
        requests.write_all(&pipeline).await?;
        receive(&mut replies, 40_000 * KB).await
    };
    let writer = async {
        sleep(Duration::from_secs(3)).await;
        send(&mut other, &set(Place::Local, 3_000 * KB)).await?;
        receive(&mut other, "+OK\r\n".len()).await
    };
    tokio::try_join!(reader, writer).unwrap();
}

/// `SEED` sets the first seed, and `SEEDS` the number of mixes.
#[test]
fn healthy_clients_are_neither_starved_nor_disconnected() {
    let number = |name, default| std::env::var(name).map_or(default, |it| it.parse().unwrap());
    let first = number("SEED", 0);
    for seed in first..first + number("SEEDS", 6) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        runtime.block_on(compete(seed));
    }
}
