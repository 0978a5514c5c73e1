//! The pool of memory permits that applies backpressure to client connections.
//!
//! One permit covers one byte. The crate documentation explains how connections use the pool, and
//! why none of them can deadlock or starve.

use std::ptr;
use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::limits::{ALLOWANCE_BYTES, BACKLOG_BYTES, POOL_CLASSES, READ_BYTES, TURN, WINDOW_BYTES};
use crate::semaphore::{NO_TICKET, Permit, Semaphore, Ticket};

/// The memory permits that all client connections of a node share.
///
/// The pool is divided into size classes. A connection takes all its permits from the class that
/// matches its memory, so slow transfers of large values do not delay connections that need less.
#[derive(Debug)]
pub(crate) struct Pool {
    classes: [Class; POOL_CLASSES.len()],
    /// The connection that holds this lock may use memory without permits. This prevents a deadlock
    /// in which all connections hold some permits and wait for more. The lock ignores tickets,
    /// because the oldest command often belongs to the slowest client.
    overdraft: Mutex<()>,
    /// Permits for requests that were read under the overdraft, and are not finished at the end of
    /// the turn. Nobody waits for these permits.
    backlog: Semaphore,
    next_ticket: AtomicU64,
    /// How long connections have waited for permits or the overdraft, in seconds.
    pub(crate) waits: Histogram,
    /// The number of connections that are waiting now.
    pub(crate) waiting: Gauge,
}

#[derive(Debug)]
struct Class {
    /// The highest memory usage of a connection in this class.
    connection_bytes_max: usize,
    /// The total number of permits in this class.
    size: usize,
    free: Semaphore,
}

/// The permits of one connection. Dropping this returns them to the pool.
#[derive(Debug)]
pub(crate) struct Permits<'a> {
    pool: &'a Pool,
    held: Option<(&'a Class, Permit<'a>)>,
    backlog: Option<Permit<'a>>,
    overdraft: Option<Overdraft<'a>>,
    /// The end of the turn that the connection has waited for.
    turn_ends_at: Option<Instant>,
    /// See [`Self::set_growing_command`].
    growing_command: Option<u64>,
    /// The place in the pool's queues that the current command got when it first had to wait.
    ticket: Ticket,
}

/// The right to use memory without permits.
#[derive(Debug)]
struct Overdraft<'a> {
    _turn: MutexGuard<'a, ()>,
    /// The total memory that the connection may use. Like permits, the limit grows only on request,
    /// and shrinks with the connection's usage.
    bytes_max: usize,
}

/// Records a wait in the pool's metrics, even if the wait is cancelled.
struct WaitTimer<'a>(&'a Pool, Instant);

impl<'a> WaitTimer<'a> {
    fn start(pool: &'a Pool) -> Self {
        pool.waiting.inc();
        Self(pool, Instant::now())
    }
}

impl Drop for WaitTimer<'_> {
    fn drop(&mut self) {
        self.0.waiting.dec();
        self.0.waits.observe(self.1.elapsed().as_secs_f64());
    }
}

impl Pool {
    /// Creates a pool. See [`POOL_CLASSES`] for the argument.
    pub(crate) fn new(classes: [(usize, usize); POOL_CLASSES.len()]) -> Self {
        Self {
            classes: classes.map(|(connection_bytes_max, size)| Class {
                connection_bytes_max,
                size,
                free: Semaphore::new(size),
            }),
            overdraft: Mutex::new(()),
            backlog: Semaphore::new(BACKLOG_BYTES),
            next_ticket: AtomicU64::new(0),
            waiting: Gauge::default(),
            // From 1 ms to 66 s.
            waits: Histogram::new(exponential_buckets(0.001, 4.0, 9)),
        }
    }

    /// An empty set of permits for a new connection.
    pub(crate) const fn permits(&self) -> Permits<'_> {
        Permits {
            pool: self,
            held: None,
            backlog: None,
            overdraft: None,
            turn_ends_at: None,
            growing_command: None,
            ticket: NO_TICKET,
        }
    }

    fn has_waiters(&self) -> bool {
        self.classes.iter().any(|class| class.free.has_waiters())
    }

    fn class_for(&self, bytes: usize) -> &Class {
        self.classes
            .iter()
            .find(|class| bytes <= class.connection_bytes_max)
            .expect("the last class has no limit")
    }
}

