//! Workloads, which define what the clients of a run do.
//!
//! Each workload's module contains its clients and any rules specific to the workload. The rules
//! that apply to all workloads are in [`checker`](crate::checker).

mod cache;
mod lease;
mod lock;
mod modes;
mod pool;
mod queue;
mod quiet;
mod reclaim;
mod redis_locks;
mod retry;
mod ring;
mod sets;
mod watch;

use std::fmt;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::checker::rule::Rule;
use crate::client::{CLIENTS_PER_WORKLOAD, Client};

/// A workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Workload {
    /// Acquire, hold, release and misuse locks
    Lock,
    /// Update an external set that checks fencing tokens, while holding a lock
    FencedSet,
    /// Update an external set that does not check fencing tokens, while holding a lock
    UnfencedSet,
    /// Acquire locks, then stop renewing the sessions that hold them
    Lease,
    /// Wait in lock queues while some sessions expire
    Queue,
    /// Retry each acquire and release through another node, with the same idempotency key
    Retry,
    /// Reclaim leases, release them by owner, and break or revoke them by fencing token
    Reclaim,
    /// Use shared locks and semaphores, and acquire multiple locks atomically
    Modes,
    /// Take any free lock of a list, and increment a counter in its checkpoint
    Pool,
    /// Acquire and release locks while watching their events
    Watch,
    /// Join and leave a hash ring
    Ring,
    /// Read and write values through cache nodes
    Cache,
    /// Acquire locks over the Redis protocol
    Redis,
    /// Let a lease expire while another client waits for it, with no other writes
    Quiet,
}

impl Workload {
    /// Runs one client of this workload until the client is told to stop.
    pub(crate) async fn run(self, client: Client) {
        match self {
            Self::Lock => lock::run(client).await,
            Self::FencedSet | Self::UnfencedSet => sets::run(client).await,
            Self::Lease => lease::run(client).await,
            Self::Queue => queue::run(client).await,
            Self::Retry => retry::run(client).await,
            Self::Reclaim => reclaim::run(client).await,
            Self::Modes => modes::run(client).await,
            Self::Pool => pool::run(client).await,
            Self::Watch => watch::run(client).await,
            Self::Ring => ring::run(client).await,
            Self::Cache => cache::run(client).await,
            Self::Redis => redis_locks::run(client).await,
            Self::Quiet => quiet::run(client).await,
        }
    }

    /// The rules that only apply to this workload.
    pub(crate) const fn rules(self) -> &'static [Rule] {
        match self {
            Self::FencedSet => &[sets::FENCED],
            Self::UnfencedSet => &[sets::UNFENCED],
            Self::Queue => &[queue::RULE],
            Self::Pool => &pool::RULES,
            Self::Ring => &ring::RULES,
            Self::Cache => &cache::RULES,
            _ => &[],
        }
    }

    /// Whether the clients write to the external resource.
    pub(crate) const fn has_resource(self) -> bool {
        matches!(self, Self::FencedSet | Self::UnfencedSet)
    }

    /// The number of keys from which `Client::random_key` picks. Some workloads use their own key
    /// names instead.
    pub(crate) const fn keys(self) -> u64 {
        match self {
            Self::Lock | Self::Lease | Self::Watch | Self::Redis => CLIENTS_PER_WORKLOAD / 2,
            Self::FencedSet | Self::UnfencedSet => CLIENTS_PER_WORKLOAD / 3,
            _ => 1,
        }
    }
}

/// Formats the workload's name as it appears on the command line and in histories.
impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.to_possible_value().expect("no value is skipped");
        f.write_str(value.get_name())
    }
}
