//! Turns what a request has done in its [`Transaction`] into operations for the log.

use lockring_core::{
    Deadline, KeyChange, KeyStep, KeySteps, KeyView, Keys, LockName, Reason, TokenId, Ttl, limits,
};
use lockring_resp::integer;

use super::data::Data;
use super::libraries::is_fence_counter;
use super::names::{KEY_BYTES_MAX, database_of, prefix_of};
use super::transaction::{Entry, Expiry, REVOKED, Transaction, error_text, too_many_keys};
use super::turns::Queue;
use super::value::{Error, over_limit};
use crate::access::{AccessScope, Lane};
use crate::config::Permission;
use crate::service::{DELETED_BY, new_session_id};

/// The longest value of a key that a release or a renewal can add, see [`Keys::is_upkeep`].
const MARK_BYTES_MAX: usize = 128;
/// Comparing so many bytes of a value costs the state machine as much as a further key.
const BYTES_PER_KEY: usize = 4096;

impl Transaction<'_> {
    /// The lane for a request that takes long. One that has begun to change held keys is probably a
    /// renewal or a release.
    pub(super) fn lane(&self) -> Lane {
        let mut keys = self.keys.values();
        match keys.any(|key| key.is_changed && key.found.is_some()) {
            true => Lane::Upkeep,
            false if self.is_script => Lane::Scripts,
            false => Lane::Reads,
        }
    }

    /// Its queue. One that has only set expiries so far is probably a renewal.
    pub(super) fn queue(&self) -> Queue {
        let mut changed = self.keys.values().filter(|key| key.is_changed).peekable();
        let renews = |key: &Entry| key.found.is_some() && matches!(key.expiry, Expiry::In(_));
        match changed.peek().is_some() && changed.all(renews) {
            true => Queue::Inner,
            false => Queue::Outer,
        }
    }

    /// The stored keys that it has used so far, if it is a script that can change them.
    pub(super) fn stored(&self) -> Vec<LockName> {
        let writes = self.is_script && !self.is_read_only;
        let stored = self
            .keys
            .iter()
            .filter(|(_, key)| writes && key.found.is_some());
        stored.map(|(lock, _)| lock.clone()).collect()
    }

    /// The operations that make all changes: none, one, or several for a large renewal.
    pub(super) fn changes(&self) -> Result<Vec<Keys>, Error> {
        // A script can have caught the error of a limit.
        self.work.spend(0, 0)?;
        let (mut steps, mut bytes) = (Vec::with_capacity(self.keys.len()), 0);
        let mut purpose = Purpose::None;
        for (lock, entry) in &self.keys {
            let value = entry.found.as_ref().and_then(|found| found.value.as_ref());
            let before = value
                .filter(|_| entry.is_changed)
                .map(|it| Data::decode(it));
            let change = self.change_of(lock, entry, before.as_ref())?;
            if let Some(change) = &change {
                purpose = purpose.max(purpose_of(change, entry, before.as_ref()));
            }
            if let Some(KeyChange::Set { value, .. }) = &change {
                bytes += lock.as_str().len() + value.len();
            }
            if bytes > limits::BODY_BYTES_MAX {
                let most = limits::BODY_BYTES_MAX;
                return Err(over_limit(format!(
                    "the values are too large: a request can set {most} bytes"
                )));
            }
            self.work.spend(0, 0)?;
            steps.push(KeyStep {
                lock: lock.clone(),
                seen: entry.found.as_ref().map(|key| key.version),
                change,
            });
        }
        if steps.iter().all(|step| step.change.is_none()) && self.messages.is_empty() {
            return Ok(Vec::new());
        }
        let is_new = |entry: &&Entry| entry.found.is_none() && entry.data.is_some();
        let mut new = self.keys.values().filter(is_new);
        if purpose != Purpose::Upkeep && new.any(|entry| entry.key_bytes > KEY_BYTES_MAX) {
            return Err(over_limit(format!(
                "a new key has at most {KEY_BYTES_MAX} bytes"
            )));
        }
        let operations = self.divide(steps)?.into_iter().map(|steps| Keys {
            session: new_session_id(),
            owner: self.client.owner.clone(),
            token_id: self.caller.tenant.token_id().unwrap_or_default(),
            steps: KeySteps::parse(steps).expect("a part has not too many keys"),
            messages: self.messages.clone(),
            is_upkeep: purpose == Purpose::Upkeep,
        });
        Ok(operations.collect())
    }

    /// Divides the steps into parts that fit into an operation. Only a renewal can have several: if
    /// a later part fails, it does no harm that the keys of an earlier one live longer.
    fn divide(&self, steps: Vec<KeyStep>) -> Result<Vec<Vec<KeyStep>>, Error> {
        let extends = |step: &KeyStep| matches!(step.change, None | Some(KeyChange::Extend(_)));
        let is_renewal = self.messages.is_empty() && steps.iter().all(extends);
        let (mut parts, mut part, mut size) = (Vec::new(), Vec::new(), 0);
        for step in steps {
            let bytes = step.seen.map_or(0, |seen| seen.value_bytes as usize);
            let own = 1 + bytes / BYTES_PER_KEY;
            if size + own > limits::KEYS_PER_REQUEST_MAX {
                if !is_renewal {
                    return Err(too_many_keys());
                }
                parts.push(std::mem::take(&mut part));
                size = 0;
            }
            size += own;
            part.push(step);
        }
        parts.push(part);
        Ok(parts)
    }

    /// What the changes do to the lock of another client. `None` if they change none.
    pub(super) fn operation(&self, changes: &Keys) -> Option<&'static str> {
        let mut changed = changes.steps.iter().filter(|step| step.change.is_some());
        let step = changed.find(|step| {
            let found = self.keys[&step.lock].found.as_ref();
            found.is_some_and(|found| !self.is_own(found) && !is_shared(&step.lock, found))
        })?;
        Some(match step.change {
            Some(KeyChange::Set { .. } | KeyChange::Extend(_)) => "SET",
            _ => "DEL",
        })
    }

    /// The change of a key that has contained `before`.
    fn change_of(
        &self,
        lock: &LockName,
        entry: &Entry,
        before: Option<&Data>,
    ) -> Result<Option<KeyChange>, Error> {
        let is_same = before.is_some() && before == entry.data.as_ref();
        let is_same_collection =
            is_same && entry.expiry == Expiry::Kept && !matches!(before, Some(Data::Text(_)));
        if !entry.is_changed
            || is_same_collection
            || (entry.found.is_none() && entry.data.is_none())
        {
            return Ok(None);
        }
        let (tenant, on) = (&self.caller.tenant, AccessScope::Lock(lock.as_str()));
        tenant.check(Permission::Lock, on).map_err(error_text)?;
        let is_own = entry.found.as_ref().is_none_or(|found| self.is_own(found));
        let is_shared = !is_own && entry.found.as_ref().is_some_and(|it| is_shared(lock, it));
        if !is_own && !is_shared {
            tenant.check(Permission::Operate, on).map_err(error_text)?;
        }
        let is_revoked = entry.found.as_ref().is_some_and(|found| found.is_revoked);
        let can_release = before.is_some_and(|before| {
            let is_released = before.is_beside_lock() || self.is_holder(before);
            is_shared || is_own && (entry.is_watched || is_released)
        });
        Ok(Some(match &entry.data {
            Some(_) if is_revoked => return Err(REVOKED.into()),
            Some(data) => match self.ttl(entry)? {
                Some(ttl) if is_same => KeyChange::Extend(ttl),
                ttl => KeyChange::Set {
                    ttl,
                    value: data.encode()?,
                    changes_holder: before.is_none_or(|before| data.has_new_holder(before)),
                },
            },
            None if can_release => KeyChange::Release,
            None => {
                let owner = &self.client.owner;
                let reason = Reason::parse(&format!("{DELETED_BY} {owner}"));
                let reason = reason.map_err(|bound| format!("ERR the reason {bound}"))?;
                let reason = tenant.recorded_reason(reason);
                KeyChange::Break { reason }
            }
        }))
    }

    /// Whether the key was set by a Redis client with the same access token as this client, or
    /// before access tokens were configured. While none are configured, this is the case for the
    /// keys of all Redis clients. To change any other key, this client needs the permission
    /// `operate`.
    fn is_own(&self, found: &KeyView) -> bool {
        let token_id = self.caller.tenant.token_id();
        let allowed = [token_id, Some(TokenId::default())];
        found.value.is_some() && (token_id.is_none() || allowed.contains(&Some(found.token_id)))
    }

    fn ttl(&self, entry: &Entry) -> Result<Option<Ttl>, Error> {
        let service = &self.caller.service;
        let is_lock = match entry.data {
            Some(Data::Text(_)) => !entry.is_counter,
            Some(Data::Hash(_)) => true,
            _ => false,
        };
        let ttl = match entry.expiry {
            Expiry::Kept => return Ok(None),
            Expiry::Never if !is_lock => Ok(Ttl::NEVER),
            Expiry::Never => service
                .ttl(None, true)
                .map_err(|_| "ERR this cluster requires an expiry, as in PX 30000".into()),
            // The bounds for sessions only count here if an operator has narrowed them.
            Expiry::In(ms) => match service.ttl_ms_bounds() {
                (_, max) if max < limits::TTL_MS_MAX && ms > max && !entry.is_counter => {
                    Err(format!("ERR invalid expire time: at most {max} ms"))
                }
                (limits::TTL_MS_MIN, _) => Ok(Ttl::of_key(ms)),
                (min, _) => Ok(Ttl::of_key(ms.max(min))),
            },
        };
        ttl.map(Some)
    }
}

