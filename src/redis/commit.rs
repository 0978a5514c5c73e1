//! Runs a request until its changes are committed.
//!
//! A request runs on the state that this node has applied. Its changes are committed as one
//! operation. If a key has changed since the request read it, the operation has no effect, and the
//! request runs again.
//!
//! If a request changes nothing or fails, there is nothing to commit. Such a request runs a second
//! time after a linearizable read, so that its result reflects all earlier changes.

use std::collections::{BTreeMap, HashSet};
use std::rc::Rc;

use lockring_cache::resp::integer;
use lockring_core::{
    ClusterTime, Deadline, KeyChange, KeyStep, KeySteps, KeyView, Keys, LockName, Op, Outcome,
    Reason, Refusal, TokenId, Ttl, limits,
};
use tokio::time::{Duration, Instant};

use super::data::Data;
use super::transaction::{Client, Entry, Expiry, REVOKED, Transaction, error_text};
use super::value::Error;
use super::work::Work;
use crate::access::{AccessError, AccessScope, Caller, Lane};
use crate::config::Permission;
use crate::service::{Answer, Consistency, Freshness, Key, ServiceError, new_session_id, outcome};

/// How long to repeat a request if other clients keep changing its keys.
const REPEAT_WITHIN: Duration = Duration::from_secs(5);
/// The longest value of a key that a release or a renewal can add, see [`Keys::is_upkeep`].
const MARK_BYTES_MAX: usize = 128;

/// What a request does with its words. It may run several times, and on any thread.
pub(super) trait Request<T>:
    Fn(&mut Transaction<'_>, &[&[u8]]) -> Result<T, Error> + Clone + Send + Sync + 'static
{
}

impl<T, F> Request<T> for F where
    F: Fn(&mut Transaction<'_>, &[&[u8]]) -> Result<T, Error> + Clone + Send + Sync + 'static
{
}

/// How a request runs.
#[derive(Clone, Copy)]
struct Run {
    now: ClusterTime,
    /// See [`Transaction::is_fresh`].
    is_fresh: bool,
    /// Set if it runs on a separate thread.
    lane: Option<Lane>,
}

/// What is to be done after a run.
enum Next<T> {
    /// Commit the changes. They need the permission `operate` if there is a `call`.
    Commit {
        result: T,
        op: Op,
        call: Option<&'static str>,
        /// The memory for the result, at most.
        bytes: usize,
    },
    Reply(Result<T, Error>),
    /// Run it again on a fresh state.
    Refresh,
    /// Run it again on a separate thread.
    Move(Lane),
}

/// Runs a request on keys until its changes are committed.
pub(super) async fn run<T: Send + 'static>(
    caller: &Caller,
    client: &Client,
    words: &[&[u8]],
    request: impl Request<T>,
) -> Result<T, Error> {
    let begun = Instant::now();
    let mut run = Run {
        now: caller.service.now(),
        is_fresh: false,
        lane: None,
    };
    loop {
        let next = match run.lane {
            None => attempt(caller, client, words, &request, run),
            Some(lane) => Box::pin(attempt_in(lane, caller, client, words, &request, run)).await,
        };
        let freshness = match next {
            Next::Reply(result) => return result,
            Next::Move(lane) => {
                run.lane = Some(lane);
                continue;
            }
            Next::Refresh if begun.elapsed() >= REPEAT_WITHIN && run.is_fresh => {
                return Err("TRYAGAIN other clients keep changing the keys".into());
            }
            Next::Refresh => Freshness::default(),
            Next::Commit {
                result,
                op,
                call,
                bytes,
            } => {
                let _charge = caller.budget.charge(bytes);
                match commit(caller, client, op, call).await {
                    Ok(_) => return Ok(result),
                    Err(AccessError::Service(ServiceError::Refused {
                        revision,
                        refusal: Refusal::KeyChanged { .. },
                    })) if begun.elapsed() < REPEAT_WITHIN => Freshness {
                        // This revision includes everything that was committed before the request.
                        // So the state is fresh as soon as this node has applied this revision.
                        consistency: Consistency::Stale,
                        min_revision: Some(revision),
                    },
                    Err(error) => return Err(error_text(error)),
                }
            }
        };
        run.now = refresh(caller, freshness).await?;
        run.is_fresh = true;
    }
}

/// Runs a request once, on a separate thread.
async fn attempt_in<T: Send + 'static>(
    lane: Lane,
    caller: &Caller,
    client: &Client,
    words: &[&[u8]],
    request: &impl Request<T>,
    run: Run,
) -> Next<T> {
    let words: Vec<_> = words.iter().map(|word| word.to_vec()).collect();
    let _charge = caller.budget.charge(words.iter().map(Vec::len).sum());
    let (own, client, request) = (caller.clone(), client.clone(), request.clone());
    let attempt = move || {
        let words: Vec<_> = words.iter().map(Vec::as_slice).collect();
        attempt(&own, &client, &words, &request, run)
    };
    caller.budget.compute(lane, attempt).await
}

