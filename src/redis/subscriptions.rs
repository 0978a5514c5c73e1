//! Delivers pub/sub messages to subscribers, and wakes clients that are blocked on a key.
//!
//! A message is part of the operation that publishes it, so every node gets it when it applies that
//! operation. One message can have many thousands of subscriptions. So each access token has a task
//! that fans messages out to its connections. The time of that task is charged to the token.
//!
//! **No message is lost without notice.** If a client or its token is too slow, or the node has
//! skipped operations with a snapshot, the connection is closed. Libraries then reconnect. Those
//! that do not check their locks then get the last message again, see [`WakeUps`].

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use lockring_core::What;
use parking_lot::Mutex;
use patricia_tree::PatriciaMap;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::data::decode_bytes;
use super::libraries::WakeUps;
use crate::access::{Charge, ConnectionBudget, Tenant};
use crate::service::AppliedEvents;
use crate::step::{Steps, measured};

/// The memory that the unread messages of a connection can use.
pub(super) const UNREAD_BYTES_MAX: usize = 64 * 1024;
/// Bytes that each message counts in addition to its channel and payload.
const MESSAGE_BYTES: usize = 64;
/// Bytes that each subscription counts in addition to the copies of its name.
const TOPIC_BYTES: usize = 512;
/// Messages that can wait for the task of an access token.
const QUEUED_MAX: usize = 4096;

/// What a connection can wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Messages on a channel.
    Channel,
    /// Messages on all channels with a prefix.
    Prefix,
    /// A change of a lock.
    Key,
}

#[derive(Debug)]
pub(super) struct Message {
    /// Its channel, or the lock that has changed.
    pub(super) name: Box<str>,
    /// `None` for a change of a lock.
    pub(super) text: Option<Vec<u8>>,
}

/// A message, and the subscription that it is for.
#[derive(Clone, Debug)]
pub(super) struct Notice {
    pub(super) message: Arc<Message>,
    pub(super) kind: Kind,
    /// The length of the subscribed name, which is a prefix of the message's name, or all of it.
    length: usize,
}

/// The notices that a connection has not read yet.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    unread: Mutex<Unread>,
    arrived: Notify,
}

#[derive(Debug, Default)]
struct Unread {
    notices: Vec<Notice>,
    bytes: usize,
    /// Whether notices are missing.
    has_gap: bool,
}

/// The clients that wait at this node.
#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    groups: Mutex<Vec<Weak<Group>>>,
    pub(super) wake_ups: Mutex<WakeUps>,
}

/// The connections of one access token. It exists as long as one of them refers to it.
#[derive(Debug)]
pub(super) struct Group {
    tenant: Tenant,
    topics: Arc<Topics>,
    /// `None` only wakes the task.
    queue: mpsc::Sender<Option<Arc<Message>>>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Debug, Default)]
struct Topics {
    tables: Mutex<Tables>,
    /// Whether the task has missed messages.
    has_gap: AtomicBool,
}

#[derive(Debug, Default)]
struct Tables {
    /// For each [`Kind`], the subscribers of each name. A hash table would stall while it resizes.
    by_name: [BTreeMap<String, Inboxes>; 3],
    /// The names of [`Kind::Prefix`].
    prefixes: PatriciaMap<()>,
}

/// Inboxes by their addresses.
type Inboxes = BTreeMap<usize, Arc<Inbox>>;

/// What one connection waits for.
#[derive(Debug)]
pub(super) struct Waiting {
    pub(super) inbox: Arc<Inbox>,
    group: Option<Arc<Group>>,
    /// For each [`Kind`], the names, and how the client has written them.
    names: [BTreeMap<String, Vec<u8>>; 3],
    /// The memory for its subscriptions.
    memory: Charge,
}

/// A blocked `BLPOP` or `BRPOP`.
#[derive(Debug)]
pub(super) struct Pop {
    /// `None` if it has no timeout.
    pub(super) deadline: Option<Instant>,
}

impl Notice {
    /// The name of the subscription.
    pub(super) fn topic(&self) -> &str {
        &self.message.name[..self.length]
    }
}

