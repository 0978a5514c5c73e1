//! Renews a group of sessions in batches, isolated from the client's other requests.
//!
//! - A session is due for renewal after a third of its TTL. It then starts a *round*, which also
//!   renews every other session in the group for which a sixth of the TTL has passed.
//! - Renewals use a dedicated connection pool, so they never queue behind other requests.
//! - Requests are hedged: if a response is late, copies of the request follow in quick succession,
//!   each on a new connection. The first request remains in flight, because a late response still
//!   extends the local deadline, counted from when that request was sent.
//!
//! There is no central renewal task. Whichever session first becomes due starts the round, on the
//! runtime that polls that session. All lock sessions form one group, which runs on the client's
//! background thread. Each ring member forms a separate group, which by default runs on the
//! application's runtime, so that the member loses its slots if that runtime hangs.

use std::collections::BTreeMap;
use std::future::pending;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lockring_core::SessionId;
use lockring_core::limits::{BODY_BYTES_MAX, SESSIONS_PER_REQUEST_MAX};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::countdown::{BootTime, countdown_start, millis, sleep_until};
use crate::error::{Error, LostCause};
use crate::locked;
use crate::log::log;
use crate::transport::Transport;
use crate::transport::connection::Method;
use crate::transport::endpoints::Server;
use crate::transport::request::{Pool, to_json};
use crate::transport::result::{TimedResponse, from_json, no_answer, timed_out};
use crate::transport::retry::jittered;
use crate::wire::{Certainty, LeaseCheck, Problem, RenewSessions, Renewed, SessionsRenewed, route};

/// The maximum delay before retrying a failed renewal. The delay is short because the cluster
/// elects a new leader within a second.
const RETRY_DELAY_MAX: Duration = Duration::from_millis(250);
/// How long to keep waiting for a late response once an attempt has exceeded the hedge delay.
const LATE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of unread results per session. It is safe to drop additional results, because
/// later renewals report the same information.
const UNREAD_MAX: usize = 8;
/// The bytes that a session counts toward the size limit of a request, in addition to its check.
/// The value is high enough that a request also stays within the limit on the number of sessions.
const SESSION_BYTES: usize = BODY_BYTES_MAX / SESSIONS_PER_REQUEST_MAX;
/// A session starts a round once its TTL divided by this value has passed since its last renewal.
pub(crate) const DUE_DIVISOR: u32 = 3;
/// A session joins another session's round once its TTL divided by this value has passed.
pub(crate) const ELIGIBLE_DIVISOR: u32 = 6;
/// A round's hedge delay is its shortest TTL divided by this value, up to the attempt timeout.
pub(crate) const HEDGE_DIVISOR: u32 = 6;
/// The maximum number of hedged requests for one late request to a single endpoint. If each reaches
/// a frozen node with a probability of one third, all of them do so in one case out of 6,561.
pub(crate) const HEDGES_MAX: u32 = 8;
/// A hedged request cancels the one that was sent this many earlier. Each needs a TLS handshake,
/// and a node that resumes after a stall skips those of closed connections.
pub(crate) const OPEN_HEDGES_MAX: usize = 3;
/// An attempt sends at most one hedged request for each such interval in its hedge delay.
pub(crate) const HEDGE_INTERVAL: Duration = Duration::from_millis(100);
/// A session's retry delay is its TTL divided by this value, up to [`RETRY_DELAY_MAX`].
const RETRY_DIVISOR: u32 = 24;

/// The result of a renewal attempt for one session.
pub(crate) type RenewalResult = Result<TimedResponse<Renewed>, Error>;

/// A group of sessions that are renewed together.
#[derive(Debug)]
pub(crate) struct RenewalGroup {
    transport: Arc<Transport>,
    schedules: Mutex<BTreeMap<SessionId, Schedule>>,
    /// When the last round started, in the format of [`BootTime::nanos`].
    last_round: AtomicU64,
    /// Whether the latest response arrived in time, and no request has been late since. Only then
    /// is an attempt hedged, so that a cluster that is merely slow gets no additional load.
    is_prompt: AtomicBool,
}

#[derive(Debug)]
struct Schedule {
    ttl: Duration,
    /// The time from which the session is included in a round that another session starts.
    eligible_at: BootTime,
    /// When the session starts a round itself.
    due_at: BootTime,
    /// When the last successful renewal was sent.
    renewed_at: BootTime,
    /// When the latest attempt started.
    attempted_at: BootTime,
    /// Whether an attempt has failed since the last success. Only the first failure is logged.
    has_failed: bool,
    check: LeaseCheck,
    results: mpsc::Sender<Box<RenewalResult>>,
}

