//! Divides the time of a node's threads between its clients.
//!
//! The runtime runs ready tasks in turn, and each connection is a task. So a client with a hundred
//! busy connections would run a hundred times before each step of another client's request, and
//! before each step of the consensus.
//!
//! Here, all connections of a client share a time slice. When it is used up, they wait in a queue
//! of their own while other tasks run. That costs throughput, because fewer requests share a log
//! entry. So there are two cases:
//!
//! - While clients with different tokens use the node, slices are short, and each client gets at
//!   most half of the time. It really pauses, so that other threads get a CPU, too.
//! - A client that is alone waits only if its connections together have kept the consensus waiting
//!   for a long slice, and only until the other tasks have run once.
//!
//! Event streams use the same slice, but have their own queue. On a slow node, new events keep that
//! queue full. If requests were in it, too, each of their steps would wait for all streams.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::task::Poll;
use std::time::Duration;

use futures_util::{pending, poll};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep_until};

const SHARED_SLICE: Duration = Duration::from_millis(1);
const ALONE_SLICE: Duration = Duration::from_millis(10);
/// For how long a node counts as shared after it has switched from one token to another.
const SHARED_FOR: Duration = Duration::from_secs(1);

/// The time slices of a client.
#[derive(Debug, Default)]
pub(super) struct Slices {
    current: Mutex<Slice>,
    requests: Queue,
    streams: Queue,
}

/// Has a permit for each thread.
type Queue = OnceLock<Semaphore>;

#[derive(Clone, Copy, Debug)]
struct Slice {
    begun: Instant,
    used: Duration,
}

impl Slice {
    const fn beginning(begun: Instant) -> Self {
        let used = Duration::ZERO;
        Self { begun, used }
    }
}

impl Default for Slice {
    fn default() -> Self {
        Self::beginning(Instant::now())
    }
}

/// What the connections of a node have in common.
#[derive(Debug, Default)]
pub(super) struct Scheduler {
    /// For connections that have not shown an access token.
    anonymous: Slices,
    /// The client that ran last, and when it took over from another one.
    last: Mutex<(Option<Weak<Slices>>, Option<Instant>)>,
}

/// When a connection may run.
#[derive(Debug)]
pub(crate) struct Schedule {
    scheduler: Arc<Scheduler>,
    slices: Mutex<Option<Arc<Slices>>>,
    is_stream: AtomicBool,
}

impl Schedule {
    pub(super) fn new(scheduler: &Arc<Scheduler>) -> Arc<Self> {
        Arc::new(Self {
            scheduler: Arc::clone(scheduler),
            slices: Mutex::default(),
            is_stream: AtomicBool::new(false),
        })
    }

    /// From now on, the connection uses the slices of this client.
    pub(super) fn assign(&self, slices: &Arc<Slices>) {
        let mut own = self.slices.lock();
        if !own.as_ref().is_some_and(|own| Arc::ptr_eq(own, slices)) {
            self.scheduler.record(Some(slices));
            *own = Some(Arc::clone(slices));
        }
    }

    /// Records whether the connection now sends an event stream.
    pub(crate) fn set_stream(&self, is_stream: bool) {
        self.is_stream.store(is_stream, Ordering::Relaxed);
    }

    /// Runs the task of the connection, but only while its client has time left.
    pub(crate) async fn run<T>(&self, mut task: Pin<&mut impl Future<Output = T>>) -> T {
        let mut ran = None;
        loop {
            let own = self.slices.lock().clone();
            let slices = own.as_deref().unwrap_or(&self.scheduler.anonymous);
            let switched = self.scheduler.record(own.as_ref());
            let mut now = Instant::now();
            let is_shared = switched.is_some_and(|at| now < at + SHARED_FOR);
            let length = if is_shared { SHARED_SLICE } else { ALONE_SLICE };
            let queue = if self.is_stream.load(Ordering::Relaxed) {
                &slices.streams
            } else {
                &slices.requests
            };
            if !slices.has_time(queue, length) {
                slices.wait_for_time(queue, length).await;
                now = Instant::now();
            }
            let polled = poll!(&mut task);
            slices.charge(now, ran.replace(now).filter(|_| !is_shared));
            if let Poll::Ready(output) = polled {
                return output;
            }
            pending!();
        }
    }
}

