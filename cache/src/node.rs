//! Runs commands: those for the slots of this node, and the others at the nodes that serve them.

use std::collections::HashMap;
use std::mem::take;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures_util::future::join_all;
use lockring_client::{Membership, MembershipState, RingSnapshot, RingView, SlotGuard};
use lockring_core::SLOTS;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};

use crate::batch::{Batch, Pending};
use crate::command::{Part, Slots, add};
use crate::origin::Origin;
use crate::peer::{CallError, Peers, Request, Response};
use crate::resp::Reply;
use crate::serve::Config;
use crate::store::{Absence, SlotVersion, Store};
use crate::values::Runner;

/// The purpose of the address that cache nodes have on the ring.
pub(crate) const ADDRESS: &str = "redis";
/// How long a command waits for a slot that is moving.
const PATIENCE: Duration = Duration::from_secs(2);
/// The same for a command about all keys, which would otherwise have to fail.
const PATIENCE_FOR_ALL: Duration = Duration::from_secs(5);
/// Pause between two attempts. It doubles each time.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(80);
/// Maximum number of parts in a request to another node.
const PARTS_PER_REQUEST: usize = 500;
/// The same if they belong to a transaction.
const JOINED_PARTS_MAX: usize = 10_000;
/// When replies have this size, they are sent before others are collected.
const REPLY_SIZE: usize = 1 << 20;
/// Maximum size of the reply to one request.
const REPLY_SIZE_MAX: usize = 64 << 20;
const TOO_LARGE: &str = "ERR the reply is too large";
/// How long a command about all keys can lock the store.
const LOCKED_MAX: Duration = Duration::from_millis(2);
/// It runs for this many slots with keys in any case, because a busy machine can need longer for
/// one, and each further attempt costs time for all slots that remain.
const SLOTS_LEAST: usize = 100;
/// How long expired values are kept for the case that the origin fails, in milliseconds.
const KEEPS_EXPIRED_MS: u64 = 60_000;

/// Interval of the search for values to remove.
const SWEEP_EVERY: Duration = Duration::from_millis(100);

/// What all connections share.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) config: Config,
    pub(crate) ring: RingView,
    /// Set once the node has joined the ring.
    pub(crate) member: OnceLock<Membership>,
    pub(crate) store: Mutex<Store>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) origin: Option<Origin>,
    pub(crate) counters: Counters,
    pub(crate) started: Instant,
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

/// What a node has done with a part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Ran {
    Done(Reply),
    /// The slots that this node does not serve, and the reply for the others.
    Partly(Vec<u16>, Option<Reply>),
    /// A `get` has found nothing that the origin would not know better.
    Missing {
        version: SlotVersion,
        old: Option<bytes::Bytes>,
    },
    /// This node may have lost the slots while it ran the part.
    Uncertain,
}

/// The wall clock, in milliseconds. Clients set the expiry of keys in this time.
pub(crate) fn wall_millis() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    let millis = since.unwrap_or(Duration::ZERO).as_millis();
    // Always before `store::NEVER`, which is `u64::MAX`.
    u64::try_from(millis).unwrap_or(u64::MAX - 1)
}

impl Node {
    pub(crate) fn new(config: Config, ring: RingView) -> Result<Self, String> {
        let origin = config.origin.as_deref().map(Origin::parse).transpose()?;
        let keeps_expired_ms = origin.as_ref().map_or(0, |_| KEEPS_EXPIRED_MS);
        Ok(Self {
            store: Mutex::new(Store::new(config.memory, keeps_expired_ms)),
            peers: Arc::new(Peers::new(
                config.password.as_deref(),
                config.tls.clone(),
                config.silence_max(),
            )),
            origin,
            ring,
            member: OnceLock::new(),
            counters: Counters::default(),
            started: Instant::now(),
            config,
        })
    }

    /// `None` until the node has joined the ring.
    pub(crate) fn state(&self) -> Option<MembershipState> {
        self.member.get().map(Membership::state)
    }