/// A session's membership in a renewal group. Dropping this value stops the renewals.
#[derive(Debug)]
pub(crate) struct Registration {
    group: Arc<RenewalGroup>,
    session: SessionId,
    results: mpsc::Receiver<Box<RenewalResult>>,
}

impl Registration {
    /// Sets the leases that subsequent renewals look up.
    pub(crate) fn set_check(&self, check: LeaseCheck) {
        if let Some(schedule) = locked(&self.group.schedules).get_mut(&self.session) {
            schedule.check = check;
        }
    }

    /// Waits for the result of the next renewal attempt, starting a round whenever the session is
    /// due. If the result is an error, [`Error::session_lost`] reports whether the session has
    /// ended.
    pub(crate) async fn next(&mut self) -> RenewalResult {
        loop {
            let due = || self.group.due(self.session);
            tokio::select! {
                biased;
                Some(result) = self.results.recv() => return *result,
                // Check again, because another session's round may have included this session
                // during the sleep.
                () = sleep_until(due()) => if due() <= BootTime::now() {
                    self.group.start_round();
                }
            }
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        locked(&self.group.schedules).remove(&self.session);
    }
}

impl RenewalGroup {
    pub(crate) fn new(transport: &Arc<Transport>) -> Arc<Self> {
        Arc::new(Self {
            transport: transport.clone(),
            schedules: Mutex::default(),
            last_round: AtomicU64::new(0),
            is_prompt: AtomicBool::new(true),
        })
    }

    /// Adds a session to the group. `end` is the session's current local deadline.
    pub(crate) fn add(
        self: &Arc<Self>,
        session: SessionId,
        ttl: Duration,
        end: BootTime,
    ) -> Registration {
        let sent = countdown_start(end, ttl);
        let (sender, results) = mpsc::channel(UNREAD_MAX);
        let mut schedule = Schedule {
            ttl,
            eligible_at: sent,
            due_at: sent,
            renewed_at: sent,
            attempted_at: sent,
            has_failed: false,
            check: LeaseCheck::default(),
            results: sender,
        };
        schedule.succeeded(sent);
        locked(&self.schedules).insert(session, schedule);
        Registration {
            group: self.clone(),
            session,
            results,
        }
    }

    /// Starts renewal attempts for all sessions that are eligible.
    fn start_round(self: &Arc<Self>) {
        let now = BootTime::now();
        let mut schedules = locked(&self.schedules);
        self.last_round.store(now.nanos(), Relaxed);

        let is_eligible = |schedule: &Schedule| schedule.eligible_at <= now;
        let shortest_ttl = schedules
            .values()
            .filter(|schedule| is_eligible(schedule))
            .map(|schedule| schedule.ttl)
            .min()
            .unwrap_or_default();
        let hedge_delay = (shortest_ttl / HEDGE_DIVISOR).min(self.transport.timeouts.attempt);

        let hedges = if self.is_prompt.load(Relaxed) {
            let other_endpoints = self.transport.endpoints.len() - 1;
            (1..=HEDGES_MAX)
                .filter(|count| other_endpoints == 0 || *count as usize <= other_endpoints)
                .rfind(|count| HEDGE_INTERVAL * *count <= hedge_delay)
        } else {
            None
        };
        // The hedged requests take up to another hedge delay.
        let fails_at = now.plus(hedge_delay * hedges.map_or(1, |_| 2));

        let empty = RenewSessions {
            brief: Some(true),
            ..RenewSessions::default()
        };
        let mut batches = vec![empty.clone()];
        let mut bytes = 0;
        for (session, schedule) in schedules
            .iter_mut()
            .filter(|(_, schedule)| is_eligible(schedule))
        {
            // Schedule the retry in advance. A successful response replaces this schedule.
            schedule.schedule_retry(fails_at);
            schedule.attempted_at = now;
            let size = SESSION_BYTES + to_json(&schedule.check).len();
            if bytes + size > BODY_BYTES_MAX {
                batches.push(empty.clone());
                bytes = 0;
            }
            bytes += size;
            let batch = batches.last_mut().expect("the list starts with one batch");
            batch.sessions.push(*session);
            batch.checks.push(schedule.check.clone());
        }

        for batch in batches.into_iter().filter(|it| !it.sessions.is_empty()) {
            // The task needs no handle, because it runs for at most two hedge delays plus
            // `LATE_RESPONSE_TIMEOUT`.
            let hedges = hedges.unwrap_or(0);
            tokio::spawn(self.clone().attempt(Arc::new(batch), hedge_delay, hedges));
        }
    }

