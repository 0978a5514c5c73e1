//! The page about the HTTP API, generated from the OpenAPI document.

use std::collections::BTreeSet;

use lockring_client::wire::ErrorCode;
use serde_json::Value;

use super::tables::{Tables, link};

/// Errors that most requests can return. The page's introduction lists them.
const COMMON: &[ErrorCode] = &[
    ErrorCode::Invalid,
    ErrorCode::Malformed,
    ErrorCode::TooLarge,
    ErrorCode::UnsupportedMediaType,
    ErrorCode::Unauthenticated,
    ErrorCode::Forbidden,
    ErrorCode::Limit,
    ErrorCode::Internal,
    ErrorCode::Unready,
    ErrorCode::Indeterminate,
    ErrorCode::StaleRequest,
];
/// Headers that many requests accept. The page's introduction explains them, so the parameter
/// tables omit them.
const HEADERS: &[&str] = &["Idempotency-Key", "Lockring-Seen"];
/// Parameters that mean the same in every request, and that the page describes once.
const SHARED: &[&str] = &["name", "ring", "member", "consistency", "min_revision"];
/// A longer example of a response only repeats the tables of its types, so the page omits it.
const RESPONSE_LINES_MAX: usize = 8;
/// A shorter description of a type with fields, such as "A page of locks", only restates its name.
const TYPE_DESCRIPTION_WORDS_MIN: usize = 9;

/// The name, type and description of a parameter or a field.
type Row<'a> = (String, String, &'a str);

pub(super) fn page(document: &Value) -> String {
    let mut operations = Vec::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            let method = method.to_uppercase();
            operations.push((operation["x-order"].as_u64(), method, path, operation));
        }
    }
    operations.sort_by_key(|(order, ..)| *order);
    let mut page = "## List of endpoints\n\n".to_owned();
    page += "| Endpoint | Description |\n|---|---|\n";
    for (_, method, path, operation) in &operations {
        let link = link(text(operation, "summary"));
        page += &format!("| `{method} {path}` | {link} |\n");
    }
    let mut shared = BTreeSet::new();
    for (.., operation) in &operations {
        shared.extend(parameters(operation).into_iter().filter(is_shared));
    }
    assert_eq!(shared.len(), SHARED.len(), "{shared:#?}");
    page += "\n## Common parameters\n\n";
    let tables = &mut Tables::default();
    page += &table(tables, "Common parameters", "Parameter", shared);
    let schemas = &document["components"]["schemas"];
    for tag in document["tags"].as_array().unwrap() {
        let title = text(tag, "x-displayName");
        let description = text(tag, "description");
        page += &format!("## {title}\n\n{description}\n\n");
        for (_, method, path, operation) in &operations {
            if operation["tags"][0] == tag["name"] {
                page += &section(tables, &format!("{method} {path}"), operation, schemas);
            }
        }
    }
    page + &types(tables, document)
}

fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    value[field].as_str().unwrap_or_default()
}

/// Formats a description as a single line, for use in a table cell.
fn cell(text: &str) -> String {
    let words: Vec<_> = text.split_whitespace().collect();
    words.join(" ").replace('|', "\\|")
}

