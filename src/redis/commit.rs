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
use tokio::time::{Duration, Instant, timeout_at};

use super::transaction::{Client, Transaction, error_text};
use super::turns::Turn;
use super::value::Error;
use super::work::Work;
use crate::access::{AccessError, Caller, Lane};
use crate::service::{Consistency, Freshness, Key, ServiceError, outcome};

/// How long to repeat a request if other clients keep changing its keys.
const REPEAT_WITHIN: Duration = Duration::from_secs(5);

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
        changes: Vec<Keys>,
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
    let mut turn = None;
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
                if turn.is_none() && !turn.insert(join(client, &changes)).is_first() {
                    drop((result, changes));
                    let own = turn.as_ref().expect("it was just inserted");
                    let _ = timeout_at(begun + REPEAT_WITHIN, own.wait()).await;
                    let revision = client.turns.revision.load(Ordering::Relaxed);
                    run.now = refresh(caller, applied(revision)).await?.max(run.now);
                    continue;
                }
                match commit(caller, client, changes, call).await {
                    Ok(()) => return Ok(result),
                    // This revision includes everything that was committed before the request.
                    // So the state is fresh as soon as this node has applied this revision.
                    Err(AccessError::Service(ServiceError::Refused {
                        revision,
                        refusal: Refusal::KeyChanged { .. },
                    })) if begun.elapsed() < REPEAT_WITHIN => applied(revision),
                    Err(error) => return Err(error_text(error)),
                }
            }
        };
        run.now = refresh(caller, freshness).await?;
        run.is_fresh = true;
    }
}

/// Joins the queues of the keys. A key that is neither stored nor set needs none: it is usually a
/// channel, which many locks can share.
fn join<'a>(client: &'a Client, changes: &[Keys]) -> Turn<'a> {
    let is_used = |step: &&KeyStep| step.seen.is_some() || step.change.is_some();
    let steps = changes.iter().flat_map(|part| part.steps.iter());
    let keys = steps
        .filter(is_used)
        .map(|step| (changes[0].token_id, step.lock.clone()));
    client.turns.join(keys.collect())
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
        work: Rc::new(work),
        keys: BTreeMap::new(),
        messages: Vec::new(),
    };
    let result = request(&mut keys, words).and_then(|result| Ok((result, keys.changes()?)));
    match result {
        _ if keys.work.must_move.get() => Next::Move(keys.lane()),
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

async fn refresh(caller: &Caller, freshness: Freshness) -> Result<ClusterTime, Error> {
    let read = caller.service.read(freshness, |_, now| now).await;
    Ok(read.map_err(|error| error_text(error.into()))?.body)
}
