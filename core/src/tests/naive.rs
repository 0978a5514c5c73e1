//! A naive reference model of the state machine, which implements the same rules as simply as
//! possible.
//!
//! The model uses the same commands, outcomes and events as the state machine, but shares no logic
//! with it. The state is a few lists without indexes, pages or digests, and every lookup is a
//! linear search. If the model and the state machine disagree, one of the two has a bug.

mod any;
mod calls;
mod checkpoints;
mod delays;
mod due;
mod endings;
mod holders;
mod keys;
mod locks;
mod reclaim;

use std::string::String;
use std::sync::Arc;
use std::vec;
use std::vec::Vec;

use crate::DelayCause;
use crate::machine::Bounds;
use crate::*;

/// A call that can be retried.
#[derive(Clone)]
struct Call {
    /// The session that sends the request. Request IDs are scoped to this session.
    session: Option<SessionId>,
    /// For a request without a session, the access token to which its request ID is scoped.
    token_id: TokenId,
    id: RequestId,
    /// The operation. The ID of a session to open is set to 0, because it differs in each retry.
    op: Op,
    /// See [`Request::call`].
    number: u64,
}

/// A call and its outcome.
#[derive(Clone)]
struct Done {
    call: Call,
    revision: u64,
    outcome: Outcome,
}

/// A session.
#[derive(Clone)]
struct Session {
    id: SessionId,
    owner: Owner,
    ttl: Ttl,
    lock_delay_ms: u64,
    /// While a single-lease session is queued, the waiter's deadline applies instead.
    expires_at: Deadline,
    /// The TTL and the time at which it was last restarted. Saved when the session ends, because
    /// `expires_at` is then overwritten.
    last_ttl: Option<(Ttl, ClusterTime)>,
    /// The lock, if the session was opened for a single lease.
    opened_for: Option<LockName>,
    /// Whether that lease was granted.
    is_granted: bool,
    /// Whether that lease was acquired as a key: see [`Keys`].
    is_key: bool,
    /// The access token that can reclaim the session, if it was opened with `reclaim`.
    reclaimable_by: Option<TokenId>,
    /// The revision in which the session was opened.
    opened: u64,
    /// Set if the session has ended and still has leases or waits.
    ended: Option<(SessionEndCause, Option<Reason>)>,
}

#[derive(Clone)]
struct Lease {
    lock: LockName,
    session: SessionId,
    fence: u64,
    since: ClusterTime,
    /// The caller that can abandon the lease, see [`crate::QueuedRequest::attachment`]. 0 if none
    /// can.
    attachment: u64,
    mode: Mode,
    index: Option<u32>,
    hold_until: Option<Deadline>,
    value: Option<Arc<str>>,
    revoked: Option<Reason>,
    /// The downtimes since the grant.
    downtimes_ms: Vec<i128>,
}

/// A waiter in the queue of a lock. A request that is granted immediately is also represented by a
/// `Wait`, but is never added to [`Naive::waits`].
#[derive(Clone)]
struct Wait {
    session: SessionId,
    ticket: u64,
    attachment: u64,
    since: ClusterTime,
    until: Deadline,
    lock: LockName,
    /// The other locks that the request accepts, in order of preference. The wait is in the queues
    /// of these locks too.
    others: Vec<LockName>,
    mode: Mode,
    max_hold_ms: Option<u64>,
    value: String,
    /// The calls that share this wait.
    calls: Vec<Call>,
}

/// The naive model.
pub(super) struct Naive {
    bounds: Bounds,
    pub(super) revision: u64,
    clock: ClusterTime,
    wall_ms: u64,
    fence: u64,
    sessions: Vec<Session>,
    /// In the order of the grants.
    leases: Vec<Lease>,
    /// In the order of arrival.
    waits: Vec<Wait>,
    delays: Vec<delays::Delay>,
    /// Every write and deletion of a checkpoint so far.
    writes: Vec<checkpoints::Write>,
    /// The term, the cluster time and the clocks of the last entry that had clocks.
    reading: Option<(u64, ClusterTime, MajorityClock)>,
    ended: Vec<(SessionId, SessionEndCause)>,
    /// Every lease that an operator has broken while its session was alive.
    broken: Vec<(SessionId, Fence)>,
    /// Every tag with which a lease has written, and the fencing token of that lease.
    tags: Vec<(u64, u64)>,
    /// The newest outcomes.
    done: Vec<Done>,
    /// Older outcomes, of calls that opened a session that is still live.
    kept: Vec<Done>,
    /// The revision of the last outcome that was evicted from `done`.
    forgotten: u64,
    idempotency_window: usize,
    events: Vec<Event>,
    messages: Vec<Message>,
    /// Locks that are granted to their next waiters before this revision ends, if possible.
    freed: Vec<LockName>,
    /// Sessions that must end in this revision.
    ending: Vec<(SessionId, SessionEndCause)>,
    /// The remaining cleanup budget of this entry, for expirations and for the leases and waiters
    /// of ended sessions.
    cleanup_budget: usize,
}

