//! Operations on rings.
//!
//! Each operation describes a target state, so it is idempotent and needs no deduplication. The
//! exception is [`RingOp::Drain`]: its outcome is stored, because a late retry could otherwise
//! drain a member that has rejoined in the meantime.

use super::*;
use crate::name::{Addresses, MemberName, RingName, Weight};
use crate::outcome::{RingOutcome, RingRefusal};
use crate::ring::{Join, MemberSlots, Ring};

/// The base cost of a ring operation, which scans all slots of the ring.
///
/// The costs are derived from the measurements of the `ring_costs` example. They limit one access
/// token to about half of a slow CPU core.
pub(super) const BASE_COST: usize = 40;
/// The cost of a join, which is higher because a join also computes the member's hash points.
const JOIN_COST: usize = 128;

/// The number of hash points that are scanned per unit of cost.
const POINTS_PER_COST: usize = 8_192;

/// The additional cost of scanning the hash points of all members.
pub(super) fn cost_of_size(ring: &Ring) -> usize {
    let points = ring.members.values().map(|member| member.points.len());
    points.sum::<usize>() / POINTS_PER_COST
}

/// An operation on a ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RingOp {
    /// Adds a member to a ring, or updates an existing member. If the member is draining, the drain
    /// is cancelled and the member remains in the ring.
    Join {
        /// The ring.
        ring: RingName,
        /// The member.
        member: MemberName,
        /// The member's session. When this session ends, the member is lost.
        session: SessionId,
        /// The member's weight, which determines its share of the slots.
        weight: Weight,
        /// The member's addresses.
        addresses: Addresses,
    },
    /// Migrates a member's slots to the other members, in batches. The member leaves the ring after
    /// the last batch.
    Drain {
        /// The ring.
        ring: RingName,
        /// The member.
        member: MemberName,
        /// The member's session, if the member drains itself. The operation is rejected if the
        /// member has since rejoined with a different session.
        session: Option<SessionId>,
    },
    /// Takes slots that are assigned to the member and that no other member serves. The member may
    /// serve the slots afterwards.
    Take(MemberSlots),
    /// Reports that the member has stopped serving slots that are migrating away from it, so that
    /// the new owners can take them.
    Release(MemberSlots),
    /// Confirms that the member is serving the slots that it has taken. The ring assigns no
    /// additional slots to the member until it confirms.
    Confirm {
        /// The ring.
        ring: RingName,
        /// The member.
        member: MemberName,
        /// The member's session.
        session: SessionId,
        /// The epoch of the ring table that the member used. The confirmation is ignored if the
        /// member has received slots in a later epoch.
        epoch: u64,
    },
}

impl Operation for RingOp {
    fn rules(&self) -> Rules<'_> {
        let (ring, member) = self.member();
        let (sender, dedup) = match self {
            Self::Join { session, .. } | Self::Confirm { session, .. } => {
                (Sender::Session(*session), Dedup::Unneeded)
            }
            Self::Drain { .. } => (Sender::Anyone, Dedup::Exact),
            Self::Take(slots) | Self::Release(slots) => {
                (Sender::Session(slots.session), Dedup::Unneeded)
            }
        };
        let cost = match self {
            Self::Join { .. } => JOIN_COST,
            _ => BASE_COST,
        };

        Rules {
            sender,
            target: Target::Ring(ring, Some(member)),
            cost,
            is_high_priority: !matches!(self, Self::Join { .. } | Self::Take(_)),
            dedup,
            level: 0,
        }
    }

    fn run(&self, machine: &mut Machine) -> Result<Outcome, Refusal> {
        let (name, member) = self.member();
        let slots_changed = match self {
            Self::Join {
                session,
                weight,
                addresses,
                ..
            } => {
                let join = Join {
                    member,
                    session: *session,
                    token_id: machine.expect_token_id(*session),
                    weight: *weight,
                    addresses,
                };
                check_join(machine, name, &join)?;

                let clock = machine.clock;
                machine.change_ring(name, |ring| ring.join(&join, clock))?;
                0
            }
            Self::Drain { session, .. } => {
                machine.change_ring(name, |ring| Ok(ring.drain(member, *session)?))?;
                0
            }
            Self::Confirm { session, epoch, .. } => {
                machine.change_ring(name, |ring| Ok(ring.confirm(member, *session, *epoch)?))?;
                0
            }
            Self::Take(slots) => machine.change_ring(name, |ring| Ok(ring.take(slots)?))?,
            Self::Release(slots) => machine.change_ring(name, |ring| Ok(ring.release(slots)?))?,
        };

        let epoch = machine.rings.ring(name).epoch;
        Ok(Outcome::Ring(RingOutcome {
            epoch,
            slots: slots_changed,
        }))
    }
}

impl RingOp {
    /// Returns the ring and the member that the operation applies to.
    const fn member(&self) -> (&RingName, &MemberName) {
        match self {
            Self::Join { ring, member, .. }
            | Self::Drain { ring, member, .. }
            | Self::Confirm { ring, member, .. }
            | Self::Take(MemberSlots { ring, member, .. })
            | Self::Release(MemberSlots { ring, member, .. }) => (ring, member),
        }
    }
}

/// Rejects a join if the session never expires, or if the join would exceed a quota or the limit on
/// stored bytes.
fn check_join(machine: &Machine, name: &RingName, join: &Join<'_>) -> Result<(), Refusal> {
    let session = machine.sessions.get(join.session);
    if session.is_some_and(|session| session.ttl == Ttl::NEVER) {
        return Err(RingRefusal::NoExpiry.into());
    }

    let member = Usage::member(join.weight, join.addresses);
    // If the join updates an existing member that is charged to the same access token, only the
    // increase in that member's usage counts.
    let replaced = |ring: &Ring| {
        let known = &ring.members[&ring.number_of(join.member)?];
        (known.token_id == join.token_id).then(|| known.usage())
    };
    let added = match machine.rings.get(name) {
        None => member + Usage::ring(),
        Some(ring) => member - replaced(ring).unwrap_or_default(),
    };
    machine.check_usage(join.token_id, added)
}
