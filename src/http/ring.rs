//! Handlers that read, watch and modify rings.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use bytes::Bytes;
use futures_util::stream;
use lockring_client::wire::{self, route};
use lockring_core::{
    MemberName, MemberSlots, Op, Outcome, RingName, RingOp, RingView, SLOTS, slot_of,
};
use tokio::time::sleep;

use super::api::Api;
use super::check::list;
use super::error::ApiError;
use super::error_sets;
use super::events::{event_stream, write_event};
use super::extract::{Json, LastEventId, Path, Query, RequestKey, freshness};
use super::success::{JSON, Success, to_json};
use crate::access::{AccessScope, Caller, ConnectionBudget, Lane};
use crate::config::Permission;
use crate::service::{IdempotencyKey, RingWatch, Service, outcome};

/// The memory used by the slot table of a [`RingView`]. The member list is not included, because it
/// uses about as much memory as its serialized form, which is charged separately.
const VIEW_BYTES: usize = 12 * SLOTS;

/// List rings
///
/// Returns the name and the epoch of every ring that has members.
#[utoipa::path(
    get, path = route::RINGS, tag = "rings", params(wire::ReadQuery),
    responses(
        (status = 200, body = wire::RingList, description = "The rings."),
        error_sets::ReadErrors
    ),
)]
pub(super) async fn list_rings(
    caller: Caller,
    Query(query): Query<wire::ReadQuery>,
) -> Result<Success, ApiError> {
    let freshness = freshness(query.consistency, query.min_revision);
    let response = caller
        .service
        .read(freshness, |machine, _| machine.rings())
        .await?;
    let readable = |(ring, _): &(RingName, u64)| {
        let ring = AccessScope::Ring(ring.as_str());
        caller.tenant.check(Permission::Read, ring).is_ok()
    };
    Ok(Success::render(response, |rings, _| {
        let rings = rings
            .into_iter()
            .filter(readable)
            .map(|(ring, epoch)| wire::RingRow { ring, epoch })
            .collect();
        wire::RingList { rings }
    }))
}

/// Get a ring
///
/// Returns the ring's members and its table, which lists the owner of each of the 16384 slots.
/// Status 200 does not mean that the ring exists, so check `members`: a ring exists only while it
/// has members.
///
/// A client that caches the table can look up keys without sending a request.
#[utoipa::path(
    get, path = route::RING, tag = "rings", params(wire::ReadQuery),
    responses((status = 200, body = wire::Ring, description = "The ring."), error_sets::ReadErrors),
)]
pub(super) async fn get_ring(
    caller: Caller,
    Path(ring): Path<RingName>,
    Query(query): Query<wire::ReadQuery>,
) -> Result<Success, ApiError> {
    let freshness = freshness(query.consistency, query.min_revision);
    let response = caller.service.ring(&ring, freshness).await?;
    let body = render(&caller.budget, response.body, |view| {
        to_json(&to_wire(view, None, None))
    })
    .await;
    Ok(Success::new(JSON, body).revision(response.revision))
}

/// Look up a key
///
/// Returns the slot of a key and the only member that may currently serve the key. Status 200 does
/// not mean that a member serves the key, so check `member`.
#[utoipa::path(
    get, path = route::RING_LOOKUP, tag = "rings", params(wire::LookupQuery),
    responses(
        (status = 200, body = wire::Lookup, description = "The key's slot and member."),
        error_sets::ReadErrors
    ),
)]
pub(super) async fn look_up(
    State(service): State<Service>,
    Path(ring): Path<RingName>,
    Query(query): Query<wire::LookupQuery>,
) -> Result<Success, ApiError> {
    let freshness = freshness(query.consistency, query.min_revision);
    let response = service.ring(&ring, freshness).await?;
    let slot = slot_of(query.key.as_bytes());
    let table = &response.body.table;
    let lookup = wire::Lookup {
        slot,
        member: table.server(slot).cloned(),
        next: table.moving_at(slot).and_then(|moving| moving.to.clone()),
    };
    Ok(Success::json(response.revision, &lookup))
}

/// Watch a ring
///
/// Streams a ring's changes as server-sent events (SSE). The first event, `table`, contains the
/// complete table. Subsequent `change` events contain the changes. The `id` of each event is the
/// ring's epoch. To resume the stream, send that epoch in the `Last-Event-ID` header or the `after`
/// parameter.
///
/// The stream can skip epochs. In a ring with more than 32 members, the stream is also rate
/// limited: after each change, the node waits 4 ms per kilobyte sent, up to 1 second.
#[utoipa::path(
    get, path = route::RING_WATCH, tag = "rings", params(wire::RingWatchQuery, LastEventId),
    responses(
        (status = 200, body = String, content_type = "text/event-stream",
            description = "The event stream. It closes when the node shuts down or loses contact \
                with the other nodes."),
        error_sets::ReadErrors
    ),
)]
pub(super) async fn watch_ring(
    State(api): State<Api>,
    caller: Caller,
    Path(ring): Path<RingName>,
    Query(query): Query<wire::RingWatchQuery>,
    last: LastEventId,
) -> Result<Success, ApiError> {
    let after = query.after.map(|epoch| epoch.to_string());
    let known = last.or(after, "a ring epoch")?;
    let response = caller.service.watch_ring(&ring, known).await?;

    let watcher = Watcher {
        watch: response.body,
        budget: caller.budget,
        sent_epoch: None,
        sent_view: None,
        delay: None,
    };
    let events = stream::unfold(watcher, |mut watcher| async move {
        let event = watcher.next_event().await?;
        Some((event, watcher))
    });
    Ok(event_stream(&api, caller.tenant, response.revision, events))
}

