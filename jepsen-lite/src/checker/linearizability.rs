//! Checks each response against the service log.
//!
//! The revisions in the responses determine the order of the calls. Unlike a general
//! linearizability checker, this rule therefore does not have to search for an order that explains
//! all responses.
//!
//! The service log ([`Log`]) is the cluster's own record of events, and a [`Row`] is one of them.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use serde_json::Value;

use super::rule::{Findings, Rule};
use super::waits;
use crate::clock::MS;
use crate::history::{Call, CallStatus, History, Log, Row};

const REAL_TIME: &str = "grants, releases, reads and checks are linearizable in the order of their \
    revisions: each reflects every write that was acknowledged before it started";
const MATCHES_LOG: &str = "a successful response matches the service's own log at its revision";
const AT_MOST_ONCE: &str = "a retried request takes effect at most once and has one result";
const FINAL: &str = "an ended lease or session never becomes valid again, and a rejection is final";
const DURABLE: &str = "an acknowledged write is durable";

pub(super) const RULE: Rule = Rule {
    name: "linearizability",
    promises: &[
        REAL_TIME,
        MATCHES_LOG,
        AT_MOST_ONCE,
        FINAL,
        DURABLE,
        waits::KEEPS_POSITION,
        waits::NOT_GRANTED_AFTER_LEAVING,
    ],
    check,
};

fn check(history: &History, findings: &mut Findings) {
    let calls = history.calls();
    let log = history.log();
    check_order(calls, &log, findings);
    check_reads(calls, &log, findings);

    let mut requests: HashMap<&str, u32> = HashMap::new();
    for call in calls.iter().filter(|call| call.f.starts_with("acquire")) {
        *requests.entry(call.session()).or_default() += 1;
    }
    for call in calls {
        match call.f.as_str() {
            "acquire" | "acquire-all" if call.is_ok() => {
                let is_only_request = requests.get(call.session()) == Some(&1);
                check_grant(call, is_only_request, &log, findings);
            }
            "release" | "check" => check_release_or_check(call, &log, findings),
            _ => {}
        }
    }

    check_rejections(calls, &log, findings);
    check_ended_sessions(calls, findings);
    check_retries(calls, findings);
    check_fsync_before_ack(history, findings);
    waits::check(calls, &log, findings);
}

/// The locks that a call requested.
pub(crate) fn requested_locks(call: &Call) -> impl Iterator<Item = &str> {
    let names = call
        .sent
        .as_ref()
        .and_then(|sent| sent["locks"].as_array())
        .into_iter()
        .flatten()
        .filter_map(|row| row["lock"].as_str());
    names.chain(call.key.as_deref().filter(|key| !key.is_empty()))
}

/// A lease in the response to a call.
struct Grant<'a> {
    lock: &'a str,
    fence: u64,
    index: Option<u64>,
}

/// The leases that a call was granted.
fn grants_of(call: &Call) -> Vec<Grant<'_>> {
    if call.f == "acquire-all" {
        return rows(call, "leases")
            .filter_map(|row| {
                Some(Grant {
                    lock: row["lock"].as_str()?,
                    fence: row["fence"].as_u64()?,
                    index: row["index"].as_u64(),
                })
            })
            .collect();
    }
    call.fence
        .map(|fence| Grant {
            lock: call.key(),
            fence,
            index: call.index,
        })
        .into_iter()
        .collect()
}

/// Whether the call's revision must be linearizable. Watches and stale reads may return older
/// revisions.
fn is_linearizable(call: &&Call) -> bool {
    let stale = call
        .sent
        .as_ref()
        .is_some_and(|sent| sent["consistency"] == "stale");
    call.f != "watch" && !stale
}

/// Whether the call is known to have created a new revision, which no earlier response can contain.
///
/// An `acquire` does not always create a revision, because a waiter is granted the lock in the
/// revision of the preceding release.
fn creates_revision(call: &Call) -> bool {
    let is_write = ["open", "release", "close"].contains(&call.f.as_str());
    is_write && call.revision.is_some() && call.is_ok() && !call.is_replayed()
}