impl Naive {
    pub(super) fn new(bounds: Bounds) -> Self {
        Self {
            bounds,
            revision: 0,
            clock: ClusterTime(0),
            wall_ms: 0,
            fence: 0,
            sessions: vec![],
            leases: vec![],
            waits: vec![],
            delays: vec![],
            writes: vec![],
            reading: None,
            ended: vec![],
            broken: vec![],
            tags: vec![],
            done: vec![],
            kept: vec![],
            forgotten: 0,
            idempotency_window: 0,
            events: vec![],
            messages: vec![],
            freed: vec![],
            ending: vec![],
            cleanup_budget: 0,
        }
    }

    pub(super) fn apply(&mut self, term: u64, entry: &Entry) -> ApplyResult {
        if entry.stamp.term != term || entry.stamp.at.0 > limits::CLOCK_MS_MAX {
            return ApplyResult {
                void: true,
                ..ApplyResult::default()
            };
        }

        let mut violations = vec![];
        if entry.stamp.at >= self.clock {
            self.clock = entry.stamp.at;
        } else {
            violations.push(Violation::ClockRegression {
                at: entry.stamp.at,
                clock: self.clock,
            });
        }
        self.wall_ms = entry.stamp.wall_ms;
        if let Some(clocks) = entry.majority_clock {
            self.read_clocks(term, clocks);
        }
        self.idempotency_window = entry.idempotency_window as usize;
        self.events = vec![];
        self.messages = vec![];

        self.cleanup_budget = self.bounds.ended_per_entry;
        // First, handle expirations until `expired_per_entry` units of the budget are used. The
        // leases and waiters of an expired session also count toward the budget.
        let left_min = self
            .cleanup_budget
            .saturating_sub(self.bounds.expired_per_entry);
        while self.cleanup_budget > left_min && self.end_first_due() {
            self.cleanup_budget = self.cleanup_budget.saturating_sub(1);
        }

        self.cleanup_budget = self.bounds.ended_per_entry;
        let mut replies = vec![];
        for command in &entry.commands {
            self.expire_before(command);
            self.revision += 1;
            replies.push(self.run(command));
        }

        ApplyResult {
            void: false,
            replies,
            events: self.events.clone(),
            messages: self.messages.clone(),
            violations,
        }
    }

    /// A live session.
    fn session(&self, id: SessionId) -> Option<&Session> {
        self.row(id).filter(|session| session.ended.is_none())
    }

    /// The session of a lease or a wait. It may have ended.
    fn row(&self, id: SessionId) -> Option<&Session> {
        self.sessions.iter().find(|s| s.id == id)
    }

    fn row_mut(&mut self, id: SessionId) -> Option<&mut Session> {
        self.sessions.iter_mut().find(|s| s.id == id)
    }

    /// The revoked leases of a session, in the order in which they end.
    pub(super) fn revoked(&self, id: SessionId) -> Vec<RevokedLease> {
        let held = self.leases.iter().filter(|l| l.session == id);
        let revoked = held.filter_map(|lease| {
            Some(RevokedLease {
                lock: lease.lock.clone(),
                fence: Fence::claimed(lease.fence),
                reason: lease.revoked.clone()?,
                until: lease.hold_until.unwrap(),
            })
        });
        let mut revoked: Vec<_> = revoked.collect();
        revoked.sort_by_key(|lease| (lease.until, lease.lock.clone()));
        revoked
    }

    fn leases_on(&self, lock: &LockName) -> Vec<&Lease> {
        self.leases.iter().filter(|l| l.lock == *lock).collect()
    }

    fn lease(&self, id: SessionId, lock: &LockName) -> Option<&Lease> {
        let of = |l: &&Lease| l.session == id && l.lock == *lock;
        self.leases.iter().find(of)
    }

    /// The waits for a lock, in the order of arrival.
    fn queue(&self, lock: &LockName) -> Vec<&Wait> {
        let is_queued = |w: &&Wait| w.locks().contains(lock);
        self.waits.iter().filter(is_queued).collect()
    }

