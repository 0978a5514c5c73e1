//! Tracks the calls on this node that are waiting for a lock, and notifies each call when its wait
//! ends.
//!
//! The wait (the entry in the lock's queue) is replicated, but the call exists only on this node. A
//! call registers here *before* its command is proposed, because the grant may be applied before
//! the proposal returns. As a result, the call can also receive notifications about earlier waits
//! of the same session, which it filters out by revision.
//!
//! Notifications are only an optimization. A call that may have missed a notification reads the
//! state machine instead.

use std::collections::BTreeMap;
use std::sync::Arc;

use lockring_core::{LockName, Outcome, SessionId};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The maximum number of unread notifications per call. After an overflow, the call must read the
/// state machine.
const NOTICES_MAX: usize = 8;

/// A notification that a wait has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct WaitEnd {
    pub(super) revision: u64,
    /// The ticket that identifies the wait. `None` for a grant, which needs no ticket because a
    /// session has at most one wait per lock.
    pub(super) ticket: Option<u64>,
    /// The grant or the rejection. `None` if another call of the same session cancelled the wait.
    pub(super) outcome: Option<Outcome>,
}

/// The inboxes of the waiting calls, by session and lock. Multiple calls can share one wait.
type Inboxes = BTreeMap<(SessionId, LockName), Vec<Arc<Inbox>>>;

/// The registry of all waiting calls on this node.
#[derive(Debug, Default)]
pub(super) struct Waiters(Mutex<Inboxes>);

/// A call's registration in [`Waiters`]. Dropping this value unregisters the call.
#[derive(Debug)]
pub(super) struct Waiter<'a> {
    waiters: &'a Waiters,
    key: (SessionId, LockName),
    inbox: Arc<Inbox>,
}

/// The notifications for one call.
#[derive(Debug, Default)]
struct Inbox {
    notices: Mutex<Notices>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct Notices {
    unread: Vec<WaitEnd>,
    /// Whether the call may have missed a notification.
    missed: bool,
}

impl Waiters {
    /// Registers a call for notifications about the wait of `session` for `lock`.
    pub(super) fn register(&self, session: SessionId, lock: LockName) -> Waiter<'_> {
        let waiter = Waiter {
            waiters: self,
            key: (session, lock),
            inbox: Arc::default(),
        };
        waiter.add_to_registry();
        waiter
    }

    /// The number of waiting calls.
    pub(super) fn count(&self) -> usize {
        self.0.lock().values().map(Vec::len).sum()
    }

    /// Whether there are no waiting calls.
    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Notifies the calls of `session` that are waiting for `lock`.
    pub(super) fn notify(&self, session: SessionId, lock: &LockName, notice: &WaitEnd) {
        let inboxes = self.0.lock();
        for inbox in inboxes.get(&(session, lock.clone())).into_iter().flatten() {
            inbox.put(Some(notice));
        }
    }

    /// Tells all calls that they may have missed a notification.
    pub(super) fn notify_missed(&self) {
        let inboxes = self.0.lock();
        for inbox in inboxes.values().flatten() {
            inbox.put(None);
        }
    }
}

impl Inbox {
    /// Adds a notification and wakes the call. `None` records that the call may have missed a
    /// notification.
    fn put(&self, notice: Option<&WaitEnd>) {
        let Notices { unread, missed } = &mut *self.notices.lock();
        match notice {
            Some(notice) if unread.len() < NOTICES_MAX => unread.push(notice.clone()),
            _ => *missed = true,
        }
        self.changed.notify_one();
    }
}

impl Waiter<'_> {
    /// Waits for a notification with the revision `since` or a later one. Returns `None` if a
    /// notification may have been missed.
    ///
    /// This method is cancel-safe: a notification remains in the inbox until it is returned.
    pub(super) async fn notice(&self, since: u64) -> Option<WaitEnd> {
        loop {
            {
                let Notices { unread, missed } = &mut *self.inbox.notices.lock();
                unread.retain(|notice| notice.revision >= since);
                if !unread.is_empty() {
                    return Some(unread.remove(0));
                }
                if *missed {
                    *missed = false;
                    return None;
                }
            }
            self.inbox.changed.notified().await;
        }
    }

    /// Moves the registration to a different session.
    ///
    /// This is needed when the call is a retry of an acquire request that opened a session. The
    /// retry generates a new session ID, but the replayed result refers to the session of the first
    /// attempt. The call was not registered for that session until now, so it is marked as having
    /// missed notifications.
    pub(super) fn move_to(&mut self, session: SessionId) {
        let (registered, lock) = &self.key;
        if *registered != session {
            let key = (session, lock.clone());
            self.remove_from_registry();
            self.key = key;
            self.add_to_registry();
            self.inbox.put(None);
        }
    }

    fn add_to_registry(&self) {
        let mut inboxes = self.waiters.0.lock();
        inboxes
            .entry(self.key.clone())
            .or_default()
            .push(Arc::clone(&self.inbox));
    }

    fn remove_from_registry(&self) {
        let mut inboxes = self.waiters.0.lock();
        if let Some(registered) = inboxes.get_mut(&self.key) {
            registered.retain(|inbox| !Arc::ptr_eq(inbox, &self.inbox));
            if registered.is_empty() {
                inboxes.remove(&self.key);
            }
        }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.remove_from_registry();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session(number: u128) -> SessionId {
        SessionId::from_bits(number)
    }

    fn lock() -> LockName {
        LockName::parse("l").unwrap()
    }

    fn notice(revision: u64) -> WaitEnd {
        WaitEnd {
            revision,
            ticket: None,
            outcome: None,
        }
    }

    #[tokio::test]
    async fn notices_of_earlier_waits_and_other_sessions_are_ignored() {
        let waiters = Waiters::default();
        let waiter = waiters.register(session(1), lock());
        waiters.notify(session(2), &lock(), &notice(8));
        for revision in [4, 7, 9] {
            waiters.notify(session(1), &lock(), &notice(revision));
        }
        assert_eq!(waiter.notice(5).await, Some(notice(7)));
        assert_eq!(waiter.notice(5).await, Some(notice(9)));
    }

    #[tokio::test]
    async fn too_many_notices_count_as_missed() {
        let waiters = Waiters::default();
        let waiter = waiters.register(session(1), lock());
        for revision in 0..=NOTICES_MAX as u64 {
            waiters.notify(session(1), &lock(), &notice(revision));
        }
        assert_eq!(waiter.notice(NOTICES_MAX as u64).await, None);
    }

    #[tokio::test]
    async fn moved_waiter_has_missed_notices_and_gets_new_ones() {
        let waiters = Waiters::default();
        let mut waiter = waiters.register(session(1), lock());
        waiter.move_to(session(2));
        assert_eq!(waiter.notice(0).await, None);
        waiters.notify(session(1), &lock(), &notice(3));
        waiters.notify(session(2), &lock(), &notice(4));
        assert_eq!(waiter.notice(0).await, Some(notice(4)));
    }

    #[tokio::test]
    async fn dropped_waiters_are_removed() {
        let waiters = Waiters::default();
        let first = waiters.register(session(1), lock());
        let second = waiters.register(session(1), lock());
        waiters.notify_missed();
        assert_eq!(first.notice(0).await, None);
        assert_eq!(second.notice(0).await, None);
        drop(first);
        assert_eq!((waiters.count(), waiters.0.lock().len()), (1, 1));
        drop(second);
        assert_eq!((waiters.count(), waiters.0.lock().len()), (0, 0));
    }
}
