//! Handlers that write, read, list and delete checkpoints.

use axum::extract::State;
use lockring_client::wire::{self, route};
use lockring_core::{
    Checkpoint, CheckpointWrite, ClusterTime, DeleteCheckpoint, LockName, Op, Outcome,
    SaveCheckpoint,
};

use super::error::ApiError;
use super::error_sets;
use super::extract::{Json, NoFields, Path, Query, RequestKey, freshness, page_size};
use super::success::Success;
use crate::access::{Caller, Lane};
use crate::service::{Service, ServiceError, outcome};

/// The maximum total size of the texts on a page of checkpoints.
const PAGE_TEXT_BYTES_MAX: usize = 256 * 1024;

/// Write a checkpoint
///
/// Writes or deletes the lock's checkpoint: a text that outlives the lease, and that every later
/// grant of the lock includes. Only the holder of the exclusive lease can write it. Status 200
/// means that the write is durable.
///
/// Each write states the `version` that it replaces, so a delayed write cannot overwrite a later
/// one. If a write has timed out, keep using its `version`. Should that write have taken effect,
/// the next write fails with `version_stale`. Send it again with the `version` in that error, but
/// only if you have not begun a later write since: an older text would overwrite the newer one.
///
/// A checkpoint counts toward the stored state of your access token. A full quota rejects only
/// writes that make the checkpoint larger.
#[utoipa::path(
    put, path = route::LOCK_CHECKPOINT, tag = "sessions",
    params(RequestKey), request_body = wire::SaveCheckpoint,
    responses(
        (status = 200, body = wire::CheckpointSaved, description = "The write is durable."),
        error_sets::CheckpointWriteErrors
    ),
)]
pub(super) async fn save_checkpoint(
    caller: Caller,
    RequestKey(key): RequestKey,
    Path(lock): Path<LockName>,
    Json(body): Json<wire::SaveCheckpoint>,
) -> Result<Success, ApiError> {
    let write = wire::CheckpointWrite {
        version: body.version,
        text: body.text,
        delete: body.delete,
    };
    let op = Op::SaveCheckpoint(SaveCheckpoint {
        session: body.session,
        lock,
        fence: body.fence,
        write: validate_write("", write)?,
        tag: body.tag,
    });
    let extract = outcome!(Outcome::CheckpointSaved { version } => version);
    let response = caller.commit(key, op, extract).await?;
    Ok(Success::render(response, |version, replayed| {
        wire::CheckpointSaved { version, replayed }
    }))
}

/// Checks that a write has either a text or `delete`. A missing or `null` text does not mean a
/// deletion, because it usually comes from a script that has failed to compute the text.
///
/// `path` is the prefix of the field names in error messages.
pub(super) fn validate_write(
    path: &str,
    write: wire::CheckpointWrite,
) -> Result<CheckpointWrite, ApiError> {
    let wire::CheckpointWrite {
        version,
        text,
        delete,
    } = write;
    match (&text, delete) {
        (Some(_), Some(true)) => {
            let bound = "omitted if `text` is given";
            Err(ApiError::invalid(&format!("{path}delete"), true, bound))
        }
        (None, None | Some(false)) => Err(ApiError::missing(&format!("{path}text"))),
        _ => Ok(CheckpointWrite { version, text }),
    }
}

/// Get a checkpoint
///
/// Returns the checkpoint of a lock, whether or not the lock is held. A holder does not need this
/// request, because its grant includes the checkpoint.
#[utoipa::path(
    get, path = route::LOCK_CHECKPOINT, tag = "inspect", params(wire::ReadQuery),
    responses(
        (status = 200, body = wire::Checkpoint, description = "The checkpoint."),
        error_sets::CheckpointReadErrors
    ),
)]
pub(super) async fn get_checkpoint(
    State(service): State<Service>,
    Path(lock): Path<LockName>,
    Query(query): Query<wire::ReadQuery>,
) -> Result<Success, ApiError> {
    let freshness = freshness(query.consistency, query.min_revision);
    let response = service
        .read(freshness, |machine, now| {
            Some(to_wire(&lock, machine.checkpoint(&lock)?, now))
        })
        .await?;
    let checkpoint = response.body.ok_or_else(|| ServiceError::NotFound {
        what: format!("checkpoint of `{lock}`"),
    })?;
    Ok(Success::json(response.revision, &checkpoint))
}

