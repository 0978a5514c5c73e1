//! The cluster-wide settings, and their fingerprint.
//!
//! Nodes with different TTL limits would behave inconsistently, and the mismatch could go unnoticed
//! until it caused a failure. Nodes therefore exchange a fingerprint of the settings that must
//! match when they connect, and reject the connection if the fingerprints differ.
//!
//! `members` lists the initial nodes for `lockring cluster init`. After initialization, the current
//! membership is stored in the Raft log, so the list may differ between nodes and is not part of
//! the fingerprint. A node without a leader also uses the list to check the certificates of peers,
//! in case its stored membership is stale.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use lockring_client::text::clean;
use lockring_core::{NodeId, limits};
use sha2::{Digest, Sha256};

use super::ConfigError;
use super::draft::{Draft, MemberDraft, Setting};

/// The cluster-wide settings. They must be the same on all nodes, except for `members`,
/// `election_ms`, `auto_replace`, and the secrets during a rotation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterConfig {
    /// The name of the cluster, 1 to 64 visible ASCII characters.
    pub id: String,
    /// The secret with which nodes authenticate each other, if there is one.
    pub secret: Option<Secret>,
    /// The old secret during a secret rotation, for communicating with nodes that do not have the
    /// new secret yet. An empty string means that the cluster previously had no secret.
    pub previous_secret: Option<Secret>,
    /// The members of a new cluster, sorted by ID.
    pub members: Vec<Member>,
    /// The shortest TTL that a session can have.
    pub ttl_ms_min: u64,
    /// The longest TTL that a session can have.
    pub ttl_ms_max: u64,
    /// The TTL of a session whose client does not specify one.
    pub ttl_ms_default: u64,
    /// The number of recent requests whose results the cluster retains in order to deduplicate
    /// retries.
    pub idempotency_window: u32,
    /// Half of the election timeout: a follower starts an election if it has not heard from the
    /// leader for twice this time. The value may differ between nodes.
    pub election_ms: u64,
    /// Whether the leader automatically replaces a member that restarts with an empty data
    /// directory. The value may differ between nodes.
    pub auto_replace: bool,
}

/// A string that is redacted in `Debug` output, so that it does not appear in logs.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// A node and its addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The ID of the node.
    pub id: NodeId,
    /// The address for clients: `http://HOST:PORT`, or `https://` with TLS.
    pub api: String,
    /// The address for other nodes: `HOST:PORT`.
    pub peer: String,
}

/// Why a member is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemberError {
    /// The text has the wrong format.
    #[error("expected ID=API,PEER, such as 1=http://127.0.0.1:7420,127.0.0.1:7421")]
    Format,
    /// The ID is 0.
    #[error("id must be at least 1, got 0")]
    ZeroId,
    /// The address for clients is invalid.
    #[error("api must be http://HOST:PORT or https://HOST:PORT, got {:?}", without_user(.0))]
    Api(String),
    /// The address for other nodes is invalid.
    #[error("peer must be HOST:PORT, got {:?}", without_user(.0))]
    Peer(String),
}

impl Member {
    /// Validates the ID and the addresses, and creates a member.
    ///
    /// # Errors
    /// Returns a [`MemberError`] that identifies the invalid part.
    pub fn parse(id: NodeId, api: &str, peer: &str) -> Result<Self, MemberError> {
        if id == 0 {
            return Err(MemberError::ZeroId);
        }
        let api = api.strip_suffix('/').unwrap_or(api);
        let address = api
            .strip_prefix("http://")
            .or_else(|| api.strip_prefix("https://"));
        if !address.is_some_and(is_host_and_port) {
            return Err(MemberError::Api(api.to_owned()));
        }
        if !is_host_and_port(peer) {
            return Err(MemberError::Peer(peer.to_owned()));
        }
        Ok(Self {
            id,
            api: api.to_owned(),
            peer: peer.to_owned(),
        })
    }
}

impl FromStr for Member {
    type Err = MemberError;

    /// Parses the value of an option, such as `1=http://127.0.0.1:7420,127.0.0.1:7421`.
    fn from_str(text: &str) -> Result<Self, MemberError> {
        let invalid = || MemberError::Format;
        let (id, addresses) = text.split_once('=').ok_or_else(invalid)?;
        let (api, peer) = addresses.split_once(',').ok_or_else(invalid)?;
        let id = id.trim().parse().map_err(|_| invalid())?;
        Self::parse(id, api.trim(), peer.trim())
    }
}

