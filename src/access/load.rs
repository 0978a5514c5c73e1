//! What a client can use of a node at the same time.
//!
//! All clients share the threads and the memory of a node, and the log of the cluster. Without
//! limits, one of them could take so much that the others wait for seconds, or that the node runs
//! out of memory. All processes with the same access token count as one client, and there can be
//! hundreds of them. So the limits are higher than what those need, and most requests that exceed
//! one wait instead of failing.

use std::ops::AddAssign;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::slice::Slices;
use super::{AccessError, Tenant};
use crate::service::Service;

/// The locks that the operations of a client with a token can name until they are committed. The
/// operations of other clients wait for these in the log.
pub(super) const WINDOW: u32 = 64;
/// The same for all clients together, if no tokens are configured.
pub(super) const WINDOW_WITHOUT_TOKENS: u32 = 256;
/// Operations that can wait for room in a window.
const WAITING_MAX: usize = 16 * 1024;
/// Large requests that are in progress, and also large responses that are being sent.
const LARGE_MAX: usize = 16;

/// What a client uses.
#[derive(Debug)]
pub(crate) struct Load {
    pub(super) slices: Arc<Slices>,
    /// For all operations but releases.
    pub(super) changes: Window,
    /// Releases have a window of their own, because other clients may wait for their locks.
    pub(super) releases: Window,
    large_requests: Arc<Semaphore>,
    large_responses: Arc<Semaphore>,
    computing: Arc<Semaphore>,
    /// When the next heavy operation may begin. Locked while one is in progress.
    next_heavy: Mutex<Option<Instant>>,
    /// Refused requests.
    refused: AtomicU64,
}

/// Limits the operations that are not committed yet.
#[derive(Debug)]
pub(super) struct Window {
    size: u32,
    room: Arc<Semaphore>,
    waiting: Semaphore,
}

/// Numbers for the metrics.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LoadNow {
    /// The locks in operations that are not committed yet.
    pub(crate) locks: usize,
    /// The operations that wait for others.
    pub(crate) waiting: usize,
    /// The requests that were refused because of a limit or a quota.
    pub(crate) refused: u64,
}

impl AddAssign for LoadNow {
    fn add_assign(&mut self, other: Self) {
        self.locks += other.locks;
        self.waiting += other.waiting;
        self.refused += other.refused;
    }
}

impl Load {
    pub(super) fn new(window: u32) -> Self {
        let window = || Window {
            size: window,
            room: Arc::new(Semaphore::new(window as usize)),
            waiting: Semaphore::new(WAITING_MAX),
        };
        Self {
            slices: Arc::default(),
            changes: window(),
            releases: window(),
            large_requests: Arc::new(Semaphore::new(LARGE_MAX)),
            large_responses: Arc::new(Semaphore::new(LARGE_MAX)),
            computing: Arc::new(Semaphore::new(1)),
            next_heavy: Mutex::default(),
            refused: AtomicU64::new(0),
        }
    }
}

/// The right to compute something that takes long, on a thread that also serves other clients.
#[must_use]
pub(crate) struct Turn(Option<(Instant, Vec<OwnedSemaphorePermit>)>);

/// The longest pause after something that has kept the node busy.
const REST_MAX: Duration = Duration::from_millis(50);

async fn acquire(semaphore: &Arc<Semaphore>, count: u32) -> OwnedSemaphorePermit {
    let permit = Arc::clone(semaphore).acquire_many_owned(count).await;
    permit.expect("the semaphore is never closed")
}

impl Tenant {
    /// What the client uses now.
    pub(crate) fn load_now(&self) -> LoadNow {
        let load = self.load();
        let mut now = LoadNow {
            refused: load.refused.load(Ordering::Relaxed),
            ..LoadNow::default()
        };
        for window in [&load.changes, &load.releases] {
            now.locks += window.size as usize - window.room.available_permits();
            now.waiting += WAITING_MAX - window.waiting.available_permits();
        }
        now
    }

    /// Counts a request that was refused because of a limit or a quota.
    pub(super) fn count_refusal(&self) {
        self.load().refused.fetch_add(1, Ordering::Relaxed);
    }

