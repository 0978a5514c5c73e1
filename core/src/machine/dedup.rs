//! Deduplicates retries: looks up each request before it runs, and stores its outcome afterwards.
//! See [`crate::dedup`] for what is retained and why.

use super::Machine;
use alloc::vec::Vec;

use crate::dedup::CallId;
use crate::fence::Fence;
use crate::name::LockName;
use crate::outcome::{GrantedAll, LeaseRow, Outcome, QueuedRequest, Refusal, Reply};
use crate::planted::{self, Plant};
use crate::usage::Usage;

impl Machine {
    /// Returns the reply to a retry, or a rejection if the request ID is reused or too old. Returns
    /// `None` if the request is new and must be executed.
    pub(crate) fn deduplicate(
        &mut self,
        call: CallId,
        seen: u64,
        locks: &[&LockName],
    ) -> Option<Reply> {
        if let Some(first) = self.dedup.waiting.get(&call.key).copied() {
            let queued = if first.call.is_retried_by(&call) {
                self.attach_again(locks, first.ticket)
            } else {
                None
            };
            return Some(match queued {
                Some(queued) => Reply {
                    replayed: first.call.number != call.number,
                    ..self.reply(Outcome::Queued(queued))
                },
                None => self.reply(Outcome::Refused(Refusal::RequestIdReused)),
            });
        }

        // When the deduplication table evicts the outcome of a request that opened a session, the
        // outcome moves to the session's row, so look there too.
        let opening = || self.sessions.opened_by(call.key).cloned();
        let Some(record) = self.dedup.find(call.key).or_else(opening) else {
            if seen < self.dedup.evicted_revision {
                return Some(self.reply(Outcome::Refused(Refusal::StaleRequest)));
            }
            return None;
        };
        if !record.call.is_retried_by(&call) {
            return Some(self.reply(Outcome::Refused(Refusal::RequestIdReused)));
        }

        let replayed = record.call.number != call.number;
        Some(Reply {
            // `replayed` is false if the duplicate comes from a node that proposed the command
            // again, rather than from a retry by the client. The client has then made only one
            // attempt, so it receives the revision in which the command first took effect.
            revision: if replayed {
                self.revision
            } else {
                record.revision
            },
            replayed,
            outcome: self.expand_outcome(record.outcome, locks),
        })
    }

    /// Creates a reply with the current revision that is not marked as replayed.
    pub(crate) fn reply(&self, outcome: Outcome) -> Reply {
        Reply {
            revision: self.revision,
            replayed: false,
            outcome,
        }
    }

    /// Attaches a retry to the waiter that its first attempt created. Returns `None` if the waiter
    /// belongs to a different operation, which can happen only if the digests collide.
    fn attach_again(&mut self, locks: &[&LockName], ticket: u64) -> Option<QueuedRequest> {
        let lock = locks.first()?;
        self.locks.waiter(lock, ticket)?;
        Some(self.attach(lock, ticket))
    }

    /// Prepares a stored outcome for the reply to a retry.
    ///
    /// Restores what [`compact_outcome`] omitted, and fills in the current holders of the lock or
    /// the current deadline of the caller's session. If the session has ended, the caller no longer
    /// holds anything, so the result is [`Refusal::SessionGone`]. If only the lease has ended, the
    /// result is [`Refusal::LeaseEnded`], because the lock may have a different holder by now.
    fn expand_outcome(&self, mut outcome: Outcome, locks: &[&LockName]) -> Outcome {
        let (id, expires_at) = match &mut outcome {
            Outcome::Opened {
                session,
                expires_at,
                ..
            } => (*session, expires_at),
            Outcome::Granted(grant) => (grant.session, &mut grant.expires_at),
            Outcome::GrantedAll(all) => {
                // Undo the delta encoding: each stored number is the difference from the previous
                // fencing token. The names come from the retry, which lists the same locks in the
                // same order.
                let mut fence = 0;
                for (row, lock) in all.leases.iter_mut().zip(locks) {
                    row.lock = (*lock).clone();
                    fence = row.fence.number().wrapping_add(fence);
                    row.fence = Fence::claimed(fence);
                }
                (all.session, &mut all.expires_at)
            }
            Outcome::Refused(
                Refusal::Held { lock, holders, .. } | Refusal::WaitTimeout { lock, holders, .. },
            ) => {
                *holders = self.holders_for_refusal(lock);
                return outcome;
            }
            _ => return outcome,
        };

        let Some(session) = self.sessions.get(id) else {
            let cause = self.sessions.cause(id);
            return Outcome::Refused(Refusal::session_gone(id, cause));
        };
        *expires_at = session.expires_at;

        let has_ended = |(lock, fence): &(&LockName, Fence)| !self.is_in_force(lock, *fence);
        let ended = match &outcome {
            _ if planted::is(Plant::GrantOfEndedLease) => None,
            Outcome::Granted(grant) => locks
                .get(usize::from(grant.choice))
                .map(|lock| (*lock, grant.fence))
                .filter(has_ended),
            Outcome::GrantedAll(all) => all
                .leases
                .iter()
                .map(|row| (&row.lock, row.fence))
                .find(has_ended),
            _ => None,
        };
        match ended.map(|(lock, fence)| (lock.clone(), fence)) {
            Some((lock, fence)) => Outcome::Refused(Refusal::LeaseEnded { lock, fence }),
            None => outcome,
        }
    }

