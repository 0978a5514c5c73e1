//! What a connection may use of the threads and the memory of its node, whatever its protocol.
//!
//! All connections with one access token share an [`TokenBudget`]. Each connection runs in
//! [`ConnectionBudget::run`], which gives it [time](super::slice) and settles its [memory](super::memory)
//! after each step. A protocol has three duties:
//!
//! - It runs its requests through [`ConnectionBudget::request`], which keeps the steps short.
//! - It keeps a [`Charge`] for each buffer whose size the client decides, and sets the [`Phase`].
//! - It passes work that cannot be divided into steps to [`ConnectionBudget::compute`].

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

use super::memory::{Holding, HoldingId, Holdings, Phase, SMALL_BYTES, TOKEN_BYTES_MAX};
use super::slice::{Queue, Scheduler, Slices};
use crate::step::STEP;

/// About what a request takes while it is in progress, apart from its own bytes.
const REQUEST_BYTES: usize = 4 << 10;
/// Large requests begin no work beyond this. The rest is for renewals and releases.
pub(super) const WORK_BYTES_MAX: usize = TOKEN_BYTES_MAX[Phase::Working as usize] / 4 * 3;

/// What the connections of one access token share at a node.
#[derive(Debug, Default)]
pub(crate) struct TokenBudget {
    slices: Slices,
    /// Its bytes in flight, for each [`Phase`].
    pub(crate) bytes: [AtomicUsize; 3],
    /// Its connections that were closed to make room.
    pub(crate) closed: AtomicU64,
    /// Locked during a computation in this [`Lane`].
    lanes: [Arc<tokio::sync::Mutex<()>>; 4],
    /// Requests that were refused because of a limit or a quota.
    pub(crate) refused: AtomicU64,
}

/// A token has one computation of each kind at a time, so that its renewals wait for no other.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Lane {
    HighPriority,
    Bodies,
    Scripts,
    Reads,
}

/// What the connections of a node share.
#[derive(Debug, Default)]
pub(crate) struct NodeBudget {
    scheduler: Scheduler,
    holdings: Mutex<Holdings>,
    /// For connections that have not shown an access token.
    anonymous: Arc<TokenBudget>,
}

/// The budget of a connection.
#[derive(Debug)]
pub(crate) struct ConnectionBudget {
    node: Arc<NodeBudget>,
    account: Mutex<Arc<TokenBudget>>,
    /// Whether the connection sends a stream of events or messages.
    pub(crate) is_stream: AtomicBool,
    pub(crate) phase: Mutex<Phase>,
    step_begun: Mutex<Instant>,
    /// The sum of its charges.
    held: AtomicUsize,
    holding: Mutex<Option<HoldingId>>,
    /// Cancelled when the connection must be closed, to make room for others.
    pub(crate) closing: CancellationToken,
}

/// Counts memory for a connection, until it is dropped.
#[derive(Debug)]
pub(crate) struct Charge {
    budget: Arc<ConnectionBudget>,
    bytes: usize,
}

impl ConnectionBudget {
    pub(crate) fn new(node: &Arc<NodeBudget>) -> Arc<Self> {
        Arc::new(Self {
            node: Arc::clone(node),
            account: Mutex::new(Arc::clone(&node.anonymous)),
            is_stream: AtomicBool::new(false),
            phase: Mutex::new(Phase::Receiving),
            step_begun: Mutex::new(Instant::now()),
            held: AtomicUsize::new(0),
            holding: Mutex::new(None),
            closing: CancellationToken::new(),
        })
    }

    /// A budget for a task that works for all connections with the same account.
    pub(crate) fn for_task(&self) -> Arc<Self> {
        let budget = Self::new(&self.node);
        budget.assign(&self.account());
        budget
    }

    /// From now on, the connection uses this account. Returns whether it had another one. Its step
    /// then ends, so that it does not work on at the cost of that one.
    pub(super) fn assign(&self, account: &Arc<TokenBudget>) -> bool {
        let before = std::mem::replace(&mut *self.account.lock(), Arc::clone(account));
        let is_new = !Arc::ptr_eq(&before, account);
        is_new.then(|| *self.step_begun.lock() -= STEP).is_some()
    }

