//! Divides the time of a node's threads between its clients.
//!
//! The runtime runs ready tasks in turn, and each connection is a task. So a client with a hundred
//! busy connections would run a hundred times before each step of another client's request, and
//! before each step of the consensus.
//!
//! Here, all connections of a client share a time slice. When it is used up, they wait in a queue
//! of their own until the other tasks have run once. That costs throughput, because fewer requests
//! share a log entry. So slices are short only while clients with different tokens use the node.
//!
//! A thread never idles while a client has work for it. Pauses would shorten the waits of others
//! during an attack, but ordinary clients that send batches would pay for them all the time.
//!
//! A client has three queues for its slice, which take turns. Event streams and connections with
//! much work keep theirs full. If the others were in the same one, each step of a renewal would
//! wait for all of these.

use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::yield_now;
use tokio::time::Instant;

const SHARED_SLICE: Duration = Duration::from_millis(1);
const ALONE_SLICE: Duration = Duration::from_millis(10);
/// For how long a node counts as shared after it has switched from one token to another.
const SHARED_FOR: Duration = Duration::from_secs(1);

/// The time slices of a client.
#[derive(Debug, Default)]
pub(super) struct Slices {
    current: Mutex<Slice>,
    /// For each [`Queue`], a permit for each thread.
    queues: [OnceLock<Semaphore>; 3],
}

/// Where a connection waits for time.
#[derive(Clone, Copy, Debug)]
pub(super) enum Queue {
    Short,
    /// Its last step was long.
    Long,
    Streams,
}

#[derive(Clone, Copy, Debug)]
struct Slice {
    begun: Instant,
    used: Duration,
}

impl Default for Slice {
    fn default() -> Self {
        Self {
            begun: Instant::now(),
            used: Duration::ZERO,
        }
    }
}

/// The address of the client that ran last on a node, and when it took over from another one.
#[derive(Debug, Default)]
pub(super) struct Scheduler(Mutex<(Option<usize>, Option<Instant>)>);

impl Scheduler {
    /// Records that a client uses the node. Returns whether the node is shared.
    pub(super) fn record(&self, client: Option<&Slices>) -> bool {
        let (last, switched) = &mut *self.0.lock();
        if let Some(client) = client.map(|client| std::ptr::from_ref(client).addr())
            && last.replace(client).is_some_and(|last| last != client)
        {
            *switched = Some(Instant::now());
        }
        switched.is_some_and(|at| at.elapsed() < SHARED_FOR)
    }
}

impl Slices {
    /// Waits until a connection may run. Returns the time.
    pub(super) async fn wait(&self, is_shared: bool, queue: Queue) -> Instant {
        let length = if is_shared { SHARED_SLICE } else { ALONE_SLICE };
        let queue = &self.queues[queue as usize];
        let is_first = queue.get().is_none_or(|it| it.available_permits() > 0);
        if !is_first || self.current.lock().used >= length {
            self.wait_in(queue, length).await;
        }
        Instant::now()
    }

    /// Waits in the queue. The first connection in it begins the next slice.
    async fn wait_in(&self, queue: &OnceLock<Semaphore>, length: Duration) {
        let threads = Handle::current().metrics().num_workers();
        let queue = queue.get_or_init(|| Semaphore::new(threads));
        let _first = queue.acquire().await;
        let Slice { begun, used } = *self.current.lock();
        if used < length {
            return;
        }
        yield_now().await;
        let mut slice = self.current.lock();
        // Another connection may have waited for the same slice.
        if slice.begun == begun {
            *slice = Slice::default();
        }
    }

    /// Counts the time since a connection has `started` to run. If it also ran `before` in this
    /// slice, all other tasks have had their turn in between, so a new slice has begun. Returns
    /// its queue for the next step.
    pub(super) fn charge_step(&self, started: Instant, before: Option<Instant>) -> Queue {
        // A step takes longer only if the whole process was paused.
        let used = started.elapsed().min(ALONE_SLICE);
        let mut slice = self.current.lock();
        if before.is_some_and(|before| before >= slice.begun) {
            slice.begun = started;
            slice.used = Duration::ZERO;
        }
        slice.used += used;
        if used < SHARED_SLICE / 2 {
            Queue::Short
        } else {
            Queue::Long
        }
    }
}
