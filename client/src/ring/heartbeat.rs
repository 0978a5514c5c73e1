//! The session of a member.
//!
//! A member stops serving when the countdown of its session ends without a renewal. Unlike the
//! holder of a lock, it can then go on renewing: if the cluster confirms that the session still
//! exists, no other member has got the slots, and the member continues with all of its data. So a
//! cluster that does not respond for a while costs the service only this time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lockring_core::{Owner, SessionId};
use tokio::runtime::Handle;

use crate::calls::{from_json, to_json};
use crate::client::Client;
use crate::connection::Method;
use crate::countdown::{BootTime, countdown_end, lifetime, millis};
use crate::error::{Error, LostCause};
use crate::life::Life;
use crate::wire::{OpenSession, Opened, route};

#[derive(Debug)]
pub(super) struct Heartbeat {
    client: Client,
    pub(super) id: SessionId,
    ttl: Duration,
    /// The end of the countdown: [`BootTime`] in nanoseconds.
    end: AtomicU64,
    life: Option<Life>,
}

/// Closes the session, so that other members get the slots at once.
impl Drop for Heartbeat {
    fn drop(&mut self) {
        let (client, id, life) = (self.client.clone(), self.id, self.life.take());
        // Without a runtime, the session expires.
        if let Ok(runtime) = Handle::try_current() {
            let session_guard = client.sessions.subscribe();
            runtime.spawn(async move {
                if client.close_session(id).await.is_ok()
                    && let Some(life) = life
                {
                    life.end();
                }
                drop(session_guard);
            });
        }
    }
}

impl Heartbeat {
    /// Opens a session. [`Self::keep`] renews it.
    pub(super) async fn open(
        client: &Client,
        ttl: Duration,
        owner: &str,
    ) -> Result<Arc<Self>, Error> {
        let owner = Owner::parse(owner).map_err(|error| Error::invalid("owner", error))?;
        let settings = OpenSession {
            ttl_ms: Some(millis(ttl)),
            owner: Some(owner),
            ..OpenSession::default()
        };
        let path = route::SESSIONS.to_owned();
        let mut request = client.request(Method::Post, path, to_json(&settings));
        let answer = client.call(&mut request, from_json::<Opened>).await?;
        let end = countdown_end(answer.sent, lifetime(answer.body.expires_in_ms));
        let (id, ttl) = (answer.body.session, lifetime(answer.body.ttl_ms));
        Ok(Arc::new(Self {
            client: client.clone(),
            id,
            ttl,
            end: AtomicU64::new(end.nanos()),
            life: client.begin_life(id, ttl).await,
        }))
    }

    /// Whether the session certainly exists.
    pub(super) fn is_valid(&self) -> bool {
        BootTime::now().nanos() < self.end.load(Ordering::Acquire)
    }

    /// Ends the countdown, because the member stops for another reason.
    pub(super) fn stop(&self) {
        self.end.store(0, Ordering::Release);
    }

    /// Renews the session until the cluster has ended it. Calls `changed` after each attempt.
    pub(super) async fn keep(&self, changed: impl Fn()) -> LostCause {
        let mut renewal = self.client.renewal(self.id, self.ttl, BootTime::now());
        loop {
            match renewal.next().await {
                Ok(answer) => {
                    let end = countdown_end(answer.sent, lifetime(answer.body.expires_in_ms));
                    self.end.fetch_max(end.nanos(), Ordering::AcqRel);
                }
                Err(error) => {
                    if let Some(cause) = error.session_lost() {
                        self.stop();
                        return cause;
                    }
                }
            }
            changed();
        }
    }
}
