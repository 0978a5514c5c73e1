//! Locks as keys in the naive model: see [`Keys`].

use std::string::String;

use super::calls::shown;
use super::locks::Wanted;
use super::*;

impl Naive {
    /// The version of a lock, and its value if it is held as a key. `None` if the lock is free.
    fn key(&self, lock: &LockName) -> Option<(KeyVersion, Option<String>)> {
        if !self.in_use().contains(lock) {
            return None;
        }

        let leases = self.leases_on(lock);
        let Some(lease) = leases.last() else {
            let until = self.delay(lock).map_or(ClusterTime(0), |(until, _)| until);
            let version = KeyVersion {
                fence: None,
                until,
                value: 0,
                value_bytes: 0,
            };
            return Some((version, None));
        };

        let session = self.row(lease.session).unwrap();
        let ends_at = self.ends_at(session);
        let value: String = lease.value.as_ref().map_or("", |value| value).into();
        let is_own = session.opened_for.as_ref() == Some(lock);
        let is_key = session.is_key && is_own && session.ended.is_none();

        let version = KeyVersion {
            fence: Some(Fence::claimed(lease.fence)),
            until: match lease.hold_until {
                Some(until) => until.min(ends_at),
                None => ends_at,
            },
            value: if is_key { digest_of(&value) } else { 0 },
            value_bytes: if is_key { value.len() as u32 } else { 0 },
        };
        Some((version, is_key.then_some(value)))
    }

    pub(super) fn change_keys(&mut self, keys: &Keys) -> Outcome {
        if let Some(refusal) = self.refusal_of_keys(keys) {
            return Outcome::Refused(refusal);
        }
        for (nth, step) in keys.steps.iter().enumerate() {
            match &step.change {
                Some(KeyChange::Set {
                    ttl,
                    value,
                    changes_holder,
                }) => self.set_key(keys, nth, (*ttl, value, *changes_holder)),
                Some(KeyChange::Extend(ttl)) => {
                    let (_, value) = self.key(&step.lock).unwrap();
                    self.set_key(keys, nth, (Some(*ttl), &value.unwrap(), false));
                }
                Some(KeyChange::Break { reason }) => {
                    self.break_lock(&step.lock, None, reason);
                }
                Some(KeyChange::Release) => {
                    let lease = self.leases_on(&step.lock)[0];
                    self.release(lease.session, &step.lock, lease.fence, 0, None);
                }
                None => {}
            }
        }
        self.messages.extend(keys.messages.clone());
        Outcome::KeysChanged
    }

    /// The refusal, if these changes are not possible.
    fn refusal_of_keys(&self, keys: &Keys) -> Option<Refusal> {
        let mut new = 0;
        for (nth, step) in keys.steps.iter().enumerate() {
            let key = self.key(&step.lock);
            let alive = match &key {
                Some((version, Some(_))) => version.until > self.clock,
                _ => false,
            };
            let held = self.leases_on(&step.lock);
            let can_change = alive && held.iter().all(|l| l.revoked.is_none());
            let fits = match step.change {
                Some(KeyChange::Set { .. }) => key.is_none() || can_change,
                Some(KeyChange::Extend(_)) => can_change,
                Some(KeyChange::Release) => alive,
                Some(KeyChange::Break { .. }) | None => true,
            };
            if !fits || step.seen != key.as_ref().map(|(version, _)| *version) {
                let lock = step.lock.clone();
                return Some(Refusal::KeyChanged { lock });
            }

            let Some(KeyChange::Set { ttl, value, .. }) = &step.change else {
                continue;
            };
            if value.len() > limits::KEY_VALUE_BYTES_MAX {
                let limit = Limit::KeyValueBytes;
                return Some(Refusal::Limit { limit });
            }

            if key.is_none() {
                let ttl = ttl.unwrap_or(Ttl::NEVER);
                let refusal = self.refusal_to_open(&keys.new_session(nth, ttl));
                if refusal == Some(Refusal::RequestIdReused) {
                    return refusal;
                }
                new += 1;
            }
        }

        let text = |message: &Message| message.text.len();
        let longest = keys.messages.iter().map(text).max();
        let most = |bound| {
            if keys.is_high_priority {
                3 * bound + 64
            } else {
                bound
            }
        };
        let limit = if longest > Some(limits::VALUE_BYTES_MAX) {
            Limit::ValueBytes
        } else if new > 0 && self.sessions.len() + new > most(self.bounds.sessions) {
            Limit::Sessions
        } else if new > 0 && self.in_use().len() + new > most(self.bounds.locks) {
            Limit::Locks
        } else {
            return None;
        };
        Some(Refusal::Limit { limit })
    }

    fn set_key(&mut self, keys: &Keys, nth: usize, set: (Option<Ttl>, &String, bool)) {
        let (ttl, value, changes_holder) = set;
        let lock = &keys.steps[nth].lock;
        if let Some(held) = self.leases_on(lock).first().map(|lease| (*lease).clone()) {
            let is_replaced = held.value != shown(value) && changes_holder;
            if is_replaced {
                self.leases.retain(|lease| lease.fence != held.fence);
                self.emit_end(&held, LeaseEnd::Replaced);
            }

            if let Some(ttl) = ttl {
                let until = self.clock.plus_ms(ttl.ms());
                let session = self.row_mut(held.session).unwrap();
                session.ttl = ttl;
                session.expires_at = until;
            }

            if is_replaced {
                self.succeed(held, value, &keys.owner);
            } else if held.value != shown(value) {
                self.change_value(held.session, lock, held.fence, value);
            }
            return;
        }

        let wanted = Wanted {
            lock,
            mode: Mode::Exclusive,
            wait_ms: 0,
            max_hold_ms: None,
            value: &String::new(),
        };
        let new = keys.new_session(nth, ttl.unwrap_or(Ttl::NEVER));

        // The bounds were checked for all keys together.
        let bounds = self.bounds;
        self.bounds.sessions = usize::MAX;
        self.bounds.locks = usize::MAX;
        self.acquire_one_lease(&new, &wanted);
        self.bounds = bounds;

        self.row_mut(new.session).unwrap().is_key = true;
        let lease = self.leases.iter_mut().find(|l| l.session == new.session);
        lease.unwrap().value = shown(value);
    }
}
