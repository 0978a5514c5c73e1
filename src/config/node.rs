//! The settings that may differ between nodes.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::PathBuf;

use lockring_client::text::{clean, read_secret};
use lockring_core::{NodeId, Usage, limits};
use serde::Deserialize;
use sha2::{Digest, Sha256};

use super::cluster::is_host_and_port;
use super::draft::{Draft, Setting, TokenDraft};
use super::{ClusterConfig, ConfigError};
use crate::pattern::Pattern;

const BYTES_PER_MIB: u64 = 1 << 20;
const WORKERS_MAX: usize = 256;
const LEADER_PRIORITY_MAX: u8 = 100;
/// The highest value of `limits.stored_mib_max`: 1 TiB.
const STORED_MIB_MAX: u64 = 1024 * 1024;
const CONNECTIONS_DEFAULT: usize = 16_384;
const CONNECTIONS_PER_ADDRESS_DEFAULT: usize = 8_192;
const SNAPSHOT_EVERY_ENTRIES_DEFAULT: u64 = 50_000;
const HISTORY_EVENTS_DEFAULT: u64 = 250_000;
/// One week.
const HISTORY_HOURS_DEFAULT: u64 = 7 * 24;
/// About 100 years.
const HISTORY_HOURS_MAX: u64 = 100 * 366 * 24;

/// The settings of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeConfig {
    /// The ID of this node.
    pub id: NodeId,
    /// The listen address for the HTTP API.
    pub api_listen: SocketAddr,
    /// The listen address for other nodes.
    pub peer_listen: SocketAddr,
    /// The listen address for clients of the Redis protocol, if there is one.
    pub redis_listen: Option<SocketAddr>,
    /// The port that this node advertises to Redis Sentinel clients. Defaults to the port of
    /// `redis_listen`.
    pub redis_port: u16,
    /// Whether clients of the Redis protocol can delete all their keys with `FLUSHDB`.
    pub redis_flush: bool,
    /// The directory for the Raft log, snapshots and the event history.
    pub data_dir: PathBuf,
    /// The number of worker threads; 0 means half of the cores, but at most 8.
    pub workers: usize,
    /// This node's priority for Raft leadership. Leadership is transferred to the healthy node with
    /// the highest priority.
    pub leader_priority: u8,
    /// Whether to allow listening on non-loopback addresses without TLS and access tokens.
    pub insecure: bool,
    /// Maps a peer's address to the address to connect to instead, for example that of a tunnel.
    pub dial: BTreeMap<String, String>,
    /// Certificates and keys, if TLS is enabled.
    pub tls: Option<TlsFiles>,
    /// The access tokens. If there are none, every client has all permissions.
    pub tokens: Vec<Token>,
    /// Limits for all clients together.
    pub limits: Limits,
    /// How often Raft snapshots are taken.
    pub snapshots: Snapshots,
    /// Retention limits for the event history.
    pub history: History,
}

/// The PEM files of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The certificate of this node, followed by its chain.
    pub certificate: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
    /// The CA that signed the certificates of all nodes.
    pub ca: PathBuf,
}

/// An access token. Only its hash is stored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Token {
    /// The name of the tenant. Tokens with the same name can use each other's sessions.
    pub name: String,
    /// The SHA-256 hash of the token. `None` if only a certificate is configured, or if the token
    /// file does not exist yet.
    pub sha256: Option<[u8; 32]>,
    /// If set, a client certificate for this host name authenticates a client as this token.
    pub certificate: Option<String>,
    /// The permissions that apply to all locks and rings, and to the cluster itself.
    pub permissions: Vec<Permission>,
    /// Additional permissions for specific locks and rings.
    pub rules: Vec<Rule>,
    /// The tenant's quotas.
    pub quotas: Quotas,
}

/// The quotas of one tenant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quotas {
    /// The resource limits. They apply cluster-wide, to the combined usage of all tokens with the
    /// same name.
    pub usage: Usage,
    /// The request rate limit. Each node enforces it independently, and separately for each token.
    pub requests_per_second: u32,
}

