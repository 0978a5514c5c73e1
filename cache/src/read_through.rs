//! Read-through caching: completes reads that were cache misses by loading their values from the
//! origin.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;

use crate::command::OwnedOperation;
use crate::forward;
use crate::limits::WINDOW_OPERATIONS;
use crate::node::Node;
use crate::origin::{self, LOAD_TIMEOUT, LoadError, Origin, OriginResponse, REQUESTS_MAX};
use crate::peer::{Batch, Miss, Outcome};
use crate::queue::ReplyQueue;
use crate::reply::Reply;
use crate::store::SlotVersion;

/// Loads the values for the misses in the queue.
///
/// The size of a value is unknown until it has been loaded, so memory cannot be reserved in
/// advance. Instead, no new load starts once the reply window is full, and the connection acquires
/// permits for the values afterwards. The oldest operation is always loaded, which guarantees
/// progress.
pub(crate) async fn load_misses(node: &Node, origin: &Origin, queue: &mut ReplyQueue) {
    let deadline = Instant::now() + LOAD_TIMEOUT;
    let misses: Vec<_> = queue
        .waiting()
        .take(WINDOW_OPERATIONS)
        .filter_map(|(position, waiting)| {
            Some((position, waiting.operation.clone(), waiting.miss.clone()?))
        })
        .collect();

    let mut misses = misses.into_iter().peekable();
    let mut loads = FuturesUnordered::new();
    loop {
        while loads.len() < REQUESTS_MAX
            && let Some((position, get, miss)) =
                misses.next_if(|(position, ..)| *position == 0 || queue.reply_window() > 0)
        {
            loads.push(async move { (position, load(node, origin, &get, *miss, deadline).await) });
        }
        let Some((position, reply)) = loads.next().await else {
            break;
        };
        queue.record(position, Outcome::Done(reply));
    }
    queue.flush();
}

/// Loads the value for one `GET`, and returns the reply. Concurrent misses of the same key on this
/// node share one origin request.
async fn load(
    node: &Node,
    origin: &Origin,
    get: &OwnedOperation,
    mut miss: Miss,
    deadline: Instant,
) -> Reply {
    let key = get.borrow().args.get(0);
    let waiter = origin.register_waiter(Bytes::copy_from_slice(key), miss.version);
    let mut is_first = false;
    // The fill is part of the shared load, so that no waiter's next command overtakes it.
    let mut loaded = waiter
        .cell
        .get_or_init(|| {
            is_first = true;
            load_and_fill(node, origin, get, &miss, deadline)
        })
        .await
        .clone();
    waiter.remove();
    if !is_first && loaded.as_ref().is_ok_and(|response| !response.is_shared) {
        // The other reader's response has replaced the expired value.
        miss.expired = None;
        let deadline = Instant::now() + LOAD_TIMEOUT;
        loaded = load_and_fill(node, origin, get, &miss, deadline).await;
    }

    match (loaded, miss.expired) {
        (Ok(response), _) => response.value.map_or(Reply::Null, Reply::Bulk),
        (Err(LoadError::Failed(error)), Some(expired)) => {
            tracing::debug!(error, "origin request failed, serving an expired value");
            Reply::Bulk(expired)
        }
        (Err(error), _) => Reply::error(format!(
            "ERR cannot load the value from the origin: {error}"
        )),
    }
}

/// Requests a value from the origin, and stores it or at least removes the expired value.
async fn load_and_fill(
    node: &Node,
    origin: &Origin,
    get: &OwnedOperation,
    miss: &Miss,
    deadline: Instant,
) -> Result<OriginResponse, LoadError> {
    let loaded = origin.load(get.borrow().args.get(0), deadline).await;
    let empty = OriginResponse::EMPTY;
    let fill = match &loaded {
        Ok(response) if response.freshness.ttl_ms > 0 => Some(response),
        Ok(_) | Err(LoadError::TooLarge) => miss.expired.is_some().then_some(&empty),
        Err(LoadError::Failed(_)) => None,
    };
    if let (Some(response), Some(version)) = (fill, miss.version) {
        send_fill(node, get, version, response).await;
    }
    loaded
}

/// Sends a loaded value to the node that serves its key.
async fn send_fill(
    node: &Node,
    get: &OwnedOperation,
    version: SlotVersion,
    response: &OriginResponse,
) {
    let ring = node.ring.snapshot();
    let batch = Batch {
        epoch: ring.epoch(),
        room: 0,
        earlier_reply_bytes: 0,
        operations: vec![Arc::new(origin::fill_operation(
            get.borrow(),
            version,
            response,
        ))],
    };
    let server = ring.table.server(get.slot);
    // If this fails, the next client loads the value again.
    let _ = forward::run_at(node, &ring, server, batch, node.config.failure_delay()).await;
}
