//! Sends acquire requests, and waits for locks with long polling.
//!
//! A request can stay in a lock's queue for longer than one HTTP request can last. The server then
//! responds with status 202, and the client sends the request again with the same idempotency key,
//! which preserves the request's position in the queue.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::Transport;
use super::request::{CONFIRM_WINDOW, Request, Wait};
use super::result::TimedResponse;
use crate::countdown::BootTime;
use crate::error::Error;
use crate::system;
use crate::wire::{
    ErrorCode, Granted, GrantedAll, GrantedLease, POLL_WINDOW_MS, Queued, SessionTerm,
};

/// The maximum time from the start of the request that joins the queue to the first long poll, even
/// if the server asks for a longer delay.
const FIRST_POLL_DELAY_MAX: Duration = Duration::from_millis(50);
/// The minimum time between the starts of two long polls. The server normally holds a poll open. If
/// it responds immediately instead, this interval prevents a busy loop.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// If a grant takes `hold / HOLD_DIVISOR` or longer to arrive, the client sends the request again
/// to get an up-to-date hold time.
///
/// `hold` is the remaining maximum hold time that the grant reports. For example, with a `hold` of
/// 10 s, the threshold is 100 ms. See [`Acquiring::grant`].
pub(crate) const HOLD_DIVISOR: u32 = 100;
/// Caps [`LONG_POLL_PERMITS`] in a process whose file descriptor limit is very high or infinite.
const LONG_POLLS_MAX: u64 = 1 << 20;

/// Limits the number of concurrent long polls in this process, each of which occupies a connection.
/// Long polls can use half of the process's file descriptors, which leaves the rest for renewals
/// and for the application.
static LONG_POLL_PERMITS: LazyLock<Semaphore> = LazyLock::new(|| {
    let descriptors = system::descriptors_max();
    Semaphore::new((descriptors / 2).min(LONG_POLLS_MAX) as usize)
});

/// The response to a successful request for one lock or for multiple locks.
pub(crate) trait Grant: DeserializeOwned {
    fn hold_ends_in_ms(&self) -> Option<u64>;
    fn into_leases(self) -> Vec<GrantedLease>;
    fn opened(&self) -> Option<SessionTerm> {
        None
    }
}

impl Grant for Granted {
    fn opened(&self) -> Option<SessionTerm> {
        self.opened
    }

    fn hold_ends_in_ms(&self) -> Option<u64> {
        self.hold_ends_in_ms
    }

    fn into_leases(self) -> Vec<GrantedLease> {
        vec![GrantedLease {
            lock: self.lock,
            mode: self.mode,
            index: self.index,
            fence: self.fence,
            hold_ends_in_ms: self.hold_ends_in_ms,
            held_ms: None,
            checkpoint: self.checkpoint,
            checkpoint_version: self.checkpoint_version,
        }]
    }
}

impl Grant for GrantedLease {
    fn hold_ends_in_ms(&self) -> Option<u64> {
        self.hold_ends_in_ms
    }

    fn into_leases(self) -> Vec<GrantedLease> {
        vec![self]
    }
}

impl Grant for GrantedAll {
    fn opened(&self) -> Option<SessionTerm> {
        self.opened
    }

    fn hold_ends_in_ms(&self) -> Option<u64> {
        self.hold_ends_in_ms
    }

    fn into_leases(self) -> Vec<GrantedLease> {
        self.leases
    }
}

enum AcquireResponse<G> {
    Granted(G),
    Queued(Queued),
}

/// Decodes a successful response. Status 202 means that the request is still queued.
fn decode_response<G: Grant>(status: u16, body: &[u8]) -> serde_json::Result<AcquireResponse<G>> {
    match status {
        202 => serde_json::from_slice(body).map(AcquireResponse::Queued),
        _ => serde_json::from_slice(body).map(AcquireResponse::Granted),
    }
}

/// An acquire request, which is polled with the same idempotency key while it is queued.
pub(crate) struct Acquiring<'a, G> {
    transport: &'a Arc<Transport>,
    request: Request,
    wait: Duration,
    wait_deadline: Instant,
    deadline: Instant,
    /// The earliest start of the next poll.
    next_poll: Instant,
    /// The grant, and when the attempt that received it was sent.
    granted: Option<(BootTime, G)>,
    /// The permit for the first long poll. It is taken early, because later requests may be
    /// confirmed before this one.
    permit: Option<SemaphorePermit<'static>>,
}

