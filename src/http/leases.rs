//! Handlers that modify or end leases.

use lockring_client::wire::{self, route};
use lockring_core::{
    Break, ClusterTime, LockName, Op, Outcome, Release, ReleaseByOwner, Revoke, SetValue, limits,
};

use super::check::{text, within};
use super::checkpoints::validate_write;
use super::error::ApiError;
use super::error_sets;
use super::extract::{Json, Path, RequestKey};
use super::success::Success;
use crate::access::Caller;
use crate::service::outcome;

/// Release a lock
///
/// Releases (unlocks) a lock. The same write grants the lock to the next request in the queue,
/// unless you delay the lock with `once_per_ms`.
///
/// Identify the lease by `session` and `fence`. If it was acquired with `reclaim`, you can send
/// `owner` instead of `session`.
///
/// With `checkpoint`, the same write also saves the lock's checkpoint. See "Write a checkpoint".
#[utoipa::path(
    post, path = route::LOCK_RELEASE, tag = "locks",
    params(RequestKey), request_body = wire::Release,
    responses(
        (status = 200, body = wire::Released, description = "The lock was released."),
        error_sets::ReleaseErrors
    ),
)]
pub(super) async fn release(
    caller: Caller,
    RequestKey(key): RequestKey,
    Path(lock): Path<LockName>,
    Json(body): Json<wire::Release>,
) -> Result<Success, ApiError> {
    let once_per_ms =
        within("once_per_ms", body.once_per_ms, 1..=limits::ONCE_PER_MS_MAX)?.unwrap_or(0);
    let fence = body.fence.ok_or_else(|| ApiError::missing("fence"));
    let checkpoint = body.checkpoint.map(|it| validate_write("checkpoint.", it));
    let checkpoint = checkpoint.transpose()?;
    let op = match (body.session, body.owner) {
        (Some(session), None) => Op::Release(Release {
            session,
            lock,
            fence: fence?,
            once_per_ms,
            checkpoint,
        }),
        (None, Some(owner)) => Op::ReleaseByOwner(ReleaseByOwner {
            token_id: caller.tenant.token_id().unwrap_or_default(),
            owner,
            lock,
            fence: Some(fence?),
            once_per_ms,
            checkpoint,
        }),
        (Some(_), Some(owner)) => {
            return Err(ApiError::invalid(
                "owner",
                owner,
                "omitted if `session` is given",
            ));
        }
        (None, None) => return Err(ApiError::missing("session")),
    };
    let extract = outcome!(Outcome::Released => true);
    let response = caller.commit(key, op, extract).await?;
    Ok(Success::render(response, |released, replayed| {
        wire::Released { released, replayed }
    }))
}

/// Set the lease value
///
/// Attaches a string to a lease, such as the address of the process that holds the lock. Every
/// client that reads the lock can see the value.
#[utoipa::path(
    put, path = route::LOCK_VALUE, tag = "sessions",
    params(RequestKey), request_body = wire::SetValue,
    responses(
        (status = 200, body = wire::ValueSet, description = "The value was set."),
        error_sets::LeaseWriteErrors
    ),
)]
pub(super) async fn set_value(
    caller: Caller,
    RequestKey(key): RequestKey,
    Path(lock): Path<LockName>,
    Json(body): Json<wire::SetValue>,
) -> Result<Success, ApiError> {
    let op = Op::SetValue(SetValue {
        session: body.session,
        lock,
        fence: body.fence,
        value: text("value", Some(body.value), limits::VALUE_BYTES_MAX)?,
    });
    let extract = outcome!(Outcome::ValueSet => true);
    let response = caller.commit(key, op, extract).await?;
    Ok(Success::render(response, |set, replayed| wire::ValueSet {
        set,
        replayed,
    }))
}

/// Revoke a lock
///
/// Asks the holders to release a lock by a deadline. Status 200 does not mean that the lock is
/// free. `deadline_in_ms` reports when the last lease will end. With `fence`, only that lease is
/// revoked.
///
/// The holders receive a `revoke_requested` event with the reason and the deadline. Their renewal
/// responses contain the same information. The cluster ends any lease that is still held at the
/// deadline.
///
/// A holder that does not receive the request may use the lock until its session would expire, so
/// the cluster does not end the lease before that time. Revoking the lock again can move the
/// deadline earlier, but not later.
#[utoipa::path(
    post, path = route::LOCK_REVOKE, tag = "operate",
    params(RequestKey), request_body = wire::Revoke,
    responses(
        (status = 200, body = wire::Revoking,
            description = "The holders were asked to release the lock."),
        error_sets::OperatorErrors
    ),
)]
pub(super) async fn revoke(
    caller: Caller,
    RequestKey(key): RequestKey,
    Path(lock): Path<LockName>,
    Json(body): Json<wire::Revoke>,
) -> Result<Success, ApiError> {
    let deadline_max = limits::REVOKE_MS_MAX;
    within("deadline_ms", Some(body.deadline_ms), 0..=deadline_max)?;
    let op = Op::Revoke(Revoke {
        lock,
        reason: caller.tenant.recorded_reason(body.reason),
        deadline_ms: body.deadline_ms,
        fence: body.fence,
    });
    let extract = outcome!(Outcome::Revoking { deadline, leases, without_expiry } =>
        (deadline, leases, without_expiry));
    let response = caller.commit(key, op, extract).await?;
    let body = |(deadline, leases, without_expiry): (ClusterTime, _, _), replayed| wire::Revoking {
        deadline_in_ms: deadline.ms_since(caller.service.now()),
        leases,
        without_expiry,
        replayed,
    };
    Ok(Success::render(response, body))
}

/// Break a lock
///
/// Ends the leases of a lock immediately (force unlock), so that the next client can acquire the
/// lock. Send the `fence` of the lease that you have seen. Otherwise, the request ends all leases,
/// including a lease that has been granted in the meantime.
///
/// The previous holders receive a `lost` event, but they may continue to use the lock until the
/// event arrives or until their sessions would have expired. Only fencing tokens protect your data
/// from their writes. To prevent two clients from using the lock concurrently, revoke the lock
/// instead.
///
/// If the lock is delayed by `once_per_ms`, a break without `fence` shortens the remaining delay to
/// at most one minute.
#[utoipa::path(
    post, path = route::LOCK_BREAK, tag = "operate", operation_id = "break",
    params(RequestKey), request_body = wire::Break,
    responses(
        (status = 200, body = wire::Broken, description = "The leases were ended."),
        error_sets::OperatorErrors
    ),
)]
pub(super) async fn break_lock(
    caller: Caller,
    RequestKey(key): RequestKey,
    Path(lock): Path<LockName>,
    Json(body): Json<wire::Break>,
) -> Result<Success, ApiError> {
    let op = Op::Break(Break {
        lock,
        reason: caller.tenant.recorded_reason(body.reason),
        fence: body.fence,
    });
    let extract = outcome!(Outcome::Broken { leases } => leases);
    let response = caller.commit(key, op, extract).await?;
    Ok(Success::render(response, |leases, replayed| wire::Broken {
        leases,
        replayed,
    }))
}
