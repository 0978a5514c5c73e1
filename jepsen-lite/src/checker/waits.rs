//! Checks queued requests: a retried request keeps its position in the queue, and a request that
//! has left the queue is never granted.
//!
//! The service log ([`Log`]) is the cluster's own record of events, and a [`Row`] is one of them.

use std::collections::{HashMap, HashSet};

use super::rule::Findings;
use crate::history::{Call, CallStatus, Log, Row};

pub(super) const KEEPS_POSITION: &str = "a retried request keeps its queue position";
pub(super) const NOT_GRANTED_AFTER_LEAVING: &str =
    "a request that has left the queue is never granted";

/// A request's position in a queue, as reported to the client. Only the simulation records these
/// responses.
struct QueuedRequest<'a> {
    call: &'a Call,
    ticket: u64,
    /// The cluster time at which the wait times out.
    until_ms: u64,
    revision: u64,
}

impl<'a> QueuedRequest<'a> {
    fn from_call(call: &'a Call) -> Option<Self> {
        let returned = call.value.as_ref().filter(|_| is_queued(call))?;
        Some(Self {
            call,
            ticket: returned["ticket"].as_u64()?,
            until_ms: returned["until_ms"].as_u64()?,
            revision: call.revision?,
        })
    }

    fn matches(&self, session: &str, lock: &str) -> bool {
        (self.call.session(), self.call.key()) == (session, lock)
    }
}

/// Whether the response reports that the request is waiting in a queue.
fn is_queued(call: &Call) -> bool {
    call.error.as_deref() == Some("queued")
}

pub(super) fn check(calls: &[Call], log: &Log<'_>, findings: &mut Findings) {
    let waits: Vec<QueuedRequest<'_>> = calls.iter().filter_map(QueuedRequest::from_call).collect();
    findings.checked += waits.len() as u64;
    if !waits.is_empty() {
        check_positions(&waits, log, findings);
        check_no_grant_after_timeout(calls, &waits, log, findings);
    }
}

/// Checks that a retried request keeps its ticket, unless the original request has left the queue.
fn check_positions<'a>(waits: &[QueuedRequest<'a>], log: &Log<'_>, findings: &mut Findings) {
    let mut by_idempotency_key: HashMap<&str, &QueuedRequest<'a>> = HashMap::new();
    for wait in waits {
        let Some(request) = wait.call.idempotency_key() else {
            continue;
        };
        let before = *by_idempotency_key.entry(request).or_insert(wait);
        if before.ticket == wait.ticket {
            continue;
        }
        by_idempotency_key.insert(request, wait);

        // If the original request has left the queue, the retry correctly gets a new ticket.
        let has_left_queue = log.rows.iter().any(|row| match row.kind {
            "wait_ended" => row.number("ticket") == Some(before.ticket),
            "session_ended" => row.session == before.call.session(),
            "granted" => {
                before.matches(row.session, row.lock)
                    && (before.revision..=wait.revision).contains(&row.revision)
            }
            _ => false,
        });
        if !has_left_queue {
            let message = format!(
                "request {request} had ticket {}, and ticket {} when it was retried",
                before.ticket, wait.ticket
            );
            findings.report_calls(KEEPS_POSITION, message, [before.call, wait.call]);
        }
    }
}

/// Checks that no request is granted after its wait has timed out.
fn check_no_grant_after_timeout(
    calls: &[Call],
    waits: &[QueuedRequest<'_>],
    log: &Log<'_>,
    findings: &mut Findings,
) {
    // Skip sessions that sent a request with an unknown outcome for the same lock, because that
    // request may have extended the wait.
    let unresolved: HashSet<(&str, &str)> = calls
        .iter()
        .filter(|call| call.f == "acquire" && call.status == CallStatus::Info && !is_queued(call))
        .map(|call| (call.session(), call.key()))
        .collect();

    let mut waits_of: HashMap<(&str, &str), Vec<&QueuedRequest<'_>>> = HashMap::new();
    for wait in waits {
        waits_of
            .entry((wait.call.session(), wait.call.key()))
            .or_default()
            .push(wait);
    }

    for row in log.rows.iter().filter(|row| row.kind == "granted") {
        let latest = waits_of
            .get(&(row.session, row.lock))
            .into_iter()
            .flatten()
            .filter(|wait| wait.revision < row.revision)
            .max_by_key(|wait| (wait.revision, wait.until_ms));
        let late = latest.filter(|wait| wait.until_ms <= row.at_ms());
        let Some(wait) = late.filter(|_| !unresolved.contains(&(row.session, row.lock))) else {
            continue;
        };
        if !log
            .rows
            .iter()
            .any(|other| explains_late_grant(other, wait, row))
        {
            let message = format!(
                "{}: fence {} was granted to a request that had left the queue",
                row.lock, row.fence
            );
            let events = wait.call.events.iter().chain([row.event]);
            findings.report_events(NOT_GRANTED_AFTER_LEAVING, message, events);
        }
    }
}

/// Whether the event `row` explains why `grant` occurred after `wait` timed out.
///
/// Either `row` ended the wait earlier, in which case the grant belongs to a different request, or
/// `row` shows that the session already held the lock.
fn explains_late_grant(row: &Row<'_>, wait: &QueuedRequest<'_>, grant: &Row<'_>) -> bool {
    if !(wait.revision + 1..=grant.revision).contains(&row.revision) {
        return false;
    }
    let same_lock_and_session = row.lock == grant.lock && row.session == grant.session;
    match row.kind {
        "wait_ended" => same_lock_and_session || row.number("ticket") == Some(wait.ticket),
        "granted" => same_lock_and_session && row.revision < grant.revision,
        _ => same_lock_and_session && row.is_end(),
    }
}