impl Inbox {
    /// Waits for notices. `None` if some are missing.
    pub(super) async fn next(&self) -> Option<Vec<Notice>> {
        self.arrived.notified().await;
        let mut unread = self.unread.lock();
        if unread.has_gap {
            return None;
        }
        Some(std::mem::take(&mut *unread).notices)
    }

    fn add(&self, notice: &Notice) {
        let mut unread = self.unread.lock();
        let Message { name, text } = &*notice.message;
        // A change of a lock is not queued: it only wakes the connection.
        if let Some(text) = text
            && !unread.has_gap
        {
            unread.bytes += MESSAGE_BYTES + name.len() + text.len();
            unread.notices.push(notice.clone());
            if unread.bytes > UNREAD_BYTES_MAX {
                unread.has_gap = true;
                unread.notices = Vec::new();
            }
        }
        self.arrived.notify_one();
    }

    /// Records that messages are missing. The connection is then closed.
    pub(super) fn mark_gap(&self) {
        self.unread.lock().has_gap = true;
        self.arrived.notify_one();
    }
}

impl Waiting {
    pub(super) fn new(budget: &Arc<ConnectionBudget>) -> Self {
        Self {
            inbox: Arc::default(),
            group: None,
            names: Default::default(),
            memory: budget.charge(0),
        }
    }

    pub(super) fn names(&self, kind: Kind) -> &BTreeMap<String, Vec<u8>> {
        &self.names[kind as usize]
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.memory.bytes() == 0
    }

    /// Joins the group of this access token. Drops any subscriptions made with another token.
    pub(super) fn join(&mut self, all: &Subscriptions, tenant: &Tenant, budget: &ConnectionBudget) {
        if !self.group.as_ref().is_some_and(|it| it.tenant.is(tenant)) {
            self.leave();
            self.group = Some(all.group_of(tenant, budget));
        }
    }

    fn leave(&mut self) {
        for kind in [Kind::Channel, Kind::Prefix, Kind::Key] {
            self.remove_all(kind);
        }
    }

    /// Adds a subscription, after [`Self::join`].
    pub(super) fn add(&mut self, kind: Kind, name: &str, written: &[u8]) {
        if let Some(group) = &self.group
            && !self.names(kind).contains_key(name)
        {
            self.names[kind as usize].insert(name.to_owned(), written.to_vec());
            self.memory
                .set(self.memory.bytes() + bytes_of_topic(name, written));
            let Tables { by_name, prefixes } = &mut *group.topics.tables.lock();
            let inboxes = by_name[kind as usize].entry(name.to_owned()).or_default();
            if kind == Kind::Prefix && inboxes.is_empty() {
                prefixes.insert(name, ());
            }
            inboxes.insert(Arc::as_ptr(&self.inbox).addr(), Arc::clone(&self.inbox));
        }
    }

    pub(super) fn remove(&mut self, kind: Kind, name: &str) {
        let name = self.names[kind as usize].remove_entry(name);
        self.unsubscribe(kind, name);
    }

    pub(super) fn remove_all(&mut self, kind: Kind) {
        let names = std::mem::take(&mut self.names[kind as usize]);
        self.unsubscribe(kind, names);
    }

    fn unsubscribe(&mut self, kind: Kind, names: impl IntoIterator<Item = (String, Vec<u8>)>) {
        let Some(group) = &self.group else { return };
        let Tables { by_name, prefixes } = &mut *group.topics.tables.lock();
        let table = &mut by_name[kind as usize];
        for (name, written) in names {
            self.memory
                .set(self.memory.bytes() - bytes_of_topic(&name, &written));
            let inboxes = table.get_mut(&name).expect("it was added");
            inboxes.remove(&Arc::as_ptr(&self.inbox).addr());
            if inboxes.is_empty() {
                table.remove(&name);
                if kind == Kind::Prefix {
                    prefixes.remove(&name);
                }
            }
        }
    }
}