    fn position(&self, wait: &Wait) -> u32 {
        let queue = self.queue(&wait.lock);
        let at = queue.iter().position(|w| w.ticket == wait.ticket);
        u32::try_from(at.unwrap()).unwrap()
    }

    fn wait_of(&self, id: SessionId, lock: &LockName) -> Option<&Wait> {
        self.queue(lock).into_iter().find(|w| w.session == id)
    }

    fn wait(&self, ticket: u64) -> Option<&Wait> {
        self.waits.iter().find(|w| w.ticket == ticket)
    }

    fn delayed(&self, lock: &LockName) -> bool {
        self.delay(lock).is_some()
    }

    /// The names of all locks that are held, waited for or delayed.
    fn in_use(&self) -> Vec<LockName> {
        let mut names: Vec<_> = self.leases.iter().map(|l| l.lock.clone()).collect();
        names.extend(self.waits.iter().flat_map(Wait::locks));
        names.extend(self.delays.iter().map(|delay| delay.lock.clone()));
        names.sort();
        names.dedup();
        names
    }

    /// Whether a lock can have one more lease, in this mode and with at most `holders_max` in all.
    fn can_add_holder(&self, lock: &LockName, mode: Mode, holders_max: usize) -> bool {
        let leases = self.leases_on(lock);
        if leases.is_empty() {
            return true;
        }
        let mut taken = 0;
        let mut totals = Vec::new();
        for lease in &leases {
            match (lease.mode, mode) {
                (Mode::Shared, Mode::Shared) => {}
                (Mode::Permits { permits, of }, Mode::Permits { .. }) => {
                    taken += permits;
                    totals.push(of);
                }
                _ => return false,
            }
        }
        let fits = match mode {
            Mode::Permits { permits, of } => {
                totals.push(of);
                totals.iter().all(|total| taken + permits <= *total)
            }
            _ => true,
        };
        fits && leases.len() < holders_max
    }

    /// Whether a new request can be granted immediately.
    fn is_grantable(&self, lock: &LockName, mode: Mode, holders_max: usize) -> bool {
        self.queue(lock).is_empty()
            && !self.delayed(lock)
            && self.can_add_holder(lock, mode, holders_max)
    }

    /// The waiter of a single-lease session that is still queued.
    fn own_wait(&self, session: &Session) -> Option<&Wait> {
        let lock = session.opened_for.as_ref()?;
        if session.ended.is_some() || self.lease(session.id, lock).is_some() {
            return None;
        }
        self.wait_of(session.id, lock)
    }

    fn ends_at(&self, session: &Session) -> Deadline {
        let wait = self.own_wait(session);
        wait.map_or(session.expires_at, |wait| wait.until)
    }

    /// The deadline to report in replies. A single-lease session ends no later than its lease.
    fn promised_end(&self, session: &Session) -> Deadline {
        let lock = session.opened_for.as_ref();
        let lease = lock.and_then(|lock| self.lease(session.id, lock));
        match lease.and_then(|lease| lease.hold_until) {
            Some(until) if session.ended.is_none() => until.min(self.ends_at(session)),
            _ => self.ends_at(session),
        }
    }

    fn has_expired(&self, id: SessionId) -> bool {
        let session = self.row(id);
        session.is_none_or(|session| self.ends_at(session) <= self.clock)
    }

    /// Uses one unit of the cleanup budget. Returns `false` if the work must be deferred to the
    /// next entry.
    fn try_spend_cleanup_budget(&mut self) -> bool {
        let may = self.cleanup_budget > 0;
        self.cleanup_budget = self.cleanup_budget.saturating_sub(1);
        may
    }

    fn cause(&self, id: SessionId) -> SessionEndCause {
        let ended = self.ended.iter().find(|(ended, _)| *ended == id);
        ended.map_or(SessionEndCause::NeverExisted, |(_, cause)| *cause)
    }

    fn lowest_broken(&self, id: SessionId) -> Option<Fence> {
        let own = self.broken.iter().filter(|(session, _)| *session == id);
        own.map(|(_, fence)| *fence).min()
    }

    fn uses(&self, id: SessionId) -> usize {
        let leases = self.leases.iter().filter(|l| l.session == id).count();
        let waits = self.waits.iter().filter(|w| w.session == id);
        leases + waits.flat_map(Wait::locks).count()
    }

    fn emit(&mut self, data: EventData) {
        self.events.push(Event {
            revision: self.revision,
            at: self.clock,
            wall_ms: self.wall_ms,
            data,
        });
    }
}
