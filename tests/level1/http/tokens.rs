//! Tokens with rules and quotas: a client sees and changes only what belongs to it.

use lockring::access::Tokens;
use lockring::config::{Pattern, Permission, Quotas, Rule, Token};
use lockring_core::Usage;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::node::{Node, Options, POLL_WINDOW};
use super::raw::{Response, raw, request};

/// A token that allows the locks `{name}/*` and the ring `{name}`. Its text is `{name}`, too.
fn token(name: &str, quotas: Quotas) -> Token {
    let pattern = |text: String| Some(Pattern(text));
    let allow = vec![Permission::Read, Permission::Lock];
    Token {
        name: name.to_owned(),
        sha256: Some(Sha256::digest(name).into()),
        rules: vec![Rule {
            locks: pattern(format!("{name}/*")),
            rings: pattern(name.to_owned()),
            allow,
        }],
        quotas,
        ..Token::default()
    }
}

async fn node_for(tokens: Vec<Token>) -> Node {
    let options = Options {
        tokens: Tokens::new(tokens),
        ..Options::default()
    };
    Node::with(options, POLL_WINDOW).await
}

async fn call(node: &Node, token: &str, method: &str, path: &str, body: Value) -> Response {
    let body = match body {
        Value::Null => String::new(),
        body => body.to_string(),
    };
    let headers = format!("authorization: Bearer {token}\r\n");
    raw(node.at, &request(method, path, &headers, &body)).await
}

#[tokio::test]
async fn token_gives_no_access_to_what_belongs_to_another() {
    let quotas = Quotas::default();
    let node = node_for(vec![token("a", quotas), token("b", quotas)]).await;
    let call = async |token, method, path: &str, body| call(&node, token, method, path, body).await;
    let open = async |token| {
        let opened = call(token, "POST", "/v1/sessions", json!({})).await;
        opened.success(201)["session"].as_str().unwrap().to_owned()
    };
    let a = open("a").await;
    let b = open("b").await;
    let body = json!({"session": a});
    let held = call("a", "POST", "/v1/locks/a%2F1/acquire", body).await;
    let fence = held.success(200)["fence"].clone();
    let body = json!({"session": b});
    let own = call("b", "POST", "/v1/locks/b%2F1/acquire", body).await;
    own.success(200);

    let write = json!({"session": a, "fence": fence, "version": 0, "text": "secret"});
    let saved = call("a", "PUT", "/v1/locks/a%2F1/checkpoint", write.clone()).await;
    saved.success(200);
    let listed = call("b", "GET", "/v1/checkpoints", Value::Null).await;
    assert_eq!(listed.success(200)["checkpoints"], json!([]));

    // Only the first lock belongs to `b`.
    let wants = json!([{"lock": "b/2"}, {"lock": "a/2"}]);
    for (method, path, body) in [
        // Locks and rings of `a`, and reads of the whole cluster.
        ("POST", "/v1/locks/a%2F2/acquire", json!({"session": b})),
        ("POST", "/v1/acquire", json!({"session": b, "locks": wants})),
        ("GET", "/v1/locks/a%2F1", Value::Null),
        ("POST", "/v1/acquire-any", json!({"locks": ["b/2", "a/2"]})),
        ("GET", "/v1/locks/a%2F1/checkpoint", Value::Null),
        ("PUT", "/v1/locks/a%2F1/checkpoint", write.clone()),
        // Only an operator may delete a checkpoint without holding its lock.
        ("DELETE", "/v1/locks/b%2F1/checkpoint", Value::Null),
        ("GET", "/v1/locks/a%2F1/history", Value::Null),
        ("GET", "/v1/locks/a%2F1/why", Value::Null),
        ("GET", "/v1/events", Value::Null),
        ("GET", "/v1/events?prefix=a%2F", Value::Null),
        // Without the `/`, the prefix also includes locks such as `bc/1`.
        ("GET", "/v1/events?prefix=b", Value::Null),
        ("GET", "/v1/sessions", Value::Null),
        ("GET", "/metrics", Value::Null),
        ("PUT", "/v1/rings/a/members/one", json!({"session": b})),
        ("GET", "/v1/rings/a", Value::Null),
        ("POST", "/v1/rings/a/members/one/drain", Value::Null),
        // The session of `a`.
        ("POST", "/v1/locks/b%2F2/acquire", json!({"session": a})),
        ("POST", &format!("/v1/sessions/{a}/renew"), Value::Null),
        ("GET", &format!("/v1/sessions/{a}"), Value::Null),
        ("GET", &format!("/v1/sessions/{a}/events"), Value::Null),
        ("DELETE", &format!("/v1/sessions/{a}"), Value::Null),
    ] {
        let refused = call("b", method, path, body).await;
        refused.problem(403, "forbidden");
    }
    let release = json!({"session": a, "fence": fence});
    let refused = call("b", "POST", "/v1/locks/a%2F1/release", release).await;
    refused.problem(403, "forbidden");

    let locks = call("b", "GET", "/v1/locks", Value::Null)
        .await
        .success(200);
    let locks = locks["locks"].as_array().unwrap();
    assert_eq!(locks.len(), 1, "{locks:?}");
    assert_eq!(locks[0]["lock"], "b/1");
    for (name, session) in [("b", &b), ("a", &a)] {
        let path = format!("/v1/rings/{name}/members/one");
        let joined = call(name, "PUT", &path, json!({"session": session})).await;
        joined.success(200);
    }
    let rings = call("b", "GET", "/v1/rings", Value::Null)
        .await
        .success(200);
    assert_eq!(rings["rings"].as_array().unwrap().len(), 1, "{rings}");
    node.stop().await;
}

