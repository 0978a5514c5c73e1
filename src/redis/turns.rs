//! Serializes requests that change the same key. Each key has a FIFO queue, and a *turn* is the
//! place of a request in the queues of its keys.
//!
//! A request conflicts and is retried if another one has changed one of its keys first. So without
//! turns, a long script, such as the renewal of a hundred locks, would be starved by short ones.
//!
//! Turns only avoid retries. The state machine still compares the keys, because clients of other
//! nodes do not wait here. Nor do those with other access tokens, so that no token can delay
//! another.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use lockring_core::{LockName, TokenId};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Duration, Instant, timeout_at};

use crate::access::{Charge, ConnectionBudget};

/// Signals the end of a turn: the semaphore has no permits, and is closed when the turn ends.
type End = Arc<Semaphore>;

/// After this time, a request no longer waits for its turn.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// The memory for a key of a turn, apart from its name.
const KEY_BYTES: usize = 128;

type Key = (TokenId, LockName);

/// The queues of all keys at this node.
#[derive(Debug, Default)]
pub(super) struct Turns {
    /// The last turn in each queue.
    last: Mutex<HashMap<Key, End>>,
    /// The newest revision that was committed in a turn. The next turn has to see it.
    pub(super) revision: AtomicU64,
}

/// A place in the queues of some keys, until it is dropped.
pub(super) struct Turn<'a> {
    all: &'a Turns,
    keys: Vec<Key>,
    before: Vec<End>,
    contended_key: Option<LockName>,
    end: End,
    _memory: Charge,
}

impl Turns {
    /// Joins all queues in one step, so that no two turns can wait for each other.
    pub(super) fn join(
        &self,
        token_id: TokenId,
        budget: &Arc<ConnectionBudget>,
        keys: Vec<LockName>,
    ) -> Turn<'_> {
        // The table can have a second copy of a name.
        let bytes = keys
            .iter()
            .map(|key| KEY_BYTES + 2 * key.as_str().len())
            .sum();
        let keys: Vec<_> = keys.into_iter().map(|key| (token_id, key)).collect();
        let end = Arc::new(Semaphore::new(0));
        let mut last = self.last.lock();
        let mut before = Vec::new();
        let mut contended_key = None;
        for key in &keys {
            if let Some(previous) = last.insert(key.clone(), Arc::clone(&end)) {
                before.push(previous);
                contended_key.get_or_insert_with(|| key.1.clone());
            }
        }
        Turn {
            all: self,
            keys,
            before,
            contended_key,
            end,
            _memory: budget.charge(bytes),
        }
    }
}

impl Turn<'_> {
    /// A key whose queue had an earlier turn. `None` if this turn does not have to wait.
    pub(super) const fn contended_key(&self) -> Option<&LockName> {
        self.contended_key.as_ref()
    }

    pub(super) fn is_for(&self, lock: &LockName) -> bool {
        self.keys.iter().any(|(_, key)| key == lock)
    }

    /// Waits until the turns before it have ended. Returns the revision that it has to see.
    pub(super) async fn wait(&self) -> u64 {
        let until = Instant::now() + WAIT_MAX;
        for end in &self.before {
            let _closed = timeout_at(until, end.acquire()).await;
        }
        self.all.revision.load(Ordering::Relaxed)
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.end.close();
        let mut last = self.all.last.lock();
        for key in &self.keys {
            if last.get(key).is_some_and(|end| Arc::ptr_eq(end, &self.end)) {
                last.remove(key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn turn_waits_for_those_with_the_same_keys_and_leaves_nothing_behind() {
        let all = Turns::default();
        let budget = ConnectionBudget::new(&Arc::default());
        let key = |name| LockName::parse(name).unwrap();
        let join = |keys: &'static str| {
            all.join(
                TokenId::default(),
                &budget,
                keys.split(' ').map(key).collect(),
            )
        };
        let a = join("a");
        let b = join("b");
        let both = join("b a");
        assert_eq!(a.contended_key().or(b.contended_key()), None);
        assert_eq!(both.contended_key(), Some(&key("b")));
        drop(a);
        assert!(both.wait().now_or_never().is_none());
        drop(b);
        assert!(both.wait().now_or_never().is_some());
        drop(both);
        assert!(all.last.lock().is_empty());
    }
}
