//! Options that the subcommands share, and the client that is built from them.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use clap::{Args, FromArgMatches};
use lockring_client::{Client, DEFAULT_ENDPOINTS, Error, SessionId, Tls, text};
use serde::{Deserialize, Serialize};

use super::print;

/// The options of a subcommand that calls the cluster and prints the result.
#[derive(Clone, Debug, Args)]
pub(super) struct CallOptions {
    /// Print JSON instead of text
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) endpoints: Endpoints,
}

/// How to connect to the cluster.
#[derive(Clone, Debug, Default, PartialEq, Args, Serialize, Deserialize)]
pub(super) struct Endpoints {
    /// Comma-separated API addresses of all nodes, or the address of a load balancer
    #[arg(
        long = "endpoints",
        value_name = "URL,...",
        value_delimiter = ',',
        env = unless_empty("LOCKRING_ENDPOINTS"),
        default_value = DEFAULT_ENDPOINTS,
        hide_env_values = true,
        help_heading = HEADING
    )]
    pub(super) urls: Vec<String>,
    /// Access token, if the cluster requires one
    #[arg(long, env = unless_empty("LOCKRING_TOKEN"), help_heading = HEADING)]
    #[arg(hide_env_values = true)]
    pub(super) token: Option<String>,
    /// Read the access token from a file; safer than --token, which other local users can see
    #[arg(long, value_name = "FILE", env = unless_empty("LOCKRING_TOKEN_FILE"))]
    #[arg(conflicts_with = "token", hide_env_values = true, help_heading = HEADING)]
    pub(super) token_file: Option<PathBuf>,
    /// CA certificate (PEM) used to verify the nodes [default: the system's trusted CAs]
    #[arg(long, value_name = "FILE", env = unless_empty("LOCKRING_CACERT"), help_heading = HEADING)]
    pub(super) cacert: Option<PathBuf>,
    /// Client certificate (PEM) to authenticate with, instead of an access token
    #[arg(long, value_name = "FILE", env = unless_empty("LOCKRING_CERT"), help_heading = HEADING)]
    #[arg(
        requires = "cert_key",
        hide_env_values = true,
        allow_hyphen_values = true
    )]
    pub(super) cert: Option<PathBuf>,
    /// Private key of the client certificate (PEM)
    #[arg(long = "key", value_name = "FILE", env = unless_empty("LOCKRING_KEY"))]
    #[arg(requires = "cert", hide_env_values = true, help_heading = HEADING)]
    // clap would otherwise quote a key that is given as text, which starts with hyphens.
    #[arg(allow_hyphen_values = true)]
    pub(super) cert_key: Option<PathBuf>,
}

const HEADING: &str = "Connection options";

/// The environment variable in which `exec` passes its connection options to its command.
const EXEC_CONNECTION: &str = "LOCKRING_EXEC_CONNECTION";

/// The content of a token file such as a pipe, which may be readable only once.
static PIPED_TOKEN: OnceLock<String> = OnceLock::new();

/// Timeout for a call, including its retries.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a single attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for slow calls. A new node must first receive a copy of the whole state, and a node must
/// measure its state before it can send a backup.
const LONG_CALL_TIMEOUT: Duration = Duration::from_secs(120);

impl CallOptions {
    pub(super) fn client(&self) -> Result<Client, Error> {
        self.endpoints.client()
    }

    /// Prints a result as JSON if `--json` is set, and with `as_text` otherwise.
    pub(super) fn print<T: Serialize>(
        &self,
        result: &T,
        as_text: impl FnOnce(&T) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        if self.json {
            print::json(result)
        } else {
            as_text(result)
        }
    }
}

impl Endpoints {
    /// Returns the endpoints in the form in which the client uses them.
    pub(super) fn normalized(&self) -> Vec<String> {
        text::endpoints(&self.urls.join(","))
    }

    pub(super) fn client(&self) -> Result<Client, Error> {
        self.client_with_timeouts(CALL_TIMEOUT, ATTEMPT_TIMEOUT)
    }

    /// Builds a client whose timeouts are long enough for a membership change or a backup.
    pub(super) fn client_for_long_calls(&self) -> Result<Client, Error> {
        self.client_with_timeouts(LONG_CALL_TIMEOUT, LONG_CALL_TIMEOUT)
    }

