//! Rings, which use consistent hashing to assign each key to a member.
//!
//! A lookup follows the path `key → SHA-1 → slot (0…16383) → table → member`. The table is part of
//! the replicated state, and has a version number, the *epoch*, that increases with each change.
//! Clients keep a copy of the table and perform lookups locally. Two clients with the same epoch
//! see the same owners.
//!
//! [`member`] defines how members join and leave, [`point`] determines which member a slot is
//! assigned to, and [`ownership`] determines when that member may serve the slot. [`RingTable`] is
//! the table that clients use.
//!
//! A ring exists for as long as it has members. Rings have no failure detector: each member is tied
//! to a session, and is lost when that session ends.

mod audit;
mod member;
mod ownership;
mod point;
mod slots;
mod table;
#[cfg(test)]
mod tests;
mod view;

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::event::RingEvent;
use crate::limits;
use crate::name::{MemberName, RingName, SessionId, TokenId};
use crate::outcome::{Limit, Refusal, check_limit};
use crate::planted::{self, Plant};
use crate::time::{ClusterTime, Deadline};
use crate::usage::Usage;
use member::Member;
use slots::{NO_MEMBER, Slots};

pub(crate) use member::Join;
pub use member::MemberState;
pub use ownership::MemberSlots;
pub use table::{Moving, RingTable, TableParts};
pub use view::{MemberView, RingState, RingView};

/// Identifies a member within its ring. A number can be reused after its member is deleted.
pub(crate) type MemberNumber = u16;

/// The replicated state of one ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ring {
    pub(crate) name: RingName,
    /// The access token of the member that created the ring. The ring is charged to this access
    /// token for as long as the ring exists.
    pub(crate) token_id: TokenId,
    /// The sequence number of the ring's latest change.
    pub(crate) epoch: u64,
    pub(crate) members: BTreeMap<MemberNumber, Member>,
    pub(crate) slots: Slots,
    /// Set after all members were lost. Members that rejoin before this deadline recover their
    /// slots.
    pub(crate) reserved_until: Option<Deadline>,
}

impl Ring {
    /// A ring without members.
    fn new(name: RingName, epoch: u64) -> Self {
        Self {
            name,
            token_id: TokenId::default(),
            epoch,
            members: BTreeMap::new(),
            slots: Slots::new(epoch),
            reserved_until: None,
        }
    }

    /// Returns the usage of each member and of the ring itself, with the access token that each is
    /// charged to.
    pub(crate) fn usage(&self) -> impl Iterator<Item = (TokenId, Usage)> {
        self.members
            .values()
            .map(|member| (member.token_id, member.usage()))
            .chain([(self.token_id, Usage::ring())])
    }

    /// Returns a function that looks up a member by number in constant time, for use in loops over
    /// all slots.
    fn member_lookup<'a>(&'a self) -> impl Fn(MemberNumber) -> Option<&'a Member> {
        let mut members = [None; limits::MEMBERS_PER_RING_MAX];
        for (number, member) in &self.members {
            members[usize::from(*number)] = Some(member);
        }
        move |number| *members.get(usize::from(number))?
    }

    pub(crate) fn number_of(&self, name: &MemberName) -> Option<MemberNumber> {
        self.members
            .iter()
            .find(|(_, member)| member.name == *name)
            .map(|(number, _)| *number)
    }
}

/// All rings that have members. Each ring is shared with snapshots and copied on write.
#[derive(Clone, Debug, Default)]
pub(crate) struct Table {
    pub(crate) rows: BTreeMap<RingName, Arc<Ring>>,
    /// The highest epoch of any deleted ring. New rings start above this epoch, so that a ring that
    /// is created again under the same name never reuses an epoch.
    pub(crate) deleted_epoch: u64,
    /// The number of live members that each session has in each ring. Derived from `rows`.
    by_session: BTreeMap<(SessionId, RingName), u32>,
}

impl Table {
    /// Builds the table and everything derived from its rows.
    pub(crate) fn rebuild(rows: BTreeMap<RingName, Ring>, deleted_epoch: u64) -> Self {
        let mut table = Self {
            deleted_epoch,
            ..Self::default()
        };
        for (name, mut ring) in rows {
            for member in ring.members.values_mut() {
                member.points = point::points(&name, &member.name, member.weight);
            }
            table.index(&ring);
            table.rows.insert(name, Arc::new(ring));
        }
        table
    }

