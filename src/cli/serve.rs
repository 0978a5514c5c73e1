//! `lockring serve`

use std::env::{self, VarError};
use std::fmt::Display;
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use clap::builder::PossibleValue;

use super::exit::{Exit, FAILURE};
use crate::config::{Config, ConfigError, Draft, Member, Setting};
use crate::planted;
use crate::server::{self, LogFormat, Logging, Shutdown};

/// Run a cluster node
///
/// The node reads its settings from the configuration file. Options and environment variables
/// override the corresponding settings in the file. All settings are documented in
/// cluster/node.toml in the repository.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lockring serve --config /etc/lockring/node.toml
  lockring serve --id 1 --cluster-id home --data-dir /var/lib/lockring \\
    --member 1=http://10.0.0.1:7420,10.0.0.1:7421 \\
    --member 2=http://10.0.0.2:7420,10.0.0.2:7421 \\
    --member 3=http://10.0.0.3:7420,10.0.0.3:7421 --insecure

SIGTERM or SIGINT shuts the node down gracefully. A second signal stops it immediately.

The node reloads its access tokens and certificates on SIGHUP and whenever their files change.")]
pub(super) struct Serve {
    #[command(flatten)]
    settings: Settings,
    /// Accept a data directory that was copied or restored from a copy
    ///
    /// Use this option only if the node has not run since the copy was made. Otherwise, two clients
    /// could hold the same lock.
    ///
    /// If the node has run since then, start it with an empty data directory instead, and run
    /// `lockring cluster replace`.
    #[arg(long)]
    adopt_data: bool,
    /// Log level, optionally with a level for each module, such as warn,lockring::consensus=debug
    #[arg(long, value_name = "FILTER", env = "LOCKRING_LOG")]
    #[arg(default_value = "info")]
    log: String,
    /// Log format
    #[arg(long, value_name = "FORMAT", env = "LOCKRING_LOG_FORMAT")]
    #[arg(default_value = "text")]
    log_format: LogFormat,
    /// Write the audit log to this file as JSON [default: write it to the regular log]
    ///
    /// The audit log records denied requests and administrative requests, regardless of the log
    /// level.
    ///
    /// With `--log info,audit=debug`, it also records the acquires, renewals and releases of HTTP
    /// clients.
    #[arg(long, value_name = "FILE", env = "LOCKRING_AUDIT_LOG")]
    audit_log: Option<PathBuf>,
    /// Send traces of all requests to this OpenTelemetry collector, such as http://127.0.0.1:4318
    ///
    /// Without this option, the node uses OTEL_EXPORTER_OTLP_TRACES_ENDPOINT or
    /// OTEL_EXPORTER_OTLP_ENDPOINT. OTEL_SDK_DISABLED=true or OTEL_TRACES_EXPORTER=none turns
    /// tracing off, and OTEL_SERVICE_NAME replaces the service name `lockring`.
    ///
    /// To sample the requests, set OTEL_TRACES_SAMPLER=traceidratio and OTEL_TRACES_SAMPLER_ARG. To
    /// authenticate with the collector, set headers in OTEL_EXPORTER_OTLP_HEADERS.
    ///
    /// For an https URL, the node trusts the system's CAs, or the CAs in SSL_CERT_FILE if that
    /// variable is set.
    ///
    /// If the node cannot send traces, it logs a warning and continues.
    #[arg(long, value_name = "URL")]
    otlp: Option<String>,
    /// Shut down when standard input closes, which happens when the parent process exits
    #[arg(long, hide = true)]
    exit_with_parent: bool,
}

/// The configuration file, and the options that override it.
#[derive(Debug, Args)]
pub(super) struct Settings {
    /// Configuration file
    #[arg(long, value_name = "FILE", env = "LOCKRING_CONFIG")]
    config: Option<PathBuf>,
    /// Name of the cluster; must be the same on all nodes
    #[arg(long, value_name = "NAME", env = "LOCKRING_CLUSTER_ID")]
    cluster_id: Option<String>,
    /// Initial cluster member, used by `lockring cluster init` (repeat for each member)
    #[arg(long = "member", value_name = "ID=API,PEER", env = "LOCKRING_MEMBERS")]
    // clap quotes a value that it cannot parse, and a mistaken URL can contain a password.
    #[arg(hide_env_values = true)]
    members: Vec<String>,
    /// ID of this node
    #[arg(long, env = "LOCKRING_ID")]
    id: Option<u64>,
    /// Listen address for clients [default: this node's API address in `members`]
    #[arg(long, value_name = "IP:PORT", env = "LOCKRING_API_LISTEN")]
    api_listen: Option<String>,
    /// Listen address for other nodes [default: this node's peer address in `members`]
    #[arg(long, value_name = "IP:PORT", env = "LOCKRING_PEER_LISTEN")]
    peer_listen: Option<String>,
    /// Listen address for applications that acquire locks over the Redis protocol (experimental)
    #[arg(long, value_name = "IP:PORT", env = "LOCKRING_REDIS_LISTEN")]
    redis_listen: Option<String>,
    /// Directory for the Raft log, snapshots and event history
    #[arg(long, value_name = "DIR", env = "LOCKRING_DATA_DIR")]
    data_dir: Option<PathBuf>,
    /// Number of worker threads; 0 uses half of the CPU cores, up to 8 [default: 0]
    #[arg(long, value_name = "N", env = "LOCKRING_WORKERS")]
    workers: Option<u64>,
    /// Allow listening on a non-loopback address without TLS and access tokens
    #[arg(long, env = "LOCKRING_INSECURE")]
    insecure: bool,
}

