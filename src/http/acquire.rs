//! Handlers that acquire locks.

use axum::http::StatusCode;
use lockring_client::wire::{self, route};
use lockring_core::{
    Acquire, AcquireAll, Acquirer, AnyOf, LockName, Mode, NewSession, Op, Outcome, SessionId, Ttl,
    limits,
};
use tokio::time::Instant;

use super::check::{text, within};
use super::error::ApiError;
use super::error_sets;
use super::extract::{Json, Path, Prefer, RequestKey};
use super::sessions::new_session;
use super::success::Success;
use super::unique_key::GuessableKey;
use super::views::{checkpoint_of, granted_lease};
use crate::access::Caller;
use crate::service::{AcquireOutcome, IdempotencyKey, Polling, new_session_id, outcome};

/// Acquire a lock
///
/// Acquires a lock and returns the lease with its fencing token. A successful response means that
/// you hold the lock, except for status 202, which you receive only if you send the `Prefer`
/// header.
///
/// If you omit `session`, the cluster opens a session for this lease. That session ends when the
/// lease ends, and cannot acquire other locks. If you specify `session`, that session holds the
/// lock. Acquiring the lock again with the same session and mode returns the existing lease.
///
/// With `open`, the request first opens an ordinary session with the ID in `session`, so that you
/// can renew and close the session while the request waits. A request with `wait=` in `Prefer` then
/// responds within a sixth of the TTL. An ID that is in use is `invalid`. If the ID has ended, or a
/// live session has the same first 8 characters, the error is `session_gone`: generate another ID.
///
/// If the lock is held, the request fails immediately by default (try-lock). Set `wait_ms` to wait
/// in the lock's queue instead. The queue is first in, first out (FIFO) and survives the failure of
/// any node. A single request can block for up to 25 seconds. Closing the connection cancels the
/// request, so use an HTTP timeout of at least 30 seconds.
///
/// With `reclaim`, the request replaces a lease that was also acquired with `reclaim`, by the same
/// access token and `owner`. The new lease has a new session, a higher fencing token and a new TTL,
/// but keeps the earlier maximum hold time. The previous holder may still be running. The
/// replacement is not undone if you close the connection. If the owner has a queued request
/// instead, a request that waits takes its position, and the earlier request fails with
/// `superseded`.
///
/// If the node shuts down or loses contact with the other nodes, a queued request with an
/// `Idempotency-Key` fails with `indeterminate` but keeps its position. Retry the request on
/// another node.
///
/// To wait longer than 25 seconds, use long polling: send `Prefer: respond-async` and an
/// `Idempotency-Key`. The node then responds with status 202 after 25 seconds, or when it shuts
/// down. Retry the request with the same idempotency key. The request keeps its position until
/// `wait_ms` has elapsed.
///
/// With long polling, a slow node can report a lease that has already ended. Count `expires_in_ms`
/// from the moment before you sent the request, or renew the session before you use the lock.
#[utoipa::path(
    post, path = route::LOCK_ACQUIRE, tag = "locks",
    params(RequestKey, Prefer), request_body = wire::Acquire,
    responses(
        (status = 200, body = wire::Granted, description = "The lock was acquired.",
            headers(("lockring-fence" = String, description = "Fencing token of the lease."))),
        (status = 202, body = wire::Queued,
            description = "The request is still queued. Retry it with the same idempotency key. \
                Returned only if the request has the `Prefer` header."),
        error_sets::AcquireErrors
    ),
)]
pub(super) async fn acquire(
    caller: Caller,
    RequestKey(key): RequestKey,
    guessable_key: GuessableKey,
    Prefer(polling): Prefer,
    Path(lock): Path<LockName>,
    Json(body): Json<wire::Acquire>,
) -> Result<Success, ApiError> {
    acquire_one(caller, key, guessable_key, polling, lock, None, body).await
}