const fn bytes_of_topic(name: &str, written: &[u8]) -> usize {
    TOPIC_BYTES + 2 * name.len() + written.len()
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.leave();
    }
}

impl Subscriptions {
    fn groups(&self) -> Vec<Arc<Group>> {
        self.groups
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .collect()
    }

    fn group_of(&self, tenant: &Tenant, budget: &ConnectionBudget) -> Arc<Group> {
        let mut all = self.groups.lock();
        all.retain(|group| group.strong_count() > 0);
        let mut groups = all.iter().filter_map(Weak::upgrade);
        if let Some(group) = groups.find(|group| group.tenant.is(tenant)) {
            return group;
        }
        let topics = Arc::<Topics>::default();
        let budget = budget.for_task();
        let (queue, messages) = mpsc::channel(QUEUED_MAX);
        let group = Arc::new(Group {
            tenant: tenant.clone(),
            topics: Arc::clone(&topics),
            queue,
            _task: AbortOnDropHandle::new(tokio::spawn(measured(async move {
                budget.run(pin!(topics.deliver(messages, &budget))).await;
            }))),
        });
        all.push(Arc::downgrade(&group));
        group
    }

    /// Forwards the messages and lock changes of applied entries until the node stops.
    pub(super) async fn follow(&self, mut applied: Receiver<Arc<AppliedEvents>>) {
        let mut steps = Steps::default();
        loop {
            match applied.recv().await {
                Ok(applied) if !applied.gap => self.fan_out(&applied, &mut steps).await,
                Ok(_) | Err(RecvError::Lagged(_)) => {
                    *self.wake_ups.lock() = WakeUps::default();
                    for group in &self.groups() {
                        group.mark_gap();
                    }
                }
                Err(RecvError::Closed) => return,
            }
        }
    }

    async fn fan_out(&self, applied: &AppliedEvents, steps: &mut Steps) {
        // Record the wake-ups first, so that a client that subscribes now gets each one either live
        // or as a replay.
        for message in &applied.messages {
            let remember = || {
                self.wake_ups
                    .lock()
                    .add(message.channel.as_str(), &message.text)
            };
            steps.run(remember).await;
        }
        for group in self.groups() {
            if !group.topics.tables.lock().by_name[Kind::Key as usize].is_empty() {
                for event in &applied.events {
                    if let What::Granted { lock, .. } | What::ValueSet { lock, .. } = &event.what {
                        steps.run(|| group.offer(lock.as_str(), None)).await;
                    }
                }
            }
            for message in &applied.messages {
                let channel = message.channel.as_str();
                let text = Some(&*message.text);
                steps.run(|| group.offer(channel, text)).await;
            }
        }
    }

    /// Passes a message on to the clients of this node.
    pub(super) fn publish(&self, channel: &str, text: &str) {
        for group in &self.groups() {
            group.offer(channel, Some(text));
        }
    }
}

impl Group {
    /// Queues a message or a change, if a connection waits for it.
    fn offer(&self, name: &str, text: Option<&str>) {
        let is_wanted = {
            let Tables { by_name, prefixes } = &*self.topics.tables.lock();
            let [channels, _, keys] = by_name;
            let has_prefix = || prefixes.common_prefixes(name.as_bytes()).next().is_some();
            match text {
                Some(_) => channels.contains_key(name) || has_prefix(),
                None => keys.contains_key(name),
            }
        };
        if is_wanted {
            let name = name.into();
            let text = text.map(decode_bytes);
            let queued = self.queue.try_send(Some(Arc::new(Message { name, text })));
            if queued.is_err() {
                self.mark_gap();
            }
        }
    }

    /// Tells the task that it has missed messages.
    fn mark_gap(&self) {
        self.topics.has_gap.store(true, Ordering::Release);
        // If the queue is full, the task will run anyway.
        let _ = self.queue.try_send(None);
    }
}

