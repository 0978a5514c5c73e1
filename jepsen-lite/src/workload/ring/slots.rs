//! Checks that each slot of a ring is served by at most one member at a time.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::checker::lifetimes::{Lifetime, lifetimes};
use crate::checker::rule::{Findings, Rule};
use crate::history::{Call, Event, History};

const PROMISE: &str = "no two members serve a slot at the same time, if they follow the table \
    and stop when their sessions may have expired";

pub(super) const RULE: Rule = Rule {
    name: "single-ownership",
    promises: &[PROMISE],
    check,
};

/// A period in which a member served a set of slots.
struct ServingPeriod<'a> {
    from: u64,
    until: u64,
    slots: Vec<u64>,
    session: &'a str,
    member: &'a Value,
    /// The events from which the period was derived, for counterexamples.
    events: &'a [Event],
}

/// Visits the periods in order of their start, and compares each with the periods that are still
/// open.
fn check(history: &History, findings: &mut Findings) {
    let mut served = derived_periods(history);
    served.extend(recorded_periods(history));
    served.sort_by_key(|period| period.from);
    findings.checked = served.len() as u64;

    let mut open: Vec<&ServingPeriod<'_>> = Vec::new();
    for next in &served {
        open.retain(|before| before.until > next.from);
        for before in open.iter().filter(|before| before.session != next.session) {
            if let Some(slot) = next.slots.iter().find(|slot| before.slots.contains(slot)) {
                let message = format!(
                    "slot {slot} was served by {} and by {} at the same time",
                    before.member, next.member
                );
                findings.report_events(PROMISE, message, before.events.iter().chain(next.events));
            }
        }
        open.push(next);
    }
}

/// Derives from the calls which slots each member served, and when.
///
/// A member starts serving its slots when it receives the ring's slot table. The period ends at the
/// earliest of these times:
///
/// - The member sends its next read of the table. Reads that return an outdated table do not count.
/// - The member closes its session.
/// - The session may have expired, according to the last acknowledged renewal.
///
/// No other member may serve the same slots during this period.
fn derived_periods(history: &History) -> Vec<ServingPeriod<'_>> {
    let calls = history.calls();
    let lifetimes = lifetimes(history);

    let mut by_session: BTreeMap<&str, Vec<&Call>> = BTreeMap::new();
    for call in calls {
        // A member ignores a table that is older than the one it already has. Such a read is
        // recorded without a `serves` field.
        let is_followed = call
            .value
            .as_ref()
            .is_some_and(|value| value["serves"].is_array());
        if call.f == "ring" && call.is_ok() && is_followed {
            by_session.entry(call.session()).or_default().push(call);
        }
    }

    let mut served = Vec::new();
    for (session, reads) in by_session {
        let Some(alive_until) = lifetimes.get(session).map(Lifetime::until) else {
            continue;
        };

        for (index, call) in reads.iter().enumerate() {
            let slots = served_slots(call.value.as_ref());
            let next = reads.get(index + 1);
            let until = next.map_or(alive_until, |next| next.start.min(alive_until));
            if !slots.is_empty() && until > call.stop {
                served.push(ServingPeriod {
                    from: call.stop,
                    until,
                    slots,
                    session,
                    member: call
                        .sent
                        .as_ref()
                        .map_or(&Value::Null, |sent| &sent["member"]),
                    events: &call.events,
                });
            }
        }
    }

    served
}

/// Returns the periods that are recorded explicitly as `served` events. Only the simulation records
/// these events.
fn recorded_periods(history: &History) -> impl Iterator<Item = ServingPeriod<'_>> {
    history.observed("served").filter_map(|event| {
        let value = event.value.as_ref()?;
        Some(ServingPeriod {
            from: event.t,
            until: value["until"].as_u64()?,
            slots: served_slots(Some(value)),
            session: event.session.as_deref()?,
            member: &value["member"],
            events: std::slice::from_ref(event),
        })
    })
}

fn served_slots(value: Option<&Value>) -> Vec<u64> {
    value
        .and_then(|value| value["serves"].as_array())
        .into_iter()
        .flatten()
        .filter_map(Value::as_u64)
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::clock::MS;
    use crate::history::Kind;

    fn call(process: i64, f: &str, at: u64, returned: Value) -> [Event; 2] {
        let session = format!("s{process}");
        let event = Event {
            t: at * MS,
            process,
            kind: Kind::Invoke,
            f: f.to_owned(),
            value: Some(json!({"member": session})),
            session: Some(session),
            ttl_ms: Some(5_000),
            ..Event::default()
        };
        let done = Event {
            t: (at + 1) * MS,
            kind: Kind::Ok,
            value: Some(returned),
            ..event.clone()
        };
        [event, done]
    }

    /// The number of violations that the rule reports for these events.
    fn overlaps(events: Vec<Event>) -> usize {
        let mut findings = Findings::default();
        check(&History::new(events), &mut findings);
        findings.violations.len()
    }

    #[test]
    fn two_members_that_serve_one_slot_are_found() {
        let read =
            |process, at, serves: &[u16]| call(process, "ring", at, json!({"serves": serves}));
        let violations_with = |second_at| {
            let calls = [
                call(1, "open", 0, Value::Null),
                call(2, "open", 0, Value::Null),
                read(1, 10, &[7, 8]),
                read(1, 50, &[7]),
                read(2, second_at, &[8, 9]),
            ];
            overlaps(calls.concat())
        };
        // The first member serves slot 8 until it requests its second table at 50 ms.
        assert_eq!(violations_with(60), 0);
        assert_eq!(violations_with(30), 1);
    }

    /// Neither member reads another table.
    #[test]
    fn slots_that_move_before_a_session_has_ended_are_found() {
        let violations_with = |second_at, closed: bool| {
            let serves = json!({"serves": [7]});
            let mut calls = vec![
                call(1, "open", 0, Value::Null),
                call(1, "ring", 10, serves.clone()),
                call(2, "open", 1_000, Value::Null),
                call(2, "ring", second_at, serves),
            ];
            if closed {
                calls.push(call(1, "close", 2_000, Value::Null));
            }
            overlaps(calls.concat())
        };
        assert_eq!(violations_with(4_900, false), 1);
        // The session may have expired after 99 % of its TTL.
        assert_eq!(violations_with(4_950, false), 0);
        assert_eq!(violations_with(1_990, true), 1);
        assert_eq!(violations_with(2_000, true), 0);
    }

    #[test]
    fn two_members_that_recorded_the_same_slot_are_found() {
        let served = |session: &str, from: u64, until: u64| {
            let value = json!({"member": session, "serves": [7], "until": until});
            Event {
                session: Some(session.to_owned()),
                ..Event::observed(from, "served", value)
            }
        };
        let violations_with = |first_until| {
            let events = vec![served("a", 10, first_until), served("b", 20, 30)];
            overlaps(events)
        };
        assert_eq!(violations_with(20), 0);
        assert_eq!(violations_with(21), 1);
    }
}