/// Runs a request once.
fn attempt<T>(
    caller: &Caller,
    client: &Client,
    words: &[&[u8]],
    request: &impl Request<T>,
    run: Run,
) -> Next<T> {
    let work = match run.lane {
        Some(_) => Work::on_separate_thread(),
        None => Work::on_serving_thread(),
    };
    let mut keys = Transaction {
        caller,
        client,
        words: &words.iter().copied().collect::<HashSet<_>>(),
        now: run.now,
        is_fresh: run.is_fresh,
        needs_fresh: false,
        is_script: false,
        work: Rc::new(work),
        keys: BTreeMap::new(),
        messages: Vec::new(),
    };
    let result = request(&mut keys, words).and_then(|result| Ok((result, keys.changes()?)));
    match result {
        _ if keys.work.must_move.get() => Next::Move(keys.lane()),
        // On a follower, `now` can be much too early. Then the remaining time that the request has
        // read is too long.
        Ok((_, Some(_))) if keys.needs_fresh && !run.is_fresh => Next::Refresh,
        Ok((result, Some(op))) => Next::Commit {
            call: keys.operation(&op),
            bytes: keys.work.bytes.get(),
            result,
            op: Op::Keys(op),
        },
        _ if !keys.is_current() => Next::Refresh,
        // A client that watches a key reads it in order to release it.
        Ok((result, None)) if keys.keys.values().any(|key| key.is_watched) => {
            Next::Reply(Ok(result))
        }
        result => {
            let counted = caller.tenant.count_request().map_err(error_text);
            Next::Reply(counted.and(result).map(|(result, _)| result))
        }
    }
}

/// Commits changes. If there is a `call`, also writes them to the audit log.
async fn commit(
    caller: &Caller,
    client: &Client,
    op: Op,
    call: Option<&str>,
) -> Result<Answer<()>, AccessError> {
    let take = outcome!(Outcome::KeysChanged => ());
    let committed = caller.commit(Key::Absent, op, take).await;
    let may_have_effect = match &committed {
        Ok(_) => true,
        Err(error) => matches!(error, AccessError::Service(ServiceError::Indeterminate)),
    };
    if let Some(call) = call.filter(|_| may_have_effect) {
        let (token, owner) = (caller.tenant.name().unwrap_or_default(), &client.owner);
        tracing::info!(target: "audit", call, token, %owner, "operated");
    }
    committed
}

async fn refresh(caller: &Caller, freshness: Freshness) -> Result<ClusterTime, Error> {
    let read = caller.service.read(freshness, |_, now| now).await;
    Ok(read.map_err(|error| error_text(error.into()))?.body)
}

impl Transaction<'_> {
    /// The lane for a request that takes long. One that has begun to change held keys is probably a
    /// renewal or a release.
    fn lane(&self) -> Lane {
        let mut keys = self.keys.values();
        match keys.any(|key| key.is_changed && key.found.is_some()) {
            true => Lane::Upkeep,
            false if self.is_script => Lane::Scripts,
            false => Lane::Reads,
        }
    }

    /// The operation that makes all changes. `None` if there are none.
    fn changes(&self) -> Result<Option<Keys>, Error> {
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
                return Err(format!(
                    "ERR the values are too large: a request can set {most} bytes"
                ));
            }
            self.work.spend(0, 0)?;
            steps.push(KeyStep {
                lock: lock.clone(),
                seen: entry.found.as_ref().map(|key| key.version),
                change,
            });
        }
        if steps.iter().all(|step| step.change.is_none()) && self.messages.is_empty() {
            return Ok(None);
        }
        Ok(Some(Keys {
            session: new_session_id(),
            owner: self.client.owner.clone(),
            token_id: self.caller.tenant.token_id().unwrap_or_default(),
            steps: KeySteps::parse(steps).expect("a transaction has not too many keys"),
            messages: self.messages.clone(),
            is_upkeep: purpose == Purpose::Upkeep,
        }))
    }

    /// What the changes do to the lock of another client. `None` if they change none.
    fn operation(&self, changes: &Keys) -> Option<&'static str> {
        let mut changed = changes.steps.iter().filter(|step| step.change.is_some());
        let step = changed.find(|step| {
            let found = self.keys[&step.lock].found.as_ref();
            found.is_some_and(|found| !self.is_own(found) && !is_shared(found))
        })?;
        Some(match step.change {
            Some(KeyChange::Set { .. }) => "SET",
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
        let is_same_collection = entry.expiry == Expiry::Kept
            && before
                .is_some_and(|it| !matches!(it, Data::Text(_)) && Some(it) == entry.data.as_ref());
        if !entry.is_changed
            || is_same_collection
            || (entry.found.is_none() && entry.data.is_none())
        {
            return Ok(None);
        }
        let (tenant, on) = (&self.caller.tenant, AccessScope::Lock(lock.as_str()));
        tenant.check(Permission::Lock, on).map_err(error_text)?;
        let is_own = entry.found.as_ref().is_none_or(|found| self.is_own(found));
        let is_shared = entry.found.as_ref().is_some_and(is_shared);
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
            Some(data) => KeyChange::Set {
                ttl: self.ttl(entry)?,
                value: data.encode()?,
                changes_holder: before.is_none_or(|before| data.has_new_holder(before)),
            },
            None if can_release => KeyChange::Release,
            None => {
                let owner = &self.client.owner;
                let reason = Reason::parse(&format!("deleted by the Redis client {owner}"));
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
            Expiry::In(ms) => {
                let (min, max) = service.ttl_ms_bounds();
                let ttl = service.ttl(Some(ms.max(min)), false);
                ttl.map_err(|_| format!("ERR invalid expire time: at most {max} ms"))
            }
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
fn is_shared(found: &KeyView) -> bool {
    let data = found.value.as_deref().map(Data::decode);
    match data {
        Some(Data::List(_)) => true,
        Some(data) => data.is_beside_lock() && found.version.until == Deadline::NEVER,
        None => false,
    }
}
