//! Generates the OpenAPI document, and serves a page that displays the document in a browser.
//!
//! Methods, paths and descriptions come from the handlers' attributes and doc comments. The schemas
//! come from the wire types, and the bounds from `lockring_core::limits`. This module adds the
//! parameters, headers and errors that are common to multiple operations, as well as the examples
//! in `examples.sh`.

mod bounds;
mod examples;

use lockring_client::wire::{self, ErrorCode, Retry, header, route};
use lockring_core::limits;
use serde_json::{Map, Value, json};
use utoipa::openapi::path::{Parameter, ParameterIn};
use utoipa::{IntoParams, PartialSchema, ToSchema};

use super::error_sets;
use super::extract::{LastEventId, Prefer, RequestKey};
use super::operation::Operation;
use super::success::Success;

/// The page that shows the document. It loads nothing from other servers, so that it works without
/// internet access.
const PAGE: &str = include_str!("page.html");
/// The first section of the page.
const INTRODUCTION: &str = include_str!("introduction.md");
/// The text above the table of error codes, in the last section of the page.
const ERRORS: &str = include_str!("errors.md");

/// The groups of operations, in the order in which the page shows them. Each group has a tag, a
/// title and a description.
const GROUPS: &str = include_str!("groups.md");

/// The streaming operations, each with the schemas of the `data` field of its server-sent events.
const STREAMS: &[(&str, &[&str])] = &[
    ("events", &["Event", "Gap"]),
    ("session_events", &["SessionEvent"]),
    ("watch_ring", &["Ring"]),
];

/// Open the API documentation
///
/// Serves a web page that displays the OpenAPI document.
#[utoipa::path(
    get, path = route::DOCS, tag = "node",
    responses((status = 200, body = String, content_type = "text/html", description = "The page.")),
)]
pub(super) async fn docs() -> Success {
    // The content security policy only allows scripts and styles with this response's nonce.
    let nonce = format!("{:032x}", rand::random::<u128>());
    Success::page(PAGE.replace("NONCE", &nonce))
}

/// Builds the OpenAPI document for these operations.
pub(super) fn describe(mut operations: Vec<Operation>) -> Value {
    let mut collected = Vec::new();
    macro_rules! add_schemas {
        ($($body:ty),*) => {$(
            collected.push((<$body>::name().into_owned(), <$body>::schema()));
            <$body>::schemas(&mut collected);
        )*};
    }
    // Add the schemas that are not collected from the operations: the types of errors, query
    // parameters and stream events.
    add_schemas!(
        wire::Problem,
        wire::Consistency,
        wire::HistoryOrder,
        wire::TopOrder,
        wire::SessionEvent
    );
    for operation in &mut operations {
        collected.append(&mut operation.schemas);
    }

    let mut schemas = Map::new();
    for (name, schema) in collected {
        let mut schema = json!(schema);
        if let Some(values) = schema.get_mut("enum").and_then(Value::as_array_mut) {
            // Omit `other`, which servers never send. Clients use that variant for values that they
            // do not recognize.
            values.retain(|value| value != "other");
        }
        schemas.insert(name, schema);
    }

    let (plain, schemas) = schemas
        .into_iter()
        .partition(|(_, schema)| is_plain(schema));
    let mut schemas = Value::Object(schemas);
    inline_plain_schemas(&mut schemas, &plain);
    bounds::add(&mut schemas);

    let mut paths = json!({});
    for operation in operations {
        paths[&operation.path][&operation.method] = describe_operation(&operation, &schemas);
    }
    inline_plain_schemas(&mut paths, &plain);
    widen_integers(&mut schemas);
    widen_integers(&mut paths);

    schemas["ErrorCode"]["description"] = json!(format!("{ERRORS}\n{}", table_of_codes()));
    let tags = groups().map(|(name, title, description)| {
        json!({ "name": name, "x-displayName": title, "description": description })
    });
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "lockring",
            "version": env!("CARGO_PKG_VERSION"),
            "description": INTRODUCTION,
            "license": { "name": "MIT OR Apache-2.0", "identifier": "MIT OR Apache-2.0" },
        },
        "tags": tags.collect::<Vec<_>>(),
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
        },
    })
}

