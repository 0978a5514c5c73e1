//! Limits the CPU time and memory that a connection can use, regardless of its protocol.
//!
//! Budgets have three scopes. Each connection has a [`ConnectionBudget`], all connections of a
//! tenant (that is, with the same access token) share a [`TokenBudget`], and all connections of a
//! node share a [`NodeBudget`].
//!
//! Each connection runs inside [`ConnectionBudget::run`], which schedules it in [time
//! slices](crate::slice) and reports its [memory usage](super::memory) after each
//! [step](crate::step), that is, after each poll of its task. A protocol implementation must do
//! three things:
//!
//! - Run each request through [`ConnectionBudget::request`], which keeps the steps short.
//! - Hold a [`Charge`] for each buffer whose size the client controls, and set the [`Phase`].
//! - Pass work that cannot be split into steps to [`ConnectionBudget::compute`].

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::stream::{FuturesOrdered, StreamExt};
use futures_util::{pending, poll};
use parking_lot::Mutex;
use tokio::task::{spawn_blocking, yield_now};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::memory::{
    EvictionKey, LargeConnection, LargeConnections, Phase, SMALL_BYTES, TOKEN_BYTES_MAX,
};
use crate::slice::{Queue, Scheduler, Slices};
use crate::step::STEP;

/// The estimated memory overhead of an in-flight request.
const REQUEST_BYTES: usize = 4 << 10;
/// The threshold for admission control. Once a tenant's requests in progress use more memory than
/// this, its large connections cannot start new writes.
///
/// The rest of the tenant's memory limit is reserved for renewals and releases. A connection is
/// large if it holds more than [`SMALL_BYTES`].
pub(super) const WORK_BYTES_MAX: usize = TOKEN_BYTES_MAX[Phase::Working as usize] / 4 * 3;

/// The budget that all connections of one tenant share on a node.
#[derive(Debug, Default)]
pub(crate) struct TokenBudget {
    slices: Slices,
    /// The bytes in flight on the tenant's large connections, for each [`Phase`].
    pub(crate) bytes: [AtomicUsize; 3],
    /// The number of the tenant's connections that were evicted because of a memory limit.
    pub(crate) evicted: AtomicU64,
    /// One mutex for each [`Lane`], which is held during a computation.
    lanes: [Arc<tokio::sync::Mutex<()>>; 4],
    /// The number of requests that were rejected because of a limit or a quota.
    pub(crate) refused: AtomicU64,
}

/// A queue for computations that run on blocking threads.
///
/// A tenant runs one computation at a time in each lane. Because the lanes are independent, a
/// tenant's renewals do not wait for its scripts or reads.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Lane {
    /// Renewals and releases.
    HighPriority,
    /// Parsing large HTTP request bodies.
    Bodies,
    /// Long-running Redis scripts.
    Scripts,
    /// Expensive reads, large responses, and long-running Redis requests other than scripts.
    Reads,
}

/// The budget that all connections of a node share.
#[derive(Debug, Default)]
pub(crate) struct NodeBudget {
    scheduler: Scheduler,
    large_connections: Mutex<LargeConnections>,
    /// The budget shared by all connections that have not authenticated yet.
    anonymous: Arc<TokenBudget>,
}

/// The CPU time and memory accounting of one connection.
#[derive(Debug)]
pub(crate) struct ConnectionBudget {
    node: Arc<NodeBudget>,
    token_budget: Mutex<Arc<TokenBudget>>,
    /// Whether the connection sends a stream of events or messages.
    pub(crate) is_stream: AtomicBool,
    pub(crate) phase: Mutex<Phase>,
    step_started: Mutex<Instant>,
    /// The sum of the connection's charges, in bytes.
    held: AtomicUsize,
    /// The connection's key in [`LargeConnections`], if it was large after its last step.
    eviction_key: Mutex<Option<EvictionKey>>,
    /// Cancelled when the connection is evicted and must be closed.
    pub(crate) closing: CancellationToken,
}

/// A guard that counts an amount of memory toward a connection's budget until it is dropped.
#[derive(Debug)]
pub(crate) struct Charge {
    budget: Arc<ConnectionBudget>,
    bytes: usize,
}

impl ConnectionBudget {
    pub(crate) fn new(node: &Arc<NodeBudget>) -> Arc<Self> {
        Arc::new(Self {
            node: Arc::clone(node),
            token_budget: Mutex::new(Arc::clone(&node.anonymous)),
            is_stream: AtomicBool::new(false),
            phase: Mutex::new(Phase::Receiving),
            step_started: Mutex::new(Instant::now()),
            held: AtomicUsize::new(0),
            eviction_key: Mutex::new(None),
            closing: CancellationToken::new(),
        })
    }

    /// Creates a budget for a background task that works on behalf of this connection's tenant.
    pub(crate) fn for_task(&self) -> Arc<Self> {
        let budget = Self::new(&self.node);
        budget.assign(&self.token_budget());
        budget
    }

    /// Assigns the connection to a tenant's budget, and returns whether the budget changed.
    ///
    /// The connection's current step (the poll of its task that is in progress) is still charged to
    /// the previous budget. If the budget has changed, this method moves the step's start time back
    /// by [`STEP`], so that the step appears to have used up its time. The connection then yields
    /// at its next opportunity, and its next step runs under the new budget.
    pub(super) fn assign(&self, token_budget: &Arc<TokenBudget>) -> bool {
        let before = std::mem::replace(&mut *self.token_budget.lock(), Arc::clone(token_budget));
        let is_new = !Arc::ptr_eq(&before, token_budget);
        if is_new {
            *self.step_started.lock() -= STEP;
        }
        is_new
    }

