//! Checks a ring's slot tables: epochs increase, each epoch has exactly one table, and a member
//! that has joined is visible to reads.

use std::collections::HashMap;

use crate::checker::lifetimes::{Lifetime, lifetimes};
use crate::checker::linearizability::rows;
use crate::checker::rule::{Findings, Rule};
use crate::history::{Call, Event, History, Log};

const EPOCHS_INCREASE: &str =
    "a ring's epoch increases with revisions, and all clients see the same table for an epoch";
const JOINS_ARE_VISIBLE: &str = "after a join is acknowledged, every read lists the member with \
    its session, until it leaves or its session may have expired";

pub(super) const EPOCHS: Rule = Rule {
    name: "monotonic-epochs",
    promises: &[EPOCHS_INCREASE],
    check: check_epochs,
};

pub(super) const JOINS: Rule = Rule {
    name: "join-visibility",
    promises: &[JOINS_ARE_VISIBLE],
    check: check_joins,
};

/// Returns a numeric field of a call's result.
fn result_number(call: &Call, field: &str) -> Option<u64> {
    call.value.as_ref()?[field].as_u64()
}

/// Checks that epochs never decrease as revisions increase, and that each epoch has one table.
fn check_epochs(history: &History, findings: &mut Findings) {
    let calls = history.calls();
    let mut reads: Vec<&Call> = calls
        .iter()
        .filter(|call| call.f == "ring" && call.is_ok())
        .filter(|call| call.revision.is_some() && result_number(call, "epoch").is_some())
        .collect();
    reads.sort_by_key(|call| (call.revision, result_number(call, "epoch")));

    findings.checked = reads.len() as u64;
    for pair in reads.windows(2) {
        let before = result_number(pair[0], "epoch");
        let after = result_number(pair[1], "epoch");
        if after < before || (pair[0].revision == pair[1].revision && after != before) {
            let message = format!(
                "epoch {} at revision {} is followed by epoch {} at revision {}",
                before.unwrap_or(0),
                pair[0].revision.unwrap_or(0),
                after.unwrap_or(0),
                pair[1].revision.unwrap_or(0)
            );
            findings.report_calls(EPOCHS_INCREASE, message, [pair[0], pair[1]]);
        }
    }
    check_epochs_of_log(&history.log(), findings);

    // Each read records a hash of the ring's table, so comparing hashes compares the tables.
    let table = |call: &Call| call.value.as_ref().map(|value| value["table"].clone());
    let mut known: HashMap<Option<u64>, &Call> = HashMap::new();
    for read in reads {
        let epoch = result_number(read, "epoch");
        let first = known.entry(epoch).or_insert(read);
        if table(first) != table(read) {
            let message = format!("epoch {} has two different tables", epoch.unwrap_or(0));
            findings.report_calls(EPOCHS_INCREASE, message, [*first, read]);
        }
    }
}

/// Checks that each change to a ring in the service log has a higher epoch than the previous
/// change.
fn check_epochs_of_log(log: &Log<'_>, findings: &mut Findings) {
    let mut latest: HashMap<Option<&str>, (u64, &Event)> = HashMap::new();
    for row in log.rows.iter().filter(|row| row.kind == "ring") {
        let epoch = row.number("epoch").unwrap_or(0);
        let before = latest.insert(row.value["ring"].as_str(), (epoch, row.event));
        if let Some((before, changed)) = before.filter(|(before, _)| epoch <= *before) {
            let message = format!(
                "epoch {before} is followed by epoch {epoch} at revision {}",
                row.revision
            );
            findings.report_events(EPOCHS_INCREASE, message, [changed, row.event]);
        }
    }
}