    /// Makes one renewal attempt and records the results.
    ///
    /// If there is no response within `hedge_delay`, up to `hedges` copies of the request follow.
    /// After that, the attempt is recorded as failed, but a late response is still used. The first
    /// successful response cancels the other requests.
    async fn attempt(
        self: Arc<Self>,
        batch: Arc<RenewSessions>,
        hedge_delay: Duration,
        hedges: u32,
    ) {
        let endpoints = &self.transport.endpoints;
        let sessions = &batch.sessions;
        let started = BootTime::now();
        let server = endpoints.pick();
        let send = |server: Arc<Server>| {
            let group = self.clone();
            let batch = batch.clone();
            async move {
                let sent = BootTime::now();
                let results = group.renew_at(&server, &batch).await?;
                let is_prompt = sent.until(BootTime::now()) < hedge_delay;
                group.is_prompt.store(is_prompt, Relaxed);
                Ok(results)
            }
        };

        let mut first = pin!(send(server.clone()));
        match timeout(hedge_delay, &mut first).await {
            Ok(Ok(results)) => return self.record_results(sessions, started, results),
            Ok(Err(error)) => {
                match error {
                    Error::Refused { .. } => endpoints.skip(&server),
                    _ => endpoints.failed(&server),
                }
                return self.record_failure(sessions, started, &error);
            }
            Err(_) => endpoints.failed(&server),
        }
        self.is_prompt.store(false, Relaxed);

        let hedge = async {
            // Dropping the set cancels its requests.
            let mut requests = JoinSet::new();
            let mut copies = Vec::new();
            for nth in (0..hedges).take_while(|_| self.contains_any(sessions)) {
                copies.push(requests.spawn(send(endpoints.pick_nth(nth as usize))));
                if let Some(old) = copies.iter().nth_back(OPEN_HEDGES_MAX) {
                    old.abort();
                }
                let interval = jittered(hedge_delay / hedges);
                if let Ok(results) = timeout(interval, first_success(&mut requests)).await {
                    return Ok(results);
                }
            }
            self.record_failure(sessions, started, &timed_out(&server, hedge_delay));
            timeout(LATE_RESPONSE_TIMEOUT, first_success(&mut requests)).await
        };
        tokio::select! {
            biased;
            Ok(results) = first => self.record_results(sessions, started, results),
            results = hedge => if let Ok(results) = results {
                self.record_results(sessions, started, results);
            }
        }
    }

    fn contains_any(&self, sessions: &[SessionId]) -> bool {
        let schedules = locked(&self.schedules);
        sessions.iter().any(|it| schedules.contains_key(it))
    }

    /// Sends one renewal request to `server`, and returns a separate result for each session.
    async fn renew_at(
        &self,
        server: &Server,
        batch: &RenewSessions,
    ) -> Result<Vec<RenewalResult>, Error> {
        let mut request = self
            .transport
            .request_without_key(Method::Post, route::SESSIONS_RENEW.to_owned());
        request.pool = Pool::Renewals;
        // `send` requires this argument, but its value is irrelevant because renewals are
        // idempotent.
        let certainty = &mut Certainty::Unknown;

        // A single session uses its own endpoint. If that session has ended, the error is the
        // session's result, as in a batch, and not a failure of the request.
        if let ([session], [check]) = (&*batch.sessions, &*batch.checks) {
            request.path = route::renew(*session);
            request.body = to_json(check);
            return match self
                .transport
                .send(server, &request, from_json, certainty)
                .await
            {
                Err(error) if error.session_lost().is_none() => Err(error),
                result => Ok(vec![result]),
            };
        }

        request.body = to_json(batch);
        let TimedResponse {
            sent,
            revision,
            body,
        } = self
            .transport
            .send::<SessionsRenewed>(server, &request, from_json, certainty)
            .await?;

        if body.sessions.len() + body.omitted.unwrap_or(0) != batch.sessions.len() {
            let why = "the response does not account for all sessions";
            return Err(no_answer(server, request.timeout, why, Certainty::Unknown));
        }

        let schedules = locked(&self.schedules);
        let mut rows = body.sessions.into_iter().peekable();
        let results = batch.sessions.iter().map(|session| {
            let Some(row) = rows.next_if(|row| row.session == *session) else {
                let ttl = schedules.get(session).map(|schedule| schedule.ttl);
                let body = Renewed {
                    expires_in_ms: Some(millis(ttl.unwrap_or_default())),
                    ..Renewed::default()
                };
                return Ok(TimedResponse {
                    sent,
                    revision,
                    body,
                });
            };
            if let Some(cause) = row.cause {
                let reason = None;
                return Err(Error::Lost(LostCause::Gone { cause, reason }));
            }
            if let Some(code) = row.error {
                let problem = Problem::new(code, code.title()).into();
                let certainty = code.certainty();
                return Err(Error::Refused { problem, certainty });
            }
            let body = Renewed {
                expires_in_ms: row.expires_in_ms,
                leases: row.leases,
                missing: row.missing,
                granted: row.granted,
                revoked: row.revoked,
            };
            Ok(TimedResponse {
                sent,
                revision,
                body,
            })
        });
        let results = results.collect();
        if rows.next().is_some() {
            let why = "the response lists other sessions";
            return Err(no_answer(server, request.timeout, why, Certainty::Unknown));
        }
        Ok(results)
    }

