//! Decides how long the origin's response may be cached, by the rules for a shared cache in
//! [RFC 9111](https://www.rfc-editor.org/rfc/rfc9111#section-4.2).
//!
//! The cache uses no heuristic lifetime: a response that states none does not expire.

use std::num::IntErrorKind;
use std::time::{Duration, SystemTime};

use http::{HeaderMap, HeaderName, header};

/// How a response may be cached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Freshness {
    /// The remaining lifetime in milliseconds, or `u64::MAX` if the response does not expire.
    pub(crate) ttl_ms: u64,
    /// Whether the value must not be served after it has expired, even if the origin fails.
    pub(crate) must_revalidate: bool,
}

impl Freshness {
    /// Allows caching for `ttl_ms`.
    pub(crate) const fn lasting(ttl_ms: u64) -> Self {
        Self {
            ttl_ms,
            must_revalidate: false,
        }
    }

    /// Reads the headers of a response that has arrived at `now`.
    pub(crate) fn of(headers: &HeaderMap, now: SystemTime) -> Self {
        let directives: Vec<String> = headers
            .get_all(header::CACHE_CONTROL)
            .iter()
            .flat_map(|line| line.as_bytes().split(|byte| *byte == b','))
            .map(|directive| String::from_utf8_lossy(directive).trim().to_lowercase())
            .collect();
        let has_any = |names: &[&str]| directives.iter().any(|it| names.contains(&it.as_str()));
        if has_any(&["no-store", "no-cache", "private"]) {
            return Self::lasting(0);
        }

        let shared_lifetime = shortest(&directives, "s-maxage=");
        let lifetime = shared_lifetime
            .or_else(|| shortest(&directives, "max-age="))
            .or_else(|| until_expires(headers, now));
        let ttl_ms = lifetime.map_or(u64::MAX, |lifetime| {
            let remaining = lifetime.saturating_sub(age(headers, now));
            u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX)
        });
        Self {
            ttl_ms,
            must_revalidate: shared_lifetime.is_some()
                || has_any(&["must-revalidate", "proxy-revalidate"]),
        }
    }
}

/// The shortest time that a directive with this prefix states. A malformed time counts as 0.
fn shortest(directives: &[String], prefix: &str) -> Option<Duration> {
    directives
        .iter()
        .filter_map(|directive| directive.strip_prefix(prefix))
        .map(|seconds| Duration::from_secs(seconds.trim_matches('"').parse().unwrap_or(0)))
        .min()
}

/// The lifetime that `Expires` states, measured on the origin's clock if there is a `Date`. A
/// malformed date, such as `0`, is in the past.
fn until_expires(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let sent = date(headers, header::DATE).unwrap_or(now);
    let lifetime =
        date(headers, header::EXPIRES).and_then(|expires| expires.duration_since(sent).ok());
    headers
        .contains_key(header::EXPIRES)
        .then(|| lifetime.unwrap_or_default())
}

/// The age of the response, in whole seconds: the longer of `Age` and the time since `Date`. A
/// malformed `Age` is ignored.
fn age(headers: &HeaderMap, now: SystemTime) -> Duration {
    let first = text(headers, header::AGE).and_then(|list| list.split(',').next());
    let stated = match first.unwrap_or_default().trim().parse::<u64>() {
        Err(error) if *error.kind() == IntErrorKind::PosOverflow => u64::MAX,
        parsed => parsed.unwrap_or(0),
    };
    let apparent = date(headers, header::DATE).and_then(|sent| now.duration_since(sent).ok());
    Duration::from_secs(stated.max(apparent.unwrap_or_default().as_secs()))
}

fn date(headers: &HeaderMap, name: HeaderName) -> Option<SystemTime> {
    httpdate::parse_http_date(text(headers, name)?).ok()
}

fn text(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads header lines that are separated by `|`, at the start of 2027.
    fn freshness(lines: &str) -> Freshness {
        let mut headers = HeaderMap::new();
        for line in lines.split('|') {
            let (name, value) = line.split_once(": ").unwrap_or(("cache-control", line));
            headers.append(name.parse::<HeaderName>().unwrap(), value.parse().unwrap());
        }
        let now = httpdate::parse_http_date("Fri, 01 Jan 2027 00:00:00 GMT").unwrap();
        Freshness::of(&headers, now)
    }

    #[test]
    fn headers_set_the_lifetime() {
        for (lines, expected_ms) in [
            ("public", u64::MAX),
            ("age: 5", u64::MAX),
            ("public, Max-Age=60", 60_000),
            ("max-age=600|max-age=\"30\"", 30_000),
            ("max-age=-1", 0),
            ("no-store", 0),
            ("No-Cache, max-age=60", 0),
            ("private, max-age=60", 0),
            ("private=\"Set-Cookie\", max-age=60", 60_000),
            ("max-age=0, s-maxage=90", 90_000),
            ("max-age=600|age: 599", 1_000),
            ("max-age=600|age: 700", 0),
            ("max-age=600|age: soon", 600_000),
            ("expires: Fri, 01 Jan 2027 00:01:00 GMT", 60_000),
            ("expires: Thu, 01 Jan 2026 00:00:00 GMT", 0),
            ("expires: 0", 0),
            ("expires: 0|max-age=60", 60_000),
            (
                "expires: Fri, 01 Jan 2027 00:01:00 GMT|\
                 date: Thu, 31 Dec 2026 23:59:50 GMT|age: 30",
                40_000,
            ),
            ("max-age=60|date: Thu, 01 Jan 2026 00:00:00 GMT", 0),
            ("max-age=60|age: 99999999999999999999", 0),
        ] {
            assert_eq!(freshness(lines).ttl_ms, expected_ms, "{lines}");
        }
    }

    #[test]
    fn directives_forbid_stale_values() {
        for lines in [
            "max-age=1, Must-Revalidate",
            "proxy-revalidate",
            "s-maxage=1",
        ] {
            assert!(freshness(lines).must_revalidate, "{lines}");
        }
        assert!(!freshness("max-age=1").must_revalidate);
    }
}