    /// Runs the connection's task within its tenant's time slices, and reports the connection's
    /// memory usage after each poll.
    pub(crate) async fn run<T>(&self, mut task: Pin<&mut impl Future<Output = T>>) -> T {
        let mut last_started = None;
        let mut queue = Queue::Short;
        loop {
            let token_budget = self.token_budget();
            let scheduler = &self.node.scheduler;
            let slices = &token_budget.slices;
            let is_authenticated = !Arc::ptr_eq(&token_budget, &self.node.anonymous);
            let is_shared = scheduler.record(is_authenticated.then_some(slices));
            if self.is_stream.load(Relaxed) {
                queue = Queue::Streams;
            }

            let now = slices.wait(is_shared, queue).await;
            *self.step_started.lock() = now;
            let polled = poll!(&mut task);

            let previous = if is_shared { None } else { last_started };
            queue = slices.charge_step(now, previous);
            last_started = Some(now);
            self.report_memory();
            if let Poll::Ready(output) = polled {
                return output;
            }
            // The task has registered its waker, so suspend until it is woken.
            pending!();
        }
    }

    /// Yields to other tasks if the current step has used up its time.
    pub(crate) fn poll_step(&self, cx: &mut Context<'_>) -> Poll<()> {
        if self.step_started.lock().elapsed() < STEP {
            return Poll::Ready(());
        }
        // Unlike a task that wakes itself, `yield_now` also lets the runtime poll for I/O.
        pin!(yield_now()).poll(cx)
    }

    /// The async version of [`Self::poll_step`].
    pub(crate) async fn step(&self) {
        poll_fn(|cx| self.poll_step(cx)).await;
    }

    /// Runs a request and charges its memory overhead. After each wake-up, yields before polling
    /// the request if the current step has used up its time.
    pub(crate) async fn request<T>(self: &Arc<Self>, request: impl Future<Output = T>) -> T {
        let mut request = pin!(request);
        let _charge = self.charge(REQUEST_BYTES);
        loop {
            if let Poll::Ready(output) = poll!(&mut request) {
                return output;
            }
            pending!();
            self.step().await;
        }
    }

    /// Runs requests concurrently. The requests are started in order, and their results are
    /// returned in the same order.
    pub(crate) async fn requests<F: Future>(
        self: &Arc<Self>,
        requests: impl IntoIterator<Item = F>,
    ) -> Vec<F::Output> {
        let requests = requests.into_iter();
        let mut running = FuturesOrdered::new();
        let mut done = Vec::with_capacity(requests.size_hint().0);
        for request in requests {
            self.step().await;
            running.push_back(self.request(request));
            while let Poll::Ready(Some(output)) = poll!(running.next()) {
                done.push(output);
            }
        }
        done.append(&mut running.collect().await);
        done
    }

    /// Runs `work` on a blocking thread, after the tenant's earlier computations in the same lane
    /// have finished.
    pub(crate) async fn compute<T: Send + 'static>(
        &self,
        lane: Lane,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let token_budget = self.token_budget();
        let guard = Arc::clone(&token_budget.lanes[lane as usize])
            .lock_owned()
            .await;
        spawn_blocking(move || {
            // The guard moves into the closure, so that the lane remains locked until the
            // computation finishes, even if the client disconnects.
            let _guard = guard;
            work()
        })
        .await
        .expect("the computation does not panic")
    }

    /// Charges `bytes` of memory to the connection until the returned guard is dropped.
    pub(crate) fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        self.held.fetch_add(bytes, Relaxed);
        let budget = Arc::clone(self);
        Charge { budget, bytes }
    }

    /// Whether the connection may start work other than a renewal or a release.
    pub(super) fn has_room(&self) -> bool {
        let held = self.held.load(Relaxed);
        let working = || self.token_budget().bytes[Phase::Working as usize].load(Relaxed);
        held <= SMALL_BYTES || held + working() <= WORK_BYTES_MAX
    }

    /// Reports the connection's memory usage to the node, which may evict connections as a result.
    fn report_memory(&self) {
        let bytes = self.held.load(Relaxed);
        let mut key = self.eviction_key.lock();
        if bytes <= SMALL_BYTES && key.is_none() {
            return;
        }

        let mut large_connections = self.node.large_connections.lock();
        if let Some(old) = key.take() {
            large_connections.remove(old);
        }
        if bytes > SMALL_BYTES && !self.closing.is_cancelled() {
            *key = Some(large_connections.add(LargeConnection {
                token_budget: self.token_budget(),
                bytes,
                phase: *self.phase.lock(),
                closing: self.closing.clone(),
            }));
        }
    }

    fn token_budget(&self) -> Arc<TokenBudget> {
        Arc::clone(&self.token_budget.lock())
    }
}

impl Drop for ConnectionBudget {
    fn drop(&mut self) {
        self.report_memory();
    }
}

impl Charge {
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Attaches the charge to `data`, so that it lasts until the data is dropped. A response is
    /// therefore charged until it has been sent.
    pub(crate) fn until_dropped(self, data: Bytes) -> Bytes {
        struct Charged {
            data: Bytes,
            _charge: Charge,
        }
        impl AsRef<[u8]> for Charged {
            fn as_ref(&self) -> &[u8] {
                &self.data
            }
        }
        Bytes::from_owner(Charged {
            data,
            _charge: self,
        })
    }

    /// Changes the charged amount to `bytes`.
    pub(crate) fn set(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        // If the amount decreases, the wrapping addition subtracts the difference.
        self.budget
            .held
            .fetch_add(bytes.wrapping_sub(before), Relaxed);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}
