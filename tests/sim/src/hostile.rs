//! A client that takes as much as it can: sessions that it never closes, locks that it never
//! releases, the largest calls, and waits that it abandons. It has an access token and a prefix of
//! its own.
//!
//! Several of them call different nodes at the same time, also while leaders change. Together they
//! must stay within their quotas, and all rules must still hold for the other clients.

use lockring_core::limits::{LOCK_NAME_BYTES_MAX, LOCKS_PER_ACQUIRE_MAX, VALUE_BYTES_MAX};
use lockring_core::{
    Acquire, AcquireAll, Acquirer, LockName, Mode, NewSession, Op, Outcome, Owner, Refusal,
    RequestId, SessionId, Ttl, Usage, Want, Wants,
};

use crate::clients::{Behaviour, Tenant};
use crate::history::{Call, Lease, Request, Response};
use crate::rng::Rng;

/// The most locks in one call.
const LOCKS_MAX: u64 = LOCKS_PER_ACQUIRE_MAX as u64;

/// One of the largest calls fits into the quotas, but two do not.
pub(crate) const TENANT: Tenant = Tenant {
    name: "hostile",
    quotas: Usage {
        sessions: 6,
        leases: LOCKS_MAX as u32 + 16,
        waits: 1,
        ..Usage::UNLIMITED
    },
    used_up: "quota of the hostile tenant used up",
};

/// A client that takes as much as it can.
#[derive(Debug, Default)]
pub struct Hostile {
    /// The newest of its sessions.
    session: Option<SessionId>,
}

impl Behaviour for Hostile {
    fn next(&mut self, _now_ms: u64, rng: &mut Rng, _others: &[Lease]) -> Option<Request> {
        let op = match (self.session, rng.between(0, 99)) {
            (None, _) | (_, 0..20) => Op::Open(new_session(rng)),
            (_, 20..60) => wait(rng),
            (Some(session), 60..97) => acquire_all(session, 8, 0, rng),
            (Some(session), _) => acquire_all(session, LOCKS_MAX, LOCK_NAME_BYTES_MAX, rng),
        };
        Some(Request::ServiceCall(RequestId::from_bits(rng.number()), op))
    }

    fn receive(&mut self, _call: &Call, response: &Response, _now_ms: u64, rng: &mut Rng) -> u64 {
        if let Response::Reply(reply) = response {
            match reply.outcome {
                Outcome::Opened { session, .. } => self.session = Some(session),
                Outcome::Refused(Refusal::SessionGone { .. }) => self.session = None,
                _ => {}
            }
        }
        rng.between(0, 200)
    }

    fn tenant(&self) -> Option<Tenant> {
        Some(TENANT)
    }
}

fn new_session(rng: &mut Rng) -> NewSession {
    NewSession {
        session: SessionId::from_bits(rng.number()),
        ttl: Ttl::parse(rng.between(500, 2_000)).expect("within the bounds"),
        owner: Owner::default(),
        token_id: TENANT.token_id(),
        lock_delay_ms: 0,
    }
}

/// A name of at least so many bytes.
fn lock(number: u64, bytes: usize) -> LockName {
    let name = format!("{}/{number}", TENANT.name);
    LockName::parse(&format!("{name:-<bytes$}")).expect("within the bounds")
}

/// Waits for a lock with a new session, for longer than the client stays connected.
fn wait(rng: &mut Rng) -> Op {
    Op::Acquire(Acquire {
        by: Acquirer::OneLease(new_session(rng)),
        lock: lock(0, 0),
        mode: Mode::Exclusive,
        wait_ms: 3_000,
        max_hold_ms: None,
        value: "x".repeat(VALUE_BYTES_MAX),
        reclaim: false,
        arrived: None,
        any: None,
    })
}

/// Takes shared locks, which nothing but the quota limits.
fn acquire_all(session: SessionId, locks: u64, name_bytes: usize, rng: &mut Rng) -> Op {
    let first = rng.between(1, LOCKS_MAX);
    let wants = (first..first + locks).map(|number| Want {
        lock: lock(1 + number % LOCKS_MAX, name_bytes),
        mode: Mode::Shared,
    });
    Op::AcquireAll(AcquireAll {
        session,
        wants: Wants::parse(wants.collect()).expect("within the bounds"),
        max_hold_ms: None,
        open: None,
    })
}