impl Default for Quotas {
    fn default() -> Self {
        let usage = Usage {
            rings: limits::TOKEN_RINGS_DEFAULT,
            bytes: u64::from(limits::TOKEN_STORED_MIB_DEFAULT) * BYTES_PER_MIB,
            ..Usage::UNLIMITED
        };
        Self {
            usage,
            requests_per_second: u32::MAX,
        }
    }
}

/// Grants an access token permissions on the locks or rings whose names match a pattern.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rule {
    /// The locks to which the rule applies.
    pub locks: Option<Pattern>,
    /// The rings to which the rule applies.
    pub rings: Option<Pattern>,
    /// The permissions that the rule grants.
    pub allow: Vec<Permission>,
}

/// A permission of an access token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Permission {
    /// Read locks, sessions, rings and the state of the cluster.
    Read,
    /// Open sessions, acquire locks and join rings.
    Lock,
    /// Administer the cluster, and terminate other clients' leases and sessions.
    Operate,
}

impl Permission {
    /// The name in configuration files and error responses.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Lock => "lock",
            Self::Operate => "operate",
        }
    }
}

/// Limits for all clients together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of open connections.
    pub connections_max: usize,
    /// Maximum number of open connections from one address.
    pub connections_per_address_max: usize,
    /// Maximum number of bytes that all clients together may store. See
    /// [`lockring_core::Entry::stored_bytes_max`].
    pub stored_bytes_max: u64,
}

/// How often Raft snapshots are taken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshots {
    /// Number of log entries between two snapshots.
    pub every_entries: u64,
}

/// Retention limits for the event history, which serves `lockring history` and resumed watches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History {
    /// Maximum number of events. The oldest events of locks with many events are deleted first.
    pub events_max: u64,
    /// Maximum age of an event in hours, relative to the latest event.
    pub hours_max: u64,
}

/// Validates all sections other than `[cluster]`, and fills in the defaults.
pub(super) fn resolve(draft: &Draft, cluster: &ClusterConfig) -> Result<NodeConfig, ConfigError> {
    let settings = &draft.node;
    let source = &draft.source;

    let id = settings.id.as_ref().ok_or(ConfigError::Missing {
        setting: "node.id",
        option: "--id",
    })?;
    // The default 0 is never used, because the ID is set.
    let id = source.number("node.id", Some(id), 0, 1..=u64::from(u32::MAX))?;

    let member = cluster.member(id);
    // The `HOST:PORT` part of the URL, which follows the last slash.
    let api = member.map(|member| member.api.rsplit('/').next().unwrap_or_default());
    let peer = member.map(|member| member.peer.as_str());
    let redis_listen = settings
        .redis_listen
        .as_ref()
        .map(|setting| parse_listen(draft, "node.redis_listen", setting))
        .transpose()?;

    let node = NodeConfig {
        id,
        api_listen: listen(
            draft,
            "node.api_listen",
            "--api-listen",
            settings.api_listen.as_ref(),
            api,
        )?,
        peer_listen: listen(
            draft,
            "node.peer_listen",
            "--peer-listen",
            settings.peer_listen.as_ref(),
            peer,
        )?,
        redis_listen,
        redis_port: source.number(
            "node.redis_port",
            settings.redis_port.as_ref(),
            redis_listen.map_or(0, |address| address.port()),
            1..=u16::MAX,
        )?,
        redis_flush: settings
            .redis_flush
            .as_ref()
            .is_some_and(|setting| setting.value),
        data_dir: settings
            .data_dir
            .as_ref()
            .map(|setting| setting.value.clone())
            .ok_or(ConfigError::Missing {
                setting: "node.data_dir",
                option: "--data-dir",
            })?,
        workers: source.number(
            "node.workers",
            settings.workers.as_ref(),
            0,
            0..=WORKERS_MAX,
        )?,
        leader_priority: source.number(
            "node.leader_priority",
            settings.leader_priority.as_ref(),
            0,
            0..=LEADER_PRIORITY_MAX,
        )?,
        insecure: settings
            .insecure
            .as_ref()
            .is_some_and(|setting| setting.value),
        dial: dial(draft)?,
        tls: draft.tls.as_ref().map(|tls| TlsFiles {
            certificate: tls.value.certificate.clone(),
            key: tls.value.key.clone(),
            ca: tls.value.ca.clone(),
        }),
        tokens: tokens(draft)?,
        limits: limits(draft)?,
        snapshots: snapshots(draft)?,
        history: history(draft)?,
    };

    check_exposure(draft, &node)?;
    Ok(node)
}

