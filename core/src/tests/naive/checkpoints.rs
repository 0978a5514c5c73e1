//! Checkpoints in the naive model, which keeps all writes and looks at the latest.

use super::*;

/// A write or a deletion that has taken effect.
pub(super) struct Write {
    lock: LockName,
    text: Option<CheckpointText>,
    revision: u64,
    /// The fencing token of the lock's exclusive lease at that time.
    fence: Option<u64>,
}

impl Naive {
    /// The text and the version of a checkpoint, as the lease `fence` sees them.
    pub(in crate::tests) fn checkpoint(
        &self,
        lock: &LockName,
        fence: u64,
    ) -> (Option<&CheckpointText>, u64) {
        let is_held = self.leases.iter().any(|lease| lease.fence == fence);
        match self.writes.iter().rfind(|write| write.lock == *lock) {
            Some(write) if write.text.is_some() || (is_held && write.fence == Some(fence)) => {
                (write.text.as_ref(), write.revision)
            }
            _ => (None, 0),
        }
    }

    pub(super) fn save_checkpoint(
        &mut self,
        id: SessionId,
        lock: &LockName,
        fence: u64,
        write: &CheckpointWrite,
    ) -> Outcome {
        let (_, version) = self.checkpoint(lock, fence);
        let lease = self.lease(id, lock).filter(|lease| lease.fence == fence);
        Outcome::Refused(match lease.filter(|_| self.session(id).is_some()) {
            None => Refusal::FenceStale {
                highest_fence: self.highest_fence(lock),
            },
            Some(lease) if lease.mode != Mode::Exclusive => Refusal::NotExclusive,
            Some(_) if write.version != version => {
                let last = self.tags.iter().rfind(|(_, of)| *of == fence);
                let tag = last.map(|(tag, _)| *tag);
                Refusal::VersionStale { version, tag }
            }
            Some(_) => {
                self.write_checkpoint(lock, write.text.clone());
                let version = self.revision;
                return Outcome::CheckpointSaved { version };
            }
        })
    }

    pub(super) fn delete_checkpoint(&mut self, op: &DeleteCheckpoint) -> Outcome {
        let (text, version) = self.checkpoint(&op.lock, 0);
        let existed = text.is_some();
        if existed && op.version.unwrap_or(version) != version {
            return Outcome::Refused(Refusal::VersionStale { version, tag: None });
        }
        if existed {
            self.write_checkpoint(&op.lock, None);
        }
        Outcome::CheckpointDeleted { existed }
    }

    fn write_checkpoint(&mut self, lock: &LockName, text: Option<CheckpointText>) {
        let mut leases = self.leases_on(lock).into_iter();
        let holder = leases.find(|lease| lease.mode == Mode::Exclusive);
        self.writes.push(Write {
            lock: lock.clone(),
            text,
            revision: self.revision,
            fence: holder.map(|lease| lease.fence),
        });
    }
}
