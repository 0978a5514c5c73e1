//! Breaks a lock on behalf of an operator.

use super::*;

/// Ends the leases of a lock immediately, on behalf of an operator.
///
/// If the lock is delayed by a once-per period, the remaining delay is shortened to at most
/// [`limits::LOCK_DELAY_MS_MAX`], so that the job can run again soon.
///
/// The delay is not removed entirely, because the lock delay of a previous holder may also be in
/// effect. A lock stores only its longest delay, so the state machine has to assume the maximum
/// lock delay.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Break {
    /// The lock.
    pub lock: LockName,
    /// The operator's reason.
    pub reason: Reason,
    /// If set, only the lease with this fencing token is affected, and the request is rejected if
    /// the lock does not have that lease. Such a break never shortens a delay.
    pub fence: Option<Fence>,
}

impl Operation for Break {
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
        let fences = machine.select_leases(&self.lock, self.fence)?;
        for fence in &fences {
            let reason = self.reason.clone();
            machine.end_lease(&self.lock, *fence, LeaseEnd::Broken { reason });
        }

        let latest = machine.clock.plus_ms(limits::LOCK_DELAY_MS_MAX);
        let delay = machine.locks.get(&self.lock).and_then(Lock::delay);
        if let Some(delay) = delay
            && delay.end(machine.downtime_ms()) > latest
            && self.fence.is_none()
        {
            let shortened = Delay::new(latest, crate::DelayCause::Broken, delay.token_id);
            machine.set_delay(&self.lock, Some(shortened));
        }

        let leases = as_count(fences.len());
        Ok(Outcome::Broken { leases })
    }
}
