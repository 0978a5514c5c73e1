//! Converts events into the formats that clients receive.
//!
//! The public view contains only the prefix of each session ID, because the full ID is the
//! session's credential. The owner's view is sent to clients that watch a session.

use lockring_client::wire::{self, EventKind, LeaseEndCause, SessionEvent};
use lockring_core::{ClusterTime, Event, EventData, LeaseEnd, Reason, SessionId};

use super::error::code_of;
use crate::config::Pattern;
use crate::service::{EventId, Notice, SessionNotice};

/// Converts an event into its public view. Returns `None` for ring events.
#[must_use]
pub fn public_view(event: &Event) -> Option<wire::Event> {
    let mut view = wire::Event {
        revision: event.revision,
        at_ms: event.at.0,
        wall_ms: event.wall_ms,
        ..wire::Event::default()
    };

    let session = match &event.data {
        EventData::SessionOpened { session, owner } => {
            view.event = EventKind::SessionOpened;
            view.owner = Some(owner.clone());
            session
        }
        EventData::SessionEnded {
            session,
            cause,
            reason,
        } => {
            view.event = EventKind::SessionEnded;
            view.session_end_cause = Some(*cause);
            view.reason = reason.clone();
            session
        }
        EventData::WaitEnded {
            lock,
            session,
            ticket,
            refusal,
            waited_ms,
        } => {
            view.event = EventKind::WaitEnded;
            view.lock = Some(lock.clone());
            view.ticket = Some(*ticket);
            view.waited_ms = Some(*waited_ms);
            view.code = refusal.as_ref().map(code_of);
            session
        }
        data => describe_lease_event(&mut view, data)?,
    };

    view.session = Some(session.short());
    Some(view)
}

/// Whether the event has an owner that matches the [`Pattern`]. Always `true` if `pattern` is
/// `None`.
pub(super) fn has_owner(event: &wire::Event, pattern: Option<&str>) -> bool {
    pattern.is_none_or(|pattern| {
        let owner = event.owner.as_ref();
        owner.is_some_and(|owner| Pattern(pattern.to_owned()).matches(owner.as_str()))
    })
}

/// Fills in `view` for a lease event, and returns the lease's session. Returns `None` for any other
/// kind of event.
fn describe_lease_event<'a>(view: &mut wire::Event, data: &'a EventData) -> Option<&'a SessionId> {
    Some(match data {
        EventData::Granted {
            lock,
            grant,
            owner,
            waited_ms,
        } => {
            view.event = EventKind::Granted;
            view.waited_ms = Some(*waited_ms);
            view.lock = Some(lock.clone());
            view.owner = Some(owner.clone());
            view.mode = Some(grant.mode);
            view.index = grant.index;
            view.fence = Some(grant.fence);
            &grant.session
        }
        EventData::LeaseEnded {
            lock,
            session,
            owner,
            mode,
            index,
            fence,
            cause,
            times,
            ..
        } => {
            let (kind, cause, reason) = describe_lease_end(cause);
            view.event = kind;
            view.held_ms = Some(ClusterTime(view.at_ms).ms_since(times.since));
            view.lock = Some(lock.clone());
            view.owner = Some(owner.clone());
            view.mode = Some(*mode);
            view.index = *index;
            view.fence = Some(*fence);
            view.cause = Some(cause);
            view.reason = reason.cloned();
            session
        }
        EventData::RevokeRequested {
            lock,
            session,
            owner,
            fence,
            reason,
            deadline,
        } => {
            view.event = EventKind::RevokeRequested;
            view.owner = Some(owner.clone());
            view.lock = Some(lock.clone());
            view.fence = Some(*fence);
            view.reason = Some(reason.clone());
            view.deadline_ms = Some(deadline.0);
            session
        }
        EventData::ValueSet {
            lock,
            session,
            owner,
            fence,
            value,
        } => {
            view.event = EventKind::ValueSet;
            view.lock = Some(lock.clone());
            view.owner = Some(owner.clone());
            view.fence = Some(*fence);
            view.value = value.as_deref().map(str::to_owned);
            session
        }
        _ => return None,
    })
}

