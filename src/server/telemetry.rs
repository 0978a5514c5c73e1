//! Logging: lines to standard error, the audit log to a file, and traces to a collector.
//!
//! None of these outputs can block a node: if one is too slow, its lines or spans are dropped.

use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tracing::Metadata;
use tracing_subscriber::filter::{LevelFilter, ParseError, filter_fn};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::{SubscriberInitExt, TryInitError};
use tracing_subscriber::{EnvFilter, Layer, fmt, registry};

use super::traces::{self, Traces};
use crate::log_queue::{Flush, LogQueue};

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// Readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// What to log, and where.
#[derive(Clone, Copy, Debug, Default)]
pub struct Logging<'a> {
    /// The log levels, in `RUST_LOG` syntax, such as `info,openraft=warn`.
    pub filter: &'a str,
    /// The format of the lines on standard error.
    pub format: LogFormat,
    /// The path of a separate audit log. If set, audit events are written to this file as JSON
    /// instead of to standard error.
    pub audit: Option<&'a Path>,
    /// The URL to which traces are sent with OTLP.
    pub otlp: Option<&'a str>,
}

/// A guard that flushes and shuts down the log and trace outputs when it is dropped.
#[derive(Debug)]
#[must_use]
pub struct Telemetry {
    _traces: Option<Traces>,
    _audit_log: Option<Flush>,
    _log: Flush,
}

/// Why logging cannot be started.
#[derive(Debug, thiserror::Error)]
pub enum LoggingError {
    #[error("invalid log filter {filter:?}: {source}")]
    Filter { filter: String, source: ParseError },
    #[error("unknown log level {0:?}; use error, warn, info, debug or trace")]
    Level(String),
    #[error("cannot open the audit log {}: {source}", path.display())]
    AuditLog { path: PathBuf, source: io::Error },
    #[error("cannot start logging: {0}")]
    Thread(#[source] io::Error),
    #[error("cannot start logging: {0}")]
    Subscriber(#[source] TryInitError),
}

/// Starts logging and trace export. Keep the returned guard until the process exits.
///
/// # Errors
/// Fails if the filter is invalid, the audit log cannot be opened, a writer thread cannot be
/// started, or logging has already been started.
pub fn start_logging(logging: Logging<'_>) -> Result<Telemetry, LoggingError> {
    let Logging {
        filter,
        format,
        audit,
        otlp,
    } = logging;

    let traces = otlp.map(traces::start);
    let traces_error = traces
        .as_ref()
        .and_then(|result| result.as_ref().err().cloned());
    let (traces, tracer) = traces.and_then(Result::ok).unzip();

    let trace_level = if traces.is_some() { "trace" } else { "off" };
    // A separate audit log receives all audit events, regardless of the general log level.
    let audit_level = if audit.is_some() { "audit=info," } else { "" };
    // Logging from openraft and sled is off by default. openraft logs a page of output for each
    // lost connection, and lockring already logs leader and membership changes. Errors from sled
    // affect only the event history, and lockring logs those as well. To enable openraft's logging,
    // use `info,openraft=info`.
    // The leading `error` keeps errors visible if the filter names only some modules.
    let filter = validate_levels(filter)?;
    let directives =
        format!("error,openraft=off,sled=off,trace={trace_level},{audit_level}{filter}");
    let filter = EnvFilter::try_new(directives).map_err(|source| LoggingError::Filter {
        filter: filter.to_owned(),
        source,
    })?;

    let (queue, flush) = LogQueue::start(io::stderr()).map_err(LoggingError::Thread)?;
    let lines = fmt::layer().with_writer(Arc::new(queue));
    let lines = match format {
        LogFormat::Text => {
            let is_terminal = io::IsTerminal::is_terminal(&io::stderr());
            lines.with_ansi(is_terminal).boxed()
        }
        LogFormat::Json => lines.json().flatten_event(true).boxed(),
    };

    let is_audit = |metadata: &Metadata<'_>| metadata.target() == "audit";
    let has_audit_file = audit.is_some();
    let lines = lines.with_filter(filter_fn(move |line| !(has_audit_file && is_audit(line))));
    let (audit_queue, flush_audit) = audit.map(open_audit_log).transpose()?.unzip();
    let audit_layer = audit_queue.map(|queue| {
        fmt::layer()
            .json()
            .flatten_event(true)
            .with_writer(Arc::new(queue))
            .with_filter(filter_fn(is_audit))
    });

    let spans = tracer.map(|tracer| {
        tracing_opentelemetry::layer()
            .with_tracer(tracer)
            .with_filter(filter_fn(|span| span.target() == "trace"))
    });

    registry()
        .with(filter)
        .with(lines)
        .with(audit_layer)
        .with(spans)
        .try_init()
        .map_err(LoggingError::Subscriber)?;
    // A failure to start the exporter is not fatal. Some platforms set the OpenTelemetry
    // environment variables for all processes, possibly to values that lockring does not support.
    if let Some(error) = traces_error {
        tracing::warn!(error, "cannot export traces");
    }

    Ok(Telemetry {
        _traces: traces,
        _audit_log: flush_audit,
        _log: flush,
    })
}

/// Returns the filter, or the default if it is empty. Refuses a misspelled level, which `EnvFilter`
/// would take for the name of a module.
fn validate_levels(filter: &str) -> Result<String, LoggingError> {
    if filter.trim().is_empty() {
        return Ok("info".to_owned());
    }
    let validate = |directive: &str| {
        let is_module = directive.contains(['=', ':', '['])
            || ["lockring", "openraft", "audit"]
                .iter()
                .any(|name| directive.starts_with(name));
        match directive.parse::<LevelFilter>() {
            // A process must be able to say why it has failed.
            Ok(level) => Ok(level.max(LevelFilter::ERROR).to_string()),
            Err(_) if is_module => Ok(directive.to_owned()),
            Err(_) => Err(LoggingError::Level(directive.to_owned())),
        }
    };
    let directives = filter.split(',').map(str::trim).filter(|it| !it.is_empty());
    Ok(directives
        .map(validate)
        .collect::<Result<Vec<_>, _>>()?
        .join(","))
}

/// Opens the audit log for appending. A new file is accessible only to its owner.
fn open_audit_log(path: &Path) -> Result<(LogQueue, Flush), LoggingError> {
    File::options()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(path)
        .and_then(LogQueue::start)
        .map_err(|source| LoggingError::AuditLog {
            path: path.to_owned(),
            source,
        })
}
