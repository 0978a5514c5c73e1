//! Checks that a request which ends another session's lease affects only the lease that it names.
//!
//! The service log ([`Log`]) is the cluster's own record of events, and a [`Row`] is one of them.

use std::collections::HashMap;

use super::rule::{Findings, Rule};
use crate::history::{Call, History, Log, Row};

const ONE_LEASE: &str =
    "a break, revocation or release with a fencing token affects only that lease";
const SAME_OWNER: &str = "a lease is reclaimed, or released by its owner label, only by that \
    owner, and only if it was acquired with `reclaim`";

pub(super) const RULE: Rule = Rule {
    name: "takeover",
    promises: &[ONE_LEASE, SAME_OWNER],
    check,
};

fn check(history: &History, findings: &mut Findings) {
    let log = history.log();
    let mut revisions: HashMap<(&str, u64), Vec<&Row<'_>>> = HashMap::new();
    for row in log.rows.iter().filter(|row| log.is_complete(row.lock)) {
        revisions
            .entry((row.lock, row.revision))
            .or_default()
            .push(row);
    }
    let acquires = history
        .calls()
        .iter()
        .filter(|call| call.f == "acquire" && call.is_ok());
    let requests: HashMap<u64, &Call> = acquires
        .filter_map(|call| Some((call.fence?, call)))
        .collect();

    for call in history.calls() {
        let kind = match call.f.as_str() {
            "break" => "broken",
            "revoke" => "revoke_requested",
            "release-by-owner" => "released",
            _ => continue,
        };
        // Only the response to the first attempt has the revision of the command.
        let is_first = call.is_ok() && call.replayed() == Some(false);
        if let Some(revision) = call
            .revision
            .filter(|_| is_first && log.is_complete(call.key()))
        {
            let rows = revisions.get(&(call.key(), revision)).into_iter().flatten();
            let affected: Vec<_> = rows.copied().filter(|row| row.kind == kind).collect();
            check_affected(call, &affected, &requests, findings);
        }
    }

    for old in log.rows.iter().filter(|row| is_reclaimed(row, &log)) {
        findings.checked += 1;
        let rows = &revisions[&(old.lock, old.revision)];
        let new = rows.iter().copied().find(|row| row.kind == "granted");
        let has_same_owner = new.is_some_and(|new| new.value["owner"] == old.value["owner"]);
        let leases = || [old].into_iter().chain(new);
        if !has_same_owner || leases().any(|row| is_ordinary(row, &requests)) {
            let message = format!("{}: fence {} was reclaimed wrongly", old.lock, old.fence);
            findings.report_rows(SAME_OWNER, message, leases());
        }
    }
}

/// Whether the event ends a lease that a reclaim has replaced.
fn is_reclaimed(row: &Row<'_>, log: &Log<'_>) -> bool {
    row.kind == "changed" && row.value["cause"] == "reclaimed" && log.is_complete(row.lock)
}

/// Whether the event's lease is known to have been acquired without `reclaim`. `requests` maps
/// fencing tokens to the calls that received them.
fn is_ordinary(row: &Row<'_>, requests: &HashMap<u64, &Call>) -> bool {
    let sent = requests.get(&row.fence).and_then(|call| call.sent.as_ref());
    sent.is_some_and(|sent| sent["reclaim"] != true)
}

/// Checks the events that a successful call has caused.
fn check_affected(
    call: &Call,
    affected: &[&Row<'_>],
    requests: &HashMap<u64, &Call>,
    findings: &mut Findings,
) {
    findings.checked += 1;
    let (lock, f) = (call.key(), &call.f);
    let events = || {
        call.events
            .iter()
            .chain(affected.iter().map(|row| row.event))
    };

    let fences: Vec<u64> = affected.iter().map(|row| row.fence).collect();
    if let Some(fence) = call.fence.filter(|fence| fences != [*fence]) {
        let message = format!("{lock}: the {f} of fence {fence} affected {fences:?}");
        findings.report_events(ONE_LEASE, message, events());
    }

    if let Some(owner) = call.sent.as_ref().and_then(|sent| sent.get("owner")) {
        let is_own = |row: &Row<'_>| row.value["owner"] == *owner && !is_ordinary(row, requests);
        if !matches!(affected, [row] if is_own(row)) {
            let message = format!("{lock}: the release by {owner} ended {fences:?}");
            findings.report_events(SAME_OWNER, message, events());
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::checker::tests::builder::{HistoryBuilder, TestCall, call};

    /// A history in which the owner `a` is granted fence 1, and these events follow in revision 2.
    fn history(events: &[(&str, &str, u64)]) -> HistoryBuilder {
        let row = |revision: u64, &(kind, owner, fence): &(&str, &str, u64)| -> Value {
            let cause = if kind == "changed" { "reclaimed" } else { kind };
            json!({"event": kind, "cause": cause, "revision": revision, "owner": owner,
                "fence": fence})
        };
        let mut builder = HistoryBuilder::default();
        builder.logged(9_000, "lock", row(1, &("granted", "a", 1)));
        for event in events {
            builder.logged(9_000, "lock", row(2, event));
        }
        builder
    }

    fn command(f: &'static str) -> TestCall {
        call(f, "lock", "").revision(2).returned(json!(false))
    }

    fn ordinary_acquire() -> TestCall {
        call("acquire", "lock", "s1").fence(1).sent(json!({}))
    }

    #[test]
    fn break_must_affect_only_its_lease() {
        let broken = || history(&[("broken", "a", 1)]);
        broken()
            .ok(0, 1, command("break").fence(1))
            .satisfies(&RULE);
        let other = command("break").fence(7);
        broken()
            .ok(0, 1, other)
            .violates(&RULE, "fence 7 affected [1]");
    }

    #[test]
    fn reclaim_needs_the_same_owner_and_a_reclaimable_lease() {
        let reclaimed_by = |owner| history(&[("changed", "a", 1), ("granted", owner, 2)]);
        reclaimed_by("a").satisfies(&RULE);
        reclaimed_by("b").violates(&RULE, "reclaimed wrongly");
        reclaimed_by("a")
            .ok(0, 1, ordinary_acquire())
            .violates(&RULE, "reclaimed wrongly");
    }

    #[test]
    fn release_by_owner_needs_the_same_owner_and_a_reclaimable_lease() {
        let released_by = |owner: &str| {
            let mut builder = history(&[("released", "a", 1)]);
            let release = command("release-by-owner").sent(json!({"owner": owner}));
            builder.ok(2, 3, release);
            builder
        };
        released_by("a").satisfies(&RULE);
        released_by("b").violates(&RULE, "ended [1]");
        released_by("a")
            .ok(0, 1, ordinary_acquire())
            .violates(&RULE, "ended [1]");
    }
}
