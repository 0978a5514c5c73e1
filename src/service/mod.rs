//! The operations that a node performs for its clients, independent of the client protocol.
//!
//! A caller builds one [`Op`](lockring_core::Op) and commits it with [`Service::commit`], or reads
//! the state with [`Service::read`]. Both work on every node: a follower forwards the operation to
//! the leader. Both have a timeout, so that no caller waits forever for a cluster without a leader.
//!
//! This module also waits for locks ([`acquire`]), commits renewals in batches ([`renewals`]), and
//! streams events ([`watching`]).

mod acquire;
mod activity;
mod cluster;
mod commit;
mod confirm;
mod disconnect;
mod error;
mod feed;
mod history;
mod key;
mod renewals;
mod rings;
mod sessions;
mod waiters;
mod watching;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lockring_core::{
    ClusterTime, Counts, Machine, Outcome, Refusal, Reply, SessionId, Ttl, limits,
};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, broadcast, mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::consensus::{Founder, JoinStatus, ProposeError, Replica};
use crate::random;
use crate::step::measured;
use crate::storage::history::History;
use crate::storage::reserve::DiskSpace;
use crate::watch::WaitUntil;

pub(crate) use crate::random::draw;

pub use crate::consensus::{AppliedEvents, BACKUP_TIMEOUT, MemberStatus, ReplicaMetrics, Role};

pub use acquire::{AcquireOutcome, Polling};
pub use activity::{Activity, RecentActivity, Statistics};
pub use cluster::{ClusterView, InitOptions, NodeView};
pub use commit::Proposer;
pub use error::ServiceError;
pub use history::{Cursor, Filter, Gap, HistoryPage, HistoryQuery, HistoryReader};
pub use key::IdempotencyKey;
pub use rings::RingWatch;
pub use sessions::{RenewedSession, session_page};
pub use watching::{Batch, EventId, Notice, SessionNotice, SessionWatch, Subject, Watch};

/// The prefix of the reason that is recorded when the Redis command `DEL` breaks a lock. The
/// client's name is appended to the prefix.
pub(crate) const DELETED_BY: &str = "deleted by the Redis client";

use rings::Rings;
use waiters::Waiters;
use watching::Readers;

/// Builds the `extract` argument of [`Service::commit`]: a closure that accepts only the
/// [`Outcome`] variant that the operation is expected to produce.
///
/// Any other variant indicates a bug, and is reported as [`ServiceError::Mismatch`].
macro_rules! outcome {
    ($outcome:pat => $body:expr) => {
        |outcome| match outcome {
            $outcome => Ok($body),
            other => Err(other),
        }
    };
}
pub(crate) use outcome;

/// The timeout for committing a command. A command that has timed out may still take effect.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a read may wait for the leader, or for the requested revision.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a readiness check may wait for the leader.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason for an error while [`Service::is_leaving`].
const LEAVING: &str = "this node is shutting down or being removed";

/// Settings of the service.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The cluster's ID.
    pub cluster: String,
    /// The shortest TTL of a session.
    pub ttl_min: Ttl,
    /// The longest TTL of a session.
    pub ttl_max: Ttl,
    /// The TTL of a session whose client does not specify a TTL.
    pub ttl_default: Ttl,
    /// How long a single call may block while it waits for a lock. To wait longer, the client must
    /// retry the request (long polling).
    pub poll_window: Duration,
    /// The event history, or `None` if this node does not keep a history.
    pub history: Option<Arc<History>>,
    /// The free space on the disk that contains the data directory, or `None` if it is not
    /// monitored.
    pub disk: Option<Arc<DiskSpace>>,
}

/// A handle to a node's service, which executes client requests. Cloning the handle is cheap.
#[derive(Clone, Debug)]
pub struct Service {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    replica: Replica,
    settings: Settings,
    /// See [`Service::set_founders`].
    founders: Mutex<Vec<Founder>>,
    waiters: Waiters,
    rings: Rings,
    statistics: Statistics,
    /// Sends renewals to the task that commits them.
    renewals: mpsc::Sender<renewals::PendingRenewal>,
    /// See [`NodeMetrics::proposals`].
    proposals: AtomicU64,
    /// Tracks the background tasks, including the tasks that roll back unfinished acquire calls.
    tasks: TaskTracker,
    /// The runtime on which an acquire call spawns its rollback when the call is dropped.
    runtime: Handle,
    /// Cancelled by [`Service::begin_stop`].
    stopping: CancellationToken,
    /// See [`history::HISTORY_READS_MAX`].
    history_reads: Arc<Semaphore>,
    /// The readers of the open event streams.
    readers: Arc<Readers>,
}

