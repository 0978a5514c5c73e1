//! Events: the lock history, and the event streams for all locks and for one session.
//!
//! Streams use server-sent events. The `event:` line contains the event kind, and the `data:` line
//! contains one of the types below as JSON. The `id:` line is the position from which to resume
//! with `Last-Event-ID` or `after`. Multiple events can have the same revision. The ID of the last
//! such event is the revision itself, and the preceding events have IDs of the form
//! `revision.number`.

use lockring_core::{Fence, LockName, Mode, Owner, Reason, SessionEndCause};
use serde::{Deserialize, Serialize};

use super::{Consistency, ErrorCode};

/// Content type of an event stream.
pub const EVENT_STREAM: &str = "text/event-stream";

/// A lock or session event. `revision`, `event`, `at_ms` and `wall_ms` are always set. The other
/// fields depend on the kind of event.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct Event {
    /// Revision of the write that caused the event. One write can cause multiple events.
    pub revision: u64,
    /// Kind of event.
    pub event: EventKind,
    /// Cluster time of the event, in milliseconds.
    pub at_ms: u64,
    /// Time of the event on the leader's wall clock, as a Unix timestamp in milliseconds. Use it
    /// only for display.
    pub wall_ms: u64,
    /// Lock name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock: Option<LockName>,
    /// First 8 characters of the session ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<String>,
    /// Owner label that the client set for the session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Owner>,
    /// Mode of the lease.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "super::known"
    )]
    pub mode: Option<Mode>,
    /// For `granted` and for events that end a lease: the index of the lease's permit, starting at
    /// 0. Only set if the lease holds exactly one permit of a semaphore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<u32>,
    /// Fencing token of the lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fence: Option<Fence>,
    /// For `granted` and `wait_ended`: the time that the request spent in the lock's queue, in
    /// milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waited_ms: Option<u64>,
    /// For events that end a lease: the time for which the lock was held, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held_ms: Option<u64>,
    /// Why the lease ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<LeaseEndCause>,
    /// Why the session ended.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "super::known"
    )]
    pub session_end_cause: Option<SessionEndCause>,
    /// Reason given by the operator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Reason>,
    /// For `value_set`: the new lease value. Omitted if the value was removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// For `revoke_requested`: the cluster time at which leases that are still held will end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline_ms: Option<u64>,
    /// For `wait_ended`: the ID of the queue entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ticket: Option<u64>,
    /// For `wait_ended`: the error code that the client received. Omitted if the client canceled
    /// the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<ErrorCode>,
}

/// Kind of event.
///
/// - `granted`: a lock was acquired.
/// - `released`: the holder released the lock or closed its session.
/// - `expired`: the holder lost the lease because its session expired, the lease reached
///   `max_hold_ms`, the holder's process died, or the client abandoned the session. The event's
///   `cause` field distinguishes these cases.
/// - `broken`: an operator broke the lock or terminated the holder's session, or the session ended
///   because another of its leases was reclaimed.
/// - `revoked`: a revoked lease ended because the holder did not release it by the deadline.
/// - `changed`: a lease ended because its owner reclaimed the lock, or because a Redis client
///   changed the value of the Redis key. A `granted` event for the new lease follows.
/// - `revoke_requested`: an operator revoked a lease, which asks the holder to release the lock.
/// - `value_set`: a holder changed its lease value.
/// - `wait_ended`: a request left the queue without acquiring the lock.
/// - `session_opened`: a session was opened.
/// - `session_ended`: a session ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[allow(missing_docs, reason = "the values are explained above")]
#[non_exhaustive]
pub enum EventKind {
    #[default]
    Granted,
    Released,
    Expired,
    Broken,
    Revoked,
    Changed,
    RevokeRequested,
    ValueSet,
    WaitEnded,
    SessionOpened,
    SessionEnded,
    /// A value that this version of the client does not recognize. Servers never send it.
    #[serde(other)]
    Other,
}

/// Why a lease ended.
///
/// - `released`: the holder released the lock.
/// - `closed`: the client closed the session.
/// - `expired`: the session was not renewed within its TTL.
/// - `gave_up`: the client abandoned the session because it could no longer be sure that its leases
///   were valid.
/// - `died`: the holder's process exited without closing the session.
/// - `ended_by_operator`: an operator terminated the session.
/// - `max_hold`: the lease reached its `max_hold_ms`.
/// - `broken`: an operator broke the lock.
/// - `revoked`: an operator revoked the lease, and the holder did not release it by the deadline.
/// - `replaced`: a Redis client changed the value of the Redis key, so the lock has a new holder.
/// - `reclaimed`: a later acquire request with `reclaim` and the same owner replaced the session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[allow(missing_docs, reason = "the values are explained above")]
#[non_exhaustive]
pub enum LeaseEndCause {
    Released,
    Closed,
    Expired,
    Died,
    EndedByOperator,
    MaxHold,
    Broken,
    Revoked,
    Replaced,
    GaveUp,
    Reclaimed,
    /// A value that this version of the client does not recognize. Servers never send it.
    #[serde(other)]
    Other,
}

