//! The cooldown of a lock that `--any` has granted, which follows every run.
//!
//! The cooldown is the period of the release. In case `exec` cannot release the lock, the session
//! also has a lock delay.

use std::time::{Duration, Instant};

use lockring_client::{Client, LockGuard, wire};
use lockring_core::limits::{LOCK_DELAY_MS_MAX, ONCE_PER_MS_MAX};
use tokio::time::timeout;

use super::{CLOSE_TIMEOUT, RunResult, abandon};
use crate::cli::{duration, print};

/// Returns as much of a cooldown as a lock delay can cover.
pub(super) fn as_lock_delay(cooldown: Duration) -> Duration {
    cooldown.min(Duration::from_millis(LOCK_DELAY_MS_MAX))
}

/// Releases the lock, and delays it for `cooldown` from now.
pub(super) async fn release(
    client: &Client,
    guard: LockGuard,
    learned_at: Instant,
    cooldown: Duration,
    result: RunResult,
) {
    let release = async {
        // A period counts from the grant, which can be much earlier than `exec` has learned of it.
        let age = client.held_for(guard.session(), guard.name()).await;
        let age = age.ok().flatten().unwrap_or_default();
        let period = age.max(learned_at.elapsed()) + cooldown;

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
    let is_released = match result {
        RunResult::LeaseLost => matches!(timeout(CLOSE_TIMEOUT, release).await, Ok(Ok(_))),
        _ => release
            .await
            .inspect_err(|error| {
                let name = guard.name();
                print::message(format_args!(
                    "lockring: cannot release lock {name}: {error}"
                ));
            })
            .is_ok(),
    };

    if is_released {
        // This only closes the session, and reports that the lease has ended.
        let _ = guard.release().await;
    } else {
        abandon(client, guard, RunResult::LeaseLost).await;
    }
}
