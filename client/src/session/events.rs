//! Reads the events of the session: leases that the cluster has ended, and requests to release
//! locks.
//!
//! A renewal shows only how many leases the session has, and only after a while. So the client
//! also follows the session's event stream. This module opens the stream when the session gets its
//! first lease, and requests all events since a revision before that lease. It continues a broken
//! stream after the last event, so it misses nothing. If the cluster no longer has some events, the
//! leases that the client knows are compared with those in the cluster. A lease that the cluster no
//! longer has is reported as lost, without the real cause.
//!
//! A client has only a limited number of streams. Until a session gets one, it compares its leases
//! when a renewal has shown that one is missing.

use std::convert::Infallible;
use std::time::Duration;

use lockring_core::Reason;

use super::state::Shared;
use crate::countdown::{BootTime, countdown_end};
use crate::error::{Error, LostCause};
use crate::retry::Backoff;
use crate::stream::EventStream;
use crate::wire::{ErrorCode, LeaseEndCause, SessionEndCause, SessionEvent, route};

/// Pauses after errors.
const PAUSE_FIRST: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Reads events until the cluster has ended the session.
pub(super) async fn follow(shared: &Shared) -> LostCause {
    let mut changes = shared.leases.subscribe();
    let first = changes
        .wait_for(|leases| leases.iter().next().is_some())
        .await;
    let start = first.expect("the sender is in shared").events_after;
    let _stream_permit = tokio::select! {
        biased;
        permit = shared.client.inner.streams.acquire() => permit,
        never = compare_when_missing(shared) => match never {},
    };
    let after = start.map(|revision| revision.to_string());
    // Without a revision to start from, the stream contains only new events. Leases may have ended
    // before, so they are compared with those in the cluster once the stream is open, and after
    // each gap.
    let mut must_compare = after.is_none();
    let mut stream = EventStream::new(&shared.client, route::session_events(shared.id), after);
    let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX);
    loop {
        let next = async {
            if must_compare {
                stream.connect().await?;
                match compare_leases(shared).await {
                    // The token lacks the permission `read`. The next events can still report a
                    // loss.
                    Err(error) if error.code() == Some(ErrorCode::Forbidden) => {
                        tracing::debug!(%error, "cannot compare the leases");
                    }
                    compared => compared?,
                }
                must_compare = false;
            }
            stream.next().await
        };
        match next.await {
            Ok(event) => {
                backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX);
                // Newer servers may send other events.
                let Ok(event) = serde_json::from_str::<SessionEvent>(&event.data) else {
                    continue;
                };
                must_compare = matches!(event, SessionEvent::Gap { .. });
                if let Some(cause) = handle(shared, event) {
                    return cause;
                }
            }
            Err(error) => {
                if let Some(cause) = error.session_lost() {
                    return cause;
                }
                tracing::debug!(%error, "cannot follow the session, retrying");
                tokio::time::sleep(backoff.next()).await;
            }
        }
    }
}

async fn compare_when_missing(shared: &Shared) -> Infallible {
    loop {
        shared.lease_missing.notified().await;
        // After an error, the next renewal causes another attempt.
        if let Err(error) = compare_leases(shared).await {
            tracing::debug!(%error, "cannot compare the leases");
        }
    }
}

/// Applies an event. Returns the cause if the session has ended.
fn handle(shared: &Shared, event: SessionEvent) -> Option<LostCause> {
    match event {
        SessionEvent::Lost {
            lock,
            fence,
            cause,
            reason,
            ..
        } => {
            let cause = lost_cause(cause, reason);
            match cause {
                LostCause::Released | LostCause::Gone { .. } => {
                    tracing::debug!(%lock, %fence, %cause, "lease ended");
                }
                _ => tracing::warn!(%lock, %fence, %cause, "lease ended"),
            }
            shared.update(|leases| leases.lease_ended(lock.as_str(), fence, cause));
        }
        SessionEvent::RevokeRequested {
            lock,
            fence,
            reason,
            deadline_in_ms,
        } => {
            // If the event is late, this is too late, too. The next renewal corrects it.
            let end = countdown_end(BootTime::now(), Duration::from_millis(deadline_in_ms));
            let (lock, reason) = (lock.as_str(), reason.as_str());
            shared.update(|leases| leases.lease_revoked(lock, fence, reason, end));
        }
        SessionEvent::Ended { cause, reason } => {
            let reason = reason.map(|reason| reason.to_string());
            return Some(LostCause::Gone { cause, reason });
        }
        // After a gap, the caller compares the leases. The other events are not needed: the acquire
        // call returns the lease, and the session has its own countdown.
        SessionEvent::Gap { .. } | SessionEvent::Granted { .. } | SessionEvent::Expiring { .. } => {
        }
    }
    None
}

fn lost_cause(cause: LeaseEndCause, reason: Option<Reason>) -> LostCause {
    let reason = reason.map(|reason| reason.to_string());
    let gone = |cause, reason| LostCause::Gone { cause, reason };
    match cause {
        LeaseEndCause::Released | LeaseEndCause::Other => LostCause::Released,
        LeaseEndCause::Closed => gone(SessionEndCause::Closed, reason),
        LeaseEndCause::Expired => gone(SessionEndCause::Expired, reason),
        LeaseEndCause::Died => gone(SessionEndCause::Died, reason),
        LeaseEndCause::EndedByOperator => gone(SessionEndCause::EndedByOperator, reason),
        LeaseEndCause::MaxHold => LostCause::MaxHold,
        LeaseEndCause::Broken => LostCause::Broken {
            reason: reason.unwrap_or_default(),
        },
        LeaseEndCause::Revoked => LostCause::Revoked {
            reason: reason.unwrap_or_default(),
        },
        LeaseEndCause::Replaced => LostCause::Replaced,
    }
}

/// Ends the leases that the cluster no longer has.
async fn compare_leases(shared: &Shared) -> Result<(), Error> {
    // Read before the request, because a lease that is granted later may not be in the response.
    let known: Vec<_> = {
        let leases = shared.leases.borrow();
        leases
            .iter()
            .map(|(lock, fence)| (lock.clone(), fence))
            .collect()
    };
    if known.is_empty() {
        return Ok(());
    }
    let session = shared.client.get_session(shared.id).await?;
    let is_complete = u32::try_from(session.leases.len()).is_ok_and(|n| n >= session.leases_total);
    for (lock, fence) in known {
        let mut leases = session.leases.iter();
        if leases.any(|lease| lease.lock.as_str() == lock && lease.fence == fence) {
            continue;
        }
        if !is_complete && shared.client.check_fence(&lock, fence).await?.current {
            continue;
        }
        tracing::warn!(%lock, %fence, "lease ended");
        shared.update(|leases| leases.lease_ended(&lock, fence, LostCause::Released));
    }
    Ok(())
}
