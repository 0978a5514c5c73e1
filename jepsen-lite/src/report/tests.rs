//! Reports of hand-written histories.

use rand::RngExt;
use serde_json::json;

use super::*;
use crate::clock::MS;
use crate::history::{Event, Kind};
use crate::nemesis::Fault;
use crate::random;

/// A call that runs from `from` to `until`, in milliseconds. `number` is both the process number
/// and the fencing token.
fn call(number: u64, f: &str, [from, until]: [u64; 2], kind: Kind) -> [Event; 2] {
    let event = |ms, kind| Event {
        t: ms * MS,
        process: number.cast_signed(),
        kind,
        f: f.to_owned(),
        key: Some("a".to_owned()),
        fence: Some(number),
        ..Event::default()
    };
    [event(from, Kind::Invoke), event(until, kind)]
}

fn fault(kind: &str, [from, until]: [u64; 2]) -> Event {
    let fault = Fault {
        kind: kind.to_owned(),
        outcome: Ok("node 1".to_owned()),
        from: from * MS,
        until: until * MS,
    };
    fault.event()
}

fn report(events: Vec<Event>) -> String {
    let history = History::new(events);
    let file = tempfile::NamedTempFile::new().unwrap();
    write(file.path(), &history, &Results::from_history(&history)).unwrap();
    fs::read_to_string(file).unwrap()
}

#[test]
fn summary_has_all_outcomes_and_the_longest_outage_with_its_faults() {
    let mut events = vec![fault("pause", [0, 50]), fault("kill", [150, 900])];
    events.extend(call(1, "open", [0, 100], Kind::Ok));
    events.extend(call(2, "holders", [500, 600], Kind::Ok));
    events.extend(call(3, "open", [200, 900], Kind::Info));
    events.extend(call(4, "open", [1_000, 1_600], Kind::Ok));
    for (number, error) in (5..).zip(["held", "too late [wait_timeout]", "unready"]) {
        let [sent, mut response] = call(number, "acquire", [300, 400], Kind::Fail);
        response.error = Some(error.to_owned());
        events.extend([sent, response]);
    }

    let report = report(events);
    assert!(report.contains("3 ok, 2 rejected (such as a held lock), 1 failed, 1 with an unknown"));
    assert!(report.contains("1.50 s, from 0.10 s, during kill (node 1)."));
}

/// While the clients are stopping, few of them still make calls. The resulting gaps must not be
/// reported as an outage.
#[test]
fn time_in_which_the_clients_stop_is_no_outage() {
    let mut events = vec![Event::observed(400 * MS, "stop", json!({}))];
    events.extend(call(1, "open", [0, 300], Kind::Ok));
    events.extend(call(2, "acquire", [300, 9_000], Kind::Ok));
    assert!(report(events).contains("0.30 s, from 0.00 s"));
}

#[test]
fn wait_for_a_lock_is_no_latency() {
    for (wait_ms, expected) in [(0, Some(7.0)), (400, None)] {
        let mut events = call(1, "acquire", [0, 7], Kind::Ok);
        events[0].value = Some(json!({"wait_ms": wait_ms}));
        let history = History::new(events.into());
        assert_eq!(plots::latency_ms(&history.calls()[0]), expected);
    }
}

#[test]
fn only_exclusive_leases_are_shown_as_overlapping() {
    for (second_mode, is_shown) in [("shared", false), ("exclusive", true)] {
        let mut events = Vec::new();
        for (number, mode) in [(1, "shared"), (2, second_mode)] {
            let mut acquire = call(number, "acquire", [0, number], Kind::Ok);
            acquire[0].value = Some(json!({"mode": mode}));
            events.extend(acquire);
            events.extend(call(number, "release", [100, 101], Kind::Ok));
        }
        assert_eq!(report(events).contains("class=overlap"), is_shown);
    }
}

/// These calls already saturate the plots and the timeline, so more calls would not enlarge the
/// report.
#[test]
fn report_of_an_hour_has_at_most_two_megabytes() {
    let mut rng = random::rng(1, "report");
    let mut events = Vec::new();
    for number in 0..36_000 {
        let from = number * 100;
        let ms = 10_f64.powf(rng.random_range(0.0..4.0)) as u64;
        let kind = [Kind::Ok, Kind::Ok, Kind::Fail, Kind::Info][number as usize % 4];
        for mut event in call(number, "acquire", [from, from + ms], kind) {
            event.key = Some(format!("lock/{}", number % 61));
            event.session = Some(format!("{number:08x}"));
            event.fence = Some(8_172_372_361_217 + number);
            events.push(event);
        }
        if number % 10 == 0 {
            events.push(fault("partition", [from, from + 3_000]));
        }
    }

    let bytes = report(events).len();
    assert!(bytes <= 2_000_000, "{bytes}");
}

#[test]
fn recorded_result_that_cannot_be_read_does_not_disappear() {
    let recorded = Event {
        process: crate::history::NEMESIS,
        f: "checked".to_owned(),
        value: Some(json!({"name": "convergence", "verdict": "invalid"})),
        ..Event::default()
    };
    assert!(report(vec![recorded]).contains("the recorded result cannot be read"));
}
