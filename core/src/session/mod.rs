//! The session table. It contains the live sessions, and ended sessions that still have leases or
//! waiters. For other ended sessions, only a short record is retained.
//!
//! This table stores only the number of leases and waiters of each session. The leases and waiters
//! themselves are in the lock table.

mod ended;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use core::num::NonZeroU64;
use core::ops::Bound;

use serde::{Deserialize, Serialize};

use crate::dedup::Record;
use crate::fence::Fence;
use crate::limits::LOCK_DELAY_MS_MAX;
use crate::name::{LockName, Owner, Reason, RequestId, SessionId, TokenId};
use crate::outcome::{Outcome, SessionEndCause};
use crate::paged::PagedMap;
use crate::time::{ClusterTime, Deadline, Ttl};
use crate::usage::Usage;
pub(crate) use ended::{EndedSession, EndedSessions, Rows as EndedRows};

/// The maximum number of rows in one page of the session table.
const PAGE_ROWS: usize = 64;
/// The sessions by ID. Snapshots share these rows.
pub(crate) type Rows = PagedMap<SessionId, Session, PAGE_ROWS>;

/// The parameters for opening a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSession {
    /// The session ID, generated randomly by the client or by the node that received the request.
    pub session: SessionId,
    /// How long the session lasts without a renewal.
    pub ttl: Ttl,
    /// The owner label that the client specified.
    pub owner: Owner,
    /// The client's access token.
    pub token_id: TokenId,
    /// How long a lock cannot be acquired after the session loses it abnormally, in milliseconds.
    /// Capped at [`crate::limits::LOCK_DELAY_MS_MAX`].
    ///
    /// The delay gives the holder's in-flight work time to finish. A loss is *abnormal* if the
    /// session expired or was abandoned, the client's process died, the lease reached its
    /// `max_hold_ms`, or an operator ended the session or the lease.
    pub lock_delay_ms: u64,
}

impl NewSession {
    /// Returns a copy with the session ID set to 0. Deduplication compares this form, because each
    /// retry proposes a different ID.
    pub(crate) fn without_id(&self) -> Self {
        Self {
            session: SessionId::from_bits(0),
            ..self.clone()
        }
    }
}

/// A live session, or an ended session that still has leases or waiters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Session {
    /// The owner label that the client specified.
    pub(crate) owner: Owner,
    /// The access token with which the session was opened.
    pub(crate) token_id: TokenId,
    /// How long the session lasts without a renewal.
    pub(crate) ttl: Ttl,
    /// How long a lock cannot be acquired after this session has lost it without releasing it.
    pub(crate) lock_delay_ms: u32,
    /// The time at which the session expires unless it is renewed. In [`State::Waiting`], this is
    /// the waiter's deadline. In [`State::Ended`], it is the time at which the session ended.
    pub(crate) expires_at: Deadline,
    /// The kind of session and its lifecycle state.
    pub(crate) state: State,
    /// The request that opened the session, and its outcome. The record moves here when the
    /// deduplication table evicts it, so that retries are recognized for the session's lifetime.
    pub(crate) opened_by: Option<Arc<Record>>,
    /// Whether the session was opened with [`crate::Acquire::reclaim`].
    pub(crate) is_reclaimable: bool,
    /// The revision in which a reclaimable session was opened. See [`crate::Acquire::arrived`].
    pub(crate) opened: Option<NonZeroU64>,
    /// The lowest fencing token among the session's leases that an operator has broken. A holder
    /// cannot foresee a break, so the reply to its close reports this.
    pub(crate) broken: Option<Fence>,
    /// The number of leases that the session holds. Derived from the lock table.
    #[serde(skip)]
    pub(crate) leases: u32,
    /// The number of locks that the session is waiting for. Derived from the lock table.
    #[serde(skip)]
    pub(crate) waits: u32,
}

