//! Derives this node's [`Role`] from openraft's metrics, and reports why openraft has stopped.

use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::replica::ReplicaInner;
use super::status::{Fatal, Role};
use crate::clock;
use crate::watch::WaitUntil;

/// The initial backoff between attempts to reach a leader. The backoff doubles after each attempt,
/// up to [`BACKOFF_MAX`], and is reset when there is a new leader.
pub(super) const BACKOFF_MIN: Duration = Duration::from_millis(2);
const BACKOFF_MAX: Duration = Duration::from_millis(50);

/// Sleeps for `backoff`, and returns the backoff for the next call. Returns early at `deadline`, or
/// as soon as the role differs from `known` and has a leader.
pub(super) async fn wait_for_new_leader(
    role: &mut watch::Receiver<Role>,
    known: &Role,
    backoff: Duration,
    deadline: Instant,
) -> Duration {
    let until = deadline.min(clock::now() + backoff);
    let new_leader = role.wait_until(|current| current.leader.is_some() && current != known);
    match timeout_at(until, new_leader).await {
        Ok(Ok(_)) => BACKOFF_MIN,
        Ok(Err(_)) | Err(_) => (backoff * 2).min(BACKOFF_MAX),
    }
}

impl ReplicaInner {
    /// Publishes changes of this node's role until openraft stops. If openraft has stopped because
    /// of an error or a panic, reports the replica as failed.
    pub(super) async fn watch_role(self: Arc<Self>, role: Arc<watch::Sender<Role>>) {
        let mut metrics = self.raft.server_metrics();
        // Applying the first entry of a term anchors cluster time for that term.
        let mut anchored_term = self.applied.anchored_term.subscribe();
        let mut panicked = self.applied.panicked.subscribe();

        loop {
            let (term, leader, state) = {
                let latest = metrics.borrow_and_update();
                (
                    latest.vote.leader_id.term,
                    latest.current_leader,
                    latest.state,
                )
            };
            let is_anchored = *anchored_term.borrow_and_update() == term;
            let has_applied_own_term =
                state == ServerState::Leader && leader == Some(self.id) && is_anchored;

            role.send_if_modified(|known| {
                let role = Role {
                    term,
                    leader,
                    has_applied_own_term,
                    ..*known
                };
                let differs = *known != role;
                *known = role;
                differs
            });
            self.links.close_removed();

            tokio::select! {
                biased;
                changed = metrics.changed() => if changed.is_err() { break },
                changed = anchored_term.changed() => if changed.is_err() { break },
                _ = panicked.changed() => break,
            }
        }

        let running_state = self.raft.metrics().borrow_watched().running_state.clone();
        let reason = match running_state {
            _ if *panicked.borrow() => Some("applying an entry panicked".to_owned()),
            // openraft records an error whenever it stops, even in a regular shutdown. If there is
            // no error, its task must have panicked.
            Ok(()) => Some("the Raft task panicked".to_owned()),
            Err(openraft::errors::Fatal::Stopped) => None,
            Err(fatal) => Some(fatal.to_string()),
        };
        role.send_modify(|role| {
            role.has_applied_own_term = false;
            role.leader = None;
            role.reaches_quorum = false;
        });
        if let Some(reason) = reason {
            self.fail(Fatal::new(reason));
        }
    }
}
