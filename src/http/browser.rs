//! Protects the API against cross-site request forgery (CSRF) and DNS rebinding.
//!
//! A web page can make a browser send requests to any address, including nodes that are reachable
//! only from the user's host. The browser does not ask the user, and a request takes effect even if
//! the page cannot read the response. This module therefore rejects three kinds of requests:
//!
//! - Cross-origin requests that modify state. Browsers identify them with the `Sec-Fetch-Site` or
//!   `Origin` header.
//! - POST requests with the content type of an HTML form. This covers browsers that send neither
//!   header.
//! - Requests for a host name that does not belong to this cluster, if no access tokens are
//!   configured. An attacker can point a domain at a node's address, and the browser then treats
//!   the node as part of the attacker's site (DNS rebinding).

use std::net::IpAddr;

use axum::http::header::{CONTENT_TYPE, HOST, HeaderName, ORIGIN};
use axum::http::{HeaderMap, Method};
use lockring_client::wire::{ErrorCode, route};

use super::api::Api;
use super::call::Call;
use super::error::ApiError;

const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// The content types that an HTML form can send.
const FORM_CONTENT_TYPES: [&str; 3] = [
    "application/x-www-form-urlencoded",
    "multipart/form-data",
    "text/plain",
];

/// Rejects a request that may have been triggered by a web page from another site. `route` is the
/// path template that the request matched.
pub(super) fn check(call: &Call, route: &str) -> Result<(), ApiError> {
    // A batch is checked as a whole.
    let Some(headers) = call.headers() else {
        return Ok(());
    };
    let api = &call.client.api;
    let host = header_text(headers, &HOST).or(call.uri.authority().map(|host| host.as_str()));
    if let Some(host) = host
        && api.access.tokens().is_empty()
        && !is_trusted_host(host, api)
    {
        let why = format!(
            "{host} is not a known host name of this cluster; use the node's address, or configure \
             access tokens"
        );
        return Err(ApiError::new(ErrorCode::Forbidden, why));
    }

    if [Method::GET, Method::HEAD, Method::OPTIONS].contains(&call.method) {
        return Ok(());
    }
    let is_cross_origin = match (
        header_text(headers, &SEC_FETCH_SITE),
        header_text(headers, &ORIGIN),
    ) {
        // `none` means that the user initiated the request, for example from a bookmark.
        (Some(site), _) => !["same-origin", "none"].contains(&site),
        (None, Some(origin)) => origin.split_once("://").map(|(_, host)| host) != host,
        (None, None) => false,
    };
    if is_cross_origin {
        let why = "cross-origin requests from a browser must not modify anything";
        return Err(ApiError::new(ErrorCode::Forbidden, why));
    }

    // The check below rejects the content types of HTML forms. Some HTTP libraries send such a
    // content type even without a body, so the check is skipped in two cases that a malicious page
    // cannot forge. One is a method other than POST, because a form can send a body only with POST.
    // The other is a renewal, because its path contains the secret session ID.
    if call.method != Method::POST || route == route::SESSION_RENEW {
        return Ok(());
    }
    let media_type = header_text(headers, &CONTENT_TYPE).and_then(|types| types.split(';').next());
    if let Some(media_type) = media_type
        && FORM_CONTENT_TYPES
            .iter()
            .any(|form| media_type.trim().eq_ignore_ascii_case(form))
    {
        return Err(ApiError::not_json());
    }
    Ok(())
}

fn header_text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// Whether `host` is safe from DNS rebinding because an attacker cannot register it.
///
/// That is the case for an IP address, a name without a dot, a name that ends with `.localhost`,
/// and the host name of a cluster member.
fn is_trusted_host(host: &str, api: &Api) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    let address = name.trim_start_matches('[').trim_end_matches(']');
    let is_local = !name.contains('.') || name.ends_with(".localhost");
    is_local || address.parse::<IpAddr>().is_ok() || api.service.has_member_at(name)
}
