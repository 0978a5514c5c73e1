//! Acquires locks, retrying across cluster outages and lost sessions.
//!
//! Each *attempt* requests all the locks in a single session, and renews that session while it
//! waits. If the attempt fails, its session is closed, which undoes any partial acquisition. The
//! exception is a session whose request was simply rejected as `held` or `delayed`, which can
//! return to the pool. Within an attempt, the transport retries individual requests.

use std::sync::Arc;
use std::time::Duration;

use lockring_core::{SessionId, Want};
use tokio::time::sleep;

use super::validity::Validity;
use crate::countdown::{BootTime, countdown_end, millis};
use crate::error::{Error, LostCause};
use crate::log::log;
use crate::session::{LockSession, SessionPool, Settings};
use crate::transport::Transport;
use crate::transport::acquire::Grant;
use crate::transport::connection::Method;
use crate::transport::request::to_json;
use crate::transport::result::{from_json, timed_out};
use crate::transport::retry::Backoff;
use crate::watch::wait_until;
use crate::wire::{
    Acquire, AcquireAll, Closed, ErrorCode, Granted, GrantedAll, LeaseRow, Lock, Mode, Wants, route,
};

/// The maximum `wait_ms` that the server accepts.
const WAIT_MAX: Duration = Duration::from_millis(lockring_core::limits::WAIT_MS_MAX);
/// After waiting this long for a lock, the client logs the lock's holder. The log entry helps to
/// diagnose deadlocks, including a task that waits for its own lock, and leaked guards.
const LONG_WAIT: Duration = Duration::from_secs(30);
/// The backoff between the attempts of an acquisition.
const BACKOFF_FIRST: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Added to the overall timeout of an acquisition, so that the request in flight times out first.
/// The request's error is more useful, because it includes the underlying cause.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(50);

/// The options of a [`super::LockRequest`].
#[derive(Clone, Debug, Default)]
pub(super) struct Options {
    pub(super) session: Settings,
    /// How long to wait for the locks, or `None` to wait indefinitely.
    pub(super) wait: Option<Duration>,
    pub(super) value: Option<String>,
    pub(super) max_hold: Option<Duration>,
    pub(super) follows_events: bool,
    /// Whether this is an election campaign, which starts over even if an operator terminates its
    /// session.
    pub(super) is_campaign: bool,
}

/// One call to acquire locks: the requested locks and the caller's options.
pub(super) struct Acquisition {
    pub(super) pool: Arc<SessionPool>,
    pub(super) wants: Wants,
    pub(super) options: Options,
}

/// The leases that an acquisition was granted in one session.
pub(super) struct AcquiredLeases {
    pub(super) session: SessionId,
    pub(super) leases: Vec<LeaseRow>,
    pub(super) validity: Arc<Validity>,
    /// A revision from before the first grant, at which the session's event stream starts.
    pub(super) revision: Option<u64>,
    /// Whether a duplicate of an acquire request may still reach the cluster. If so, the session
    /// must not be reused, because the duplicate could acquire a lock that nobody would release.
    pub(super) is_in_doubt: bool,
}

impl AcquiredLeases {
    /// Records a grant from the response to a request that was sent at `sent`.
    fn add(&mut self, sent: BootTime, grant: impl Grant) {
        let hold = grant.hold_ends_in_ms().map(Duration::from_millis);
        let hold_end = hold.map_or(BootTime::NEVER, |hold| countdown_end(sent, hold));
        let leases = grant.into_leases();
        self.validity.grant(&leases, hold_end);
        self.leases.extend(leases);
    }
}

impl Acquisition {
    pub(super) fn transport(&self) -> &Arc<Transport> {
        &self.pool.sessions.transport
    }

    /// Returns the name of the first lock, for log messages.
    pub(super) fn name(&self) -> String {
        self.wants[0].lock.to_string()
    }

    pub(super) async fn acquire(&self) -> Result<(LockSession, AcquiredLeases), Error> {
        let wait = self.options.wait.unwrap_or(Duration::MAX);
        tokio::select! {
            biased;
            acquired = self.acquire_with_retries(wait) => acquired,
            error = self.time_out() => Err(error),
        }
    }

