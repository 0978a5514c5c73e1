//! The state that all tasks of a node share.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use hashbrown::HashSet;
use lockring_client::{Membership, MembershipState, RingView, SlotGuard, SlotSet};
use lockring_core::SLOTS;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::Config;
use crate::limits::POOL_CLASSES;
use crate::origin::{Origin, OriginUrlError};
use crate::peer::{Peer, Peers};
use crate::permits::Pool;
use crate::scheduler::Scheduler;
use crate::store::{KEYS_PER_STEP, Store};

/// How long expired values are kept as a fallback if the origin fails, in milliseconds.
const EXPIRED_RETENTION_MS: u64 = 60_000;
/// Interval between background sweeps, which remove expired values and those of reassigned slots.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);

/// The state of a cache node, shared by all connections and background tasks.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) config: Config,
    pub(crate) ring: RingView,
    /// The announced address, at which other nodes connect to this node.
    pub(crate) address: String,
    /// Set once the node has joined the ring.
    pub(crate) member: OnceLock<Membership>,
    store: Mutex<Store>,
    pub(crate) pool: Pool,
    /// Notified when a client is disconnected because it has stalled.
    pub(crate) stalls: Notify,
    /// The time slice of all client connections.
    pub(crate) scheduler: Scheduler,
    /// The connections to other nodes that carry forwarded operations.
    pub(crate) peers: Arc<Peers>,
    /// Separate connections for migrations, so that migrating values and forwarded operations do
    /// not queue behind each other.
    pub(crate) migration_peers: Arc<Peers>,
    pub(crate) origin: Option<Origin>,
    pub(crate) counters: Counters,
    pub(crate) started: Instant,
    pub(crate) arrivals: Mutex<Arrivals>,
    /// Cancelled at shutdown. From then on, the node accepts no new connections and starts no new
    /// client commands.
    pub(crate) stopping: CancellationToken,
    /// Tracks the client connections, so that shutdown can wait for them. Excludes connections from
    /// other nodes.
    pub(crate) clients: TaskTracker,
}

/// Counters since the start of the process.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) connections: AtomicU64,
    pub(crate) commands: AtomicU64,
    /// Operations that were sent to other nodes, including retries.
    pub(crate) forwarded: AtomicU64,
    /// Operations for which no node was available.
    pub(crate) unavailable: AtomicU64,
    /// Keys that were migrated to the new owners of their slots.
    pub(crate) moved: AtomicU64,
    /// Keys that were dropped because they could not be migrated.
    pub(crate) dropped: AtomicU64,
}

/// Tracks whether values arrive for the slots that migrate to this node. If none arrive, the other
/// nodes may be unable to reach this node.
#[derive(Debug, Default)]
pub(crate) struct Arrivals {
    /// Set when the ring shows that a live node is migrating slots to this node. Cleared when
    /// values arrive, or when this node takes over slots.
    is_expecting: bool,
    /// The slots whose values have arrived, and that the node has not taken over yet.
    slots: HashSet<u16>,
}

impl Arrivals {
    pub(crate) fn record_values(&mut self, slots: impl Iterator<Item = u16>) {
        self.is_expecting = false;
        self.slots.extend(slots);
    }

    /// Records that the node takes over `slots`. Returns `true` if the node expected migrated
    /// values but received none for any of these slots.
    pub(crate) fn record_take_over(&mut self, slots: &SlotSet) -> bool {
        let arrived = slots.iter().filter(|(slot, _)| self.slots.remove(slot));
        let has_values = arrived.count() > 0;
        std::mem::take(&mut self.is_expecting) && !has_values
    }
}

/// The current Unix time in milliseconds. Key expiry times use the wall clock, because clients can
/// set them as Unix timestamps.
fn unix_ms() -> u64 {
    let millis = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or(Duration::ZERO)
        .as_millis();
    // Always before `store::NEVER`, which is `u64::MAX`.
    u64::try_from(millis).unwrap_or(u64::MAX - 1)
}

