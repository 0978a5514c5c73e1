//! Applies committed entries to the state machine.
//!
//! openraft calls `apply` on every replica with the committed entries, in order. While a node runs,
//! only this module modifies its state machine. The write lock is released after each entry, so
//! readers wait for at most one entry.
//!
//! **After each entry**, the applier first passes the events to the history and the subscribers,
//! then publishes its progress, and only then sends the replies. A client that has seen a revision
//! can therefore read the effects of that revision on this node.
//!
//! **Taking a snapshot does not delay entries.** Freezing the state machine takes a short, constant
//! time, and a blocking thread encodes and writes the frozen state. The state machine exists only
//! in memory: after a restart, the node loads the latest snapshot and replays the log that follows
//! it. The log is purged only up to a durable snapshot.
//!
//! **Installing a snapshot skips entries.** Subscribers then receive an [`AppliedEvents`] with
//! `gap` set.

#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use futures_util::{Stream, TryStreamExt};
use lockring_core::{FrozenState, Machine, Reply};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::RwLock;
use tokio::sync::{broadcast, mpsc, watch};

use super::invariants::{Checks, Watermarks, check_successor};
use super::snapshot::{self, Snapshot, SnapshotStore};
use super::store;
use super::violations::Violations;
use crate::clock::ClusterClock;
use crate::consensus::raft::{
    EncodedEntry, LogId, Membership, SnapshotMeta, Types, seed_counters_if_first_entry,
};
use crate::consensus::settings::RaftSettings;
use crate::consensus::status::AppliedEvents;
use crate::storage::history::{Events, History};
use crate::storage::offload::offload;

/// The number of [`AppliedEvents`] by which a subscriber may fall behind before it misses some.
const SUBSCRIBER_LAG_MAX: usize = 4096;

pub(crate) type Raft = openraft::Raft<Types, Applier>;

/// How far this replica has applied the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ApplyProgress {
    /// The log index after the last applied entry, or 0 if no entry has been applied.
    pub(crate) next_index: u64,
    /// The revision of the state machine.
    pub(crate) revision: u64,
}

/// The state that the applier shares with the rest of the replica.
#[derive(Debug)]
pub(crate) struct AppliedState {
    pub(crate) machine: RwLock<Machine>,
    /// The highest feature level that all members support, as far as this node knows.
    pub(crate) level: AtomicU8,
    pub(crate) progress: watch::Sender<ApplyProgress>,
    pub(crate) events: broadcast::Sender<Arc<AppliedEvents>>,
    /// The term of the last applied entry. The first entry that is applied in each term *anchors*
    /// `clock`: it sets the point from which cluster time advances.
    pub(crate) anchored_term: watch::Sender<u64>,
    pub(crate) clock: Arc<ClusterClock>,
    /// The total size of the entries that have been applied since the last snapshot, in bytes.
    /// After a failed snapshot, this is `u64::MAX`, so that the snapshot remains due.
    pub(crate) bytes_since_snapshot: watch::Sender<u64>,
    /// Whether applying an entry has panicked.
    pub(crate) panicked: watch::Sender<bool>,
    pub(crate) violations: Violations,
    /// Sends frozen states to the task that compares them with other replicas; see `compare.rs`.
    pub(crate) states_to_compare: mpsc::Sender<FrozenState>,
    /// How often the states are compared, in milliseconds of cluster time.
    pub(crate) compare_interval_ms: u64,
}

impl AppliedState {
    /// Creates the initial state. Also returns the receiving end of `states_to_compare`.
    pub(crate) fn new(
        clock: ClusterClock,
        settings: &RaftSettings,
    ) -> (Arc<Self>, mpsc::Receiver<FrozenState>) {
        let (states_to_compare, states) = mpsc::channel(1);
        let applied = Self {
            machine: RwLock::new(Machine::new()),
            level: AtomicU8::new(0),
            progress: watch::Sender::new(ApplyProgress::default()),
            events: broadcast::Sender::new(SUBSCRIBER_LAG_MAX),
            anchored_term: watch::Sender::new(0),
            clock: Arc::new(clock),
            bytes_since_snapshot: watch::Sender::new(0),
            panicked: watch::Sender::new(false),
            violations: Violations::default(),
            states_to_compare,
            compare_interval_ms: settings.compare_interval_ms,
        };
        (Arc::new(applied), states)
    }