/// Checks real-time order: no response may have an older revision than a response that arrived
/// before the call was sent. Also checks that no revision is beyond the end of the log.
fn check_order(calls: &[Call], log: &Log<'_>, findings: &mut Findings) {
    // Calls through the Redis protocol or the client crate record no revision. For the first call
    // that returned each fencing token, use the revision of the grant in the log.
    let mut seen_fences = HashSet::new();
    let mut revision_of = |call: &Call| {
        let logged_grant = call
            .fence
            .filter(|_| call.f == "acquire" && call.is_ok())
            .filter(|fence| seen_fences.insert(*fence))
            .and_then(|fence| log.granted(fence));
        call.revision.or(logged_grant.map(|row| row.revision))
    };

    // Sorted by start time, like `calls`.
    let returned: Vec<(u64, &Call)> = calls
        .iter()
        .filter(is_linearizable)
        .filter_map(|call| Some((revision_of(call)?, call)))
        .collect();
    let mut by_completion = returned.clone();
    by_completion.sort_by_key(|(_, call)| call.completed_at);
    let mut by_completion = by_completion.into_iter().peekable();
    let mut latest: Option<(u64, &Call)> = None;

    // Only the simulation records the last revision.
    let end = log.rows.iter().find(|row| row.kind == "end");
    for (revision, call) in returned {
        // Update `latest` to the highest revision among the responses that arrived before this call
        // was sent.
        while let Some(before) =
            by_completion.next_if(|(_, before)| before.completed_at <= call.start)
        {
            if latest.is_none_or(|latest| before.0 > latest.0) {
                latest = Some(before);
            }
        }

        findings.checked += 1;
        if let Some(end) = end.filter(|end| revision > end.revision) {
            let message = format!("revision {revision} was acknowledged but is lost");
            findings.report_events(DURABLE, message, call.events.iter().chain([end.event]));
        }

        let Some((seen, before)) = latest else {
            continue;
        };
        if revision < seen || (revision == seen && creates_revision(call)) {
            let node = call.events[0].node.unwrap_or(0);
            let f = &call.f;
            let message = format!(
                "node {node} responded to {f} with revision {revision} after {seen} had been \
                 acknowledged"
            );
            findings.report_calls(REAL_TIME, message, [before, call]);
        }
    }
}

/// Checks that each read of a lock shows the holders that the log implies at the read's revision.
fn check_reads(calls: &[Call], log: &Log<'_>, findings: &mut Findings) {
    let mut reads: HashMap<&str, Vec<&Call>> = HashMap::new();
    for call in calls.iter().filter(is_linearizable) {
        let is_read = call.f == "holders" && call.is_ok() && call.revision.is_some();
        if is_read && log.is_complete(call.key()) {
            reads.entry(call.key()).or_default().push(call);
        }
    }

    for read in calls
        .iter()
        .filter(|call| call.f == "holders" && call.is_ok())
    {
        if rows(read, "holders").next().is_none() && rows(read, "queue").next().is_some() {
            let message = format!(
                "{}: a session is queued, although no session holds the lock",
                read.key()
            );
            findings.report_calls(MATCHES_LOG, message, [read]);
        }
    }

    let by_lock = log.by_lock();
    for (lock, mut reads) in reads {
        reads.sort_by_key(|read| read.revision);
        let mut events = by_lock[lock].iter().peekable();
        // Maps the fencing token of each current lease to its session.
        let mut held = BTreeMap::new();
        let mut last: Option<&Row<'_>> = None;
        for read in reads {
            while let Some(row) = events.next_if(|row| Some(row.revision) <= read.revision) {
                if row.kind == "granted" {
                    held.insert(row.fence, row.session);
                } else if row.is_end() {
                    held.remove(&row.fence);
                }
                last = Some(row);
            }

            findings.checked += 1;
            let shown: BTreeMap<_, _> = rows(read, "holders")
                .filter_map(|row| Some((row["fence"].as_u64()?, row["session"].as_str())))
                .map(|(fence, session)| (fence, session.unwrap_or_default()))
                .collect();
            if shown != held {
                let revision = read.revision.unwrap_or(0);
                let message = format!(
                    "{lock}: a read shows the leases {shown:?} at revision {revision}, where \
                     {held:?} were held"
                );
                let last = last.map(|row| row.event).into_iter();
                findings.report_events(MATCHES_LOG, message, last.chain(&read.events));
            }

            for holder in rows(read, "holders") {
                let grant = holder["fence"]
                    .as_u64()
                    .and_then(|fence| log.granted(fence));
                if let Some(grant) = grant {
                    check_index(read, holder["index"].as_u64(), grant, findings);
                }
            }
        }
    }
}

