//! Adds the limits of request fields to the OpenAPI document, as JSON Schema keywords.
//!
//! JSON Schema measures string lengths in characters, whereas lockring measures them in bytes. The
//! server can therefore reject a string with many non-ASCII characters even though the schema
//! allows it.

use lockring_core::SLOTS;
use lockring_core::limits::*;
use serde_json::{Value, json};

/// A list of fields in the form `SCHEMA.FIELD`, each with its lower and upper bound.
///
/// The schema `*` matches every request schema that has the field. Later entries take precedence.
/// In a field path, `items` refers to the elements of a list, `propertyNames` to the keys of a map,
/// and `additionalProperties` to the values of a map.
type Bounds = &'static [(&'static str, u64, u64)];

const NUMBERS: Bounds = &[
    ("*.ttl_ms", TTL_MS_MIN, TTL_MS_MAX),
    ("OpenSession.lock_delay_ms", 0, LOCK_DELAY_MS_MAX),
    ("*.wait_ms", 0, WAIT_MS_MAX),
    ("*.max_hold_ms", 1, HOLD_MS_MAX),
    ("Release.once_per_ms", 1, ONCE_PER_MS_MAX),
    ("Revoke.deadline_ms", 0, REVOKE_MS_MAX),
    ("AddNode.id", 1, u32::MAX as u64),
    ("JoinRing.weight", 1, WEIGHT_MAX as u64),
    ("ChangeSlots.ranges.items.items", 0, SLOTS as u64 - 1),
];

const STRINGS: Bounds = &[
    ("*.owner", 0, OWNER_BYTES_MAX as u64),
    ("*.value", 0, VALUE_BYTES_MAX as u64),
    ("*.text", 0, CHECKPOINT_BYTES_MAX as u64),
    ("LockRequest.lock", 1, LOCK_NAME_BYTES_MAX as u64),
    ("HeldLease.lock", 1, LOCK_NAME_BYTES_MAX as u64),
    ("LeaseCheck.awaited", 1, LOCK_NAME_BYTES_MAX as u64),
    ("*.reason", 1, REASON_BYTES_MAX as u64),
    (
        "BatchRequest.idempotency_key",
        1,
        REQUEST_KEY_BYTES_MAX as u64,
    ),
    (
        "JoinRing.addresses.propertyNames",
        1,
        ADDRESS_BYTES_MAX as u64,
    ),
    (
        "JoinRing.addresses.additionalProperties",
        1,
        ADDRESS_BYTES_MAX as u64,
    ),
];

const LISTS: Bounds = &[
    ("RenewSessions.sessions", 1, SESSIONS_PER_REQUEST_MAX as u64),
    ("RenewSessions.checks", 0, SESSIONS_PER_REQUEST_MAX as u64),
    ("Batch.requests", 1, REQUESTS_PER_BATCH_MAX as u64),
    ("AcquireAll.locks", 1, LOCKS_PER_ACQUIRE_MAX as u64),
    ("AcquireAny.locks", 1, LOCKS_PER_ACQUIRE_MAX as u64),
    ("ChangeSlots.ranges", 0, SLOTS as u64),
];

const MAPS: Bounds = &[("JoinRing.addresses", 0, ADDRESSES_PER_MEMBER_MAX as u64)];

/// Adds the bounds to the schemas.
pub(super) fn add(schemas: &mut Value) {
    for (name, schema) in schemas.as_object_mut().into_iter().flatten() {
        // Only the schemas of requests forbid unknown fields.
        let is_request = schema["additionalProperties"] == false;
        let Some(fields) = schema.get_mut("properties") else {
            continue;
        };

        for (min_keyword, max_keyword, bounds) in [
            ("minimum", "maximum", NUMBERS),
            ("minLength", "maxLength", STRINGS),
            ("minItems", "maxItems", LISTS),
            ("minProperties", "maxProperties", MAPS),
        ] {
            for (dotted_path, lower, upper) in bounds {
                let mut path = dotted_path.split('.');
                let schema_name = path.next().unwrap_or_default();
                let field_name = path.clone().next().unwrap_or_default();
                let applies = schema_name == name || (schema_name == "*" && is_request);
                if applies && fields.get(field_name).is_some() {
                    let field = path.fold(&mut *fields, |value, key| &mut value[key]);
                    field[min_keyword] = json!(lower);
                    field[max_keyword] = json!(upper);
                }
            }
        }

        // Requests must contain the full session ID, whereas responses may contain only its first 8
        // characters.
        if is_request && let Some(session) = fields.get_mut("session") {
            session["pattern"] = json!("^[0-9a-f]{32}$");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::describe;
    use crate::http::routes::operations;

    /// Fields of requests whose values the server does not limit, except by their type or format.
    const UNLIMITED: &[&str] = &[
        "Acquire.no_expiry",
        "Acquire.reclaim",
        "AcquireAny.no_expiry",
        "AddNode.api",
        "AddNode.peer",
        "BatchRequest.body",
        "BatchRequest.method",
        "BatchRequest.path",
        "BatchRequest.seen",
        "ChangeSlots.epoch",
        "CheckpointWrite.delete",
        "CheckpointWrite.version",
        "ConfirmSlots.epoch",
        "InitCluster.new_nodes",
        "InitCluster.single",
        "LeaseCheck.awaits_any",
        "LeaseCheck.held",
        "OpenSession.no_expiry",
        "RenewSessions.brief",
        "SaveCheckpoint.delete",
        "SaveCheckpoint.tag",
        "SaveCheckpoint.version",
        "TransferLeader.to",
    ];

    #[test]
    fn limited_fields_of_requests_have_their_bounds() {
        let document = describe(operations());
        let schemas = document["components"]["schemas"].as_object().unwrap();
        // `$ref` and `oneOf` are accepted as bounds, because the referenced schema defines the
        // limits.
        let bounds = [
            "maximum",
            "maxLength",
            "maxItems",
            "maxProperties",
            "pattern",
            "$ref",
            "oneOf",
        ];
        let mut without = Vec::new();
        for (name, schema) in schemas {
            // Only the schemas of requests forbid unknown fields.
            if schema["additionalProperties"] != false {
                continue;
            }
            for (field, schema) in schema["properties"].as_object().unwrap() {
                let has_bound = bounds.iter().any(|bound| schema.get(bound).is_some());
                if !has_bound && field != "fence" {
                    without.push(format!("{name}.{field}"));
                }
            }
        }
        assert_eq!(without, UNLIMITED);
    }
}
