//! Follows a stream of server-sent events. If the connection breaks or the server becomes
//! unresponsive, the client reconnects, possibly to a different server, and resumes after the last
//! event.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::Transport;
use super::connection::{Call, Connection};
use super::endpoints::Server;
use super::result::{check_from_node, no_answer, rejection};
use super::retry::Backoff;
use super::sse::{Parser, ServerEvent};
use crate::error::Error;
use crate::log::log;
use crate::wire::{Certainty, route};

/// How long a stream can be idle before its server is treated as unreachable or paused. Servers
/// send an SSE comment every second as a heartbeat.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(4);
/// The initial backoff between attempts to open a stream. This is also the delay before
/// reconnecting after an interruption.
const BACKOFF_FIRST: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct EventStream {
    transport: Arc<Transport>,
    pub(crate) path: String,
    /// The position from which to resume: the ID of the last event received or, before the first
    /// event, the revision at which the stream started.
    pub(crate) after: Option<String>,
    open: Option<OpenStream>,
}

#[derive(Debug)]
struct OpenStream {
    server: Arc<Server>,
    connection: Connection,
    parser: Parser,
    /// Whether the response body has ended. The parser may still contain buffered events.
    ended: bool,
}

impl EventStream {
    /// Creates a stream for `path` that starts after the event with the ID `after`. The stream
    /// connects on first use.
    pub(crate) fn new(transport: &Arc<Transport>, path: String, after: Option<String>) -> Self {
        Self {
            transport: transport.clone(),
            path,
            after,
            open: None,
        }
    }

    /// Closes the connection, so that the next read reconnects and resumes after the event with the
    /// ID `after`.
    pub(crate) fn restart(&mut self, after: String) {
        self.after = Some(after);
        self.open = None;
    }

    /// Connects if the stream is not already connected. Retries after temporary errors until the
    /// client's call timeout expires.
    pub(crate) async fn connect(&mut self) -> Result<(), Error> {
        if self.open.is_some() {
            return Ok(());
        }

        let mut path = self.path.clone();
        if let Some(after) = &self.after {
            path.push(if path.contains('?') { '&' } else { '?' });
            path += &format!("after={}", route::segment(after));
        }

        let deadline = Instant::now() + self.transport.timeouts.call;
        let mut backoff = Backoff::new(BACKOFF_FIRST, BACKOFF_MAX);
        let (server, connection, revision) = loop {
            let server = self.transport.endpoints.pick();
            let error = match self.transport.open_stream_at(&server, &path).await {
                Ok((connection, revision)) => break (server, connection, revision),
                Err(error) => error,
            };
            let delay = backoff.next();
            if !error.is_temporary() || Instant::now() + delay >= deadline {
                return Err(error);
            }
            sleep(delay).await;
        };

        // Remember where the stream started, so that no event is missed if the connection breaks
        // before the first event arrives.
        if self.after.is_none() {
            self.after = revision.map(|revision| revision.to_string());
        }
        self.open = Some(OpenStream {
            server,
            connection,
            parser: Parser::default(),
            ended: false,
        });
        Ok(())
    }

    /// Waits for the next event. This method is cancel safe: dropping the future loses no event.
    ///
    /// Fails if the request is rejected, or if no server accepts it within the client's call
    /// timeout. The stream remains usable, and the next call tries to connect again.
    pub(crate) async fn next(&mut self) -> Result<ServerEvent, Error> {
        loop {
            self.connect().await?;
            let open = self.open.as_mut().expect("it is connected");
            let next = open.next().await;
            if let Some(id) = open.parser.last_id() {
                self.after = Some(id.to_owned());
            }
            match next {
                Ok(event) => return Ok(event),
                Err(error) => {
                    if error.kind() == io::ErrorKind::TimedOut {
                        self.transport.endpoints.mark_unresponsive(&open.server);
                    }
                    log!(DEBUG, %error, "event stream interrupted");
                }
            }
            self.open = None;
            sleep(BACKOFF_FIRST).await;
        }
    }
}

impl Transport {
    /// Makes a single attempt to open a stream with a GET request. Returns the connection from
    /// which to read the response body, and the revision at which the stream starts.
    pub(crate) async fn open_stream_at(
        &self,
        server: &Server,
        path: &str,
    ) -> Result<(Connection, Option<u64>), Error> {
        let attempt_timeout = self.timeouts.attempt;
        let failed = |why: io::Error| no_answer(server, attempt_timeout, why, Certainty::NoEffect);
        let open = async {
            let mut connection = self.connect(server).await?;
            let head = connection
                .open_stream(Call::get(path))
                .await
                .map_err(failed)?;
            check_from_node(&head)?;
            self.check_cluster(server, head.cluster, attempt_timeout)
                .map_err(|error| error.with_certainty(Certainty::NoEffect))?;

            let status = head.status;
            let revision = head.revision;
            if status == 200 {
                return Ok((connection, revision));
            }

            // Read the whole body, which describes the error.
            let mut body = Vec::new();
            while !connection.read_stream(&mut body).await.map_err(failed)? {}
            Err(rejection(status, &body).with_certainty(Certainty::NoEffect))
        };

        let opened = timeout(attempt_timeout, open)
            .await
            .unwrap_or_else(|_| Err(failed(io::ErrorKind::TimedOut.into())));
        match &opened {
            Ok(_) => {}
            Err(Error::NoAnswer { .. } | Error::Foreign { .. }) => self.endpoints.failed(server),
            Err(_) => self.endpoints.skip(server),
        }
        opened
    }
}

impl OpenStream {
    /// Waits for the next event. Fails if the stream ends, or is idle for [`READ_TIMEOUT`].
    async fn next(&mut self) -> io::Result<ServerEvent> {
        loop {
            if let Some(event) = self.parser.next()? {
                return Ok(event);
            }
            if self.ended {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let read = self.connection.read_stream(self.parser.buffer());
            self.ended = timeout(READ_TIMEOUT, read).await.map_err(|_| {
                let why = format!("no data received for {READ_TIMEOUT:?}");
                io::Error::new(io::ErrorKind::TimedOut, why)
            })??;
        }
    }
}
