//! Rolls back an unfinished acquire call, for example after the client has disconnected.
//!
//! [`super::acquire`] describes when a call is rolled back.

use lockring_core::{
    Abandon, AbandonOutcome, Acquire, Acquirer, Grant, Op, Outcome, QueuedRequest, Release,
};

use super::acquire::{ClientKind, Stage};
use super::{IdempotencyKey, Proposer, Service, ServiceError};

impl Service {
    /// Cancels the wait of an acquire call. If the client sent no idempotency key, also releases a
    /// lease that is known to result from that acquire call.
    ///
    /// Returns `false` if the wait or such a lease may still exist.
    ///
    /// The rollback must be a single command. If one command looked up the lease and a second
    /// command released it, the client could retry the acquire request between the two, receive the
    /// same lease, and then lose the lease to the second command.
    pub(super) async fn undo(
        &self,
        proposer: &Proposer,
        stage: Stage,
        acquire: Acquire,
        client: ClientKind,
    ) -> bool {
        let op = match stage {
            Stage::Done => None,
            Stage::Waiting(wait) => Some(abandon_op(acquire, &wait, client)),
            Stage::Granted(grant) => release_op(acquire, &grant, client),
            Stage::Proposed(proposal) => match proposal.await.map(|reply| reply.outcome) {
                Ok(Outcome::Queued(wait)) => Some(abandon_op(acquire, &wait, client)),
                Ok(Outcome::Granted(grant)) => release_op(acquire, &grant, client),
                Ok(_) => None,
                // The proposal failed, but it may have taken effect.
                Err(_) => return false,
            },
        };
        let Some(op) = op else {
            return true;
        };

        match self.commit(proposer, IdempotencyKey::Absent, op, Ok).await {
            // `AbandonOutcome::Nothing` means that the command neither cancelled a wait nor
            // released a lease. The session may still hold the lease or still be waiting, so the
            // rollback is reported as failed.
            Ok(undone) => undone.body != Outcome::Abandoned(AbandonOutcome::Nothing),
            // The session or the lease has already ended, so nothing is left to roll back.
            Err(ServiceError::Refused { .. }) => true,
            Err(error) => {
                // The failure is tolerable: the wait times out at its deadline, and a lease ends
                // when its session ends.
                tracing::debug!(%error, "cannot roll back an unfinished acquire request");
                false
            }
        }
    }
}

/// Returns the operation that releases a lease that was granted without waiting, or `None` if the
/// lease must be kept.
///
/// The lease is released only if it is known to be new: the call opened a session for the lease,
/// and has no idempotency key. An existing session may have held the lease before the call. A lease
/// that has replaced a reclaimed lease is not new either, because its owner already held the lock.
fn release_op(acquire: Acquire, grant: &Grant, client: ClientKind) -> Option<Op> {
    let is_new = matches!(acquire.by, Acquirer::OneLease(_)) && !grant.has_replaced;
    (is_new && client == ClientKind::WithoutKey).then_some(Op::Release(Release {
        session: grant.session,
        lock: acquire.granted_lock(grant).clone(),
        fence: grant.fence,
        once_per_ms: 0,
        checkpoint: None,
    }))
}

/// Returns the operation that cancels a wait, or that releases the lease if the lock has been
/// granted in the meantime.
///
/// The lease is kept in two cases. A client with an idempotency key can retrieve the grant by
/// retrying. And if the abandoned call joined the wait of an earlier call, the earlier call may
/// already have returned the lease to its client.
fn abandon_op(acquire: Acquire, wait: &QueuedRequest, client: ClientKind) -> Op {
    Op::Abandon(Abandon {
        session: wait.session,
        lock: acquire.lock,
        any: acquire.any,
        attachment: wait.attachment,
        // The attachment equals the ticket only for the call that created the wait. A reclaim that
        // has taken over a wait thus keeps its lease too, which its owner can reclaim again.
        keeps_lease: client != ClientKind::WithoutKey || wait.attachment != wait.ticket,
    })
}
