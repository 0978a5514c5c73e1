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

    /// Reads the headers of a response that has arrived at `now`, `delay` after its request.
    pub(crate) fn of(headers: &HeaderMap, now: SystemTime, delay: Duration) -> Self {
        let directives = list(headers, header::CACHE_CONTROL);
        let has_any = |names: &[&str]| directives.iter().any(|it| names.contains(&it.as_str()));
        let always_varies = list(headers, header::VARY).iter().any(|name| name == "*");
        if always_varies || has_any(&["no-store", "no-cache", "private"]) {
            return Self::lasting(0);
        }

        let shared_lifetime = shortest(&directives, "s-maxage");
        let lifetime = shared_lifetime
            .or_else(|| shortest(&directives, "max-age"))
            .or_else(|| until_expires(headers, now));
        let ttl_ms = lifetime.map_or(u64::MAX, |lifetime| {
            let remaining = lifetime.saturating_sub(age(headers, now, delay));
            u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX)
        });
        Self {
            ttl_ms,
            must_revalidate: shared_lifetime.is_some()
                || has_any(&["must-revalidate", "proxy-revalidate"]),
        }
    }
}

/// The members of a header's comma-separated list, from all of its lines and in lowercase. A comma
/// in a quoted string does not end a member.
fn list(headers: &HeaderMap, name: HeaderName) -> Vec<String> {
    let mut members = Vec::new();
    for line in headers.get_all(name) {
        let (mut is_quoted, mut is_escaped) = (false, false);
        let is_separator = |byte: &u8| {
            is_quoted ^= *byte == b'"' && !is_escaped;
            is_escaped = is_quoted && *byte == b'\\' && !is_escaped;
            *byte == b',' && !is_quoted
        };
        let normalize = |member| String::from_utf8_lossy(member).trim().to_lowercase();
        members.extend(line.as_bytes().split(is_separator).map(normalize));
    }
    members
}

/// The shortest time that a directive with this name states. A malformed time counts as 0.
fn shortest(directives: &[String], name: &str) -> Option<Duration> {
    directives
        .iter()
        .map(|directive| directive.split_once('=').unwrap_or((directive, "")))
        .filter(|(found, _)| found.trim_end() == name)
        .map(|(_, argument)| seconds(argument.trim_matches('"')))
        .min()
}

/// Parses a number of seconds, of which at most 2^31 count. A malformed number counts as 0.
fn seconds(text: &str) -> Duration {
    let seconds = match text.parse::<u64>() {
        Err(error) if *error.kind() == IntErrorKind::PosOverflow => u64::MAX,
        parsed => parsed.unwrap_or(0),
    };
    Duration::from_secs(seconds.min(1 << 31))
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

/// The age of the response: the longer of `Age` plus the `delay` of the response, and the whole
/// seconds since `Date`.
fn age(headers: &HeaderMap, now: SystemTime, delay: Duration) -> Duration {
    let stated = list(headers, header::AGE).first().map(|age| seconds(age));
    let apparent = date(headers, header::DATE).and_then(|sent| now.duration_since(sent).ok());
    let apparent = Duration::from_secs(apparent.unwrap_or_default().as_secs());
    apparent.max(stated.unwrap_or_default() + delay)
}

fn date(headers: &HeaderMap, name: HeaderName) -> Option<SystemTime> {
    httpdate::parse_http_date(headers.get(name)?.to_str().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads header lines that are separated by `|`, at the start of 2027.
    fn freshness(lines: &str) -> Freshness {
        freshness_after(lines, Duration::ZERO)
    }

    fn freshness_after(lines: &str, delay: Duration) -> Freshness {
        let mut headers = HeaderMap::new();
        for line in lines.split('|') {
            let (name, value) = line.split_once(": ").unwrap_or(("cache-control", line));
            headers.append(name.parse::<HeaderName>().unwrap(), value.parse().unwrap());
        }
        let now = httpdate::parse_http_date("Fri, 01 Jan 2027 00:00:00 GMT").unwrap();
        Freshness::of(&headers, now, delay)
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
            ("max-age=99999999999999999999", 1_000 << 31),
            ("max-age", 0),
            ("max-age = 60", 0),
            (
                r#"other="a, max-age=9", s="\", no-store, ", max-age=60"#,
                60_000,
            ),
            ("vary: *", 0),
            ("max-age=60|vary: Accept|vary: Cookie, *", 0),
            ("max-age=60|vary: Accept-Encoding", 60_000),
        ] {
            assert_eq!(freshness(lines).ttl_ms, expected_ms, "{lines}");
        }
    }

    #[test]
    fn delay_of_the_response_counts_as_age() {
        for (lines, expected_ms) in [
            ("public", u64::MAX),
            ("max-age=10", 7_000),
            ("max-age=10|age: 5", 2_000),
            ("max-age=10|date: Thu, 31 Dec 2026 23:59:56 GMT", 6_000),
        ] {
            let ttl_ms = freshness_after(lines, Duration::from_secs(3)).ttl_ms;
            assert_eq!(ttl_ms, expected_ms, "{lines}");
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
