//! The axum extractors that parse the parts of a request into core types.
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
use std::time::Duration;

use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::{HeaderMap, Uri, header, request::Parts};
use lockring_client::wire::header::{IDEMPOTENCY_KEY, LAST_EVENT_ID, PREFER, RESPOND_ASYNC, SEEN};
use lockring_client::wire::{Consistency, ErrorCode, route};
use lockring_core::{
    Invalid, LockName, MemberName, NodeId, RequestId, RingName, SessionId, limits,
};
use serde::de::DeserializeOwned;
use serde_json::value::to_raw_value;

use super::api::Api;
use super::body::{LARGE_BYTES, parse, read};
use super::check::{identifier, integer};
use super::error::ApiError;
use super::fields::{Fields, Name, Source};
use super::peer::Peer;
use crate::access::{Caller, ConnectionBudget, Lane};
use crate::service::{self, Freshness, IdempotencyKey, Polling};

impl FromRequestParts<Api> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &Api) -> Result<Self, ApiError> {
        Ok(Self {
            service: api.service.clone(),
            tenant: parts
                .extensions
                .get()
                .cloned()
                .expect("the router adds it to each request"),
            budget: Arc::clone(budget_of(parts)),
        })
    }
}

fn budget_of(parts: &Parts) -> &Arc<ConnectionBudget> {
    let peer: &Arc<Peer> = parts.extensions.get().expect("each request has one");
    &peer.admitted.budget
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
        let is_lower_hex = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
        match u32::from_str_radix(text, 16) {
            Ok(prefix) if text.len() == 8 && text.bytes().all(is_lower_hex) => {
                Ok(Self::Prefix(prefix))
            }
            _ => SessionId::parse(text).map(Self::Id),
        }
    }
}

/// Implements the [`Path`] extractor for the listed types. Each entry specifies the parameter's
/// name and the position of its segment in the path.
macro_rules! in_path {
    ($($type:ty: $name:literal at $at:literal,)+) => {$(
        impl FromRequestParts<Api> for Path<$type> {
            type Rejection = ApiError;

            async fn from_request_parts(parts: &mut Parts, _: &Api) -> Result<Self, ApiError> {
                identifier($name, &segment(&parts.uri, $name, $at)?, <$type>::parse).map(Self)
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

impl FromRequestParts<Api> for Path<NodeId> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &Api) -> Result<Self, ApiError> {
        let id = segment(&parts.uri, "id", 4)?;
        integer("id", &id, 1..=u64::from(u32::MAX)).map(Self)
    }
}

impl<T: DeserializeOwned> FromRequestParts<Api> for Query<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &Api) -> Result<Self, ApiError> {
        query(&parts.uri).map(Self)
    }
}

impl<T: DeserializeOwned + Send + 'static> FromRequest<Api> for Json<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, api: &Api) -> Result<Self, ApiError> {
        let (parts, body) = request.into_parts();
        let budget = budget_of(&parts);
        let (body, _charge) = read(body, budget, api.timeouts.body).await?;
        if body.is_empty() {
            return parse(b"{}").map(Self);
        }

        let media_type = parts
            .headers
            .get(header::CONTENT_TYPE)
            .and_then(|value| value.to_str().ok())
            .and_then(|value| value.split(';').next());
        if !media_type.is_some_and(|json| json.trim().eq_ignore_ascii_case("application/json")) {
            return Err(ApiError::not_json());
        }

        // Renewals use a separate lane, so that they do not wait behind other large bodies.
        let path = parts.uri.path();
        let lane = if path.starts_with(route::SESSIONS) && path.ends_with("/renew") {
            Lane::HighPriority
        } else {
            Lane::Bodies
        };
        let parsed = if body.len() > LARGE_BYTES {
            Box::pin(budget.compute(lane, move || parse(&body))).await
        } else {
            parse(&body)
        };
        parsed.map(Self)
    }
}

impl FromRequestParts<Api> for RequestKey {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &Api) -> Result<Self, ApiError> {
        let Some(key) = header_text(&parts.headers, IDEMPOTENCY_KEY) else {
            return Ok(Self(IdempotencyKey::Absent));
        };
        let id = identifier("Idempotency-Key", &key, RequestId::of_key)?;
        let seen = header_text(&parts.headers, SEEN)
            .map(|seen| integer("Lockring-Seen", &seen, 0..=u64::MAX))
            .transpose()?;
        Ok(Self(IdempotencyKey::Client { id, seen }))
    }
}

impl FromRequestParts<Api> for Prefer {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &Api) -> Result<Self, ApiError> {
        if api.in_batch {
            return Ok(Self(Polling::Short));
        }

        // Each `Prefer` header is a comma-separated list of preferences, which can have parameters
        // after a semicolon (RFC 7240).
        let preferences: Vec<_> = parts
            .headers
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

impl FromRequestParts<Api> for LastEventId {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &Api) -> Result<Self, ApiError> {
        Ok(Self(header_text(&parts.headers, LAST_EVENT_ID)))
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

fn header_text(headers: &HeaderMap, name: &str) -> Option<String> {
    let value = headers.get(name)?;
    Some(String::from_utf8_lossy(value.as_bytes()).into_owned())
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
