//! The [`Client`] handle and its configuration.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{env, fmt};

use crate::error::Error;
use crate::session::Sessions;
use crate::text;
use crate::transport::endpoint::{Endpoint, reject_secrets};
use crate::transport::endpoints::Endpoints;
use crate::transport::tls::{Tls, TlsBuilder};
use crate::transport::token::Token;
use crate::transport::{Timeouts, Transport};

/// The default endpoints: the addresses of the nodes that `lockring dev` starts.
pub const DEFAULT_ENDPOINTS: &str =
    "http://127.0.0.1:7420,http://127.0.0.1:7430,http://127.0.0.1:7440";
/// Call and attempt timeouts are capped at 30 years, so that computing a deadline cannot overflow.
const TIMEOUT_MAX: Duration = Duration::from_secs(30 * 365 * 86_400);
/// The maximum time for which dropping the last handle to a client blocks.
const DROP_TIMEOUT: Duration = Duration::from_secs(1);

/// A client for one lockring cluster. Create one client per process and clone it as needed; all
/// clones share the same state.
///
/// The client acquires, renews and releases [locks](Self::lock) on a dedicated background thread,
/// so locks work with any async runtime, or without one. Other requests, such as reads, rings and
/// event streams, require a tokio runtime.
///
/// The client closes when its last clone and its last guard have been dropped. The final drop
/// blocks for up to one second, until the cluster has acknowledged the close, so that an exiting
/// process leaves no locks behind. If the close fails, the client logs a warning. The drop does not
/// block if you have already called [`Self::close`] after dropping all guards.
///
/// ```no_run
/// use lockring_client::Client;
///
/// # async fn example() -> Result<(), lockring_client::Error> {
/// let client = Client::from_env()?;
/// let guard = client.lock("invoices/7").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Client(Arc<ClientInner>);

/// Closes the client when its last clone is dropped. Background tasks hold only the sessions, so
/// they do not keep the client open.
struct ClientInner {
    sessions: Arc<Sessions>,
}

impl Drop for ClientInner {
    fn drop(&mut self) {
        self.sessions.close_within(DROP_TIMEOUT);
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Client").field(self.transport()).finish()
    }
}

/// A builder for configuring a [`Client`].
#[derive(Clone)]
pub struct ClientBuilder {
    endpoints: Vec<String>,
    /// Whether to use [`DEFAULT_ENDPOINTS`], because no endpoint has been set.
    has_default_endpoints: bool,
    token: Option<Token>,
    tls: Option<Tls>,
    timeouts: Timeouts,
}

/// Omits the access token, and endpoints that may contain a secret.
impl fmt::Debug for ClientBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("ClientBuilder");
        if reject_secrets(&self.endpoints.concat()).is_ok() {
            fields.field("endpoints", &self.endpoints);
        }
        fields
            .field("timeouts", &self.timeouts)
            .finish_non_exhaustive()
    }
}

impl ClientBuilder {
    /// Creates a builder from the environment variables listed at [`Client::from_env`]. You can
    /// then change or add settings. The default endpoints are used only if `LOCKRING_ENDPOINTS` is
    /// not set and you add no [endpoint](Self::endpoint).
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if both `LOCKRING_TOKEN` and `LOCKRING_TOKEN_FILE` are set, or if
    /// only one of `LOCKRING_CERT` and `LOCKRING_KEY` is set. Also returns the errors of
    /// [`TlsBuilder::build`].
    pub fn from_env() -> Result<Self, Error> {
        Self::from_variables(|name| env::var_os(format!("LOCKRING_{name}")))
    }

    /// `variable` returns the value of a variable, given its name without the prefix `LOCKRING_`.
    fn from_variables(variable: impl Fn(&str) -> Option<OsString>) -> Result<Self, Error> {
        let read = |name| {
            let value = variable(name).map(text::clean_os);
            value.filter(|value| !value.is_empty())
        };
        let builder = match read("ENDPOINTS") {
            Some(endpoints) => Client::builder().endpoint(endpoints.to_string_lossy()),
            None => Self {
                has_default_endpoints: true,
                ..Client::builder()
            },
        };
        let builder = match (read("TOKEN"), read("TOKEN_FILE")) {
            (None, None) => builder,
            (Some(token), None) => builder.token(token.to_string_lossy()),
            (None, Some(path)) => builder.token_file(path),
            _ => {
                return Err(Error::invalid(
                    "LOCKRING_TOKEN",
                    "and LOCKRING_TOKEN_FILE must not both be set",
                ));
            }
        };

        let mut tls = read("CACERT").map(|ca| Tls::builder().ca_file(ca));
        match (read("CERT"), read("KEY")) {
            (None, None) => {}
            (Some(cert), Some(key)) => {
                tls = Some(tls.unwrap_or_default().identity_files(cert, key))
            }
            _ => {
                let what = "LOCKRING_CERT and LOCKRING_KEY";
                return Err(Error::invalid(what, "must be set together"));
            }
        }
        let tls = tls.map(TlsBuilder::build).transpose()?;
        Ok(Self { tls, ..builder })
    }

