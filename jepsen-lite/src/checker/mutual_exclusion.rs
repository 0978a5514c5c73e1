//! Replays the service log and checks that each event is legal, given the events before it.
//!
//! The service log ([`Log`]) is the cluster's own record of events, and a [`Row`] is one of them.

use std::collections::{BTreeMap, HashMap};

use lockring_client::Mode;
use serde_json::from_value;

use super::lifetimes::expired;
use super::rule::{Findings, Rule};
use crate::history::{Call, History, Log, Row};

const EXCLUSION: &str = "the service's own log never shows concurrent incompatible leases";
const INDEX: &str =
    "a lease with one permit gets the lowest index that no other holder has, and keeps it";
const MONOTONIC: &str = "fencing tokens and revisions increase";
const LIVE_SESSION: &str = "no lease is granted to a session that has ended";
const DEADLINE: &str =
    "no lease ends before its deadline, and no release succeeds after a revocation's deadline";
const LOCK_DELAY: &str = "no lock is granted during its lock delay";

pub(super) const RULE: Rule = Rule {
    name: "mutual-exclusion",
    promises: &[
        EXCLUSION,
        INDEX,
        MONOTONIC,
        LIVE_SESSION,
        DEADLINE,
        LOCK_DELAY,
    ],
    check,
};

fn check(history: &History, findings: &mut Findings) {
    let log = history.log();
    let delays = lock_delays(history.calls());
    findings.checked = log.rows.len() as u64;

    for rows in log.by_lock().into_values() {
        let mut lock = Lock::default();
        let mut revision = 0;
        for row in rows {
            if row.revision < revision && row.kind != "gap" {
                let message = format!("revision {revision} is followed by {}", row.revision);
                findings.report_rows(MONOTONIC, message, [row]);
            }
            revision = revision.max(row.revision);
            lock.replay(row, &delays, findings);
        }
    }

    check_fences_increase(&log, findings);
    check_sessions_are_live(&log, findings);
    check_expiries(&log, findings);
}