    /// Adds the live members of a ring to the index by session.
    fn index(&mut self, ring: &Ring) {
        for member in ring.members.values().filter(|member| member.is_alive()) {
            let key = (member.session, ring.name.clone());
            *self.by_session.entry(key).or_default() += 1;
        }
    }

    /// Removes the live members of a ring from the index by session.
    fn unindex(&mut self, ring: &Ring) {
        for member in ring.members.values().filter(|member| member.is_alive()) {
            self.by_session.remove(&(member.session, ring.name.clone()));
        }
    }

    pub(crate) fn get(&self, ring: &RingName) -> Option<&Ring> {
        self.rows.get(ring).map(Arc::as_ref)
    }

    /// Whether the index by session agrees with the rows.
    pub(crate) fn is_indexed(&self) -> bool {
        let mut derived = Self::default();
        for ring in self.rows.values() {
            derived.index(ring);
        }
        derived.by_session == self.by_session
    }

    /// Returns the sessions that have live members. A session appears once for each of its rings.
    pub(crate) fn sessions(&self) -> impl Iterator<Item = SessionId> {
        self.by_session.keys().map(|(session, _)| *session)
    }

    /// Returns the rings in which a session has live members.
    pub(crate) fn rings_of(&self, session: SessionId) -> Vec<RingName> {
        self.by_session
            .range((session, RingName::floor())..)
            .take_while(|((of, _), _)| *of == session)
            .map(|((_, ring), _)| ring.clone())
            .collect()
    }

    /// Returns the ring with this name. If the ring does not exist, returns an empty ring whose
    /// epoch is at least as high as the epoch of every deleted ring.
    pub(crate) fn ring(&self, name: &RingName) -> Arc<Ring> {
        self.rows
            .get(name)
            .cloned()
            .unwrap_or_else(|| Arc::new(Ring::new(name.clone(), self.deleted_epoch)))
    }

    /// Applies `change` to a ring, and then advances slot migrations as far as possible.
    ///
    /// Returns an event if the ring has changed. If `change` returns an error, the ring is not
    /// modified.
    pub(crate) fn change<R>(
        &mut self,
        name: &RingName,
        clock: ClusterTime,
        change: impl FnOnce(&mut Ring) -> Result<R, Refusal>,
    ) -> Result<(R, Option<RingEvent>), Refusal> {
        let before = self.ring(name);
        let mut ring = Ring::clone(&before);
        let output = change(&mut ring)?;
        // A ring without members did not exist before, so this change creates a ring.
        if before.members.is_empty() {
            check_limit(self.rows.len() < limits::RINGS_MAX, Limit::Rings)?;
        }

        ring.update(clock);
        if ring == *before {
            return Ok((output, None));
        }

        if !planted::is(Plant::EpochNotBumped) {
            ring.epoch += 1;
        }
        let event = RingEvent {
            ring: name.clone(),
            epoch: ring.epoch,
        };

        self.unindex(&before);
        self.index(&ring);
        if ring.members.is_empty() {
            self.deleted_epoch = self.deleted_epoch.max(ring.epoch);
            self.rows.remove(name);
        } else {
            self.rows.insert(name.clone(), Arc::new(ring));
        }

        Ok((output, Some(event)))
    }

    /// Advances all epochs after a restore from a backup. `next` maps an old epoch to the new
    /// epoch.
    ///
    /// Members may have seen epochs that were issued after the backup, and these epochs must not be
    /// reused. The epochs of all slots advance too, because the slots may have had other owners
    /// since the backup. New rings also start at a higher epoch, because rings with the same names
    /// may have existed before the restore.
    pub(crate) fn skip_epochs(&mut self, next: impl Fn(u64) -> u64) {
        self.deleted_epoch = next(self.deleted_epoch);
        for ring in self.rows.values_mut() {
            let ring = Arc::make_mut(ring);
            ring.epoch = next(ring.epoch);
            ring.slots.epoch.fill(ring.epoch);
        }
    }
}
