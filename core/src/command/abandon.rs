//! Cancels a queued request after its caller has disconnected.

use core::slice;

use super::*;
use crate::level;
use crate::outcome::AbandonOutcome;

/// Removes a waiter whose caller has disconnected. If the lock was granted in the meantime,
/// releases the lease instead, unless `keeps_lease` is set.
///
/// The operation has no effect if a later request from the same session has joined the waiter or
/// received the same lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Abandon {
    /// The session of the waiter.
    pub session: SessionId,
    /// The lock that the session is waiting for.
    pub lock: LockName,
    /// The caller's [`crate::QueuedRequest::attachment`].
    pub attachment: u64,
    /// Whether to keep the lease if the lock was granted in the meantime.
    ///
    /// Set this if the client can still obtain the lease by retrying with the same request ID, or
    /// if another request that shared the waiter may have received the lease.
    pub keeps_lease: bool,
    /// The list that replaces `lock`. See [`Acquire::any`].
    pub any: Option<AnyOf>,
}

impl Operation for Abandon {
    fn rules(&self) -> Rules<'_> {
        Rules {
            sender: Sender::Session(self.session),
            target: Target::Locks(self.locks().iter().collect()),
            cost: self.locks().len(),
            is_high_priority: true,
            dedup: Dedup::Unneeded,
            level: if self.any.is_some() { level::ANY_OF } else { 0 },
        }
    }

    fn run(&self, machine: &mut Machine) -> Result<Outcome, Refusal> {
        let id = self.session;
        let lock = &self.locks()[0];
        if let Some((_, waiter)) = machine.locks.wait_of(id, lock)
            && waiter.attachment == self.attachment
        {
            machine.end_wait(lock, waiter.ticket, None);
            return Ok(Outcome::Abandoned(AbandonOutcome::Wait));
        }
        for lock in self.locks() {
            if let Some(lease) = machine.locks.lease_of(id, lock)
                && lease.can_be_abandoned_by(self.attachment)
                && !self.keeps_lease
            {
                machine.end_lease(lock, lease.fence, LeaseEnd::Released);
                return Ok(Outcome::Abandoned(AbandonOutcome::Lease));
            }
        }
        Ok(Outcome::Abandoned(AbandonOutcome::Nothing))
    }
}

impl Abandon {
    fn locks(&self) -> &[LockName] {
        self.any.as_deref().unwrap_or(slice::from_ref(&self.lock))
    }
}
