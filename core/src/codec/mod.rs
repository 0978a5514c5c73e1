//! The binary encoding of everything that nodes store, replicate or send to each other.
//!
//! The encoding is [postcard](https://postcard.jamesmunns.com/wire-format), with one additional
//! rule that lets structs grow:
//!
//! > A struct starts with its number of fields, in one byte. Trailing fields that are *zero* are
//! > neither counted nor written.
//!
//! A field is zero if its encoding is the single byte 0, which is the case for `None`, `false`, 0
//! and empty collections. The decoder fills in the missing fields with zero, and fails if there are
//! more fields than it knows. As a result, you can append an optional field to any struct:
//!
//! ```
//! use lockring_core::codec::{Error, decode, encode};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Debug, PartialEq, Serialize, Deserialize)]
//! struct Old { id: u8 }
//! #[derive(Debug, PartialEq, Serialize, Deserialize)]
//! struct New { id: u8, limit: Option<u8> }
//!
//! // While the field is unused, both versions write the same bytes.
//! let (old, new) = (Old { id: 7 }, New { id: 7, limit: None });
//! assert_eq!(encode(&old), encode(&new));
//! assert_eq!(decode(&encode(&old)), Ok(new));
//!
//! // The old version never ignores a field that is used.
//! let used = encode(&New { id: 7, limit: Some(3) });
//! assert_eq!(decode::<Old>(&used), Err(Error::UnknownField));
//! ```
//!
//! Because equal values have equal bytes in both versions, their digests are equal too. Cap'n Proto
//! truncates trailing zeros in its [canonical form] for the same reason.
//!
//! Enum variants with named fields grow like structs, and an enum can gain variants at its end.
//! Tuples, and variants without named fields, cannot grow.
//!
//! In a new field, zero must mean "unused", as in an `Option`, a `bool` or a collection.
//! `#[serde(default)]` has no effect, and a field that `skip_serializing_if` skips is written as
//! zero. [`crate::level`] describes when a node may start to use a new field.
//!
//! [canonical form]: https://capnproto.org/encoding.html#canonicalization

mod decoder;
mod encoder;
#[cfg(test)]
mod tests;

use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use decoder::Decoder;
use encoder::Encoder;

/// The encoding of a field that is zero.
const ZERO: &[u8] = &[0];

/// Encodes a value.
///
/// # Panics
/// See [`append`].
#[must_use]
pub fn encode(value: &impl Serialize) -> Vec<u8> {
    // Most values are small, and fit without a reallocation.
    let mut bytes = Vec::with_capacity(128);
    append(&mut bytes, value);
    bytes
}

/// Encodes a value, and appends it to `bytes`.
///
/// # Panics
/// If the type cannot be encoded, which is a bug: it contains a sequence of unknown length, or a
/// struct with more than 255 fields.
pub fn append(bytes: &mut Vec<u8>, value: &impl Serialize) {
    value
        .serialize(&mut Encoder { bytes })
        .expect("the type can be encoded");
}

/// Decodes a value that fills all of `bytes`.
///
/// # Errors
/// Returns an [`Error`] unless `bytes` is the encoding of exactly one `T`.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, Error> {
    match decode_prefix(bytes)? {
        (value, []) => Ok(value),
        _ => Err(Error::TrailingBytes),
    }
}

/// Decodes the value at the start of `bytes`. Returns the value and the remaining bytes.
///
/// # Errors
/// Returns an [`Error`] unless `bytes` starts with the encoding of a `T`.
pub fn decode_prefix<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<(T, &'a [u8]), Error> {
    let mut decoder = Decoder::new(bytes);
    let value = T::deserialize(&mut decoder)?;
    Ok((value, decoder.rest()?))
}

/// Why bytes cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Error {
    /// A struct has more fields than this version knows.
    UnknownField,
    /// An enum has a variant that this version does not know.
    UnknownVariant,
    /// The bytes continue after the end of the value.
    TrailingBytes,
    /// The bytes are truncated, or contain a value that is invalid for its type.
    Malformed,
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::UnknownField => "unknown field, possibly from a newer version of lockring",
            Self::UnknownVariant => "unknown variant, possibly from a newer version of lockring",
            Self::TrailingBytes => "unexpected data after the end of the value",
            Self::Malformed => "the data is truncated or invalid",
        })
    }
}

impl core::error::Error for Error {}

impl serde::de::Error for Error {
    fn custom<T: fmt::Display>(_message: T) -> Self {
        Self::Malformed
    }
}
