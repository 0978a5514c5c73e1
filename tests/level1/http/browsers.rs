//! Requests that a browser sends because of a web page of another site.

use super::node::Node;
use super::raw::{Response, raw, request};

async fn post(node: &Node, headers: &str) -> Response {
    let head = format!("POST /v1/sessions HTTP/1.1\r\nconnection: close\r\n{headers}");
    let request = format!("{head}content-length: 0\r\n\r\n");
    raw(node.at, request.as_bytes()).await
}

#[tokio::test]
async fn forms_are_rejected() {
    let node = Node::alone().await;
    for form in [
        "application/x-www-form-urlencoded",
        "multipart/form-data; boundary=x",
        "Text/Plain;charset=UTF-8",
    ] {
        let headers = format!("host: 127.0.0.1\r\ncontent-type: {form}\r\n");
        let answer = post(&node, &headers).await;
        answer.problem(415, "unsupported_media_type");
    }
    // Without a body, curl sends no content type.
    post(&node, "host: 127.0.0.1\r\n").await.success(201);
    node.stop().await;
}

/// Regression test: Ruby, PHP and wget send this type even without a body.
#[tokio::test]
async fn session_is_renewed_and_closed_with_the_content_type_of_a_form() {
    let node = Node::alone().await;
    let session = format!("/v1/sessions/{}", node.session("ruby").await);
    let renew = format!("{session}/renew");
    let send = async |method, path: &str, headers: &str| {
        let headers = format!("content-type: application/x-www-form-urlencoded\r\n{headers}");
        raw(node.at, &request(method, path, &headers, "")).await
    };

    let from_a_page = send("POST", &renew, "origin: https://evil.example\r\n").await;
    from_a_page.problem(403, "forbidden");
    send("POST", &renew, "").await.success(200);
    send("DELETE", &session, "").await.success(200);
    node.stop().await;
}

#[tokio::test]
async fn writes_from_other_sites_are_rejected() {
    let node = Node::alone().await;
    let host = "host: 127.0.0.1:7420\r\n";
    for foreign in [
        "origin: https://evil.example\r\n",
        "origin: null\r\n",
        "origin: http://127.0.0.1:3000\r\n",
        "sec-fetch-site: cross-site\r\n",
        "sec-fetch-site: same-site\r\norigin: http://127.0.0.1:3000\r\n",
    ] {
        let answer = post(&node, &format!("{host}{foreign}")).await;
        answer.problem(403, "forbidden");
    }
    for own in [
        "origin: http://127.0.0.1:7420\r\n",
        "sec-fetch-site: same-origin\r\norigin: http://127.0.0.1:7420\r\n",
        "sec-fetch-site: none\r\n",
    ] {
        post(&node, &format!("{host}{own}")).await.success(201);
    }
    node.stop().await;
}

#[tokio::test]
async fn foreign_host_names_are_rejected_if_no_tokens_are_configured() {
    // A web page can let its own host name point to the address of a node (DNS rebinding). For the
    // browser, the node then belongs to the site of that page.
    let node = Node::alone().await;
    let get = async |host: &str| {
        let request =
            format!("GET /v1/locks HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
        raw(node.at, request.as_bytes()).await
    };
    for host in [
        "evil.example",
        "evil.example:7420",
        "127.0.0.1.evil.example",
    ] {
        get(host).await.problem(403, "forbidden");
    }
    for host in [
        "localhost:7420",
        "lockring",
        "app.localhost",
        "[::1]:7420",
        "10.0.0.1",
    ] {
        get(host).await.success(200);
    }
    node.stop().await;
}
