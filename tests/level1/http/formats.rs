//! Clients of earlier versions can still use the HTTP API.
//!
//! `http.txt` of each version in `tests/formats/` lists the requests, fields and errors of its API,
//! with their types and limits. It is made from the OpenAPI document.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde_json::{Map, Value, json};

use super::node::Node;

/// The incompatible changes for which the changelog has an upgrade step.
const ANNOUNCED_BREAKS: [&str; 2] = [
    "POST /v1/locks/{name}/release request: `required` was false and is true",
    "POST /v1/locks/{name}/release request.fence: `required` was false and is true",
];

/// What is known about each field of an API, by its place, such as
/// `POST /v1/locks/{name}/acquire request.ttl_ms`.
type Fields = BTreeMap<String, Map<String, Value>>;

struct Reader<'a> {
    document: &'a Value,
    fields: Fields,
}

fn objects(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn rows(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// The default in a description, such as ``Default: `POST`.``, unless it is described in words. The
/// document has no other defaults, because some generators of clients would require these fields.
fn default(description: &Value) -> Option<&str> {
    let (_, default) = description.as_str()?.split_once("Default:")?;
    let default = default.trim_start();
    let is_value = default.starts_with(|c: char| c == '`' || c.is_ascii_digit());
    let mut parts = default.split(['`', '.', ',']).filter(|_| is_value);
    parts.find(|part| !part.is_empty())
}

fn read(document: &Value) -> Fields {
    let fields = Fields::new();
    let mut reader = Reader { document, fields };
    for (path, methods) in objects(&document["paths"]) {
        for (method, call) in objects(methods) {
            reader.add_call(&format!("{} {path}", method.to_uppercase()), call);
        }
    }
    let problem = json!({ "$ref": "#/components/schemas/Problem" });
    reader.add("error response", &problem, true);
    reader.fields
}

/// The place of a body of this content type.
fn of_kind(place: &str, kind: &str) -> String {
    match kind {
        "application/json" => place.to_owned(),
        kind => format!("{place} {kind}"),
    }
}

impl Reader<'_> {
    fn insert(&mut self, place: &str, facts: Value) {
        let Value::Object(facts) = facts else {
            panic!("{facts} is not an object");
        };
        self.fields.insert(place.to_owned(), facts);
    }

    fn add_call(&mut self, place: &str, call: &Value) {
        let facts = json!({ "name": call["operationId"], "permission": call["x-permission"] });
        self.insert(place, facts);

        for parameter in rows(&call["parameters"]) {
            let mut field = parameter["schema"].clone();
            field["description"] = parameter["description"].clone();
            let kind = &parameter["in"];
            let name = &parameter["name"];
            let place = format!(
                "{place} {}:{}",
                kind.as_str().unwrap(),
                name.as_str().unwrap()
            );
            self.add(&place, &field, parameter["required"] == true);
        }

        let body = &call["requestBody"];
        for (kind, content) in objects(&body["content"]) {
            let is_required = body["required"] == true;
            let place = of_kind(&format!("{place} request"), kind);
            self.add(&place, &content["schema"], is_required);
        }

        if let Some(event) = call.get("x-event-data") {
            self.add(&format!("{place} response event"), event, true);
        }
        for (status, response) in objects(&call["responses"]) {
            let place = format!("{place} response {status}");
            if !status.starts_with('2') {
                // The description lists the codes: `held`: the lock is held; `delayed`: …
                let codes = response["description"].as_str().unwrap().split("; ");
                for code in codes.filter_map(|code| code.split('`').nth(1)) {
                    let facts = self.fields.entry(format!("error {code}")).or_default();
                    facts.insert(status.clone(), json!(true));
                }
                continue;
            }

            for (kind, content) in objects(&response["content"]) {
                self.add(&of_kind(&place, kind), &content["schema"], true);
            }
            for (name, header) in objects(&response["headers"]) {
                self.add(&format!("{place} header:{name}"), &header["schema"], true);
            }
        }
    }

    /// Adds a field and the fields in it.
    fn add(&mut self, place: &str, schema: &Value, is_required: bool) {
        let mut facts = Map::from_iter([("required".to_owned(), json!(is_required))]);
        let referenced = schema["$ref"].as_str().map(|name| {
            let found = self.document.pointer(name.trim_start_matches('#'));
            found.expect("the document has all schemas")
        });

        for (key, value) in referenced.into_iter().chain([schema]).flat_map(objects) {
            match &**key {
                "properties" => {
                    let schema = referenced.unwrap_or(schema);
                    for (name, field) in objects(value) {
                        let is_required = rows(&schema["required"]).contains(&json!(name));
                        self.add(&format!("{place}.{name}"), field, is_required);
                    }
                }
                "items" => self.add(&format!("{place}[]"), value, false),
                "additionalProperties" if value.is_object() => {
                    self.add(&format!("{place}[]"), value, false);
                }
                "oneOf" | "prefixItems" => {
                    for (nth, one) in rows(value).iter().enumerate() {
                        self.add(&format!("{place}|{nth}"), one, false);
                    }
                }
                "description" => {
                    let default = default(value).map(|word| ("default".to_owned(), json!(word)));
                    facts.extend(default);
                }
                "$ref" | "required" => {}
                // A field has one type or a list of them.
                "type" if value.is_string() => drop(facts.insert(key.clone(), json!([value]))),
                _ => drop(facts.insert(key.clone(), value.clone())),
            }
        }

        self.fields.insert(place.to_owned(), facts);
    }
}

/// Why clients of the old API may fail with the new one.
fn errors(old: &Fields, new: &Fields) -> Vec<String> {
    let mut errors = Vec::new();
    for (place, facts) in old {
        let Some(now) = new.get(place) else {
            errors.push(format!("{place} is missing"));
            continue;
        };
        let names = facts
            .keys()
            .chain(now.keys().filter(|name| !facts.contains_key(*name)));
        for name in names {
            let was = facts.get(name).unwrap_or(&Value::Null);
            let is = now.get(name).unwrap_or(&Value::Null);
            if !may_become(place, name, was, is) {
                errors.push(format!("{place}: `{name}` was {was} and is {is}"));
            }
        }
    }
    // A field that is new together with the object around it cannot be missing in an old request.
    let owner = |place: &str| Some(place.rsplit_once(['.', ' ', '[', '|'])?.0.to_owned());
    let required = new.iter().filter(|(place, facts)| {
        let is_new =
            !old.contains_key(*place) && owner(place).is_some_and(|it| old.contains_key(&it));
        is_new && facts.get("required") == Some(&json!(true)) && !is_response(place)
    });
    errors.extend(required.map(|(place, _)| format!("{place} is new and required")));
    errors
}

fn is_response(place: &str) -> bool {
    place.contains(" response")
}

/// Whether a fact about a field can change without harm to older clients. They ignore fields and
/// values that they do not know.
fn may_become(place: &str, name: &str, was: &Value, is: &Value) -> bool {
    let has_all = |more: &Value, of: &Value| rows(of).iter().all(|one| rows(more).contains(one));
    let is_response = is_response(place);
    match name {
        _ if was == is => true,
        "enum" if is_response => has_all(is, was),
        // Without a list, all values are allowed.
        "enum" => is.is_null() || !was.is_null() && has_all(is, was),
        "type" if is_response => !is.is_null() && has_all(was, is),
        "type" => has_all(is, was),
        "required" => *is == is_response,
        // An integer without a format could already have any size.
        "format" => was.is_null() && is == "int64",
        "maximum" | "maxLength" | "maxItems" | "maxProperties" => {
            is_response || is.is_null() || was.as_u64().is_some_and(|was| is.as_u64() > Some(was))
        }
        "minimum" | "minLength" | "minItems" | "minProperties" => {
            is_response || is.is_null() || is.as_u64() < was.as_u64()
        }
        _ => false,
    }
}

#[tokio::test]
async fn clients_of_earlier_versions_are_served() {
    let node = Node::alone().await;
    let document = node.get("/openapi.json").await.success(200);
    node.stop().await;

    let fields = read(&document);
    let lines = fields
        .iter()
        .map(|(place, facts)| format!("{place} = {}\n", json!(facts)));
    let text: String = lines.collect();

    let formats = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats");
    let own = formats.join(env!("CARGO_PKG_VERSION"));
    if std::env::var_os("UPDATE").is_some() {
        fs::create_dir_all(&own).unwrap();
        fs::write(own.join("http.txt"), &text).unwrap();
    }

    let versions = fs::read_to_string(formats.join("versions.txt")).unwrap();
    for version in versions.lines() {
        let version = formats.join(version);
        let known = fs::read_to_string(version.join("http.txt")).unwrap();
        let known_fields = known.lines().map(|line| {
            let (place, facts) = line.split_once(" = ").unwrap();
            (place.to_owned(), serde_json::from_str(facts).unwrap())
        });

        let mut errors = errors(&known_fields.collect(), &fields);
        errors.retain(|error| !ANNOUNCED_BREAKS.contains(&error.as_str()));
        assert!(
            errors.is_empty(),
            "clients of this version can fail, see docs/internals/README.md#versions: {}\n{}",
            version.display(),
            errors.join("\n")
        );
        assert!(
            version != own || known == text,
            "write the new fields with UPDATE=1"
        );
    }
}

/// A small API, which the tests below change.
fn small() -> Value {
    json!({
        "paths": { "/locks": { "post": {
            "parameters": [{ "name": "read", "in": "query", "schema": { "enum": ["new", "old"] } }],
            "requestBody": { "content": { "application/json": {
                "schema": { "$ref": "#/components/schemas/Acquire" },
            } } },
            "responses": {
                "200": { "content": { "application/json": {
                    "schema": { "$ref": "#/components/schemas/Granted" },
                } } },
                "409": { "description": "`held`: the lock is held" },
            },
        } } },
        "components": { "schemas": {
            "Acquire": {
                "properties": {
                    "name": { "type": "string" },
                    "wait_ms": { "type": "integer", "maximum": 9, "description": "Default: 0." },
                },
                // A test adds the second field.
                "required": ["name", "session"],
            },
            "Granted": { "properties": { "fence": { "type": "integer" } }, "required": ["fence"] },
            "Problem": { "properties": { "code": { "enum": ["held"] } } },
        } },
    })
}

const CALL: &str = "/paths/~1locks/post";
const READ: &str = "/paths/~1locks/post/parameters/0/schema";
const RESPONSES: &str = "/paths/~1locks/post/responses";
const ACQUIRE: &str = "/components/schemas/Acquire";
const FIELDS: &str = "/components/schemas/Acquire/properties";
const NAME: &str = "/components/schemas/Acquire/properties/name";
const BODY: &str = "/paths/~1locks/post/requestBody";
const WAIT: &str = "/components/schemas/Acquire/properties/wait_ms";
const GRANTED: &str = "/components/schemas/Granted";
const FENCE: &str = "/components/schemas/Granted/properties/fence";
const CODE: &str = "/components/schemas/Problem/properties/code";

/// The errors after a change of the small API: this object gets another field, or loses it if the
/// value is `null`.
fn errors_after((object, name, value): (&str, &str, Value)) -> String {
    let mut document = small();
    let object = document.pointer_mut(object).unwrap();
    let object = object.as_object_mut().unwrap();
    match value {
        Value::Null => drop(object.remove(name).unwrap()),
        value => drop(object.insert(name.to_owned(), value)),
    }
    errors(&read(&small()), &read(&document)).join("\n")
}

#[test]
fn changes_that_break_clients_are_found() {
    let parameter = json!({ "name": "key", "in": "header", "required": true, "schema": {} });
    for (change, expected) in [
        (("/paths", "/locks", json!(null)), "POST /locks is missing"),
        (
            (CALL, "x-permission", json!("admin")),
            "POST /locks: `permission` was null",
        ),
        (
            (CALL, "parameters", json!([parameter])),
            "header:key is new and required",
        ),
        ((READ, "enum", json!(["new"])), "query:read: `enum` was"),
        (
            (FIELDS, "wait_ms", json!(null)),
            "request.wait_ms is missing",
        ),
        (
            (FIELDS, "session", json!({})),
            "request.session is new and required",
        ),
        (
            (ACQUIRE, "required", json!(["name", "wait_ms"])),
            "wait_ms: `required` was false",
        ),
        ((WAIT, "type", json!("string")), "wait_ms: `type` was"),
        ((WAIT, "maximum", json!(8)), "`maximum` was 9 and is 8"),
        ((WAIT, "minimum", json!(1)), "`minimum` was null and is 1"),
        (
            (WAIT, "description", json!("Default: 5.")),
            "`default` was \"0\" and is \"5\"",
        ),
        ((RESPONSES, "200", json!(null)), "response 200 is missing"),
        (
            (RESPONSES, "409", json!({ "description": "" })),
            "error held is missing",
        ),
        (
            (GRANTED, "properties", json!({})),
            "response 200.fence is missing",
        ),
        (
            (GRANTED, "required", json!([])),
            "fence: `required` was true",
        ),
        ((FENCE, "type", json!("string")), "fence: `type` was"),
        (
            (FENCE, "type", json!(["integer", "null"])),
            "fence: `type` was",
        ),
        ((CODE, "enum", json!(["taken"])), "code: `enum` was"),
        ((FENCE, "type", json!(null)), "fence: `type` was"),
        ((NAME, "enum", json!(["a", "b"])), "name: `enum` was null"),
        (
            (BODY, "content", json!({ "text/plain": {} })),
            "POST /locks request is missing",
        ),
        (
            (RESPONSES, "400", json!({ "description": "`held`: no" })),
            "error held: `400` was null",
        ),
    ] {
        let errors = errors_after(change.clone());
        assert!(errors.contains(expected), "{change:?}: {errors}");
    }
}

#[test]
fn changes_that_do_not_break_clients_are_accepted() {
    let parameter = json!({ "name": "id", "in": "query", "required": true, "schema": {} });
    for change in [
        (
            "/paths",
            "/rings",
            json!({ "get": { "parameters": [parameter] } }),
        ),
        (READ, "enum", json!(["new", "old", "any"])),
        (READ, "enum", json!(null)),
        (FIELDS, "owner", json!({ "type": "string" })),
        (ACQUIRE, "required", json!([])),
        (WAIT, "type", json!(["integer", "null"])),
        (WAIT, "maximum", json!(10)),
        (WAIT, "maximum", json!(null)),
        (
            WAIT,
            "description",
            json!("How long to wait. Default: `0`."),
        ),
        (
            RESPONSES,
            "410",
            json!({ "description": "`gone`: the session has ended" }),
        ),
        (
            "/components/schemas/Granted/properties",
            "mode",
            json!({ "type": "string" }),
        ),
        (CODE, "enum", json!(["held", "gone"])),
    ] {
        assert_eq!(errors_after(change.clone()), "", "{change:?}");
    }
}