    /// Completes when the overall deadline of the acquisition has passed: the wait time plus the
    /// call timeout. An indefinite wait times out only if no node has ever responded.
    ///
    /// Per-request timeouts are not enough, because an acquisition sends multiple requests, whose
    /// timeouts would add up. If the endpoints are wrong, a call would also wait for the timeouts
    /// of all the calls that are queued ahead of it to open a session.
    async fn time_out(&self) -> Error {
        let transport = self.transport();
        let wait = self.options.wait;
        let time_allowed = wait
            .unwrap_or_default()
            .saturating_add(transport.timeouts.call);
        sleep(time_allowed.saturating_add(TIMEOUT_MARGIN)).await;

        if wait.is_none() && transport.has_received_response() {
            return std::future::pending().await;
        }
        timed_out(&transport.endpoints.pick(), time_allowed)
    }

    /// Makes attempts until one succeeds, an error is permanent, or no time is left to retry.
    async fn acquire_with_retries(
        &self,
        wait: Duration,
    ) -> Result<(LockSession, AcquiredLeases), Error> {
        let started = BootTime::now();
        let wait_end = started.plus(wait);
        // A request that does not wait, such as `try_lock`, has only one chance to find the lock
        // free.
        if wait_end == started {
            self.wait_for_dropped_guards().await;
        }

        let mut had_idle_sessions = self.pool.has_idle();
        let mut has_retried_max_hold = false;
        let mut idle = self.pool.take(&self.options.session);
        let mut backoff = Backoff::new(BACKOFF_FIRST, BACKOFF_MAX);
        let mut queued_session = None;
        loop {
            let attempt = self.attempt(idle.take(), wait_end, &mut queued_session);
            let error = match attempt.await {
                Ok(acquired) => return Ok(acquired),
                Err(error) => error,
            };

            // An operator cancelled the wait by terminating its session. Do not rejoin the queue,
            // or the cancelled job could run after a newer one.
            if error.is_ended_by_operator() && queued_session.is_some() {
                return Err(error);
            }
            // The lease ended before the caller could use it. Retry only once, because every
            // attempt will fail if the maximum hold time is shorter than a round trip.
            if self.may_have_reached_max_hold(&error) {
                if has_retried_max_hold {
                    return Err(error);
                }
                has_retried_max_hold = true;
            }

            // Decide whether to retry. If so, the next attempt must start before this deadline.
            let retry_deadline = match (&error, error.code()) {
                // Our own idle sessions may be the cause: they count toward the quota, and may
                // belong to an access token that has since been replaced. Close them and retry.
                (_, Some(ErrorCode::Limit | ErrorCode::Forbidden))
                    if had_idle_sessions && !error.is_rate_limited() =>
                {
                    had_idle_sessions = false;
                    self.pool.close_idle().await;
                    continue;
                }
                // These errors do not indicate whether the lock is free, so even `try_lock`
                // retries.
                (Error::Lost(_), _)
                | (
                    _,
                    Some(ErrorCode::SessionGone | ErrorCode::LeaseEnded | ErrorCode::StaleRequest),
                ) => wait_end.max(started.plus(self.transport().timeouts.call)),
                // The server's wait can time out before the caller's, for example because each
                // request is capped at `WAIT_MAX`.
                (_, Some(ErrorCode::WaitTimeout)) => wait_end,
                // No node has ever responded, so the endpoints are probably wrong. Fail instead of
                // waiting forever.
                _ if wait_end == BootTime::NEVER && !self.transport().has_received_response() => {
                    return Err(error);
                }
                // The caller still has time left, so make at least one more attempt, even if the
                // backoff extends past the deadline.
                _ if error.is_temporary() && BootTime::now() < wait_end => BootTime::NEVER,
                _ => return Err(error),
            };

            let delay = backoff.next();
            if BootTime::now().plus(delay) >= retry_deadline {
                return Err(error);
            }
            let lock = self.name();
            log!(WARN, lock, %error, "cannot acquire the lock, retrying");
            sleep(delay).await;
        }
    }

