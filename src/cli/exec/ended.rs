//! What a release that fails or is not confirmed means for the result of a run.

use std::time::{Duration, Instant};

use lockring_client::wire::{ErrorCode, LeaseEndCause, SessionEndCause, WhyQuery};
use lockring_client::{Client, Error, LockGuard, LostCause};
use lockring_core::Fence;
use tokio::time::timeout;

use super::RunResult;
use crate::cli::print;

/// How long to wait for the history after a release without a response. The cluster is probably
/// unavailable then.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// A run whose command has ended, and whose lock is about to be released.
pub(super) struct EndedRun<'a> {
    client: &'a Client,
    lock: String,
    fence: Fence,
    result: RunResult,
    /// From this time on, the lease can end by itself: by its TTL, its maximum hold time or a
    /// revocation. A release that finds it ended then says nothing about the run. `None` if the
    /// lease is lost already.
    valid_until: Option<Instant>,
}

impl<'a> EndedRun<'a> {
    pub(super) fn new(client: &'a Client, guard: &LockGuard, result: RunResult) -> Self {
        let remaining = guard.remaining();
        Self {
            client,
            lock: guard.name().to_owned(),
            fence: guard.fence(),
            result,
            valid_until: (!remaining.is_zero()).then(|| Instant::now() + remaining),
        }
    }

    /// Prints the error, and returns the final result. A run whose lease was taken away has not
    /// succeeded.
    pub(super) async fn report_failed_release(&self, error: &Error) -> RunResult {
        let lock = &self.lock;
        print::message(format_args!(
            "lockring: cannot release lock {lock}: {error}"
        ));
        match self.result {
            RunResult::Exited(0) if self.was_taken_away(error).await => RunResult::LeaseLost,
            result => result,
        }
    }

    /// Returns the final result after a release whose response has not named the lease.
    pub(super) async fn check_unconfirmed_release(&self) -> RunResult {
        let lock = &self.lock;
        match self.result {
            RunResult::Exited(0) if self.history_shows_loss().await => {
                print::message(format_args!(
                    "lockring: lock {lock} was lost before its release"
                ));
                RunResult::LeaseLost
            }
            result => result,
        }
    }

    async fn was_taken_away(&self, error: &Error) -> bool {
        use SessionEndCause::{Closed, Died, EndedByOperator, Reclaimed};

        let cause = match (error, error.code()) {
            (Error::Lost(LostCause::Gone { cause, .. }), _) => Some(*cause),
            (_, Some(ErrorCode::SessionGone)) => error.problem().and_then(|it| it.cause),
            (Error::Lost(_), _) | (_, Some(ErrorCode::FenceStale)) => None,
            _ => return timeout(LOOKUP_TIMEOUT, self.history_shows_loss()).await == Ok(true),
        };
        match cause {
            // An earlier attempt of the release can have closed the session.
            Some(Closed) => self.history_shows_loss().await,
            Some(Died | EndedByOperator | Reclaimed) => true,
            _ => self.is_too_early_to_end() || self.history_shows_loss().await,
        }
    }

    /// Whether the lease cannot have ended by itself since the command has ended.
    fn is_too_early_to_end(&self) -> bool {
        self.valid_until.is_none_or(|end| Instant::now() < end)
    }

    /// Looks up why the lease has ended. If that is not possible, the result of the run stands.
    async fn history_shows_loss(&self) -> bool {
        use LeaseEndCause::{Closed, Expired, GaveUp, MaxHold, Released, Revoked};

        // The lease had ended before the lookup, however long that takes.
        let is_too_early_to_end = self.is_too_early_to_end();
        let lock = &self.lock;
        let query = WhyQuery {
            fence: Some(self.fence),
            ..WhyQuery::default()
        };
        match self.client.admin().explain_loss(lock, &query).await {
            Ok(why) => match why.end.and_then(|end| end.cause) {
                None | Some(Closed | Released) => false,
                Some(Expired | GaveUp | MaxHold | Revoked) => is_too_early_to_end,
                Some(_) => true,
            },
            Err(error) => {
                print::message(format_args!(
                    "lockring: cannot check whether lock {lock} was held to the end: {error}"
                ));
                false
            }
        }
    }
}
