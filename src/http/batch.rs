//! The batch endpoint, which executes multiple API requests in one HTTP request.
//!
//! A small request spends most of its CPU time on system calls and HTTP processing. A process with
//! many concurrent tasks can amortize this overhead by sending their requests together. Each
//! request in a batch is handled like a separate request, with its own permission check, limits and
//! metrics. The commands are submitted concurrently, so they usually share one Raft log entry.
//!
//! The response is sent when the last request has completed, so no request may block for long. An
//! acquire request that has to wait responds immediately with status 202 and keeps its position in
//! the queue. Listings and event streams are not allowed in a batch.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::http::{Method, StatusCode, Uri};
use lockring_client::wire::{self, ErrorCode, Problem, route};
use lockring_core::limits;

use super::call::{Call, Client, FromCall, Input};
use super::endpoint::Resource;
use super::error::{ApiError, truncate};
use super::error_sets;
use super::extract::Json;
use super::success::{JSON, Success, to_json};
use crate::access::Lane;

/// The size above which a response counts toward [`LARGE_TOTAL_BYTES_MAX`]. The responses to most
/// writes are much smaller.
const LARGE_RESPONSE_BYTES: usize = 64 * 1024;
/// The maximum total size of the large responses in a batch.
const LARGE_TOTAL_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The estimated memory overhead of one request in a batch, and later of its response, excluding
/// the path and the body.
const OVERHEAD_BYTES: usize = 2048;

/// The total response size above which the responses are combined on a blocking thread, because
/// copying them would occupy a worker thread for longer than one [step](crate::step).
const INLINE_RENDER_BYTES_MAX: usize = 512 * 1024;

/// The endpoints that a batch can call, by their paths.
#[derive(Clone, Default)]
pub(super) struct Batchable(Arc<matchit::Router<Resource>>);

/// The response to one entry.
struct EntryResponse {
    status: StatusCode,
    revision: u64,
    json: Vec<u8>,
}

/// Rejects a batch that has an idempotency key of its own, which would have no effect.
pub(super) struct NoKey;

/// Send a batch of requests
///
/// Executes multiple lock and session requests in one HTTP request. Status 200 does not mean that
/// the individual requests succeeded, so check the `status` of each response.
///
/// Batching is useful for applications with many concurrent tasks, because a batch uses a fraction
/// of the CPU time of separate requests. A batch can contain any lock or session request except
/// listings, history queries (including `why`), event streams and other batches. The requests are
/// independent of each other. Give each request its own `idempotency_key`, and do not send an
/// `Idempotency-Key` header for the batch itself.
///
/// An acquire request with `wait_ms` requires an idempotency key. If that request has to wait, its
/// response is returned immediately with status 202. Retry the request outside the batch, with the
/// same idempotency key and `Prefer: respond-async`.
///
/// The total size of large responses is limited. If the responses that exceed 64 KiB add up to more
/// than 16 MiB, some of them are replaced by the error `indeterminate`. Retry the affected requests
/// outside the batch.
#[utoipa::path(
    post, path = route::BATCH, tag = "sessions", request_body = wire::Batch,
    responses(
        (status = 200, body = wire::BatchResponses,
            description = "One response for each request, in the order of the requests."),
        error_sets::WriteErrors
    ),
)]
pub(super) async fn batch(
    batchable: Batchable,
    client: Client,
    _: NoKey,
    Json(body): Json<wire::Batch>,
) -> Result<Success, ApiError> {
    let max = limits::REQUESTS_PER_BATCH_MAX;
    let count = body.requests.len();
    if !(1..=max).contains(&count) {
        let value = format!("{count} requests");
        let bound = format!("1 to {max} requests");
        return Err(ApiError::invalid("requests", value, bound));
    }

    let batchable = &batchable;
    let budget = &client.peer.admitted.budget;
    let large_bytes = &AtomicUsize::new(0);
    let mut calls = Vec::with_capacity(count);
    for (at, entry) in body.requests.into_iter().enumerate() {
        let length = entry.body.as_ref().map_or(0, |body| body.get().len());
        let charge = budget.charge(OVERHEAD_BYTES + entry.path.len() + length);
        calls.push((call_of(&client, at, entry)?, charge));
    }
    let calls = calls.into_iter().map(|(call, mut charge)| async move {
        let response = limit_size(batchable.serve(call).await, large_bytes);
        charge.set(OVERHEAD_BYTES + response.json.len());
        (response, charge)
    });

    // Keep the charges until the batch response has been rendered.
    let (responses, _charges): (Vec<_>, Vec<_>) = budget.requests(calls).await.into_iter().unzip();
    let bytes = responses.iter().map(|response| response.json.len()).sum();
    let render = move || render(&responses, bytes);
    if bytes > INLINE_RENDER_BYTES_MAX {
        return Ok(budget.compute(Lane::Reads, render).await);
    }
    Ok(render())
}