/// Whether these leases can be held at the same time.
fn are_compatible(leases: &[&Row<'_>]) -> bool {
    let modes: Vec<Mode> = leases.iter().map(|row| mode_of(row)).collect();
    if modes.len() == 1 || modes.iter().all(|mode| *mode == Mode::Shared) {
        return true;
    }
    let mut used = 0;
    let mut totals = Vec::new();
    for mode in modes {
        let Mode::Permits { permits, of } = mode else {
            return false;
        };
        used += permits;
        totals.push(of);
    }
    // Each holder specifies its own total, and the permits in use must fit within every total.
    totals.iter().all(|total| used <= *total)
}

fn mode_of(row: &Row<'_>) -> Mode {
    from_value(row.value["mode"].clone()).unwrap_or_default()
}

/// The lock delay that each session requested.
fn lock_delays(calls: &[Call]) -> HashMap<&str, u64> {
    let opened = calls.iter().filter(|call| call.f == "open" && call.is_ok());
    let delay = |call: &Call| call.sent.as_ref()?["lock_delay_ms"].as_u64();
    opened
        .filter_map(|call| Some((call.session(), delay(call)?)))
        .collect()
}

/// The state of one lock while its events are replayed.
#[derive(Default)]
struct Lock<'a> {
    /// The grant events of the current leases.
    held: Vec<Row<'a>>,
    /// Whether events are missing, in which case the lock may have holders that are not in `held`.
    has_gap: bool,
    /// The deadlines of revoked leases, by fencing token. The cluster ends a revoked lease that has
    /// not been released by its deadline.
    revocation_deadlines: HashMap<u64, u64>,
    /// The revision of a `changed` event, which ends a lease in order to replace it. Cleared by the
    /// next grant.
    replaced_at_revision: Option<u64>,
    /// The cluster time at which the lock delay ends, and the event of the lost lease that caused
    /// the delay.
    delay: Option<(u64, Row<'a>)>,
}

impl<'a> Lock<'a> {
    /// Checks an event and applies it to the state. `delays` contains each session's lock delay in
    /// milliseconds.
    fn replay(&mut self, row: &Row<'a>, delays: &HashMap<&str, u64>, findings: &mut Findings) {
        match row.kind {
            // Anything may have happened in the missing revisions.
            "gap" => {
                *self = Self {
                    has_gap: true,
                    ..Self::default()
                };
            }
            "granted" => {
                self.check_grant(row, findings);
                self.check_index(row, findings);
                self.held.push(*row);
            }
            "revoke_requested" => {
                let deadline = row.number("deadline_ms").unwrap_or(u64::MAX);
                self.revocation_deadlines.insert(row.fence, deadline);
            }
            _ if row.is_end() => self.replay_end(row, delays, findings),
            _ => {}
        }
    }

    /// Checks that a grant is compatible with the current leases and respects the lock delay.
    fn check_grant(&mut self, grant: &Row<'a>, findings: &mut Findings) {
        let lock = grant.lock;
        let fence = grant.fence;
        let held: Vec<&Row<'_>> = self.held.iter().chain([grant]).collect();
        if !are_compatible(&held) {
            let others: Vec<u64> = self.held.iter().map(|row| row.fence).collect();
            let message = format!("{lock}: fence {fence} is granted while {others:?} are held");
            findings.report_rows(EXCLUSION, message, held);
        }

        // A grant that replaces a lease in the same revision is exempt from the lock delay. Only
        // the first grant after the `changed` event is such a replacement.
        if self.replaced_at_revision.take() == Some(grant.revision) {
            return;
        }

        if let Some((until, lost)) = &self.delay
            && grant.at_ms() < *until
        {
            let message = format!(
                "{lock}: fence {fence} was granted {} ms before the end of the lock delay that \
                 followed the loss of fence {}",
                until - grant.at_ms(),
                lost.fence
            );
            findings.report_rows(LOCK_DELAY, message, [lost, grant]);
        }
    }

    /// Checks that a lease has an index only if it holds exactly one permit, and that the index is
    /// the lowest free one.
    fn check_index(&self, grant: &Row<'a>, findings: &mut Findings) {
        let index = grant.number("index");
        let holder_of = |index| {
            self.held
                .iter()
                .find(|lease| lease.number("index") == Some(index))
        };

        let problem = match (mode_of(grant), index) {
            (Mode::Permits { permits: 1, of }, Some(index)) => {
                if let Some(holder) = holder_of(index) {
                    format!("has index {index}, which fence {} holds", holder.fence)
                } else if index >= u64::from(of) {
                    format!("has index {index}, which is not below its total of {of}")
                } else if !self.has_gap
                    && let Some(free) = (0..index).find(|lower| holder_of(*lower).is_none())
                {
                    format!("has index {index}, although {free} is free")
                } else {
                    return;
                }
            }
            (Mode::Permits { permits: 1, .. }, None) => "has one permit, but no index".to_owned(),
            (mode, Some(_)) => format!("has an index, although its mode is {mode}"),
            (_, None) => return,
        };

        let message = format!("{}: fence {} {problem}", grant.lock, grant.fence);
        findings.report_rows(INDEX, message, self.held.iter().chain([grant]));
    }

    /// Removes a lease that has ended, and starts the lock delay if the lease was lost. Checks that
    /// the lease kept its index and respected its deadline.
    fn replay_end(&mut self, row: &Row<'a>, delays: &HashMap<&str, u64>, findings: &mut Findings) {
        if row.kind == "changed" {
            self.replaced_at_revision = Some(row.revision);
        }

        let is_lost = ["expired", "broken", "revoked"].contains(&row.kind);
        if let Some(delay_ms) = delays.get(row.session).filter(|_| is_lost) {
            let until = row.at_ms() + delay_ms;
            if self.delay.as_ref().is_none_or(|(known, _)| *known < until) {
                self.delay = Some((until, *row));
            }
        }

        let at = self.held.iter().position(|held| held.fence == row.fence);
        let Some(grant) = at.map(|at| self.held.swap_remove(at)) else {
            return;
        };

        if row.number("index") != grant.number("index") {
            let message = format!("{}: fence {} changed its index", row.lock, row.fence);
            findings.report_rows(INDEX, message, [&grant, row]);
        }

        let deadline = self.revocation_deadlines.get(&row.fence).copied();
        if row.kind == "released" && deadline.is_some_and(|deadline| deadline <= row.at_ms()) {
            let lock = row.lock;
            let fence = row.fence;
            let message =
                format!("{lock}: fence {fence} was released after its revocation deadline");
            findings.report_rows(DEADLINE, message, [&grant, row]);
        }

        // The earliest time at which the lease may end for this reason.
        let due = match row.value["cause"].as_str() {
            // Only the simulation's log contains `expires_at_ms` and `hold_until_ms`.
            Some("max_hold") if grant.number("expires_at_ms").is_some() => {
                grant.number("hold_until_ms")
            }
            Some("revoked") => deadline,
            _ => return,
        };
        if due.is_none_or(|due| row.at_ms() < due) {
            let lock = row.lock;
            let fence = row.fence;
            let kind = row.kind;
            let message = format!("{lock}: fence {fence} was {kind} too early");
            findings.report_rows(DEADLINE, message, [&grant, row]);
        }
    }
}

/// Checks that fencing tokens increase with the revision, across all locks.
///
/// The order of grants for different locks within one revision is unknown, so the grants of each
/// revision are sorted by fencing token first.
fn check_fences_increase(log: &Log<'_>, findings: &mut Findings) {
    let mut revisions: BTreeMap<u64, Vec<&Row<'_>>> = BTreeMap::new();
    for row in log.rows.iter().filter(|row| row.kind == "granted") {
        revisions.entry(row.revision).or_default().push(row);
    }

    let mut highest: Option<&Row<'_>> = None;
    for rows in revisions.values_mut() {
        rows.sort_by_key(|row| row.fence);
        for row in rows {
            if let Some(before) = highest.filter(|before| row.fence <= before.fence) {
                let message = format!(
                    "fence {} at revision {} is followed by fence {} at revision {}",
                    before.fence, before.revision, row.fence, row.revision
                );
                findings.report_rows(MONOTONIC, message, [before, row]);
            }
            highest = Some(row);
        }
    }
}

/// Checks that no lease is granted to a session that has ended or is past its expiry time.
fn check_sessions_are_live(log: &Log<'_>, findings: &mut Findings) {
    let mut ended: HashMap<&str, &Row<'_>> = HashMap::new();
    for row in &log.rows {
        if row.kind == "session_ended" {
            ended.insert(row.session, row);
        } else if row.kind == "granted" {
            let lock = row.lock;
            let fence = row.fence;
            let expires_at = row.number("expires_at_ms");
            if let Some(end) = ended.get(row.session) {
                let message = format!("{lock}: fence {fence} was granted to an ended session");
                findings.report_rows(LIVE_SESSION, message, [*end, row]);
            } else if expires_at.is_some_and(|at| at <= row.at_ms()) {
                let message = format!("{lock}: fence {fence} was granted to an expired session");
                findings.report_rows(LIVE_SESSION, message, [row]);
            }
        }
    }
}

/// Checks that no lease expired at the cluster time of its grant. Such an expiry would mean that
/// the session's TTL had already run out when the lease was granted.
fn check_expiries(log: &Log<'_>, findings: &mut Findings) {
    for end in expired(log).filter(|end| end.is_end()) {
        let lock = end.lock;
        let fence = end.fence;
        if let Some(grant) = log
            .granted(fence)
            .filter(|grant| end.at_ms() <= grant.at_ms())
        {
            let message = format!("{lock}: fence {fence} expired as soon as it was granted");
            findings.report_rows(LIVE_SESSION, message, [grant, end]);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::checker::tests::builder::{HistoryBuilder, call};

    /// An event at this revision. The cluster time is ten times the revision.
    fn event(kind: &str, revision: u64, fence: u64) -> Value {
        json!({"event": kind, "cause": kind, "revision": revision, "at_ms": revision * 10,
            "fence": fence, "session": format!("s{fence}"), "expires_at_ms": 100_000})
    }

    fn with(mut event: Value, field: &str, value: Value) -> Value {
        event[field] = value;
        event
    }

    /// A grant of one permit, whose revision equals its fencing token.
    fn permit(fence: u64, of: u32, index: u64) -> Value {
        let mode = json!({"permits": 1, "of": of});
        let grant = with(event("granted", fence, fence), "mode", mode);
        with(grant, "index", json!(index))
    }

    /// A log with these events of one lock. Session `s1` has a lock delay of 50 ms.
    fn log(rows: &[Value]) -> HistoryBuilder {
        let mut builder = HistoryBuilder::default();
        let open = call("open", "", "s1").sent(json!({"lock_delay_ms": 50}));
        builder.ok(0, 5, open);
        for row in rows {
            builder.logged(100, "a", row.clone());
        }
        builder
    }

    #[test]
    fn possible_logs_have_no_violations() {
        let shared = |fence| with(event("granted", fence, fence), "mode", json!("shared"));
        for rows in [
            vec![
                event("granted", 1, 1),
                event("released", 2, 1),
                event("granted", 2, 2),
            ],
            vec![
                event("granted", 1, 1),
                event("gap", 0, 0),
                event("granted", 4, 2),
            ],
            vec![shared(1), shared(2), shared(3)],
            vec![permit(1, 2, 0), permit(2, 2, 1)],
            vec![
                event("granted", 1, 1),
                event("expired", 2, 1),
                event("granted", 7, 2),
            ],
        ] {
            log(&rows).satisfies(&RULE);
        }
    }

    #[test]
    fn permits_must_fit_the_total_of_each_holder() {
        let grants = |totals: [u32; 3]| {
            let grant = |(fence, of)| permit(fence, of, fence - 1);
            log(&(1..).zip(totals).map(grant).collect::<Vec<_>>())
        };
        grants([8, 3, 4]).satisfies(&RULE);
        for totals in [[2, 8, 8], [8, 2, 8], [8, 8, 2]] {
            grants(totals).violates(&RULE, "fence 3 is granted while [1, 2] are held");
        }
    }

    #[test]
    fn index_must_be_the_lowest_free_one() {
        let released = with(event("released", 3, 1), "index", json!(0));
        let then = |last| log(&[permit(1, 4, 0), permit(2, 4, 1), released.clone(), last]);
        then(permit(4, 4, 0)).satisfies(&RULE);

        let without_index = with(permit(4, 4, 0), "index", Value::Null);
        let two_permits = with(permit(4, 4, 0), "mode", json!({"permits": 2, "of": 4}));
        let other_index = with(event("released", 4, 2), "index", json!(0));
        for (last, expected) in [
            (permit(4, 4, 1), "has index 1, which fence 2 holds"),
            (permit(4, 4, 2), "has index 2, although 0 is free"),
            (permit(4, 4, 4), "not below its total of 4"),
            (without_index, "has one permit, but no index"),
            (two_permits, "although its mode is 2 of 4 permits"),
            (other_index, "fence 2 changed its index"),
        ] {
            then(last).violates(&RULE, expected);
        }
    }

    #[test]
    fn lower_indexes_may_have_been_granted_in_a_gap() {
        let after_gap = |last| log(&[event("gap", 0, 0), permit(1, 4, 2), last]);
        after_gap(permit(2, 4, 3)).satisfies(&RULE);
        after_gap(permit(2, 4, 2)).violates(&RULE, "which fence 1 holds");
    }

    #[test]
    fn client_crate_may_give_up_a_lease_as_soon_as_it_is_granted() {
        let gave_up = with(event("expired", 3, 2), "cause", json!("gave_up"));
        log(&[event("granted", 3, 2), gave_up]).satisfies(&RULE);
    }

    #[test]
    fn impossible_events_are_found() {
        let granted = event("granted", 3, 1);
        let hold = with(granted.clone(), "hold_until_ms", json!(100));
        let revocation = with(event("revoke_requested", 4, 1), "deadline_ms", json!(100));
        let gone = with(event("session_ended", 3, 0), "session", json!("s2"));

        for (rows, expected) in [
            (
                vec![granted.clone(), event("expired", 3, 1)],
                "fence 1 expired as soon as it was granted",
            ),
            (
                vec![granted.clone(), event("granted", 4, 2)],
                "fence 2 is granted while [1] are held",
            ),
            (
                vec![granted.clone(), event("released", 2, 1)],
                "revision 3 is followed by 2",
            ),
            (
                vec![permit(1, 2, 0), permit(2, 2, 1), permit(3, 2, 2)],
                "fence 3 is granted while [1, 2] are held",
            ),
            (
                vec![
                    granted.clone(),
                    event("expired", 4, 1),
                    event("granted", 8, 2),
                ],
                "10 ms before the end of the lock delay that followed the loss of fence 1",
            ),
            (
                vec![
                    hold,
                    with(event("expired", 9, 1), "cause", json!("max_hold")),
                ],
                "fence 1 was expired too early",
            ),
            (
                vec![
                    granted.clone(),
                    revocation.clone(),
                    event("released", 10, 1),
                ],
                "fence 1 was released after its revocation deadline",
            ),
            (
                vec![granted.clone(), revocation, event("revoked", 9, 1)],
                "fence 1 was revoked too early",
            ),
            (
                vec![
                    event("granted", 3, 5),
                    event("released", 4, 5),
                    event("granted", 5, 4),
                ],
                "fence 5 at revision 3 is followed by fence 4 at revision 5",
            ),
            (
                vec![gone, event("granted", 4, 2)],
                "fence 2 was granted to an ended session",
            ),
        ] {
            log(&rows).violates(&RULE, expected);
        }
    }
}
