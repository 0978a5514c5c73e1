//! Runs a request until its changes are committed.
//!
//! A request runs on the state that this node has applied. Its changes are committed as one
//! operation. If a key has changed since the request read it, the operation has no effect, and the
//! request runs again. To make that rare, requests for the same key take [turns](super::turns).
//!
//! If a request changes nothing or fails, there is nothing to commit. Such a request runs a second
//! time after a linearizable read, so that its result reflects all earlier changes.

use std::collections::{BTreeMap, HashSet};
use std::rc::Rc;
use std::sync::atomic::Ordering;

use lockring_core::{ClusterTime, KeyStep, Keys, LockName, Op, Outcome, Refusal};
use tokio::time::{Duration, Instant};

use super::transaction::{AWAY, Client, Transaction, error_text};
use super::turns::{Queue, Turn};
use super::value::Error;
use super::work::Work;
use crate::access::{AccessError, Caller, Lane};
use crate::service::{Consistency, Freshness, Key, ServiceError, outcome};

/// How long to repeat a request if other clients keep changing its keys.
const REPEAT_WITHIN: Duration = Duration::from_secs(5);
/// A request with so many keys is long, and has not only moved because the machine is busy.
const MANY_KEYS: usize = 64;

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
    /// Until when it is repeated. The time in which it waits for its turn does not count.
    until: Instant,
}

/// What is to be done after a run.
enum Next<T> {
    /// Commit the changes. They need the permission `operate` if there is a `call`.
    Commit {
        result: T,
        changes: Vec<Keys>,
        call: Option<&'static str>,
        /// The memory for the result, at most.
        bytes: usize,
    },
    Reply(Result<T, Error>),
    /// Run it again on a fresh state.
    Refresh,
    /// Run it again on a separate thread, in its turn for these keys.
    Move(Lane, Queue, Vec<LockName>),
}

/// Runs a request on keys until its changes are committed.
pub(super) async fn run<T: Send + 'static>(
    caller: &Caller,
    client: &Client,
    words: &[&[u8]],
    request: impl Request<T>,
) -> Result<T, Error> {
    let mut run = Run::new(caller.service.now());
    let (mut outer, mut turn) = (None, None);
    loop {
        let next = match run.lane {
            None => attempt(caller, client, words, &request, run),
            Some(lane) => Box::pin(attempt_in(lane, caller, client, words, &request, run)).await,
        };
        let freshness = match next {
            Next::Reply(result) => return result,
            Next::Move(lane, queue, keys) => {
                run.lane = Some(lane);
                // A long run would be wasted on a state that is old, or about to change.
                if turn.is_none() && !keys.is_empty() {
                    let own = join(caller, client, queue, keys);
                    run.prepare(caller, &own).await?;
                    match queue {
                        Queue::Outer => outer = Some(own),
                        Queue::Inner => turn = Some(own),
                    }
                }
                continue;
            }
            Next::Refresh if Instant::now() >= run.until && run.is_fresh => {
                return Err("TRYAGAIN other clients keep changing the keys".into());
            }
            Next::Refresh => {
                turn = None;
                Freshness::default()
            }
            Next::Commit {
                result,
                changes,
                call,
                bytes,
            } => {
                let _charge = caller.budget.charge(bytes);
                let is_new = turn.is_none();
                let join = || join(caller, client, Queue::Inner, used_keys(&changes));
                let own = turn.get_or_insert_with(join);
                if is_new && !own.is_first() {
                    // Otherwise, each turn in the outer queue would last for a whole inner one.
                    outer.take_if(|_| changes[0].steps.len() < MANY_KEYS);
                    drop((result, changes));
                    run.wait(caller, own).await?;
                    continue;
                }
                match commit(caller, client, changes, call).await {
                    Ok(()) => return Ok(result),
                    // This revision includes everything that was committed before the request.
                    // So the state is fresh as soon as this node has applied this revision.
                    Err(AccessError::Service(ServiceError::Refused {
                        revision,
                        refusal: Refusal::KeyChanged { lock },
                    })) if Instant::now() < run.until => {
                        turn.take_if(|own| !own.is_for(&lock));
                        applied(revision)
                    }
                    Err(error) => return Err(error_text(error)),
                }
            }
        };
        run.refresh(caller, freshness).await?;
    }
}