    /// Returns the feature level of the next entry that this node writes as the leader.
    pub(crate) fn next_level(&self) -> u8 {
        let applied = self.machine.read().level();
        applied.max(self.level.load(Ordering::Relaxed))
    }
}

/// The adapter through which openraft applies entries and snapshots to the state machine.
#[derive(Debug)]
pub(crate) struct Applier {
    applied: Arc<AppliedState>,
    snapshots: Arc<SnapshotStore>,
    last_applied: Option<LogId>,
    membership: Membership,
    history: Option<Arc<History>>,
    /// The last revision that was recorded in the history.
    recorded_revision: u64,
    /// When the state was last submitted for comparison with the other replicas, as an interval
    /// number: `cluster time / compare_interval_ms`.
    compared_interval: u64,
    checks: Checks,
}

impl Applier {
    pub(crate) fn new(
        applied: Arc<AppliedState>,
        snapshots: Arc<SnapshotStore>,
        history: Option<Arc<History>>,
        checks: Checks,
    ) -> Self {
        Self {
            applied,
            snapshots,
            last_applied: None,
            membership: Membership::default(),
            history,
            recorded_revision: 0,
            compared_interval: 0,
            checks,
        }
    }

    /// Returns the content of a snapshot of everything that has been applied.
    pub(crate) fn freeze(&self) -> (SnapshotMeta, FrozenState) {
        let meta = SnapshotMeta {
            last_log_id: self.last_applied,
            last_membership: self.membership.clone(),
        };
        (meta, self.applied.machine.read().freeze())
    }

    /// Passes `events` to the history, as all events between the last recorded revision and
    /// `up_to`.
    fn record_history(&mut self, up_to: u64, events: Events) {
        if let Some(history) = &self.history {
            history.set_level(self.applied.machine.read().level());
            history.record(self.recorded_revision, up_to, events);
            self.recorded_revision = up_to;
        }
    }

    /// Applies an entry, and returns one reply per command. Returns no replies if the state machine
    /// has ignored the entry.
    fn apply_entry(&mut self, term: u64, proposal: &EncodedEntry) -> Vec<Reply> {
        let shared = Arc::clone(&self.applied);
        let (outcome, revision) = {
            let mut machine = shared.machine.write();
            let revision_before = machine.revision();
            let outcome = machine.apply(term, proposal.entry());

            let interval = machine.clock().0 / shared.compare_interval_ms;
            let revision = machine.revision();
            // Replicas identify the state to compare by its revision. An entry that only advances
            // the clock changes the state without changing the revision, so the comparison waits
            // for the first entry in the interval that does change the revision.
            if interval != self.compared_interval && revision != revision_before {
                self.compared_interval = interval;
                // If an earlier state is still waiting to be compared, skip this state.
                let _ = shared.states_to_compare.try_send(machine.freeze());
            }
            (outcome, revision)
        };
        shared.violations.record(revision, &outcome.violations);

        if !outcome.events.is_empty() || !outcome.messages.is_empty() {
            let applied = Arc::new(AppliedEvents {
                revision,
                events: outcome.events,
                messages: outcome.messages,
                gap: false,
            });
            self.record_history(revision, Arc::clone(&applied) as Events);
            // Sending fails only if there are no subscribers.
            let _ = shared.events.send(applied);
        }
        outcome.replies
    }

    /// Publishes that the log has been applied up to `last`. The first entry of each term also
    /// anchors cluster time.
    fn update_progress(&mut self, last: LogId) {
        let shared = &self.applied;
        let (clock, revision) = {
            let machine = shared.machine.read();
            (machine.clock(), machine.revision())
        };
        let term = last.leader_id.term;
        if shared.clock.anchor(term, clock) {
            shared.anchored_term.send_replace(term);
        }
        self.last_applied = Some(last);
        shared.progress.send_replace(ApplyProgress {
            next_index: last.index + 1,
            revision,
        });
    }
}

/// Reports a panic in `apply` or `install_snapshot` immediately.
///
/// The panic kills openraft's state machine task, but openraft would detect that only when it has
/// another entry to apply. Until then, the node would appear healthy.
struct PanicGuard(Arc<AppliedState>);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.panicked.send_replace(true);
        }
    }
}

