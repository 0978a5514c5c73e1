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

use lockring_core::{ClusterTime, KeyStep, Keys, Op, Outcome, Refusal};
use tokio::time::{Duration, Instant};

use super::error::Error;
use super::transaction::{Client, Transaction};
use super::turns::Turn;
use super::work::Work;
use crate::access::{AccessError, Caller, Charge, Lane};
use crate::service::{Consistency, Freshness, Key, ServiceError, outcome};

/// How long to repeat a request if other clients keep changing its keys.
const REPEAT_WITHIN: Duration = Duration::from_secs(5);
/// If upkeep has been repeated for so long, the node warns.
const LATE_AFTER: Duration = Duration::from_secs(1);
const ADVICE: &str = "other clients keep changing its keys: connect all clients through Sentinel, \
    or if a client holds few locks, renew each alone, in Redisson with setLockWatchdogBatchSize(1)";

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
    /// Since when it is repeated. The time in which it waits for its turn does not count.
    begun: Instant,
}

/// What is to be done after a run.
enum Next<T> {
    Commit(T, Changes),
    Reply(Result<T, Error>),
    /// Run it again on a fresh state.
    Refresh,
    /// Run it again on a separate thread.
    Move(Lane),
}

/// What a run has changed.
struct Changes {
    keys: Keys,
    /// Its name in the audit log, if it needs the permission `operate`.
    call: Option<&'static str>,
    /// The memory for the result of the run, at most.
    _memory: Charge,
}

/// Runs a request on keys until its changes are committed.
pub(super) async fn run<T: Send + 'static>(
    caller: &Caller,
    client: &Client,
    words: &[&[u8]],
    request: impl Request<T>,
) -> Result<T, Error> {
    let mut run = Run {
        now: caller.service.now(),
        is_fresh: false,
        lane: None,
        begun: Instant::now(),
    };
    let mut turn = None;
    let mut has_lost = false;
    let mut has_warned = false;
    loop {
        let next = match run.lane {
            None => attempt(caller, client, words, &request, run),
            Some(lane) => Box::pin(attempt_in(lane, caller, client, words, &request, run)).await,
        };
        match next {
            Next::Reply(result) => return result,
            Next::Move(lane) => run.lane = Some(lane),
            Next::Refresh => {
                turn = None;
                run.refresh(caller, Freshness::default()).await?;
            }
            Next::Commit(result, changes) => {
                let is_new = turn.is_none();
                let is_high_priority = changes.keys.is_high_priority;
                let own = turn.get_or_insert_with(|| join(caller, client, &changes.keys, has_lost));
                if is_new && !own.is_first() {
                    drop((result, changes));
                    if !is_high_priority {
                        caller.check_room()?;
                    }
                    run.wait(caller, own).await?;
                    continue;
                }
                let (revision, lock) = match commit(caller, client, changes).await {
                    Ok(()) => return Ok(result),
                    Err(AccessError::Service(ServiceError::Refused {
                        revision,
                        refusal: Refusal::KeyChanged { lock },
                    })) => (revision, lock),
                    Err(error) => return Err(error.into()),
                };
                drop(result);
                if is_high_priority && has_lost && !has_warned && run.begun.elapsed() > LATE_AFTER {
                    client.warn(&caller.tenant, &lock, ADVICE);
                    has_warned = true;
                }
                has_lost = true;
                turn.take_if(|own| !own.is_for(&lock));
                // This revision includes everything that was committed before the request.
                run.refresh(caller, applied(revision)).await?;
            }
        }
    }
}

impl Run {
    /// Waits for a fresh state, unless the request has been repeated for too long.
    async fn refresh(&mut self, caller: &Caller, freshness: Freshness) -> Result<(), Error> {
        if self.is_fresh && self.begun.elapsed() > REPEAT_WITHIN {
            return Err(Error::Contended);
        }
        (self.now, self.is_fresh) = (read_time(caller, freshness).await?, true);
        Ok(())
    }

    /// Waits for a turn, and until this node has applied the changes of those before it.
    async fn wait(&mut self, caller: &Caller, turn: &Turn<'_>) -> Result<(), Error> {
        let (joined, revision) = (Instant::now(), turn.wait().await);
        self.begun += joined.elapsed();
        self.now = read_time(caller, applied(revision)).await?.max(self.now);
        Ok(())
    }
}

/// Joins the queues of the keys that a request changes, and after it has lost, of those that it
/// only reads. So the waiters of a fair lock, which read its key, do not delay its renewal.
fn join<'a>(caller: &Caller, client: &'a Client, keys: &Keys, has_lost: bool) -> Turn<'a> {
    let needs_turn = |step: &&KeyStep| step.change.is_some() || has_lost;
    let steps = keys.steps.iter().filter(needs_turn);
    let locks = steps.map(|step| step.lock.clone()).collect();
    client.node.turns.join(keys.token_id, &caller.budget, locks)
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
    let own = caller.clone();
    let client = client.clone();
    let request = request.clone();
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
        is_high_priority_only: false,
        work: Rc::new(work),
        keys: BTreeMap::new(),
        messages: Vec::new(),
    };
    let result = request(&mut keys, words).and_then(|result| Ok((result, keys.changes()?)));
    match result {
        _ if keys.work.must_move.get() => Next::Move(match keys.is_high_priority() {
            true => Lane::HighPriority,
            false if keys.is_script => Lane::Scripts,
            false => Lane::Reads,
        }),
        // A node that stops may not get a fresh state any more.
        Err(Error::Leaving) => Next::Reply(Err(Error::Leaving)),
        // On a follower, `now` can be much too early. Then the remaining time that the request has
        // read is too long.
        Ok((_, Some(_))) if keys.needs_fresh && !run.is_fresh => Next::Refresh,
        Ok((result, Some(changes))) => {
            let changes = Changes {
                call: keys.operation(&changes),
                keys: changes,
                _memory: caller.budget.charge(keys.work.bytes.get()),
            };
            Next::Commit(result, changes)
        }
        _ if !keys.is_current() => Next::Refresh,
        // A client that watches a key reads it in order to release it.
        Ok((result, _)) if keys.keys.values().any(|key| key.is_watched) => Next::Reply(Ok(result)),
        result => {
            let counted = caller.tenant.count_request().map_err(Error::from);
            Next::Reply(counted.and(result).map(|(result, _)| result))
        }
    }
}

async fn commit(caller: &Caller, client: &Client, changes: Changes) -> Result<(), AccessError> {
    let op = Op::Keys(changes.keys);
    let take = outcome!(Outcome::KeysChanged => ());
    let committed = caller.commit(Key::Absent, op, take).await;
    if let Some(call) = changes.call
        && let Ok(_) | Err(AccessError::Service(ServiceError::Indeterminate)) = committed
    {
        let token = caller.tenant.name().unwrap_or_default();
        let owner = &client.owner;
        tracing::info!(target: "audit", call, token, %owner, "operated");
    }
    let newest = &client.node.turns.revision;
    newest.fetch_max(committed?.revision, Ordering::Relaxed);
    Ok(())
}

async fn read_time(caller: &Caller, freshness: Freshness) -> Result<ClusterTime, Error> {
    Ok(caller.service.read(freshness, |_, now| now).await?.body)
}