impl Run {
    fn new(now: ClusterTime) -> Self {
        Self {
            now,
            is_fresh: false,
            lane: None,
            until: Instant::now() + REPEAT_WITHIN,
        }
    }

    /// Makes the state fresh, and waits for a turn.
    async fn prepare(&mut self, caller: &Caller, turn: &Turn<'_>) -> Result<(), Error> {
        if !self.is_fresh {
            self.refresh(caller, Freshness::default()).await?;
        }
        self.wait(caller, turn).await
    }

    async fn refresh(&mut self, caller: &Caller, freshness: Freshness) -> Result<(), Error> {
        (self.now, self.is_fresh) = (read_time(caller, freshness).await?, true);
        Ok(())
    }

    /// Waits for a turn, and until this node has applied the changes of those before it.
    async fn wait(&mut self, caller: &Caller, turn: &Turn<'_>) -> Result<(), Error> {
        let (begun, revision) = (Instant::now(), turn.wait().await);
        self.until += begun.elapsed();
        self.now = read_time(caller, applied(revision)).await?.max(self.now);
        Ok(())
    }
}

fn join<'a>(caller: &Caller, client: &'a Client, queue: Queue, keys: Vec<LockName>) -> Turn<'a> {
    let token_id = caller.tenant.token_id().unwrap_or_default();
    client.turns.join(token_id, queue, keys)
}

/// The keys that need a turn. One that is neither stored nor set needs none: it is usually a
/// channel, which many locks can share.
fn used_keys(changes: &[Keys]) -> Vec<LockName> {
    let is_used = |step: &&KeyStep| step.seen.is_some() || step.change.is_some();
    let steps = changes.iter().flat_map(|part| part.steps.iter());
    let used = steps.filter(is_used);
    used.map(|step| step.lock.clone()).collect()
}

const fn applied(revision: u64) -> Freshness {
    Freshness {
        consistency: Consistency::Stale,
        min_revision: Some(revision),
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
        is_read_only: false,
        is_upkeep_only: false,
        work: Rc::new(work),
        keys: BTreeMap::new(),
        messages: Vec::new(),
    };
    let result = request(&mut keys, words).and_then(|result| Ok((result, keys.changes()?)));
    match result {
        _ if keys.work.must_move.get() => Next::Move(keys.lane(), keys.queue(), keys.stored()),
        Ok((_, changes)) if keys.is_upkeep_only && changes.iter().any(|it| !it.is_upkeep) => {
            Next::Reply(Err(AWAY.into()))
        }
        // On a follower, `now` can be much too early. Then the remaining time that the request has
        // read is too long.
        Ok((_, changes)) if !changes.is_empty() && keys.needs_fresh && !run.is_fresh => {
            Next::Refresh
        }
        Ok((result, changes)) if !changes.is_empty() => Next::Commit {
            call: changes.iter().find_map(|part| keys.operation(part)),
            bytes: keys.work.bytes.get(),
            result,
            changes,
        },
        _ if !keys.is_current() => Next::Refresh,
        // A client that watches a key reads it in order to release it.
        Ok((result, _)) if keys.keys.values().any(|key| key.is_watched) => Next::Reply(Ok(result)),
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
    changes: Vec<Keys>,
    call: Option<&str>,
) -> Result<(), AccessError> {
    for part in changes {
        let take = outcome!(Outcome::KeysChanged => ());
        let committed = caller.commit(Key::Absent, Op::Keys(part), take).await;
        let may_have_effect = match &committed {
            Ok(_) => true,
            Err(error) => matches!(error, AccessError::Service(ServiceError::Indeterminate)),
        };
        if let Some(call) = call.filter(|_| may_have_effect) {
            let (token, owner) = (caller.tenant.name().unwrap_or_default(), &client.owner);
            tracing::info!(target: "audit", call, token, %owner, "operated");
        }
        client
            .turns
            .revision
            .fetch_max(committed?.revision, Ordering::Relaxed);
    }
    Ok(())
}

async fn read_time(caller: &Caller, freshness: Freshness) -> Result<ClusterTime, Error> {
    let read = caller.service.read(freshness, |_, now| now).await;
    Ok(read.map_err(|error| error_text(error.into()))?.body)
}