/// Whether a schema describes a plain value, such as a name, an ID or a number. Plain schemas are
/// inlined where they are used.
fn is_plain(schema: &Value) -> bool {
    ["properties", "enum", "oneOf", "allOf"]
        .iter()
        .all(|key| schema.get(key).is_none())
}

/// Replaces each reference to a plain schema with the schema itself.
fn inline_plain_schemas(value: &mut Value, plain: &Map<String, Value>) {
    let fields = match value {
        Value::Array(rows) => {
            for row in rows {
                inline_plain_schemas(row, plain);
            }
            return;
        }
        Value::Object(fields) => fields,
        _ => return,
    };
    for field in fields.values_mut() {
        inline_plain_schemas(field, plain);
    }

    let name = fields
        .get("$ref")
        .and_then(Value::as_str)
        .and_then(|name| name.rsplit('/').next());
    if let Some(Value::Object(schema)) = name.and_then(|name| plain.get(name)) {
        fields.remove("$ref");
        let parts = schema.iter().filter(|(key, _)| *key != "description");
        fields.extend(parts.map(|(key, value)| (key.clone(), value.clone())));
    }

    // An optional plain value becomes one schema with two types, such as a string or null.
    let alternatives = fields.get("oneOf").and_then(Value::as_array);
    if let Some([schema, null]) = alternatives.map(Vec::as_slice)
        && null["type"] == "null"
        && is_plain(schema)
        && schema["type"].is_string()
    {
        let mut nullable = schema.clone();
        nullable["type"] = json!([schema["type"], "null"]);
        *value = nullable;
    }
}

/// Gives the format `int64` to each integer that may not fit into 32 signed bits, because code
/// generators otherwise choose such a type.
fn widen_integers(value: &mut Value) {
    let kind = &value["type"];
    let is_integer = kind == "integer" || kind[0] == "integer";
    let fits = match value["maximum"].as_u64() {
        Some(maximum) => i32::try_from(maximum).is_ok(),
        None => value["format"] == "int32",
    };
    if is_integer && !fits {
        value["format"] = json!("int64");
    }
    match value {
        Value::Array(rows) => rows.iter_mut().for_each(widen_integers),
        Value::Object(fields) => fields.values_mut().for_each(widen_integers),
        _ => {}
    }
}

/// Parses [`GROUPS`] into the tag, title and description of each group. A group starts with the
/// line `### TAG: TITLE`.
fn groups() -> impl Iterator<Item = (&'static str, &'static str, &'static str)> {
    GROUPS.split("### ").filter_map(|group| {
        let (head, description) = group.split_once('\n')?;
        let (name, title) = head.split_once(": ")?;
        Some((name, title, description.trim()))
    })
}