    /// Waits until an operation on this many locks can be committed. An operation on more than the
    /// size of the window is committed alone.
    pub(super) async fn room(
        &self,
        window: &Window,
        locks: usize,
    ) -> Result<OwnedSemaphorePermit, AccessError> {
        let count = u32::try_from(locks).unwrap_or(u32::MAX);
        let count = count.clamp(1, window.size);
        if let Ok(room) = Arc::clone(&window.room).try_acquire_many_owned(count) {
            return Ok(room);
        }
        let waiting = window.waiting.try_acquire();
        let _waiting =
            waiting.map_err(|_| self.over_quota("waiting_operations", WAITING_MAX as u32))?;
        Ok(acquire(&window.room, count).await)
    }

    /// Commits an operation that keeps the state machine of every node busy. A client has one of
    /// them in progress, and then pauses for twice as long, so that others get most of the time.
    pub(super) async fn pace<T>(&self, commit: impl Future<Output = T>) -> T {
        let mut next = self.load().next_heavy.lock().await;
        if let Some(at) = next.filter(|at| *at > Instant::now()) {
            sleep_until(at).await;
        }
        let (begun, mut commit) = (Instant::now(), pin!(commit));
        // This remains if the client disconnects.
        *next = Some(begun + REST_MAX);
        if let Ok(committed) = timeout(REST_MAX, &mut commit).await {
            *next = Some(begun + REST_MAX.min(3 * begun.elapsed()));
            return committed;
        }
        // It waits for a leader or for the network, so the next one can begin.
        drop(next);
        commit.await
    }

    /// Waits until the client can send a large request.
    pub(crate) async fn large_request(&self) -> OwnedSemaphorePermit {
        acquire(&self.load().large_requests, 1).await
    }

    /// Counts a large response until it is sent. It exists already, so it cannot wait.
    pub(crate) fn large_response(&self) -> Result<OwnedSemaphorePermit, AccessError> {
        let permit = Arc::clone(&self.load().large_responses).try_acquire_owned();
        permit.map_err(|_| self.over_quota("large_responses", LARGE_MAX as u32))
    }

    /// If `is_long`, waits until no other long computation runs. A client is in the queue only
    /// once, so all clients get the same time.
    pub(crate) async fn turn(&self, service: &Service, is_long: bool) -> Turn {
        if !is_long {
            return Turn(None);
        }
        let own = acquire(&self.load().computing, 1).await;
        let permits = vec![own, service.turn().await];
        Turn(Some((Instant::now(), permits)))
    }

    /// Waits until this client computes nothing else that takes long. Others need not wait, so this
    /// can include reads from a slow disk.
    pub(crate) async fn own_turn(&self) -> Turn {
        let own = acquire(&self.load().computing, 1).await;
        Turn(Some((Instant::now(), vec![own])))
    }
}

impl Turn {
    /// Waits for as long as the computation took, so that other clients get half of the time.
    pub(crate) async fn end(self) {
        if let Some((begun, _permits)) = self.0 {
            sleep(begun.elapsed().min(REST_MAX)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::join_all;

    use super::*;

    #[tokio::test]
    async fn operations_wait_for_room() {
        let tenant = Tenant::default();
        let room = |locks| tenant.room(&tenant.load().changes, locks).now_or_never();
        let one = room(1).expect("there is room").unwrap();
        // This one needs all the room.
        assert!(room(5_000).is_none());
        drop(one);
        let all = room(5_000).expect("there is room").unwrap();
        assert!(room(1).is_none());
        drop(all);
        assert!(room(1).is_some());
    }

    #[tokio::test]
    async fn releases_are_limited_but_do_not_wait_for_other_operations() {
        let tenant = Tenant::default();
        let load = tenant.load();
        let _changes = tenant.room(&load.changes, 5_000).await.unwrap();
        let rooms = std::iter::from_fn(|| tenant.room(&load.releases, 1).now_or_never());
        let rooms: Vec<_> = rooms.take(5_000).collect();
        assert_eq!(rooms.len(), 256);
    }

    #[tokio::test(start_paused = true)]
    async fn heavy_operations_leave_time_for_others_but_do_not_queue_behind_a_slow_one() {
        let (tenant, begun) = (Tenant::default(), Instant::now());
        let starts = [5, 5_000, 5].map(|ms| {
            tenant.pace(async move {
                let start = begun.elapsed().as_millis();
                sleep(Duration::from_millis(ms)).await;
                start
            })
        });
        assert_eq!(join_all(starts).await, [0, 15, 65]);
    }
}