    /// An estimate of the number of keys at all nodes, for `SCAN`.
    pub(crate) fn keys_total(&self) -> usize {
        let slots = self.ring.look(|now| {
            let row = now.member(self.config.member.as_str());
            row.map_or(0, |row| row.slots as usize)
        });
        self.store.lock().len() * SLOTS / slots.max(1)
    }

    /// Runs parts of commands, in order for each slot, until at least the next `wanted` replies are
    /// complete. Pauses when the replies are large, so that the caller can send them.
    pub(crate) async fn run(&self, batch: &mut Batch, wanted: usize) {
        let is_about_all = |it: &Pending| matches!(it.part.slots, Slots::Whole(_));
        let (mut progress, mut pause) = (Instant::now(), PAUSE_MIN);
        while !batch.pending.is_empty() {
            match batch.has(wanted) {
                true if batch.size >= REPLY_SIZE => return,
                false if batch.size >= REPLY_SIZE_MAX => {
                    return batch.refuse(wanted, TOO_LARGE);
                }
                _ => {}
            }
            let patience = match batch.pending.iter().any(is_about_all) {
                true => PATIENCE_FOR_ALL,
                false => PATIENCE,
            };
            let (now, left) = (self.ring.now(), batch.left());
            self.attempt(&now, batch).await;
            if batch.left() < left {
                (progress, pause) = (Instant::now(), PAUSE_MIN);
                // Others can use the store between two attempts.
                yield_now().await;
                continue;
            }
            // Without the cluster, this node may know only an old table.
            let is_lost = self.state() == Some(MembershipState::Lost);
            let is_over = is_lost || progress.elapsed() >= patience;
            let is_hopeless = |it: &mut Pending| is_over || it.is_unreachable && !is_about_all(it);
            let failed = batch.pending.extract_if(.., is_hopeless).collect();
            self.fail(batch, failed).await;
            if batch.pending.is_empty() {
                return;
            }
            // The slots are on their way to other nodes, or a node has a newer table than this one.
            let _ = timeout(pause, self.ring.newer_than(now.epoch())).await;
            pause = PAUSE_MAX.min(pause * 2);
        }
    }

    /// Replies to parts for which no node is available.
    async fn fail(&self, batch: &mut Batch, pending: Vec<Pending>) {
        let count = pending.len() as u64;
        self.counters
            .unavailable
            .fetch_add(count, Ordering::Relaxed);
        let replies = pending.into_iter().map(async |Pending { at, part, .. }| {
            let reply = match &self.origin {
                Some(_) if part.name() == b"get" => self.load(&part, None, None).await,
                _ => part.unavailable(),
            };
            (at, reply)
        });
        for (at, reply) in join_all(replies).await {
            batch.add(at, reply);
        }
    }

    /// Sends each part to the node that serves its slots. What must be tried again remains pending.
    async fn attempt(&self, now: &RingSnapshot, batch: &mut Batch) {
        let (groups, mut again) = self.by_server(now, take(&mut batch.pending));
        let calls = groups.into_iter().map(async |(server, group)| {
            let parts = group.iter().map(|pending| pending.part.clone()).collect();
            let ran = self.run_at(now, server, parts).await;
            (group, ran)
        });
        let mut missing = Vec::new();
        for (group, ran) in join_all(calls).await {
            for (mut pending, ran) in group.into_iter().zip(ran) {
                match ran {
                    Ok(Ran::Done(reply)) => batch.add(pending.at, reply),
                    Ok(Ran::Partly(slots, reply)) => {
                        if let Some(reply) = reply {
                            batch.add(pending.at, reply);
                        }
                        if let Slots::Whole(whole) = &mut pending.part.slots {
                            *whole = slots;
                        }
                        pending.is_unreachable = false;
                        again.push(pending);
                    }
                    Ok(Ran::Missing { version, old }) => missing.push((pending, version, old)),
                    Ok(Ran::Uncertain) | Err(CallError::Unanswered) if !pending.part.is_read() => {
                        let error = "ERR no response from the node with this key; the command may \
                                     have been executed, also later";
                        batch.add(pending.at, Reply::Error(error.into()));
                    }
                    Ok(Ran::Uncertain) | Err(_) => {
                        pending.is_unreachable = true;
                        again.push(pending);
                    }
                }
            }
        }
        let loads = missing.into_iter().map(async |(pending, version, old)| {
            let reply = self.load(&pending.part, Some(version), old).await;
            (pending.at, reply)
        });
        for (at, reply) in join_all(loads).await {
            batch.add(at, reply);
        }
        again.sort_by_key(|pending| pending.at);
        batch.pending = again;
    }