/// The kind of a session and its lifecycle state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum State {
    /// An ordinary session that the client opened explicitly.
    Open,
    /// A single-lease session that is waiting for this lock. The session ends if its waiter leaves
    /// the queue without a grant.
    Waiting(LockName),
    /// A single-lease session that holds this lock. The session ends when the lease ends or the TTL
    /// expires.
    Holding(LockName),
    /// The session has ended, but it had too many leases and waiters to remove in one log entry.
    Ended {
        /// The reason that the session ended.
        cause: SessionEndCause,
        /// The operator's reason, if an operator terminated the session.
        reason: Option<Reason>,
        /// See [`Session::renewed`].
        renewed: Option<ClusterTime>,
    },
    /// Like [`State::Holding`], but the lease was acquired as a Redis key ([`crate::Keys`]). The
    /// value of the lease is the key's value.
    Key(LockName),
}

impl Session {
    /// A new session without leases.
    pub(crate) fn new(new: &NewSession, expires_at: Deadline, state: State) -> Self {
        let delay_ms = new.lock_delay_ms.min(LOCK_DELAY_MS_MAX);
        Self {
            owner: new.owner.clone(),
            token_id: new.token_id,
            ttl: new.ttl,
            lock_delay_ms: u32::try_from(delay_ms).expect("the bound fits"),
            expires_at,
            state,
            opened_by: None,
            is_reclaimable: false,
            opened: None,
            broken: None,
            leases: 0,
            waits: 0,
        }
    }

    /// Returns the usage that is charged for the session while it is alive, excluding its leases
    /// and waiters.
    pub(crate) fn usage(&self) -> Usage {
        match &self.state {
            State::Open => Usage::session(&self.owner, None),
            State::Waiting(lock) | State::Holding(lock) if self.is_reclaimable => {
                Usage::session(&self.owner, Some(lock)) + Usage::reclaimable(lock)
            }
            State::Waiting(lock) | State::Holding(lock) | State::Key(lock) => {
                Usage::session(&self.owner, Some(lock))
            }
            State::Ended { .. } => Usage::default(),
        }
    }

    /// Returns the time at which the TTL was last restarted, or 0 if the session never expires.
    ///
    /// Returns `None` for a single-lease session that is still queued, because its TTL starts only
    /// at the grant.
    pub(crate) const fn renewed(&self) -> Option<ClusterTime> {
        match self.state {
            State::Ended { renewed, .. } => renewed,
            State::Waiting(_) => None,
            State::Open | State::Holding(_) | State::Key(_) => {
                Some(ClusterTime(self.expires_at.0.saturating_sub(self.ttl.ms())))
            }
        }
    }

    /// Returns the identity under which the session can be reclaimed, if it is reclaimable and has
    /// not ended.
    fn identity(&self) -> Option<Identity> {
        match &self.state {
            State::Waiting(lock) | State::Holding(lock) if self.is_reclaimable => {
                Some((lock.clone(), self.token_id, self.owner.clone()))
            }
            _ => None,
        }
    }

    /// Returns whether the session has ended.
    pub(crate) fn has_ended(&self) -> bool {
        matches!(self.state, State::Ended { .. })
    }

    /// Returns whether this is a single-lease session that is still waiting for `lock`.
    pub(crate) fn was_opened_for_wait(&self, lock: &LockName) -> bool {
        matches!(&self.state, State::Waiting(name) if name == lock)
    }

    /// Returns whether this is a single-lease session that holds `lock`.
    pub(crate) fn was_opened_for_lease(&self, lock: &LockName) -> bool {
        matches!(&self.state, State::Holding(name) | State::Key(name) if name == lock)
    }

    /// Returns the lock of a single-lease session.
    pub(crate) const fn only_lock(&self) -> Option<&LockName> {
        match &self.state {
            State::Waiting(lock) | State::Holding(lock) | State::Key(lock) => Some(lock),
            State::Open | State::Ended { .. } => None,
        }
    }

    /// Returns whether the session holds `lock` as a Redis key.
    pub(crate) fn is_key(&self, lock: &LockName) -> bool {
        matches!(&self.state, State::Key(name) if name == lock)
    }
}

