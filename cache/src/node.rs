//! What all connections of a node share, and how it runs commands for its own slots.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use hashbrown::HashMap;
use lockring_client::{Membership, MembershipState, RingView, SlotGuard};
use lockring_core::SLOTS;
use lockring_core::planted::{self, Plant};
use parking_lot::{Mutex, MutexGuard};
use tokio::task::yield_now;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::budget::Budget;
use crate::command::{Part, Slots, merge};
use crate::config::Config;
use crate::origin::Origin;
use crate::peer::{PartResult, Peer, Peers};
use crate::reply::Reply;
use crate::store::{Absence, KEYS_PER_STEP, Store};
use crate::values::Runner;

/// When replies have this size, they are sent before others are collected.
pub(crate) const REPLY_FLUSH_BYTES: usize = 1 << 20;
/// Maximum size of the reply to one request.
pub(crate) const REPLY_BYTES_MAX: usize = 64 << 20;
pub(crate) const TOO_LARGE: &str = "ERR the reply is too large";
/// How long expired values are kept as a fallback if the origin fails, in milliseconds.
const KEEPS_EXPIRED_MS: u64 = 60_000;

/// After this time, a command on all keys yields. The cost of a key depends on the pattern.
const STEP_MAX: Duration = Duration::from_millis(10);
/// Interval of the search for values to remove.
const SWEEP_EVERY: Duration = Duration::from_millis(100);

/// What all connections share.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) config: Config,
    pub(crate) ring: RingView,
    /// Where other nodes connect to it.
    pub(crate) address: String,
    /// Set once the node has joined the ring.
    pub(crate) member: OnceLock<Membership>,
    store: Mutex<Store>,
    pub(crate) budget: Arc<Budget>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) origin: Option<Origin>,
    pub(crate) counters: Counters,
    pub(crate) started: Instant,
    /// Whether the ring has shown slots moving here from another node, and no values have arrived
    /// since.
    pub(crate) awaits_values: AtomicBool,
    /// Since when sending values to other nodes has been failing.
    pub(crate) failing_since: Mutex<Option<Instant>>,
    /// Cancelled when the node begins no more commands of clients.
    pub(crate) stopping: CancellationToken,
    /// The connections of clients, without those of other nodes.
    pub(crate) clients: TaskTracker,
}

/// Counters since the start of the process.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) connections: AtomicU64,
    pub(crate) disconnections: AtomicU64,
    pub(crate) commands: AtomicU64,
    /// Parts of commands that other nodes have run.
    pub(crate) forwarded: AtomicU64,
    /// Parts of commands for which no node was available.
    pub(crate) unavailable: AtomicU64,
    /// Keys that were sent to the new owners of their slots, and those that could not be sent.
    pub(crate) moved: AtomicU64,
    pub(crate) dropped: AtomicU64,
}

/// Under which conditions parts were sent to this node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Routed {
    /// The epoch of the ring table that routed them. If this node took a slot in a later epoch, its
    /// parts are refused, because earlier parts for the same slot may have been refused.
    pub(crate) epoch: u64,
    /// From this time of [`Node::clock`] on, the sender may report a failure: see [`late_slots`].
    /// `None` for the clients of this node.
    pub(crate) deadline_ms: Option<u64>,
}

/// The wall clock, in milliseconds. Clients set the expiry of keys in this time.
fn wall_millis() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    let millis = since.unwrap_or(Duration::ZERO).as_millis();
    // Always before `store::NEVER`, which is `u64::MAX`.
    u64::try_from(millis).unwrap_or(u64::MAX - 1)
}

impl Node {
    pub(crate) fn new(config: Config, ring: RingView, address: String) -> Result<Self, String> {
        let origin = config.origin.as_deref().map(Origin::parse).transpose()?;
        let keeps_expired_ms = origin.as_ref().map_or(0, |_| KEEPS_EXPIRED_MS);
        Ok(Self {
            store: Mutex::new(Store::new(config.memory, keeps_expired_ms)),
            peers: Arc::new(Peers::new(
                config.ring.as_str(),
                config.password.as_deref(),
                config.tls.clone(),
                config.grace(),
            )),
            budget: Budget::new(config.memory),
            origin,
            ring,
            address,
            member: OnceLock::new(),
            counters: Counters::default(),
            started: Instant::now(),
            awaits_values: AtomicBool::new(false),
            failing_since: Mutex::default(),
            stopping: CancellationToken::new(),
            clients: TaskTracker::new(),
            config,
        })
    }

    /// `None` until the node has joined the ring.
    pub(crate) fn state(&self) -> Option<MembershipState> {
        self.member.get().map(Membership::state)
    }

    /// This node, as others see it.
    pub(crate) fn identity(&self) -> Peer {
        let ring = self.ring.now();
        let member = self.config.member.to_string();
        let session = ring.member(&member).map(|row| row.session.clone());
        Peer {
            member,
            session: session.unwrap_or_default(),
            address: self.address.clone(),
        }
    }

    /// Milliseconds since this node started. The deadlines of forwarded writes use this clock.
    pub(crate) fn clock(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Locks the store, and sets its time.
    pub(crate) fn store(&self) -> MutexGuard<'_, Store> {
        let mut store = self.store.lock();
        store.set_time(self.clock(), wall_millis());
        store
    }

    /// An estimate of the number of keys at all nodes, for `SCAN`.
    pub(crate) fn keys_total(&self) -> usize {
        let slots = self.ring.look(|ring| {
            let row = ring.member(self.config.member.as_str());
            row.map_or(0, |row| row.slots as usize)
        });
        self.store().len() * SLOTS / slots.max(1)
    }

