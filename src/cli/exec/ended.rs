//! What a failed release means for the result of a run.

use std::time::Instant;

use lockring_client::wire::{ErrorCode, SessionEndCause};
use lockring_client::{Error, LockGuard, LostCause};

use super::RunResult;
use crate::cli::print;

/// A run whose command has ended, and whose lock is about to be released.
pub(super) struct EndedRun {
    lock: String,
    result: RunResult,
    /// From this time on, the lease can end by itself: by its TTL, its maximum hold time or a
    /// revocation. A release that finds it ended then says nothing about the run.
    valid_until: Instant,
}

impl EndedRun {
    pub(super) fn new(guard: &LockGuard, result: RunResult) -> Self {
        Self {
            lock: guard.name().to_owned(),
            result,
            valid_until: Instant::now() + guard.remaining(),
        }
    }

    /// Prints the error, and returns the final result. A run whose lease was taken away has not
    /// succeeded.
    pub(super) fn report_failed_release(&self, error: &Error) -> RunResult {
        let lock = &self.lock;
        print::message(format_args!(
            "lockring: cannot release lock {lock}: {error}"
        ));
        let was_taken_away = is_loss(error) && Instant::now() < self.valid_until;
        match self.result {
            RunResult::Exited(0) if was_taken_away => RunResult::LeaseLost,
            result => result,
        }
    }
}

/// A closed session is no loss, because an earlier attempt of the release can have closed it.
fn is_loss(error: &Error) -> bool {
    match error {
        Error::Lost(LostCause::Gone { cause, .. }) => *cause != SessionEndCause::Closed,
        Error::Lost(_) => true,
        _ => error.problem().is_some_and(|problem| {
            matches!(problem.code, ErrorCode::FenceStale | ErrorCode::SessionGone)
                && problem.cause != Some(SessionEndCause::Closed)
        }),
    }
}
