//! Releases a lease.

use super::*;
use crate::level;

/// Releases a lease. The request is rejected unless the session holds the lease with this fencing
/// token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// The session that holds the lease.
    pub session: SessionId,
    /// The lock.
    pub lock: LockName,
    /// The fencing token of the lease.
    pub fence: Fence,
    /// The period of a once-per-period job in milliseconds, or 0 for an ordinary release.
    ///
    /// The lock is not granted again until this time has passed since the start of the lease. The
    /// period is capped at [`limits::ONCE_PER_MS_MAX`]. A lease on only some permits of a
    /// semaphore cannot start a period, which would delay the other permits too.
    pub once_per_ms: u64,
    /// The last write of the checkpoint. If it is rejected, the lease is not released either.
    pub checkpoint: Option<CheckpointWrite>,
}

impl Operation for Release {
    fn rules(&self) -> Rules<'_> {
        Rules {
            sender: Sender::Session(self.session),
            target: Target::Locks(vec![&self.lock]),
            cost: 1,
            is_high_priority: true,
            dedup: Dedup::Exact,
            level: self.checkpoint.as_ref().map_or(0, |_| level::CHECKPOINTS),
        }
    }

    fn run(&self, machine: &mut Machine) -> Result<Outcome, Refusal> {
        if planted::is(Plant::PanicInApply) {
            panic!("planted: this release cannot be applied");
        }

        let (holder, fence) = self.target(machine);
        let lease = machine.lease_with(holder, &self.lock, fence)?;
        let since = lease.since();
        if self.once_per_ms > 0
            && matches!(lease.mode(), Mode::Permits { permits, of } if permits < of)
            && machine.level >= level::ANY_OF
        {
            return Err(Refusal::PeriodOnPermits);
        }

        if let Some(write) = &self.checkpoint {
            write.run(machine, holder, &self.lock, fence)?;
        }
        machine.end_lease(&self.lock, fence, LeaseEnd::Released);

        if self.once_per_ms > 0 {
            let token_id = machine.expect_token_id(holder);
            machine.start_period(&self.lock, (fence, since), self.once_per_ms, token_id);
        }
        Ok(Outcome::Released)
    }
}

impl Release {
    /// Returns the session and the fencing token of the lease to release. These are the values in
    /// the command, unless an injected bug is active.
    fn target(&self, machine: &Machine) -> (SessionId, Fence) {
        let row = machine.locks.get(&self.lock);
        if planted::is(Plant::NoOwnerCheck)
            && let Some(lease) = row.and_then(|row| row.lease(self.fence))
        {
            return (lease.session, self.fence);
        }
        if planted::is(Plant::NoFenceCheck)
            && let Some(lease) = machine.locks.lease_of(self.session, &self.lock)
        {
            return (self.session, lease.fence);
        }
        (self.session, self.fence)
    }
}
