//! Notices that a server has gone silent while requests wait there for a lock.
//!
//! Such a request can take 25 s, so it has no short timeout. If its server is paused or
//! unreachable, the cluster may have granted the lock long before the client learns of it. So the
//! client asks the server for a sign of life. Without one, all its requests that wait there are
//! repeated at another server. They keep their keys, and so their positions in the queue.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::answer::{Answer, Decode, no_answer};
use crate::client::Client;
use crate::connection::Method;
use crate::endpoints::Server;
use crate::error::Error;
use crate::request::{Request, Wait};
use crate::wire::{Certainty, route};

/// How often a server is asked, by all waiting requests of this client together.
pub(crate) const ASKED_EVERY: Duration = Duration::from_secs(1);
/// How long the answer can take.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);

impl Client {
    /// Sends a request to one server. If the request waits for a lock, it fails as soon as the
    /// server is silent.
    pub(crate) async fn attempt_while_alive<T>(
        &self,
        server: &Arc<Server>,
        request: &Request,
        decode: Decode<T>,
        certainty: &mut Certainty,
    ) -> Result<Answer<T>, Error> {
        let attempt = self.attempt(server, request, decode, certainty);
        if request.wait == Wait::No {
            return attempt.await;
        }
        tokio::select! {
            biased;
            answer = attempt => answer,
            () = self.silence_of(server) => {
                let why = "does not respond any more";
                Err(no_answer(server, request.timeout, why, Certainty::Unknown))
            }
        }
    }

    /// Waits until the server is silent.
    async fn silence_of(&self, server: &Server) {
        let mut silences = server.silences.subscribe();
        let ask = async {
            loop {
                sleep(ASKED_EVERY).await;
                if server.may_be_asked(Instant::now()) {
                    let request = self.request(Method::Get, route::HEALTHZ.to_owned(), Vec::new());
                    let (decode, mut certainty) = (|_, _: &[u8]| Ok(()), Certainty::NoEffect);
                    let answer = self.send::<()>(server, &request, decode, &mut certainty);
                    // An error response is a sign of life, too.
                    if let Err(_) | Ok(Err(Error::NoAnswer { .. })) =
                        timeout(ANSWER_WITHIN, answer).await
                    {
                        self.inner.endpoints.silent(server);
                    }
                }
            }
        };
        tokio::select! {
            biased;
            _ = silences.changed() => {}
            () = ask => {}
        }
    }
}