    /// Adds an endpoint URL, or a list of URLs that commas or whitespace separate.
    ///
    /// List all nodes of the cluster, or use a load balancer. A client that knows only one node can
    /// lose its locks when that node stops.
    ///
    /// The client connects only to these endpoints. If the leader is not among them, a follower
    /// forwards each write to the leader.
    #[must_use]
    pub fn endpoint(mut self, urls: impl AsRef<str>) -> Self {
        self.has_default_endpoints = false;
        self.endpoints.extend(text::endpoints(urls.as_ref()));
        self
    }

    /// Sets the access token that is sent with every request.
    ///
    /// Locks require the `lock` permission. Rings, events, [`Client::leader`] and
    /// [`Client::observe`] also require `read`. Leading and trailing whitespace, such as the
    /// newline at the end of a file, is ignored.
    #[must_use]
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(Token::from_string(&token.into()));
        self
    }

    /// Reads the [access token](Self::token) from a file. The file is read again for each request,
    /// so you can rotate the token without restarting the application.
    #[must_use]
    pub fn token_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.token = Some(Token::from_file(path.into()));
        self
    }

    /// Uses this TLS configuration for all connections. By default, `https://` endpoints are
    /// verified against the system's trusted CAs.
    #[must_use]
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Sets the timeout for a call, including all retries. Default: 10 s.
    ///
    /// For a call that acquires a lock, the time allowed for waiting is added to this timeout.
    #[must_use]
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeouts.call = timeout;
        self
    }

    /// Sets the timeout for a single attempt, after which the client tries another server. Default:
    /// 3 s.
    ///
    /// Under load, requests queue in the client. Time in that queue does not count toward the
    /// timeout as long as the server keeps serving earlier requests.
    #[must_use]
    pub const fn attempt_timeout(mut self, timeout: Duration) -> Self {
        self.timeouts.attempt = timeout;
        self
    }

    /// Sets the timeout for connecting to a server, excluding DNS resolution. Default: 1 s.
    #[must_use]
    pub const fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.timeouts.connect = timeout;
        self
    }

    /// Creates the client and starts its background thread. The client does not connect until the
    /// first call.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if there is no endpoint, or if an endpoint or the access token is
    /// invalid. With an access token and without [TLS settings](Self::tls), an endpoint needs a
    /// scheme unless it is a loopback address.
    pub fn build(mut self) -> Result<Client, Error> {
        if self.has_default_endpoints {
            self = self.endpoint(DEFAULT_ENDPOINTS);
        }
        // Check the whole list first, because a password can contain a comma.
        reject_secrets(&self.endpoints.concat())?;
        self.timeouts.call = self.timeouts.call.min(TIMEOUT_MAX);
        self.timeouts.attempt = self.timeouts.attempt.min(TIMEOUT_MAX);

        // An `https://` endpoint without TLS settings changes nothing for the other endpoints.
        let is_https = |url: &String| url.starts_with("https://");
        let needs_default = self.tls.is_none() && self.endpoints.iter().any(is_https);
        let default_tls = needs_default.then(|| Tls::builder().build()).transpose()?;
        let endpoints = self
            .endpoints
            .iter()
            .map(|url| match &default_tls {
                Some(tls) if is_https(url) => Endpoint::parse_with(url, Some(tls)),
                _ => self.parse_endpoint(url),
            })
            .collect::<Result<Vec<_>, _>>()?;
        if endpoints.is_empty() {
            return Err(Error::invalid("client", "requires at least one endpoint"));
        }

        let endpoints = Endpoints::new(endpoints);
        let transport = Transport::new(endpoints, self.token, self.timeouts)?;
        let sessions = Sessions::start(transport)?;
        Ok(Client(Arc::new(ClientInner { sessions })))
    }

    fn parse_endpoint(&self, url: &str) -> Result<Endpoint, Error> {
        let endpoint = Endpoint::parse_with(url, self.tls.as_ref())?;
        let is_plain_by_default = self.tls.is_none() && !url.contains("://");
        if self.token.is_some() && is_plain_by_default && !endpoint.is_loopback() {
            let why = format!(
                "`{url}` needs a scheme; use https://{url}, or http://{url} to send the access \
                 token unencrypted"
            );
            return Err(Error::invalid("endpoint", why));
        }
        Ok(endpoint)
    }
}

impl Client {
    /// Creates a client from the same environment variables that the `lockring` command uses:
    ///
    /// | Variable | Meaning |
    /// |---|---|
    /// | `LOCKRING_ENDPOINTS` | Comma-separated URLs. Default: [`DEFAULT_ENDPOINTS`] |
    /// | `LOCKRING_TOKEN`, `LOCKRING_TOKEN_FILE` | The access token, or a file that contains it |
    /// | `LOCKRING_CACERT`, `LOCKRING_CERT`, `LOCKRING_KEY` | The files for [`TlsBuilder`] |
    ///
    /// An empty variable is treated as unset.
    ///
    /// # Errors
    /// See [`ClientBuilder::from_env`] and [`ClientBuilder::build`].
    pub fn from_env() -> Result<Self, Error> {
        ClientBuilder::from_env()?.build()
    }

