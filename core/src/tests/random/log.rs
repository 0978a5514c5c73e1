//! Random logs.

use std::collections::BTreeMap;
use std::string::String;
use std::vec::Vec;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::super::{lock, session};
use crate::machine::Bounds;
use crate::*;

/// Generates random entries. Most commands refer to sessions, leases and waiters from earlier
/// replies.
pub(in crate::tests) struct Log {
    pub(super) rng: StdRng,
    at: u64,
    term: u64,
    /// The total time without a leader.
    downtime_ms: u64,
    /// The probabilities of the exclusive and the shared mode, in tenths. All other requests ask
    /// for permits.
    modes: (u32, u32),
    /// New sessions are opened more often while fewer than this many are open.
    sessions_wanted: usize,
    open: Vec<SessionId>,
    /// The number of the newest session id.
    drawn: u128,
    /// The newest revision that the clients know.
    revision: u64,
    idempotency_window: u32,
    sent: Vec<Command>,
    /// Waits, with their attachments.
    waits: Vec<(SessionId, LockName, Option<AnyOf>, u64)>,
    leases: Vec<(SessionId, LockName, Fence)>,
    /// What the clients saw last of each held lock; see [`KeyStep::seen`].
    keys: BTreeMap<LockName, KeyVersion>,
    /// The latest version of each checkpoint that a reply has reported.
    versions: BTreeMap<LockName, u64>,
}

