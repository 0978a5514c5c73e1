//! Checks that event streams are complete.
//!
//! A watcher may reconnect to any node and resume after the last event that it received. Between
//! its first and last events, the watcher must receive every event exactly once and in order, or a
//! `gap` event that covers the missing events.

use std::collections::{BTreeMap, HashSet};

use serde_json::Value;

use super::linearizability::rows;
use super::rule::Findings;
use crate::history::{Call, Log};

pub(super) const COMPLETE: &str = "an event stream delivers every event once and in order, or \
                                   reports a gap";

/// The position of an event: its revision, and its index among the events of that revision.
///
/// The ID of a revision's last event has no index. That event gets the index `u64::MAX`, so that it
/// sorts last.
type Position = (u64, u64);

/// All events that one watcher received, across all its streams.
#[derive(Default)]
struct WatcherEvents<'a> {
    events: BTreeMap<Position, (&'a Value, &'a Call)>,
    /// Revision ranges that gap events reported as possibly incomplete.
    gaps: Vec<(u64, u64)>,
    /// The revision after which the first stream started.
    start_revision: Option<u64>,
    /// The prefix of the lock names that the watcher subscribed to.
    prefix: Option<&'a str>,
}

pub(super) fn check(calls: &[Call], log: &Log<'_>, findings: &mut Findings) {
    let mut watchers: BTreeMap<&str, WatcherEvents<'_>> = BTreeMap::new();
    for call in calls
        .iter()
        .filter(|call| call.f == "watch" && call.is_ok())
    {
        watchers
            .entry(call.session())
            .or_default()
            .add(call, findings);
    }
    for watcher in watchers.values() {
        check_against_log(watcher, log, findings);
    }
}

/// Parses an event's ID, which has the form `REVISION.INDEX` or `REVISION`.
fn parse_position(row: &Value) -> Option<Position> {
    let id = row["id"].as_str()?;
    match id.split_once('.') {
        None => Some((id.parse().ok()?, u64::MAX)),
        Some((revision, index)) => Some((revision.parse().ok()?, index.parse().ok()?)),
    }
}

impl<'a> WatcherEvents<'a> {
    /// Adds the events of one stream, and reports any event that is a duplicate or out of order.
    fn add(&mut self, call: &'a Call, findings: &mut Findings) {
        self.start_revision = self.start_revision.or(call.revision);
        self.prefix = call.sent.as_ref().and_then(|sent| sent["prefix"].as_str());
        for row in rows(call, "events") {
            if row["event"] == "gap" {
                let bound = |field: &str| row[field].as_u64().unwrap_or(0);
                self.gaps.push((bound("from"), bound("to")));
                continue;
            }
            findings.checked += 1;
            let Some(position) = parse_position(row) else {
                findings.report_calls(COMPLETE, format!("an event has no valid ID: {row}"), [call]);
                continue;
            };
            if let Some((last, (_, before))) = self.events.last_key_value()
                && position <= *last
            {
                let message = format!("{}: event {position:?} came after {last:?}", call.session());
                findings.report_calls(COMPLETE, message, [*before, call]);
            }
            self.events.insert(position, (row, call));
        }
    }

    /// Whether the watcher must have received the events of this revision, because the revision
    /// lies within the watched range and no `gap` event covers it.
    fn covers(&self, revision: u64) -> bool {
        let last = self.events.last_key_value();
        let is_reached = last.is_some_and(|(last, _)| (revision, 0) < *last);
        let is_in_gap = self
            .gaps
            .iter()
            .any(|(from, to)| (*from..=*to).contains(&revision));
        is_reached && self.start_revision.is_some_and(|from| revision > from) && !is_in_gap
    }
}

/// Checks that the watcher received every matching event in the service log, and no other events.
fn check_against_log(watcher: &WatcherEvents<'_>, log: &Log<'_>, findings: &mut Findings) {
    #[derive(PartialEq, Eq, Hash)]
    struct EventIdentity<'a> {
        revision: u64,
        kind: &'a str,
        lock: Option<&'a str>,
        session: Option<&'a str>,
        fence: Option<u64>,
    }

    fn identity_of(revision: u64, value: &Value) -> EventIdentity<'_> {
        EventIdentity {
            revision,
            kind: value["event"].as_str().unwrap_or_default(),
            lock: value["lock"].as_str(),
            session: value["session"].as_str(),
            fence: value["fence"].as_u64(),
        }
    }

    let Some(prefix) = watcher.prefix else { return };
    let received: HashSet<EventIdentity<'_>> = watcher
        .events
        .iter()
        .map(|(position, (row, _))| identity_of(position.0, row))
        .collect();

    // Ring events have their own streams, and `end` is added by the simulation.
    let is_sent = |kind| !["ring", "end"].contains(&kind);
    let recorded = log
        .rows
        .iter()
        .filter(|row| row.lock.starts_with(prefix) && is_sent(row.kind));
    let mut logged = HashSet::new();
    for row in recorded {
        let identity = identity_of(row.revision, row.value);
        if watcher.covers(row.revision) {
            findings.checked += 1;
            if !received.contains(&identity) {
                let message = format!(
                    "a watcher did not receive the event {:?} of revision {}",
                    row.kind, row.revision
                );
                findings.report_events(COMPLETE, message, [row.event]);
            }
        }
        logged.insert(identity);
    }

    for (position, (row, call)) in &watcher.events {
        let lock = row["lock"].as_str().unwrap_or_default();
        if log.is_complete(lock) && !logged.contains(&identity_of(position.0, row)) {
            let message = format!("a watcher received {row}, which is not in the log");
            findings.report_calls(COMPLETE, message, [*call]);
        }
    }
}
