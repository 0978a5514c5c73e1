//! Clients that wait for something: for the messages of other clients, or until a key has changed.
//!
//! A message is part of the operation that publishes it, so every node gets it when it applies that
//! operation. One task for each node passes messages on to the connections that have subscribed.
//!
//! **No message is lost without notice.** If a client reads too slowly, or the node has skipped
//! operations with a snapshot, the connection is closed. Libraries then connect again, and look at
//! their locks before they wait.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use lockring_core::What;
use parking_lot::Mutex;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tokio::time::Instant;

use super::data::bytes_of;
use crate::service::AppliedEvents;

/// The memory that the unread messages of a connection can use.
const UNREAD_BYTES_MAX: usize = 64 * 1024;
/// Bytes that each message counts in addition to its texts.
const MESSAGE_BYTES: usize = 64;

/// What a connection can wait for: its kind, and a name.
pub(super) type Topic = (Kind, String);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// Messages on a channel.
    Channel,
    /// Messages on all channels with this prefix.
    Prefix,
    /// A change of the lock with this name.
    Key,
}

/// What has happened.
#[derive(Clone, Debug)]
pub(super) enum Notice {
    Message {
        topic: Topic,
        channel: Arc<str>,
        text: Arc<[u8]>,
    },
    KeyChanged,
}

/// The notices that a connection has not read yet.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    unread: Mutex<Unread>,
    arrived: Notify,
}

#[derive(Debug, Default)]
struct Unread {
    notices: VecDeque<Notice>,
    bytes: usize,
    /// Whether notices are missing.
    has_gap: bool,
}

/// The connections that wait at this node: a table for each [`Kind`].
#[derive(Debug, Default)]
pub(super) struct Subscriptions(Mutex<[BTreeMap<String, Vec<Arc<Inbox>>>; 3]>);

/// What one connection waits for.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    pub(super) inbox: Arc<Inbox>,
    pub(super) topics: BTreeSet<Topic>,
    /// Counts a connection with subscriptions for the limits of its access token.
    pub(super) permit: Option<OwnedSemaphorePermit>,
}

/// A request that waits for an item in one of its lists.
#[derive(Debug)]
pub(super) struct Pop {
    /// `None` if it waits as long as it takes.
    pub(super) deadline: Option<Instant>,
}

impl Inbox {
    /// Waits for the next notice. `None` if some are missing.
    pub(super) async fn next(&self) -> Option<Notice> {
        loop {
            {
                let mut unread = self.unread.lock();
                if unread.has_gap {
                    return None;
                }
                if let Some(notice) = unread.notices.pop_front() {
                    unread.bytes -= notice.size();
                    return Some(notice);
                }
            }
            self.arrived.notified().await;
        }
    }

    fn add(&self, notice: Notice) {
        {
            let mut unread = self.unread.lock();
            if unread.has_gap {
                return;
            }
            unread.bytes += notice.size();
            unread.notices.push_back(notice);
            if unread.bytes > UNREAD_BYTES_MAX {
                unread.has_gap = true;
                unread.notices.clear();
            }
        }
        self.arrived.notify_one();
    }

    /// Removes the messages of a topic, because the client has ended its subscription. It could
    /// take them for replies.
    fn forget(&self, ended: &Topic) {
        let mut unread = self.unread.lock();
        let is_kept = |notice: &Notice| match notice {
            Notice::Message { topic, .. } => topic != ended,
            Notice::KeyChanged => true,
        };
        unread.notices.retain(is_kept);
        unread.bytes = unread.notices.iter().map(Notice::size).sum();
    }

    /// Ends the messages. The connection is then closed.
    pub(super) fn lose(&self) {
        self.unread.lock().has_gap = true;
        self.arrived.notify_one();
    }
}

impl Notice {
    fn size(&self) -> usize {
        match self {
            Self::Message { channel, text, .. } => MESSAGE_BYTES + channel.len() + text.len(),
            Self::KeyChanged => MESSAGE_BYTES,
        }
    }
}

impl Subscriptions {
    /// Adds a topic to what a connection waits for.
    pub(super) fn add(&self, waiting: &mut Waiting, topic: Topic) {
        if waiting.topics.insert(topic.clone()) {
            let (kind, name) = topic;
            let inboxes = &mut self.0.lock()[kind as usize];
            let inboxes = inboxes.entry(name).or_default();
            inboxes.push(Arc::clone(&waiting.inbox));
        }
    }

