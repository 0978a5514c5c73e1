//! Parts of commands that are run together.

use crate::command::{Part, merge};
use crate::reply::Reply;

/// A part that waits for its reply.
#[derive(Debug)]
pub(crate) struct Pending {
    /// The position of the reply.
    pub(crate) at: usize,
    pub(crate) part: Part,
    /// Whether the node that should run it did not respond.
    pub(crate) is_unreachable: bool,
}

/// Parts of commands, with their replies in the same order.
#[derive(Debug)]
pub(crate) struct Batch {
    /// Sorted by the position of the reply.
    pub(crate) pending: Vec<Pending>,
    replies: Vec<Option<Reply>>,
    /// The number of replies that were taken.
    taken: usize,
    /// The size in bytes of the replies that were not taken yet.
    pub(crate) size: usize,
}

impl Batch {
    pub(crate) fn new(parts: Vec<Part>) -> Self {
        let replies = vec![None; parts.len()];
        let pending = parts.into_iter().enumerate().map(|(at, part)| Pending {
            at,
            part,
            is_unreachable: false,
        });
        Self {
            pending: pending.collect(),
            replies,
            taken: 0,
            size: 0,
        }
    }

    /// Whether the next replies are complete.
    pub(crate) fn has(&self, replies: usize) -> bool {
        let complete = self.pending.first().map_or(self.replies.len(), |it| it.at);
        self.taken + replies <= complete
    }

    /// Stores the reply of a part, and merges it with any reply for other slots of that part.
    pub(crate) fn add(&mut self, at: usize, reply: Reply) {
        self.size += reply.size();
        self.replies[at] = Some(match self.replies[at].take() {
            None => reply,
            Some(other) => merge(other, reply),
        });
    }

    /// Replies to the next parts with an error.
    pub(crate) fn refuse(&mut self, parts: usize, error: &'static str) {
        let end = self.taken + parts;
        for pending in self.pending.extract_if(.., |pending| pending.at < end) {
            self.replies[pending.at] = Some(Reply::Error(error.into()));
        }
    }

    /// The number of slots for which parts must still be run.
    pub(crate) fn left(&self) -> usize {
        let pending = self.pending.iter();
        pending.map(|it| it.part.slots.as_slice().len()).sum()
    }
}

/// Takes the replies.
impl Iterator for Batch {
    type Item = Reply;

    fn next(&mut self) -> Option<Reply> {
        let reply = self.replies.get_mut(self.taken)?.take()?;
        self.taken += 1;
        self.size = self.size.saturating_sub(reply.size());
        Some(reply)
    }
}
