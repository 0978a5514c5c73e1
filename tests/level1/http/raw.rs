//! An HTTP client that can also send invalid requests.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Timeout for responses in these tests.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// A response.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: u16,
    headers: Vec<(String, String)>,
    pub(crate) body: String,
}

impl Response {
    pub(crate) fn parse(text: &str) -> Self {
        let (head, body) = text.split_once("\r\n\r\n").expect("a whole head");
        let mut lines = head.split("\r\n");
        let status = lines.next().unwrap().split(' ').nth(1).unwrap();
        let headers = lines.map(|line| {
            let (name, value) = line.split_once(": ").expect("a header");
            (name.to_ascii_lowercase(), value.to_owned())
        });
        Self {
            status: status.parse().unwrap(),
            headers: headers.collect(),
            body: body.to_owned(),
        }
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let found = self.headers.iter().find(|(here, _)| here == name);
        found.map(|(_, value)| value.as_str())
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|_| panic!("not JSON: {self:?}"))
    }

    pub(crate) fn revision(&self) -> u64 {
        let revision = self.header("lockring-revision");
        revision
            .unwrap_or_else(|| panic!("no revision: {self:?}"))
            .parse()
            .unwrap()
    }

    /// Checks that the response is a success with this status, and returns its body.
    pub(crate) fn success(&self, status: u16) -> Value {
        assert_eq!(self.status, status, "{self:?}");
        assert_eq!(self.header("content-type"), Some("application/json"));
        self.revision();
        self.json()
    }

    /// Checks that the response is a complete error with this code, and returns its body.
    pub(crate) fn problem(&self, status: u16, code: &str) -> Value {
        assert_eq!(self.status, status, "{self:?}");
        let problem = self.json();
        assert_eq!(problem["code"], code, "{self:?}");
        assert_eq!(problem["status"], status, "{self:?}");
        assert_eq!(problem["type"], format!("urn:lockring:problem:{code}"));
        assert_eq!(
            self.header("content-type"),
            Some("application/problem+json")
        );
        assert!(problem["title"].is_string(), "{self:?}");
        assert!(problem["detail"].is_string(), "{self:?}");
        let unknown = matches!(code, "indeterminate" | "internal" | "lease_ended");
        let certainty = if unknown { "unknown" } else { "no_effect" };
        assert_eq!(problem["certainty"], certainty);
        problem
    }
}

/// Sends these bytes over a new connection and reads the response.
pub(crate) async fn raw(to: SocketAddr, bytes: &[u8]) -> Response {
    let mut stream = TcpStream::connect(to).await.unwrap();
    // The node may reject the request and close the connection before everything is written.
    let _ = stream.write_all(bytes).await;
    read(&mut stream).await
}

/// Reads a response until the node closes the connection.
pub(crate) async fn read(stream: &mut TcpStream) -> Response {
    let mut answer = Vec::new();
    let end = timeout(TIMEOUT, stream.read_to_end(&mut answer)).await;
    let end = end.expect("the node closes in time");
    // A node that rejects a request can reset the connection after its response.
    assert!(end.is_ok() || !answer.is_empty(), "{end:?}");
    Response::parse(std::str::from_utf8(&answer).unwrap())
}

/// A request that opens a session needs a UUID in its key, but tests use short names. A key that is
/// too long for the addition remains unchanged.
pub(crate) fn with_uuid(key: &str) -> String {
    match key.len() {
        ..32 => format!("{key}-{:032}", 0),
        _ => key.to_owned(),
    }
}

/// A request as bytes, with `connection: close`.
pub(crate) fn request(method: &str, path: &str, headers: &str, body: &str) -> Vec<u8> {
    let pad = |line: &str| match line.strip_prefix("idempotency-key: ").map(str::trim_end) {
        Some(key) if !key.is_empty() => format!("idempotency-key: {}\r\n", with_uuid(key)),
        _ => line.to_owned(),
    };
    let headers: String = headers.split_inclusive("\r\n").map(pad).collect();
    let json = match body {
        "" => String::new(),
        _ => format!(
            "content-type: application/json\r\ncontent-length: {}\r\n",
            body.len()
        ),
    };
    format!(
        "{method} {path} HTTP/1.1\r\nhost: lockring\r\nconnection: close\r\n\
         {headers}{json}\r\n{body}"
    )
    .into_bytes()
}
