//! Raft settings: elections, snapshots, log retention and replica checks.

use std::time::Duration;

/// The Raft settings of one node. Only `idempotency_window` and `compare_interval_ms` must be the
/// same on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftSettings {
    /// Half the election timeout: this node starts an election after the leader has been
    /// unresponsive for up to twice this time.
    pub election_ms: u64,
    /// This node's priority for leadership. The leader transfers leadership to the healthy voter
    /// with the highest priority.
    pub leader_priority: u8,
    /// A snapshot is taken once this many entries have been applied since the last snapshot.
    pub snapshot_entries: u64,
    /// A snapshot is also taken once this many bytes of entries have been applied since the last
    /// snapshot.
    pub snapshot_bytes: u64,
    /// The number of log entries that are retained although a snapshot already covers them. A
    /// member that lags only slightly can then catch up without a snapshot.
    pub kept_entries: u64,
    /// The log size, in bytes, above which entries that a snapshot covers are purged regardless of
    /// `kept_entries`.
    pub kept_bytes: u64,
    /// The number of recent requests whose outcomes the cluster retains in order to recognize
    /// retries.
    pub idempotency_window: u32,
    /// The limit on the data that all clients together may store, in bytes. See
    /// [`lockring_core::Entry::stored_bytes_max`].
    pub stored_bytes_max: u64,
    /// How often the replicas compare their states, in milliseconds of cluster time.
    pub compare_interval_ms: u64,
    /// A node stops if a write to its Raft log has not completed after this many milliseconds, and
    /// the other nodes are still committing entries.
    pub stall_ms_max: u64,
    /// Whether this node, while it is the leader, automatically replaces members that have lost
    /// their data.
    pub auto_replace: bool,
    /// Whether every peer must prove that it knows a cluster secret.
    pub requires_secret: bool,
}

impl RaftSettings {
    /// The length of a tick: the interval at which this node pings the other members.
    ///
    /// A member is considered failed after six ticks (`UNRESPONSIVE_TICKS`), which is twice
    /// `election_ms`.
    pub(super) const fn tick(&self) -> Duration {
        Duration::from_millis(self.election_ms / 3)
    }

    /// How long this node's read barriers may keep failing before the node rejects requests, so
    /// that its clients fail over. With a shorter limit, clients would switch nodes at every
    /// election.
    pub(super) fn contact_limit(&self) -> Duration {
        Duration::from_millis(6 * self.election_ms).max(Duration::from_secs(2))
    }
}

impl Default for RaftSettings {
    fn default() -> Self {
        Self {
            election_ms: 300,
            leader_priority: 0,
            snapshot_entries: 50_000,
            snapshot_bytes: 128 << 20,
            kept_entries: 5_000,
            kept_bytes: 64 << 20,
            idempotency_window: lockring_core::limits::IDEMPOTENCY_WINDOW_DEFAULT,
            stored_bytes_max: lockring_core::limits::STORED_MIB_DEFAULT << 20,
            compare_interval_ms: 60_000,
            stall_ms_max: 20_000,
            auto_replace: false,
            requires_secret: false,
        }
    }
}
