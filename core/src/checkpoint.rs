//! The checkpoint table. A checkpoint is a text that the exclusive holder of a lock leaves for the
//! next holder.
//!
//! Checkpoints outlive leases, so they are not part of the lock table, and a lock without a
//! checkpoint does not pay for them.
//!
//! *Versions.* The fencing token keeps out the writes of earlier holders. The writes of one holder
//! are ordered by compare-and-set: each write states the version that it replaces, and its own
//! revision becomes the new version. A write that arrives after a later one is therefore rejected.
//!
//! A lock without a checkpoint has the version 0. If a deletion went back to 0, a late first write
//! could succeed after it, so the version of a deletion is retained until the lease ends.
//!
//! *Secrecy.* The text is in no outcome and no event. Nodes look it up when they respond.

use alloc::format;
use core::fmt;

use arcstr::ArcStr;
use serde::{Deserialize, Deserializer, Serialize};

use crate::fence::Fence;
use crate::limits::CHECKPOINT_BYTES_MAX;
use crate::name::{Invalid, LockName, ParseVisitor, TokenId};
use crate::paged::PagedMap;
use crate::time::ClusterTime;
use crate::usage::Usage;

/// The maximum number of rows in one page of the tables.
const PAGE_ROWS: usize = 64;

/// The text of a checkpoint: at most 4 KiB of UTF-8, without NUL.
#[derive(Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(value_type = String))]
pub struct CheckpointText(ArcStr);

/// The checkpoint of a lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The text.
    pub text: CheckpointText,
    /// The revision of the write.
    pub version: u64,
    /// The fencing token of the lease that wrote the checkpoint.
    pub fence: Fence,
    /// The time of the write.
    pub saved_at: ClusterTime,
    /// The access token to which the checkpoint's memory is charged.
    pub token_id: TokenId,
}

/// All checkpoints. Snapshots share the rows.
#[derive(Clone, Debug, Default)]
pub(crate) struct Table {
    pub(crate) rows: PagedMap<LockName, Checkpoint, PAGE_ROWS>,
    /// The version for each lease during which the lock's checkpoint was deleted and not written
    /// again, by fencing token.
    pub(crate) deletions: PagedMap<Fence, u64, PAGE_ROWS>,
    /// The last [`crate::SaveCheckpoint::tag`] with which each lease has written, by fencing token.
    pub(crate) tags: PagedMap<Fence, u64, PAGE_ROWS>,
}

impl CheckpointText {
    /// Validates a text. NUL is excluded, because an environment variable cannot contain it.
    ///
    /// # Errors
    /// Returns [`Invalid`] if the text is too long or contains NUL.
    pub fn parse(text: &str) -> Result<Self, Invalid> {
        if text.len() > CHECKPOINT_BYTES_MAX || text.contains('\0') {
            let bound = format!("at most {CHECKPOINT_BYTES_MAX} bytes long, without NUL");
            return Err(Invalid::new(bound));
        }
        Ok(Self(text.into()))
    }

    /// Returns the text as a string slice.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl<'de> Deserialize<'de> for CheckpointText {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_str(ParseVisitor(Self::parse))
    }
}

/// Prints only the length, so that the text cannot end up in a log.
impl fmt::Debug for CheckpointText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "<{} bytes>", self.0.len())
    }
}

impl Checkpoint {
    /// The usage that is charged for this checkpoint.
    pub(crate) fn usage(&self, lock: &LockName) -> Usage {
        Usage::checkpoint(lock, self.text.as_str())
    }
}
