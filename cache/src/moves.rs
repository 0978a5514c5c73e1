//! Moves the values of slots to their new owners.
//!
//! When a slot moves, the old owner stops serving it, sends its values, and releases it only then.
//! So the new owner has them when it begins to serve. The epoch of the slot tells both nodes
//! whether their values are up to date (`store.rs`), even if some were lost in transit.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lockring_client::wire::MemberState;
use lockring_client::{SlotHandler, SlotSet};
use tokio::time::sleep;

use crate::node::Node;
use crate::peer::{MovingEntry, MovingSlot, Peer, REACH_WITHIN, Request, Response};
use crate::store::NEVER;

/// The entries of a request take about this much memory.
const REQUEST_BYTES: usize = 1 << 20;
/// Timeout for one request to the new owner.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// If values cannot be sent for this long, they are lost. Their slots are unavailable meanwhile.
const SENT_WITHIN: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(100);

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
        loop {
            let ring = self.ring.now();
            let mut by_owner: BTreeMap<&str, Vec<u16>> = BTreeMap::new();
            for slot in slots {
                if let Some(owner) = ring.table.owner(slot) {
                    by_owner.entry(owner.as_str()).or_default().push(slot);
                }
            }
            by_owner.remove(self.config.member.as_str());
            slots = Vec::new();
            for (owner, of_owner) in by_owner {
                match ring.member(owner).and_then(Peer::of) {
                    Some(peer) => slots.extend(self.send_to(&peer, of_owner).await),
                    None => slots.extend(of_owner),
                }
            }
            if slots.is_empty() {
                *self.failing_since.lock() = None;
                return;
            }
            // The next batch does not wait again for a node that is still unreachable.
            let since = *self.failing_since.lock().get_or_insert_with(Instant::now);
            if since.elapsed() > SENT_WITHIN {
                break;
            }
            // The new owner may be dead. Then the slots soon get another one.
            sleep(PAUSE).await;
        }

        let mut dropped = 0;
        let clear = self.for_each_slot(slots, |store, slot| dropped += store.clear(slot) as u64);
        clear.await;
        self.counters.dropped.fetch_add(dropped, Ordering::Relaxed);
        tracing::warn!(dropped, "could not send all values to their new nodes");
    }

    /// Sends the values of slots to one node. Returns the slots for which this has failed.
    async fn send_to(&self, peer: &Peer, mut slots: Vec<u16>) -> Vec<u16> {
        slots.reverse();
        // The index of the last entry that was sent, if its slot is not complete.
        let mut sent = None;
        while !slots.is_empty() {
            let before = slots.clone();
            let (request, keys) = self.next_values(&mut slots, &mut sent);
            let kept = self
                .peers
                .call(peer, Request::Keep(request), REQUEST_TIMEOUT)
                .await;
            if !matches!(kept, Ok(Response::Kept)) {
                return before;
            }
            self.counters.moved.fetch_add(keys, Ordering::Relaxed);
        }
        slots
    }

    /// The next values to send, and their number. Removes the slots that are complete.
    fn next_values(
        &self,
        slots: &mut Vec<u16>,
        sent: &mut Option<usize>,
    ) -> (Vec<MovingSlot>, u64) {
        let store = self.store();
        let mut moving = Vec::new();
        let mut keys = 0;
        let mut bytes = 0;
        while let Some(slot) = slots.last().copied() {
            let mut entries = Vec::new();
            let end = sent.take().unwrap_or(usize::MAX);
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
                    *sent = Some(index);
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
            if sent.is_some() {
                break;
            }
            slots.pop();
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