    /// Whether the attempt was for a single lock with a maximum hold time, and the lease ended
    /// before the application could use it.
    fn may_have_reached_max_hold(&self, error: &Error) -> bool {
        let has_ended = matches!(error, Error::Lost(LostCause::MaxHold))
            || error.code() == Some(ErrorCode::LeaseEnded);
        has_ended && self.options.max_hold.is_some() && self.wants.len() == 1
    }

    /// Waits until the wanted locks have been released by any guards that were already dropped.
    ///
    /// A dropped guard releases its lock in the background. Without this step, a `try_lock`
    /// directly after the drop could overtake that release and find the lock held.
    async fn wait_for_dropped_guards(&self) {
        let mut dropped = self.pool.dropped.subscribe();
        let fences: Vec<_> = dropped
            .borrow()
            .iter()
            .filter(|(_, lock)| self.wants.iter().any(|want| want.lock == **lock))
            .map(|(fence, _)| *fence)
            .collect();
        wait_until(&mut dropped, |all| {
            !fences.iter().any(|fence| all.contains_key(fence))
        })
        .await;
    }

    /// Closes the session in which an earlier attempt waited, and fails if the response shows that
    /// an operator terminated that session.
    ///
    /// The client can miss such a cancellation while it is paused or partitioned from the cluster.
    async fn check_not_cancelled(&self, session: SessionId) -> Result<(), Error> {
        let transport = self.transport();
        let mut request = transport.request_without_key(Method::Delete, route::session(session));
        match transport.call(&mut request, from_json::<Closed>).await {
            Err(error) if error.is_ended_by_operator() || error.is_temporary() => Err(error),
            _ => Ok(()),
        }
    }

    /// Makes one attempt to acquire the locks, in the `idle` session or else in a new one.
    ///
    /// `queued_session` persists across attempts. It records the last session that waited for a
    /// lock, which an operator may have terminated in order to cancel the acquisition.
    async fn attempt(
        &self,
        idle: Option<LockSession>,
        wait_end: BootTime,
        queued_session: &mut Option<SessionId>,
    ) -> Result<(LockSession, AcquiredLeases), Error> {
        if let Some(earlier) = *queued_session {
            Box::pin(self.check_not_cancelled(earlier)).await?;
            *queued_session = None;
        }

        let is_reused = idle.is_some();
        let mut session = match idle {
            Some(idle) => idle,
            None => self.pool.open(&self.options.session, wait_end).await?,
        };
        let validity = Arc::new(Validity::new(session.session.end));
        let mut acquired = AcquiredLeases {
            session: session.session.id,
            leases: Vec::new(),
            validity: validity.clone(),
            revision: self.transport().revision(),
            is_in_doubt: false,
        };

        let result = tokio::select! {
            biased;
            result = self.request_all(&mut acquired, wait_end, is_reused, queued_session) => result,
            cause = validity.renew(&mut session, &self.wants) => Err(Error::Lost(cause)),
        };
        // A restore can bring back a lease that this session has released.
        let is_released = |lease: &LeaseRow| Some(lease.fence) <= session.released;
        if acquired.leases.iter().any(is_released) {
            validity.lose(LostCause::Broken { reason: None });
        }
        let error = match (result, validity.loss()) {
            (Ok(()), None) => return Ok((session, acquired)),
            (Ok(()), Some(cause)) => Error::Lost(cause),
            (Err(error), _) => error,
        };

        let is_reusable = acquired.leases.is_empty() && !acquired.is_in_doubt;
        match error.code() {
            Some(ErrorCode::Held | ErrorCode::Delayed) if is_reusable => {
                *queued_session = None;
                self.pool.keep(self.options.session.clone(), session);
            }
            // The cluster is reachable, so close the session now rather than in the background. Any
            // locks that this attempt did acquire are then released before the call returns.
            _ if error.is_held() => {
                // If the request fails, the session retries in the background.
                let _ = Box::pin(session.session.close()).await;
            }
            _ => {}
        }
        Err(error)
    }

