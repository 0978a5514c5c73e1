//! A pool of idle sessions. Reusing the session of an earlier acquisition saves the Raft commit
//! that opens a new one.
//!
//! The rules are in the section "Session reuse" of `docs/internals/client-specification.md`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lockring_core::{Fence, LockName};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::renewals::{Registration, RenewalGroup};
use super::{Session, Sessions, Settings, WorkGuard};
use crate::countdown::{BootTime, countdown_end, lifetime};
use crate::error::{Error, LostCause};
use crate::locked;
use crate::transport::result::{TimedResponse, no_answer};
use crate::wire::{Certainty, Renewed};

/// The maximum time for which an idle session can be reused.
const IDLE_TIME_MAX: Duration = Duration::from_secs(1);
/// How often to close sessions that have been idle for too long.
///
/// An idle session is reusable only while at least half of its TTL remains. With the minimum TTL of
/// 500 ms, it therefore stops being reusable 250 ms before it expires. This interval is shorter
/// than that, so a sweep closes the session before it can expire.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);

/// The maximum number of concurrent requests to open a session.
///
/// Without this admission control, a burst of calls causes congestion collapse: requests time out
/// while they are queued for a batch, and their retries then time out in the same queue.
const OPENS_MAX: usize = 256;

const NOT_ADMITTED_MESSAGE: &str =
    "not sent, because too many earlier requests are still in flight";

/// A session that is used for locks, together with its membership in the renewal group.
#[derive(Debug)]
pub(crate) struct LockSession {
    pub(crate) session: Session,
    pub(crate) registration: Registration,
    /// The fencing token of the last lease that this session released. Any lease of the session
    /// with a higher token belongs to the current acquisition.
    pub(crate) released: Option<Fence>,
}

impl LockSession {
    pub(crate) fn stop_renewing(self) -> Session {
        self.session
    }

    /// Waits for the next successful renewal, and extends the session's local deadline. Fails if
    /// the cluster has ended the session.
    pub(crate) async fn renewed(&mut self) -> Result<TimedResponse<Renewed>, LostCause> {
        loop {
            match self.registration.next().await {
                Ok(response) => {
                    let end = countdown_end(response.sent, lifetime(response.body.expires_in_ms));
                    self.session.end = self.session.end.max(end);
                    return Ok(response);
                }
                Err(error) => {
                    if let Some(cause) = error.session_lost() {
                        return Err(cause);
                    }
                }
            }
        }
    }
}

/// Opens and reuses the sessions that a client uses for locks.
#[derive(Debug)]
pub(crate) struct SessionPool {
    pub(crate) sessions: Arc<Sessions>,
    renewals: Arc<RenewalGroup>,
    /// Limits the number of concurrent requests to open a session to [`OPENS_MAX`].
    opens: Arc<Semaphore>,
    /// The locks whose guards were dropped and whose release is still in flight.
    pub(crate) dropped: watch::Sender<BTreeMap<Fence, LockName>>,
    /// The idle sessions, grouped by settings, each with the time until which it can be reused. A
    /// `sweep` task runs whenever the map contains an entry, even an entry with no sessions.
    idle: Mutex<BTreeMap<Settings, Vec<(LockSession, BootTime)>>>,
}

impl SessionPool {
    pub(crate) fn new(sessions: Arc<Sessions>) -> Arc<Self> {
        Arc::new(Self {
            renewals: RenewalGroup::new(&sessions.transport),
            sessions,
            opens: Arc::new(Semaphore::new(OPENS_MAX)),
            dropped: watch::Sender::default(),
            idle: Mutex::default(),
        })
    }

    /// Opens a new session. `wait_end` is the time at which the caller stops waiting for its lock.
    pub(crate) async fn open(
        &self,
        settings: &Settings,
        wait_end: BootTime,
    ) -> Result<LockSession, Error> {
        let permit = self.admit(wait_end).await?;
        let session = self.sessions.open(settings, Some(permit)).await?;
        Ok(LockSession {
            registration: self.renewals.add(session.id, session.ttl, session.end),
            session,
            released: None,
        })
    }

    /// Waits for permission to open a session, but fails early enough to leave half of the call
    /// timeout for the requests that follow.
    ///
    /// Under overload, every permit would otherwise go to a caller that is about to time out.
    async fn admit(&self, wait_end: BootTime) -> Result<OwnedSemaphorePermit, Error> {
        let transport = &self.sessions.transport;
        let deadline = wait_end.plus(transport.timeouts.call / 2);
        let within = BootTime::now().until(deadline);

        let Ok(Ok(permit)) = timeout(within, self.opens.clone().acquire_owned()).await else {
            let server = transport.endpoints.pick();
            return Err(no_answer(
                &server,
                within,
                NOT_ADMITTED_MESSAGE,
                Certainty::NoEffect,
            ));
        };
        Ok(permit)
    }

    /// Takes the most recently used idle session with these settings. The LIFO order lets surplus
    /// sessions remain idle until they are closed.
    pub(crate) fn take(&self, settings: &Settings) -> Option<LockSession> {
        let (session, until) = locked(&self.idle).get_mut(settings)?.pop()?;
        // A session that has been idle for too long is dropped here, which closes it.
        (BootTime::now() < until).then_some(session)
    }

    /// Returns a session to the pool. The session must have no lease and no queued request, and no
    /// duplicate of an earlier request may still be in flight.
    pub(crate) fn keep(self: &Arc<Self>, settings: Settings, idle: LockSession) {
        let now = BootTime::now();
        let session = &idle.session;
        // A session is reusable only while at least half of its TTL remains.
        let reusable_for = now.until(session.end).saturating_sub(session.ttl / 2);
        let until = now.plus(reusable_for.min(IDLE_TIME_MAX));
        let mut idle_by_settings = locked(&self.idle);
        if idle_by_settings.is_empty() {
            self.sessions
                .spawn(self.clone().sweep(self.sessions.start_work()));
        }
        idle_by_settings
            .entry(settings)
            .or_default()
            .push((idle, until));
    }

    /// Whether the pool contains idle sessions, or has contained any since the last sweep.
    pub(crate) fn has_idle(&self) -> bool {
        !locked(&self.idle).is_empty()
    }

    /// Closes all idle sessions and waits for the responses. Errors are ignored, because a session
    /// that fails to close retries in the background.
    pub(crate) async fn close_idle(&self) {
        let mut closing = JoinSet::new();
        for (idle, _) in locked(&self.idle).values_mut().flat_map(std::mem::take) {
            closing.spawn(idle.session.close());
        }
        closing.join_all().await;
    }

    /// Periodically closes sessions that have been idle for too long, and returns once the pool is
    /// empty.
    async fn sweep(self: Arc<Self>, mut work: WorkGuard) {
        loop {
            let is_closed = timeout(SWEEP_INTERVAL, work.stopped()).await.is_ok();
            let now = BootTime::now();
            let mut idle_by_settings = locked(&self.idle);
            idle_by_settings.retain(|_, sessions| {
                sessions.retain(|(_, until)| now < *until && !is_closed);
                !sessions.is_empty()
            });
            if idle_by_settings.is_empty() {
                return;
            }
        }
    }
}
