//! Acquires locks, retrying across cluster outages and lost sessions.
//!
//! Each *attempt* requests all the locks in a single session, which its first request opens, and
//! renews that session while it waits. If the attempt fails, its session is closed, which undoes
//! any partial acquisition. Within an attempt, the transport retries individual requests.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use lockring_core::{SessionId, Want};
use tokio::time::sleep;

use super::validity::{LockSession, Validity};
use crate::countdown::{Allowance, BootTime, lifetime, millis};
use crate::error::{Error, LostCause};
use crate::log::log;
use crate::session::{Sessions, Settings};
use crate::transport::Transport;
use crate::transport::acquire::{Acquiring, Grant};
use crate::transport::connection::Method;
use crate::transport::request::{Request, to_json};
use crate::transport::result::{from_json, no_answer, timed_out};
use crate::transport::retry::Backoff;
use crate::watch::wait_until;
use crate::wire::{
    Acquire, AcquireAll, AcquireAny, AnyOf, Certainty, Closed, ErrorCode, Granted, GrantedAll,
    GrantedLease, Lock, Mode, OpenSession, SessionEndCause, Wants, route,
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
    pub(super) allowance: Allowance,
    /// Whether this is an election campaign, which starts over even if an operator terminates its
    /// session.
    pub(super) is_campaign: bool,
}

/// One call to acquire locks: the requested locks and the caller's options.
pub(super) struct Acquisition {
    pub(super) sessions: Arc<Sessions>,
    pub(super) wants: Wants,
    /// Set if any one of the wanted locks is enough. The list has the order of the caller.
    pub(super) any: Option<AnyOf>,
    pub(super) options: Options,
}

/// The leases that an acquisition was granted in one session.
pub(super) struct AcquiredLeases {
    pub(super) session: SessionId,
    pub(super) leases: Vec<GrantedLease>,
    pub(super) validity: Arc<Validity>,
    /// The revision in which the session was opened, after which the session's events are followed.
    pub(super) revision: Option<u64>,
}

impl AcquiredLeases {
    /// Records a grant from the response to a request that was sent at `sent`.
    fn add(&mut self, sent: BootTime, grant: impl Grant) {
        let hold = grant.hold_ends_in_ms().map(Duration::from_millis);
        let leases = grant.into_leases();
        self.validity.grant(&leases, sent, hold);
        self.leases.extend(leases);
    }
}

