//! Renews a ring member's session, and tracks the session's local deadline.
//!
//! A member stops serving when the local deadline passes without a renewal, because the cluster may
//! have expired the session and reassigned the slots. Unlike a lock holder, the member then keeps
//! trying to renew. A successful renewal proves that the session never expired, so no other member
//! has received the slots, and the member resumes serving with all of its data. A cluster outage
//! therefore interrupts the service only for the duration of the outage.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lockring_core::SessionId;
use tokio::sync::SetOnce;

use crate::client::Client;
use crate::countdown::{BootTime, countdown_end, lifetime, sleep_until};
use crate::error::{Error, LostCause};
use crate::session::renewals::RenewalGroup;
use crate::session::{Session, Settings};

/// The value of `Heartbeat::end` after [`Heartbeat::stop`]. Renewals never overwrite this value.
const STOPPED: u64 = 0;

/// A ring member's session and its local deadline. Dropping a `Heartbeat` closes the session, so
/// that the cluster reassigns the slots without waiting for the TTL to expire.
#[derive(Debug)]
pub(super) struct Heartbeat {
    pub(super) id: SessionId,
    session: Session,
    renewals: Arc<RenewalGroup>,
    /// The local deadline as a [`BootTime`] in nanoseconds, or [`STOPPED`] after [`Self::stop`].
    end: AtomicU64,
    /// Set if a request other than a renewal shows that the session has ended.
    pub(super) gone: SetOnce<LostCause>,
    /// Must be declared after `session`, because fields are dropped in order. Dropping the last
    /// clone of a client waits for the client's sessions to close, so `session` must be dropped
    /// first.
    _client: Client,
}

impl Heartbeat {
    /// Opens a session. The session is renewed only while [`Self::keep_alive`] runs.
    pub(super) async fn open(
        client: &Client,
        ttl: Duration,
        owner: &str,
    ) -> Result<Arc<Self>, Error> {
        let settings = Settings {
            ttl: Some(ttl),
            owner: Some(owner.to_owned()),
            lock_delay: None,
        };
        let session = client.sessions().open(&settings).await?;
        Ok(Arc::new(Self {
            id: session.id,
            end: AtomicU64::new(session.end.nanos()),
            renewals: RenewalGroup::new(client.transport()),
            session,
            gone: SetOnce::new(),
            _client: client.clone(),
        }))
    }

    /// Whether the local deadline is still in the future, so that the session cannot have expired.
    pub(super) fn is_valid(&self) -> bool {
        BootTime::now() < self.end()
    }

    fn end(&self) -> BootTime {
        BootTime::from_nanos(self.end.load(Ordering::Acquire))
    }

    /// Invalidates the session locally and permanently. A renewal that completes later cannot make
    /// the session valid again.
    pub(super) fn stop(&self) {
        self.end.store(STOPPED, Ordering::Release);
    }

    /// Renews the session until the cluster reports that the session has ended, and returns the
    /// cause. Calls `changed` whenever the result of [`Self::is_valid`] may have changed: after
    /// each renewal attempt, and when the local deadline passes.
    pub(super) async fn keep_alive(&self, changed: impl Fn()) -> LostCause {
        let cause = tokio::select! {
            biased;
            cause = self.gone.wait() => cause.clone(),
            cause = self.renew(changed) => cause,
        };
        self.stop();
        cause
    }

    async fn renew(&self, changed: impl Fn()) -> LostCause {
        let mut registration = self.renewals.add(self.id, self.session.ttl, self.end());
        loop {
            let attempt = tokio::select! {
                biased;
                attempt = registration.next() => attempt,
                // Report that the deadline has passed, then keep waiting for the renewal.
                () = sleep_until(self.end()) => {
                    changed();
                    registration.next().await
                }
            };
            match attempt {
                Ok(response) => {
                    let end = countdown_end(response.sent, lifetime(response.body.expires_in_ms));
                    // Responses can arrive out of order, so keep the later of the old and new
                    // deadlines. The result is ignored, because the update fails only if the
                    // session has been stopped, and a stopped session must remain invalid.
                    let extend = |old| (old != STOPPED).then(|| end.nanos().max(old));
                    let _ = self
                        .end
                        .try_update(Ordering::AcqRel, Ordering::Acquire, extend);
                }
                Err(error) => {
                    if let Some(cause) = error.session_lost() {
                        return cause;
                    }
                }
            }
            changed();
        }
    }
}