impl clap::ValueEnum for LogFormat {
    fn value_variants<'a>() -> &'a [Self] {
        &[Self::Text, Self::Json]
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        Some(PossibleValue::new(match self {
            Self::Text => "text",
            Self::Json => "json",
        }))
    }
}

impl Serve {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let otlp = server::traces_url(self.otlp.as_deref());
        let logging = Logging {
            filter: &self.log,
            format: self.log_format,
            audit: self.audit_log.as_deref(),
            otlp: otlp.as_deref(),
        };
        let _telemetry = server::start_logging(logging).map_err(Exit::usage)?;
        enable_planted_bug()?;

        let config = self.settings.resolve().map_err(Exit::usage)?;
        server::data::make_new_files_private();
        let shutdown = Shutdown::new(self.exit_with_parent);
        let read_config = Arc::new(move || self.settings.resolve());
        // The server has already logged the error.
        server::run(config, self.adopt_data, shutdown, read_config)
            .map_err(|server::Failed| Exit::silent(FAILURE).into())
    }
}

impl Settings {
    pub(super) fn resolve(&self) -> Result<Config, ConfigError> {
        let mut draft = match &self.config {
            Some(path) => Draft::read(path)?,
            None => Draft::default(),
        };

        fn set<T: Clone>(setting: &mut Option<Setting<T>>, option: &Option<T>) {
            if let Some(value) = option {
                *setting = Some(Setting::from_option(value.clone()));
            }
        }

        set(&mut draft.cluster.id, &self.cluster_id);
        // Secrets have no command-line option, because other local users can see the command line
        // of a process.
        set(
            &mut draft.cluster.secret,
            &secret_from_env("LOCKRING_SECRET")?,
        );
        let previous = secret_from_env("LOCKRING_PREVIOUS_SECRET")?;
        set(&mut draft.cluster.previous_secret, &previous);

        set(&mut draft.node.id, &self.id);
        set(&mut draft.node.api_listen, &self.api_listen);
        set(&mut draft.node.peer_listen, &self.peer_listen);
        set(&mut draft.node.redis_listen, &self.redis_listen);
        set(&mut draft.node.data_dir, &self.data_dir);
        set(&mut draft.node.workers, &self.workers);
        if self.insecure {
            draft.node.insecure = Some(Setting::from_option(true));
        }
        if !self.members.is_empty() {
            draft.set_members(&parse_members(&self.members.join(";"))?);
        }

        draft.resolve()
    }
}

/// Parses members that are separated by semicolons.
fn parse_members(list: &str) -> Result<Vec<Member>, ConfigError> {
    let invalid = |why: &dyn Display| ConfigError::Invalid {
        location: "command line or environment".to_owned(),
        message: format!("--member or LOCKRING_MEMBERS: {why}"),
    };
    // Check the whole list first, because a password can contain the separators.
    if list.contains(['@', '?', '#']) {
        return Err(invalid(
            &"an address must not contain credentials, a query or a fragment (@, ? or #)",
        ));
    }
    list.split(';')
        .filter(|member| !member.trim().is_empty())
        .map(|member| member.parse::<Member>().map_err(|error| invalid(&error)))
        .collect()
}

/// The value of an environment variable, if it is set.
fn secret_from_env(variable: &str) -> Result<Option<String>, ConfigError> {
    match env::var(variable) {
        Ok(secret) => Ok(Some(secret)),
        Err(VarError::NotPresent) => Ok(None),
        Err(VarError::NotUnicode(_)) => Err(ConfigError::Invalid {
            location: "command line or environment".to_owned(),
            message: format!(
                "{variable} must be valid UTF-8, such as the output of `openssl rand -hex 32`"
            ),
        }),
    }
}

/// Enables the deliberate bug that the environment selects, if any.
///
/// These bugs exist only in test builds with the `planted` feature. Such a build always logs a
/// warning.
pub(super) fn enable_planted_bug() -> anyhow::Result<()> {
    let bug = planted::choose_from_environment().map_err(Exit::usage)?;
    if planted::COMPILED_IN {
        let bug = bug.as_deref().unwrap_or("none");
        tracing::warn!(
            bug,
            "test build with deliberate bugs, do not use in production"
        );
    }
    Ok(())
}
