//! Validated names and IDs. Values are checked once when they are parsed, so an instance of these
//! types is always valid.
//!
//! Names and session IDs are strings in JSON. A validation error describes the constraint, and the
//! HTTP API adds the name of the field.

mod ring;
mod token;

use alloc::borrow::Cow;
use alloc::format;
use alloc::string::{String, ToString};
use core::borrow::Borrow;
use core::fmt;
use core::ops::RangeInclusive;

use arcstr::ArcStr;
use serde::de::Visitor;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sha1::{Digest, Sha1};

use crate::limits;
pub use ring::{Addresses, Weight};
pub use token::TokenId;

/// A validation error for a value from a client or another external source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invalid {
    /// The constraint that the value violates, worded to complete the sentence "must be …".
    pub bound: Cow<'static, str>,
}

impl Invalid {
    pub(crate) fn new(bound: impl Into<Cow<'static, str>>) -> Self {
        let bound = bound.into();
        Self { bound }
    }
}

impl fmt::Display for Invalid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "must be {}", self.bound)
    }
}

impl core::error::Error for Invalid {}

/// Declares validated string types, each with a range for its length in bytes.
///
/// The types are cheap to clone, because the bytes are reference-counted. They use [`ArcStr`],
/// which is half the size of an `Arc<str>`, because the tables can contain millions of lock names.
macro_rules! string_types {
    ($($(#[$doc:meta])+ $name:ident: $bytes:expr;)+) => {$(
        $(#[$doc])+
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
        #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(value_type = String))]
        pub struct $name(ArcStr);

        impl $name {
            /// Validates a string.
            ///
            /// # Errors
            /// Returns [`Invalid`] if the string is too short or too long, or contains a control
            /// character.
            pub fn parse(text: &str) -> Result<Self, Invalid> {
                check_string(text, $bytes)?;
                Ok(Self(text.into()))
            }

            /// Returns the value as a string slice.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                from.deserialize_str(ParseVisitor(Self::parse))
            }
        }

        /// Allows maps with this key type to be searched by `&str`. Both types have the same
        /// ordering.
        impl Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&*self.0, f)
            }
        }
    )+};
}

string_types! {
    /// The name of a lock, such as `invoices/7`: 1–512 bytes of UTF-8 without control characters.
    LockName: 1..=limits::LOCK_NAME_BYTES_MAX;
    /// The owner label that a client sets for its session: at most 128 bytes, no control
    /// characters. Empty if the client did not set one.
    #[derive(Default)]
    Owner: 0..=limits::OWNER_BYTES_MAX;
    /// An operator's reason for an operation: 1–512 bytes, no control characters.
    Reason: 1..=limits::REASON_BYTES_MAX;
    /// The name of a ring: 1–128 bytes of UTF-8 without control characters.
    RingName: 1..=limits::RING_NAME_BYTES_MAX;
    /// The name of a ring member: 1–128 bytes of UTF-8 without control characters. A member should
    /// keep its name across restarts, so that it receives the same slots again.
    MemberName: 1..=limits::MEMBER_NAME_BYTES_MAX;
}

impl LockName {
    /// Returns the empty name, which sorts before every valid lock name. It serves as the lower
    /// bound of range queries.
    pub(crate) fn floor() -> Self {
        Self("".into())
    }
}

/// Checks that the length of a string in bytes is within range, and that the string contains no
/// control characters.
fn check_string(text: &str, bytes: RangeInclusive<usize>) -> Result<(), Invalid> {
    if bytes.contains(&text.len()) && !text.contains(char::is_control) {
        return Ok(());
    }
    let (min, max) = bytes.into_inner();
    Err(Invalid::new(format!(
        "{min} to {max} bytes long, without control characters"
    )))
}

/// Parses a string while deserializing it, so that no invalid value is created.
pub(crate) struct ParseVisitor<T>(pub(crate) fn(&str) -> Result<T, Invalid>);

impl<T> Visitor<'_> for ParseVisitor<T> {
    type Value = T;
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("text")
    }
    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<T, E> {
        (self.0)(text).map_err(E::custom)
    }
}

/// The ID of a node within its cluster. The ID is stored in the node's data directory.
pub type NodeId = u64;

