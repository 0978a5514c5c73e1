//! Feature levels, which make rolling upgrades possible.
//!
//! During a rolling upgrade, nodes of two versions work together, and the older version must
//! understand everything that the newer version stores or sends. A version that adds an operation,
//! a field of the state or a message type therefore also adds a feature level, and uses the
//! addition only at that level or higher. The cluster switches to a level once all of its nodes
//! support it. The leader then writes the level into its log entries, so that all replicas switch
//! at the same entry.
//!
//! After the switch, the older version can neither join the cluster nor read the cluster's data.
//!
//! Rules for a new level:
//! - Only append fields to structs and variants to enums, as [`crate::codec`] describes, and list
//!   them in [`ADDITIONS`].
//! - An operation states the level that it needs in [`crate::Rules::level`]. State, outcomes and
//!   events that only such an operation can produce need no further check.
//! - Any other code must compare [`crate::Machine::level`] with the new level before it uses a new
//!   field or message, or decides differently. This includes the messages of the consensus module.
//!
//! The levels are:
//!
//! | Level | Additions |
//! |---|---|
//! | 0 | None |
//! | 1 | `fence` in `Break` and `Revoke`; `reclaim` in `Acquire`; `ReleaseByOwner` |
//! | 2 | `majority_clock` in `Entry`; `arrived` in `Acquire`; `Opening`; history rows in pieces |
//! | 2 | Checkpoints; `any` in `Acquire` and `Abandon`; no periods on permits |
//! | 2 | `total` in `Closed` |
//! | 3 | The broken lease of a session; `tag` in `SaveCheckpoint`; no second lock for `OneLease` |
//! | 3 | `earliest_ms` in `Downtime` |

use crate::planted::{self, Plant};

/// The feature level of this version.
pub const CURRENT: u8 = 3;
/// The level that adds [`crate::Entry::majority_clock`] and drops the limit on delayed locks.
pub const MAJORITY_CLOCK: u8 = 2;
/// The level that adds [`crate::Acquire::arrived`].
pub const ORDERED_RECLAIM: u8 = 2;
/// The level that adds [`crate::Acquirer::Opening`], and with it the records of unknown and of lost
/// sessions.
pub const OPENING_ACQUIRE: u8 = 2;
/// The level that adds [checkpoints](crate::Checkpoint).
pub const CHECKPOINTS: u8 = 2;
/// The level that adds [`crate::Acquire::any`], which replaces periods on permits.
pub const ANY_OF: u8 = 2;
/// The level that adds the number of leases to [`crate::Outcome::Closed`].
pub const RELEASED_TOTAL: u8 = 2;
/// The level at which a session records a broken lease, and at which the records of such sessions
/// and of unknown ones are kept apart from those of closed sessions.
pub const BROKEN_LEASE: u8 = 3;
/// The level that adds [`crate::SaveCheckpoint::tag`].
pub const CHECKPOINT_TAG: u8 = 3;
/// The level that adds [`crate::Refusal::SecondLock`].
pub const NO_SECOND_LOCK: u8 = 3;
/// The level at which the state keeps both bounds of the last [`crate::MajorityClock`].
pub const WHOLE_READING: u8 = 3;

/// The fields and variants that were appended to the types that nodes store or send: the level,
/// the name of the type, and the name of the addition.
///
/// A test fails if an addition is missing here. In the upgrade tests, the simulated first version
/// rejects these additions as a real one would, which reveals a node that uses them too early.
pub const ADDITIONS: &[(u8, &str, &str)] = &[
    (1, "Acquire", "reclaim"),
    (1, "Break", "fence"),
    (1, "Grant", "has_replaced"),
    (1, "LeaseEnd", "Reclaimed"),
    (1, "Op", "ReleaseByOwner"),
    (1, "Refusal", "Revoked"),
    (1, "Refusal", "Superseded"),
    (1, "Revoke", "fence"),
    (1, "Session", "is_reclaimable"),
    (1, "SessionEndCause", "Reclaimed"),
    (2, "Abandon", "any"),
    (2, "Acquire", "any"),
    (2, "Acquire", "arrived"),
    (2, "AcquireAll", "open"),
    (2, "Acquirer", "Opening"),
    (2, "Closed", "total"),
    (2, "Delay", "lock_delay_until"),
    (2, "Entry", "majority_clock"),
    (2, "Grant", "choice"),
    (2, "Header", "checkpoints"),
    (2, "Header", "deletions"),
    (2, "Header", "downtime"),
    (2, "LeaseSpec", "choice"),
    (2, "Op", "DeleteCheckpoint"),
    (2, "Op", "SaveCheckpoint"),
    (2, "Outcome", "CheckpointDeleted"),
    (2, "Outcome", "CheckpointSaved"),
    (2, "Pong", "wall_ms"),
    (2, "Refusal", "NotExclusive"),
    (2, "Refusal", "Overtaken"),
    (2, "Refusal", "PeriodOnPermits"),
    (2, "Refusal", "SessionExists"),
    (2, "Refusal", "VersionStale"),
    (2, "Refusal", "WaitConflict"),
    (2, "Release", "checkpoint"),
    (2, "ReleaseByOwner", "checkpoint"),
    (2, "Session", "opened"),
    (3, "Closed", "broken"),
    (3, "Downtime", "earliest_ms"),
    (3, "EndedSession", "broken"),
    (3, "Header", "tags"),
    (3, "Refusal", "SecondLock"),
    (3, "SaveCheckpoint", "tag"),
    (3, "Session", "broken"),
    (3, "SessionGone", "broken"),
    (3, "VersionStale", "tag"),
];

/// Returns the highest feature level that this node supports. This is [`CURRENT`], except in
/// upgrade tests, which simulate other versions.
#[must_use]
pub fn latest() -> u8 {
    if planted::is(Plant::FirstLevel) {
        0
    } else if planted::is(Plant::NextLevel) {
        CURRENT + 1
    } else {
        CURRENT
    }
}

/// Whether this node simulates a version that does not know this field or variant of a type.
#[inline]
pub(crate) fn is_unknown(of_type: &str, name: &str) -> bool {
    // serde may have renamed a variant from `GaveUp` to `gave_up`.
    let matches = |added: &str| {
        name.replace('_', "")
            .eq_ignore_ascii_case(&added.replace('_', ""))
    };
    planted::is(Plant::FirstLevel)
        && ADDITIONS
            .iter()
            .any(|(_, extended, added)| *extended == of_type && matches(added))
}