/// Whether `address` has the form `HOST:PORT`. An IPv6 address must be in brackets.
///
/// The length is limited, because addresses are stored in the membership and in every snapshot.
pub(crate) fn is_host_and_port(address: &str) -> bool {
    /// The maximum length of a DNS name.
    const HOST_BYTES_MAX: usize = 253;
    const PORT_DIGITS_MAX: usize = 5;

    let Some((host, port)) = address.rsplit_once(':') else {
        return false;
    };
    if host.len() > HOST_BYTES_MAX || port.len() > PORT_DIGITS_MAX {
        return false;
    }
    if let Ok(address) = address.parse::<SocketAddr>() {
        return address.port() > 0;
    }
    let plain = |c: char| c.is_ascii_graphic() && !"/?#@:[]".contains(c);
    !host.is_empty() && host.chars().all(plain) && port.parse::<u16>().is_ok_and(|port| port > 0)
}

impl ClusterConfig {
    /// A hash of the settings that must match on all nodes. Nodes compare it when they connect.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        let digest = Sha256::digest(self.shared_settings_text().as_bytes());
        let first = digest.first_chunk().expect("a SHA-256 has 32 bytes");
        u64::from_be_bytes(*first)
    }

    /// The current and the previous key with which nodes authenticate each other.
    ///
    /// Without a `previous_secret`, the two keys are equal. Without a secret, the key is derived
    /// from the other settings, which an attacker may know or guess.
    #[must_use]
    pub fn peer_keys(&self) -> [[u8; 32]; 2] {
        let current = self.secret.as_ref();
        let previous = self.previous_secret.as_ref().or(current);
        [self.peer_key(current), self.peer_key(previous)]
    }

    /// Derives a key from `secret`, or from the shared settings if the secret is missing or empty.
    fn peer_key(&self, secret: Option<&Secret>) -> [u8; 32] {
        let text = match secret {
            Some(Secret(secret)) if !secret.is_empty() => format!("lockring secret\n{secret}"),
            _ => self.shared_settings_text(),
        };
        Sha256::digest(text.as_bytes()).into()
    }

    /// Whether this node accepts only nodes that authenticate with a secret.
    ///
    /// During a rotation, the node also accepts the key of `previous_secret`. Unlike `secret`, that
    /// setting has no minimum length: it is empty if the cluster had no secret before. An attacker
    /// could guess the key of an empty or short previous secret, so this returns `false` for as
    /// long as such a previous secret is configured.
    #[must_use]
    pub fn requires_secret(&self) -> bool {
        let previous = self.previous_secret.as_ref();
        self.secret.is_some()
            && previous.is_none_or(|secret| secret.0.chars().count() >= SECRET_CHARS_MIN)
    }

    /// Serializes the settings that must match on all nodes. The format must not change, or nodes
    /// of different versions would reject each other.
    fn shared_settings_text(&self) -> String {
        format!(
            "lockring cluster configuration 1\nid {}\nttl_ms {} {} {}\nidempotency_window {}\n",
            self.id, self.ttl_ms_min, self.ttl_ms_max, self.ttl_ms_default, self.idempotency_window,
        )
    }

    /// Looks up a configured member by ID.
    #[must_use]
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }
}

/// Minimum length of the cluster secret. A shorter secret could be found by brute force.
const SECRET_CHARS_MIN: usize = 16;

/// Hides the user name and password of an address, for an error message.
fn without_user(address: &str) -> String {
    address
        .rsplit_once('@')
        .map_or_else(|| address.to_owned(), |(_, host)| format!("***@{host}"))
}
/// The lower limit for `cluster.election_ms`. With a lower value, followers would mistake a leader
/// on a loaded host for a dead one.
const ELECTION_MS_MIN: u64 = 30;
/// The upper limit for `cluster.election_ms`.
const ELECTION_MS_MAX: u64 = 60_000;
/// The default for `cluster.election_ms`. It is high enough for nodes with slow disks, and for
/// round-trip times of up to 300 ms between the nodes.
const ELECTION_MS_DEFAULT: u64 = 300;
/// Maximum length of `cluster.id`.
const CLUSTER_ID_BYTES_MAX: usize = 64;
/// Maximum number of configured members. More members would only make each commit slower.
const MEMBERS_MAX: usize = 9;