/// Checks that a response shows the same permit index for a lease as the lease's grant event.
fn check_index(call: &Call, shown: Option<u64>, grant: &Row<'_>, findings: &mut Findings) {
    let granted = grant.number("index");
    if shown != granted {
        let message = format!(
            "{}: a response shows fence {} with index {shown:?} instead of {granted:?}",
            grant.lock, grant.fence
        );
        findings.report_events(
            MATCHES_LOG,
            message,
            call.events.iter().chain([grant.event]),
        );
    }
}

/// Returns the elements of the array `field` in a call's result.
pub(crate) fn rows<'a>(call: &'a Call, field: &'a str) -> impl Iterator<Item = &'a Value> {
    call.value
        .as_ref()
        .and_then(|value| value[field].as_array())
        .into_iter()
        .flatten()
}

/// Checks that the log contains the leases that a call was granted, and that a request for multiple
/// locks was granted atomically, in a single revision.
///
/// Atomicity is checked only if `is_only_request` is set, which means that the session made no
/// other acquire call.
fn check_grant(call: &Call, is_only_request: bool, log: &Log<'_>, findings: &mut Findings) {
    let granted = grants_of(call);
    let is_missing = |lock: &&str| granted.iter().all(|grant| grant.lock != *lock);
    if let Some(lock) = requested_locks(call).find(is_missing) {
        findings.report_calls(
            MATCHES_LOG,
            format!("{lock} is missing in the response"),
            [call],
        );
    }

    let mut revisions = BTreeSet::new();
    for Grant { lock, fence, index } in granted.iter().filter(|grant| log.is_complete(grant.lock)) {
        findings.checked += 1;
        let row = log
            .granted(*fence)
            .filter(|row| (row.lock, row.session) == (*lock, call.session()));
        let Some(row) = row else {
            let message = format!("{lock}: its log does not contain fence {fence}");
            findings.report_calls(MATCHES_LOG, message, [call]);
            continue;
        };

        check_index(call, *index, row, findings);

        if call
            .revision
            .is_some_and(|returned| returned < row.revision)
        {
            let message = format!("{lock}: fence {fence} was acknowledged before its revision");
            findings.report_events(MATCHES_LOG, message, call.events.iter().chain([row.event]));
        }

        let has_ended = |end: &&Row<'_>| call.is_replayed() && Some(end.revision) <= call.revision;
        if let Some(end) = log.ended(*fence).filter(has_ended) {
            let message = format!("{lock}: a retry returned fence {fence} after the lease ended");
            findings.report_events(FINAL, message, call.events.iter().chain([end.event]));
        }

        revisions.insert(row.revision);
    }

    if revisions.len() > 1 && is_only_request {
        let message = format!("several locks were granted at the revisions {revisions:?}");
        findings.report_calls(MATCHES_LOG, message, [call]);
    }
}