    /// Builds a client with the given timeouts. `call` covers a whole call including its retries,
    /// and `attempt` covers a single attempt.
    pub(super) fn client_with_timeouts(
        &self,
        call: Duration,
        attempt: Duration,
    ) -> Result<Client, Error> {
        let mut builder = Client::builder()
            .endpoint(self.urls.join(","))
            .timeout(call)
            .attempt_timeout(attempt);
        // Pass a regular file by path, so that the client picks up a rotated token. Anything else,
        // such as a pipe, may be readable only once, so read it here.
        if let Some(path) = self.token_file.as_ref().filter(|path| path.is_file()) {
            builder = builder.token_file(path);
        } else if let Some(token) = self.token()? {
            builder = builder.token(token);
        }
        if let Some(tls) = self.tls()? {
            builder = builder.tls(tls);
        }
        builder.build()
    }

    /// Returns the environment variable with which [`Self::or_those_of_exec`] finds these options.
    /// It has no access token, which the user may want to withhold from the command.
    #[cfg(target_os = "linux")]
    pub(super) fn to_variable(&self) -> anyhow::Result<(&'static str, String)> {
        let mut own = self.clone();
        own.token = None;
        // A pipe has already been read.
        own.token_file.take_if(|path| !path.is_file());
        // The command may change its working directory.
        let files = [
            &mut own.token_file,
            &mut own.cacert,
            &mut own.cert,
            &mut own.cert_key,
        ];
        for file in files.into_iter().flatten() {
            *file = std::path::absolute(&file).unwrap_or_else(|_| file.clone());
        }
        Ok((EXEC_CONNECTION, serde_json::to_string(&own)?))
    }

    /// Returns the options for the supervisor of `exec`, which cannot read a pipe again.
    #[cfg(target_os = "linux")]
    pub(super) fn for_supervisor(&self) -> Self {
        let mut own = self.clone();
        if let Some(token) = PIPED_TOKEN.get() {
            own.token = Some(token.clone());
            own.token_file = None;
        }
        own
    }

    /// Returns the options of a command line that has no connection options.
    pub(super) fn of_environment() -> Option<Self> {
        let command = Self::augment_args(clap::Command::default());
        Self::from_arg_matches(&command.try_get_matches_from([""]).ok()?).ok()
    }

    /// Returns the options of the enclosing `exec` if `session` is its session, unless the command
    /// line has connection options.
    pub(super) fn or_those_of_exec(&self, session: SessionId) -> Self {
        let of_exec = || {
            let is_default = Self::of_environment()? == *self;
            let is_own = std::env::var("LOCKRING_SESSION").ok()? == session.to_string();
            let exec: Self = serde_json::from_str(&std::env::var(EXEC_CONNECTION).ok()?).ok()?;
            (is_default && is_own).then(|| Self {
                token: self.token.clone(),
                token_file: exec.token_file.or_else(|| self.token_file.clone()),
                ..exec
            })
        };
        of_exec().unwrap_or_else(|| self.clone())
    }

    /// The access token, if there is one.
    pub(super) fn token(&self) -> Result<Option<String>, Error> {
        match &self.token_file {
            Some(path) if path.is_file() => read_secret(path, "access token").map(Some),
            Some(path) => {
                let read = || read_secret(path, "access token");
                let token = PIPED_TOKEN.get().cloned().map_or_else(read, Ok)?;
                Ok(Some(PIPED_TOKEN.get_or_init(|| token).clone()))
            }
            None => Ok(self.token.as_deref().map(text::clean)),
        }
    }

    /// Returns the TLS settings, or `None` if no certificate is configured.
    pub(super) fn tls(&self) -> Result<Option<Tls>, Error> {
        if self.cacert.is_none() && self.cert.is_none() {
            return Ok(None);
        }
        let mut tls = Tls::builder();
        if let Some(ca) = &self.cacert {
            tls = tls.ca_file(ca);
        }
        if let Some((cert, key)) = self.cert.as_ref().zip(self.cert_key.as_ref()) {
            tls = tls.identity_files(cert, key);
        }
        tls.build().map(Some)
    }
}

/// Returns `variable`, or `None` if the environment variable is set but empty. This makes clap
/// treat an empty variable as unset, as the client libraries do.
fn unless_empty(variable: &'static str) -> Option<&'static str> {
    let is_empty = std::env::var_os(variable).is_some_and(|value| value.is_empty());
    (!is_empty).then_some(variable)
}

/// Reads a secret from a file, without a byte order mark or surrounding whitespace.
pub(super) fn read_secret(path: &Path, what: &'static str) -> Result<String, Error> {
    // Omit the path, which by mistake may be the secret itself.
    text::read_secret(path)
        .map_err(|error| Error::invalid(what, format!("file cannot be read: {error}")))
}

/// Runs an async subcommand on a single-threaded runtime.
pub(super) fn block_on<T>(command: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(command)
}
