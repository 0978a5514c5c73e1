//! Sends one HTTP request on a pooled or new connection, and processes the response.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Transport;
use super::connection::{Call, Connection};
use super::endpoints::Server;
use super::request::Request;
use super::response::ClusterId;
use super::result::{Decode, TimedResponse, check_from_node, decode_body, no_answer};
use super::token::Token;
use crate::countdown::BootTime;
use crate::error::{Error, Source};
use crate::wire::Certainty;

impl Transport {
    /// Records the cluster that a response names, and fails if it is not this client's cluster.
    pub(super) fn check_cluster(
        &self,
        server: &Server,
        cluster: Option<ClusterId>,
        timeout: Duration,
    ) -> Result<(), Error> {
        self.endpoints
            .record_response(server, cluster)
            .map_err(|why| {
                if self.endpoints.are_all_foreign() {
                    // All endpoints belong to a different cluster, so the cluster has been
                    // recreated and retrying cannot succeed.
                    Error::Distrusted {
                        server: server.endpoint.url().to_owned(),
                        certainty: Certainty::Unknown,
                        source: Source::new(why),
                    }
                } else {
                    no_answer(server, timeout, why, Certainty::Unknown)
                }
            })
    }

    /// Sends a request or a batch, on an idle connection if one is available.
    ///
    /// The server may have closed the idle connection in the meantime, so a request that gets no
    /// response is sent again on a new connection. In that case, `certainty` is set to `Unknown`,
    /// because the first transmission may have taken effect.
    pub(crate) async fn send<T>(
        &self,
        server: &Server,
        request: &Request,
        decode: Decode<T>,
        certainty: &mut Certainty,
    ) -> Result<TimedResponse<T>, Error> {
        if let Some(idle) = server.take_idle(request.pool) {
            match self.exchange(server, idle, request, decode).await {
                Err(Error::NoAnswer { .. }) => {
                    *certainty = Certainty::Unknown;
                    server.close_idle();
                }
                result => return result,
            }
        }
        let connection = self.connect(server).await?;
        self.exchange(server, connection, request, decode).await
    }

    /// Opens a new connection to `server`. A TLS error, such as an untrusted certificate, is
    /// reported as `Distrusted`.
    pub(crate) async fn connect(&self, server: &Server) -> Result<Connection, Error> {
        self.endpoints.prefetch();
        let token = self.token.as_ref().map(Token::get);
        Connection::open(&server.endpoint, token.as_deref(), self.timeouts.connect)
            .await
            .map_err(|error| match error.kind() {
                std::io::ErrorKind::InvalidData => Error::Distrusted {
                    server: server.endpoint.url().to_owned(),
                    certainty: Certainty::NoEffect,
                    source: Source::new(error),
                },
                _ => no_answer(server, self.timeouts.call, error, Certainty::NoEffect),
            })
    }

    /// Sends a request on `connection`, records the cluster ID, leader and revision that the
    /// response reports, and decodes the body.
    async fn exchange<T>(
        &self,
        server: &Server,
        mut connection: Connection,
        request: &Request,
        decode: Decode<T>,
    ) -> Result<TimedResponse<T>, Error> {
        let call = Call {
            method: request.method,
            path: &request.path,
            key: request.key.as_deref(),
            seen: request.seen,
            prefer: request.wait.preference(),
            body: &request.body,
        };
        // An access token in a file may have been rotated since the connection was opened.
        let token = self.token.as_ref();
        if let Some(token) = token.filter(|token| token.file.is_some()) {
            connection.set_token(&server.endpoint, &token.get());
        }

        request.set_effect(true);
        let sent = BootTime::now();
        let response = connection
            .call(call)
            .await
            .map_err(|error| no_answer(server, request.timeout, error, Certainty::Unknown))?;
        check_from_node(&response)?;

        let status = response.status;
        let revision = response.revision;
        self.check_cluster(server, response.cluster, request.timeout)?;

        if let Some(leader) = response.leader {
            self.endpoints.set_leader(leader, server);
        }
        if let Some(revision) = revision {
            self.revision.fetch_max(revision, Ordering::Relaxed);
        }

        // A node at its connection limit responds without the headers of its cluster.
        if status == 429 && response.cluster.is_none() {
            self.endpoints.failed(server);
        }

        let body = decode_body(status, response.body, decode);
        // Return the connection to the pool only if this is still the preferred server. Otherwise,
        // the connection would stay open without being used.
        if std::ptr::eq(server, &*self.endpoints.pick()) {
            server.keep(request.pool, connection);
        }
        Ok(TimedResponse {
            sent,
            revision,
            body: body?,
        })
    }
}