impl<'a> Permits<'a> {
    /// Whether the connection uses more than its allowance.
    pub(crate) const fn holds_any(&self) -> bool {
        self.held.is_some() || self.backlog.is_some() || self.overdraft.is_some()
    }

    /// Whether the connection holds the overdraft.
    pub(crate) const fn is_overdrawn(&self) -> bool {
        self.overdraft.is_some()
    }

    /// Whether another connection is waiting for the permits or the overdraft that this connection
    /// holds.
    pub(crate) fn is_contended(&self) -> bool {
        if self.overdraft.is_some() {
            return self.pool.has_waiters();
        }
        self.held
            .as_ref()
            .is_some_and(|(class, _)| class.free.has_waiters())
    }

    /// Whether the connection holds backlog permits that a waiting connection may soon need.
    pub(crate) fn is_backlog_needed(&self) -> bool {
        self.backlog.is_some() && self.pool.has_waiters()
    }

    /// Records the number of the command that is accumulating memory, if any. Such a command keeps
    /// its place in the pool's queues from one wait to the next, and all other work starts at the
    /// back.
    pub(crate) fn set_growing_command(&mut self, number: Option<u64>) {
        if number.is_none() || number != self.growing_command {
            self.ticket = NO_TICKET;
        }
        self.growing_command = number;
    }

    /// Reserves room for one step of a connection that uses `used` bytes, without waiting. Returns
    /// how many more bytes the connection may use, which can be 0.
    pub(crate) fn reserve_room(&mut self, used: usize) -> usize {
        if let Some(overdraft) = &self.overdraft {
            return overdraft.bytes_max.saturating_sub(used);
        }

        // The connection may not need this room, so it reserves only from `spare`: the free permits
        // in excess of half of the size class. The reservation shrinks linearly with `spare`. It is
        // `WINDOW_BYTES` if the class is completely free, half of that if the class is 75% free,
        // and 0 if at most 50% is free.
        let class = self.class_for(used + WINDOW_BYTES);
        let spare = class.free.available().saturating_sub(class.size / 2);
        let windows_per_half = class.size / 2 / WINDOW_BYTES;
        let wanted = used + spare / windows_per_half;
        if wanted > self.covered() {
            // If this fails, the step runs with the room that the connection already has.
            self.try_hold(class, wanted);
        }
        self.covered().saturating_sub(used)
    }

    /// Acquires or releases permits to match a usage of `used` bytes, without waiting.
    ///
    /// Returns whether the connection may use that much memory. If not, the connection must
    /// [wait](Self::cover) before it uses more.
    pub(crate) fn settle(&mut self, used: usize) -> bool {
        self.shrink_backlog(used);
        if used <= self.covered_outside_classes() {
            self.held = None;
        } else if !self.try_hold(self.class_for(used), used) && used > self.covered() {
            return self.overdraft.as_mut().is_some_and(|overdraft| {
                overdraft.bytes_max = overdraft.bytes_max.min(used);
                used == overdraft.bytes_max
            });
        }

        let surplus = self.covered().saturating_sub(used);
        if let Some((_, permits)) = &mut self.held {
            permits.release(surplus);
        }
        self.overdraft = None;
        true
    }

    /// Whether the connection has recently finished a wait. It may then keep what it has obtained
    /// for further requests, instead of waiting for each one.
    pub(crate) fn is_in_turn(&self) -> bool {
        self.turn_ends_at.is_some_and(|at| Instant::now() < at)
    }

    /// Whether the connection has already obtained the right to use `bytes`.
    pub(crate) fn allows(&self, bytes: usize) -> bool {
        let overdraft = self.overdraft.as_ref();
        bytes <= overdraft.map_or_else(|| self.covered(), |it| it.bytes_max)
    }

    /// Releases everything that the connection does not need for its `used` bytes, so that its next
    /// request has to wait behind those of other connections.
    ///
    /// This repays the overdraft even if one read is not covered yet. Any connection may owe that
    /// much.
    pub(crate) fn end_turn(&mut self, used: usize) {
        self.turn_ends_at = None;
        self.settle(used);
        if used <= self.covered() + READ_BYTES {
            self.overdraft = None;
        }
    }