impl Acquisition {
    pub(super) fn transport(&self) -> &Arc<Transport> {
        &self.sessions.transport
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
    /// timeouts would add up.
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

        let mut has_retried_max_hold = false;
        let mut backoff = Backoff::new(BACKOFF_FIRST, BACKOFF_MAX);
        let mut queued_session = None;
        loop {
            let error = match self.attempt(wait_end, &mut queued_session).await {
                Ok(acquired) => return Ok(acquired),
                Err(error) => error,
            };

            // An operator cancelled the wait by terminating its session. Do not rejoin the queue,
            // or the cancelled job could run after a newer one.
            if error.is_ended_by_operator() && !self.options.is_campaign {
                return Err(error);
            }
            // The lease ended before the caller could use it. Retry only once, because every
            // attempt will fail if the maximum hold time is shorter than a round trip.
            if self.may_have_reached_max_hold(&error) {
                if has_retried_max_hold {
                    return Err(Error::Lost(LostCause::MaxHold));
                }
                has_retried_max_hold = true;
            }

            // Decide whether to retry. If so, the next attempt must start before this deadline.
            let retry_deadline = match (&error, error.code()) {
                // The wait has timed out, and a renewal has noticed that first. Ask who holds the
                // lock, even if no time is left.
                (
                    Error::Lost(LostCause::Gone {
                        cause: SessionEndCause::Closed,
                        ..
                    }),
                    _,
                ) => BootTime::NEVER,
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
        has_ended && self.options.max_hold.is_some() && self.steps().len() == 1
    }

    /// Returns the locks that take one request each. The request for a list stands in for its first
    /// lock.
    fn steps(&self) -> &[Want] {
        match self.any {
            Some(_) => &self.wants[..1],
            None => &self.wants,
        }
    }

    /// Waits until the wanted locks have been released by any guards that were already dropped.
    ///
    /// A dropped guard releases its lock in the background. Without this step, a `try_lock`
    /// directly after the drop could overtake that release and find the lock held.
    async fn wait_for_dropped_guards(&self) {
        let mut dropped = self.sessions.dropped.subscribe();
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

    /// Makes one attempt to acquire the locks. Multiple locks are acquired atomically if they are
    /// all free. Otherwise, they are acquired one at a time in name order, which prevents
    /// deadlocks.
    ///
    /// `queued_session` persists across attempts. It records the last session that waited for a
    /// lock, which an operator may have terminated in order to cancel the acquisition.
    async fn attempt(
        &self,
        wait_end: BootTime,
        queued_session: &mut Option<SessionId>,
    ) -> Result<(LockSession, AcquiredLeases), Error> {
        if let Some(earlier) = *queued_session {
            Box::pin(self.check_not_cancelled(earlier)).await?;
            *queued_session = None;
        }

        if self.steps().len() > 1 {
            match Box::pin(self.try_all()).await {
                Err(error) if error.is_held() && BootTime::now() < wait_end => {}
                result => return result,
            }
        }

        let wait = || BootTime::now().until(wait_end).min(WAIT_MAX);
        let first_wait = wait();
        let first = |id, open| self.request_one(&self.wants[0], id, Some(open), first_wait);
        let (mut session, mut acquired, first) = self.open::<Granted>(first, first_wait).await?;
        if !self.options.is_campaign {
            *queued_session = Some(acquired.session);
        }

        let mut first = Some(first);
        for want in self.steps() {
            let acquiring = first.take().unwrap_or_else(|| {
                let wait = wait();
                let request = self.request_one(want, acquired.session, None, wait);
                Acquiring::new(self.transport(), request, wait)
            });
            let result = self.await_grant(&mut session, &mut acquired, acquiring, want);
            if let Err(error) = result.await {
                if error.is_held() && !acquired.leases.is_empty() {
                    // The cluster is reachable, so release the other locks before the call returns.
                    // If the request fails, the session retries in the background.
                    let _ = Box::pin(session.session.close()).await;
                }
                return Err(error);
            }
        }
        Ok((session, acquired))
    }

    /// Requests all the locks atomically, without waiting.
    async fn try_all(&self) -> Result<(LockSession, AcquiredLeases), Error> {
        let request = |session, open| {
            let body = to_json(&AcquireAll {
                session,
                open: Some(open),
                locks: self.wants.clone(),
                max_hold_ms: self.options.max_hold.map(millis),
            });
            self.request(route::ACQUIRE.to_owned(), body)
        };
        let opened = self.open::<GrantedAll>(request, Duration::ZERO);
        let (mut session, mut acquired, acquiring) = opened.await?;
        self.await_grant(&mut session, &mut acquired, acquiring, &self.wants[0])
            .await?;
        Ok((session, acquired))
    }

    /// Sends the acquire request that opens a session, until it is granted or queued.
    async fn open<G: Grant>(
        &self,
        request: impl FnOnce(SessionId, OpenSession) -> Request,
        wait: Duration,
    ) -> Result<(LockSession, AcquiredLeases, Acquiring<'_, G>), Error> {
        let transport = self.transport();
        let open = self.sessions.to_wire(&self.options.session)?;
        let mut session = self.sessions.choose(&self.options.session).await;

        let mut request = request(session.id, open);
        request.effect = Some(session.may_exist.clone());
        // The cluster refuses a late duplicate by its session ID. After a long pause, `seen` would
        // only get the request rejected as stale.
        request.seen = None;
        let mut acquiring = Acquiring::new(transport, request, wait);
        let response = acquiring.poll().await?;
        let term = response.body.ok_or_else(|| {
            let why = "the response does not describe the new session";
            no_answer(&transport.endpoints.pick(), wait, why, Certainty::Unknown)
        })?;
        session.start(response.sent, term);

        let allowance = self.options.allowance;
        let end = allowance.countdown_end(response.sent, lifetime(term.expires_in_ms));
        let acquired = AcquiredLeases {
            session: session.id,
            leases: Vec::new(),
            validity: Arc::new(Validity::new(end, allowance)),
            revision: response.revision,
        };
        let registration = self
            .sessions
            .renewals
            .add(session.id, session.ttl, session.end);
        Ok((
            LockSession {
                session,
                registration,
            },
            acquired,
            acquiring,
        ))
    }

    /// Renews the session until a request for `want` is granted, and adds the leases to `acquired`.
    async fn await_grant<G: Grant>(
        &self,
        session: &mut LockSession,
        acquired: &mut AcquiredLeases,
        acquiring: Acquiring<'_, G>,
        want: &Want,
    ) -> Result<(), Error> {
        let log_long_wait = async {
            sleep(LONG_WAIT).await;
            Box::pin(self.log_holder(want.lock.to_string())).await;
            std::future::pending().await
        };
        let validity = acquired.validity.clone();
        let awaited = self.any.as_deref().unwrap_or(slice::from_ref(&want.lock));
        tokio::select! {
            biased;
            granted = acquiring.grant() => {
                let (sent, grant) = granted?;
                acquired.add(sent, grant);
            }
            // The request may be stuck at a frozen node, which the health checks cannot detect
            // behind a load balancer.
            (sent, lease) = validity.granted_by_renewal(awaited) => acquired.add(sent, lease),
            cause = validity.renew(session, &self.wants) => return Err(Error::Lost(cause)),
            () = log_long_wait => {}
        }
        validity
            .loss()
            .map_or(Ok(()), |cause| Err(Error::Lost(cause)))
    }

    fn request_one(
        &self,
        want: &Want,
        session: SessionId,
        open: Option<OpenSession>,
        wait: Duration,
    ) -> Request {
        let body = Acquire {
            session: Some(session),
            open,
            mode: (want.mode != Mode::Exclusive).then_some(want.mode),
            wait_ms: Some(millis(wait)),
            max_hold_ms: self.options.max_hold.map(millis),
            value: self.options.value.clone(),
            ..Acquire::default()
        };
        match self.any.clone() {
            Some(locks) => {
                let body = AcquireAny::new(locks, body);
                self.request(route::ACQUIRE_ANY.to_owned(), to_json(&body))
            }
            None => self.request(route::acquire(want.lock.as_str()), to_json(&body)),
        }
    }

    fn request(&self, path: String, body: Vec<u8>) -> Request {
        let mut request = self.transport().request(Method::Post, path, body);
        // A single endpoint may be a load balancer, which would send the health checks to other
        // nodes. If the request gets stuck, a renewal reports the grant instead.
        request.checks_health = self.transport().endpoints.len() > 1;
        request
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
