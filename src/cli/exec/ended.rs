//! What a release that fails means for the result of a run.

use lockring_client::wire::SessionEndCause;
use lockring_client::{Error, LockGuard, LostCause};

use super::RunResult;
use crate::cli::print;

/// A run whose command has ended, and whose lock is about to be released.
pub(super) struct EndedRun {
    lock: String,
    result: RunResult,
    was_valid: bool,
}

impl EndedRun {
    pub(super) fn new(guard: &LockGuard, result: RunResult) -> Self {
        Self {
            lock: guard.name().to_owned(),
            result,
            was_valid: guard.is_valid(),
        }
    }

    /// Prints the error of the release, if any, and returns the final result. A run whose lease was
    /// taken away has not succeeded.
    pub(super) fn after_release(self, released: Result<(), Error>) -> RunResult {
        let Err(error) = released else {
            return self.result;
        };
        let lock = &self.lock;
        print::message(format_args!(
            "lockring: cannot release lock {lock}: {error}"
        ));
        match (self.result, error) {
            (RunResult::Exited(0), Error::Lost(cause))
                if !(self.was_valid && has_run_out(&cause)) =>
            {
                RunResult::LeaseLost
            }
            (result, _) => result,
        }
    }
}

/// Whether the lease has ended at a time that its holder could foresee.
const fn has_run_out(cause: &LostCause) -> bool {
    matches!(
        cause,
        LostCause::Unreachable
            | LostCause::MaxHold
            | LostCause::Revoked { .. }
            | LostCause::Gone {
                cause: SessionEndCause::Expired,
                ..
            }
    )
}
