//! Refuses idempotency keys that two clients are likely to share.
//!
//! The key of a request that opens a session is scoped only to the access token. A second client
//! with the same key would receive the first client's session, and both would use its locks.
//!
//! Randomness cannot be measured in one key, so only two common mistakes are refused: a counter or
//! a short name, and a name that a date is supposed to make unique.

use super::call::{Call, FromCall};
use super::error::ApiError;

/// The minimum length of a key that opens a session.
const KEY_BYTES_MIN: usize = 16;
/// In these patterns, `d` stands for a decimal digit, and `x` for a hexadecimal digit.
const DATE: &str = "20dd-dd-dd";
const UUID: &str = "xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx";
/// The length of a UUID without hyphens. A longer run of digits is a hash, such as that of a
/// commit.
const UUID_DIGITS: usize = 32;

/// Extracts the `Idempotency-Key` if it is not suitable for opening a session.
pub(super) struct GuessableKey(Option<String>);

impl GuessableKey {
    /// Fails if the request has such a key.
    pub(super) fn refuse(self) -> Result<(), ApiError> {
        let Some(key) = self.0 else {
            return Ok(());
        };
        let bound = format!(
            "random, such as a UUID, because the request opens a session (at least \
             {KEY_BYTES_MIN} characters, and no date without a UUID)"
        );
        Err(ApiError::invalid("Idempotency-Key", key, bound))
    }
}

impl FromCall for GuessableKey {
    async fn from_call(call: &mut Call) -> Result<Self, ApiError> {
        let guessable = call.idempotency_key().filter(|key| is_guessable(key));
        Ok(Self(
            guessable.map(|key| String::from_utf8_lossy(key).into()),
        ))
    }
}

fn is_guessable(key: &[u8]) -> bool {
    let has_uuid = || {
        let mut runs = key.split(|byte| !byte.is_ascii_hexdigit());
        contains(key, UUID) || runs.any(|digits| digits.len() == UUID_DIGITS)
    };
    key.len() < KEY_BYTES_MIN || (contains(key, DATE) && !has_uuid())
}

fn contains(key: &[u8], pattern: &str) -> bool {
    key.windows(pattern.len()).any(|window| {
        window
            .iter()
            .zip(pattern.bytes())
            .all(|(byte, wanted)| match wanted {
                b'd' => byte.is_ascii_digit(),
                b'x' => byte.is_ascii_hexdigit(),
                _ => *byte == wanted,
            })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_short_keys_and_dates_without_a_uuid_are_refused() {
        for key in [
            "1",
            "123456789012345",
            "deploy-2027-01-05",
            "2027-01-05T02:00:00Z/job",
            "deploy-2027-01-05-3f786850e387550fdab836ed7e6dc881de23001b",
        ] {
            assert!(is_guessable(key.as_bytes()), "{key}");
        }
        for key in [
            "1234567890123456",
            "20270105-2027-4105-8027-202701052027",
            "2027-01-05-7C9E6679-7425-40DE-944B-E07FC1F90AE7",
            "2027-01-05/7c9e6679742540de944be07fc1f90ae7",
            "V1StGXR8_Z5jdHi6B-myT",
        ] {
            assert!(!is_guessable(key.as_bytes()), "{key}");
        }
    }
}
