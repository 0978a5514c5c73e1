//! A steady load: clients that count, and notice when a value is lost or older than before.

use std::sync::Arc;
use std::time::{Duration, Instant};

use jepsen_lite::short_or_thorough;
use parking_lot::Mutex;
use redis::RedisError;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::support::cache::{CacheNode, connect};

const WORKERS: usize = 4;
/// The counters of each worker.
const KEYS: usize = 250;

/// What the clients have seen since the last report.
#[derive(Clone, Debug, Default)]
pub(crate) struct Seen {
    pub(crate) counted: u64,
    /// Counters that began again at 1, because their value was lost.
    pub(crate) lost: u64,
    pub(crate) failed: u64,
    pub(crate) slowest: Duration,
    /// Counters that went back, or forward by too much.
    pub(crate) wrong: Vec<String>,
}

/// The last acknowledged value of a counter, and the number of increments since then whose outcome
/// is unknown.
type Counter = (u64, u64);

impl Seen {
    /// Adds an increment, with its reply.
    fn add(&mut self, key: &str, counter: &mut Counter, reply: Option<u64>, took: Duration) {
        self.slowest = self.slowest.max(took);
        let (last, unknown) = *counter;
        let Some(value) = reply else {
            self.failed += 1;
            counter.1 += 1;
            return;
        };
        self.counted += 1;
        *counter = (value, 0);
        // A lost counter begins again, and may already have been increased without a reply.
        if last > 0 && value <= unknown + 1 && value <= last {
            self.lost += 1;
        } else if !(last + 1..=last + unknown + 1).contains(&value) {
            let what = format!("{key} is {value} after {last} and {unknown} unknown increments");
            self.wrong.push(what);
        }
    }
}

/// The running load. It ends on drop.
pub(crate) struct Load {
    addresses: Arc<Mutex<Vec<String>>>,
    seen: Arc<Mutex<Seen>>,
    workers: JoinSet<()>,
}

impl Load {
    /// Starts the load, and waits until every counter exists.
    pub(crate) async fn start(nodes: &[CacheNode]) -> Self {
        let mut load = Self {
            addresses: Arc::default(),
            seen: Arc::default(),
            workers: JoinSet::new(),
        };
        load.use_nodes(nodes);
        for worker in 0..WORKERS {
            let count = count(worker, load.addresses.clone(), load.seen.clone());
            load.workers.spawn(count);
        }
        load.next_round().await;
        load.report("begin");
        load
    }

    /// From now on, clients connect to these nodes.
    pub(crate) fn use_nodes(&self, nodes: &[CacheNode]) {
        *self.addresses.lock() = nodes.iter().map(|node| node.address.clone()).collect();
    }

    /// Waits until each counter was used.
    pub(crate) async fn next_round(&self) {
        let done = |seen: &Seen| seen.counted + seen.failed;
        let begun = done(&self.seen.lock());
        while done(&self.seen.lock()) < begun + (2 * WORKERS * KEYS) as u64 {
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// What was seen since the last report.
    pub(crate) fn report(&self, phase: &str) -> Seen {
        let seen = std::mem::take(&mut *self.seen.lock());
        println!("{phase}: {seen:?}");
        assert!(seen.wrong.is_empty(), "{phase}: {seen:?}");
        seen
    }
}

/// Increases counters through changing nodes.
async fn count(worker: usize, addresses: Arc<Mutex<Vec<String>>>, seen: Arc<Mutex<Seen>>) {
    let mut counters = [Counter::default(); KEYS];
    let mut connection = None;
    for step in 0..usize::MAX {
        let begun = Instant::now();
        let key = format!("count:{worker}:{}", step % KEYS);
        let answer = async {
            if connection.is_none() || step % 50 == 0 {
                let all = addresses.lock().clone();
                connection = Some(connect(&all[(worker + step / 50) % all.len()]).await?);
            }
            let open = connection.as_mut().expect("it was opened");
            redis::cmd("INCR").arg(&key).query_async::<u64>(open).await
        };
        let answer = answer.await;
        let is_broken = |error: &RedisError| error.is_io_error() || error.is_timeout();
        if answer.as_ref().is_err_and(is_broken) {
            connection = None;
        }
        let counter = &mut counters[step % KEYS];
        seen.lock().add(&key, counter, answer.ok(), begun.elapsed());
        sleep(Duration::from_millis(short_or_thorough(10, 1))).await;
    }
}