    /// Stores the outcome of a request. For a queued request, stores the waiter's ticket instead.
    pub(crate) fn store_outcome(&mut self, call: CallId, outcome: &Outcome) {
        match outcome {
            Outcome::Queued(queued) => {
                let token_id = self.expect_token_id(queued.session);
                self.usage.add(token_id, Usage::waiting_calls(1));
                self.dedup.add_waiting(call, queued.ticket);
                return;
            }
            // These rejections are not stored. After reaching a limit or being overtaken, the
            // request may be sent again with the same request ID. A reused ID belongs to a
            // different request, whose outcome must not be overwritten.
            Outcome::Refused(
                Refusal::Limit { .. } | Refusal::Overtaken | Refusal::RequestIdReused,
            ) => return,
            _ => {}
        }

        let compact = compact_outcome(outcome);
        let outcome = compact.as_ref().unwrap_or(outcome);
        let is_new = self.dedup.store(call, self.revision, outcome);
        assert!(is_new, "I8: a call has one outcome");

        while let Some(oldest) = self.dedup.evict_oldest() {
            if oldest.call.opens {
                self.sessions.keep_opening(oldest);
            }
        }
    }

    /// Stores the outcome for every request that shared the waiter with this ticket.
    pub(super) fn store_wait_outcome(&mut self, ticket: u64, outcome: &Outcome) {
        for call in self.dedup.end_wait(ticket) {
            self.store_outcome(call, outcome);
        }
    }
}

/// Shrinks a large outcome for the deduplication table, so that it does not evict the outcomes of
/// other clients. Returns `None` if the outcome is stored unchanged.
///
/// The list of holders in a rejection is omitted. In a grant of multiple locks, the lock names are
/// omitted and the fencing tokens are delta-encoded. [`Machine::expand_outcome`] restores these
/// fields. Of the leases that a closed session released, only the number remains.
fn compact_outcome(outcome: &Outcome) -> Option<Outcome> {
    Some(match outcome {
        Outcome::GrantedAll(all) => {
            let placeholder = LockName::parse("-").expect("a short name");
            // Consecutive fencing tokens such as 900, 901, 902 are stored as 900, 1, 1, which
            // encode in fewer bytes. A lease that the session already held can have a lower token
            // than the previous row, so the subtraction wraps.
            let mut previous = 0;
            let mut leases = Vec::with_capacity(all.leases.len());
            for row in &all.leases {
                let fence = row.fence.number();
                leases.push(LeaseRow {
                    lock: placeholder.clone(),
                    mode: row.mode,
                    index: row.index,
                    fence: Fence::claimed(fence.wrapping_sub(previous)),
                });
                previous = fence;
            }
            Outcome::GrantedAll(GrantedAll { leases, ..*all })
        }
        Outcome::Closed { total, broken, .. } => Outcome::Closed {
            released: Vec::new(),
            total: *total,
            broken: *broken,
        },
        Outcome::Refused(Refusal::Held { lock, queue, .. }) => Outcome::Refused(Refusal::Held {
            lock: lock.clone(),
            holders: Vec::new(),
            queue: *queue,
        }),
        Outcome::Refused(Refusal::WaitTimeout { lock, position, .. }) => {
            Outcome::Refused(Refusal::WaitTimeout {
                lock: lock.clone(),
                holders: Vec::new(),
                position: *position,
            })
        }
        _ => return None,
    })
}
