//! Refuses idempotency keys that two clients are likely to share.
//!
//! The key of a request that opens a session is scoped only to the access token. A second client
//! with the same key would receive the first client's session, and both would use its locks.
//!
//! Randomness cannot be measured in one key, so such a key must have a form that generators of
//! random IDs produce, and that people do not make up.

use super::call::{Call, FromCall};
use super::error::ApiError;

/// `x` stands for a hexadecimal digit.
const UUID: &[u8] = b"xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx";
/// The length of a UUID without hyphens. A longer run of digits is a hash, such as that of a
/// commit.
const UUID_DIGITS: usize = 32;
/// The lengths of a commit hash.
const HASH_DIGITS: [usize; 2] = [40, 64];
/// The length of a ULID, and of 128 bits in Base32.
const BASE32_DIGITS_MIN: usize = 26;

/// Extracts the `Idempotency-Key` if it is not suitable for opening a session.
pub(super) struct GuessableKey(Option<String>);

impl GuessableKey {
    /// Fails if the request has such a key.
    pub(super) fn refuse(self) -> Result<(), ApiError> {
        let Some(key) = self.0 else {
            return Ok(());
        };
        let bound = format!(
            "random, because the request opens a session: use a new UUID, for example from \
             `uuidgen`, or {BASE32_DIGITS_MIN} or more random capitals and digits"
        );
        Err(ApiError::invalid("Idempotency-Key", key, bound))
    }
}

impl FromCall for GuessableKey {
    async fn from_call(call: &mut Call) -> Result<Self, ApiError> {
        let guessable = call.idempotency_key().filter(|key| !looks_random(key));
        Ok(Self(
            guessable.map(|key| String::from_utf8_lossy(key).into()),
        ))
    }
}

fn looks_random(key: &[u8]) -> bool {
    let mut runs = key.split(|byte| !byte.is_ascii_hexdigit());
    let is_base32_digit = |byte: &u8| byte.is_ascii_uppercase() || byte.is_ascii_digit();
    let is_hash = HASH_DIGITS.contains(&key.len()) && key.iter().all(u8::is_ascii_hexdigit);
    runs.any(|digits| digits.len() == UUID_DIGITS)
        || key.windows(UUID.len()).any(is_uuid)
        || (key.len() >= BASE32_DIGITS_MIN && key.iter().all(is_base32_digit) && !is_hash)
}

fn is_uuid(text: &[u8]) -> bool {
    text.iter().zip(UUID).all(|(byte, wanted)| match wanted {
        b'x' => byte.is_ascii_hexdigit(),
        _ => byte == wanted,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_uuids_and_long_base32_keys_are_accepted() {
        for key in [
            "1",
            "1234567890123456",
            "charge-invoice-4711",
            "CHARGE-INVOICE-4711-OF-CUSTOMER-42",
            "deploy-2027-01-05",
            "3f786850e387550fdab836ed7e6dc881de23001b",
            "3F786850E387550FDAB836ED7E6DC881DE23001B",
            "deploy-3f786850e387550fdab836ed7e6dc881de23001b",
            "V1StGXR8_Z5jdHi6B-myT",
            "01ARZ3NDEKTSV4RRFFQ69G5FA",
        ] {
            assert!(!looks_random(key.as_bytes()), "{key}");
        }
        for key in [
            // The forms that the client libraries have used.
            "7c9e6679742540de944be07fc1f90ae7",
            "7c9e6679-7425-40de-944b-e07fc1f90ae7",
            "MZXW6YTBOI2GS3THEBZGC3TEN5",
            // Those of other programs.
            "01ARZ3NDEKTSV4RRFFQ69G5FAV",
            "2027-01-05-7C9E6679-7425-40DE-944B-E07FC1F90AE7",
            "2027-01-05/7c9e6679742540de944be07fc1f90ae7",
        ] {
            assert!(looks_random(key.as_bytes()), "{key}");
        }
    }
}