/// What a request must match in order to reclaim a session: its lock, access token and owner label.
type Identity = (LockName, TokenId, Owner);

/// All sessions, and the indexes derived from them.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Table {
    pub(crate) rows: Rows,
    /// The recently ended sessions, with the reason that each ended.
    pub(crate) ended: EndedSessions,
    /// An index of the live sessions that have a [`Session::opened_by`], by request ID.
    openings: BTreeMap<RequestId, SessionId>,
    /// An index of the live sessions by owner label.
    owners: BTreeSet<(Owner, SessionId)>,
    /// An index of the live sessions that are reclaimable.
    reclaimable: BTreeMap<Identity, SessionId>,
}

impl Table {
    /// Builds the table and its indexes from rows. Returns `None` if the rows are inconsistent.
    pub(crate) fn rebuild(rows: Rows, ended: EndedRows) -> Option<Self> {
        let mut openings = BTreeMap::new();
        let mut owners = BTreeSet::new();
        let mut reclaimable = BTreeMap::new();
        for (id, session) in rows.iter() {
            if !session.has_ended() {
                owners.insert((session.owner.clone(), *id));
            }
            if let Some(identity) = session.identity()
                && reclaimable.insert(identity, *id).is_some()
            {
                return None;
            }
            if let Some(record) = &session.opened_by {
                let is_duplicate = openings.insert(record.call.key, *id).is_some();
                if is_duplicate {
                    return None;
                }
            }
        }
        Some(Self {
            rows,
            ended: EndedSessions::rebuild(ended)?,
            openings,
            owners,
            reclaimable,
        })
    }

    /// Adjusts the lease count of a session, which may have ended. Returns `None` if the session
    /// has no row.
    pub(crate) fn adjust_lease_count(&mut self, id: SessionId, change: i32) -> Option<&Session> {
        let session = self.rows.get_mut(&id)?;
        let count = session.leases.checked_add_signed(change);
        session.leases = count.expect("a removed lease was counted before");
        Some(session)
    }

    /// Adjusts the waiter count of a session, which may have ended. Returns `None` if the session
    /// has no row.
    pub(crate) fn adjust_wait_count(&mut self, id: SessionId, change: i32) -> Option<&Session> {
        let session = self.rows.get_mut(&id)?;
        let count = session.waits.checked_add_signed(change);
        session.waits = count.expect("a removed waiter was counted before");
        Some(session)
    }

    /// Returns a session if it is alive.
    pub(crate) fn get(&self, id: SessionId) -> Option<&Session> {
        self.rows.get(&id).filter(|session| !session.has_ended())
    }

    /// Returns the row of a session, even if the session has ended and is still being cleaned up.
    pub(crate) fn row(&self, id: SessionId) -> Option<&Session> {
        self.rows.get(&id)
    }

    /// Like [`Self::row`], but returns a mutable reference.
    pub(crate) fn row_mut(&mut self, id: SessionId) -> Option<&mut Session> {
        self.rows.get_mut(&id)
    }

    /// Returns the reason that a session is not alive.
    pub(crate) fn cause(&self, id: SessionId) -> SessionEndCause {
        self.ended
            .get(id)
            .map_or(SessionEndCause::NeverExisted, |ended| ended.cause)
    }

    /// Returns whether the ID belongs to a live session, or to an ended session that is still on
    /// record.
    pub(crate) fn is_id_used(&self, id: SessionId) -> bool {
        self.rows.get(&id).is_some() || self.ended.get(id).is_some()
    }

    /// Returns whether a session with the same [`SessionId::short`] has a row.
    pub(crate) fn is_short_id_used(&self, id: SessionId) -> bool {
        let short = |id: SessionId| id.to_bits() >> 96;
        let first = SessionId::from_bits(short(id) << 96);
        let next = self.rows.from(Bound::Included(&first)).next();
        next.is_some_and(|(other, _)| short(*other) == short(id))
    }

