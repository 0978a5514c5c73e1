//! A client that waits for a lock for as long as it takes, like most users. Other clients give up
//! after a second or two, and would not notice that a node keeps a grant from them.

use lockring_core::{
    Acquire, Acquirer, LockName, Mode, NewSession, Op, Outcome, Owner, Release, RequestId,
    SessionId, TokenId, Ttl,
};

use crate::clients::Behaviour;
use crate::history::{Call, Lease, Request, Response};
use crate::rng::Rng;

/// Longer than any run.
const TTL_MS: u64 = 600_000;
/// The longest wait of a request. After that, the client sends a new one.
const WAIT_MS: u64 = 30_000;

/// A client that waits for a lock, holds it for a moment, and waits again.
#[derive(Debug, Default)]
pub struct Waiter {
    session: Option<SessionId>,
    lease: Option<Lease>,
    /// The last request, if it has no outcome yet. It is repeated under the same ID.
    pending: Option<Request>,
}

impl Waiter {
    fn op(&self, rng: &mut Rng) -> Op {
        let lock = LockName::parse("long-wait").expect("a short name");
        match (self.session, &self.lease) {
            (None, _) => Op::Open(NewSession {
                session: SessionId::from_bits(rng.number()),
                ttl: Ttl::parse(TTL_MS).expect("within the bounds"),
                owner: Owner::default(),
                token_id: TokenId::default(),
                lock_delay_ms: 0,
            }),
            (Some(session), None) => Op::Acquire(Acquire {
                by: Acquirer::Session(session),
                lock,
                mode: Mode::Exclusive,
                wait_ms: WAIT_MS,
                max_hold_ms: None,
                value: String::new(),
                reclaim: false,
                arrived: None,
                any: None,
            }),
            (Some(session), Some(lease)) => Op::Release(Release {
                session,
                lock,
                fence: lease.fence,
                once_per_ms: 0,
                checkpoint: None,
            }),
        }
    }
}

impl Behaviour for Waiter {
    fn next(&mut self, _now_ms: u64, rng: &mut Rng, _others: &[Lease]) -> Option<Request> {
        if self.pending.is_none() {
            let op = self.op(rng);
            self.pending = Some(Request::ServiceCall(RequestId::from_bits(rng.number()), op));
        }
        self.pending.clone()
    }

    fn receive(&mut self, _call: &Call, response: &Response, _now_ms: u64, rng: &mut Rng) -> u64 {
        let Response::Reply(reply) = response else {
            return rng.between(10, 100);
        };
        self.pending = None;
        match &reply.outcome {
            Outcome::Opened { session, .. } => self.session = Some(*session),
            Outcome::Granted(grant) => {
                self.lease = Some(Lease {
                    session: grant.session,
                    lock: LockName::parse("long-wait").expect("a short name"),
                    fence: grant.fence,
                    mode: grant.mode,
                });
            }
            Outcome::Released => self.lease = None,
            // Another client has ended the lease or the session.
            _ => *self = Self::default(),
        }
        rng.between(10, 600)
    }
}
