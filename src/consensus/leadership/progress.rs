//! Notices a leader that answers, but commits nothing, or is too far away to work through it.

use std::time::Duration;

use lockring_core::NodeId;

use super::view::View;
use crate::consensus::net::health::SILENT_TICKS;
use crate::consensus::wire::Pong;
use crate::planted::{self, Plant};

/// For how long a leader may be of no use. A new one needs some of that for its first barrier.
const STUCK_AFTER: Duration = Duration::from_secs(3);

/// The progress of the newest leader, as far as it reaches this node.
#[derive(Debug, Default)]
pub(super) struct Progress {
    term: u64,
    /// The index after the last entry that both nodes have applied.
    applied_end: u64,
    /// A commit may have to wait for a snapshot, which a new leader would begin again.
    snapshot_bytes: u64,
    /// For how many ticks entries have been pending, and nothing of the above has changed.
    stalled_ticks: u64,
    /// For how many ticks this node has been out of touch since the leader became distant. A late
    /// barrier does not reset this, because the next one fails again.
    distant_ticks: u64,
    /// Whether another node has asked for a pre-vote since the leader is too far away.
    is_challenged: bool,
}

impl Progress {
    /// Counts a tick in which the leader is up and reaches a majority. Other ticks do not count, so
    /// a leader is not stuck just because it has been cut off.
    pub(super) fn tick(&mut self, id: NodeId, leader: Pong, view: &View) {
        if leader.term != self.term || !view.is_distant(id) {
            self.distant_ticks = 0;
            self.is_challenged = false;
        } else if !view.reaches_quorum {
            self.distant_ticks += 1;
        }
        let applied_end = leader.applied_end.min(view.own.applied_end);
        let now = (leader.term, applied_end, view.snapshot_bytes);
        let has_moved = now != (self.term, self.applied_end, self.snapshot_bytes);
        (self.term, self.applied_end, self.snapshot_bytes) = now;
        self.stalled_ticks = if has_moved || applied_end >= leader.log_end {
            0
        } else {
            self.stalled_ticks + 1
        };
    }

    /// Whether the leader of this term has had its time.
    pub(super) fn is_stuck(&self, term: u64, view: &View) -> bool {
        let is_stalled = self.stalled_ticks >= ticks_max(view) + view.ticks_in(view.timeout_margin);
        let is_useless = is_stalled || self.is_too_far(view);
        self.term == term && is_useless && !planted::is(Plant::TrustsPings)
    }

    /// Without the timeout margin, which grows with the distance of the leader.
    fn is_too_far(&self, view: &View) -> bool {
        self.distant_ticks >= ticks_max(view)
    }

    pub(super) fn note_pre_vote(&mut self, view: &View) {
        self.is_challenged = self.is_too_far(view);
    }

    pub(super) const fn is_challenged(&self, term: u64) -> bool {
        self.term == term && self.is_challenged
    }
}

fn ticks_max(view: &View) -> u64 {
    view.ticks_in(STUCK_AFTER).max(SILENT_TICKS)
}