/// The result of a successful call, together with its revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceResponse<T> {
    /// The revision of the write or, for a read, the revision of the state that was read.
    pub revision: u64,
    /// Whether this is the stored result of an earlier call with the same idempotency key.
    pub replayed: bool,
    /// The result of the call.
    pub body: T,
}

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Freshness {
    /// Whether the read must reflect everything that was committed before it.
    pub consistency: Consistency,
    /// The lowest revision that the read may reflect.
    pub min_revision: Option<u64>,
}

/// The consistency level of a read. See [`Freshness`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// The read reflects everything that was committed before it.
    #[default]
    Linearizable,
    /// The read reflects this node's local state, which may be out of date. A stale read succeeds
    /// even if the cluster has no leader.
    Stale,
}

/// The current values of a node's metrics.
#[derive(Clone, Debug)]
pub struct NodeMetrics {
    /// The number of sessions, locks and other objects in the replicated state, and the state's
    /// size.
    pub counts: Counts,
    /// The Raft metrics, such as the term and the log indexes.
    pub replica: ReplicaMetrics,
    /// The number of commands that this node has proposed since it started.
    pub proposals: u64,
    /// The number of calls on this node that are waiting for a lock.
    pub local_waiters: usize,
    /// Free bytes on the disk of the data directory.
    pub disk_free: Option<u64>,
    /// Whether the event history is working, or `None` if this node does not keep a history.
    pub is_history_up: Option<bool>,
}

impl Service {
    /// Starts the service and its background tasks.
    ///
    /// Must be called from within a Tokio runtime. Use [`Service::stop`] to stop the tasks.
    #[must_use]
    pub fn start(replica: Replica, settings: Settings) -> Self {
        let (renewals, renewing) = mpsc::channel(renewals::RENEWALS_MAX);
        // Subscribe before reading the revision for `Readers::new`. In the opposite order, the
        // events applied between the two steps would be missed.
        let events = replica.subscribe();
        let service = Self {
            inner: Arc::new(Inner {
                replica: replica.clone(),
                history_reads: Arc::new(Semaphore::new(history::HISTORY_READS_MAX)),
                readers: Readers::new(replica.view(Machine::revision)),
                settings,
                founders: Mutex::default(),
                waiters: Waiters::default(),
                rings: Rings::default(),
                statistics: Statistics::new(replica.view(Machine::clock)),
                renewals,
                proposals: AtomicU64::new(0),
                tasks: TaskTracker::new(),
                runtime: Handle::current(),
                stopping: CancellationToken::new(),
            }),
        };

        let tasks = &service.inner.tasks;
        tasks.spawn(measured(feed::run(service.clone(), replica.subscribe())));
        tasks.spawn(measured(watching::run(service.clone(), events)));
        tasks.spawn(measured(renewals::run(service.clone(), renewing)));
        service
    }

    /// Starts a graceful shutdown: completes all calls that are waiting for a lock and closes all
    /// event streams, so that their clients can fail over to another node.
    ///
    /// Call this method before stopping the listeners, because the listeners wait for in-flight
    /// requests to complete.
    pub fn begin_stop(&self) {
        self.inner.stopping.cancel();
    }

    /// Whether this node is shutting down or is being removed from the cluster. It can still commit
    /// commands for a short time.
    fn is_leaving(&self) -> bool {
        self.inner.stopping.is_cancelled() || self.roles().borrow().is_leaving
    }

    /// Whether clients must fail over to another node, because this node is shutting down, is being
    /// removed, or cannot reach a quorum.
    pub fn is_unavailable(&self) -> bool {
        self.is_leaving() || !self.roles().borrow().reaches_quorum
    }

    /// Waits until [`Self::is_unavailable`] returns `true`.
    pub async fn wait_until_unavailable(&self) {
        let mut role = self.inner.replica.role();
        tokio::select! {
            biased;
            () = self.inner.stopping.cancelled() => {}
            _ = role.wait_until(|role| role.is_leaving || !role.reaches_quorum) => {}
        }
    }