impl FromCall for NoKey {
    async fn from_call(call: &mut Call) -> Result<Self, ApiError> {
        let Some(key) = call.idempotency_key().map(String::from_utf8_lossy) else {
            return Ok(Self);
        };
        let bound = "omitted for a batch (give each entry its own `idempotency_key`)";
        Err(ApiError::invalid("Idempotency-Key", key, bound))
    }
}

impl Batchable {
    pub(super) fn new(resources: BTreeMap<String, Resource>) -> Self {
        let mut router = matchit::Router::new();
        for (path, resource) in resources {
            router.insert(path, resource).expect("the paths differ");
        }
        Self(Arc::new(router))
    }

    async fn serve(&self, call: Call) -> EntryResponse {
        let has_body = call.method != Method::HEAD;
        let path = call.uri.path();
        let response = match self.0.at(path).map(|found| found.value) {
            Ok(resource) => resource.serve(call).await,
            Err(_) => {
                let detail = format!("{} is not available in a batch", truncate(path));
                let error = ApiError::new(ErrorCode::NotFound, detail);
                call.client.api.finish(Err(error))
            }
        };
        EntryResponse {
            status: response.status,
            revision: response.revision.unwrap_or_default(),
            json: response
                .into_json()
                .filter(|_| has_body)
                .unwrap_or_else(|| b"null".to_vec()),
        }
    }
}

/// Converts the entry at index `at` into a call of the client that has sent the batch.
fn call_of(client: &Client, at: usize, entry: wire::BatchRequest) -> Result<Call, ApiError> {
    let invalid = |field, value: &str, bound| {
        ApiError::invalid(&format!("requests[{at}].{field}"), value, bound)
    };

    let method = match &entry.method {
        None => Method::POST,
        Some(method) => method
            .parse()
            .map_err(|_| invalid("method", method, "an HTTP method"))?,
    };
    let uri: Uri = entry
        .path
        .parse()
        .map_err(|_| invalid("path", &entry.path, "a path and query"))?;

    let body = entry
        .body
        .map(|body| Box::<str>::from(body).into_boxed_bytes());
    Ok(Call {
        client: client.clone(),
        method,
        uri,
        input: Input::Entry {
            idempotency_key: entry.idempotency_key,
            seen: entry.seen,
            body: body.unwrap_or_default().into(),
        },
    })
}

/// Replaces a large response with an error if the batch's large responses exceed
/// [`LARGE_TOTAL_BYTES_MAX`] in total.
///
/// Small responses are never replaced, because a client without an idempotency key could not
/// retrieve the result of its write again.
fn limit_size(mut response: EntryResponse, large_bytes: &AtomicUsize) -> EntryResponse {
    let bytes = response.json.len();
    if bytes <= LARGE_RESPONSE_BYTES {
        return response;
    }
    let total = large_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
    if total > LARGE_TOTAL_BYTES_MAX {
        let detail =
            "the batch's responses are too large in total; retry this request outside the batch";
        response.status = StatusCode::GATEWAY_TIMEOUT;
        response.json = to_json(&Problem::new(ErrorCode::Indeterminate, detail));
    }
    response
}

/// Combines the responses, whose bodies have `bytes` in total, into a [`wire::BatchResponses`].
/// Its revision is the highest of their revisions.
///
/// The bodies are copied as they are. `serde_json` would parse each of them to check it.
fn render(responses: &[EntryResponse], bytes: usize) -> Success {
    /// The most that a response adds to its body.
    const FRAME_BYTES: usize = 64;
    let mut json = Vec::with_capacity(bytes + FRAME_BYTES * (responses.len() + 1));
    json.extend_from_slice(br#"{"responses":["#);
    for (nth, response) in responses.iter().enumerate() {
        let comma = if nth == 0 { "" } else { "," };
        let status = response.status.as_str();
        let revision = response.revision;
        write!(
            json,
            r#"{comma}{{"status":{status},"revision":{revision},"body":"#
        )
        .expect("writing to a Vec does not fail");
        json.extend_from_slice(&response.json);
        json.push(b'}');
    }
    json.extend_from_slice(b"]}");

    let revision = responses.iter().map(|response| response.revision).max();
    Success::encoded(JSON, json).revision(revision.unwrap_or_default())
}
