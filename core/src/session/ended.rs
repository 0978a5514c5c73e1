//! Records why sessions ended, so that a client that uses an ended session can be told the reason.
//!
//! At most [`ENDED_SESSIONS_MAX`] sessions are retained. Older sessions are treated as if they had
//! never existed. Clients close a session for each lock, so the *rare* records, of sessions that
//! ended in any other way, are kept apart. Ordinary closes can displace only half of them.

use alloc::collections::BTreeMap;
use core::ops::{Bound, RangeInclusive};

use serde::{Deserialize, Serialize};

use crate::fence::Fence;
use crate::level;
use crate::limits::ENDED_SESSIONS_MAX;
use crate::name::SessionId;
use crate::outcome::SessionEndCause;
use crate::paged::PagedMap;

/// The maximum number of rows in one page.
const PAGE_ROWS: usize = 128;
/// The bit that is set in the key of a rare record.
const RARE: u64 = 1 << 63;
/// Ended sessions by sequence number: first the ordinary records, then the rare ones. Snapshots
/// share these rows.
pub(crate) type Rows = PagedMap<u64, EndedSession, PAGE_ROWS>;

/// A session that has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EndedSession {
    /// The session ID.
    pub(crate) session: SessionId,
    /// The reason that the session ended.
    pub(crate) cause: SessionEndCause,
    /// See [`super::Session::broken`].
    pub(crate) broken: Option<Fence>,
}

impl EndedSession {
    fn is_rare(&self, level: u8) -> bool {
        match self.cause {
            SessionEndCause::Closed => self.broken.is_some(),
            // The record bars the late request of a cancelled call.
            SessionEndCause::NeverExisted => level >= level::BROKEN_LEASE,
            _ => level >= level::OPENING_ACQUIRE,
        }
    }
}

/// The most recently ended sessions, with an index by session ID.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct EndedSessions {
    pub(crate) rows: Rows,
    /// The key in `rows` of each session.
    by_session: BTreeMap<SessionId, u64>,
    /// The sequence number for the next session that ends.
    next: u64,
    /// The number of keys with the bit [`RARE`].
    rare: usize,
}

impl EndedSessions {
    /// Builds the index from rows. Returns `None` if a session appears twice or if there are too
    /// many rows.
    pub(crate) fn rebuild(rows: Rows) -> Option<Self> {
        let mut ended = Self::default();
        for (number, row) in rows.iter() {
            if ended.by_session.insert(row.session, *number).is_some() {
                return None;
            }
            ended.next = ended.next.max((number & !RARE) + 1);
            ended.rare += usize::from(*number >= RARE);
        }
        ended.rows = rows;
        (ended.rows.len() <= ENDED_SESSIONS_MAX && ended.next < RARE / 2).then_some(ended)
    }

    pub(crate) fn get(&self, session: SessionId) -> Option<&EndedSession> {
        self.rows.get(self.by_session.get(&session)?)
    }

    /// Returns the most recently ended session with an ID in this range.
    pub(crate) fn last_in(&self, ids: RangeInclusive<SessionId>) -> Option<SessionId> {
        self.by_session
            .range(ids)
            .max_by_key(|(_, number)| **number & !RARE)
            .map(|(id, _)| *id)
    }

    /// Records an ended session. If the limit is exceeded, evicts the oldest record of the larger
    /// group.
    pub(crate) fn push(&mut self, ended: EndedSession, level: u8) {
        let mut key = self.next;
        if ended.is_rare(level) {
            key |= RARE;
            self.rare += 1;
        }
        let is_duplicate = self.by_session.insert(ended.session, key).is_some();
        assert!(!is_duplicate, "a session ends once");
        self.rows.insert(key, ended);
        self.next += 1;

        if self.rows.len() > ENDED_SESSIONS_MAX {
            let mut group = 0;
            if self.rare > ENDED_SESSIONS_MAX / 2 {
                group = RARE;
                self.rare -= 1;
            }
            let oldest = self.rows.from(Bound::Included(&group)).next();
            let oldest = *oldest.expect("the larger group has rows").0;
            let oldest = self.rows.remove(&oldest).expect("it was just found");
            self.by_session.remove(&oldest.session);
        }
    }
}
