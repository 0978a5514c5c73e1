//! The pool of memory permits that applies backpressure to client connections.
//!
//! One permit covers one byte. The crate documentation explains how connections use the pool, and
//! why it cannot deadlock.

use tokio::sync::{Mutex, MutexGuard, Semaphore};

use crate::limits::{ALLOWANCE_BYTES, POOL_BYTES, SMALL_CONNECTION_BYTES_MAX, WINDOW_BYTES};

const HALF_BYTES: usize = POOL_BYTES / 2;

/// The permits that no connection holds.
///
/// The pool has two halves, and a connection draws from one or the other depending on how much
/// memory it needs in total. Clients that are slow to transfer large values therefore do not delay
/// ordinary pipelines. Each half serves its waiters in FIFO order.
#[derive(Debug)]
pub(crate) struct Pool {
    small: Semaphore,
    large: Semaphore,
    /// The right to exceed the pool.
    overdraft: Mutex<()>,
}

/// The permits of one connection. Dropping this returns them to the pool.
#[derive(Debug)]
pub(crate) struct Permits<'a> {
    pool: &'a Pool,
    small: Held<'a>,
    large: Held<'a>,
    overdraft: Option<MutexGuard<'a, ()>>,
}

/// The permits that a connection holds of one half of the pool.
#[derive(Debug)]
struct Held<'a> {
    half: &'a Semaphore,
    count: usize,
}

/// The halves of the pool whose waiters a connection can delay.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Contention<'a>([Option<&'a Semaphore>; 2]);

impl Pool {
    pub(crate) fn new() -> Self {
        Self {
            small: Semaphore::new(HALF_BYTES),
            large: Semaphore::new(HALF_BYTES),
            overdraft: Mutex::new(()),
        }
    }

    /// An empty set of permits for a new connection.
    pub(crate) fn permits(&self) -> Permits<'_> {
        let none_of = |half| Held { half, count: 0 };
        Permits {
            pool: self,
            small: none_of(&self.small),
            large: none_of(&self.large),
            overdraft: None,
        }
    }
}

impl<'a> Permits<'a> {
    /// Whether the connection uses more than its allowance.
    pub(crate) const fn holds_any(&self) -> bool {
        self.covered() > ALLOWANCE_BYTES || self.overdraft.is_some()
    }

    /// Lets the connection find out later whether others wait for what it holds now.
    pub(crate) fn contention(&self) -> Contention<'a> {
        Contention([&self.small, &self.large].map(|held| {
            let is_relevant = held.count > 0 || self.overdraft.is_some();
            is_relevant.then_some(held.half)
        }))
    }

    /// Reserves room for one step of a connection that uses `used` bytes, without waiting. Returns
    /// how many more bytes the connection may use, which can be 0.
    pub(crate) fn reserve_room(&mut self, used: usize) -> usize {
        if self.overdraft.is_some() {
            return usize::MAX;
        }

        // A whole window while the pool is unused, and less as the pool fills. This room may not be
        // needed, so it is never taken from the last part of the pool.
        let available = self.half_for(used).half.available_permits();
        let spare = available.saturating_sub(HALF_BYTES / 2);
        self.try_cover(used + spare / (HALF_BYTES / 2 / WINDOW_BYTES));
        self.covered().saturating_sub(used)
    }

    /// Adjusts the permits to `used` bytes, without waiting. Returns whether the connection may use
    /// that much. If not, it must [wait](Self::cover) before it uses more.
    pub(crate) fn settle(&mut self, used: usize) -> bool {
        if !self.try_cover(used) {
            return self.overdraft.is_some();
        }

        // The half that matches the new usage is released last.
        let mut surplus = self.covered() - used;
        let order = if used > SMALL_CONNECTION_BYTES_MAX {
            [&mut self.small, &mut self.large]
        } else {
            [&mut self.large, &mut self.small]
        };
        for held in order {
            surplus -= held.release(surplus);
        }
        self.overdraft = None;
        true
    }

    /// Waits until the connection may use `bytes` in total. This is cancel safe, but a cancelled
    /// call loses its place in the queue.
    pub(crate) async fn cover(&mut self, bytes: usize) {
        let missing = bytes.saturating_sub(self.covered());
        if missing == 0 || self.overdraft.is_some() {
            return;
        }

        let pool = self.pool;
        tokio::select! {
            biased;
            () = self.half_for(bytes).acquire(missing) => {}
            overdraft = pool.overdraft.lock() => self.overdraft = Some(overdraft),
        }
    }

    fn try_cover(&mut self, bytes: usize) -> bool {
        let missing = bytes.saturating_sub(self.covered());
        missing == 0 || self.half_for(bytes).try_acquire(missing)
    }

    const fn covered(&self) -> usize {
        ALLOWANCE_BYTES + self.small.count + self.large.count
    }

    const fn half_for(&mut self, total_bytes: usize) -> &mut Held<'a> {
        if total_bytes > SMALL_CONNECTION_BYTES_MAX {
            &mut self.large
        } else {
            &mut self.small
        }
    }
}

