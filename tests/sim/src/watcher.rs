//! A client that reads the event stream.
//!
//! When its node dies or is silent, and sometimes without a reason, it connects again, to a random
//! node, and continues from the last event that it received. Nodes keep no event history in the
//! simulation, so the stream must report missed events as a gap.

use std::time::Duration;

use lockring::service::{EventId, Notice, Service, Subject};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::node::{Collected, Node};
use crate::rng::Rng;

/// The probability, in each millisecond, that it connects again without a reason.
const RECONNECTS_PER_MILLION: u64 = 50;
/// How long it waits before it connects again.
const PAUSE_MS: u64 = 50;
/// How often a stream gives a sign of life, and how long it can be silent. These are the values of
/// the HTTP API and of its clients.
const ALIVE_EVERY: Duration = Duration::from_secs(1);
const SILENCE_MS_MAX: u64 = 4_000;

/// An item that a watcher received.
#[derive(Clone, Debug)]
enum Item {
    /// The stream is open, and starts after this revision.
    Opened(u64),
    Notice(Notice),
    Alive,
}

/// A client that reads the event stream.
#[derive(Debug)]
pub struct Watcher {
    rng: Rng,
    /// The current node, how often that node had been started, and the task that reads the stream
    /// there.
    at: Option<(usize, u64, JoinHandle<()>)>,
    rests_until_ms: u64,
    position: Option<EventId>,
    /// The stream starts after this revision.
    pub since: Option<u64>,
    /// The notices received so far, and when.
    pub received: Vec<(u64, Notice)>,
    /// When the watcher had an open stream: from and until. The current one ends at `u64::MAX`.
    pub open: Vec<(u64, u64)>,
    heard_ms: u64,
    collected: Collected<Item>,
}

impl Watcher {
    /// A watcher that is not connected yet.
    #[must_use]
    pub fn new(rng: Rng) -> Self {
        Self {
            rng,
            at: None,
            rests_until_ms: 0,
            position: None,
            since: None,
            received: Vec::new(),
            open: Vec::new(),
            heard_ms: 0,
            collected: Collected::default(),
        }
    }

    /// Takes the received notices, and connects again if necessary. Returns the number of received
    /// items.
    pub fn act(&mut self, now_ms: u64, nodes: &[Node]) -> usize {
        let items = std::mem::take(&mut *self.collected.lock());
        let count = items.len();
        if count > 0 {
            self.heard_ms = now_ms;
        }

        for item in items {
            let notice = match item {
                Item::Opened(revision) => {
                    self.open.push((now_ms, u64::MAX));
                    if self.since.is_none() {
                        self.since = Some(revision);
                        self.position = Some(EventId::last_of(revision));
                    }
                    continue;
                }
                Item::Notice(notice) => notice,
                Item::Alive => continue,
            };
            self.position = match &notice {
                Notice::Event(position, _) => Some(*position),
                Notice::Gap { to, .. } => self.position.max(Some(EventId::last_of(*to))),
            };
            self.received.push((now_ms, notice));
        }

        if let Some((at, starts, task)) = &self.at {
            let node = &nodes[*at];
            let there = node.process.is_some() && node.starts == *starts && !task.is_finished();
            let there = there && now_ms < self.heard_ms + SILENCE_MS_MAX;
            if there && !self.rng.happens_per_million(RECONNECTS_PER_MILLION) {
                return count;
            }

            task.abort();
            self.at = None;
            if let Some((_, until_ms)) = self.open.last_mut() {
                *until_ms = now_ms.min(*until_ms);
            }
            // Ignore what the old task still adds. The next task continues after the last notice
            // that was taken above.
            self.collected = Collected::default();
            self.rests_until_ms = now_ms + PAUSE_MS;
        }

        if now_ms >= self.rests_until_ms {
            self.begin(nodes);
            self.heard_ms = now_ms;
        }
        count
    }

    fn begin(&mut self, nodes: &[Node]) {
        let up: Vec<usize> = (0..nodes.len())
            .filter(|at| nodes[*at].process.is_some())
            .collect();
        if up.is_empty() {
            return;
        }
        let at = *self.rng.pick(&up);
        let process = nodes[at].process.as_ref().expect("the node is up");
        let follow = follow(
            process.service.clone(),
            self.position,
            self.collected.clone(),
        );
        let task = process.runtime.spawn(follow);
        self.at = Some((at, nodes[at].starts, task));
    }
}

async fn follow(service: Service, position: Option<EventId>, collected: Collected<Item>) {
    let Ok(answer) = service.watch(Subject::Everything, position).await else {
        return;
    };
    let mut watch = answer.body;
    collected.lock().push(Item::Opened(answer.revision));
    loop {
        match timeout(ALIVE_EVERY, watch.next()).await {
            Ok(Some(batch)) => {
                let notices = batch.notices.iter().cloned();
                collected.lock().extend(notices.map(Item::Notice));
            }
            Ok(None) => return,
            Err(_) if service.is_current() => collected.lock().push(Item::Alive),
            Err(_) => {}
        }
    }
}
