//! A client that competes for locks. It uses all modes, and acquires one lock or several at once.
//! It also reclaims leases, sends operator commands, and sends invalid requests, such as releases
//! of other clients' leases.
//!
//! TTLs, wait times and maximum hold times derive from the same few values, so that they often end
//! almost together. If the leader is paused for a moment, a lease and a wait can then expire in the
//! same log entry.

use lockring_core::{
    Acquire, AcquireAll, Acquirer, Break, Close, EndSession, Fence, LockName, Mode, NewSession, Op,
    Outcome, Owner, Reason, Refusal, Release, ReleaseByOwner, Renew, Renewal, RequestId, Revoke,
    SessionId, Ttl, Usage, Want, Wants,
};

use crate::clients::{Behaviour, Tenant};
use crate::history::{Call, Lease, Request, Response};
use crate::rng::Rng;

/// How many locks there are.
const LOCKS: u64 = 3;
/// TTLs in milliseconds. Wait times and maximum hold times derive from them.
const SPANS_MS: [u64; 4] = [500, 600, 900, 1_800];
/// The permit count of each lock. A few requests give a different one, and must be rejected.
const PERMITS: u32 = 3;
/// The maximum number of calls that are kept to be repeated later.
const AGAIN_MAX: usize = 8;
/// How many former leases are kept when a session ends.
const STALE_MAX: usize = 10;

/// All these clients have the same access token.
pub(crate) const TENANT: Tenant = Tenant {
    name: "holders",
    quotas: Usage {
        sessions: 7,
        leases: 4,
        waits: 2,
        ..Usage::UNLIMITED
    },
    used_up: "quota used up",
};

/// A client that competes for locks.
#[derive(Debug)]
pub struct Holder {
    /// The session and its TTL in milliseconds.
    session: Option<(SessionId, u64)>,
    leases: Vec<Lease>,
    /// Former leases. The client sometimes still tries to release them.
    stale: Vec<Lease>,
    /// The queued request. It is repeated until the wait ends.
    waits: Option<Request>,
    /// Calls that are repeated later, either because the result is unknown, or to test retries.
    again: Vec<Request>,
    /// Whether it renews its session in time.
    careful: bool,
    /// Whether it calls the service rather than the replica. This never changes during a run. If it
    /// did, a call to the service could extend a wait that began with a call to the replica: calls
    /// of one session for the same lock share a wait. The service does not return the new end of
    /// the wait, so the checker would expect the old one, and reject a valid grant.
    by_service: bool,
    renewed_ms: u64,
}

impl Holder {
    /// A client without a session.
    #[must_use]
    pub fn new(rng: &mut Rng) -> Self {
        Self {
            careful: rng.happens_per_million(700_000),
            by_service: rng.coin(),
            session: None,
            leases: Vec::new(),
            stale: Vec::new(),
            waits: None,
            again: Vec::new(),
            renewed_ms: 0,
        }
    }

    fn command(&self, rng: &mut Rng, op: Op) -> Request {
        let request = RequestId::from_bits(rng.number());
        if self.by_service {
            Request::ServiceCall(request, op)
        } else {
            Request::Command(request, op)
        }
    }

    fn choose(&mut self, session: SessionId, rng: &mut Rng, others: &[Lease]) -> Request {
        let read = Request::Read(lock(rng));
        let op = match rng.between(0, 99) {
            0..12 => return read,
            12..18 => reclaim(rng),
            18..20 => Op::ReleaseByOwner(ReleaseByOwner {
                token_id: TENANT.token_id(),
                owner: owner(rng),
                lock: reclaimed_lock(),
                fence: self
                    .leases
                    .last()
                    .map(|lease| lease.fence)
                    .filter(|_| rng.coin()),
                once_per_ms: 0,
                checkpoint: None,
            }),
            // The lease may have a session of its own, which must refuse a second lock.
            20..22 if let Some(lease) = self.leases.last() => {
                acquire(Acquirer::Session(lease.session), lock(rng), mode(rng), rng)
            }
            20..48 => acquire(Acquirer::Session(session), lock(rng), mode(rng), rng),
            48..60 => acquire_all(session, rng),
            60..62 => {
                let new = new_session(rng);
                acquire(Acquirer::OneLease(new), lock(rng), Mode::Exclusive, rng)
            }
            62..80 => match self.leases.pop() {
                Some(lease) => {
                    self.stale.push(lease.clone());
                    release(lease.session, &lease)
                }
                None => return read,
            },
            80..86 => return self.stray(session, rng, others).unwrap_or(read),
            86..94 => operate(rng, others),
            94..97 => Op::Close(Close {
                session,
                cause: if rng.coin() {
                    lockring_core::CloseCause::Died
                } else {
                    lockring_core::CloseCause::Done
                },
            }),
            _ => Op::Renew(Renew {
                sessions: vec![session],
            }),
        };
        self.command(rng, op)
    }