    /// Creates a client for the given endpoints, with default settings.
    ///
    /// # Errors
    /// See [`ClientBuilder::build`].
    pub fn new<U: AsRef<str>>(endpoints: impl IntoIterator<Item = U>) -> Result<Self, Error> {
        let mut builder = Self::builder();
        for endpoint in endpoints {
            builder = builder.endpoint(endpoint);
        }
        builder.build()
    }

    /// Returns a builder with default settings and no endpoints.
    #[must_use]
    pub const fn builder() -> ClientBuilder {
        ClientBuilder {
            endpoints: Vec::new(),
            has_default_endpoints: false,
            token: None,
            tls: None,
            timeouts: Timeouts {
                call: Duration::from_secs(10),
                attempt: Duration::from_secs(3),
                connect: Duration::from_secs(1),
            },
        }
    }

    /// Permanently closes this client and all its clones, and waits up to the client's
    /// [timeout](ClientBuilder::timeout) for the cluster to acknowledge the close.
    ///
    /// Closing has the following effects:
    ///
    /// - Saves of checkpoints whose calls are waiting are completed.
    /// - The releases of guards that have been released or dropped are completed.
    /// - Every other guard reports its lock as lost, and the lock is no longer renewed. Other
    ///   clients can acquire the lock once the guard is released or dropped, or the lease expires.
    /// - Every ring member stops serving, and leaves its ring without draining as soon as all its
    ///   [`SlotGuard`](crate::SlotGuard)s have been dropped.
    /// - Pending acquisitions and joins, and all later calls, fail with [`Error::Closed`].
    ///
    /// Before you call this method, drop any slot guards that the calling task holds, and any
    /// futures from this client that the task no longer polls. Otherwise, the call can wait for the
    /// full timeout.
    ///
    /// # Errors
    /// Returns an error if a save has failed, or if the cluster has not acknowledged the end of
    /// every session. The locks of those sessions may remain held until the sessions expire. After
    /// a timeout, the client keeps retrying in the background, and you can call this method again
    /// to wait longer.
    pub async fn close(&self) -> Result<(), Error> {
        self.sessions().close().await
    }

    /// Whether every endpoint now belongs to a different cluster. For the command line.
    #[doc(hidden)]
    #[must_use]
    pub fn is_cluster_replaced(&self) -> bool {
        self.transport().endpoints.are_all_foreign()
    }

    /// Returns the endpoints, in the current order of preference. For the command line.
    #[doc(hidden)]
    #[must_use]
    pub fn endpoints(&self) -> Vec<Endpoint> {
        let endpoints = &self.transport().endpoints;
        (0..endpoints.len())
            .map(|nth| endpoints.pick_nth(nth).endpoint.clone())
            .collect()
    }

    pub(crate) fn sessions(&self) -> &Arc<Sessions> {
        &self.0.sessions
    }

    pub(crate) fn transport(&self) -> &Arc<Transport> {
        &self.sessions().transport
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first_endpoint(builder: ClientBuilder) -> String {
        let client = builder.build().unwrap();
        let server = client.transport().endpoints.pick();
        server.endpoint.url().to_owned()
    }

    #[test]
    fn printed_builder_contains_no_secret() {
        let builder = Client::builder().endpoint("http://user:hunter2,x@localhost");
        let printed = format!("{:?}", builder.token("hunter2"));
        assert!(!printed.contains("hunter2"), "{printed}");
    }

    #[test]
    fn variables_and_token_file_can_come_from_a_windows_editor() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "\u{feff}secret \r\n").unwrap();
        let builder = ClientBuilder::from_variables(|name| {
            let value = match name {
                "ENDPOINTS" => "http://127.0.0.1:1",
                "TOKEN_FILE" => file.path().to_str().unwrap(),
                _ => "",
            };
            Some(format!("\u{feff}{value}\r").into())
        });
        let builder = builder.unwrap();
        assert_eq!(builder.token.as_ref().unwrap().get(), "secret");
        assert_eq!(first_endpoint(builder), "http://127.0.0.1:1");
    }

    /// Regression test: the client sent its access token to the default endpoints first.
    #[test]
    fn default_endpoints_are_used_only_if_no_endpoint_is_set() {
        let unset = || ClientBuilder::from_variables(|_| None).unwrap();
        assert_eq!(first_endpoint(unset()), "http://127.0.0.1:7420");
        let added = unset().endpoint("http://10.0.0.1:7420");
        assert_eq!(added.endpoints, ["http://10.0.0.1:7420"]);
        assert_eq!(first_endpoint(added), "http://10.0.0.1:7420");
        // An empty setting must not fall back to the defaults either.
        assert!(unset().endpoint("").build().is_err());
    }
}
