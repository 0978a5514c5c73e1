//! A reader of server-sent events.

use std::net::SocketAddr;

use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::raw::{Response, TIMEOUT, request};

/// An event of a stream.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Event {
    pub(crate) id: Option<String>,
    pub(crate) event: String,
    pub(crate) data: Value,
}

/// An open stream.
pub(crate) struct Stream {
    connection: TcpStream,
    /// Received chunks of the body that are not decoded yet.
    unread: Vec<u8>,
    /// The decoded body, without the events that were already returned.
    text: String,
    pub(crate) head: Response,
}

impl Stream {
    /// Opens a stream, and checks its response.
    pub(crate) async fn open(to: SocketAddr, path: &str, headers: &str) -> Self {
        let mut connection = TcpStream::connect(to).await.unwrap();
        let request = request("GET", path, headers, "");
        connection.write_all(&request).await.unwrap();
        let mut unread = Vec::new();
        let end = loop {
            if let Some(at) = find(&unread, b"\r\n\r\n") {
                break at + 4;
            }
            let read = timeout(TIMEOUT, connection.read_buf(&mut unread)).await;
            assert!(
                read.expect("the response arrives in time").unwrap() > 0,
                "{unread:?}"
            );
        };
        let rest = unread.split_off(end);
        let head = Response::parse(std::str::from_utf8(&unread).unwrap());
        assert_eq!(head.status, 200, "{head:?}");
        assert_eq!(head.header("content-type"), Some("text/event-stream"));
        assert_eq!(head.header("x-accel-buffering"), Some("no"));
        assert_eq!(head.header("transfer-encoding"), Some("chunked"));
        Self {
            connection,
            unread: rest,
            text: String::new(),
            head,
        }
    }

    /// The next event, or `None` at the end of the stream.
    pub(crate) async fn next(&mut self) -> Option<Event> {
        loop {
            let block = self.block().await?;
            if let Some(event) = parse_event(&block) {
                return Some(event);
            }
        }
    }

    /// Reads events up to and including the first one that matches.
    pub(crate) async fn until(&mut self, wanted: impl Fn(&Event) -> bool) -> Vec<Event> {
        let mut seen = Vec::new();
        loop {
            let next = self.next().await;
            let next = next.unwrap_or_else(|| panic!("the stream ended after {seen:?}"));
            let found = wanted(&next);
            seen.push(next);
            if found {
                return seen;
            }
        }
    }

    /// Reads the lines up to the next empty one. Returns `None` at the end of the stream.
    async fn block(&mut self) -> Option<String> {
        loop {
            if let Some(at) = self.text.find("\n\n") {
                return Some(self.text.drain(..at + 2).collect());
            }
            self.chunk().await?;
        }
    }

    /// Reads the next chunk of the body.
    async fn chunk(&mut self) -> Option<()> {
        let (length, from) = loop {
            if let Some(at) = find(&self.unread, b"\r\n") {
                let length = std::str::from_utf8(&self.unread[..at]).unwrap();
                break (usize::from_str_radix(length, 16).unwrap(), at + 2);
            }
            self.more().await?;
        };
        while self.unread.len() < from + length + 2 {
            self.more().await?;
        }
        let chunk = &self.unread[from..from + length];
        self.text.push_str(std::str::from_utf8(chunk).unwrap());
        self.unread.drain(..from + length + 2);
        (length > 0).then_some(())
    }

    async fn more(&mut self) -> Option<()> {
        let read = timeout(TIMEOUT, self.connection.read_buf(&mut self.unread)).await;
        // A killed node resets its connections, which also ends the stream.
        let read = read.expect("an event arrives in time").unwrap_or(0);
        (read > 0).then_some(())
    }
}

fn find(bytes: &[u8], what: &[u8]) -> Option<usize> {
    bytes.windows(what.len()).position(|here| here == what)
}

/// Parses an event. Returns `None` for a comment or the retry time.
fn parse_event(block: &str) -> Option<Event> {
    let field = |name: &str| {
        let mut lines = block.lines();
        let value = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        value.map(str::to_owned)
    };
    Some(Event {
        id: field("id"),
        event: field("event")?,
        data: serde_json::from_str(&field("data")?).unwrap(),
    })
}