#[tokio::test]
async fn top_and_history_have_only_the_locks_of_the_token() {
    let quotas = Quotas::default();
    let node = node_for(vec![token("a", quotas), token("b", quotas)]).await;
    for token in ["a", "b"] {
        let path = format!("/v1/locks/{token}%2F1/acquire");
        call(&node, token, "POST", &path, json!({}))
            .await
            .success(200);
    }
    for (path, list) in [("/v1/top", "locks"), ("/v1/history", "events")] {
        let listed = async || {
            let page = call(&node, "b", "GET", path, Value::Null)
                .await
                .success(200);
            page[list]
                .as_array()
                .filter(|rows| !rows.is_empty())
                .cloned()
        };
        let rows = jepsen_lite::wait_for(path, super::raw::TIMEOUT, listed)
            .await
            .unwrap();
        assert_eq!((rows.len(), &rows[0]["lock"]), (1, &json!("b/1")));
    }
    node.stop().await;
}

#[tokio::test]
async fn renewal_accepts_unknown_sessions_but_not_those_of_other_tokens() {
    let quotas = Quotas::default();
    let node = node_for(vec![token("a", quotas), token("b", quotas)]).await;
    let open = async |token| {
        let opened = call(&node, token, "POST", "/v1/sessions", json!({})).await;
        opened.success(201)["session"].clone()
    };
    let own = open("a").await;
    let foreign = open("b").await;
    let unknown = "0".repeat(32);
    let renew = async |sessions: Value| {
        let body = json!({ "sessions": sessions });
        call(&node, "a", "POST", "/v1/sessions/renew", body).await
    };
    let renewed = renew(json!([unknown, own])).await.success(200);
    assert_eq!(renewed["sessions"][0]["cause"], "never_existed");
    assert!(renewed["sessions"][1]["expires_in_ms"].is_u64());
    let rows = &renew(json!([foreign, own])).await.success(200)["sessions"];
    let refused =
        json!({"session": foreign, "error": "forbidden", "expires_in_ms": 0, "leases": 0});
    assert!(rows[0] == refused && rows[1]["expires_in_ms"].as_u64() > Some(0));
    node.stop().await;
}

