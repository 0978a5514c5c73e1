//! The id of an access token.

use serde::{Deserialize, Serialize};

use crate::digest::Digest;

/// Identifies the access token of the client that opened a session, by a digest of the token's
/// name. The default means that the client used no token.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct TokenId(pub(crate) u64);

impl TokenId {
    /// The id of the access token with this name.
    #[must_use]
    pub fn named(name: &str) -> Self {
        let mut digest = Digest::new();
        digest.write_str(name);
        Self(digest.finish().max(1))
    }
}
