//! Writes and deletes checkpoints. See [`crate::checkpoint`].

use super::*;
use crate::checkpoint::CheckpointText;
use crate::level;

/// A change of a checkpoint by the holder of its lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointWrite {
    /// The version to replace. See [`Machine::checkpoint_for`].
    pub version: u64,
    /// The new text, or `None` to delete the checkpoint.
    pub text: Option<CheckpointText>,
}

/// Writes or deletes the checkpoint of a lock. The request is rejected unless the session holds the
/// exclusive lease with this fencing token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SaveCheckpoint {
    /// The session that holds the lease.
    pub session: SessionId,
    /// The lock.
    pub lock: LockName,
    /// The fencing token of the lease.
    pub fence: Fence,
    /// The change.
    pub write: CheckpointWrite,
    /// A number that the lease retains, and that [`Refusal::VersionStale`] reports. Processes that
    /// share a lease use it to find out whose write is newer.
    pub tag: Option<u64>,
}

/// Deletes the checkpoint of a lock on behalf of an operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteCheckpoint {
    /// The lock.
    pub lock: LockName,
    /// If set, the request is rejected if the lock has a checkpoint with a different version.
    pub version: Option<u64>,
}

impl CheckpointWrite {
    /// Applies the change for the holder of the lease `fence`, or rejects it without any effect.
    pub(super) fn run(
        &self,
        machine: &mut Machine,
        session: SessionId,
        lock: &LockName,
        fence: Fence,
    ) -> Result<(), Refusal> {
        if !planted::is(Plant::UnfencedCheckpoint)
            && machine.lease_with(session, lock, fence)?.mode() != Mode::Exclusive
        {
            return Err(Refusal::NotExclusive);
        }
        let (_, version) = machine.checkpoint_for(lock, fence);
        if version != self.version {
            let tag = machine.checkpoints.tags.get(&fence).copied();
            return Err(Refusal::VersionStale { version, tag });
        }

        match &self.text {
            Some(text) => {
                let writer = machine.token_id_of(session).unwrap_or_default();
                machine.store_checkpoint(lock, fence, text, writer)?;
            }
            None => machine.delete_checkpoint(lock),
        }
        Ok(())
    }
}

impl Operation for SaveCheckpoint {
    fn rules(&self) -> Rules<'_> {
        Rules {
            sender: Sender::Session(self.session),
            target: Target::Locks(vec![&self.lock]),
            cost: 1,
            is_high_priority: false,
            dedup: Dedup::Exact,
            level: self
                .tag
                .map_or(level::CHECKPOINTS, |_| level::CHECKPOINT_TAG),
        }
    }

    fn run(&self, machine: &mut Machine) -> Result<Outcome, Refusal> {
        self.write
            .run(machine, self.session, &self.lock, self.fence)?;
        if let Some(tag) = self.tag {
            machine.checkpoints.tags.insert(self.fence, tag);
        }
        Ok(Outcome::CheckpointSaved {
            version: machine.revision,
        })
    }
}

impl Operation for DeleteCheckpoint {
    fn rules(&self) -> Rules<'_> {
        Rules {
            sender: Sender::Operator,
            target: Target::Locks(vec![&self.lock]),
            cost: 1,
            is_high_priority: false,
            dedup: Dedup::Exact,
            level: level::CHECKPOINTS,
        }
    }

    fn run(&self, machine: &mut Machine) -> Result<Outcome, Refusal> {
        let Some(version) = machine.checkpoint(&self.lock).map(|it| it.version) else {
            return Ok(Outcome::CheckpointDeleted { existed: false });
        };
        if self.version.is_some_and(|expected| expected != version) {
            return Err(Refusal::VersionStale { version, tag: None });
        }
        machine.delete_checkpoint(&self.lock);
        Ok(Outcome::CheckpointDeleted { existed: true })
    }
}
