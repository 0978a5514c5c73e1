//! Handlers for the event history and for streams of server-sent events (SSE).
//!
//! Streams apply backpressure: hyper polls a stream for more data only when the connection has
//! accepted the previous data, so no output accumulates here for a slow client. A client that stops
//! reading is disconnected (see `listen.rs`).
//!
//! An idle stream sends an SSE comment every second as a keep-alive. This lets both sides detect a
//! broken connection, and lets the client detect a paused node. A node that may be lagging sends no
//! keep-alives, so that its clients fail over to another node.

use std::convert::Infallible;
use std::fmt::{Display, Write};
use std::future::ready;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderName, HeaderValue};
use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use lockring_client::wire::{self, route};
use lockring_core::{LockName, SessionId};
use serde::Serialize;
use tokio::time::timeout;

use super::api::Api;
use super::error::ApiError;
use super::error_sets;
use super::event_views::{owner_view, public_view};
use super::extract::{LastEventId, Path, Query, freshness, page_size};
use super::success::Success;
use crate::access::{self, Caller, Lane, Tenant};
use crate::config::{Pattern, Permission};
use crate::service::{Cursor, EventId, Filter, HistoryQuery, Notice, Subject};

const EVENT_STREAM: HeaderValue = HeaderValue::from_static(wire::EVENT_STREAM);
/// The idle time after which a stream sends a keep-alive. Clients disconnect from a stream that has
/// sent nothing for 4 s.
const KEEP_ALIVE_AFTER: Duration = Duration::from_secs(1);
/// The keep-alive: an empty SSE comment, which is not delivered as an event.
const KEEP_ALIVE: Bytes = Bytes::from_static(b":\n\n");
/// The SSE `retry` field that starts each stream. It sets the client's reconnection delay, in
/// milliseconds.
const RETRY: Bytes = Bytes::from_static(b"retry: 1000\n\n");
/// The description of a valid event ID, for use in error messages.
const EVENT_ID_DESCRIPTION: &str = "an event ID: a revision, or revision.number";
/// The estimated size of one serialized event, for preallocating buffers.
const EVENT_TEXT_BYTES: usize = 256;

/// Get the history of a lock
///
/// Returns the lock's past events, which show who held the lock and why each lease ended. The
/// oldest event comes first by default. Status 200 does not mean that the history is complete, so
/// check `gaps` and `next`.
///
/// A node deletes events when they exceed the maximum age or when the history contains too many
/// events.
#[utoipa::path(
    get, path = route::LOCK_HISTORY, tag = "inspect", params(wire::HistoryQuery),
    responses(
        (status = 200, body = wire::HistoryPage, description = "A page of events."),
        error_sets::ReadErrors
    ),
)]
pub(super) async fn lock_history(
    caller: Caller,
    Path(lock): Path<LockName>,
    Query(query): Query<wire::HistoryQuery>,
) -> Result<Success, ApiError> {
    read_history(caller, Some(lock), query).await
}

/// Search the history of all locks
///
/// Returns past events of all locks that the access token may read, oldest first by default.
/// Status 200 does not mean that the history is complete, so check `gaps` and `next`.
///
/// A page can be empty even though later events match. Continue to request pages until a page has
/// no `next`.
#[utoipa::path(
    get, path = route::HISTORY, tag = "inspect", params(wire::HistoryQuery),
    responses(
        (status = 200, body = wire::HistoryPage, description = "A page of events."),
        error_sets::ReadErrors
    ),
)]
pub(super) async fn search_history(
    caller: Caller,
    Query(query): Query<wire::HistoryQuery>,
) -> Result<Success, ApiError> {
    read_history(caller, None, query).await
}

/// Reads one page of the history of `lock`, or of all locks if `lock` is `None`. Returns only the
/// events that match `query` and that the caller may read.
async fn read_history(
    caller: Caller,
    lock: Option<LockName>,
    query: wire::HistoryQuery,
) -> Result<Success, ApiError> {
    let freshness = freshness(query.consistency, query.min_revision);
    let prefix = query.prefix.as_deref().unwrap_or_default();
    let filter = Filter {
        lock,
        names: caller.tenant.readable_locks(prefix),
        owner: query.owner.map(Pattern),
        wall_ms: query.since_ms.unwrap_or(0)..query.until_ms.unwrap_or(u64::MAX),
        only_losses: query.lost == Some(true),
    };
    let is_newest_first = query.order == Some(wire::HistoryOrder::NewestFirst);
    let cursor = if is_newest_first {
        Cursor::Before(query.after.unwrap_or(u64::MAX))
    } else {
        Cursor::After(query.after.unwrap_or(0))
    };
    let query = HistoryQuery {
        filter: Some(filter),
        cursor,
        limit: page_size(query.limit),
    };
    let history = caller.service.history(freshness).await?;

    let read = move || {
        let page = history.body.page(&query)?;
        let events = page.events.iter().filter_map(public_view).collect();
        let next = page.next;

        // Omit the gaps beyond `next`, which are reported on subsequent pages.
        let gaps = page
            .missing
            .iter()
            .filter(|gap| match next {
                Some(next) if is_newest_first => gap.up_to >= next,
                Some(next) => gap.after < next,
                None => true,
            })
            .map(|gap| wire::Gap {
                from: gap.after + 1,
                to: gap.up_to,
            })
            .collect();

        Ok(Success::json(
            history.revision,
            &wire::HistoryPage { events, gaps, next },
        ))
    };

    caller.budget.compute(Lane::Reads, read).await
}

