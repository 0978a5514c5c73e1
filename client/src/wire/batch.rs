//! Several requests in one.

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

/// Several requests about locks and sessions.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Batch {
    /// The requests. They run at the same time, in any order.
    pub requests: Vec<BatchRequest>,
}

/// One request of a batch.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BatchRequest {
    /// HTTP method. Default: `POST`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub method: Option<String>,
    /// Path and query, such as `/v1/locks/db/acquire`.
    pub path: String,
    /// The header `Idempotency-Key`. It must be random: two clients with the same key would get
    /// the same lease. Required for an acquire with `wait_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idempotency_key: Option<String>,
    /// The header `Lockring-Seen`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seen: Option<u64>,
    /// The body, a JSON object.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    pub body: Option<Box<RawValue>>,
}

/// The responses to a batch.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BatchResponses {
    /// One response for each request, in the order of the requests.
    pub responses: Vec<BatchResponse>,
}

/// The response to one request of a batch.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BatchResponse {
    /// HTTP status.
    pub status: u16,
    /// The header `Lockring-Revision`.
    pub revision: u64,
    /// The body: the result, or a `Problem`. `null` if there is none.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    pub body: Box<RawValue>,
}
