//! Parts of commands that are run together.
//!
//! Only a sliding window of the parts is pending. An attempt may complete just one of them, so its
//! cost must not depend on the length of the request.

use std::iter::Peekable;

use crate::command::{Part, merge};
use crate::reply::Reply;

/// Pending parts are added until they are for this many slots.
const WINDOW: usize = 2_000;
/// Up to this number of parts of a transaction, a node runs them together.
pub(crate) const TRANSACTION_PARTS_MAX: usize = 10_000;
/// With replies of this size behind an incomplete one, no further ones are collected.
const AHEAD_BYTES_MAX: usize = 16 << 20;

type Parts = Box<dyn Iterator<Item = Part> + Send>;

/// A part that waits for its reply.
#[derive(Debug)]
pub(crate) struct Pending {
    /// The position of the reply.
    pub(crate) at: usize,
    pub(crate) part: Part,
    /// Whether the node that should run it did not respond.
    pub(crate) is_unreachable: bool,
}

/// What has arrived of the reply to a part.
#[derive(Default)]
struct Collected {
    reply: Option<Reply>,
    /// Its share of [`Batch::size`]. This includes pieces that an error has replaced.
    size: usize,
}

/// Parts of commands, with their replies in the same order.
pub(crate) struct Batch {
    /// Sorted by the position of the reply.
    pub(crate) pending: Vec<Pending>,
    /// The parts after the pending ones.
    queued: Peekable<Parts>,
    replies: Vec<Collected>,
    /// The number of replies that were taken.
    taken: usize,
    /// The size in bytes of the replies that were not taken yet.
    pub(crate) size: usize,
    /// Set once parts have waited for too long, so that the waits of later ones do not add up.
    pub(crate) has_given_up: bool,
}

impl Batch {
    pub(crate) fn new(parts: impl Iterator<Item = Part> + Send + 'static) -> Self {
        let parts: Parts = Box::new(parts);
        Self {
            pending: Vec::new(),
            queued: parts.peekable(),
            replies: Vec::new(),
            taken: 0,
            size: 0,
            has_given_up: false,
        }
    }

    /// Fills the window if it is half empty. It grows for a transaction that a ring with this
    /// number of nodes could run atomically.
    pub(crate) fn fill_window(&mut self, nodes: usize) {
        let mut slots = self.left();
        if slots > WINDOW / 2 {
            return;
        }

        while slots < WINDOW + nodes * TRANSACTION_PARTS_MAX {
            let last = self.pending.last();
            let continues = |part: &Part| last.is_some_and(|it| it.part.is_same_transaction(part));
            let Some(part) = self
                .queued
                .next_if(|part| slots < WINDOW || continues(part))
            else {
                return;
            };

            slots += part.slots.as_slice().len();
            self.pending.push(Pending {
                at: self.replies.len(),
                part,
                is_unreachable: false,
            });
            self.replies.push(Collected::default());
        }
    }

    /// Whether the next replies are complete.
    pub(crate) fn has(&self, replies: usize) -> bool {
        let complete = self.pending.first().map_or(self.replies.len(), |it| it.at);
        self.taken + replies <= complete
    }

    /// The position before which parts may run, while the next `wanted` replies are awaited.
    pub(crate) const fn runnable_end(&self, wanted: usize) -> usize {
        if self.size < AHEAD_BYTES_MAX {
            usize::MAX
        } else {
            self.taken + wanted
        }
    }

    /// Stores the reply of a part, and merges it with any reply for other slots of that part.
    pub(crate) fn add(&mut self, at: usize, reply: Reply) {
        let size = reply.size();
        self.size += size;

        let collected = &mut self.replies[at];
        collected.size += size;
        collected.reply = Some(match collected.reply.take() {
            None => reply,
            Some(other) => merge(other, reply),
        });
    }

    /// Replies to the next parts with an error.
    pub(crate) fn refuse(&mut self, parts: usize, error: &'static str) {
        let end = self.taken + parts;
        for pending in self.pending.extract_if(.., |pending| pending.at < end) {
            self.replies[pending.at].reply = Some(Reply::Error(error.into()));
        }

        while self.replies.len() < end {
            self.queued.next();
            self.replies.push(Collected {
                reply: Some(Reply::Error(error.into())),
                size: 0,
            });
        }
    }

    /// The number of slots for which pending parts must still be run.
    pub(crate) fn left(&self) -> usize {
        let pending = self.pending.iter();
        pending.map(|it| it.part.slots.as_slice().len()).sum()
    }
}

/// Takes the replies.
impl Iterator for Batch {
    type Item = Reply;

    fn next(&mut self) -> Option<Reply> {
        let collected = self.replies.get_mut(self.taken)?;
        let reply = collected.reply.take()?;
        self.taken += 1;
        self.size -= collected.size;
        Some(reply)
    }
}

#[cfg(test)]
mod tests {
    use std::iter::repeat_n;

    use super::*;
    use crate::command::{Args, Slots};

    fn parts(count: usize, transaction: u32) -> impl Iterator<Item = Part> {
        let part = Part {
            transaction,
            slots: Slots::One(0),
            args: Args::default(),
        };
        repeat_n(part, count)
    }

    #[test]
    fn window_does_not_divide_a_transaction() {
        let transaction = 3 * TRANSACTION_PARTS_MAX;
        let all = parts(WINDOW - 1, 0).chain(parts(transaction, 1));
        let mut batch = Batch::new(all.chain(parts(WINDOW, 0)));
        batch.fill_window(3);
        assert_eq!(batch.left(), WINDOW - 1 + transaction);
    }

    #[test]
    fn refusal_includes_parts_beyond_the_window() {
        let mut batch = Batch::new(parts(3 * WINDOW + 1, 0));
        batch.fill_window(1);
        assert_eq!(batch.left(), WINDOW);

        batch.refuse(3 * WINDOW, "ERR");
        batch.fill_window(1);
        assert_eq!(batch.left(), 1);
        assert_eq!(batch.count(), 3 * WINDOW);
    }

    /// Regression test: after a `KEYS` that was too large, so was the rest of its pipeline.
    #[test]
    fn partial_reply_does_not_count_after_its_error_is_taken() {
        let mut batch = Batch::new(parts(2, 0));
        batch.fill_window(1);
        batch.add(0, Reply::Array(vec![Reply::Null; 100]));
        batch.add(1, Reply::Array(vec![Reply::Null; 100]));

        batch.refuse(1, "ERR");
        batch.add(1, Reply::Error("TRYAGAIN".into()));
        assert_eq!(batch.by_ref().count(), 2);
        assert_eq!(batch.size, 0);
    }
}