impl RaftStateMachine<Types> for Applier {
    type SnapshotData = Snapshot;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        Ok((self.last_applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        let _guard = PanicGuard(Arc::clone(&self.applied));
        let mut bytes = 0;
        while let Some((entry, responder)) = entries.try_next().await? {
            self.checks
                .enforce(check_successor(self.last_applied, entry.log_id))?;
            let mut replies = Vec::new();
            match &entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(proposal) => {
                    store::check_level(proposal.entry().level)?;
                    bytes += proposal.size() as u64;
                    replies = self.apply_entry(entry.log_id.leader_id.term, proposal);
                }
                EntryPayload::Membership(membership) => {
                    seed_counters_if_first_entry(
                        &mut self.applied.machine.write(),
                        entry.log_id,
                        membership,
                    );
                    self.membership = Membership::new(Some(entry.log_id), membership.clone());
                }
            }

            self.update_progress(entry.log_id);
            if let Some(responder) = responder {
                responder.send(replies);
            }
        }

        self.applied
            .bytes_since_snapshot
            .send_modify(|sum| *sum = sum.saturating_add(bytes));
        Ok(())
    }

    /// Returns `None` shortly after a failed snapshot. `snapshot_when_needed` then asks again.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        if self.snapshots.is_backing_off() && !force {
            return None;
        }
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        self.applied.bytes_since_snapshot.send_replace(0);
        let (meta, frozen) = self.freeze();
        // The most recent revisions may have produced no events. Record them anyway, so that the
        // history does not mistake them for a gap.
        self.record_history(frozen.revision(), Arc::new([]));
        SnapshotBuilder {
            frozen,
            history: self.history.clone(),
            meta,
            applied: Arc::clone(&self.applied),
            snapshots: Arc::clone(&self.snapshots),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, data: Snapshot) -> io::Result<()> {
        let _guard = PanicGuard(Arc::clone(&self.applied));
        let checks = self.checks;
        let current = Watermarks::of(self.last_applied, &self.applied.machine.read());
        let check = |machine: &Machine| {
            checks.enforce(current.check_install(Watermarks::of(meta.last_log_id, machine)))
        };

        let machine = self.snapshots.install(meta.clone(), data, check).await?;
        let revision = machine.revision();
        *self.applied.machine.write() = machine;
        // Tell the history that the next events follow `revision`. If the snapshot has skipped
        // revisions, the history records a gap. This cannot wait for the next event, because a
        // client may resume an event stream before then.
        self.recorded_revision = revision;
        self.record_history(revision, Arc::new([]));

        self.membership = meta.last_membership.clone();
        if let Some(last) = meta.last_log_id {
            self.update_progress(last);
        }
        // Sending fails only if there are no subscribers.
        let _ = self.applied.events.send(Arc::new(AppliedEvents {
            revision,
            events: Vec::new(),
            messages: Vec::new(),
            gap: true,
        }));
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> io::Result<Option<openraft::alias::SnapshotOf<Types, Snapshot>>> {
        Ok(self
            .snapshots
            .current()
            .map(|(meta, snapshot)| openraft::Snapshot { meta, snapshot }))
    }
}

/// Writes a frozen state machine to a snapshot file.
#[derive(Debug)]
pub(crate) struct SnapshotBuilder {
    frozen: lockring_core::FrozenState,
    meta: SnapshotMeta,
    applied: Arc<AppliedState>,
    snapshots: Arc<SnapshotStore>,
    history: Option<Arc<History>>,
}

impl SnapshotBuilder {
    /// Flushes the event history to disk. Once the log has been purged up to the snapshot, lost
    /// events can no longer be regenerated by replaying the log.
    async fn sync_history(&mut self) -> io::Result<()> {
        let Some(history) = self.history.take() else {
            return Ok(());
        };
        if let Err(error) = offload(move || history.sync()).await? {
            tracing::warn!(%error, "cannot flush the event history to disk, events may be lost");
        }
        Ok(())
    }
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = Snapshot;

    async fn build_snapshot(&mut self) -> io::Result<openraft::alias::SnapshotOf<Types, Snapshot>> {
        self.sync_history().await?;
        let mut meta = self.meta.clone();
        let name = snapshot::new_name(meta.last_log_id);
        if !self
            .snapshots
            .write(&name, &meta, self.frozen.clone())
            .await
        {
            // An error would make openraft stop the node. Instead, report a snapshot that covers no
            // entries, which openraft ignores.
            meta = SnapshotMeta::default();
            self.applied.bytes_since_snapshot.send_replace(u64::MAX);
        }
        let snapshot = self.snapshots.published(name);
        Ok(openraft::Snapshot { meta, snapshot })
    }
}
