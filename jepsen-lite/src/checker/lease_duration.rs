//! Checks that leases and sessions expire on time: never early, and not long after the TTL has
//! passed since the last possible renewal.
//!
//! Only leader changes and periods without a leader may extend a lease, and jepsen-lite measures
//! both during a run. If a history lacks these measurements, as in the simulation, this rule
//! detects only early expiry. The simulation has its own checks for the cluster's deadlines.
//!
//! The service log ([`Log`]) is the cluster's own record of events, and a [`Row`] is one of them.

use serde_json::Value;

use super::ObservedRevisions;
use super::lifetimes::{expired, lifetimes};
use super::rule::{Findings, Rule};
use crate::clock::MS;
use crate::history::{CLOCK, Call, History, LEADERLESS, Log, NEMESIS, Row};

const NOT_EARLY: &str =
    "no session expires before its TTL has passed since the last acknowledged renewal";
const REVOKED: &str = "no revoked lease ends before its holder has stopped using it";
const NOT_LATE: &str = "a lease outlasts its session's TTL by at most 2.5 s, not counting \
    leader changes and time without a leader";

pub(super) const RULE: Rule = Rule {
    name: "lease-duration",
    promises: &[NOT_EARLY, REVOKED, NOT_LATE],
    check,
};

/// Allowance for times that nodes and the simulation round to whole milliseconds.
const ROUNDING: u64 = 3 * MS;
/// Allowance for the leader to detect an expiry and commit it, on a loaded host.
const EXPIRY_MARGIN: u64 = 2_500 * MS;
/// How much a single leader change may delay an expiry.
///
/// Leases expire in cluster time. A new leader resumes cluster time from the timestamp of the last
/// log entry, so any time that passed after that entry is added to each lease. While any lease has
/// less than 100 s left, the last entry is at most 1 s old. The remaining 1.5 s cover a previous
/// leader that was paused or partitioned briefly before the outage was measured.
const LEADER_CHANGE_ALLOWANCE: u64 = 2_500 * MS;

fn check(history: &History, findings: &mut Findings) {
    let calls = history.calls();
    let log = history.log();
    let lifetimes = lifetimes(history);

    // Check that no response reported a session as gone too early.
    for call in calls.iter().filter(|call| call.failed_with("session_gone")) {
        let Some(lifetime) = lifetimes.get(call.session()) else {
            continue;
        };

        findings.checked += 1;
        if call.stop + ROUNDING <= lifetime.until() {
            let session = call.session();
            let early = (lifetime.until() - call.stop) / MS;
            let message = format!("session {session} was gone {early} ms too early");
            findings.report_calls(NOT_EARLY, message, [call]);
        }
    }

    let revisions = ObservedRevisions::new(calls);
    // Check that the log contains no early expiry.
    for row in expired(&log) {
        let Some(lifetime) = lifetimes.get(row.session) else {
            continue;
        };

        findings.checked += 1;
        let (at, response) = latest_possible_time(row, &revisions);
        if at + ROUNDING < lifetime.expires {
            let session = row.session;
            let early = (lifetime.expires - at) / MS;
            let message = format!("session {session} expired {early} ms too early");
            let renews = |call: &&Call| ["open", "acquire", "renew"].contains(&&*call.f);
            let renewed = calls
                .iter()
                .filter(|call| call.is_ok() && call.session() == session)
                .filter(renews)
                .max_by_key(|call| call.start);
            let calls = renewed.into_iter().chain(response);
            findings.report_events(
                NOT_EARLY,
                message,
                calls.flat_map(|call| &call.events).chain([row.event]),
            );
        }
    }

    check_revoked(calls, &log, &revisions, findings);

    // Check that no lease ended too late.
    let delays = LeaderDelays::from_history(history);
    for grant in log.rows.iter().filter(|row| row.kind == "granted") {
        if !log.is_complete(grant.lock) {
            continue;
        }

        let end = log.ended(grant.fence);
        // If the log contains no end event, the lease was still held when jepsen-lite read the log.
        // Use the time of that read, which is stored in `grant.event.t`.
        //
        // `time_of` returns `None` if the wall clocks cannot be trusted. The lease is then skipped,
        // whether or not it has an end event.
        let ended_at = match end {
            Some(end) => delays.time_of(end),
            None if delays.time_of(grant).is_some() => Some(grant.event.t),
            None => None,
        };
        let lifetime = lifetimes.get(grant.session);
        let (Some(ended_at), Some(lifetime)) = (ended_at, lifetime) else {
            continue;
        };

        findings.checked += 1;
        let allowed = delays.allowed_extension(lifetime.renewed, ended_at);
        if ended_at > lifetime.latest() + EXPIRY_MARGIN + allowed {
            let late = (ended_at - lifetime.latest()) / MS;
            let lock = grant.lock;
            let fence = grant.fence;
            let explained = allowed / MS;
            let message = format!(
                "{lock}: fence {fence} was held {late} ms after its session should have expired; \
                 leader outages and changes explain only {explained} ms"
            );
            findings.report_rows(NOT_LATE, message, [grant].into_iter().chain(end));
        }
    }
}