    /// Groups parts by the member that serves their slots. Also returns those without such a
    /// member.
    fn by_server<'a>(
        &self,
        now: &'a RingSnapshot,
        pending: Vec<Pending>,
    ) -> (Vec<(&'a str, Vec<Pending>)>, Vec<Pending>) {
        let (mut groups, mut none) = (Vec::<(&str, Vec<Pending>)>::new(), Vec::new());
        let mut push = |server: Option<&'a str>, pending| match server {
            None => none.push(pending),
            Some(server) => match groups.iter_mut().find(|(other, _)| *other == server) {
                Some((_, group)) => group.push(pending),
                None => groups.push((server, vec![pending])),
            },
        };
        let server = |slot: u16| Some(now.table.server(slot)?.as_str());
        for pending in pending {
            match &pending.part.slots {
                Slots::One(slot) => push(server(*slot), pending),
                Slots::Whole(slots) => {
                    let mut by_server: HashMap<Option<&str>, Vec<u16>> = HashMap::new();
                    for slot in slots {
                        by_server.entry(server(*slot)).or_default().push(*slot);
                    }
                    for (server, slots) in by_server {
                        let part = Part {
                            slots: Slots::Whole(slots),
                            ..pending.part.clone()
                        };
                        push(server, Pending { part, ..pending });
                    }
                }
            }
        }
        (groups, none)
    }

    async fn run_at(
        &self,
        now: &RingSnapshot,
        server: &str,
        parts: Vec<Part>,
    ) -> Vec<Result<Ran, CallError>> {
        let epoch = now.epoch();
        if server == self.config.member.as_str() {
            return self.execute(epoch, &parts).into_iter().map(Ok).collect();
        }
        let Some(address) = now.address(server, ADDRESS) else {
            return vec![Err(CallError::NotSent); parts.len()];
        };
        let count = parts.len() as u64;
        self.counters.forwarded.fetch_add(count, Ordering::Relaxed);
        let silence_max = self.config.silence_max();
        let mut ran: Vec<Result<Ran, CallError>> = Vec::new();
        let mut is_complete = true;
        while is_complete && ran.len() < parts.len() {
            let rest = &parts[ran.len()..];
            // A long request would look like a node that does not respond.
            let mut end = PARTS_PER_REQUEST.min(rest.len());
            while end < rest.len().min(JOINED_PARTS_MAX) && rest[end].is_joined(&rest[end - 1]) {
                end += 1;
            }
            let parts = rest[..end].to_vec();
            let called = self
                .peers
                .call(address, Request::Run { epoch, parts }, silence_max);
            match called.await {
                Ok(Response::Ran(new)) => {
                    let is_done = |ran: &_| matches!(ran, Ran::Done(_) | Ran::Missing { .. });
                    is_complete = new.iter().all(is_done);
                    ran.extend(new.into_iter().map(Ok));
                }
                other => {
                    let error = match other {
                        Ok(Response::Lost) => CallError::NotSent,
                        other => other.err().unwrap_or(CallError::Unanswered),
                    };
                    is_complete = false;
                    ran.resize(ran.len() + end, Err(error));
                }
            }
        }
        // If a part must be tried again, later ones for the same slot must wait, too.
        let rest = parts[ran.len()..].iter().map(|part| part.slots.as_slice());
        ran.extend(rest.map(|slots| Ok(Ran::Partly(slots.to_vec(), None))));
        ran
    }

    /// Runs parts for the slots that this node serves. `epoch` is that of the table with which they
    /// were addressed. If a slot was taken later, the part is refused, because others for the same
    /// slot may have been refused before.
    pub(crate) fn execute(&self, epoch: u64, parts: &[Part]) -> Vec<Ran> {
        // Decided once for each slot, so that all parts for it are run, or none.
        let mut guards: HashMap<u16, Option<SlotGuard>> = HashMap::new();
        let mut serves = |slot: u16| {
            let guard = guards.entry(slot).or_insert_with(|| {
                let guard = self.member.get()?.serve_slot(slot).ok()?;
                (guard.epoch() <= epoch).then_some(guard)
            });
            guard.is_some()
        };
        let mut store = self.store.lock();
        let mut runner = Runner {
            store: &mut store,
            now: wall_millis(),
        };
        // When the replies are large, or the store was locked for long, the remaining parts are
        // left for another call. All of them, so that they stay in order.
        let (begun, mut size, mut ran) = (Instant::now(), 0, Vec::new());
        let mut is_over = false;
        for (nth, part) in parts.iter().enumerate() {
            let is_continued = nth > 0 && part.is_joined(&parts[nth - 1]);
            is_over |= size >= REPLY_SIZE && !is_continued;
            ran.push(match &part.slots {
                Slots::One(slot) if is_over || !serves(*slot) => Ran::Partly(vec![*slot], None),
                Slots::One(slot) => {
                    let reply = runner.run(part, *slot);
                    size += reply.size();
                    match reply {
                        _ if size > REPLY_SIZE_MAX => Ran::Done(Reply::Error(TOO_LARGE.into())),
                        Reply::Null if part.name() == b"get" && self.origin.is_some() => {
                            missing(&runner, part, *slot)
                        }
                        reply => Ran::Done(reply),
                    }
                }
                Slots::Whole(slots) => {
                    let (mut others, mut done, mut with_keys) = (Vec::new(), None, 0);
                    for slot in slots {
                        if is_over || !serves(*slot) {
                            others.push(*slot);
                            continue;
                        }
                        with_keys += runner.store.entries(*slot, None, 0).take(1).count();
                        let reply = runner.run(part, *slot);
                        size += reply.size();
                        let is_late = with_keys >= SLOTS_LEAST && begun.elapsed() >= LOCKED_MAX;
                        is_over = size >= REPLY_SIZE || is_late;
                        done = Some(match done {
                            None => reply,
                            Some(done) => add(done, reply),
                        });
                    }
                    match done {
                        Some(reply) if others.is_empty() => Ran::Done(reply),
                        done => Ran::Partly(others, done),
                    }
                }
            });
        }
        drop(store);
        // If the process was paused, another node may have got the slots before the store was read.
        match guards.values().flatten().all(SlotGuard::is_valid) {
            true => ran,
            false => vec![Ran::Uncertain; parts.len()],
        }
    }

    /// Removes expired values, and those of slots that other nodes have taken.
    pub(crate) async fn sweep(&self) {
        let (mut next, mut epoch) = (0, 0);
        loop {
            sleep(SWEEP_EVERY).await;
            next = self.store.lock().sweep(next, wall_millis());
            let now = self.ring.now();
            if now.epoch() == epoch {
                continue;
            }
            epoch = now.epoch();
            let me = Some(&self.config.member);
            let others = (0..SLOTS as u16).filter(|slot| now.table.server(*slot) != me);
            for slot in others {
                let mut store = self.store.lock();
                if store.epoch(slot) < now.table.slot_epoch(slot) {
                    store.renew(slot, u64::MAX, now.table.slot_epoch(slot));
                }
            }
        }
    }
}

/// What is known about a key without a value.
fn missing(runner: &Runner<'_>, part: &Part, slot: u16) -> Ran {
    match runner.store.absence(&part.words[1], runner.now) {
        Absence::Known => Ran::Done(Reply::Null),
        Absence::Unknown(old) => Ran::Missing {
            version: runner.store.version(slot),
            old,
        },
    }
}