/// Checks that a member is listed by every read between its join and the earliest time at which it
/// may have left. Stale reads from before the revision of the join are skipped.
fn check_joins(history: &History, findings: &mut Findings) {
    let calls = history.calls();
    let lifetimes = lifetimes(history);

    let leaves = calls
        .iter()
        .filter(|call| ["drain", "close"].contains(&call.f.as_str()));
    // When each session first sent a request to leave.
    let mut leaving: HashMap<&str, u64> = HashMap::new();
    for call in leaves {
        let first = leaving.entry(call.session()).or_insert(call.start);
        *first = call.start.min(*first);
    }

    let reads: Vec<&Call> = calls
        .iter()
        .filter(|call| call.f == "ring" && call.is_ok())
        .collect();
    for join in calls.iter().filter(|call| call.f == "join" && call.is_ok()) {
        let alive_until = lifetimes.get(join.session()).map_or(0, Lifetime::until);
        let leaves_at = leaving.get(join.session()).copied().unwrap_or(u64::MAX);
        let until = alive_until.min(leaves_at);
        let name = join.sent.as_ref().and_then(|sent| sent["join"].as_str());

        for read in reads.iter().filter(|read| {
            read.start >= join.stop && read.stop <= until && read.revision >= join.revision
        }) {
            findings.checked += 1;
            let is_listed = rows(read, "members")
                .any(|row| row["member"].as_str() == name && row["session"] == join.session());
            if !is_listed {
                let message = format!(
                    "{} joined, but a read shows no such join",
                    name.unwrap_or_default()
                );
                findings.report_calls(JOINS_ARE_VISIBLE, message, [join, *read]);
                break;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::clock::MS;
    use crate::history::{Event, Kind};

    fn call(
        process: i64,
        f: &str,
        session: &str,
        at: u64,
        sent: Value,
        returned: Value,
    ) -> [Event; 2] {
        let event = Event {
            t: at * MS,
            process,
            kind: Kind::Invoke,
            f: f.to_owned(),
            session: Some(session.to_owned()),
            ttl_ms: Some(5_000),
            value: Some(sent),
            ..Event::default()
        };
        let done = Event {
            t: (at + 1) * MS,
            kind: Kind::Ok,
            revision: returned["revision"].as_u64(),
            value: Some(returned),
            ..event.clone()
        };
        [event, done]
    }

    fn violations(check: fn(&History, &mut Findings), calls: &[[Event; 2]]) -> usize {
        let mut findings = Findings::default();
        check(&History::new(calls.concat()), &mut findings);
        findings.violations.len()
    }

    fn open(process: i64, session: &str) -> [Event; 2] {
        call(process, "open", session, 0, Value::Null, Value::Null)
    }

    #[test]
    fn falling_epochs_and_epochs_with_two_tables_are_found() {
        let read = |at, epoch, table| {
            let returned = json!({"revision": at, "epoch": epoch, "table": table});
            call(1, "ring", "s", at, Value::Null, returned)
        };
        let violations_with = |reads: &[[Event; 2]]| violations(check_epochs, reads);
        assert_eq!(
            violations_with(&[read(10, 1, 5), read(20, 2, 6), read(30, 2, 6)]),
            0
        );
        assert_eq!(violations_with(&[read(10, 1, 5), read(20, 1, 6)]), 1);
        assert_eq!(violations_with(&[read(10, 2, 5), read(20, 1, 6)]), 1);
    }

    #[test]
    fn a_joined_member_that_is_not_listed_is_found() {
        let violations_with = |members: Value| {
            let joined = json!({"epoch": 3, "revision": 7});
            let calls = [
                open(1, "s"),
                call(1, "join", "s", 10, json!({"join": "a"}), joined),
                call(
                    2,
                    "ring",
                    "",
                    20,
                    Value::Null,
                    json!({"revision": 8, "members": members}),
                ),
            ];
            violations(check_joins, &calls)
        };
        assert_eq!(violations_with(json!([{"member": "a", "session": "s"}])), 0);
        assert_eq!(violations_with(json!([])), 1);
        assert_eq!(
            violations_with(json!([{"member": "a", "session": "before"}])),
            1
        );
    }
}