    /// Repays the overdraft with backlog permits, if the connection holds it. Returns `false` if
    /// too few of them are left.
    pub(crate) fn try_defer(&mut self, used: usize) -> bool {
        if self.overdraft.is_none() {
            return true;
        }
        let debt = used.saturating_sub(self.covered());
        let Some(mut permits) = self.pool.backlog.try_acquire(debt, NO_TICKET) else {
            return false;
        };
        if let Some(earlier) = self.backlog.take() {
            permits.merge(earlier);
        }
        self.backlog = Some(permits);
        self.overdraft = None;
        true
    }

    /// Waits until the connection may use `bytes` in total. This is cancel safe.
    pub(crate) async fn cover(&mut self, bytes: usize) {
        if let Some(overdraft) = &mut self.overdraft {
            overdraft.bytes_max = bytes;
            return;
        }
        let class = self.class_for(bytes);
        if bytes <= self.covered() || self.try_hold(class, bytes) {
            return;
        }

        let _timer = WaitTimer::start(self.pool);
        if self.ticket == NO_TICKET {
            self.ticket = self.pool.next_ticket.fetch_add(1, Ordering::Relaxed);
        }
        tokio::select! {
            biased;
            // If the request exceeds the size of the class, this branch never completes, and the
            // connection waits for the overdraft.
            permits = class.free.acquire(self.missing(class, bytes), self.ticket) => {
                self.add(class, permits);
            }
            _turn = self.pool.overdraft.lock() => {
                self.overdraft = Some(Overdraft { _turn, bytes_max: bytes });
            }
        }
        self.turn_ends_at = Some(Instant::now() + TURN);
    }

    /// Releases the backlog permits that a connection with `used` bytes has no use for.
    fn shrink_backlog(&mut self, used: usize) {
        let surplus = self.covered_outside_classes().saturating_sub(used);
        self.backlog.take_if(|permits| {
            permits.release(surplus);
            permits.count() == 0
        });
    }

