//! Revokes the leases of a lock on behalf of an operator.

use super::*;

/// Revokes the leases of a lock on behalf of an operator. The holders are asked to release their
/// leases, and any remaining leases end at the deadline.
///
/// A lease must not end while its holder may still consider it valid. The holder may miss the
/// notification, for example because its node is partitioned. It then keeps using the lease until
/// its session would expire, or until a renewal reports the revocation. Each lease therefore ends
/// at the later of two times: the requested deadline, and the time at which its session would
/// expire without another renewal. Subsequent renewals do not change the end time, and a later
/// revocation can only move it earlier.
///
/// If the session has no TTL, its lease ends at the requested deadline, even if the holder is
/// unaware of the revocation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revoke {
    /// The lock.
    pub lock: LockName,
    /// The operator's reason.
    pub reason: Reason,
    /// The time that the holders have to release the lock, in milliseconds from the entry's stamp.
    /// Capped at [`limits::REVOKE_MS_MAX`].
    pub deadline_ms: u64,
    /// If set, only the lease with this fencing token is affected, and the request is rejected if
    /// the lock does not have that lease.
    pub fence: Option<Fence>,
}

impl Operation for Revoke {
    fn rules(&self) -> Rules<'_> {
        Rules {
            sender: Sender::Operator,
            target: Target::Locks(vec![&self.lock]),
            cost: 1,
            is_high_priority: false,
            dedup: Dedup::Exact,
            level: if self.fence.is_some() { 1 } else { 0 },
        }
    }

    fn run(&self, machine: &mut Machine) -> Result<Outcome, Refusal> {
        let lock = &self.lock;
        let fences = machine.select_leases(lock, self.fence)?;
        let deadline = machine
            .clock
            .plus_ms(self.deadline_ms.min(limits::REVOKE_MS_MAX));
        let mut last_end = None;
        let mut without_expiry = 0;

        // The new deadline of a lease may be due immediately, so later commands of this entry must
        // scan the lock for expired leases again.
        machine.effects.scanned_locks.remove(lock);
        for fence in &fences {
            let lease = machine
                .locks
                .get(lock)
                .and_then(|row| row.lease(*fence))
                .expect("the lease exists");
            let expires_at = machine
                .sessions
                .row(lease.session)
                .expect("every lease has a session")
                .expires_at;

            let end = match expires_at {
                Deadline::NEVER => deadline,
                _ if planted::is(Plant::RevokedTooEarly) => deadline,
                _ => deadline.max(expires_at),
            };
            let end = lease.hold_until().map_or(end, |until| until.min(end));
            machine.set_revocation(lock, *fence, end, &self.reason);
            machine.request_release(lock, *fence);

            last_end = last_end.max(Some(end));
            if expires_at == Deadline::NEVER {
                without_expiry += 1;
            }
        }

        Ok(Outcome::Revoking {
            deadline: last_end.unwrap_or(deadline),
            leases: as_count(fences.len()),
            without_expiry,
        })
    }
}
