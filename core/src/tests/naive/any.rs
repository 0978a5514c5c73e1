//! Requests for any of several locks in the naive model. Such a request is one [`Wait`] that
//! belongs to several queues.

use super::locks::Wanted;
use super::*;

impl Wait {
    pub(super) fn locks(&self) -> Vec<LockName> {
        [vec![self.lock.clone()], self.others.clone()].concat()
    }
}

/// Adds the position of the granted lock in the request's list to an outcome.
fn with_choice(mut outcome: Outcome, choice: usize) -> Outcome {
    if let Outcome::Granted(grant) = &mut outcome {
        grant.choice = choice.try_into().unwrap();
    }
    outcome
}

impl Naive {
    /// Runs a request for two or more `locks`. `wanted` has the first of them.
    pub(super) fn acquire_any(
        &mut self,
        by: &Acquirer,
        locks: &[LockName],
        wanted: &Wanted<'_>,
    ) -> Outcome {
        let id = by.session();
        let refusal = wanted.over_limit().or_else(|| match by {
            Acquirer::Session(_) => None,
            Acquirer::OneLease(new) => self.refusal_to_open(new),
            Acquirer::Opening(new) => self.refusal_of_chosen(new),
        });
        if let Some(refusal) = refusal {
            return Outcome::Refused(refusal);
        }

        let is_known = |lock| self.lease(id, lock).is_some() || self.wait_of(id, lock).is_some();
        let is_free = |lock| self.is_grantable(lock, wanted.mode, self.bounds.holders_per_lock);
        let known = locks.iter().position(is_known);
        if let Some(wait) = known.and_then(|at| self.wait_of(id, &locks[at]))
            && wait.mode == wanted.mode
        {
            let lock = locks[known.unwrap()].clone();
            return match wanted.wait_ms {
                _ if wait.locks() != locks => Outcome::Refused(Refusal::WaitConflict { lock }),
                0 => Outcome::Refused(self.none_free(locks)),
                wait_ms => self.join_wait(wait.ticket, wait_ms),
            };
        }
        if let Some(choice) = known.or_else(|| locks.iter().position(is_free)) {
            let lock = &locks[choice];
            let outcome = self.acquire_by(by, &Wanted { lock, ..*wanted });
            return with_choice(outcome, choice);
        }

        let refusal = self
            .too_many(id, 1)
            .or_else(|| (wanted.wait_ms == 0).then(|| self.none_free(locks)))
            .or_else(|| {
                let mut locks = locks.iter();
                locks.find_map(|lock| self.refusal_of_lease(lock, wanted.mode, wanted.wait_ms))
            })
            .or_else(|| self.too_many(id, locks.len()));
        if let Some(refusal) = refusal {
            return Outcome::Refused(refusal);
        }
        match by {
            Acquirer::Session(_) => {}
            Acquirer::OneLease(new) => self.begin(new, Some(locks[0].clone())),
            Acquirer::Opening(new) => self.begin(new, None),
        }
        self.enqueue(Wait {
            others: locks[1..].to_vec(),
            ..self.new_wait(id, wanted)
        })
    }

    /// The refusal describes a lock without a delay, or else the lock whose delay ends first.
    fn none_free(&self, locks: &[LockName]) -> Refusal {
        let mut locks = locks.to_vec();
        locks.sort_by_key(|lock| self.delay(lock).map(|(until, _)| until));
        self.not_free(&locks[0])
    }

    /// Grants a waiting request the first of its locks that it can have.
    pub(super) fn grant_first_free(&mut self, wait: &Wait) -> Outcome {
        let locks = wait.locks();
        let is_free = |lock| {
            self.queue(lock)[0].ticket == wait.ticket
                && !self.delayed(lock)
                && self.can_add_holder(lock, wait.mode, self.bounds.holders_per_lock)
        };
        let choice = locks.iter().position(is_free).unwrap();
        let lock = locks[choice].clone();

        self.waits.retain(|other| other.ticket != wait.ticket);
        for other in locks.into_iter().filter(|other| *other != lock) {
            self.left_queue(wait, other, None);
        }
        let session = self.row_mut(wait.session).unwrap();
        if session.opened_for.as_ref() == Some(&wait.lock) {
            session.opened_for = Some(lock.clone());
        }
        let outcome = self.grant(&Wait {
            lock,
            ..wait.clone()
        });
        with_choice(outcome, choice)
    }
}