/// Returns an upper bound for the time at which a service log event happened, and the call that
/// proves the bound, if any.
///
/// One bound is `row.event.t`, the time at which the log was read. The log of a real cluster is
/// read after the run, so that bound is loose.
///
/// A response that carries the event's revision or a later one gives a tighter bound, because the
/// event must have happened before that response arrived.
fn latest_possible_time<'a>(
    row: &Row<'_>,
    revisions: &ObservedRevisions<'a>,
) -> (u64, Option<&'a Call>) {
    match revisions.first_response(row.revision) {
        Some(call) if call.completed_at < row.event.t => (call.completed_at, Some(call)),
        _ => (row.event.t, None),
    }
}

/// Checks that no revoked lease ended before its holder's local deadline.
///
/// The holder computes this deadline itself, because it may never receive a response that reports
/// when the revoked lease ends.
fn check_revoked(
    calls: &[Call],
    log: &Log<'_>,
    revisions: &ObservedRevisions<'_>,
    findings: &mut Findings,
) {
    for row in log.rows.iter().filter(|row| row.kind == "revoked") {
        // Skip leases with a maximum hold time, because such a lease can reach that limit before
        // the revocation's deadline.
        let grant = log.granted(row.fence);
        let has_max_hold = grant.is_some_and(|grant| grant.number("hold_until_ms").is_some());
        if has_max_hold {
            continue;
        }
        let Some(until) = local_deadline(calls, row.session, row.fence) else {
            continue;
        };
        findings.checked += 1;
        let (at, _) = latest_possible_time(row, revisions);
        if at + ROUNDING < until {
            let lock = row.lock;
            let fence = row.fence;
            let early = (until - at) / MS;
            let message =
                format!("{lock}: fence {fence} ended {early} ms before its holder stopped");
            findings.report_rows(REVOKED, message, grant.into_iter().chain([row]));
        }
    }
}

/// Returns the time until which the holder of a revoked lease could use it, or `None` if the
/// history does not contain the start of the session.
///
/// The holder's deadline is initially `sent + 0.99 * TTL`, where `sent` is the time at which it
/// sent the request that opened the session. Each renewal extends the deadline by the same formula,
/// unless the response arrives after the deadline has passed. If the response reports that the
/// lease was revoked, the deadline is capped at `sent + 0.99 * ends_in_ms`.
fn local_deadline(calls: &[Call], session: &str, fence: u64) -> Option<u64> {
    // The holder subtracts 1% from each duration to allow for clock drift.
    let deadline_after = |call: &Call, ms: u64| call.start + ms * MS / 100 * 99;
    let mut calls = calls.iter().filter(|call| call.session() == session);
    let opens = |call: &&Call| call.is_ok() && !call.is_replayed() && call.ttl_ms.is_some();
    let opened = calls.find(opens)?;
    let ttl_ms = opened.ttl_ms?;

    let mut session_end = deadline_after(opened, ttl_ms);
    let mut lease_end = u64::MAX;
    for call in calls {
        match call.f.as_str() {
            "close" => return Some(session_end.min(lease_end).min(call.start)),
            "renew" if call.is_ok() && call.stop < session_end => {
                let mut rows = call
                    .value
                    .as_ref()
                    .map(|value| &value["revoked"])
                    .and_then(Value::as_array)
                    .into_iter()
                    .flatten()
                    .filter(|row| row["fence"].as_u64() == Some(fence));
                if let Some(ends_in_ms) = rows.find_map(|row| row["ends_in_ms"].as_u64()) {
                    lease_end = lease_end.min(deadline_after(call, ends_in_ms));
                }
                session_end = session_end.max(deadline_after(call, ttl_ms));
            }
            _ => {}
        }
    }

    Some(session_end.min(lease_end))
}

