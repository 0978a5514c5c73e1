//! Queries, and the pages of events that answer them.

use std::ops::Range;

use lockring_core::{Event, EventData, LeaseEnd, LockName, Owner, SessionEndCause};

use super::gaps::Gap;
use super::row::lock_of;
use crate::pattern::Pattern;

/// A request for one page of the history.
#[derive(Clone, Debug)]
pub struct Query {
    /// The events to return, or `None` for all events, including those of sessions and rings.
    pub filter: Option<Filter>,
    pub cursor: Cursor,
    /// The number of events at which the page ends.
    pub limit: usize,
}

/// Where a page starts, and in which direction it continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cursor {
    /// The revisions above this one, oldest first.
    After(u64),
    /// The revisions below this one, newest first.
    Before(u64),
}

/// Selects the events of locks that meet all of these conditions.
#[derive(Clone, Debug)]
pub struct Filter {
    pub lock: Option<LockName>,
    /// The name of the lock must match one of these patterns.
    pub names: Vec<Pattern>,
    pub owner: Option<Pattern>,
    pub wall_ms: Range<u64>,
    /// Selects only the ends of leases that their holders did not release.
    pub only_losses: bool,
}

/// One page of query results, and the gaps in which events may be missing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryPage {
    /// The matching events, up to the requested limit. Events of the same revision are never split
    /// across pages, so the limit can be exceeded.
    pub events: Vec<Event>,
    /// The revision for the cursor of the next page, or `None` if this is the last page.
    pub next: Option<u64>,
    /// The ranges of the requested revisions in which events may be missing.
    pub missing: Vec<Gap>,
}

impl Default for Filter {
    fn default() -> Self {
        Self {
            lock: None,
            names: vec![Pattern("*".to_owned())],
            owner: None,
            wall_ms: 0..u64::MAX,
            only_losses: false,
        }
    }
}

impl Filter {
    /// Selects all events of one lock.
    #[must_use]
    pub fn of_lock(lock: &LockName) -> Self {
        Self {
            lock: Some(lock.clone()),
            ..Self::default()
        }
    }

    pub(super) fn matches(&self, event: &Event) -> bool {
        let Some(lock) = lock_of(event) else {
            return false;
        };
        let has_owner =
            |pattern: &Pattern| owner_of(event).is_some_and(|it| pattern.matches(it.as_str()));
        self.wall_ms.contains(&event.wall_ms)
            && self.lock.as_ref().is_none_or(|wanted| wanted == lock)
            && self.names.iter().any(|it| it.matches(lock.as_str()))
            && self.owner.as_ref().is_none_or(has_owner)
            && (!self.only_losses || is_loss(event))
    }
}

impl Cursor {
    /// Whether `revision` lies beyond the cursor.
    pub(super) const fn precedes(self, revision: u64) -> bool {
        match self {
            Self::After(after) => revision > after,
            Self::Before(before) => revision < before,
        }
    }

    /// Returns a cursor in the same direction that continues after `revision`.
    pub(super) const fn moved_to(self, revision: u64) -> Self {
        match self {
            Self::After(_) => Self::After(revision),
            Self::Before(_) => Self::Before(revision),
        }
    }
}

impl HistoryPage {
    /// Adds an event, or ends the page if it has reached `limit`. A page cannot end within a
    /// revision, because the cursor of the next page is a revision.
    pub(super) fn push(&mut self, event: Event, limit: usize) {
        let last = self.events.last().map(|last| last.revision);
        if self.events.len() >= limit.max(1) && last != Some(event.revision) {
            self.next = last;
        } else {
            self.events.push(event);
        }
    }
}

/// The owner of the lease that an event refers to.
pub(super) fn owner_of(event: &Event) -> Option<&Owner> {
    match &event.data {
        EventData::Granted { owner, .. }
        | EventData::LeaseEnded { owner, .. }
        | EventData::RevokeRequested { owner, .. }
        | EventData::ValueSet { owner, .. } => Some(owner),
        EventData::SessionOpened { .. }
        | EventData::SessionEnded { .. }
        | EventData::WaitEnded { .. }
        | EventData::Ring(_) => None,
    }
}

/// Whether the event ends a lease that its holder did not release.
pub(super) fn is_loss(event: &Event) -> bool {
    matches!(&event.data, EventData::LeaseEnded { cause, .. }
        if !matches!(cause, LeaseEnd::Released | LeaseEnd::Session(SessionEndCause::Closed)))
}
