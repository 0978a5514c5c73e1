//! Decides when a client that holds memory has stalled for too long.

use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, sleep_until};

use crate::limits::{CLIENT_IDLE_MAX, CLIENT_SLOW_MAX};

/// The resolution of [`StallTimer`].
const TICK: Duration = Duration::from_millis(250);

/// The state of a connection at a tick.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BufferPressure {
    /// Whether other connections are waiting for the permits that this connection holds.
    pub(crate) is_contended: bool,
    /// Whether the connection holds backlog permits while the pool is exhausted. Nobody waits for
    /// them directly, so only an idle client has to give them up.
    pub(crate) is_backlog_needed: bool,
    /// Whether the connection's input buffer is full.
    pub(crate) is_input_full: bool,
}

/// Measures how long a connection waits for its client while the connection holds permits.
///
/// Time is counted in ticks, which the connection awaits only while it waits for the client. A late
/// tick counts only once, so time spent waiting for permits, for other nodes or for the CPU is not
/// held against the client. This matters because a healthy client may be blocked in a write, and
/// therefore not reading, while the connection lacks the permits to receive that write.
#[derive(Debug)]
pub(crate) struct StallTimer {
    ticks: Interval,
    /// The time since the client last read or sent anything.
    idle: Duration,
    /// How long other connections have been waiting for this connection's permits, without
    /// interruption.
    contended: Duration,
}

impl StallTimer {
    pub(crate) fn new() -> Self {
        let mut ticks = interval_at(Instant::now() + TICK, TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            ticks,
            idle: Duration::ZERO,
            contended: Duration::ZERO,
        }
    }

    /// Records that the client has read or sent something.
    pub(crate) const fn record_progress(&mut self) {
        self.idle = Duration::ZERO;
    }

    /// Records that the connection holds no permits, or has let the other connections go first.
    pub(crate) const fn reset(&mut self) {
        self.idle = Duration::ZERO;
        self.contended = Duration::ZERO;
    }

    /// Waits until the client must be disconnected, and returns the reason. This is cancel safe.
    pub(crate) async fn expired(&mut self, pressure: impl Fn() -> BufferPressure) -> &'static str {
        loop {
            self.ticks.tick().await;
            let pressure = pressure();
            self.idle += TICK;
            if pressure.is_contended {
                self.contended += TICK;
            } else {
                self.contended = Duration::ZERO;
            }

            let is_idle = self.idle > CLIENT_IDLE_MAX;
            if is_idle && pressure.is_input_full {
                return "the client's pipeline exceeds 64 MiB, and the client is not reading its \
                    replies";
            }
            if is_idle && (pressure.is_contended || pressure.is_backlog_needed) {
                return "the client is idle while holding buffer memory that other clients are \
                    waiting for";
            }
            if self.contended > CLIENT_SLOW_MAX {
                return "the client is too slow and holds buffer memory that other clients are \
                    waiting for";
            }
        }
    }
}

/// Completes, with the reason, when a client should be disconnected on suspicion of having stalled.
///
/// This applies to a connection that is waiting for permits, and whose client has read no replies
/// since `blocked_since`. Such a client may be healthy and merely blocked in a write. The only way
/// to find out is to give the connection the overdraft and read more input. However, only one
/// connection holds the overdraft at a time, so many clients that never read would starve the other
/// clients for minutes.
///
/// Therefore, once the client has not read for [`CLIENT_SLOW_MAX`], it is disconnected as soon as
/// `stalls` reports that another client has stalled. If no client stalls, the connection keeps
/// waiting.
pub(crate) async fn presumed_stalled(blocked_since: Instant, stalls: &Notify) -> &'static str {
    sleep_until(blocked_since + CLIENT_SLOW_MAX).await;
    stalls.notified().await;
    "the client is not reading its replies, and stalled clients have exhausted the buffer memory"
}

#[cfg(test)]
mod tests {
    use tokio::time::{sleep, timeout};

    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);
    const UNCONTENDED: BufferPressure = BufferPressure {
        is_contended: false,
        is_backlog_needed: false,
        is_input_full: false,
    };
    const CONTENDED: BufferPressure = BufferPressure {
        is_contended: true,
        ..UNCONTENDED
    };

    #[tokio::test(start_paused = true)]
    async fn idle_client_stays_until_others_need_its_memory() {
        let mut timer = StallTimer::new();
        assert!(timeout(HOUR, timer.expired(|| UNCONTENDED)).await.is_err());

        let started = Instant::now();
        timer.expired(|| CONTENDED).await;
        assert!(started.elapsed() <= TICK);
    }

    #[tokio::test(start_paused = true)]
    async fn client_that_is_blocked_on_a_full_input_is_disconnected() {
        let full = BufferPressure {
            is_input_full: true,
            ..UNCONTENDED
        };
        let reason = StallTimer::new().expired(|| full).await;
        assert!(reason.contains("pipeline"), "{reason}");
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_something_else_is_not_idling() {
        let mut timer = StallTimer::new();
        sleep(HOUR).await;

        let started = Instant::now();
        timer.expired(|| CONTENDED).await;
        assert_eq!(started.elapsed(), CLIENT_IDLE_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn client_that_waits_for_permits_is_disconnected_only_after_another_has_stalled() {
        let stalls = Notify::new();
        let mut presumed = std::pin::pin!(presumed_stalled(Instant::now(), &stalls));
        assert!(timeout(CLIENT_IDLE_MAX, &mut presumed).await.is_err());
        stalls.notify_waiters();
        assert!(timeout(HOUR, &mut presumed).await.is_err());

        stalls.notify_waiters();
        assert!(timeout(TICK, presumed).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn client_keeps_its_backlog_for_as_long_as_it_makes_progress() {
        let pressure = || BufferPressure {
            is_backlog_needed: true,
            ..UNCONTENDED
        };
        let mut timer = StallTimer::new();
        for _ in 0..100 {
            let expired = timeout(Duration::from_secs(1), timer.expired(pressure));
            assert!(expired.await.is_err());
            timer.record_progress();
        }
        assert!(timeout(HOUR, timer.expired(pressure)).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn trickling_client_cannot_keep_others_waiting_forever() {
        let mut timer = StallTimer::new();
        let started = Instant::now();
        let second = Duration::from_secs(1);
        while timeout(second, timer.expired(|| CONTENDED)).await.is_err() {
            timer.record_progress();
        }
        assert_eq!(started.elapsed(), CLIENT_SLOW_MAX + TICK);
    }
}
