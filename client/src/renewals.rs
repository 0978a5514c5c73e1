//! Renews the sessions of a client, so that nothing else that the client does can delay that.
//!
//! - When a session is due, one request renews it and all others that are due soon.
//! - The request has a connection that no other request uses.
//! - If the answer is late, the next attempt begins on a new connection, at the next server. The
//!   first attempt continues, because its answer still counts from the time of its request.
//!
//! There is no task for all sessions, because its runtime could stop while others go on. The first
//! session that notices that it is due sends the request.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lockring_core::SessionId;
use lockring_core::limits::SESSIONS_PER_REQUEST_MAX;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::answer::{Answer, no_answer};
use crate::calls::{from_json, to_json};
use crate::client::Client;
use crate::connection::Method;
use crate::countdown::{BootTime, sleep_until};
use crate::endpoints::{Pool, Server};
use crate::error::{Error, LostCause};
use crate::wire::{Certainty, RenewSessions, Renewed, SessionsRenewed, route};

/// The longest pause after a failure. A new leader is elected within a second.
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// For how long an attempt continues after the next one has begun.
const LATE_MAX: Duration = Duration::from_secs(30);
/// Results that a session has not read. If there are more, it learns the same from later ones.
const UNREAD_MAX: usize = 8;

/// The result of an attempt for one session.
pub(crate) type Attempted = Result<Answer<Renewed>, Error>;

/// The sessions that a client renews.
#[derive(Debug, Default)]
pub(crate) struct Renewals {
    schedules: Mutex<BTreeMap<SessionId, Schedule>>,
    /// When the last round has begun, as [`BootTime::nanos`].
    last_round: AtomicU64,
}

#[derive(Debug)]
struct Schedule {
    ttl: Duration,
    /// From then on, the session is renewed together with another one that is due.
    joins_at: BootTime,
    due: BootTime,
    /// When the last successful renewal was sent.
    renewed: BootTime,
    has_failed: bool,
    results: mpsc::Sender<Box<Attempted>>,
}

/// A session is renewed as long as this exists.
#[derive(Debug)]
pub(crate) struct Renewal<'a> {
    client: &'a Client,
    session: SessionId,
    results: mpsc::Receiver<Box<Attempted>>,
}

impl Renewal<'_> {
    /// Waits for the result of the next attempt. [`Error::session_lost`] shows whether the session
    /// has ended.
    pub(crate) async fn next(&mut self) -> Attempted {
        loop {
            let due = || self.client.inner.renewals.due(self.session);
            tokio::select! {
                biased;
                Some(result) = self.results.recv() => return *result,
                // Another session may have taken this one along.
                () = sleep_until(due()) => if due() <= BootTime::now() {
                    self.client.begin_round();
                }
            }
        }
    }
}

impl Drop for Renewal<'_> {
    fn drop(&mut self) {
        self.client.inner.renewals.schedules().remove(&self.session);
    }
}

