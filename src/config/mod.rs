//! The configuration of a node.
//!
//! A single TOML file contains the cluster-wide settings in `[cluster]`, and the node's own
//! settings. The options of `lockring serve` and their environment variables override individual
//! settings.
//!
//! A [`Draft`] holds the unvalidated settings, with their source locations for error messages.
//! [`Draft::resolve`] validates the settings and fills in the defaults, so a [`Config`] is always
//! valid.
//!
//! `cluster/node.toml` in the repository documents every setting and its default. A test checks
//! that the documented defaults match the code.

mod cluster;
mod draft;
mod node;

use std::path::{Path, PathBuf};

pub use crate::pattern::Pattern;
pub(crate) use cluster::is_host_and_port;
pub use cluster::{ClusterConfig, Member, MemberError, Secret};
pub use draft::{Draft, Setting};
pub use node::{History, Limits, NodeConfig, Permission, Quotas, Rule, Snapshots, TlsFiles, Token};

/// A valid configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The cluster-wide settings.
    pub cluster: ClusterConfig,
    /// The settings of this node.
    pub node: NodeConfig,
}

/// Why a configuration is invalid.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read {}: {error}", path.display())]
    Read {
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        error: std::io::Error,
    },
    /// The file is not valid TOML, or has an unknown setting or a wrong type.
    #[error("{}, line {line}: {message}", path.display())]
    Parse {
        /// The path of the file.
        path: PathBuf,
        /// The number of the line, starting at 1.
        line: usize,
        /// The parser's message. It quotes no value, because any line can contain a secret.
        message: String,
    },
    /// A setting has an invalid value.
    #[error("{location}: {message}")]
    Invalid {
        /// The file and line, or `command line or environment`.
        location: String,
        /// A message that states the setting's name, the allowed values and the actual value.
        message: String,
    },
    /// A setting without a default is missing.
    #[error(
        "missing required setting \"{setting}\"; set it in the configuration file or with {option}"
    )]
    Missing {
        /// The name of the setting, including its section, such as `node.id`.
        setting: &'static str,
        /// The option of `lockring serve` that sets it.
        option: &'static str,
    },
}

impl Draft {
    /// Reads a configuration file.
    ///
    /// # Errors
    /// Fails if the file cannot be read, is not valid TOML, or contains an unknown setting.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        let text = std::fs::read_to_string(path).map_err(|error| ConfigError::Read {
            path: path.to_owned(),
            error,
        })?;
        Self::parse(path, &text)
    }

    /// Parses the text of a configuration file. `path` appears in error messages.
    ///
    /// # Errors
    /// Fails if the text is not valid TOML, or contains an unknown setting.
    pub fn parse(path: &Path, text: &str) -> Result<Self, ConfigError> {
        let source = draft::Source::new(path, text);
        let mut draft: Self = toml::from_str(text).map_err(|error| ConfigError::Parse {
            path: path.to_owned(),
            line: source.line_at(error.span().unwrap_or_default().start),
            message: without_value(error.message()),
        })?;
        draft.source = source;
        Ok(draft)
    }

    /// Checks all settings and fills in the defaults.
    ///
    /// # Errors
    /// Returns an error for the first setting that is missing or invalid.
    pub fn resolve(&self) -> Result<Config, ConfigError> {
        if let Some(tls) = &self.tls {
            let files = &tls.value;
            if [&files.certificate, &files.key, &files.ca]
                .into_iter()
                .any(|path| is_pem_text(path))
            {
                let message = "the settings in [tls] take paths, not PEM text".to_owned();
                return Err(self.source.invalid(tls, message));
            }
        }
        let cluster = cluster::resolve(self)?;
        let node = node::resolve(self, &cluster)?;
        Ok(Config { cluster, node })
    }
}

/// Whether a path is by mistake the text of a PEM file. An error that quotes such a path could
/// reveal a private key.
#[must_use]
pub fn is_pem_text(path: &Path) -> bool {
    path.to_string_lossy().contains("-----BEGIN")
}

/// Removes the value from a message such as `invalid type: string "x", expected a sequence`.
fn without_value(message: &str) -> String {
    let quotes_value = ["invalid type:", "invalid value:"]
        .iter()
        .any(|it| message.starts_with(it));
    match message.rsplit_once(", expected ") {
        Some((_, expected)) if quotes_value => format!("invalid value, expected {expected}"),
        _ => message.to_owned(),
    }
}

#[cfg(test)]
mod tests;
