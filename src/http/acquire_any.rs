//! The handler that acquires any one lock of a list.

use lockring_client::wire::{self, route};

use super::acquire::acquire_one;
use super::error::ApiError;
use super::error_sets;
use super::extract::{Json, Prefer, RequestKey};
use super::success::Success;
use super::unique_key::GuessableKey;
use crate::access::Caller;

/// Acquire any lock of a list
///
/// Acquires exactly one of 1 to 128 locks, exclusively: the first in the list that is available.
/// Use this request for a pool of named resources, such as test accounts. `lock` in the response
/// names the lock that you hold. The access token needs the permission for every lock in the list.
///
/// If none of the locks is available, `wait_ms` makes the request wait in the queues of all of
/// them, in first in, first out order with the other waiters. The write that grants one lock
/// removes the request from the other queues. Each queue counts toward the quotas of waiters.
///
/// Sessions, long polling, cancellation and retries work as in "Acquire a lock". If the session
/// already holds one of the locks, the request returns that lease. An error describes one of the
/// locks: `delayed` means that all locks are delayed, and gives the delay that ends first.
#[utoipa::path(
    post, path = route::ACQUIRE_ANY, tag = "sessions",
    params(RequestKey, Prefer), request_body = wire::AcquireAny,
    responses(
        (status = 200, body = wire::Granted, description = "One of the locks was acquired.",
            headers(("lockring-fence" = String, description = "Fencing token of the lease."))),
        (status = 202, body = wire::Queued,
            description = "The request is still queued. Retry it with the same idempotency key. \
                Returned only if the request has the `Prefer` header."),
        error_sets::AcquireAnyErrors
    ),
)]
pub(super) async fn acquire_any(
    caller: Caller,
    RequestKey(key): RequestKey,
    guessable_key: GuessableKey,
    Prefer(polling): Prefer,
    Json(body): Json<wire::AcquireAny>,
) -> Result<Success, ApiError> {
    let (locks, body) = body.into_parts();
    let first = locks[0].clone();
    acquire_one(
        caller,
        key,
        guessable_key,
        polling,
        first,
        Some(locks),
        body,
    )
    .await
}
