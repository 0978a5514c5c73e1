//! Reads and parses JSON request bodies.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use http_body_util::BodyExt;
use lockring_client::wire::ErrorCode;
use lockring_core::limits;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use tokio::time::timeout;

use super::error::{ApiError, too_large, truncate};
use super::fields::{Fields, Source};
use crate::access::{Charge, ConnectionBudget, Phase};

/// The size above which a body is parsed on a blocking thread, because parsing could occupy a
/// worker thread for longer than one [step](crate::step).
pub(super) const LARGE_BYTES: usize = 32 * 1024;

/// Reads a request body, and fails if that takes longer than `read_timeout`. The body's memory
/// counts toward the connection's budget until the returned [`Charge`] is dropped.
pub(super) async fn read(
    body: &mut Body,
    budget: &Arc<ConnectionBudget>,
    read_timeout: Duration,
) -> Result<(Vec<u8>, Charge), ApiError> {
    if body.size_hint().lower() > limits::BODY_BYTES_MAX as u64 {
        return Err(too_large());
    }

    let malformed = |why: String| ApiError::new(ErrorCode::Malformed, why);
    let mut bytes = Vec::new();
    let mut charge = budget.charge(0);
    let read_frames = async {
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| malformed(error.to_string()))?;
            bytes.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
            if bytes.len() > limits::BODY_BYTES_MAX {
                return Err(too_large());
            }
            charge.set(bytes.capacity());
        }
        Ok(())
    };

    *budget.phase.lock() = Phase::Receiving;
    let result = timeout(read_timeout, read_frames).await;
    *budget.phase.lock() = Phase::Working;
    // The outer error is the timeout, and the inner error comes from `read_frames`.
    result.unwrap_or_else(|_| {
        let timeout_ms = read_timeout.as_millis();
        let why = format!("the request body was not received within {timeout_ms} ms");
        Err(malformed(why))
    })?;
    Ok((bytes, charge))
}

/// Parses a request body, which must be a JSON object.
///
/// `serde_json` produces the value, but its errors do not identify the invalid field in a
/// structured way. [`Fields`] therefore reads the body as well if it is invalid or large, only to
/// find errors.
pub(super) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    // Require a JSON object, because serde would also deserialize a struct from an array of its
    // field values.
    let is_object = body.trim_ascii_start().first() == Some(&b'{');
    let try_deserialize = || serde_json::from_slice(body).ok();
    // Fast path for small bodies. A large body is validated with `Fields` first, because serde_json
    // quotes an invalid value in full in its error, which is slow for a long value.
    if is_object
        && body.len() <= LARGE_BYTES
        && let Some(value) = try_deserialize()
    {
        return Ok(value);
    }

    let malformed = |error| {
        let why = format!("the request body is not valid JSON: {error}");
        ApiError::new(ErrorCode::Malformed, why)
    };
    let invalid =
        |bound| ApiError::invalid("body", truncate(&String::from_utf8_lossy(body)), bound);
    if !is_object {
        serde_json::from_slice::<&RawValue>(body).map_err(malformed)?;
        return Err(invalid("a JSON object"));
    }
    let fields: Fields<'_> = serde_json::from_slice(body).map_err(malformed)?;
    fields.read::<T>(Source::Body)?;
    // `Fields` skips the entries beyond its length limit, so deserializing can still fail.
    try_deserialize().ok_or_else(|| invalid("an object whose lists are within their length limits"))
}

#[cfg(test)]
pub(super) mod tests {
    use lockring_client::wire::{Acquire, AddNode};

    use super::*;
    use crate::step::cpu_time;

    /// The field, value and bound of an `invalid` error.
    pub(in crate::http) fn invalid<T>(parsed: Result<T, ApiError>) -> (String, String, String) {
        match parsed.err() {
            Some(ApiError::Rejected(error)) if error.problem.code == ErrorCode::Invalid => {
                let problem = error.problem;
                (
                    problem.field.unwrap(),
                    problem.value.unwrap(),
                    problem.bound.unwrap(),
                )
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn invalid_body_is_reported_with_field_value_and_bound() {
        let (field, value, bound) = invalid(parse::<Acquire>(br#"{"wait":5}"#));
        assert_eq!((&*field, &*value), ("wait", "5"));
        assert!(bound.contains("`wait_ms`"), "{bound}");

        let (field, value, bound) = invalid(parse::<Acquire>(br#"{"wait_ms":"5s"}"#));
        assert_eq!((&*field, &*value), ("wait_ms", "5s"));
        assert_eq!(bound, "a non-negative integer");

        let (field, value, _) = invalid(parse::<AddNode>(br#"{"id":4,"api":"x"}"#));
        assert_eq!((&*field, &*value), ("peer", ""));

        let (field, _, bound) = invalid(parse::<Acquire>(br#"{"wait_ms":1,"wait_ms":2}"#));
        assert_eq!((&*field, &*bound), ("wait_ms", "given once"));

        for not_an_object in [&b"[]"[..], b"[1]", b"7", b"null", b"\"x\""] {
            let (field, ..) = invalid(parse::<Acquire>(not_an_object));
            assert_eq!(field, "body");
        }
    }

    /// Reporting an invalid field must not build a tree of all values, which takes about 130 ms for
    /// a 1 MB body.
    #[test]
    fn invalid_body_takes_about_as_long_to_explain_as_to_skip() {
        let cost = |work: &dyn Fn()| {
            let started = cpu_time();
            work();
            cpu_time() - started
        };
        for element in ["0,", r#"{"":0},"#, "[[0]],"] {
            let body = format!(r#"{{"x":[{}0]}}"#, element.repeat(20_000));
            let skip = || _ = serde_json::from_str::<&RawValue>(&body).unwrap();
            let explain = || _ = invalid(parse::<Acquire>(body.as_bytes()));

            // The speed of a shared core varies, so only adjacent runs are compared.
            let mut ratios = [(); 15].map(|()| cost(&explain).div_duration_f64(cost(&skip)));
            ratios.sort_by(f64::total_cmp);
            let median = ratios[ratios.len() / 2];
            assert!(median < 2.0, "{element} {ratios:?}");
        }
    }

    #[test]
    fn invalid_json_is_malformed() {
        for body in [&b"{"[..], b"{}{}", b"wait_ms=5", b"\xff", b"{\"a\":01}"] {
            let parsed = parse::<Acquire>(body);
            let Err(ApiError::Rejected(error)) = parsed else {
                panic!("{body:?}")
            };
            assert_eq!(error.problem.code, ErrorCode::Malformed, "{body:?}");
        }
    }
}
