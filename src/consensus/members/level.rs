//! Raises the cluster's [feature level](lockring_core::level), and holds back the operations that
//! need a higher one.
//!
//! Each node reports the highest level that it supports in its handshake. The leader raises the
//! level once all members support it, and from then on refuses to add a node that does not.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use lockring_core::{Machine, NodeId, level};
use tokio::time::{Instant, sleep, timeout_at};

use crate::clock::now;
use crate::consensus::replica::{Replica, ReplicaInner};
use crate::consensus::status::{MembershipError, OldestMember, ProposeError};
use crate::network::Welcome;
use crate::watch::WaitUntil;

/// The minimum time between two rounds of handshakes that ask the members for their levels.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

impl Replica {
    /// Waits until the cluster uses the feature level `needed`, provided that all members support
    /// it. A cluster's level never decreases, so the result remains valid.
    ///
    /// # Errors
    /// [`ProposeError::UpgradeIncomplete`] if a member keeps the cluster at a lower level.
    pub(in crate::consensus) async fn reach_level(
        &self,
        needed: u8,
        deadline: Instant,
    ) -> Result<(), ProposeError> {
        let is_reached = || self.view(Machine::level) >= needed;
        if is_reached() {
            return Ok(());
        }
        // This node may only be lagging behind, for example after a restart.
        self.read_barrier(deadline - now()).await?;
        if is_reached() {
            return Ok(());
        }

        let inner = &self.inner;
        let oldest = timeout_at(deadline, inner.recent_oldest_member())
            .await
            .map_err(|_| inner.unready())?;
        if oldest.level < Some(needed) && !is_reached() {
            return Err(ProposeError::UpgradeIncomplete {
                node: oldest.id,
                is_reachable: oldest.level.is_some(),
            });
        }

        // The leader is about to raise the level.
        inner.wait_level(needed, deadline).await
    }
}

impl ReplicaInner {
    /// Waits until this node has applied an entry with at least the feature level `needed`.
    pub(crate) async fn wait_level(
        &self,
        needed: u8,
        deadline: Instant,
    ) -> Result<(), ProposeError> {
        let mut progress = self.applied.progress.subscribe();
        while self.applied.machine.read().level() < needed {
            match timeout_at(deadline, progress.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(ProposeError::Stopped),
                Err(_) => return Err(self.unready()),
            }
        }
        Ok(())
    }

    /// Periodically tries to raise the cluster's feature level while this node is the leader. Runs
    /// until the replica stops.
    pub(crate) async fn watch_feature_level(self: Arc<Self>) {
        let mut role = self.role.clone();
        while role
            .wait_until(|role| role.has_applied_own_term)
            .await
            .is_ok()
        {
            self.raise_level().await;
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Raises the feature level of subsequent log entries to the highest level that all members
    /// support. The batcher writes an entry for this purpose if the cluster is idle.
    async fn raise_level(&self) {
        if level::latest() <= self.applied.next_level() {
            return;
        }
        let configuration = || (self.role.borrow().term, self.links.membership());
        let before = configuration();
        let Some(common) = self.oldest_member().await.level else {
            return;
        };
        // During the handshakes, a node with an older version may have been added, or may have
        // passed `check_level` and be about to be added.
        let permit = self.change_permit.try_acquire();
        if permit.is_err() || configuration() != before || common <= self.applied.next_level() {
            return;
        }
        self.applied.level.store(common, Ordering::Relaxed);
        tracing::info!(level = common, "all members support a newer feature level");
    }

    /// Asks all members for their feature levels.
    async fn oldest_member(&self) -> OldestMember {
        let handshakes = self.links.handshake_with_all().await.into_iter();
        let members = handshakes.map(|(id, welcome)| OldestMember {
            level: welcome.ok().map(|welcome| welcome.level),
            id,
        });
        // A node that is being replaced is not a member at the moment, but must be able to return.
        let rejoining = self.rejoining().into_keys();
        let rejoining = rejoining.map(|id| OldestMember { level: None, id });
        let own = OldestMember {
            level: Some(level::latest()),
            id: self.id,
        };
        members.chain(rejoining).fold(own, Ord::min)
    }

    /// Like [`Self::oldest_member`], but reuses a recent result, so that clients cannot cause a
    /// flood of handshakes.
    async fn recent_oldest_member(&self) -> OldestMember {
        let mut recent = self.oldest_member.lock().await;
        // An operator may have just removed the member that was behind.
        let is_member = |id| self.links.member(id).is_some() || self.rejoining().contains_key(&id);
        match *recent {
            Some((at, oldest)) if now() < at + CHECK_INTERVAL && is_member(oldest.id) => oldest,
            _ => {
                let oldest = self.oldest_member().await;
                *recent = Some((now(), oldest));
                oldest
            }
        }
    }

    /// Checks that a joining node supports the feature level that the cluster uses.
    pub(crate) fn check_level(&self, id: NodeId, welcome: &Welcome) -> Result<(), MembershipError> {
        let level = self.applied.next_level();
        if welcome.level < level {
            return Err(MembershipError::Refused(format!(
                "node {id} runs a version of lockring that is too old: it supports \
                 feature level {}, and the cluster uses {level}",
                welcome.level
            )));
        }
        Ok(())
    }
}
