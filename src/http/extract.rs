//! The extractors that parse the parts of a call into core types.
//!
//! Unknown and duplicate fields and parameters are rejected with an error that identifies them.
//! Ignoring them would hide mistakes: with a misspelled `wait_ms`, for example, the request would
//! silently not wait for the lock.
//!
//! A body must have the content type `application/json`. This requirement also protects nodes that
//! listen on a loopback address from cross-site requests: a web page can make a browser post a form
//! to any address, but cannot make it post JSON.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, Uri, header};
use lockring_client::wire::header::{LAST_EVENT_ID, PREFER, RESPOND_ASYNC, SEEN};
use lockring_client::wire::{Consistency, ErrorCode, route};
use lockring_core::{
    Invalid, LockName, MemberName, NodeId, RequestId, RingName, SessionId, limits,
};
use serde::de::DeserializeOwned;
use serde_json::value::to_raw_value;

use super::api::Api;
use super::body::{LARGE_BYTES, parse, read};
use super::call::{Call, Client, FromCall, Input};
use super::check::{identifier, integer};
use super::error::ApiError;
use super::fields::{Fields, Name, Source};
use crate::access::{Caller, Lane};
use crate::service::{self, Freshness, IdempotencyKey, Polling, Service};

impl FromCall for Caller {
    async fn from_call(call: &mut Call) -> Result<Self, ApiError> {
        let Client { api, peer, tenant } = &call.client;
        Ok(Self {
            service: api.service.clone(),
            tenant: tenant.clone().expect("the operation needs a permission"),
            budget: Arc::clone(&peer.admitted.budget),
        })
    }
}

impl FromCall for Client {
    async fn from_call(call: &mut Call) -> Result<Self, ApiError> {
        Ok(call.client.clone())
    }
}

impl FromCall for State<Api> {
    async fn from_call(call: &mut Call) -> Result<Self, ApiError> {
        Ok(Self(call.client.api.clone()))
    }
}

impl FromCall for State<Service> {
    async fn from_call(call: &mut Call) -> Result<Self, ApiError> {
        Ok(Self(call.client.api.service.clone()))
    }
}

impl FromCall for HeaderMap {
    async fn from_call(call: &mut Call) -> Result<Self, ApiError> {
        Ok(call.headers().cloned().unwrap_or_default())
    }
}

/// Extracts a path parameter.
pub(super) struct Path<T>(pub(super) T);

/// Extracts the query parameters.
pub(super) struct Query<T>(pub(super) T);

/// Extracts a JSON body. An empty body is treated as `{}`.
pub(super) struct Json<T>(pub(super) T);

/// An object without fields, for endpoints that accept no body or no query parameters.
#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NoFields {}

/// Extracts the `Idempotency-Key` and `Lockring-Seen` headers.
pub(super) struct RequestKey(pub(super) IdempotencyKey);

/// Extracts whether the client accepts status 202, either because it sent `Prefer: respond-async`
/// or because the request is part of a batch.
pub(super) struct Prefer(pub(super) Polling);

/// Extracts the `Last-Event-ID` header: the ID of the event after which a stream resumes.
pub(super) struct LastEventId(pub(super) Option<String>);

/// A reference to a session: either its full ID, or the public 8-character prefix of the ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SessionRef {
    Id(SessionId),
    Prefix(u32),
}

impl SessionRef {
    pub(super) fn parse(text: &str) -> Result<Self, Invalid> {
        match Self::prefix(text) {
            Some(prefix) => Ok(Self::Prefix(prefix)),
            None => SessionId::parse(text).map(Self::Id),
        }
    }

    /// Parses the public prefix of an ID.
    pub(super) fn prefix(text: &str) -> Option<u32> {
        let is_lower_hex = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
        if text.len() != 8 || !text.bytes().all(is_lower_hex) {
            return None;
        }
        u32::from_str_radix(text, 16).ok()
    }
}

/// Implements the [`Path`] extractor for the listed types. Each entry specifies the parameter's
/// name and the position of its segment in the path.
macro_rules! in_path {
    ($($type:ty: $name:literal at $at:literal,)+) => {$(
        impl FromCall for Path<$type> {
            async fn from_call(call: &mut Call) -> Result<Self, ApiError> {
                identifier($name, &segment(&call.uri, $name, $at)?, <$type>::parse).map(Self)
            }
        }
    )+};
}

in_path! {
    LockName: "name" at 3,
    SessionId: "id" at 3,
    SessionRef: "id" at 3,
    RingName: "ring" at 3,
    MemberName: "member" at 5,
}

impl FromCall for Path<NodeId> {
    async fn from_call(call: &mut Call) -> Result<Self, ApiError> {
        let id = segment(&call.uri, "id", 4)?;
        integer("id", &id, 1..=u64::from(u32::MAX)).map(Self)
    }
}

