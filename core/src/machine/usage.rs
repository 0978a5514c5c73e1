//! Tracks the usage of each access token and enforces quotas. See [`crate::usage`].

use super::Machine;
use crate::name::{SessionId, TokenId};
use crate::outcome::Refusal;
use crate::usage::{Headroom, Table, Usage};

impl Machine {
    /// Rejects the current command if `added` would exceed a quota of the access token or the
    /// cluster's limit on stored bytes.
    pub(crate) fn check_usage(&self, token_id: TokenId, added: Usage) -> Result<(), Refusal> {
        let limits = &self.effects.limits;
        self.usage.check(token_id, added, limits, Headroom::Normal)
    }

    /// Like [`Self::token_id_of`], but panics unless the session is alive or still has leases or
    /// waiters.
    pub(crate) fn expect_token_id(&self, id: SessionId) -> TokenId {
        self.token_id_of(id).expect("the session has a row")
    }

    /// Recomputes the usage of every access token from the other tables.
    pub(crate) fn derive_usage(&self) -> Table {
        let mut usage = Table::default();
        for (_, session) in self.sessions.rows.iter() {
            usage.add(session.token_id, session.usage());
        }
        for (name, lock) in self.locks.rows.iter() {
            for lease in lock.leases() {
                usage.add(self.expect_token_id(lease.session), lease.usage(name));
            }
            for waiter in lock.waiters() {
                // The calls of a wait for several locks are charged only once.
                let calls = match waiter.spec.choice {
                    None | Some(0) => Usage::waiting_calls(self.dedup.count_waiting(waiter.ticket)),
                    Some(_) => Usage::default(),
                };
                usage.add(
                    self.expect_token_id(waiter.session),
                    waiter.usage(name) + calls,
                );
            }
            if let Some(delay) = lock.delay() {
                usage.add(delay.token_id, Usage::delay(name));
            }
        }
        for (name, checkpoint) in self.checkpoints.rows.iter() {
            usage.add(checkpoint.token_id, checkpoint.usage(name));
        }
        for (token_id, used) in self.rings.rows.values().flat_map(|ring| ring.usage()) {
            usage.add(token_id, used);
        }
        usage
    }
}