/// The measured leader outages and leader changes, which may legitimately extend a lease.
#[derive(Debug, Default)]
struct LeaderDelays {
    /// The periods without a leader.
    leaderless: Vec<(u64, u64)>,
    /// The time at which each term was first reported, as `(time, term)` pairs.
    terms: Vec<(u64, u64)>,
    /// The start of 1970 in history time, which counts from the start of the run. Adding this
    /// negative offset to a wall clock timestamp converts the timestamp to history time. `None` if
    /// the history has no wall clock reading, or if a fault skewed the wall clocks.
    unix_epoch: Option<i128>,
}

impl LeaderDelays {
    fn from_history(history: &History) -> Self {
        let mut delays = Self::default();
        let mut wall_clocks_change = false;

        for event in history
            .events()
            .iter()
            .filter(|event| event.process == NEMESIS)
        {
            let value = event.value.as_ref().unwrap_or(&Value::Null);
            let number = |field: &str| value[field].as_u64();
            match event.f.as_str() {
                LEADERLESS => delays
                    .leaderless
                    .extend(number("until").map(|until| (event.t, until))),
                CLOCK => {
                    let ns = number("wall_ms").map(|ms| i128::from(ms) * i128::from(MS));
                    delays.unix_epoch = ns.map(|ns| i128::from(event.t) - ns);
                }
                "leader" => {
                    let latest = delays.terms.last().map(|(_, term)| *term);
                    let newer = number("term").filter(|term| Some(*term) > latest);
                    delays.terms.extend(newer.map(|term| (event.t, term)));
                }
                "fault" => wall_clocks_change |= value["kind"] == "clock",
                _ => {}
            }
        }

        delays.unix_epoch = delays.unix_epoch.filter(|_| !wall_clocks_change);
        delays
    }

    /// Returns how far beyond its TTL a lease may last because of the leader outages and changes
    /// between `from` and `to`.
    fn allowed_extension(&self, from: u64, to: u64) -> u64 {
        let leaderless = self
            .leaderless
            .iter()
            .map(|(started, ended)| (*ended).min(to).saturating_sub((*started).max(from)));
        // Count terms rather than leaders, so that failed elections are included.
        let term_at = |at: u64| {
            let known = self.terms.iter().take_while(|(t, _)| *t <= at).last();
            known.or(self.terms.first()).map_or(0, |(_, term)| *term)
        };
        // `to` can be earlier than `from`, because a lease can end before its session's last
        // possible renewal.
        let changes = term_at(to).saturating_sub(term_at(from));
        leaderless.sum::<u64>() + changes * LEADER_CHANGE_ALLOWANCE
    }

