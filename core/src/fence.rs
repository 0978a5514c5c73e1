//! Fencing tokens.
//!
//! A client that was paused may continue to use a lease that has already ended. To protect against
//! this, each grant has a fencing token that is higher than the tokens of all earlier grants. The
//! client sends the token with each write, and the protected resource rejects the write if it has
//! seen a higher token. Only the state machine issues fencing tokens. All other code only compares
//! them.

use core::fmt;
use core::num::ParseIntError;
use core::str::FromStr;

use serde::{Deserialize, Serialize};

/// A fencing token: the sequence number of a grant. It is higher than the token of every earlier
/// grant in the cluster, including after a restore from a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Fence(u64);

impl Fence {
    /// Wraps a number that a client claims is its fencing token. The number is not validated here:
    /// the state machine compares it with the token of the lease.
    #[must_use]
    pub const fn claimed(number: u64) -> Self {
        Self(number)
    }

    /// Returns the fencing token as a number. Tokens that a cluster issues are at least 1.
    #[must_use]
    pub const fn number(self) -> u64 {
        self.0
    }
}

/// Converts a fencing token for SQL databases, which lack unsigned integers. Every token that a
/// cluster issues fits. A claimed token that is too large becomes `i64::MAX`.
impl From<Fence> for i64 {
    fn from(fence: Fence) -> Self {
        Self::try_from(fence.0).unwrap_or(Self::MAX)
    }
}

impl From<Fence> for u64 {
    fn from(fence: Fence) -> Self {
        fence.0
    }
}

impl fmt::Display for Fence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Parses a fencing token in decimal notation, such as the variable `LOCKRING_FENCE` that
/// `lockring exec` sets.
///
/// ```
/// use lockring_core::Fence;
///
/// assert_eq!("41".parse(), Ok(Fence::claimed(41)));
/// assert!("-1".parse::<Fence>().is_err());
/// ```
impl FromStr for Fence {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(Self)
    }
}

/// The counter from which fencing tokens are issued. It never decreases.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FenceCounter {
    last: u64,
}

impl FenceCounter {
    /// Returns the next fencing token, without advancing the counter.
    pub(crate) const fn peek(&self) -> Fence {
        let next = self.last.checked_add(1);
        Fence(next.expect("there are fewer than 2^64 grants"))
    }

    /// Creates a counter whose next fencing token is `last + 1`.
    pub(crate) const fn at(last: u64) -> Self {
        Self { last }
    }

    /// Returns the highest fencing token so far, or 0 for a new counter.
    pub(crate) const fn last(&self) -> u64 {
        self.last
    }
}
