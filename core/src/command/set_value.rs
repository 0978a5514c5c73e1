//! Sets the value of a lease.

use super::*;

/// Sets the value of a lease. The request is rejected unless the session holds the lease with this
/// fencing token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetValue {
    /// The session that holds the lease.
    pub session: SessionId,
    /// The lock.
    pub lock: LockName,
    /// The fencing token of the lease.
    pub fence: Fence,
    /// The new value, at most [`limits::VALUE_BYTES_MAX`] bytes. An empty string removes the value.
    pub value: String,
}

impl Operation for SetValue {
    fn rules(&self) -> Rules<'_> {
        Rules {
            sender: Sender::Session(self.session),
            target: Target::Locks(vec![&self.lock]),
            cost: 1,
            is_high_priority: false,
            dedup: Dedup::Exact,
            level: 0,
        }
    }

    fn run(&self, machine: &mut Machine) -> Result<Outcome, Refusal> {
        check_limit(
            self.value.len() <= limits::VALUE_BYTES_MAX,
            Limit::ValueBytes,
        )?;
        let lease = machine.lease_with(self.session, &self.lock, self.fence)?;
        let growth = Usage::lease(&self.lock, &self.value) - lease.usage(&self.lock);
        machine.check_usage(machine.expect_token_id(self.session), growth)?;
        machine.set_value(&self.lock, self.fence, value_of(&self.value));
        Ok(Outcome::ValueSet)
    }
}
