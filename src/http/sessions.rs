//! Handlers that open, renew, read, list and close sessions.

use std::time::Instant;

use axum::extract::State;
use axum::http::StatusCode;
use lockring_client::wire::{self, route};
use lockring_core::{
    Close, CloseCause, ClusterTime, EndSession, Fence, LeaseRow, LockName, NewSession, Op, Outcome,
    Refusal, Renewal, RevokedLease, SessionId, limits,
};

use super::check::within;
use super::error::ApiError;
use super::error_sets;
use super::extract::{Json, NoFields, Path, Query, RequestKey, SessionRef, freshness, page_size};
use super::success::Success;
use super::unique_key::GuessableKey;
use super::views::granted_lease;
use crate::access::{AccessError, Caller};
use crate::service::{RenewedSession, Service, new_session_id, outcome, session_page};

/// The maximum length of each list of lock names (held and awaited) in a [`wire::SessionRow`].
///
/// The limit is small because a page can contain 1,000 rows, and each lock name can be 512 bytes
/// long.
const ROW_LOCKS_MAX: usize = 3;

/// The maximum number of `granted` leases in the response to a renewal, each of which takes a
/// linear search. The client learns of the others from a later renewal.
const GRANTED_MAX: usize = 1_000;
/// The total size of their checkpoints at which a response likewise omits further leases.
const GRANTED_TEXT_BYTES_MAX: usize = 256 * 1024;

/// Open a session
///
/// Opens a session, which can hold multiple locks. If the session is not renewed within `ttl_ms`,
/// it expires. The cluster then ends all of its leases and cancels its queued requests.
#[utoipa::path(
    post, path = route::SESSIONS, tag = "sessions",
    params(RequestKey), request_body = wire::OpenSession,
    responses(
        (status = 201, body = wire::Opened, description = "The session was opened."),
        error_sets::SessionWriteErrors
    ),
)]
pub(super) async fn open_session(
    caller: Caller,
    RequestKey(key): RequestKey,
    guessable_key: GuessableKey,
    Json(body): Json<wire::OpenSession>,
) -> Result<Success, ApiError> {
    guessable_key.refuse()?;
    let op = Op::Open(new_session(&caller, new_session_id(), body)?);
    let extract =
        outcome!(Outcome::Opened { session, ttl, expires_at } => (session, ttl, expires_at));
    let response = caller.commit(key, op, extract).await?;
    let success = Success::render(response, |(session, ttl, expires_at), replayed| {
        wire::Opened {
            session,
            ttl_ms: ttl.limited(),
            expires_in_ms: expires_at.ms_left(caller.service.now()),
            replayed,
        }
    });
    Ok(success.status(StatusCode::CREATED))
}

/// Validates the settings of a new session.
pub(super) fn new_session(
    caller: &Caller,
    session: SessionId,
    settings: wire::OpenSession,
) -> Result<NewSession, ApiError> {
    let delay_max = limits::LOCK_DELAY_MS_MAX;
    let delay_ms = within("lock_delay_ms", settings.lock_delay_ms, 0..=delay_max)?;
    let no_expiry = settings.no_expiry.unwrap_or_default();
    Ok(NewSession {
        session,
        ttl: caller.service.ttl(settings.ttl_ms, no_expiry)?,
        owner: settings.owner.unwrap_or_default(),
        token_id: caller.tenant.token_id().unwrap_or_default(),
        lock_delay_ms: delay_ms.unwrap_or(0),
    })
}