    /// Requests all the locks in one session. Multiple locks are acquired atomically if they are
    /// all free. Otherwise, they are acquired one at a time in name order, which prevents
    /// deadlocks.
    ///
    /// A reused session also starts with a request that does not wait, in order to distinguish two
    /// cases. If that request finds the session gone, the session ended while it was idle, and it
    /// is safe to start over. If the session disappears later, an operator may have cancelled the
    /// wait.
    async fn request_all(
        &self,
        acquired: &mut AcquiredLeases,
        wait_end: BootTime,
        is_reused: bool,
        queued_session: &mut Option<SessionId>,
    ) -> Result<(), Error> {
        if self.wants.len() > 1 || is_reused {
            match self.try_all(acquired).await {
                Err(error) if error.is_held() && BootTime::now() < wait_end => {}
                result => return result,
            }
        }
        if !self.options.is_campaign {
            *queued_session = Some(acquired.session);
        }

        for want in self.wants.iter() {
            let wait = BootTime::now().until(wait_end).min(WAIT_MAX);
            let log_long_wait = async {
                sleep(LONG_WAIT).await;
                Box::pin(self.log_holder(want.lock.to_string())).await;
                std::future::pending().await
            };
            let validity = acquired.validity.clone();
            tokio::select! {
                biased;
                result = self.request_one(acquired, want, wait) => result?,
                // The request may be stuck at a frozen node, which the health checks cannot detect
                // behind a load balancer.
                (sent, lease) = validity.granted_by_renewal(want), if !wait.is_zero() => {
                    acquired.is_in_doubt = true;
                    acquired.add(sent, lease);
                }
                () = log_long_wait, if wait > LONG_WAIT => {}
            }
        }
        Ok(())
    }

    /// Requests all the locks atomically, without waiting.
    async fn try_all(&self, acquired: &mut AcquiredLeases) -> Result<(), Error> {
        if let [want] = &self.wants[..] {
            return self.request_one(acquired, want, Duration::ZERO).await;
        }

        let body = to_json(&AcquireAll {
            session: acquired.session,
            locks: self.wants.clone(),
            max_hold_ms: self.options.max_hold.map(millis),
        });
        let path = route::ACQUIRE.to_owned();
        self.request::<GrantedAll>(acquired, path, body, Duration::ZERO)
            .await
    }

    async fn request_one(
        &self,
        acquired: &mut AcquiredLeases,
        want: &Want,
        wait: Duration,
    ) -> Result<(), Error> {
        let body = to_json(&Acquire {
            session: Some(acquired.session),
            mode: (want.mode != Mode::Exclusive).then_some(want.mode),
            wait_ms: Some(millis(wait)),
            max_hold_ms: self.options.max_hold.map(millis),
            value: self.options.value.clone(),
            ..Acquire::default()
        });
        let path = route::acquire(want.lock.as_str());
        self.request::<Granted>(acquired, path, body, wait).await
    }

    /// Sends an acquire request, and adds the granted leases to `acquired`.
    async fn request<G: Grant>(
        &self,
        acquired: &mut AcquiredLeases,
        path: String,
        body: Vec<u8>,
        wait: Duration,
    ) -> Result<(), Error> {
        let mut request = self.transport().request(Method::Post, path, body);
        // A single endpoint may be a load balancer, which would send the health checks to other
        // nodes. If the request gets stuck, a renewal reports the grant instead.
        request.checks_health = self.transport().endpoints.len() > 1;
        let granted = self.transport().acquire::<G>(&mut request, wait).await;
        acquired.is_in_doubt |= request.is_in_doubt;
        let (sent, grant) = granted?;
        acquired.add(sent, grant);
        Ok(())
    }

    async fn log_holder(&self, lock: String) {
        let mut request = self
            .transport()
            .request(Method::Get, route::lock(&lock), Vec::new());
        match self.transport().call(&mut request, from_json::<Lock>).await {
            Ok(response) => {
                let holder = response.body.holders.into_iter().next();
                let owner = holder.as_ref().map(|holder| holder.owner.to_string());
                let session = holder.map(|holder| holder.session);
                log!(INFO, lock, owner, session, "still waiting for the lock");
            }
            // The access token may lack the `read` permission.
            Err(error) => log!(INFO, lock, %error, "still waiting for the lock, holder unknown"),
        }
    }
}
