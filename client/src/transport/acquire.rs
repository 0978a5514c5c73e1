//! Sends acquire requests, and waits for locks with long polling.
//!
//! A request can stay in a lock's queue for longer than one HTTP request can last. The server then
//! responds with status 202, and the client sends the request again with the same idempotency key,
//! which preserves the request's position in the queue.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use super::Transport;
use super::request::{CONFIRM_WINDOW, Request, Wait};
use super::result::TimedResponse;
use crate::countdown::BootTime;
use crate::error::Error;
use crate::system;
use crate::wire::{ErrorCode, Granted, GrantedAll, GrantedLease, LeaseRow, POLL_WINDOW_MS, Queued};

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
/// 10 s, the threshold is 200 ms. See [`Transport::acquire`].
const HOLD_DIVISOR: u32 = 50;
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
    fn into_leases(self) -> Vec<LeaseRow>;
}

impl Grant for Granted {
    fn hold_ends_in_ms(&self) -> Option<u64> {
        self.hold_ends_in_ms
    }

    fn into_leases(self) -> Vec<LeaseRow> {
        vec![LeaseRow {
            lock: self.lock,
            mode: self.mode,
            index: self.index,
            fence: self.fence,
        }]
    }
}

impl Grant for GrantedLease {
    fn hold_ends_in_ms(&self) -> Option<u64> {
        self.hold_ends_in_ms
    }

    fn into_leases(self) -> Vec<LeaseRow> {
        vec![LeaseRow {
            lock: self.lock,
            mode: self.mode,
            index: self.index,
            fence: self.fence,
        }]
    }
}

impl Grant for GrantedAll {
    fn hold_ends_in_ms(&self) -> Option<u64> {
        self.hold_ends_in_ms
    }

    fn into_leases(self) -> Vec<LeaseRow> {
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

impl Transport {
    /// Sends an acquire request, and polls with the same idempotency key while the request is
    /// queued. Returns the time from which the maximum hold time must be measured, and the grant.
    pub(crate) async fn acquire<G: Grant>(
        self: &Arc<Self>,
        request: &mut Request,
        wait: Duration,
    ) -> Result<(BootTime, G), Error> {
        if !wait.is_zero() {
            request.wait = if request.checks_health {
                Wait::IfHeld
            } else {
                Wait::Unconfirmed
            };
        }
        let attempt_timeout = request.attempt_timeout;
        let deadline = Instant::now() + request.timeout.saturating_add(wait);
        let wait_deadline = Instant::now() + wait;

        loop {
            let _permit = match request.wait {
                // Once the wait has timed out, continue without a permit, because the server then
                // responds immediately.
                Wait::Queued => timeout_at(wait_deadline, LONG_POLL_PERMITS.acquire())
                    .await
                    .ok()
                    .and_then(Result::ok),
                // The first request needs no permit. Under load, such requests are batched, so they
                // use few connections.
                _ => None,
            };

            // The server can hold each attempt open for this long, so extend the attempt timeout.
            let poll_window = match request.wait {
                Wait::Unconfirmed => CONFIRM_WINDOW,
                _ => Duration::from_millis(POLL_WINDOW_MS),
            };
            request.attempt_timeout = attempt_timeout.saturating_add(wait.min(poll_window));

            let poll_started = Instant::now();
            request.timeout = deadline.saturating_duration_since(poll_started);
            let TimedResponse { sent, body, .. } = self.call(request, decode_response::<G>).await?;
            let grant = match body {
                AcquireResponse::Granted(grant) => grant,
                AcquireResponse::Queued(queued) => {
                    let delay = match request.wait {
                        Wait::Queued => POLL_INTERVAL_MIN,
                        _ => FIRST_POLL_DELAY_MAX.min(Duration::from_millis(queued.retry_after_ms)),
                    };
                    request.wait = Wait::Queued;
                    tokio::time::sleep_until(poll_started + delay).await;
                    continue;
                }
            };

            let hold = grant.hold_ends_in_ms().map(Duration::from_millis);
            if hold.is_none_or(|hold| sent.until(BootTime::now()) < hold / HOLD_DIVISOR) {
                return Ok((sent, grant));
            }

            // The holder measures the maximum hold time from the moment it sent the request, so
            // time spent in the queue would shorten the usable hold time. Send the request again:
            // the server immediately returns the same grant with the remaining hold time, which can
            // then be measured from the new send time.
            request.timeout = self.timeouts.call;
            request.wait = Wait::Granted;
            return match self.call(request, decode_response::<G>).await {
                Ok(TimedResponse {
                    sent,
                    body: AcquireResponse::Granted(grant),
                    ..
                }) => Ok((sent, grant)),
                // The lease has ended in the meantime, so the original grant is void.
                Err(error) if error.code() == Some(ErrorCode::LeaseEnded) => Err(error),
                // The second request only tries to extend the usable hold time, so its failure is
                // not a reason to give up the lock. The original grant is still safe to use,
                // because its earlier send time results in an earlier local deadline.
                _ => Ok((sent, grant)),
            };
        }
    }
}
