//! Successful responses.

use axum::body::Body;
use axum::http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_FRAME_OPTIONS};
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::response::Response;
use lockring_client::wire;
use lockring_core::Fence;
use serde::Serialize;

use crate::service::ServiceResponse;

pub(super) const JSON: HeaderValue = HeaderValue::from_static("application/json");
pub(super) const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
const HTML: HeaderValue = HeaderValue::from_static("text/html; charset=utf-8");
pub(super) const PROBLEM: HeaderValue = HeaderValue::from_static(wire::CONTENT_TYPE);
const REVISION: HeaderName = HeaderName::from_static(wire::header::REVISION);
const FENCE: HeaderName = HeaderName::from_static(wire::header::FENCE);

/// The initial capacity of the serialization buffer. Most bodies fit, and need only one allocation.
const BODY_BYTES_USUAL: usize = 256;
/// The initial capacity for the headers, including those that are common to all responses.
const HEADERS_USUAL: usize = 8;

/// The response of a handler that has succeeded. An error is converted into this type as well.
#[derive(Debug)]
pub(super) struct Success {
    pub(super) status: StatusCode,
    /// The revision of the write or, for a read, the revision of the state that was read.
    pub(super) revision: Option<u64>,
    fence: Option<Fence>,
    content_type: Option<HeaderValue>,
    /// Further headers, which the response to an entry of a batch omits.
    headers: Vec<(HeaderName, HeaderValue)>,
    body: Content,
}

#[derive(Debug)]
enum Content {
    Json(Vec<u8>),
    Other(Body),
}

impl Success {
    /// Builds a 200 response with a JSON body.
    pub(super) fn json(revision: u64, body: &impl Serialize) -> Self {
        Self::encoded(JSON, to_json(body)).revision(revision)
    }

    /// Builds a 200 response whose body has already been encoded as JSON.
    pub(super) const fn encoded(content_type: HeaderValue, json: Vec<u8>) -> Self {
        Self::with(Some(content_type), Content::Json(json))
    }

    /// Builds a 204 response.
    pub(super) fn no_content() -> Self {
        Self::with(None, Content::Other(Body::empty())).status(StatusCode::NO_CONTENT)
    }

    /// Builds a 200 response with an HTML page that cannot be embedded in a frame, to prevent
    /// clickjacking.
    pub(super) fn page(html: impl Into<Body>) -> Self {
        Self::new(HTML, html)
            .text_header(CONTENT_SECURITY_POLICY, "frame-ancestors 'none'")
            .text_header(X_FRAME_OPTIONS, "DENY")
    }

    /// Builds a 200 response with the JSON body that `render` returns.
    ///
    /// `render` receives the body of `response`, and whether that body is the replayed result of an
    /// earlier attempt of the same request.
    pub(super) fn render<T, B: Serialize>(
        response: ServiceResponse<T>,
        render: impl FnOnce(T, bool) -> B,
    ) -> Self {
        Self::json(response.revision, &render(response.body, response.replayed))
    }

    /// Builds a 200 response with the given content type and body.
    pub(super) fn new(content_type: HeaderValue, body: impl Into<Body>) -> Self {
        Self::with(Some(content_type), Content::Other(body.into()))
    }

    const fn with(content_type: Option<HeaderValue>, body: Content) -> Self {
        Self {
            status: StatusCode::OK,
            revision: None,
            fence: None,
            content_type,
            headers: Vec::new(),
            body,
        }
    }

    pub(super) const fn status(mut self, status: StatusCode) -> Self {
        self.status = status;
        self
    }

    pub(super) const fn revision(mut self, revision: u64) -> Self {
        self.revision = Some(revision);
        self
    }

    pub(super) const fn fence(mut self, fence: Fence) -> Self {
        self.fence = Some(fence);
        self
    }

    pub(super) fn header(mut self, name: HeaderName, value: impl Into<HeaderValue>) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    /// Adds a header. `value` must contain only visible ASCII characters and spaces.
    pub(super) fn text_header(self, name: HeaderName, value: &str) -> Self {
        let value = HeaderValue::from_str(value).expect("the characters are visible ASCII");
        self.header(name, value)
    }

    /// Returns the body if it is JSON.
    pub(super) fn into_json(self) -> Option<Vec<u8>> {
        match self.body {
            Content::Json(json) => Some(json),
            Content::Other(_) => None,
        }
    }

    pub(super) fn into_response(self) -> Response {
        let mut response = Response::new(match self.body {
            Content::Json(json) => json.into(),
            Content::Other(body) => body,
        });
        *response.status_mut() = self.status;

        let headers = response.headers_mut();
        headers.reserve(HEADERS_USUAL);
        headers.extend(self.content_type.map(|value| (CONTENT_TYPE, value)));
        headers.extend(self.revision.map(|revision| (REVISION, revision.into())));
        headers.extend(self.fence.map(|fence| (FENCE, fence.number().into())));
        headers.extend(self.headers);
        response
    }
}

pub(super) fn to_json(body: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(BODY_BYTES_USUAL);
    serde_json::to_writer(&mut bytes, body).expect("wire types can be serialized");
    bytes
}