impl Node {
    pub(crate) fn new(
        config: Config,
        ring: RingView,
        address: String,
    ) -> Result<Self, OriginUrlError> {
        let origin = config.origin.as_deref().map(Origin::parse).transpose()?;
        let expired_retention_ms = if origin.is_some() {
            EXPIRED_RETENTION_MS
        } else {
            0
        };
        let peers = || {
            let password = config.password.as_deref();
            Arc::new(Peers::new(
                config.ring.as_str(),
                password,
                config.tls.clone(),
            ))
        };

        Ok(Self {
            store: Mutex::new(Store::new(config.memory, expired_retention_ms)),
            pool: Pool::new(POOL_CLASSES),
            stalls: Notify::new(),
            scheduler: Scheduler::new(),
            peers: peers(),
            migration_peers: peers(),
            origin,
            ring,
            address,
            member: OnceLock::new(),
            counters: Counters::default(),
            started: Instant::now(),
            arrivals: Mutex::default(),
            stopping: CancellationToken::new(),
            clients: TaskTracker::new(),
            config,
        })
    }

    /// The state of the node's ring membership, or `None` until the node has joined the ring.
    pub(crate) fn state(&self) -> Option<MembershipState> {
        self.member.get().map(Membership::state)
    }

    /// Returns a guard for running operations on `slot`, or `None` if this node does not currently
    /// serve the slot.
    pub(crate) fn serve(&self, slot: u16) -> Option<SlotGuard> {
        self.member.get()?.serve_slot(slot).ok()
    }

    /// The identity by which other nodes know this node.
    pub(crate) fn identity(&self) -> Peer {
        let ring = self.ring.snapshot();
        let member = self.config.member.to_string();
        let session = ring.member(&member).map(|member| member.session.clone());
        Peer {
            member,
            session: session.unwrap_or_default(),
            address: self.address.clone(),
        }
    }

    /// Milliseconds since this node started. The deadlines of forwarded writes use this clock.
    pub(crate) fn uptime_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Locks the store and updates the store's clocks to the current time.
    pub(crate) fn store(&self) -> MutexGuard<'_, Store> {
        let mut store = self.store.lock();
        store.set_time(self.uptime_ms(), unix_ms());
        store
    }

    /// Estimates the number of keys in the whole cache, for `SCAN`, by extrapolating from this
    /// node's share of the slots.
    pub(crate) fn keys_total(&self, store: &Store) -> usize {
        let slots = self.ring.with_snapshot(|ring| {
            ring.member(self.config.member.as_str())
                .map_or(0, |member| member.slots as usize)
        });
        store.len() * SLOTS / slots.max(1)
    }

    /// The background task that removes expired values, and the values of slots that other nodes
    /// have taken over.
    pub(crate) async fn sweep(&self) {
        let mut next_slot = 0;
        let mut seen_epoch = 0;
        loop {
            sleep(SWEEP_INTERVAL).await;
            next_slot = self.store().sweep(next_slot);
            let ring = self.ring.snapshot();
            if ring.epoch() == seen_epoch {
                continue;
            }
            seen_epoch = ring.epoch();

            let me = Some(&self.config.member);
            let has_incoming_values = ring
                .table
                .moving()
                .iter()
                .any(|range| range.to.as_ref() == me && range.from.is_some());
            if has_incoming_values {
                self.arrivals.lock().is_expecting = true;
            }

            let other_slots = (0..SLOTS as u16).filter(|slot| ring.table.server(*slot) != me);
            self.for_each_slot(other_slots.collect(), |store, slot| {
                if store.epoch(slot) < ring.table.slot_epoch(slot) {
                    // No slot has the epoch `u64::MAX`, so this always removes the values.
                    store.set_epoch(slot, u64::MAX, ring.table.slot_epoch(slot));
                }
            })
            .await;
        }
    }

    /// Applies `change` to each slot in turn. To avoid blocking the node, it unlocks the store and
    /// yields whenever [`KEYS_PER_STEP`] keys have been removed.
    pub(crate) async fn for_each_slot<S>(
        &self,
        slots: Vec<S>,
        mut change: impl FnMut(&mut Store, S),
    ) {
        let mut slots = slots.into_iter().peekable();
        while slots.peek().is_some() {
            {
                let mut store = self.store();
                let len_before = store.len();
                while store.len() + KEYS_PER_STEP > len_before
                    && let Some(slot) = slots.next()
                {
                    change(&mut store, slot);
                }
            }
            yield_now().await;
        }
    }
}