/// Returns an operation's OpenAPI description, completed with the path parameters, the common
/// errors and headers, the required permission and the example.
fn describe_operation(operation: &Operation, schemas: &Value) -> Value {
    let mut entry = operation.description.clone();
    let mut parameters = entry["parameters"].as_array().cloned().unwrap_or_default();
    let has_key = parameters
        .iter()
        .any(|parameter| parameter["name"] == "Idempotency-Key");
    let segments = operation
        .path
        .split('/')
        .filter_map(|part| part.strip_prefix('{'));
    parameters.extend(segments.map(|name| path_parameter(operation, name.trim_end_matches('}'))));
    entry["parameters"] = json!(parameters);

    if let Some(permission) = operation.permission {
        // The empty object makes the access token optional, because a cluster may have none.
        entry["security"] = json!([{}, { "token": [permission.as_str()] }]);
        entry["x-permission"] = json!(permission.as_str());
    }

    let mut responses: error_sets::Responses =
        serde_json::from_value(entry["responses"].take()).expect("it was made from responses");
    for code in common_errors(operation, has_key) {
        error_sets::add(&mut responses, code);
    }
    entry["responses"] = json!(responses);

    for (status, response) in entry["responses"].as_object_mut().into_iter().flatten() {
        if status.starts_with('2') {
            add_headers(&mut response["headers"]);
        }
    }

    if let Some(body) = entry.get_mut("requestBody") {
        let schema = body["content"]["application/json"]["schema"]["$ref"]
            .as_str()
            .and_then(|schema| schema.rsplit('/').next())
            .unwrap_or_default();
        body["required"] = json!(schemas[schema].get("required").is_some());
        body["description"] = json!(format!("At most {} bytes.", limits::BODY_BYTES_MAX));
    }
    if let Some((_, events)) = STREAMS.iter().find(|(name, _)| *name == operation.name) {
        let reference = |name| json!({ "$ref": format!("#/components/schemas/{name}") });
        let events: Vec<_> = events.iter().map(reference).collect();
        entry["x-event-data"] = json!({ "oneOf": events });
    }
    if let Some(example) = examples::find(&operation.name) {
        entry["x-order"] = json!(example.order);
        entry["x-codeSamples"] = example.code_samples();
    }
    entry
}

/// Returns the errors that an operation can return in addition to those that its handler lists.
/// `has_key` is whether the operation accepts an idempotency key.
fn common_errors(operation: &Operation, has_key: bool) -> Vec<ErrorCode> {
    let mut codes = vec![ErrorCode::Invalid, ErrorCode::Limit, ErrorCode::Internal];
    if has_key {
        codes.push(ErrorCode::StaleRequest);
    }
    if operation.permission.is_some() {
        codes.extend([ErrorCode::Unauthenticated, ErrorCode::Forbidden]);
    }
    if operation.method != "get" {
        // These errors also occur if a client sends a body with a request that should have none.
        codes.extend([
            ErrorCode::Malformed,
            ErrorCode::TooLarge,
            ErrorCode::UnsupportedMediaType,
        ]);
    }
    codes
}

/// Adds the headers that all successful responses have.
fn add_headers(headers: &mut Value) {
    headers[header::REVISION] = json!({
        "description": "Revision of the write, or the revision that a read reflects.",
        "schema": { "type": "integer", "minimum": 0 },
    });
    headers[header::LEADER] = json!({
        "description": "API address of the leader, if known.",
        "schema": { "type": "string" },
    });
    headers[header::CLUSTER] = json!({
        "description": "Identifies the cluster. The part before the `-` never changes. The part \
            after it is a number that increases when the cluster is recovered or restored. A \
            client should not use a node that reports a different cluster or a lower number than \
            the client has seen before.",
        "schema": { "type": "string" },
    });
}

/// Describes a path parameter.
fn path_parameter(operation: &Operation, name: &str) -> Value {
    let id = |pattern| json!({ "type": "string", "pattern": pattern });
    let text = |max: usize| json!({ "type": "string", "minLength": 1, "maxLength": max });
    let (description, schema) = match name {
        "name" => (
            "Lock name, percent-encoded. Encode `/` as `%2F`.",
            text(limits::LOCK_NAME_BYTES_MAX),
        ),
        "ring" => (
            "Ring name, percent-encoded.",
            text(limits::RING_NAME_BYTES_MAX),
        ),
        "member" => (
            "Member name, percent-encoded. A member should keep its name across restarts.",
            text(limits::MEMBER_NAME_BYTES_MAX),
        ),
        _ if operation.path == route::CLUSTER_NODE => (
            "Node ID.",
            json!({ "type": "integer", "minimum": 1, "maximum": u32::MAX }),
        ),
        _ if operation.method == "delete" => (
            "Session ID. An operator specifies only the first 8 characters.",
            id("^([0-9a-f]{8}|[0-9a-f]{32})$"),
        ),
        _ => ("Session ID.", id("^[0-9a-f]{32}$")),
    };

    json!({
        "name": name, "in": "path", "required": true,
        "description": description, "schema": schema,
    })
}

