//! HTTP requests, generated from the OpenAPI document.

use serde_json::{Map, Value, json};

use super::node::{Node, Port, Request};
use super::sizes::{REQUEST_BYTES, Sizes};
use crate::support::calls::fresh_key;

/// A method, a path with its query, and a body.
type Call = (String, String, String);

fn post(path: &str, body: &Value) -> Call {
    ("POST".into(), path.into(), body.to_string())
}

/// The calls on one connection.
fn pipeline(calls: impl IntoIterator<Item = Call>) -> Request {
    let mut text = String::new();
    for (method, path, body) in calls {
        let length = body.len();
        text += &format!(
            "{method} {path} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n\
             content-length: {length}\r\n\r\n{body}"
        );
    }
    let head_end = text.rfind("\r\n\r\n").unwrap();
    text.insert_str(head_end, "\r\nconnection: close");
    Request {
        port: Port::Http,
        bytes: text.into(),
    }
}

/// A batch. The bodies need not be valid.
fn batch(calls: impl IntoIterator<Item = Call>) -> Call {
    let part = |(method, path, body): Call| {
        let body = if body.is_empty() { "null" } else { &body };
        // An entry that waits needs a key.
        let key = json!(body.contains("wait_ms").then(fresh_key));
        format!(r#"{{"method":"{method}","path":"{path}","idempotency_key":{key},"body":{body}}}"#)
    };
    let parts: Vec<_> = calls.into_iter().map(part).collect();
    let body = format!(r#"{{"requests":[{}]}}"#, parts.join(","));
    ("POST".into(), "/v1/batch".into(), body)
}

/// A name that has the greatest length, and shares all but its end with the others.
fn long_name(nth: usize) -> String {
    format!("{nth:x>512}")
}

/// Creates the lock `shared` with many holders and waiters, many other locks, and the ring `ring`.
pub(crate) fn preparation(session: &Value) -> Request {
    let value = "\u{1}".repeat(1024);
    let owner = "\"".repeat(128);
    let lease = |mode, wait_ms| {
        json!({
            "mode": mode, "ttl_ms": 3_600_000, "wait_ms": wait_ms, "owner": owner, "value": value
        })
    };
    let shared = |body| batch(vec![post("/v1/locks/shared/acquire", &body); 100]);
    let mut calls = Vec::from_iter((0..10).map(|_| shared(lease("shared", 0))));
    calls.push(shared(lease("exclusive", 3_600_000)));
    let held = json!({"session": session, "value": value});
    let acquire = |nth| post(&format!("/v1/locks/{}/acquire", long_name(nth)), &held);
    calls.extend((0..10).map(|at| batch((100 * at..100 * (at + 1)).map(acquire))));
    let addresses = (0..8).map(|nth| (format!("{nth:x>256}"), json!("\"".repeat(256))));
    let member = json!({"session": session, "addresses": Map::from_iter(addresses)}).to_string();
    let path = |nth| format!("/v1/rings/ring/members/{nth:x>128}");
    calls.extend((0..128).map(|nth| ("PUT".into(), path(nth), member.clone())));
    pipeline(calls)
}

/// A random request: alone, many times in a pipeline, or in a batch.
pub(crate) fn request(sizes: &mut Sizes, node: &Node) -> Request {
    let count = sizes.pick(&[1, 1, 1, 16, 256]);
    let call = Generator { sizes, node }.call(REQUEST_BYTES / count);
    if count > 1 && sizes.one_in(2) {
        pipeline([batch(vec![call; count])])
    } else {
        pipeline(vec![call; count])
    }
}

/// Event streams, and a request that causes many events for them.
pub(crate) fn fan_out(sizes: &mut Sizes, node: &Node, streams: usize) -> (Vec<Request>, Request) {
    let kind = sizes.pick(&["nested", "similar", "same", "history", "ring", "no ring"]);
    let stream = |nth: usize| {
        let prefix = "x".repeat(nth % 500);
        let path = match kind {
            "nested" => format!("/v1/events?prefix={prefix}"),
            "similar" => format!("/v1/events?prefix={prefix}a"),
            "same" => "/v1/events".into(),
            "history" => "/v1/events?after=0".into(),
            "ring" => "/v1/rings/ring/watch".into(),
            _ => format!("/v1/rings/{nth}/watch"),
        };
        pipeline([("GET".into(), path, String::new())])
    };
    let acquire = |at: usize| {
        let lock = |nth| json!({"lock": long_name(1_000 + 128 * at + nth)});
        let locks: Vec<_> = (0..128).map(lock).collect();
        post(
            "/v1/acquire",
            &json!({"session": node.session, "locks": locks}),
        )
    };
    let request = pipeline([batch((0..14).map(acquire))]);
    ((0..streams).map(stream).collect(), request)
}

struct Generator<'a> {
    sizes: &'a mut Sizes,
    node: &'a Node,
}

impl Generator<'_> {
    /// A call with at most about `room` bytes.
    fn call(&mut self, room: usize) -> Call {
        let paths = self.node.openapi["paths"].as_object().unwrap().iter();
        // A change of the cluster would end the run.
        let paths = paths.filter(|(path, _)| !path.starts_with("/v1/cluster/"));
        let operations = paths.flat_map(|(path, methods)| {
            let methods = methods.as_object().unwrap().iter();
            methods.map(move |(method, operation)| (path, method, operation))
        });
        let (path, method, operation) = self.sizes.pick(&operations.collect::<Vec<_>>());

        let lock = self
            .sizes
            .pick(&["shared".into(), "free".into(), long_name(1)]);
        let mut path = path
            .replace("{name}", &lock)
            .replace("{id}", self.node.session.as_str().unwrap())
            .replace("{ring}", "ring")
            .replace("{member}", &format!("{:x>128}", 1));

        for parameter in operation["parameters"].as_array().into_iter().flatten() {
            if parameter["in"] == "query" && (parameter["required"] == true || self.sizes.one_in(2))
            {
                let name = parameter["name"].as_str().unwrap();
                let value = self.valid(name, &parameter["schema"], room.min(10_000));
                let value = serde_json::from_str(&value).unwrap_or(value);
                let value: String = value.bytes().map(|byte| format!("%{byte:02x}")).collect();
                path += &format!(
                    "{}{name}={value}",
                    if path.contains('?') { '&' } else { '?' }
                );
            }
        }

        let body = match &operation["requestBody"]["content"]["application/json"]["schema"] {
            Value::Null => String::new(),
            schema => self.value("", schema, room.saturating_sub(path.len() + 200)),
        };
        (method.to_uppercase(), path, body)
    }

    /// JSON for a field, which is sometimes of the wrong type.
    fn value(&mut self, field: &str, schema: &Value, room: usize) -> String {
        if !self.sizes.one_in(5) {
            return self.valid(field, schema, room);
        }
        let (first, piece, last) = self.sizes.pick(&[
            ("[", "0,", "0]"),
            ("[", "[[0]],", "0]"),
            ("[", r#"{"":0},"#, "0]"),
            ("{", r#""":0,"#, r#""":0}"#),
            ("\"", "\\u0001", "\""),
            ("\"", "\u{10ffff}", "\""),
            ("", "[", ""),
            ("1", "0", ""),
        ]);
        [first, &piece.repeat(room / piece.len()), last].concat()
    }

    /// JSON of the right type, whose size is near its limit.
    fn valid(&mut self, field: &str, schema: &Value, room: usize) -> String {
        if let Some(name) = schema["$ref"].as_str() {
            return self.valid(field, self.node.openapi.pointer(&name[1..]).unwrap(), room);
        }
        if let Some(choices) = schema["oneOf"].as_array() {
            let choice = self.sizes.pick(choices);
            return self.valid(field, &choice, room);
        }
        if let Some(choices) = schema["enum"].as_array() {
            return self.sizes.pick(choices).to_string();
        }

        let limit = |name: &str, usual| schema[name].as_u64().map_or(usual, |it| it as usize);
        match schema["type"].as_str().or(schema["type"][0].as_str()) {
            _ if ["session", "sessions"].contains(&field) && schema["items"].is_null() => {
                self.node.session.to_string()
            }
            _ if field == "prefix" => json!("x".repeat(self.sizes.around(500, room))).to_string(),
            // A longer wait is refused, unless the request asks for status 202.
            _ if field == "wait_ms" => self.sizes.pick(&[0, 25_000]).to_string(),
            Some("object") => self.object(schema, room),
            Some("array") => {
                let count = self.sizes.around(limit("maxItems", 2), room / 8).max(1);
                let item = self.valid(field, &schema["items"], room / count);
                let count = count.min(room / (item.len() + 1));
                // The locks of a list must differ.
                let item = |nth: usize| item.replacen("xxxxxx", &format!("{nth:06}"), 1);
                format!("[{}]", (0..count).map(item).collect::<Vec<_>>().join(","))
            }
            Some("string") => {
                let bytes = self.sizes.around(limit("maxLength", 512), room / 6);
                json!(self.sizes.text(bytes)).to_string()
            }
            Some("boolean") => self.sizes.one_in(2).to_string(),
            _ => {
                let bounds = [limit("minimum", 0), limit("maximum", 16_383)];
                self.sizes.pick(&bounds).to_string()
            }
        }
    }

    fn object(&mut self, schema: &Value, mut room: usize) -> String {
        let mut fields = Vec::new();
        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            let required = schema["required"].as_array();
            if required.is_some_and(|all| all.contains(&json!(name))) || self.sizes.one_in(3) {
                let value = self.value(name, field, room);
                room = room.saturating_sub(value.len());
                fields.push(format!("\"{name}\":{value}"));
            }
        }
        if schema["additionalProperties"].is_object() {
            let count = self.sizes.around(8, room / 14);
            fields.extend((0..count).map(|nth| format!("\"{nth}\":\"x\"")));
        }
        format!("{{{}}}", fields.join(","))
    }
}