impl Topics {
    /// The task of a group.
    async fn deliver(
        &self,
        mut queue: mpsc::Receiver<Option<Arc<Message>>>,
        budget: &ConnectionBudget,
    ) {
        while let Some(message) = queue.recv().await {
            let has_gap = self.has_gap.swap(false, Ordering::Acquire);
            if has_gap {
                while queue.try_recv().is_ok() {}
                self.report_gap();
                continue;
            }
            for notice in message.map(|it| self.notices(&it)).unwrap_or_default() {
                budget.step().await;
                for inbox in self.inboxes(&notice) {
                    inbox.add(&notice);
                }
            }
        }
    }

    /// The inboxes for a notice. They are copied, so that other threads wait less for the tables.
    fn inboxes(&self, notice: &Notice) -> Vec<Arc<Inbox>> {
        let table = &self.tables.lock().by_name[notice.kind as usize];
        let inboxes = table.get(notice.topic()).into_iter();
        inboxes.flat_map(Inboxes::values).cloned().collect()
    }

    /// A notice for each subscription that may want the message.
    fn notices(&self, message: &Arc<Message>) -> Vec<Notice> {
        let name = message.name.as_bytes();
        let notice = |kind, length| Notice {
            message: Arc::clone(message),
            kind,
            length,
        };
        if message.text.is_none() {
            return vec![notice(Kind::Key, name.len())];
        }
        let table = &self.tables.lock().prefixes;
        let prefixes = table.common_prefixes(name);
        let prefixes = prefixes.map(|(prefix, _)| notice(Kind::Prefix, prefix.len()));
        let channel = notice(Kind::Channel, name.len());
        [channel].into_iter().chain(prefixes).collect()
    }

    /// Closes the connections that may have missed messages, and wakes those blocked on a key.
    fn report_gap(&self) {
        let [channels, prefixes, keys] = &self.tables.lock().by_name;
        for (_, inbox) in channels.values().chain(prefixes.values()).flatten() {
            inbox.mark_gap();
        }
        for (_, inbox) in keys.values().flatten() {
            inbox.arrived.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subscriber(all: &Subscriptions, tenant: &Tenant, kind: Kind, name: &str) -> Waiting {
        let budget = ConnectionBudget::new(&Arc::default());
        let mut waiting = Waiting::new(&budget);
        waiting.join(all, tenant, &budget);
        waiting.add(kind, name, name.as_bytes());
        waiting
    }

    /// Regression test: they were counted only after the request, which can take long.
    #[tokio::test]
    async fn subscriptions_count_as_soon_as_they_exist() {
        let budget = ConnectionBudget::new(&Arc::default());
        let mut waiting = Waiting::new(&budget);
        waiting.join(&Subscriptions::default(), &Tenant::default(), &budget);
        let add_all = async {
            for nth in 0..22_000 {
                waiting.add(Kind::Key, &format!("{nth:512}"), &[]);
            }
        };
        budget.run(pin!(add_all)).await;
        assert!(budget.closing.is_cancelled());
    }

    #[tokio::test]
    async fn slow_reader_loses_its_connection_and_no_memory_is_kept() {
        let all = Subscriptions::default();
        let tenant = Tenant::default();
        let slow = subscriber(&all, &tenant, Kind::Prefix, "a");
        let last = subscriber(&all, &tenant, Kind::Channel, "b");
        for _ in 0..UNREAD_BYTES_MAX / 1000 + 1 {
            all.publish("a1", &"x".repeat(1000));
        }
        all.publish("b", "");
        assert_eq!(last.inbox.next().await.unwrap()[0].topic(), "b");
        assert!(slow.inbox.next().await.is_none());
        assert!(slow.inbox.unread.lock().notices.is_empty());
    }

    #[tokio::test]
    async fn token_that_gets_too_many_messages_does_not_affect_another() {
        let all = Subscriptions::default();
        let flooded = subscriber(&all, &Tenant::default(), Kind::Channel, "a");
        let other = subscriber(&all, &Tenant::default(), Kind::Channel, "b");
        for _ in 0..=QUEUED_MAX {
            all.publish("a", "");
        }
        all.publish("b", "free");
        assert!(flooded.inbox.next().await.is_none());
        assert_eq!(other.inbox.next().await.unwrap().len(), 1);
    }
}
