//! Linearizable reads on every node, without writing to the log.
//!
//! A replica must have applied everything that was committed before a read began. Only the leader
//! knows the last committed entry, and it must first confirm that it still leads, with a round of
//! pings to a majority (ReadIndex). Then the replica waits until it has applied that entry.
//!
//! **Why openraft does not confirm it:** its leader lease proves nothing, because `leadership`
//! elects inside that lease. And its own round consists of heartbeats, which wait for the disks of
//! the followers. Here, a node counts if it answers a ping that was sent after the read began, and
//! has stored no vote for a later term.
//!
//! One round serves all reads that were waiting when it began, and reads that arrive during a round
//! share the next one. On long links, rounds overlap. A follower sends one request to the leader
//! for all its readers.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use lockring_core::ClusterTime;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::linearizable_read::LinearizerOption;
use tokio::sync::oneshot;
use tokio::time::{sleep_until, timeout, timeout_at};

use crate::clock;
use crate::consensus::replica::{Replica, ReplicaInner};
use crate::consensus::role::{BACKOFF_MIN, wait_for_new_leader};
use crate::consensus::status::ProposeError;
use crate::consensus::wire::{self, ReadPoint};
use crate::planted::{self, Plant};
use crate::watch::WaitUntil;

/// The timeout of a round. After a failed round, the next may find another leader.
const ROUND_WITHIN: Duration = Duration::from_millis(500);
/// If a round takes longer than this, the next one does not wait for it.
const ROUND_GAP: Duration = Duration::from_millis(5);

impl Replica {
    /// Waits until this replica has applied everything that was committed when the call was made,
    /// and returns the cluster time of the leader. After that, `view` is linearizable. This is
    /// Raft's ReadIndex; concurrent calls share one round of pings.
    pub async fn read_barrier(&self, within: Duration) -> Result<ClusterTime, ProposeError> {
        let inner = &self.inner;
        let deadline = clock::now() + within + inner.links.health.link_margin();
        let mut role = self.role();
        let mut backoff = BACKOFF_MIN;
        loop {
            let known = role.borrow_and_update().clone();
            if !known.reaches_quorum {
                return Err(inner.unready());
            }
            let point = timeout_at(deadline, inner.read_point()).await;
            if let Ok(Some(point)) = point {
                let applied = inner
                    .wait_progress(deadline, |progress| progress.next_index >= point.next_index);
                return applied.await.map(|()| point.now);
            }
            if role.has_changed().is_err() {
                return Err(ProposeError::Stopped);
            }
            if clock::now() >= deadline {
                return Err(inner.unready());
            }
            backoff = wait_for_new_leader(&mut role, &known, backoff, deadline).await;
        }
    }
}

impl ReplicaInner {
    /// Returns a point that covers everything committed before this call, or `None` if there is
    /// no confirmed leader.
    pub(crate) async fn read_point(&self) -> Option<ReadPoint> {
        let (sender, point) = oneshot::channel();
        self.reads.lock().push(sender);
        self.reads_waiting.notify_one();
        point.await.ok()?
    }

    /// Runs the rounds for [`Self::read_point`].
    pub(crate) async fn confirm_reads(self: Arc<Self>) {
        let mut rounds = FuturesUnordered::new();
        let mut began_at = clock::now();
        loop {
            let can_begin = rounds.is_empty() || clock::now() >= began_at + ROUND_GAP;
            tokio::select! {
                biased;
                Some(()) = rounds.next() => {}
                () = self.reads_waiting.notified(), if can_begin => {
                    began_at = clock::now();
                    rounds.push(self.confirm(std::mem::take(&mut *self.reads.lock())));
                }
                () = sleep_until(began_at + ROUND_GAP), if !can_begin => {}
            }
        }
    }

    /// Runs one round, and sends its result to these reads.
    async fn confirm(&self, reads: Vec<oneshot::Sender<Option<ReadPoint>>>) {
        if reads.is_empty() {
            return;
        }
        let mut role = self.role.clone();
        let leader = role.borrow().leader;
        let within = ROUND_WITHIN + self.links.health.link_margin();
        let point = tokio::select! {
            biased;
            point = timeout(within, self.round()) => point.ok().flatten(),
            _ = role.wait_until(|role| role.leader != leader) => None,
        };
        for read in reads {
            // The reader may have timed out.
            let _ = read.send(point);
        }
    }

    async fn round(&self) -> Option<ReadPoint> {
        let role = self.role.borrow().clone();
        let leader = role.leader?;
        if leader != self.id {
            let point = self.links.ask(leader, wire::READ_POINT, &(), ROUND_WITHIN);
            return point.await.ok()?;
        }
        let clock = &self.applied.clock;
        if planted::is(Plant::StaleLeaderRead) {
            let applied = self.raft.metrics().borrow_watched().last_applied;
            let next_index = applied?.index() + 1;
            let now = clock.now(role.term)?;
            return Some(ReadPoint { next_index, now });
        }
        // This only finds the entry to wait for: the last committed one, or the first one of this
        // leader if that is later. It does not confirm leadership.
        let linearizer = self
            .raft
            .get_read_linearizer(LinearizerOption::new(None, true));
        let linearizer = linearizer.await.ok()?;
        let read = linearizer.read_log_id();
        let term = read.committed_leader_id().term;
        if !self.confirm_leadership(term).await {
            return None;
        }
        let now = clock.now(term)?;
        let next_index = read.index() + 1;
        Some(ReadPoint { next_index, now })
    }

    /// Whether a majority has not voted in a later term than `term`. Then no leader of a later term
    /// had been elected when this was called.
    async fn confirm_leadership(&self, term: u64) -> bool {
        let accepts = async |voter| self.ping(voter).await.is_some_and(|it| it.term <= term);
        self.stored_term() <= term && self.links.majority_agrees(accepts).await
    }
}
