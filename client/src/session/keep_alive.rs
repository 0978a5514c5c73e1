//! The task of a session: renews it until it is lost or no longer used, and then closes it.
//!
//! [`crate::renewals`] sends the requests. The session is lost when its countdown ends without a
//! renewal, even if the cluster could still extend it: the holder must stop before the lock is
//! granted to another session.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};

use super::state::{Shared, State};
use super::{cleanup, events};
use crate::countdown::{BootTime, CHECK_INTERVAL, DRIFT_DIVISOR, countdown_end, lifetime};
use crate::error::{Error, LostCause};
use crate::wire::{Closed, RevokedLease};

/// Asks the task to close the session. The task sends the result through this channel.
pub(super) type CloseRequest = oneshot::Sender<Result<Closed, Error>>;

/// Runs until the session has ended. `opened` is the time at which the client sent the request that
/// opened the session. `client_closed` is the session's receiver of [`crate::Client::sessions`].
pub(super) async fn run(
    shared: Arc<Shared>,
    opened: BootTime,
    mut close_requests: mpsc::Receiver<CloseRequest>,
    mut client_closed: watch::Receiver<()>,
) {
    let mut close_request = None;
    let cause = tokio::select! {
        biased;
        cause = shared.validity.lost() => cause,
        // `None` if the last handle was dropped.
        request = close_requests.recv() => {
            close_request = request;
            LostCause::Closed
        }
        _ = client_closed.changed() => LostCause::Closed,
        cause = renew(&shared, opened) => cause,
        cause = events::follow(&shared) => cause,
        never = cleanup::run(&shared) => match never {},
    };
    shared.validity.set(State::Lost(cause.clone()));
    match cause {
        LostCause::Closed => tracing::debug!(session = shared.digits(), "session closed"),
        _ => tracing::warn!(session = shared.digits(), %cause, "session lost"),
    }
    drop(close_requests);
    // If the session was lost because no renewal succeeded, the cluster may still have it. Ending
    // it frees its locks earlier.
    if matches!(cause, LostCause::Closed | LostCause::Unreachable) {
        let closed = if cause == LostCause::Closed {
            shared.client.close_session(shared.id).await
        } else {
            // The tasks of the holder need some time to notice the loss, because the locks can be
            // granted to other sessions at once.
            tokio::time::sleep((shared.ttl / DRIFT_DIVISOR).min(CHECK_INTERVAL)).await;
            shared.client.expire_session(shared.id).await
        };
        let has_ended = match &closed {
            Ok(_) => true,
            Err(error) => error.session_lost().is_some(),
        };
        if has_ended && let Some(life) = &shared.life {
            life.end();
        }
        if let Some(request) = close_request {
            // The caller may have dropped its future.
            let _ = request.send(closed);
        }
    }
}

/// Renews the session until the cluster has ended it. `run` watches the end of the countdown.
async fn renew(shared: &Shared, opened: BootTime) -> LostCause {
    let mut renewal = shared.client.renewal(shared.id, shared.ttl, opened);
    loop {
        match renewal.next().await {
            Ok(answer) => {
                // Before the countdown of the session is extended, see `lease`.
                note_revoked(shared, answer.sent, &answer.body.revoked);
                let ttl = lifetime(answer.body.expires_in_ms);
                let validity = &shared.validity;
                if validity.extend(answer.sent, ttl, BootTime::now()) {
                    validity.set(State::Healthy);
                }
                shared.leases.send_if_modified(|leases| {
                    leases.seen(answer.revision);
                    false
                });
                if shared.leases.borrow().iter().count() > answer.body.leases as usize {
                    shared.lease_missing.notify_one();
                }
            }
            Err(error) => {
                if let Some(cause) = error.session_lost() {
                    return cause;
                }
                let left = shared.validity.remaining(BootTime::now());
                shared
                    .validity
                    .set(State::AtRisk(std::time::Instant::now() + left));
            }
        }
    }
}

/// Notes the ends of revoked leases. The renewal that lists them was sent at `sent`.
fn note_revoked(shared: &Shared, sent: BootTime, revoked: &[RevokedLease]) {
    if revoked.is_empty() {
        return;
    }
    shared.update(|leases| {
        for lease in revoked {
            let end = countdown_end(sent, Duration::from_millis(lease.ends_in_ms));
            let (lock, reason) = (lease.lock.as_str(), lease.reason.as_str());
            leases.lease_revoked(lock, lease.fence, reason, end);
        }
    });
}
