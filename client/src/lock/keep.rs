//! The background task of an acquisition, which acquires the locks, renews their session while they
//! are held, and finally releases them.

use std::convert::Infallible;
use std::sync::Arc;

use lockring_core::{Fence, LockName, Mode, SessionId};
use tokio::sync::oneshot;

use super::acquire::{AcquiredLeases, Acquisition};
use super::checkpoint::CheckpointState;
use super::events;
use super::release::ReleaseOptions;
use super::validity::{LockSession, Validity};
use crate::countdown::{Allowance, sleep_until};
use crate::error::{Error, LostCause};
use crate::log::log;
use crate::session::WorkGuard;
use crate::session::liveness::LivenessEntry;
use crate::wire::GrantedLease;

/// One of the leases of a [`MultiGuard`](crate::MultiGuard).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Lease {
    /// The name of the lock.
    pub lock: LockName,
    /// The mode in which the lock is held.
    pub mode: Mode,
    /// The permit index. See [`LockGuard::index`](crate::LockGuard::index).
    pub index: Option<u32>,
    /// The fencing token.
    pub fence: Fence,
}

impl Lease {
    fn of(row: &GrantedLease) -> Self {
        Self {
            lock: row.lock.clone(),
            mode: row.mode,
            index: row.index,
            fence: row.fence,
        }
    }
}

/// The guard's handle to the background task. Dropping the handle closes the `release` channel,
/// which makes the task release the locks.
pub(super) struct HeldLeases {
    pub(super) session: SessionId,
    /// Ordered by lock name.
    pub(super) leases: Vec<Lease>,
    /// The checkpoint of each lease.
    pub(super) checkpoints: Vec<Arc<CheckpointState>>,
    pub(super) validity: Arc<Validity>,
    #[cfg_attr(windows, expect(dead_code, reason = "only Unix has liveness files"))]
    pub(super) liveness: Option<Arc<LivenessEntry>>,
    release: oneshot::Sender<ReleaseRequest>,
}

/// An explicit release, sent from the guard to the task. The task replies on `result`.
struct ReleaseRequest {
    options: ReleaseOptions,
    /// Why the leases were no longer valid when the holder called the release, if they were not.
    loss: Option<LostCause>,
    result: oneshot::Sender<Result<(), Error>>,
}

impl HeldLeases {
    /// Asks the task to release the leases. If they are lost, the task does not reply.
    pub(super) fn release(self, options: ReleaseOptions) -> oneshot::Receiver<Result<(), Error>> {
        let loss = self.validity.loss();
        let (result, released) = oneshot::channel();
        drop(self.release.send(ReleaseRequest {
            options,
            loss,
            result,
        }));
        released
    }
}

impl Acquisition {
    /// Acquires the locks, sends them to `caller`, and renews their session until they are released
    /// or lost.
    pub(super) async fn run(
        self,
        mut caller: oneshot::Sender<Result<HeldLeases, Error>>,
        mut work: WorkGuard,
    ) {
        // The futures that send requests are large. Box them, so that the task does not retain
        // their memory while the lock is held.
        let acquired = tokio::select! {
            biased;
            () = work.stopped() => Err(Error::Closed),
            () = caller.closed() => return,
            acquired = Box::pin(self.acquire()) => acquired,
        };
        let (mut session, acquired) = match acquired {
            Ok(acquired) => acquired,
            Err(error) => {
                let _ = caller.send(Err(error));
                return;
            }
        };

        let validity = &acquired.validity;
        let checkpoints: Vec<_> = acquired.leases.iter().map(CheckpointState::of).collect();
        let (release, mut release_requested) = oneshot::channel();
        // If the caller is gone, `release` is dropped here, and the task releases the locks as it
        // does for a dropped guard.
        drop(caller.send(Ok(HeldLeases {
            session: acquired.session,
            leases: acquired.leases.iter().map(Lease::of).collect(),
            checkpoints: checkpoints.clone(),
            validity: validity.clone(),
            liveness: session.session.liveness.clone(),
            release,
        })));

        let follow_events =
            async { Box::pin(events::follow_session(self.transport(), &acquired)).await };
        let client_closed = async {
            work.stopped().await;
            for checkpoint in &checkpoints {
                checkpoint.settled().await;
            }
        };
        let request = tokio::select! {
            biased;
            request = &mut release_requested => request.ok(),
            () = client_closed => {
                validity.lose(LostCause::Closed);
                None
            }
            _ = validity.renew(&mut session, &self.wants) => None,
            never = follow_events, if self.options.follows_events => match never {},
        };

        // A lease that runs out after the holder has called the release is no loss.
        let loss = request
            .as_ref()
            .map_or_else(|| validity.loss(), |it| it.loss.clone());
        match loss {
            None => match request {
                Some(ReleaseRequest {
                    options, result, ..
                }) => {
                    // The holder may have dropped its future.
                    let _ = result.send(Box::pin(self.release(session, &acquired, options)).await);
                }
                None => Box::pin(self.release_dropped(session, &acquired)).await,
            },
            Some(LostCause::Closed) if !validity.is_delivered() => drop(session),
            Some(cause) => {
                let lock = acquired.leases[0].lock.to_string();
                let fence = acquired.leases[0].fence;
                log!(WARN, lock, %fence, %cause, "lock lost");

                // The leases may still exist in the cluster, and the holder may still be working.
                // Ending the session now could hand the locks to another client too early, so wait
                // until the guard is gone or the full TTL has passed, even if the client closes.
                let LockSession {
                    mut session,
                    registration,
                } = session;
                drop(registration);
                let expiry = session.end.plus(Allowance::default().of(session.ttl));
                let mut request = request;
                if !release_requested.is_terminated() {
                    let leave_at_shutdown = async {
                        work.stopped().await;
                        session.outlive_shutdown();
                        drop(work);
                        std::future::pending::<Infallible>().await
                    };
                    tokio::select! {
                        biased;
                        requested = release_requested => request = requested.ok(),
                        () = sleep_until(expiry) => {}
                        never = leave_at_shutdown => match never {},
                    }
                }
                session.give_up();
                // This wakes the holder, which can now wait for the end of the session.
                drop(request);
            }
        }
    }

    /// Releases the locks of a dropped guard. The locks are listed in `Sessions::dropped` in the
    /// meantime, so that a `try_lock` can wait for the release.
    async fn release_dropped(&self, session: LockSession, acquired: &AcquiredLeases) {
        let dropped = &self.sessions.dropped;
        dropped.send_modify(|dropped| {
            for lease in &acquired.leases {
                dropped.insert(lease.fence, lease.lock.clone());
            }
        });
        // There is no caller to report an error to.
        let _ = self
            .release(session, acquired, ReleaseOptions::default())
            .await;
        dropped.send_modify(|dropped| {
            for lease in &acquired.leases {
                dropped.remove(&lease.fence);
            }
        });
    }
}
