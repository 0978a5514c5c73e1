//! The cooldown of a lock that `--any` has granted, which follows every run.
//!
//! The cooldown is the period of the release. In case `exec` cannot release the lock, the session
//! also has a lock delay.

use std::time::{Duration, Instant};

use lockring_client::wire::ErrorCode;
use lockring_client::{Client, Error, LockGuard, release_result, wire};
use lockring_core::limits::{LOCK_DELAY_MS_MAX, ONCE_PER_MS_MAX};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::ended::EndedRun;
use super::{CLOSE_TIMEOUT, RunResult, abandon};
use crate::cli::duration;

/// Returns as much of a cooldown as a lock delay can cover.
pub(super) fn as_lock_delay(cooldown: Duration) -> Duration {
    cooldown.min(Duration::from_millis(LOCK_DELAY_MS_MAX))
}

/// The time since the grant, from which the cluster counts a period.
pub(super) struct LeaseAge {
    learned_at: Instant,
    /// How old the lease was by then. A grant can take long to reach `exec`.
    earlier: JoinHandle<Option<Duration>>,
}

impl LeaseAge {
    /// Asks the cluster in the background, so that the command is not delayed. The duration of the
    /// request counts twice, which can only lengthen the cooldown.
    pub(super) fn of(client: &Client, guard: &LockGuard) -> Self {
        let client = client.clone();
        let session = guard.session();
        let lock = guard.name().to_owned();
        Self {
            learned_at: Instant::now(),
            earlier: tokio::spawn(async move { client.held_for(session, &lock).await.ok()? }),
        }
    }

    async fn now(self) -> Duration {
        let earlier = self.earlier.await.ok().flatten().unwrap_or_default();
        earlier + self.learned_at.elapsed()
    }
}

/// Releases the lock, and delays it for `cooldown` from now. Returns the final result of the run.
pub(super) async fn release(
    client: &Client,
    guard: LockGuard,
    age: LeaseAge,
    cooldown: Duration,
    result: RunResult,
) -> RunResult {
    let run = EndedRun::new(&guard, result);
    let release = async {
        let period = age.now().await + cooldown;

        // The guard would not send this request for a lease that is about to end, and would fall
        // back to a plain release, without the lock delay.
        let request = wire::Release {
            session: Some(guard.session()),
            fence: Some(guard.fence()),
            once_per_ms: Some(duration::to_ms(period).min(ONCE_PER_MS_MAX)),
            ..wire::Release::default()
        };
        client.release_lock(guard.name(), &request).await
    };
    if matches!(result, RunResult::LeaseLost) {
        // If this fails, the lock delay applies.
        let _ = timeout(CLOSE_TIMEOUT, release).await;
        abandon(client, guard, result).await;
        return result;
    }

    let mut error = match release.await {
        Ok(_) => {
            // This only closes the session.
            let _ = guard.release().await;
            return result;
        }
        Err(error) => error,
    };
    let has_ended = matches!(
        error.code(),
        Some(ErrorCode::FenceStale | ErrorCode::SessionGone)
    );
    // A lease that is still valid has not run out, so somebody else has ended it.
    let was_taken = has_ended && guard.is_valid();
    if has_ended {
        let closed = client.close_session(guard.session()).await;
        if let Err(lost @ Error::Lost(_)) = release_result(closed, &[guard.fence()]) {
            error = lost;
        }
    }
    abandon(client, guard, RunResult::LeaseLost).await;
    match run.after_release(Err(error)) {
        RunResult::Exited(0) if was_taken => RunResult::LeaseLost,
        result => result,
    }
}