/// Renew a session
///
/// Restarts the session's TTL, which keeps its locks held (a heartbeat or keep-alive). Renew each
/// time a third of the TTL has elapsed, so that there is time to retry. Status 200 does not always
/// mean that the session still holds its locks: the meaning depends on how the session was opened.
///
/// If an acquire request opened the session, status 200 means that you hold that lock for
/// `expires_in_ms`. The value is less than the TTL if the lease has been revoked or is approaching
/// its `max_hold_ms`.
///
/// If you opened the session explicitly, status 200 means only that the session is alive. A lease
/// can be broken, be revoked or reach its `max_hold_ms` while the session continues. List your
/// leases in `held`, check `missing` and `revoked` in the response, and observe the
/// `hold_ends_in_ms` of each grant.
#[utoipa::path(
    post, path = route::SESSION_RENEW, tag = "locks", request_body = wire::LeaseCheck,
    responses(
        (status = 200, body = wire::Renewed, description = "The session was renewed."),
        error_sets::SessionWriteErrors
    ),
)]
pub(super) async fn renew_session(
    caller: Caller,
    // The idempotency key is validated but not used, because a renewal is always safe to retry.
    _: RequestKey,
    Path(session): Path<SessionId>,
    Json(check): Json<wire::LeaseCheck>,
) -> Result<Success, ApiError> {
    let started = Instant::now();
    let _charge = caller.budget.charge(memory_of(&check));
    let mut response = caller.renew(&[session]).await?;
    // The result is `None` if the session was opened with a different access token.
    let renewed = response.body[0]
        .take()
        .ok_or(AccessError::ForeignSession(session))?;
    let renewed = response
        .map(|_| match renewed.renewal {
            Renewal::Until(deadline) => Ok((deadline, renewed)),
            Renewal::Gone(cause) => Err(Refusal::session_gone(session, cause)),
        })
        .accepted()?;
    let service = &caller.service;
    service.confirm_renewal(session, started.elapsed()).await?;

    Ok(Success::render(renewed, |(deadline, renewed), _| {
        let (missing, granted) = look_up(service, session, check);
        let now = service.now();
        wire::Renewed {
            expires_in_ms: deadline.ms_left(now),
            leases: renewed.leases,
            missing,
            granted,
            revoked: revoked_to_wire(renewed.revoked, now),
        }
    }))
}

/// Returns the held leases of `check` that the session does not hold, and the session's lease on
/// the awaited lock.
///
/// Call this only after a renewal. This node has then applied the renewal, so its state includes
/// every grant that the client had received before it sent the request.
fn look_up(
    service: &Service,
    session: SessionId,
    check: wire::LeaseCheck,
) -> (Vec<Fence>, Option<wire::GrantedLease>) {
    let missing = check
        .held
        .iter()
        .filter(|held| !service.view(|machine| machine.holds(session, &held.lock, held.fence)))
        .map(|held| held.fence)
        .collect();
    let is_waiting = check.awaited.is_some() || check.awaits_any == Some(true);
    let granted = is_waiting.then(|| awaited_lease(service, session, check.awaited));
    (missing, granted.flatten())
}

/// Returns the session's lease on `lock`, or its first lease if `lock` is `None`.
fn awaited_lease(
    service: &Service,
    session: SessionId,
    lock: Option<LockName>,
) -> Option<wire::GrantedLease> {
    let now = service.now();
    let (held_ms, hold_until, mut lease) = service.view(|machine| {
        let lock = lock.or_else(|| machine.locks_held_by(session).next().cloned())?;
        let grant = machine.lease(session, &lock)?;
        let held_ms = machine.held_ms(session, &lock, now);
        let row = LeaseRow {
            lock,
            mode: grant.mode,
            index: grant.index,
            fence: grant.fence,
        };
        Some((held_ms, grant.hold_until, granted_lease(machine, row)))
    })?;
    lease.hold_ends_in_ms = hold_until.map(|until| until.ms_since(service.now()));
    lease.held_ms = held_ms;
    Some(lease)
}

/// Returns the approximate number of bytes that a check occupies while its renewal is in flight.
fn memory_of(check: &wire::LeaseCheck) -> usize {
    let held = check.held.iter().map(|held| &held.lock);
    let names = held.chain(&check.awaited).map(|lock| lock.as_str().len());
    size_of_val(check) + size_of_val(&*check.held) + names.sum::<usize>()
}

fn revoked_to_wire(leases: Vec<RevokedLease>, now: ClusterTime) -> Vec<wire::RevokedLease> {
    leases
        .into_iter()
        .map(|lease| wire::RevokedLease {
            lock: lease.lock,
            fence: lease.fence,
            reason: lease.reason,
            ends_in_ms: lease.until.ms_since(now),
        })
        .collect()
}

