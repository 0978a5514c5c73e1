//! Moves the values of slots to their new owners.
//!
//! When a slot moves, the old owner stops serving it, sends its values, and releases it only then.
//! So the new owner has them when it begins to serve. The epoch of the slot tells both nodes
//! whether their values are up to date (`store.rs`), even if some were lost in transit.
//!
//! A node that keeps the ring waiting is stalled, and exits with all its values. So a hand-over
//! has a deadline, after which the values that were not sent are dropped.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use lockring_client::wire::MemberState;
use lockring_client::{SlotHandler, SlotSet};
use lockring_core::limits::STALLED_MS;
use tokio::time::{sleep, timeout_at};

use crate::node::Node;
use crate::peer::{MovingEntry, MovingSlot, Peer, REACH_WITHIN, Request, Response};
use crate::store::NEVER;

/// The entries of a request take about this much memory.
const REQUEST_BYTES: usize = 1 << 20;
/// Timeout for one request to the new owner.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest hand-over. The rest of the ring's time is for the commit that releases the slots.
const HAND_OVER_WITHIN: Duration = Duration::from_millis(STALLED_MS - 3_000);
/// If values cannot be sent for this long, they are lost. Their slots are unavailable meanwhile.
const SENT_WITHIN: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(100);

/// The entries of a slot that its new owner has not confirmed: those below the index `end`.
#[derive(Clone, Copy, Debug)]
struct Unsent {
    slot: u16,
    end: usize,
}

/// The callbacks for slots that the node gains and loses. The cell is set once the node exists.
#[derive(Clone, Debug, Default)]
pub(crate) struct Mover(pub(crate) Arc<OnceLock<Weak<Node>>>);

impl SlotHandler for Mover {
    async fn take_over(&self, slots: &SlotSet) {
        let Some(node) = self.0.get().and_then(Weak::upgrade) else {
            return;
        };
        node.for_each_slot(slots.iter().collect(), |store, (slot, before)| {
            store.set_epoch(slot, before, slots.epoch());
        })
        .await;

        // An unreachable node must get no more slots. It stalls here, and leaves the ring.
        let got_no_values = node.awaits_values.swap(false, Ordering::Relaxed);
        if got_no_values {
            while let Err(problem) = node.is_reached().await {
                tracing::warn!(problem, "got no values for new slots, not serving them");
                sleep(10 * PAUSE).await;
            }
        }
    }

    async fn give_up(&self, slots: &SlotSet) {
        if let Some(node) = self.0.get().and_then(Weak::upgrade) {
            node.migrate(slots.iter().map(|(slot, _)| slot).collect())
                .await;
        }
    }
}

impl Node {
    /// Asks the other nodes whether one of them reaches this node. The error says why not.
    pub(crate) async fn is_reached(&self) -> Result<(), String> {
        // The other node needs time to find out that it cannot connect.
        let within = 2 * REACH_WITHIN;
        let ring = self.ring.now();
        let me = self.identity();
        let mut result = Ok(());
        let live = ring
            .members
            .iter()
            .filter(|row| row.state != MemberState::Lost);
        for other in live
            .filter_map(Peer::of)
            .filter(|it| it.member != me.member)
        {
            let name = &other.member;
            let at = &other.address;
            // A call would not say why it cannot connect.
            if let Err(error) = self.peers.connect(&other, within).await {
                result = Err(format!(
                    "cannot connect to the cache node {name} at {at}: {error}"
                ));
                continue;
            }

            let answer = self.peers.call(&other, Request::Reach(me.clone()), within);
            result = Err(match answer.await {
                Ok(Response::Reached(Ok(()))) => return Ok(()),
                Ok(Response::Reached(Err(error))) => format!(
                    "{name} cannot connect to {}: {error}; all cache nodes must reach each other, \
                     see --announce",
                    me.address
                ),
                _ => format!("the cache node {name} at {at} does not respond"),
            });
        }
        result
    }