/// Acquires `lock`, or one lock of the list `any` in its place.
pub(super) async fn acquire_one(
    caller: Caller,
    key: IdempotencyKey,
    guessable_key: GuessableKey,
    polling: Polling,
    lock: LockName,
    any: Option<AnyOf>,
    body: wire::Acquire,
) -> Result<Success, ApiError> {
    let reclaim = validate_reclaim(&body)?;
    let by = match body.session {
        Some(session) => {
            // These fields describe a new session, so they conflict with `session`.
            let ttl = body.ttl_ms.map(|ttl_ms| ("ttl_ms", ttl_ms.to_string()));
            let no_expiry = body.no_expiry.map(|value| ("no_expiry", value.to_string()));
            let owner = body.owner.map(|owner| ("owner", owner.to_string()));
            if let Some((field, value)) = ttl.or(no_expiry).or(owner) {
                let bound = "omitted if `session` is given";
                return Err(ApiError::invalid(field, value, bound));
            }
            match opening(&caller, key, guessable_key, session, body.open)? {
                Some(new) => Acquirer::Opening(new),
                None => Acquirer::Session(session),
            }
        }
        None if body.open.is_some() => {
            return Err(ApiError::invalid("session", "", "given if `open` is given"));
        }
        None => {
            guessable_key.refuse()?;
            let settings = wire::OpenSession {
                ttl_ms: body.ttl_ms,
                no_expiry: body.no_expiry,
                owner: body.owner,
                lock_delay_ms: None,
            };
            Acquirer::OneLease(new_session(&caller, new_session_id(), settings)?)
        }
    };
    let opened = match &by {
        Acquirer::Opening(new) => Some((new.session, new.ttl)),
        Acquirer::Session(_) | Acquirer::OneLease(_) => None,
    };
    let acquire = Acquire {
        by,
        lock: lock.clone(),
        mode: body.mode.unwrap_or_default(),
        wait_ms: validate_wait_ms(body.wait_ms)?,
        max_hold_ms: within("max_hold_ms", body.max_hold_ms, 1..=limits::HOLD_MS_MAX)?,
        value: text("value", body.value, limits::VALUE_BYTES_MAX)?,
        reclaim,
        arrived: None,
        any: any.clone(),
    };

    let response = caller.acquire(key, acquire, polling).await?;
    let opened = opened.map(|(id, ttl)| session_term(&caller, id, ttl));
    Ok(match response.body {
        AcquireOutcome::Granted(grant) => {
            let service = &caller.service;
            let lock = any.map_or(lock, |any| any[usize::from(grant.choice)].clone());
            // Read the lease's end from the current state. For a retry, `grant` is the stored
            // result of the first attempt, and the lease may have been renewed or lost since then.
            let (end, (checkpoint, checkpoint_version)) = service.view(|machine| {
                let end = machine.lease_end(&lock, grant.fence);
                (end, checkpoint_of(machine, &lock, grant.fence))
            });
            let now = service.now();
            let granted = wire::Granted {
                lock,
                session: grant.session,
                mode: grant.mode,
                index: grant.index,
                fence: grant.fence,
                expires_in_ms: end.ms_left(now),
                hold_ends_in_ms: grant.hold_until.map(|until| until.ms_since(now)),
                checkpoint,
                checkpoint_version,
                opened,
                replayed: response.replayed,
            };
            Success::json(response.revision, &granted).fence(grant.fence)
        }
        AcquireOutcome::Queued(wait) => {
            let queued = wire::Queued {
                ticket: wait.ticket,
                position: wait.position,
                retry_after_ms: 0,
                opened,
            };
            Success::json(response.revision, &queued).status(StatusCode::ACCEPTED)
        }
    })
}