fn section(tables: &mut Tables, endpoint: &str, operation: &Value, schemas: &Value) -> String {
    let permission = match operation["x-permission"].as_str() {
        Some(permission) => format!("permission `{permission}`"),
        None => "no access token needed".to_owned(),
    };
    let summary = text(operation, "summary");
    let description = text(operation, "description");
    let mut section = format!("### {summary}\n\n`{endpoint}` ({permission})\n\n{description}\n\n");

    let (shared, own): (Vec<_>, Vec<_>) = parameters(operation).into_iter().partition(is_shared);
    let body = &operation["requestBody"]["content"]["application/json"]["schema"];
    let body = fields(&schemas[name(body).unwrap_or_default()], true);
    section += &table(tables, summary, "Parameter", own);
    // The path already shows its own parameters.
    let shared: Vec<_> = shared
        .iter()
        .filter(|(_, place, _)| !place.starts_with("path"))
        .map(|(name, ..)| format!("[`{name}`](#common-parameters)"))
        .collect();
    if !shared.is_empty() {
        section += &format!("Accepts {}.\n\n", shared.join(" and "));
    }
    section += &table(tables, summary, "Body field", body);

    let mut answers = Vec::new();
    let mut errors = Vec::new();
    for (status, response) in operation["responses"].as_object().unwrap() {
        if status.starts_with('2') {
            answers.push(format!("{status}{}", content(response, operation)))
        } else {
            let descriptions = text(response, "description").split("; ");
            errors.extend(descriptions.filter_map(|one| error_link(one, status)))
        }
    }
    section += &format!("Response: status {}.\n\n", answers.join(", or status "));
    // The introduction names this error only for requests that need the leader.
    if endpoint == "GET /readyz" {
        errors.push("[`unready`](errors.md#unready-503)".to_owned());
    }
    if !errors.is_empty() {
        section += &format!("Errors: {}.\n\n", errors.join(", "));
    }
    for sample in operation["x-codeSamples"].as_array().unwrap() {
        let source = text(sample, "source");
        if text(sample, "lang") == "Shell" {
            section += &format!("Example:\n\n```sh\n{source}\n```\n\n");
        } else if source.lines().count() <= RESPONSE_LINES_MAX {
            section += &format!("```text\n{source}\n```\n\n");
        }
    }
    section
}

fn parameters(operation: &Value) -> Vec<Row<'_>> {
    let parameters = operation["parameters"].as_array().into_iter().flatten();
    let parameters = parameters.filter(|one| !HEADERS.contains(&text(one, "name")));
    let rows = parameters.map(|one| {
        let mut place = format!("{}, {}", text(one, "in"), kind(&one["schema"]));
        if one["required"] == true {
            place += ", required";
        }
        (
            text(one, "name").to_owned(),
            place,
            text(one, "description"),
        )
    });
    rows.collect()
}

fn is_shared(parameter: &Row<'_>) -> bool {
    SHARED.contains(&parameter.0.as_str())
}

/// A link to the error code in a description, unless it is a common error.
fn error_link(description: &str, status: &str) -> Option<String> {
    let (code, _) = description.split_once(": ")?;
    let code = code.trim_matches('`');
    let is_common = COMMON.iter().any(|common| common.as_str() == code);
    (!is_common).then(|| format!("[`{code}`](errors.md#{code}-{status})"))
}

/// What a successful response contains.
fn content(response: &Value, operation: &Value) -> String {
    let Some(content) = response["content"].as_object() else {
        return String::new();
    };
    let events = operation["x-event-data"]["oneOf"].as_array();
    if let Some(events) = events {
        let events: Vec<_> = events.iter().map(kind).collect();
        return format!(" with a stream of {}", events.join(" and "));
    }
    let types = content
        .iter()
        .map(|(media, body)| match name(&body["schema"]) {
            Some(_) => kind(&body["schema"]),
            None => format!("`{media}`"),
        });
    format!(" with {}", types.collect::<Vec<_>>().join(" or "))
}

/// The name of the schema that this one refers to.
fn name(schema: &Value) -> Option<&str> {
    schema["$ref"].as_str()?.rsplit('/').next()
}

