//! The list of all API operations and the permissions that they require.
//!
//! The router and the OpenAPI document are both built from this list. A handler's doc comment
//! becomes the documentation of its operation, and its `#[utoipa::path]` attribute specifies the
//! method and the path.

use std::sync::LazyLock;

use bytes::Bytes;
use lockring_client::wire::route;
use utoipa::OpenApi;

use super::batch::Batchable;
use super::call::IntoHandler;
use super::operation::{Batching, Operation, Scope};
use super::success::{JSON, Success};
use super::{
    acquire, acquire_any, batch, checkpoints, cluster, events, leases, locks, openapi, probes,
    ring, sessions, ui, why,
};
use crate::config::Permission;

/// The serialized OpenAPI document.
static DOCUMENT: LazyLock<Bytes> =
    LazyLock::new(|| openapi::describe(operations()).to_string().into());

/// Returns an OpenAPI document that describes only this function, and its handler.
macro_rules! routes {
    ($($function:ident)::+) => { routes!($($function)::+, $($function)::+) };
    ($($function:ident)::+, $handler:expr) => {{
        #[derive(OpenApi)]
        #[openapi(paths($($function)::+))]
        struct Document;
        (Document::openapi(), $handler.into_handler())
    }};
}

/// Returns all API operations. The one for batches cannot call any of the others.
pub(super) fn operations() -> Vec<Operation> {
    operations_with(Batchable::default())
}

/// Returns all API operations. `batchable` serves the entries of batches.
pub(super) fn operations_with(batchable: Batchable) -> Vec<Operation> {
    let run_batch = move |client, key, body| batch::batch(batchable.clone(), client, key, body);

    let open = None;
    let read = Some(Permission::Read);
    let lock = Some(Permission::Lock);
    let operate = Some(Permission::Operate);

    let all = Scope::Everything;
    let some = Scope::Some;
    let session = Scope::Session;
    let one_lock = Scope::Lock;
    let one_ring = Scope::Ring;

    let batch = Batching::Allowed;
    let alone = Batching::Forbidden;

    // Columns: the required permission, the scope of that permission, whether the operation is
    // allowed in a batch, and the handler.
    let operations = [
        (lock, some, batch, routes!(sessions::open_session)),
        (read, all, alone, routes!(sessions::list_sessions)),
        (read, some, batch, routes!(sessions::get_session)),
        (lock, some, batch, routes!(sessions::renew_session)),
        (lock, some, batch, routes!(sessions::renew_sessions)),
        (lock, session, batch, routes!(sessions::close_session)),
        (lock, some, alone, routes!(events::session_events)),
        (read, some, alone, routes!(locks::list_locks)),
        (read, one_lock, batch, routes!(locks::get_lock)),
        (lock, one_lock, batch, routes!(acquire::acquire)),
        (lock, some, batch, routes!(acquire::acquire_all)),
        (lock, some, batch, routes!(acquire_any::acquire_any)),
        (lock, some, alone, routes!(batch::batch, run_batch)),
        (lock, one_lock, batch, routes!(leases::release)),
        (lock, one_lock, batch, routes!(leases::set_value)),
        (lock, one_lock, batch, routes!(checkpoints::save_checkpoint)),
        (read, one_lock, batch, routes!(checkpoints::get_checkpoint)),
        (read, some, alone, routes!(checkpoints::list_checkpoints)),
        (
            operate,
            one_lock,
            batch,
            routes!(checkpoints::delete_checkpoint),
        ),
        (operate, one_lock, batch, routes!(leases::revoke)),
        (operate, one_lock, batch, routes!(leases::break_lock)),
        (read, one_lock, batch, routes!(locks::check_fence)),
        (read, one_lock, alone, routes!(events::lock_history)),
        (read, one_lock, alone, routes!(why::explain_loss)),
        (read, some, alone, routes!(events::search_history)),
        (read, some, alone, routes!(locks::top_locks)),
        (read, some, alone, routes!(events::events)),
        (read, some, alone, routes!(ring::list_rings)),
        (read, one_ring, alone, routes!(ring::get_ring)),
        (read, one_ring, alone, routes!(ring::look_up)),
        (read, one_ring, alone, routes!(ring::watch_ring)),
        (lock, one_ring, alone, routes!(ring::join_ring)),
        (lock, one_ring, alone, routes!(ring::drain_member)),
        (lock, one_ring, alone, routes!(ring::take_slots)),
        (lock, one_ring, alone, routes!(ring::confirm_slots)),
        (lock, one_ring, alone, routes!(ring::release_slots)),
        (read, some, alone, routes!(cluster::get_cluster)),
        (operate, all, alone, routes!(cluster::init_cluster)),
        (operate, all, alone, routes!(cluster::add_node)),
        (operate, all, alone, routes!(cluster::remove_node)),
        (operate, all, alone, routes!(cluster::transfer_leader)),
        (read, all, alone, routes!(cluster::get_digest)),
        (operate, all, alone, routes!(cluster::get_backup)),
        (open, all, alone, routes!(probes::health)),
        (open, all, alone, routes!(probes::ready)),
        (read, all, alone, routes!(probes::metrics)),
        (open, all, alone, routes!(openapi)),
        (open, all, alone, routes!(openapi::docs)),
        (open, all, alone, routes!(ui::ui)),
    ];

    operations
        .into_iter()
        .map(|(permission, scope, batching, route)| {
            Operation::new(permission, scope, batching, route)
        })
        .collect()
}

/// Get the OpenAPI document
///
/// Returns the OpenAPI specification of this API, which you can use to generate clients.
#[utoipa::path(
    get, path = route::OPENAPI, tag = "node",
    responses((status = 200, body = String, content_type = "application/json",
        description = "An OpenAPI 3.1 document.")),
)]
async fn openapi() -> Success {
    Success::new(JSON, DOCUMENT.clone())
}
