//! Terminates a session on behalf of an operator.

use super::*;

/// Terminates a session on behalf of an operator, which ends its leases and removes its waiters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndSession {
    /// The session to terminate.
    pub session: SessionId,
    /// The operator's reason.
    pub reason: Reason,
}

impl Operation for EndSession {
    fn rules(&self) -> Rules<'_> {
        Rules {
            sender: Sender::Operator,
            target: Target::OtherSession(self.session),
            cost: 1,
            is_high_priority: false,
            dedup: Dedup::Exact,
            level: 0,
        }
    }

    fn run(&self, machine: &mut Machine) -> Result<Outcome, Refusal> {
        machine.check_alive(self.session)?;
        let cause = SessionEndCause::EndedByOperator;
        Ok(machine.close(self.session, cause, Some(&self.reason)))
    }
}