    /// Moves an evicted deduplication record into the session that the request opened, where it is
    /// retained for as long as the session is alive.
    pub(crate) fn keep_opening(&mut self, record: Record) {
        let id = match &record.outcome {
            Outcome::Opened { session, .. } => *session,
            Outcome::Granted(grant) => grant.session,
            Outcome::GrantedAll(all) => all.session,
            _ => return,
        };
        if let Some(session) = self.rows.get_mut(&id)
            && session.opened_by.is_none()
            && !session.has_ended()
        {
            self.openings.insert(record.call.key, id);
            session.opened_by = Some(Arc::new(record));
        }
    }

    /// Returns the record that [`Self::keep_opening`] retained for a request.
    pub(crate) fn opened_by(&self, key: RequestId) -> Option<&Record> {
        let session = self.rows.get(self.openings.get(&key)?)?;
        session.opened_by.as_deref()
    }

    /// Returns the live reclaimable session with this identity.
    pub(crate) fn reclaimable(
        &self,
        lock: &LockName,
        token_id: TokenId,
        owner: &Owner,
    ) -> Option<SessionId> {
        let identity = (lock.clone(), token_id, owner.clone());
        self.reclaimable.get(&identity).copied()
    }

    pub(crate) fn insert(&mut self, id: SessionId, session: Session) {
        if let Some(identity) = session.identity() {
            let is_duplicate = self.reclaimable.insert(identity, id).is_some();
            assert!(!is_duplicate, "I15: an identity has one session");
        }
        self.owners.insert((session.owner.clone(), id));
        let is_duplicate = self.rows.insert(id, session).is_some();
        assert!(!is_duplicate, "a session is opened once");
    }

    /// Sets the owner label of a live session. Returns the session's usage before and after the
    /// change.
    pub(crate) fn set_owner(&mut self, id: SessionId, owner: &Owner) -> (Usage, Usage) {
        let session = self.rows.get_mut(&id).expect("the session is alive");
        let before = session.usage();
        let old = core::mem::replace(&mut session.owner, owner.clone());
        self.owners.remove(&(old, id));
        self.owners.insert((owner.clone(), id));
        (before, session.usage())
    }

    /// Returns the live sessions with this owner label, ordered by ID and starting after `after`.
    pub(crate) fn of_owner(
        &self,
        owner: &Owner,
        after: Option<SessionId>,
    ) -> impl Iterator<Item = (SessionId, &Session)> {
        let from = match after {
            Some(after) => Bound::Excluded((owner.clone(), after)),
            None => Bound::Included((owner.clone(), SessionId::from_bits(0))),
        };
        let to = Bound::Included((owner.clone(), SessionId::from_bits(u128::MAX)));
        self.owners
            .range((from, to))
            .map(|&(_, id)| (id, self.get(id).expect("the index has live sessions")))
    }

    /// Marks a session as ended. Returns the previous state and deadline.
    ///
    /// The row remains until [`Self::remove`] is called, because the session's leases and waiters
    /// refer to it.
    pub(crate) fn end(
        &mut self,
        id: SessionId,
        cause: SessionEndCause,
        reason: Option<&Reason>,
        now: ClusterTime,
    ) -> (State, Deadline) {
        let session = self.rows.get_mut(&id).expect("the session is alive");
        self.owners.remove(&(session.owner.clone(), id));
        if let Some(identity) = session.identity() {
            self.reclaimable.remove(&identity);
        }
        if let Some(record) = session.opened_by.take() {
            self.openings.remove(&record.call.key);
        }

        let ended = State::Ended {
            cause,
            reason: reason.cloned(),
            renewed: session.renewed(),
        };
        let state = core::mem::replace(&mut session.state, ended);
        let expires_at = core::mem::replace(&mut session.expires_at, now);
        (state, expires_at)
    }

    /// Removes the row of an ended session.
    pub(crate) fn remove(&mut self, id: SessionId) {
        let session = self.rows.remove(&id).expect("it has a row");
        assert!(session.has_ended(), "only ended sessions are removed");
    }
}
