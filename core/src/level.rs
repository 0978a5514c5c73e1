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
//! - Only append fields to structs and variants to enums, as [`crate::codec`] describes.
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

use crate::planted::{self, Plant};

/// The feature level of this version.
pub const CURRENT: u8 = 1;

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