/// Renew multiple sessions
///
/// Renews multiple sessions in one request. Status 200 does not mean that every session was
/// renewed, so check the result for each session.
///
/// The result has a `cause` if the session has ended, and an `error` if the session was opened with
/// an access token that has a different name. Neither case affects the other sessions in the
/// request. For what a renewal means for the session's locks, see "Renew a session".
#[utoipa::path(
    post, path = route::SESSIONS_RENEW, tag = "sessions", request_body = wire::RenewSessions,
    responses(
        (status = 200, body = wire::SessionsRenewed,
            description = "One result for each session, in the order of the request."),
        error_sets::WriteErrors
    ),
)]
pub(super) async fn renew_sessions(
    caller: Caller,
    _: RequestKey,
    Json(body): Json<wire::RenewSessions>,
) -> Result<Success, ApiError> {
    let max = limits::SESSIONS_PER_REQUEST_MAX;
    let count = body.sessions.len();
    if !(1..=max).contains(&count) {
        let value = format!("{count} sessions");
        let bound = format!("1 to {max} sessions");
        return Err(ApiError::invalid("sessions", value, bound));
    }

    if body.checks.len() > count {
        let value = format!("{} entries", body.checks.len());
        let bound = "at most one entry for each session";
        return Err(ApiError::invalid("checks", value, bound));
    }

    let _charge = caller
        .budget
        .charge(body.checks.iter().map(memory_of).sum());
    let response = caller.renew(&body.sessions).await?;
    let now = caller.service.now();

    let mut checks = body.checks.into_iter();
    let mut grants = 0;
    let mut text_bytes = 0;
    let is_brief = body.brief == Some(true);
    let row = |(session, renewed): (_, Option<RenewedSession>)| {
        let mut check = checks.next().unwrap_or_default();
        if grants == GRANTED_MAX || text_bytes >= GRANTED_TEXT_BYTES_MAX {
            check.awaited = None;
            check.awaits_any = None;
        }
        // There is no result if the session was opened with a different access token.
        let Some(renewed) = renewed else {
            return Some(wire::SessionRenewal {
                session,
                expires_in_ms: Some(0),
                leases: 0,
                missing: Vec::new(),
                granted: None,
                revoked: Vec::new(),
                cause: None,
                error: Some(wire::ErrorCode::Forbidden),
            });
        };

        let (expires_in_ms, cause) = match renewed.renewal {
            Renewal::Until(deadline) => (deadline.ms_left(now), None),
            Renewal::Gone(cause) => (None, Some(cause)),
        };
        let (missing, granted) = look_up(&caller.service, session, check);
        grants += usize::from(granted.is_some());
        let checkpoint = granted.as_ref().and_then(|it| it.checkpoint.as_ref());
        text_bytes += checkpoint.map_or(0, |text| text.as_str().len());
        if is_brief && renewed.is_plain && missing.is_empty() && granted.is_none() {
            return None;
        }
        Some(wire::SessionRenewal {
            session,
            expires_in_ms,
            leases: renewed.leases,
            missing,
            granted,
            revoked: revoked_to_wire(renewed.revoked, now),
            cause,
            error: None,
        })
    };

    Ok(Success::render(response, |renewals, _| {
        let rows = body.sessions.into_iter().zip(renewals).filter_map(row);
        let sessions: Vec<_> = rows.collect();
        let omitted = is_brief.then_some(count - sessions.len());
        wire::SessionsRenewed { sessions, omitted }
    }))
}

/// Get a session
///
/// Returns a session with its leases and queued requests. Status 200 means only that the session is
/// alive. Check `leases` and `waits` to see which locks it holds and is waiting for.
#[utoipa::path(
    get, path = route::SESSION, tag = "sessions", params(wire::ReadQuery),
    responses(
        (status = 200, body = wire::Session, description = "The session."),
        error_sets::SessionReadErrors
    ),
)]
pub(super) async fn get_session(
    caller: Caller,
    Path(session): Path<SessionId>,
    Query(query): Query<wire::ReadQuery>,
) -> Result<Success, ApiError> {
    caller.check_session(session).await?;
    let freshness = freshness(query.consistency, query.min_revision);
    let response = caller
        .service
        .read(freshness, |machine, now| {
            machine
                .session(session)
                .map(|view| (view, now))
                .map_err(|cause| Refusal::session_gone(session, cause))
        })
        .await?
        .accepted()?;

    Ok(Success::render(response, |(view, now), _| wire::Session {
        session,
        owner: view.owner,
        ttl_ms: view.ttl.limited(),
        expires_in_ms: view.expires_at.ms_left(now),
        leases: view.leases,
        leases_total: view.leases_total,
        waits: view.waits,
        waits_total: view.waits_total,
        lock_delay_ms: view.lock_delay_ms,
    }))
}