/// Acquire multiple locks atomically
///
/// Acquires 1 to 128 locks atomically. If any of the locks is unavailable, the request acquires
/// none of them. Locks that the session already holds in the requested mode are treated as
/// acquired.
///
/// This request does not wait. To wait for multiple locks, acquire them one at a time, sorted by
/// name. Clients cannot deadlock if they all use this order.
#[utoipa::path(
    post, path = route::ACQUIRE, tag = "sessions",
    params(RequestKey), request_body = wire::AcquireAll,
    responses(
        (status = 200, body = wire::GrantedAll, description = "All locks were acquired."),
        error_sets::AcquireAllErrors
    ),
)]
pub(super) async fn acquire_all(
    caller: Caller,
    RequestKey(key): RequestKey,
    guessable_key: GuessableKey,
    Json(body): Json<wire::AcquireAll>,
) -> Result<Success, ApiError> {
    let open = opening(&caller, key, guessable_key, body.session, body.open)?;
    let opened = open.as_ref().map(|new| (new.session, new.ttl));
    let op = Op::AcquireAll(AcquireAll {
        session: body.session,
        wants: body.locks,
        max_hold_ms: within("max_hold_ms", body.max_hold_ms, 1..=limits::HOLD_MS_MAX)?,
        open,
    });
    let extract = outcome!(Outcome::GrantedAll(all) => all);
    let started = Instant::now();
    let response = caller.commit(key, op, extract).await?;

    let leases: Vec<_> = response
        .body
        .leases
        .iter()
        .map(|lease| (&lease.lock, lease.fence))
        .collect();
    caller
        .service
        .confirm_grant(&leases, started.elapsed())
        .await?;

    // Report the earliest time at which the session or any of the leases ends.
    let now = caller.service.now();
    let end = caller.service.view(|machine| {
        leases
            .iter()
            .map(|(lock, fence)| machine.lease_end(lock, *fence))
            .fold(response.body.expires_at, Ord::min)
    });

    Ok(Success::render(response, |all, replayed| {
        wire::GrantedAll {
            session: all.session,
            leases: caller.service.view(|machine| {
                let leases = all.leases.into_iter();
                leases.map(|row| granted_lease(machine, row)).collect()
            }),
            expires_in_ms: end.ms_left(now),
            hold_ends_in_ms: all.hold_until.map(|until| until.ms_since(now)),
            opened: opened.map(|(id, ttl)| session_term(&caller, id, ttl)),
            replayed,
        }
    }))
}

/// Returns whether the request reclaims, and checks that its other fields allow this.
fn validate_reclaim(body: &wire::Acquire) -> Result<bool, ApiError> {
    if body.reclaim != Some(true) {
        return Ok(false);
    }
    if body.session.is_some() {
        return Err(ApiError::invalid(
            "reclaim",
            true,
            "omitted if `session` is given",
        ));
    }
    if body
        .owner
        .as_ref()
        .is_none_or(|owner| owner.as_str().is_empty())
    {
        return Err(ApiError::invalid("owner", "", "given if `reclaim` is true"));
    }
    match body.mode.unwrap_or_default() {
        Mode::Exclusive => Ok(true),
        mode => Err(ApiError::invalid(
            "mode",
            mode,
            "`exclusive` if `reclaim` is true",
        )),
    }
}

/// Validates `wait_ms`. The default is 0, which means that the request does not wait.
fn validate_wait_ms(wait_ms: Option<u64>) -> Result<u64, ApiError> {
    Ok(within("wait_ms", wait_ms, 0..=limits::WAIT_MS_MAX)?.unwrap_or(0))
}

/// Validates the field `open`, and returns the session that the request opens, if any.
fn opening(
    caller: &Caller,
    key: IdempotencyKey,
    guessable_key: GuessableKey,
    session: SessionId,
    open: Option<wire::OpenSession>,
) -> Result<Option<NewSession>, ApiError> {
    let Some(settings) = open else {
        return Ok(None);
    };
    // Without a key, a retry could not be told from another client with the same ID.
    if matches!(key, IdempotencyKey::Absent) {
        let bound = "given if `open` is given";
        return Err(ApiError::invalid("Idempotency-Key", "", bound));
    }
    guessable_key.refuse()?;
    new_session(caller, session, settings).map(Some)
}

/// Describes an opened session. The response lists no revocations, so the reported time must not
/// outlast a revoked lease.
fn session_term(caller: &Caller, session: SessionId, ttl: Ttl) -> wire::SessionTerm {
    let service = &caller.service;
    let until = service.view(|machine| machine.unrevoked_until(session));
    wire::SessionTerm {
        ttl_ms: ttl.limited(),
        expires_in_ms: until.ms_left(service.now()),
    }
}