/// The number of members above which a ring's event streams are rate limited.
///
/// In a ring with n members, every member causes events, every member watches the ring, and every
/// event lists all members. Without a rate limit, the traffic would grow as O(n³).
const SMALL_RING_MEMBERS_MAX: usize = 32;
/// The rate limit for each watcher of a large ring.
const LARGE_RING_BYTES_PER_SECOND: f64 = 250_000.0;
/// The longest time for which the rate limit delays an event. It is far shorter than the time after
/// which a ring member is considered stalled.
const EVENT_DELAY_MAX: Duration = Duration::from_secs(1);

/// The state of one ring event stream.
///
/// Each event contains the difference between the last table that was sent and the latest table, so
/// a slow or rate-limited stream skips the intermediate tables.
struct Watcher {
    watch: RingWatch,
    budget: Arc<ConnectionBudget>,
    sent_epoch: Option<u64>,
    /// The last view that was sent, or `None` if the ring had no members. The view of an empty ring
    /// is not shared between watchers, so it would be expensive to retain.
    sent_view: Option<Arc<RingView>>,
    /// The delay before the next event, which implements the rate limit.
    delay: Option<Duration>,
}

impl Watcher {
    async fn next_event(&mut self) -> Option<Bytes> {
        if let Some(delay) = self.delay.take() {
            sleep(delay).await;
        }
        let view = self.watch.next().await?;
        let members = view.members.len();

        let since = self.sent_epoch.replace(view.epoch);
        let earlier = self.sent_view.take();
        self.sent_view = (members > 0).then(|| Arc::clone(&view));

        let text = render(&self.budget, view, move |view| {
            let kind = if since.is_some() { "change" } else { "table" };
            let mut text = String::new();
            let body = to_wire(view, since, earlier.as_deref());
            write_event(&mut text, Some(view.epoch), kind, &body);
            text
        })
        .await;

        if since.is_some() && members > SMALL_RING_MEMBERS_MAX {
            let delay = Duration::from_secs_f64(text.len() as f64 / LARGE_RING_BYTES_PER_SECOND);
            self.delay = Some(delay.min(EVENT_DELAY_MAX));
        }

        // A client that stops reading keeps an old view alive, so it is charged for the view.
        Some(self.budget.charge(VIEW_BYTES).until_dropped(text.into()))
    }
}

/// Serializes a ring on a blocking thread, because the output can be megabytes in size.
///
/// A ring without members is serialized inline, because its output is short. Waiting for the thread
/// would also be costly: each request has a separate view of such a ring, and the memory of that
/// view is not charged to any budget.
async fn render<T: Send + 'static>(
    budget: &ConnectionBudget,
    view: Arc<RingView>,
    serialize: impl FnOnce(&RingView) -> T + Send + 'static,
) -> T {
    if view.members.is_empty() {
        serialize(&view)
    } else {
        budget.compute(Lane::Reads, move || serialize(&view)).await
    }
}

/// Converts a view into the wire format: either the complete ring, or the changes after the epoch
/// `since`.
///
/// `sent` is the view that the client received for that epoch. If `sent` is `None`, all slots are
/// treated as changed.
fn to_wire(view: &RingView, since: Option<u64>, sent: Option<&RingView>) -> wire::Ring {
    wire::Ring {
        since,
        members: view
            .members
            .iter()
            .map(|member| wire::RingMember {
                member: member.member.clone(),
                state: member.state,
                session: member.session.short(),
                weight: member.weight,
                addresses: member.addresses.clone(),
                slots: member.slots,
                loading: member.is_loading,
                stalled: member.is_stalled,
            })
            .collect(),
        table: view.table.parts(sent.map(|sent| &sent.table)),
    }
}

/// Join a ring
///
/// Adds a member to a ring. The member remains in the ring as long as its session is renewed.
///
/// Send the request again to update the member's settings, to rejoin with a new session after the
/// previous session has ended, or to cancel a drain.
#[utoipa::path(
    put, path = route::RING_MEMBER, tag = "rings", request_body = wire::JoinRing,
    responses(
        (status = 200, body = wire::RingChanged, description = "The member has joined."),
        error_sets::JoinRingErrors
    ),
)]
pub(super) async fn join_ring(
    caller: Caller,
    Path(ring): Path<RingName>,
    Path(member): Path<MemberName>,
    Json(body): Json<wire::JoinRing>,
) -> Result<Success, ApiError> {
    let op = RingOp::Join {
        ring,
        member,
        session: body.session,
        weight: body.weight.unwrap_or_default(),
        addresses: body.addresses,
    };
    commit_ring_op(&caller, IdempotencyKey::Absent, op).await
}