    pub(super) fn remove(&self, waiting: &mut Waiting, topic: &Topic) {
        if !waiting.topics.remove(topic) {
            return;
        }
        let (kind, name) = topic;
        let mut all = self.0.lock();
        let all = &mut all[*kind as usize];
        if let Some(inboxes) = all.get_mut(name) {
            inboxes.retain(|inbox| !Arc::ptr_eq(inbox, &waiting.inbox));
            if inboxes.is_empty() {
                all.remove(name);
            }
        }
        waiting.inbox.forget(topic);
    }

    pub(super) fn remove_all(&self, waiting: &mut Waiting) {
        for topic in waiting.topics.clone() {
            self.remove(waiting, &topic);
        }
    }

    /// Passes on what happens until the node stops.
    pub(super) async fn follow(&self, mut applied: Receiver<Arc<AppliedEvents>>) {
        loop {
            match applied.recv().await {
                Ok(applied) if applied.gap => self.report_gap(),
                Ok(applied) => self.pass_on(&applied),
                Err(RecvError::Lagged(_)) => self.report_gap(),
                Err(RecvError::Closed) => return,
            }
        }
    }

    fn pass_on(&self, applied: &AppliedEvents) {
        let all = self.0.lock();
        let waits = &all[Kind::Key as usize];
        if !waits.is_empty() {
            for event in &applied.events {
                if let What::Granted { lock, .. } | What::ValueSet { lock, .. } = &event.what {
                    let inboxes = waits.get(lock.as_str()).into_iter().flatten();
                    inboxes.for_each(|inbox| inbox.add(Notice::KeyChanged));
                }
            }
        }
        drop(all);
        for message in &applied.messages {
            self.publish(message.channel.as_str(), &bytes_of(&message.text));
        }
    }

    /// Passes a message on to the clients of this node.
    pub(super) fn publish(&self, channel: &str, text: &[u8]) {
        let (shared, text): (Arc<str>, Arc<[u8]>) = (channel.into(), text.into());
        let all = self.0.lock();
        let prefixes = match all[Kind::Prefix as usize].is_empty() {
            true => "",
            false => channel,
        };
        let prefixes = prefixes.char_indices().map(|(at, _)| &channel[..at]);
        let prefixes = prefixes.chain([channel]).map(|name| (Kind::Prefix, name));
        for (kind, name) in [(Kind::Channel, channel)].into_iter().chain(prefixes) {
            for inbox in all[kind as usize].get(name).into_iter().flatten() {
                inbox.add(Notice::Message {
                    topic: (kind, name.to_owned()),
                    channel: Arc::clone(&shared),
                    text: Arc::clone(&text),
                });
            }
        }
    }

    /// Closes the connections that may have missed messages. Those that wait for a key look again.
    fn report_gap(&self) {
        let [channels, prefixes, keys] = &*self.0.lock();
        let messages = channels.values().chain(prefixes.values()).flatten();
        messages.for_each(|inbox| inbox.lose());
        let keys = keys.values().flatten();
        keys.for_each(|inbox| inbox.add(Notice::KeyChanged));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn no_message_arrives_after_the_end_of_a_subscription() {
        let (all, mut waiting) = (Subscriptions::default(), Waiting::default());
        let topics = [
            (Kind::Channel, "a/1".to_owned()),
            (Kind::Prefix, "a/".to_owned()),
        ];
        for topic in topics.clone() {
            all.add(&mut waiting, topic);
        }
        all.publish("a/1", b"free");
        all.remove(&mut waiting, &topics[0]);
        let next = waiting.inbox.next().now_or_never();
        assert!(matches!(next, Some(Some(Notice::Message { topic, .. })) if topic == topics[1]));
        assert!(waiting.inbox.next().now_or_never().is_none());
    }

    #[test]
    fn slow_reader_loses_its_connection_and_no_memory_is_kept() {
        let (all, mut waiting) = (Subscriptions::default(), Waiting::default());
        all.add(&mut waiting, (Kind::Channel, "a".to_owned()));
        for _ in 0..UNREAD_BYTES_MAX / 1000 + 1 {
            all.publish("a", &[0; 1000]);
        }
        assert!(waiting.inbox.next().now_or_never().unwrap().is_none());
        assert!(waiting.inbox.unread.lock().notices.is_empty());
    }
}
