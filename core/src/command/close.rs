//! Closing a session.

use super::*;

/// Closes a session: releases its leases and ends its waits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Close {
    /// The session.
    pub session: SessionId,
    /// The process that used the session is dead. What it has begun may continue elsewhere, for
    /// example in a database, so the lock delay begins.
    pub died: bool,
}

impl Operation for Close {
    fn rules(&self) -> Rules<'_> {
        Rules {
            sender: Sender::Session(self.session),
            about: About::Sessions,
            // Its leases were paid for when they were acquired.
            cost: 1,
            is_upkeep: true,
            repeated: Repeated::Same,
        }
    }

    fn run(&self, machine: &mut Machine) -> Result<Outcome, Refusal> {
        let cause = match self.died {
            true => SessionEndCause::Died,
            false => SessionEndCause::Closed,
        };
        Ok(machine.close(self.session, cause, None))
    }
}