    /// Tries to release a lease that has ended or belongs to another client.
    fn stray(&self, session: SessionId, rng: &mut Rng, others: &[Lease]) -> Option<Request> {
        let from = if rng.coin() { &self.stale } else { others };
        if from.is_empty() {
            return None;
        }
        let lease = rng.pick(from).clone();
        Some(self.command(rng, release(session, &lease)))
    }

    /// Updates the client's state after a reply. Returns how long it pauses at least, in
    /// milliseconds.
    fn learn(&mut self, request: &Request, op: &Op, outcome: &Outcome, now_ms: u64) -> u64 {
        let id_of = |request: &Request| request.command().map(|(id, _)| id);
        let ends_wait = self.waits.as_ref().and_then(id_of) == id_of(request);
        match outcome {
            Outcome::Opened { session, ttl, .. } => {
                self.session = Some((*session, ttl.ms()));
                self.renewed_ms = now_ms;
                self.leases.clear();
            }
            Outcome::Granted(grant) => {
                if let Op::Acquire(Acquire { lock, by, .. }) = op {
                    let alone = matches!(by, Acquirer::OneLease(_));
                    self.gets(grant.session, lock, grant.fence, grant.mode, alone);
                }
            }
            Outcome::GrantedAll(all) => {
                for row in &all.leases {
                    self.gets(all.session, &row.lock, row.fence, row.mode, false);
                }
            }
            Outcome::Queued(_) => {
                self.waits = Some(request.clone());
                return 150;
            }
            Outcome::Refused(Refusal::SessionGone { session, .. }) => self.forget_session(*session),
            Outcome::Renewed(rows) => {
                for (session, renewal) in rows {
                    if matches!(renewal, Renewal::Gone(_)) {
                        self.forget_session(*session);
                    }
                }
            }
            Outcome::Closed { .. } => {
                if let Op::Close(Close { session, .. })
                | Op::EndSession(EndSession { session, .. }) = op
                {
                    self.forget_session(*session);
                }
            }
            _ => {}
        }

        if ends_wait {
            self.waits = None;
        }
        0
    }

    /// Adds a granted lease, unless it is known already or its session was replaced. `alone` means
    /// that the lease has a session of its own.
    fn gets(&mut self, session: SessionId, lock: &LockName, fence: Fence, mode: Mode, alone: bool) {
        let mine = alone || self.session.is_some_and(|(id, _)| id == session);
        let known = |leases: &[Lease]| leases.iter().any(|lease| lease.fence == fence);
        if mine && !known(&self.leases) && !known(&self.stale) {
            self.leases
                .retain(|lease| (lease.session, &lease.lock) != (session, lock));
            self.leases.push(Lease {
                session,
                lock: lock.clone(),
                fence,
                mode,
            });
        }
    }

    fn forget_session(&mut self, session: SessionId) {
        if self.session.is_some_and(|(id, _)| id == session) {
            self.session = None;
            self.waits = None;
        }
        let gone = |lease: &mut Lease| lease.session == session;
        self.stale.extend(self.leases.extract_if(.., gone));
        let old = self.stale.len().saturating_sub(STALE_MAX);
        self.stale.drain(..old);
    }
}

impl Behaviour for Holder {
    fn next(&mut self, now_ms: u64, rng: &mut Rng, others: &[Lease]) -> Option<Request> {
        if let Some(request) = &self.waits {
            return Some(request.clone());
        }
        if !self.again.is_empty() && rng.happens_per_million(300_000) {
            let at = rng.between(0, self.again.len() as u64 - 1) as usize;
            return Some(self.again.swap_remove(at));
        }
        let Some((session, ttl_ms)) = self.session else {
            let new = new_session(rng);
            return Some(self.command(rng, Op::Open(new)));
        };
        if self.careful && now_ms > self.renewed_ms + ttl_ms / 3 {
            self.renewed_ms = now_ms;
            let sessions = vec![session];
            return Some(self.command(rng, Op::Renew(Renew { sessions })));
        }
        Some(self.choose(session, rng, others))
    }

    fn receive(&mut self, call: &Call, response: &Response, now_ms: u64, rng: &mut Rng) -> u64 {
        let mut rests_ms = rng.between(0, 60);
        let Some((_, op)) = call.request.command() else {
            return rests_ms;
        };
        let again = match response {
            Response::Reply(reply) | Response::Renewed(reply, _) => {
                rests_ms = rests_ms.max(self.learn(&call.request, op, &reply.outcome, now_ms));
                // Sometimes repeat the call, as if the response had been lost.
                self.waits.is_none() && rng.happens_per_million(250_000)
            }
            Response::Queued => {
                self.waits = Some(call.request.clone());
                false
            }
            Response::Unknown | Response::NoEffect => self.waits.is_none(),
            Response::Holders(..) | Response::Checkpoint(..) | Response::Table(..) => false,
        };
        if again && self.again.len() < AGAIN_MAX {
            self.again.push(call.request.clone());
        }
        rests_ms
    }