impl Log {
    pub(in crate::tests) fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        Self {
            modes: [(10, 0), (3, 7), (2, 2), (4, 4)][rng.random_range(0..4)],
            sessions_wanted: rng.random_range(2..8),
            open: Vec::new(),
            rng,
            at: 0,
            term: 7,
            downtime_ms: 0,
            drawn: 100,
            revision: 0,
            idempotency_window: 0,
            sent: Vec::new(),
            waits: Vec::new(),
            leases: Vec::new(),
            keys: BTreeMap::new(),
            versions: BTreeMap::new(),
        }
    }

    /// Bounds for the machine. Often some of them are small, so that this log reaches them.
    pub(in crate::tests) fn bounds(&mut self) -> Bounds {
        let mut bounds = Bounds::default();
        let rng = &mut self.rng;
        if rng.random_bool(0.5) {
            bounds.expired_per_entry = rng.random_range(0..3);
        }
        if rng.random_bool(0.4) {
            bounds.ended_per_entry = rng.random_range(0..4);
        }
        if rng.random_bool(0.5) {
            bounds.sessions = rng.random_range(1..6);
            bounds.locks = rng.random_range(1..4);
            bounds.delayed_locks = bounds.locks - 1;
            bounds.waiters_per_lock = rng.random_range(1..3);
            bounds.holders_per_lock = rng.random_range(1..3);
            bounds.leases_per_session = rng.random_range(1..4);
        }
        bounds
    }

    /// The open sessions.
    pub(super) fn open(&self) -> &[SessionId] {
        &self.open
    }

    /// The next entry, and the term that the log holds it under.
    pub(in crate::tests) fn entry(&mut self) -> (u64, Entry) {
        let step = match self.rng.random_range(0..10) {
            0 => 3_000,
            1..=3 => 400,
            4..=6 => 30,
            _ => 0,
        };
        self.at += self.rng.random_range(0..=step);
        // Sometimes an entry has an earlier time than the one before it.
        let back = self.rng.random_bool(0.1);
        let at = self.at.saturating_sub(if back { 300 } else { 0 });
        let commands = self.rng.random_range(0..4);
        let commands = (0..commands).map(|_| self.command()).collect();
        if self.rng.random_bool(0.05) {
            self.term += 1;
            self.downtime_ms += self.rng.random_range(0..3_000);
        }
        let term = self.term;
        // Sometimes the previous leader has created the entry, which must then have no effect.
        let stamped = if self.rng.random_bool(0.03) {
            term - 1
        } else {
            term
        };
        if self.idempotency_window == 0 || self.rng.random_bool(0.01) {
            let sizes = [3, 30, limits::IDEMPOTENCY_WINDOW_DEFAULT];
            self.idempotency_window = sizes[self.rng.random_range(0..3)];
        }
        let entry = Entry {
            commands,
            level: level::CURRENT,
            majority_clock: self.majority_clock(),
            idempotency_window: self.idempotency_window,
            ..Entry::tick(stamped, ClusterTime(at), at + 1)
        };
        (term, entry)
    }

    /// The clocks of a majority, if the leader has read them. Their errors differ in each reading.
    fn majority_clock(&mut self) -> Option<MajorityClock> {
        let now_ms = limits::NUMBERS_SINCE_S * 1_000 + self.at + self.downtime_ms;
        let clock = MajorityClock {
            earliest_ms: now_ms - self.rng.random_range(0..500),
            latest_ms: now_ms + self.rng.random_range(0..500),
        };
        self.rng.random_bool(0.5).then_some(clock)
    }

    fn command(&mut self) -> Command {
        if !self.sent.is_empty() && self.rng.random_bool(0.2) {
            return self.retry();
        }
        let request = self.rng.random_bool(0.6).then(|| {
            // Sometimes pick from only 6 IDs, so that different requests collide.
            let ids = if self.rng.random_bool(0.1) {
                6
            } else {
                1 << 40
            };
            Request {
                id: RequestId::from_bits(self.rng.random_range(0..ids)),
                seen: self.revision,
                call: self.rng.random(),
            }
        });
        let op = self.op();
        self.sent.push(Command {
            request,
            quotas: None,
            op,
        });
        self.sent.last().expect("it was just pushed").clone()
    }

    /// Retries a recent command, as a client or a node would. A request that opens a session
    /// proposes a different session ID each time.
    fn retry(&mut self) -> Command {
        let newest = self.sent.len().saturating_sub(8)..self.sent.len();
        let mut command = self.sent[self.rng.random_range(newest)].clone();
        if let Some(request) = &mut command.request
            && self.rng.random_bool(0.6)
        {
            // Simulate a retry by the client rather than by the node.
            request.call = self.rng.random();
        }
        self.drawn += 1;
        match &mut command.op {
            Op::Open(new)
            | Op::Acquire(Acquire {
                by: Acquirer::OneLease(new),
                ..
            }) => new.session = session(self.drawn),
            _ => {}
        }
        command
    }

    fn op(&mut self) -> Op {
        if self.open.len() < self.sessions_wanted && self.rng.random_bool(0.5) {
            self.drawn += 1;
            let id = session(self.drawn);
            return Op::Open(self.new_session(id));
        }

        match self.rng.random_range(0..150) {
            148.. => self.delete_checkpoint(),
            134.. => self.save_checkpoint(),
            126.. => self.opening(),
            123.. => self.release_by_owner(),
            112.. => self.reclaim(),
            100.. => self.keys(),
            0..3 => {
                // Reuse a session ID, which the state machine must reject.
                let id = self.session();
                Op::Open(self.new_session(id))
            }
            3..17 => {
                let rows = self.rng.random_range(0..6);
                let sessions = (0..rows).map(|_| self.session()).collect();
                Op::Renew(Renew { sessions })
            }
            17..20 => Op::Close(Close {
                session: self.session(),
                cause: match self.rng.random::<u64>() % 5 {
                    0 => CloseCause::Died,
                    1 => CloseCause::GaveUp,
                    _ => CloseCause::Done,
                },
            }),
            20..46 => {
                let by = Acquirer::Session(self.session());
                self.acquire(by)
            }
            46..55 => {
                self.drawn += 1;
                let id = session(self.drawn);
                let new = self.new_session(id);
                self.acquire(Acquirer::OneLease(new))
            }
            55..65 => Op::AcquireAll(AcquireAll {
                session: self.session(),
                wants: self.wants(),
                max_hold_ms: self.hold(),
                open: None,
            }),
            65..76 => self.abandon(),
            76..88 => self.release(),
            88..94 => self.set_value(),
            94..96 => {
                let (lock, fence) = self.lock_or_lease();
                Op::Revoke(Revoke {
                    lock,
                    reason: self.reason(),
                    deadline_ms: [0, 300, u64::MAX][self.rng.random_range(0..3)],
                    fence,
                })
            }
            96..98 => {
                let (lock, fence) = self.lock_or_lease();
                let reason = self.reason();
                Op::Break(Break {
                    lock,
                    reason,
                    fence,
                })
            }
            _ => Op::EndSession(EndSession {
                session: self.session(),
                reason: self.reason(),
            }),
        }
    }

    fn keys(&mut self) -> Op {
        self.drawn += 1;
        let names = ["a", "b", "b/1", "c"].map(lock);
        let first = self.rng.random_range(0..4);
        let last = (first + self.rng.random_range(0..2)).min(3);
        let steps = names[first..=last].iter().map(|lock| {
            let seen = self.keys.get(lock).copied();
            KeyStep {
                lock: lock.clone(),
                seen: seen.filter(|_| self.rng.random_bool(0.95)),
                change: self.key_change(),
            }
        });
        let steps = KeySteps::parse(steps.collect::<Vec<_>>());
        Op::Keys(Keys {
            session: session(self.drawn),
            owner: Owner::parse(["k", "other"][first % 2]).unwrap(),
            token_id: TokenId::default(),
            steps: steps.unwrap(),
            is_high_priority: self.drawn.is_multiple_of(16),
            messages: match self.rng.random_range(0..8) {
                0 => Vec::from([Message {
                    channel: self.lock(),
                    text: self.value(),
                }]),
                _ => Vec::new(),
            },
        })
    }

    fn key_change(&mut self) -> Option<KeyChange> {
        Some(match self.rng.random_range(0..10) {
            0 => return None,
            1 => KeyChange::Break {
                reason: self.reason(),
            },
            2..4 => KeyChange::Release,
            4 => KeyChange::Extend(Ttl::of_key(self.rng.random_range(0..40) * 100)),
            _ => KeyChange::Set {
                ttl: match self.rng.random_range(0..10) {
                    0 => None,
                    1 => Some(Ttl::NEVER),
                    _ => Some(Ttl::parse(self.rng.random_range(5..40) * 100).unwrap()),
                },
                value: self.key_value(),
                changes_holder: self.rng.random_bool(0.7),
            },
        })
    }

    fn acquire(&mut self, by: Acquirer) -> Op {
        Op::Acquire(Acquire {
            by,
            lock: self.lock(),
            mode: self.mode(),
            wait_ms: self.wait(),
            max_hold_ms: self.hold(),
            value: self.value(),
            // The option has no effect in most of these requests.
            reclaim: self.rng.random_bool(0.1),
            arrived: None,
            any: self.rng.random_bool(0.3).then(|| self.any_of()),
        })
    }

    /// One to three locks, in any order.
    fn any_of(&mut self) -> AnyOf {
        let mut locks = ["a", "b", "b/1", "c"].map(lock).to_vec();
        locks.shuffle(&mut self.rng);
        locks.truncate([1, 2, 2, 2, 3][self.rng.random_range(0..5)]);
        AnyOf::parse(locks).unwrap()
    }

    fn save_checkpoint(&mut self) -> Op {
        let (session, lock, fence) = self.lease();
        Op::SaveCheckpoint(SaveCheckpoint {
            write: self.checkpoint_write(&lock),
            tag: Some(self.rng.random_range(0..9)).filter(|tag| *tag < 6),
            session,
            lock,
            fence,
        })
    }

    fn delete_checkpoint(&mut self) -> Op {
        let lock = self.lock();
        let version = self.checkpoint_write(&lock).version;
        let version = self.rng.random_bool(0.5).then_some(version);
        Op::DeleteCheckpoint(DeleteCheckpoint { lock, version })
    }

    /// A write or a deletion, usually with the latest version that the clients know.
    fn checkpoint_write(&mut self, lock: &LockName) -> CheckpointWrite {
        let known = self.versions.get(lock).copied();
        let length = [None, Some(0), Some(1), Some(2), Some(100)][self.rng.random_range(0..5)];
        CheckpointWrite {
            version: known.filter(|_| self.rng.random_bool(0.85)).unwrap_or(0),
            text: length.map(|length| CheckpointText::parse(&"x".repeat(length)).unwrap()),
        }
    }

    /// The write that some releases carry.
    fn last_write(&mut self, lock: &LockName) -> Option<CheckpointWrite> {
        let write = self.checkpoint_write(lock);
        self.rng.random_bool(0.2).then_some(write)
    }

    /// A reclaim, usually with the same identity as the other reclaims.
    fn reclaim(&mut self) -> Op {
        self.drawn += 1;
        let mut new = self.new_session(session(self.drawn));
        let mut name = self.lock();
        if self.rng.random_bool(0.7) {
            (name, new.token_id, new.owner) = usual_identity();
        }
        Op::Acquire(Acquire {
            by: Acquirer::OneLease(new),
            lock: name,
            mode: Mode::Exclusive,
            wait_ms: self.wait(),
            max_hold_ms: self.hold(),
            value: self.value(),
            reclaim: true,
            arrived: self.arrival(),
            any: None,
        })
    }

    /// The revision of a node that may lag behind, if the node states it.
    fn arrival(&mut self) -> Option<u64> {
        let lag = self.rng.random_range(0..20);
        self.rng
            .random_bool(0.5)
            .then(|| self.revision.saturating_sub(lag))
    }

    fn release_by_owner(&mut self) -> Op {
        let (mut lock, fence) = self.lock_or_lease();
        let NewSession {
            mut token_id,
            mut owner,
            ..
        } = self.new_session(session(0));
        if self.rng.random_bool(0.6) {
            (lock, token_id, owner) = usual_identity();
        }
        Op::ReleaseByOwner(ReleaseByOwner {
            checkpoint: self.last_write(&lock),
            token_id,
            owner,
            lock,
            fence,
            once_per_ms: [0, 0, 300][self.rng.random_range(0..3)],
        })
    }

    /// A lock, in half of the cases with the fencing token of one of its recent leases.
    fn lock_or_lease(&mut self) -> (LockName, Option<Fence>) {
        if self.rng.random_bool(0.5) {
            return (self.lock(), None);
        }
        let (_, lock, fence) = self.lease();
        (lock, Some(fence))
    }

    fn mode(&mut self) -> Mode {
        let (exclusive, shared) = self.modes;
        let chosen = self.rng.random_range(0..10);
        if chosen < exclusive {
            return Mode::Exclusive;
        }
        if chosen < exclusive + shared {
            return Mode::Shared;
        }
        let of = self.rng.random_range(2..=5);
        // Sometimes a request asks for no permits.
        let least = u32::from(self.rng.random_bool(0.95));
        let count = self.rng.random_range(least..=of.min(3));
        Mode::Permits { permits: count, of }
    }

    fn wants(&mut self) -> Wants {
        let names = ["a", "b", "b/1", "c"];
        loop {
            let mut wants = Vec::new();
            for name in names {
                if self.rng.random_bool(0.5) {
                    wants.push(Want {
                        lock: lock(name),
                        mode: self.mode(),
                    });
                }
            }
            if let Ok(wants) = Wants::parse(wants) {
                return wants;
            }
        }
    }

    fn hold(&mut self) -> Option<u64> {
        let hold = [0, 200, 900, u64::MAX][self.rng.random_range(0..4)];
        self.rng.random_bool(0.2).then_some(hold)
    }

    fn value(&mut self) -> String {
        match self.rng.random_range(0..40) {
            0 => "x".repeat(limits::VALUE_BYTES_MAX + 1),
            1..5 => String::from("x"),
            5..9 => String::from("y"),
            _ => String::new(),
        }
    }

    fn key_value(&mut self) -> String {
        match self.rng.random_range(0..40) {
            0 => "x".repeat(limits::KEY_VALUE_BYTES_MAX + 1),
            _ => self.value(),
        }
    }

    fn reason(&mut self) -> Reason {
        Reason::parse(["why", "because"][self.rng.random_range(0..2)]).unwrap()
    }

    fn set_value(&mut self) -> Op {
        let (session, lock, fence) = self.lease();
        Op::SetValue(SetValue {
            session,
            lock,
            fence,
            value: self.value(),
        })
    }

    fn abandon(&mut self) -> Op {
        let known = self.recent(self.waits.len());
        let (session, lock, any, attachment) = match known {
            Some(at) => self.waits[at].clone(),
            None => (self.session(), self.lock(), None, 0),
        };
        Op::Abandon(Abandon {
            session,
            lock,
            attachment,
            keeps_lease: self.rng.random_bool(0.2),
            any,
        })
    }

    fn release(&mut self) -> Op {
        let (session, lock, fence) = self.lease();
        Op::Release(Release {
            checkpoint: self.last_write(&lock),
            session,
            lock,
            fence,
            once_per_ms: [0, 0, 0, 0, 0, 300, 90_000][self.rng.random_range(0..7)],
        })
    }

    /// A lease that was granted recently, sometimes with a wrong fence.
    fn lease(&mut self) -> (SessionId, LockName, Fence) {
        let known = self.recent(self.leases.len());
        let off = u64::from(self.rng.random_bool(0.15));
        match known {
            Some(at) => {
                let (session, lock, fence) = self.leases[at].clone();
                (session, lock, Fence::claimed(fence.number() + off))
            }
            None => (self.session(), self.lock(), Fence::claimed(1)),
        }
    }

    /// The index of one of the newest rows of a list, or sometimes `None`.
    fn recent(&mut self, len: usize) -> Option<usize> {
        let known = len > 0 && self.rng.random_bool(0.9);
        known.then(|| self.rng.random_range(len.saturating_sub(4)..len))
    }

    /// Nearly always an open session, otherwise one that may have ended or was never opened.
    fn session(&mut self) -> SessionId {
        if self.open.is_empty() || self.rng.random_bool(0.05) {
            return session(self.rng.random_range(98..=self.drawn));
        }
        self.open[self.rng.random_range(0..self.open.len())]
    }

    /// An acquire that opens a session. Its ID is new, or else known, or differs only at the end.
    fn opening(&mut self) -> Op {
        self.drawn += 1;
        let id = match self.rng.random_range(0..10) {
            0 => self.session(),
            // Real request IDs are hashes. Ours are small, and would cancel out a lower bit in
            // `RequestId::scoped_to`.
            1 => SessionId::from_bits(self.session().to_bits() + (1 << 40)),
            _ => session(self.drawn),
        };
        let new = self.new_session(id);
        if self.rng.random_bool(0.8) {
            return self.acquire(Acquirer::Opening(new));
        }
        Op::AcquireAll(AcquireAll {
            session: id,
            wants: self.wants(),
            max_hold_ms: self.hold(),
            open: Some(new),
        })
    }

    fn new_session(&mut self, session: SessionId) -> NewSession {
        let rng = &mut self.rng;
        let owner = ["", "a", "b"][rng.random_range(0..3)];
        NewSession {
            session,
            ttl: Ttl::parse(rng.random_range(5..40) * 100).unwrap(),
            owner: Owner::parse(owner).unwrap(),
            token_id: [TokenId::default(), TokenId::named("a")][rng.random_range(0..2)],
            lock_delay_ms: [0, 0, 0, 300, u64::MAX][rng.random_range(0..5)],
        }
    }

    fn lock(&mut self) -> LockName {
        lock(["a", "b", "b/1", "c"][self.rng.random_range(0..4)])
    }

    fn wait(&mut self) -> u64 {
        match self.rng.random_range(0..20) {
            0..6 => 0,
            6..19 => [100, 500, 1500][self.rng.random_range(0..3)],
            _ => u64::MAX,
        }
    }

    /// Remembers the sessions, leases, waits and keys that later entries can refer to.
    pub(in crate::tests) fn learn(&mut self, entry: &Entry, applied: &ApplyResult) {
        // Some clients have not seen the newest revisions yet.
        if self.rng.random_bool(0.7) {
            let replies = applied.replies.iter();
            let newest = replies.map(|reply| reply.revision).max();
            self.revision = self.revision.max(newest.unwrap_or(0));
        }
        for (command, reply) in entry.commands.iter().zip(&applied.replies) {
            match (&command.op, &reply.outcome) {
                (Op::Acquire(Acquire { lock, any, .. }), Outcome::Queued(queued)) => {
                    let wait = (queued.session, lock.clone(), any.clone(), queued.attachment);
                    self.waits.push(wait);
                }
                (
                    Op::SaveCheckpoint(SaveCheckpoint { lock, .. }),
                    Outcome::CheckpointSaved { version }
                    | Outcome::Refused(Refusal::VersionStale { version, .. }),
                ) => {
                    self.versions.insert(lock.clone(), *version);
                }
                (Op::Keys(keys), Outcome::KeysChanged) => {
                    for step in keys.steps.iter() {
                        use KeyChange::{Extend, Set};
                        if let Some(Set { ttl: Some(ttl), .. } | Extend(ttl)) = &step.change
                            && let Some(key) = self.keys.get_mut(&step.lock)
                        {
                            key.until = entry.stamp.at.plus_ms(ttl.ms());
                        }
                    }
                }
                _ => {}
            }
        }
        for event in &applied.events {
            if let EventData::LeaseEnded { lock, fence, .. } = &event.data
                && self.keys.get(lock).and_then(|key| key.fence) == Some(*fence)
            {
                self.keys.remove(lock);
            }
            match &event.data {
                EventData::SessionOpened { session, .. } => self.open.push(*session),
                EventData::SessionEnded { session, .. } => self.open.retain(|id| id != session),
                EventData::Granted { lock, grant, .. } => {
                    let hold_until = grant.hold_until.unwrap_or(Deadline::NEVER);
                    let version = KeyVersion {
                        fence: Some(grant.fence),
                        until: grant.expires_at.min(hold_until),
                        value: 0,
                        value_bytes: 0,
                    };
                    self.keys.insert(lock.clone(), version);
                    self.leases.push((grant.session, lock.clone(), grant.fence));
                }
                // Sometimes the lease stays in the list, and later commands still refer to it.
                EventData::LeaseEnded { fence, .. } if self.rng.random_bool(0.8) => {
                    self.leases.retain(|(_, _, held)| held != fence);
                }
                _ => {}
            }
        }
        for command in &entry.commands {
            let Op::Keys(keys) = &command.op else {
                continue;
            };
            for step in keys.steps.iter() {
                if let Some(KeyChange::Set { value, .. }) = &step.change
                    && let Some(key) = self.keys.get_mut(&step.lock)
                {
                    key.value = digest_of(value);
                }
            }
        }
    }
}

/// The lock, access token and owner of most reclaims.
fn usual_identity() -> (LockName, TokenId, Owner) {
    (lock("a"), TokenId::default(), Owner::parse("a").unwrap())
}
