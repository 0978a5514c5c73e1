//! A client that takes any free lock of a list, and increments a counter in its checkpoint. See
//! the `pool` workload of jepsen-lite, whose rules check these clients.

use lockring_core::{
    Acquire, Acquirer, AnyOf, CheckpointText, CheckpointWrite, Close, LockName, Mode, NewSession,
    Op, Outcome, Owner, Refusal, Release, RequestId, SaveCheckpoint, SessionId, TokenId, Ttl,
};

use crate::clients::Behaviour;
use crate::history::{Call, Lease, Request, Response};
use crate::rng::Rng;

/// The number of these clients in a run that has any. It exceeds the number of locks.
pub(crate) const WORKERS: usize = 4;
const LOCKS: [&str; 3] = ["pool/a", "pool/b", "pool/c"];

/// A worker of the pool. It opens a new session for each lease.
#[derive(Debug, Default)]
pub struct Worker {
    step: Step,
    session: Option<SessionId>,
    lease: Option<Lease>,
    version: u64,
    counter: u64,
    /// The last request, if it has no outcome yet. It is repeated under the same ID.
    pending: Option<Request>,
}

/// The next request of a worker.
#[derive(Clone, Copy, Debug, Default)]
enum Step {
    #[default]
    Open,
    Acquire,
    Read,
    Save,
    Release,
    /// A write after the release, like that of a holder that was paused.
    LateSave,
    Close,
}

/// Returns the counter in the text of a checkpoint.
pub(crate) fn counter_in(text: Option<&CheckpointText>) -> u64 {
    text.and_then(|it| it.as_str().parse().ok()).unwrap_or(0)
}

impl Worker {
    fn request(&mut self, rng: &mut Rng) -> Request {
        let op = match (self.step, self.session, self.lease.clone()) {
            (_, None, _) => Op::Open(NewSession {
                session: SessionId::from_bits(rng.number()),
                ttl: Ttl::parse(rng.between(1_000, 3_000)).expect("within the bounds"),
                owner: Owner::default(),
                token_id: TokenId::default(),
                lock_delay_ms: 0,
            }),
            (Step::Acquire, Some(session), _) => acquire_any(session, rng),
            (Step::Read, _, Some(lease)) => return Request::Checkpoint(lease.lock),
            (Step::Save | Step::LateSave, _, Some(lease)) => Op::SaveCheckpoint(SaveCheckpoint {
                session: lease.session,
                lock: lease.lock,
                fence: lease.fence,
                write: self.increment(),
                tag: None,
            }),
            (Step::Release, _, Some(lease)) => Op::Release(Release {
                session: lease.session,
                lock: lease.lock,
                fence: lease.fence,
                once_per_ms: 0,
                checkpoint: Some(self.increment()),
            }),
            (_, Some(session), _) => Op::Close(Close::done(session)),
        };
        Request::ServiceCall(RequestId::from_bits(rng.number()), op)
    }

    fn increment(&mut self) -> CheckpointWrite {
        self.counter += 1;
        let text = CheckpointText::parse(&self.counter.to_string()).expect("a short text");
        CheckpointWrite {
            version: self.version,
            text: Some(text),
        }
    }

    /// Handles an outcome, and returns the next step.
    fn handle(&mut self, op: &Op, outcome: &Outcome, rng: &mut Rng) -> Step {
        match (op, outcome) {
            (_, Outcome::Opened { session, .. }) => {
                self.session = Some(*session);
                Step::Acquire
            }
            (Op::Acquire(acquire), Outcome::Granted(grant)) => {
                self.lease = Some(Lease {
                    session: grant.session,
                    lock: acquire.granted_lock(grant).clone(),
                    fence: grant.fence,
                    mode: grant.mode,
                });
                Step::Read
            }
            (_, Outcome::CheckpointSaved { version }) => {
                self.version = *version;
                *rng.pick(&[Step::Save, Step::Release])
            }
            (_, Outcome::Refused(Refusal::VersionStale { version, .. })) => {
                self.version = *version;
                self.step
            }
            (_, Outcome::Released) => *rng.pick(&[Step::LateSave, Step::Close, Step::Close]),
            (Op::Close(_), _) => {
                *self = Self::default();
                Step::Open
            }
            _ => Step::Close,
        }
    }
}

fn acquire_any(session: SessionId, rng: &mut Rng) -> Op {
    let mut locks = LOCKS
        .map(|it| LockName::parse(it).expect("a short name"))
        .to_vec();
    locks.rotate_left(rng.between(0, 2) as usize);
    locks.truncate(rng.between(2, 3) as usize);
    Op::Acquire(Acquire {
        by: Acquirer::Session(session),
        lock: locks[0].clone(),
        mode: Mode::Exclusive,
        wait_ms: rng.between(0, 2_000),
        max_hold_ms: None,
        value: String::new(),
        reclaim: false,
        arrived: None,
        any: Some(AnyOf::parse(locks).expect("distinct names")),
    })
}

impl Behaviour for Worker {
    fn next(&mut self, _now_ms: u64, rng: &mut Rng, _others: &[Lease]) -> Option<Request> {
        if self.pending.is_none() {
            self.pending = Some(self.request(rng));
        }
        self.pending.clone()
    }

    fn receive(&mut self, call: &Call, response: &Response, _now_ms: u64, rng: &mut Rng) -> u64 {
        match (call.request.command(), response) {
            (Some((_, op)), Response::Reply(reply)) => {
                self.step = self.handle(op, &reply.outcome, rng);
            }
            (_, Response::Checkpoint(_, checkpoint)) => {
                self.counter = counter_in(checkpoint.as_ref().map(|it| &it.text));
                self.version = checkpoint.as_ref().map_or(0, |it| it.version);
                self.step = Step::Save;
            }
            // Give up on the write, which may still arrive after the next one.
            (Some((_, Op::SaveCheckpoint(_))), _) if rng.coin() => {}
            _ => return rng.between(10, 100),
        }
        self.pending = None;
        match self.step {
            Step::Save | Step::Release | Step::LateSave => rng.between(1, 200),
            _ => rng.between(1, 20),
        }
    }
}
