//! The OpenAPI document matches the node that serves it.

use std::collections::BTreeSet;

use super::node::Node;

/// A path with its parameters filled in. `id` is the id of a session or of a node.
fn fill(path: &str) -> String {
    let session = "0".repeat(32);
    if path.starts_with("/v1/sessions") {
        path.replace("{id}", &session)
    } else {
        path.replace("{id}", "9")
            .replace("{name}", "a%2Fb")
            .replace("{ring}", "r")
            .replace("{member}", "m")
    }
}

#[tokio::test]
async fn documented_paths_support_exactly_the_documented_methods() {
    let node = Node::alone().await;
    let document = node.get("/openapi.json").await.success(200);
    assert_eq!(document["openapi"], "3.1.0");
    let paths = document["paths"].as_object().unwrap();
    assert!(!paths.is_empty());
    for (path, methods) in paths {
        let described: BTreeSet<String> = methods
            .as_object()
            .unwrap()
            .keys()
            .map(|method| method.to_ascii_uppercase())
            .collect();
        let answer = node.call("OPTIONS", &fill(path), "").await;
        assert_eq!(answer.status, 204, "{path}");
        let allow = answer.header("allow").unwrap();
        let served: BTreeSet<String> = allow
            .split(", ")
            .filter(|method| !["HEAD", "OPTIONS"].contains(method))
            .map(str::to_owned)
            .collect();
        assert_eq!(described, served, "{path}");
    }
    node.stop().await;
}

#[tokio::test]
async fn responses_have_documented_statuses_and_content_types() {
    let node = Node::alone().await;
    let document = node.get("/openapi.json").await.success(200);

    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, call) in methods.as_object().unwrap() {
            let method = method.to_ascii_uppercase();
            let answers = call["responses"].as_object().unwrap();
            // Streams do not end, and files are not text, so only their head is requested.
            let kinds = ["text/event-stream", "application/octet-stream"];
            let only_head = kinds.iter().any(|kind| {
                let success = answers.get("200");
                success.is_some_and(|success| !success["content"][*kind].is_null())
            });
            let method = if only_head { "HEAD".to_owned() } else { method };

            for body in ["", "[]", "{"] {
                let body = if matches!(&*method, "GET" | "HEAD") {
                    ""
                } else {
                    body
                };
                let answer = node.call(&method, &fill(path), body).await;

                let status = answer.status.to_string();
                let documented = answers.get(&status);
                let documented =
                    documented.unwrap_or_else(|| panic!("{method} {path}: {answer:?}"));
                let kind = answer.header("content-type").unwrap();
                let kind = kind.split(';').next().unwrap();
                assert!(
                    documented["content"].get(kind).is_some(),
                    "{method} {path}: {kind}"
                );
            }
        }
    }

    node.stop().await;
}

#[tokio::test]
async fn pages_load_nothing_from_other_servers() {
    let node = Node::alone().await;
    for (path, calls) in [("/docs", "/openapi.json"), ("/ui", "/v1/locks")] {
        let page = node.get(path).await;
        assert_eq!(page.status, 200);
        assert_eq!(
            page.header("content-type"),
            Some("text/html; charset=utf-8")
        );
        assert!(page.body.contains(calls));
        for foreign in ["http://", "https://", "=\"//"] {
            assert!(!page.body.contains(foreign), "{path}: {foreign}");
        }
    }
    node.stop().await;
}