/// Resolves a listen address. The default is the node's address in `members`, provided that this is
/// an IP address and not a host name.
fn listen(
    draft: &Draft,
    name: &'static str,
    option: &'static str,
    setting: Option<&Setting<String>>,
    member: Option<&str>,
) -> Result<SocketAddr, ConfigError> {
    if let Some(setting) = setting {
        return parse_listen(draft, name, setting);
    }
    member
        .and_then(|address| address.parse().ok())
        .ok_or(ConfigError::Missing {
            setting: name,
            option,
        })
}

fn parse_listen(
    draft: &Draft,
    name: &'static str,
    setting: &Setting<String>,
) -> Result<SocketAddr, ConfigError> {
    setting.value.parse().map_err(|_| {
        let message = format!("{name} must be IP:PORT, got {:?}", setting.value);
        draft.source.invalid(setting, message)
    })
}

/// Validates `node.dial`, the overrides for peer addresses.
fn dial(draft: &Draft) -> Result<BTreeMap<String, String>, ConfigError> {
    let Some(setting) = &draft.node.dial else {
        return Ok(BTreeMap::new());
    };
    let mut addresses = setting.value.iter().flat_map(|(from, to)| [from, to]);
    if let Some(address) = addresses.find(|text| !is_host_and_port(text)) {
        let message = format!("node.dial must map HOST:PORT to HOST:PORT, got {address:?}");
        return Err(draft.source.invalid(setting, message));
    }
    Ok(setting.value.clone())
}

/// Rejects non-loopback listen addresses, unless both TLS and access tokens are configured or
/// `insecure` is set.
fn check_exposure(draft: &Draft, node: &NodeConfig) -> Result<(), ConfigError> {
    let secure = node.tls.is_some() && !node.tokens.is_empty();
    if node.insecure || secure {
        return Ok(());
    }

    let settings = &draft.node;
    let peer = node.peer_listen;
    let redis = node.redis_listen.map(|address| {
        let name = "node.redis_listen";
        (name, address, &settings.redis_listen)
    });
    let listeners = [
        ("node.api_listen", node.api_listen, &settings.api_listen),
        ("node.peer_listen", peer, &settings.peer_listen),
    ];

    for (name, address, setting) in listeners.into_iter().chain(redis) {
        if !address.ip().is_loopback() {
            let message = format!(
                "{name} {address} is reachable from other hosts; configure [tls] and \
                 [[tokens]], or allow unprotected access with `insecure = true` or --insecure"
            );
            if let Some(setting) = setting {
                return Err(draft.source.invalid(setting, message));
            }
            let members = draft
                .cluster
                .members
                .as_ref()
                .expect("the default address is from the members");
            return Err(draft.source.invalid(members, message));
        }
    }

    Ok(())
}

fn tokens(draft: &Draft) -> Result<Vec<Token>, ConfigError> {
    draft
        .tokens
        .iter()
        .map(|token| resolve_token(draft, token))
        .collect()
}