impl Contention<'_> {
    /// Whether any connection is waiting. A semaphore hands returned permits to its first waiter
    /// even if they do not suffice, so none are available while anyone waits.
    pub(crate) fn exists(self) -> bool {
        let mut halves = self.0.into_iter().flatten();
        halves.any(|half| half.available_permits() == 0)
    }
}

impl Held<'_> {
    /// Never completes if `count` exceeds the size of the half.
    async fn acquire(&mut self, count: usize) {
        let permits = self.half.acquire_many(saturate(count)).await;
        permits.expect("the pool is never closed").forget();
        self.count += count;
    }

    fn try_acquire(&mut self, count: usize) -> bool {
        let Ok(permits) = self.half.try_acquire_many(saturate(count)) else {
            return false;
        };
        permits.forget();
        self.count += count;
        true
    }

    /// Releases at most `count` permits, and returns how many.
    fn release(&mut self, count: usize) -> usize {
        let count = count.min(self.count);
        self.count -= count;
        self.half.add_permits(count);
        count
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.release(self.count);
    }
}

fn saturate(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;
    use std::time::Duration;

    use futures_util::FutureExt;
    use futures_util::future::join_all;
    use tokio::task::yield_now;
    use tokio::time::timeout;

    use super::*;

    const MIB: usize = 1 << 20;

    /// Connections that hold all permits.
    fn exhaust(pool: &Pool) -> Vec<Permits<'_>> {
        let hold = |bytes| {
            let mut permits = pool.permits();
            assert!(permits.settle(ALLOWANCE_BYTES + bytes));
            permits
        };
        let small = (0..HALF_BYTES / MIB).map(|_| hold(MIB));
        small.chain([hold(HALF_BYTES)]).collect()
    }

    fn available(pool: &Pool) -> usize {
        pool.small.available_permits() + pool.large.available_permits()
    }

    #[test]
    fn allowance_needs_no_permits() {
        let pool = Pool::new();
        let _all = exhaust(&pool);

        let mut small = pool.permits();
        assert_eq!(small.reserve_room(100), ALLOWANCE_BYTES - 100);
        assert!(small.settle(ALLOWANCE_BYTES));
        assert!(!small.settle(ALLOWANCE_BYTES + 1));
    }

    #[test]
    fn unused_room_returns_to_the_pool() {
        let pool = Pool::new();
        let mut permits = pool.permits();
        assert_eq!(permits.reserve_room(0), WINDOW_BYTES);
        assert!(permits.settle(0));
        assert!(!permits.holds_any());
        assert_eq!(available(&pool), POOL_BYTES);
    }

    #[test]
    fn overdraft_passes_on_only_when_it_is_repaid() {
        let pool = Pool::new();
        let _all = exhaust(&pool);
        let mut first = pool.permits();
        first.cover(8 * MIB).now_or_never().unwrap();

        let mut second = pool.permits();
        let mut waiting = pin!(second.cover(MIB));
        assert!(first.settle(2 * MIB));
        assert!(waiting.as_mut().now_or_never().is_none());

        assert!(first.settle(0));
        assert!(waiting.now_or_never().is_some());
    }

    #[test]
    fn large_connections_contend_only_with_each_other() {
        let pool = Pool::new();
        let mut large = pool.permits();
        assert!(large.settle(HALF_BYTES / 2));
        let mut overdrawn = pool.permits();
        overdrawn.cover(2 * POOL_BYTES).now_or_never().unwrap();
        assert!(!large.contention().exists() && !overdrawn.contention().exists());

        let mut waiter = pool.permits();
        let mut waiting = pin!(waiter.cover(HALF_BYTES));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(large.contention().exists() && overdrawn.contention().exists());

        let mut small = pool.permits();
        assert!(small.settle(MIB));
        assert!(!small.contention().exists());
    }

    /// Each connection needs all of its request before it can release any memory.
    #[tokio::test(start_paused = true)]
    async fn half_read_requests_do_not_deadlock_and_stay_within_the_bound() {
        const REQUEST: usize = 16 * MIB;
        let pool = Pool::new();
        let total = Cell::new(0);

        let connections = (0..100).map(async |_| {
            let mut permits = pool.permits();
            for used in (MIB..=REQUEST).step_by(MIB) {
                permits.cover(used).await;
                assert!(permits.settle(used));
                total.set(total.get() + MIB);
                assert!(total.get() <= POOL_BYTES + REQUEST + 100 * ALLOWANCE_BYTES);
                yield_now().await;
            }
            total.set(total.get() - REQUEST);
        });

        let finished = timeout(Duration::from_secs(1), join_all(connections)).await;
        finished.expect("no connection waits forever");
        assert_eq!(available(&pool), POOL_BYTES);
    }
}
