//! Reads, writes and deletes checkpoints. See [`crate::checkpoint`].

use super::Machine;
use super::view::start_of_listing;
use crate::checkpoint::{Checkpoint, CheckpointText};
use crate::fence::Fence;
use crate::lock::Lock;
use crate::mode::Mode;
use crate::name::{LockName, TokenId};
use crate::outcome::Refusal;
use crate::usage::Usage;

impl Machine {
    /// Returns the checkpoint of a lock, if it has one.
    #[must_use]
    pub fn checkpoint(&self, lock: &LockName) -> Option<&Checkpoint> {
        self.checkpoints.rows.get(lock)
    }

    /// Returns the text of a lock's checkpoint, and the version that the next write of the lease
    /// with this fencing token must state.
    #[must_use]
    pub fn checkpoint_for(&self, lock: &LockName, fence: Fence) -> (Option<&CheckpointText>, u64) {
        match self.checkpoint(lock) {
            Some(checkpoint) => (Some(&checkpoint.text), checkpoint.version),
            None => (None, *self.checkpoints.deletions.get(&fence).unwrap_or(&0)),
        }
    }

    /// Returns the checkpoints of the locks whose names start with `prefix`, ordered by name. If
    /// `after` is set, the listing starts after that name.
    pub fn checkpoints(
        &self,
        prefix: &str,
        after: Option<&LockName>,
    ) -> impl Iterator<Item = (&LockName, &Checkpoint)> {
        self.checkpoints
            .rows
            .from(start_of_listing(prefix, after))
            .take_while(move |(name, _)| name.as_str().starts_with(prefix))
    }

    /// Stores a checkpoint for the lease `fence`, unless it would exceed a limit on stored bytes.
    pub(crate) fn store_checkpoint(
        &mut self,
        lock: &LockName,
        fence: Fence,
        text: &CheckpointText,
        writer: TokenId,
    ) -> Result<(), Refusal> {
        let checkpoint = Checkpoint {
            text: text.clone(),
            version: self.revision,
            fence,
            saved_at: self.clock,
            token_id: self.payer_of_checkpoint(lock, text, writer)?,
        };

        self.usage.add(checkpoint.token_id, checkpoint.usage(lock));
        if let Some(old) = self.checkpoints.rows.insert(lock.clone(), checkpoint) {
            self.usage.remove(old.token_id, old.usage(lock));
        }
        self.checkpoints.deletions.remove(&fence);
        Ok(())
    }

    /// Returns the access token to which a new text is charged, which is normally the writer's.
    ///
    /// A write that does not grow a checkpoint never fails. If the writer has no room to take over
    /// the checkpoint of another access token, that token therefore continues to pay for it.
    /// Otherwise, two tokens could exceed their quotas without bound.
    fn payer_of_checkpoint(
        &self,
        lock: &LockName,
        text: &CheckpointText,
        writer: TokenId,
    ) -> Result<TokenId, Refusal> {
        let new = Usage::checkpoint(lock, text.as_str());
        let old = self.checkpoint(lock);
        let own = old.filter(|old| old.token_id == writer);
        let added = own.map_or(new, |old| new - old.usage(lock));
        match (self.check_usage(writer, added), old) {
            (Err(_), Some(old)) if new.bytes <= old.usage(lock).bytes => Ok(old.token_id),
            (fits, _) => fits.map(|()| writer),
        }
    }

    /// Deletes the checkpoint of a lock, if it has one. For the lock's exclusive holder, the
    /// current revision becomes the version.
    pub(crate) fn delete_checkpoint(&mut self, lock: &LockName) {
        if let Some(old) = self.checkpoints.rows.remove(lock) {
            self.usage.remove(old.token_id, old.usage(lock));
        }
        if let [lease] = self.locks.get(lock).map_or(&[][..], Lock::leases)
            && lease.mode() == Mode::Exclusive
        {
            self.checkpoints
                .deletions
                .insert(lease.fence, self.revision);
        }
    }
}