/// List sessions
///
/// Returns the live sessions, ordered by ID. The response contains only the first 8 characters of
/// each session ID.
#[utoipa::path(
    get, path = route::SESSIONS, tag = "operate", params(wire::SessionsQuery),
    responses(
        (status = 200, body = wire::SessionPage, description = "A page of sessions."),
        error_sets::ReadErrors
    ),
)]
pub(super) async fn list_sessions(
    State(service): State<Service>,
    Query(query): Query<wire::SessionsQuery>,
) -> Result<Success, ApiError> {
    let owner = query.owner.as_deref();
    let limit = page_size(query.limit);
    let after = query
        .after
        .map(|cursor| match SessionRef::parse(&cursor) {
            Ok(SessionRef::Prefix(prefix)) => Ok(prefix),
            _ => Err(ApiError::invalid(
                "after",
                cursor,
                "the `next` value of the previous page",
            )),
        })
        .transpose()?;

    let freshness = freshness(query.consistency, query.min_revision);
    let response = service
        .read(freshness, |machine, now| {
            let (views, next) = session_page(machine, owner, after, limit);
            let sessions = views.into_iter().map(|view| {
                let held = machine.locks_held_by(view.session);
                let awaited = machine.locks_awaited_by(view.session);
                wire::SessionRow {
                    session: view.session.short(),
                    owner: view.owner,
                    ttl_ms: view.ttl.limited(),
                    expires_in_ms: view.expires_at.ms_left(now),
                    leases: view.leases_total,
                    locks: held.take(ROW_LOCKS_MAX).cloned().collect(),
                    waiting_for: awaited.take(ROW_LOCKS_MAX).cloned().collect(),
                }
            });
            wire::SessionPage {
                sessions: sessions.collect(),
                next: next.map(|prefix| format!("{prefix:08x}")),
            }
        })
        .await?;

    Ok(Success::render(response, |page, _| page))
}

/// Close a session
///
/// Closes a session, releases all of its locks and cancels its queued requests. Status 200 does not
/// mean that the session held its locks to the end: `broken_fence` is set if an operator has broken
/// one of them. If the session has already ended, the error `session_gone` has the same field.
///
/// With `died=true` or `gave_up=true`, the locks are treated as lost instead of released, so the
/// session's lock delay applies. Use `died=true` to report that another process on the same host,
/// which used the session, has died. Use `gave_up=true` to report that the client considers its
/// session lost and has abandoned it.
///
/// An operator can terminate any session by specifying the first 8 characters of its ID and a
/// `reason`, which is recorded. This requires the `operate` permission. Until the session's client
/// detects the termination, it may continue to use the locks concurrently with their next holders.
/// To prevent that, revoke the locks instead.
#[utoipa::path(
    delete, path = route::SESSION, tag = "sessions", params(RequestKey, wire::EndQuery),
    responses(
        (status = 200, body = wire::Closed, description = "The session was closed."),
        error_sets::CloseErrors
    ),
)]
pub(super) async fn close_session(
    caller: Caller,
    RequestKey(key): RequestKey,
    Path(session): Path<SessionRef>,
    Query(query): Query<wire::EndQuery>,
    _: Json<NoFields>,
) -> Result<Success, ApiError> {
    let (cause, flag) = if query.died {
        (CloseCause::Died, Some("died"))
    } else if query.gave_up {
        (CloseCause::GaveUp, Some("gave_up"))
    } else {
        (CloseCause::Done, None)
    };
    if let (SessionRef::Prefix(_), Some(flag)) = (&session, flag) {
        let bound = "omitted unless `id` is a full session ID";
        return Err(ApiError::invalid(flag, "true", bound));
    }

    let op = match (session, query.reason) {
        (SessionRef::Id(session), None) => Op::Close(Close { session, cause }),
        (SessionRef::Id(_), Some(reason)) => {
            let bound = "omitted unless `id` is a short session ID (the first 8 hex characters)";
            return Err(ApiError::invalid("reason", reason.as_str(), bound));
        }
        (SessionRef::Prefix(_), None) => return Err(ApiError::missing("reason")),
        (SessionRef::Prefix(prefix), Some(reason)) => {
            let session = caller.service.session_with_prefix(prefix).await?;
            let reason = caller.tenant.recorded_reason(reason);
            Op::EndSession(EndSession { session, reason })
        }
    };

    let extract =
        outcome!(Outcome::Closed { released, total, broken } => (released, total, broken));
    let response = caller.commit(key, op, extract).await?;
    Ok(Success::render(
        response,
        |(released, total, broken), replayed| {
            wire::Closed {
                // `total` is zero until the cluster has switched to the feature level that adds it.
                released_total: total.max(u32::try_from(released.len()).unwrap_or(u32::MAX)),
                released: released
                    .into_iter()
                    .map(|(lock, fence)| wire::ClosedLease { lock, fence })
                    .collect(),
                broken_fence: broken,
                replayed,
            }
        },
    ))
}
