//! The `fenced-set` and `unfenced-set` workloads, in which clients update a set in an external
//! resource while holding a lock, as real applications do.
//!
//! The clients use the client crate and hold a guard for each lease. They deliberately do not check
//! the guard again before writing, because a process can always be paused between such a check and
//! the write. Only the resource can reject these late writes.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::Context;
use lockring_client::wire::Certainty;
use lockring_client::{ClientBuilder, Error, LockGuard};
use serde_json::{Value, json};
use tokio::io::BufReader;
use tokio::net::TcpStream;

use crate::checker::rule::{Findings, Rule};
use crate::client::{Client, draft};
use crate::history::{Call, CallStatus, Event, History, Kind};
use crate::options::TOKEN;
use crate::resource::{self, Reply, Request};

/// Maximum wait for a lock before the client tries another one.
const LOCK_WAIT: Duration = Duration::from_secs(3);

pub(super) async fn run(mut client: Client) {
    // Counts this client's leases across all its sessions, so that every added element is unique.
    let mut nth = 0;
    while client.is_running() {
        // After an error, start over with a new lockring client and a new connection to the
        // resource.
        let _ = connect_and_update_sets(&mut client, &mut nth).await;
        client.think().await;
    }
}

/// Connects to the cluster and the resource, and adds elements until an error occurs or the run
/// ends.
async fn connect_and_update_sets(client: &mut Client, nth: &mut u64) -> anyhow::Result<()> {
    let address = client.spec.resource.context("missing resource")?;
    let mut resource = BufReader::new(TcpStream::connect(address).await?);
    let lockring = client
        .spec
        .endpoints
        .iter()
        .fold(lockring_client::Client::builder(), ClientBuilder::endpoint)
        .token(TOKEN)
        .build()?;

    while client.is_running() {
        let key = client.random_key();
        if let Some(guard) = acquire(client, &lockring, &key).await? {
            let fence = guard.fence().number();
            *nth += 1;
            let done = add(client, &mut resource, &key, fence, *nth).await;
            // Release the lock even if the update failed.
            release(client, &key, guard).await;
            done?;
        }
        client.think().await;
    }

    // Ignore errors. If a fault prevents the sessions from being closed, they expire.
    let _ = lockring.close().await;
    Ok(())
}

/// Acquires a lock. Returns `None` if other clients held the lock for all of [`LOCK_WAIT`].
async fn acquire(
    client: &mut Client,
    lockring: &lockring_client::Client,
    key: &str,
) -> anyhow::Result<Option<LockGuard>> {
    let event = Event {
        // The client crate chooses the session, so record an empty one. With `None`, the checkers
        // would assume that this call opens a new session.
        session: Some(String::new()),
        ttl_ms: Some(client.spec.ttl_ms),
        ..draft("acquire", key, None)
    };
    client.invoke(&event);

    let ttl = Duration::from_millis(client.spec.ttl_ms);
    let owner = format!("{} {}", client.spec.workload, client.number);
    match lockring
        .lock(key)
        .ttl(ttl)
        .owner(owner)
        .wait(LOCK_WAIT)
        .await
    {
        Ok(guard) => {
            let session = Some(guard.session().short());
            let fence = Some(guard.fence().number());
            client.complete(
                Kind::Ok,
                Event {
                    session,
                    fence,
                    ..event
                },
            );
            Ok(Some(guard))
        }
        Err(error) => {
            let result = Event {
                error: Some(error.to_string()),
                ..event
            };
            client.complete(kind_of(&error), result);
            if error.is_held() {
                Ok(None)
            } else {
                Err(error.into())
            }
        }
    }
}

async fn release(client: &mut Client, key: &str, guard: LockGuard) {
    let event = Event {
        session: Some(guard.session().short()),
        fence: Some(guard.fence().number()),
        ..draft("release", key, None)
    };
    client.invoke(&Event {
        value: Some(json!({"guard": true})),
        ..event.clone()
    });
    match guard.release().await {
        Ok(()) => client.complete(Kind::Ok, event),
        Err(error) => {
            let result = Event {
                error: Some(error.to_string()),
                ..event
            };
            client.complete(kind_of(&error), result);
        }
    }
}

/// Classifies an error as `fail` if the call definitely had no effect, or as `info` if it may have
/// had one.
fn kind_of(error: &Error) -> Kind {
    match error.certainty() {
        Certainty::NoEffect => Kind::Fail,
        Certainty::Unknown => Kind::Info,
    }
}

/// Reads the set, waits, and writes it back with an additional element. Returns an error if the
/// outcome is unknown.
async fn add(
    client: &mut Client,
    resource: &mut BufReader<TcpStream>,
    key: &str,
    fence: u64,
    nth: u64,
) -> anyhow::Result<()> {
    let element = json!(format!("{}-{nth}-{fence}", client.number));
    let event = Event {
        fence: Some(fence),
        value: Some(element.clone()),
        ..draft("add", key, None)
    };
    client.invoke(&event);
    let (kind, error, result) = match read_and_write(client, resource, key, fence, element).await {
        Ok(Ok(_)) => (Kind::Ok, None, Ok(())),
        Ok(Err(stale)) => (Kind::Fail, Some(stale), Ok(())),
        Err(error) => (Kind::Info, Some(error.to_string()), Err(error)),
    };
    client.complete(kind, Event { error, ..event });
    result
}