impl<'a, G: Grant> Acquiring<'a, G> {
    pub(crate) fn new(transport: &'a Arc<Transport>, mut request: Request, wait: Duration) -> Self {
        let mut permit = None;
        if !wait.is_zero() {
            permit = LONG_POLL_PERMITS.try_acquire().ok();
            request.wait = if request.checks_health && request.effect.is_none() {
                Wait::IfHeld
            } else {
                Wait::Unconfirmed
            };
        }
        let now = Instant::now();
        Self {
            transport,
            wait,
            wait_deadline: now + wait,
            deadline: now + request.timeout.saturating_add(wait),
            next_poll: now,
            granted: None,
            permit,
            request,
        }
    }

    /// Sends the request until it is granted or known to be queued. Returns what the response says
    /// about the session that the request has opened.
    pub(crate) async fn poll(&mut self) -> Result<TimedResponse<Option<SessionTerm>>, Error> {
        let request = &mut self.request;
        // The first request needs no permit. Under load, such requests are batched, so they use few
        // connections.
        let mut _permit = None;
        if request.wait == Wait::Queued {
            if self.next_poll > Instant::now() {
                sleep_until(self.next_poll).await;
            }
            // Once the wait has timed out, continue without a permit, because the server then
            // responds immediately.
            _permit = match self.permit.take() {
                None => timeout_at(self.wait_deadline, LONG_POLL_PERMITS.acquire())
                    .await
                    .ok()
                    .and_then(Result::ok),
                early => early,
            };
        }

        // The server can hold each attempt open for this long, so extend the attempt timeout.
        let poll_window = match request.wait {
            Wait::Unconfirmed => CONFIRM_WINDOW,
            _ => Duration::from_millis(POLL_WINDOW_MS),
        };
        let attempt_timeout = self.transport.timeouts.attempt;
        request.attempt_timeout = attempt_timeout.saturating_add(self.wait.min(poll_window));

        let started = Instant::now();
        request.timeout = self.deadline.saturating_duration_since(started);
        // The endpoints may be wrong, which the caller must learn without a long wait. Only a
        // request that opens a session is certain to get an early response.
        if request.effect.is_some() && !self.transport.has_received_response() {
            request.timeout = request.timeout.min(self.transport.timeouts.call);
        }
        let TimedResponse {
            sent,
            revision,
            body,
        } = self.transport.call(request, decode_response::<G>).await?;
        let opened = match body {
            AcquireResponse::Granted(grant) => self.granted.insert((sent, grant)).1.opened(),
            AcquireResponse::Queued(queued) => {
                let delay = match request.wait {
                    Wait::Queued => POLL_INTERVAL_MIN,
                    _ => FIRST_POLL_DELAY_MAX.min(Duration::from_millis(queued.retry_after_ms)),
                };
                request.wait = Wait::Queued;
                self.next_poll = started + delay;
                queued.opened
            }
        };
        Ok(TimedResponse {
            sent,
            revision,
            body: opened,
        })
    }

    /// Waits for the grant. Also returns the time from which its maximum hold time must be
    /// measured.
    pub(crate) async fn grant(mut self) -> Result<(BootTime, G), Error> {
        let (sent, grant) = loop {
            if let Some(granted) = self.granted.take() {
                break granted;
            }
            self.poll().await?;
        };

        let hold = grant.hold_ends_in_ms().map(Duration::from_millis);
        if hold.is_none_or(|hold| sent.until(BootTime::now()) < hold / HOLD_DIVISOR) {
            return Ok((sent, grant));
        }

        // The holder measures the maximum hold time from the moment it sent the request, so time
        // spent in the queue would shorten the usable hold time. Send the request again: the server
        // immediately returns the same grant with the remaining hold time, which can then be
        // measured from the new send time.
        let request = &mut self.request;
        request.timeout = self.transport.timeouts.call;
        request.wait = Wait::Granted;
        match self.transport.call(request, decode_response::<G>).await {
            Ok(TimedResponse {
                sent,
                body: AcquireResponse::Granted(grant),
                ..
            }) => Ok((sent, grant)),
            // The lease has ended in the meantime, so the original grant is void.
            Err(error)
                if matches!(
                    error.code(),
                    Some(ErrorCode::LeaseEnded | ErrorCode::SessionGone)
                ) =>
            {
                Err(error)
            }
            // The second request only tries to extend the usable hold time, so its failure is not a
            // reason to give up the lock. The original grant is still safe to use, because its
            // earlier send time results in an earlier local deadline.
            _ => Ok((sent, grant)),
        }
    }
}
