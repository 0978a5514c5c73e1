//! Checks rings in random logs. The checks use only the tables that clients get, the releases, and
//! the ends of sessions.
//!
//! After every entry (I10 and I11 are invariants of `core/README.md`):
//! - The member that serves a slot changes only if the previous member has released the slot, or if
//!   that member's session has ended. If an operator terminated the session, the slot is not taken
//!   until the session would have expired (I10).
//! - The epoch of a slot increases each time a member starts serving it (I11).
//! - A client that receives only the changes has the same table as a client that receives the whole
//!   table.
//!
//! These properties must also hold if a ring loses all of its members and new members join.

use std::collections::BTreeMap;
use std::format;
use std::vec::Vec;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{bytes, entry, open, session};
use crate::*;

/// Entries in each log.
const ENTRIES: usize = 120;

/// A serving member and its session.
type Server = (MemberName, SessionId);

/// What the last check saw, to compare the next state with it.
#[derive(Default)]
struct Seen {
    /// The serving member of each slot.
    servers: Vec<Option<Server>>,
    view: Option<RingView>,
    /// Sessions that an operator ended, and when they would have expired.
    ended: BTreeMap<SessionId, ClusterTime>,
}

struct Simulation {
    machine: Machine,
    rng: StdRng,
    ring: RingName,
    at: u64,
    /// The number of sessions opened so far.
    sessions: u128,
    seen: Seen,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        Self {
            machine: Machine::new(),
            rng: StdRng::seed_from_u64(seed),
            ring: RingName::parse("r").unwrap(),
            at: 0,
            sessions: 0,
            seen: Seen::default(),
        }
    }

    /// A random member, if there is one.
    fn pick(&mut self) -> Option<MemberView> {
        let members = &self.seen.view.as_ref()?.members;
        let count = members.len();
        (count > 0).then(|| members[self.rng.random_range(0..count)].clone())
    }

    fn join(&mut self) -> [Op; 2] {
        self.sessions += 1;
        let id = session(self.sessions);
        let number = self.rng.random_range(0..6);
        let join = Op::Ring(RingOp::Join {
            ring: self.ring.clone(),
            member: MemberName::parse(&format!("m{number}")).unwrap(),
            session: id,
            weight: Weight::parse(self.rng.random_range(1..4)).unwrap(),
            addresses: Addresses::default(),
        });
        [open(id, self.rng.random_range(500..6_000)), join]
    }

    /// Some or all slots of a member.
    fn slots(&mut self, of: &MemberView) -> MemberSlots {
        let epoch = self.machine.ring(&self.ring).epoch();
        let part = SlotRange::new(0, self.rng.random_range(0..16_384)).unwrap();
        let whole = self.rng.random_bool(0.8);
        MemberSlots {
            ring: self.ring.clone(),
            member: of.member.clone(),
            session: of.session,
            ranges: [if whole { SlotRange::ALL } else { part }].to_vec(),
            // With a probability of one third, simulate a member that still has the previous table.
            epoch: epoch - self.rng.random_range(0..=epoch.min(2)) / 2,
        }
    }

    fn ops(&mut self) -> Vec<Op> {
        let Some(member) = self.pick() else {
            return self.join().to_vec();
        };

        match self.rng.random_range(0..100) {
            0..20 => self.join().to_vec(),
            20..35 => {
                let MemberSlots {
                    ring,
                    member,
                    session,
                    epoch,
                    ..
                } = self.slots(&member);
                [Op::Ring(RingOp::Confirm {
                    ring,
                    member,
                    session,
                    epoch,
                })]
                .to_vec()
            }
            35..50 => [Op::Ring(RingOp::Take(self.slots(&member)))].to_vec(),
            50..65 => [Op::Ring(RingOp::Release(self.slots(&member)))].to_vec(),
            65..80 => {
                let members = &self.seen.view.as_ref().unwrap().members;
                let sessions = members.iter().map(|member| member.session).collect();
                [Op::Renew(Renew { sessions })].to_vec()
            }
            80..86 => [Op::Ring(RingOp::Drain {
                ring: self.ring.clone(),
                member: member.member,
                session: None,
            })]
            .to_vec(),
            86..89 => [Op::Close(Close::done(member.session))].to_vec(),
            89..92 => {
                let session = member.session;
                if let Ok(view) = self.machine.session(session) {
                    self.seen.ended.insert(session, view.expires_at);
                }
                let reason = Reason::parse("because").unwrap();
                [Op::EndSession(EndSession { session, reason })].to_vec()
            }
            _ => Vec::new(),
        }
    }

    fn step(&mut self) {
        let pause = [0, 0, 10, 300, 300, 2_000, 70_000][self.rng.random_range(0..7)];
        self.at += self.rng.random_range(0..=pause);
        let ops = self.ops();
        let applied = self.machine.apply(1, &entry(self.at, ops.clone()));
        let mut released: Vec<(SessionId, SlotRange)> = Vec::new();
        for (op, reply) in ops.iter().zip(&applied.replies) {
            if let (Op::Ring(RingOp::Release(slots)), Outcome::Ring(_)) = (op, &reply.outcome) {
                released.extend(slots.ranges.iter().map(|range| (slots.session, *range)));
            }
        }
        assert_eq!(self.machine.audit(), Ok(()));
        if let Some(ring) = self.machine.rings.get(&self.ring) {
            let mut again = ring.clone();
            again.update(self.machine.clock());
            assert!(again == *ring, "an update has left something undone");
        }
        self.check(self.machine.ring(&self.ring).view(), &released);
    }

    /// Compares the ring with its state before the last entry.
    fn check(&mut self, view: RingView, released: &[(SessionId, SlotRange)]) {
        let table = &view.table;
        let serves = |slot| {
            let server = table.server(slot)?;
            let member = view.members.iter().find(|row| row.member == *server);
            Some((server.clone(), member.unwrap().session))
        };
        let servers: Vec<Option<Server>> = (0..16_384).map(serves).collect();

        let is_over = |session: &SessionId| {
            // If an operator ended the session, its member may serve until the session would have
            // expired.
            let has_stopped = self
                .seen
                .ended
                .get(session)
                .is_none_or(|until| until.0 <= self.at);
            self.machine.session(*session).is_err() && has_stopped
        };

        for (slot, (was, is)) in (0..).zip(self.seen.servers.iter().zip(&servers)) {
            let Some(before) = &self.seen.view else { break };
            let old = before.table.slot_epoch(slot);
            let new = table.slot_epoch(slot);
            assert!(
                old <= new,
                "I11: the epoch of slot {slot} fell from {old} to {new}"
            );

            // This includes a slot that was released in an earlier entry and has now been taken
            // again.
            let begun = is.is_some() && was != is;
            assert!(!begun || old < new, "I11: slot {slot} is served by {is:?}");
            if let Some(was) = was.as_ref().filter(|_| begun) {
                let by_release = released.iter().any(|(session, range)| {
                    *session == was.1 && range.indexes().contains(&usize::from(slot))
                });
                let fine = by_release || is_over(&was.1);
                assert!(fine, "I10: slot {slot} went from {was:?} to {is:?}");
            }
        }

        if let Some(RingView { table: before, .. }) = &self.seen.view {
            // A client that has the previous table gets only the changes.
            let next = RingTable::new(&table.parts(Some(before)), Some(before)).unwrap();
            assert_eq!(next.parts(None), table.parts(None));
            let same = before == table;
            assert!(
                same || before.epoch() < table.epoch(),
                "an epoch has two tables"
            );
        }

        self.seen.servers = servers;
        self.seen.view = Some(view);
    }
}

/// The environment variable `SEEDS` sets the number of random logs, and `SEED` the first seed.
#[test]
#[expect(clippy::print_stderr, reason = "a failure must name its seed")]
fn at_most_one_member_serves_a_slot_and_its_epoch_rises() {
    let number = |name| std::env::var(name).ok()?.parse::<u64>().ok();
    let first = number("SEED").unwrap_or(0);
    let count = number("SEEDS").unwrap_or(super::short_or_thorough(1, 4));
    for seed in first..first + count {
        std::eprintln!("seed {seed}");
        let mut simulation = Simulation::new(seed);
        for step in 0..ENTRIES {
            simulation.step();
            if step % 50 == 0 {
                let bytes = bytes(&simulation.machine);
                let thawed = Machine::thaw(&bytes).unwrap();
                assert_eq!(super::bytes(&thawed), bytes, "seed {seed} step {step}");
                assert_eq!(thawed.audit(), Ok(()));
            }
        }
    }
}