/// Watch all locks
///
/// Streams events as server-sent events (SSE), ordered by revision. To resume the stream on any
/// node, send the `id` of the last event in the `Last-Event-ID` header or the `after` parameter.
///
/// A `gap` event means that events are missing, for example because they were deleted or because
/// the client read too slowly.
///
/// An idle stream sends a keep-alive comment every second. If you receive nothing for 4 seconds,
/// resume the stream on another node.
#[utoipa::path(
    get, path = route::EVENTS, tag = "inspect", params(wire::EventsQuery, LastEventId),
    responses(
        (status = 200, body = String, content_type = "text/event-stream",
            description = "The event stream. It closes when the node shuts down or loses contact \
                with the other nodes."),
        error_sets::ReadErrors
    ),
)]
pub(super) async fn events(
    State(api): State<Api>,
    caller: Caller,
    Query(query): Query<wire::EventsQuery>,
    last: LastEventId,
) -> Result<Success, ApiError> {
    let subject = match &query.prefix {
        Some(prefix) => {
            caller.tenant.check_prefix(prefix)?;
            Subject::Locks(prefix.clone())
        }
        None => {
            let on = access::AccessScope::Everything;
            caller.tenant.check(Permission::Read, on)?;
            Subject::Everything
        }
    };

    let after = last.or(query.after, EVENT_ID_DESCRIPTION)?;
    let response = caller.service.watch(subject, after).await?;
    let events = stream::unfold(response.body, |mut watch| async {
        Some((watch.next().await?.text(render), watch))
    });
    Ok(event_stream(&api, caller.tenant, response.revision, events))
}

/// Watch a session
///
/// Streams the events of one session as server-sent events (SSE). Watching a session does not keep
/// the session alive.
///
/// The events are `granted`, `lost`, `revoke_requested`, `expiring` and `ended`. The `expiring`
/// event is sent when two thirds of the TTL have elapsed without a renewal.
///
/// To resume the stream on any node, send the `id` of the last event in the `Last-Event-ID` header
/// or the `after` parameter. A `gap` event means that events may be missing, so read the session
/// again when you receive one.
#[utoipa::path(
    get, path = route::SESSION_EVENTS, tag = "sessions",
    params(wire::SessionEventsQuery, LastEventId),
    responses(
        (status = 200, body = String, content_type = "text/event-stream",
            description = "The event stream. It closes when the session ends, or when the node \
                shuts down or loses contact with the other nodes."),
        error_sets::SessionReadErrors
    ),
)]
pub(super) async fn session_events(
    State(api): State<Api>,
    caller: Caller,
    Path(session): Path<SessionId>,
    Query(query): Query<wire::SessionEventsQuery>,
    last: LastEventId,
) -> Result<Success, ApiError> {
    let after = last.or(query.after, EVENT_ID_DESCRIPTION)?;
    caller.check_session(session).await?;
    let service = caller.service;
    let tenant = caller.tenant;
    let response = service.watch_session(session, after).await?;
    let events = stream::unfold((service, response.body), |(service, mut watch)| async {
        let notices = watch.next().await?;
        let now = service.now();
        let mut text = String::new();
        for notice in notices {
            if let Some((id, event)) = owner_view(&notice, now) {
                write_event(&mut text, id, event.kind(), &event);
            }
        }
        Some((text.into(), (service, watch)))
    });
    Ok(event_stream(&api, tenant, response.revision, events))
}

/// Builds an SSE response that sends `events`, with keep-alives while the stream is idle.
///
/// The stream closes if the client's access token is changed or removed. The client then
/// reconnects, and is authenticated again.
pub(super) fn event_stream(
    api: &Api,
    tenant: Tenant,
    revision: u64,
    events: impl Stream<Item = Bytes> + Send + 'static,
) -> Success {
    let access = api.access.clone();
    let service = api.service.clone();
    let events = stream::unfold((Box::pin(events), service), |(mut events, service)| async {
        loop {
            match timeout(KEEP_ALIVE_AFTER, events.next()).await {
                Ok(text) => return Some((text?, (events, service))),
                Err(_) if service.is_current() => return Some((KEEP_ALIVE, (events, service))),
                // This node may be missing events. Withhold the keep-alive, so that the client
                // times out and fails over to another node.
                Err(_) => {}
            }
        }
    });

    let events = events.take_while(move |_| ready(access.tokens().contains(&tenant)));
    let events = stream::once(ready(RETRY)).chain(events);
    let body = Body::from_stream(events.map(Ok::<_, Infallible>));
    Success::new(EVENT_STREAM, body)
        .revision(revision)
        // Disable nginx's response buffering, which would hold back events until the buffer is
        // full.
        .header(
            HeaderName::from_static("x-accel-buffering"),
            HeaderValue::from_static("no"),
        )
}

/// Serializes notices as server-sent events. All clients that watch the same subject receive the
/// same text, so each batch is serialized only once.
fn render(notices: &[Notice]) -> Bytes {
    let mut text = String::with_capacity(notices.len() * EVENT_TEXT_BYTES);
    for notice in notices {
        match notice {
            Notice::Event(id, event) => {
                if let Some(event) = public_view(event) {
                    write_event(&mut text, Some(id), event.event, &event);
                }
            }
            &Notice::Gap { from, to } => {
                write_event(&mut text, None::<EventId>, "gap", &wire::Gap { from, to });
            }
        }
    }
    text.into()
}

/// Appends one server-sent event to `text`. The `data` field always fits on one line, because JSON
/// escapes line breaks.
pub(super) fn write_event(
    text: &mut String,
    id: Option<impl Display>,
    kind: impl Display,
    data: &impl Serialize,
) {
    let data = serde_json::to_string(data).expect("wire types can be serialized");
    let written = match id {
        Some(id) => write!(text, "id: {id}\nevent: {kind}\ndata: {data}\n\n"),
        None => write!(text, "event: {kind}\ndata: {data}\n\n"),
    };
    written.expect("writing to a String does not fail");
}