    /// Returns when `session` should start a round.
    ///
    /// Rounds are at least one retry delay apart. In a heavily loaded application, thousands of
    /// sessions can already be overdue by the time they are opened, and this minimum interval
    /// batches their renewals instead of sending a request for each.
    fn due(&self, session: SessionId) -> BootTime {
        let schedule = &locked(&self.schedules)[&session];
        let last_round = BootTime::from_nanos(self.last_round.load(Relaxed));
        schedule.due_at.max(last_round.plus(schedule.retry_delay()))
    }

    fn record_results(
        &self,
        sessions: &[SessionId],
        started: BootTime,
        results: Vec<RenewalResult>,
    ) {
        for (session, result) in sessions.iter().zip(results) {
            if let Err(error) = &result
                && error.session_lost().is_none()
            {
                self.record_failure(&[*session], started, error);
            } else if let Some(schedule) = locked(&self.schedules).get_mut(session) {
                if let Ok(response) = &result {
                    schedule.succeeded(response.sent);
                }
                // A full channel drops the result. See `UNREAD_MAX`.
                let _ = schedule.results.try_send(Box::new(result));
            }
        }
    }

    /// Schedules a retry after the failure of the attempt that started at `started`. Skips sessions
    /// that a later attempt has already renewed.
    fn record_failure(&self, sessions: &[SessionId], started: BootTime, error: &Error) {
        let now = BootTime::now();
        let mut schedules = locked(&self.schedules);
        let mut is_new_failure = false;
        for session in sessions {
            if let Some(schedule) = schedules
                .get_mut(session)
                .filter(|schedule| schedule.renewed_at <= started)
            {
                if !schedule.has_failed {
                    schedule.has_failed = true;
                    is_new_failure = true;
                }
                schedule.schedule_retry(now);
                let _ = schedule.results.try_send(Box::new(Err(error.clone())));
            }
        }
        drop(schedules);

        if is_new_failure {
            let sessions = sessions.len();
            let error = error.clone();
            log!(WARN, sessions, %error, "session renewal failed, retrying");
        }
    }
}

/// Waits until one of the requests succeeds. Never completes if all of them fail.
async fn first_success<T: 'static>(requests: &mut JoinSet<Result<T, Error>>) -> T {
    while let Some(joined) = requests.join_next().await {
        if let Ok(Ok(value)) = joined {
            return value;
        }
    }
    pending().await
}

impl Schedule {
    fn succeeded(&mut self, sent: BootTime) {
        self.renewed_at = self.renewed_at.max(sent);
        self.has_failed = false;
        // Leave the schedule to the latest attempt. If a late request caused both a retry and the
        // next renewal, the requests to a slow cluster would multiply.
        if sent >= self.attempted_at {
            self.eligible_at = self.renewed_at.plus(self.ttl / ELIGIBLE_DIVISOR);
            self.due_at = self.renewed_at.plus(self.ttl / DUE_DIVISOR);
        }
    }

    /// Schedules the next attempt for one retry delay after `fails_at`. The delay prevents a busy
    /// loop when attempts fail immediately.
    ///
    /// `fails_at` is the time at which the current attempt counts as failed. For an attempt that is
    /// just starting, this time is in the future.
    fn schedule_retry(&mut self, fails_at: BootTime) {
        self.eligible_at = fails_at;
        self.due_at = fails_at.plus(self.retry_delay());
    }

    fn retry_delay(&self) -> Duration {
        (self.ttl / RETRY_DIVISOR).min(RETRY_DELAY_MAX)
    }
}