/// A range of revisions whose events may be missing. A client that derives state from events must
/// read that state again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct Gap {
    /// First revision of the range.
    pub from: u64,
    /// Last revision of the range.
    pub to: u64,
}

/// Query parameters of `GET /v1/history` and `GET /v1/locks/{name}/history`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct HistoryQuery {
    /// Return only events of locks whose names start with this prefix.
    pub prefix: Option<String>,
    /// Return only events with this owner. A trailing `*` matches any suffix.
    pub owner: Option<String>,
    /// Return only events whose `wall_ms` is at or after this Unix timestamp in milliseconds.
    pub since_ms: Option<u64>,
    /// Return only events whose `wall_ms` is before this Unix timestamp in milliseconds.
    pub until_ms: Option<u64>,
    /// If `true`, return only the ends of leases that their holders did not release.
    pub lost: Option<bool>,
    /// Sort order of the events. Default: `oldest_first`.
    pub order: Option<HistoryOrder>,
    /// Return only events with a higher revision than this value, or with a lower revision if
    /// `order` is `newest_first`. To get the next page, pass the `next` value of the previous page.
    pub after: Option<u64>,
    /// Maximum number of events per page. Default: 100.
    pub limit: Option<u32>,
    /// Consistency level of the read. Default: `linearizable`.
    pub consistency: Option<Consistency>,
    /// Wait until the node has applied at least this revision before responding.
    pub min_revision: Option<u64>,
}

/// Sort order of the events in the history, by revision: `oldest_first` (ascending) or
/// `newest_first` (descending).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[allow(missing_docs, reason = "the names explain the values")]
#[non_exhaustive]
pub enum HistoryOrder {
    #[default]
    OldestFirst,
    NewestFirst,
}

/// A page of the event history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct HistoryPage {
    /// The events, in the requested `order`. The events of one revision are never split across
    /// pages, so a page can be longer than `limit`. Each request scans a limited number of events,
    /// so a page can also be short or empty even though `next` is set.
    pub events: Vec<Event>,
    /// Ranges of revisions whose events may be missing.
    pub gaps: Vec<Gap>,
    /// Pagination cursor, set if there are more results. Pass it as `after` to get the next page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<u64>,
}

/// Query parameters of `GET /v1/locks/{name}/why`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct WhyQuery {
    /// Consider only the lease with this fencing token.
    pub fence: Option<Fence>,
    /// Consider only leases with this owner. A trailing `*` matches any suffix.
    pub owner: Option<String>,
    /// Consistency level of the read. Default: `linearizable`.
    pub consistency: Option<Consistency>,
}

/// An explanation of why a lease ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct Why {
    /// The explanation, as English sentences: first a summary, and then the details. The wording
    /// can change in later versions.
    pub explanation: Vec<String>,
    /// The event that ended the lease. Omitted if the history contains no such event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end: Option<Event>,
}

/// Query parameters of `GET /v1/events`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct EventsQuery {
    /// Stream only events of locks whose names start with this prefix. Session events are then
    /// omitted.
    pub prefix: Option<String>,
    /// Resume the stream after the event with this ID. The `Last-Event-ID` header takes precedence
    /// over this parameter. Default: start with the next event.
    pub after: Option<String>,
}

/// Query parameters of `GET /v1/sessions/{id}/events`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct SessionEventsQuery {
    /// Resume the stream after the event with this ID. The `Last-Event-ID` header takes precedence
    /// over this parameter. Default: start with the next event.
    pub after: Option<String>,
}