/// Checks that the result of a `release` or `check` call is consistent with the log.
fn check_release_or_check(call: &Call, log: &Log<'_>, findings: &mut Findings) {
    let lock = call.key();
    let session = call.session();
    let fence = call.fence.unwrap_or(0);
    if !log.is_complete(lock) || call.status == CallStatus::Info {
        return;
    }

    let grant = log.granted(fence).filter(|grant| grant.lock == lock);
    let end = log.ended(fence);
    let is_held = |revision: u64| {
        let has_started = grant.is_some_and(|grant| grant.revision <= revision);
        has_started && end.is_none_or(|end| end.revision > revision)
    };
    let is_own = grant.is_some_and(|grant| grant.session == session);

    let is_consistent = match call.revision {
        _ if call.f == "release" && call.is_ok() => {
            // For a guard of the client crate, a lease that runs out meanwhile is no loss.
            let is_guard = call.sent.as_ref().is_some_and(|sent| sent["guard"] == true);
            let is_expected = |kind| kind == "released" || (is_guard && kind == "expired");
            let released = end.filter(|end| is_own && is_expected(end.kind));
            released.is_some_and(|end| match call.revision {
                // A response that is not a replay has the revision of the release itself.
                Some(returned) if call.replayed() == Some(false) => returned == end.revision,
                Some(returned) => returned >= end.revision,
                // A call through the client crate may consist of several requests.
                None => true,
            })
        }
        Some(at) if call.is_ok() => is_held(at),
        // A `check` call does not specify a session, so the lease's holder is irrelevant.
        Some(at) if call.failed_with("fence_stale") && call.f == "check" => !is_held(at),
        Some(at) if call.failed_with("fence_stale") => !(is_own && is_held(at)),
        _ => return,
    };

    findings.checked += 1;
    if !is_consistent {
        let result = call.error.as_deref().unwrap_or("success");
        let message = format!(
            "{lock}: the log contradicts the response to the {} of fence {fence} by session \
             {session:?}: {result}",
            call.f
        );
        let rows = [grant, end].into_iter().flatten().map(|row| row.event);
        findings.report_events(MATCHES_LOG, message, rows.chain(&call.events));
    }
}

/// Checks that no request is granted after it was rejected.
fn check_rejections(calls: &[Call], log: &Log<'_>, findings: &mut Findings) {
    // The latest rejection for each session and lock. The entry becomes `None`, and stays `None`,
    // once any request for that pair may have succeeded.
    //
    // A failure without a revision counts as a possible success, because it is one node's response
    // and not a decision of the cluster. For example, a node that shuts down fails its pending
    // requests and undoes them, but the cluster may already have granted one of them.
    let mut rejections: HashMap<(&str, &str), Option<&Call>> = HashMap::new();
    for call in calls.iter().filter(|call| call.f.starts_with("acquire")) {
        for lock in requested_locks(call) {
            let last = rejections
                .entry((call.session(), lock))
                .or_insert(Some(call));
            let is_decided = call.status == CallStatus::Fail && call.revision.is_some();
            let before = last.take().filter(|_| is_decided);
            *last = before.map(|before| {
                if call.revision > before.revision {
                    call
                } else {
                    before
                }
            });
        }
    }

    for row in log.rows.iter().filter(|row| row.kind == "granted") {
        let Some(Some(call)) = rejections.get(&(row.session, row.lock)) else {
            continue;
        };

        findings.checked += 1;
        if call
            .revision
            .is_some_and(|rejected_at| row.revision > rejected_at)
        {
            let message = format!(
                "{}: fence {} was granted after a rejection",
                row.lock, row.fence
            );
            findings.report_events(FINAL, message, call.events.iter().chain([row.event]));
        }
    }
}

/// Checks that once a response has shown that a session has ended, no later call uses the session
/// successfully or lists it as a holder or waiter.
fn check_ended_sessions(calls: &[Call], findings: &mut Findings) {
    let mut gone: HashMap<&str, &Call> = HashMap::new();
    for call in calls {
        if call.failed_with("session_gone") || (call.f == "close" && call.is_ok()) {
            let first = gone.entry(call.session()).or_insert(call);
            if call.stop < first.stop {
                *first = call;
            }
        }
    }

    findings.checked += gone.len() as u64;
    for call in calls.iter().filter(|call| call.is_ok()) {
        let listed = ["holders", "queue"]
            .into_iter()
            .flat_map(|list| rows(call, list))
            .filter_map(|row| row["session"].as_str());
        let needs_session =
            call.f.starts_with("acquire") || ["renew", "release", "save"].contains(&&*call.f);
        let used = (needs_session && !call.is_replayed()).then(|| call.session());
        for session in listed.chain(used) {
            if let Some(end) = gone.get(session).filter(|end| call.start >= end.stop) {
                let message = format!("{} succeeded for session {session}, which is gone", call.f);
                findings.report_calls(FINAL, message, [*end, call]);
            }
        }
    }
}

