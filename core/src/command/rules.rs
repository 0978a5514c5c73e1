//! What is known about an operation before it runs.

use alloc::vec::Vec;

use super::{Op, Request, ring};
use crate::digest::Digest;
use crate::machine::Machine;
use crate::name::{LockName, MemberName, RequestId, RingName, SessionId, TokenId};
use crate::replay::CallId;
use crate::session::State;

/// The rules for an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rules<'a> {
    /// Who may send it.
    pub sender: Sender,
    /// What it is about. Its sender needs the permission for this. Before the operation runs, the
    /// machine handles what has expired of this.
    pub about: About<'a>,
    /// About how long it keeps the state machine busy. An acquire of one lock costs 1. See also
    /// [`Machine::cost`].
    pub cost: usize,
    /// Whether it only renews or releases what was granted. It then goes before the other
    /// operations of its access token, and a node that is full does not refuse it.
    pub is_high_priority: bool,
    /// What a repeated call has in common with the first one.
    pub repeated: Repeated,
}

/// How a repeated call is recognized, apart from its request id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Repeated {
    /// Not at all: it is harmless, so that its outcome is not remembered.
    Harmless,
    /// It has the same operation.
    Same,
    /// It has this operation, apart from the id of the session to open.
    As(Op),
}

/// Who may send an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sender {
    /// The client that has opened this session, with the permission `lock`. If the session has
    /// ended, the machine refuses the operation.
    Session(SessionId),
    /// A client with this access token and the permission `lock`. The operation opens a session.
    NewSession(TokenId),
    /// An operator: a client whose access token has the permission `operate`. The server checks
    /// that in `src/access/caller.rs`.
    Operator,
    /// Any client. The module for its protocol has checked what it may do, see
    /// `src/redis/transaction.rs`.
    Anyone,
}

/// What an operation is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum About<'a> {
    /// Only the session of its sender, or several sessions.
    Sessions,
    /// The session of another client.
    OtherSession(SessionId),
    /// Locks.
    Locks(Vec<&'a LockName>),
    /// A ring, and one of its members.
    Ring(&'a RingName, Option<&'a MemberName>),
}

impl Sender {
    /// The session that sends the operation.
    pub(crate) const fn session(self) -> Option<SessionId> {
        match self {
            Self::Session(session) => Some(session),
            Self::NewSession(_) | Self::Operator | Self::Anyone => None,
        }
    }

    /// The key for the outcome of a call. Clients choose the request ids themselves. So those of
    /// different sessions and access tokens are kept apart: otherwise a client could get the
    /// session of another client by guessing its `Idempotency-Key`.
    pub(crate) fn key(self, id: RequestId) -> RequestId {
        match self {
            Self::Session(session) => id.within(session.to_bits()),
            Self::NewSession(token_id) => id.within(token_id.0.into()),
            Self::Operator | Self::Anyone => id,
        }
    }
}

impl<'a> About<'a> {
    /// The locks, if it is about locks.
    #[must_use]
    pub fn locks(&self) -> &[&'a LockName] {
        match self {
            Self::Locks(locks) => locks,
            Self::Sessions | Self::OtherSession(_) | Self::Ring(..) => &[],
        }
    }
}

impl Machine {
    /// [`Rules::cost`], and what the state adds to it: a ring takes longer the more members it has,
    /// and it also changes if the session of a member ends.
    #[must_use]
    pub fn cost(&self, rules: &Rules<'_>) -> usize {
        let size = |name: &RingName| self.rings.get(name).map_or(0, ring::cost_of_size);
        let ended = match (&rules.about, rules.sender) {
            (About::Ring(name, _), _) => return rules.cost + size(name),
            _ if self.rings.rows.is_empty() => return rules.cost,
            (About::OtherSession(id), _) => *id,
            (About::Sessions, Sender::Session(id)) => id,
            // A session that was opened for one lease or wait ends with it.
            (About::Locks(_), Sender::Session(id))
                if rules.is_high_priority
                    && self
                        .sessions
                        .get(id)
                        .is_some_and(|it| it.state != State::Open) =>
            {
                id
            }
            _ => return rules.cost,
        };
        let rings = self.rings.rings_of(ended);
        rules.cost
            + rings
                .iter()
                .map(|name| ring::COST + size(name))
                .sum::<usize>()
    }
}

impl Rules<'_> {
    /// The call that a command with this operation makes. `None` if it has no request id or is
    /// harmless to repeat.
    pub(crate) fn call(&self, op: &Op, request: Option<Request>) -> Option<CallId> {
        let request = request?;
        let repeated = match &self.repeated {
            Repeated::Harmless => return None,
            Repeated::Same => op,
            Repeated::As(repeated) => repeated,
        };
        let digest = postcard::to_extend(repeated, Digest::new());
        Some(CallId {
            key: self.sender.key(request.id),
            digest: digest.expect("an operation can be encoded").finish(),
            number: request.call,
            opens: matches!(self.sender, Sender::NewSession(_)),
        })
    }
}