/// List checkpoints
///
/// Returns the checkpoints of the locks that the access token may read, ordered by lock name. A
/// page has fewer results than `limit` if the texts are long.
#[utoipa::path(
    get, path = route::CHECKPOINTS, tag = "inspect", params(wire::CheckpointsQuery),
    responses(
        (status = 200, body = wire::CheckpointPage, description = "A page of checkpoints."),
        error_sets::ReadErrors
    ),
)]
pub(super) async fn list_checkpoints(
    caller: Caller,
    Query(query): Query<wire::CheckpointsQuery>,
) -> Result<Success, ApiError> {
    let rows_max = page_size(query.limit);
    let freshness = freshness(query.consistency, query.min_revision);
    let readable = caller
        .tenant
        .readable_locks(&query.prefix.unwrap_or_default());
    // This read only waits for the requested freshness. The checkpoints are listed afterwards, on a
    // blocking thread.
    let now = caller.service.read(freshness, |_, now| now).await?.body;

    let service = caller.service;
    let list = move || {
        let (revision, page) = service.view(|machine| {
            let rows = readable.iter().flat_map(|pattern| {
                machine
                    .checkpoints(pattern.first_name(), query.after.as_ref())
                    .take_while(|(lock, _)| pattern.matches(lock.as_str()))
            });
            let rows = rows.map(|(lock, checkpoint)| to_wire(lock, checkpoint, now));
            (machine.revision(), first_page(rows, rows_max))
        });
        Success::json(revision, &page)
    };
    Ok(caller.budget.compute(Lane::Reads, list).await)
}

fn first_page(
    rows: impl Iterator<Item = wire::Checkpoint>,
    rows_max: usize,
) -> wire::CheckpointPage {
    let mut checkpoints = Vec::<wire::Checkpoint>::new();
    let mut next = None;
    let mut bytes = 0;
    for row in rows {
        bytes += row.text.as_str().len();
        if checkpoints.len() == rows_max || bytes > PAGE_TEXT_BYTES_MAX {
            next = checkpoints.last().map(|last| last.lock.clone());
            break;
        }
        checkpoints.push(row);
    }
    wire::CheckpointPage { checkpoints, next }
}

/// Delete a checkpoint
///
/// Deletes the checkpoint of a lock without holding the lock, for example after its shard has been
/// retired. Send the `version` that you have seen. Otherwise, the request also deletes a checkpoint
/// that has been written in the meantime.
///
/// A current holder is not notified, and can write a new checkpoint.
#[utoipa::path(
    delete, path = route::LOCK_CHECKPOINT, tag = "operate",
    params(RequestKey, wire::DeleteCheckpointQuery),
    responses(
        (status = 200, body = wire::CheckpointDeleted, description = "The lock has no checkpoint."),
        error_sets::CheckpointDeleteErrors
    ),
)]
pub(super) async fn delete_checkpoint(
    caller: Caller,
    RequestKey(key): RequestKey,
    Path(lock): Path<LockName>,
    Query(query): Query<wire::DeleteCheckpointQuery>,
    _: Json<NoFields>,
) -> Result<Success, ApiError> {
    let version = query.version;
    let op = Op::DeleteCheckpoint(DeleteCheckpoint { lock, version });
    let extract = outcome!(Outcome::CheckpointDeleted { existed } => existed);
    let response = caller.commit(key, op, extract).await?;
    Ok(Success::render(response, |deleted, replayed| {
        wire::CheckpointDeleted { deleted, replayed }
    }))
}

fn to_wire(lock: &LockName, checkpoint: &Checkpoint, now: ClusterTime) -> wire::Checkpoint {
    wire::Checkpoint {
        lock: lock.clone(),
        text: checkpoint.text.clone(),
        version: checkpoint.version,
        fence: checkpoint.fence,
        age_ms: now.ms_since(checkpoint.saved_at),
    }
}