    /// The class for a usage of `bytes`, of which the backlog permits cover a part.
    fn class_for(&self, bytes: usize) -> &'a Class {
        let backlog = self.covered_outside_classes() - ALLOWANCE_BYTES;
        self.pool.class_for(bytes.saturating_sub(backlog))
    }

    /// Tries to cover `bytes` with permits of this class.
    fn try_hold(&mut self, class: &'a Class, bytes: usize) -> bool {
        class
            .free
            .try_acquire(self.missing(class, bytes), self.ticket)
            .map(|permits| self.add(class, permits))
            .is_some()
    }

    /// How many more permits of this class the connection needs to cover `bytes`.
    fn missing(&self, class: &Class, bytes: usize) -> usize {
        let covered = match &self.held {
            Some((own, _)) if ptr::eq(*own, class) => self.covered(),
            _ => self.covered_outside_classes(),
        };
        bytes.saturating_sub(covered)
    }

    /// Adds permits of `class`, and releases any permits that the connection holds in a different
    /// class.
    fn add(&mut self, class: &'a Class, permits: Permit<'a>) {
        match &mut self.held {
            Some((own, held)) if ptr::eq(*own, class) => held.merge(permits),
            held => *held = Some((class, permits)),
        }
    }

    /// How many bytes the connection may use: its allowance plus its permits.
    fn covered(&self) -> usize {
        let held = self.held.as_ref().map_or(0, |(_, permits)| permits.count());
        self.covered_outside_classes() + held
    }

    /// The allowance plus the backlog permits.
    fn covered_outside_classes(&self) -> usize {
        let backlog = self.backlog.as_ref();
        ALLOWANCE_BYTES + backlog.map_or(0, Permit::count)
    }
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
    const POOL_BYTES: usize = 160 * MIB;

    /// Connections that each hold this many permits, until their class has none left.
    fn exhaust(pool: &Pool, each: usize) -> Vec<Permits<'_>> {
        let hold = || {
            let mut permits = pool.permits();
            permits.settle(ALLOWANCE_BYTES + each).then_some(permits)
        };
        std::iter::from_fn(hold).collect()
    }

    fn available(pool: &Pool) -> usize {
        pool.classes
            .iter()
            .map(|class| class.free.available())
            .sum()
    }

    #[test]
    fn allowance_needs_no_permits() {
        let pool = Pool::new(POOL_CLASSES);
        let _all = [MIB / 8, MIB, 8 * MIB].map(|each| exhaust(&pool, each));
        assert_eq!(available(&pool), 0);

        let mut small = pool.permits();
        assert_eq!(small.reserve_room(100), ALLOWANCE_BYTES - 100);
        assert!(small.settle(ALLOWANCE_BYTES));
        assert!(!small.settle(ALLOWANCE_BYTES + 1));
    }

    #[test]
    fn unused_room_returns_to_the_pool() {
        let pool = Pool::new(POOL_CLASSES);
        let mut permits = pool.permits();
        assert_eq!(permits.reserve_room(0), WINDOW_BYTES);
        assert!(permits.settle(ALLOWANCE_BYTES + 5));
        assert_eq!(available(&pool), POOL_BYTES - 5);
        assert!(permits.settle(0));
        assert!(!permits.holds_any());
    }

    #[test]
    fn backlog_permits_repay_the_overdraft_and_shrink_with_the_backlog() {
        let pool = Pool::new(POOL_CLASSES);
        let _all = exhaust(&pool, 8 * MIB);
        let [mut first, mut second] = [pool.permits(), pool.permits()];
        first.cover(40 * MIB).now_or_never().unwrap();
        assert!(first.try_defer(40 * MIB));

        second.cover(40 * MIB).now_or_never().unwrap();
        assert!(!second.try_defer(40 * MIB), "too few are left");
        let mut third = pool.permits();
        let mut waiting = pin!(third.cover(8 * MIB));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(first.settle(MIB) && first.is_backlog_needed());
        assert!(second.try_defer(40 * MIB) && !second.is_overdrawn());

        assert!(first.settle(0) && second.settle(0));
        assert!(!first.holds_any());
        assert_eq!(pool.backlog.available(), BACKLOG_BYTES);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_wait_earns_a_turn() {
        let pool = Pool::new(POOL_CLASSES);
        let mut permits = pool.permits();
        permits.cover(MIB).await;
        assert!(!permits.is_in_turn());

        let _all = exhaust(&pool, 8 * MIB);
        permits.cover(8 * MIB).await;
        assert!(permits.is_in_turn() && permits.allows(8 * MIB) && !permits.allows(9 * MIB));
        tokio::time::sleep(TURN).await;
        assert!(!permits.is_in_turn());
    }

    #[test]
    fn overdraft_passes_on_only_when_it_is_repaid() {
        let pool = Pool::new(POOL_CLASSES);
        let _all = exhaust(&pool, 8 * MIB);
        let mut first = pool.permits();
        first.cover(8 * MIB).now_or_never().unwrap();

        let mut second = pool.permits();
        let mut waiting = pin!(second.cover(8 * MIB));
        assert!(first.settle(4 * MIB));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(first.is_contended());

        assert!(first.settle(0));
        assert!(waiting.now_or_never().is_some());
    }

    /// A connection that grows gradually must release its permits in the smaller classes.
    #[test]
    fn growing_connections_do_not_delay_smaller_ones() {
        let pool = Pool::new(POOL_CLASSES);
        let grow = |_| {
            let mut permits = pool.permits();
            let mut used = 0;
            while used < 6 * MIB && permits.settle(used) {
                used += 100_000;
            }
            permits
        };
        let growing: Vec<_> = (0..100).map(grow).collect();
        assert!(growing[99].covered() < MIB);

        let mut small = pool.permits();
        assert!(small.settle(200_000));
        assert!(!small.is_contended());
    }

    /// Each connection needs all of its request before it can release any memory.
    #[tokio::test(start_paused = true)]
    async fn half_read_requests_do_not_deadlock_and_stay_within_the_bound() {
        const REQUEST: usize = 16 * MIB;
        let pool = Pool::new(POOL_CLASSES);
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
