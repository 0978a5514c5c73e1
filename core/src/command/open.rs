//! Opens a session.

use super::*;

impl Operation for NewSession {
    fn rules(&self) -> Rules<'_> {
        Rules {
            sender: Sender::NewSession(self.token_id),
            target: Target::Sessions,
            cost: 1,
            is_high_priority: false,
            dedup: Dedup::Normalized(Op::Open(self.without_id())),
            level: 0,
        }
    }

    fn run(&self, machine: &mut Machine) -> Result<Outcome, Refusal> {
        machine.check_new_session(self)?;
        machine.check_usage(self.token_id, Usage::session(&self.owner, None))?;
        let expires_at = machine.open_session(self);
        Ok(Outcome::Opened {
            session: self.session,
            ttl: self.ttl,
            expires_at,
        })
    }
}