#[tokio::test]
async fn error_names_the_exceeded_quota() {
    let quotas = Quotas {
        usage: Usage {
            sessions: 2,
            leases: 1,
            waits: 1,
            ..Usage::UNLIMITED
        },
        requests_per_second: 1_000,
    };
    let node = node_for(vec![token("a", quotas), token("b", Quotas::default())]).await;
    let post = async |path: &str, body| call(&node, "a", "POST", path, body).await;
    let open_with_key = async || {
        let headers = "authorization: Bearer a\r\nidempotency-key: first\r\n";
        raw(node.at, &request("POST", "/v1/sessions", headers, "{}")).await
    };
    let first = open_with_key().await.success(201);
    post("/v1/sessions", json!({})).await.success(201);
    let third = post("/v1/sessions", json!({})).await;
    assert_eq!(third.problem(429, "limit")["limit"], "sessions");
    // An acquire without a session opens one.
    let lone = post("/v1/locks/a%2F1/acquire", json!({})).await;
    assert_eq!(lone.problem(429, "limit")["limit"], "sessions");

    let wants = json!([{"lock": "a/1"}, {"lock": "a/2"}]);
    let two = json!({"session": first["session"], "locks": wants});
    let two = post("/v1/acquire", two).await;
    assert_eq!(two.problem(429, "limit")["limit"], "leases");
    let session = json!({"session": first["session"]});
    let held = post("/v1/locks/a%2F1/acquire", session.clone()).await;
    let second = post("/v1/locks/a%2F2/acquire", session.clone()).await;
    assert_eq!(second.problem(429, "limit")["limit"], "leases");

    // Repeated requests do not count again.
    let again = post("/v1/locks/a%2F1/acquire", session).await;
    assert_eq!(again.success(200)["fence"], held.success(200)["fence"]);
    let again = open_with_key().await.success(201);
    assert_eq!(again["session"], first["session"]);
    // The quotas of one token do not affect another.
    call(&node, "b", "POST", "/v1/sessions", json!({}))
        .await
        .success(201);
    node.stop().await;
}

#[tokio::test]
async fn requests_above_the_rate_are_rejected() {
    let quotas = Quotas {
        requests_per_second: 1,
        ..Quotas::default()
    };
    let node = node_for(vec![token("a", quotas)]).await;
    let mut limits = Vec::new();
    for _ in 0..20 {
        let answer = call(&node, "a", "GET", "/v1/locks", Value::Null).await;
        if answer.status == 429 {
            limits.push(answer.problem(429, "limit")["limit"].clone());
        }
    }
    // On a busy machine, the 20 requests can take several seconds, and one in each second is
    // allowed.
    assert!(limits.len() > 5, "{limits:?}");
    assert_eq!(limits[0], "requests_per_second");
    node.stop().await;
}

#[tokio::test]
async fn owner_label_gives_no_access_to_the_lease_of_another_token() {
    let quotas = Quotas::default();
    let other = Token {
        rules: token("a", quotas).rules,
        ..token("other", quotas)
    };
    let node = node_for(vec![token("a", quotas), other, token("b", quotas)]).await;
    let post = async |token, action, body| {
        let path = format!("/v1/locks/a%2F1/{action}");
        call(&node, token, "POST", &path, body).await
    };
    let reclaim = || json!({"owner": "ci", "reclaim": true, "ttl_ms": 3_600_000});

    let granted = post("a", "acquire", reclaim()).await.success(200);
    let release = || json!({"owner": "ci", "fence": granted["fence"]});
    post("other", "acquire", reclaim())
        .await
        .problem(409, "held");
    post("other", "release", release())
        .await
        .problem(412, "fence_stale");
    post("b", "release", release())
        .await
        .problem(403, "forbidden");
    post("a", "release", release()).await.success(200);
    node.stop().await;
}