/// Validates the `[cluster]` section and fills in the defaults.
pub(super) fn resolve(draft: &Draft) -> Result<ClusterConfig, ConfigError> {
    let settings = &draft.cluster;
    let source = &draft.source;

    // The last two arguments of each call are the default and the valid range.
    let ttl_ms_min = source.number(
        "cluster.ttl_ms_min",
        settings.ttl_ms_min.as_ref(),
        limits::TTL_MS_MIN,
        limits::TTL_MS_MIN..=limits::TTL_MS_MAX,
    )?;
    let ttl_ms_max = source.number(
        "cluster.ttl_ms_max",
        settings.ttl_ms_max.as_ref(),
        limits::TTL_MS_MAX,
        ttl_ms_min..=limits::TTL_MS_MAX,
    )?;
    let ttl_ms_default = source.number(
        "cluster.ttl_ms_default",
        settings.ttl_ms_default.as_ref(),
        limits::TTL_MS_DEFAULT.clamp(ttl_ms_min, ttl_ms_max),
        ttl_ms_min..=ttl_ms_max,
    )?;

    let idempotency_window = source.number(
        "cluster.idempotency_window",
        settings.idempotency_window.as_ref(),
        limits::IDEMPOTENCY_WINDOW_DEFAULT,
        limits::IDEMPOTENCY_WINDOW_MIN..=limits::IDEMPOTENCY_WINDOW_MAX,
    )?;
    let election_ms = source.number(
        "cluster.election_ms",
        settings.election_ms.as_ref(),
        ELECTION_MS_DEFAULT,
        ELECTION_MS_MIN..=ELECTION_MS_MAX,
    )?;

    Ok(ClusterConfig {
        id: cluster_id(draft)?,
        secret: secret(draft)?,
        previous_secret: previous_secret(draft),
        members: members(draft)?,
        ttl_ms_min,
        ttl_ms_max,
        ttl_ms_default,
        idempotency_window,
        election_ms,
        auto_replace: settings
            .auto_replace
            .as_ref()
            .is_none_or(|setting| setting.value),
    })
}

fn cluster_id(draft: &Draft) -> Result<String, ConfigError> {
    let setting = draft.cluster.id.as_ref().ok_or(ConfigError::Missing {
        setting: "cluster.id",
        option: "--cluster-id",
    })?;
    let id = &setting.value;
    let visible = id.bytes().all(|byte| byte.is_ascii_graphic());
    if id.is_empty() || id.len() > CLUSTER_ID_BYTES_MAX || !visible {
        let message = format!(
            "cluster.id must be 1 to {CLUSTER_ID_BYTES_MAX} visible ASCII characters, got {id:?}"
        );
        return Err(draft.source.invalid(setting, message));
    }
    Ok(id.clone())
}

fn secret(draft: &Draft) -> Result<Option<Secret>, ConfigError> {
    let Some(setting) = &draft.cluster.secret else {
        return Ok(None);
    };
    let secret = clean(&setting.value);
    if secret.chars().count() < SECRET_CHARS_MIN {
        let message = format!("cluster.secret must be at least {SECRET_CHARS_MIN} characters long");
        return Err(draft.source.invalid(setting, message));
    }
    Ok(Some(Secret(secret)))
}

fn previous_secret(draft: &Draft) -> Option<Secret> {
    if let Some(setting) = &draft.cluster.previous_secret {
        return Some(Secret(clean(&setting.value)));
    }
    // Nodes of earlier versions do not clean the secret. Accept it in that form as well, or a
    // secret that ends with a newline would split the cluster during a rolling upgrade.
    let written = &draft.cluster.secret.as_ref()?.value;
    (clean(written) != *written).then(|| Secret(written.clone()))
}

fn members(draft: &Draft) -> Result<Vec<Member>, ConfigError> {
    let setting = draft.cluster.members.as_ref().ok_or(ConfigError::Missing {
        setting: "cluster.members",
        option: "--member",
    })?;

    let parsed: Result<Vec<_>, _> = setting
        .value
        .iter()
        .map(|MemberDraft { id, api, peer }| Member::parse(*id, api, peer))
        .collect();
    let invalid = |message: String| draft.source.invalid(setting, message);
    let mut members = parsed.map_err(|error| invalid(format!("cluster.members: {error}")))?;
    if members.is_empty() || members.len() > MEMBERS_MAX {
        return Err(invalid(format!(
            "cluster.members must list between 1 and {MEMBERS_MAX} nodes, got {}",
            members.len()
        )));
    }

    members.sort_by_key(|member| member.id);
    let ids: BTreeSet<_> = members.iter().map(|member| member.id).collect();
    let apis: BTreeSet<_> = members.iter().map(|member| &member.api).collect();
    let peers: BTreeSet<_> = members.iter().map(|member| &member.peer).collect();
    let count = members.len();
    if ids.len() != count || apis.len() != count || peers.len() != count {
        let message = "cluster.members must not contain duplicate IDs or addresses";
        return Err(invalid(message.to_owned()));
    }

    Ok(members)
}

impl From<&Member> for MemberDraft {
    fn from(member: &Member) -> Self {
        Self {
            id: member.id,
            api: member.api.clone(),
            peer: member.peer.clone(),
        }
    }
}

impl Draft {
    /// Overrides the configuration file's member list with the members from the command line.
    pub fn set_members(&mut self, members: &[Member]) {
        let members = members.iter().map(MemberDraft::from).collect();
        self.cluster.members = Some(Setting::from_option(members));
    }
}
