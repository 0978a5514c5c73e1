//! Maps errors to the exit codes that scripts branch on.

use lockring_client::Error;
use lockring_client::wire::{Certainty, ErrorCode};

// The exit codes that `lockring --help` lists.
pub(super) const FAILURE: u8 = 1;
const USAGE: u8 = 2;
const HELD: u8 = 3;
pub(super) const REJECTED: u8 = 4;
pub(super) const UNAVAILABLE: u8 = 5;

/// An error that specifies the exit code of the process.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct Exit {
    /// The exit code. `lockring --help` and `lockring exec --help` list their meanings.
    pub(super) code: u8,
    /// The error message; if empty, nothing is printed.
    pub(super) message: String,
}

impl Exit {
    /// Returns an error for invalid arguments or an invalid configuration.
    pub(super) fn usage(message: impl std::fmt::Display) -> Self {
        Self {
            code: USAGE,
            message: message.to_string(),
        }
    }

    /// Returns an error that exits with `code` and prints no message.
    pub(super) fn silent(code: u8) -> Self {
        Self {
            code,
            message: String::new(),
        }
    }
}

/// Returns the value of the lease that caused a rejection, as a clause to append to the error
/// message. Holders often use the value to say why they have the lock. The result is empty if there
/// is no such value.
pub(super) fn holder_value(error: &Error) -> String {
    let holder = || error.problem()?.holders.as_ref()?.first();
    let value = holder().and_then(|holder| holder.value.as_ref());
    value.map_or_else(String::new, |value| {
        format!("; the holder's value is {value:?}")
    })
}

/// The exit code for a failed call to the cluster.
pub(super) fn code_of_call(error: &Error) -> u8 {
    match error {
        Error::Invalid { .. } => USAGE,
        Error::NoAnswer { .. } | Error::Distrusted { .. } | Error::Foreign { .. } => UNAVAILABLE,
        Error::Lost(_) => REJECTED,
        #[deny(clippy::wildcard_enum_match_arm)]
        Error::Refused {
            problem, certainty, ..
        } => match problem.code {
            ErrorCode::Held | ErrorCode::WaitTimeout | ErrorCode::Delayed => HELD,
            ErrorCode::Unready | ErrorCode::Indeterminate => UNAVAILABLE,
            ErrorCode::Invalid
            | ErrorCode::TooLarge
            | ErrorCode::UnsupportedMediaType
            | ErrorCode::MethodNotAllowed
            | ErrorCode::Malformed => USAGE,
            ErrorCode::ModeConflict
            | ErrorCode::SessionGone
            | ErrorCode::FenceStale
            | ErrorCode::VersionStale
            | ErrorCode::LeaseEnded
            | ErrorCode::Superseded
            | ErrorCode::Revoked
            | ErrorCode::StaleRequest
            | ErrorCode::NotFound
            | ErrorCode::UpgradeIncomplete
            | ErrorCode::Limit
            | ErrorCode::Unauthenticated
            | ErrorCode::Forbidden
            | ErrorCode::Other => match certainty {
                Certainty::NoEffect => REJECTED,
                // An earlier attempt of the same call may have made the change.
                Certainty::Unknown => UNAVAILABLE,
            },
            ErrorCode::Internal => FAILURE,
            _ => unreachable!("clippy checks that all variants are listed"),
        },
        _ => FAILURE,
    }
}

#[cfg(test)]
mod tests {
    use lockring_client::wire::Problem;

    use super::*;

    #[test]
    fn first_attempt_has_exit_code_5_only_if_the_cluster_is_unavailable() {
        // Only a retry can fail with `lease_ended`.
        let is_possible = |code: &ErrorCode| *code != ErrorCode::LeaseEnded;
        for code in ErrorCode::ALL.iter().copied().filter(is_possible) {
            let error = Error::refused(Problem::new(code, ""), code.certainty());
            let is_unavailable = matches!(code.status(), 503 | 504);
            assert_eq!(code_of_call(&error) == 5, is_unavailable, "{code}");
        }
    }

    #[test]
    fn rejected_call_has_exit_code_5_if_an_earlier_attempt_may_have_made_the_change() {
        let error = Error::refused(Problem::new(ErrorCode::Limit, ""), Certainty::Unknown);
        assert_eq!(code_of_call(&error), 5);
    }
}