impl Client {
    /// Renews a session that was opened or renewed with a request at the time `sent`.
    pub(crate) fn renewal(&self, session: SessionId, ttl: Duration, sent: BootTime) -> Renewal<'_> {
        let (sender, results) = mpsc::channel(UNREAD_MAX);
        let mut schedule = Schedule {
            ttl,
            joins_at: sent,
            due: sent,
            renewed: sent,
            has_failed: false,
            results: sender,
        };
        schedule.succeeded(sent);
        self.inner.renewals.schedules().insert(session, schedule);
        Renewal {
            client: self,
            session,
            results,
        }
    }

    fn begin_round(&self) {
        let (now, mut sessions) = (BootTime::now(), Vec::new());
        let mut schedules = self.inner.renewals.schedules();
        self.inner.renewals.last_round.store(now.nanos(), Relaxed);
        let joins = |schedule: &Schedule| schedule.joins_at <= now;
        let ttls = schedules.values().filter(|it| joins(it)).map(|it| it.ttl);
        let shortest = ttls.min().unwrap_or_default();
        let patience = (shortest / 6).min(self.inner.settings.attempt_timeout);
        for (session, schedule) in schedules.iter_mut().filter(|(_, it)| joins(it)) {
            schedule.retry_after(now.plus(patience));
            sessions.push(*session);
        }
        for sessions in sessions.chunks(SESSIONS_PER_REQUEST_MAX) {
            // The task ends after `patience` and `LATE_MAX` at the latest.
            tokio::spawn(self.clone().attempt_renewal(sessions.to_vec(), patience));
        }
    }

    async fn attempt_renewal(self, sessions: Vec<SessionId>, patience: Duration) {
        let (endpoints, begun) = (&self.inner.endpoints, BootTime::now());
        let (renewals, server) = (&self.inner.renewals, endpoints.pick());
        let mut request = pin!(self.renew_at(&server, &sessions));
        let error = match timeout(patience, &mut request).await {
            Ok(Ok(results)) => return renewals.answered(&sessions, results),
            Ok(Err(error)) => error,
            Err(_) => {
                endpoints.failed(&server);
                let error = no_answer(&server, patience, "timed out", Certainty::Unknown);
                renewals.failed(&sessions, begun, &error);
                if let Ok(Ok(results)) = timeout(LATE_MAX, request).await {
                    renewals.answered(&sessions, results);
                }
                return;
            }
        };
        match error {
            Error::Refused { .. } | Error::Foreign { .. } => endpoints.skip(&server),
            _ => endpoints.failed(&server),
        }
        renewals.failed(&sessions, begun, &error);
    }

    /// Sends one request. The result for a session is an error only if it has ended.
    async fn renew_at(
        &self,
        server: &Server,
        sessions: &[SessionId],
    ) -> Result<Vec<Attempted>, Error> {
        let mut request = self.request_without_key(Method::Post, route::SESSIONS_RENEW.to_owned());
        request.pool = Pool::Renewals;
        let certainty = &mut Certainty::Unknown;
        if let [session] = sessions {
            request.path = route::renew(*session);
            return match self.send(server, &request, from_json, certainty).await {
                Err(error) if error.session_lost().is_none() => Err(error),
                result => Ok(vec![result]),
            };
        }
        let sessions = sessions.to_vec();
        request.body = to_json(&RenewSessions { sessions });
        let answer = self.send::<SessionsRenewed>(server, &request, from_json, certainty);
        let Answer {
            sent,
            revision,
            body,
        } = answer.await?;
        let results = body.sessions.into_iter().map(|row| {
            if let Some(cause) = row.cause {
                let reason = None;
                return Err(Error::Lost(LostCause::Gone { cause, reason }));
            }
            let body = Renewed {
                expires_in_ms: row.expires_in_ms,
                leases: row.leases,
                revoked: row.revoked,
            };
            Ok(Answer {
                sent,
                revision,
                body,
            })
        });
        Ok(results.collect())
    }
}

impl Renewals {
    /// When a session begins a round. In a busy program, thousands can be overdue as soon as they
    /// are open. The pause collects them in one request.
    fn due(&self, session: SessionId) -> BootTime {
        let schedule = &self.schedules()[&session];
        let last_round = BootTime::from_nanos(self.last_round.load(Relaxed));
        schedule.due.max(last_round.plus(schedule.pause()))
    }

    fn answered(&self, sessions: &[SessionId], results: Vec<Attempted>) {
        let mut schedules = self.schedules();
        for (session, result) in sessions.iter().zip(results) {
            if let Some(schedule) = schedules.get_mut(session) {
                if let Ok(answer) = &result {
                    schedule.succeeded(answer.sent);
                }
                let _ = schedule.results.try_send(Box::new(result));
            }
        }
    }

    /// An attempt that has `begun` at this time has failed.
    fn failed(&self, sessions: &[SessionId], begun: BootTime, error: &Error) {
        let (now, mut schedules, mut is_new) = (BootTime::now(), self.schedules(), false);
        for session in sessions {
            if let Some(schedule) = schedules.get_mut(session).filter(|it| it.renewed <= begun) {
                is_new |= !std::mem::replace(&mut schedule.has_failed, true);
                schedule.retry_after(now);
                let _ = schedule.results.try_send(Box::new(Err(error.clone())));
            }
        }
        drop(schedules);
        if is_new {
            tracing::warn!(sessions = sessions.len(), %error, "not renewed, trying again");
        }
    }

    /// Ignores poisoning, because no panic can leave a schedule half-changed.
    fn schedules(&self) -> MutexGuard<'_, BTreeMap<SessionId, Schedule>> {
        self.schedules
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl Schedule {
    fn succeeded(&mut self, sent: BootTime) {
        self.renewed = self.renewed.max(sent);
        self.joins_at = self.renewed.plus(self.ttl / 6);
        self.due = self.renewed.plus(self.ttl / 3);
        self.has_failed = false;
    }

    /// Some errors come back immediately, so the next attempt follows after a pause.
    fn retry_after(&mut self, failure: BootTime) {
        self.joins_at = failure;
        self.due = failure.plus(self.pause());
    }

    fn pause(&self) -> Duration {
        (self.ttl / 24).min(PAUSE_MAX)
    }
}