    /// Stops the background tasks and waits for them to finish.
    pub async fn stop(&self) {
        self.begin_stop();
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
    }

    /// Validates the TTL that a client has requested for a new session, and returns the TTL to use.
    ///
    /// If the client requested no TTL, the configured default applies. A session without an expiry
    /// is allowed only if `ttl_max` is left at its default, which is the highest possible TTL.
    ///
    /// # Errors
    /// [`ServiceError::Invalid`] if `ttl_ms` is outside the configured limits, or if `no_expiry` is
    /// not allowed or is combined with `ttl_ms`.
    pub fn ttl(&self, ttl_ms: Option<u64>, no_expiry: bool) -> Result<Ttl, ServiceError> {
        let Settings {
            ttl_min, ttl_max, ..
        } = self.inner.settings;
        if no_expiry {
            let bound = if ttl_ms.is_some() {
                "omitted if `ttl_ms` is given"
            } else if ttl_max.ms() < limits::TTL_MS_MAX {
                "omitted, because this cluster sets a maximum TTL"
            } else {
                return Ok(Ttl::NEVER);
            };
            return Err(ServiceError::invalid("no_expiry", true, bound));
        }

        let Some(ttl_ms) = ttl_ms else {
            return Ok(self.inner.settings.ttl_default);
        };
        match Ttl::parse(ttl_ms) {
            Ok(ttl) if ttl_min <= ttl && ttl <= ttl_max => Ok(ttl),
            Ok(_) | Err(_) => Err(ServiceError::invalid(
                "ttl_ms",
                ttl_ms,
                format!("between {} and {}", ttl_min.ms(), ttl_max.ms()),
            )),
        }
    }

    /// The shortest and the longest TTL of a session, in milliseconds.
    #[must_use]
    pub fn ttl_ms_bounds(&self) -> (u64, u64) {
        let settings = &self.inner.settings;
        (settings.ttl_min.ms(), settings.ttl_max.ms())
    }

    /// Reads this node's local state, which may lag behind the leader's state.
    pub fn view<R>(&self, inspect: impl FnOnce(&Machine) -> R) -> R {
        self.inner.replica.view(inspect)
    }

