//! The raw settings, before they are validated and the defaults are applied.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::{Range, RangeInclusive};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Deserializer};

use super::{ConfigError, Permission, Rule};

/// The value of a setting, with its source location for error messages.
#[derive(Clone, Debug)]
pub struct Setting<T> {
    /// The value.
    pub value: T,
    /// The value's byte range in the file, or `None` if the value comes from a command line option
    /// or an environment variable.
    span: Option<Range<usize>>,
}

impl<T> Setting<T> {
    /// A value from a command line option or its environment variable.
    pub fn from_option(value: T) -> Self {
        Self { value, span: None }
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Setting<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let spanned = toml::Spanned::<T>::deserialize(from)?;
        let span = Some(spanned.span());
        Ok(Self {
            value: spanned.into_inner(),
            span,
        })
    }
}

/// The unvalidated settings from a configuration file. Command line options can override them
/// before [`Draft::resolve`] validates them and fills in the defaults.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Draft {
    /// The cluster-wide settings.
    pub cluster: ClusterDraft,
    /// The settings of this node.
    pub node: NodeDraft,
    /// Certificates and keys.
    pub tls: Option<Setting<TlsDraft>>,
    /// Access tokens and their permissions.
    pub tokens: Vec<Setting<TokenDraft>>,
    /// Limits on client connections and stored data.
    pub limits: LimitsDraft,
    /// How often Raft snapshots are taken.
    pub snapshots: SnapshotsDraft,
    /// Retention limits for the event history.
    pub history: HistoryDraft,
    #[serde(skip)]
    pub(super) source: Source,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ClusterDraft {
    pub id: Option<Setting<String>>,
    pub secret: Option<Setting<String>>,
    pub previous_secret: Option<Setting<String>>,
    pub members: Option<Setting<Vec<MemberDraft>>>,
    pub ttl_ms_min: Option<Setting<u64>>,
    pub ttl_ms_max: Option<Setting<u64>>,
    pub ttl_ms_default: Option<Setting<u64>>,
    pub idempotency_window: Option<Setting<u64>>,
    pub election_ms: Option<Setting<u64>>,
    pub auto_replace: Option<Setting<bool>>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberDraft {
    pub id: u64,
    pub api: String,
    pub peer: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NodeDraft {
    pub id: Option<Setting<u64>>,
    pub api_listen: Option<Setting<String>>,
    pub peer_listen: Option<Setting<String>>,
    pub redis_listen: Option<Setting<String>>,
    pub redis_port: Option<Setting<u64>>,
    pub redis_flush: Option<Setting<bool>>,
    pub data_dir: Option<Setting<PathBuf>>,
    pub workers: Option<Setting<u64>>,
    pub leader_priority: Option<Setting<u64>>,
    pub insecure: Option<Setting<bool>>,
    pub dial: Option<Setting<BTreeMap<String, String>>>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TlsDraft {
    pub certificate: PathBuf,
    pub key: PathBuf,
    pub ca: PathBuf,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenDraft {
    pub name: String,
    pub sha256: Option<String>,
    pub file: Option<PathBuf>,
    pub certificate: Option<String>,
    #[serde(default)]
    pub permissions: Vec<Permission>,
    #[serde(default)]
    pub rules: Vec<Rule>,
    pub sessions_max: Option<u32>,
    pub leases_max: Option<u32>,
    pub waits_max: Option<u32>,
    pub rings_max: Option<u32>,
    pub stored_mib_max: Option<u32>,
    pub requests_per_second_max: Option<u32>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LimitsDraft {
    pub connections_max: Option<Setting<u64>>,
    pub connections_per_address_max: Option<Setting<u64>>,
    pub stored_mib_max: Option<Setting<u64>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SnapshotsDraft {
    pub every_entries: Option<Setting<u64>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct HistoryDraft {
    pub events_max: Option<Setting<u64>>,
    pub hours_max: Option<Setting<u64>>,
}

/// The file that a draft was read from, for error messages.
#[derive(Clone, Debug, Default)]
pub(super) struct Source {
    path: PathBuf,
    /// The byte offset at which each line starts.
    lines: Vec<usize>,
}

impl Source {
    pub(super) fn new(path: &Path, text: &str) -> Self {
        let starts = text.match_indices('\n').map(|(at, _)| at + 1);
        Self {
            path: path.to_owned(),
            lines: std::iter::once(0).chain(starts).collect(),
        }
    }

    fn location<T>(&self, setting: &Setting<T>) -> String {
        match &setting.span {
            None => "command line or environment".to_owned(),
            Some(span) => format!("{}:{}", self.path.display(), self.line_at(span.start)),
        }
    }

    /// Returns the number of the line that contains the byte at `offset`.
    pub(super) fn line_at(&self, offset: usize) -> usize {
        self.lines.partition_point(|start| *start <= offset)
    }

    /// Builds the error for an invalid value. `message` should state the setting's name, the
    /// allowed values and the actual value.
    pub(super) fn invalid<T>(&self, setting: &Setting<T>, message: String) -> ConfigError {
        ConfigError::Invalid {
            location: self.location(setting),
            message,
        }
    }

    /// Resolves a numeric setting. Returns `default` if the setting is absent, and fails if the
    /// value is outside `bounds`.
    pub(super) fn number<N>(
        &self,
        name: &'static str,
        setting: Option<&Setting<u64>>,
        default: N,
        bounds: RangeInclusive<N>,
    ) -> Result<N, ConfigError>
    where
        N: Copy + PartialOrd + Display + TryFrom<u64>,
    {
        let Some(setting) = setting else {
            return Ok(default);
        };
        let min = bounds.start();
        let max = bounds.end();
        match N::try_from(setting.value) {
            Ok(number) if bounds.contains(&number) => Ok(number),
            _ => {
                let value = setting.value;
                let message = format!("{name} must be between {min} and {max}, got {value}");
                Err(self.invalid(setting, message))
            }
        }
    }
}