/// Checks that all requests with the same idempotency key take effect once and have the same
/// result.
///
/// The rule still applies after the session or lease has ended, except that a retried `open` or
/// `acquire` is then rejected.
fn check_retries(calls: &[Call], findings: &mut Findings) {
    // For each idempotency key, the first call with a final result, which later calls must match.
    let mut settled: HashMap<&str, &Call> = HashMap::new();
    for call in calls {
        let Some(key) = call.idempotency_key() else {
            continue;
        };
        let Some(first) = settled.get(key).copied() else {
            if is_settled(call) {
                settled.insert(key, call);
            }
            continue;
        };
        if !is_settled(call) && !found_lock_unavailable(call) {
            continue;
        }

        findings.checked += 1;
        let was_executed = |call: &Call| call.replayed() == Some(false);
        if outcome(first) != outcome(call) {
            let message = format!("request {key} had two different outcomes");
            findings.report_calls(AT_MOST_ONCE, message, [first, call]);
        } else if was_executed(first) && was_executed(call) {
            findings.report_calls(
                AT_MOST_ONCE,
                format!("request {key} was executed twice"),
                [first, call],
            );
        }
    }
}

/// The parts of a call's result that a retry must reproduce. Excludes the `replayed` flag.
#[derive(PartialEq)]
struct RequestOutcome<'a> {
    session: &'a str,
    fence: Option<u64>,
    error: Option<&'a str>,
    leases: Option<&'a Value>,
}

fn outcome(call: &Call) -> RequestOutcome<'_> {
    RequestOutcome {
        session: call.session(),
        fence: call.fence.filter(|_| call.is_ok()),
        error: call.error.as_deref(),
        leases: call.value.as_ref().and_then(|value| value.get("leases")),
    }
}

/// Whether the call failed because the lock was unavailable.
///
/// This result is not final, so a retry may succeed. However, if an earlier attempt already had a
/// final result, this failure contradicts that result.
fn found_lock_unavailable(call: &Call) -> bool {
    let codes = ["held", "wait_timeout"];
    codes.iter().any(|code| call.failed_with(code))
}

/// Whether the call's result is final, so that every retry must return the same result.
fn is_settled(call: &Call) -> bool {
    let calls = ["open", "acquire", "acquire-all", "release"];
    let is_deduplicated = call.is_ok() && calls.contains(&call.f.as_str());
    is_deduplicated || call.failed_with("fence_stale") || call.failed_with("superseded")
}

/// Checks that no write is acknowledged before a majority has fsynced it. While fsync is slow on
/// all nodes, no write may be acknowledged faster than one fsync.
fn check_fsync_before_ack(history: &History, findings: &mut Findings) {
    /// Allowance for the fsync delay to take effect on all nodes.
    const RAMP_UP: u64 = 100 * MS;
    for fault in history.observed("slow-sync") {
        let number = |name: &str| fault.value.as_ref().and_then(|value| value[name].as_u64());
        let (Some(delay), Some(until)) = (number("delay_ns"), number("until")) else {
            continue;
        };

        let writes = ["open", "acquire", "release", "renew", "close"];
        for call in history.calls() {
            let is_within = call.start >= fault.t + RAMP_UP && call.stop <= until;
            // Skip calls through the client crate, which may consist of multiple requests. Those
            // calls are recorded without a revision.
            let is_single_request = call.is_ok() && call.revision.is_some();
            if !is_within || !is_single_request || !writes.contains(&call.f.as_str()) {
                continue;
            }

            findings.checked += 1;
            let latency = call.stop - call.start;
            // The delay is not exact, so allow a deviation of 10 %.
            if latency < delay - delay / 10 {
                let f = &call.f;
                let latency = latency / MS;
                let delay = delay / MS;
                let message = format!(
                    "{f} was acknowledged after {latency} ms while each fsync took {delay} ms"
                );
                findings.report_calls(DURABLE, message, [call]);
            }
        }
    }
}
