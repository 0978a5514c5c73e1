//! The `cache` workload, which checks that the cache never returns a stale value.
//!
//! Half of the clients write increasing numbers to their own keys and read the keys back from
//! random cache nodes. The remaining clients only read the writers' keys.

use std::collections::HashMap;

use rand::RngExt;
use serde_json::{Value, json};

use crate::checker::rule::{Findings, Rule};
use crate::client::{self, CLIENTS_PER_WORKLOAD, Client, Reply, Resp};
use crate::history::{Call, Event, History, Kind};

/// The number of writers. Clients with an even number write.
const WRITERS: usize = CLIENTS_PER_WORKLOAD as usize / 2;

pub(super) async fn run(mut client: Client) {
    if client.number.is_multiple_of(2) {
        run_writer(&mut client).await;
    } else {
        run_reader(&mut client).await;
    }
}

/// Returns the name of a writer's `nth` key.
///
/// A write that got no reply may still take effect later and overwrite a newer value. After such a
/// write, the writer therefore switches to its next key.
fn key(writer: u64, nth: u64) -> String {
    format!("cache/{writer}/{nth}")
}

/// Records the start of a call, and sends the command to a random cache node.
async fn request(
    client: &mut Client,
    event: &mut Event,
    arguments: &[&str],
) -> anyhow::Result<Reply> {
    let index = client.rng.random_range(0..client.spec.caches.len());
    let address = client.spec.caches[index].clone();
    event.node = u64::try_from(index + 1).ok();
    client.invoke(event);
    Resp::connect(&address).await?.request(arguments).await
}

/// Writes increasing numbers to the client's current key, and reads the key twice after each write.
async fn run_writer(client: &mut Client) {
    let mut nth = 0;
    let mut value = 0_u64;
    while client.is_running() {
        let name = key(client.number, nth);
        value += 1;
        let mut event = Event {
            value: Some(json!(value)),
            ..client::draft("set", &name, None)
        };

        let set = ["SET", &name, &value.to_string()];
        match request(client, &mut event, &set).await {
            Ok(Reply::Text(_)) => client.complete(Kind::Ok, event),
            // No node could serve the slot, so the write had no effect.
            Ok(Reply::Error(error)) if error.starts_with("UNAVAILABLE ") => {
                let error = Some(error);
                client.complete(Kind::Fail, Event { error, ..event });
            }
            Ok(other) => {
                let error = Some(format!("{other:?}"));
                client.complete(Kind::Info, Event { error, ..event });
            }
            Err(error) => {
                nth += 1;
                let error = Some(format!("{error:#}"));
                client.complete(Kind::Info, Event { error, ..event });
            }
        }

        for _ in 0..2 {
            get(client, &name).await;
        }
        client.think().await;
    }
}

/// Reads a key from a random cache node. Returns whether the read was a cache hit.
async fn get(client: &mut Client, name: &str) -> bool {
    let mut event = client::draft("get", name, None);
    let (kind, value, error) = match request(client, &mut event, &["GET", name]).await {
        Ok(Reply::Nil) => (Kind::Ok, Value::Null, None),
        Ok(Reply::Text(text)) => (Kind::Ok, json!(text.parse::<u64>().ok()), None),
        Ok(Reply::Error(error)) => (Kind::Fail, Value::Null, Some(error)),
        Err(error) => (Kind::Fail, Value::Null, Some(format!("{error:#}"))),
    };
    let is_hit = !value.is_null();
    let value = Some(value);
    let result = Event {
        value,
        error,
        ..event
    };
    client.complete(kind, result);
    is_hit
}

/// Reads each writer's current key in a loop. Occasionally probes the writer's next key, and
/// switches to that key once it has a value.
async fn run_reader(client: &mut Client) {
    let mut current = [0; WRITERS];
    while client.is_running() {
        // Writers have the even client numbers. `nth` is the index of the writer's current key.
        for (writer, nth) in (0..).step_by(2).zip(&mut current) {
            get(client, &key(writer, *nth)).await;
            if client.percent_chance(20) && get(client, &key(writer, *nth + 1)).await {
                *nth += 1;
            }
        }
        client.think_briefly(2).await;
    }
}

