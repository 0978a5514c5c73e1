//! Formats events for `lockring history` and `lockring watch`.

use lockring_client::wire::{Event, Gap, LeaseEndCause};

use super::{mode, timestamp};

/// Returns the table cells for an event: time, kind, fencing token, mode, owner, session and cause.
pub(super) fn row(event: &Event) -> [String; 7] {
    let owner = event.owner.as_ref().map(ToString::to_string);
    let fence = event.fence.map(|fence| fence.to_string());
    let mode = event
        .mode
        .map(|mode| mode::format_with_index(mode, event.index));
    [
        timestamp::format(event.wall_ms),
        kind(event),
        fence.unwrap_or_default(),
        mode.unwrap_or_default(),
        owner.unwrap_or_default(),
        event.session.clone().unwrap_or_default(),
        cause(event),
    ]
}

/// The API reports a reclaim as `changed`, which would tell a reader nothing.
fn kind(event: &Event) -> String {
    match event.cause {
        Some(LeaseEndCause::Reclaimed) => "reclaimed".to_owned(),
        _ => event.event.to_string(),
    }
}

fn cause(event: &Event) -> String {
    let cause = event.cause.map(|cause| cause.in_words().to_owned());
    let session_end = event.session_end_cause.map(|cause| cause.to_string());
    let code = event.code.map(|code| code.to_string());
    let reason = event.reason.as_ref().map(|reason| format!("{reason:?}"));
    [cause, session_end, code, reason]
        .into_iter()
        .flatten()
        .collect::<Vec<_>>()
        .join(", ")
}

/// The message for a range of revisions whose events may be missing.
pub(super) fn gap(gap: &Gap) -> String {
    let Gap { from, to } = gap;
    format!("events of revisions {from} to {to} may be missing from this node's history")
}