    /// Runs parts for the slots that this node serves.
    pub(crate) fn execute(&self, routed: Routed, parts: &[Part]) -> Vec<PartResult> {
        let mut store = self.store();
        // Decided once for each slot, so that all parts for it are run, or none.
        let mut guards: HashMap<u16, Option<SlotGuard>> = HashMap::with_capacity(parts.len());
        if let Some(deadline_ms) = routed.deadline_ms
            && !planted::is(Plant::LateCacheWrite)
        {
            for slot in late_slots(&store, deadline_ms, parts) {
                guards.insert(slot, None);
            }
        }
        let mut serves = |slot: u16| {
            let guard = guards.entry(slot).or_insert_with(|| {
                let guard = self.member.get()?.serve_slot(slot).ok()?;
                (guard.epoch() <= routed.epoch).then_some(guard)
            });
            guard.is_some()
        };
        let mut runner = Runner { store: &mut store };

        // When the replies are large, many keys were removed, or whole slots have taken long, the
        // remaining parts are left for another call. All of them, so that they stay in order.
        let len_before = runner.store.len();
        let begun = Instant::now();
        let mut size = 0;
        let mut results = Vec::with_capacity(parts.len());
        let mut must_yield = false;
        for (nth, part) in parts.iter().enumerate() {
            let is_continued = nth > 0 && part.is_same_transaction(&parts[nth - 1]);
            let removed = len_before.saturating_sub(runner.store.len());
            if (size >= REPLY_FLUSH_BYTES || removed >= KEYS_PER_STEP) && !is_continued {
                must_yield = true;
            }
            results.push(match &part.slots {
                Slots::One(slot) if must_yield || !serves(*slot) => {
                    PartResult::Partly(vec![*slot], None)
                }
                Slots::One(slot) => {
                    let reply = runner.run(part, *slot);
                    let result = match reply {
                        Reply::Null if part.name() == b"get" && self.origin.is_some() => {
                            missing(&runner, part, *slot)
                        }
                        reply => PartResult::Done(reply),
                    };
                    size += result.size();
                    if size > REPLY_BYTES_MAX {
                        PartResult::Done(Reply::Error(TOO_LARGE.into()))
                    } else {
                        result
                    }
                }
                Slots::Whole(slots) => {
                    let mut other_slots = Vec::new();
                    let mut done = None;
                    for slot in slots {
                        if must_yield || !serves(*slot) {
                            other_slots.push(*slot);
                            continue;
                        }
                        let reply = runner.run(part, *slot);
                        size += reply.size();
                        must_yield = size >= REPLY_FLUSH_BYTES || begun.elapsed() >= STEP_MAX;
                        done = Some(match done {
                            None => reply,
                            Some(done) => merge(done, reply),
                        });
                    }
                    match done {
                        Some(reply) if other_slots.is_empty() => PartResult::Done(reply),
                        done => PartResult::Partly(other_slots, done),
                    }
                }
            });
        }
        drop(store);
        // If the process was paused, another node may have got the slots before the store was read.
        if guards.values().flatten().all(SlotGuard::is_valid) {
            results
        } else {
            vec![PartResult::Uncertain; parts.len()]
        }
    }

    /// Removes expired values, and those of slots that other nodes have taken.
    pub(crate) async fn sweep(&self) {
        let mut next = 0;
        let mut epoch = 0;
        loop {
            sleep(SWEEP_EVERY).await;
            next = self.store().sweep(next);
            let ring = self.ring.now();
            if ring.epoch() == epoch {
                continue;
            }
            epoch = ring.epoch();
            let me = Some(&self.config.member);
            let mut coming = ring.table.moving().iter().filter(|it| it.to.as_ref() == me);
            if coming.any(|it| it.from.is_some()) {
                self.awaits_values.store(true, Ordering::Relaxed);
            }
            let other_slots = (0..SLOTS as u16).filter(|slot| ring.table.server(*slot) != me);
            self.for_each_slot(other_slots.collect(), |store, slot| {
                if store.epoch(slot) < ring.table.slot_epoch(slot) {
                    store.set_epoch(slot, u64::MAX, ring.table.slot_epoch(slot));
                }
            })
            .await;
        }
    }

    /// Changes one slot after the other, and lets other tasks run whenever many keys were removed.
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

/// The slots for which these parts must be refused, because a write is late.
///
/// After the deadline, the client may have got an error, and may have written a newer value. So a
/// write is late if its slot was changed since.
fn late_slots(store: &Store, deadline_ms: u64, parts: &[Part]) -> Vec<u16> {
    let mut late = Vec::new();
    for write in parts.iter().filter(|part| !part.is_read()) {
        for &slot in write.slots.as_slice() {
            if store.changed_at(slot) < deadline_ms {
                continue;
            }
            if write.transaction != 0 {
                // A transaction must not run in part, so nothing runs.
                let all = parts.iter().flat_map(|part| part.slots.as_slice());
                return all.copied().collect();
            }
            late.push(slot);
        }
    }
    late
}

/// The result of a `get` that has missed, if there is an origin.
fn missing(runner: &Runner<'_>, part: &Part, slot: u16) -> PartResult {
    match runner.store.absence(slot, &part.args[1]) {
        Absence::Known => PartResult::Done(Reply::Null),
        Absence::Unknown(old) => PartResult::Missing {
            version: runner.store.version(slot),
            old,
        },
    }
}