/// Performs the read and the write of [`add`]. The outer error means that the exchange with the
/// resource failed. The inner error means that the resource rejected the fencing token.
async fn read_and_write(
    client: &mut Client,
    resource: &mut BufReader<TcpStream>,
    key: &str,
    fence: u64,
    element: Value,
) -> anyhow::Result<Reply> {
    let mut request = Request {
        key: key.to_owned(),
        fence,
        elements: None,
    };
    let mut elements = match resource::call(resource, &request).await? {
        Ok(elements) => elements,
        Err(stale) => return Ok(Err(stale)),
    };
    // If this process is paused here for longer than the TTL, the write arrives after the lease has
    // expired. Sleep for a long time to make that likely.
    for _ in 0..3 {
        client.think().await;
    }
    elements.push(element);
    request.elements = Some(elements);
    resource::call(resource, &request).await
}

const NONE_IS_LOST: &str = "a set that checks fencing tokens loses no acknowledged element and \
    contains no rejected element";
const SOME_ARE_LOST: &str = "a set that does not check fencing tokens loses acknowledged elements \
                             when holders are paused past their TTL; if no element is lost, the \
                             run was too weak to test fencing";

pub(super) const FENCED: Rule = Rule {
    name: "no-lost-updates",
    promises: &[NONE_IS_LOST],
    check: check_fenced,
};

pub(super) const UNFENCED: Rule = Rule {
    name: "lost-updates-without-fencing",
    promises: &[SOME_ARE_LOST],
    check: check_unfenced,
};

/// Returns each `add` call, and whether its element is in the set at the end of the run. Returns
/// `None` if there are no `add` calls, or if the final sets were not read.
fn adds_with_presence(history: &History) -> Option<Vec<(&Call, bool)>> {
    let calls = history.calls().iter();
    let sets: HashMap<&str, &Vec<Value>> = calls
        .clone()
        .filter(|call| call.f == "final")
        .filter_map(|call| Some((call.key(), call.value.as_ref()?.as_array()?)))
        .collect();
    let contains_element = |call: &Call| {
        sets.get(call.key())
            .zip(call.sent.as_ref())
            .is_some_and(|(set, element)| set.contains(element))
    };
    let adds: Vec<_> = calls
        .filter(|call| call.f == "add")
        .map(|call| (call, contains_element(call)))
        .collect();
    Some(adds).filter(|adds| !adds.is_empty() && !sets.is_empty())
}

fn check_fenced(history: &History, findings: &mut Findings) {
    let Some(adds) = adds_with_presence(history) else {
        findings.inconclusive = Some("nothing was added".to_owned());
        return;
    };
    for (call, is_present) in adds {
        findings.checked += 1;
        let message = match (call.status, is_present) {
            (CallStatus::Ok, false) => "an acknowledged element is lost",
            (CallStatus::Fail, true) => "the set contains an element whose write was rejected",
            _ => continue,
        };
        findings.report_calls(NONE_IS_LOST, format!("{}: {message}", call.key()), [call]);
    }
}

fn check_unfenced(history: &History, findings: &mut Findings) {
    let adds = adds_with_presence(history).unwrap_or_default();
    findings.checked = adds.len() as u64;
    if !adds
        .iter()
        .any(|(call, is_present)| call.is_ok() && !is_present)
    {
        let message = "no element was lost: no holder was paused at the right moment";
        findings.inconclusive = Some(message.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use lockring_client::LostCause;
    use lockring_client::wire::{ErrorCode, Problem};

    use super::*;
    use crate::checker::tests::builder::{HistoryBuilder, call};

    #[test]
    fn errors_with_an_unknown_outcome_are_not_failures() {
        let unready = |certainty| Error::refused(Problem::new(ErrorCode::Unready, ""), certainty);
        assert_eq!(kind_of(&unready(Certainty::NoEffect)), Kind::Fail);
        assert_eq!(kind_of(&unready(Certainty::Unknown)), Kind::Info);
        assert_eq!(kind_of(&Error::Lost(LostCause::Unreachable)), Kind::Info);
    }

    #[test]
    fn lost_and_unexpected_set_elements_are_found() {
        let add = |element: &str| call("add", "k", "").fence(1).sent(json!(element));
        let after = |elements: Value| {
            let mut builder = HistoryBuilder::default();
            builder.ok(0, 10, add("one")).ok(20, 30, add("two"));
            builder.fail(40, 50, add("three").error("stale"));
            builder.ok(90, 95, call("final", "k", "").returned(elements));
            builder
        };
        let whole = after(json!(["one", "two"]));
        whole.satisfies(&FENCED);
        assert!(whole.check(&UNFENCED).inconclusive.is_some());
        let lost = after(json!(["two"]));
        lost.violates(&FENCED, "an acknowledged element is lost");
        assert!(lost.check(&UNFENCED).inconclusive.is_none());
        after(json!(["one", "two", "three"])).violates(&FENCED, "whose write was rejected");
    }
}