/// Describes an optional request header.
fn header_parameter(name: &str, description: &str, schema: Value) -> Parameter {
    let header = json!({
        "name": name, "in": "header", "required": false,
        "description": description, "schema": schema,
    });
    serde_json::from_value(header).expect("it is a parameter")
}

/// Description of the `Idempotency-Key` header.
const IDEMPOTENCY_KEY_DESCRIPTION: &str = "\
    Idempotency key that identifies this request. If you retry the request with the same \
    idempotency key, it takes effect only once, and you receive the result of the first attempt. \
    Retry promptly, because the cluster retains results only for a limited idempotency window. Use \
    a random value such as a UUID, never a job name: if two clients send the same idempotency key, \
    the cluster treats them as one client and tells both that they hold the lock. In a request \
    that opens a session, the key must have at least 16 characters, and no date without a UUID.";

/// Description of the `Prefer` header.
const PREFER_DESCRIPTION: &str = "\
    Set to `respond-async`, together with an `Idempotency-Key`, to allow a `wait_ms` above 25000. \
    The response can then have status 202, which means that you do not hold the lock yet. To \
    receive that status earlier than after 25 seconds, add the time in seconds, as in \
    `respond-async, wait=1`. Proxies must forward this header.";

/// Description of the `Lockring-Seen` header.
const SEEN_DESCRIPTION: &str = "\
    The highest `Lockring-Revision` that you had received before the first attempt of this \
    request. Send the same value with every attempt. If the cluster may have discarded the result \
    of an earlier attempt, it rejects the request with `stale_request` instead of executing it \
    again. Without this header, a retry that arrives too late can take effect a second time.";

/// Description of the `Last-Event-ID` header.
const LAST_EVENT_ID_DESCRIPTION: &str = "\
    Resume the stream after the event with this ID. Browsers send this header automatically when \
    they reconnect.";

impl IntoParams for RequestKey {
    fn into_params(_: impl Fn() -> Option<ParameterIn>) -> Vec<Parameter> {
        let key = json!({
            "type": "string", "minLength": 1,
            "maxLength": limits::REQUEST_KEY_BYTES_MAX, "pattern": "^[!-~]+$",
        });
        let seen = json!({ "type": "integer", "minimum": 0 });
        vec![
            header_parameter("Idempotency-Key", IDEMPOTENCY_KEY_DESCRIPTION, key),
            header_parameter("Lockring-Seen", SEEN_DESCRIPTION, seen),
        ]
    }
}

impl IntoParams for Prefer {
    fn into_params(_: impl Fn() -> Option<ParameterIn>) -> Vec<Parameter> {
        vec![header_parameter(
            "Prefer",
            PREFER_DESCRIPTION,
            json!({ "type": "string" }),
        )]
    }
}

impl IntoParams for LastEventId {
    fn into_params(_: impl Fn() -> Option<ParameterIn>) -> Vec<Parameter> {
        let id = json!({ "type": "string", "pattern": "^[0-9]{1,19}([.][0-9]{1,9})?$" });
        vec![header_parameter(
            "Last-Event-ID",
            LAST_EVENT_ID_DESCRIPTION,
            id,
        )]
    }
}