/// Returns the event kind and the cause for the end of a lease, and the operator's reason if an
/// operator ended the lease.
fn describe_lease_end(end: &LeaseEnd) -> (EventKind, LeaseEndCause, Option<&Reason>) {
    use LeaseEndCause as Cause;
    let (cause, reason) = match end {
        LeaseEnd::Released => (Cause::Released, None),
        LeaseEnd::Session(cause) => ((*cause).into(), None),
        LeaseEnd::EndedByOperator { reason } => (Cause::EndedByOperator, Some(reason)),
        LeaseEnd::MaxHold => (Cause::MaxHold, None),
        LeaseEnd::Broken { reason } => (Cause::Broken, Some(reason)),
        LeaseEnd::Revoked { reason } => (Cause::Revoked, Some(reason)),
        LeaseEnd::Replaced => (Cause::Replaced, None),
        LeaseEnd::Reclaimed => (Cause::Reclaimed, None),
    };
    #[deny(clippy::wildcard_enum_match_arm)]
    let kind = match cause {
        Cause::Released | Cause::Closed => EventKind::Released,
        Cause::Expired | Cause::GaveUp | Cause::Died | Cause::MaxHold => EventKind::Expired,
        Cause::EndedByOperator | Cause::Broken => EventKind::Broken,
        Cause::Revoked => EventKind::Revoked,
        // Below feature level 3, a reclaimed session can have other leases, without a successor.
        Cause::Reclaimed if *end != LeaseEnd::Reclaimed => EventKind::Broken,
        Cause::Replaced | Cause::Reclaimed => EventKind::Changed,
        Cause::Other => EventKind::Other,
        _ => unreachable!("clippy checks that all variants are listed"),
    };
    (kind, cause, reason)
}

/// Converts a notice into the view for the session's owner, paired with the event ID if the notice
/// has one. Returns `None` for events that are irrelevant to the owner.
pub(super) fn owner_view(
    notice: &SessionNotice,
    now: ClusterTime,
) -> Option<(Option<EventId>, SessionEvent)> {
    let event = match notice {
        SessionNotice::Logged(Notice::Event(id, event)) => {
            return owner_event(&event.data, now).map(|event| (Some(*id), event));
        }
        &SessionNotice::Logged(Notice::Gap { from, to }) => SessionEvent::Gap { from, to },
        &SessionNotice::Expiring { expires_in_ms } => SessionEvent::Expiring { expires_in_ms },
        &SessionNotice::Gone(cause) => SessionEvent::Ended {
            cause,
            reason: None,
        },
    };
    Some((None, event))
}

fn owner_event(data: &EventData, now: ClusterTime) -> Option<SessionEvent> {
    Some(match data {
        EventData::Granted { lock, grant, .. } => SessionEvent::Granted {
            lock: lock.clone(),
            mode: grant.mode,
            index: grant.index,
            fence: grant.fence,
        },
        EventData::LeaseEnded {
            lock,
            mode,
            index,
            fence,
            cause,
            ..
        } => {
            let (_, cause, reason) = describe_lease_end(cause);
            SessionEvent::Lost {
                lock: lock.clone(),
                mode: *mode,
                index: *index,
                fence: *fence,
                cause,
                reason: reason.cloned(),
            }
        }
        EventData::RevokeRequested {
            lock,
            fence,
            reason,
            deadline,
            ..
        } => SessionEvent::RevokeRequested {
            lock: lock.clone(),
            fence: *fence,
            reason: reason.clone(),
            deadline_in_ms: deadline.ms_since(now),
        },
        EventData::SessionEnded { cause, reason, .. } => SessionEvent::Ended {
            cause: *cause,
            reason: reason.clone(),
        },
        _ => return None,
    })
}
