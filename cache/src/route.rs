//! Sends the parts of commands to the nodes that serve their slots, and tries again if they move.

use std::collections::HashMap;
use std::mem::take;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use lockring_client::{MembershipState, RingSnapshot};
use tokio::task::yield_now;
use tokio::time::timeout;

use crate::batch::{Batch, Pending};
use crate::command::{Part, Slots};
use crate::node::{Node, REPLY_SIZE, REPLY_SIZE_MAX, TOO_LARGE};
use crate::origin::fill;
use crate::peer::{CallError, Peer, Ran, Request, Response};
use crate::reply::Reply;
use crate::store::SlotVersion;

/// How long a command waits for a slot that is moving.
const PATIENCE: Duration = Duration::from_secs(2);
/// The same for a command about all keys, which would otherwise have to fail.
const PATIENCE_FOR_ALL: Duration = Duration::from_secs(5);
/// Pause before the third attempt. It doubles each time.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(80);
/// Maximum number of parts in a request to another node.
const PARTS_PER_REQUEST: usize = 500;
/// The same if they belong to a transaction.
const JOINED_PARTS_MAX: usize = 10_000;

impl Node {
    /// Runs parts of commands, in order for each slot, until at least the next `wanted` replies are
    /// complete. Pauses when the replies are large, so that the caller can send them.
    pub(crate) async fn run(&self, batch: &mut Batch, wanted: usize) {
        let is_about_all = |it: &Pending| matches!(it.part.slots, Slots::Whole(_));
        let mut progress = Instant::now();
        let mut pause = Duration::ZERO;
        while !batch.pending.is_empty() {
            match batch.has(wanted) {
                true if batch.size >= REPLY_SIZE => return,
                false if batch.size >= REPLY_SIZE_MAX => {
                    return batch.refuse(wanted, TOO_LARGE);
                }
                _ => {}
            }
            let patience = if batch.pending.iter().any(is_about_all) {
                PATIENCE_FOR_ALL
            } else {
                PATIENCE
            };
            let now = self.ring.now();
            let left = batch.left();
            self.attempt(&now, batch).await;
            if batch.left() < left {
                progress = Instant::now();
                pause = Duration::ZERO;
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
            pause = (pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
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
                                     have been executed";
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
        let mut groups = Vec::<(&str, Vec<Pending>)>::new();
        let mut none = Vec::new();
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
            return self
                .execute(epoch, u64::MAX, &parts)
                .into_iter()
                .map(Ok)
                .collect();
        }
        let Some(peer) = now.member(server).and_then(Peer::of) else {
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
                .call(&peer, Request::Run { epoch, parts }, silence_max);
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

    /// The reply to a `get` whose key is not in the cache: the value of the origin, which is then
    /// stored. `old` is the value that has expired last. Without the `version` of the slot,
    /// the node with the key cannot be reached, and nothing is stored.
    async fn load(&self, part: &Part, version: Option<SlotVersion>, old: Option<Bytes>) -> Reply {
        let Some(origin) = &self.origin else {
            return Reply::Null;
        };
        let waiting = origin.wait_for(part.words[1].clone(), version);
        let mut is_first = false;
        let loaded = waiting.cell.get_or_init(|| {
            is_first = true;
            origin.load(&part.words[1])
        });
        let loaded = loaded.await.clone();
        // The first one stores the value. Until then, others need not load it again.
        if let (true, Ok((value, lives_for)), Some(version)) = (is_first, &loaded, version)
            && *lives_for > 0
        {
            let fill = fill(part, version, value.clone(), *lives_for);
            // If this fails, the next client loads the value again.
            let mut batch = Batch::new(vec![fill]);
            Box::pin(self.run(&mut batch, 1)).await;
        }
        if is_first {
            waiting.remove();
        }
        match (loaded, old) {
            (Ok((value, _)), _) => value.map_or(Reply::Null, Reply::Bulk),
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