    fn leases(&self) -> &[Lease] {
        &self.leases
    }

    fn tenant(&self) -> Option<Tenant> {
        Some(TENANT)
    }
}

fn lock(rng: &mut Rng) -> LockName {
    let name = format!("lock-{}", rng.between(1, LOCKS));
    LockName::parse(&name).expect("a short name")
}

/// The lock that clients reclaim. There is only one, so that they often replace each other.
fn reclaimed_lock() -> LockName {
    LockName::parse("lock-1").expect("a short name")
}

fn owner(rng: &mut Rng) -> Owner {
    Owner::parse(if rng.coin() { "a" } else { "b" }).expect("a short name")
}

fn mode(rng: &mut Rng) -> Mode {
    match rng.between(0, 99) {
        0..60 => Mode::Exclusive,
        60..80 => Mode::Shared,
        80..98 => Mode::Permits {
            permits: rng.between(1, 2) as u32,
            of: PERMITS,
        },
        _ => Mode::Permits {
            permits: 1,
            of: PERMITS + 1,
        },
    }
}

fn new_session(rng: &mut Rng) -> NewSession {
    let lock_delay_ms = if rng.happens_per_million(250_000) {
        rng.between(50, 500)
    } else {
        0
    };
    NewSession {
        session: SessionId::from_bits(rng.number()),
        ttl: Ttl::parse(*rng.pick(&SPANS_MS)).expect("within the bounds"),
        owner: owner(rng),
        token_id: TENANT.token_id(),
        lock_delay_ms,
    }
}

fn wait_ms(rng: &mut Rng) -> u64 {
    if rng.happens_per_million(350_000) {
        0
    } else {
        *rng.pick(&SPANS_MS) - 200
    }
}

fn max_hold_ms(rng: &mut Rng) -> Option<u64> {
    rng.happens_per_million(350_000)
        .then(|| *rng.pick(&SPANS_MS) - 300)
}

fn acquire(by: Acquirer, lock: LockName, mode: Mode, rng: &mut Rng) -> Op {
    Op::Acquire(Acquire {
        by,
        lock,
        mode,
        wait_ms: wait_ms(rng),
        max_hold_ms: max_hold_ms(rng),
        value: String::new(),
        reclaim: false,
        arrived: None,
        any: None,
    })
}

fn reclaim(rng: &mut Rng) -> Op {
    Op::Acquire(Acquire {
        by: Acquirer::OneLease(new_session(rng)),
        lock: reclaimed_lock(),
        mode: Mode::Exclusive,
        wait_ms: wait_ms(rng),
        max_hold_ms: max_hold_ms(rng),
        value: String::new(),
        reclaim: true,
        arrived: None,
        any: None,
    })
}

fn acquire_all(session: SessionId, rng: &mut Rng) -> Op {
    let first = rng.between(1, LOCKS);
    let second = first % LOCKS + 1;
    let wants = [first, second].map(|number| Want {
        lock: LockName::parse(&format!("lock-{number}")).expect("a short name"),
        mode: mode(rng),
    });
    Op::AcquireAll(AcquireAll {
        session,
        wants: Wants::parse(wants.to_vec()).expect("two locks"),
        max_hold_ms: max_hold_ms(rng),
        open: None,
    })
}

fn release(session: SessionId, lease: &Lease) -> Op {
    Op::Release(Release {
        session,
        lock: lease.lock.clone(),
        fence: lease.fence,
        once_per_ms: 0,
        checkpoint: None,
    })
}

/// An operator's command: end a session, or break or revoke one lease or all leases of a lock.
fn operate(rng: &mut Rng, others: &[Lease]) -> Op {
    let reason = Reason::parse("to see what happens").expect("a short reason");
    let (lock, fence) = match others.first().filter(|_| rng.coin()) {
        Some(lease) => (lease.lock.clone(), Some(lease.fence)),
        None => (lock(rng), None),
    };
    match (rng.between(0, 2), others.last()) {
        (0, Some(other)) => Op::EndSession(EndSession {
            session: other.session,
            reason,
        }),
        (1, _) => Op::Break(Break {
            lock,
            reason,
            fence,
        }),
        _ => Op::Revoke(Revoke {
            lock,
            reason,
            deadline_ms: rng.between(0, 400),
            fence,
        }),
    }
}
