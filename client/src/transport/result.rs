//! Converts the result of an attempt into a decoded response or an [`Error`].

use std::time::Duration;

use serde::de::DeserializeOwned;

use super::endpoints::Server;
use super::response::Response;
use crate::countdown::BootTime;
use crate::error::{Error, Source};
use crate::wire::{Certainty, Problem};

/// The maximum length of a non-lockring response body that is quoted in an error message.
const EXPLANATION_BYTES_MAX: usize = 200;
/// The explanation for a non-lockring response whose body cannot be quoted.
const NOT_A_LOCKRING_ERROR: &str = "the body is not a lockring error";

/// The response to a successful request.
#[derive(Clone, Debug)]
pub(crate) struct TimedResponse<T> {
    /// The time just before the request was sent. Local deadlines are measured from this time.
    pub(crate) sent: BootTime,
    /// The cluster's revision, if the response reports it.
    pub(crate) revision: Option<u64>,
    pub(crate) body: T,
}

/// Parses the body of a successful response, given its status.
pub(crate) type Decode<T> = fn(u16, &[u8]) -> serde_json::Result<T>;

/// The [`Decode`] function for a response whose type does not depend on the status.
pub(crate) fn from_json<T: DeserializeOwned>(_status: u16, body: &[u8]) -> serde_json::Result<T> {
    serde_json::from_slice(body)
}

/// Builds the error for an attempt that got no response from `server`. `within` is the timeout that
/// the error message reports.
pub(crate) fn no_answer(
    server: &Server,
    within: Duration,
    why: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    certainty: Certainty,
) -> Error {
    Error::NoAnswer {
        within,
        server: server.endpoint.url().to_owned(),
        source: Source::new(why),
        certainty,
    }
}

pub(crate) fn timed_out(server: &Server, within: Duration) -> Error {
    no_answer(server, within, "timed out", Certainty::Unknown)
}

/// Builds the error for a response that did not come from lockring, such as a proxy's error page.
fn foreign(status: u16, error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    Error::Foreign {
        status,
        source: Source::new(error),
        certainty: Certainty::Unknown,
    }
}

/// Rejects a 2xx response that lacks the lockring headers, even if its body looks valid, because it
/// did not come from a node. One of the two headers is enough, because a node that has not yet
/// joined a cluster sends only `Lockring-Revision`.
pub(crate) fn check_from_node(response: &Response<'_>) -> Result<(), Error> {
    let is_from_a_node = response.cluster.is_some() || response.revision.is_some();
    if (200..300).contains(&response.status) && !is_from_a_node {
        return Err(foreign(
            response.status,
            "the lockring response headers are missing",
        ));
    }
    Ok(())
}

/// Decodes the body of a 2xx response, or converts any other response into an error.
pub(crate) fn decode_body<T>(status: u16, body: &[u8], decode: Decode<T>) -> Result<T, Error> {
    match status {
        200..300 => decode(status, body).map_err(|error| foreign(status, error)),
        _ => Err(rejection(status, body)),
    }
}

/// Builds the error for a response with a status other than 2xx.
pub(crate) fn rejection(status: u16, body: &[u8]) -> Error {
    match serde_json::from_slice::<Box<Problem>>(body) {
        Ok(problem) => Error::Refused {
            certainty: problem.certainty,
            problem,
        },
        Err(_) => foreign(status, explanation(body).unwrap_or(NOT_A_LOCKRING_ERROR)),
    }
}

/// Returns the response body if it is a single short line of text that can be quoted in an error
/// message. For example, a node's TLS port responds to plain HTTP with such a line.
fn explanation(body: &[u8]) -> Option<&str> {
    let text = str::from_utf8(body).ok()?.trim();
    let is_printable_ascii = text.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    (is_printable_ascii && (1..=EXPLANATION_BYTES_MAX).contains(&text.len())).then_some(text)
}
