//! Sends the parts of commands to the nodes that serve their slots, and retries if the slots move.

use std::mem::take;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use hashbrown::HashMap;
use lockring_client::{MembershipState, RingSnapshot};
use tokio::task::yield_now;
use tokio::time::timeout;

use crate::batch::{Batch, Pending, TRANSACTION_PARTS_MAX};
use crate::budget::NO_ROOM_FOR_REPLY;
use crate::command::{Part, Slots};
use crate::node::{Node, REPLY_BYTES_MAX, REPLY_FLUSH_BYTES, Routed, TOO_LARGE};
use crate::origin::{Found, fill};
use crate::peer::{CallError, PartResult, Peer, Request, Response, connect_within};
use crate::reply::Reply;
use crate::store::SlotVersion;

/// How long a command waits for a slot that is moving.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// The same for a command about all keys, which would otherwise have to fail.
const ALL_KEYS_WAIT_MAX: Duration = Duration::from_secs(5);
/// Backoff before the third attempt. It doubles each time.
const BACKOFF_MIN: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_millis(80);
/// Maximum number of parts in a request to another node, except for a transaction.
const PARTS_PER_REQUEST: usize = 500;

impl Node {
    /// Runs parts of commands, in order for each slot, until at least the next `wanted` replies are
    /// complete. Pauses when the replies are large, so that the caller can send them.
    pub(crate) async fn run(&self, batch: &mut Batch, wanted: usize) {
        let is_on_all_keys = |it: &Pending| matches!(it.part.slots, Slots::Whole(_));
        let mut last_progress = Instant::now();
        let mut backoff = Duration::ZERO;
        let mut charge = self.budget.charge();
        loop {
            let ring = self.ring.now();
            batch.fill_window(ring.members.len());
            if batch.pending.is_empty() {
                return;
            }

            let is_complete = batch.has(wanted);
            if is_complete && batch.size >= REPLY_FLUSH_BYTES {
                return;
            }
            if !is_complete && batch.size >= REPLY_BYTES_MAX {
                batch.refuse(wanted, TOO_LARGE);
                return;
            }

            charge.set(batch.size);
            let is_on_many_keys = wanted > 1 || is_on_all_keys(&batch.pending[0]);
            if !is_complete && is_on_many_keys && charge.is_over_budget() {
                batch.refuse(wanted, NO_ROOM_FOR_REPLY);
                return;
            }

            let wait_max = if batch.pending.iter().any(is_on_all_keys) {
                ALL_KEYS_WAIT_MAX
            } else {
                WAIT_MAX
            };
            let left = batch.left();
            let begun = Instant::now();
            let end = batch.runnable_end(wanted);
            self.attempt(&ring, batch, end).await;

            let has_progressed = batch.left() < left;
            if has_progressed {
                last_progress = Instant::now();
                backoff = Duration::ZERO;
                // Others can use the store between two attempts.
                yield_now().await;
                // Do not wait a second time for a node that is silent.
                if last_progress - begun < connect_within(self.config.silence_max()) {
                    continue;
                }
            }

            // Without the cluster, this node may know only a stale ring table.
            let is_lost = self.state() == Some(MembershipState::Lost);
            batch.has_given_up |= is_lost || last_progress.elapsed() >= wait_max;
            // After progress, the other parts may only have yielded.
            let gives_up = batch.has_given_up && !has_progressed;
            let must_fail = |it: &mut Pending| {
                (gives_up && it.at < end) || (it.is_unreachable && !is_on_all_keys(it))
            };
            let failed = batch.pending.extract_if(.., must_fail).collect();
            self.fail(batch, failed).await;
            if batch.pending.is_empty() {
                yield_now().await;
                continue;
            }
            // The slots are on their way to other nodes, or a node has a newer table than this one.
            let _ = timeout(backoff, self.ring.newer_than(ring.epoch())).await;
            backoff = (backoff * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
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

    /// Sends each part before the position `end` to the node that serves its slots. Parts that need
    /// a retry remain pending.
    async fn attempt(&self, ring: &RingSnapshot, batch: &mut Batch, end: usize) {
        let mut runnable = take(&mut batch.pending);
        let later = runnable.split_off(runnable.partition_point(|it| it.at < end));
        let (groups, mut retries) = self.by_server(ring, runnable);
        let calls = groups.into_iter().map(async |(server, group)| {
            let parts = group.iter().map(|pending| pending.part.clone()).collect();
            let results = self.run_at(ring, server, parts).await;
            (group, results)
        });

        let mut missing = Vec::new();
        for (group, results) in join_all(calls).await {
            for (mut pending, result) in group.into_iter().zip(results) {
                match result {
                    Ok(PartResult::Done(reply)) => batch.add(pending.at, reply),
                    Ok(PartResult::Partly(slots, reply)) => {
                        if let Some(reply) = reply {
                            batch.add(pending.at, reply);
                        }
                        if let Slots::Whole(whole) = &mut pending.part.slots {
                            *whole = slots;
                        }
                        pending.is_unreachable = false;
                        retries.push(pending);
                    }
                    Ok(PartResult::Missing { version, old }) => {
                        missing.push((pending, version, old))
                    }
                    Ok(PartResult::Uncertain) | Err(CallError::Unanswered)
                        if !pending.part.is_read() =>
                    {
                        let error = "ERR no response from the node with this key; the command may \
                                     have been executed";
                        batch.add(pending.at, Reply::Error(error.into()));
                    }
                    Ok(PartResult::Uncertain) | Err(_) => {
                        pending.is_unreachable = true;
                        retries.push(pending);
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

        retries.sort_by_key(|pending| pending.at);
        retries.extend(later);
        batch.pending = retries;
    }

    /// Groups parts by the member that serves their slots. Also returns those without such a
    /// member.
    fn by_server<'a>(
        &self,
        ring: &'a RingSnapshot,
        pending: Vec<Pending>,
    ) -> (Vec<(&'a str, Vec<Pending>)>, Vec<Pending>) {
        let mut groups = Vec::<(&str, Vec<Pending>)>::new();
        let mut unrouted = Vec::new();
        let mut push = |server: Option<&'a str>, pending| match server {
            None => unrouted.push(pending),
            Some(server) => match groups.iter_mut().find(|(other, _)| *other == server) {
                Some((_, group)) => group.push(pending),
                None => groups.push((server, vec![pending])),
            },
        };

        let server = |slot: u16| Some(ring.table.server(slot)?.as_str());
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

        (groups, unrouted)
    }

    async fn run_at(
        &self,
        ring: &RingSnapshot,
        server: &str,
        parts: Vec<Part>,
    ) -> Vec<Result<PartResult, CallError>> {
        let epoch = ring.epoch();
        if server == self.config.member.as_str() {
            let routed = Routed {
                epoch,
                deadline_ms: None,
            };
            return self.execute(routed, &parts).into_iter().map(Ok).collect();
        }

        let Some(peer) = ring.member(server).and_then(Peer::of) else {
            return vec![Err(CallError::NotSent); parts.len()];
        };
        let parts_total = parts.len();
        self.counters
            .forwarded
            .fetch_add(parts_total as u64, Ordering::Relaxed);

        let silence_max = self.config.silence_max();
        let mut results: Vec<Result<PartResult, CallError>> = Vec::new();
        let mut is_complete = true;
        let mut size = 0;
        while is_complete && size < REPLY_FLUSH_BYTES && results.len() < parts.len() {
            let rest = &parts[results.len()..];
            // A long request would look like a node that does not respond.
            let mut end = PARTS_PER_REQUEST.min(rest.len());
            while end < rest.len().min(PARTS_PER_REQUEST + TRANSACTION_PARTS_MAX)
                && rest[end].is_same_transaction(&rest[end - 1])
            {
                end += 1;
            }

            let parts = rest[..end].to_vec();
            let called = self
                .peers
                .call(&peer, Request::Run { epoch, parts }, silence_max);
            match called.await {
                Ok(Response::Ran(new)) => {
                    let is_done =
                        |it: &_| matches!(it, PartResult::Done(_) | PartResult::Missing { .. });
                    is_complete = new.iter().all(is_done);
                    size += new.iter().map(PartResult::size).sum::<usize>();
                    results.extend(new.into_iter().map(Ok));
                }
                other => {
                    let error = match other {
                        Ok(Response::Lost) => CallError::NotSent,
                        other => other.err().unwrap_or(CallError::Unanswered),
                    };
                    results.resize(results.len() + end, Err(error));
                    results.resize(parts_total, Err(CallError::NotSent));
                }
            }
        }

        // If a part must be retried, later ones for the same slot must wait, too.
        let rest = parts[results.len()..]
            .iter()
            .map(|part| part.slots.as_slice());
        results.extend(rest.map(|slots| Ok(PartResult::Partly(slots.to_vec(), None))));
        results
    }

    /// The reply to a `get` whose key is not in the cache: the value of the origin, which is then
    /// stored. `old` is the value that has expired last. Without the `version` of the slot,
    /// the node with the key cannot be reached, and nothing is stored.
    async fn load(&self, part: &Part, version: Option<SlotVersion>, old: Option<Bytes>) -> Reply {
        let Some(origin) = &self.origin else {
            return Reply::Null;
        };

        let waiting = origin.wait_for_load(part.args[1].clone(), version);
        let mut is_first = false;
        let loaded = waiting.cell.get_or_init(|| {
            is_first = true;
            origin.load(&part.args[1])
        });
        let loaded = loaded.await.clone();

        // The client that has loaded the value stores it. Until then, others need not load it
        // again.
        if is_first
            && let Ok(Found { value, ttl_ms }) = &loaded
            && let Some(version) = version
            && *ttl_ms > 0
        {
            let fill = fill(part, version, value.clone(), *ttl_ms);
            // If this fails, the next client loads the value again.
            let mut batch = Batch::new(std::iter::once(fill));
            Box::pin(self.run(&mut batch, 1)).await;
        }
        if is_first {
            waiting.remove();
        }

        match (loaded, old) {
            (Ok(found), _) => found.value.map_or(Reply::Null, Reply::Bulk),
            (Err(error), Some(old)) => {
                tracing::debug!(error, "the origin has failed, using an old value");
                Reply::Bulk(old)
            }
            (Err(error), None) => {
                let error = format!("ERR cannot load the value from the origin: {error}");
                Reply::Error(error.into())
            }
        }
    }
}