const NOT_STALE: &str = "a cache may lose values, but never returns one that is older than a \
    value that was acknowledged or read before, even after slots migrate";
const COUNTERS_SURVIVE: &str = "restarting cache nodes resets no counter, or at most a tenth of \
    the counters in use if the cache is full";

pub(super) const RULES: [Rule; 2] = [
    Rule {
        name: "no-stale-reads",
        promises: &[NOT_STALE],
        check: check_values,
    },
    Rule {
        name: "no-lost-counters",
        promises: &[COUNTERS_SURVIVE],
        check: check_counters,
    },
];

/// Checks the counter losses that the `cache-restart` fault recorded.
fn check_counters(history: &History, findings: &mut Findings) {
    for event in history.observed("counters") {
        let value = event.value.as_ref().unwrap_or(&Value::Null);
        let all = value["counters"].as_u64().unwrap_or_default();
        let lost = value["lost"].as_u64().unwrap_or_default();
        findings.checked += 1;
        let allowed = if value["full"] == true { all / 10 } else { 0 };
        if lost > allowed {
            findings.report_events(
                COUNTERS_SURVIVE,
                format!("{lost} of {all} counters were reset"),
                [event],
            );
        }
    }
}

/// Checks that no read returns a lower number than a call that completed before the read started.
/// Cache misses are ignored.
fn check_values(history: &History, findings: &mut Findings) {
    let calls = history.calls().iter();
    let mut by_key: HashMap<&str, Vec<&Call>> = HashMap::new();
    for call in calls.filter(|call| ["set", "get"].contains(&&*call.f)) {
        if call.is_ok() && number_in_value(call).is_some() {
            by_key.entry(call.key()).or_default().push(call);
        }
    }

    for (key, calls) in by_key {
        let mut by_stop = calls.clone();
        by_stop.sort_by_key(|call| call.stop);
        let mut ended = by_stop.into_iter().peekable();
        let mut latest: Option<&Call> = None;

        // `calls` are sorted by start time.
        for call in calls {
            while let Some(before) = ended.next_if(|before| before.stop <= call.start) {
                if latest.is_none_or(|latest| number_in_value(before) > number_in_value(latest)) {
                    latest = Some(before);
                }
            }

            if call.f != "get" {
                continue;
            }
            findings.checked += 1;
            if let Some(latest) =
                latest.filter(|latest| number_in_value(call) < number_in_value(latest))
            {
                let message = format!("{key}: an old value was returned after a newer one");
                findings.report_calls(NOT_STALE, message, [latest, call]);
            }
        }
    }
}

/// The number that was written or read. Each key has one writer, whose numbers increase.
fn number_in_value(call: &Call) -> Option<u64> {
    call.value.as_ref().and_then(Value::as_u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(process: i64, f: &str, from: u64, value: Value) -> [Event; 2] {
        let event = Event {
            t: from,
            process,
            kind: Kind::Invoke,
            f: f.to_owned(),
            key: Some("a".to_owned()),
            ..Event::default()
        };
        let done = Event {
            t: from + 5,
            kind: Kind::Ok,
            value: Some(value),
            ..event.clone()
        };
        [event, done]
    }

    /// The numbers of violations and of checked cases.
    fn counts(check: fn(&History, &mut Findings), events: Vec<Event>) -> (usize, u64) {
        let mut findings = Findings::default();
        check(&History::new(events), &mut findings);
        (findings.violations.len(), findings.checked)
    }

    #[test]
    fn stale_values_are_found_and_lost_values_are_allowed() {
        let older = |value: Value| {
            let events = [
                call(1, "set", 0, json!(1)),
                call(1, "set", 10, json!(2)),
                call(2, "get", 20, value),
            ];
            counts(check_values, events.concat())
        };
        assert_eq!(older(json!(2)), (0, 1));
        assert_eq!(older(Value::Null), (0, 0));
        assert_eq!(older(json!(1)), (1, 1));
    }
}
