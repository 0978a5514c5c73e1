//! The properties of an operation that authorization, scheduling and deduplication need before it
//! runs.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use super::{Op, Request, ring};
use crate::codec;
use crate::dedup::CallId;
use crate::digest::Digest;
use crate::machine::Machine;
use crate::name::{LockName, MemberName, RequestId, RingName, SessionId, TokenId};
use crate::session::State;

/// The properties of an operation that determine how it is authorized, scheduled and deduplicated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rules<'a> {
    /// Who may send the operation.
    pub sender: Sender,
    /// The target of the operation, for which the sender needs permission. The state machine
    /// handles the target's pending expirations before the operation runs.
    pub target: Target<'a>,
    /// The estimated time to apply the operation, where acquiring one lock costs 1. See also
    /// [`Machine::cost`].
    pub cost: usize,
    /// Whether the operation only renews or releases something that was granted earlier.
    ///
    /// Such an operation is scheduled before the other operations of the same access token, and an
    /// overloaded node does not reject it.
    pub is_high_priority: bool,
    /// How retries of the operation are deduplicated.
    pub dedup: Dedup,
    /// The [feature level](crate::level) that introduced the operation, or the newest of the fields
    /// that it uses. A node does not propose the operation while the cluster is at a lower level.
    pub level: u8,
}

/// How an operation is deduplicated, that is, what a retry must match in addition to the request
/// ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Dedup {
    /// No deduplication: the operation is safe to run again, so its outcome is not stored.
    Unneeded,
    /// A retry must contain exactly the same operation.
    Exact,
    /// Attempts are compared in this normalized form, which omits the ID of the session to open.
    /// That ID differs in each attempt.
    Normalized(Op),
}

/// Who may send an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sender {
    /// The client that opened this session. It needs the `lock` permission. The state machine
    /// rejects the operation if the session has ended.
    Session(SessionId),
    /// A client with this access token and the `lock` permission. The operation opens a new
    /// session.
    NewSession(TokenId),
    /// A client with this access token and the `lock` permission. The operation opens no session.
    Token(TokenId),
    /// An operator, that is, a client whose access token has the `operate` permission. The server
    /// checks the permission in `src/access/caller.rs`.
    Operator,
    /// Any client. The HTTP or Redis front end must check the permissions before it proposes the
    /// operation. See `src/http/routes.rs` and `src/redis/transaction.rs`.
    Anyone,
}

/// The target of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target<'a> {
    /// The sender's own session, or a batch of sessions to renew.
    Sessions,
    /// The session of another client.
    OtherSession(SessionId),
    /// One or more locks.
    Locks(Vec<&'a LockName>),
    /// A ring, and one of its members.
    Ring(&'a RingName, Option<&'a MemberName>),
}

impl Sender {
    /// Returns the existing session that sends the operation, if any.
    pub(crate) const fn session(self) -> Option<SessionId> {
        match self {
            Self::Session(session) => Some(session),
            Self::NewSession(_) | Self::Token(_) | Self::Operator | Self::Anyone => None,
        }
    }

    /// Returns the key under which the deduplication table stores the outcome of a request.
    ///
    /// Clients choose their own request IDs, so the ID is scoped to the session or the access
    /// token. Otherwise, a client could obtain another client's session by guessing its
    /// `Idempotency-Key`.
    pub(crate) fn key(self, id: RequestId) -> RequestId {
        match self {
            Self::Session(session) => id.scoped_to(session.to_bits()),
            Self::NewSession(token_id) | Self::Token(token_id) => id.scoped_to(token_id.0.into()),
            Self::Operator | Self::Anyone => id,
        }
    }
}

impl<'a> Target<'a> {
    /// Returns the target's locks, or an empty slice if the target is not a set of locks.
    #[must_use]
    pub fn locks(&self) -> &[&'a LockName] {
        match self {
            Self::Locks(locks) => locks,
            Self::Sessions | Self::OtherSession(_) | Self::Ring(..) => &[],
        }
    }
}

impl Machine {
    /// Returns [`Rules::cost`] plus the cost that depends on the current state.
    ///
    /// A ring operation takes longer the more members the ring has. Ending a session also changes
    /// every ring in which the session has members. Ending a wait for any of several locks changes
    /// the queues of all of them.
    #[must_use]
    pub fn cost(&self, rules: &Rules<'_>) -> usize {
        self.cost_with_rings(rules) + self.cost_of_lists(rules)
    }

    /// Returns the number of queue positions, in waits for any of several locks, that the operation
    /// removes regardless of the entry's cleanup budget if those waits have timed out.
    fn cost_of_lists(&self, rules: &Rules<'_>) -> usize {
        let id = match (&rules.target, rules.sender) {
            _ if !self.locks.has_lists() => return 0,
            (&Target::OtherSession(id), _) | (_, Sender::Session(id)) => id,
            _ => return 0,
        };
        let own = match self.sessions.get(id).map(|session| &session.state) {
            Some(State::Waiting(lock)) => Some(lock),
            _ => None,
        };
        let locks = rules.target.locks().iter().copied().chain(own);
        let tickets: BTreeSet<_> = locks
            .filter_map(|lock| Some(self.locks.wait_of(id, lock)?.1.ticket))
            .collect();
        let lengths = tickets.iter().map(|it| self.locks.list_of(*it).count());
        lengths.sum()
    }

    fn cost_with_rings(&self, rules: &Rules<'_>) -> usize {
        let ring_size_cost = |name: &RingName| self.rings.get(name).map_or(0, ring::cost_of_size);
        let is_single_lease = |id: SessionId| {
            self.sessions
                .get(id)
                .is_some_and(|session| session.state != State::Open)
        };
        let ending_session = match (&rules.target, rules.sender) {
            (Target::Ring(name, _), _) => return rules.cost + ring_size_cost(name),
            _ if self.rings.rows.is_empty() => return rules.cost,
            (Target::OtherSession(id), _) => *id,
            (Target::Sessions, Sender::Session(id)) => id,
            // Releasing the lease of a single-lease session, or abandoning its waiter, also ends
            // the session.
            (Target::Locks(_), Sender::Session(id))
                if rules.is_high_priority && is_single_lease(id) =>
            {
                id
            }
            _ => return rules.cost,
        };
        let rings_cost: usize = self
            .rings
            .rings_of(ending_session)
            .iter()
            .map(|name| ring::BASE_COST + ring_size_cost(name))
            .sum();
        rules.cost + rings_cost
    }
}

impl Rules<'_> {
    /// Returns the identity of the request in the deduplication table, or `None` if the command has
    /// no request ID or the operation needs no deduplication.
    pub(crate) fn call(&self, op: &Op, request: Option<Request>) -> Option<CallId> {
        let request = request?;
        let normalized = match &self.dedup {
            Dedup::Unneeded => return None,
            Dedup::Exact => op,
            Dedup::Normalized(normalized) => normalized,
        };
        let mut digest = Digest::new();
        digest.write(&codec::encode(normalized));
        Some(CallId {
            key: self.sender.key(request.id),
            digest: digest.finish(),
            number: request.call,
            opens: matches!(self.sender, Sender::NewSession(_)),
        })
    }
}
