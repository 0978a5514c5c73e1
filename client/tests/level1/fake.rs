//! A fake server whose responses come from a closure. It records the requests.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use lockring_client::wire::{ErrorCode, Problem};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Timeout for everything that a test waits for.
const TIMEOUT: Duration = Duration::from_secs(30);

/// What the server does after a request.
#[derive(Clone)]
pub(crate) enum Act {
    /// Responds with a status, header lines and a body.
    Reply(u16, String, String),
    /// Responds in the same way, and closes the connection.
    ReplyAndClose(u16, String, String),
    /// Closes the connection without a response.
    Cut,
    /// Sends nothing, and waits until the client closes the connection.
    Hang,
    /// Responds with header lines and a stream, sends this text, and keeps the stream open.
    Stream(String, String),
    /// Responds in the same way, and closes the connection.
    StreamAndClose(String, String),
}

impl Act {
    pub(crate) fn ok(body: impl Into<String>) -> Self {
        Self::Reply(200, String::new(), body.into())
    }

    pub(crate) fn problem(problem: &Problem) -> Self {
        let lines = "content-type: application/problem+json\r\n".to_owned();
        Self::Reply(
            problem.status,
            lines,
            serde_json::to_string(problem).unwrap(),
        )
    }

    pub(crate) fn code(code: ErrorCode) -> Self {
        Self::problem(&Problem::new(code, "test"))
    }
}

/// A request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Request {
    /// Method and path.
    pub(crate) line: String,
    /// The header `Idempotency-Key`.
    pub(crate) key: Option<String>,
    /// The header `Lockring-Seen`.
    pub(crate) revision: Option<String>,
    pub(crate) body: String,
    /// The number of the connection, starting with 0.
    pub(crate) connection: usize,
}

/// What the server has seen.
#[derive(Clone, Debug, Default)]
pub(crate) struct Seen {
    pub(crate) requests: Vec<Request>,
    /// Connections that the client closed before the response or the stream had ended.
    pub(crate) closed: Vec<usize>,
    /// Connections that the client closed between requests.
    pub(crate) closed_idle: Vec<usize>,
}

impl Seen {
    /// The number of requests with this method and path.
    pub(crate) fn count(&self, line: &str) -> usize {
        self.requests
            .iter()
            .filter(|request| request.line == line)
            .count()
    }
}

type Handler = dyn Fn(&Request) -> Act + Send + Sync;

/// A server, which stops when it is dropped.
pub(crate) struct Fake {
    pub(crate) url: String,
    seen: watch::Receiver<Seen>,
    _serving: JoinSet<()>,
}

impl Fake {
    pub(crate) async fn start(act: impl Fn(&Request) -> Act + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (log, seen) = watch::channel(Seen::default());
        let mut serving = JoinSet::new();
        serving.spawn(accept(listener, Arc::new(act), log));
        Self {
            url,
            seen,
            _serving: serving,
        }
    }

    /// A server that does the next of these things after each request, and repeats the last one.
    pub(crate) async fn script(acts: impl IntoIterator<Item = Act>) -> Self {
        let acts = Mutex::new(acts.into_iter().collect::<Vec<_>>());
        Self::start(move |_| {
            let mut acts = acts.lock().unwrap();
            if acts.len() > 1 {
                acts.remove(0)
            } else {
                acts[0].clone()
            }
        })
        .await
    }

    pub(crate) fn seen(&self) -> Seen {
        self.seen.borrow().clone()
    }

    /// Waits until the condition is true.
    pub(crate) async fn until(&self, what: &str, enough: impl Fn(&Seen) -> bool) -> Seen {
        let mut seen = self.seen.clone();
        let waited = tokio::time::timeout(TIMEOUT, seen.wait_for(|seen| enough(seen))).await;
        match waited {
            Ok(seen) => seen.unwrap().clone(),
            Err(_) => panic!("not within {TIMEOUT:?}: {what}; seen: {:#?}", self.seen()),
        }
    }
}

