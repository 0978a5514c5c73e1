//! Decides whether a peer's TLS certificate belongs to a member.
//!
//! The certificate must be valid for the member's peer address. However, this node's membership can
//! be stale: while the node was down, other nodes may have joined or changed their addresses. Raft
//! relies on a node granting votes to, and accepting entries from, nodes outside its membership
//! (Ongaro's dissertation, §4.1). This node therefore looks for the address in three places, in
//! this order:
//!
//! 1. This node's own membership.
//! 2. A newer membership from another member. That membership can be stale too, so it rules the
//!    peer out only if it is at least as recent as the peer's term and log.
//! 3. The `members` setting in the configuration, but only while this node knows of no leader.
//!    Without this fallback, a majority that consists of stale and new members could never elect a
//!    leader.
//!
//! The configuration may still list a removed node. The fallback therefore grants only
//! [provisional](Trust::Provisional) trust, which is rechecked while the connection is open.
//! `docs/security/threat-model.md` describes the remaining risk.

use std::sync::Arc;
use std::time::Duration;

use lockring_core::NodeId;
use openraft::LogIdOptionExt;
use tokio::time::sleep;

use super::init::Founder;
use crate::consensus::raft::Membership;
use crate::consensus::replica::{Replica, ReplicaInner};
use crate::network::{Certificate, Hello, Position, Purpose, Rejection, Trust};

/// The interval at which a provisionally trusted peer is rechecked.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

impl Replica {
    /// Sets the `members` list from the configuration.
    ///
    /// While this node knows of no leader and cannot obtain a sufficiently recent membership, it
    /// also accepts certificates for the peer addresses in this list.
    pub fn set_configured_members(&self, members: &[Founder]) {
        let peers = members
            .iter()
            .map(|member| (member.id, member.peer.clone()))
            .collect();
        *self.inner.links.configured_peers.lock() = peers;
    }
}

impl ReplicaInner {
    /// Checks the certificate of the node that has sent `hello`.
    pub(crate) async fn trust(
        &self,
        hello: &Hello,
        certificate: &Certificate,
    ) -> Result<Trust, Rejection> {
        let id = hello.from;
        if is_valid_in(&self.own_membership(), id, certificate) {
            return Ok(Trust::Permanent);
        }
        // A node that is still joining has no membership yet, or only an old one from a snapshot,
        // in which every address may be out of date. It relies on the secret or on its
        // configuration.
        if !self.links.is_member() {
            let is_trusted = self.settings.requires_secret || self.is_configured(id, certificate);
            return is_trusted
                .then_some(Trust::Permanent)
                .ok_or(Rejection::WrongCertificate(id));
        }

        let newer = self.links.newer_membership(id).await;
        let Position { term, log_end } = hello.position;
        // A peer that is missing from `newer` may still be listed in an even later membership. That
        // possibility is excluded only if the log entry of `newer` is at least as recent as the
        // term and the end of the log that the peer has reported.
        let is_conclusive = newer
            .as_ref()
            .and_then(|newer| *newer.log_id())
            .is_some_and(|entry| entry.leader_id.term >= term && entry.index + 1 >= log_end);
        let may_fall_back = !is_conclusive && self.knows_no_leader();
        let latest = newer.unwrap_or_else(|| self.own_membership());
        if is_valid_in(&latest, id, certificate) {
            return Ok(Trust::Permanent);
        }
        if may_fall_back && self.is_configured(id, certificate) {
            return Ok(Trust::Provisional);
        }

        match latest.membership().get_node(&id) {
            Some(_) => Err(Rejection::WrongCertificate(id)),
            // The peer may be a new node that has not joined yet. Accepting it is harmless, because
            // a handshake-only connection carries no RPCs.
            None if hello.purpose == Purpose::Handshake => Ok(Trust::Permanent),
            None => Err(self.unknown_node(id)),
        }
    }

    /// Waits until the connection of a provisionally trusted peer must be closed, because a newer
    /// membership excludes the peer, or the fallback no longer applies.
    ///
    /// While this node catches up, it can pass through memberships from before the peer was added.
    /// The peer then reconnects, and replication continues where it stopped.
    pub(crate) async fn watch_provisional_peer(&self, hello: &Hello, certificate: &Certificate) {
        let peer = hello.from;
        tracing::warn!(
            peer,
            "no leader, provisionally accepting a peer that matches only `members` in the \
             configuration"
        );
        let accepted_at = *self.own_membership().log_id();
        loop {
            sleep(RECHECK_INTERVAL).await;
            // A leader that removes itself needs its connections until the removal is committed.
            let committed = self.links.committed_membership().unwrap_or_default();
            if *committed.log_id() > accepted_at && is_valid_in(&committed, peer, certificate) {
                continue;
            }
            match self.trust(hello, certificate).await {
                Ok(Trust::Permanent) => {}
                Ok(Trust::Provisional) if *self.own_membership().log_id() == accepted_at => {}
                Ok(Trust::Provisional) | Err(_) => break,
            }
        }
        tracing::info!(
            peer,
            "closing the connection to a peer that is not a cluster member"
        );
    }

    /// Whether this node's read barriers have been failing for longer than an ordinary election or
    /// restart takes, and no reachable node is a leader or in contact with one.
    ///
    /// The leader that is recorded in openraft's vote cannot be used for this decision. After a
    /// restart, the vote still names the old leader. On a stale node, the vote names the new leader
    /// before the node has received the new membership.
    fn knows_no_leader(&self) -> bool {
        let reaches_quorum = self.role.borrow().reaches_quorum;
        !reaches_quorum
            && self
                .own_membership()
                .nodes()
                .filter_map(|(id, _)| self.links.peer(*id).pong())
                .chain([self.pong()])
                .all(|pong| !pong.claims_leadership && !pong.can_lead)
    }

    /// Whether the certificate is valid for the address of node `id` in the `members` setting.
    fn is_configured(&self, id: NodeId, certificate: &Certificate) -> bool {
        let peers = self.links.configured_peers.lock();
        peers.get(&id).is_some_and(|peer| certificate.is_for(peer))
    }

    /// Builds the rejection for a peer that is not in the membership.
    fn unknown_node(&self, id: NodeId) -> Rejection {
        let absent_at = self
            .links
            .committed_membership()
            .filter(|committed| committed.membership().get_node(&id).is_none())
            .and_then(|committed| committed.log_id().index());
        Rejection::UnknownNode {
            id,
            by: self.id,
            absent_at,
        }
    }

    fn own_membership(&self) -> Arc<Membership> {
        self.links.membership().unwrap_or_default()
    }
}

/// Whether `id` is a member, and the certificate is valid for its peer address.
fn is_valid_in(membership: &Membership, id: NodeId, certificate: &Certificate) -> bool {
    membership
        .membership()
        .get_node(&id)
        .is_some_and(|member| certificate.is_for(&member.peer))
}