/// The error codes as a Markdown table.
fn table_of_codes() -> String {
    let row = |code: ErrorCode| {
        let retry = match (code, code.retry()) {
            (ErrorCode::Held | ErrorCode::Delayed | ErrorCode::WaitTimeout, _) => {
                "later, with a new idempotency key"
            }
            (_, Retry::Later) => "later, with the same idempotency key",
            (_, Retry::Never) => "no",
            (_, Retry::SameKey) => "yes, with the same idempotency key",
        };
        format!(
            "| {} | `{code}` | {} | {retry} |\n",
            code.status(),
            code.title()
        )
    };
    let rows: String = ErrorCode::ALL.iter().copied().map(row).collect();
    format!("| Status | Code | Meaning | Retry |\n|---|---|---|---|\n{rows}")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::http::routes::operations;

    /// Collects every `$ref` in a document.
    fn references(value: &Value, into: &mut BTreeSet<String>) {
        match value {
            Value::Object(fields) => {
                if let Some(Value::String(to)) = fields.get("$ref") {
                    into.insert(to.clone());
                }
                for field in fields.values() {
                    references(field, into);
                }
            }
            Value::Array(rows) => {
                for row in rows {
                    references(row, into);
                }
            }
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
        }
    }

    #[test]
    fn every_reference_has_a_schema_and_every_schema_is_used() {
        let document = describe(operations());
        let mut used = BTreeSet::new();
        references(&document, &mut used);
        let schemas = document["components"]["schemas"].as_object().unwrap();
        let defined: BTreeSet<_> = schemas
            .keys()
            .map(|name| format!("#/components/schemas/{name}"))
            .collect();
        assert_eq!(used, defined);
    }

    #[test]
    fn revisions_and_node_ids_have_64_bits() {
        let document = describe(operations());
        let remove = &document["paths"][route::CLUSTER_NODE]["delete"];
        let parameters = remove["parameters"].as_array().unwrap();
        let acquire = &document["paths"]["/v1/locks/{name}/acquire"]["post"];
        let schemas = &document["components"]["schemas"];
        for schema in [
            &parameters.last().unwrap()["schema"],
            &acquire["responses"]["200"]["headers"][header::REVISION]["schema"],
            &schemas["AddNode"]["properties"]["id"],
            &schemas["Granted"]["properties"]["fence"],
        ] {
            assert_eq!(schema["format"], "int64", "{schema}");
        }
    }

    #[test]
    fn every_field_has_a_description() {
        let document = describe(operations());
        let schemas = document["components"]["schemas"].as_object().unwrap();
        for (name, schema) in schemas {
            let fields = schema["properties"].as_object();
            for (field, schema) in fields.into_iter().flatten() {
                let text = schema.to_string();
                assert!(text.contains("\"description\""), "{name}.{field}: {text}");
            }
        }
    }

    #[test]
    fn descriptions_of_types_explain_every_value() {
        let document = describe(operations());
        let schemas = document["components"]["schemas"].as_object().unwrap();
        for (name, schema) in schemas {
            let description = schema["description"].as_str().unwrap_or_default();
            for value in schema["enum"].as_array().into_iter().flatten() {
                let value = format!("`{}`", value.as_str().unwrap());
                assert!(description.contains(&value), "{name}: {value}");
            }
        }
    }

    #[test]
    fn every_request_has_a_group_an_example_and_a_description() {
        for operation in operations() {
            let name = &operation.name;
            let description = operation.description["description"].as_str().unwrap();
            assert!(description.ends_with('.'), "{name}");
            let tag = &operation.description["tags"][0];
            assert!(groups().any(|(name, ..)| tag == name), "{name}");
            assert!(examples::find(name).is_some(), "{name}");
        }
    }

    #[test]
    fn every_request_can_reach_a_limit() {
        // Access token quotas and the connection limit apply to all requests.
        let document = describe(operations());
        let paths = document["paths"].as_object().unwrap().values();
        for operation in paths.flat_map(|methods| methods.as_object().unwrap().values()) {
            let name = &operation["operationId"];
            assert!(operation["responses"].get("429").is_some(), "{name}");
        }
    }

    #[test]
    fn every_error_code_is_an_error_of_some_request() {
        let document = describe(operations());
        let paths = document["paths"].to_string();
        for &code in ErrorCode::ALL {
            let listed = paths.contains(&format!("`{code}`: {}", code.title()));
            // `MethodNotAllowed` is the exception, because the document lists only supported
            // methods.
            assert_ne!(listed, code == ErrorCode::MethodNotAllowed, "{code}");
        }
    }
}
