//! Checks that clients learn about the cluster's decisions promptly.
//!
//! A paused or partitioned node could fail to tell its clients that they were granted a lock, or
//! that the lock has changed. The rule is therefore that once any client has seen a revision, every
//! call that is waiting for a lock and every event stream must reflect that revision within 5 s.
//! Alternatively, the call or stream may end, so that its client can fail over to another node.
//!
//! The deadline does not apply during a fault of the client or of the client's links.
//!
//! A paused node exempts a waiting call from the deadline, but not an event stream. Streams carry a
//! heartbeat every second, and clients abandon a stream that goes silent. However, the delivery of
//! an older event also shows the client that the stream is alive. The 5 s therefore start no
//! earlier than the last event that was delivered before the pause.
//!
//! The service log ([`Log`]) is the cluster's own record of events, and a [`Row`] is one of them.

use std::collections::HashMap;

use serde_json::Value;

use super::rule::{Findings, Rule};
use super::{ObservedRevisions, event_streams};
use crate::clock::MS;
use crate::history::{Call, Event, History, Log, Row};

const TIMELY: &str = "once any client has seen a revision, every waiting call and every \
    event stream reflects that revision or ends within 5 s";

pub(super) const RULE: Rule = Rule {
    name: "event-delivery",
    promises: &[event_streams::COMPLETE, TIMELY],
    check,
};

/// How long a client may take to learn about a revision, in nanoseconds.
const DELIVERY_TIMEOUT: u64 = 5_000 * MS;
/// The faults that affect clients or their links.
const CLIENT_FAULTS: [&str; 3] = ["holder", "link", "comeback"];
/// The faults that pause nodes.
const PAUSE_FAULTS: [&str; 2] = ["pause", "stutter"];

/// A period in which a fault suspends the delivery deadline.
struct Exemption {
    from: u64,
    until: u64,
    /// The affected node, or `None` if the fault is not limited to one node.
    node: Option<u64>,
}

fn check(history: &History, findings: &mut Findings) {
    let calls = history.calls();
    let log = history.log();
    let revisions = ObservedRevisions::new(calls);
    let history_end = history.end();
    let client_faults = exemptions(history, &CLIENT_FAULTS);
    let pauses = exemptions(history, &PAUSE_FAULTS);

    for call in calls.iter().filter(|call| call.f == "watch") {
        check_stream(
            call,
            &log,
            &revisions,
            &client_faults,
            &pauses,
            history_end,
            findings,
        );
    }

    let faults = exemptions(history, &[&CLIENT_FAULTS[..], &PAUSE_FAULTS].concat());
    check_waits(calls, &log, &revisions, &faults, history_end, findings);
    event_streams::check(calls, &log, findings);
}

/// Returns the periods of all faults of the given kinds.
fn exemptions(history: &History, kinds: &[&str]) -> Vec<Exemption> {
    let exemption = |event: &Event| {
        let value = event.value.as_ref()?;
        kinds
            .contains(&value["kind"].as_str()?)
            .then_some(Exemption {
                from: event.t,
                until: value["until"].as_u64()?,
                node: event.node,
            })
    };
    history.observed("fault").filter_map(exemption).collect()
}

/// Whether any of `faults` affected the node that received `call`, at some time between `from` and
/// `to`.
fn is_exempt(call: &Call, from: u64, to: u64, faults: &[Exemption]) -> bool {
    let node = call.events[0].node;
    faults.iter().any(|fault| {
        let affects_node = fault.node.is_none() || node.is_none() || fault.node == node;
        affects_node && fault.from < to && fault.until > from
    })
}