impl<T: DeserializeOwned + Send> FromCall for Query<T> {
    async fn from_call(call: &mut Call) -> Result<Self, ApiError> {
        query(&call.uri).map(Self)
    }
}

impl<T: DeserializeOwned + Send + 'static> FromCall for Json<T> {
    async fn from_call(call: &mut Call) -> Result<Self, ApiError> {
        let budget = &call.client.peer.admitted.budget;
        let (body, _charge) = match &mut call.input {
            Input::Request { headers, body } => {
                let (body, charge) = read(body, budget, call.client.api.timeouts.body).await?;
                call.client.peer.has_unread_body.store(false, Relaxed);
                if !body.is_empty() && !has_json_type(headers) {
                    return Err(ApiError::not_json());
                }
                (body, Some(charge))
            }
            Input::Entry { body, .. } => (std::mem::take(body), None),
        };
        if body.len() <= LARGE_BYTES {
            return parse(if body.is_empty() { b"{}" } else { &body }).map(Self);
        }

        // Renewals use a separate lane, so that they do not wait behind other large bodies.
        let path = call.uri.path();
        let lane = if path.starts_with(route::SESSIONS) && path.ends_with("/renew") {
            Lane::HighPriority
        } else {
            Lane::Bodies
        };
        let parsed = Box::pin(budget.compute(lane, move || parse(&body)));
        parsed.await.map(Self)
    }
}

fn has_json_type(headers: &HeaderMap) -> bool {
    let media_type = headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
        .and_then(|value| value.split(';').next());
    media_type.is_some_and(|json| json.trim().eq_ignore_ascii_case("application/json"))
}

impl FromCall for RequestKey {
    async fn from_call(call: &mut Call) -> Result<Self, ApiError> {
        let Some(key) = call.idempotency_key().map(String::from_utf8_lossy) else {
            return Ok(Self(IdempotencyKey::Absent));
        };
        let id = identifier("Idempotency-Key", &key, RequestId::of_key)?;
        let seen = match &call.input {
            Input::Request { headers, .. } => headers
                .get(SEEN)
                .map(|seen| integer("Lockring-Seen", &header_text(seen), 0..=u64::MAX))
                .transpose()?,
            Input::Entry { seen, .. } => *seen,
        };
        Ok(Self(IdempotencyKey::Client { id, seen }))
    }
}

impl FromCall for Prefer {
    async fn from_call(call: &mut Call) -> Result<Self, ApiError> {
        let Some(headers) = call.headers() else {
            return Ok(Self(Polling::Short));
        };

        // Each `Prefer` header is a comma-separated list of preferences, which can have parameters
        // after a semicolon (RFC 7240).
        let preferences: Vec<_> = headers
            .get_all(PREFER)
            .iter()
            .flat_map(|line| line.to_str().unwrap_or_default().split(','))
            .filter_map(|preference| preference.split(';').next())
            .map(str::trim)
            .collect();
        let window = preferences.iter().copied().find_map(wait_preference);
        if preferences
            .iter()
            .any(|name| name.eq_ignore_ascii_case(RESPOND_ASYNC))
        {
            Ok(Self(window.map_or(Polling::Long, Polling::Within)))
        } else {
            Ok(Self(Polling::Off))
        }
    }
}

/// Parses the preference `wait=SECONDS`. RFC 7240 says to ignore a preference that is invalid.
fn wait_preference(preference: &str) -> Option<Duration> {
    let (name, seconds) = preference.split_once('=')?;
    let seconds = seconds.trim().parse().ok()?;
    let is_wait = name.trim().eq_ignore_ascii_case("wait");
    is_wait.then(|| Duration::from_secs(seconds))
}

impl FromCall for LastEventId {
    async fn from_call(call: &mut Call) -> Result<Self, ApiError> {
        let id = call.header(LAST_EVENT_ID).map(header_text);
        Ok(Self(id.map(Cow::into_owned)))
    }
}

impl LastEventId {
    /// Returns the position after which a stream resumes.
    ///
    /// The header takes precedence over the `after` parameter, because a browser reconnects with
    /// the original URL, in which `after` is out of date.
    pub(super) fn or<T: std::str::FromStr>(
        self,
        after: Option<String>,
        bound: &str,
    ) -> Result<Option<T>, ApiError> {
        let (field, text) = match (self.0, after) {
            (Some(id), _) => ("Last-Event-ID", id),
            (None, Some(after)) => ("after", after),
            (None, None) => return Ok(None),
        };
        text.parse()
            .map(Some)
            .map_err(|_| ApiError::invalid(field, text, bound))
    }
}

fn header_text(value: &HeaderValue) -> Cow<'_, str> {
    String::from_utf8_lossy(value.as_bytes())
}

