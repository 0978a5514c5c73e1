//! Closes a session.

use super::*;

/// Closes a session, which ends its leases and removes its waiters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Close {
    /// The session to close.
    pub session: SessionId,
    /// The reason for closing the session.
    pub cause: CloseCause,
}

/// The reason for closing a session.
///
/// With any cause other than `Done`, the session's leases are treated as lost rather than released,
/// and the lock delay applies. Work that the holder started may still be in flight, for example in
/// a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CloseCause {
    /// The client no longer needs the session.
    Done,
    /// The client's process has died.
    Died,
    /// The client has abandoned the session because it could no longer be sure that its leases were
    /// valid.
    GaveUp,
}

impl Close {
    /// Creates an operation that closes a session normally, with [`CloseCause::Done`].
    #[must_use]
    pub const fn done(session: SessionId) -> Self {
        let cause = CloseCause::Done;
        Self { session, cause }
    }
}

impl Operation for Close {
    fn rules(&self) -> Rules<'_> {
        Rules {
            sender: Sender::Session(self.session),
            target: Target::Sessions,
            // The cost of ending the session's leases was charged when they were acquired.
            cost: 1,
            is_high_priority: true,
            dedup: Dedup::Exact,
            level: 0,
        }
    }

    fn run(&self, machine: &mut Machine) -> Result<Outcome, Refusal> {
        let cause = match self.cause {
            CloseCause::Done => SessionEndCause::Closed,
            CloseCause::Died => SessionEndCause::Died,
            CloseCause::GaveUp => SessionEndCause::GaveUp,
        };
        Ok(machine.close(self.session, cause, None))
    }
}