/// A session ID: 128 random bits, generated by the client or by the node that opened the session.
///
/// The ID is a bearer credential: any client that knows the full ID can renew and close the
/// session. Show only [`SessionId::short`] to other clients. `Debug` also prints only the short
/// form.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(value_type = String))]
pub struct SessionId(
    // The higher half first. One `u128` would be aligned to 16 bytes, and make every lease larger.
    [u64; 2],
);

/// The format of a session ID, for error messages.
const SESSION_ID_FORMAT: &str = "32 lowercase hex characters";

impl SessionId {
    /// Creates a session ID from 128 bits, which the caller must generate randomly.
    #[must_use]
    #[allow(clippy::cast_possible_truncation)]
    pub const fn from_bits(bits: u128) -> Self {
        Self([(bits >> 64) as u64, bits as u64])
    }

    /// Returns the ID as a 128-bit number.
    #[must_use]
    pub const fn to_bits(self) -> u128 {
        (self.0[0] as u128) << 64 | self.0[1] as u128
    }

    /// Parses a session ID in the format that [`fmt::Display`] prints.
    ///
    /// # Errors
    /// Returns [`Invalid`] unless `text` consists of exactly 32 lowercase hex characters.
    pub fn parse(text: &str) -> Result<Self, Invalid> {
        let lower_hex = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        match u128::from_str_radix(text, 16) {
            Ok(bits) if text.len() == 32 && text.bytes().all(lower_hex) => {
                Ok(Self::from_bits(bits))
            }
            _ => Err(Invalid::new(SESSION_ID_FORMAT)),
        }
    }

    /// Returns the short ID: the first eight hex characters, which are safe to show to other
    /// clients.
    #[must_use]
    pub fn short(self) -> String {
        let mut hex = self.to_string();
        hex.truncate(8);
        hex
    }
}

/// Serializes the ID as a hex string in JSON, and as a number in binary formats such as the Raft
/// log.
impl Serialize for SessionId {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        if to.is_human_readable() {
            to.collect_str(self)
        } else {
            self.to_bits().serialize(to)
        }
    }
}

impl<'de> Deserialize<'de> for SessionId {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        if from.is_human_readable() {
            from.deserialize_str(ParseVisitor(Self::parse))
        } else {
            u128::deserialize(from).map(Self::from_bits)
        }
    }
}

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.to_bits())
    }
}

impl fmt::Debug for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}…", self.short())
    }
}

/// Identifies a mutating request, so that the request has one effect and one outcome no matter how
/// often it is retried.
///
/// Clients send an `Idempotency-Key` of 1–64 visible ASCII characters, and the request ID is the
/// first 128 bits of that key's SHA-1 digest. Request IDs are scoped to a session, so two clients
/// can use the same idempotency keys. Requests that open a session are scoped to the access token
/// instead. All operator requests in a cluster share one scope.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestId(u128);

impl RequestId {
    /// Derives the request ID from a client's `Idempotency-Key`.
    ///
    /// # Errors
    /// Returns [`Invalid`] if the key is empty, is longer than 64 bytes, or contains anything other
    /// than visible ASCII characters.
    pub fn of_key(key: &str) -> Result<Self, Invalid> {
        let bytes_max = limits::REQUEST_KEY_BYTES_MAX;
        let fits = (1..=bytes_max).contains(&key.len());
        if !fits || !key.bytes().all(|byte| byte.is_ascii_graphic()) {
            let bound = format!("1 to {bytes_max} visible ASCII characters");
            return Err(Invalid::new(bound));
        }
        let digest = Sha1::digest(key.as_bytes());
        let mut first = [0; 16];
        first.copy_from_slice(&digest[..16]);
        Ok(Self(u128::from_be_bytes(first)))
    }

    /// Creates a request ID from 128 bits. Nodes generate random IDs for requests that have no
    /// idempotency key.
    #[must_use]
    pub const fn from_bits(bits: u128) -> Self {
        Self(bits)
    }

    /// Combines this ID with the ID of a session or an access token, so that the same
    /// `Idempotency-Key` produces a different request ID in each scope.
    pub(crate) const fn scoped_to(self, scope: u128) -> Self {
        Self(self.0 ^ scope)
    }
}

impl fmt::Debug for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}
