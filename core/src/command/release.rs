//! Releases a lease.

use super::*;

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
    /// period is capped at [`limits::ONCE_PER_MS_MAX`].
    ///
    /// If [`crate::limits::DELAYED_LOCKS_MAX`] locks are already delayed, this lock is delayed for
    /// at most one minute after the release. That still prevents a duplicate run on hosts that
    /// start the job slightly later.
    pub once_per_ms: u64,
}

impl Operation for Release {
    fn rules(&self) -> Rules<'_> {
        Rules {
            sender: Sender::Session(self.session),
            target: Target::Locks(vec![&self.lock]),
            cost: 1,
            is_high_priority: true,
            dedup: Dedup::Exact,
            level: 0,
        }
    }

    fn run(&self, machine: &mut Machine) -> Result<Outcome, Refusal> {
        if planted::is(Plant::PanicInApply) {
            panic!("planted: this release cannot be applied");
        }

        let (holder, fence) = self.target(machine);
        let since = machine.lease_with(holder, &self.lock, fence)?.since();
        machine.end_lease(&self.lock, fence, LeaseEnd::Released);

        // For an ordinary release, `once_per_ms` is 0. `next_grant_at` is then the start of the
        // lease, which is not in the future, so the lock is not delayed.
        let mut next_grant_at = since.plus_ms(self.once_per_ms.min(limits::ONCE_PER_MS_MAX));
        if machine.locks.delayed >= machine.bounds.delayed_locks {
            next_grant_at = next_grant_at.min(machine.clock.plus_ms(limits::LOCK_DELAY_MS_MAX));
        }
        if next_grant_at > machine.clock {
            let delay = Delay {
                until: next_grant_at,
                cause: crate::DelayCause::OncePer,
                token_id: machine.expect_token_id(holder),
            };
            machine.delay(&self.lock, delay);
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