    /// The revision of the latest command that this node has applied.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.inner.replica.view(Machine::revision)
    }

    /// Returns a receiver that tracks this node's Raft role.
    #[must_use]
    pub fn roles(&self) -> watch::Receiver<Role> {
        self.inner.replica.role()
    }

    /// Subscribes to the events of the entries that this node applies from now on.
    pub fn subscribe(&self) -> broadcast::Receiver<Arc<AppliedEvents>> {
        self.inner.replica.subscribe()
    }

    /// Whether this node has recently confirmed that it has applied all committed entries.
    #[must_use]
    pub fn is_current(&self) -> bool {
        self.inner.replica.is_current()
    }

    /// This node's estimate of the cluster time.
    #[must_use]
    pub fn now(&self) -> ClusterTime {
        self.inner.replica.now()
    }

    /// The current values of the metrics.
    #[must_use]
    pub fn metrics(&self) -> NodeMetrics {
        let replica = &self.inner.replica;
        NodeMetrics {
            counts: replica.view(Machine::counts),
            replica: replica.metrics(),
            proposals: self.inner.proposals.load(Ordering::Relaxed),
            local_waiters: self.inner.waiters.count(),
            disk_free: self.inner.settings.disk.as_ref().map(|disk| disk.free()),
            is_history_up: self
                .inner
                .settings
                .history
                .as_ref()
                .map(|history| history.is_up()),
        }
    }

    /// Whether the disk is almost full. If it fills up, this node has to stop.
    #[must_use]
    pub fn disk_is_low(&self) -> bool {
        self.inner
            .settings
            .disk
            .as_ref()
            .is_some_and(|disk| disk.is_low())
    }

    /// Checks that this node can serve requests: it has caught up with a leader, and is a voter
    /// that the other voters can reach.
    ///
    /// # Errors
    /// Returns an error if the node is not ready. The error describes the reason.
    pub async fn ready(&self) -> Result<(), ServiceError> {
        if self.is_leaving() {
            return Err(ServiceError::unready(LEAVING));
        }
        let replica = &self.inner.replica;
        let error = match replica.read_barrier(PROBE_TIMEOUT).await {
            Err(error) => error.into(),
            Ok(_) => match replica.wait_reachable(PROBE_TIMEOUT).await {
                Ok(()) => return Ok(()),
                Err(why) => ServiceError::unready(why),
            },
        };
        // If this node is not a member, report that instead, because it is the more specific
        // reason.
        match replica.join_status().borrow().clone() {
            JoinStatus::Member => Err(error),
            JoinStatus::Outside(why) => Err(ServiceError::unready(why)),
        }
    }

    fn describe_unapplied(&self, revision: u64) -> String {
        let applied = self.revision();
        format!("this node has not applied revision {revision} yet; it is at revision {applied}")
    }

    /// Waits until this node has applied `revision`.
    ///
    /// A client can request a revision that does not exist yet. To make that mistake easy to spot,
    /// the timeout error includes this node's latest revision.
    async fn wait_applied(&self, revision: u64) -> Result<(), ServiceError> {
        self.inner
            .replica
            .wait_applied(revision, READ_TIMEOUT)
            .await
            .map_err(|error| match error {
                ProposeError::Unready { leader } => ServiceError::Unready {
                    leader,
                    why: self.describe_unapplied(revision).into(),
                },
                _ => error.into(),
            })
    }

    /// Reads the state and the cluster time, with the requested consistency.
    ///
    /// # Errors
    /// [`ServiceError::Unready`] if this node cannot provide the requested freshness.
    pub async fn read<R>(
        &self,
        freshness: Freshness,
        inspect: impl FnOnce(&Machine, ClusterTime) -> R,
    ) -> Result<ServiceResponse<R>, ServiceError> {
        let replica = &self.inner.replica;
        let now = match freshness.consistency {
            Consistency::Linearizable => replica.read_barrier(READ_TIMEOUT).await?,
            Consistency::Stale => replica.now(),
        };
        if let Some(revision) = freshness.min_revision {
            self.wait_applied(revision).await?;
        }
        Ok(replica.view(|machine| {
            ServiceResponse::new(
                machine.revision(),
                inspect(machine, now.max(machine.clock())),
            )
        }))
    }
}

impl<T> ServiceResponse<T> {
    /// Creates a response that is not a replay of an earlier call's result.
    pub(crate) const fn new(revision: u64, body: T) -> Self {
        Self {
            revision,
            replayed: false,
            body,
        }
    }

    /// Converts the state machine's reply to a command into a response or an error. See
    /// [`Service::commit`].
    fn from_reply(
        reply: Reply,
        extract: impl FnOnce(Outcome) -> Result<T, Outcome>,
    ) -> Result<Self, ServiceError> {
        let Reply {
            revision,
            replayed,
            outcome,
        } = reply;
        match outcome {
            Outcome::Refused(refusal) => Err(ServiceError::Refused { revision, refusal }),
            outcome => match extract(outcome) {
                Ok(body) => Ok(Self {
                    revision,
                    replayed,
                    body,
                }),
                Err(other) => Err(ServiceError::Mismatch(Box::new(other))),
            },
        }
    }

    /// Transforms the body, and keeps the revision and the `replayed` flag.
    pub fn map<U>(self, body: impl FnOnce(T) -> U) -> ServiceResponse<U> {
        ServiceResponse {
            revision: self.revision,
            replayed: self.replayed,
            body: body(self.body),
        }
    }
}

impl<T> ServiceResponse<Result<T, Refusal>> {
    /// Unwraps the result of a read, converting a [`Refusal`] into an error.
    ///
    /// # Errors
    /// [`ServiceError::Refused`] if the body is a [`Refusal`].
    pub fn accepted(self) -> Result<ServiceResponse<T>, ServiceError> {
        let revision = self.revision;
        match self.body {
            Ok(body) => Ok(ServiceResponse {
                revision,
                replayed: self.replayed,
                body,
            }),
            Err(refusal) => Err(ServiceError::Refused { revision, refusal }),
        }
    }
}

/// Generates a random ID for a new session.
#[must_use]
pub fn new_session_id() -> SessionId {
    SessionId::from_bits(random::draw())
}
