//! Releases a reclaimable lease for a client that does not know the lease's session.

use super::*;
use crate::level;
use crate::name::{Owner, TokenId};

/// Releases the lease that was acquired with [`Acquire::reclaim`] by this access token and owner.
/// The effect is that of a [`Release`] by the lease's session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseByOwner {
    /// The client's access token.
    pub token_id: TokenId,
    /// The owner label of the lease.
    pub owner: Owner,
    /// The lock.
    pub lock: LockName,
    /// If set, the request is rejected unless the lease has this fencing token.
    pub fence: Option<Fence>,
    /// See [`Release::once_per_ms`].
    pub once_per_ms: u64,
    /// See [`Release::checkpoint`].
    pub checkpoint: Option<CheckpointWrite>,
}

impl Operation for ReleaseByOwner {
    fn rules(&self) -> Rules<'_> {
        Rules {
            sender: Sender::Token(self.token_id),
            target: Target::Locks(vec![&self.lock]),
            cost: 1,
            is_high_priority: true,
            dedup: Dedup::Exact,
            level: self.checkpoint.as_ref().map_or(1, |_| level::CHECKPOINTS),
        }
    }

    fn run(&self, machine: &mut Machine) -> Result<Outcome, Refusal> {
        let lock = &self.lock;
        let lease = machine
            .sessions
            .reclaimable(lock, self.token_id, &self.owner)
            .and_then(|session| machine.locks.lease_of(session, lock))
            .ok_or_else(|| machine.fence_stale(lock))?;
        let release = Release {
            session: lease.session,
            lock: lock.clone(),
            fence: self.fence.unwrap_or(lease.fence),
            once_per_ms: self.once_per_ms,
            checkpoint: self.checkpoint.clone(),
        };
        release.run(machine)
    }
}