impl Scheduler {
    /// Records that a client uses the node. Returns when the node last switched between two.
    fn record(&self, client: Option<&Arc<Slices>>) -> Option<Instant> {
        let (last, switched) = &mut *self.last.lock();
        if let Some(client) = client
            && last.as_ref().map(Weak::as_ptr) != Some(Arc::as_ptr(client))
        {
            *switched = last.replace(Arc::downgrade(client)).map(|_| Instant::now());
        }
        *switched
    }
}

impl Slices {
    /// Whether the slice is not used up, and no connection waits in the queue.
    fn has_time(&self, queue: &Queue, length: Duration) -> bool {
        let queue = queue.get();
        queue.is_none_or(|queue| queue.available_permits() > 0) && self.current.lock().used < length
    }

    /// Waits in the queue. The first connection in it begins the next slice.
    async fn wait_for_time(&self, queue: &Queue, length: Duration) {
        let threads = Handle::current().metrics().num_workers();
        let queue = queue.get_or_init(|| Semaphore::new(threads));
        let _first = queue.acquire().await;
        let Slice { begun, used } = *self.current.lock();
        if used < length {
            return;
        }
        let (end, now) = (begun + used.mul_f64(2.0 / threads as f64), Instant::now());
        if length == ALONE_SLICE {
            yield_now().await;
        } else if end > now {
            // `used` is very long if the whole process was paused.
            sleep_until(end.min(now + ALONE_SLICE)).await;
        }
        let mut slice = self.current.lock();
        // Another connection may have waited for the same slice.
        if slice.begun == begun {
            *slice = Slice::beginning(Instant::now());
        }
    }

    /// Counts the time since a connection has `started` to run. If it also ran `before` in this
    /// slice, all other tasks have had their turn in between, so a new slice has begun.
    fn charge(&self, started: Instant, before: Option<Instant>) {
        let used = started.elapsed();
        let mut slice = self.current.lock();
        if before.is_some_and(|before| before >= slice.begun) {
            *slice = Slice::beginning(started);
        }
        slice.used += used;
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::atomic::AtomicU64;

    use tokio::task::JoinSet;

    use super::*;

    /// How many steps of 1 ms the 100 event streams of a client make, while another task makes
    /// five. That task is a connection of the same client if `is_request` is `true`.
    async fn steps_meanwhile(scheduler: &Arc<Scheduler>, is_request: bool) -> u64 {
        let (slices, steps) = (Arc::default(), Arc::new(AtomicU64::new(0)));
        let mut connections = JoinSet::new();
        for _ in 0..100 {
            let (schedule, steps) = (Schedule::new(scheduler), Arc::clone(&steps));
            schedule.assign(&slices);
            schedule.set_stream(true);
            let work = async move {
                for _ in 0..3 {
                    std::thread::sleep(SHARED_SLICE);
                    steps.fetch_add(1, Ordering::Relaxed);
                    yield_now().await;
                }
            };
            connections.spawn(async move { schedule.run(pin!(work)).await });
        }
        let (schedule, counted) = (Schedule::new(scheduler), Arc::clone(&steps));
        schedule.assign(&slices);
        let work = async move {
            for _ in 0..5 {
                yield_now().await;
            }
            counted.load(Ordering::Relaxed)
        };
        let other = if is_request {
            tokio::spawn(async move { schedule.run(pin!(work)).await })
        } else {
            tokio::spawn(work)
        };
        let meanwhile = other.await.unwrap();
        connections.join_all().await;
        assert_eq!(steps.load(Ordering::Relaxed), 300);
        meanwhile
    }

    #[tokio::test]
    async fn client_with_many_busy_connections_lets_other_tasks_run() {
        let scheduler = Arc::default();
        let alone = steps_meanwhile(&scheduler, false).await;
        assert!(alone <= 70, "{alone}");
        // This is another client, so the node is shared now.
        let shared = steps_meanwhile(&scheduler, false).await;
        assert!(shared <= 20, "{shared}");
    }

    #[tokio::test]
    async fn request_does_not_wait_for_all_streams_of_its_client() {
        let steps = steps_meanwhile(&Arc::default(), true).await;
        assert!(steps <= 140, "{steps}");
    }
}