/// Validates one `[[tokens]]` entry, reads its token file if it has one, and fills in the default
/// quotas.
fn resolve_token(draft: &Draft, setting: &Setting<TokenDraft>) -> Result<Token, ConfigError> {
    let token = setting.value.clone();
    let name = &token.name;
    let invalid = |message: String| Err(draft.source.invalid(setting, message));

    let sha256 = match (&token.sha256, &token.file) {
        (Some(hex), None) => match parse_sha256(&clean(hex)) {
            Some(sha256) => Some(sha256),
            None => {
                let message = format!("sha256 of token {name:?} must be 64 hex characters");
                return invalid(message);
            }
        },
        (None, Some(path)) => match read_secret(path).as_deref() {
            Ok("") => return invalid(format!("{} is empty", path.display())),
            Ok(text) => Some(Sha256::digest(text).into()),
            // A missing file disables only this token. A node that restarts before a new token's
            // file has been deployed must still start and accept the other tokens.
            Err(error) if error.kind() == ErrorKind::NotFound && token.certificate.is_none() => {
                None
            }
            Err(error) => return invalid(format!("cannot read {}: {error}", path.display())),
        },
        (None, None) if token.certificate.is_some() => None,
        _ => {
            let needs =
                "must set `sha256`, `file` or `certificate`, and not both `sha256` and `file`";
            return invalid(format!("token {name:?} {needs}"));
        }
    };

    if token.permissions.is_empty() && token.rules.is_empty() {
        return invalid(format!(
            "token {name:?} must set `permissions` (read, lock, operate) or `rules`"
        ));
    }
    let is_incomplete =
        |rule: &Rule| rule.allow.is_empty() || (rule.locks.is_none() && rule.rings.is_none());
    if token.rules.iter().any(is_incomplete) {
        return invalid(format!(
            "each rule of token {name:?} must set `allow` and at least one of `locks` and `rings`"
        ));
    }

    let defaults = Quotas::default().usage;
    let stored_mib = token.stored_mib_max.map(u64::from);
    Ok(Token {
        sha256,
        certificate: token.certificate,
        permissions: token.permissions,
        rules: token.rules,
        quotas: Quotas {
            usage: Usage {
                sessions: token.sessions_max.unwrap_or(defaults.sessions),
                leases: token.leases_max.unwrap_or(defaults.leases),
                waits: token.waits_max.unwrap_or(defaults.waits),
                rings: token.rings_max.unwrap_or(defaults.rings),
                bytes: stored_mib.map_or(defaults.bytes, |mib| mib * BYTES_PER_MIB),
            },
            requests_per_second: token.requests_per_second_max.unwrap_or(u32::MAX),
        },
        name: token.name,
    })
}

fn parse_sha256(hex: &str) -> Option<[u8; 32]> {
    let mut bytes = [0; 32];
    if hex.len() != 64 || !hex.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    for (byte, at) in bytes.iter_mut().zip((0..64).step_by(2)) {
        *byte = u8::from_str_radix(&hex[at..at + 2], 16).ok()?;
    }
    Some(bytes)
}

fn limits(draft: &Draft) -> Result<Limits, ConfigError> {
    let settings = &draft.limits;
    let source = &draft.source;
    let connections_max = source.number(
        "limits.connections_max",
        settings.connections_max.as_ref(),
        CONNECTIONS_DEFAULT,
        1..=1_000_000,
    )?;
    let stored_mib_max: u64 = source.number(
        "limits.stored_mib_max",
        settings.stored_mib_max.as_ref(),
        limits::STORED_MIB_DEFAULT,
        1..=STORED_MIB_MAX,
    )?;
    Ok(Limits {
        stored_bytes_max: stored_mib_max * BYTES_PER_MIB,
        connections_max,
        connections_per_address_max: source.number(
            "limits.connections_per_address_max",
            settings.connections_per_address_max.as_ref(),
            connections_max.min(CONNECTIONS_PER_ADDRESS_DEFAULT),
            1..=connections_max,
        )?,
    })
}

fn snapshots(draft: &Draft) -> Result<Snapshots, ConfigError> {
    let settings = &draft.snapshots;
    let source = &draft.source;
    Ok(Snapshots {
        every_entries: source.number(
            "snapshots.every_entries",
            settings.every_entries.as_ref(),
            SNAPSHOT_EVERY_ENTRIES_DEFAULT,
            10..=100_000_000,
        )?,
    })
}

fn history(draft: &Draft) -> Result<History, ConfigError> {
    let settings = &draft.history;
    let source = &draft.source;
    Ok(History {
        events_max: source.number(
            "history.events_max",
            settings.events_max.as_ref(),
            HISTORY_EVENTS_DEFAULT,
            1_000..=100_000_000,
        )?,
        hours_max: source.number(
            "history.hours_max",
            settings.hours_max.as_ref(),
            HISTORY_HOURS_DEFAULT,
            1..=HISTORY_HOURS_MAX,
        )?,
    })
}
