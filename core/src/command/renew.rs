//! Renews sessions.

use super::*;
use crate::outcome::Renewal;

/// The number of renewals per unit of cost. This many renewals take about as long as an acquire.
const SESSIONS_PER_COST: usize = 2;

/// Renews a batch of sessions, which restarts each session's TTL at the entry's stamp.
///
/// For a single-lease session, the outcome reports the end of the lease if the lease ends before
/// the TTL expires.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renew {
    /// The sessions to renew. For each session that has ended, the outcome contains the cause.
    pub sessions: Vec<SessionId>,
}

impl Operation for Renew {
    fn rules(&self) -> Rules<'_> {
        Rules {
            // A node combines the renewals of multiple clients into one operation.
            sender: Sender::Anyone,
            target: Target::Sessions,
            cost: self.sessions.len().div_ceil(SESSIONS_PER_COST),
            is_high_priority: true,
            dedup: Dedup::Unneeded,
            level: 0,
        }
    }

    fn run(&self, machine: &mut Machine) -> Result<Outcome, Refusal> {
        let mut rows = Vec::with_capacity(self.sessions.len());
        for &id in &self.sessions {
            rows.push((id, renew(machine, id)));
        }
        Ok(Outcome::Renewed(rows))
    }
}

/// Restarts the TTL of one session. Returns when the session now ends, or why it has ended.
fn renew(machine: &mut Machine, id: SessionId) -> Renewal {
    let Some(session) = machine.sessions.get(id) else {
        return Renewal::Gone(machine.sessions.cause(id));
    };

    let old_expiry = session.expires_at;
    let new_expiry = machine.clock.plus_ms(session.ttl.ms());
    let waiting = matches!(session.state, State::Waiting(_));
    if old_expiry <= machine.clock {
        // The session has expired, but its deadline has not been handled yet. A renewal must not
        // revive it.
        return Renewal::Gone(if waiting {
            SessionEndCause::Closed
        } else {
            SessionEndCause::Expired
        });
    }
    // A single-lease session that is still queued ends when its waiter times out. Renewals do not
    // extend that deadline.
    if waiting || old_expiry == new_expiry {
        return Renewal::Until(machine.session_end(id));
    }

    machine.set_expiry(id, new_expiry);
    if planted::is(Plant::RenewalsMoveRevocations) {
        let revoked: Vec<_> = machine.revoked_leases(id).collect();
        for lease in revoked {
            machine.set_revocation(&lease.lock, lease.fence, new_expiry, &lease.reason);
        }
    }
    Renewal::Until(machine.session_end(id))
}
