//! Releases the locks of an acquisition, and reads from the response whether they have lasted.

use std::time::Duration;

use lockring_core::Fence;

use super::acquire::{AcquiredLeases, Acquisition};
use super::validity::LockSession;
use crate::countdown::millis;
use crate::error::{Error, LostCause};
use crate::wire::{CheckpointWrite, Closed, ErrorCode, Release, SessionEndCause};

/// What the release of a single lock does in addition.
#[derive(Default)]
pub(super) struct ReleaseOptions {
    pub(super) once_per: Option<Duration>,
    pub(super) checkpoint: Option<CheckpointWrite>,
}

impl Acquisition {
    /// Releases the locks. On error, the session is dropped, which closes it in the background and
    /// thereby still releases the locks.
    pub(super) async fn release(
        &self,
        session: LockSession,
        acquired: &AcquiredLeases,
        options: ReleaseOptions,
    ) -> Result<(), Error> {
        let LockSession {
            session,
            registration,
        } = session;
        let mut result = Ok(());

        // Closing a session can neither start a period nor write a checkpoint.
        if let [lease] = &*acquired.leases
            && (options.once_per.is_some() || options.checkpoint.is_some())
        {
            let body = Release {
                session: Some(acquired.session),
                owner: None,
                fence: Some(lease.fence),
                once_per_ms: options.once_per.map(millis),
                checkpoint: options.checkpoint,
            };
            let released = self.transport().release(lease.lock.as_str(), &body).await;
            match (released.map_err(as_loss), acquired.validity.loss()) {
                // The lease has run out on the way, unless the close reports a break before that.
                (Err(Error::Lost(_)), Some(cause)) => result = Err(Error::Lost(cause)),
                (released, _) => return released.map(drop),
            }
        }

        drop(registration);
        let fences: Vec<_> = acquired.leases.iter().map(|lease| lease.fence).collect();
        match release_result(session.close().await, &fences) {
            Err(lost @ Error::Lost(_)) => Err(lost),
            closed => result.and(closed),
        }
    }
}

/// Returns the result of a release that has closed the session of the leases `fences`. These must
/// have been valid when the release was called, and must be the first leases of the session.
///
/// # Errors
/// Returns [`Error::Lost`] if a lease was taken away or the cluster no longer knows, and otherwise
/// the error of a close without a response.
#[doc(hidden)]
pub fn release_result(closed: Result<Closed, Error>, fences: &[Fence]) -> Result<(), Error> {
    use SessionEndCause::{Closed, Expired};

    let broken = match &closed {
        Ok(closed) => closed.broken_fence,
        Err(error) => error.problem().and_then(|problem| problem.broken_fence),
    };
    // The command of `lockring exec` can add leases, whose loss is its own concern.
    if broken.is_some_and(|fence| fences.contains(&fence)) {
        return Err(Error::Lost(LostCause::Broken { reason: None }));
    }
    match closed.map_err(as_loss) {
        Ok(_)
        | Err(Error::Lost(LostCause::Gone {
            cause: Closed | Expired,
            ..
        })) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Converts a rejection that implies a lost lease into [`Error::Lost`], so that the holder sees the
/// same error whether the client or the cluster detected the loss.
pub(super) fn as_loss(error: Error) -> Error {
    match error.code() {
        Some(ErrorCode::FenceStale) => Error::Lost(LostCause::Broken { reason: None }),
        _ => error.session_lost().map_or(error, Error::Lost),
    }
}