    /// Returns the history time at which the leader created the event's log entry, or `None` if the
    /// wall clocks cannot be trusted.
    fn time_of(&self, row: &Row<'_>) -> Option<u64> {
        let wall_ns = i128::from(row.number("wall_ms")?) * i128::from(MS);
        u64::try_from(wall_ns + self.unix_epoch?).ok()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::checker::tests::builder::{HistoryBuilder, call};
    use crate::history::Kind;

    /// A history with a session opened at time 0. The TTL is 1 s, so the session is guaranteed to
    /// last 990 ms.
    fn opened() -> HistoryBuilder {
        let mut builder = HistoryBuilder::default();
        builder.ok(0, 5, call("open", "", "s1"));
        builder
    }

    #[test]
    fn sessions_that_end_early_are_found() {
        let gone = || call("renew", "", "s1").error("session_gone");
        let mut early = opened();
        early.fail(900, 980, gone());
        early.violates(&RULE, "s1 was gone 10 ms too early");
        // An acknowledged renewal extends the session.
        let mut renewed = opened();
        renewed
            .ok(500, 510, call("renew", "", "s1"))
            .fail(900, 1_100, gone());
        renewed.violates(&RULE, "s1 was gone 390 ms too early");
        let mut late = opened();
        late.fail(900, 1_100, gone());
        late.satisfies(&RULE);
    }

    #[test]
    fn early_expiries_in_the_log_are_found() {
        let ended_at = |ms| {
            let mut builder = opened();
            // The outcome of this `close` is unknown. The log shows that it had no effect, because
            // the session expired.
            builder.call(600, 610, Kind::Info, call("close", "", "s1"));
            let gone = json!({"event": "session_ended", "revision": 4, "session": "s1",
                "session_end_cause": "expired"});
            builder.logged(ms, "", gone);
            builder
        };
        ended_at(990).satisfies(&RULE);
        ended_at(980).violates(&RULE, "s1 expired 10 ms too early");
    }

    /// The log of a real cluster has no exact times, so the rule uses the time at which another
    /// client saw the revision of the expiry.
    #[test]
    fn expired_lease_is_found_if_its_revision_was_seen_too_early() {
        let seen_at = |ms| {
            let mut builder = opened();
            let expired = json!({"event": "expired", "cause": "expired", "revision": 4,
                "session": "s1", "fence": 1});
            builder.logged(9_000, "a", expired);
            builder.ok(ms - 5, ms, call("acquire", "a", "s2").fence(2).revision(4));
            builder
        };
        seen_at(990).satisfies(&RULE);
        seen_at(980).violates(&RULE, "s1 expired 10 ms too early");
    }

    #[test]
    fn revoked_lease_that_ends_while_its_holder_uses_it_is_found() {
        let ended_at = |ms, revoked| {
            let mut builder = opened();
            let revoked = json!({"revoked": revoked});
            builder.ok(400, 410, call("renew", "", "s1").returned(revoked));
            let end = json!({"event": "revoked", "cause": "revoked", "session": "s1", "fence": 1});
            builder.logged(ms, "a", end);
            builder
        };
        let revoked = json!([{"fence": 1, "ends_in_ms": 500}]);
        ended_at(895, revoked.clone()).satisfies(&RULE);
        ended_at(885, revoked).violates(&RULE, "ended 10 ms before its holder stopped");
        // If the renewal does not report the revocation, the holder uses the lease until the
        // session's local deadline.
        ended_at(1_390, json!([])).satisfies(&RULE);
        ended_at(1_380, json!([])).violates(&RULE, "ended 10 ms before its holder stopped");
    }

    #[test]
    fn leases_that_last_too_long_are_found() {
        let builder = |rows: &[Value]| {
            let mut builder = HistoryBuilder::default();
            builder.observed(0, CLOCK, json!({"wall_ms": 70_000}));
            builder.observed(0, "leader", json!({"node": 1, "leader": 1, "term": 5}));
            builder.ok(0, 5, call("open", "", "s1"));
            for row in rows {
                builder.logged(9_000, "a", row.clone());
            }
            builder
        };
        let granted = json!({"event": "granted", "fence": 1, "session": "s1", "wall_ms": 70_020});
        // The session can expire at 1005 ms at the latest, not counting the allowances.
        let ends = |wall_ms: u64| {
            let end = json!({"event": "expired", "fence": 1, "session": "s1", "wall_ms": wall_ms});
            builder(&[granted.clone(), end])
        };
        ends(71_500).satisfies(&RULE);
        let held = "fence 1 was held 2895 ms after its session should have expired";
        ends(73_900).violates(&RULE, held);
        let mut with_new_leader = ends(73_900);
        with_new_leader.observed(2_000, "leader", json!({"node": 1, "leader": 2, "term": 6}));
        with_new_leader.satisfies(&RULE);
        let held = "fence 1 was held 7995 ms";
        builder(&[granted]).violates(&RULE, held);
    }
}