    /// Runs the task of the connection, but only while its account has time left.
    pub(crate) async fn run<T>(&self, mut task: Pin<&mut impl Future<Output = T>>) -> T {
        let mut ran = None;
        let mut queue = Queue::Short;
        loop {
            let account = self.account();
            let scheduler = &self.node.scheduler;
            let slices = &account.slices;
            let is_known = !Arc::ptr_eq(&account, &self.node.anonymous);
            let is_shared = scheduler.record(is_known.then_some(slices));
            if self.is_stream.load(Relaxed) {
                queue = Queue::Streams;
            }
            let now = slices.wait(is_shared, queue).await;
            *self.step_begun.lock() = now;
            let polled = poll!(&mut task);
            queue = slices.charge_step(now, ran.replace(now).filter(|_| !is_shared));
            self.settle();
            if let Poll::Ready(output) = polled {
                return output;
            }
            pending!();
        }
    }

    /// Lets other tasks run if the connection has used up its step.
    pub(crate) fn poll_step(&self, cx: &mut Context<'_>) -> Poll<()> {
        match self.step_begun.lock().elapsed() < STEP {
            true => Poll::Ready(()),
            // Other than a task that wakes itself, this also lets the runtime look at the sockets.
            false => pin!(yield_now()).poll(cx),
        }
    }

    /// As [`Self::poll_step`].
    pub(crate) async fn step(&self) {
        poll_fn(|cx| self.poll_step(cx)).await;
    }

    /// Runs a request. After each of its waits, it continues only in a step that has time left.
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

    /// Begins requests in their order, and lets them run at the same time.
    pub(crate) async fn requests<F: Future>(self: &Arc<Self>, requests: Vec<F>) -> Vec<F::Output> {
        let mut running = FuturesOrdered::new();
        let mut done = Vec::with_capacity(requests.len());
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

    /// Runs a computation on a separate thread, after those of the account in the same lane.
    pub(crate) async fn compute<T: Send + 'static>(
        &self,
        lane: Lane,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let account = self.account();
        let turn = Arc::clone(&account.lanes[lane as usize]).lock_owned().await;
        let computed = spawn_blocking(move || {
            // If the client disconnects, the computation continues, and still has its turn.
            let _turn = turn;
            work()
        });
        computed.await.expect("the computation does not panic")
    }

    /// Counts memory that the connection holds.
    pub(crate) fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        self.held.fetch_add(bytes, Relaxed);
        let budget = Arc::clone(self);
        Charge { budget, bytes }
    }

    /// Whether the connection may begin work that is neither a renewal nor a release.
    pub(super) fn has_room(&self) -> bool {
        let held = self.held.load(Relaxed);
        let working = || self.account().bytes[Phase::Working as usize].load(Relaxed);
        held <= SMALL_BYTES || held + working() <= WORK_BYTES_MAX
    }

    /// Tells the node what the connection holds now.
    fn settle(&self) {
        let (bytes, mut id) = (self.held.load(Relaxed), self.holding.lock());
        if bytes <= SMALL_BYTES && id.is_none() {
            return;
        }
        let mut holdings = self.node.holdings.lock();
        id.take().and_then(|id| holdings.remove(id));
        if bytes > SMALL_BYTES && !self.closing.is_cancelled() {
            *id = Some(holdings.add(Holding {
                account: self.account(),
                bytes,
                phase: *self.phase.lock(),
                closing: self.closing.clone(),
            }));
        }
    }

    fn account(&self) -> Arc<TokenBudget> {
        Arc::clone(&self.account.lock())
    }
}

impl Drop for ConnectionBudget {
    fn drop(&mut self) {
        self.settle();
    }
}

impl Charge {
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Keeps the charge as long as this data exists, which for a response is until it is sent.
    pub(crate) fn until_dropped(self, data: Bytes) -> Bytes {
        struct Charged(
            Bytes,
            #[expect(dead_code, reason = "it is only dropped")] Charge,
        );
        impl AsRef<[u8]> for Charged {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }
        Bytes::from_owner(Charged(data, self))
    }

    /// Changes the amount.
    pub(crate) fn set(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        // The sum wraps around if the amount falls.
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
