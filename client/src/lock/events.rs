//! Follows a session's event stream, to detect immediately that a lease was revoked or has ended.
//!
//! Missing an event only delays detection, because the next renewal also reports the change.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use super::acquire::AcquiredLeases;
use crate::countdown::BootTime;
use crate::error::LostCause;
use crate::transport::Transport;
use crate::transport::stream::EventStream;
use crate::wire::{LeaseEndCause, SessionEvent, route};

/// The delay before reconnecting after the stream has failed.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Applies the session's events to the validity of `acquired`, until the future is dropped.
pub(super) async fn follow_session(
    transport: &Arc<Transport>,
    acquired: &AcquiredLeases,
) -> Infallible {
    let after = acquired.revision.map(|revision| revision.to_string());
    let mut stream = EventStream::new(transport, route::session_events(acquired.session), after);
    loop {
        match stream.next().await {
            Ok(event) => {
                // Ignore unknown events, which newer servers may send.
                if let Ok(event) = serde_json::from_str(&event.data) {
                    apply_event(acquired, event);
                }
            }
            Err(error) => {
                if let Some(cause) = error.session_lost() {
                    acquired.validity.lose(cause);
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

fn apply_event(acquired: &AcquiredLeases, event: SessionEvent) {
    let is_ours = |fence| acquired.leases.iter().any(|lease| lease.fence == fence);
    let validity = &acquired.validity;
    match event {
        SessionEvent::Lost {
            fence,
            cause,
            reason,
            ..
        } if is_ours(fence) => {
            let reason = reason.map(|reason| reason.to_string());
            validity.lose(match cause {
                LeaseEndCause::MaxHold => LostCause::MaxHold,
                LeaseEndCause::Revoked => LostCause::Revoked {
                    reason: reason.unwrap_or_default(),
                },
                LeaseEndCause::Broken
                | LeaseEndCause::Released
                | LeaseEndCause::Replaced
                | LeaseEndCause::Other => LostCause::Broken { reason },
                // The lease ended with its session, which a separate `Ended` event reports.
                _ => return,
            });
        }
        SessionEvent::RevokeRequested {
            fence,
            reason,
            deadline_in_ms,
            ..
        } if is_ours(fence) => {
            // The event contains the time that was left when the server sent it. If the event was
            // delayed, counting from now results in a deadline that is later than the real one. The
            // next renewal corrects the deadline.
            validity.revoke(reason.as_str(), BootTime::now(), deadline_in_ms);
        }
        SessionEvent::Ended { cause, reason } => {
            let reason = reason.map(|reason| reason.to_string());
            validity.lose(LostCause::Gone { cause, reason });
        }
        _ => {}
    }
}
