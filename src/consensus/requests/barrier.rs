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
use crate::consensus::raft::LogId;
use crate::consensus::replica::{Replica, ReplicaInner};
use crate::consensus::role::{BACKOFF_MIN, wait_for_new_leader};
use crate::consensus::status::ProposeError;
use crate::consensus::wire::{self, ReadIndex};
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
            let index = timeout_at(deadline, inner.read_index()).await;
            if let Ok(Some(index)) = index {
                let applied = inner
                    .wait_progress(deadline, |progress| progress.next_index >= index.next_index);
                return applied.await.map(|()| index.now);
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
    /// Returns a read index that covers everything committed before this call, or `None` if there
    /// is no confirmed leader.
    pub(crate) async fn read_index(&self) -> Option<ReadIndex> {
        let (sender, index) = oneshot::channel();
        self.reads.lock().push(sender);
        self.reads_waiting.notify_one();
        index.await.ok()?
    }

    /// Runs the rounds for [`Self::read_index`].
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
                    rounds.push(self.serve_reads(std::mem::take(&mut *self.reads.lock())));
                }
                () = sleep_until(began_at + ROUND_GAP), if !can_begin => {}
            }
        }
    }

    /// Runs one round, and sends its result to these reads.
    async fn serve_reads(&self, reads: Vec<oneshot::Sender<Option<ReadIndex>>>) {
        if reads.is_empty() {
            return;
        }
        let mut role = self.role.clone();
        let leader = role.borrow().leader;
        let within = ROUND_WITHIN + self.links.health.link_margin();
        let index = tokio::select! {
            biased;
            index = timeout(within, self.confirmed_read_index()) => index.ok().flatten(),
            _ = role.wait_until(|role| role.leader != leader) => None,
        };
        for read in reads {
            // The reader may have timed out.
            let _ = read.send(index);
        }
    }

    async fn confirmed_read_index(&self) -> Option<ReadIndex> {
        let role = self.role.borrow().clone();
        let leader = role.leader?;
        if leader != self.id {
            let index = self.links.ask(leader, wire::READ_INDEX, &(), ROUND_WITHIN);
            return index.await.ok()?;
        }
        let clock = &self.applied.clock;
        if planted::is(Plant::StaleLeaderRead) {
            let applied = self.raft.metrics().borrow_watched().last_applied;
            let next_index = applied?.index() + 1;
            let now = clock.now(role.term)?;
            return Some(ReadIndex { next_index, now });
        }
        let read = self.unconfirmed_read_index().await?;
        let term = read.committed_leader_id().term;
        if !self.confirm_leadership(term).await {
            return None;
        }
        let now = clock.now(term)?;
        let next_index = read.index() + 1;
        Some(ReadIndex { next_index, now })
    }

    /// Returns the last entry that a read must see: the last committed one, or the first one of
    /// this leader's term if that is later. `None` if openraft does not consider this node the
    /// leader.
    ///
    /// This call does not prove leadership, because openraft answers it from its leader lease. The
    /// caller must follow it with [`Self::confirm_leadership`].
    async fn unconfirmed_read_index(&self) -> Option<LogId> {
        let within_lease = LinearizerOption::new(None, true);
        let linearizer = self.raft.get_read_linearizer(within_lease).await.ok()?;
        Some(*linearizer.read_log_id().log_id())
    }

    /// Whether a majority has not voted in a later term than `term`. Then no leader of a later term
    /// had been elected when this was called.
    async fn confirm_leadership(&self, term: u64) -> bool {
        let accepts = async |voter| self.ping(voter).await.is_some_and(|it| it.term <= term);
        self.stored_term() <= term && self.links.majority_agrees(accepts).await
    }
}