/// Drain a ring member
///
/// Starts to migrate a member's slots to the other members. Status 200 means only that the drain
/// has started. Watch the ring to find out when it completes.
///
/// Slots migrate in batches of 128, so that each slot is unavailable only briefly. The member
/// leaves the ring when it has released its last slot.
#[utoipa::path(
    post, path = route::RING_DRAIN, tag = "rings", params(RequestKey),
    request_body = wire::DrainMember,
    responses(
        (status = 200, body = wire::RingChanged, description = "The member is draining."),
        error_sets::MemberChangeErrors
    ),
)]
pub(super) async fn drain_member(
    caller: Caller,
    RequestKey(key): RequestKey,
    Path(ring): Path<RingName>,
    Path(member): Path<MemberName>,
    Json(body): Json<wire::DrainMember>,
) -> Result<Success, ApiError> {
    let op = RingOp::Drain {
        ring,
        member,
        session: body.session,
    };
    commit_ring_op(&caller, key, op).await
}

/// Take slots
///
/// Takes slots for a member, which it must do before serving them. Status 200 does not mean that
/// the member may serve all of the requested slots, so check the table for the returned `epoch`.
///
/// The member takes only the slots that it owns and that no other member is serving.
#[utoipa::path(
    post, path = route::RING_TAKE, tag = "rings", request_body = wire::ChangeSlots,
    responses(
        (status = 200, body = wire::RingChanged, description = "The request was applied."),
        error_sets::SlotChangeErrors
    ),
)]
pub(super) async fn take_slots(
    caller: Caller,
    Path(ring): Path<RingName>,
    Path(member): Path<MemberName>,
    Json(body): Json<wire::ChangeSlots>,
) -> Result<Success, ApiError> {
    let slots = slots_of(ring, member, body)?;
    commit_ring_op(&caller, IdempotencyKey::Absent, RingOp::Take(slots)).await
}

/// Confirm slots
///
/// Reports that a member has loaded the slots that it took and is now serving them. The member
/// receives additional slots only after this confirmation.
#[utoipa::path(
    post, path = route::RING_CONFIRM, tag = "rings", request_body = wire::ConfirmSlots,
    responses(
        (status = 200, body = wire::RingChanged, description = "The request was applied."),
        error_sets::SlotChangeErrors
    ),
)]
pub(super) async fn confirm_slots(
    caller: Caller,
    Path(ring): Path<RingName>,
    Path(member): Path<MemberName>,
    Json(wire::ConfirmSlots { session, epoch }): Json<wire::ConfirmSlots>,
) -> Result<Success, ApiError> {
    let op = RingOp::Confirm {
        ring,
        member,
        session,
        epoch,
    };
    commit_ring_op(&caller, IdempotencyKey::Absent, op).await
}

/// Release slots
///
/// Reports that a member has stopped serving slots that are migrating away from it, so that their
/// new owners can take them. Status 200 does not mean that all of the requested slots were
/// released, because the member keeps any slot that is not migrating.
#[utoipa::path(
    post, path = route::RING_RELEASE, tag = "rings", request_body = wire::ChangeSlots,
    responses(
        (status = 200, body = wire::RingChanged, description = "The slots were released."),
        error_sets::SlotChangeErrors
    ),
)]
pub(super) async fn release_slots(
    caller: Caller,
    Path(ring): Path<RingName>,
    Path(member): Path<MemberName>,
    Json(body): Json<wire::ChangeSlots>,
) -> Result<Success, ApiError> {
    let slots = slots_of(ring, member, body)?;
    commit_ring_op(&caller, IdempotencyKey::Absent, RingOp::Release(slots)).await
}

/// Validates the body of a request that takes or releases slots.
fn slots_of(
    ring: RingName,
    member: MemberName,
    body: wire::ChangeSlots,
) -> Result<MemberSlots, ApiError> {
    list("ranges", &body.ranges, SLOTS)?;
    Ok(MemberSlots {
        ring,
        member,
        session: body.session,
        ranges: body.ranges,
        epoch: body.epoch,
    })
}

/// Commits a ring operation, and responds with its outcome.
async fn commit_ring_op(
    caller: &Caller,
    key: IdempotencyKey,
    op: RingOp,
) -> Result<Success, ApiError> {
    let extract = outcome!(Outcome::Ring(outcome) => wire::RingChanged {
        epoch: outcome.epoch,
        slots: outcome.slots,
    });
    let response = caller.commit(key, Op::Ring(op), extract).await?;
    Ok(Success::render(response, |changed, _| changed))
}