    /// Sends the values of slots to their new owners.
    async fn migrate(&self, mut slots: Vec<u16>) {
        let deadline = Instant::now() + HAND_OVER_WITHIN;
        let (unsent, cause) = loop {
            let unsent = self.send_to_owners(slots, deadline).await;
            if unsent.is_empty() {
                *self.failing_since.lock() = None;
                return;
            }
            if Instant::now() >= deadline {
                *self.failing_since.lock() = None;
                break (unsent, "the hand-over takes too long");
            }
            // The next batch does not wait again for a node that is still unreachable.
            let since = *self.failing_since.lock().get_or_insert_with(Instant::now);
            if since.elapsed() > SENT_WITHIN {
                break (unsent, "a node is unreachable");
            }

            // The new owner may be dead. Then the slots soon get another one.
            sleep(PAUSE).await;
            slots = unsent.iter().map(|it| it.slot).collect();
        };

        let mut dropped = 0;
        self.for_each_slot(unsent, |store, Unsent { slot, end }| {
            dropped += store.below(slot, end).count() as u64;
            store.clear(slot);
        })
        .await;
        self.counters.dropped.fetch_add(dropped, Ordering::Relaxed);
        tracing::warn!(
            dropped,
            cause,
            "could not send all values to their new nodes"
        );
    }

    /// Makes one attempt for each new owner. Returns what is left.
    async fn send_to_owners(&self, slots: Vec<u16>, deadline: Instant) -> Vec<Unsent> {
        let ring = self.ring.now();
        let mut by_owner: BTreeMap<&str, Vec<Unsent>> = BTreeMap::new();
        for slot in slots {
            if let Some(owner) = ring.table.owner(slot) {
                let all = Unsent {
                    slot,
                    end: usize::MAX,
                };
                by_owner.entry(owner.as_str()).or_default().push(all);
            }
        }
        by_owner.remove(self.config.member.as_str());

        // At the same time, so that a slow owner does not use up the time of the others.
        let mut sends = Vec::new();
        for (owner, unsent) in &mut by_owner {
            if let Some(peer) = ring.member(owner).and_then(Peer::of) {
                sends.push(self.send_to(peer, unsent));
            }
        }
        let _ = timeout_at(deadline.into(), join_all(sends)).await;
        by_owner.into_values().flatten().collect()
    }

    /// Sends values to one node until a request fails, and removes from `unsent` what it confirms.
    async fn send_to(&self, peer: Peer, unsent: &mut Vec<Unsent>) {
        while !unsent.is_empty() {
            let mut rest = unsent.clone();
            let (values, keys) = self.next_values(&mut rest);
            let kept = self
                .peers
                .call(&peer, Request::Keep(values), REQUEST_TIMEOUT);
            if !matches!(kept.await, Ok(Response::Kept)) {
                return;
            }

            *unsent = rest;
            self.counters.moved.fetch_add(keys, Ordering::Relaxed);
        }
    }

    /// Takes the values for one request from `unsent`. Also returns their number.
    fn next_values(&self, unsent: &mut Vec<Unsent>) -> (Vec<MovingSlot>, u64) {
        let store = self.store();
        let mut moving = Vec::new();
        let mut keys = 0;
        let mut bytes = 0;
        while bytes <= REQUEST_BYTES
            && let Some(Unsent { slot, end }) = unsent.pop()
        {
            let mut entries = Vec::new();
            for (index, entry) in store.below(slot, end) {
                let ttl_ms = match entry.expires {
                    NEVER => NEVER,
                    expires => expires - store.now(),
                };
                entries.push(MovingEntry {
                    key: Bytes::copy_from_slice(entry.key()),
                    value: entry.value(),
                    ttl_ms,
                    rank: store.rank(entry),
                });

                bytes += entry.bytes();
                if bytes > REQUEST_BYTES {
                    unsent.push(Unsent { slot, end: index });
                    break;
                }
            }
            keys += entries.len() as u64;
            let epoch = store.epoch(slot);
            moving.push(MovingSlot {
                slot,
                epoch,
                entries,
            });
        }
        (moving, keys)
    }

    /// Stores the values of slots that are moving to this node.
    pub(crate) fn store_moved(&self, slots: Vec<MovingSlot>) {
        self.awaits_values.store(false, Ordering::Relaxed);
        for MovingSlot {
            slot,
            epoch,
            entries,
        } in slots
        {
            let mut store = self.store();
            // A delayed request carries stale values.
            if store.epoch(slot) > epoch {
                continue;
            }
            store.set_epoch(slot, epoch, epoch);
            for entry in entries {
                let expires = store.now().saturating_add(entry.ttl_ms);
                store.put_moved(slot, &entry.key, &entry.value, expires, entry.rank);
            }
        }
    }
}