/// An event in the stream of a single session. The `event` field identifies the kind of event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub enum SessionEvent {
    /// The session acquired a lock.
    Granted {
        /// Lock name.
        lock: LockName,
        /// Mode of the lease.
        #[serde(deserialize_with = "Mode::deserialize_any")]
        mode: Mode,
        /// Index of the lease's permit, starting at 0. Only set if the lease holds exactly one
        /// permit of a semaphore.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        index: Option<u32>,
        /// Fencing token of the lease.
        fence: Fence,
    },
    /// One of the session's leases ended.
    Lost {
        /// Lock name.
        lock: LockName,
        /// Mode of the lease.
        #[serde(deserialize_with = "Mode::deserialize_any")]
        mode: Mode,
        /// Index of the lease's permit, starting at 0. Only set if the lease holds exactly one
        /// permit of a semaphore.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        index: Option<u32>,
        /// Fencing token of the lease.
        fence: Fence,
        /// Why the lease ended.
        cause: LeaseEndCause,
        /// Reason given by the operator.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        reason: Option<Reason>,
    },
    /// An operator revoked one of the session's leases. The holder should release the lock.
    RevokeRequested {
        /// Lock name.
        lock: LockName,
        /// Fencing token of the lease.
        fence: Fence,
        /// Reason given by the operator.
        reason: Reason,
        /// Milliseconds until the cluster ends the lease unless it is released.
        deadline_in_ms: u64,
    },
    /// Two thirds of the session's TTL have elapsed without a renewal. This event has no ID,
    /// because it is triggered by the node's clock and not by a write.
    Expiring {
        /// Milliseconds until the session expires unless it is renewed.
        expires_in_ms: u64,
    },
    /// The session ended. This is the last event of the stream.
    Ended {
        /// Why the session ended.
        #[serde(deserialize_with = "super::any_cause")]
        cause: SessionEndCause,
        /// Reason given by the operator.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        reason: Option<Reason>,
    },
    /// The events in a range of revisions may be missing. Read the session again to get its current
    /// state.
    Gap {
        /// First revision of the range.
        from: u64,
        /// Last revision of the range.
        to: u64,
    },
}

/// Writes the name that is used in JSON and in the `event:` line of a stream.
impl std::fmt::Display for EventKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(f)
    }
}

impl SessionEvent {
    /// Returns the event kind as it appears in JSON and in the `event:` line of a stream.
    #[must_use]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Granted { .. } => "granted",
            Self::Lost { .. } => "lost",
            Self::RevokeRequested { .. } => "revoke_requested",
            Self::Expiring { .. } => "expiring",
            Self::Ended { .. } => "ended",
            Self::Gap { .. } => "gap",
        }
    }
}

impl LeaseEndCause {
    /// Returns a lowercase English phrase that describes the cause, for use in a message.
    #[doc(hidden)]
    #[must_use]
    pub const fn in_words(self) -> &'static str {
        match self {
            Self::Released => "released by its holder",
            Self::Closed => "session closed",
            Self::Expired => "session expired",
            Self::GaveUp => "abandoned by its holder",
            Self::Died => "process died",
            Self::EndedByOperator => "session terminated by an operator",
            Self::MaxHold => "maximum hold time reached",
            Self::Broken => "broken by an operator",
            Self::Revoked => "not released by the revocation deadline",
            Self::Replaced => "key overwritten with a different value",
            Self::Reclaimed => "reclaimed by its owner",
            Self::Other => "unknown cause",
        }
    }
}

impl From<SessionEndCause> for LeaseEndCause {
    #[deny(clippy::wildcard_enum_match_arm)]
    fn from(cause: SessionEndCause) -> Self {
        match cause {
            // A session that had a lease existed, so `NeverExisted` does not occur here.
            SessionEndCause::NeverExisted | SessionEndCause::Expired => Self::Expired,
            SessionEndCause::Closed => Self::Closed,
            SessionEndCause::GaveUp => Self::GaveUp,
            SessionEndCause::Died => Self::Died,
            SessionEndCause::EndedByOperator => Self::EndedByOperator,
            SessionEndCause::Reclaimed => Self::Reclaimed,
            _ => Self::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_event_has_the_same_kind_in_data_and_event_line() {
        let event = SessionEvent::Expiring { expires_in_ms: 7 };
        let written = serde_json::to_value(&event).unwrap();
        assert_eq!(written["event"], event.kind());
        assert_eq!(written["expires_in_ms"], 7);
    }

    /// If an unknown cause made the event unreadable, the client would ignore the event and
    /// continue to use the lock.
    #[test]
    fn loss_of_a_lease_is_readable_if_its_cause_is_unknown() {
        let event = r#"{"event":"lost","lock":"db","mode":"exclusive","fence":3,"cause":"new"}"#;
        let event: SessionEvent = serde_json::from_str(event).unwrap();
        assert!(matches!(
            event,
            SessionEvent::Lost {
                cause: LeaseEndCause::Other,
                ..
            }
        ));
    }
}
