//! Checks the client against `tests/vectors/clients.json`, which all clients share.

use std::time::Duration;

use serde_json::{Value, json};

use crate::countdown::{BootTime, countdown_end, millis};
use crate::session::renewals;
use crate::transport::token::Token;
use crate::transport::{acquire, attempt, batch, endpoints, result, stream};
use crate::wire::{ErrorCode, Problem};
use crate::{Client, DEFAULT_ENDPOINTS, Error, Fence, durations, release_result};

fn table(name: &str) -> Value {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/vectors/clients.json");
    let tables: Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    tables[name].clone()
}

fn rows(name: &str) -> Vec<Value> {
    serde_json::from_value(table(name)).unwrap()
}

/// Compares a result with the field `expected` of a row, or with its `error` and `secret`.
fn check(row: &Value, expected: &str, result: Result<Value, Error>) {
    match result.map_err(|error| error.to_string()) {
        Ok(value) => assert_eq!(value, row[expected], "{row}"),
        Err(message) => {
            let has = |field| row[field].as_str().is_some_and(|it| message.contains(it));
            assert!(has("error") && !has("secret"), "{row}: {message}");
        }
    }
}

#[test]
fn constants_are_those_of_the_table() {
    let client = Client::new(["a:1"]).unwrap();
    let timeouts = &client.transport().timeouts;
    let own = json!({
        "default_endpoints": DEFAULT_ENDPOINTS,
        // This client leaves the default to the cluster.
        "default_ttl_ms": lockring_core::limits::TTL_MS_DEFAULT,
        "call_timeout_ms": millis(timeouts.call),
        "attempt_timeout_ms": millis(timeouts.attempt),
        "close_timeout_ms": millis(timeouts.call),
        "health_check_interval_ms": millis(endpoints::HEALTH_CHECK_INTERVAL),
        "health_check_timeout_ms": millis(attempt::HEALTH_CHECK_TIMEOUT),
        "stream_silence_ms": millis(stream::READ_TIMEOUT),
        "renewal_due_divisor": renewals::DUE_DIVISOR,
        "renewal_joins_divisor": renewals::ELIGIBLE_DIVISOR,
        "renewal_timeout_divisor": renewals::HEDGE_DIVISOR,
        "sessions_per_renewal_max": lockring_core::limits::SESSIONS_PER_REQUEST_MAX,
        "hedges_max": renewals::HEDGES_MAX,
        "open_hedges_max": renewals::OPEN_HEDGES_MAX,
        "hedge_interval_ms": millis(renewals::HEDGE_INTERVAL),
        "unbatched_writes_max": batch::UNBATCHED_MAX,
        "batches_max": batch::BATCHES_MAX,
        "batches_with_extra_max": batch::WITH_EXTRA_MAX,
        "extra_batch_delay_ms": millis(batch::EXTRA_DELAY),
        "hold_refresh_divisor": acquire::HOLD_DIVISOR,
        "checkpoint_bytes_max": lockring_core::limits::CHECKPOINT_BYTES_MAX,
    });
    assert_eq!(own, table("constants"));
}

#[cfg(feature = "tls")]
#[test]
fn endpoints_are_parsed_as_in_the_table() {
    let ca = rcgen::generate_simple_self_signed(["a".to_owned()]).unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, ca.cert.pem()).unwrap();
    let tls = crate::Tls::builder().ca_file(file.path()).build().unwrap();

    for row in rows("endpoints") {
        let mut builder = Client::builder().endpoint(row["text"].as_str().unwrap());
        if row["token"] == true {
            builder = builder.token("t");
        }
        if row["tls"] == true {
            builder = builder.tls(tls.clone());
        }
        let urls = builder.build().map(|client| {
            let endpoints = client.endpoints();
            for endpoint in &endpoints {
                let is_https = endpoint.url().starts_with("https://");
                assert_eq!(endpoint.tls().is_some(), is_https, "{row}");
            }
            endpoints
                .iter()
                .map(|endpoint| json!(endpoint.url()))
                .collect()
        });
        check(&row, "urls", urls);
    }
}

#[test]
fn tokens_are_cleaned_as_in_the_table() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for row in rows("tokens") {
        let text = row["text"].as_str().unwrap();
        std::fs::write(&file, text).unwrap();
        for token in [
            Token::from_string(text),
            Token::from_file(file.path().into()),
        ] {
            check(&row, "token", token.check().map(|()| json!(token.get())));
        }
    }
}

#[cfg(target_os = "linux")]
#[test]
fn token_file_can_be_a_pipe() {
    use std::io::Write;
    use std::os::fd::AsRawFd;

    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(b"hunter2\n").unwrap();
    drop(writer);
    let token = Token::from_file(format!("/proc/self/fd/{}", reader.as_raw_fd()).into());
    token.check().unwrap();
    assert_eq!(token.get(), "hunter2");
}

#[test]
fn durations_are_checked_as_in_the_table() {
    for row in rows("durations") {
        let range = match row["setting"].as_str().unwrap() {
            "ttl" => durations::TTL,
            "lock_delay" => durations::LOCK_DELAY,
            "max_hold" => durations::MAX_HOLD,
            "period" => durations::PERIOD,
            other => panic!("unknown setting {other}"),
        };
        // A `Duration` cannot be negative.
        if let Ok(micros) = u64::try_from((row["ms"].as_f64().unwrap() * 1e3) as i64) {
            let duration = Duration::from_micros(micros);
            let sent = range.check(Some(duration)).ok().map(|()| millis(duration));
            assert_eq!(json!(sent), row["sent_ms"], "{row}");
        }
    }
}

#[test]
fn deadlines_are_those_of_the_table() {
    let sent = BootTime::from_nanos(7);
    for row in rows("deadlines") {
        let reported = Duration::from_millis(row["reported_ms"].as_u64().unwrap());
        let valid = sent.until(countdown_end(sent, reported));
        assert_eq!(millis(valid), row["valid_ms"], "{row}");
    }
}

#[test]
fn closes_are_judged_as_in_the_table() {
    for row in rows("closes") {
        let mut body = json!(Problem::new(ErrorCode::SessionGone, ""));
        body.as_object_mut()
            .unwrap()
            .extend(row["body"].as_object().unwrap().clone());
        let status = row["status"].as_u64().unwrap().try_into().unwrap();
        let closed = result::decode_body(status, body.to_string().as_bytes(), result::from_json);
        let verdict = match release_result(closed, &[Fence::claimed(7)]) {
            Ok(()) => "released",
            Err(Error::Lost(_)) => "lost",
            Err(error) => panic!("{row}: {error}"),
        };
        assert_eq!(verdict, row["result"], "{row}");
    }
}
