//! The table of one epoch, with which clients look up members locally.
//!
//! The server builds it from the state of the ring. A client builds the same table from what the
//! server sends: either the whole table, or the changes since one that it has.

use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::name::{Invalid, MemberName, RingName};
use crate::slot::{SLOTS, SlotRange, runs};

/// An immutable table: the owner of each slot, its epoch, and which slots move.
///
/// ```
/// use lockring_core::{MemberName, RingName, RingTable, TableParts, slot_of};
///
/// let a = MemberName::parse("a")?;
/// let b = MemberName::parse("b")?;
/// let parts = TableParts {
///     ring: RingName::parse("carts")?,
///     epoch: 4,
///     ranges: vec![(0, 8191, Some(a)), (8192, 16383, Some(b.clone()))],
///     moving: vec![],
///     epochs: vec![(0, 16383, 4)],
/// };
/// let table = RingTable::new(&parts, None)?;
/// // SHA-1("abc") starts with a9 99.
/// assert_eq!(slot_of(b"abc"), 0xa999 >> 2);
/// assert_eq!(table.owner(slot_of(b"abc")), Some(&b));
/// assert_eq!(table.parts(None), parts);
/// # Ok::<(), lockring_core::Invalid>(())
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct RingTable {
    ring: RingName,
    epoch: u64,
    /// The members that own slots.
    members: Vec<MemberName>,
    /// For each slot, the position of its owner in `members`.
    owner_of: Vec<Option<u16>>,
    epoch_of: Vec<u64>,
    moving: Vec<Moving>,
}

/// Slots that their owner does not serve yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = MovingRange))]
pub struct Moving {
    /// First slot.
    pub first: u16,
    /// Last slot.
    pub last: u16,
    /// The member that serves them until it releases them or its session ends. Null if there is
    /// none. Then the new owner can take them.
    pub from: Option<MemberName>,
    /// The new owner. Null if there is none.
    pub to: Option<MemberName>,
}

/// The members that serve each slot of a ring. A `change` event has only the slots that changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = RingTable))]
pub struct TableParts {
    /// Ring name.
    pub ring: RingName,
    /// Number of the ring's last change.
    pub epoch: u64,
    /// `[first, last, member]`: the owner of these slots. Null if there is none.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<Vec<serde_json::Value>>))]
    pub ranges: Vec<(u16, u16, Option<MemberName>)>,
    /// Slots that their owner does not serve yet.
    pub moving: Vec<Moving>,
    /// `[first, last, epoch]`: the epoch in which these slots were taken last. It can be used as a
    /// fencing token.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<Vec<u64>>))]
    pub epochs: Vec<(u16, u16, u64)>,
}

impl fmt::Debug for RingTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RingTable")
            .field("ring", &self.ring)
            .field("epoch", &self.epoch)
            .finish_non_exhaustive()
    }
}

impl RingTable {
    /// Builds a table from the complete form that the server sends, or from an earlier table and
    /// the changes.
    ///
    /// # Errors
    /// [`Invalid`] if a slot is missing, or the changes are those of another ring.
    pub fn new(parts: &TableParts, earlier: Option<&Self>) -> Result<Self, Invalid> {
        if earlier.is_some_and(|table| table.ring != parts.ring) {
            return Err(Invalid::new("a change of the same ring"));
        }
        let mut owners = vec![None; SLOTS];
        let mut epochs = vec![None; SLOTS];
        if let Some(table) = earlier {
            for slot in 0..SLOTS {
                owners[slot] = Some(table.owner_at(slot));
                epochs[slot] = Some(table.epoch_of[slot]);
            }
        }
        for (first, last, owner) in &parts.ranges {
            owners[SlotRange::new(*first, *last)?.indexes()].fill(Some(owner.as_ref()));
        }
        for (first, last, epoch) in &parts.epochs {
            epochs[SlotRange::new(*first, *last)?.indexes()].fill(Some(*epoch));
        }
        let incomplete = || Invalid::new("a table with the owner and the epoch of every slot");
        let mut positions: BTreeMap<&MemberName, u16> = BTreeMap::new();
        let mut owner_of = Vec::with_capacity(SLOTS);
        for owner in owners {
            let Some(name) = owner.ok_or_else(incomplete)? else {
                owner_of.push(None);
                continue;
            };
            let next = positions.len() as u16;
            let position = *positions.entry(name).or_insert(next);
            owner_of.push(Some(position));
        }
        let mut members: Vec<_> = positions.into_iter().collect();
        members.sort_unstable_by_key(|(_, position)| *position);
        Ok(Self {
            ring: parts.ring.clone(),
            epoch: parts.epoch,
            members: members.into_iter().map(|(name, _)| name.clone()).collect(),
            owner_of,
            // Not `into_iter`, with which `collect` would reuse the allocation of `epochs`. That is
            // twice as large as needed.
            epoch_of: epochs
                .iter()
                .copied()
                .collect::<Option<_>>()
                .ok_or_else(incomplete)?,
            moving: parts.moving.clone(),
        })
    }

    /// The epoch of the ring.
    #[must_use]
    pub const fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The owner of a slot. If the slot is moving, its new owner.
    #[must_use]
    pub fn owner(&self, slot: u16) -> Option<&MemberName> {
        self.owner_at(usize::from(slot))
    }

    fn owner_at(&self, slot: usize) -> Option<&MemberName> {
        let position = self.owner_of.get(slot).copied().flatten()?;
        Some(&self.members[usize::from(position)])
    }

    /// The move of a slot that its owner does not serve yet.
    #[must_use]
    pub fn moving_at(&self, slot: u16) -> Option<&Moving> {
        let at = self.moving.partition_point(|moving| moving.last < slot);
        self.moving.get(at).filter(|moving| moving.first <= slot)
    }

    /// The only member that may serve a slot now.
    #[must_use]
    pub fn server(&self, slot: u16) -> Option<&MemberName> {
        match self.moving_at(slot) {
            None => self.owner(slot),
            Some(moving) => moving.from.as_ref(),
        }
    }

    /// The epoch in which a slot was taken last. It can be used as a fencing token.
    #[must_use]
    pub fn slot_epoch(&self, slot: u16) -> u64 {
        let epoch = self.epoch_of.get(usize::from(slot));
        epoch.copied().unwrap_or_default()
    }

    /// The moving slots, in order.
    #[must_use]
    pub fn moving(&self) -> &[Moving] {
        &self.moving
    }

    /// The table in the form that is sent to clients: all of it, or the changes since an earlier
    /// table of the same ring.
    #[must_use]
    pub fn parts(&self, earlier: Option<&Self>) -> TableParts {
        let owners = runs(|slot| {
            let owner = self.owner_at(slot);
            earlier
                .is_none_or(|table| table.owner_at(slot) != owner)
                .then_some(owner)
        });
        let epochs = runs(|slot| {
            let epoch = self.epoch_of[slot];
            earlier
                .is_none_or(|table| table.epoch_of[slot] != epoch)
                .then_some(epoch)
        });
        let owners = owners.into_iter();
        let epochs = epochs.into_iter();
        TableParts {
            ring: self.ring.clone(),
            epoch: self.epoch,
            ranges: owners
                .filter_map(|(range, owner)| Some((range.first(), range.last(), owner?.cloned())))
                .collect(),
            moving: self.moving.clone(),
            epochs: epochs
                .filter_map(|(range, epoch)| Some((range.first(), range.last(), epoch?)))
                .collect(),
        }
    }
}