async fn accept(listener: TcpListener, act: Arc<Handler>, log: watch::Sender<Seen>) {
    let mut connections = JoinSet::new();
    for connection in 0..usize::MAX {
        let (stream, _) = listener.accept().await.unwrap();
        connections.spawn(serve(stream, connection, act.clone(), log.clone()));
    }
}

async fn serve(
    mut stream: TcpStream,
    connection: usize,
    act: Arc<Handler>,
    log: watch::Sender<Seen>,
) {
    let mut bytes = Vec::new();
    while let Some(request) = read_request(&mut stream, &mut bytes, connection).await {
        log.send_modify(|seen| seen.requests.push(request.clone()));
        let (status, lines, body, closes) = match act(&request) {
            Act::Reply(status, lines, body) => (status, lines, body, false),
            Act::ReplyAndClose(status, lines, body) => (status, lines, body, true),
            Act::Cut => return,
            Act::Hang => return hang(&mut stream, connection, &log).await,
            Act::Stream(lines, body) => {
                stream
                    .write_all(streamed(&lines, &body).as_bytes())
                    .await
                    .unwrap();
                return hang(&mut stream, connection, &log).await;
            }
            Act::StreamAndClose(lines, body) => {
                stream
                    .write_all(streamed(&lines, &body).as_bytes())
                    .await
                    .unwrap();
                return;
            }
        };

        let length = body.len();
        let reply = format!(
            "HTTP/1.1 {status} X\r\n{OF_A_NODE}{lines}content-length: {length}\r\n\r\n{body}"
        );
        if stream.write_all(reply.as_bytes()).await.is_err() || closes {
            return;
        }
    }

    log.send_modify(|seen| seen.closed_idle.push(connection));
}

/// The header by which a client recognizes a node. A later line replaces it.
const OF_A_NODE: &str = "lockring-revision: 0\r\n";

/// The start of a stream, in one chunk.
fn streamed(lines: &str, body: &str) -> String {
    let head = format!("HTTP/1.1 200 X\r\n{OF_A_NODE}{lines}content-type: text/event-stream\r\n");
    let chunk = format!("{:x}\r\n{body}\r\n", body.len());
    let chunk = if body.is_empty() { "" } else { &chunk };
    format!("{head}transfer-encoding: chunked\r\n\r\n{chunk}")
}

/// Waits until the client closes the connection.
async fn hang(stream: &mut TcpStream, connection: usize, log: &watch::Sender<Seen>) {
    let mut bytes = Vec::new();
    while stream.read_buf(&mut bytes).await.is_ok_and(|read| read > 0) {}
    log.send_modify(|seen| seen.closed.push(connection));
}

/// The next request, or `None` if the client has closed the connection.
async fn read_request(
    stream: &mut TcpStream,
    bytes: &mut Vec<u8>,
    connection: usize,
) -> Option<Request> {
    loop {
        if let Some((request, end)) = parse(bytes, connection) {
            bytes.drain(..end);
            return Some(request);
        }
        if stream.read_buf(bytes).await.ok()? == 0 {
            return None;
        }
    }
}

fn parse(bytes: &[u8], connection: usize) -> Option<(Request, usize)> {
    let head_end = bytes.windows(4).position(|four| four == b"\r\n\r\n")? + 4;
    let head = std::str::from_utf8(&bytes[..head_end]).unwrap();
    let (line, rest) = head.split_once(" HTTP/1.1\r\n").unwrap();
    let header = |name: &str| {
        let mut lines = rest.lines().filter_map(|line| line.split_once(": "));
        lines
            .find(|(found, _)| *found == name)
            .map(|(_, value)| value.to_owned())
    };
    let length = header("content-length").map_or(0, |length| length.parse().unwrap());
    let body = bytes.get(head_end..head_end + length)?;
    let request = Request {
        line: line.to_owned(),
        key: header("idempotency-key"),
        revision: header("lockring-seen"),
        body: String::from_utf8(body.to_vec()).unwrap(),
        connection,
    };
    Some((request, head_end + length))
}
