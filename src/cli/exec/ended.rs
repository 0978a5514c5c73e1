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
    /// revocation. A release that finds it ended then says nothing about the run. `None` if the
    /// lease is lost already.
    valid_until: Option<Instant>,
}

impl EndedRun {
    pub(super) fn new(guard: &LockGuard, result: RunResult) -> Self {
        let remaining = guard.remaining();
        Self {
            lock: guard.name().to_owned(),
            result,
            valid_until: (!remaining.is_zero()).then(|| Instant::now() + remaining),
        }
    }

    /// Prints the error, and returns the final result. A run whose lease was taken away has not
    /// succeeded.
    pub(super) fn report_failed_release(&self, error: &Error) -> RunResult {
        let lock = &self.lock;
        print::message(format_args!(
            "lockring: cannot release lock {lock}: {error}"
        ));
        match self.result {
            RunResult::Exited(0) if self.was_taken_away(error) => RunResult::LeaseLost,
            result => result,
        }
    }

    fn was_taken_away(&self, error: &Error) -> bool {
        use SessionEndCause::{Closed, Died, EndedByOperator, Reclaimed};

        let cause = match (error, error.code()) {
            (Error::Lost(LostCause::Gone { cause, .. }), _) => Some(*cause),
            (_, Some(ErrorCode::SessionGone)) => error.problem().and_then(|it| it.cause),
            (Error::Lost(_), _) | (_, Some(ErrorCode::FenceStale)) => None,
            _ => return false,
        };
        match cause {
            // An earlier attempt of the release can have closed the session.
            Some(Closed) => false,
            Some(Died | EndedByOperator | Reclaimed) => true,
            _ => self.valid_until.is_none_or(|end| Instant::now() < end),
        }
    }
}
