//! A semaphore that serves the waiter with the oldest ticket first.
//!
//! Tokio's semaphore serves waits in FIFO order. That is unfair to a command whose size is not
//! known in advance, because such a command has to wait many times, and would start at the back of
//! the queue each time. Here, the command presents the same ticket for all its waits.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::mem;
use std::task::{Poll, Waker};

use parking_lot::Mutex;

/// A position in the queue. Lower tickets are served first, and no two waiters have the same one.
pub(crate) type Ticket = u64;

/// The ticket of a caller that has not waited, and therefore yields to all waiters.
pub(crate) const NO_TICKET: Ticket = Ticket::MAX;

#[derive(Debug)]
pub(crate) struct Semaphore(Mutex<State>);

#[derive(Debug)]
struct State {
    available: usize,
    /// The number of permits that each waiter needs, and its waker.
    waiters: BTreeMap<Ticket, (usize, Waker)>,
}

/// A number of permits. Dropping this returns them to the semaphore.
#[derive(Debug)]
pub(crate) struct Permit<'a> {
    semaphore: &'a Semaphore,
    count: usize,
}

/// Removes a waiter from the queue when its wait ends or is cancelled.
struct Waiting<'a>(&'a Semaphore, Ticket);

impl Semaphore {
    pub(crate) const fn new(permits: usize) -> Self {
        Self(Mutex::new(State {
            available: permits,
            waiters: BTreeMap::new(),
        }))
    }

    pub(crate) fn available(&self) -> usize {
        self.0.lock().available
    }

    pub(crate) fn has_waiters(&self) -> bool {
        !self.0.lock().waiters.is_empty()
    }

    /// Takes `count` permits if they are available, and no waiter has an older ticket.
    pub(crate) fn try_acquire(&self, count: usize, ticket: Ticket) -> Option<Permit<'_>> {
        let is_taken = self.0.lock().take(count, ticket);
        is_taken.then(|| self.permit(count))
    }

    /// Waits until [`Self::try_acquire`] would succeed. This is cancel safe.
    pub(crate) async fn acquire(&self, count: usize, ticket: Ticket) -> Permit<'_> {
        let _waiting = Waiting(self, ticket);
        poll_fn(|context| {
            let mut state = self.0.lock();
            if state.take(count, ticket) {
                return Poll::Ready(self.permit(count));
            }
            let waker = context.waker().clone();
            state.waiters.insert(ticket, (count, waker));
            Poll::Pending
        })
        .await
    }

    const fn permit(&self, count: usize) -> Permit<'_> {
        let semaphore = self;
        Permit { semaphore, count }
    }
}

impl State {
    fn take(&mut self, count: usize, ticket: Ticket) -> bool {
        let is_first = self.waiters.keys().next().is_none_or(|it| ticket <= *it);
        let may_take = count == 0 || (is_first && count <= self.available);
        if may_take {
            self.available -= count;
        }
        may_take
    }

    fn wake_first(&self) {
        if let Some((count, waker)) = self.waiters.values().next()
            && *count <= self.available
        {
            waker.wake_by_ref();
        }
    }
}

impl Permit<'_> {
    pub(crate) const fn count(&self) -> usize {
        self.count
    }

    /// Adds other permits of the same semaphore.
    pub(crate) fn merge(&mut self, mut other: Self) {
        self.count += mem::take(&mut other.count);
    }

    /// Returns up to `count` of the permits to the semaphore.
    pub(crate) fn release(&mut self, count: usize) {
        let count = count.min(self.count);
        if count > 0 {
            self.count -= count;
            let mut state = self.semaphore.0.lock();
            state.available += count;
            state.wake_first();
        }
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.release(self.count);
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut state = self.0.0.lock();
        state.waiters.remove(&self.1);
        state.wake_first();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn only_an_older_ticket_overtakes_a_waiter() {
        let semaphore = Semaphore::new(10);
        let mut held = semaphore.try_acquire(8, NO_TICKET).unwrap();
        let mut waiter = pin!(semaphore.acquire(5, 2));
        assert!(waiter.as_mut().now_or_never().is_none());

        assert!(semaphore.try_acquire(1, 3).is_none());
        assert!(semaphore.try_acquire(1, 1).is_some());
        held.release(3);
        assert_eq!(waiter.now_or_never().unwrap().count(), 5);
        assert!(!semaphore.has_waiters());
    }

    #[tokio::test]
    async fn cancelled_waiter_wakes_the_next_one() {
        static SEMAPHORE: Semaphore = Semaphore::new(1);
        let mut too_large = Box::pin(SEMAPHORE.acquire(2, 1));
        assert!(too_large.as_mut().now_or_never().is_none());
        let next = tokio::spawn(SEMAPHORE.acquire(1, 2));
        tokio::task::yield_now().await;
        assert!(!next.is_finished());

        drop(too_large);
        assert_eq!(next.await.unwrap().count(), 1);
    }
}