/// Decodes a segment of the path. `at` counts from 1: in `/v1/locks/a`, segment 3 is `a`. `field`
/// is the name of the segment in error messages.
pub(super) fn segment<'a>(uri: &'a Uri, field: &str, at: usize) -> Result<Cow<'a, str>, ApiError> {
    let raw = uri.path().split('/').nth(at).unwrap_or_default();
    decode(raw).ok_or_else(|| ApiError::invalid(field, raw, "percent-encoded UTF-8"))
}

/// Decodes percent-encoding. Returns `None` if an escape sequence is malformed or the result is not
/// valid UTF-8.
fn decode(raw: &str) -> Option<Cow<'_, str>> {
    if !raw.contains('%') {
        return Some(Cow::Borrowed(raw));
    }
    let mut bytes = Vec::with_capacity(raw.len());
    let mut rest = raw.bytes();
    while let Some(byte) = rest.next() {
        if byte != b'%' {
            bytes.push(byte);
            continue;
        }
        let high = char::from(rest.next()?).to_digit(16)?;
        let low = char::from(rest.next()?).to_digit(16)?;
        bytes.push(u8::try_from(high * 16 + low).expect("two hexadecimal digits are a byte"));
    }
    String::from_utf8(bytes).ok().map(Cow::Owned)
}

/// Parses the query string.
pub(super) fn query<T: DeserializeOwned>(uri: &Uri) -> Result<T, ApiError> {
    let pairs = axum::extract::Query::<Vec<(String, String)>>::try_from_uri(uri)
        .map_err(|error| ApiError::new(ErrorCode::Malformed, error.body_text()))?;
    // Validate `limit` separately, because its valid range is narrower than the range of its type.
    for (_, value) in pairs.0.iter().filter(|(field, _)| field == "limit") {
        integer("limit", value, 1..=limits::PAGE_ROWS_MAX as u64)?;
    }

    // Present each value as a JSON string, so that `Fields` can deserialize the query like a body.
    let as_json = |(_, value): &(_, String)| to_raw_value(value).expect("a string is JSON");
    let values: Vec<_> = pairs.0.iter().map(as_json).collect();
    let names = pairs.0.iter().map(|(name, _)| Name::Field(name.clone()));
    Fields(names.zip(values.iter().map(AsRef::as_ref)).collect()).read(Source::Query)
}

/// Converts the `consistency` and `min_revision` parameters into a [`Freshness`].
#[deny(clippy::wildcard_enum_match_arm)]
pub(super) fn freshness(consistency: Option<Consistency>, min_revision: Option<u64>) -> Freshness {
    Freshness {
        consistency: match consistency.unwrap_or_default() {
            Consistency::Linearizable => service::Consistency::Linearizable,
            Consistency::Stale => service::Consistency::Stale,
            _ => unreachable!("clippy checks that all variants are listed"),
        },
        min_revision,
    }
}

/// Returns the page size: `limit`, or the default if the client did not specify a limit.
pub(super) fn page_size(limit: Option<u32>) -> usize {
    limit.map_or(limits::PAGE_ROWS_DEFAULT, |limit| limit as usize)
}

#[cfg(test)]
mod tests {
    use lockring_client::wire::LocksQuery;

    use super::*;
    use crate::http::body::tests::invalid;

    #[test]
    fn invalid_query_is_reported_with_field_value_and_bound() {
        let parse = |text: &str| query::<LocksQuery>(&format!("/x?{text}").parse().unwrap());
        let parsed = parse("prefix=a%2Fb+c&limit=7&consistency=stale&min_revision=3").unwrap();
        assert_eq!(parsed.prefix.unwrap(), "a/b c");
        assert_eq!(parsed.consistency, Some(Consistency::Stale));
        assert_eq!(parse("").unwrap(), LocksQuery::default());
        for (text, field, value, bound) in [
            ("limit=0", "limit", "0", "an integer between 1 and 1000"),
            ("limit=x", "limit", "x", "an integer between 1 and 1000"),
            ("limit=1&limit=2", "limit", "1", "given once"),
            (
                "consistency=x",
                "consistency",
                "x",
                "one of `linearizable`, `stale`",
            ),
            (
                "min_revision=x",
                "min_revision",
                "x",
                "a non-negative integer",
            ),
        ] {
            let expected = (field.to_owned(), value.to_owned(), bound.to_owned());
            assert_eq!(invalid(parse(text)), expected);
        }
    }

    #[test]
    fn path_segment_is_decoded_once_and_must_be_utf8() {
        assert_eq!(decode("a%2Fb%20%C3%A9").unwrap(), "a/b é");
        assert_eq!(decode("a%252F").unwrap(), "a%2F");
        for wrong in ["%", "%2", "%zz", "%ff", "a%+1"] {
            assert_eq!(decode(wrong), None, "{wrong}");
        }
    }
}
