//! An event as a table row, for `history` and `watch`.

use lockring_client::wire::{Event, Gap};

use super::{mode, timestamp};

/// The event's time, kind, fence, mode, owner, session and cause.
pub(super) fn row(event: &Event) -> [String; 7] {
    let owner = event.owner.as_ref().map(ToString::to_string);
    let fence = event.fence.map(|fence| fence.to_string());
    [
        timestamp::format(event.wall_ms),
        event.event.to_string(),
        fence.unwrap_or_default(),
        event.mode.map(mode::format).unwrap_or_default(),
        owner.unwrap_or_default(),
        event.session.clone().unwrap_or_default(),
        cause(event),
    ]
}

fn cause(event: &Event) -> String {
    let cause = event.cause.map(|cause| cause.in_words().to_owned());
    let gone = event.gone.map(|gone| gone.to_string());
    let code = event.code.map(|code| code.to_string());
    let reason = event.reason.as_ref().map(|reason| format!("{reason:?}"));
    let parts = [cause, gone, code, reason];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

/// The message for a range of revisions whose events may be missing.
pub(super) fn gap(gap: &Gap) -> String {
    let Gap { from, to } = gap;
    format!("events of revisions {from} to {to} may be missing: this node does not have them")
}