/// A short description of a value's type.
fn kind(schema: &Value) -> String {
    if let Some(name) = name(schema) {
        return match name {
            "ErrorCode" => "[error code](errors.md)".to_owned(),
            _ => link(name),
        };
    }
    if let Some(either) = schema["oneOf"].as_array() {
        let kinds: Vec<_> = either.iter().map(kind).collect();
        return kinds.join(" or ");
    }

    let kinds = match &schema["type"] {
        Value::Array(kinds) => kinds.iter().filter_map(Value::as_str).collect(),
        kind => Vec::from_iter(kind.as_str()),
    };
    let bounds = |min: &str, max: &str| match (&schema[min], &schema[max]) {
        (_, Value::Null) => String::new(),
        (Value::Null, max) => format!(" up to {max}"),
        (min, max) => format!(" from {min} to {max}"),
    };
    let kinds = kinds.into_iter().map(|kind| match kind {
        "array" => match kind_of_items(schema) {
            // The items have different types, which the description explains.
            items if items.is_empty() => "array".to_owned(),
            items => format!("array of {items}"),
        },
        "string" => match schema["maxLength"].as_u64() {
            Some(max) => format!("string of up to {max} bytes"),
            None => kind.to_owned(),
        },
        "integer" => format!("integer{}", bounds("minimum", "maximum")),
        _ => kind.to_owned(),
    });
    kinds.collect::<Vec<_>>().join(" or ")
}

fn kind_of_items(schema: &Value) -> String {
    match schema["prefixItems"].as_array() {
        Some(items) => format!(
            "[{}]",
            items.iter().map(kind).collect::<Vec<_>>().join(", ")
        ),
        None => kind(&schema["items"]),
    }
}

fn fields(schema: &Value, in_request: bool) -> Vec<Row<'_>> {
    let required = schema["required"].as_array();
    let is_required = |name: &str| required.is_some_and(|all| all.iter().any(|it| it == name));
    let fields = schema["properties"].as_object().into_iter().flatten();
    let fields = fields.map(|(name, field)| {
        let mut kind = kind(field);
        if in_request {
            // An optional field can also be null, which has the same meaning as no field.
            kind = kind.trim_end_matches(" or null").to_owned();
            if is_required(name) {
                kind += ", required";
            }
        }
        let mut description = text(field, "description");
        // The description of an optional field can be in the schema of its value.
        if description.is_empty()
            && let Some(either) = field["oneOf"].as_array()
        {
            description = text(&either[0], "description");
        }
        (name.clone(), kind, description)
    });
    fields.collect()
}

fn table<'a>(
    tables: &mut Tables,
    heading: &str,
    title: &str,
    rows: impl IntoIterator<Item = Row<'a>>,
) -> String {
    let cells =
        |(name, kind, description): Row<'_>| vec![format!("`{name}`"), kind, cell(description)];
    let rows = rows.into_iter().map(cells).collect();
    tables.add(heading, &[title, "Type", "Description"], rows)
}

/// Describes all types except request bodies, whose fields are listed with their endpoint. A body
/// is included if another type refers to it.
fn types(tables: &mut Tables, document: &Value) -> String {
    let paths = document["paths"].as_object().unwrap().values();
    let operations = paths.flat_map(|methods| methods.as_object().unwrap().values());
    let bodies = operations.filter_map(|operation| {
        name(&operation["requestBody"]["content"]["application/json"]["schema"])
    });
    let bodies: BTreeSet<_> = bodies.collect();
    let schemas = document["components"]["schemas"].to_string();
    let mut types = "## Types\n\n".to_owned();
    for (name, schema) in document["components"]["schemas"].as_object().unwrap() {
        let is_body = bodies.contains(&**name);
        if name == "ErrorCode" || is_body && !schemas.contains(&format!("/schemas/{name}\"")) {
            continue;
        }
        types += &format!("### {name}\n\n");
        let description = text(schema, "description");
        let is_long = description.split_whitespace().count() >= TYPE_DESCRIPTION_WORDS_MIN;
        if is_long || schema["properties"].is_null() {
            types += &format!("{description}\n\n");
        }
        types += &table(tables, name, "Field", fields(schema, is_body));
        for event in schema["oneOf"].as_array().into_iter().flatten() {
            if let Some(kind) = event["properties"]["event"]["enum"][0].as_str() {
                types += &format!("Event `{kind}`: {}\n\n", text(event, "description"));
                let mut fields = fields(event, false);
                fields.retain(|(name, ..)| name != "event");
                types += &table(tables, name, "Field", fields);
            }
        }
    }
    types
}