/// Checks that each waiting `acquire` call returns within the deadline after its lock was granted.
fn check_waits(
    calls: &[Call],
    log: &Log<'_>,
    revisions: &ObservedRevisions<'_>,
    faults: &[Exemption],
    history_end: u64,
    findings: &mut Findings,
) {
    let mut grants: HashMap<(&str, &str), Vec<&Row<'_>>> = HashMap::new();
    for row in log.rows.iter().filter(|row| row.kind == "granted") {
        grants.entry((row.session, row.lock)).or_default().push(row);
    }
    let mut by_session: HashMap<&str, Vec<&Call>> = HashMap::new();
    for call in calls {
        by_session.entry(call.session()).or_default().push(call);
    }

    let waits = calls
        .iter()
        .filter(|call| call.f == "acquire" && call.wait_ms() > 0);
    for call in waits {
        let Some(grants) = grants.get(&(call.session(), call.key())) else {
            continue;
        };

        // A session can be granted the same lock more than once. A grant whose revision the session
        // had already seen before this call started belongs to an earlier call.
        let revision_before_call = by_session[call.session()]
            .iter()
            .filter(|other| other.completed_at <= call.start)
            .filter_map(|other| other.revision)
            .max()
            .unwrap_or(0);
        for grant in grants {
            let belongs_to_call =
                grant.revision > revision_before_call && grant.event.t >= call.start;
            let Some(first) = revisions
                .first_response(grant.revision)
                .filter(|_| belongs_to_call)
            else {
                continue;
            };

            let from = first.completed_at.max(call.start);
            let deadline = from + DELIVERY_TIMEOUT;
            // If the lease ended before the deadline, the call may legitimately still be waiting
            // for the next grant.
            let ended = log
                .ended(grant.fence)
                .and_then(|ended| revisions.first_response(ended.revision));
            if ended.is_some_and(|first| first.completed_at <= deadline)
                || is_exempt(call, from, deadline, faults)
            {
                continue;
            }

            findings.checked += 1;
            if call.completed_at.min(history_end) > deadline {
                let lock = grant.lock;
                let fence = grant.fence;
                let message =
                    format!("{lock}: a waiting call was not notified of its fence {fence}");
                findings.report_events(TIMELY, message, call.events.iter().chain([grant.event]));
            }
        }
    }
}

/// Checks that an event stream delivered each revision within the deadline.
///
/// In the call's result, `at` lists the arrival time of each event. If the stream was interrupted,
/// `open` lists the periods in which it was open.
fn check_stream(
    call: &Call,
    log: &Log<'_>,
    revisions: &ObservedRevisions<'_>,
    faults: &[Exemption],
    pauses: &[Exemption],
    history_end: u64,
    findings: &mut Findings,
) {
    let (Some(sent), Some(value)) = (&call.sent, &call.value) else {
        return;
    };
    let (Some(prefix), Some(start_revision)) = (sent["prefix"].as_str(), call.revision) else {
        return;
    };

    let delivered = delivery_progress(value);
    let revision_delivered_by = |time: u64| {
        let count = delivered.partition_point(|(at, _)| *at <= time);
        count
            .checked_sub(1)
            .map_or(start_revision, |last| delivered[last].1)
    };
    let last_event_before = |time: u64| {
        let count = delivered.partition_point(|(at, _)| *at <= time);
        delivered[..count].last().map(|(at, _)| *at)
    };
    let open: Vec<(u64, u64)> = serde_json::from_value(value["open"].clone())
        .unwrap_or_else(|_| vec![(call.start, call.completed_at.min(history_end))]);

    let belongs_in_stream = |row: &&Row<'_>| {
        row.revision > start_revision
            && row.lock.starts_with(prefix)
            && !["ring", "end", "gap"].contains(&row.kind)
    };
    for row in log.rows.iter().filter(belongs_in_stream) {
        let Some(first) = revisions.first_response(row.revision) else {
            continue;
        };

        for (opened, closed) in &open {
            let from = first.completed_at.max(*opened);
            // The client must receive this revision within `DELIVERY_TIMEOUT`, normally counted
            // from `from`. A pause of the node can postpone the start. The client detects a pause
            // only by the silence of the stream, and every event that arrives restarts the client's
            // timer. So if the last event before a pause arrived after `from`, count from the
            // arrival of that event instead.
            let last_arrivals_before_pauses = pauses
                .iter()
                .filter(|pause| pause.from < from + DELIVERY_TIMEOUT)
                .filter_map(|pause| last_event_before(pause.from));
            let deadline = last_arrivals_before_pauses.fold(from, u64::max) + DELIVERY_TIMEOUT;
            if deadline >= *closed || is_exempt(call, from, deadline, faults) {
                continue;
            }

            findings.checked += 1;
            if revision_delivered_by(deadline) < row.revision {
                let revision = row.revision;
                let message = format!("{}: did not show revision {revision}", call.session());
                findings.report_events(TIMELY, message, call.events.iter().chain([row.event]));
            }
        }
    }
}

/// Returns, for each event of a stream, the arrival time and the highest revision delivered so far.
/// Neither value ever decreases.
fn delivery_progress(value: &Value) -> Vec<(u64, u64)> {
    let rows = value["events"].as_array().into_iter().flatten();
    let times = value["at"].as_array().into_iter().flatten();
    let mut latest = 0;
    // An event ID has the form `REVISION` or `REVISION.INDEX`. A `gap` event without an ID covers
    // the revisions up to `to`.
    let revision = |row: &Value| match row["id"].as_str() {
        Some(id) => id.split('.').next()?.parse().ok(),
        None => row["to"].as_u64(),
    };
    rows.zip(times)
        .filter_map(|(row, at)| {
            latest = revision(row)?.max(latest);
            Some((at.as_u64()?, latest))
        })
        .collect()
}