/// What a change is for. That of a request is the last one in this list that any of its changes
/// has.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Purpose {
    /// It can belong to either of the others.
    None,
    /// It extends or releases a lock.
    Upkeep,
    Acquire,
}

fn purpose_of(change: &KeyChange, entry: &Entry, before: Option<&Data>) -> Purpose {
    let KeyChange::Set {
        value,
        changes_holder,
        ..
    } = change
    else {
        return Purpose::Upkeep;
    };
    let is_mark = value.len() <= MARK_BYTES_MAX && matches!(entry.expiry, Expiry::In(_));
    match (before, &entry.data) {
        // Libraries use such keys to recognize a repeated release, or to wake waiters.
        (None, Some(Data::Text(_) | Data::List(_))) if is_mark => Purpose::None,
        (Some(_), Some(Data::List(_))) => Purpose::None,
        _ if !changes_holder => Purpose::Upkeep,
        // The counter of a semaphore gets permits back.
        (Some(Data::Text(old)), Some(Data::Text(new)))
            if entry.is_counter && integer(old).is_some_and(|old| Some(old) < integer(new)) =>
        {
            Purpose::Upkeep
        }
        _ => Purpose::Acquire,
    }
}

/// Whether clients with other access tokens can change the key, too, because it identifies no
/// holder. This is so for lists and counters. A number that expires may be the token of a holder.
fn is_shared(lock: &LockName, found: &KeyView) -> bool {
    let key = &lock.as_str()[prefix_of(database_of(lock.as_str())).len()..];
    let is_counter = found.version.until == Deadline::NEVER || is_fence_counter(key.as_bytes());
    match found.value.as_deref().map(Data::decode) {
        Some(Data::List(_)) => true,
        Some(data) => data.is_beside_lock() && is_counter,
        None => false,
    }
}
