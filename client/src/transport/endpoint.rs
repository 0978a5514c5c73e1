//! The address of a server.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;

use super::resolver::Resolver;
use super::tls::Tls;
use crate::error::Error;

/// The API address of a server.
///
/// ```
/// use lockring_client::Endpoint;
///
/// let endpoint = Endpoint::parse("http://127.0.0.1:7420")?;
/// assert_eq!(endpoint.url(), "http://127.0.0.1:7420");
/// assert_eq!(Endpoint::parse("127.0.0.1:7420")?.url(), endpoint.url());
/// assert_eq!(Endpoint::parse("http://[::1]:7420/")?.host(), "::1");
/// // Behind a proxy:
/// assert_eq!(Endpoint::parse("http://gateway/lockring/")?.url(), "http://gateway/lockring");
/// assert!(Endpoint::parse("http://127.0.0.1:7420/v1").is_err());
/// # Ok::<_, lockring_client::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Endpoint {
    url: String,
    host: String,
    port: u16,
    /// The prefix of each request path. Usually empty.
    pub(crate) path: String,
    resolver: Resolver,
    tls: Option<Tls>,
}

/// Fails if `text` has a part in which URLs carry secrets. Must precede all errors that quote it.
pub(crate) fn reject_secrets(text: &str) -> Result<(), Error> {
    if text.contains(['@', '?', '#']) {
        let why = "must not contain credentials, a query or a fragment (@, ? or #)";
        return Err(Error::invalid("endpoint", why));
    }
    Ok(())
}

fn invalid(text: &str, why: &str) -> Error {
    Error::invalid("endpoint", format_args!("`{text}` {why}"))
}

impl Endpoint {
    /// Parses an address such as `http://10.0.0.1:7420`. The scheme and the port are optional, and
    /// the address can include a path prefix.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the address is invalid or uses `https`, which requires
    /// [`Self::parse_with`].
    pub fn parse(text: &str) -> Result<Self, Error> {
        Self::parse_with(text, None)
    }

    /// Parses an address with optional TLS settings. If `tls` is set, the default scheme is
    /// `https`.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the address is invalid, uses `https` without `tls`, or uses
    /// `http` with `tls`. The last check prevents a client that is configured for TLS from sending
    /// unencrypted requests.
    pub fn parse_with(text: &str, tls: Option<&Tls>) -> Result<Self, Error> {
        reject_secrets(text)?;
        let (scheme, rest) = match text.split_once("://") {
            Some((scheme, rest)) => (scheme, rest),
            None => (if tls.is_some() { "https" } else { "http" }, text),
        };
        let why = match (scheme, tls) {
            ("http", None) | ("https", Some(_)) => None,
            ("https", None) => Some("requires TLS, which is not configured"),
            ("http", Some(_)) => Some("is not encrypted, but TLS is configured; use https://"),
            _ => Some("must start with http:// or https://"),
        };
        if let Some(why) = why {
            return Err(invalid(text, why));
        }

        let rest = rest.trim_end_matches('/');
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        if !path.bytes().all(|b| b.is_ascii_graphic()) {
            return Err(invalid(text, "has an invalid path"));
        }
        if path.ends_with("/v1") {
            return Err(invalid(text, "must not end with /v1"));
        }

        let (host, port) = match authority.rsplit_once(':') {
            // In `[::1]`, the last colon is part of the IPv6 address and does not start a port.
            Some((host, port)) if !port.ends_with(']') => (host, port),
            _ => (authority, if tls.is_some() { "443" } else { "80" }),
        };
        let port = port
            .parse::<NonZeroU16>()
            .map_err(|_| invalid(text, "has an invalid port"))?;

        let ipv6 = host
            .strip_prefix('[')
            .and_then(|host| host.strip_suffix(']'));
        let allowed = |c: char| match ipv6 {
            Some(_) => c.is_ascii_hexdigit() || matches!(c, ':' | '.'),
            None => c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_'),
        };
        let host = ipv6.unwrap_or(host);
        if host.is_empty() || !host.chars().all(allowed) {
            return Err(invalid(text, "has an invalid host"));
        }

        Ok(Self {
            url: format!("{scheme}://{rest}"),
            host: host.to_owned(),
            port: port.get(),
            path: path.to_owned(),
            resolver: Resolver::default(),
            tls: tls.cloned(),
        })
    }

    /// The complete URL, without a trailing slash.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The host name or IP address, without brackets.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The port.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Whether the host is a loopback address or `localhost`. Other names are not resolved, because
    /// their addresses can change.
    pub(crate) fn is_loopback(&self) -> bool {
        self.host.eq_ignore_ascii_case("localhost")
            || self.host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }

    /// The host and port, as in the URL.
    pub(crate) fn authority(&self) -> &str {
        let url = &self.url[..self.url.len() - self.path.len()];
        url.split_once("://")
            .map_or(url, |(_, authority)| authority)
    }

    pub(crate) async fn resolve(&self) -> io::Result<Vec<SocketAddr>> {
        self.resolver.resolve(&self.host, self.port).await
    }

    /// Starts a background DNS lookup, unless the host's addresses are already cached.
    pub(crate) fn prefetch(&self) {
        #[cfg(test)]
        if crate::tests::simulated_nanos().is_some() {
            return;
        }
        if !self.resolver.has_addresses() {
            self.resolver.refresh(&self.host, self.port);
        }
    }

    pub(crate) const fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_contain_the_invalid_endpoint() {
        for text in [
            "",
            "http://",
            "http://:7420",
            "http://a:70000",
            "ftp://a:1",
            "http://a b:1",
            "http://[::1:7420",
            "http://::1:7420",
            "https://a:1",
            "http://a:1\r\nx: y",
        ] {
            let error = Endpoint::parse(text).unwrap_err().to_string();
            assert!(error.contains(&format!("`{text}`")), "{error}");
        }
    }
}
